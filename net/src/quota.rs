//! Client quotas: which limit applies to a client, how much it has used, and its throttle time.
//!
//! This module reads no clock. Time is an argument, in milliseconds of any monotonic clock.
//!
//! - [`Rules`] holds the limits of users and client IDs, and resolves the one that applies.
//! - [`Rate`] measures usage over a sliding window of samples, as Kafka does.
//! - [`Buckets`] holds the token buckets for partition creation and deletion, which happen in one
//!   place.
//! - [`Meters`] holds one shard's meter for each limited client. The meters of a client on all
//!   shards record into one [`Rate`] of [`SharedRates`].
//!
//! All arithmetic uses integers, with limits in millionths of a unit per second, so that throttle
//! times are reproducible. Source: KIP-13, KIP-55, KIP-124, KIP-219, KIP-599.

mod bucket;
mod meters;
mod rate;
mod rules;
mod shared_rates;
mod spent;

pub use bucket::{Buckets, DebtPolicy, Overdrawn};
pub use meters::{METERS_MAX, Meters};
pub use rate::{Rate, WindowConfig};
pub use rules::{EntityName, Limit, Rules};
pub use shared_rates::SharedRates;
pub use spent::{QuotaEntity, UsageTotals};

/// The names by which quotas apply to a client.
#[derive(Clone, Copy, Debug)]
pub struct QuotaClient<'a> {
    /// The name of the authenticated principal.
    pub user: &'a str,
    /// The client id of the request, which may be empty.
    pub id: &'a str,
}

/// The resource that a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuotaKind {
    /// Bytes of Produce requests: `producer_byte_rate`.
    Produce,
    /// Bytes of Fetch replies: `consumer_byte_rate`.
    Fetch,
    /// Time that requests take of a thread: `request_percentage`. Counted in ns.
    Request,
    /// Partitions that are created and deleted: `controller_mutation_rate`.
    Mutation,
}

impl QuotaKind {
    /// All quota kinds, in declaration order.
    pub const ALL: [Self; 4] = [Self::Produce, Self::Fetch, Self::Request, Self::Mutation];

    /// Returns the configuration key of this quota.
    pub const fn key(self) -> &'static str {
        match self {
            Self::Produce => "producer_byte_rate",
            Self::Fetch => "consumer_byte_rate",
            Self::Request => "request_percentage",
            Self::Mutation => "controller_mutation_rate",
        }
    }

    /// Returns the units per second that a configured value of 1 means: one byte, one partition, or
    /// 1% of a second in nanoseconds.
    const fn units(self) -> u32 {
        match self {
            Self::Produce | Self::Fetch | Self::Mutation => 1,
            Self::Request => 10_000_000,
        }
    }

    /// Converts a configured value to a limit, or returns `None` if it is not a usable limit.
    pub fn limit(self, value: f64) -> Option<Limit> {
        Limit::per_second(value * f64::from(self.units()))
    }

    const fn index(self) -> usize {
        self as usize
    }
}

#[cfg(test)]
mod tests;

//! Totals of client usage and throttling, which are collected periodically for metrics. They do not
//! affect enforcement.

use super::QuotaKind;
use super::meters::{SEPARATOR, SHARED};

/// An entity's usage and throttling since the last collection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UsageTotals {
    /// The units used, net of refunds.
    pub used: i64,
    /// The number of responses that had a throttle time.
    pub waits: u64,
    /// The sum of those throttle times in milliseconds.
    pub wait_ms: u64,
}

impl UsageTotals {
    /// Returns whether there was no usage and no throttling.
    pub const fn is_zero(&self) -> bool {
        self.used == 0 && self.waits == 0
    }

    pub(super) const fn add_usage(&mut self, amount: i64) {
        self.used = self.used.saturating_add(amount);
    }

    pub(super) const fn add_wait(&mut self, wait_ms: u64) {
        self.waits += 1;
        self.wait_ms = self.wait_ms.saturating_add(wait_ms);
    }
}

/// The entity whose usage counts against a limit. A component that the limit ignores is empty.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QuotaEntity {
    /// The kind of quota.
    pub kind: QuotaKind,
    /// The user name, or empty if the limit is not per user.
    pub user: Box<str>,
    /// The client ID, or empty if the limit is not per client ID.
    pub client: Box<str>,
}

impl QuotaEntity {
    /// Returns the entity of a meter key, or `None` for the shared meter.
    pub(super) fn of_meter(kind: QuotaKind, key: &str) -> Option<Self> {
        if key == SHARED {
            return None;
        }
        let (user, client) = key.split_once(SEPARATOR)?;
        Some(Self { kind, user: user.into(), client: client.into() })
    }
}

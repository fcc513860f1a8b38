//! The usage and throttle time of each quota entity. Every shard keeps them for `/metrics`.
//!
//! A shard tracks at most [`HOLDERS_MAX`] entities. An entity that is idle for [`IDLE_MS`] is
//! removed, as Kafka expires its sensors, and restarts at zero. This module does not enforce
//! quotas.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_net::quota::{QuotaEntity, UsageTotals};

/// The maximum number of entities that a shard reports. Each has several series.
pub(crate) const HOLDERS_MAX: usize = 1_000;
/// An entity that is idle for this long is no longer reported. Kafka expires idle sensors after the
/// same time.
pub(crate) const IDLE_MS: u64 = 3_600_000;

/// The totals of one entity. They only increase while the entity is tracked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// The usage, in the unit of the quota type.
    pub used: u64,
    /// The number of throttled responses.
    pub waits: u64,
    /// The total throttle time of those responses.
    pub wait_ms: u64,
}

impl Totals {
    /// Returns the sum of both totals.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            used: self.used.saturating_add(other.used),
            waits: self.waits.saturating_add(other.waits),
            wait_ms: self.wait_ms.saturating_add(other.wait_ms),
        }
    }

    fn of(spent: UsageTotals) -> Self {
        let UsageTotals { used, waits, wait_ms } = spent;
        // A refund applies to usage that was recorded in the same turn, so the sum is never
        // negative.
        Self { used: u64::try_from(used).unwrap_or(0), waits, wait_ms }
    }
}

/// The quota usage that one shard publishes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuotaUse {
    /// The tracked entities, sorted.
    pub holders: Vec<(Arc<QuotaEntity>, Totals)>,
    /// The number of recently active entities that were omitted because of the limit.
    pub omitted: usize,
}

#[derive(Debug)]
struct Entry {
    totals: Totals,
    last_ms: u64,
}

/// The quota entities that one shard tracks.
#[derive(Debug, Default)]
pub(crate) struct QuotaTable {
    holders: BTreeMap<Arc<QuotaEntity>, Entry>,
    omitted: usize,
    has_changed: bool,
}

impl QuotaTable {
    /// Adds recent usage and removes idle entities.
    pub(crate) fn record(&mut self, now_ms: u64, usage: Vec<(QuotaEntity, UsageTotals)>) {
        let previously_omitted = std::mem::take(&mut self.omitted);
        let previous_count = self.holders.len();
        self.holders.retain(|_, entry| now_ms.saturating_sub(entry.last_ms) < IDLE_MS);
        self.has_changed |= self.holders.len() < previous_count || !usage.is_empty();

        for (holder, spent) in usage {
            let added = Totals::of(spent);
            let has_room = self.holders.len() < HOLDERS_MAX;
            match self.holders.get_mut(&holder) {
                Some(entry) => *entry = Entry { totals: entry.totals.plus(added), last_ms: now_ms },
                None if !has_room => self.omitted += 1,
                None => {
                    let entry = Entry { totals: added, last_ms: now_ms };
                    self.holders.insert(Arc::new(holder), entry);
                }
            }
        }

        self.has_changed |= previously_omitted != self.omitted;
    }

    /// Whether anything changed since the last published report.
    pub(crate) const fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// Builds a report. Call [`Self::mark_published`] once it is published.
    pub(crate) fn report(&self) -> QuotaUse {
        let holders = self.holders.iter();
        QuotaUse {
            holders: holders.map(|(holder, entry)| (Arc::clone(holder), entry.totals)).collect(),
            omitted: self.omitted,
        }
    }

    /// Marks the current state as published.
    pub(crate) const fn mark_published(&mut self) {
        self.has_changed = false;
    }

    /// Whether no entity is tracked.
    pub(crate) fn is_empty(&self) -> bool {
        self.holders.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use millrace_net::quota::QuotaKind;

    fn spent(client: &str, used: i64) -> (QuotaEntity, UsageTotals) {
        let holder =
            QuotaEntity { kind: QuotaKind::Produce, user: Box::default(), client: client.into() };
        (holder, UsageTotals { used, waits: 1, wait_ms: 7 })
    }

    #[test]
    fn usage_accumulates_until_the_entity_is_idle_for_an_hour() {
        let mut table = QuotaTable::default();
        table.record(0, vec![spent("a", 5), spent("b", 1)]);
        table.record(1_000, vec![spent("a", 6)]);

        assert!(table.has_changed());
        let sums: Vec<Totals> = table.report().holders.iter().map(|(_, sum)| *sum).collect();
        let totals = |used, waits| Totals { used, waits, wait_ms: waits * 7 };
        assert_eq!(sums, [totals(11, 2), totals(1, 1)]);

        table.mark_published();
        table.record(IDLE_MS - 1, Vec::new());
        assert!(!table.has_changed());

        table.record(IDLE_MS, Vec::new());
        assert!(table.has_changed());
        assert_eq!(table.report().holders.len(), 1, "only the recently active entity remains");

        table.record(IDLE_MS + 1_000, vec![]);
        assert!(table.is_empty());
    }

    #[test]
    fn entities_beyond_the_limit_are_counted_while_active() {
        let mut table = QuotaTable::default();
        let all = (0..HOLDERS_MAX + 3).map(|index| spent(&format!("client-{index:05}"), 1));
        table.record(0, all.collect());
        let reported = table.report();
        assert_eq!((reported.holders.len(), reported.omitted), (HOLDERS_MAX, 3));

        table.mark_published();
        table.record(1_000, vec![spent("client-00000", 1)]);
        assert_eq!(table.report().omitted, 0, "the others use nothing now");

        table.record(IDLE_MS, Vec::new());
        table.record(IDLE_MS, vec![spent("client-09999", 1)]);
        assert_eq!(table.report().holders.len(), 2, "there is room again");
    }
}

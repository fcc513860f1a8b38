//! Tracks each client's usage on one shard, and throttles it by its usage on all shards.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::rate::WindowConfig;
use super::rules::{MatchedRule, Rules};
use super::shared_rates::{SharedRate, SharedRates};
use super::spent::{QuotaEntity, UsageTotals};
use super::{Limit, QuotaClient, QuotaKind};

/// The maximum number of individually metered clients per quota kind. Further clients share one
/// meter. A client that is idle for a window is removed.
pub const METERS_MAX: usize = 65_536;

#[derive(Debug)]
struct Meter {
    rate: Arc<SharedRate>,
    /// The usage and throttling to report in metrics.
    spent: UsageTotals,
}

impl Meter {
    fn new(rate: Arc<SharedRate>) -> Self {
        Self { rate, spent: UsageTotals::default() }
    }
}

/// One shard's usage meters for all clients that have a quota.
#[derive(Debug, Default)]
pub struct Meters {
    config: WindowConfig,
    rules: [Rules; QuotaKind::ALL.len()],
    by_key: [BTreeMap<Box<str>, Meter>; QuotaKind::ALL.len()],
    rates: SharedRates,
    /// A buffer for lookup keys, reused to avoid an allocation per lookup.
    key: String,
}

impl Meters {
    /// Creates meters without limits, which throttle by the usage of all that have the same `rates`.
    pub fn new(config: WindowConfig, rates: SharedRates) -> Self {
        Self { config, rates, ..Self::default() }
    }

    /// Takes the limits of one kind, so that they can be changed and set again.
    pub fn take_rules(&mut self, kind: QuotaKind) -> Rules {
        std::mem::take(&mut self.rules[kind.index()])
    }

    /// Replaces the limits of one kind. Recorded usage is kept.
    pub fn set_rules(&mut self, kind: QuotaKind, rules: Rules) {
        self.rules[kind.index()] = rules;
        if self.rules[kind.index()].is_empty() {
            self.by_key[kind.index()].clear();
        }
    }

    /// Returns whether any limit of this kind is set.
    #[inline]
    pub const fn has_limits(&self, kind: QuotaKind) -> bool {
        !self.rules[kind as usize].is_empty()
    }

    /// Records a client's usage and returns its throttle time in milliseconds.
    ///
    /// An amount of 0 only queries the time, and a negative amount is a refund.
    pub fn charge(
        &mut self,
        kind: QuotaKind,
        client: QuotaClient<'_>,
        now_ms: u64,
        amount: i64,
    ) -> u64 {
        let Some(rule) = self.rules[kind.index()].find(client.user, client.id) else { return 0 };

        write_key(&mut self.key, rule, client.user, client.id);
        let meters = &mut self.by_key[kind.index()];
        // Once the table is full, all further clients share one meter.
        if meters.len() >= METERS_MAX && !meters.contains_key(self.key.as_str()) {
            self.key.clear();
            self.key.push_str(SHARED);
        }
        if !meters.contains_key(self.key.as_str()) {
            // Even a query needs a meter, because the rate may have usage from another shard.
            meters.insert(self.key.as_str().into(), Meter::new(self.rates.get(kind, &self.key)));
        }
        let Some(meter) = meters.get_mut(self.key.as_str()) else {
            debug_assert!(false, "the meter was just inserted");
            return 0;
        };

        let mut rate = meter.rate.lock();
        if amount != 0 {
            rate.record(&self.config, now_ms, amount);
            meter.spent.add_usage(amount);
        }
        rate.throttle_ms(&self.config, now_ms, rule.limit)
    }

    /// Records a throttle time in milliseconds that was sent to a client.
    pub fn record_throttle(&mut self, kind: QuotaKind, client: QuotaClient<'_>, wait_ms: u64) {
        let Some(rule) = self.rules[kind.index()].find(client.user, client.id) else { return };
        write_key(&mut self.key, rule, client.user, client.id);

        let meters = &mut self.by_key[kind.index()];
        // A client without its own meter is throttled by the shared one.
        let key = if meters.contains_key(self.key.as_str()) { self.key.as_str() } else { SHARED };
        if let Some(meter) = meters.get_mut(key) {
            meter.spent.add_wait(wait_ms);
        }
    }

    /// Returns each client's usage and throttling since the previous call.
    pub fn take_totals(&mut self) -> Vec<(QuotaEntity, UsageTotals)> {
        let mut totals = Vec::new();
        for kind in QuotaKind::ALL {
            for (key, meter) in &mut self.by_key[kind.index()] {
                let spent = std::mem::take(&mut meter.spent);
                if !spent.is_zero()
                    && let Some(holder) = QuotaEntity::of_meter(kind, key)
                {
                    totals.push((holder, spent));
                }
            }
        }
        totals
    }

    /// Returns the amount that a client may use in a window, excluding the current sample, or
    /// `None` without a limit. A single reply larger than this could never be sent.
    pub fn window_units(&self, kind: QuotaKind, client: QuotaClient<'_>) -> Option<u64> {
        let limit: Limit = self.rules[kind.index()].limit(client.user, client.id)?;
        let samples = u64::from(self.config.samples.saturating_sub(1).max(1));
        Some(limit.units_in(self.config.sample_ms.saturating_mul(samples)))
    }

    /// Removes the meters of clients that have been idle for a window.
    pub fn sweep(&mut self, now_ms: u64) {
        let config = self.config;
        for meters in &mut self.by_key {
            meters.retain(|_, meter| {
                !meter.spent.is_zero() || !meter.rate.lock().is_idle(&config, now_ms)
            });
        }
    }

    /// Returns the number of meters across all quota kinds.
    pub fn len(&self) -> usize {
        self.by_key.iter().map(BTreeMap::len).sum()
    }

    /// Returns whether there are no meters.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Writes the meter key of the entity that shares the client's limit.
fn write_key(key: &mut String, rule: MatchedRule, user: &str, client: &str) {
    key.clear();
    // A user name never contains the separator, so the key is unambiguous even if a client ID does.
    if rule.by_user {
        key.push_str(user);
    }
    key.push(SEPARATOR);
    if rule.by_client {
        key.push_str(client);
    }
}

/// Returns the client's meter key, or the shared key if there is no room for a new meter.
pub(super) fn key_of(
    rule: MatchedRule,
    user: &str,
    client: &str,
    has_room: impl FnOnce(&str) -> bool,
) -> String {
    let mut key = String::new();
    write_key(&mut key, rule, user, client);
    if !has_room(&key) {
        key.clear();
        key.push_str(SHARED);
    }
    key
}

/// The separator between the user and the client ID in a meter key.
pub(super) const SEPARATOR: char = '\n';
/// The key of the meter shared by clients beyond the limit, and by a client whose key equals it.
pub(super) const SHARED: &str = "\n\n";

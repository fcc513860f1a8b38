//! Token buckets for bursty operations, such as creating many topics at once.
//!
//! A bucket starts full, holds at most limit × window tokens, and refills at the limit. A client
//! whose balance is not negative may take any number of tokens and go into debt. It then gets no
//! more until the debt is repaid.
//!
//! Tokens are counted in billionths, so that a limit in millionths per second refills exactly.
//! Source: KIP-599.

use std::collections::BTreeMap;

use super::meters::{METERS_MAX, key_of};
use super::rate::WindowConfig;
use super::rules::{Limit, Rules};
use super::spent::{QuotaEntity, UsageTotals};
use super::{QuotaClient, QuotaKind};

/// Billionths in one token.
const BILLION: i128 = 1_000_000_000;

/// One client's tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Bucket {
    /// The balance in billionths of a token. A negative balance is a debt.
    tokens: i128,
    filled_at_ms: u64,
    /// The limit at the last refill, in billionths of a token per millisecond.
    limit: i128,
    /// The usage and throttling to report in metrics.
    spent: UsageTotals,
}

impl Bucket {
    fn refill(&mut self, limit: i128, burst: i128, now_ms: u64) {
        let elapsed_ms = i128::from(now_ms.saturating_sub(self.filled_at_ms));
        self.tokens = self.tokens.saturating_add(limit.saturating_mul(elapsed_ms)).min(burst);
        self.filled_at_ms = self.filled_at_ms.max(now_ms);
        self.limit = limit;
    }

    /// Returns the milliseconds until the debt is repaid, rounded as in Kafka, or 0 without a debt.
    fn wait_ms(&self, limit: i128) -> u64 {
        let debt = (-self.tokens).max(0);
        u64::try_from((debt + limit / 2) / limit).unwrap_or(u64::MAX)
    }

    /// Returns whether there is a debt, even one so small that its wait time rounds to 0.
    const fn has_debt(&self) -> bool {
        self.tokens < 0
    }
}

/// What happens to a client in debt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DebtPolicy {
    /// The request is rejected, because the client's version supports the quota error.
    Reject,
    /// The request is accepted, and the client gets a throttle time.
    Throttle,
}

/// The error for a client that must wait this many milliseconds before it gets more tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overdrawn(pub u64);

/// The token buckets of all clients that have a limit.
#[derive(Debug, Default)]
pub struct Buckets {
    window: WindowConfig,
    rules: Rules,
    by_key: BTreeMap<Box<str>, Bucket>,
}

impl Buckets {
    /// Creates buckets whose capacity is the amount refilled during one window.
    pub fn new(window: WindowConfig) -> Self {
        Self { window, ..Self::default() }
    }

    /// Takes the limits, so that they can be changed and set again.
    pub fn take_rules(&mut self) -> Rules {
        std::mem::take(&mut self.rules)
    }

    /// Replaces the limits. Existing debts are kept.
    pub fn set_rules(&mut self, rules: Rules) {
        self.rules = rules;
        if self.rules.is_empty() {
            self.by_key.clear();
        }
    }

    /// Takes `count` tokens for a client. Returns its throttle time in milliseconds, or an error if
    /// the request is rejected.
    pub fn take(
        &mut self,
        client: QuotaClient<'_>,
        debt_policy: DebtPolicy,
        now_ms: u64,
        count: usize,
    ) -> Result<u64, Overdrawn> {
        let Some(rule) = self.rules.find(client.user, client.id) else { return Ok(0) };
        let limit = limit_of(rule.limit);
        let burst = self.burst(limit);

        if self.by_key.len() >= METERS_MAX {
            self.sweep(now_ms);
        }
        let by_key = &self.by_key;
        let has_room = |key: &str| by_key.len() < METERS_MAX || by_key.contains_key(key);
        let key = key_of(rule, client.user, client.id, has_room);
        let full =
            Bucket { tokens: burst, filled_at_ms: now_ms, limit, spent: UsageTotals::default() };
        let bucket = self.by_key.entry(key.into_boxed_str()).or_insert(full);
        bucket.refill(limit, burst, now_ms);

        if bucket.has_debt() && debt_policy == DebtPolicy::Reject {
            return Err(Overdrawn(bucket.wait_ms(limit)));
        }

        bucket.spent.add_usage(i64::try_from(count).unwrap_or(i64::MAX));
        // The balance is in billionths of a token.
        bucket.tokens = bucket.tokens.saturating_sub(count as i128 * BILLION);
        // A client that can be rejected learns of a new debt with its next request.
        Ok(match debt_policy {
            DebtPolicy::Reject => 0,
            DebtPolicy::Throttle => bucket.wait_ms(limit),
        })
    }

    /// Records a throttle time in milliseconds that was sent to a client.
    pub fn record_throttle(&mut self, client: QuotaClient<'_>, wait_ms: u64) {
        let Some(rule) = self.rules.find(client.user, client.id) else { return };
        let by_key = &mut self.by_key;

        let key = key_of(rule, client.user, client.id, |key| by_key.contains_key(key));
        if let Some(bucket) = by_key.get_mut(key.as_str()) {
            bucket.spent.add_wait(wait_ms);
        }
    }

    /// Returns each client's usage and throttling since the previous call.
    pub fn take_totals(&mut self) -> Vec<(QuotaEntity, UsageTotals)> {
        let mut totals = Vec::new();
        for (key, bucket) in &mut self.by_key {
            let spent = std::mem::take(&mut bucket.spent);
            if !spent.is_zero()
                && let Some(holder) = QuotaEntity::of_meter(QuotaKind::Mutation, key)
            {
                totals.push((holder, spent));
            }
        }
        totals
    }

    /// Removes the buckets that would be full by now, since a new bucket starts full.
    fn sweep(&mut self, now_ms: u64) {
        // Once its debt is repaid, a bucket refills completely within one window.
        let window_ms = self.window.window_ms();
        self.by_key.retain(|_, bucket| {
            let refill_ms = bucket.wait_ms(bucket.limit).saturating_add(window_ms);
            !bucket.spent.is_zero() || now_ms.saturating_sub(bucket.filled_at_ms) < refill_ms
        });
    }

    /// Returns a bucket's capacity, which is what `limit` refills in one window.
    fn burst(&self, limit: i128) -> i128 {
        limit.saturating_mul(i128::from(self.window.window_ms()))
    }
}

/// Converts a limit to billionths per millisecond, which equals millionths per second.
fn limit_of(limit: Limit) -> i128 {
    i128::try_from(limit.millionths_per_second()).unwrap_or(i128::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use super::super::EntityName::{Absent, Named};
    use super::*;
    use crate::quota::tests::client;

    const CLIENT: QuotaClient<'_> = client("u", "c");

    /// Returns buckets in which user `u` gets `limit` tokens per second, and holds 11 times that.
    fn buckets(limit: f64) -> Buckets {
        let mut rules = Rules::default();
        rules.set(Named("u"), Absent, Limit::per_second(limit).unwrap());
        let mut buckets = Buckets::new(WindowConfig { samples: 11, sample_ms: 1000 });
        buckets.set_rules(rules);
        buckets
    }

    /// As in Kafka, 11 one-second samples hold 11 times the limit, and a client without debt may
    /// take any amount.
    #[test]
    fn overdrawn_bucket_rejects_until_its_debt_is_repaid() {
        let mut buckets = buckets(2.0);
        let mut take = |now_ms, count| buckets.take(CLIENT, DebtPolicy::Reject, now_ms, count);
        assert_eq!(take(5_000, 10), Ok(0));
        assert_eq!(take(5_000, 12), Ok(0), "the bucket held exactly 22 tokens");
        assert_eq!(take(5_000, 7), Ok(0), "a balance of zero is not a debt");
        assert_eq!(take(5_000, 1), Err(Overdrawn(3_500)));
        assert_eq!(take(8_499, 1), Err(Overdrawn(1)));
        assert_eq!(take(8_500, 1), Ok(0));
        assert_eq!(take(8_500, 0), Err(Overdrawn(500)));
    }

    #[test]
    fn old_clients_are_throttled_instead_of_rejected() {
        // The bucket starts with 11 tokens, and each token of debt takes a second to repay.
        let mut buckets = buckets(1.0);
        let mut take = |now_ms, count| buckets.take(CLIENT, DebtPolicy::Throttle, now_ms, count);
        assert_eq!(take(0, 11), Ok(0));
        assert_eq!(take(0, 3), Ok(3_000));
        assert_eq!(take(1_000, 3), Ok(5_000));
        assert_eq!(take(60_000, 11), Ok(0), "the bucket holds one window's tokens at most");
        assert_eq!(take(60_000, 1), Ok(1_000));
    }

    #[test]
    fn clients_of_a_user_share_a_bucket_and_other_users_are_unlimited() {
        // Only user `u` has a limit. Its bucket holds 11 tokens, and gains one per second.
        let mut buckets = buckets(1.0);
        assert_eq!(buckets.take(client("u", "a"), DebtPolicy::Reject, 0, 12), Ok(0));
        assert_eq!(buckets.take(client("u", "b"), DebtPolicy::Reject, 0, 1), Err(Overdrawn(1_000)));
        assert_eq!(buckets.take(client("v", "b"), DebtPolicy::Reject, 0, 1_000_000), Ok(0));
        assert_eq!(buckets.take(client("v", "b"), DebtPolicy::Reject, 0, 1), Ok(0));
    }

    #[test]
    fn sweep_removes_full_buckets_and_keeps_debts() {
        let mut buckets = buckets(1.0);
        buckets.take(client("u", "a"), DebtPolicy::Reject, 0, 1_000).unwrap();
        // Usage that is not collected would keep the bucket too, so this leaves only the debt.
        buckets.take_totals();
        buckets.sweep(100_000);

        assert!(buckets.take(client("u", "a"), DebtPolicy::Reject, 100_000, 1).is_err());
        buckets.sweep(999_999);
        assert_eq!(buckets.by_key.len(), 1);
        buckets.sweep(1_000_000);
        assert_eq!(buckets.by_key.len(), 0, "all 1,000 tokens have been refilled");

        buckets.take(client("u", "a"), DebtPolicy::Reject, 2_000_000, 1).unwrap();
        buckets.sweep(2_011_000);
        assert_eq!(buckets.by_key.len(), 1, "its usage has not been collected yet");

        buckets.take_totals();
        buckets.sweep(2_011_000);
        assert_eq!(buckets.by_key.len(), 0);
    }

    #[test]
    fn usage_is_reported_once_and_excludes_rejected_requests() {
        // The bucket holds 11 tokens, so taking 12 leaves a debt of one second.
        let mut buckets = buckets(1.0);
        buckets.take(CLIENT, DebtPolicy::Reject, 0, 12).unwrap();
        let Overdrawn(wait_ms) = buckets.take(CLIENT, DebtPolicy::Reject, 0, 5).unwrap_err();
        buckets.record_throttle(CLIENT, wait_ms);
        buckets.record_throttle(client("v", "c"), 1);

        let holder =
            QuotaEntity { kind: QuotaKind::Mutation, user: "u".into(), client: Box::default() };
        let spent = UsageTotals { used: 12, waits: 1, wait_ms: 1_000 };
        assert_eq!(buckets.take_totals(), [(holder, spent)]);
        assert_eq!(buckets.take_totals(), []);
    }
}

//! Tests that limit precedence and throttle times match Kafka's.

use super::EntityName::{Absent, Default as AnyOther, Named};
use super::*;

fn limit(units: f64) -> Limit {
    Limit::per_second(units).unwrap()
}

const CONFIG: WindowConfig = WindowConfig { samples: 11, sample_ms: 1000 };

pub(super) const fn client<'a>(user: &'a str, id: &'a str) -> QuotaClient<'a> {
    QuotaClient { user, id }
}

#[test]
fn the_most_specific_of_eight_levels_wins() {
    let levels = [
        (Named("u"), Named("c")),
        (Named("u"), AnyOther),
        (Named("u"), Absent),
        (AnyOther, Named("c")),
        (AnyOther, AnyOther),
        (AnyOther, Absent),
        (Absent, Named("c")),
        (Absent, AnyOther),
    ];

    for first in 0..levels.len() {
        let mut rules = Rules::default();
        // The limits are set in reverse, so that insertion order cannot decide the result.
        for (index, (user, client)) in levels.iter().enumerate().skip(first).rev() {
            rules.set(*user, *client, limit(f64::from(u32::try_from(index).unwrap() + 1)));
        }
        let expected = limit(f64::from(u32::try_from(first).unwrap() + 1));
        assert_eq!(rules.limit("u", "c"), Some(expected), "level {first}");
    }

    let mut rules = Rules::default();
    rules.set(Named("other"), Absent, limit(1.0));
    rules.set(Absent, Named("other"), limit(1.0));
    assert_eq!(rules.limit("u", "c"), None);
}

#[test]
fn zero_negative_and_nan_are_not_limits() {
    assert_eq!(Limit::per_second(0.0), None);
    assert_eq!(Limit::per_second(-1.0), None);
    assert_eq!(Limit::per_second(f64::NAN), None);
    assert_eq!(Limit::per_second(1e-9), None);
    assert!(Limit::per_second(f64::INFINITY).is_some());
    assert_eq!(limit(1024.0).units_in(10_000), 10_240);
    assert_eq!(QuotaKind::Request.limit(1.5).unwrap().units_in(1000), 15_000_000, "ns");
}

#[test]
fn the_first_use_is_divided_by_all_whole_samples_but_one() {
    let mut rate = Rate::default();
    rate.record(&CONFIG, 5_000, 20_000);

    // 20,000 in 10 s are 2,000/s: (2,000 − 1,000) ÷ 1,000 × 10 s.
    assert_eq!(rate.throttle_ms(&CONFIG, 5_000, limit(1000.0)), 10_000);
    assert_eq!(rate.throttle_ms(&CONFIG, 5_000, limit(2000.0)), 0);
    assert_eq!(rate.throttle_ms(&CONFIG, 5_000, limit(1999.0)), 5);
}

#[test]
fn refund_cancels_usage() {
    let mut rate = Rate::default();
    rate.record(&CONFIG, 0, 50_000);
    rate.record(&CONFIG, 10, -50_000);
    assert_eq!(rate.throttle_ms(&CONFIG, 20, limit(1.0)), 0);
}

#[test]
fn usage_expires_after_the_window() {
    let mut rate = Rate::default();
    rate.record(&CONFIG, 0, 1_000_000);
    assert!(rate.throttle_ms(&CONFIG, 10_999, limit(10.0)) > 0);
    assert_eq!(rate.throttle_ms(&CONFIG, 11_000, limit(10.0)), 0);
    assert!(rate.is_idle(&CONFIG, 11_000));
}

/// A client that sends as fast as its throttle times allow must achieve its limit.
#[test]
fn over_time_a_client_gets_its_limit() {
    for (limit_units, request) in
        [(1_000_000_u32, 16_384), (5_000, 100_000), (100_000_000, 1_000_000)]
    {
        let mut meters = Meters::new(CONFIG, SharedRates::default());
        let mut rules = Rules::default();
        rules.set(Absent, Named("c"), limit(f64::from(limit_units)));
        meters.set_rules(QuotaKind::Produce, rules);

        let mut now_ms = 0;
        let mut used = 0_i64;
        let end_ms = 600_000;
        while now_ms < end_ms {
            used += request;
            now_ms += meters.charge(QuotaKind::Produce, client("u", "c"), now_ms, request).max(1);
        }

        let allowed = i64::from(limit_units) * i64::try_from(now_ms).unwrap() / 1000;
        assert!((95..106).contains(&(used * 100 / allowed)), "{limit_units}: {used} of {allowed}");
    }
}

#[test]
fn meters_that_share_their_rates_throttle_at_once_and_count_their_own_usage() {
    let rates = SharedRates::default();
    let [mut first, mut second] = [(); 2].map(|()| {
        let mut rules = Rules::default();
        rules.set(Absent, AnyOther, limit(1000.0));
        let mut meters = Meters::new(CONFIG, rates.clone());
        meters.set_rules(QuotaKind::Fetch, rules);
        meters
    });

    assert_eq!(first.charge(QuotaKind::Fetch, client("u", "c"), 0, 15_000), 5_000);
    assert_eq!(second.charge(QuotaKind::Fetch, client("u", "c"), 0, 0), 5_000);
    assert_eq!(second.charge(QuotaKind::Fetch, client("u", "other"), 0, 0), 0);
    assert_eq!((first.take_totals().len(), second.take_totals().len()), (1, 0));

    for mut meters in [first, second] {
        meters.sweep(20_000);
        assert!(meters.is_empty());
    }
}

#[test]
fn clients_of_a_user_share_its_limit() {
    let mut rules = Rules::default();
    rules.set(Named("u"), Absent, limit(1000.0));
    let mut meters = Meters::new(CONFIG, SharedRates::default());
    meters.set_rules(QuotaKind::Produce, rules);

    // A first use is averaged over ten seconds, so 10,000 bytes just reach the limit.
    assert_eq!(meters.charge(QuotaKind::Produce, client("u", "a"), 0, 10_000), 0);
    assert!(meters.charge(QuotaKind::Produce, client("u", "b"), 0, 10_000) > 0);
    assert_eq!(
        meters.charge(QuotaKind::Produce, client("v", "a"), 0, 1 << 40),
        0,
        "no limit applies"
    );
    assert_eq!(meters.charge(QuotaKind::Fetch, client("u", "a"), 0, 1 << 40), 0, "another kind");
    assert_eq!(meters.len(), 1);
}

#[test]
fn clients_beyond_the_meter_limit_share_one_meter() {
    let mut rules = Rules::default();
    rules.set(Absent, AnyOther, limit(1000.0));
    let mut meters = Meters::new(CONFIG, SharedRates::default());
    meters.set_rules(QuotaKind::Produce, rules);

    for index in 0..METERS_MAX {
        let name = format!("client-{index}");
        assert_eq!(meters.charge(QuotaKind::Produce, client("u", &name), 0, 10), 0);
    }
    // Either client alone stays within the 10,000 bytes that the first ten seconds allow.
    assert_eq!(meters.charge(QuotaKind::Produce, client("u", "late"), 0, 10_000), 0);
    assert!(meters.charge(QuotaKind::Produce, client("u", "later"), 0, 10_000) > 0);
    assert_eq!(meters.len(), METERS_MAX + 1);

    meters.sweep(20_000);
    assert_eq!(meters.len(), METERS_MAX + 1, "the usage has not been collected yet");
    assert_eq!(meters.take_totals().len(), METERS_MAX, "the shared meter has no entity");
    meters.sweep(20_000);
    assert!(meters.is_empty());
}

#[test]
fn metrics_report_local_usage_and_throttle_times() {
    let mut rules = Rules::default();
    rules.set(Named("u"), Absent, limit(1000.0));
    rules.set(Absent, AnyOther, limit(1000.0));
    let mut meters = Meters::new(CONFIG, SharedRates::default());
    meters.set_rules(QuotaKind::Fetch, rules);

    let kind = QuotaKind::Fetch;
    meters.charge(kind, client("u", "a"), 0, 11_000);
    let wait_ms = meters.charge(kind, client("u", "b"), 0, 500);
    meters.record_throttle(kind, client("u", "b"), wait_ms);
    // The reply is over the limit, so it is not sent and its usage is refunded.
    meters.charge(kind, client("v", "b"), 0, 700);
    meters.charge(kind, client("v", "b"), 0, -700);

    let holder = QuotaEntity { kind, user: "u".into(), client: Box::default() };
    // The first ten seconds allow 10,000 bytes, and the other 1,500 take 1,500 ms.
    let spent = UsageTotals { used: 11_500, waits: 1, wait_ms: 1_500 };
    assert_eq!(meters.take_totals(), [(holder, spent)]);
    assert_eq!(meters.take_totals(), [], "usage is reported once");

    meters.charge(kind, client("v", "b\n"), 0, 3);
    let holder = QuotaEntity { kind, user: Box::default(), client: "b\n".into() };
    assert_eq!(meters.take_totals(), [(holder, UsageTotals { used: 3, ..UsageTotals::default() })]);
}

#[test]
fn replication_is_measured_from_its_first_byte_on() {
    let config = WindowConfig::default();
    let mut rate = Rate::default();
    assert_eq!(rate.wait_ms_from_first(&config, 5_000, 1_000), 0);

    rate.record(&config, 5_000, 3_000);
    // Three seconds' worth was used at once, and the current second covers one of them.
    assert_eq!(rate.wait_ms_from_first(&config, 5_000, 1_000), 2_000);
    assert_eq!(rate.wait_ms_from_first(&config, 7_500, 1_000), 500);
    assert_eq!(rate.wait_ms_from_first(&config, 8_000, 1_000), 0);
    assert_eq!(rate.wait_ms_from_first(&config, 5_000, 0), 2_999_000, "a rate of 0 counts as 1");
}

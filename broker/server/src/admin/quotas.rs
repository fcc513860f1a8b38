//! The client quota metrics: how much each entity used and how long it was throttled.
//!
//! The values are the sums of what the shards last published. The shards limit their number
//! (`quota_use.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_net::quota::QuotaKind;
use millrace_shard::metrics::counters::Counters;
use millrace_shard::metrics::quota_use::{QuotaUse, Totals};

use super::exposition::Exposition;
use super::metrics::{COUNTER, Family, GAUGE, UserNames, seconds};

const WITH_TYPE: &str = "type, user, client_id";
const WITHOUT_TYPE: &str = "user, client_id";

/// The totals by quota type and by the labels `user` and `client_id`.
type Sums<'a> = BTreeMap<(QuotaKind, &'a str, &'a str), Totals>;

/// Returns the quota metrics with their label names.
pub(super) fn quota_families() -> [(Family, &'static str); 6] {
    let family = |name: &str, kind, labels, help| {
        (Family::new(&format!("millrace_quota_{name}"), kind, help), labels)
    };
    [
        family(
            "throttled_total",
            COUNTER,
            WITH_TYPE,
            "Responses that throttled a client because it exceeded its quota.",
        ),
        family(
            "throttle_seconds_total",
            COUNTER,
            WITH_TYPE,
            "Total throttle time of those responses.",
        ),
        family(
            "bytes_total",
            COUNTER,
            WITH_TYPE,
            "Bytes that count against `producer_byte_rate` and `consumer_byte_rate`.",
        ),
        family(
            "request_seconds_total",
            COUNTER,
            WITHOUT_TYPE,
            "Shard thread time that counts against `request_percentage`.",
        ),
        family(
            "mutations_total",
            COUNTER,
            WITHOUT_TYPE,
            "Partitions created and deleted that count against `controller_mutation_rate`.",
        ),
        family(
            "holders_left_out",
            GAUGE,
            "",
            "Quota entities that were active in the last second but are omitted because the limit was reached.",
        ),
    ]
}

/// Appends all quota metrics to `out`. Entities that differ only in a hidden user share a series.
pub(super) fn write(out: &mut Exposition, shards: &[&Counters], users: UserNames) {
    let published: Vec<Arc<QuotaUse>> = shards.iter().map(|shard| shard.quota_use.read()).collect();
    let mut sums = Sums::new();
    for (holder, totals) in published.iter().flat_map(|shard| &shard.holders) {
        let sum = sums.entry((holder.kind, users.label(&holder.user), &holder.client)).or_default();
        *sum = sum.plus(*totals);
    }

    let [throttled, throttle_time, bytes, request_time, mutations, (omitted, _)] = quota_families();
    write_family(out, &throttled, &sums, |_, totals| Some(totals.waits.to_string()));
    write_family(out, &throttle_time, &sums, |_, totals| {
        Some(seconds(totals.wait_ms.saturating_mul(1000)))
    });
    write_family(out, &bytes, &sums, |kind, totals| {
        matches!(kind, QuotaKind::Produce | QuotaKind::Fetch).then(|| totals.used.to_string())
    });
    // The request quota is measured in nanoseconds, and `seconds` takes microseconds.
    write_family(out, &request_time, &sums, |kind, totals| {
        (kind == QuotaKind::Request).then(|| seconds(totals.used / 1000))
    });
    write_family(out, &mutations, &sums, |kind, totals| {
        (kind == QuotaKind::Mutation).then(|| totals.used.to_string())
    });

    let omitted_count: usize = published.iter().map(|shard| shard.omitted).sum();
    out.scalar(&omitted, omitted_count);
}

/// Appends one entry of [`quota_families`]. `value_of` returns `None` for a quota type to which
/// the metric does not apply.
fn write_family(
    out: &mut Exposition,
    metric: &(Family, &str),
    sums: &Sums<'_>,
    value_of: impl Fn(QuotaKind, Totals) -> Option<String>,
) {
    let (family, label_names) = metric;
    out.begin(family);

    for (&(kind, user, client), totals) in sums {
        let Some(value) = value_of(kind, *totals) else { continue };
        let labels = [("type", type_label(kind)), ("user", user), ("client_id", client)];
        out.sample(if *label_names == WITH_TYPE { &labels } else { &labels[1..] }, value);
    }
}

/// Returns the name of a quota type in Kafka's metrics.
const fn type_label(kind: QuotaKind) -> &'static str {
    match kind {
        QuotaKind::Produce => "Produce",
        QuotaKind::Fetch => "Fetch",
        QuotaKind::Request => "Request",
        QuotaKind::Mutation => "ControllerMutation",
    }
}

#[cfg(test)]
mod tests {
    use millrace_net::quota::QuotaEntity;

    use super::*;

    #[test]
    fn hidden_users_share_one_series() {
        let usage = |user: &str, used| {
            let holder =
                QuotaEntity { kind: QuotaKind::Fetch, user: user.into(), client: "".into() };
            (Arc::new(holder), Totals { used, waits: 0, wait_ms: 0 })
        };
        let counters = Box::new(Counters::default());
        let holders = [usage("alice", 10), usage("bob", 5)].into_iter().collect();
        assert!(counters.quota_use.publish(Arc::new(QuotaUse { holders, omitted: 0 })));

        let mut out = Exposition::default();
        write(&mut out, &[&counters], UserNames::Hidden);

        let bytes =
            out.samples().into_iter().filter(|line| line.starts_with("millrace_quota_bytes_total"));
        assert_eq!(
            bytes.collect::<Vec<_>>(),
            [r#"millrace_quota_bytes_total{type="Fetch",user="",client_id=""} 15"#]
        );
    }

    #[test]
    fn usage_is_summed_over_shards_in_the_unit_of_its_quota() {
        let holder = |kind, user: &str, client: &str| {
            Arc::new(QuotaEntity { kind, user: user.into(), client: client.into() })
        };
        let producer = holder(QuotaKind::Produce, "", "a\"b");
        let busy = holder(QuotaKind::Request, "ANONYMOUS", "");
        let creator = holder(QuotaKind::Mutation, "ANONYMOUS", "c");
        let totals = |used| Totals { used, waits: 1, wait_ms: 1_500 };
        let shard = |holders: Vec<(&Arc<QuotaEntity>, Totals)>, omitted| {
            let counters = Counters::default();
            let holders = holders.into_iter().map(|(holder, totals)| (Arc::clone(holder), totals));
            let reported = QuotaUse { holders: holders.collect(), omitted };
            assert!(counters.quota_use.publish(Arc::new(reported)));
            Box::new(counters)
        };
        // The request quota counts nanoseconds.
        let shards = [
            shard(vec![(&producer, totals(10)), (&busy, totals(2_000_000))], 4),
            shard(vec![(&producer, totals(5)), (&creator, totals(7))], 0),
        ];

        let mut out = Exposition::default();
        write(&mut out, &shards.each_ref().map(AsRef::as_ref), UserNames::Shown);

        let produce = r#"{type="Produce",user="",client_id="a\"b"}"#;
        let request = r#"{type="Request",user="ANONYMOUS",client_id=""}"#;
        let mutation = r#"{type="ControllerMutation",user="ANONYMOUS",client_id="c"}"#;
        assert_eq!(
            out.samples(),
            [
                format!("millrace_quota_throttled_total{produce} 2"),
                format!("millrace_quota_throttled_total{request} 1"),
                format!("millrace_quota_throttled_total{mutation} 1"),
                format!("millrace_quota_throttle_seconds_total{produce} 3"),
                format!("millrace_quota_throttle_seconds_total{request} 1.5"),
                format!("millrace_quota_throttle_seconds_total{mutation} 1.5"),
                format!("millrace_quota_bytes_total{produce} 15"),
                r#"millrace_quota_request_seconds_total{user="ANONYMOUS",client_id=""} 0.002"#
                    .to_owned(),
                r#"millrace_quota_mutations_total{user="ANONYMOUS",client_id="c"} 7"#.to_owned(),
                "millrace_quota_holders_left_out 4".to_owned(),
            ]
        );
    }
}

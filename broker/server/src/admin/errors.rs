//! The metrics of what interrupts clients: error responses, rebalances and rejected records.

use std::collections::BTreeMap;

use millrace_groups::GroupType;
use millrace_shard::HANDLED;
use millrace_shard::metrics::counters::Counters;
use millrace_shard::metrics::rejected::{self, RejectionKey, RejectionKind};

use super::exposition::Exposition;
use super::metrics::{COUNTER, Family};

/// Returns the families in the order in which [`write()`] renders them.
pub(super) fn error_families() -> [Family; 4] {
    [
        Family::new(
            "millrace_request_errors_total",
            COUNTER,
            "Error codes in responses, by `api` and `error`. Each failed partition or other item \
             counts, and a forwarded request counts on the controller. A series appears with its \
             first error.",
        ),
        Family::new(
            "millrace_group_rebalances_total",
            COUNTER,
            "Rebalances that have begun, by the group's `type`: classic, consumer, share or streams.",
        ),
        Family::new(
            "millrace_produce_rejections_by_client_total",
            COUNTER,
            "`millrace_produce_rejections_total` by `topic`, `client_id` and `error`. A series \
             appears within 5 s of its first rejection, and ends 15 minutes after its last. A shard \
             names 128 series, and counts the others with empty labels.",
        ),
        Family::new(
            "millrace_topic_refusals_by_client_total",
            COUNTER,
            "Topics of Metadata requests that allow auto-creation and that are denied, have an \
             invalid name or stay missing, by `topic`, `client_id` and `error`. The series have the \
             limits of `millrace_produce_rejections_by_client_total`.",
        ),
    ]
}

pub(super) fn write(out: &mut Exposition, shards: &[&Counters]) {
    let [errors, rebalances, rejections, refusals] = error_families();

    out.begin(&errors);
    for api in HANDLED {
        let mut totals = BTreeMap::<_, u64>::new();
        for (error, count) in shards.iter().flat_map(|shard| shard.errors.of(*api)) {
            *totals.entry(error.name()).or_default() += count;
        }

        for (error, total) in totals {
            out.sample(&[("api", api.name()), ("error", error)], total);
        }
    }

    out.begin(&rebalances);
    for kind in GroupType::ALL {
        let total: u64 = shards.iter().map(|shard| shard.rebalances[kind as usize].get()).sum();
        out.sample(&[("type", kind.name())], total);
    }

    write_rejections(out, &rejections, shards, RejectionKind::Batch);
    write_rejections(out, &refusals, shards, RejectionKind::Topic);
}

fn write_rejections(
    out: &mut Exposition,
    family: &Family,
    shards: &[&Counters],
    kind: RejectionKind,
) {
    out.begin(family);
    for (RejectionKey { topic, client_id, error }, series) in rejected::of_node(shards, kind) {
        let labels = [("topic", &*topic), ("client_id", &*client_id), ("error", error)];
        out.sample(&labels, series.count);
    }
}

//! The consumer group metrics: lag, committed offsets, members and state.
//!
//! The shards limit their number to `millrace.group.metrics.max`.

use std::sync::Arc;

use millrace_groups::GroupReport;
use millrace_shard::metrics::group_lag::{GroupLag, GroupLags};

use super::exposition::Exposition;
use super::metrics::{Family, GAUGE};

/// Returns the group metrics with their label names.
pub(super) fn group_families() -> [(Family, &'static str); 6] {
    let family = |name: &str, labels, help| {
        (Family::new(&format!("millrace_consumer_group_{name}"), GAUGE, help), labels)
    };
    [
        family(
            "lag",
            "group, topic, partition",
            "Consumer lag: the number of records between the committed offset and the high watermark.",
        ),
        family(
            "deleted_unread",
            "group, topic, partition",
            "Records after the committed offset that have been deleted. The lag does not count them.",
        ),
        family("committed_offset", "group, topic, partition", "The committed offset."),
        family("members", "group", "Number of members of the group."),
        family(
            "state",
            "group, state",
            "Always 1; the `state` label has the group's state as Kafka names it.",
        ),
        family(
            "series_left_out",
            "",
            "Groups and partitions that are omitted because `millrace.group.metrics.max` was reached.",
        ),
    ]
}

/// Appends all group metrics to `out`.
pub(super) fn write(out: &mut Exposition, published: &[Arc<GroupLags>]) {
    let groups = || published.iter().flat_map(|lags| &lags.groups);
    let [lag, deleted, committed, members, state, omitted] =
        group_families().map(|(family, _)| family);

    out.begin(&lag);
    for GroupLag { report, lags, .. } in groups() {
        write_partitions(out, report, lags.iter().copied());
    }

    out.begin(&deleted);
    for GroupLag { report, deleted_unread, .. } in groups() {
        write_partitions(out, report, deleted_unread.iter().copied());
    }

    out.begin(&committed);
    for GroupLag { report, .. } in groups() {
        let offsets = report.offsets.iter().map(|(_, _, offset)| Some(*offset));
        write_partitions(out, report, offsets);
    }

    out.begin(&members);
    for GroupLag { report, .. } in groups() {
        out.sample(&[("group", &report.name)], report.members);
    }

    out.begin(&state);
    for GroupLag { report, .. } in groups() {
        out.sample(&[("group", &report.name), ("state", report.state)], 1);
    }

    let omitted_count: usize = published.iter().map(|lags| lags.omitted).sum();
    out.scalar(&omitted, omitted_count);
}

/// Appends a sample for each known value. `values` has an entry for each of the group's offsets.
fn write_partitions(
    out: &mut Exposition,
    group: &GroupReport,
    values: impl Iterator<Item = Option<i64>>,
) {
    for ((topic, index, _), value) in group.offsets.iter().zip(values) {
        let Some(value) = value else { continue };
        let partition = index.to_string();
        out.sample(&[("group", &group.name), ("topic", topic), ("partition", &partition)], value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_partition_has_an_offset_but_no_lag() {
        let report = GroupReport {
            name: Arc::from("a\"b\\c\n"),
            state: "Stable",
            members: 2,
            offsets: vec![(Arc::from("t"), 0, 5), (Arc::from("gone"), 3, 7)],
        };
        let group =
            GroupLag { report, lags: vec![Some(4), None], deleted_unread: vec![Some(2), None] };
        let lags = GroupLags { groups: vec![group], omitted: 9 };

        let mut out = Exposition::default();
        write(&mut out, &[Arc::new(lags)]);

        let group = r#"group="a\"b\\c\n""#;
        assert_eq!(
            out.samples(),
            [
                format!("millrace_consumer_group_lag{{{group},topic=\"t\",partition=\"0\"}} 4"),
                format!(
                    "millrace_consumer_group_deleted_unread{{{group},topic=\"t\",\
                     partition=\"0\"}} 2"
                ),
                format!(
                    "millrace_consumer_group_committed_offset{{{group},topic=\"t\",\
                     partition=\"0\"}} 5"
                ),
                format!(
                    "millrace_consumer_group_committed_offset{{{group},topic=\"gone\",\
                     partition=\"3\"}} 7"
                ),
                format!("millrace_consumer_group_members{{{group}}} 2"),
                format!("millrace_consumer_group_state{{{group},state=\"Stable\"}} 1"),
                "millrace_consumer_group_series_left_out 9".to_owned(),
            ]
        );
    }
}

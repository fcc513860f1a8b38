//! When the offsets of a group that writes to `out-0` may be committed in the mirror.

use std::collections::BTreeMap;

use millrace_mirror::offset_gate::{OffsetGate, Release, STUCK_MS, Snapshot};
use millrace_mirror::protocol::{Copied, Ends, Health};
use millrace_wire::TopicPartition;

/// The group's offset equals the end of its output.
type Offset = Option<i64>;

fn groups(offset: Offset) -> BTreeMap<String, Offset> {
    [("job".to_owned(), offset)].into()
}

/// Runs a round in which `out-0` ends at `source` in the source and at `end` in the mirror.
/// Two rounds add up to `STUCK_MS`.
fn round(
    gate: &mut OffsetGate<Offset>,
    source: Offset,
    end: i64,
    health: Health,
) -> Release<Offset> {
    let source_ends = [(TopicPartition::new("out", 0), source)].into();
    let copied = [("out".to_owned(), [(0, Copied { end, health })].into())].into();
    let ends = Ends { copied, ..Ends::default() };
    gate.advance(Snapshot { groups: groups(source), source_ends }, &ends, STUCK_MS / 2)
}

#[test]
fn offsets_wait_for_a_slow_partition_and_advance_although_it_always_lags() {
    let gate = &mut OffsetGate::default();
    for source in 10..20 {
        assert_eq!(round(gate, Some(source), 9, Health::Working), Release::Nothing);
    }
    assert!(gate.warnings().any(|warning| warning.contains("job") && warning.contains("out-0")));

    assert_eq!(round(gate, Some(20), 10, Health::Working), Release::Earlier(groups(Some(10))));
    assert_eq!(round(gate, Some(30), 30, Health::Working), Release::Latest(groups(Some(30))));
    assert_eq!(gate.warnings().count(), 0);
}

#[test]
fn a_stuck_partition_is_overtaken_and_named_until_it_has_caught_up() {
    for (source, health, waits) in
        [(Some(10), Health::Stalled, 2), (None, Health::Working, 2), (Some(10), Health::Failed, 0)]
    {
        let gate = &mut OffsetGate::default();
        for _ in 0..waits {
            assert_eq!(round(gate, source, 0, health), Release::Nothing);
        }
        assert_eq!(round(gate, source, 0, health), Release::Latest(groups(source)));

        assert_eq!(round(gate, Some(20), 5, Health::Working), Release::Nothing);
        assert!(gate.warnings().any(|warning| warning.contains("without waiting for out-0")));
        round(gate, Some(20), 20, Health::Working);
        assert_eq!(gate.warnings().count(), 0);
    }
}

#[test]
fn an_unknown_or_truncated_end_does_not_block_later_offsets() {
    for unreachable in [None, Some(1_000)] {
        let gate = &mut OffsetGate::default();
        // The gate holds the first snapshot, and replaces it with the second.
        round(gate, unreachable, 0, Health::Working);
        round(gate, Some(10), 0, Health::Working);
        assert_eq!(round(gate, Some(20), 10, Health::Working), Release::Earlier(groups(Some(10))));
    }
}

#[test]
fn a_partition_without_a_report_counts_as_stalled() {
    assert_eq!(Ends::default().copied("out", 1), Copied { end: 0, health: Health::Stalled });
}

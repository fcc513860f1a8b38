//! Checks every combination of evidence against the documented tables.

use super::*;

/// Returns all combinations of `N` flags.
fn combinations<const N: usize>() -> impl Iterator<Item = [bool; N]> {
    (0..1_u32 << N).map(|bits| std::array::from_fn(|index| (bits >> index) & 1 == 1))
}

/// Returns the result of the first row whose condition holds.
fn first_match<T: Copy>(rows: &[(bool, T)]) -> T {
    rows.iter().find(|(holds, _)| *holds).unwrap().1
}

fn all_evidence(shutdown: Shutdown) -> impl Iterator<Item = Evidence> {
    combinations::<8>().map(move |flags| Evidence {
        shutdown,
        requires_sync: flags[0],
        is_cached: flags[1],
        is_sync_pending: flags[2],
        synced: Offset(20),
        written: Offset(70),
        inferred: Offset(if flags[3] { 30 } else { 0 }),
        restored_from: flags[4].then_some(Offset(10)),
        truncated_at: flags[5].then_some(Offset(60)),
        shortened_to: flags[6].then_some(Offset(40)),
        has_mismatch: flags[7],
    })
}

#[test]
fn plan_follows_its_table_for_all_evidence() {
    let end_changed = Shutdown::EndChanged(Offset(50));
    let shutdowns = [Shutdown::Clean, Shutdown::OlderSegmentsChanged, end_changed, Shutdown::Crash];
    for evidence in shutdowns.into_iter().flat_map(all_evidence) {
        let Evidence { shutdown, requires_sync, is_cached, is_sync_pending, .. } = evidence;
        let is_shortened = evidence.shortened_to.is_some();
        let written = if evidence.truncated_at.is_some() { 60 } else { 70 };

        let durable = Offset(first_match(&[
            (is_shortened || shutdown == end_changed, 0),
            (evidence.restored_from.is_some(), 10),
            (true, 20),
        ]));
        let recovery_point = Offset(first_match(&[
            (is_shortened, 40),
            (is_sync_pending, durable.0),
            (shutdown == end_changed, 50),
            (shutdown == Shutdown::OlderSegmentsChanged, written),
            (is_cached && !requires_sync, written),
            (evidence.inferred > Offset(0), 30),
            (true, 20),
        ]));
        let is_distrusted = evidence.has_mismatch && is_cached && shutdown == Shutdown::Crash;
        let tears_from = first_match(&[
            (is_distrusted && recovery_point > Offset(20), Offset(20)),
            (true, recovery_point),
        ]);
        let (verify_from, rewrites) = first_match(&[
            (is_sync_pending, (durable, true)),
            (shutdown == Shutdown::Crash && requires_sync, (durable, true)),
            (true, (tears_from, false)),
        ]);

        let expected = Plan { durable, recovery_point, tears_from, verify_from, rewrites };
        assert_eq!(evidence.plan(), expected, "{evidence:?}");
        assert!(durable <= verify_from && verify_from <= recovery_point, "{evidence:?}");
    }
}

#[test]
fn remedy_follows_its_table_for_all_copies() {
    use Remedy::{MarkLost, Refuse, Shorten, SkipOffsets};

    // The columns have no further copy, the store, a mirror's source, and both.
    let table = [
        (Missing::Directory, OtherReplicas::Complete, [Shorten; 4]),
        (Missing::Directory, OtherReplicas::Lagging, [Refuse, Shorten, Refuse, Shorten]),
        (Missing::Directory, OtherReplicas::None, [Refuse, Shorten, Refuse, Shorten]),
        (Missing::LastSegments, OtherReplicas::Complete, [Shorten; 4]),
        (Missing::LastSegments, OtherReplicas::Lagging, [Shorten; 4]),
        (Missing::LastSegments, OtherReplicas::None, [SkipOffsets, Shorten, SkipOffsets, Shorten]),
        (Missing::RecentData, OtherReplicas::Complete, [Shorten; 4]),
        (Missing::RecentData, OtherReplicas::Lagging, [MarkLost, MarkLost, Shorten, Shorten]),
        (Missing::RecentData, OtherReplicas::None, [MarkLost, MarkLost, Shorten, Shorten]),
    ];
    for (missing, replicas, remedies) in table {
        for ([is_stored, is_mirrored], expected) in combinations().zip(remedies) {
            let copies = Copies { replicas, is_stored, is_mirrored };
            assert_eq!(copies.remedy(missing), expected, "{missing:?}, {copies:?}");
        }
    }
}

const NEXT: Offset = Offset(9);

fn all_damage() -> impl Iterator<Item = Damage> {
    use TruncationReason::{Blank, Crc, Format, Header, Order, Torn};

    [Torn, Blank, Crc, Header, Format(3), Order].into_iter().flat_map(|reason| {
        combinations::<9>().map(move |flags| Damage {
            reason,
            is_durable_batch: flags[0],
            is_surplus: flags[1],
            follows_jump: flags[2],
            was_durable: flags[3],
            is_torn: flags[4],
            has_header: flags[5],
            is_at_end: flags[6],
            is_searched: flags[7],
            continues_at: flags[8].then_some(NEXT),
        })
    })
}

#[test]
fn verdict_follows_its_table_for_all_damage() {
    for damage in all_damage() {
        let Damage { reason, was_durable, is_torn, is_searched, .. } = damage;
        let is_incomplete = reason == TruncationReason::Torn && is_torn && damage.has_header;
        let ends_in_mismatches = reason == TruncationReason::Crc && damage.is_at_end;
        let continues = damage.continues_at.is_some();

        let expected = first_match(&[
            (damage.is_durable_batch, Verdict::KeepBatch),
            (damage.is_surplus, Verdict::Trim),
            (damage.follows_jump, Verdict::QuarantinePrevious),
            (is_incomplete && !is_searched && !was_durable, Verdict::Search(Scope::WholeBatch)),
            (is_torn && !was_durable, Verdict::Truncate),
            (ends_in_mismatches && !was_durable && continues, Verdict::KeepRest(NEXT)),
            (ends_in_mismatches && !was_durable, Verdict::Truncate),
            (!is_searched && was_durable, Verdict::Search(Scope::All)),
            (!is_searched, Verdict::Search(Scope::UntilHole)),
            (reason == TruncationReason::Format(3), Verdict::Refuse),
            (continues, Verdict::QuarantineRest(NEXT)),
            (was_durable, Verdict::Refuse),
            (true, Verdict::Truncate),
        ]);
        assert_eq!(damage.verdict(), expected, "{damage:?}");
    }
}

#[test]
fn durable_data_is_never_truncated_and_only_a_tear_drops_later_segments() {
    for damage in all_damage().filter(|damage| damage.verdict() == Verdict::Truncate) {
        assert!(!damage.was_durable, "{damage:?}");
        assert!(damage.is_torn || damage.continues_at.is_none(), "{damage:?}");
    }
}

//! Tests offsets that producers commit in transactions.

use super::*;

impl Bench {
    fn commit_in_transaction(
        &mut self,
        producer_id: i64,
        member: &str,
        generation: i32,
        offset: i64,
    ) -> u32 {
        let request = commit_request(member, generation, offset);
        self.request(GroupRequest::CommitInTransaction { producer: (producer_id, 0), request })
    }

    fn end(&mut self, producer_id: i64, is_committed: bool) {
        self.coordinator.on_transaction_ended(self.now(), producer_id, is_committed);
        self.pump();
    }

    /// Fetches the offset and its error as a consumer does that requires stable offsets.
    fn fetch_stable(&mut self) -> (i64, ErrorCode) {
        self.fetch_with(GroupRequest::FetchStable, Uuid::ZERO)
    }
}

#[test]
fn offset_takes_effect_only_when_its_transaction_commits() {
    let mut bench = Bench::without_delay();
    bench.commit("", -1, 5);

    let ticket = bench.commit_in_transaction(1, "", -1, 20);
    assert_eq!(bench.committed(ticket), ErrorCode::None);
    assert_eq!(bench.fetch(), 5, "who does not ask is given the old one");
    assert_eq!(bench.fetch_stable(), (-1, ErrorCode::UnstableOffsetCommit));

    bench.end(1, true);
    assert_eq!(bench.fetch_stable(), (20, ErrorCode::None));

    bench.commit_in_transaction(1, "", -1, 30);
    bench.end(1, false);
    assert_eq!(bench.fetch_stable(), (20, ErrorCode::None));

    bench.end(1, true);
    assert_eq!(bench.fetch(), 20, "a marker that comes again ends nothing");
}

#[test]
fn later_commit_in_the_log_wins() {
    let mut bench = Bench::without_delay();
    bench.commit_in_transaction(1, "", -1, 20);
    bench.commit("", -1, 15);
    bench.end(1, true);
    assert_eq!(bench.fetch(), 15, "a plain commit came in between");

    bench.commit_in_transaction(1, "", -1, 21);
    bench.commit_in_transaction(2, "", -1, 22);
    bench.end(2, true);
    bench.end(1, true);
    assert_eq!(bench.fetch(), 22, "the later of two transactions");

    bench.commit_in_transaction(1, "", -1, 23);
    assert_eq!(bench.delete_group(), ErrorCode::None);
    bench.end(1, true);
    assert_eq!(bench.fetch(), -1, "the group was deleted behind it");
}

#[test]
fn an_offset_does_not_expire_while_a_transaction_may_replace_it() {
    let mut bench = Bench::without_delay();
    bench.commit("", -1, 5);
    bench.commit_in_transaction(1, "", -1, 20);

    // A tombstone would follow the transaction's offset in the log, and delete it on replay.
    bench.now_ms += 8 * 24 * 3_600_000;
    bench.coordinator.on_timer(bench.now());
    bench.pump();
    assert_eq!(bench.fetch(), 5);

    bench.end(1, true);
    assert_eq!(bench.fetch(), 20);
}

#[test]
fn transactional_commit_needs_the_current_generation_or_no_member() {
    let mut bench = Bench::without_delay();
    let unknown = bench.commit_in_transaction(1, "m", 3, 1);
    assert_eq!(bench.committed(unknown), ErrorCode::IllegalGeneration, "no such group");

    let member = bench.stable(1).remove(0);
    let generation = bench.generation();
    for (member, generation, expected) in [
        (member.as_str(), generation, ErrorCode::None),
        (member.as_str(), generation - 1, ErrorCode::IllegalGeneration),
        ("other", generation, ErrorCode::UnknownMemberId),
        ("", -1, ErrorCode::None),
    ] {
        let ticket = bench.commit_in_transaction(1, member, generation, 7);
        assert_eq!(bench.committed(ticket), expected, "{member} {generation}");
    }

    // A transaction of the old generation may also commit during a rebalance.
    bench.join("");
    let (second, _) = bench.join_new_member();
    assert!(bench.is_pending(second));
    let ticket = bench.commit_in_transaction(1, &member, generation, 8);
    assert_eq!(bench.committed(ticket), ErrorCode::None);
}

#[test]
fn transaction_that_is_open_at_load_ends_with_its_marker() {
    let offset = |partition, value| {
        let key = OffsetKey { group: "g".to_owned(), topic: "t".to_owned(), partition };
        let value = OffsetValue { offset: value, ..OffsetValue::default() };
        let record = GroupRecord::Offset(key, Some(value));
        (record.encode_key(), record.encode_value().expect("a value"))
    };

    for is_committed in [true, false] {
        let mut bench = Bench::without_delay();
        bench.coordinator = GroupCoordinator::new(GroupConfig::default(), 2);
        let coordinator = &mut bench.coordinator;

        let (key, value) = offset(0, 3);
        coordinator.replay_bytes(&key, Some(&value)).expect("a record");
        let (key, value) = offset(0, 4);
        coordinator.replay_transactional(1, &key, Some(&value)).expect("a record");
        coordinator.replay_transactional(2, &key, Some(&offset(0, 9).1)).expect("a record");
        coordinator.on_transaction_ended(Now::default(), 2, false);
        coordinator.on_loaded(Now::default());

        assert_eq!(bench.fetch_stable(), (-1, ErrorCode::UnstableOffsetCommit));
        bench.end(1, is_committed);
        assert_eq!(bench.fetch_stable(), (if is_committed { 4 } else { 3 }, ErrorCode::None));
    }
}

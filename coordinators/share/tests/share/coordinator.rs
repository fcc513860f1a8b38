//! The share coordinator's records, pruning and failures.

use millrace_io::ticket::Ticket;
use millrace_io::{Mono, Now};
use millrace_net::ErrorCode;
use millrace_replication::loss::Losses;
use millrace_share::{
    CoordinatorConfig, Effect, ShareCoordinator, ShareKey, StateBatch, StateOperation,
    StateRequest, StateResult,
};
use millrace_wire::Uuid;
use proptest::prelude::*;

use crate::state;

const CONFIG: CoordinatorConfig = CoordinatorConfig {
    updates_per_snapshot: 2,
    write_timeout_ms: 5,
    prune_interval_ms: 100,
    history_ms: 0,
};
const INITIALIZE: StateOperation = StateOperation::Initialize { state_epoch: 0, start_offset: 0 };
const READ: StateOperation = StateOperation::Read { leader_epoch: 0 };

type Record = (Vec<u8>, Option<Vec<u8>>);

struct Rig {
    coordinator: ShareCoordinator,
    log: Vec<Record>,
    log_start: usize,
    failure: Option<ErrorCode>,
    losses: Losses,
}

fn at(ms: u64) -> Now {
    Now { mono: Mono(0).plus_ms(ms), ..Now::default() }
}

impl Rig {
    fn load(log: &[Record]) -> Self {
        let mut coordinator = ShareCoordinator::new(CONFIG);
        for (key, value) in log {
            coordinator.replay(key, value.as_deref()).unwrap();
        }
        coordinator.on_loaded(at(0), log.len() as i64);

        Self {
            coordinator,
            log: log.to_vec(),
            log_start: 0,
            failure: None,
            losses: Losses::default(),
        }
    }

    fn send(&mut self, topic: u128, operation: StateOperation) {
        let key = ShareKey { group: "g".into(), topic: Uuid(topic), partition: 0 };
        self.coordinator.on_request(
            at(0),
            Ticket::unpack(0),
            StateRequest { key, operation },
            Some(self.losses.clone()),
        );
    }

    /// Executes all effects and returns the responses. Appends fail if `failure` is set.
    fn settle(&mut self) -> Vec<StateResult> {
        let mut results = Vec::new();
        while let Some(effect) = self.coordinator.next_effect() {
            match effect {
                Effect::Append { share, key, value, .. } => {
                    self.coordinator.on_appended(
                        at(0),
                        &share,
                        self.failure.map_or(Ok(self.log.len() as i64), Err),
                    );
                    if self.failure.is_none() {
                        self.log.push((key, value));
                    }
                }
                Effect::Reply(_, result) => results.push(result),
                Effect::Prune(offset) => self.log_start = usize::try_from(offset).unwrap(),
            }
        }

        self.coordinator.check_invariants();
        results
    }

    fn call(&mut self, topic: u128, operation: StateOperation) -> StateResult {
        self.send(topic, operation);
        self.settle().pop().unwrap()
    }
}

#[test]
fn a_loss_moves_the_state_back_once() {
    let advance = |start_offset| {
        StateOperation::Write(millrace_share::ShareState { start_offset, ..Default::default() })
    };
    let mut rig = Rig::load(&[]);
    rig.call(1, INITIALIZE).unwrap();
    rig.call(1, advance(50)).unwrap();

    // The partition's log was truncated to offset 20 at time 1000, after the state's creation.
    rig.losses = Losses::parse("1:20:1000");
    assert_eq!(rig.call(1, StateOperation::ReadSummary).unwrap().start_offset, 20);
    assert_eq!(rig.call(1, advance(60)), Err(ErrorCode::FencedStateEpoch.into()));
    assert_eq!(rig.call(1, READ).unwrap().start_offset, 20);
    rig.call(1, advance(30)).unwrap();

    let mut next = Rig { losses: rig.losses, ..Rig::load(&rig.log) };
    assert_eq!(next.call(1, READ).unwrap().start_offset, 30);
}

#[test]
fn after_a_loss_a_missing_state_starts_at_zero_and_a_forgotten_one_is_kept() {
    let mut rig = Rig::load(&[]);
    rig.call(1, StateOperation::Initialize { state_epoch: 5, start_offset: 40 }).unwrap();
    assert!(rig.call(2, READ).is_err());

    rig.coordinator.suspect_loss();
    assert_eq!(rig.call(2, READ).unwrap().start_offset, 0);
    rig.call(1, StateOperation::Initialize { state_epoch: 1, start_offset: -1 }).unwrap();
    assert_eq!(rig.call(1, READ).unwrap().start_offset, 40);
}

#[test]
fn a_read_fences_the_previous_leader_at_the_next_coordinator_too() {
    let mut rig = Rig::load(&[]);
    rig.send(1, INITIALIZE);
    rig.call(1, StateOperation::Read { leader_epoch: 1 }).unwrap();

    for operation in [READ, StateOperation::Write(state(1, &[]))] {
        assert_eq!(
            Rig::load(&rig.log).call(1, operation),
            Err(ErrorCode::FencedLeaderEpoch.into())
        );
    }
}

/// #21426.
#[test]
fn a_snapshot_follows_exactly_the_configured_number_of_updates() {
    let mut rig = Rig::load(&[]);
    rig.send(1, INITIALIZE);
    for start in 1..=6 {
        rig.send(1, StateOperation::Write(state(start, &[])));
    }
    rig.settle();

    // Type 0 is a snapshot and type 1 an update. `CONFIG` allows two updates per snapshot.
    let record_types: Vec<u8> = rig.log.iter().map(|(key, _)| key[1]).collect();
    assert_eq!(record_types, [0, 1, 1, 0, 1, 1, 0]);
}

#[test]
fn pruning_keeps_the_state_of_idle_partitions_and_drops_deleted_topics() {
    let mut rig = Rig::load(&[]);
    for topic in 1..=3 {
        rig.send(topic, INITIALIZE);
    }
    rig.call(2, StateOperation::Write(state(4, &[(6, 7, 2, 1)]))).unwrap();

    // Pruning runs every 100 ms.
    rig.failure = Some(ErrorCode::NotEnoughReplicas);
    rig.coordinator.on_timer(at(100), |_| false);
    assert!(rig.call(2, StateOperation::Write(state(9, &[]))).is_err());
    assert_eq!(rig.log_start, 0, "the snapshots have failed");

    rig.failure = None;
    rig.coordinator.on_timer(at(200), |topic| topic == Uuid(3));
    rig.settle();
    // The snapshots replace the three initializations and the one successful write.
    assert_eq!(rig.log_start, 4);

    let mut next = Rig::load(&rig.log[rig.log_start..]);
    assert_eq!(next.call(1, READ).unwrap().start_offset, 0);
    assert_eq!(next.call(2, READ), Ok(state(4, &[(6, 7, 2, 1)])));
    assert_eq!(next.call(3, READ).unwrap_err().code, ErrorCode::InvalidRequest);
}

#[test]
fn pruning_keeps_the_history_that_a_restore_needs() {
    let mut rig = Rig::load(&[]);
    rig.coordinator = ShareCoordinator::new(CoordinatorConfig { history_ms: 50, ..CONFIG });
    rig.coordinator.on_loaded(at(0), 0);
    rig.send(1, INITIALIZE);
    rig.call(1, StateOperation::Write(state(4, &[]))).unwrap();

    // Pruning starts at 100 ms, and deletes the two replaced records `history_ms` later.
    for (ms, log_start) in [(100, 0), (149, 0), (150, 2)] {
        rig.coordinator.on_timer(at(ms), |_| false);
        rig.settle();
        assert_eq!(rig.log_start, log_start);
    }
}

#[test]
fn a_request_that_has_timed_out_gets_one_response_and_is_not_started() {
    let mut rig = Rig::load(&[]);
    rig.send(1, INITIALIZE);
    rig.send(1, StateOperation::Delete);
    assert_eq!(rig.coordinator.next_deadline(), Some(at(5).mono));

    rig.coordinator.on_timer(at(5), |_| false);
    assert_eq!(rig.settle(), vec![Err(ErrorCode::CoordinatorNotAvailable.into()); 2]);
    // The append in flight was still committed, and the queued deletion never ran.
    assert!(rig.call(1, READ).is_ok());
}

proptest! {
    /// #17011: overlapping batches must not both survive.
    #[test]
    fn merging_keeps_the_highest_count_and_state_of_each_offset(
        batches in prop::collection::vec((0..30_i64, 0..30_i64, 0..3_i8, 1..3_i16), 0..12),
    ) {
        let batches = state(0, &batches).batches;
        let mut merged = state(3, &[]);
        merged.merge(&batches);

        let rank = |batch: &StateBatch| (batch.delivery_count, batch.delivery_state);
        let mut expected = state(3, &[]);
        for offset in 3..30 {
            let winner = batches
                .iter()
                .filter(|batch| (batch.first_offset..=batch.last_offset).contains(&offset))
                .max_by_key(|batch| rank(batch));
            let Some(winner) = winner else { continue };

            let single = StateBatch { first_offset: offset, last_offset: offset, ..*winner };
            match expected.batches.last_mut() {
                Some(last) if last.last_offset + 1 == offset && rank(last) == rank(winner) => {
                    last.last_offset = offset;
                }
                Some(_) | None => expected.batches.push(single),
            }
        }

        prop_assert_eq!(merged, expected);
    }
}

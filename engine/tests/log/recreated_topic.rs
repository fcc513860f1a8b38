//! Tests two logs with the same directory: a topic is deleted and recreated while the old log still
//! has operations in flight. In any order of completions, the new log keeps what it acknowledged.

use std::sync::Arc;

use millrace_engine::partition_metadata::read_partition_metadata;
use millrace_engine::{AppendOutcome, BatchIter, Log, LogEvent, LogSpec};
use millrace_io::{Completion, Op, ShardId};
use millrace_wire::Uuid;
use millrace_world::{Faults, World, WorldConfig};

use super::TIMESTAMP;
use super::rig::{Rig, batch, small_segments, spec};

/// The index of the old log.
const OLD: usize = 0;
/// The index of the new log.
const NEW: usize = 1;
/// The token owners of the old log and the new log.
const OWNERS: [u32; 2] = [7, 9];
const NEW_ID: Uuid = Uuid(0x5678);

struct LogPair {
    world: World<()>,
    logs: Vec<Log>,
    ops: Vec<Op<()>>,
    next_ticket: u64,
    /// Batches that the new log has acknowledged.
    acknowledged: usize,
    is_old_deleted: bool,
}

impl LogPair {
    fn new(seed: u64) -> Self {
        let faults = Faults { spike: 300, spike_ms_max: 200, ..Faults::none() };
        let world = World::new(WorldConfig { faults, ..WorldConfig::new(seed) });
        let mut ops = Vec::new();
        let old = Log::create(spec(&Arc::new(small_segments())), world.now(), &mut ops);
        let logs = vec![old];
        Self { world, logs, ops, next_ticket: 0, acknowledged: 0, is_old_deleted: false }
    }

    fn create_new(&mut self) {
        let spec =
            LogSpec { owner: OWNERS[NEW], topic_id: NEW_ID, ..spec(&Arc::new(small_segments())) };
        self.logs.push(Log::create(spec, self.world.now(), &mut self.ops));
    }

    /// Offers a batch to the newest log.
    fn append(&mut self) {
        self.next_ticket += 1;
        let log = self.logs.last_mut().unwrap();
        let outcome = log.append(self.world.now(), &batch(1, 50, TIMESTAMP), self.next_ticket);
        assert!(!matches!(outcome, Ok(AppendOutcome::Duplicate { .. })));
    }

    /// Runs one turn of the driver, for at most `ms` milliseconds.
    fn turn(&mut self, ms: u64) {
        let now = self.world.now();
        for log in &mut self.logs {
            log.on_timer(now, &mut self.ops);
            log.end_turn(now, &mut self.ops);
        }

        let end = now.mono.plus_ms(ms);
        let deadlines = self.logs.iter().filter_map(Log::next_deadline);
        let deadline = deadlines.min().map_or(end, |deadline| deadline.min(end));
        let mut completions: Vec<Completion<()>> = Vec::new();
        let now = self.world.turn(ShardId(0), &mut self.ops, Some(deadline), &mut completions);

        for completion in completions {
            let owner = owner(&completion);
            let index = OWNERS.iter().position(|candidate| *candidate == owner).unwrap();
            let mut events = Vec::new();
            self.logs[index].on_completion(now, completion, &mut self.ops, &mut events);
            self.record_events(index, events);
        }

        for index in 0..self.logs.len() {
            let mut events = Vec::new();
            self.logs[index].take_events(&mut events);
            self.record_events(index, events);
        }
    }

    fn record_events(&mut self, index: usize, events: Vec<LogEvent>) {
        for event in events {
            match event {
                LogEvent::Appended { .. } if index == NEW => self.acknowledged += 1,
                LogEvent::Deleted => self.is_old_deleted = true,
                LogEvent::Fatal { reason } => panic!("log {index}: {reason}"),
                _ => {}
            }
        }
    }
}

/// Returns the token owner of a completion.
fn owner(completion: &Completion<()>) -> u32 {
    match completion {
        Completion::Opened { token, .. }
        | Completion::Read { token, .. }
        | Completion::Wrote { token, .. }
        | Completion::Done { token, .. }
        | Completion::Listed { token, .. }
        | Completion::Stored { token, .. }
        | Completion::Computed { token, .. } => token.owner,
        other => panic!("no log asks for {other:?}"),
    }
}

/// Derives a pseudorandom number from a seed. `mask` is the largest result.
fn turn_count(seed: u64, mask: u64) -> u64 {
    (seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 33) & mask
}

#[test]
fn new_log_keeps_its_records_while_the_old_one_has_operations_in_flight() {
    for seed in 0..3_000 {
        let mut pair = LogPair::new(seed);
        for _ in 0..turn_count(seed, 7) {
            pair.append();
            pair.turn(10);
        }

        pair.logs[OLD].delete(u128::from(seed), &mut pair.ops);
        for _ in 0..turn_count(seed + 1_000_000, 3) {
            pair.turn(10);
        }

        pair.create_new();
        for _ in 0..400 {
            if pair.is_old_deleted && pair.acknowledged >= 5 {
                break;
            }
            pair.append();
            pair.turn(100);
        }
        // These turns let all remaining operations complete.
        for _ in 0..100 {
            pair.turn(100);
        }
        assert!(pair.is_old_deleted && pair.acknowledged >= 5, "seed {seed}: both come to an end");

        let disk = pair.world.disk();
        let content = |name: &str| disk.content(Rig::path(name)).unwrap_or_default();
        let id = read_partition_metadata(content("partition.metadata"));
        assert_eq!(id, Ok(NEW_ID), "seed {seed}");

        let names = disk.list(super::rig::DIR).unwrap_or_default();
        let segments = names.iter().filter(|entry| entry.name.ends_with(".log"));
        let stored: usize =
            segments.map(|entry| BatchIter::new(content(&entry.name)).count()).sum();
        assert!(stored >= pair.acknowledged, "seed {seed}: {stored} of {}", pair.acknowledged);
    }
}

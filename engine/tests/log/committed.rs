//! Tests that compaction does not change the final state that a `read_committed` consumer sees.

use std::collections::BTreeMap;

use millrace_engine::{
    BatchBuilder, BatchFlags, BatchIter, BatchSpec, CompactionLimits, LogConfig, MapRules, Offset,
    Opening, Origin, ProducerId, ProducerStamp, ReadOutcome, TxnOutcome, ValidatedBatch,
    ValidationRules, validate,
};
use millrace_io::WallMs;
use millrace_world::{Rng, World, WorldConfig};

use super::T;
use super::compaction::{compact, compacted, limits, put};
use super::rig::Rig;
use super::transactions::{committed_entries, marker};

/// The latest value of each key that has not been deleted.
type State = BTreeMap<String, String>;

fn state_of<'a>(records: impl Iterator<Item = (&'a String, &'a Option<String>)>) -> State {
    let mut state = State::new();
    for (key, value) in records {
        match value {
            Some(value) => state.insert(key.clone(), value.clone()),
            None => state.remove(key),
        };
    }
    state
}

fn read_state(rig: &mut Rig) -> State {
    let entries = committed_entries(rig, rig.log.log_start_offset().0, 1000);
    state_of(entries.iter().map(|(_, key, value, _)| (key, value)))
}

fn in_transaction(
    (producer, sequence): (i64, i32),
    key: &str,
    value: Option<&str>,
) -> ValidatedBatch {
    let mut builder = BatchBuilder::new(BatchSpec {
        flags: BatchFlags { transactional: true, ..BatchFlags::default() },
        producer: ProducerStamp { id: ProducerId(producer), epoch: 0, base_sequence: sequence },
        ..BatchSpec::default()
    });
    builder.append(T, Some(key.as_bytes()), value.map(str::as_bytes), &[]);
    let bytes = builder.build().unwrap();
    let rules = ValidationRules::default();
    validate(&bytes, Origin::Client { produce_version: 11 }, &rules, WallMs(T)).unwrap()
}

/// Returns the base offset of each batch of a producer, and whether it is a marker.
fn batches_of(rig: &mut Rig, producer: i64) -> Vec<(i64, bool)> {
    let (mut next, mut found) = (0, Vec::new());
    while let ReadOutcome::Ready(plan) = rig.read_plan(next, 1 << 20) {
        let bytes = rig.fetch(&plan);
        for header in BatchIter::new(&bytes).map(|batch| batch.header) {
            next = header.next_offset().0;
            if header.producer_id == ProducerId(producer) {
                found.push((header.base_offset.0, header.is_control()));
            }
        }
    }
    found
}

fn fill(rig: &mut Rig) {
    for step in 0..60 {
        put(rig, &format!("key-{}", step % 3), Some("some value"));
    }
}

// A transactional record that was never compacted would reappear once the tombstone expired.
#[test]
fn a_deleted_key_that_a_transaction_had_written_stays_deleted() {
    let mut rig = Rig::new(compacted());
    rig.append(&in_transaction((1, 0), "gone", Some("was here"))).unwrap();
    rig.append(&marker(1, 0, TxnOutcome::Committed)).unwrap();
    put(&mut rig, "gone", None);
    for _ in 0..3 {
        fill(&mut rig);
        compact(&mut rig).expect("dirty");
        rig.pass(2_000);
        assert_eq!(read_state(&mut rig).get("gone"), None);
    }
}

#[test]
fn aborted_records_go_and_supersede_nothing_and_markers_go_when_nobody_needs_them() {
    let mut rig = Rig::new(compacted());
    put(&mut rig, "mine", Some("committed"));
    for (producer, outcome) in [(1, TxnOutcome::Aborted), (2, TxnOutcome::Committed)] {
        for sequence in 0..2 {
            let key = if producer == 1 { "mine" } else { "key-0" };
            let value = Some("in a transaction");
            rig.append(&in_transaction((producer, sequence), key, value)).unwrap();
            rig.append(&marker(producer, 0, outcome)).unwrap();
        }
    }
    fill(&mut rig);
    compact(&mut rig).expect("dirty");
    assert_eq!(read_state(&mut rig)["mine"], "committed");
    // Each producer's last batch is kept as a header, to preserve its sequence number.
    assert_eq!(batches_of(&mut rig, 1), [(2, true), (3, false), (4, true)]);
    assert_eq!(batches_of(&mut rig, 2), [(6, true), (7, false), (8, true)]);
    // The first pass that finds no records sets the marker's horizon, and a later one removes it.
    for _ in 0..2 {
        fill(&mut rig);
        compact(&mut rig).expect("dirty");
        rig.pass(2_000);
    }
    fill(&mut rig);
    compact(&mut rig).expect("dirty");
    // Without its marker, an empty batch would open a transaction for ever on a new replica.
    assert_eq!(batches_of(&mut rig, 1), [(3, false), (4, true)]);
    assert_eq!(batches_of(&mut rig, 2), [(7, false), (8, true)]);
    let indexed = rig.log.aborted_transactions().unwrap_or_default();
    assert_eq!(indexed.iter().map(|txn| txn.last_offset.0).collect::<Vec<_>>(), [4]);
    // An index entry without its marker would hide this transaction.
    rig.append(&in_transaction((1, 2), "later", Some("committed"))).unwrap();
    rig.append(&marker(1, 0, TxnOutcome::Committed)).unwrap();
    rig.kill();
    rig.reopen(Opening::default());
    rig.advance();
    assert_eq!(read_state(&mut rig)["later"], "committed");
    assert_eq!(read_state(&mut rig)["mine"], "committed");
}

#[test]
fn the_transaction_indexes_of_segments_that_become_one_are_joined() {
    let mut rig = Rig::new(compacted());
    for producer in 1..=3 {
        rig.append(&in_transaction((producer, 0), "key", Some("aborted"))).unwrap();
        rig.append(&marker(producer, 0, TxnOutcome::Aborted)).unwrap();
        fill(&mut rig);
    }
    let indexes = |rig: &Rig| -> Vec<Vec<u8>> {
        let names = rig.names().into_iter().filter(|name| name.contains(".txnindex"));
        names.map(|name| rig.file(&name)).collect()
    };
    let before = indexes(&rig);
    assert_eq!(before.len(), 3);
    rig.log.update_config(LogConfig { segment_bytes: 1 << 20, ..compacted() }.into());
    compact(&mut rig).expect("dirty");
    rig.pass(120_000);
    assert_eq!(indexes(&rig), [before.concat()]);
}

/// The offset, key and value of a written record.
type Written = (i64, String, Option<String>);

/// A random workload of three transactional producers and one plain producer.
struct Incarnation {
    rig: Rig,
    rng: Rng,
    limits: CompactionLimits,
    /// All committed records, by offset.
    committed: BTreeMap<i64, (String, Option<String>)>,
    /// Each producer's records since its last marker, and its next sequence number.
    open: [(Vec<Written>, i32); 3],
}

impl Incarnation {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x7478_6e73);
        let config = LogConfig {
            segment_bytes: [600, 2000][rng.index(2)],
            delete_retention_ms: [0, 500][rng.index(2)],
            min_dirty_ratio_ppm: 0,
            ..compacted()
        };
        let map = MapRules { bytes_max: [3, 1000][rng.index(2)] * 24, ..limits().map };
        let limits = CompactionLimits { map, read_bytes: [100, 5000][rng.index(2)] };
        let rig = Rig::with_world(World::new(WorldConfig::new(seed)), config);
        Self { rig, rng, limits, committed: BTreeMap::new(), open: Default::default() }
    }

    fn append(&mut self) {
        let key = format!("k{}", self.rng.below(6));
        let value = (!self.rng.chance(300)).then(|| format!("v{}", self.rng.word()));
        let producer = self.rng.index(4);
        let Some((records, sequence)) = self.open.get_mut(producer) else {
            let offset = put(&mut self.rig, &key, value.as_deref());
            self.committed.insert(offset, (key, value));
            return;
        };
        let stamp = (producer as i64 + 1, *sequence);
        let batch = in_transaction(stamp, &key, value.as_deref());
        let offset = self.rig.append(&batch).unwrap();
        records.push((offset.0, key, value));
        *sequence += 1;
    }

    fn end_transaction(&mut self) {
        let producer = self.rng.index(3);
        let records = std::mem::take(&mut self.open[producer].0);
        let is_committed = self.rng.chance(500);
        let outcome = if is_committed { TxnOutcome::Committed } else { TxnOutcome::Aborted };
        self.rig.append(&marker(producer as i64 + 1, 0, outcome)).unwrap();
        if is_committed {
            let records = records.into_iter().map(|(offset, key, value)| (offset, (key, value)));
            self.committed.extend(records);
        }
    }

    /// Runs a compaction, either to its end or to a random point.
    fn compact(&mut self) {
        self.rig.begin_compaction(self.limits);
        for _ in 0..[10_000, self.rng.below(200)][self.rng.index(2)] {
            if !self.rig.log.is_compacting() {
                break;
            }
            self.rig.advance_compaction();
            self.rig.nudge();
        }
    }

    fn restart(&mut self) {
        let cleaned_to = self.rig.log.first_dirty_offset();
        let mut opening = Opening { cleaned_to, ..Opening::default() };
        if self.rng.chance(500) {
            opening.checkpoint = Some(self.rig.close());
            opening.is_clean = true;
        } else {
            opening.recovery_point = self.rig.log.durable_offset();
        }
        self.rig.kill();
        self.rig.reopen(opening);
        self.rig.advance();
        self.rig.settle();
        self.rig.advance();
    }

    fn check(&mut self, seed: u64) {
        let stable = self.rig.log.last_stable_offset();
        let first_open = self.open.iter().filter_map(|(records, _)| Some(records.first()?.0)).min();
        assert_eq!(stable, first_open.map_or(self.rig.log.log_end_offset(), Offset), "seed {seed}");
        let counted = self.committed.range(..stable.0).map(|(_, (key, value))| (key, value));
        assert_eq!(read_state(&mut self.rig), state_of(counted), "seed {seed}");
    }

    fn live(mut self, seed: u64) {
        for _ in 0..self.rng.between(30, 150) {
            match self.rng.below(20) {
                0..=10 => self.append(),
                11..=14 => self.end_transaction(),
                15 => {
                    let ms = self.rng.below(700);
                    self.rig.pass(ms);
                }
                16..=18 => self.compact(),
                _ => self.restart(),
            }
            if self.rng.chance(200) {
                self.check(seed);
            }
        }
        self.check(seed);
    }
}

#[test]
fn random_lives_leave_the_state_that_was_committed() {
    for seed in 0..400 {
        Incarnation::new(seed).live(seed);
    }
}

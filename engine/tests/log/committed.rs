//! Tests that compaction does not change the final state that a `read_committed` consumer sees.

use std::collections::BTreeMap;

use millrace_engine::{
    BatchIter, CompactionLimits, LogConfig, MapRules, Offset, Opening, ProducerId, ReadOutcome,
    TxnOutcome, ValidatedBatch,
};
use millrace_world::Rng;

use super::compaction::{compact, compacted, limits, overwrite_keys, put};
use super::rig::Rig;
use super::transactions::{committed_entries, marker, transactional_batch};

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
    state_of(entries.iter().map(|entry| (&entry.key, &entry.value)))
}

fn in_transaction(producer: i64, sequence: i32, key: &str, value: Option<&str>) -> ValidatedBatch {
    transactional_batch(producer, sequence, key, value.map(str::as_bytes))
}

/// Returns the base offset of each batch of a producer, and whether it is a marker.
fn batches_of(rig: &mut Rig, producer: i64) -> Vec<(i64, bool)> {
    let mut next = 0;
    let mut batches = Vec::new();
    while let ReadOutcome::Ready(plan) = rig.read_plan(next, 1 << 20) {
        let bytes = rig.fetch(&plan);
        for header in BatchIter::new(&bytes).map(|batch| batch.header) {
            next = header.next_offset().0;
            if header.producer_id == ProducerId(producer) {
                batches.push((header.base_offset.0, header.is_control()));
            }
        }
    }
    batches
}

// A transactional record that was never compacted would reappear once the tombstone expired.
#[test]
fn deleted_key_that_a_transaction_had_written_stays_deleted() {
    let mut rig = Rig::new(compacted());
    rig.append(&in_transaction(1, 0, "gone", Some("was here"))).unwrap();
    rig.append(&marker(1, 0, TxnOutcome::Committed)).unwrap();
    put(&mut rig, "gone", None);

    // The rounds are further apart than the delete retention of one second.
    for _ in 0..3 {
        overwrite_keys(&mut rig, 60);
        compact(&mut rig).expect("dirty");
        rig.run_for_ms(2_000);
        assert_eq!(read_state(&mut rig).get("gone"), None);
    }
}

#[test]
fn compaction_removes_aborted_records_and_then_unneeded_markers() {
    let mut rig = Rig::new(compacted());
    put(&mut rig, "mine", Some("committed"));
    for (producer, outcome) in [(1, TxnOutcome::Aborted), (2, TxnOutcome::Committed)] {
        for sequence in 0..2 {
            let key = if producer == 1 { "mine" } else { "key-0" };
            let value = Some("in a transaction");
            rig.append(&in_transaction(producer, sequence, key, value)).unwrap();
            rig.append(&marker(producer, 0, outcome)).unwrap();
        }
    }

    overwrite_keys(&mut rig, 60);
    compact(&mut rig).expect("dirty");
    assert_eq!(read_state(&mut rig)["mine"], "committed");
    // Each producer's last batch is kept as a header, to preserve its sequence number.
    assert_eq!(batches_of(&mut rig, 1), [(2, true), (3, false), (4, true)]);
    assert_eq!(batches_of(&mut rig, 2), [(6, true), (7, false), (8, true)]);

    // The first pass that finds no records sets the marker's horizon, and a later one removes it.
    for _ in 0..2 {
        overwrite_keys(&mut rig, 60);
        compact(&mut rig).expect("dirty");
        rig.run_for_ms(2_000);
    }
    overwrite_keys(&mut rig, 60);
    compact(&mut rig).expect("dirty");
    // Without its marker, an empty batch would open a transaction for ever on a new replica.
    assert_eq!(batches_of(&mut rig, 1), [(3, false), (4, true)]);
    assert_eq!(batches_of(&mut rig, 2), [(7, false), (8, true)]);
    let indexed = rig.log.aborted_transactions().unwrap_or_default();
    assert_eq!(indexed.iter().map(|txn| txn.last_offset.0).collect::<Vec<_>>(), [4]);

    // An index entry without its marker would hide this transaction.
    rig.append(&in_transaction(1, 2, "later", Some("committed"))).unwrap();
    rig.append(&marker(1, 0, TxnOutcome::Committed)).unwrap();
    rig.kill();
    rig.reopen(Opening::default());
    rig.advance_high_watermark();

    assert_eq!(read_state(&mut rig)["later"], "committed");
    assert_eq!(read_state(&mut rig)["mine"], "committed");
}

#[test]
fn compaction_merges_the_transaction_indexes_of_merged_segments() {
    let mut rig = Rig::new(compacted());
    for producer in 1..=3 {
        rig.append(&in_transaction(producer, 0, "key", Some("aborted"))).unwrap();
        rig.append(&marker(producer, 0, TxnOutcome::Aborted)).unwrap();
        overwrite_keys(&mut rig, 60);
    }

    let indexes = |rig: &Rig| -> Vec<Vec<u8>> {
        let names = rig.file_names().into_iter().filter(|name| name.contains(".txnindex"));
        names.map(|name| rig.file(&name)).collect()
    };
    let before = indexes(&rig);
    assert_eq!(before.len(), 3);

    // The larger size merges all sealed segments, and the wait removes the `.deleted` files.
    rig.log.update_config(LogConfig { segment_bytes: 1 << 20, ..compacted() }.into());
    compact(&mut rig).expect("dirty");
    rig.run_for_ms(120_000);
    assert_eq!(indexes(&rig), [before.concat()]);
}

/// A transactional producer.
#[derive(Default)]
struct Producer {
    /// The key and value of each record since the last marker, by offset.
    uncommitted: BTreeMap<i64, (String, Option<String>)>,
    next_sequence: i32,
}

/// A random workload of three transactional producers and one plain producer.
struct Workload {
    rig: Rig,
    rng: Rng,
    limits: CompactionLimits,
    /// All committed records, by offset.
    committed: BTreeMap<i64, (String, Option<String>)>,
    /// The producers with the ids 1 to 3.
    producers: [Producer; 3],
}

impl Workload {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x7478_6e73);
        let config = LogConfig {
            segment_bytes: [600, 2000][rng.index(2)],
            delete_retention_ms: [0, 500][rng.index(2)],
            min_dirty_ratio_ppm: 0,
            ..compacted()
        };
        // A slot of the offset map takes 24 bytes.
        let map = MapRules { bytes_max: [3, 1000][rng.index(2)] * 24, ..limits().map };
        let limits = CompactionLimits { map, read_bytes: [100, 5000][rng.index(2)] };

        let rig = Rig::with_seed(seed, config);
        Self { rig, rng, limits, committed: BTreeMap::new(), producers: Default::default() }
    }

    fn append(&mut self) {
        let key = format!("k{}", self.rng.below(6));
        let is_tombstone = self.rng.chance_per_mille(300);
        let value = if is_tombstone { None } else { Some(format!("v{}", self.rng.word())) };

        let index = self.rng.index(4);
        let Some(producer) = self.producers.get_mut(index) else {
            // The fourth producer is not transactional.
            let offset = put(&mut self.rig, &key, value.as_deref());
            self.committed.insert(offset, (key, value));
            return;
        };

        let batch =
            in_transaction(index as i64 + 1, producer.next_sequence, &key, value.as_deref());
        let offset = self.rig.append(&batch).unwrap();
        producer.uncommitted.insert(offset.0, (key, value));
        producer.next_sequence += 1;
    }

    fn end_transaction(&mut self) {
        let index = self.rng.index(3);
        let records = std::mem::take(&mut self.producers[index].uncommitted);
        let is_committed = self.rng.chance_per_mille(500);
        let outcome = if is_committed { TxnOutcome::Committed } else { TxnOutcome::Aborted };
        self.rig.append(&marker(index as i64 + 1, 0, outcome)).unwrap();

        if is_committed {
            self.committed.extend(records);
        }
    }

    /// Runs a compaction, either to its end or to a random point.
    fn compact(&mut self) {
        self.rig.begin_compaction(self.limits);
        let turn_limits = [10_000, self.rng.below(200)];
        self.rig.run_compaction(turn_limits[self.rng.index(2)]);
    }

    fn restart(&mut self) {
        let cleaned_to = self.rig.log.first_dirty_offset();
        let mut opening = Opening { cleaned_to, ..Opening::default() };
        if self.rng.chance_per_mille(500) {
            opening.checkpoint = Some(self.rig.close());
            opening.is_clean = true;
        } else {
            opening.recovery_point = self.rig.log.durable_offset();
        }

        self.rig.kill();
        self.rig.reopen(opening);
        self.rig.advance_high_watermark();
        self.rig.settle();
        self.rig.advance_high_watermark();
    }

    fn check(&mut self, seed: u64) {
        let stable = self.rig.log.last_stable_offset();
        let first_open =
            self.producers.iter().flat_map(|producer| producer.uncommitted.keys()).min().copied();
        assert_eq!(stable, first_open.map_or(self.rig.log.log_end_offset(), Offset), "seed {seed}");

        let visible = self.committed.range(..stable.0).map(|(_, (key, value))| (key, value));
        assert_eq!(read_state(&mut self.rig), state_of(visible), "seed {seed}");
    }

    fn run(mut self, seed: u64) {
        for _ in 0..self.rng.between(30, 150) {
            match self.rng.below(20) {
                0..=10 => self.append(),
                11..=14 => self.end_transaction(),
                15 => {
                    let ms = self.rng.below(700);
                    self.rig.run_for_ms(ms);
                }
                16..=18 => self.compact(),
                _ => self.restart(),
            }
            if self.rng.chance_per_mille(200) {
                self.check(seed);
            }
        }

        self.check(seed);
    }
}

#[test]
fn random_workloads_preserve_the_committed_state() {
    for seed in 0..400 {
        Workload::new(seed).run(seed);
    }
}

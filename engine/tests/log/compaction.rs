//! Tests that a compacted log matches a naive model at every moment, across crashes at any point.

use std::collections::BTreeMap;

use millrace_engine::{
    BatchBuilder, BatchIter, BatchSpec, Codec, CompactionEvent, CompactionLimits, CompactionReport,
    Durability, LogConfig, LogEvent, LogRecord, MapRules, Offset, OpenBatch, Opening, ProducerId,
    ProducerStamp, ReadOutcome, TimestampType, ValidatedBatch, ValidationRules,
};
use millrace_world::{Faults, Rng, World, WorldConfig};

use super::TIMESTAMP;
use super::external_changes::{ProcessEnd, end_process};
use super::rig::{FIRST_SEGMENT, Rig, base_offset_of, validated};

/// A record that was read from the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) offset: i64,
    pub(crate) key: String,
    pub(crate) value: Option<String>,
    pub(crate) timestamp: i64,
}

pub(crate) fn limits() -> CompactionLimits {
    let map = MapRules { bytes_max: 1 << 20, load_percent: 90, secret: (1, 2) };
    CompactionLimits { map, read_bytes: 1000 }
}

/// Returns a compacted log's configuration, with small segments and 1 s of delete retention.
pub(crate) fn compacted() -> LogConfig {
    LogConfig {
        segment_bytes: 2000,
        index_interval_bytes: 200,
        cleanup_delete: false,
        cleanup_compact: true,
        retention_ms: None,
        min_dirty_ratio_ppm: 10_000,
        delete_retention_ms: 1000,
        durability: Durability::GroupCommit,
        ..LogConfig::default()
    }
}

fn keyed(records: &[(&str, Option<&str>)], stamp: ProducerStamp, codec: Codec) -> ValidatedBatch {
    let spec = BatchSpec { producer: stamp, codec, ..BatchSpec::default() };
    let mut builder = BatchBuilder::new(spec);
    for (key, value) in records {
        builder.append(TIMESTAMP, Some(key.as_bytes()), value.map(str::as_bytes), &[]);
    }
    let bytes = builder.build().expect("all codecs are in");
    validated(&bytes, &ValidationRules::default())
}

/// Appends one record and returns its offset. A value of `None` is a tombstone.
pub(crate) fn put(rig: &mut Rig, key: &str, value: Option<&str>) -> i64 {
    rig.append(&keyed(&[(key, value)], ProducerStamp::default(), Codec::None)).expect("appended").0
}

/// Appends this many records that share three keys, so that compaction can remove most of them.
pub(crate) fn overwrite_keys(rig: &mut Rig, count: usize) {
    for step in 0..count {
        put(rig, &format!("key-{}", step % 3), Some("some value"));
    }
}

pub(crate) fn entry_of(record: &LogRecord<'_>) -> Entry {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Entry {
        offset: record.offset.0,
        key: text(record.record.key.expect("a key")),
        value: record.record.value.map(text),
        timestamp: record.timestamp,
    }
}

/// Reads all records between the log start and the high watermark.
pub(crate) fn contents(rig: &mut Rig) -> Vec<Entry> {
    let mut entries = Vec::new();
    let mut next = rig.log.log_start_offset().0;
    while Offset(next) < rig.log.high_watermark() {
        let plan = match rig.read_plan(next, 1 << 20) {
            ReadOutcome::Ready(plan) => plan,
            ReadOutcome::Empty => break,
            other => panic!("reading {next}: {other:?}"),
        };

        let bytes = rig.fetch(&plan);
        for batch in BatchIter::new(&bytes) {
            assert!(batch.has_valid_crc());
            assert!(batch.header.next_offset().0 > next, "a read moves on");
            next = batch.header.next_offset().0;
            let open = OpenBatch::open(&batch, 1 << 20).expect("opens");
            entries.extend(open.records().map(|record| entry_of(&record.expect("readable"))));
        }
    }
    entries
}

/// Compacts what can be compacted now, if anything.
pub(crate) fn compact(rig: &mut Rig) -> Option<CompactionReport> {
    rig.events.clear();
    if !rig.begin_compaction(limits()) {
        return None;
    }

    loop {
        rig.settle();
        for event in std::mem::take(&mut rig.events) {
            match event {
                LogEvent::Compaction(CompactionEvent::Progress { .. }) => {}
                LogEvent::Compaction(CompactionEvent::Done(report)) => return Some(report),
                LogEvent::Compaction(other) => panic!("{other:?}"),
                _ => {}
            }
        }
        rig.advance_compaction();
    }
}

#[test]
fn last_value_of_every_key_stays_at_its_offset() {
    let mut rig = Rig::new(compacted());
    for step in 0..200 {
        put(&mut rig, &format!("key-{}", step % 7), Some(&format!("value-{step}")));
    }
    let before = contents(&mut rig);
    let bytes = rig.log.size_bytes();

    let report = compact(&mut rig).expect("dirty enough");
    assert!(rig.log.size_bytes() < bytes / 2);

    let after = contents(&mut rig);
    let end = report.cleaned_to.0;
    let is_superseded = |entry: &Entry| {
        let later_offsets = entry.offset + 1..end;
        before.iter().any(|other| other.key == entry.key && later_offsets.contains(&other.offset))
    };
    let expected: Vec<Entry> =
        before.iter().filter(|entry| !is_superseded(entry)).cloned().collect();
    assert_eq!(after, expected);
    assert_eq!(u64::try_from(before.len() - after.len()).unwrap(), report.removed_records);

    assert_eq!(rig.log.first_dirty_offset(), report.cleaned_to);
    assert_eq!(compact(&mut rig), None, "nothing is dirty any more");
    let names = rig.file_names();
    assert!(!names.iter().any(|name| name.ends_with(".cleaned") || name.ends_with(".swap")));

    // The files alone must give the same result after a kill.
    rig.kill();
    rig.reopen(Opening::default());
    rig.advance_high_watermark();
    assert_eq!(contents(&mut rig), expected);
}

#[test]
fn small_segments_are_merged_and_their_files_deleted_after_the_delay() {
    let mut rig = Rig::new(compacted());
    overwrite_keys(&mut rig, 300);
    compact(&mut rig).expect("dirty enough");
    let segments = rig.log.segment_count();

    // Segments are grouped by their size before a compaction, so only the second one merges them.
    overwrite_keys(&mut rig, 30);
    compact(&mut rig).expect("dirty enough");
    assert!(rig.log.segment_count() < segments / 2, "{segments} segments became fewer");
    assert!(rig.file_names().iter().any(|name| name.ends_with(".deleted")));

    rig.run_for_ms(120_000);
    assert!(!rig.file_names().iter().any(|name| name.ends_with(".deleted")));
    assert_eq!(rig.segment_names().len(), rig.log.segment_count());
}

#[test]
fn crash_leaves_no_snapshots_of_emptied_segments_behind() {
    let mut rig = Rig::new(compacted());
    overwrite_keys(&mut rig, 300);
    compact(&mut rig).expect("dirty enough");
    let opening = end_process(&mut rig, ProcessEnd::Killed);
    rig.reopen(opening);

    overwrite_keys(&mut rig, 30);
    compact(&mut rig).expect("dirty enough");
    let snapshots = rig.names_ending_with(".snapshot");
    assert!(snapshots.len() <= rig.log.segment_count(), "{snapshots:?}");
}

#[test]
fn read_of_a_removed_offset_returns_the_next_record() {
    let mut rig = Rig::new(compacted());
    overwrite_keys(&mut rig, 150);

    compact(&mut rig).expect("dirty enough");
    let remaining: Vec<i64> = contents(&mut rig).iter().map(|entry| entry.offset).collect();
    for offset in 0..150 {
        let first = rig.read(offset, 1).expect("served");
        let expected = remaining.iter().find(|kept| **kept >= offset).copied();
        assert_eq!(first.first().copied(), expected, "at {offset}");
    }
}

#[test]
fn timestamp_lookup_finds_only_remaining_records() {
    let mut rig = Rig::new(compacted());
    let rules = ValidationRules { timestamp_after_max_ms: i64::MAX, ..Default::default() };
    for kind in [TimestampType::CreateTime, TimestampType::LogAppendTime] {
        let rules = ValidationRules { timestamp_type: kind, ..rules };
        for step in 0..60_i64 {
            rig.run_for_ms(10);
            let mut builder = BatchBuilder::new(BatchSpec::default());
            for key in ["often", &format!("key-{}", step % 3)] {
                let time = TIMESTAMP + rig.log.log_end_offset().0;
                builder.append(time, Some(key.as_bytes()), Some(b"some value"), &[]);
            }
            rig.append(&validated(&builder.build().expect("plain"), &rules)).expect("appended");
        }
    }

    compact(&mut rig).expect("dirty enough");
    let remaining = contents(&mut rig);
    for target in remaining
        .iter()
        .flat_map(|entry| [entry.timestamp - 1, entry.timestamp, entry.timestamp + 1])
    {
        let first = remaining.iter().find(|entry| entry.timestamp >= target);
        let expected = first.map(|entry| (entry.offset, entry.timestamp));
        assert_eq!(rig.find_timestamp(target), expected, "for {target}");
    }

    let largest = remaining.iter().map(|entry| entry.timestamp).max().expect("records");
    let expected = remaining
        .iter()
        .find(|entry| entry.timestamp == largest)
        .map(|entry| (entry.offset, entry.timestamp));
    assert_eq!(rig.find_max_timestamp(), expected);
}

#[test]
fn tombstone_is_removed_by_the_first_compaction_after_its_retention() {
    let mut rig = Rig::new(compacted());
    put(&mut rig, "gone", Some("was here"));
    let tombstone = put(&mut rig, "gone", None);

    overwrite_keys(&mut rig, 40);
    compact(&mut rig).expect("dirty");
    let contains = |rig: &mut Rig, offset| contents(rig).iter().any(|entry| entry.offset == offset);
    assert!(
        !contains(&mut rig, 0) && contains(&mut rig, tombstone),
        "the value goes, the tombstone stays"
    );

    // The delete retention is 1,000 ms, counted from the first compaction.
    rig.run_for_ms(900);
    overwrite_keys(&mut rig, 40);
    compact(&mut rig).expect("dirty");
    assert!(contains(&mut rig, tombstone), "its time is not over");

    rig.run_for_ms(200);
    overwrite_keys(&mut rig, 40);
    compact(&mut rig).expect("dirty");
    assert!(!contains(&mut rig, tombstone));
}

#[test]
fn compaction_keeps_the_header_of_a_producers_last_batch() {
    let mut rig = Rig::new(compacted());
    let stamp = |sequence| ProducerStamp { id: ProducerId(9), epoch: 1, base_sequence: sequence };
    let idempotent_batch =
        |sequence| keyed(&[("key-0", Some("mine"))], stamp(sequence), Codec::Zstd);
    assert_eq!(rig.append(&idempotent_batch(0)), Ok(Offset(0)));
    assert_eq!(rig.append(&idempotent_batch(1)), Ok(Offset(1)));
    overwrite_keys(&mut rig, 60);

    compact(&mut rig).expect("dirty");
    assert!(contents(&mut rig).iter().all(|entry| entry.offset > 1));

    // Without snapshots, the producer state must be rebuilt from the segments.
    rig.kill();
    for name in rig.file_names().iter().filter(|name| name.ends_with(".snapshot")) {
        rig.remove(name);
    }
    rig.reopen(Opening { recovery_point: Offset(0), ..Opening::default() });
    rig.advance_high_watermark();
    assert_eq!(rig.read(0, 1), Ok(vec![1]), "the batch is there, without records");
}

#[test]
fn compaction_ends_if_its_segments_are_deleted_at_any_step() {
    for deleted_segments in [1, 3] {
        let mut turns = 0;
        while delete_during_compaction(turns, deleted_segments) {
            turns += 1;
        }
        assert!(turns > 20, "the compaction took only {turns} turns");
    }
}

/// Deletes the oldest segments after this many turns of a compaction that merges them. Returns
/// false if the compaction has ended by then.
fn delete_during_compaction(turns: u64, deleted_segments: usize) -> bool {
    let mut rig = Rig::new(LogConfig { cleanup_delete: true, ..compacted() });
    // The first compaction leaves small segments for the second one to merge.
    for step in 0..100 {
        let key = if step % 10 == 0 { step } else { 1 };
        put(&mut rig, &format!("key-{key}"), Some("some value"));
    }
    compact(&mut rig).expect("dirty enough");
    overwrite_keys(&mut rig, 50);
    let before = contents(&mut rig);
    let log_start = base_offset_of(&rig.segment_names()[deleted_segments]);

    assert!(rig.begin_compaction(limits()));
    rig.run_compaction(turns);
    if !rig.log.is_compacting() {
        return false;
    }
    rig.advance_log_start(log_start).unwrap();
    rig.run_compaction(1000);

    assert!(!rig.log.is_compacting(), "after {turns} turns: {:?}", rig.file_names());
    assert!(rig.names_ending_with(".swap").is_empty(), "after {turns} turns");
    assert!(rig.names_ending_with(".cleaned").is_empty(), "after {turns} turns");

    let after = contents(&mut rig);
    let latest: BTreeMap<_, _> = before.iter().map(|entry| (&entry.key, entry)).collect();
    for entry in latest.into_values() {
        assert_eq!(after.contains(entry), entry.offset >= log_start, "{turns}: {entry:?}");
    }
    rig.close();
    true
}

/// Runs a compaction and, if it fails, returns whether a worker panic caused that.
fn failed_compaction(rig: &mut Rig) -> Option<bool> {
    rig.events.clear();
    assert!(rig.begin_compaction(limits()));

    loop {
        rig.settle();
        for event in std::mem::take(&mut rig.events) {
            if let LogEvent::Compaction(CompactionEvent::Failed { has_worker_died, .. }) = event {
                return Some(has_worker_died);
            }
        }
        if !rig.log.is_compacting() {
            return None;
        }
        rig.advance_compaction();
    }
}

#[test]
fn compaction_loses_nothing_and_can_be_retried_after_a_worker_panic() {
    assert!((0..20).any(compact_with_dying_workers), "no worker died in each of the two passes");
}

/// Returns whether workers died both before and after the first swap.
fn compact_with_dying_workers(seed: u64) -> bool {
    let mut rig = Rig::with_seed(seed, compacted());
    for step in 0..100 {
        put(&mut rig, &format!("key-{}", step % 3), Some(&format!("value-{step}")));
    }
    let before = contents(&mut rig);

    let mut sizes_after_failure = Vec::new();
    rig.world.set_faults(Faults { worker_panic: 200, ..Faults::none() });
    // The worker may panic at any chunk of either pass. Completed swaps persist across retries.
    while let Some(has_worker_died) = failed_compaction(&mut rig) {
        assert!(has_worker_died);
        let after = contents(&mut rig);
        assert_eq!(after.last_chunk::<3>(), before.last_chunk(), "the last of each key");
        assert!(after.iter().all(|entry| before.contains(entry)), "and nothing new");
        assert!(!rig.file_names().iter().any(|name| name.ends_with(".cleaned")));
        sizes_after_failure.push(after.len());
    }

    let failures_after_swap =
        sizes_after_failure.iter().filter(|count| **count < before.len()).count();
    assert!(contents(&mut rig).len() < sizes_after_failure.last().copied().unwrap_or(before.len()));
    assert_eq!(compact(&mut rig), None, "nothing is dirty any more");
    failures_after_swap > 0 && sizes_after_failure.len() > failures_after_swap
}

#[test]
fn damaged_batch_is_not_compacted_and_not_lost() {
    let mut rig = Rig::new(compacted());
    overwrite_keys(&mut rig, 60);

    let mut bytes = rig.file(FIRST_SEGMENT);
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    rig.put_file(FIRST_SEGMENT, bytes.clone());
    rig.kill();
    // Recovery leaves the damage alone, because it is below the recovery point.
    rig.reopen(Opening { recovery_point: Offset(59), ..Opening::default() });
    rig.advance_high_watermark();

    assert_eq!(failed_compaction(&mut rig), Some(false));
    assert_eq!(rig.file(FIRST_SEGMENT), bytes, "the segment stands as it was");
    assert!(!rig.file_names().iter().any(|name| name.ends_with(".cleaned")));
}

#[test]
fn records_are_compacted_only_after_the_minimum_lag() {
    let config = LogConfig { min_compaction_lag_ms: 5_000, ..compacted() };
    let mut rig = Rig::new(config);
    let wall = rig.world.now().wall.0;
    for step in 0..60 {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(wall, Some(format!("key-{}", step % 3).as_bytes()), Some(b"a value"), &[]);
        let rules = ValidationRules { timestamp_after_max_ms: i64::MAX, ..Default::default() };
        rig.append(&validated(&builder.build().expect("plain"), &rules)).expect("appended");
    }

    assert_eq!(compact(&mut rig), None, "all of it is younger than five seconds");

    rig.run_for_ms(6_000);
    let cleanable = rig.log.cleanable(rig.world.now()).expect("old enough");
    assert!(!cleanable.is_overdue && cleanable.is_dirty_enough);
    compact(&mut rig).expect("compacted");
}

struct Model {
    appended: BTreeMap<i64, (String, Option<String>)>,
    acked_end: i64,
    /// The offset below which compaction may have removed records.
    cleaned_to: i64,
    retention_ms: i64,
    /// The wall-clock time of each append, by offset.
    appended_at: BTreeMap<i64, i64>,
}

impl Model {
    /// Checks the log's content against the model.
    fn check(&self, rig: &mut Rig, seed: u64) {
        let remaining = contents(rig);
        let now = rig.world.now().wall.0;
        assert!(remaining.is_sorted_by(|a, b| a.offset < b.offset), "seed {seed}: offsets grow");
        for Entry { offset, key, value, timestamp } in &remaining {
            let appended = self.appended.get(offset);
            assert_eq!(appended, Some(&(key.clone(), value.clone())), "seed {seed}: at {offset}");
            assert_eq!(*timestamp, TIMESTAMP, "seed {seed}: the timestamp stays");
        }

        // The latest record of each key remains, unless it is an expired tombstone.
        let contains =
            |offset: i64| remaining.binary_search_by_key(&offset, |entry| entry.offset).is_ok();
        let mut last: BTreeMap<&str, i64> = BTreeMap::new();
        for (offset, (key, _)) in &self.appended {
            last.insert(key, *offset);
        }
        for (key, offset) in last {
            let is_tombstone = self.appended[&offset].1.is_none();
            let may_be_gone = is_tombstone && now >= self.appended_at[&offset] + self.retention_ms;
            assert!(contains(offset) || may_be_gone, "seed {seed}: {key} at {offset} is lost");
        }

        for offset in self.appended.range(self.cleaned_to..).map(|(offset, _)| *offset) {
            assert!(contains(offset), "seed {seed}: {offset} was not to be compacted");
        }
    }
}

/// A random workload of appends and compactions, interrupted by kills, power losses and shutdowns.
struct Workload {
    rig: Rig,
    rng: Rng,
    model: Model,
    seed: u64,
    keys: u64,
    limits: CompactionLimits,
    sequence: i32,
}

impl Workload {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x636C_6561);
        let retention_ms = [0, 500, 100_000][rng.index(3)];
        let config = LogConfig {
            segment_bytes: [600, 2000, 5000][rng.index(3)],
            index_interval_bytes: [0, 100, 1000][rng.index(3)],
            delete_retention_ms: retention_ms,
            min_dirty_ratio_ppm: [0, 300_000][rng.index(2)],
            file_delete_delay_ms: rng.below(2000),
            ..compacted()
        };

        let faults = Faults { torn_page: [0, 500][rng.index(2)], ..Faults::none() };
        let world = World::new(WorldConfig { faults, ..WorldConfig::new(seed) });
        let map_keys = [3, 10, 1000][rng.index(3)];
        // A slot of the offset map takes 24 bytes.
        let map = MapRules { bytes_max: map_keys * 24, load_percent: 90, secret: (seed, 7) };
        let limits = CompactionLimits { map, read_bytes: [100, 700, 100_000][rng.index(3)] };

        let model = Model {
            appended: BTreeMap::new(),
            acked_end: 0,
            cleaned_to: 0,
            retention_ms: i64::try_from(retention_ms).expect("small"),
            appended_at: BTreeMap::new(),
        };

        let rig = Rig::with_world(world, config);
        let keys = rng.between(1, 12);
        Self { rig, rng, model, seed, keys, limits, sequence: 0 }
    }

    fn append(&mut self) {
        let Self { rng, keys, .. } = self;
        let count = rng.between(1, 4);
        let records: Vec<(String, Option<String>)> = (0..count)
            .map(|_| {
                let key = format!("k{}", rng.below(*keys));
                let is_tombstone = rng.chance_per_mille(200);
                let value = if is_tombstone { None } else { Some(format!("v{}", rng.word())) };
                (key, value)
            })
            .collect();

        let pairs: Vec<(&str, Option<&str>)> =
            records.iter().map(|(key, value)| (key.as_str(), value.as_deref())).collect();
        let codec = [Codec::None, Codec::Lz4, Codec::Zstd][rng.index(3)];
        let stamp = ProducerStamp { id: ProducerId(5), epoch: 0, base_sequence: self.sequence };
        let base = self.rig.append(&keyed(&pairs, stamp, codec));
        let base = base.unwrap_or_else(|error| panic!("seed {}: {error:?}", self.seed)).0;

        self.sequence += i32::try_from(count).expect("few");
        let now = self.rig.world.now().wall.0;
        for (offset, record) in (base..).zip(records) {
            self.model.appended.insert(offset, record);
            self.model.appended_at.insert(offset, now);
            self.model.acked_end = offset + 1;
        }
    }

    /// Runs a compaction, either to its end or to a random point.
    fn compact(&mut self) {
        self.rig.events.clear();
        if self.rig.begin_compaction(self.limits) {
            self.model.cleaned_to = self.model.acked_end;
        }
        let turn_limits = [10_000, self.rng.below(400)];
        self.rig.run_compaction(turn_limits[self.rng.index(2)]);

        for event in std::mem::take(&mut self.rig.events) {
            if let LogEvent::Compaction(CompactionEvent::Done(report)) = event {
                self.model.cleaned_to = report.cleaned_to.0;
            }
        }

        if self.rng.chance_per_mille(500) {
            self.model.check(&mut self.rig, self.seed);
        }
    }

    fn restart(&mut self) {
        let recovery_point = self.rig.log.durable_offset();
        let cleaned_to = self.rig.log.first_dirty_offset();
        let mut opening = Opening { recovery_point, cleaned_to, ..Opening::default() };
        match self.rng.below(3) {
            0 => self.rig.kill(),
            1 => self.rig.lose_power(),
            _ => {
                opening.checkpoint = Some(self.rig.close());
                opening.is_clean = true;
                opening.is_same_boot = true;
                self.rig.kill();
            }
        }

        self.reopen(opening);
    }

    fn reopen(&mut self, opening: Opening) {
        let report = self.rig.reopen(opening);
        assert_eq!(report.log_end.0, self.model.acked_end, "seed {}", self.seed);

        self.rig.advance_high_watermark();
        self.rig.settle();
        self.rig.advance_high_watermark();
        self.model.check(&mut self.rig, self.seed);
    }

    fn run(&mut self) {
        for _ in 0..self.rng.between(20, 120) {
            match self.rng.below(10) {
                0..=5 => self.append(),
                6 => {
                    let ms = self.rng.below(400);
                    self.rig.run_for_ms(ms);
                }
                7 | 8 => self.compact(),
                _ => self.restart(),
            }
        }

        self.rig.kill();
        self.reopen(Opening::default());
    }
}

#[test]
fn random_workloads_keep_the_last_value_of_every_key() {
    for seed in 0..400 {
        Workload::new(seed).run();
    }
}

#[test]
fn log_knows_from_where_it_has_all_deletions() {
    let mut rig = Rig::new(compacted());
    let tombstone = Offset(put(&mut rig, "deleted", None));
    overwrite_keys(&mut rig, 60);
    compact(&mut rig).expect("it is dirty");
    assert!(rig.log.has_deletions_from(tombstone));
    let outdated = rig.log.checkpoint();

    rig.run_for_ms(2_000);
    overwrite_keys(&mut rig, 60);
    compact(&mut rig).expect("it is dirty");
    let checkpoint = Some(rig.close());
    rig.reopen(Opening { checkpoint, is_clean: true, ..Opening::default() });
    assert!(!rig.log.has_deletions_from(tombstone));
    assert!(rig.log.has_deletions_from(tombstone.next()));

    for checkpoint in [Some(outdated), None] {
        rig.kill();
        rig.reopen(Opening { checkpoint, ..Opening::default() });
        assert!(!rig.log.has_deletions_from(tombstone));
    }
}

#[test]
fn temporary_copy_counts_as_space_that_is_being_freed() {
    let mut rig = Rig::new(compacted());
    for number in 0..300 {
        put(&mut rig, &(number / 2).to_string(), Some("value"));
    }
    assert!(rig.begin_compaction(limits()));

    let mut largest_copy = 0;
    while rig.log.is_compacting() {
        let names = [".log.cleaned", ".log.swap"].map(|suffix| rig.names_ending_with(suffix));
        let copied: usize = names.concat().iter().map(|name| rig.file(name).len()).sum();
        assert!(rig.log.freeing_bytes() >= copied as u64, "{names:?} have {copied} bytes");
        largest_copy = largest_copy.max(copied);

        rig.advance_compaction();
        rig.run_turn();
    }
    assert!(largest_copy > 0);
}

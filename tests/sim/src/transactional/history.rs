//! Records everything that the broker appends to the workload's topic and to the transaction log,
//! and checks that the two are consistent.
//!
//! The records are taken from the writes themselves, so compaction hides nothing. A record that a
//! crash lost is ignored: it is either replaced by the next record at its offset or lies beyond the
//! final log end.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

use millrace_engine::{AbortedTxn, BatchIter, BatchView, Log, OpenBatch, TxnOutcome, end_txn_of};
use millrace_io::{FileRef, Op};
use millrace_transactions::Status;
use millrace_transactions::records::transaction_log_value::TransactionLogValue;
use millrace_wire::Reader;
use millrace_world::{Disk, World};

use super::wire::{self, PARTITIONS, TOPIC};
use crate::compression;
use crate::held::Appended;
use crate::moves;
use crate::setup::LOG_DIR;

const EMPTY: i8 = Status::Empty as i8;
const ONGOING: i8 = Status::Ongoing as i8;
const PREPARE_COMMIT: i8 = Status::PrepareCommit as i8;
const PREPARE_ABORT: i8 = Status::PrepareAbort as i8;
const COMPLETE_COMMIT: i8 = Status::CompleteCommit as i8;
const COMPLETE_ABORT: i8 = Status::CompleteAbort as i8;

/// A batch of a transaction, or its marker.
#[derive(Clone, Copy, Debug)]
struct Written {
    /// Its position in the order of all appends.
    order: u64,
    id: i64,
    epoch: i16,
    marker: Option<TxnOutcome>,
}

/// The log that a segment file belongs to.
#[derive(Clone, Copy, Debug)]
enum Owner {
    Ledger(i32),
    Coordinator,
}

/// A partition's transaction state, as a plain scan of its batches derives it.
#[derive(Debug, Default)]
pub(super) struct Model {
    /// The first offset of each producer's open transaction.
    pub(super) open: BTreeMap<i64, i64>,
    /// The producer of each aborted transaction, and its offsets up to the marker.
    pub(super) aborted: Vec<(i64, Range<i64>)>,
    /// The last epoch of each producer.
    pub(super) epochs: BTreeMap<i64, i16>,
}

/// A log is compared again when one of these values changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LogExtent {
    end: i64,
    high_watermark: i64,
    size_bytes: u64,
}

/// The batches that the broker has appended for the transactional workload.
#[derive(Debug, Default)]
pub struct History {
    /// The owner of each file, by file id.
    owners: BTreeMap<u64, Option<Owner>>,
    /// The transactional batches of the workload's topic, by partition and offset.
    ledger: BTreeMap<i32, BTreeMap<i64, Written>>,
    /// The coordinator's states by offset, with their positions in the order of all appends.
    states: BTreeMap<i64, (u64, TransactionLogValue)>,
    written: u64,
    is_ending: bool,
    /// The extent of each partition when it was last compared.
    compared: BTreeMap<i32, LogExtent>,
    /// The ends of the logs that hold batches which their files lack so far, by directory.
    held_ends: BTreeMap<PathBuf, i64>,
}

impl History {
    /// Records the batches that a shard is about to append.
    pub fn record_appends<M>(&mut self, world: &World<M>, ops: &[Op<M>], held: &[Appended]) {
        for append in held {
            if let Some(owner) = owner_of_directory(&wire::directory(&append.topic, append.index)) {
                BatchIter::new(&append.bytes).for_each(|batch| self.add(owner, &batch));
            }
        }

        for op in ops {
            // A write with a single chunk repeats old batches during startup.
            if let Op::Write { file, chunks, .. } = op
                && chunks.len() > 1
                && let Some(owner) =
                    *self.owners.entry(file.id()).or_insert_with(|| owner_of(world, file))
            {
                BatchIter::new(&chunks.concat()).for_each(|batch| self.add(owner, &batch));
            }
        }
    }

    /// Records an appended batch as a coordinator state or as a batch of the workload's topic.
    fn add(&mut self, owner: Owner, batch: &BatchView<'_>) {
        self.written += 1;
        let header = &batch.header;
        let offset = header.base_offset.0;

        // An append replaces whatever a crash has lost from its offset on.
        let Owner::Ledger(index) = owner else {
            self.states.split_off(&offset);
            self.states.extend(state_of(batch).map(|state| (offset, (self.written, state))));
            return;
        };

        let log = self.ledger.entry(index).or_default();
        log.split_off(&offset);
        let marker = if header.is_control() { end_txn_of(batch).ok().flatten() } else { None };
        self.is_ending |= marker.is_some();
        if header.is_transactional() {
            let id = header.producer_id.0;
            let epoch = header.producer_epoch;
            let marker = marker.map(|marker| marker.outcome);
            log.insert(offset, Written { order: self.written, id, epoch, marker });
        }
    }

    /// Whether a marker was written since the last call, which means that a transaction is decided
    /// but not complete.
    pub fn take_ending(&mut self) -> bool {
        std::mem::take(&mut self.is_ending)
    }

    /// Compares a log's transaction state with a simple model of its records. The check runs after
    /// each append, recovery, truncation or compaction, once no write is in flight.
    pub fn compare(
        &mut self,
        disk: &Disk,
        topic: &str,
        index: i32,
        log: &Log,
    ) -> Result<(), String> {
        // The final check needs the end of each log whose newest batches are only in memory.
        if log.held().is_some() {
            self.held_ends.insert(wire::directory(topic, index), log.written_offset().0);
        } else if !self.held_ends.is_empty() {
            self.held_ends.remove(&wire::directory(topic, index));
        }

        if topic != TOPIC {
            return Ok(());
        }
        if !log.is_running() || log.written_offset() != log.log_end_offset() {
            self.compared.remove(&index);
            return Ok(());
        }

        let start = log.log_start_offset().0;
        let end = log.log_end_offset().0;
        let high_watermark = log.high_watermark().0;
        let extent = LogExtent { end, high_watermark, size_bytes: log.size_bytes() };
        if self.compared.insert(index, extent) == Some(extent) {
            return Ok(());
        }

        let model = self.model(index, start..end);
        let mismatch = |actual: &dyn std::fmt::Debug| {
            Err(format!("partition {index}, {start} to {end}, has {model:?} and knows {actual:?}"))
        };

        let expected =
            model.epochs.iter().map(|(id, epoch)| (*id, *epoch, model.open.get(id).copied()));
        let producers = log
            .producers()
            .iter()
            .map(|(id, entry)| (id.0, entry.epoch, entry.txn_first_offset.map(|first| first.0)));
        if !producers.eq(expected) {
            return mismatch(log.producers());
        }

        let undecided = self.model(index, start..high_watermark).open.into_values().min();
        if log.last_stable_offset().0 != undecided.unwrap_or(high_watermark) {
            return mismatch(&log.last_stable_offset());
        }

        let Some(aborted) = log.aborted_transactions() else { return Ok(()) };
        if is_index_right(disk, index, &model, &aborted) { Ok(()) } else { mismatch(&aborted) }
    }

    /// Derives the transaction state from a range of a partition.
    pub(super) fn model(&self, index: i32, range: Range<i64>) -> Model {
        let mut model = Model::default();
        for (offset, written) in self.batches(index, range) {
            model.epochs.insert(written.id, written.epoch);
            if written.marker.is_none() {
                model.open.entry(written.id).or_insert(*offset);
            } else if let Some(first) = model.open.remove(&written.id)
                && written.marker == Some(TxnOutcome::Aborted)
            {
                model.aborted.push((written.id, first..*offset));
            }
        }
        model
    }

    fn batches(&self, index: i32, range: Range<i64>) -> impl Iterator<Item = (&i64, &Written)> {
        self.ledger.get(&index).map(|log| log.range(range)).into_iter().flatten()
    }

    /// Checks all surviving states and batches, once no write is in flight. `issued` has the producer
    /// ids and epochs that processes have received.
    pub(super) fn check(
        &self,
        disk: &Disk,
        mut issued: impl Iterator<Item = (i64, i16)>,
    ) -> Result<(), String> {
        let is_stored = |producer: &(i64, i16)| {
            self.states
                .values()
                .any(|(_, state)| (state.producer_id, state.producer_epoch) == *producer)
        };
        if let Some(producer) = issued.find(|producer| !is_stored(producer)) {
            return Err(format!("{producer:?} was given out, and is in no state"));
        }

        let surviving = |topic, index| {
            let on_disk = offsets_on_disk(disk, topic, index);
            on_disk.start
                ..*self.held_ends.get(&wire::directory(topic, index)).unwrap_or(&on_disk.end)
        };
        let (state_topic, state_partition) = wire::coordinator();
        let states = self.states.range(surviving(state_topic, state_partition));
        let states: Vec<_> = states.map(|(_, state)| state).collect();
        for pair in states.windows(2) {
            if let [(_, previous), (_, next)] = pair
                && !may_follow(previous, next)
            {
                return Err(format!("a state that cannot follow: {previous:?}, then {next:?}"));
            }
        }

        for index in 0..PARTITIONS {
            let mut epochs = BTreeMap::new();
            for (offset, written) in self.batches(index, surviving(TOPIC, index)) {
                if epochs.insert(written.id, written.epoch) > Some(written.epoch) {
                    return Err(format!(
                        "{written:?} at {index}/{offset} is behind a higher epoch"
                    ));
                }

                // The coordinator's last state before the append must permit it.
                let before = states.partition_point(|(order, _)| *order < written.order);
                if let Some((_, state)) = states[..before].last()
                    && !allows(state, index, written)
                {
                    return Err(format!("{written:?} at {index}/{offset} is outside of {state:?}"));
                }
            }
        }
        Ok(())
    }
}

/// Whether an index has exactly the aborted transactions. A rebuilt one omits compacted records.
fn is_index_right(disk: &Disk, index: i32, model: &Model, entries: &[AbortedTxn]) -> bool {
    let mut entries = entries.iter().peekable();
    let has_all = model.aborted.iter().all(|(id, range)| {
        let entry =
            entries.next_if(|entry| (entry.producer_id.0, entry.last_offset.0) == (*id, range.end));
        let first = entry.map_or(range.end, |entry| entry.first_offset.0);
        // An entry may start late or be missing only if the records that it omits are gone.
        first == range.start
            || first > range.start && !has_records(disk, index, *id, &(range.start..first))
    });
    has_all && entries.next().is_none()
}

/// Whether a partition's files have records of a producer within some offsets.
fn has_records(disk: &Disk, index: i32, producer: i64, range: &Range<i64>) -> bool {
    let directory = moves::directory(disk, &format!("{TOPIC}-{index}"));
    let bytes = compression::log_bytes(disk, &directory);
    BatchIter::new(&bytes).map(|batch| batch.header).any(|header| {
        header.producer_id.0 == producer
            && header.record_count > 0
            && range.contains(&header.base_offset.0)
    })
}

/// Whether a transition of the coordinator is valid, including its change of the id and the epoch.
fn may_follow(before: &TransactionLogValue, next: &TransactionLogValue) -> bool {
    let rise = i32::from(next.producer_epoch) - i32::from(before.producer_epoch);
    // The epochs of different producer ids are not comparable.
    let rise = (next.producer_id == before.producer_id).then_some(rise);
    // A producer whose epochs are exhausted gets a new id with epoch 0.
    let is_renewed =
        rise.is_none() && next.producer_epoch == 0 && before.producer_epoch >= i16::MAX - 1;

    match (before.transaction_status, next.transaction_status) {
        (EMPTY | COMPLETE_COMMIT | COMPLETE_ABORT, EMPTY) => {
            is_renewed || matches!(rise, Some(0 | 1))
        }
        (EMPTY | COMPLETE_COMMIT | COMPLETE_ABORT | ONGOING, ONGOING) => rise == Some(0),
        (EMPTY | COMPLETE_COMMIT | COMPLETE_ABORT, PREPARE_ABORT) => rise == Some(1),
        (ONGOING, PREPARE_COMMIT | PREPARE_ABORT) => {
            rise == Some(1) || rise == Some(0) && next.client_transaction_version < 2
        }
        (PREPARE_COMMIT, COMPLETE_COMMIT) | (PREPARE_ABORT, COMPLETE_ABORT) => {
            is_renewed || rise == Some(0)
        }
        _ => false,
    }
}

/// Whether a batch or a marker may be written to partition `index` while the transaction
/// coordinator's log ends with `state`.
fn allows(state: &TransactionLogValue, index: i32, written: &Written) -> bool {
    let mut topics = state.transaction_partitions.iter().flatten();
    let has_partition =
        topics.any(|topic| topic.topic == TOPIC && topic.partition_ids.contains(&index));

    let epoch_lag = i32::from(state.producer_epoch) - i32::from(written.epoch);
    let is_permitted = match (state.transaction_status, written.marker) {
        (ONGOING, None)
        | (PREPARE_COMMIT, Some(TxnOutcome::Committed))
        | (PREPARE_ABORT, Some(TxnOutcome::Aborted)) => epoch_lag == 0,
        // A batch may still arrive before the abort marker. If the abort has bumped the epoch, that
        // batch has the previous one.
        (PREPARE_ABORT, None) => matches!(epoch_lag, 0 | 1),
        _ => false,
    };
    has_partition && is_permitted && state.producer_id == written.id
}

fn owner_of<M>(world: &World<M>, file: &FileRef) -> Option<Owner> {
    let path = world
        .path_of(file)
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))?;
    owner_of_directory(&Path::new(LOG_DIR).join(path.parent()?.file_name()?))
}

fn owner_of_directory(directory: &Path) -> Option<Owner> {
    if directory == wire::coordinator_directory() {
        return Some(Owner::Coordinator);
    }
    (0..PARTITIONS).find(|index| directory == wire::directory(TOPIC, *index)).map(Owner::Ledger)
}

fn state_of(batch: &BatchView<'_>) -> Option<TransactionLogValue> {
    let open = OpenBatch::open(batch, 1 << 20).ok()?;
    let mut reader = Reader::new(open.records().next()?.ok()?.record.value?);
    let version = reader.i16().ok()?;
    TransactionLogValue::decode(&mut reader, version).ok()
}

/// Returns the range of offsets that a log's files hold.
fn offsets_on_disk(disk: &Disk, topic: &str, index: i32) -> Range<i64> {
    let directory = moves::directory(disk, &format!("{topic}-{index}"));
    let files = compression::segment_files(disk, &directory);
    let Some((last, path)) = files.last_key_value() else { return 0..0 };

    let content = compression::original_bytes(disk, path);
    let end = BatchIter::new(&content).last().map_or(last.0, |batch| batch.header.next_offset().0);
    files.keys().next().unwrap_or(last).0..end
}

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
    /// Its place among all that was written.
    order: u64,
    id: i64,
    epoch: i16,
    marker: Option<TxnOutcome>,
}

/// Whose segment a file is.
#[derive(Clone, Copy, Debug)]
enum Owner {
    Ledger(i32),
    Coordinator,
}

/// What a plain reading of a partition comes to.
#[derive(Debug, Default)]
pub(super) struct Model {
    /// Where transactions begin that are open, by producer.
    pub(super) open: BTreeMap<i64, i64>,
    /// Producers, and the offsets from the first batch up to the marker.
    pub(super) aborted: Vec<(i64, Range<i64>)>,
    /// The last epoch of each producer.
    pub(super) epochs: BTreeMap<i64, i16>,
}

/// The batches that the broker has appended for the transactional workload.
#[derive(Debug, Default)]
pub struct History {
    /// By the files' ids.
    owners: BTreeMap<u64, Option<Owner>>,
    /// By partition and offset.
    ledger: BTreeMap<i32, BTreeMap<i64, Written>>,
    /// By offset, with their places among all that was written.
    states: BTreeMap<i64, (u64, TransactionLogValue)>,
    written: u64,
    is_ending: bool,
    /// By partition, as it was last compared: its end, high watermark and size.
    compared: BTreeMap<i32, (i64, i64, u64)>,
    /// Where the logs end that hold batches which their files have not got yet, by folder.
    held_ends: BTreeMap<PathBuf, i64>,
}

impl History {
    /// Records the batches that a shard is about to append.
    pub fn see<M>(&mut self, world: &World<M>, ops: &[Op<M>], held: &[Appended]) {
        for it in held {
            if let Some(owner) = owner_of_directory(&wire::directory((&it.topic, it.index))) {
                BatchIter::new(&it.bytes).for_each(|batch| self.add(owner, &batch));
            }
        }
        for op in ops {
            // What a start writes once more is one piece, and old.
            if let Op::Write { file, chunks, .. } = op
                && chunks.len() > 1
                && let Some(owner) =
                    *self.owners.entry(file.id()).or_insert_with(|| owner_of(world, file))
            {
                BatchIter::new(&chunks.concat()).for_each(|batch| self.add(owner, &batch));
            }
        }
    }

    fn add(&mut self, owner: Owner, batch: &BatchView<'_>) {
        self.written += 1;
        let header = &batch.header;
        let offset = header.base_offset.0;
        let Owner::Ledger(index) = owner else {
            self.states.split_off(&offset);
            self.states.extend(state_of(batch).map(|state| (offset, (self.written, state))));
            return;
        };
        let log = self.ledger.entry(index).or_default();
        log.split_off(&offset);
        let marker = header.is_control().then(|| end_txn_of(batch).ok().flatten()).flatten();
        self.is_ending |= marker.is_some();
        if header.is_transactional() {
            let (id, epoch) = (header.producer_id.0, header.producer_epoch);
            let marker = marker.map(|it| it.outcome);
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
        (topic, index, log): (&str, i32, &Log),
    ) -> Result<(), String> {
        if log.held().is_some() {
            self.held_ends.insert(wire::directory((topic, index)), log.written_offset().0);
        } else if !self.held_ends.is_empty() {
            self.held_ends.remove(&wire::directory((topic, index)));
        }
        if topic != TOPIC {
            return Ok(());
        }
        if !log.is_running() || log.written_offset() != log.log_end_offset() {
            self.compared.remove(&index);
            return Ok(());
        }
        let (start, end) = (log.log_start_offset().0, log.log_end_offset().0);
        let standing = (end, log.high_watermark().0, log.size_bytes());
        if self.compared.insert(index, standing) == Some(standing) {
            return Ok(());
        }
        let model = self.model(index, start..end);
        let wrong = |known: &dyn std::fmt::Debug| {
            Err(format!("partition {index}, {start} to {end}, has {model:?} and knows {known:?}"))
        };
        let due = model.epochs.iter().map(|(id, epoch)| (*id, *epoch, model.open.get(id).copied()));
        let known = log.producers().iter();
        if !known.map(|(id, it)| (id.0, it.epoch, it.txn_first_offset.map(|at| at.0))).eq(due) {
            return wrong(log.producers());
        }
        let undecided = self.model(index, start..standing.1).open.into_values().min();
        if log.last_stable_offset().0 != undecided.unwrap_or(standing.1) {
            return wrong(&log.last_stable_offset());
        }
        let Some(aborted) = log.aborted_transactions() else { return Ok(()) };
        if is_index_right(disk, index, &model, &aborted) { Ok(()) } else { wrong(&aborted) }
    }

    /// Reads a range of a partition.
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

    /// Holds all that has lasted to the rules, once nothing is under way.
    ///
    /// - `given`: ids and epochs that processes were told to be.
    pub(super) fn check(
        &self,
        disk: &Disk,
        mut given: impl Iterator<Item = (i64, i16)>,
    ) -> Result<(), String> {
        let is_stored = |producer: &(i64, i16)| {
            self.states.values().any(|(_, it)| (it.producer_id, it.producer_epoch) == *producer)
        };
        if let Some(producer) = given.find(|it| !is_stored(it)) {
            return Err(format!("{producer:?} was given out, and is in no state"));
        }
        let lasted = |partition| {
            let on_disk = lasted(disk, partition);
            on_disk.start..*self.held_ends.get(&wire::directory(partition)).unwrap_or(&on_disk.end)
        };
        let states = self.states.range(lasted(wire::coordinator()));
        let states: Vec<_> = states.map(|(_, state)| state).collect();
        if let Some(two) = states.windows(2).find(|two| !may_follow(&two[0].1, &two[1].1)) {
            return Err(format!("a state that cannot follow: {:?}, then {:?}", two[0].1, two[1].1));
        }
        for index in 0..PARTITIONS {
            let mut epochs = BTreeMap::new();
            for (offset, written) in self.batches(index, lasted((TOPIC, index))) {
                if epochs.insert(written.id, written.epoch) > Some(written.epoch) {
                    return Err(format!(
                        "{written:?} at {index}/{offset} is behind a higher epoch"
                    ));
                }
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

/// An index has the aborted transactions and no others. One that was rebuilt leaves out what compaction had taken.
fn is_index_right(disk: &Disk, index: i32, model: &Model, known: &[AbortedTxn]) -> bool {
    let mut known = known.iter().peekable();
    let has_all = model.aborted.iter().all(|(id, range)| {
        let entry = known.next_if(|it| (it.producer_id.0, it.last_offset.0) == (*id, range.end));
        let first = entry.map_or(range.end, |it| it.first_offset.0);
        first == range.start
            || first > range.start && !has_records(disk, index, *id, &(range.start..first))
    });
    has_all && known.next().is_none()
}

/// Whether a partition's files have records of a producer within some offsets.
fn has_records(disk: &Disk, index: i32, producer: i64, range: &Range<i64>) -> bool {
    let directory = moves::directory(disk, &format!("{TOPIC}-{index}"));
    let paths =
        disk.list(&directory).unwrap_or_default().into_iter().map(|it| directory.join(it.name));
    let logs = paths.filter(|path| path.extension().is_some_and(|it| it == "log"));
    let batches = logs.flat_map(|path| BatchIter::new(disk.content(path).unwrap_or_default()));
    batches.map(|it| it.header).any(|it| {
        it.producer_id.0 == producer && it.record_count > 0 && range.contains(&it.base_offset.0)
    })
}

/// The coordinator's table of states, with what each step does to id and epoch.
fn may_follow(before: &TransactionLogValue, next: &TransactionLogValue) -> bool {
    let rise = i32::from(next.producer_epoch) - i32::from(before.producer_epoch);
    let rise = (next.producer_id == before.producer_id).then_some(rise);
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

/// Whether something may be written to a partition while its coordinator's log ends with `state`.
fn allows(state: &TransactionLogValue, index: i32, written: &Written) -> bool {
    let mut topics = state.transaction_partitions.iter().flatten();
    let is_in = topics.any(|it| it.topic == TOPIC && it.partition_ids.contains(&index));
    let behind = i32::from(state.producer_epoch) - i32::from(written.epoch);
    let is_due = match (state.transaction_status, written.marker) {
        (ONGOING, None)
        | (PREPARE_COMMIT, Some(TxnOutcome::Committed))
        | (PREPARE_ABORT, Some(TxnOutcome::Aborted)) => behind == 0,
        // Its marker is on the way.
        (PREPARE_ABORT, None) => matches!(behind, 0 | 1),
        _ => false,
    };
    is_in && is_due && state.producer_id == written.id
}

fn owner_of<M>(world: &World<M>, file: &FileRef) -> Option<Owner> {
    let path = world.path_of(file).filter(|it| it.extension().is_some_and(|end| end == "log"))?;
    owner_of_directory(&Path::new(LOG_DIR).join(path.parent()?.file_name()?))
}

fn owner_of_directory(directory: &Path) -> Option<Owner> {
    if directory == wire::directory(wire::coordinator()) {
        return Some(Owner::Coordinator);
    }
    (0..PARTITIONS).find(|index| directory == wire::directory((TOPIC, *index))).map(Owner::Ledger)
}

fn state_of(batch: &BatchView<'_>) -> Option<TransactionLogValue> {
    let open = OpenBatch::open(batch, 1 << 20).ok()?;
    let mut reader = Reader::new(open.records().next()?.ok()?.record.value?);
    let version = reader.i16().ok()?;
    TransactionLogValue::decode(&mut reader, version).ok()
}

/// The offsets of a log as it lies on the disk.
fn lasted(disk: &Disk, partition: (&str, i32)) -> Range<i64> {
    let directory = moves::directory(disk, &format!("{}-{}", partition.0, partition.1));
    let names = disk.list(&directory).unwrap_or_default();
    let bases = names.iter().filter_map(|it| it.name.strip_suffix(".log")?.parse::<i64>().ok());
    let last = bases.clone().max().unwrap_or(0);
    let content = disk.content(directory.join(format!("{last:020}.log"))).unwrap_or_default();
    let end = BatchIter::new(content).last().map_or(last, |it| it.header.next_offset().0);
    bases.min().unwrap_or(0)..end
}

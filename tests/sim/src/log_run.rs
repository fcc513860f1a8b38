//! Simulates a single partition log without the broker. It uses the same faults and oracle as a
//! full run but is many times faster, and a failure points directly at the log.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::{
    AppendError, AppendOutcome, Codec, Commit, DeletionCause, Durability, LeaderEpoch, Log,
    LogConfig, LogEvent, LogSpec, Offset, Opening, Origin, PartitionCheckpoint, ProducerId,
    ProducerStamp, ReadError, ReadOutcome, ReadPlan, ReadRequest, ValidatedBatch, ValidationRules,
    validate,
};
use millrace_io::{Completion, IoErrorKind, Op, ShardId, Token};
use millrace_wire::Uuid;
use millrace_world::{Faults, Rng, World, WorldConfig};

use crate::oracle::{Contract, Guarantee, Oracle, TopicPartition};
use crate::outcome::Outcome;
use crate::plan::{Plant, has_default_durability};
use crate::plant;
use crate::record::{self, RecordId};

/// The arguments of [`LogRun::open`], which say how the previous process ended.
const AFTER_CLEAN_STOP: bool = true;
const AFTER_CRASH: bool = false;

const PARTITION: TopicPartition = TopicPartition { topic: 0, partition: 0 };
const SHARD: ShardId = ShardId(0);
const LOG_OWNER: u32 = 1;
/// The owner of the run's own read operations. Their sequence is the number of the read.
const READ_OWNER: u32 = 2;
/// The most batches that a writer has in flight. A log remembers five, and clients send no more.
const IN_FLIGHT_MAX: usize = 5;
/// The most turns to wait for pending work to complete.
const WAIT_TURNS_MAX: u32 = 20_000;

/// What would be in the broker's checkpoint files, which survive everything.
#[derive(Clone, Debug, Default)]
struct Checkpoints {
    checkpoint: Option<PartitionCheckpoint>,
    boot: u32,
    recovery_point: Offset,
    log_start: Offset,
    high_watermark: Offset,
}

/// An idempotent producer.
#[derive(Debug)]
struct Writer {
    number: u32,
    id: ProducerId,
    /// What its appends wait for.
    commit: Commit,
    next_number: u32,
    next_sequence: i32,
    /// The batches that are not acknowledged, oldest first.
    queue: VecDeque<PendingBatch>,
}

impl Writer {
    fn report_ack(&self, oracle: &mut Oracle, base_offset: Offset, ids: &[RecordId]) {
        if self.commit == Commit::Write {
            oracle.on_acked_by_leader(PARTITION, base_offset.0, ids);
        } else {
            oracle.on_acked(PARTITION, base_offset.0, ids);
        }
    }
}

#[derive(Debug)]
struct PendingBatch {
    /// The ticket of the append, while that is in flight.
    ticket: Option<u64>,
    ids: Vec<RecordId>,
    sequence: i32,
}

struct LogRun {
    world: World<()>,
    log: Log,
    config: Arc<LogConfig>,
    rng: Rng,
    oracle: Oracle,
    writers: Vec<Writer>,
    checkpoints: Checkpoints,
    boot: u32,
    ops: Vec<Op<()>>,
    completions: Vec<Completion<()>>,
    events: Vec<LogEvent>,
    next_ticket: u64,
    next_producer_id: i64,
    /// The first offset and the limit of each read in flight.
    reads: BTreeMap<u32, (i64, i64)>,
    next_read: u32,
    is_ready: bool,
    /// Whether the log was asked to close.
    is_closing: bool,
    is_closed: bool,
    has_failed: bool,
    /// Whether the run waits for a failed log to write its marker file.
    is_ending: bool,
    /// Whether records outside the contract may be lost, and the log's new end is not known yet.
    is_inspecting: bool,
    /// The number of fsyncs that had failed when the log was opened.
    sync_failures_before: u64,
    plant: Plant,
    turns: u64,
}

/// Runs one seed. If `report` is given, it receives the event log line by line.
pub fn run_seed(seed: u64, plant: Plant, mut report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let mut run = LogRun::new(seed, plant);
    if report.is_some() {
        run.world.trace_mut().enable_log();
    }

    let steps = run.rng.between(20, 600);
    for _ in 0..steps {
        if run.oracle.violation().is_some() {
            break;
        }
        run.act();
        run.turn();
        if let Some(report) = &mut report {
            run.world.trace_mut().take_log().iter().for_each(|line| report(line));
        }
    }

    run.audit();
    if let Some(report) = &mut report {
        run.world.trace_mut().take_log().iter().for_each(|line| report(line));
    }

    Outcome {
        violation: run.oracle.violation().map(|violation| format!("log: {violation}")),
        trace: run.world.trace().hash(),
        acked_count: run.oracle.acked_count,
        read_count: run.oracle.read_count,
        turns: run.turns,
        ..Outcome::default()
    }
}

fn config(seed: u64, rng: &mut Rng) -> LogConfig {
    let durability =
        [Durability::PageCache, Durability::GroupCommit, Durability::EveryBatch][rng.index(3)];
    let is_default = has_default_durability(seed);
    LogConfig {
        segment_bytes: [2048, 4096, 20_000, 1 << 20][rng.index(4)],
        index_interval_bytes: [0, 100, 1000, 4096][rng.index(4)],
        segment_index_bytes: [64, 1024, 10 << 20][rng.index(3)],
        preallocate: rng.chance_per_mille(500),
        writeback_bytes: [0, 1000, 8 << 20][rng.index(3)],
        retention_ms: None,
        durability: if is_default { Durability::PageCache } else { durability },
        syncs_only_copy: is_default,
        ..LogConfig::default()
    }
}

impl LogRun {
    fn new(seed: u64, plant: Plant) -> Self {
        let mut rng = Rng::new(seed ^ 0x6C6F_6731);
        let config = Arc::new(config(seed, &mut rng));
        let mut faults = Faults::swarm(&mut rng);
        if rng.chance_per_mille(200) {
            faults.sync_error = 20;
        }
        // This takes no random number, so that the other draws of existing seeds stay the same.
        faults.open_exhausted = [0, 0, 0, 5, 0, 0, 0, 100][usize::try_from(seed % 8).unwrap_or(0)];

        let mut world = World::new(WorldConfig { faults, ..WorldConfig::new(seed) });
        // This creates the parent of the log's directory.
        world.disk_mut().put("/data/x", Vec::new());

        let mut oracle = Oracle::default();
        let contract = if config.syncs_only_copy {
            Contract::Auto
        } else if config.contract() == Durability::PageCache {
            Contract::PageCache
        } else {
            Contract::Durable
        };
        oracle.add_topic("t", Uuid(1), contract, 1);

        let mut ops = Vec::new();
        let log = Log::create(spec(&config), world.now(), &mut ops);
        let mut run = Self {
            world,
            log,
            config,
            rng,
            oracle,
            writers: Vec::new(),
            checkpoints: Checkpoints::default(),
            boot: 0,
            ops,
            completions: Vec::new(),
            events: Vec::new(),
            next_ticket: 0,
            next_producer_id: 1,
            reads: BTreeMap::new(),
            next_read: 0,
            is_ready: false,
            is_closing: false,
            is_closed: false,
            has_failed: false,
            is_ending: false,
            is_inspecting: false,
            sync_failures_before: 0,
            plant,
            turns: 0,
        };

        for _ in 0..=run.rng.index(3) {
            run.add_writer();
        }
        run
    }

    fn add_writer(&mut self) {
        let number = self.oracle.add_producer(Guarantee::OnceInOrder);
        let id = ProducerId(self.next_producer_id);
        self.next_producer_id += 1;
        let queue = VecDeque::new();

        // Under the default contract, these stand for `acks=all` and `acks=1` on the only replica.
        let commit = if self.config.syncs_only_copy {
            [Commit::Sync, Commit::Sync, Commit::Write][self.rng.index(3)]
        } else {
            Commit::Contract
        };
        self.writers.push(Writer { number, id, commit, next_number: 0, next_sequence: 0, queue });
    }

    /// Performs one random action or fault.
    fn act(&mut self) {
        match self.rng.below(1000) {
            0..=8 => self.kill(),
            9..=14 => self.lose_power(),
            15..=20 => self.stop(),
            21..=24 => {
                let bytes = self.rng.below(3000);
                let disk_bytes_max = self.world.disk().used_bytes() + bytes;
                self.world.set_faults(Faults { disk_bytes_max, ..self.world.faults().clone() });
            }
            25..=34 => {
                let disk_bytes_max = u64::MAX;
                self.world.set_faults(Faults { disk_bytes_max, ..self.world.faults().clone() });
            }
            35..=60 => self.checkpoint(),
            61..=70 => self.delete_records(),
            71..=250 => self.read(),
            251..=700 => self.append(),
            _ => {}
        }
    }

    fn append(&mut self) {
        for _ in 0..=self.rng.index(3) {
            let index = self.rng.index(self.writers.len());
            let queue = &self.writers[index].queue;
            let all_sent = queue.iter().all(|batch| batch.ticket.is_some());
            if all_sent && queue.len() < IN_FLIGHT_MAX {
                self.make_batch(index);
            }
            self.append_next(index);
        }
    }

    /// Queues a batch of one to six new records for the writer at `index`.
    fn make_batch(&mut self, index: usize) {
        let count = self.rng.between(1, 6);
        let writer = &mut self.writers[index];
        let count = u32::try_from(count).expect("at most 6");
        let numbers = writer.next_number..writer.next_number + count;
        let ids: Vec<_> =
            numbers.map(|number| RecordId { producer: writer.number, number }).collect();

        let sequence = writer.next_sequence;
        writer.next_number += count;
        writer.next_sequence += count.cast_signed();
        writer.queue.push_back(PendingBatch { ticket: None, ids, sequence });
    }

    /// Appends the writer's first batch that is not in flight.
    fn append_next(&mut self, index: usize) {
        let length_max = [50, 300, 1200][self.rng.index(3)];
        let length = self.rng.between(8, length_max);
        let length = usize::try_from(length).expect("small");

        let now = self.world.now();
        let writer = &mut self.writers[index];
        let Some(PendingBatch { ticket, ids, sequence }) =
            writer.queue.iter_mut().find(|batch| batch.ticket.is_none())
        else {
            return;
        };

        let stamp = ProducerStamp { id: writer.id, epoch: 0, base_sequence: *sequence };
        let codec = if ids.len() > 3 { Codec::Lz4 } else { Codec::None };
        let bytes = record::build(ids, stamp, codec, |id| id.value(length), now.wall.0);
        let batch = validated(&bytes, now.wall);

        self.next_ticket += 1;
        let commit =
            if self.plant == Plant::UnsyncedDefault { Commit::Contract } else { writer.commit };
        match self.log.append_with(now, &batch, self.next_ticket, commit) {
            Ok(AppendOutcome::Queued { .. }) => *ticket = Some(self.next_ticket),
            Ok(AppendOutcome::Duplicate { base_offset, .. }) => {
                let ids = ids.clone();
                let trace = self.world.trace_mut();
                trace.line(format_args!("acked again at {base_offset}: {ids:?}"));
                writer.report_ack(&mut self.oracle, base_offset, &ids);
                writer.queue.retain(|pending| pending.ids != ids);
            }
            Err(AppendError::Producer(error)) => {
                // A later batch may be out of sequence, but the oldest one must be accepted.
                let is_oldest = writer.queue.front().is_some_and(|oldest| oldest.ticket.is_none());
                if is_oldest {
                    self.oracle.fail(format!("{error:?} for the next batch in order"));
                }
            }
            Err(AppendError::Failed) => {
                if !self.has_failed {
                    self.oracle.fail("a log that has not failed says so");
                }
            }
            Err(
                AppendError::NotReady
                | AppendError::NoSpace
                | AppendError::Closed
                | AppendError::TooLarge
                | AppendError::QueueFull,
            ) => {}
        }
        self.log.verify();
    }

    fn read(&mut self) {
        // The log must be open, and the oracle must know what a failure has lost.
        if !self.is_ready || self.is_inspecting {
            return;
        }

        let start = self.log.log_start_offset().0;
        let high = self.log.high_watermark().0;
        let offset = self.rng.between(start.unsigned_abs(), high.unsigned_abs()).cast_signed();
        let bytes_max = [1, 200, 3000, 1 << 20][self.rng.index(4)];
        self.request_read(offset, bytes_max);
    }

    fn request_read(&mut self, offset: i64, bytes_max: u32) {
        self.next_read += 1;
        let limit = self.log.high_watermark();
        self.reads.insert(self.next_read, (offset, limit.0));

        let request = ReadRequest {
            offset: Offset(offset),
            limit,
            bytes_max,
            at_least_one_batch: true,
            skips_aborted: true,
            ticket: u64::from(self.next_read),
        };
        let outcome = self.log.read(self.world.now(), request, &mut self.ops);
        self.on_read_outcome(self.next_read, outcome);
    }

    /// Starts the file read that the log has planned for the read with this number, or checks that
    /// the log had a reason to return no data.
    fn on_read_outcome(&mut self, read: u32, outcome: ReadOutcome) {
        let Some(&(offset, limit)) = self.reads.get(&read) else { return };
        match outcome {
            ReadOutcome::Ready(ReadPlan { file, position, length, base_offset, .. }) => {
                if base_offset.0 > offset {
                    self.oracle.fail(format!("a read of {offset} starts at {base_offset:?}"));
                }
                let token = Token { owner: READ_OWNER, seq: read };
                self.ops.push(Op::Read { token, file, position, length });
            }
            ReadOutcome::Pending => {}
            ReadOutcome::Empty => {
                self.reads.remove(&read);
                if offset < limit {
                    self.oracle.fail(format!("nothing at {offset} below {limit}"));
                }
            }
            ReadOutcome::OutOfRange => {
                self.reads.remove(&read);
                if offset >= self.oracle.partition(PARTITION).deletable_end() {
                    self.oracle.fail(format!("{offset} is reported as out of range"));
                }
            }
            ReadOutcome::Failed(error) => {
                self.reads.remove(&read);
                let may_fail = self.has_failed || self.is_closing || !self.is_ready;
                // A failed fsync may have dropped bytes before the log learns of it.
                let may_fail = may_fail || self.has_sync_failed();
                let is_busy = matches!(error, ReadError::Busy);
                // A client retries if the broker is out of file descriptors.
                let lacks_descriptors = matches!(error, ReadError::Io(error)
                    if error.kind == IoErrorKind::Exhausted && self.world.faults().open_exhausted > 0);
                if !may_fail && !is_busy && !lacks_descriptors {
                    self.oracle.fail(format!("reading {offset}: {error:?}"));
                }
            }
        }
    }

    /// Checks that a completed read has consecutive records, and reports them to the oracle.
    fn on_bytes(&mut self, read: u32, bytes: &Bytes) {
        let Some((offset, limit)) = self.reads.remove(&read) else { return };
        if self.has_failed {
            return;
        }

        match record::read(bytes) {
            // A failed fsync may have dropped the bytes.
            Err(_) if self.has_sync_failed() => {}
            Err(violation) => self.oracle.fail(format!("read at {offset}: {violation}")),
            Ok(records) => {
                let mut next = offset;
                for (record_offset, id) in records {
                    if record_offset.0 >= offset && record_offset.0 < limit {
                        if record_offset.0 != next {
                            self.oracle.fail(format!("{record_offset:?} where {next} is due"));
                        }
                        next = record_offset.0 + 1;
                        self.oracle.on_read(PARTITION, record_offset.0, id);
                    }
                }
                if next == offset && offset < limit && !self.has_sync_failed() {
                    self.oracle.fail(format!("a read of {offset} brings nothing"));
                }
            }
        }
    }

    fn delete_records(&mut self) {
        // The log must be open, and the oracle must know what a failure has lost.
        if !self.is_ready || self.is_inspecting {
            return;
        }

        let high = self.log.high_watermark().0.unsigned_abs();
        let offset = self.rng.between(0, high).cast_signed();
        self.oracle.on_delete_requested(PARTITION, offset);

        let now = self.world.now();
        if let Ok(start) =
            self.log.delete_records(now, Offset(offset), DeletionCause::Requested, &mut self.ops)
        {
            self.oracle.on_deleted(PARTITION, start.0);
            self.checkpoints.log_start = start;
        }
    }

    /// Updates the contents of the broker's checkpoint files.
    fn checkpoint(&mut self) {
        if !self.is_ready || self.has_failed {
            return;
        }

        self.checkpoints.recovery_point = self.log.recovery_point();
        self.checkpoints.high_watermark = self.log.high_watermark();
        self.checkpoints.log_start = self.log.log_start_offset();
        if self.rng.chance_per_mille(500) {
            self.checkpoints.checkpoint = Some(self.log.checkpoint());
            self.checkpoints.boot = self.boot;
        }
    }

    fn kill(&mut self) {
        // The log may not have received the failure yet.
        let has_sync_failed = self.has_sync_failed();
        self.ops.clear();
        self.world.kill();
        plant::corrupt(self.plant, &mut self.world, &mut self.rng);

        self.open(AFTER_CRASH);
        if has_sync_failed {
            self.on_loss();
        }
    }

    /// Whether an fsync has failed since the log was opened. The page cache may then have dropped the
    /// data, which the `page-cache` contract permits.
    fn has_sync_failed(&self) -> bool {
        self.world.sync_failures() > self.sync_failures_before
    }

    fn lose_power(&mut self) {
        self.ops.clear();
        self.world.lose_power();
        plant::corrupt(self.plant, &mut self.world, &mut self.rng);

        self.boot += 1;
        self.open(AFTER_CRASH);
        self.on_loss();
    }

    /// Ends the process after a failed fsync, once the log has written its marker. Half of the time
    /// the machine keeps running, with a page cache that may differ from the disk.
    fn end_failed(&mut self) {
        self.is_ending = true;
        let marker = "/data/t-0/sync-pending";
        for _ in 0..WAIT_TURNS_MAX {
            if self.world.disk().content(marker).is_some() || self.world.in_flight() == 0 {
                break;
            }
            self.turn();
        }
        self.is_ending = false;

        if self.rng.chance_per_mille(500) {
            self.lose_power();
        } else {
            self.kill();
        }
    }

    /// Prepares for the loss of whatever the `page-cache` contract does not cover.
    fn on_loss(&mut self) {
        self.is_inspecting = true;
        if self.config.contract() == Durability::PageCache {
            // The log may have lost the state of the producers that wait for no fsync, so they start
            // again with new ids.
            let count = self.writers.extract_if(.., |writer| writer.commit != Commit::Sync).count();
            (0..count).for_each(|_| self.add_writer());
        }
    }

    /// Closes the log cleanly and opens it again.
    fn stop(&mut self) {
        if !self.is_ready || self.has_failed {
            return;
        }

        self.is_closing = true;
        let now = self.world.now();
        self.log.close(now, &mut self.ops);
        for _ in 0..WAIT_TURNS_MAX {
            self.turn();
            if !self.is_closing {
                // It failed meanwhile and was started again.
                return;
            }
            if self.is_closed {
                break;
            }
        }
        if !self.is_closed {
            self.oracle.fail("a log that is closed does not end");
        }

        self.checkpoint();
        self.checkpoints.checkpoint = Some(self.log.checkpoint());
        self.checkpoints.boot = self.boot;

        self.ops.clear();
        self.world.kill();
        self.open(AFTER_CLEAN_STOP);
    }

    /// Reopens the log from the saved checkpoints. Writers resend their unacknowledged batches.
    fn open(&mut self, is_clean: bool) {
        self.sync_failures_before = self.world.sync_failures();
        self.reads.clear();
        self.completions.clear();
        self.events.clear();
        self.is_ready = false;
        self.is_closing = false;
        self.is_closed = false;
        self.has_failed = false;
        for batch in self.writers.iter_mut().flat_map(|writer| &mut writer.queue) {
            batch.ticket = None;
        }

        let saved = self.checkpoints.clone();
        let opening = Opening {
            is_clean,
            checkpoint: saved.checkpoint,
            is_same_boot: saved.boot == self.boot,
            recovery_point: saved.recovery_point,
            log_start: saved.log_start,
            high_watermark: saved.high_watermark,
            cleaned_to: Offset(0),
            ..Opening::default()
        };
        self.log = Log::open(spec(&self.config), opening, self.world.now(), &mut self.ops);
    }

    /// Submits the log's operations, waits for completions or a deadline, and handles the results.
    fn turn(&mut self) {
        self.turns += 1;
        let now = self.world.now();
        self.log.end_turn(now, &mut self.ops);
        self.log.take_events(&mut self.events);
        self.on_events();

        plant::complete_early(self.plant, &mut self.world, SHARD, &mut self.ops);
        let soon = now.mono.plus_ms(20);
        let deadline = self.log.next_deadline().map_or(soon, |due| due.min(soon));
        let now = self.world.turn(SHARD, &mut self.ops, Some(deadline), &mut self.completions);

        for completion in std::mem::take(&mut self.completions) {
            if let Completion::Read { token, result } = &completion
                && token.owner == READ_OWNER
            {
                match result {
                    Ok(bytes) => self.on_bytes(token.seq, bytes),
                    Err(_) => {
                        self.reads.remove(&token.seq);
                    }
                }
                continue;
            }
            self.log.on_completion(now, completion, &mut self.ops, &mut self.events);
            self.log.verify();
        }

        if self.log.next_deadline().is_some_and(|due| due <= now.mono) {
            self.log.on_timer(now, &mut self.ops);
        }
        self.log.take_events(&mut self.events);
        self.on_events();
        self.log.verify();
    }

    fn on_events(&mut self) {
        for event in std::mem::take(&mut self.events) {
            match event {
                LogEvent::Ready(_) => self.on_ready(),
                LogEvent::Appended { ticket, base_offset, .. } => {
                    for writer in &mut self.writers {
                        if let Some(index) =
                            writer.queue.iter().position(|batch| batch.ticket == Some(ticket))
                            && let Some(PendingBatch { ids, .. }) = writer.queue.remove(index)
                        {
                            let trace = self.world.trace_mut();
                            trace.line(format_args!("acked at {base_offset}: {ids:?}"));
                            writer.report_ack(&mut self.oracle, base_offset, &ids);
                        }
                    }
                }
                LogEvent::AppendFailed { ticket, .. } => {
                    for batch in self.writers.iter_mut().flat_map(|writer| &mut writer.queue) {
                        if batch.ticket == Some(ticket) {
                            batch.ticket = None;
                        }
                    }
                }
                LogEvent::ReadReady { ticket, outcome } => {
                    let read = u32::try_from(ticket).expect("few reads");
                    self.on_read_outcome(read, outcome);
                }
                LogEvent::TxnIndexCorrupt { .. } => unreachable!("the writers use no transactions"),
                // A failed fsync may have dropped bytes from the page cache.
                LogEvent::Corrupt { .. } if self.has_sync_failed() => {}
                LogEvent::Corrupt { segment, position, reason } => {
                    self.oracle.fail(format!("corrupt: {segment:?} at {position}: {reason}"));
                }
                LogEvent::Fatal { reason } => {
                    self.world.trace_mut().line(format_args!("fatal: {reason}"));
                    self.has_failed = true;
                    if !self.has_sync_failed() {
                        self.oracle.fail(format!("fatal: {reason}"));
                    }
                    self.is_ready = false;
                }
                LogEvent::Closed => self.is_closed = true,
                LogEvent::TimestampReady { .. }
                | LogEvent::CommittedAdvanced
                | LogEvent::LogStartAdvanced(_)
                | LogEvent::Compaction(_)
                | LogEvent::DiskFull
                | LogEvent::SpaceAvailable
                | LogEvent::Wrote { .. }
                | LogEvent::Held { .. }
                | LogEvent::Void
                | LogEvent::WalWanted
                | LogEvent::StartStored
                | LogEvent::Exhausted { .. }
                | LogEvent::RemovalFailed { .. }
                | LogEvent::Deleted => {}
            }
        }

        // The log has no followers, so the high watermark follows its committed offset.
        if self.is_ready {
            self.log.set_high_watermark(self.log.committed_offset());
        }
        if self.has_failed && !self.is_closed && !self.is_ending {
            self.end_failed();
        }
    }

    /// Checks the recovered log's offsets with the oracle, after applying any permitted loss.
    fn on_ready(&mut self) {
        self.is_ready = true;
        let trace = self.world.trace_mut();
        trace.line(format_args!("ready, ends at {}", self.log.log_end_offset()));

        let end = self.log.log_end_offset().0;
        if std::mem::take(&mut self.is_inspecting)
            && self.oracle.on_power_loss(PARTITION, end)
            && self.oracle.durable_end(PARTITION)
                <= self.oracle.partition(PARTITION).deletable_end()
        {
            // If only the first segments are lost, the log starts after them.
            self.oracle.on_delete_requested(PARTITION, self.log.log_start_offset().0);
        }
        self.oracle.on_end(PARTITION, end);

        let start = self.log.log_start_offset().0;
        if start == end {
            // An empty log may start anywhere from the acknowledged end on: the records before it
            // were on their way to a segment of which only the name is left.
            self.oracle.on_delete_requested(PARTITION, start);
        }
        self.oracle.on_bounds(PARTITION, start, end, end);

        // Checkpoints must not describe truncated records once their offsets are reused, so a broker
        // replaces them before it accepts the first append.
        self.checkpoint();
        self.checkpoints.checkpoint = Some(self.log.checkpoint());
        self.checkpoints.boot = self.boot;
    }

    /// Ends the faults, restarts the log, lets the writers finish, and reads all records.
    fn audit(&mut self) {
        if self.oracle.violation().is_some() {
            return;
        }

        let torn_page = self.world.faults().torn_page;
        self.world.set_faults(Faults { torn_page, ..Faults::none() });
        match self.rng.below(3) {
            0 => self.kill(),
            1 => self.lose_power(),
            _ => self.stop(),
        }
        if !self.finish() {
            return;
        }

        let end = self.log.high_watermark().0;
        self.oracle.on_end(PARTITION, end);
        let mut next = self.log.log_start_offset().0;
        while next < end && self.oracle.violation().is_none() {
            let before = self.oracle.read_count;
            self.request_read(next, 3000);
            for _ in 0..WAIT_TURNS_MAX {
                if self.reads.is_empty() {
                    break;
                }
                self.turn();
            }

            let read = self.oracle.read_count - before;
            if read == 0 {
                self.oracle.fail(format!("the audit does not get beyond {next} of {end}"));
            }
            next += read.cast_signed();
        }
    }

    /// Lets every writer finish. Returns whether all could.
    fn finish(&mut self) -> bool {
        for _ in 0..WAIT_TURNS_MAX {
            if self.oracle.violation().is_some() {
                return false;
            }
            let is_done = self.writers.iter().all(|writer| writer.queue.is_empty());
            if is_done && self.is_ready && self.reads.is_empty() {
                return true;
            }

            for index in 0..self.writers.len() {
                self.append_next(index);
            }
            self.turn();
        }

        let waiting: Vec<Vec<_>> = self
            .writers
            .iter()
            .map(|writer| {
                writer
                    .queue
                    .iter()
                    .map(|batch| (batch.ticket, &batch.ids, batch.sequence))
                    .collect()
            })
            .collect();
        let is_ready = self.is_ready;
        let reads = &self.reads;
        self.oracle.fail(format!(
            "no progress once it was calm: ready {is_ready}, reads {reads:?}, batches {waiting:?}"
        ));
        false
    }
}

fn spec(config: &Arc<LogConfig>) -> LogSpec {
    LogSpec {
        owner: LOG_OWNER,
        dir: PathBuf::from("/data/t-0"),
        topic_id: Uuid(1),
        config: Arc::clone(config),
        leader_epoch: LeaderEpoch(0),
    }
}

fn validated(bytes: &Bytes, wall: millrace_io::WallMs) -> ValidatedBatch {
    let origin = Origin::Client { produce_version: 9 };
    validate(bytes, origin, &ValidationRules::default(), wall).expect("a good batch")
}

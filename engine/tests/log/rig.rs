//! A test rig with one log on a simulated machine. Its calls run until no operation is in flight.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::{
    AppendError, AppendOutcome, BatchBuilder, BatchIter, BatchSpec, CompactionLimits,
    DeletionCause, LeaderEpoch, Log, LogConfig, LogEvent, LogSpec, Offset, Opening, Origin,
    PartitionCheckpoint, ProducerStamp, ReadError, ReadOutcome, ReadPlan, ReadRequest,
    RecoveryReport, TimestampOutcome, ValidatedBatch, ValidationRules, validate,
};
use millrace_io::{Completion, Mono, Op, ShardId, Token};
use millrace_wire::Uuid;
use millrace_world::{Faults, World, WorldConfig};

pub(crate) const DIR: &str = "/data/logs-0";
pub(crate) const FIRST_SEGMENT: &str = "00000000000000000000.log";
/// The token owner of the log's operations.
const OWNER: u32 = 7;
/// The token owner of the rig's own operations.
const RIG: u32 = 8;
const RIG_TOKEN: Token = Token { owner: RIG, seq: 0 };

pub(crate) struct Rig {
    pub(crate) world: World<()>,
    pub(crate) log: Log,
    pub(crate) config: Arc<LogConfig>,
    pub(crate) events: Vec<LogEvent>,
    pub(crate) ops: Vec<Op<()>>,
    /// The ticket of the latest append, read or lookup.
    ticket: u64,
    last_read: Option<Bytes>,
    /// Whether [`Log::read_recent`] could also serve the last read.
    pub(crate) is_recent: bool,
    /// Whether reads request the aborted transactions.
    pub(crate) skips_aborted: bool,
    /// The position and length of every early writeback.
    pub(crate) written_back: Vec<(u64, u64)>,
    /// The number of operations that fsync.
    pub(crate) syncs: usize,
    pub(crate) prefetches: usize,
    pub(crate) opens: usize,
    pub(crate) listings: usize,
    pub(crate) whole_reads: usize,
    /// The bytes that the log has read.
    pub(crate) read_bytes: usize,
}

/// The immediate outcome of an append, and the ticket under which its result will be reported.
pub(crate) struct QueuedAppend {
    pub(crate) ticket: u64,
    pub(crate) outcome: Result<AppendOutcome, AppendError>,
}

pub(crate) fn spec(config: &Arc<LogConfig>) -> LogSpec {
    LogSpec {
        owner: OWNER,
        dir: PathBuf::from(DIR),
        topic_id: Uuid(0x1234),
        config: Arc::clone(config),
        leader_epoch: LeaderEpoch(0),
    }
}

/// Returns a configuration with small segments and frequent index entries.
pub(crate) fn small_segments() -> LogConfig {
    LogConfig { segment_bytes: 4096, index_interval_bytes: 256, ..LogConfig::default() }
}

impl Rig {
    pub(crate) fn new(config: LogConfig) -> Self {
        Self::with_seed(1, config)
    }

    pub(crate) fn with_seed(seed: u64, config: LogConfig) -> Self {
        Self::with_world(World::new(WorldConfig::new(seed)), config)
    }

    pub(crate) fn with_world(world: World<()>, config: LogConfig) -> Self {
        let config = Arc::new(config);
        let mut ops = Vec::new();
        let log = Log::create(spec(&config), world.now(), &mut ops);
        let mut rig = Self {
            world,
            log,
            config,
            events: Vec::new(),
            ops,
            ticket: 0,
            last_read: None,
            is_recent: false,
            skips_aborted: false,
            written_back: Vec::new(),
            syncs: 0,
            prefetches: 0,
            opens: 0,
            listings: 0,
            whole_reads: 0,
            read_bytes: 0,
        };

        rig.settle();
        rig.take_report();
        rig
    }

    /// Runs the simulation until no operation is in flight, without firing timers.
    pub(crate) fn settle(&mut self) {
        for _ in 0..100_000 {
            if !self.run_turn() {
                return;
            }
        }
        panic!("the log does not come to rest");
    }

    /// Runs one turn of the driver.
    pub(crate) fn step(&mut self, deadline: Option<Mono>) {
        for op in &self.ops {
            match op {
                Op::Writeback { position, length, .. } => {
                    self.written_back.push((*position, *length));
                }
                Op::Sync { .. } | Op::SyncDir { .. } | Op::WriteWhole { .. } => self.syncs += 1,
                Op::Prefetch { .. } => self.prefetches += 1,
                Op::Open { .. } => self.opens += 1,
                Op::List { .. } => self.listings += 1,
                Op::ReadWhole { .. } => self.whole_reads += 1,
                _ => {}
            }
        }

        let mut completions: Vec<Completion<()>> = Vec::new();
        let now = self.world.turn(ShardId(0), &mut self.ops, deadline, &mut completions);
        for completion in completions {
            match completion {
                Completion::Read { token: Token { owner: RIG, .. }, result } => {
                    self.last_read = Some(result.expect("the rig reads what it was promised"));
                }
                other => {
                    if let Completion::Read { result: Ok(bytes), .. } = &other {
                        self.read_bytes += bytes.len();
                    }
                    self.log.on_completion(now, other, &mut self.ops, &mut self.events);
                }
            }
            self.log.verify();
        }
    }

    /// Advances time by `ms` milliseconds and fires the timers that are due.
    pub(crate) fn run_for_ms(&mut self, ms: u64) {
        let end = self.world.now().mono.plus_ms(ms);
        for _ in 0..100_000 {
            let now = self.world.now();
            if now.mono >= end {
                self.settle();
                return;
            }

            self.step_and_fire_timers(end);

            self.log.take_events(&mut self.events);
            self.log.verify();
        }
        panic!("a timer that never ends");
    }

    /// Advances time and fires timers until `condition` holds. It panics after `ms` milliseconds.
    pub(crate) fn run_until(&mut self, ms: u64, condition: impl Fn(&Self) -> bool) {
        let end = self.world.now().mono.plus_ms(ms);
        while !condition(self) {
            assert!(self.world.now().mono < end, "it does not come to that");

            self.step_and_fire_timers(end);
        }
    }

    /// Runs one turn of the driver, until `end` at the latest, and fires the timers that are due.
    fn step_and_fire_timers(&mut self, end: Mono) {
        let deadline = self.log.next_deadline().map_or(end, |deadline| deadline.min(end));
        self.step(Some(deadline));

        let now = self.world.now();
        self.log.on_timer(now, &mut self.ops);
        self.log.end_turn(now, &mut self.ops);
    }

    /// Removes the `Ready` event and returns its report.
    pub(crate) fn take_report(&mut self) -> RecoveryReport {
        let index = self.events.iter().position(|event| matches!(event, LogEvent::Ready(_)));
        let index = index.unwrap_or_else(|| panic!("not ready: {:?}", self.events));
        match self.events.remove(index) {
            LogEvent::Ready(report) => *report,
            other => panic!("{other:?}"),
        }
    }

    /// Queues a batch and does not wait.
    pub(crate) fn queue(&mut self, batch: &ValidatedBatch) -> QueuedAppend {
        self.ticket += 1;
        let outcome = self.log.append(self.world.now(), batch, self.ticket);
        self.log.verify();
        QueuedAppend { ticket: self.ticket, outcome }
    }

    /// Appends a batch, waits, moves the high watermark, and returns its base offset.
    pub(crate) fn append(&mut self, batch: &ValidatedBatch) -> Result<Offset, AppendError> {
        let QueuedAppend { ticket, outcome } = self.queue(batch);
        match outcome? {
            AppendOutcome::Duplicate { base_offset, .. } => Ok(base_offset),
            AppendOutcome::Queued { base_offset, .. } => {
                self.settle();
                let offset = self.append_result(ticket)?;
                assert_eq!(offset, base_offset, "the event says what the append said");
                self.advance_high_watermark();
                Ok(offset)
            }
        }
    }

    /// Queues a batch of a leader's log.
    pub(crate) fn replicate(&mut self, batch: &ValidatedBatch) -> Result<(), AppendError> {
        self.ticket += 1;
        let result = self.log.append_replica(self.world.now(), batch, self.ticket, &mut self.ops);
        self.log.verify();
        result
    }

    /// Truncates the log and waits for completion.
    pub(crate) fn truncate_to(&mut self, offset: i64) {
        self.begin_truncation(offset);
        self.settle();
    }

    /// Starts truncating the log.
    pub(crate) fn begin_truncation(&mut self, offset: i64) {
        self.events.clear();
        self.log.truncate_to(Offset(offset), &mut self.ops);
    }

    /// Restarts the log empty at an offset and waits for completion.
    pub(crate) fn restart_at(&mut self, offset: i64) {
        self.events.clear();
        self.log.restart_at(Offset(offset), &mut self.ops);
        self.settle();
    }

    pub(crate) fn advance_high_watermark(&mut self) {
        self.log.set_high_watermark(self.log.committed_offset());
    }

    /// Returns the result of an append from the recorded events.
    pub(crate) fn append_result(&mut self, ticket: u64) -> Result<Offset, AppendError> {
        for event in &self.events {
            match event {
                LogEvent::Appended { ticket: reported, base_offset, .. } if *reported == ticket => {
                    return Ok(*base_offset);
                }
                LogEvent::AppendFailed { ticket: reported, error } if *reported == ticket => {
                    return Err(*error);
                }
                _ => {}
            }
        }
        panic!("nothing was told about {ticket}: {:?}", self.events);
    }

    /// Plans a read below the high watermark, and waits for the plan if it needs I/O.
    pub(crate) fn read_plan(&mut self, offset: i64, bytes_max: u32) -> ReadOutcome {
        self.read_plan_below(offset, self.log.high_watermark(), bytes_max)
    }

    /// Returns the base offsets of the batches that one read below `limit` yields.
    pub(crate) fn read_below(&mut self, offset: i64, limit: i64, bytes_max: u32) -> Vec<i64> {
        match self.read_plan_below(offset, Offset(limit), bytes_max) {
            ReadOutcome::Ready(plan) => {
                let bytes = self.fetch(&plan);
                BatchIter::new(&bytes).map(|batch| batch.header.base_offset.0).collect()
            }
            ReadOutcome::Empty => Vec::new(),
            other => panic!("{other:?}"),
        }
    }

    /// Plans a read below `limit`, and waits for the plan if it needs I/O.
    pub(crate) fn read_plan_below(
        &mut self,
        offset: i64,
        limit: Offset,
        bytes_max: u32,
    ) -> ReadOutcome {
        self.ticket += 1;
        let request = ReadRequest {
            offset: Offset(offset),
            limit,
            bytes_max,
            at_least_one_batch: true,
            skips_aborted: self.skips_aborted,
            ticket: self.ticket,
        };

        let now = self.world.now();
        let recent = self.log.read_recent(now, request);
        self.is_recent = recent.is_some();
        let outcome = self.log.read(now, request, &mut self.ops);
        if let Some(recent) = recent {
            assert_eq!(recent, outcome, "the short way and the long way agree");
        }
        if outcome != ReadOutcome::Pending {
            return outcome;
        }

        self.settle();
        let reported = self.events.iter().find_map(|event| match event {
            LogEvent::ReadReady { ticket, outcome } if *ticket == self.ticket => {
                Some(outcome.clone())
            }
            _ => None,
        });
        reported.unwrap_or_else(|| panic!("read {} has no outcome: {:?}", self.ticket, self.events))
    }

    /// Reads the file range of a read plan.
    pub(crate) fn fetch(&mut self, plan: &ReadPlan) -> Bytes {
        self.ops.push(Op::Read {
            token: RIG_TOKEN,
            file: plan.file.clone(),
            position: plan.position,
            length: plan.length,
        });
        self.last_read = None;
        self.settle();

        let bytes = self.last_read.take().expect("the read completed");
        assert_eq!(bytes.len(), plan.length as usize, "the plan's bytes are there");
        bytes
    }

    /// Returns the base offsets of the batches that one read yields.
    pub(crate) fn read(&mut self, offset: i64, bytes_max: u32) -> Result<Vec<i64>, ReadError> {
        match self.read_plan(offset, bytes_max) {
            ReadOutcome::Ready(plan) => {
                let bytes = self.fetch(&plan);
                let batches: Vec<_> = BatchIter::new(&bytes).collect();
                assert!(batches.iter().all(millrace_engine::BatchView::has_valid_crc));
                assert_eq!(
                    batches.first().map(|batch| batch.header.base_offset),
                    Some(plan.base_offset)
                );
                Ok(batches.iter().map(|batch| batch.header.base_offset.0).collect())
            }
            ReadOutcome::Empty => Ok(Vec::new()),
            ReadOutcome::Failed(error) => Err(error),
            other @ (ReadOutcome::OutOfRange | ReadOutcome::Pending) => panic!("{other:?}"),
        }
    }

    /// Reads from `offset` to the high watermark, and returns the base offsets of all batches.
    pub(crate) fn read_all(&mut self, offset: i64, bytes_max: u32) -> Vec<i64> {
        let mut base_offsets = Vec::new();
        let mut next = offset;
        while Offset(next) < self.log.high_watermark() {
            let plan = match self.read_plan(next, bytes_max) {
                ReadOutcome::Ready(plan) => plan,
                ReadOutcome::Empty => return base_offsets,
                other => panic!("reading {next}: {other:?}"),
            };

            let bytes = self.fetch(&plan);
            let before = next;
            for batch in BatchIter::new(&bytes) {
                assert!(batch.has_valid_crc());
                base_offsets.push(batch.header.base_offset.0);
                next = batch.header.next_offset().0;
            }
            assert!(next > before, "a read brings at least one whole batch");
        }
        base_offsets
    }

    /// Returns the offset and timestamp of the first record at or after the time `target`.
    pub(crate) fn find_timestamp(&mut self, target: i64) -> Option<(i64, i64)> {
        self.ticket += 1;
        let now = self.world.now();
        let outcome = self.log.offset_for_timestamp(now, target, self.ticket, &mut self.ops);
        self.finish_lookup(outcome)
    }

    /// Returns the offset and timestamp of the record with the largest timestamp.
    pub(crate) fn find_max_timestamp(&mut self) -> Option<(i64, i64)> {
        self.ticket += 1;
        let now = self.world.now();
        let outcome = self.log.offset_of_max_timestamp(now, self.ticket, &mut self.ops);
        self.finish_lookup(outcome)
    }

    /// Waits for the latest timestamp lookup, and returns the record's offset and timestamp.
    fn finish_lookup(&mut self, mut outcome: TimestampOutcome) -> Option<(i64, i64)> {
        if outcome == TimestampOutcome::Pending {
            self.settle();
            let reported = self.events.iter().find_map(|event| match event {
                LogEvent::TimestampReady { ticket, outcome } if *ticket == self.ticket => {
                    Some(*outcome)
                }
                _ => None,
            });
            outcome = reported.expect("the lookup has an outcome");
        }

        match outcome {
            TimestampOutcome::Found(record) => Some((record.offset.0, record.timestamp)),
            TimestampOutcome::None => None,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn enforce_retention(&mut self) {
        let now = self.world.now();
        self.log.enforce_retention(now, &mut self.ops);
        self.settle();
    }

    pub(crate) fn advance_log_start(
        &mut self,
        offset: i64,
    ) -> Result<Offset, millrace_engine::LogStartError> {
        let now = self.world.now();
        let result =
            self.log.delete_records(now, Offset(offset), DeletionCause::Requested, &mut self.ops);
        self.settle();
        result
    }

    pub(crate) fn begin_compaction(&mut self, limits: CompactionLimits) -> bool {
        let now = self.world.now();
        let has_begun = self.log.begin_compaction(now, limits, &mut self.ops);
        self.log.verify();
        has_begun
    }

    pub(crate) fn advance_compaction(&mut self) {
        let now = self.world.now();
        self.log.advance_compaction(now, &mut self.ops);
        self.log.take_events(&mut self.events);
        self.log.verify();
    }

    /// Advances a compaction until it ends, for at most this many turns.
    pub(crate) fn run_compaction(&mut self, turns_max: u64) {
        for _ in 0..turns_max {
            if !self.log.is_compacting() {
                break;
            }
            self.advance_compaction();
            self.run_turn();
        }
    }

    pub(crate) fn delete(&mut self) {
        self.log.delete(0xabcd, &mut self.ops);
        self.settle();
    }

    /// Closes the log cleanly and returns the checkpoint for the next startup.
    pub(crate) fn close(&mut self) -> PartitionCheckpoint {
        let now = self.world.now();
        self.log.close(now, &mut self.ops);
        self.settle();

        assert!(
            self.events.iter().any(|event| matches!(event, LogEvent::Closed)),
            "closed: {:?}",
            self.events
        );
        self.log.checkpoint()
    }

    /// Opens the log in a new process and waits until it is ready.
    pub(crate) fn reopen(&mut self, opening: Opening) -> RecoveryReport {
        self.open(opening);
        self.settle();
        self.take_report()
    }

    /// Opens the log in a new process.
    pub(crate) fn open(&mut self, opening: Opening) {
        self.ops.clear();
        self.events.clear();

        let now = self.world.now();
        self.log = Log::open(spec(&self.config), opening, now, &mut self.ops);
        self.log.take_events(&mut self.events);
    }

    pub(crate) fn op_count(&self) -> usize {
        self.ops.len()
    }

    pub(crate) fn kill(&mut self) {
        self.ops.clear();
        self.world.kill();
    }

    pub(crate) fn lose_power(&mut self) {
        self.ops.clear();
        self.world.lose_power();
    }

    /// Ends the turn and runs one more. Returns false once no operation is in flight.
    pub(crate) fn run_turn(&mut self) -> bool {
        let now = self.world.now();
        self.log.end_turn(now, &mut self.ops);
        self.log.take_events(&mut self.events);
        if self.ops.is_empty() && self.world.in_flight() == 0 {
            return false;
        }

        self.step(None);
        true
    }

    /// Shrinks the disk so that only this many bytes are free, and clears all other faults.
    pub(crate) fn limit_free_space(&mut self, free_bytes: u64) {
        let disk_bytes_max = self.world.disk().used_bytes() + free_bytes;
        self.world.set_faults(Faults { disk_bytes_max, ..Faults::none() });
    }

    /// Removes a file of the log.
    pub(crate) fn remove(&mut self, name: &str) {
        self.run_external(Op::Remove { token: RIG_TOKEN, path: Self::path(name) });
    }

    pub(crate) fn remove_directory(&mut self) {
        self.run_external(Op::Remove { token: RIG_TOKEN, path: PathBuf::from(DIR) });
    }

    /// Sets the content of a file directly on the simulated disk, without an operation.
    pub(crate) fn put_file(&mut self, name: &str, content: Vec<u8>) {
        self.world.disk_mut().put(Self::path(name), content);
    }

    /// Writes a file into the log's directory, as an external program would.
    pub(crate) fn write_whole(&mut self, name: &str, content: Vec<u8>) {
        let content = Bytes::from(content);
        self.run_external(Op::WriteWhole { token: RIG_TOKEN, path: Self::path(name), content });
    }

    /// Runs an operation to its end. The log sees no completions meanwhile.
    fn run_external(&mut self, op: Op<()>) {
        self.ops.push(op);
        while !self.ops.is_empty() || self.world.in_flight() > 0 {
            let mut completions: Vec<Completion<()>> = Vec::new();
            self.world.turn(ShardId(0), &mut self.ops, None, &mut completions);
        }
    }

    pub(crate) fn path(name: &str) -> PathBuf {
        Path::new(DIR).join(name)
    }

    /// Returns the content of a file of the log. A missing file reads as empty.
    pub(crate) fn file(&self, name: &str) -> Vec<u8> {
        self.world.disk().content(Self::path(name)).unwrap_or_default().to_vec()
    }

    pub(crate) fn file_names(&self) -> Vec<String> {
        let entries = self.world.disk().list(DIR).unwrap_or_default();
        entries.into_iter().map(|entry| entry.name).collect()
    }

    pub(crate) fn names_ending_with(&self, suffix: &str) -> Vec<String> {
        self.file_names().into_iter().filter(|name| name.ends_with(suffix)).collect()
    }

    pub(crate) fn segment_names(&self) -> Vec<String> {
        self.names_ending_with(".log")
    }

    pub(crate) fn has_event(&self, predicate: impl Fn(&LogEvent) -> bool) -> bool {
        self.events.iter().any(predicate)
    }
}

/// Returns the base offset in the name of a segment's file.
pub(crate) fn base_offset_of(file_name: &str) -> i64 {
    file_name[..20].parse().unwrap()
}

/// Builds a batch of a producer without idempotence.
pub(crate) fn batch(records: usize, value_bytes: usize, timestamp: i64) -> ValidatedBatch {
    producer_batch(records, value_bytes, timestamp, ProducerStamp::default())
}

/// Builds a batch whose records are one millisecond apart, starting at `timestamp`.
pub(crate) fn producer_batch(
    records: usize,
    value_bytes: usize,
    timestamp: i64,
    producer: ProducerStamp,
) -> ValidatedBatch {
    let mut builder = BatchBuilder::new(BatchSpec { producer, ..BatchSpec::default() });
    for index in 0..records {
        builder.append(timestamp + index as i64, None, Some(&vec![b'x'; value_bytes]), &[]);
    }
    let rules = ValidationRules { timestamp_after_max_ms: i64::MAX, ..ValidationRules::default() };
    validated(&builder.build().expect("no codec, no failure"), &rules)
}

pub(crate) fn validated(bytes: &Bytes, rules: &ValidationRules) -> ValidatedBatch {
    let rules = ValidationRules { message_bytes_max: 1 << 30, ..*rules };
    let origin = Origin::Client { produce_version: 9 };
    validate(bytes, origin, &rules, millrace_io::WallMs(1_767_225_600_000)).expect("a good batch")
}

//! The write-ahead log (WAL), which makes the writes of many logs durable with one fsync.
//!
//! When a log's write completes, a copy is added to the current group. Each group takes one write
//! and one fsync, after which its logs get `Safe` and acknowledge their producers.
//!
//! The file has two halves. When one is full, writing continues in the other. The logs with data in
//! the full half then sync their own files, and a new header marks that half as free.
//!
//! - The file is preallocated, so writes need no free space. During its first use it is filled with
//!   zeros just ahead of the groups, so few syncs need the file system's journal, and later none.
//! - The WAL is only an optimization. If it rejects a write, because it is being created, is full
//!   or has failed, the partition's log syncs that write itself.
//! - One operation is in flight at a time. Under load, a group may wait for more writes
//!   (`wal/linger.rs`).
//!
//! | Phase | Until | Then |
//! | --- | --- | --- |
//! | `Creating` | the file is allocated and durable | `Open`; after an error `Ending` |
//! | `Open` | an error, or [`Wal::close`] | `Ending` |
//! | `Ending` | its logs are synced and the file is removed | `Removed`; after an error `RemovalFailed` |
//!
//! `log/wal_cover.rs` and `log/holding.rs` implement the partition log's side, and `wal/scan.rs`
//! and `wal/replay.rs` implement crash recovery. `docs/FORMAT.md` explains why no record is lost.

pub mod format;
mod linger;
pub mod replay;
pub mod scan;

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use millrace_io::{Completion, FileRef, IoError, Mono, Op, OpenMode, Token};
use millrace_wire::PartitionId;

use crate::Offset;
use crate::in_flight::Outcome;
use crate::wal::format::{
    ENTRY_HEADER_BYTES, FileHeader, GROUP_HEADER_BYTES, Group, HEADER_PAGE_BYTES, SegmentPosition,
    bytes_of,
};
use crate::wal::linger::Linger;

/// The location and parameters of a new write-ahead log.
#[derive(Clone, Debug)]
pub struct WalSpec {
    /// The token of all its operations.
    pub token: Token,
    /// The log directory that holds the file.
    pub dir: PathBuf,
    /// A number that makes the file name unique.
    pub unique: u64,
    /// A secret number that keeps clients from forging groups in record data.
    pub salt: u64,
    /// The capacity for entries in bytes, at most [`WAL_BYTES_MAX`].
    pub bytes: u64,
    /// The system's page size, in bytes. Writes are padded to the end of a page.
    pub page_bytes: u64,
}

/// The write-ahead log's response to a partition log, delivered through [`crate::Log::on_wal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalResponse {
    /// The write that ends at this offset is durable in the write-ahead log.
    Safe(Offset),
    /// The write that ends at this offset was rejected, so the partition log must sync it.
    Refused(Offset),
    /// The log's writes will never be replayed, or the error that prevents this guarantee.
    Voided(Result<(), IoError>),
}

/// The write-ahead log of one log directory. The module documentation describes it.
#[derive(Debug)]
pub struct Wal {
    spec: WalSpec,
    phase: Phase,
    step: Option<Step>,
    file: Option<FileRef>,
    /// The last header that is known to be durable.
    header: FileHeader,
    /// The generation being written, which is the header's oldest generation or the next.
    generation: u64,
    /// The number of bytes used in the current half.
    used_bytes: u64,
    /// The position up to which the file has been written, at least with zeros.
    filled: u64,
    /// Whether the current half has rejected a write for lack of space.
    has_refused: bool,
    gathered: Group,
    /// The last group that was written, whose buffer is reused.
    last_group: Bytes,
    linger: Linger,
    /// The responses due when the collected group is durable. `in_flight` has those of the
    /// in-flight group.
    waiting: Vec<(PartitionId, WalResponse)>,
    in_flight: Vec<(PartitionId, WalResponse)>,
    responses: Vec<(PartitionId, WalResponse)>,
    /// The logs with writes in this generation and their end offsets. `previous` has the last
    /// generation's.
    current: BTreeMap<PartitionId, Offset>,
    previous: BTreeMap<PartitionId, Offset>,
    /// The logs that must sync before a half can be reused or the file removed.
    unsynced_logs: BTreeMap<PartitionId, Offset>,
}

/// The lifecycle phase of the file. The module documentation lists the transitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Creating,
    Open,
    Ending,
    Removed,
    RemovalFailed(IoError),
}

/// The operation in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Create,
    Allocate,
    Extend,
    /// Writing zeros, which continues up to this position.
    Fill(u64),
    FileHeader(FileHeader),
    Group,
    /// Syncing a header, or a group if it is `None`.
    Sync(Option<FileHeader>),
    SyncName,
    Remove,
    SyncRemoval,
}

/// Returns whether a file name in a log directory is that of a write-ahead log.
pub fn is_wal_name(name: &str) -> bool {
    name.starts_with(NAME_PREFIX) && name.ends_with(NAME_SUFFIX)
}

impl Wal {
    /// Starts creating the file. Completions with its token must go to [`Self::on_completion`].
    pub fn create<M>(spec: WalSpec, ops: &mut Vec<Op<M>>) -> Self {
        assert!(spec.bytes <= WAL_BYTES_MAX, "a write-ahead log of {} bytes", spec.bytes);
        let wal = Self {
            phase: Phase::Creating,
            step: Some(Step::Create),
            file: None,
            header: FileHeader { salt: spec.salt, half_bytes: spec.bytes / 2, oldest: 0 },
            generation: 0,
            used_bytes: 0,
            filled: 2 * HEADER_PAGE_BYTES,
            has_refused: false,
            gathered: Group::default(),
            last_group: Bytes::new(),
            linger: Linger::default(),
            waiting: Vec::new(),
            in_flight: Vec::new(),
            responses: Vec::new(),
            current: BTreeMap::new(),
            previous: BTreeMap::new(),
            unsynced_logs: BTreeMap::new(),
            spec,
        };

        ops.push(Op::Open { token: wal.spec.token, path: wal.path(), mode: OpenMode::Create });
        wal
    }

    /// Returns the path of the file.
    pub fn path(&self) -> PathBuf {
        self.spec.dir.join(format!("{NAME_PREFIX}{:016x}{NAME_SUFFIX}", self.spec.unique))
    }

    /// Returns the capacity for entries in bytes.
    pub const fn bytes(&self) -> u64 {
        self.spec.bytes
    }

    /// Returns the approximate number of logs that write to it.
    pub fn log_count(&self) -> usize {
        self.current.len().max(self.previous.len())
    }

    /// Returns whether the file is still being created, so that writes are rejected.
    pub fn is_creating(&self) -> bool {
        self.phase == Phase::Creating
    }

    /// Returns whether a sync of the open file is in flight.
    pub fn is_syncing(&self) -> bool {
        matches!(self.step, Some(Step::Sync(_))) && !self.is_creating()
    }

    /// Returns whether an operation is in flight.
    pub const fn is_busy(&self) -> bool {
        self.step.is_some()
    }

    /// Returns whether entries have been collected for the next group.
    pub const fn has_next_group(&self) -> bool {
        !self.gathered.is_empty()
    }

    /// Returns whether a group is being written. Its sync follows.
    pub fn is_writing_group(&self) -> bool {
        self.step == Some(Step::Group)
    }

    /// Returns whether the group being written waited for more writes first.
    pub fn is_writing_lingered(&self) -> bool {
        self.is_writing_group() && self.linger.has_waited()
    }

    /// Returns whether the file has been durably removed.
    pub fn is_removed(&self) -> bool {
        self.phase == Phase::Removed
    }

    /// Adds a copy of a write that ends at `end`. `Safe` or `Refused` follows. Returns false if the
    /// write is rejected immediately.
    pub fn append(
        &mut self,
        now: Mono,
        log: PartitionId,
        target: SegmentPosition,
        end: Offset,
        chunks: &[impl AsRef<[u8]>],
    ) -> bool {
        let bytes = bytes_of(chunks);
        let is_open = self.phase == Phase::Open;
        // The other half is free once the header no longer names an older generation.
        let is_other_free = self.generation == self.header.oldest;
        if is_open && is_other_free && self.used_bytes > 0 && !self.has_room_for(bytes) {
            self.switch_halves();
        }

        let is_accepted = is_open && self.has_room_for(bytes);
        if is_accepted {
            self.gathered.push(log, target, chunks);
            self.linger.on_gathered(now, bytes);
            self.current.insert(log, end);
            self.waiting.push((log, WalResponse::Safe(end)));
        } else {
            self.has_refused = true;
            self.responses.push((log, WalResponse::Refused(end)));
        }
        is_accepted
    }

    /// Returns whether a write fits. Space is reserved for one void entry per log, because those
    /// cannot be rejected.
    fn has_room_for(&self, bytes: u64) -> bool {
        // The two further entries are this write's header and its log's void entry.
        let entries = self.current.len() + self.previous.len() + 2;
        let reserved_bytes = (entries * (GROUP_HEADER_BYTES + ENTRY_HEADER_BYTES)) as u64;
        self.used_bytes + self.gathered.bytes() + bytes + reserved_bytes <= self.header.half_bytes
    }

    /// Continues in the other half, and lists the logs that must sync before the full one is free.
    fn switch_halves(&mut self) {
        self.generation += 1;
        self.used_bytes = 0;
        self.has_refused = false;
        self.previous = std::mem::take(&mut self.current);
        self.unsynced_logs.clone_from(&self.previous);

        // The collected group will be written to the new half.
        for (log, response) in &self.waiting {
            if let WalResponse::Safe(end) = response {
                self.current.insert(*log, *end);
            }
        }
        self.check_invariants();
    }

    /// Checks that no half is overfilled, or reused before the header has freed it.
    fn check_invariants(&self) {
        let oldest = self.header.oldest;
        debug_assert!((oldest..=oldest + 1).contains(&self.generation), "only two generations fit");
        debug_assert!(self.used_bytes <= self.header.half_bytes, "the groups exceed their half");
    }

    /// Invalidates all writes of a log that has synced them or is being deleted. `Voided` follows,
    /// and the log's other pending responses are dropped.
    pub fn void(&mut self, log: PartitionId) {
        let has_entries = self.current.remove(&log).or(self.previous.remove(&log)).is_some();
        self.unsynced_logs.remove(&log);
        for responses in [&mut self.waiting, &mut self.in_flight, &mut self.responses] {
            responses.retain(|(other, _)| *other != log);
        }

        let voided = (log, WalResponse::Voided(Ok(())));
        match (self.phase, has_entries) {
            (_, false) | (Phase::Creating | Phase::Removed, true) => self.responses.push(voided),
            (Phase::Open, true) => {
                self.gathered.push_void(log);
                self.waiting.push(voided);
            }
            // The removal of the file will invalidate the entries.
            (Phase::Ending, true) => self.waiting.push(voided),
            (Phase::RemovalFailed(error), true) => {
                self.responses.push((log, WalResponse::Voided(Err(error))));
            }
        }
    }

    /// Stops accepting writes. The file is removed once its logs have synced all its content.
    pub fn close(&mut self) {
        if !matches!(self.phase, Phase::Creating | Phase::Open) {
            return;
        }

        self.phase = Phase::Ending;
        self.unsynced_logs.extend(&self.current);

        // Pending writes are refused. A pending invalidation is confirmed by the file's removal.
        self.in_flight.append(&mut self.waiting);
        for (log, response) in self.in_flight.drain(..) {
            match response {
                WalResponse::Safe(end) | WalResponse::Refused(end) => {
                    self.responses.push((log, WalResponse::Refused(end)));
                }
                WalResponse::Voided(_) => self.waiting.push((log, response)),
            }
        }
    }

    /// Makes the logs that are due sync their own files.
    ///
    /// `has_synced` returns whether a log has synced up to an offset, and must start that sync if
    /// not.
    ///
    /// The syncs are paced with the filling of the other half, and finish when a quarter of it is
    /// left. Each sync competes with waiting producers for the disk, so a burst would delay every
    /// response during that time. No sync is started while a group is in flight, because the disk
    /// is idle right after one.
    pub fn request_log_syncs(&mut self, mut has_synced: impl FnMut(PartitionId, Offset) -> bool) {
        if self.is_busy() {
            return;
        }

        let mut free_slots =
            self.unsynced_logs.len().saturating_sub(self.logs_not_due()).min(SYNCING_LOGS_MAX);
        let mut synced = Vec::new();
        for (log, end) in &self.unsynced_logs {
            if free_slots == 0 {
                break;
            } else if has_synced(*log, *end) {
                synced.push(*log);
            } else {
                free_slots -= 1;
            }
        }

        for log in synced {
            self.unsynced_logs.remove(&log);
        }
    }

    /// Returns how many logs of the full half may still postpone their sync. With many logs and
    /// little space, the other half rejects writes early and fills no further, so all are due.
    fn logs_not_due(&self) -> usize {
        let paced_bytes = self.header.half_bytes / 4 * 3;
        let is_filling = self.phase == Phase::Open && !self.has_refused;
        let remaining_bytes =
            if is_filling { paced_bytes.saturating_sub(self.used_bytes) } else { 0 };
        let logs = self.previous.len() as u64 * remaining_bytes / paced_bytes.max(1);
        usize::try_from(logs).expect("no more than there are")
    }

    /// Returns when [`Self::end_turn`] must be called even if nothing happens.
    pub fn next_deadline(&self) -> Option<Mono> {
        if self.phase != Phase::Open || self.is_busy() {
            return None;
        }
        self.linger.deadline()
    }

    /// Starts the next operation if none is in flight.
    pub fn end_turn<M>(&mut self, now: Mono, ops: &mut Vec<Op<M>>) {
        if self.is_busy() {
            return;
        }

        let position = self.header.start_of(self.generation) + self.used_bytes;
        let end = position + self.gathered.bytes();
        match self.phase {
            // All logs of the full half have synced, so a new header frees it.
            Phase::Open
                if self.generation > self.header.oldest && self.unsynced_logs.is_empty() =>
            {
                self.write_header(FileHeader { oldest: self.generation, ..self.header }, ops);
            }
            Phase::Open if !self.gathered.is_empty() && self.filled < end => {
                // Zeros ahead of a large group would cost more bandwidth than they save journal
                // commits.
                let is_large = self.gathered.bytes() >= FILL_AHEAD_BYTES / 4;
                let step =
                    if is_large { FILL_BYTES.max(self.spec.page_bytes) } else { FILL_AHEAD_BYTES };
                self.fill(end.next_multiple_of(step).min(self.header.file_bytes()), ops);
            }
            Phase::Open if !self.gathered.is_empty() && !self.linger.waits(now) => {
                self.write_group(now, position, ops);
            }
            Phase::Ending if self.unsynced_logs.is_empty() => {
                self.file = None;
                self.step = Some(Step::Remove);
                ops.push(Op::Remove { token: self.spec.token, path: self.path() });
            }
            Phase::Creating
            | Phase::Open
            | Phase::Ending
            | Phase::Removed
            | Phase::RemovalFailed(_) => {}
        }
    }

    /// Writes the collected group at `position`.
    fn write_group<M>(&mut self, now: Mono, position: u64, ops: &mut Vec<Op<M>>) {
        let end = position + self.gathered.bytes();
        self.linger.on_sent(now);
        self.used_bytes += self.gathered.bytes();
        assert!(self.used_bytes <= self.header.half_bytes, "{} in a half", self.used_bytes);

        let buffer = std::mem::take(&mut self.last_group).into();
        let group = self.gathered.take(buffer).seal(self.header, self.generation);
        // The next group takes this buffer back once the write has released it.
        self.last_group = group.clone();
        self.in_flight.append(&mut self.waiting);

        let padding = self.padding_from(end);
        let (token, file) = self.begin(Step::Group);
        ops.push(Op::Write { token, file, position, chunks: vec![group, padding] });
    }

    /// Returns zeros that pad a write to the end of its page, within the half. For a partial write
    /// to an uncached page the kernel would read the page first, which would block the shard.
    fn padding_from(&self, end: u64) -> Bytes {
        let bytes = end.next_multiple_of(self.spec.page_bytes) - end;
        let bytes = bytes.min(self.header.half_bytes - self.used_bytes).min(ZEROS.len() as u64);
        Bytes::from_static(&ZEROS[..usize::try_from(bytes).expect("less than a page")])
    }

    /// Moves the pending responses for partition logs into `responses`, in order.
    pub fn take_responses(&mut self, responses: &mut Vec<(PartitionId, WalResponse)>) {
        responses.append(&mut self.responses);
    }

    /// Handles the completion of its operation. After an error, which the caller should log, it
    /// accepts no more writes.
    pub fn on_completion<M>(
        &mut self,
        now: Mono,
        completion: Completion<M>,
        ops: &mut Vec<Op<M>>,
    ) -> Result<(), IoError> {
        let step = self.step.take().expect("a completion has its operation");
        let (_, outcome) =
            Outcome::of(completion).expect("a write-ahead log only operates on files");
        let result = if step == Step::Create {
            outcome.opened().map(|(file, _)| self.file = Some(file))
        } else {
            outcome.done()
        };

        match (step, result) {
            (Step::Remove, Ok(())) => self.sync_dir(Step::SyncRemoval, ops),
            (Step::Remove | Step::SyncRemoval, _) => {
                self.phase = result.map_or_else(Phase::RemovalFailed, |()| Phase::Removed);
                let voided =
                    self.waiting.drain(..).map(|(log, _)| (log, WalResponse::Voided(result)));
                self.responses.extend(voided);
            }
            (_, Err(_)) => self.close(),
            // A write-ahead log that was closed meanwhile does not continue its sequence.
            (_, Ok(())) if self.phase == Phase::Ending => {}
            (Step::Create, Ok(())) => {
                let (token, file) = self.begin(Step::Allocate);
                ops.push(Op::Allocate {
                    token,
                    file,
                    position: 0,
                    length: self.header.file_bytes(),
                });
            }
            (Step::Allocate, Ok(())) => {
                let (token, file) = self.begin(Step::Extend);
                ops.push(Op::Truncate { token, file, length: self.header.file_bytes() });
            }
            (Step::Extend, Ok(())) => self.write_header(self.header, ops),
            (Step::Fill(end), Ok(())) => self.fill(end, ops),
            (Step::FileHeader(header), Ok(())) => self.sync(Some(header), ops),
            (Step::Group, Ok(())) => self.sync(None, ops),
            (Step::Sync(Some(_)), Ok(())) if self.is_creating() => {
                self.sync_dir(Step::SyncName, ops);
            }
            (Step::Sync(Some(header)), Ok(())) => {
                self.header = header;
                self.previous.clear();
                self.check_invariants();
            }
            (Step::Sync(None), Ok(())) => {
                self.linger.on_synced(now);
                self.responses.append(&mut self.in_flight);
            }
            (Step::SyncName, Ok(())) => self.phase = Phase::Open,
        }
        result
    }

    /// Writes the next block of zeros. Preallocation is not enough, because the first write to each
    /// block would change metadata that the file system has to sync. It does nothing once the file
    /// is filled up to the position `until`.
    fn fill<M>(&mut self, until: u64, ops: &mut Vec<Op<M>>) {
        let position = self.filled;
        self.filled = until.min((position + 1).next_multiple_of(FILL_BYTES));
        let zeros = &ZEROS[..usize::try_from(self.filled - position).expect("one block")];
        if !zeros.is_empty() {
            self.write(Step::Fill(until), position, Bytes::from_static(zeros), ops);
        }
    }

    fn write_header<M>(&mut self, header: FileHeader, ops: &mut Vec<Op<M>>) {
        self.write(Step::FileHeader(header), header.position(), Bytes::from(header.encode()), ops);
    }

    fn write<M>(&mut self, step: Step, position: u64, bytes: Bytes, ops: &mut Vec<Op<M>>) {
        let (token, file) = self.begin(step);
        ops.push(Op::Write { token, file, position, chunks: vec![bytes] });
    }

    fn sync<M>(&mut self, header: Option<FileHeader>, ops: &mut Vec<Op<M>>) {
        let (token, file) = self.begin(Step::Sync(header));
        ops.push(Op::Sync { token, file });
    }

    /// Marks `step` as in flight, and returns the token and the file for its operation.
    fn begin(&mut self, step: Step) -> (Token, FileRef) {
        self.step = Some(step);
        (self.spec.token, self.file.clone().expect("the file is open until it is removed"))
    }

    fn sync_dir<M>(&mut self, step: Step, ops: &mut Vec<Op<M>>) {
        self.step = Some(step);
        ops.push(Op::SyncDir { token: self.spec.token, path: self.spec.dir.clone() });
    }
}

/// The maximum size of a write-ahead log in bytes. Startup may load a whole file into memory.
pub(crate) const WAL_BYTES_MAX: u64 = 1 << 30;
/// The maximum number of logs that sync concurrently to free a half.
const SYNCING_LOGS_MAX: usize = 32;
const NAME_PREFIX: &str = "millrace-";
const NAME_SUFFIX: &str = ".wal";
/// The size of each write that fills the file. The page cache uses folios as large as the first
/// writes, and processes a whole folio to sync any part of it.
const FILL_BYTES: u64 = 32 << 10;
/// The file is filled in steps of this size. The next group waits for a step to reach the disk.
const FILL_AHEAD_BYTES: u64 = 256 << 10;
/// Enough zeros for one fill write, or to pad a 64 KiB page.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

#[cfg(test)]
mod tests {
    use millrace_io::{Mono, Op, Token};
    use millrace_wire::Uuid;

    use super::{Offset, PartitionId, Phase, SegmentPosition, Wal, WalResponse, WalSpec};

    fn log(index: i32) -> PartitionId {
        PartitionId { topic: Uuid(7), index }
    }

    /// Creates a write-ahead log with 4,000-byte halves, one of them full with writes of 300 logs.
    fn half_full() -> Wal {
        let token = Token { owner: 0, seq: 0 };
        let spec = WalSpec {
            token,
            dir: "logs".into(),
            unique: 1,
            salt: 2,
            bytes: 8_000,
            page_bytes: 4096,
        };

        let mut wal = Wal::create(spec, &mut Vec::<Op<()>>::new());
        wal.phase = Phase::Open;
        wal.step = None;
        wal.current = (0..300).map(|index| (log(index), Offset(1))).collect();
        wal.switch_halves();
        wal
    }

    #[test]
    fn a_rejected_write_makes_all_logs_of_the_full_half_sync() {
        let mut wal = half_full();
        let target = SegmentPosition { segment: Offset(0), position: 0 };
        // The space reserved for the void entries of 300 logs exceeds the half, so nothing fits.
        wal.append(Mono(0), log(0), target, Offset(2), &["batch"]);
        assert_eq!(wal.responses, [(log(0), WalResponse::Refused(Offset(2)))]);

        wal.request_log_syncs(|_, _| true);
        assert!(wal.unsynced_logs.is_empty(), "{} are left", wal.unsynced_logs.len());
    }

    #[test]
    fn logs_sync_in_step_with_the_other_half_and_all_before_it_is_full() {
        let mut wal = half_full();
        let requested_at = |wal: &mut Wal, used_bytes| {
            let mut requested = 0;
            wal.used_bytes = used_bytes;
            wal.request_log_syncs(|_, _| {
                requested += 1;
                false
            });
            requested
        };

        // 300 logs are paced over 3,000 bytes, which is one per 10 bytes, and at most 32 at once.
        assert_eq!([0, 1, 100, 2_000].map(|used| requested_at(&mut wal, used)), [0, 1, 10, 32]);

        wal.used_bytes = 3_000;
        wal.request_log_syncs(|_, _| true);
        assert!(wal.unsynced_logs.is_empty(), "{} are left", wal.unsynced_logs.len());
    }

    #[test]
    fn writes_are_padded_to_the_page_size_of_the_system() {
        let mut wal = half_full();
        wal.header.half_bytes = 1 << 20;
        for page_bytes in [4 << 10, 16 << 10, 64 << 10] {
            wal.spec.page_bytes = page_bytes;
            assert_eq!(wal.padding_from(100).len() as u64, page_bytes - 100);
        }
    }
}

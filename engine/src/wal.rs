//! A write-ahead log: one sync for what many logs have written.
//!
//! ```text
//!  a log's write ends ─▶ a copy gathers ─▶ one write, one sync ─▶ Safe: its producers are answered
//!  a half is full ─▶ on in the other ─▶ the logs of the full one sync themselves ─▶ a new head frees it
//! ```
//!
//! - The file is filled once and then only written over: its syncs need nothing of the filesystem's journal,
//!   and no room.
//! - It is a shortcut and never in the way. A write that it does not take (it is being made, is full, has
//!   failed) is synced by its own log.
//! - One operation is under way at a time. Under load a group may wait for more (`wal/linger.rs`).
//!
//! | Phase | Until | Then |
//! | --- | --- | --- |
//! | `Making` | the file is filled and durable | `Open`; after an error `Ending` |
//! | `Open` | an error, or [`Wal::close`] | `Ending` |
//! | `Ending` | its logs are synced, and the file is durably removed | `Gone`; after an error `Left` |
//!
//! Not here: a log's side of it (`wal/cover.rs`, `wal/held.rs`), the start after a crash (`wal/replay.rs`), and
//! why no record is lost (FORMAT.md).

mod cover;
pub mod format;
mod held;
mod linger;
pub mod replay;

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use millrace_io::{Completion, FileRef, IoError, Mono, Op, OpenMode, Token};

use crate::Offset;
use crate::wal::format::{
    ENTRY_FRONT_BYTES, GROUP_FRONT_BYTES, Group, Head, LogId, Place, bytes_of,
};
pub use crate::wal::held::HeldBatches;
use crate::wal::linger::Linger;
use crate::wires::Outcome;

/// Where a write-ahead log is made, and how.
#[derive(Clone, Debug)]
pub struct WalSpec {
    /// Of all its ops.
    pub token: Token,
    /// The log dir.
    pub dir: PathBuf,
    /// Makes its name one that no other has.
    pub unique: u64,
    /// A number that no client can know.
    pub salt: u64,
    /// Room for entries, bytes; at most [`WAL_BYTES_MAX`].
    pub bytes: u64,
    /// The system's page size, in bytes. Writes are padded to the end of a page.
    pub page_bytes: u64,
}

/// What a log is told, by [`crate::Log::on_wal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalResponse {
    /// The write that ends at this offset is durable here.
    Safe(Offset),
    /// It is not: the log has to sync it.
    Refused(Offset),
    /// No start will repeat any of its writes; or why that cannot be promised.
    Voided(Result<(), IoError>),
}

/// See the file's head.
#[derive(Debug)]
pub struct Wal {
    spec: WalSpec,
    phase: Phase,
    step: Option<Step>,
    file: Option<FileRef>,
    /// As it is durable.
    head: Head,
    /// The one that is written: the head's oldest or the next.
    generation: u64,
    /// Bytes of its half that are taken.
    used_bytes: u64,
    /// That half had no room for a write.
    has_refused: bool,
    gathered: Group,
    linger: Linger,
    /// What is answered once the gathered group is durable, and once the one under way is.
    waiting: Vec<(LogId, WalResponse)>,
    in_flight: Vec<(LogId, WalResponse)>,
    responses: Vec<(LogId, WalResponse)>,
    /// The logs with writes in this generation, and in the one before it, and where those end.
    current: BTreeMap<LogId, Offset>,
    previous: BTreeMap<LogId, Offset>,
    /// Logs that have to sync before a half, or the file, can go.
    behind: BTreeMap<LogId, Offset>,
}

/// The table is in the file's head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Making,
    Open,
    Ending,
    Gone,
    Left(IoError),
}

/// The operation that is under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Create,
    /// Zeros, up to this byte.
    Fill(u64),
    Head(Head),
    Group,
    /// Of a head, or of a group.
    Sync(Option<Head>),
    SyncName,
    Remove,
    SyncRemoval,
}

/// Whether a file of a log dir is a write-ahead log.
pub fn is_wal_name(name: &str) -> bool {
    name.starts_with(NAME_PREFIX) && name.ends_with(NAME_SUFFIX)
}

impl Wal {
    /// Begins to make one. Completions with its token come to [`Self::on_completion`].
    pub fn create<M>(spec: WalSpec, ops: &mut Vec<Op<M>>) -> Self {
        assert!(spec.bytes <= WAL_BYTES_MAX, "a write-ahead log of {} bytes", spec.bytes);
        let wal = Self {
            phase: Phase::Making,
            step: Some(Step::Create),
            file: None,
            head: Head { salt: spec.salt, half_bytes: spec.bytes / 2, oldest: 0 },
            generation: 0,
            used_bytes: 0,
            has_refused: false,
            gathered: Group::default(),
            linger: Linger::default(),
            waiting: Vec::new(),
            in_flight: Vec::new(),
            responses: Vec::new(),
            current: BTreeMap::new(),
            previous: BTreeMap::new(),
            behind: BTreeMap::new(),
            spec,
        };
        ops.push(Op::Open { token: wal.spec.token, path: wal.path(), mode: OpenMode::Create });
        wal
    }

    /// Its file.
    pub fn path(&self) -> PathBuf {
        self.spec.dir.join(format!("{NAME_PREFIX}{:016x}{NAME_SUFFIX}", self.spec.unique))
    }

    /// Its room for entries, bytes.
    pub const fn bytes(&self) -> u64 {
        self.spec.bytes
    }

    /// About how many logs write to it.
    pub fn log_count(&self) -> usize {
        self.current.len().max(self.previous.len())
    }

    /// Whether it does not take writes yet.
    pub fn is_making(&self) -> bool {
        self.phase == Phase::Making
    }

    /// Whether an operation is under way.
    pub const fn is_busy(&self) -> bool {
        self.step.is_some()
    }

    /// Whether that is the write of a group, whose sync follows.
    pub fn is_writing_group(&self) -> bool {
        self.step == Some(Step::Group)
    }

    /// Whether that is the write of a group which has waited for more.
    pub fn is_writing_lingered(&self) -> bool {
        self.is_writing_group() && self.linger.has_waited()
    }

    /// Whether its file is durably removed.
    pub fn is_gone(&self) -> bool {
        self.phase == Phase::Gone
    }

    /// Takes a copy of a write that ends at `end`; `Safe` or `Refused` follows. False if it is refused at once.
    pub fn append(
        &mut self,
        now: Mono,
        log: LogId,
        (place, end): (Place, Offset),
        chunks: &[impl AsRef<[u8]>],
    ) -> bool {
        let bytes = bytes_of(chunks);
        let is_open = self.phase == Phase::Open;
        let is_other_free = self.generation == self.head.oldest;
        if is_open && is_other_free && self.used_bytes > 0 && !self.has_room_for(bytes) {
            self.switch_halves();
        }
        let is_taken = is_open && self.has_room_for(bytes);
        if is_taken {
            self.gathered.push(log, place, chunks);
            self.linger.on_gathered(now, bytes);
            self.current.insert(log, end);
            self.waiting.push((log, WalResponse::Safe(end)));
        } else {
            self.has_refused = true;
            self.responses.push((log, WalResponse::Refused(end)));
        }
        is_taken
    }

    /// Room is kept for a void of each log that has writes here: those cannot be refused.
    fn has_room_for(&self, bytes: u64) -> bool {
        let entries = self.current.len() + self.previous.len() + 2;
        let kept = (entries * (GROUP_FRONT_BYTES + ENTRY_FRONT_BYTES)) as u64;
        self.used_bytes + self.gathered.bytes() + bytes + kept <= self.head.half_bytes
    }

    fn switch_halves(&mut self) {
        self.generation += 1;
        (self.used_bytes, self.has_refused) = (0, false);
        self.previous = std::mem::take(&mut self.current);
        self.behind.clone_from(&self.previous);
        // What has gathered goes into the new half.
        for (log, response) in &self.waiting {
            if let WalResponse::Safe(end) = response {
                self.current.insert(*log, *end);
            }
        }
    }

    /// Takes back all writes of a log that has synced them, or is deleted; `Voided` follows, and no other
    /// answer that was due.
    pub fn void(&mut self, log: LogId) {
        let is_named = self.current.remove(&log).or(self.previous.remove(&log)).is_some();
        self.behind.remove(&log);
        for responses in [&mut self.waiting, &mut self.in_flight, &mut self.responses] {
            responses.retain(|(other, _)| *other != log);
        }
        let done = (log, WalResponse::Voided(Ok(())));
        match (self.phase, is_named) {
            (_, false) | (Phase::Making | Phase::Gone, true) => self.responses.push(done),
            (Phase::Open, true) => {
                self.gathered.push_void(log);
                self.waiting.push(done);
            }
            (Phase::Ending, true) => self.waiting.push(done),
            (Phase::Left(error), true) => {
                self.responses.push((log, WalResponse::Voided(Err(error))));
            }
        }
    }

    /// Takes nothing more; the file goes once its logs have synced all that is in it.
    pub fn close(&mut self) {
        if !matches!(self.phase, Phase::Making | Phase::Open) {
            return;
        }
        self.phase = Phase::Ending;
        self.behind.extend(&self.current);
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

    /// Asks the logs whose turn it is to sync their own files.
    ///
    /// - `has_synced`: whether a log has done so up to an offset; if not, it is to begin.
    ///
    /// They keep step with the filling of the other half, and are through when a quarter of that is left: each
    /// sync takes the disk from those who wait, and many in a row would stand in every answer of that time.
    /// None is asked while a group is under way: the disk is free when one has ended.
    pub fn urge(&mut self, mut has_synced: impl FnMut(LogId, Offset) -> bool) {
        if self.is_busy() {
            return;
        }
        let mut places =
            self.behind.len().saturating_sub(self.logs_not_due()).min(SYNCING_LOGS_MAX);
        let mut synced = Vec::new();
        for (log, end) in &self.behind {
            if places == 0 {
                break;
            } else if has_synced(*log, *end) {
                synced.push(*log);
            } else {
                places -= 1;
            }
        }
        for log in synced {
            self.behind.remove(&log);
        }
    }

    /// How many logs of the full half need not have synced yet. With many logs and little room the other one
    /// refuses writes early, and fills no further.
    fn logs_not_due(&self) -> usize {
        let way = self.head.half_bytes / 4 * 3;
        let is_filling = self.phase == Phase::Open && !self.has_refused;
        let left = if is_filling { way.saturating_sub(self.used_bytes) } else { 0 };
        let logs = self.previous.len() as u64 * left / way.max(1);
        usize::try_from(logs).expect("no more than there are")
    }

    /// When [`Self::end_turn`] is due, though nothing has happened.
    pub fn next_deadline(&self) -> Option<Mono> {
        self.linger.deadline().filter(|_| self.phase == Phase::Open && !self.is_busy())
    }

    /// Begins what is next, if nothing is under way.
    pub fn end_turn<M>(&mut self, now: Mono, ops: &mut Vec<Op<M>>) {
        if self.is_busy() {
            return;
        }
        match self.phase {
            Phase::Open if self.generation > self.head.oldest && self.behind.is_empty() => {
                self.write_head(Head { oldest: self.generation, ..self.head }, ops);
            }
            Phase::Open if !self.gathered.is_empty() && !self.linger.waits(now) => {
                self.linger.on_sent(now);
                let position = self.head.start_of(self.generation) + self.used_bytes;
                self.used_bytes += self.gathered.bytes();
                assert!(self.used_bytes <= self.head.half_bytes, "{} in a half", self.used_bytes);
                let group = self.gathered.take().seal(self.head, self.generation);
                self.in_flight.append(&mut self.waiting);
                let padding = self.padding_from(position + group.len() as u64);
                let (token, file) = self.begin(Step::Group);
                ops.push(Op::Write { token, file, position, chunks: vec![group, padding] });
            }
            Phase::Ending if self.behind.is_empty() => {
                self.file = None;
                self.step = Some(Step::Remove);
                ops.push(Op::Remove { token: self.spec.token, path: self.path() });
            }
            Phase::Making | Phase::Open | Phase::Ending | Phase::Gone | Phase::Left(_) => {}
        }
    }

    /// Zeros up to the end of the page, within the half. To write a part of a page that has left the cache, the
    /// kernel would read it first, and the shard stand still for that.
    fn padding_from(&self, end: u64) -> Bytes {
        let bytes = end.next_multiple_of(self.spec.page_bytes) - end;
        let bytes = bytes.min(self.head.half_bytes - self.used_bytes).min(ZEROS.len() as u64);
        Bytes::from_static(&ZEROS[..usize::try_from(bytes).expect("less than a page")])
    }

    /// What logs are to be told, in order.
    pub fn take_responses(&mut self, responses: &mut Vec<(LogId, WalResponse)>) {
        responses.append(&mut self.responses);
    }

    /// Takes the completion of its operation. After an `Err`, which is for the operator, it takes nothing more.
    pub fn on_completion<M>(
        &mut self,
        now: Mono,
        completion: Completion<M>,
        ops: &mut Vec<Op<M>>,
    ) -> Result<(), IoError> {
        let step = self.step.take().expect("a completion has its operation");
        let (_, outcome) = Outcome::of(completion).expect("it is of a file");
        let result = if step == Step::Create {
            outcome.opened().map(|(file, _)| self.file = Some(file))
        } else {
            outcome.done()
        };
        match (step, result) {
            (Step::Remove, Ok(())) => self.sync_dir(Step::SyncRemoval, ops),
            (Step::Remove | Step::SyncRemoval, _) => {
                self.phase = result.map_or_else(Phase::Left, |()| Phase::Gone);
                let voided =
                    self.waiting.drain(..).map(|(log, _)| (log, WalResponse::Voided(result)));
                self.responses.extend(voided);
            }
            (_, Err(_)) => self.close(),
            (_, Ok(())) if self.phase == Phase::Ending => {}
            (Step::Create, Ok(())) => self.fill(0, ops),
            (Step::Fill(end), Ok(())) => self.fill(end, ops),
            (Step::Head(head), Ok(())) => self.sync(Some(head), ops),
            (Step::Group, Ok(())) => self.sync(None, ops),
            (Step::Sync(Some(_)), Ok(())) if self.is_making() => self.sync_dir(Step::SyncName, ops),
            (Step::Sync(Some(head)), Ok(())) => {
                self.head = head;
                self.previous.clear();
            }
            (Step::Sync(None), Ok(())) => {
                self.linger.on_synced(now);
                self.responses.append(&mut self.in_flight);
            }
            (Step::SyncName, Ok(())) => self.phase = Phase::Open,
        }
        result
    }

    /// Reserved blocks would not do: the first write to each changes what the filesystem has to sync.
    fn fill<M>(&mut self, position: u64, ops: &mut Vec<Op<M>>) {
        let left = usize::try_from(self.head.file_bytes() - position).unwrap_or(usize::MAX);
        if left == 0 {
            return self.write_head(self.head, ops);
        }
        let zeros = Bytes::from_static(&ZEROS[..left.min(FILL_BYTES)]);
        self.write(Step::Fill(position + zeros.len() as u64), position, zeros, ops);
    }

    fn write_head<M>(&mut self, head: Head, ops: &mut Vec<Op<M>>) {
        self.write(Step::Head(head), head.position(), Bytes::from(head.encode()), ops);
    }

    fn write<M>(&mut self, step: Step, position: u64, bytes: Bytes, ops: &mut Vec<Op<M>>) {
        let (token, file) = self.begin(step);
        ops.push(Op::Write { token, file, position, chunks: vec![bytes] });
    }

    fn sync<M>(&mut self, head: Option<Head>, ops: &mut Vec<Op<M>>) {
        let (token, file) = self.begin(Step::Sync(head));
        ops.push(Op::Sync { token, file });
    }

    fn begin(&mut self, step: Step) -> (Token, FileRef) {
        self.step = Some(step);
        (self.spec.token, self.file.clone().expect("the file is open until it is removed"))
    }

    fn sync_dir<M>(&mut self, step: Step, ops: &mut Vec<Op<M>>) {
        self.step = Some(step);
        ops.push(Op::SyncDir { token: self.spec.token, path: self.spec.dir.clone() });
    }
}

/// The largest write-ahead log, bytes: a start holds one in memory.
pub const WAL_BYTES_MAX: u64 = 1 << 30;
/// Logs that sync at the same time to free a half, where there is a hurry.
const SYNCING_LOGS_MAX: usize = 32;
const NAME_PREFIX: &str = "millrace-";
const NAME_SUFFIX: &str = ".wal";
/// One write of the filling. The page cache keeps a file in pieces as large as its first writes were, and
/// looks at all of a piece to sync a part of it.
const FILL_BYTES: usize = 32 << 10;
/// Enough for one write of the filling, and to pad a page of 64 KiB.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

#[cfg(test)]
mod tests {
    use millrace_io::{Mono, Op, Token};
    use millrace_wire::Uuid;

    use super::{LogId, Offset, Phase, Place, Wal, WalResponse, WalSpec};

    fn log(index: i32) -> LogId {
        LogId { topic: Uuid(7), index }
    }

    /// With halves of 4,000 bytes, of which one is full with writes of 300 logs.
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
        (wal.phase, wal.step) = (Phase::Open, None);
        wal.current = (0..300).map(|index| (log(index), Offset(1))).collect();
        wal.switch_halves();
        wal
    }

    #[test]
    fn a_half_that_refuses_early_has_the_other_freed() {
        let mut wal = half_full();
        let place = Place { segment: Offset(0), position: 0 };
        wal.append(Mono(0), log(0), (place, Offset(2)), &["batch"]);
        assert_eq!(wal.responses, [(log(0), WalResponse::Refused(Offset(2)))]);
        wal.urge(|_, _| true);
        assert!(wal.behind.is_empty(), "{} are left", wal.behind.len());
    }

    #[test]
    fn logs_sync_in_step_with_the_other_half_and_all_before_it_is_full() {
        let mut wal = half_full();
        let requested_at = |wal: &mut Wal, used_bytes| {
            let mut requested = 0;
            wal.used_bytes = used_bytes;
            wal.urge(|_, _| {
                requested += 1;
                false
            });
            requested
        };
        assert_eq!([0, 1, 100, 2_000].map(|used| requested_at(&mut wal, used)), [0, 1, 10, 32]);
        wal.used_bytes = 3_000;
        wal.urge(|_, _| true);
        assert!(wal.behind.is_empty(), "{} are left", wal.behind.len());
    }

    #[test]
    fn writes_are_padded_to_the_page_size_of_the_system() {
        let mut wal = half_full();
        wal.head.half_bytes = 1 << 20;
        for page_bytes in [4 << 10, 16 << 10, 64 << 10] {
            wal.spec.page_bytes = page_bytes;
            assert_eq!(wal.padding_from(100).len() as u64, page_bytes - 100);
        }
    }
}

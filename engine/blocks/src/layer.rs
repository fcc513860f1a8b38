//! Passes a shard's operations and completions, and takes over those of compressed segments.
//!
//! A *change* replaces or deletes the file of a segment. It waits for the opens and listings that
//! could observe it, and later operations on that segment or its directory wait for the change.

mod dispatch;
mod intent;
mod outcomes;

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use millrace_engine::segment::log_name;
use millrace_engine::{DiskBudget, Offset, Shortfall};
use millrace_io::task::Tasks;
use millrace_io::{Chunk, CloseReason, Completion, IoError, Mono, Now, Op, ShardId, Token};

use crate::compress::Compressed;
use crate::file::CompressedFile;
use crate::readers::{Output, Readers};
use crate::{BlockCache, Catalog, changes};
use outcomes::Outcome;

/// Something that has happened to a segment of the partition in `dir`.
#[derive(Debug)]
pub enum Event {
    /// [`SegmentFiles::replace`] has ended.
    Replaced(Result<(), IoError>),
    /// A segment is a `.log` file again, because it is being truncated, repaired or appended to.
    Restored {
        /// The partition's directory.
        dir: PathBuf,
        /// The segment's base offset.
        base: Offset,
    },
    /// An operation has failed, because the disk has no room for the `.log` file of its segment.
    NoRoom {
        /// The partition's directory.
        dir: PathBuf,
        /// What the file needs.
        shortfall: Shortfall,
    },
    /// A segment had two different files, and the unused one now has this path.
    SetAside(PathBuf),
    /// The disk has failed in the middle of a change, so the log must stop.
    Undecided {
        /// The partition's directory.
        dir: PathBuf,
        /// The disk's error.
        error: IoError,
    },
}

/// An open or a listing in flight.
#[derive(Debug)]
struct Lookup {
    path: PathBuf,
    /// Whether it is a listing with the lengths of segments.
    has_lengths: bool,
}

/// The segment files of one shard. `M` is the type of inter-shard messages.
#[derive(Debug)]
pub struct SegmentFiles<M> {
    /// The owner of this layer's tokens.
    owner: u32,
    /// The owner that copies files as they are stored.
    copying_owner: u32,
    /// The owners from this one on are the logs of partitions.
    first_log_owner: u32,

    cache: Arc<BlockCache>,
    /// The budget of each log directory, and the shard whose writes it counts.
    budgets: BTreeMap<PathBuf, (Arc<DiskBudget>, ShardId)>,
    catalog: Catalog,
    open_files: Vec<Weak<CompressedFile>>,
    readers: Readers,
    decoded_bytes: u64,
    tasks: Tasks<Outcome<M>>,

    lookups: BTreeMap<Token, Lookup>,
    /// The `.log` paths of the segments that are changing.
    changing: Vec<PathBuf>,
    /// The operations that wait for a lookup or a change. Their owners bound their number.
    held: Vec<Op<M>>,

    output: Output<M>,
    events: VecDeque<Event>,
    deadline: Option<Mono>,
}

impl<M: Send + 'static> SegmentFiles<M> {
    /// Creates the layer of a shard, from the token owners that it must distinguish.
    pub fn new(
        owner: u32,
        copying_owner: u32,
        first_log_owner: u32,
        cache: Arc<BlockCache>,
    ) -> Self {
        Self {
            owner,
            copying_owner,
            first_log_owner,
            cache,
            budgets: BTreeMap::new(),
            catalog: Catalog::default(),
            open_files: Vec::new(),
            readers: Readers::default(),
            decoded_bytes: 0,
            tasks: Tasks::new(owner),
            lookups: BTreeMap::new(),
            changing: Vec::new(),
            held: Vec::new(),
            output: Output { ops: Vec::new(), completions: VecDeque::new() },
            events: VecDeque::new(),
            deadline: None,
        }
    }

    /// Makes the segments of a log directory reserve their space before they are restored.
    pub fn set_disk_budget(&mut self, log_dir: PathBuf, budget: Arc<DiskBudget>, shard: ShardId) {
        self.budgets.insert(log_dir, (budget, shard));
    }

    /// Returns how much this shard has decoded for readers so far.
    pub const fn decoded_bytes(&self) -> u64 {
        self.decoded_bytes
    }

    /// Returns the node's cache of decoded blocks.
    pub const fn cache(&self) -> &Arc<BlockCache> {
        &self.cache
    }

    /// Returns the compressed segments. A partition's are known once its log has listed them.
    pub const fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Records that a partition continues in a copy of its directory.
    pub fn relocate(&mut self, from: &Path, to: &Path) {
        self.catalog.rename_directory(from, to);
    }

    /// Returns whether the segment at `path`, or one in the directory at `path`, is changing.
    pub fn is_changing(&self, path: &Path) -> bool {
        self.changing.iter().any(|segment| segment.starts_with(path))
    }

    /// Starts a change of a segment, unless it must wait.
    fn try_begin_change(&mut self, segment: &Path) -> bool {
        let is_observed = self.lookups.values().any(|lookup| segment.starts_with(&lookup.path));
        let is_free = !is_observed && !self.is_changing(segment);
        if is_free {
            self.changing.push(segment.to_owned());
        }
        is_free
    }

    /// Puts a compressed file in the place of its segment, which the log must still have unchanged.
    /// [`Event::Replaced`] follows, unless this returns false and must be tried again.
    pub fn replace(&mut self, dir: &Path, compressed: Compressed) -> bool {
        let segment = dir.join(log_name(compressed.name.base));
        if !self.try_begin_change(&segment) {
            return false;
        }

        self.deadline = Some(Mono(0));
        self.tasks.spawn(async move |io| {
            let result = changes::replace(&io, &segment, compressed.name).await;
            Outcome::Replaced(segment, compressed, result)
        });
        true
    }

    /// Returns when [`Self::next_completion`] must be called.
    #[inline]
    pub const fn next_deadline(&self) -> Option<Mono> {
        self.deadline
    }

    /// Returns whether a completion of the driver must go to [`Self::on_completion`].
    #[inline]
    pub fn intercepts(&self, completion: &Completion<M>) -> bool {
        match completion {
            Completion::Opened { token, .. } | Completion::Listed { token, .. } => {
                token.owner == self.owner || self.lookups.contains_key(token)
            }
            Completion::Read { token, .. }
            | Completion::Wrote { token, .. }
            | Completion::Done { token, .. }
            | Completion::Computed { token, .. } => token.owner == self.owner,
            Completion::Sent { socket }
            | Completion::Closed { socket, reason: CloseReason::Error(_) } => {
                self.readers.is_sending(*socket)
            }
            Completion::Closed { reason: CloseReason::Eof, .. }
            | Completion::Stored { .. }
            | Completion::Connected { .. }
            | Completion::Accepted { .. }
            | Completion::Received { .. }
            | Completion::Filled { .. }
            | Completion::MessageBatch { .. }
            | Completion::Stop => false,
        }
    }

    /// Handles a completion that this layer intercepts.
    pub fn on_completion(&mut self, completion: Completion<M>) {
        self.deadline = Some(Mono(0));

        match completion {
            Completion::Sent { socket } => {
                self.readers.continue_send(socket, None, &mut self.output);
            }
            Completion::Closed { socket, .. } => {
                self.readers.cancel_send(socket);
                self.output.completions.push_back(completion);
            }
            Completion::Listed { token, result } => self.on_listed(token, result),
            Completion::Opened { token, .. } if token.owner != self.owner => {
                self.end_lookup(token, completion);
            }
            Completion::Opened { .. }
            | Completion::Read { .. }
            | Completion::Wrote { .. }
            | Completion::Done { .. }
            | Completion::Computed { .. } => self.tasks.on_completion(completion),
            Completion::Stored { .. }
            | Completion::Connected { .. }
            | Completion::Accepted { .. }
            | Completion::Received { .. }
            | Completion::Filled { .. }
            | Completion::MessageBatch { .. }
            | Completion::Stop => self.output.completions.push_back(completion),
        }
    }

    /// Takes the next completion for the shard.
    pub fn next_completion(&mut self, now: Now) -> Option<Completion<M>> {
        self.run_tasks(now);
        self.output.completions.pop_front()
    }

    /// Takes the next event, once there is no more completion.
    pub fn next_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Prepares the operations of a turn, which start at `first`, for the driver.
    #[inline]
    pub fn translate(&mut self, now: Now, ops: &mut Vec<Op<M>>, first: usize) {
        if self.deadline.is_some() || ops[first..].iter().any(may_concern_segments) {
            self.translate_all(now, ops, first);
        }
    }

    #[cold]
    fn translate_all(&mut self, now: Now, ops: &mut Vec<Op<M>>, first: usize) {
        for op in ops.drain(first..) {
            self.dispatch(op);
        }
        self.run_tasks(now);
        ops.extend(std::mem::take(&mut self.output.ops));

        let has_output = !self.output.completions.is_empty() || !self.events.is_empty();
        self.deadline = if has_output { Some(now.mono) } else { self.tasks.next_deadline() };
    }

    fn run_tasks(&mut self, now: Now) {
        loop {
            while let Some(load) = self.readers.next_load() {
                self.tasks.spawn(async move |io| {
                    let result = load.file.stored.load(&io, load.entry, load.priority).await;
                    Outcome::Loaded(load, result)
                });
            }

            let Some(outcome) = self.tasks.run(now, &mut self.output.ops) else { return };
            self.on_outcome(outcome);
        }
    }
}

/// Returns whether an operation opens and reads no file, and concerns no compressed segment, like
/// those of ordinary appends and fetches.
#[inline(always)]
#[expect(clippy::inline_always, reason = "every operation passes it")]
pub fn is_routine<M>(op: &Op<M>) -> bool {
    match op {
        Op::Send { chunks, .. } => !chunks.iter().any(is_compressed_range),
        Op::Write { file, .. } | Op::Sync { file, .. } | Op::Prefetch { file, .. } => {
            !CompressedFile::is_compressed(file)
        }
        Op::Receive { .. }
        | Op::ReceiveStop { .. }
        | Op::ReceiveInto { .. }
        | Op::LimitSocket { .. }
        | Op::MessageBatch { .. } => true,
        Op::Open { .. }
        | Op::Read { .. }
        | Op::ReadBulk { .. }
        | Op::WriteBulk { .. }
        | Op::ComputeBulk { .. }
        | Op::ReadBackground { .. }
        | Op::WriteBackground { .. }
        | Op::Writeback { .. }
        | Op::DropCache { .. }
        | Op::Allocate { .. }
        | Op::Truncate { .. }
        | Op::ReadWhole { .. }
        | Op::WriteWhole { .. }
        | Op::Rename { .. }
        | Op::Remove { .. }
        | Op::Touch { .. }
        | Op::MakeDir { .. }
        | Op::SyncDir { .. }
        | Op::List { .. }
        | Op::Compute { .. }
        | Op::ComputeOffloaded { .. }
        | Op::Store { .. }
        | Op::Connect { .. }
        | Op::Close { .. }
        | Op::HandOver { .. } => false,
    }
}

fn may_concern_segments<M>(op: &Op<M>) -> bool {
    if let Op::Read { file, .. } = op {
        CompressedFile::is_compressed(file)
    } else {
        !is_routine(op)
    }
}

#[inline]
const fn is_compressed_range(chunk: &Chunk) -> bool {
    matches!(chunk, Chunk::File { file, .. } if CompressedFile::is_compressed(file))
}

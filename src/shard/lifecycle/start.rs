//! Startup on shard 0: from the contents of the log directories to an image and open partitions.
//!
//! Startup runs in stages. Each stage emits file operations and ends when all have completed. If it
//! is unsafe to continue, the process exits with a message that gives a remedy. No log directory is
//! modified until all checks have passed, so the operator finds it unchanged.
//!
//! An unreadable log directory is skipped, and its partitions are offline. `dirs.rs` validates the
//! directories, `locations.rs` locates the partitions, and `placing.rs` acts on the result.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::checkpoint_file::{
    CLEANER_FILE, HIGH_WATERMARK_FILE, LOG_START_FILE, RECOVERY_POINT_FILE,
};
use millrace_engine::partition_metadata::{
    CLEAN_SHUTDOWN_FILE, META_PROPERTIES_FILE, read_clean_shutdown, read_meta_properties,
};
use millrace_engine::{LeaderEpoch, Log, ShardCheckpoint};
use millrace_io::{Completion, Details, DirEntry, IoError, IoErrorKind, Op, Token};
use millrace_quorum::election::{FILE_NAME, StoredElection};
use millrace_replication::{Image, ImageDraft};
use millrace_wire::Uuid;
use tracing::{info, warn};

use crate::logging::target;
use crate::setup::METADATA_DIRECTORY;
use crate::shard::context::{Known, MessageBatch, PartitionId, checkpointed_shard, note_offsets};
use crate::shard::lifecycle::dirs::{self, Found};
use crate::shard::lifecycle::membership::{self, StartMode, StoredState};
use crate::shard::lifecycle::postponed::Job;
use crate::shard::lifecycle::replay::Replays;
use crate::shard::lifecycle::strays::{self, Suspect};
use crate::shard::lifecycle::{LifecycleMessage, Supervisor, token};
use crate::shard::metadata::{BOOTSTRAP_FILE, has_quorum, snapshot as metadata_snapshot};

/// The size limit of a text file. It allows for the offsets of several hundred thousand partitions.
const TEXT_BYTES_MAX: u32 = 64 << 20;
/// The size limit of a shard checkpoint or a metadata snapshot.
const ARCHIVE_BYTES_MAX: u32 = 1 << 30;

/// The stages of startup, in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// Missing directories are created.
    #[default]
    Make,
    /// The directories are listed, and their small files are read.
    Look,
    /// The directories are searched for a metadata log.
    FindMetadata,
    /// If there is no metadata log, they are searched for partitions.
    FindPartitions,
    /// The checkpoints are read.
    Read,
    /// The metadata log is opened and replayed.
    Metadata,
    SyncReplaced,
    /// Interrupted moves between log directories are completed or prepared to start again.
    Moves,
    /// Partition directories are checked against the metadata to find strays.
    Strays,
    /// Partitions are located, and new log directories are formatted.
    Place,
    Rename,
    SyncDirs,
    /// The clean shutdown markers are removed.
    Unmark,
    /// The write-ahead logs are scanned.
    Replay,
    Done,
}

/// The purpose of a startup operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum What {
    Properties,
    Directory,
    Entries,
    Marker,
    RecoveryPoints,
    LogStarts,
    HighWatermarks,
    Cleaned,
    Checkpoint,
    MetadataEntries,
    Snapshot,
    Bootstrap,
    Election,
    PartitionMetadata,
    PartitionEntries,
    Removed,
}

/// The state of startup on shard 0.
#[derive(Debug, Default)]
pub(super) struct Start {
    stage: Stage,
    /// The purpose and directory index of each operation in flight.
    pending: BTreeMap<u32, (What, usize)>,
    seq: u32,
    /// The node's directories, in the order of [`crate::setup::Setup::dirs`].
    pub(super) found: Vec<Found>,
    pub(super) known: Known,
    /// The subdirectories of the log directories.
    pub(super) directories: Vec<(usize, String)>,
    /// The directories that are being inspected, by token sequence number.
    pub(super) suspects: BTreeMap<u32, Suspect>,
    /// The operations that may be postponed on a full disk, by token sequence number.
    pub(super) deferrable: BTreeMap<u32, Job>,
    /// The log directories in which each partition was found.
    pub(super) places: BTreeMap<PartitionId, Vec<usize>>,
    /// The stray partition directories, each with the index of its log directory.
    pub(super) strays: Vec<(usize, String)>,
    pub(super) renamed_in: BTreeSet<usize>,
    /// The partitions that were moved to a log directory that is missing.
    pub(super) moved_away: BTreeSet<PartitionId>,
    /// The end offset and file name of the newest metadata snapshot in each directory.
    snapshots: BTreeMap<usize, (i64, String)>,
    pub(super) log: Option<Log>,
    pub(super) draft: Option<ImageDraft>,
    /// The image after the metadata log has been replayed.
    pub(super) image: Option<Arc<Image>>,
    /// The offset of the next metadata batch to replay.
    pub(super) replay_at: i64,
    /// The contents of `quorum-state`.
    election: Option<StoredElection>,
    /// The id that the metadata directory will get, if it was needed before being written.
    pub(super) planned_id: Option<Uuid>,
    /// Whether the nodes in `--join` were reached and form a quorum of their own.
    has_joined: bool,
    pub(super) replays: Replays,
}

impl Start {
    fn note_metadata_entries(&mut self, dir: usize, entries: Vec<DirEntry>) {
        let mut files = entries.iter().filter(|file| {
            file.length > 0 && matches!(file.name.rsplit_once('.'), Some((_, "log" | "checkpoint")))
        });
        self.found[dir].has_metadata_log = files.clone().next().is_some();
        self.found[dir].has_metadata_records =
            files.any(|file| metadata_snapshot::parse_name(&file.name) != Some(0));

        let parse = |it: DirEntry| metadata_snapshot::parse_name(&it.name).map(|at| (at, it.name));
        if let Some(newest) = entries.into_iter().filter_map(parse).max() {
            self.snapshots.insert(dir, newest);
        }
    }

    /// Whether startup currently owns the metadata log.
    pub(super) const fn is_reading_metadata(&self) -> bool {
        self.log.is_some()
    }

    /// Returns the indexes of the usable directories.
    fn usable(&self) -> Vec<usize> {
        (0..self.found.len()).filter(|dir| self.found[*dir].failure.is_none()).collect()
    }
}

impl Supervisor<'_> {
    pub(super) fn begin_start(&mut self) {
        let log_dirs = self.cx.setup.log_dirs.len();
        let start = &mut self.lifecycle.start;
        let found =
            |failure: &Option<String>| Found { failure: failure.clone(), ..Found::default() };
        start.found = self.cx.setup.dirs().map(|dir| found(&dir.failure)).collect();
        start.known.names = vec![BTreeSet::new(); log_dirs];
        start.known.clean = vec![None; log_dirs];
        for dir in start.usable() {
            let path = self.cx.setup.dir(dir).path.clone();
            let make = |token| Op::MakeDir { token, path, is_new: false };
            self.start_op(What::Directory, dir, make);
        }
        if self.lifecycle.start.pending.is_empty() {
            self.next_stage();
        }
    }

    pub(super) fn start_op(
        &mut self,
        what: What,
        dir: usize,
        op: impl FnOnce(Token) -> Op<MessageBatch>,
    ) -> u32 {
        let start = &mut self.lifecycle.start;
        start.seq += 1;
        start.pending.insert(start.seq, (what, dir));
        let seq = start.seq;
        self.cx.ops.push(op(token(seq)));
        seq
    }

    pub(super) fn start_read(&mut self, what: What, dir: usize, path: PathBuf) -> u32 {
        let is_archive = matches!(what, What::Checkpoint | What::Snapshot);
        let length_max = if is_archive { ARCHIVE_BYTES_MAX } else { TEXT_BYTES_MAX };
        self.start_op(what, dir, |token| Op::ReadWhole { token, path, length_max })
    }

    pub(super) fn on_start_completion(&mut self, completion: Completion<MessageBatch>) {
        let (token, outcome) = match completion {
            Completion::Read { token, result } => (token, result.map(Outcome::Read)),
            Completion::Done { token, result } => (token, result.map(|()| Outcome::Done)),
            Completion::Listed { token, result } => (token, result.map(Outcome::Listed)),
            Completion::Opened { .. }
            | Completion::Wrote { .. }
            | Completion::Computed { .. }
            | Completion::Stored { .. }
            | Completion::Connected { .. }
            | Completion::Accepted { .. }
            | Completion::Received { .. }
            | Completion::Filled { .. }
            | Completion::Sent { .. }
            | Completion::Closed { .. }
            | Completion::MessageBatch { .. }
            | Completion::Stop => return,
        };
        let Some((what, dir)) = self.lifecycle.start.pending.remove(&token.seq) else { return };
        let job = self.lifecycle.start.deferrable.remove(&token.seq);
        if let Some(job) = job
            && let Err(error) = &outcome
            && error.kind == IoErrorKind::NoSpace
        {
            self.postponed(job);
        } else if let Some(suspect) = self.lifecycle.start.suspects.remove(&token.seq) {
            self.on_suspect(suspect, outcome);
        } else if let Err(reason) = match outcome {
            Ok(outcome) => self.on_start_outcome(what, dir, outcome),
            Err(error) => self.on_start_error(what, dir, error),
        } {
            return self.cx.fail(reason);
        }
        if self.lifecycle.start.pending.is_empty() && self.cx.failure.is_none() {
            self.next_stage();
        }
    }

    fn on_start_outcome(&mut self, what: What, dir: usize, outcome: Outcome) -> Result<(), String> {
        let path = self.cx.setup.dir(dir).path.display().to_string();
        let start = &mut self.lifecycle.start;
        let known = &mut start.known;
        match (what, outcome) {
            (What::Properties, Outcome::Read(bytes)) => {
                let properties = read_meta_properties(&bytes)
                    .map_err(|error| format!("{path}/{META_PROPERTIES_FILE}: {error}"))?;
                start.found[dir].properties = Some(properties);
            }
            (What::Entries, Outcome::Listed(names)) => {
                if let Some(known) = known.names.get_mut(dir) {
                    let directories = names.iter().filter(|it| it.is_dir);
                    start.directories.extend(directories.map(|it| (dir, it.name.clone())));
                    *known = names.iter().map(|it| it.name.clone()).collect();
                }
                start.found[dir].names = names.into_iter().map(|it| it.name).collect();
            }
            (What::Marker, Outcome::Read(bytes)) => {
                known.clean[dir] = Some(read_clean_shutdown(&bytes).unwrap_or(-1));
            }
            (What::RecoveryPoints, Outcome::Read(bytes)) => {
                note_offsets(&mut known.recovery_points, dir, &bytes);
            }
            (What::LogStarts, Outcome::Read(bytes)) => {
                note_offsets(&mut known.log_starts, dir, &bytes);
            }
            (What::HighWatermarks, Outcome::Read(bytes)) => {
                note_offsets(&mut known.high_watermarks, dir, &bytes);
            }
            (What::Cleaned, Outcome::Read(bytes)) => {
                note_offsets(&mut known.cleaned, dir, &bytes);
            }
            (What::Checkpoint, Outcome::Read(bytes)) => {
                // A corrupt checkpoint is ignored, and its partitions are recovered by scanning.
                if let Ok(checkpoint) = ShardCheckpoint::decode(&bytes) {
                    let paths =
                        self.cx.setup.log_dirs.iter().map(|dir| dir.path.display().to_string());
                    let boot = (self.cx.setup.boot_id, &paths.collect::<Vec<_>>()[..]);
                    known.add_checkpoint((dir, self.cx.setup.dir(dir).cache_id), boot, checkpoint);
                }
            }
            (What::MetadataEntries, Outcome::Listed(names)) => {
                start.note_metadata_entries(dir, names);
            }
            (What::Snapshot, Outcome::Read(bytes)) => {
                let (end, name) = start.snapshots.get(&dir).cloned().unwrap_or_default();
                let image = metadata_snapshot::read(end, &bytes)
                    .map_err(|error| format!("{path}/{METADATA_DIRECTORY}/{name}: {error}"))?;
                start.draft = Some(ImageDraft::new(&image));
                start.replay_at = end;
            }
            (What::Bootstrap, Outcome::Read(bytes)) => {
                let read = metadata_snapshot::read_bootstrap(&bytes)
                    .map_err(|why| format!("{path}: cannot read the bootstrap metadata: {why}"))?;
                self.metadata.set_formatted(read);
            }
            (What::Election, Outcome::Read(bytes)) => {
                // A corrupt file is reported later, by the code that needs it.
                start.election = StoredElection::from_json(&String::from_utf8_lossy(&bytes));
                if let Some(election) = &start.election {
                    membership::check_static_voters(&self.cx.setup, election)
                        .map_err(|error| error.to_string())?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Handles a failed operation. During the initial scan, the directory is only marked offline.
    fn on_start_error(&mut self, what: What, dir: usize, error: IoError) -> Result<(), String> {
        let text = match error.errno {
            0 => error.to_string(),
            errno => failure_text(&std::io::Error::from_raw_os_error(errno)),
        };
        // These files are optional. A directory that is missing after its creation is an error.
        if error.kind == IoErrorKind::NotFound && !matches!(what, What::Entries | What::Directory) {
            return Ok(());
        }
        let advice = advice_for(error).unwrap_or_default();
        if advice.is_empty() && self.lifecycle.start.stage <= Stage::Look {
            self.lifecycle.start.found[dir].failure.get_or_insert(text);
            return Ok(());
        }
        let path = self.cx.setup.dir(dir).path.display();
        Err(format!("{path}: {what:?} failed: {text}{advice}"))
    }

    pub(super) fn next_stage(&mut self) {
        let start = &mut self.lifecycle.start;
        start.stage = match start.stage {
            Stage::Make => Stage::Look,
            Stage::Look => Stage::FindMetadata,
            Stage::FindMetadata => Stage::FindPartitions,
            Stage::FindPartitions => Stage::Read,
            Stage::Read => Stage::Metadata,
            Stage::Metadata => Stage::SyncReplaced,
            Stage::SyncReplaced => Stage::Moves,
            Stage::Moves => Stage::Strays,
            Stage::Strays => Stage::Place,
            Stage::Place => Stage::Rename,
            Stage::Rename => Stage::SyncDirs,
            Stage::SyncDirs => Stage::Unmark,
            Stage::Unmark => Stage::Replay,
            Stage::Replay | Stage::Done => Stage::Done,
        };
        let stage = start.stage;
        let is_empty = start.found.iter().all(|dir| !dir.has_metadata_log);
        if stage == Stage::Metadata || stage == Stage::Read && is_empty {
            self.enter_quorum_before_replay();
        }

        match stage {
            Stage::Make => {}
            Stage::Look => self.look(),
            Stage::FindMetadata => self.find_metadata(),
            Stage::FindPartitions => self.find_partitions(),
            Stage::Read => self.read_checkpoints(),
            Stage::Metadata
                if self.votes() && self.directory_id(self.cx.metadata_dir).is_none() =>
            {
                // This stage runs again after `meta.properties` is written.
                self.lifecycle.start.stage = Stage::Read;
                self.mark_metadata_dir();
            }
            // The next three cases end when the last metadata record has been replayed.
            Stage::Metadata if !self.votes() && !self.has_own_log() => return self.learn(),
            Stage::Metadata if self.votes() || self.has_snapshot_of_quorum() => {
                let draft = self.lifecycle.start.draft.take();
                let known = draft.map_or_else(Image::empty, |draft| draft.image().clone());
                let directory = self.plan_directory_id();
                return self.metadata().start_in_quorum(directory, &known, None);
            }
            Stage::Metadata => {
                let start = &self.lifecycle.start;
                let is_empty = !start.found[self.cx.metadata_dir].has_metadata_log;
                if !(is_empty && self.wait_before_founding()) {
                    self.open_metadata();
                }
                return;
            }
            Stage::SyncReplaced => self.sync_replaced(),
            Stage::Moves => self.resolve_moves(),
            Stage::Strays => self.look_for_strays(),
            Stage::Place => self.place_partitions(),
            Stage::Rename => self.put_strays_aside(),
            Stage::SyncDirs => self.sync_stray_dirs(),
            Stage::Unmark => self.remove_markers(),
            Stage::Replay => return self.begin_replays(),
            Stage::Done => return self.end_start(),
        }
        if self.lifecycle.start.pending.is_empty() && self.cx.failure.is_none() {
            self.next_stage();
        }
    }

    /// Combines the metadata that has been read with what else the directories show.
    pub(super) fn stored_state<'a>(&'a self, image: &'a Image) -> StoredState<'a> {
        let start = &self.lifecycle.start;
        StoredState {
            image,
            election: start.election.as_ref(),
            has_records: start.found.iter().any(|dir| dir.has_metadata_records),
            is_formatted: self.metadata.has_bootstrap_records()
                || start.found.iter().any(|dir| dir.names.contains(BOOTSTRAP_FILE)),
        }
    }

    /// Enters the quorum if the snapshot or the lack of a log requires it. Every other outcome needs
    /// the whole log.
    fn enter_quorum_before_replay(&self) {
        let empty = Image::empty();
        let image = self.lifecycle.start.draft.as_ref().map_or(&empty, ImageDraft::image);
        if self.cx.setup.membership().is_none()
            && self.stored_state(image).start_mode(&self.cx.setup)
                == Ok(StartMode::ControllerQuorum)
        {
            self.enter_controller_quorum();
        }
    }

    pub(super) fn enter_controller_quorum(&self) {
        info!(target: target::QUORUM, "this node is not a cluster of its own, so it starts in a quorum");
        self.cx.setup.controller_quorum.enter();
    }

    /// Whether this node reads a local metadata log, instead of only fetching it from controllers.
    /// A node that uses `--join` has a local log after its first startup.
    fn has_own_log(&self) -> bool {
        let start = &self.lifecycle.start;
        let has_log = start.found[self.cx.metadata_dir].has_metadata_log;
        let membership = self.cx.setup.membership();
        membership.is_none_or(|it| it.controller_role.is_some() || it.is_joining && has_log)
    }

    /// Whether this node is known to keep a copy of a quorum's log, regardless of its contents.
    fn votes(&self) -> bool {
        self.lifecycle.start.has_joined || self.cx.setup.controller_role().is_some()
    }

    /// Continues startup after the nodes in `--join` have reported their cluster id.
    pub(crate) fn join_quorum(&mut self) {
        (self.lifecycle.start.has_joined, self.lifecycle.start.stage) = (true, Stage::Read);
        self.next_stage();
    }

    /// Whether the metadata snapshot that was loaded comes from a quorum of Millrace nodes.
    fn has_snapshot_of_quorum(&self) -> bool {
        let draft = self.lifecycle.start.draft.as_ref();
        draft.is_some_and(|draft| has_quorum(&self.cx.setup, draft.image()))
    }

    /// Starts fetching the metadata from the controllers.
    pub(super) fn learn(&mut self) {
        let directory = self.directory_id(self.cx.metadata_dir);
        self.metadata().learn_cluster(directory);
    }

    /// Returns the id that the metadata directory has or will get.
    pub(super) fn plan_directory_id(&mut self) -> Uuid {
        let known = self.directory_id(self.cx.metadata_dir).or(self.lifecycle.start.planned_id);
        let id = known.unwrap_or_else(|| self.cx.random.uuid());
        self.lifecycle.start.planned_id = Some(id);
        id
    }

    fn look(&mut self) {
        for dir in self.lifecycle.start.usable() {
            let path = self.cx.setup.dir(dir).path.clone();
            let mut files = vec![(What::Properties, META_PROPERTIES_FILE)];
            if dir < self.cx.setup.log_dirs.len() {
                files.extend([
                    (What::Marker, CLEAN_SHUTDOWN_FILE),
                    (What::RecoveryPoints, RECOVERY_POINT_FILE),
                    (What::LogStarts, LOG_START_FILE),
                    (What::HighWatermarks, HIGH_WATERMARK_FILE),
                    (What::Cleaned, CLEANER_FILE),
                ]);
            }
            for (what, file) in files {
                self.start_read(what, dir, path.join(file));
            }
            let details = Details::None;
            self.start_op(What::Entries, dir, |token| Op::List { token, path, details });
        }
    }

    fn find_metadata(&mut self) {
        let usable = self.lifecycle.start.usable();
        self.lifecycle.start.directories.retain(|(dir, _)| usable.contains(dir));
        for dir in usable {
            if self.lifecycle.start.found[dir].names.contains(METADATA_DIRECTORY) {
                let path = self.cx.setup.dir(dir).path.join(METADATA_DIRECTORY);
                let list = |token| Op::List { token, path, details: Details::All };
                self.start_op(What::MetadataEntries, dir, list);
            }
        }
    }

    /// Searches for partitions if there is no metadata log, as `dirs.rs` requires.
    fn find_partitions(&mut self) {
        let is_member = self.cx.setup.membership().is_some();
        if is_member || self.lifecycle.start.found.iter().any(|dir| dir.has_metadata_log) {
            return;
        }
        for (dir, directory) in self.lifecycle.start.directories.clone() {
            if strays::partition_of(&directory).is_some() {
                self.look_into(Suspect { dir, directory, partition: None });
            }
        }
    }

    /// Validates the directories and reads their checkpoints.
    fn read_checkpoints(&mut self) {
        let belonging = match dirs::judge(&self.cx.setup, &self.lifecycle.start.found) {
            Ok(belonging) => belonging,
            Err(reason) => return self.cx.fail(reason),
        };
        let is_member = self.cx.setup.membership().is_some();
        // A cluster member learns the id from the controllers.
        let cluster_id = belonging.cluster_id.unwrap_or_else(|| {
            if is_member { String::new() } else { self.cx.random.uuid().to_string() }
        });
        self.cx.cluster_id = Arc::from(cluster_id);
        let metadata = belonging.metadata;
        self.cx.metadata_dir = metadata;
        if !is_member && self.cx.setup.metadata_dir_index.is_some_and(|home| home != metadata) {
            warn!(
                target: target::CONFIG,
                "the metadata log stays in {} although metadata.log.dir names another directory; \
                 Apache Kafka would not start with this configuration",
                self.cx.setup.dir(metadata).path.display()
            );
        }
        self.lifecycle.start.known.note_checkpoints();
        for dir in self.lifecycle.start.usable() {
            let path = self.cx.setup.dir(dir).path.clone();
            let Some(names) = self.lifecycle.start.known.names.get(dir) else { continue };
            let is_one = |name: &&String| checkpointed_shard(name).is_some();
            for name in names.iter().filter(is_one).cloned().collect::<Vec<_>>() {
                self.start_read(What::Checkpoint, dir, path.join(name));
            }
        }
        if !self.has_own_log() {
            return;
        }
        self.read_formatted();
        // A controller may have voted before it received its first record.
        let is_controller = !self.cx.setup.controller_endpoints.is_empty();
        if is_controller || self.lifecycle.start.found[metadata].has_metadata_log {
            self.start_read(What::Election, metadata, self.cx.metadata_directory().join(FILE_NAME));
        }
        if let Some((_, name)) = self.lifecycle.start.snapshots.get(&metadata) {
            self.start_read(What::Snapshot, metadata, self.cx.metadata_directory().join(name));
        }
    }

    /// Removes the clean shutdown markers, so that a crash from here on counts as unclean.
    fn remove_markers(&mut self) {
        for dir in self.lifecycle.start.known.used_dirs().collect::<Vec<_>>() {
            if self.lifecycle.start.known.clean[dir].is_some() {
                let path = self.cx.setup.log_dirs[dir].path.join(CLEAN_SHUTDOWN_FILE);
                self.start_op(What::Removed, dir, |token| Op::Remove { token, path });
            }
        }
    }

    /// Continues startup with the metadata that was fetched from the controllers.
    pub(crate) fn end_learning(&mut self, image: Arc<Image>) {
        self.lifecycle.start.image = Some(image);
        self.next_stage();
    }

    /// Sends all shards the image, so that they open their partitions.
    fn end_start(&mut self) {
        let start = &mut self.lifecycle.start;
        let (log, Some(image)) = (start.log.take(), start.image.take()) else { return };
        let known = Arc::new(std::mem::take(&mut start.known));
        let metadata_epoch = log.as_ref().map_or(LeaderEpoch(0), |log| log.spec().leader_epoch);
        if let Some(log) = log {
            self.metadata().begin_controller(log, Arc::clone(&image));
        }
        let cluster_id = Arc::clone(&self.cx.cluster_id);
        self.cx.send_all(|| LifecycleMessage::Open {
            image: Arc::clone(&image),
            known: Arc::clone(&known),
            cluster_id: Arc::clone(&cluster_id),
            metadata_epoch,
        });
    }
}

/// Returns the remedy to append to the message of an error caused by a resource shortage.
pub(super) const fn advice_for(error: IoError) -> Option<&'static str> {
    match error.kind {
        IoErrorKind::NoSpace => Some("; free space on its disk and restart"),
        IoErrorKind::Exhausted => Some("; raise LimitNOFILE (ulimit -n) and restart"),
        IoErrorKind::NotFound
        | IoErrorKind::Exists
        | IoErrorKind::Device
        | IoErrorKind::Disconnected
        | IoErrorKind::Other => None,
    }
}

/// Describes why a directory is unusable, with a remedy if one is known.
pub(crate) fn failure_text(error: &std::io::Error) -> String {
    let advice = if error.kind() == std::io::ErrorKind::PermissionDenied {
        ": the directory or a file in it belongs to another user (chown -R USER: DIRECTORY)"
    } else {
        ""
    };
    format!("{error}{advice}")
}

/// The result of a successful startup operation.
pub(crate) enum Outcome {
    Read(Bytes),
    Done,
    Listed(Vec<DirEntry>),
}

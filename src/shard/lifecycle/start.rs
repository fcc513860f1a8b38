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
use millrace_replication::{BrokerId, Image, ImageDraft};
use millrace_wire::Uuid;
use tracing::{info, warn};

use crate::logging::target;
use crate::setup::METADATA_DIRECTORY;
use crate::shard::context::{
    MessageBatch, PartitionId, StartupState, add_offsets, checkpointed_shard,
};
use crate::shard::lifecycle::dirs::{self, DirScan};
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
    CreateDirs,
    /// The directories are listed, and their small files are read.
    Scan,
    /// The directories are searched for a metadata log.
    FindMetadata,
    /// If there is no metadata log, they are searched for partitions.
    FindPartitions,
    /// The checkpoints are read.
    Read,
    /// The metadata log is opened and replayed.
    Metadata,
    /// The renames that committed moves between log directories are made durable.
    SyncReplaced,
    /// Interrupted moves between log directories are completed or prepared to start again.
    Moves,
    /// Partition directories are checked against the metadata to find strays.
    Strays,
    /// Partitions are located, and new log directories are formatted.
    Place,
    /// The strays are renamed.
    Rename,
    /// Those renames are made durable.
    SyncDirs,
    /// The clean shutdown markers are removed.
    Unmark,
    /// The write-ahead logs are scanned.
    Replay,
    Done,
}

impl Stage {
    const fn next(self) -> Self {
        match self {
            Self::CreateDirs => Self::Scan,
            Self::Scan => Self::FindMetadata,
            Self::FindMetadata => Self::FindPartitions,
            Self::FindPartitions => Self::Read,
            Self::Read => Self::Metadata,
            Self::Metadata => Self::SyncReplaced,
            Self::SyncReplaced => Self::Moves,
            Self::Moves => Self::Strays,
            Self::Strays => Self::Place,
            Self::Place => Self::Rename,
            Self::Rename => Self::SyncDirs,
            Self::SyncDirs => Self::Unmark,
            Self::Unmark => Self::Replay,
            Self::Replay | Self::Done => Self::Done,
        }
    }
}

/// The purpose of a startup operation. The names of the variants appear in error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartupOp {
    Properties,
    Directory,
    Entries,
    Marker,
    RecoveryPoints,
    LogStarts,
    HighWatermarks,
    Cleaned,
    /// The checkpoint of this shard is read.
    Checkpoint(u16),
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
    pending: BTreeMap<u32, (StartupOp, usize)>,
    seq: u32,
    /// The node's directories, in the order of [`crate::setup::Setup::dirs`].
    pub(super) scans: Vec<DirScan>,
    pub(super) on_disk: StartupState,
    /// The subdirectories of the log directories.
    pub(super) directories: Vec<(usize, String)>,
    /// The directories that are being inspected, by token sequence number.
    pub(super) suspects: BTreeMap<u32, Suspect>,
    /// The operations that may be postponed on a full disk, by token sequence number.
    pub(super) deferrable: BTreeMap<u32, Job>,
    /// The log directories in which each partition was found.
    pub(super) partition_dirs: BTreeMap<PartitionId, Vec<usize>>,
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
    /// Records whether a metadata directory's listing shows a log, and its newest snapshot.
    fn record_metadata_entries(&mut self, dir: usize, entries: Vec<DirEntry>) {
        let mut files = entries.iter().filter(|file| {
            file.length > 0 && matches!(file.name.rsplit_once('.'), Some((_, "log" | "checkpoint")))
        });
        self.scans[dir].has_metadata_log = files.clone().next().is_some();
        // The snapshot at offset 0 is the one that formatting writes.
        self.scans[dir].has_metadata_records =
            files.any(|file| metadata_snapshot::parse_name(&file.name) != Some(0));

        let parse =
            |entry: DirEntry| Some((metadata_snapshot::parse_name(&entry.name)?, entry.name));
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
        (0..self.scans.len()).filter(|dir| self.scans[*dir].failure.is_none()).collect()
    }
}

/// A failure that ends startup. `path` is the log directory.
#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error("{path}: {purpose:?} failed: {reason}")]
    Io { path: String, purpose: StartupOp, reason: String },
    #[error("{path}/{META_PROPERTIES_FILE}: {error}")]
    Properties { path: String, error: millrace_engine::TextError },
    #[error("{path}/{METADATA_DIRECTORY}/{name}: {error}")]
    Snapshot { path: String, name: String, error: metadata_snapshot::ReadError },
    #[error("{path}: cannot read the bootstrap metadata: {error}")]
    Bootstrap { path: String, error: metadata_snapshot::ReadError },
    #[error("{0}")]
    Membership(membership::MembershipError),
}

impl Supervisor<'_> {
    pub(super) fn begin_start(&mut self) {
        let log_dirs = self.cx.setup.log_dirs.len();
        let start = &mut self.lifecycle.start;
        start.scans = self
            .cx
            .setup
            .dirs()
            .map(|dir| DirScan { failure: dir.failure.clone(), ..DirScan::default() })
            .collect();
        start.on_disk.names = vec![BTreeSet::new(); log_dirs];
        start.on_disk.clean = vec![None; log_dirs];

        for dir in start.usable() {
            let path = self.cx.setup.dir(dir).path.clone();
            let make = |token| Op::MakeDir { token, path, is_new: false };
            self.start_op(StartupOp::Directory, dir, make);
        }
        if self.lifecycle.start.pending.is_empty() {
            self.next_stage();
        }
    }

    /// Emits an operation of the current stage on directory `dir`. Returns its sequence number.
    pub(super) fn start_op(
        &mut self,
        purpose: StartupOp,
        dir: usize,
        op: impl FnOnce(Token) -> Op<MessageBatch>,
    ) -> u32 {
        let start = &mut self.lifecycle.start;
        start.seq += 1;
        start.pending.insert(start.seq, (purpose, dir));

        let seq = start.seq;
        self.cx.ops.push(op(token(seq)));
        seq
    }

    pub(super) fn start_read(&mut self, purpose: StartupOp, dir: usize, path: PathBuf) -> u32 {
        let is_archive = matches!(purpose, StartupOp::Checkpoint(_) | StartupOp::Snapshot);
        let length_max = if is_archive { ARCHIVE_BYTES_MAX } else { TEXT_BYTES_MAX };
        self.start_op(purpose, dir, |token| Op::ReadWhole { token, path, length_max })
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

        // Startup does not wait for the removal of leftover directories.
        let Some((purpose, dir)) = self.lifecycle.start.pending.remove(&token.seq) else { return };
        let job = self.lifecycle.start.deferrable.remove(&token.seq);

        if let Some(job) = job
            && let Err(error) = &outcome
            && error.kind == IoErrorKind::NoSpace
        {
            self.postpone(job);
        } else if let Some(suspect) = self.lifecycle.start.suspects.remove(&token.seq) {
            self.on_suspect(suspect, outcome);
        } else {
            let result = match outcome {
                Ok(outcome) => self.on_start_outcome(purpose, dir, outcome),
                Err(error) => self.on_start_error(purpose, dir, error),
            };
            if let Err(error) = result {
                return self.cx.fail(error.to_string());
            }
        }

        if self.lifecycle.start.pending.is_empty() && self.cx.failure.is_none() {
            self.next_stage();
        }
    }

    fn on_start_outcome(
        &mut self,
        purpose: StartupOp,
        dir: usize,
        outcome: Outcome,
    ) -> Result<(), StartError> {
        let path = self.cx.setup.dir(dir).path.display().to_string();
        let start = &mut self.lifecycle.start;
        let on_disk = &mut start.on_disk;

        match (purpose, outcome) {
            (StartupOp::Properties, Outcome::Read(bytes)) => {
                let properties = read_meta_properties(&bytes)
                    .map_err(|error| StartError::Properties { path, error })?;
                start.scans[dir].properties = Some(properties);
            }
            (StartupOp::Entries, Outcome::Listed(entries)) => {
                // A separate metadata directory is not among the log directories.
                if let Some(names) = on_disk.names.get_mut(dir) {
                    let directories = entries.iter().filter(|entry| entry.is_dir);
                    start.directories.extend(directories.map(|entry| (dir, entry.name.clone())));
                    *names = entries.iter().map(|entry| entry.name.clone()).collect();
                }
                start.scans[dir].names = entries.into_iter().map(|entry| entry.name).collect();
            }
            (StartupOp::Marker, Outcome::Read(bytes)) => {
                on_disk.clean[dir] = Some(read_clean_shutdown(&bytes).unwrap_or(-1));
            }
            (StartupOp::RecoveryPoints, Outcome::Read(bytes)) => {
                add_offsets(&mut on_disk.recovery_points, dir, &bytes);
            }
            (StartupOp::LogStarts, Outcome::Read(bytes)) => {
                add_offsets(&mut on_disk.log_starts, dir, &bytes);
            }
            (StartupOp::HighWatermarks, Outcome::Read(bytes)) => {
                add_offsets(&mut on_disk.high_watermarks, dir, &bytes);
            }
            (StartupOp::Cleaned, Outcome::Read(bytes)) => {
                add_offsets(&mut on_disk.cleaned, dir, &bytes);
            }
            (StartupOp::Checkpoint(shard), Outcome::Read(bytes)) => {
                // A corrupt checkpoint is ignored, and its partitions are recovered by scanning.
                if let Ok(checkpoint) = ShardCheckpoint::decode(&bytes) {
                    let setup = &self.cx.setup;
                    let paths: Vec<_> =
                        setup.log_dirs.iter().map(|dir| dir.path.display().to_string()).collect();
                    let cache_id = setup.dir(dir).cache_id;
                    on_disk.add_owner(dir, shard, &checkpoint);
                    on_disk.add_checkpoint(dir, cache_id, setup.host.boot_id, &paths, checkpoint);
                }
            }
            (StartupOp::MetadataEntries, Outcome::Listed(entries)) => {
                start.record_metadata_entries(dir, entries);
            }
            (StartupOp::Snapshot, Outcome::Read(bytes)) => {
                let (end, name) = start.snapshots.get(&dir).cloned().unwrap_or_default();
                let image = metadata_snapshot::read(end, &bytes)
                    .map_err(|error| StartError::Snapshot { path, name, error })?;
                start.draft = Some(ImageDraft::new(&image));
                start.replay_at = end;
            }
            (StartupOp::Bootstrap, Outcome::Read(bytes)) => {
                let records = metadata_snapshot::read_bootstrap(&bytes)
                    .map_err(|error| StartError::Bootstrap { path, error })?;
                self.metadata.set_bootstrap_records(records);
            }
            (StartupOp::Election, Outcome::Read(bytes)) => {
                // A corrupt file is reported later, by the code that needs it.
                start.election = StoredElection::from_json(&String::from_utf8_lossy(&bytes));
                if let Some(election) = &start.election {
                    membership::check_static_voters(&self.cx.setup, election)
                        .map_err(StartError::Membership)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Handles a failed operation. During the initial scan, the directory is only marked offline.
    fn on_start_error(
        &mut self,
        purpose: StartupOp,
        dir: usize,
        error: IoError,
    ) -> Result<(), StartError> {
        let text = match error.errno {
            0 => error.to_string(),
            errno => failure_text(&std::io::Error::from_raw_os_error(errno)),
        };
        // These files are optional. A directory that is missing after its creation is an error.
        if error.kind == IoErrorKind::NotFound
            && !matches!(purpose, StartupOp::Entries | StartupOp::Directory)
        {
            return Ok(());
        }

        let advice = advice_for(error).unwrap_or_default();
        // An error with advice is a shortage of resources, and not a fault of the directory.
        if advice.is_empty() && self.lifecycle.start.stage <= Stage::Scan {
            self.lifecycle.start.scans[dir].failure.get_or_insert(text);
            return Ok(());
        }

        let path = self.cx.setup.dir(dir).path.display().to_string();
        Err(StartError::Io { path, purpose, reason: format!("{text}{advice}") })
    }

    /// Starts the next stage, and the ones after it for as long as they need no operations.
    pub(super) fn next_stage(&mut self) {
        let start = &mut self.lifecycle.start;
        start.stage = start.stage.next();

        let stage = start.stage;
        let is_empty = start.scans.iter().all(|dir| !dir.has_metadata_log);
        if stage == Stage::Metadata || (stage == Stage::Read && is_empty) {
            self.enter_quorum_before_replay();
        }

        match stage {
            Stage::CreateDirs => {}
            Stage::Scan => self.scan_dirs(),
            Stage::FindMetadata => self.find_metadata(),
            Stage::FindPartitions => self.find_partitions(),
            Stage::Read => self.read_checkpoints(),
            Stage::Metadata
                if self.is_in_quorum() && self.directory_id(self.cx.metadata_dir).is_none() =>
            {
                // This stage runs again after `meta.properties` is written.
                self.lifecycle.start.stage = Stage::Read;
                self.mark_metadata_dir();
            }
            // The next three cases end when the last metadata record has been replayed.
            Stage::Metadata if !self.is_in_quorum() && !self.has_own_log() => {
                return self.fetch_metadata();
            }
            Stage::Metadata if self.is_in_quorum() || self.has_snapshot_of_quorum() => {
                let draft = self.lifecycle.start.draft.take();
                let image = draft.map_or_else(Image::empty, |draft| draft.image().clone());
                let directory = self.plan_directory_id();
                return self.metadata().start_in_quorum(directory, &image, None);
            }
            Stage::Metadata => {
                let start = &self.lifecycle.start;
                let is_empty = !start.scans[self.cx.metadata_dir].has_metadata_log;
                if !(is_empty && self.wait_before_founding()) {
                    self.open_metadata();
                }
                return;
            }
            Stage::SyncReplaced => self.sync_replaced(),
            Stage::Moves => self.resolve_moves(),
            Stage::Strays => self.find_strays(),
            Stage::Place => self.place_partitions(),
            Stage::Rename => self.rename_strays(),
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
            has_records: start.scans.iter().any(|dir| dir.has_metadata_records),
            is_formatted: self.metadata.has_bootstrap_records()
                || start.scans.iter().any(|dir| dir.names.contains(BOOTSTRAP_FILE)),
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
        let has_log = start.scans[self.cx.metadata_dir].has_metadata_log;
        let Some(membership) = self.cx.setup.membership() else { return true };
        membership.controller_role.is_some() || (membership.is_joining && has_log)
    }

    /// Whether this node is known to keep a copy of a quorum's log, regardless of its contents.
    fn is_in_quorum(&self) -> bool {
        self.lifecycle.start.has_joined || self.cx.setup.controller_role().is_some()
    }

    /// Continues startup after the nodes in `--join` have reported their cluster id.
    pub(crate) fn join_quorum(&mut self) {
        self.lifecycle.start.has_joined = true;
        // This makes the `Metadata` stage run again, now as a member of the quorum.
        self.lifecycle.start.stage = Stage::Read;
        self.next_stage();
    }

    /// Whether the metadata snapshot that was loaded comes from a quorum of Millrace nodes.
    fn has_snapshot_of_quorum(&self) -> bool {
        let draft = self.lifecycle.start.draft.as_ref();
        draft.is_some_and(|draft| has_quorum(&self.cx.setup, draft.image()))
    }

    /// Starts fetching the metadata from the controllers.
    pub(super) fn fetch_metadata(&mut self) {
        let directory = self.directory_id(self.cx.metadata_dir);
        self.metadata().start_fetching_metadata(directory);
    }

    /// Returns the id that the metadata directory has or will get.
    pub(super) fn plan_directory_id(&mut self) -> Uuid {
        let existing = self.directory_id(self.cx.metadata_dir).or(self.lifecycle.start.planned_id);
        let id = existing.unwrap_or_else(|| self.cx.random.uuid());
        self.lifecycle.start.planned_id = Some(id);
        id
    }

    /// Lists each usable directory and reads its small files.
    fn scan_dirs(&mut self) {
        for dir in self.lifecycle.start.usable() {
            let path = self.cx.setup.dir(dir).path.clone();
            let mut files = vec![(StartupOp::Properties, META_PROPERTIES_FILE)];
            if dir < self.cx.setup.log_dirs.len() {
                files.extend([
                    (StartupOp::Marker, CLEAN_SHUTDOWN_FILE),
                    (StartupOp::RecoveryPoints, RECOVERY_POINT_FILE),
                    (StartupOp::LogStarts, LOG_START_FILE),
                    (StartupOp::HighWatermarks, HIGH_WATERMARK_FILE),
                    (StartupOp::Cleaned, CLEANER_FILE),
                ]);
            }

            for (purpose, file) in files {
                self.start_read(purpose, dir, path.join(file));
            }
            let details = Details::None;
            self.start_op(StartupOp::Entries, dir, |token| Op::List { token, path, details });
        }
    }

    fn find_metadata(&mut self) {
        let usable = self.lifecycle.start.usable();
        self.lifecycle.start.directories.retain(|(dir, _)| usable.contains(dir));

        for dir in usable {
            if self.lifecycle.start.scans[dir].names.contains(METADATA_DIRECTORY) {
                let path = self.cx.setup.dir(dir).path.join(METADATA_DIRECTORY);
                let list = |token| Op::List { token, path, details: Details::All };
                self.start_op(StartupOp::MetadataEntries, dir, list);
            }
        }
    }

    /// Searches for partitions if there is no metadata log, as `dirs.rs` requires.
    fn find_partitions(&mut self) {
        let is_member = self.cx.setup.membership().is_some();
        if is_member || self.lifecycle.start.scans.iter().any(|dir| dir.has_metadata_log) {
            return;
        }

        for (dir, directory) in self.lifecycle.start.directories.clone() {
            if strays::partition_of(&directory).is_some() {
                self.inspect_directory(Suspect { dir, directory, partition: None });
            }
        }
    }

    /// Validates the directories and reads their checkpoints.
    fn read_checkpoints(&mut self) {
        let layout = match dirs::validate(&self.cx.setup, &self.lifecycle.start.scans) {
            Ok(layout) => layout,
            Err(reason) => return self.cx.fail(reason.to_string()),
        };

        let is_member = self.cx.setup.membership().is_some();
        // A cluster member learns the id from the controllers.
        let cluster_id = layout.cluster_id.unwrap_or_else(|| {
            if is_member { String::new() } else { self.cx.random.uuid().to_string() }
        });
        self.cx.cluster_id = Arc::from(cluster_id);

        let metadata_dir = layout.metadata_dir;
        self.cx.metadata_dir = metadata_dir;
        if !is_member
            && self.cx.setup.metadata_dir_index.is_some_and(|configured| configured != metadata_dir)
        {
            warn!(
                target: target::CONFIG,
                "the metadata log stays in {} although metadata.log.dir names another directory; \
                 Apache Kafka would not start with this configuration",
                self.cx.setup.dir(metadata_dir).path.display()
            );
        }

        self.lifecycle.start.on_disk.detect_checkpoints();
        for dir in self.lifecycle.start.usable() {
            let path = self.cx.setup.dir(dir).path.clone();
            let Some(names) = self.lifecycle.start.on_disk.names.get(dir) else { continue };
            let files =
                names.iter().filter_map(|name| Some((checkpointed_shard(name)?, path.join(name))));
            for (shard, file) in files.collect::<Vec<_>>() {
                self.start_read(StartupOp::Checkpoint(shard), dir, file);
            }
        }

        if !self.has_own_log() {
            return;
        }
        self.read_bootstrap_records();
        // A controller may have voted before it received its first record.
        let is_controller = !self.cx.setup.controller_endpoints.is_empty();
        if is_controller || self.lifecycle.start.scans[metadata_dir].has_metadata_log {
            self.start_read(
                StartupOp::Election,
                metadata_dir,
                self.cx.metadata_directory().join(FILE_NAME),
            );
        }
        if let Some((_, name)) = self.lifecycle.start.snapshots.get(&metadata_dir) {
            self.start_read(
                StartupOp::Snapshot,
                metadata_dir,
                self.cx.metadata_directory().join(name),
            );
        }
    }

    /// Removes the clean shutdown markers, so that a crash from here on counts as unclean.
    fn remove_markers(&mut self) {
        for dir in self.lifecycle.start.on_disk.used_dirs().collect::<Vec<_>>() {
            if self.lifecycle.start.on_disk.clean[dir].is_some() {
                let path = self.cx.setup.log_dirs[dir].path.join(CLEAN_SHUTDOWN_FILE);
                self.start_op(StartupOp::Removed, dir, |token| Op::Remove { token, path });
            }
        }
    }

    /// Continues startup with the metadata that was fetched from the controllers.
    pub(crate) fn on_metadata_caught_up(&mut self, image: Arc<Image>) {
        self.lifecycle.start.image = Some(image);
        self.next_stage();
    }

    /// Sends all shards the image, so that they open their partitions.
    fn end_start(&mut self) {
        let start = &mut self.lifecycle.start;
        let log = start.log.take();
        let Some(image) = start.image.take() else { return };

        start.on_disk.choose_owners(&image, BrokerId(self.cx.setup.node_id), self.cx.setup.shards);
        let on_disk = Arc::new(std::mem::take(&mut start.on_disk));
        let metadata_epoch = log.as_ref().map_or(LeaderEpoch(0), |log| log.spec().leader_epoch);
        if let Some(log) = log {
            self.metadata().begin_controller(log, Arc::clone(&image));
        }

        let cluster_id = Arc::clone(&self.cx.cluster_id);
        self.cx.send_all(|| LifecycleMessage::Open {
            image: Arc::clone(&image),
            on_disk: Arc::clone(&on_disk),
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

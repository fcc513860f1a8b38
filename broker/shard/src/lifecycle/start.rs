//! Startup on shard 0: from the contents of the log directories to an image and open partitions.
//!
//! Each step decides what to do, and spawns a task for its file operations. The task's result
//! starts the next step. The steps appear below in their order:
//!
//! 1. The directories are scanned (`scan.rs`).
//! 2. They are validated (`dirs.rs`), and their checkpoints are loaded (`load.rs`).
//! 3. The metadata is replayed (`metadata_log.rs`) or fetched. This step is driven by the events of
//!    the log or the quorum instead of a task.
//! 4. Interrupted moves are completed (`moves.rs`), and strays are identified (`strays.rs`).
//! 5. The partitions are located (`placing.rs`), the directories are changed to match
//!    (`prepare.rs`), and the write-ahead logs are scanned (`replay.rs`).
//! 6. The shards open their partitions.
//!
//! If it is unsafe to continue, the process exits with a message that gives a remedy. No log
//! directory is modified until it has been validated, so the operator finds it unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::partition_metadata::{META_PROPERTIES_FILE, write_meta_properties};
use millrace_engine::{LeaderEpoch, Log};
use millrace_io::Completion;
use millrace_io::task::{Io, Tasks};
use millrace_logging::target;
use millrace_quorum::election::StoredElection;
use millrace_replication::{BrokerId, Image, ImageDraft};
use millrace_wire::Uuid;
use tracing::{info, warn};

use crate::context::{MessageBatch, PartitionId, StartupState, TokenOwner};
use crate::lifecycle::dirs::{self, DirLayout, DirScan};
use crate::lifecycle::errors::StartError;
use crate::lifecycle::load::{Loaded, MetadataFiles, load_files};
use crate::lifecycle::membership::{StartMode, StoredState};
use crate::lifecycle::moves::complete_moves;
use crate::lifecycle::postponed::Job;
use crate::lifecycle::prepare::{DirChanges, change_dirs};
use crate::lifecycle::replay::{ScannedWal, scan_wals};
use crate::lifecycle::scan::{Scan, scan_dirs};
use crate::lifecycle::strays::{Inspection, inspect};
use crate::lifecycle::{LifecycleMessage, Supervisor};
use crate::metadata::{BOOTSTRAP_FILE, has_quorum};
use crate::setup::Setup;

/// The result of a step's task.
enum Progress {
    Scanned(Box<Scan>),
    Loaded(Box<Loaded>),
    IdentityStored,
    Inspected(Inspection),
    Prepared { postponed: Vec<Job>, wals: Vec<ScannedWal> },
}

/// Runs the task of the current step.
#[derive(Debug)]
struct Executor(Tasks<Result<Progress, StartError>>);

impl Default for Executor {
    fn default() -> Self {
        Self(Tasks::new(TokenOwner::Startup.id()))
    }
}

/// The state of startup on shard 0.
#[derive(Debug, Default)]
pub(super) struct Start {
    executor: Executor,
    /// The node's directories, in the order of [`Setup::dirs`].
    pub(super) scans: Vec<DirScan>,
    pub(super) on_disk: StartupState,
    /// The subdirectories of the log directories.
    pub(super) directories: Vec<(usize, String)>,
    /// The log directories in which each partition was found.
    pub(super) partition_dirs: BTreeMap<PartitionId, Vec<usize>>,
    /// The stray partition directories, each with the index of its log directory.
    pub(super) strays: Vec<(usize, String)>,
    /// The ids of the topics whose deletion this startup has replayed.
    pub(super) deleted_topics: BTreeSet<Uuid>,
    pub(super) renamed_in: BTreeSet<usize>,
    /// The partitions that were moved to a log directory that is missing.
    pub(super) moved_away: BTreeSet<PartitionId>,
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
}

impl Start {
    /// Whether startup currently owns the metadata log.
    pub(super) const fn is_reading_metadata(&self) -> bool {
        self.log.is_some()
    }
}

impl Supervisor<'_> {
    /// Scans the directories.
    pub(super) fn begin_start(&mut self) {
        self.spawn_step(|io, setup| async { scan_dirs(io, setup).await.map(Progress::Scanned) });
    }

    /// Validates the directories, and loads their checkpoints.
    fn on_scanned(&mut self, scan: Scan) {
        let usable = scan.usable();
        self.lifecycle.start.scans = scan.dirs;
        self.lifecycle.start.directories = scan.subdirectories;
        if self.lifecycle.start.scans.iter().all(|dir| !dir.has_metadata_log) {
            self.enter_quorum_before_replay();
        }

        match dirs::validate(&self.cx.setup, &self.lifecycle.start.scans) {
            Ok(layout) => self.adopt_layout(layout),
            Err(reason) => return self.cx.fail(reason.to_string()),
        }

        let mut on_disk = scan.on_disk;
        on_disk.detect_checkpoints();
        let files = if self.has_own_log() {
            let dir = self.cx.metadata_dir;
            MetadataFiles::select(&self.cx.setup, dir, &self.lifecycle.start.scans[dir])
        } else {
            MetadataFiles::default()
        };

        self.spawn_step(|io, setup| async {
            load_files(io, setup, on_disk, usable, files).await.map(Progress::Loaded)
        });
    }

    fn on_loaded(&mut self, loaded: Loaded) {
        let start = &mut self.lifecycle.start;
        start.on_disk = loaded.on_disk;
        start.election = loaded.election;
        if let Some((end, image)) = loaded.snapshot {
            start.draft = Some(ImageDraft::new(&image));
            start.replay_at = end;
        }
        self.metadata.set_bootstrap_records(loaded.bootstrap);

        self.obtain_metadata();
    }

    /// Chooses the source of the metadata. Each source ends with [`Self::on_metadata_caught_up`].
    fn obtain_metadata(&mut self) {
        self.enter_quorum_before_replay();

        if self.is_in_quorum() && self.directory_id(self.cx.metadata_dir).is_none() {
            // This function runs again after `meta.properties` is written.
            self.store_identity();
        } else if !self.is_in_quorum() && !self.has_own_log() {
            self.fetch_metadata();
        } else if self.is_in_quorum() || self.has_snapshot_of_quorum() {
            let draft = self.lifecycle.start.draft.take();
            let image = draft.map_or_else(Image::empty, |draft| draft.image().clone());
            let directory = self.plan_directory_id();
            self.metadata().start_in_quorum(directory, &image, None);
        } else {
            let has_log = self.lifecycle.start.scans[self.cx.metadata_dir].has_metadata_log;
            if has_log || !self.wait_before_founding() {
                self.open_metadata();
            }
        }
    }

    /// Continues as a member of the quorum, after the nodes in `--join` reported their cluster id.
    pub(crate) fn join_quorum(&mut self) {
        self.lifecycle.start.has_joined = true;
        self.obtain_metadata();
    }

    /// Persists this node's identity before it accepts a record or casts a vote, because the next
    /// process must have the same identity.
    fn store_identity(&mut self) {
        let dir = self.cx.metadata_dir;
        let id = self.plan_directory_id();
        let path = self.cx.setup.dir(dir).path.join(META_PROPERTIES_FILE);
        if let Some(failure) = &self.lifecycle.start.scans[dir].failure {
            return self.cx.fail(format!("{}: {failure}", path.display()));
        }

        let properties = self.properties(id);
        let content = Bytes::from(write_meta_properties(&properties));
        self.lifecycle.start.scans[dir].properties = Some(properties);

        self.spawn_step(|io, setup| async move {
            let result = io.write_whole(path, content).await;
            result.map_err(|error| StartError::directory(setup.dir(dir), error))?;
            Ok(Progress::IdentityStored)
        });
    }

    /// Compares the subdirectories with the metadata that was replayed or fetched, after which a
    /// task completes their moves and inspects the suspect ones.
    pub(crate) fn on_metadata_caught_up(
        &mut self,
        image: Arc<Image>,
        deleted_topics: BTreeSet<Uuid>,
    ) {
        if self.metadata().check_previous_address(&image, &deleted_topics) {
            return;
        }

        self.lifecycle.start.image = Some(Arc::clone(&image));
        self.lifecycle.start.deleted_topics = deleted_topics;
        let moves = self.resolve_moves();
        let suspects = self.classify_directories(&image);

        self.spawn_step(|io, setup| async move {
            complete_moves(&io, &setup, moves).await?;
            Ok(Progress::Inspected(inspect(&io, &setup, suspects).await))
        });
    }

    /// Locates the partitions, and prepares the log directories for opening them.
    fn on_inspected(&mut self, mut inspection: Inspection) {
        let start = &mut self.lifecycle.start;
        start.strays = inspection.strays;
        for (dir, id) in inspection.partitions {
            start.partition_dirs.entry(id).or_default().push(dir);
        }

        let image = start.image.clone().expect("the inspection follows the metadata");
        self.resolve_returned_disks(&image, &mut inspection.topics);
        let properties = match self.place_partitions(&image) {
            Ok(properties) => properties,
            Err(reason) => return self.cx.fail(reason.to_string()),
        };
        let strays = self.plan_stray_renames(&image, &inspection.topics);

        // The renames of a crashed process are made durable too, so that a power failure cannot
        // bring back a checkpoint that it had replaced.
        let start = &mut self.lifecycle.start;
        let (clean, unclean): (Vec<_>, Vec<_>) =
            start.on_disk.used_dirs().partition(|dir| start.on_disk.clean[*dir].is_some());
        let mut unsynced = std::mem::take(&mut start.renamed_in);
        unsynced.extend(unclean);

        let changes = DirChanges { properties, strays, unsynced, clean };
        let wal_paths = self.wal_paths();
        self.spawn_step(|io, setup| async move {
            let postponed = change_dirs(&io, &setup, changes).await?;
            let wals = scan_wals(&io, wal_paths).await?;
            Ok(Progress::Prepared { postponed, wals })
        });
    }

    /// Sends all shards the image, so that they open their partitions.
    fn on_prepared(&mut self, postponed: Vec<Job>, wals: Vec<ScannedWal>) {
        for job in postponed {
            self.postpone(job);
        }
        for wal in wals {
            self.record_wal(wal);
        }

        let start = &mut self.lifecycle.start;
        let log = start.log.take();
        let image = start.image.take().expect("the preparation follows the metadata");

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

    /// Starts the task of a step, and submits its first operations.
    fn spawn_step<F>(&mut self, task: impl FnOnce(Io, Arc<Setup>) -> F)
    where
        F: Future<Output = Result<Progress, StartError>> + Send + 'static,
    {
        let setup = Arc::clone(&self.cx.setup);
        self.lifecycle.start.executor.0.spawn(|io| task(io, setup));
        self.run_step();
    }

    /// Continues the task that waits for `completion`.
    pub(crate) fn on_start_completion(&mut self, completion: Completion<MessageBatch>) {
        self.lifecycle.start.executor.0.on_completion(completion);
        self.run_step();
    }

    /// Runs the current task, and starts the next step if the task ends.
    fn run_step(&mut self) {
        // A stop request or a failure abandons startup.
        if self.cx.is_stopping() {
            return;
        }

        let tasks = &mut self.lifecycle.start.executor.0;
        let Some(result) = tasks.run(self.cx.now, &mut self.cx.ops) else { return };
        match result {
            Ok(Progress::Scanned(scan)) => self.on_scanned(*scan),
            Ok(Progress::Loaded(loaded)) => self.on_loaded(*loaded),
            Ok(Progress::IdentityStored) => self.obtain_metadata(),
            Ok(Progress::Inspected(inspection)) => self.on_inspected(inspection),
            Ok(Progress::Prepared { postponed, wals }) => self.on_prepared(postponed, wals),
            Err(error) => self.cx.fail(error.to_string()),
        }
    }

    /// Takes the cluster id and the metadata directory from the validated directories.
    fn adopt_layout(&mut self, layout: DirLayout) {
        let is_member = self.cx.setup.membership().is_some();
        // A cluster member learns the id from the controllers.
        let cluster_id = layout.cluster_id.unwrap_or_else(|| {
            if is_member { String::new() } else { self.cx.random.uuid().to_string() }
        });
        self.cx.cluster_id = Arc::from(cluster_id);

        let metadata_dir = layout.metadata_dir;
        self.cx.metadata_dir = metadata_dir;
        if self.has_own_log()
            && self.cx.setup.metadata_dir_index.is_some_and(|configured| configured != metadata_dir)
        {
            warn!(
                target: target::CONFIG,
                "the metadata log stays in {} although metadata.log.dir names another directory; \
                 Apache Kafka would not start with this configuration",
                self.cx.setup.dir(metadata_dir).path.display()
            );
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
}

//! The broker's lifecycle: startup, checkpoints and shutdown. Shard 0 coordinates the other shards
//! with messages.
//!
//! ```text
//! shard 0                                                        other shards
//! ──────────────────────────────────────────────────────────────────────────────────
//! scan all log directories and find the metadata log
//! replay it, starting from a snapshot if there is one
//! locate each partition; those in a missing directory are offline
//! format new directories, rename strays, remove clean shutdown markers
//! after an unclean shutdown: scan the write-ahead logs
//! Open(image, checkpoints) ────────────────────────────────────▶ open partitions
//! after an unclean shutdown: rewrite and fsync the checkpoints   the same
//! remove the write-ahead logs ◀──────────────────── Recovered ── checkpoints are durable
//! Renewed ─────────────────────────────────────────────────────▶
//! all shards can serve ◀─────────────────────────────── Ready ── the shard can serve
//! register the broker
//! Serve ───────────────────────────────────────────────────────▶ serve clients
//! …
//! on stop: take no new requests, send responses, close logs      the same
//! all logs are closed ◀────────────────────────────── Stopped ── logs are closed
//! close the metadata log, write offset files and clean shutdown markers
//! Exit ────────────────────────────────────────────────────────▶ finished
//! ```
//!
//! Connections that arrive before `Serve` wait in their sockets. A standalone node with many logs
//! sends `Ready` early, and opens most of them after `Serve` (`replicas/deferred.rs`).

mod checkpoint_file;
mod dirs;
pub(crate) mod errors;
mod files;
mod founding;
mod image;
mod load;
mod locations;
mod lost;
mod membership;
mod metadata_log;
mod moves;
mod offsets;
mod placing;
mod postponed;
mod prepare;
mod reclaim;
mod renewal;
mod replay;
mod scan;
mod start;
mod stop;
mod strays;
mod truncations;

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_engine::LeaderEpoch;
use millrace_io::deadlines::Deadlines;
use millrace_io::{Completion, Mono, ShardId, Token};
use millrace_logging::target;
use millrace_replication::{Image, ImageDelta};
use millrace_wire::Uuid;
use tracing::debug;

use crate::context::{
    Context, LogOffsets, MessageBatch, PartitionId, Phase, StartupState, TokenOwner,
};
use crate::coordinators::{Coordinators, CoordinatorsMut};
use crate::lifecycle::start::Start;
use crate::metadata::{Metadata, MetadataMut, MetadataNotice, Registration};
use crate::network::Network;
use crate::replicas::Replicas;
use crate::upkeep::Upkeep;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The shard writes its checkpoints.
    Checkpoint,
    /// A step of the renewal is retried.
    Renewal,
    /// Kafka's checkpoint files are written.
    OffsetFiles,
    /// The metadata log retries opening after a shortage of file descriptors or memory.
    MetadataLog,
    /// A node with an empty disk has listened long enough for an existing cluster.
    Founding,
    /// The grace period for outstanding requests at shutdown is over.
    Stop,
}

#[derive(Debug)]
pub(crate) enum LifecycleMessage {
    /// The receiver opens its partitions of `image`, using the checkpoints in `on_disk`.
    Open {
        image: Arc<Image>,
        on_disk: Arc<StartupState>,
        cluster_id: Arc<str>,
        metadata_epoch: LeaderEpoch,
    },
    /// The sender cannot serve before the renewal, so the receiver opens its deferred logs now.
    OpenDeferred,
    /// The sender has opened all its logs, except for these, and has replaced its checkpoints.
    Recovered { failed: Vec<PartitionId> },
    /// No checkpoint or write-ahead log describes records that recovery has dropped.
    Renewed,
    /// The sender can serve clients.
    Ready,
    /// A notice waits in the same queue as the other messages while logs are deferred.
    Notice(MetadataNotice),
    /// Shard 0 requests the offsets of the receiver's logs for Kafka's checkpoint files.
    ReportOffsets,
    /// The offsets of the sender's logs, or `None` if none changed since its last report.
    Offsets(Option<Vec<LogOffsets>>),
    /// The sender found that a log directory is gone.
    LostDir(usize),
    /// The sender's logs are closed. The next startup must recover the `unclean` log directories.
    Stopped { logs: Vec<LogOffsets>, unclean: BTreeSet<usize> },
}

#[derive(Debug, Default)]
pub(crate) struct Lifecycle {
    /// The number of shards that have not yet reported the current step (shard 0 only).
    shards_left: u16,
    /// The progress of startup (shard 0 only).
    start: Start,
    founding: founding::Founding,
    writes: files::CheckpointWrites,
    /// The size of the last checkpoints.
    checkpoint_bytes: u64,
    /// Whether another shard waits for the deferred logs before it can serve.
    is_awaited: bool,
    is_renewed: bool,
    /// Kafka's checkpoint files (shard 0 only).
    offset_files: offsets::OffsetFiles,
    stop: stop::Stop,
    /// Read-only log directories, which get no new partitions (shard 0 only).
    avoided: BTreeSet<usize>,
    /// The log directories that were missing at startup and still have replicas (shard 0 only).
    missing_dirs: Vec<Uuid>,
    metadata_log_deadline: Option<Mono>,
    /// The log directories with which the broker will register (shard 0 only).
    registration: Registration,
    renewal: renewal::Renewal,
    truncations: truncations::Truncations,
    /// The messages that wait because of [`Supervisor::must_hold`].
    held: Vec<LifecycleMessage>,
    /// The work that startup could not do on a full disk (shard 0 only).
    postponed: postponed::Postponed,
    /// The strays that are deleted once their partitions are healthy (shard 0 only).
    replaced: Vec<reclaim::ReplacedReplica>,
    /// The disagreements between the brokers' settings that have been logged (shard 0 only).
    disagreements: Vec<String>,
    deadlines: Deadlines<Timer>,
}

impl Lifecycle {
    pub(crate) fn new(shards: u16) -> Self {
        Self { shards_left: shards, ..Self::default() }
    }

    pub(crate) fn next_deadline(&self) -> Option<Mono> {
        self.deadlines.next()
    }
}

/// [`Lifecycle`] with the components that it starts and stops, borrowed for one call.
pub(crate) struct Supervisor<'a> {
    pub lifecycle: &'a mut Lifecycle,
    pub cx: &'a mut Context,
    pub network: &'a mut Network,
    pub replicas: &'a mut Replicas,
    pub upkeep: &'a mut Upkeep,
    pub metadata: &'a mut Metadata,
    pub coordinators: &'a mut Coordinators,
}

impl Supervisor<'_> {
    const fn metadata(&mut self) -> MetadataMut<'_> {
        MetadataMut { state: self.metadata, cx: self.cx, network: self.network }
    }

    const fn coordinators(&mut self) -> CoordinatorsMut<'_> {
        let Self { coordinators: state, cx, network, replicas, .. } = self;
        CoordinatorsMut { state, cx, network, replicas }
    }

    /// Begins startup in the first turn.
    #[cold]
    pub(crate) fn begin_lifecycle(&mut self) {
        self.cx.phase = Phase::Starting;
        if self.cx.id == ShardId(0) {
            self.network.watch_certificates(self.cx);
            self.begin_start();
        }
    }

    /// Whether a message concerns logs that cannot take it yet.
    fn must_hold(&self, message: &LifecycleMessage) -> bool {
        let is_opening = self.replicas.has_deferred_logs() && self.cx.phase >= Phase::Serving;
        let LifecycleMessage::Notice(MetadataNotice::Image(_, delta)) = message else {
            return is_opening && matches!(message, LifecycleMessage::ReportOffsets);
        };

        // A shard that recovers from a stall receives several images at once.
        if self.replicas.is_applying_image() {
            return true;
        }

        // An image that only allocates producer ids is not held, because a new idempotent
        // producer needs a block of ids before its first record.
        let other_changes =
            || ImageDelta { producer_ids_changed: false, ..ImageDelta::clone(delta) };
        // After a crash, a successor of the deleted topic would adopt a directory without an id.
        // It must not take the name of a directory that a move is renaming either.
        let frees_name = !delta.deleted_topics.is_empty()
            && (self.replicas.has_unidentified_logs() || self.upkeep.moves().is_switching_dirs());
        (is_opening && !other_changes().is_empty()) || frees_name
    }

    pub(crate) fn on_lifecycle_message(&mut self, from: ShardId, message: LifecycleMessage) {
        let is_image =
            |message: &_| matches!(message, LifecycleMessage::Notice(MetadataNotice::Image(..)));
        // Images must be applied in order, so one that is held also holds the later ones.
        let is_queued = is_image(&message) && self.lifecycle.held.iter().any(is_image);
        if is_queued || self.must_hold(&message) {
            // A topic deletion is held until every log has stored its topic id.
            self.replicas.hurry_topic_ids();
            return self.lifecycle.held.push(message);
        }

        match message {
            // A stop request has already aborted startup.
            LifecycleMessage::Open { .. } if self.cx.is_stopping() => {}
            LifecycleMessage::Open { image, on_disk, cluster_id, metadata_epoch } => {
                self.cx.cluster_id = cluster_id;
                self.cx.metadata_epoch = metadata_epoch;
                self.cx.phase = Phase::Opening;
                debug!(target: target::SERVER, shard = self.cx.id.0, "the shard opens its partitions");
                self.plan_renewal(&on_disk);
                self.apply_first_image(image, on_disk);
            }
            LifecycleMessage::OpenDeferred => self.lifecycle.is_awaited = true,
            LifecycleMessage::Recovered { failed } => self.on_shard_recovered(failed),
            LifecycleMessage::Renewed => {
                self.lifecycle.is_renewed = true;
                self.report_ready();
            }
            LifecycleMessage::Ready => self.on_shard_ready(),
            LifecycleMessage::Notice(notice) => self.on_notice(notice),
            LifecycleMessage::Stopped { logs, unclean } => self.on_shard_stopped(logs, unclean),
            LifecycleMessage::ReportOffsets => self.report_offsets(),
            LifecycleMessage::Offsets(offsets) => self.on_offsets(from, offsets),
            LifecycleMessage::LostDir(dir) => self.take_dir_offline(dir),
        }
    }

    fn on_notice(&mut self, notice: MetadataNotice) {
        match notice {
            MetadataNotice::Serve => self.serve(),
            MetadataNotice::Image(image, delta) => self.apply_image(image, &delta),
            MetadataNotice::StoredImage(image) => {
                self.cx.set_image(image);
                self.network.update_logins(self.cx);
                self.network.update_authorizer(self.cx);
            }
            MetadataNotice::Control(control, cluster_id) => {
                self.cx.control = control;
                self.cx.cluster_id = cluster_id;
                if self.cx.setup.membership().is_some() {
                    self.expect_peers();
                }
                self.network.open_listeners(self.cx);
            }
            MetadataNotice::Probed(caller) => self.on_probed(&caller),
            MetadataNotice::LeaseGranted(until) => self.replicas.on_lease_granted(self.cx, until),
            MetadataNotice::LeaseRevoked(number) => self.replicas.on_lease_revoked(self.cx, number),
            MetadataNotice::Isolated => self.replicas.sync_possible_only_copies(),
            MetadataNotice::Leave => {
                self.metadata.on_left();
                self.begin_stop();
            }
        }
    }

    pub(crate) fn on_lifecycle_completion(&mut self, completion: Completion<MessageBatch>) {
        let is_handled =
            self.on_renewal_completion(&completion) || self.on_postponed_completion(&completion);
        if !is_handled && self.cx.is_stopping() {
            self.on_stop_completion(completion);
        }
    }

    /// Advances startup or shutdown if the current step is complete. Returns true on progress.
    #[inline(never)]
    pub(crate) fn advance_lifecycle(&mut self) -> bool {
        let is_opening = self.cx.phase == Phase::Opening;
        if is_opening && self.replicas.open_more(self.cx) {
            return true;
        }
        if is_opening && self.replicas.partitions().opening_count() == 0 {
            self.cx.phase = Phase::Renewing;
            if !self.replicas.has_deferred_logs() {
                self.renew_next();
            } else if self.replicas.has_diverged_logs() {
                // A diverged log serves nothing before the renewal, which needs all logs open.
                self.cx.send_all(|| LifecycleMessage::OpenDeferred);
            } else {
                self.report_ready();
            }
            return true;
        }

        if self.replicas.is_checkpoint_due(self.lifecycle.checkpoint_bytes) {
            self.begin_checkpoints();
        }

        if self.lifecycle.held.first().is_some_and(|message| !self.must_hold(message)) {
            for message in std::mem::take(&mut self.lifecycle.held) {
                // Only images and requests for offsets are held, and shard 0 sends both.
                self.on_lifecycle_message(ShardId(0), message);
            }
            return true;
        }

        self.open_deferred()
            || self.settle_truncations()
            || self.cx.phase >= Phase::Draining && self.maybe_close_logs()
            || self.upkeep.on(self.replicas).advance_moves(self.cx)
    }

    /// Opens more deferred logs, and starts the renewal after the last. Returns true on progress.
    fn open_deferred(&mut self) -> bool {
        if !self.replicas.has_deferred_logs() {
            return false;
        }
        if self.lifecycle.is_renewed {
            // No request is queued at the end of a turn, so none can overtake the released ones.
            self.replicas.end_deferral(self.cx);
            return true;
        }

        // Deferred logs open after serving begins, unless a shard cannot serve without the renewal.
        let first_phase = if self.lifecycle.is_awaited { Phase::Renewing } else { Phase::Serving };
        let is_due = (first_phase..=Phase::Draining).contains(&self.cx.phase);
        if !is_due {
            return false;
        }

        if self.replicas.take_all_opened() {
            self.renew_next();
            return true;
        }
        self.replicas.open_deferred(self.cx)
    }

    fn report_ready(&mut self) {
        if self.cx.phase == Phase::Renewing {
            self.cx.phase = Phase::Ready;
            self.cx.send(ShardId(0), LifecycleMessage::Ready);
        }
    }

    /// Counts a shard that can serve, and registers the broker after the last one.
    fn on_shard_ready(&mut self) {
        self.lifecycle.shards_left -= 1;
        if self.lifecycle.shards_left > 0 {
            return;
        }

        // Shutdown counts the shards with the same field.
        self.lifecycle.shards_left = self.cx.setup.shards;
        let registration = std::mem::take(&mut self.lifecycle.registration);
        self.metadata().register_broker(registration);
    }

    /// Writes the checkpoints, and runs the other periodic work that shares their interval.
    fn on_checkpoint_due(&mut self) {
        self.replicas.tally_topics(self.cx);
        self.upkeep.on(self.replicas).publish_status(self.cx);
        self.cx.publish_rejections();
        self.metadata().sample_disks();
        self.metadata().publish_view();
        self.metadata().on_tallied();
        self.begin_checkpoints();
        self.lifecycle.truncations.try_again();
        self.coordinators().check_replica_snapshots();
        self.check_replaced();
        self.retry_postponed();
        if self.cx.id == ShardId(0) {
            self.cx.setup.shared.telemetry.expire(self.cx.now.mono);
        }

        self.schedule_checkpoint();
    }

    fn schedule_checkpoint(&mut self) {
        let deadline = self.cx.now.mono.plus_ms(self.cx.setup.storage.checkpoint_ms);
        self.lifecycle.deadlines.add(deadline, Timer::Checkpoint);
    }

    /// Starts to serve clients.
    pub(crate) fn serve(&mut self) {
        // A registration that a full disk postponed sends the message a second time.
        if self.cx.phase >= Phase::Serving {
            return;
        }

        self.cx.phase = Phase::Serving;
        debug!(target: target::SERVER, shard = self.cx.id.0, "the shard serves clients");
        self.replicas.start(self.cx, self.network);
        self.upkeep.on(self.replicas).start(self.cx);
        self.cx.counters.active_controller.set(self.metadata.has_controller().into());
        self.replicas.tally_topics(self.cx);
        self.upkeep.on(self.replicas).publish_status(self.cx);
        self.metadata().publish_view();
        self.network.start_all_clients(self.cx);

        self.schedule_checkpoint();
        if self.cx.id == ShardId(0) {
            self.network.apply_dynamic_certificates(self.cx);
            self.begin_offset_files();
            self.metadata().report_cordoned();
        }
        self.coordinators().begin_transactions();
    }

    /// Handles a completion of the metadata log. Startup owns the log until its last record is
    /// replayed, and shutdown waits for it to close.
    pub(crate) fn on_metadata_completion(
        &mut self,
        owner: TokenOwner,
        completion: Completion<MessageBatch>,
    ) {
        // A standalone controller's I/O may complete after the quorum has adopted its log.
        let is_stale = owner == TokenOwner::Controller && self.metadata.has_quorum();
        if self.lifecycle.start.is_reading_metadata() && owner != TokenOwner::Quorum && !is_stale {
            return self.on_metadata_opening(completion);
        }

        self.metadata().on_controller_completion(owner, completion);
        self.maybe_end_stop();
    }

    /// Runs the earliest timer, which must be due.
    pub(crate) fn on_timer(&mut self) {
        let Some(timer) = self.lifecycle.deadlines.pop_due(self.cx.now.mono) else { return };
        match timer {
            Timer::Checkpoint => self.on_checkpoint_due(),
            Timer::Renewal => self.renew_next(),
            Timer::OffsetFiles => self.on_offset_files_due(),
            Timer::MetadataLog => self.on_metadata_due(),
            Timer::Founding => self.on_founding_due(),
            Timer::Stop => self.on_stop_due(),
        }
    }
}

/// Returns a token for a lifecycle operation.
const fn token(seq: u32) -> Token {
    TokenOwner::Lifecycle.token(seq)
}

//! A broker's life: start, checkpoints, stop. Shard 0 leads, the others follow its letters.
//!
//! ```text
//! shard 0                                                              other shards
//! ──────────────────────────────────────────────────────────────────────────────────
//! look what lies in all log dirs, and find the metadata log
//! open it, replay it (from a snapshot, if there is one)
//! find out where each partition lies; what is in a missing log dir is offline
//! mark new log dirs, put strays aside, remove the clean-stop markers
//! after an unclean stop: replay write-ahead logs
//! Open(image, checkpoints) ───────────────────────────────────────────▶ open their partitions
//! after an unclean stop: the checkpoint is written anew, and synced     the same
//! all partitions open  ◀───────────────────────────────────── Ready ─── all partitions open
//! register the broker
//! Serve ──────────────────────────────────────────────────────────────▶ let clients speak
//!    …
//! stop asked: no new requests, replies leave, logs close               the same
//! all logs closed      ◀───────────────────────────────────── Stopped ─ all logs closed
//! metadata log closes, offsets and the clean-stop marker are written
//! Exit ───────────────────────────────────────────────────────────────▶ finished
//! ```
//!
//! Connections that come before `Serve` wait in their sockets. After a clean stop most logs are opened behind it
//! (`deferred.rs`).

mod deferred;
mod dirs;
mod files;
mod founding;
mod known;
mod locations;
mod lost;
mod metadata;
mod offsets;
mod placing;
mod postponed;
mod renewal;
mod replay;
mod start;
mod stop;
mod strays;
mod truncations;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::{LeaderEpoch, ShardCheckpoint};
use millrace_io::ticket::Ticket;
use millrace_io::{Completion, Mono, Op, OpenMode, ShardId, Token};
use millrace_net::messages::api_versions::{ApiVersion, Caller};
use millrace_replication::{BrokerId, Image, ImageDelta};
use millrace_wire::Uuid;

use super::cluster::{Control, Identity};
use super::{Due, LIFECYCLE_OWNER, Pending, Shard, Turn};
use crate::controller::{
    AdminRequest, AdminResponse, Charge, Controller, ControllerAction, Registration,
};
use crate::setup::METADATA_LEADER_EPOCH;
use crate::shard::message_batch::{Message, MessageBatch, PartitionId};

pub(in crate::shard) use known::Known;
pub(in crate::shard) use locations::{Location, other_replicas};
pub(in crate::shard) use metadata::metadata_log_config;
use start::Start;
pub(crate) use start::failure_text;

/// What shards tell each other about their lives.
#[derive(Debug)]
pub(crate) enum LifecycleMessage {
    /// Open your partitions.
    Open {
        /// The cluster as the metadata log leaves it.
        image: Arc<Image>,
        /// What the last process left for opening logs quickly.
        known: Arc<Known>,
        /// The cluster's id.
        cluster_id: Arc<str>,
        /// The leader epoch in which the metadata log goes on.
        metadata_epoch: LeaderEpoch,
    },
    /// The sender's partitions are open.
    Ready,
    /// Serve clients.
    Serve,
    /// The cluster's state has changed.
    Image(Arc<Image>, Arc<ImageDelta>),
    /// The sender works by the newest image.
    Applied,
    /// The sender's logs are closed.
    Stopped {
        /// They stand like this.
        logs: Vec<offsets::Standing>,
        /// Log dirs of which something could not be written: the next start recovers their logs.
        unclean: BTreeSet<usize>,
    },
    /// Tell where your logs stand.
    ReportOffsets,
    /// The sender's logs stand like this; none if none has moved since it was last told.
    Offsets(Option<Vec<offsets::Standing>>),
    /// A folder that was in a partition's way is gone.
    Vacated {
        /// The log dir.
        dir: usize,
        /// The name that is free.
        directory: String,
    },
    /// The sender has found that a log dir is gone.
    LostDir(usize),
    /// A partition of the sender was made in a log dir that the metadata does not name yet.
    Chosen(PartitionId, Uuid),
    /// This node is one of several, which decide together. So they know where the controller is now, and of
    /// which cluster they are.
    Control(Control, Arc<str>),
    /// A replica of the sender's has no room, and holds others up.
    StepAside,
    /// Another node leads the quorum, or none.
    ActiveController(BrokerId),
    /// The cluster as it was when this node last knew it.
    Known(Arc<Image>),
    /// What the controller serves: clients are offered no more of what is handed on to it.
    Controls(Arc<[ApiVersion]>),
    /// What this node reports to the probes of other nodes.
    Identity(Arc<Identity>),
    /// Another node has probed the sender.
    Probed(Box<Caller>),
    /// The controller has led elsewhere what was led here: stop.
    Leave,
    /// Everything is written: end.
    Exit,
}

/// Where a shard's life stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// Not begun.
    Unborn,
    /// Reading what there is; shard 0 only, the others wait.
    Starting,
    /// Its partitions are opening.
    Opening,
    /// They are open; its checkpoint is being replaced.
    Renewing,
    /// They are open.
    Ready,
    /// Clients are served.
    Serving,
    /// No new requests; replies leave.
    Draining,
    /// Logs are closing.
    Closing,
    /// Closed; waits for the others.
    Closed,
    /// Nothing is left to do.
    Finished,
}

/// A shard's life.
#[derive(Debug)]
pub(super) struct Lifecycle {
    phase: Phase,
    /// Shards that have not reported yet, in whatever is waited for (shard 0 only).
    shards_left: u16,
    /// Shard 0's start.
    start: Start,
    founding: founding::Founding,
    /// Checkpoints that are being written, by job.
    writes: BTreeMap<u32, files::SlowWrite>,
    /// Kafka's checkpoint files (shard 0 only).
    offset_files: offsets::OffsetFiles,
    /// Steps of the last writes before the end.
    stop: stop::Stop,
    pub(super) cluster_id: Arc<str>,
    /// The metadata log's leader epoch; it has one voter, so it stays while the process lives.
    metadata_epoch: LeaderEpoch,
    /// Log dirs that get no new partitions, because they are read-only (shard 0 only).
    avoided: BTreeSet<usize>,
    /// When the metadata log wants its timer.
    controller_deadline: Option<Mono>,
    /// What the broker will say of its log dirs (shard 0 only).
    registration: Registration,
    /// What was found at the start and goes into the log of the process.
    pub(super) notes: Vec<String>,
    renewal: renewal::Renewal,
    truncations: truncations::Truncations,
    /// While there are logs that the start has not waited for.
    deferred: Option<deferred::Deferred>,
    /// What the start could not do on a full disk (shard 0 only).
    postponed: postponed::Postponed,
}

impl Lifecycle {
    pub(super) fn new(shards: u16) -> Self {
        Self {
            phase: Phase::Unborn,
            shards_left: shards,
            start: Start::default(),
            founding: founding::Founding::default(),
            writes: BTreeMap::new(),
            offset_files: offsets::OffsetFiles::default(),
            stop: stop::Stop::default(),
            cluster_id: Arc::from(""),
            metadata_epoch: LeaderEpoch(METADATA_LEADER_EPOCH),
            avoided: BTreeSet::new(),
            controller_deadline: None,
            registration: Registration::default(),
            notes: Vec::new(),
            renewal: renewal::Renewal::default(),
            truncations: truncations::Truncations::default(),
            deferred: None,
            postponed: postponed::Postponed::default(),
        }
    }
}

impl Shard {
    /// True from when clients may speak until the stop.
    pub fn is_serving(&self) -> bool {
        self.lifecycle.phase == Phase::Serving
    }

    /// True once a stop was asked for.
    pub fn is_stopping(&self) -> bool {
        self.lifecycle.phase >= Phase::Draining
    }

    /// Whether the logs there were are closed, or are being closed.
    pub(super) fn has_closed_logs(&self) -> bool {
        self.lifecycle.phase >= Phase::Closing
    }

    /// True when the shard has nothing left to do: its thread may end.
    pub fn is_finished(&self) -> bool {
        self.lifecycle.phase == Phase::Finished
    }

    /// The cluster's id, once the start has found or made it.
    pub fn cluster_id(&self) -> Arc<str> {
        Arc::clone(&self.lifecycle.cluster_id)
    }

    /// The metadata log's leader epoch.
    pub(crate) const fn metadata_epoch(&self) -> LeaderEpoch {
        self.lifecycle.metadata_epoch
    }

    /// Adds a line for the process's log.
    pub(crate) fn note(&mut self, line: String) {
        self.lifecycle.notes.push(line);
    }

    /// Lines for the process's log that gathered since the last call.
    pub fn take_notes(&mut self) -> Vec<String> {
        std::mem::take(&mut self.lifecycle.notes)
    }

    /// The first turn starts everything.
    pub(super) fn begin_lifecycle(&mut self, turn: &mut Turn) {
        if self.lifecycle.phase != Phase::Unborn {
            return;
        }
        self.lifecycle.phase = Phase::Starting;
        if self.id == ShardId(0) {
            self.begin_start(turn);
        }
    }

    pub(super) fn on_lifecycle_message(
        &mut self,
        turn: &mut Turn,
        from: ShardId,
        message: LifecycleMessage,
    ) {
        if let Some(deferred) = &mut self.lifecycle.deferred
            && self.lifecycle.phase >= Phase::Serving
            && matches!(message, LifecycleMessage::Image(..) | LifecycleMessage::ReportOffsets)
        {
            return deferred.messages.push(message);
        }
        match message {
            // A stop that came with it, or before it, has ended the start.
            LifecycleMessage::Open { .. } if self.is_stopping() => {}
            LifecycleMessage::Open { image, known, cluster_id, metadata_epoch } => {
                self.lifecycle.cluster_id = cluster_id;
                self.lifecycle.metadata_epoch = metadata_epoch;
                self.lifecycle.phase = Phase::Opening;
                self.plan_renewal(&known);
                self.open_all(turn, image, known);
            }
            LifecycleMessage::Ready => self.on_shard_ready(turn),
            LifecycleMessage::Serve => self.serve(turn),
            LifecycleMessage::Image(image, delta) => {
                self.apply_image(turn, image, &delta);
                self.maybe_report_applied(turn);
            }
            LifecycleMessage::Applied => {
                if self.member.is_some() {
                    self.on_metadata_applied(turn);
                } else if let Some(controller) = &mut self.controller {
                    controller.on_applied(turn.now, turn.ops);
                    self.execute_actions(turn);
                }
            }
            LifecycleMessage::Known(image) => {
                self.image = image;
                self.update_logins();
                self.update_authorizer();
            }
            LifecycleMessage::Control(control, cluster_id) => {
                self.control = control;
                self.lifecycle.cluster_id = cluster_id;
                self.open_listeners(turn);
            }
            LifecycleMessage::Stopped { logs, unclean } => {
                self.on_shard_stopped(turn, logs, unclean);
            }
            LifecycleMessage::ReportOffsets => self.report_offsets(),
            LifecycleMessage::Offsets(standings) => self.on_offsets(turn, from, standings),
            LifecycleMessage::Vacated { dir, directory } => self.on_vacated(turn, dir, &directory),
            LifecycleMessage::LostDir(dir) => self.give_up_dir(dir),
            LifecycleMessage::Chosen(partition, dir) => {
                self.on_directory_chosen(turn, (partition, dir));
            }
            LifecycleMessage::StepAside => self.on_step_aside(turn),
            LifecycleMessage::ActiveController(id) => self.active_controller = id,
            LifecycleMessage::Controls(apis) => self.controller_apis = Some(apis),
            LifecycleMessage::Identity(identity) => self.identity = identity,
            LifecycleMessage::Probed(caller) => self.on_probed(turn, &caller),
            LifecycleMessage::Leave => {
                self.is_leaving = true;
                self.begin_stop(turn);
            }
            LifecycleMessage::Exit => self.lifecycle.phase = Phase::Finished,
        }
    }

    pub(super) fn on_lifecycle_completion(
        &mut self,
        turn: &mut Turn,
        completion: Completion<MessageBatch>,
    ) {
        if self.on_slow_write_completion(turn, &completion) {
            return;
        }
        if self.lifecycle.phase == Phase::Starting {
            self.on_start_completion(turn, completion);
        } else if self.on_renewal_completion(turn, &completion)
            || self.on_postponed_completion(turn, &completion)
        {
            // It was one of those.
        } else if self.is_stopping() {
            self.on_stop_completion(turn, completion);
        }
    }

    pub(super) fn on_controller_completion(
        &mut self,
        turn: &mut Turn,
        completion: Completion<MessageBatch>,
    ) {
        // From the last record replayed on, the controller has the log; what was under way then may
        // end in the same turn.
        if self.lifecycle.start.is_reading_metadata() {
            self.on_metadata_opening(turn, completion);
            return;
        }
        if self.has_quorum() {
            return self.on_quorum_completion(turn, completion);
        }
        if let Some(controller) = &mut self.controller {
            controller.on_completion(turn.now, completion, turn.ops);
        }
        self.execute_actions(turn);
        self.maybe_end_stop(turn);
    }

    pub(super) fn on_controller_due(&mut self, turn: &mut Turn) {
        self.lifecycle.controller_deadline = None;
        if self.lifecycle.start.is_reading_metadata() {
            self.on_metadata_due(turn);
            return;
        }
        if let Some(controller) = self.controller.as_mut().filter(|it| !it.is_elected()) {
            controller.on_timer(turn.now, turn.ops);
        }
        self.execute_actions(turn);
    }

    pub(super) fn on_admin_request(
        &mut self,
        turn: &mut Turn,
        ticket: Ticket,
        request: (AdminRequest, Option<Charge>),
    ) {
        if !self.maybe_raise_kraft_version(turn, ticket, &request.0) {
            return;
        }
        if let Some(controller) = &mut self.controller {
            controller.request(turn.now, turn.ops, ticket, request);
            self.execute_actions(turn);
        } else {
            self.on_own_request(turn, ticket, request.0);
        }
    }

    /// The answer to an ask that no controller here has decided on, or not for certain.
    pub(super) fn on_elsewhere(&mut self, turn: &mut Turn, ticket: Ticket) {
        if let Some(Pending::Admin(_)) = self.requests.get(ticket.request)
            && let Some(Pending::Admin(waiting)) = self.requests.remove(ticket.request)
        {
            self.finish_elsewhere(turn, *waiting);
        } else {
            self.on_admin_response(turn, ticket, AdminResponse::LogFailed, 0);
        }
    }

    /// Does what the controller wants done.
    pub(super) fn execute_actions(&mut self, turn: &mut Turn) {
        let actions = self.controller.as_mut().map(Controller::take_actions).unwrap_or_default();
        for action in actions {
            self.grant(turn, action);
        }
        if self.has_quorum() {
            return;
        }
        self.serve_observers(turn);
        let log = self.controller.as_mut().and_then(Controller::log_mut);
        let deadline = log.and_then(|log| log.next_deadline());
        self.set_controller_deadline(turn, deadline);
    }

    pub(super) fn grant(&mut self, turn: &mut Turn, action: ControllerAction) {
        match action {
            ControllerAction::Response(ticket, response, wait_ms) => {
                if self.quotas.is_active {
                    self.report_quota_use_soon(turn.now.mono);
                }
                self.send(ticket.origin, Message::AdminResponse { ticket, response, wait_ms });
            }
            ControllerAction::Elsewhere(ticket) => {
                self.send(ticket.origin, Message::Elsewhere(ticket));
            }
            ControllerAction::Publish(image, delta) => self.send_all(|| {
                Message::Lifecycle(LifecycleMessage::Image(Arc::clone(&image), Arc::clone(&delta)))
            }),
            ControllerAction::Append(batch, offset) => self.append_to_quorum(turn, &batch, offset),
            ControllerAction::Found(ticket, outcome) => self.on_metadata_found(ticket, outcome),
            ControllerAction::Registered => {
                self.send_all(|| Message::Lifecycle(LifecycleMessage::Serve));
            }
            ControllerAction::Watch => self.watch_sessions(turn),
            ControllerAction::Note(line) => self.note(line),
            ControllerAction::Leave => self.leave(turn),
            ControllerAction::End(reason) => {
                // The others end with it, as if killed: who would tell them that they may?
                self.send_all(|| Message::Lifecycle(LifecycleMessage::Exit));
                self.fail_start(reason);
            }
        }
    }

    /// Wakes whoever has the metadata log for its timer.
    fn set_controller_deadline(&mut self, turn: &Turn, deadline: Option<Mono>) {
        // In the future in any case: deadlines that are due are worked off in a loop.
        let soonest = turn.now.mono.plus_ms(1);
        let deadline = deadline.map(|at| at.max(soonest));
        self.deadlines.reset(&mut self.lifecycle.controller_deadline, deadline, Due::Controller);
    }

    /// Goes on to the next phase if what this one waits for is there. True if it did.
    pub(super) fn advance_lifecycle(&mut self, turn: &mut Turn) -> bool {
        let is_opening = self.lifecycle.phase == Phase::Opening;
        if is_opening && self.open_more(turn) {
            return true;
        }
        if is_opening && self.partitions.opening == 0 {
            self.report_recovery();
            self.begin_renewal(turn);
            return true;
        }
        self.open_deferred(turn) || self.settle_truncations(turn) || self.maybe_close_logs(turn)
    }

    /// Shard 0: the partitions of all shards are open.
    fn on_shard_ready(&mut self, turn: &mut Turn) {
        self.lifecycle.shards_left -= 1;
        if self.lifecycle.shards_left > 0 {
            return;
        }
        self.lifecycle.shards_left = self.setup.shards;
        self.remove_extra_checkpoints(turn);
    }

    /// Shard 0: the broker is registered.
    fn register(&mut self, turn: &mut Turn) {
        let registration = std::mem::take(&mut self.lifecycle.registration);
        if self.member.is_some() {
            return self.join_cluster(turn, registration);
        }
        if let Some(controller) = &mut self.controller {
            controller.register(turn.now, turn.ops, registration);
        }
        self.execute_actions(turn);
    }

    /// From here on clients are served.
    fn serve(&mut self, turn: &mut Turn) {
        // The second time it is the registration that a full disk put off.
        if self.lifecycle.phase >= Phase::Serving {
            return;
        }
        self.lifecycle.phase = Phase::Serving;
        self.count_replicas();
        self.counters.active_controller.set(self.controller.is_some().into());
        self.begin_following(turn);
        self.counters.serving.set(1);
        self.start_all_clients(turn);
        if self.id == ShardId(0) {
            self.watch_certificates(turn);
        }
        let now = turn.now.mono;
        self.deadlines.add(now.plus_ms(self.setup.initial_task_delay_ms), Due::Retention);
        self.schedule_producer_expiry(turn);
        self.deadlines.add(now.plus_ms(self.setup.checkpoint_ms), Due::Checkpoint);
        if self.id == ShardId(0) {
            self.begin_offset_files(turn);
        }
        self.look_at_replicas_later(turn);
        self.begin_compactions(turn);
        self.begin_scrub(turn);
        self.begin_transactions(turn);
    }

    /// Writes the shard's checkpoints, unless one is being written.
    pub(super) fn on_checkpoint_due(&mut self, turn: &mut Turn) {
        self.tally_topics(turn.now.mono);
        let is_due = self.partitions.is_changed && !self.has_deferred_logs();
        if is_due && !self.is_writing_checkpoints() && !self.is_stopping() {
            self.partitions.is_changed = false;
            self.begin_checkpoints(turn);
        }
        self.lifecycle.truncations.try_again();
        self.pursue_postponed(turn);
        self.deadlines.add(turn.now.mono.plus_ms(self.setup.checkpoint_ms), Due::Checkpoint);
    }

    /// What a later start needs to open this shard's logs in a log dir without reading them.
    fn shard_checkpoint(&self, log_dir: usize) -> Bytes {
        let partitions = self
            .partitions
            .iter()
            .filter(|partition| partition.log_dir == log_dir)
            .filter_map(|partition| {
                let directory = format!("{}-{}", partition.topic, partition.id.index);
                let checkpoint = match &partition.opening {
                    Some(opening) => opening.carried()?,
                    // Half of what it knows is of the records that go.
                    None if partition.is_half_partitioned() => return None,
                    None => partition.log.checkpoint(),
                };
                Some((directory, partition.id.topic.0, checkpoint))
            })
            .collect();
        let checkpoint = ShardCheckpoint {
            cache_id: self.setup.log_dirs[log_dir].cache_id,
            broker_epoch: Some(self.broker_epoch()),
            partitions,
        };
        Bytes::from(checkpoint.encode())
    }

    /// The epoch of this broker's registration; -1 before the first.
    pub(super) fn broker_epoch(&self) -> i64 {
        let node = BrokerId(self.setup.node_id);
        self.image.broker(node).map_or(-1, |broker| broker.epoch)
    }
}

/// A token of this shard's life.
const fn token(seq: u32) -> Token {
    Token { owner: LIFECYCLE_OWNER, seq }
}

/// Opens a file that is made anew.
fn create<M>(seq: u32, path: std::path::PathBuf) -> Op<M> {
    Op::Open { token: token(seq), path, mode: OpenMode::Create }
}

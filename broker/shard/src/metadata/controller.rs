//! The active controller, which runs on shard 0 and is the only writer of the metadata log.
//!
//! The controller validates a request against the current image and appends the resulting records.
//! Once they are committed, it replays them into a new image and sends that to every shard. It
//! responds when all shards have applied the image, so the client's next request sees the change on
//! any connection.
//!
//! ```text
//! request ─▶ queue ─▶ decide ─▶ append ─▶ commit ─▶ replay ─▶ all shards apply ─▶ respond
//!                       └─────────────────── nothing to change ──────────────────────┘
//! ```
//!
//! Only one change is in flight, so every decision sees all earlier changes. With a quorum, the
//! queued requests are appended as one batch (`lead.rs`). Source: KIP-500, KIP-630, KIP-631.

pub(crate) mod balancer;
pub(crate) mod brokers;
pub(crate) mod internal_topics;
pub(crate) mod lead;
pub(crate) mod quorum;
mod verdicts;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use millrace_collections::CollectTree as _;
use millrace_config::{View, setting};
use millrace_engine::{
    BatchBuilder, BatchFlags, BatchSpec, DeletionCause, Log, LogEvent, Offset, ProducerRules,
    ReadOutcome, ReadRequest, ValidatedBatch,
};
use millrace_io::ticket::Ticket;
use millrace_io::{Completion, IoError, IoErrorKind, Mono, Now, Op, WallMs};
use millrace_logging::target;
use millrace_net::quota::{Buckets, Overdrawn, QuotaClient, QuotaEntity, Rules, UsageTotals};
use millrace_replication::control::ControlRecord;
use millrace_replication::controller::tier::alter_checking_downloads;
use millrace_replication::controller::{
    self, Context, METADATA_VERSION, Refusal, TokenChange, TokenError,
};
use millrace_replication::defaults::SAFE_REPLICAS;
use millrace_replication::placement::FullDirs;
use millrace_replication::random::Random;
use millrace_replication::{BrokerId, Image, ImageDelta, ImageDraft, Record};
use millrace_wire::Uuid;
use tracing::debug;

use crate::context::{
    AdminRequest, AdminResponse, BrokerRequest, Charge, MessageBatch, PartitionId, TokenOwner,
};
use crate::metadata::controller::balancer::BalancerHost;
use crate::metadata::controller::brokers::Brokers;
use crate::metadata::controller::lead::Lead;
use crate::metadata::history::{Cause, History};
use crate::settings::topic_config;
use crate::setup::Setup;

pub(crate) use millrace_quorum::snapshot::{self, replay};

/// The log directory information with which this broker registers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Registration {
    /// The ids of the online log directories.
    pub log_dirs: Vec<Uuid>,
    /// The id of the directory that holds the metadata log. It need not be in `log_dirs`.
    pub metadata: Uuid,
    /// The partitions that are in a different log directory than the metadata records.
    pub assigned: Vec<(PartitionId, Uuid)>,
    /// The broker epoch at the previous process's clean shutdown, or -1.
    pub previous_epoch: i64,
}

/// An action that the shard executes for the controller.
#[derive(Debug)]
pub(crate) enum ControllerAction {
    /// Send a response.
    Response(PendingResponse),
    /// Send an image to every shard.
    Publish(Arc<Image>, Arc<ImageDelta>),
    /// Deliver the result of an observer's metadata log read.
    ReadReady(u64, ReadOutcome),
    /// Continue startup, because the broker is registered.
    Registered,
    /// Append a batch to the quorum's log at this base offset, and report the result.
    Append(Box<ValidatedBatch>, i64),
    /// Start the timer that calls [`Controller::on_time`].
    Watch,
    /// Stop this node's broker, whose controlled shutdown is complete.
    Leave,
    /// Exit the process, because the metadata can no longer be changed.
    End(String),
}

/// A request that waits for the change in flight to end.
#[derive(Debug)]
struct QueuedRequest {
    ticket: Ticket,
    request: AdminRequest,
    charge: Option<Charge>,
    /// Whether the request has already waited for a lease.
    was_parked: bool,
}

/// A response that has not been sent yet.
#[derive(Debug)]
pub(crate) struct PendingResponse {
    pub ticket: Ticket,
    pub response: AdminResponse,
    /// The throttle time.
    pub wait_ms: u64,
}

impl ControllerAction {
    const fn unthrottled_response(ticket: Ticket, response: AdminResponse) -> Self {
        Self::Response(PendingResponse { ticket, response, wait_ms: 0 })
    }
}

type Ops = Vec<Op<MessageBatch>>;

/// The originator of the change in flight.
#[derive(Debug)]
enum Requester {
    Clients(Vec<PendingResponse>),
    /// This node's broker, which registers at startup.
    Registration,
    /// The controller itself.
    Controller,
}

/// The progress of the one change that may be in flight.
#[derive(Debug)]
enum Change {
    None,
    /// The registration in a new cluster waits while the bootstrap records are read.
    Formatting,
    /// The log is being transferred to a quorum.
    HandingOver,
    /// The records are appended but not yet committed.
    Appending {
        requester: Requester,
        entries: Entries,
    },
    /// The records are committed, and some shards have not applied them yet.
    Applying {
        requester: Requester,
        shards_left: u16,
    },
}

/// The records that one change appends.
#[derive(Debug, Default)]
struct Entries {
    /// Raft control records. They are written in a separate batch before `records`.
    controls: Vec<ControlRecord>,
    records: Vec<Record>,
}

impl From<Vec<Record>> for Entries {
    fn from(records: Vec<Record>) -> Self {
        Self { controls: Vec::new(), records }
    }
}

impl Entries {
    const fn is_empty(&self) -> bool {
        self.controls.is_empty() && self.records.is_empty()
    }
}

/// The token sequence numbers of the controller's own file operations.
const SEQ_SNAPSHOT: u32 = 1;
const SEQ_QUORUM_STATE: u32 = 2;
/// The files that may hold the bootstrap records, in the order in which they are tried.
const SEQ_FIRST_SNAPSHOT: u32 = 3;
const SEQ_BOOTSTRAP: u32 = 4;
/// The size limit of the bootstrap records. It allows for several hundred thousand users.
const BOOTSTRAP_BYTES_MAX: u32 = 64 << 20;

/// The longest time after the creation of a cluster for which new topics wait for its other nodes.
const FORMING_MS_MAX: u64 = 15_000;

#[derive(Debug)]
pub(crate) struct Controller {
    setup: Arc<Setup>,
    pub(crate) image: Arc<Image>,
    log: Option<Log>,
    /// This replaces `log` when a quorum replicates the metadata log.
    lead: Option<Lead>,
    /// The state of the brokers, if the cluster has more than one.
    brokers: Option<Box<Brokers>>,
    /// The nearly full log directories of this node's broker, which may send no heartbeats.
    own_full_dirs: FullDirs,
    /// Whether another controller may have been elected, so that this one must grant no lease.
    pub(crate) is_in_doubt: bool,
    balancer: BalancerHost,
    queue: VecDeque<QueuedRequest>,
    /// The requests that wait until a leader has released its lease.
    parked: Vec<QueuedRequest>,
    /// The token buckets of the controller mutation quota.
    buckets: Buckets,
    mirrors: millrace_mirror::Controller,
    reserved_names: millrace_mirror::ReservedNames,
    change: Change,
    /// What the change in flight does to brokers and partitions. It is logged once it is committed.
    uncommitted: History,
    random: Random,
    /// The random id under which this controller's changes appear in the cluster's history.
    history_id: u64,
    actions: Vec<ControllerAction>,
    /// The id of the directory that holds the metadata log.
    directory: Uuid,
    /// The pending registration. It is retried if the disk was full.
    unregistered: Option<Registration>,
    /// Whether the pending registration must be retried, as when a full disk has space again.
    must_register_again: bool,
    /// Until when new topics wait for the other nodes of `--join`, so that they get their replicas.
    forming_until: Option<Mono>,
    is_closed: bool,
    bytes_since_snapshot: u64,
    /// The end offset (exclusive) of the snapshot that is being written.
    snapshot: Option<i64>,
}

impl Controller {
    pub(crate) fn new(setup: &Arc<Setup>, seed: u64) -> Self {
        Self {
            setup: Arc::clone(setup),
            image: Arc::new(Image::empty()),
            log: None,
            lead: None,
            brokers: None,
            own_full_dirs: FullDirs::new(),
            is_in_doubt: false,
            balancer: BalancerHost::default(),
            queue: VecDeque::new(),
            parked: Vec::new(),
            buckets: Buckets::new(View::of(&setup.statics).quota_window(
                setting!("controller.quota.window.num"),
                setting!("controller.quota.window.size.seconds"),
            )),
            mirrors: millrace_mirror::Controller::default(),
            reserved_names: millrace_mirror::ReservedNames::default(),
            change: Change::None,
            uncommitted: History::default(),
            random: Random::new(seed),
            // The inverted seed keeps the id apart from the values of `random`.
            history_id: Random::new(!seed).u64(),
            actions: Vec::new(),
            directory: Uuid::ZERO,
            unregistered: None,
            must_register_again: false,
            forming_until: None,
            is_closed: false,
            bytes_since_snapshot: 0,
            snapshot: None,
        }
    }

    pub(crate) fn take_actions(&mut self) -> Vec<ControllerAction> {
        std::mem::take(&mut self.actions)
    }

    /// Takes the metadata log and the image that replaying it produced.
    pub(crate) fn begin(&mut self, log: Log, image: Arc<Image>) {
        self.log = Some(log);
        self.image = image;
    }

    pub(crate) const fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// The metadata log, unless startup or a quorum owns it.
    pub(crate) const fn log(&self) -> Option<&Log> {
        self.log.as_ref()
    }

    /// Reads the metadata log for an observer. Returns `None` if the controller does not own it.
    pub(crate) fn read_log(
        &mut self,
        now: Now,
        ops: &mut Ops,
        request: ReadRequest,
    ) -> Option<ReadOutcome> {
        Some(self.log.as_mut()?.read(now, request, ops))
    }

    pub(crate) fn close_log(&mut self, now: Now, ops: &mut Ops) {
        if let Some(log) = &mut self.log {
            log.close(now, ops);
        }
    }

    fn check_invariants(&self) {
        if self.lead.is_some() {
            debug_assert!(self.log.is_none(), "the quorum owns the log of an elected controller");
            debug_assert!(self.brokers.is_some(), "an elected controller tracks the brokers");
        } else {
            debug_assert!(!matches!(self.change, Change::HandingOver), "the log has no new owner");
        }

        if let Change::Applying { shards_left, .. } = self.change {
            debug_assert!((1..=self.setup.shards).contains(&shards_left));
        }
    }

    /// Registers this broker. In a new cluster, the bootstrap records are appended first: those
    /// from `kafka-storage format`, or this broker's defaults.
    pub(crate) fn register(&mut self, now: Now, ops: &mut Ops, registration: Registration) {
        let Some(log) = &self.log else { return };
        self.directory = registration.metadata;
        self.unregistered = Some(registration);

        // A level of 0 means that the cluster is new.
        let level = self.image.feature_level(METADATA_VERSION);
        if let Err(error) = controller::check_metadata_version(level) {
            self.actions.push(ControllerAction::End(error.to_string()));
        } else if level > 0 {
            self.append_registration(now, ops, None);
        } else {
            self.change = Change::Formatting;
            let path = log.spec().dir.join(snapshot::name(0, 0));
            ops.push(read_bootstrap(SEQ_FIRST_SNAPSHOT, path));
        }
    }

    /// Handles the read of a file that may hold the bootstrap records.
    fn on_bootstrap(&mut self, now: Now, ops: &mut Ops, seq: u32, result: Result<Bytes, IoError>) {
        let Some(log) = &self.log else { return };
        let records = match result {
            Ok(bytes) => snapshot::read_bootstrap(&bytes).map_err(|error| error.to_string()),
            Err(error) if error.kind == IoErrorKind::NotFound => Ok(None),
            Err(error) if error.kind == IoErrorKind::Exhausted => {
                Err(format!("{error}; raise LimitNOFILE (ulimit -n) and restart"))
            }
            Err(error) => Err(error.to_string()),
        };

        match records {
            // The first snapshot has no records, so the bootstrap file is tried next.
            Ok(None) if seq == SEQ_FIRST_SNAPSHOT => {
                let path = log.spec().dir.with_file_name(snapshot::BOOTSTRAP_FILE);
                ops.push(read_bootstrap(SEQ_BOOTSTRAP, path));
            }
            Ok(bootstrap_records) => {
                let path = log.spec().dir.join(quorum::STATE_FILE);
                let epoch = log.spec().leader_epoch;
                let content = quorum::state(&self.setup, epoch, self.image.quorum());
                let token = TokenOwner::Controller.token(SEQ_QUORUM_STATE);
                ops.push(Op::WriteWhole { token, path, content });
                self.append_registration(now, ops, bootstrap_records);
            }
            Err(error) => {
                let reason =
                    format!("cannot read the bootstrap metadata of the new cluster: {error}");
                self.actions.push(ControllerAction::End(reason));
            }
        }
    }

    /// Appends the broker's registration, after the bootstrap records if the cluster is new.
    fn append_registration(
        &mut self,
        now: Now,
        ops: &mut Ops,
        bootstrap_records: Option<Vec<Record>>,
    ) {
        let (Some(log), Some(own)) = (&self.log, self.unregistered.clone()) else { return };

        let is_new = self.image.feature_level(METADATA_VERSION) == 0;
        if is_new && self.setup.discovery.founding_peers + 1 >= SAFE_REPLICAS {
            self.forming_until = Some(now.mono.plus_ms(FORMING_MS_MAX));
        }
        let mut entries = Entries::default();
        if is_new
            && self.image.quorum().kraft_version == 0
            && quorum::has_voters_in_log(&self.setup)
        {
            entries.controls = quorum::own_voter(&self.setup, self.directory);
        }
        entries.records =
            controller::bootstrap(&self.image, bootstrap_records, self.min_isr().as_deref());

        // The offset of the registration record becomes the broker epoch.
        let preceding_records = entries.controls.len() + entries.records.len();
        let next_offset = log.log_end_offset().0 + preceding_records as i64;
        self.maybe_begin_brokers(now);

        let request = controller::BrokerRegistrationRequest {
            id: BrokerId(self.setup.node_id),
            incarnation_id: self.random.uuid(),
            endpoints: self.setup.endpoints.clone(),
            rack: self.setup.rack.clone(),
            log_dirs: own.log_dirs,
        };
        let assignment_records =
            controller::assign_directories(&self.image, request.id, own.assigned);

        let registration = if self.has_brokers() {
            self.own_registration(now, request, own.previous_epoch, next_offset)
        } else {
            let mut records = controller::register_broker(&self.image, &request, next_offset);
            if let Some(Record::RegisterBroker(record)) = records.first_mut() {
                record.features.extend(self.setup.own_features(&self.image));
            }
            Ok(records)
        };
        match registration {
            Ok(records) => entries.records.extend(records),
            Err(refusal) => return self.actions.push(ControllerAction::End(refusal.message)),
        }
        entries.records.extend(assignment_records);

        let cause = Cause::of_registration(&self.image, self.own_id(), own.previous_epoch);
        self.explain(&entries.records, cause);
        self.append(now, ops, Requester::Registration, entries);
    }

    /// Returns `min.insync.replicas` from the static configuration, if it is set there.
    fn min_isr(&self) -> Option<String> {
        let view = View::of(&self.setup.statics);
        let key = setting!("min.insync.replicas");
        view.is_set(key).then(|| view.number(key).to_string())
    }

    /// Returns the `min.insync.replicas` that topics keep when eligible leader replicas are turned on.
    fn min_isr_without_elr(&self) -> String {
        let view = topic_config::view(&self.setup, &self.image);
        view.number(setting!("min.insync.replicas")).to_string()
    }

    /// Schedules a registration with changed log directories, ahead of any queued request.
    pub(crate) fn register_again(&mut self, log_dirs: Vec<Uuid>) {
        let metadata = self.directory;
        // The process has lost no records since it registered, so its replicas stay eligible.
        let epoch =
            self.image.broker(BrokerId(self.setup.node_id)).map_or(-1, |broker| broker.epoch);
        let previous_epoch =
            self.unregistered.as_ref().map_or(epoch, |registration| registration.previous_epoch);

        self.unregistered =
            Some(Registration { log_dirs, metadata, assigned: Vec::new(), previous_epoch });
        self.must_register_again = true;
    }

    pub(crate) fn set_own_full_dirs(&mut self, dirs: FullDirs) {
        self.own_full_dirs = dirs;
    }

    fn full_dirs(&self) -> FullDirs {
        let reported = self.brokers.iter().flat_map(|brokers| brokers.state.full_dirs());
        reported.chain(self.own_full_dirs.iter().copied()).collect_tree()
    }

    /// Queues a request and processes it if no change is in flight. `charge` identifies the client
    /// for the mutation quota, and is `None` for the broker's own requests.
    pub(crate) fn request(
        &mut self,
        now: Now,
        ops: &mut Ops,
        ticket: Ticket,
        request: AdminRequest,
        charge: Option<Charge>,
    ) {
        self.queue.push_back(QueuedRequest { ticket, request, charge, was_parked: false });
        self.process_queue(now, ops);
    }

    /// Decides queued requests until one of them, or the controller itself, starts a change.
    fn process_queue(&mut self, now: Now, ops: &mut Ops) {
        self.check_invariants();

        if self.must_register_again
            && matches!(self.change, Change::None)
            && let Some(registration) = self.unregistered.take()
        {
            self.must_register_again = false;
            self.register(now, ops, registration);
        }

        while matches!(self.change, Change::None)
            && !self.start_own_change(now, ops)
            && let Some((entries, response)) = self.decide_next(now)
        {
            if entries.is_empty() {
                self.actions.push(ControllerAction::Response(response));
            } else if self.lead.is_some() {
                self.append_with_queued(now, entries.records, response);
            } else {
                self.append(now, ops, Requester::Clients(vec![response]), entries);
            }
        }
        self.announce_revocation(now, ops);
    }

    /// Takes the oldest request that need not wait for the cluster to form.
    fn take_request(&mut self, now: Now) -> Option<QueuedRequest> {
        self.forming_until.take_if(|until| {
            *until <= now.mono || self.image.live_brokers().count() >= SAFE_REPLICAS
        });
        if self.forming_until.is_none() {
            return self.queue.pop_front();
        }

        let must_wait =
            |queued: &QueuedRequest| matches!(queued.request, AdminRequest::CreateTopics(..));
        if self.queue.iter().any(must_wait) {
            // This starts the timer that ends the wait.
            self.begin_brokers(now);
        }
        self.queue.remove(self.queue.iter().position(|queued| !must_wait(queued))?)
    }

    /// Decides the next queued request that need not wait for a lease.
    fn decide_next(&mut self, now: Now) -> Option<(Entries, PendingResponse)> {
        loop {
            let queued = self.take_request(now)?;
            let cause = Cause::of_request(&self.image, &queued.request);
            let copy = queued.request.copy_if_planned();
            let was_parked = queued.was_parked;
            let (mut entries, mut pending) = self.decide_queued(now, queued);

            if let Some(request) = copy
                && !self.admit(now, &entries.records)
            {
                // A broker has one AlterPartition in flight, and needs the next one to remove a stuck
                // successor from the ISR. Such a request waits once, which paces the broker's retries.
                if was_parked
                    && let AdminRequest::Brokers(BrokerRequest::AlterPartitions { broker, .. }) =
                        request
                    && let AdminResponse::AlteredPartitions(responses) = &mut pending.response
                {
                    controller::withhold_elections(broker, &mut entries.records, responses);
                } else {
                    let ticket = pending.ticket;
                    self.parked.push(QueuedRequest {
                        ticket,
                        request,
                        charge: None,
                        was_parked: true,
                    });
                    continue;
                }
            }
            self.explain(&entries.records, cause);
            return Some((entries, pending));
        }
    }

    /// Lets the requests that wait for a lease be decided again.
    fn unpark(&mut self) {
        for queued in self.parked.drain(..).rev() {
            self.queue.push_front(queued);
        }
    }

    /// Decides a request. It is refused if a field of its records is too long.
    fn decide_queued(&mut self, now: Now, queued: QueuedRequest) -> (Entries, PendingResponse) {
        let QueuedRequest { ticket, request, charge, .. } = queued;
        let mut wait_ms = 0;
        let (entries, response) = self
            .decide(now, request, charge.as_ref(), &mut wait_ms)
            .and_then(|(entries, response)| {
                entries.records.iter().try_for_each(Record::check_lengths)?;
                Ok((entries, response))
            })
            .unwrap_or_else(|refusal| (Entries::default(), AdminResponse::Refused(refusal)));

        if wait_ms > 0
            && let Some(charge) = charge
        {
            let client = QuotaClient { user: charge.user.name(), id: &charge.client_id };
            self.buckets.record_throttle(client, wait_ms);
        }
        (entries, PendingResponse { ticket, response, wait_ms })
    }

    /// Records the cause of records that are about to be appended, for the log.
    fn explain(&mut self, records: &[Record], cause: Cause) {
        self.uncommitted.add_records(&self.image, records, cause);
    }

    /// Changes the controller mutation quotas.
    pub(crate) fn change_mutation_rules(&mut self, change: impl FnOnce(Rules) -> Rules) {
        let rules = change(self.buckets.take_rules());
        self.buckets.set_rules(rules);
    }

    /// Takes the mutation quota usage since the last call.
    pub(crate) fn take_totals(&mut self) -> Vec<(QuotaEntity, UsageTotals)> {
        self.buckets.take_totals()
    }

    /// Validates a request and returns its records and response. `wait_ms` receives the throttle time.
    fn decide(
        &mut self,
        now: Now,
        request: AdminRequest,
        charge: Option<&Charge>,
        wait_ms: &mut u64,
    ) -> Result<(Entries, AdminResponse), Refusal> {
        let full_dirs = &self.full_dirs();
        let buckets = &mut self.buckets;
        // The meter charges `count` partitions to the quota, and returns whether they are allowed.
        let meter = &mut |count: usize| {
            let Some(Charge { user, client_id, debt_policy }) = charge else { return true };
            let client = QuotaClient { user: user.name(), id: client_id };
            let taken = buckets.take(client, *debt_policy, brokers::ms(now), count);
            *wait_ms = taken.unwrap_or_else(|Overdrawn(wait_ms)| wait_ms);
            taken.is_ok()
        };

        let image = &*self.image;
        // Most requests are heartbeats, which need no defaults.
        let view = || topic_config::view(&self.setup, image);
        let default_of =
            |key| if matches!(request, AdminRequest::Brokers(_)) { 1 } else { view().int(key) };
        let context = Context {
            image,
            full_dirs,
            tables: &self.setup.tables,
            topic_defaults: &crate::settings::tier::topic_defaults(&self.setup, image),
            partitions_default: default_of(setting!("num.partitions")),
            replication_factor_default: i16::try_from(default_of(setting!(
                "default.replication.factor"
            )))
            .unwrap_or(i16::MAX),
        };

        let state = self.brokers.as_ref().map(|brokers| &brokers.state);
        let (mut records, response) = match request {
            AdminRequest::CreateTopics(mut topics, mode) => {
                for topic in &mut topics {
                    topic.id = self.random.uuid();
                }
                let decision = self.reserved_names.create_topics(&context, topics, mode, meter);
                (decision.records, AdminResponse::CreatedTopics(decision.responses))
            }
            AdminRequest::DeleteTopics(topics) => {
                let decision = controller::delete_topics(image, &topics, meter);
                (decision.records, AdminResponse::DeletedTopics(decision.responses))
            }
            AdminRequest::CreatePartitions(topics, mode) => {
                items(controller::create_partitions(&context, &topics, mode, meter))
            }
            AdminRequest::IncrementalAlterConfigs(resources, mode) => {
                let alter = controller::incremental_alter_configs;
                items(alter_checking_downloads(&context, state, &resources, mode, alter))
            }
            AdminRequest::AlterConfigs(resources, mode) => {
                let alter = controller::alter_configs;
                items(alter_checking_downloads(&context, state, &resources, mode, alter))
            }
            AdminRequest::AlterClientQuotas(quotas, mode) => {
                items(controller::alter_client_quotas(image, &quotas, mode))
            }
            AdminRequest::AlterScramCredentials(deletions, upsertions) => {
                let (records, responses) =
                    controller::alter_scram_credentials(image, &deletions, upsertions);
                (records, AdminResponse::AlteredScramCredentials(responses))
            }
            AdminRequest::CreateAcls(mut entries) => {
                for entry in &mut entries {
                    entry.id = self.random.uuid();
                }
                let (records, responses) = controller::create_acls(image, entries);
                (records, AdminResponse::Items(responses))
            }
            AdminRequest::DeleteAcls(filters) => {
                let (records, responses) = controller::delete_acls(image, &filters)?;
                (records, AdminResponse::DeletedAcls(responses))
            }
            AdminRequest::ChangeToken(change) => self.change_token(now.wall, change),
            AdminRequest::UpdateFeatures(updates, mode) => {
                let min_isr = self.min_isr_without_elr();
                let decision = controller::update_features(
                    image,
                    self.setup.node_id,
                    &min_isr,
                    &updates,
                    mode,
                )?;
                let mut entries = Entries::from(decision.records);
                // With a quorum, the Raft layer writes these control records itself.
                if decision.kraft_version.is_some() && self.lead.is_none() {
                    entries.controls = quorum::own_voter(&self.setup, self.directory);
                }
                return Ok((entries, AdminResponse::Done));
            }
            AdminRequest::Mirror(request) => {
                let (records, response) =
                    self.mirrors.decide(&context, *request, brokers::ms(now), &mut self.random);
                (records, AdminResponse::Mirror(Box::new(response)))
            }
            AdminRequest::Cordon(dirs) => self.cordon_own(&dirs),
            AdminRequest::Brokers(request) => self.decide_for_brokers(now, request)?,
            AdminRequest::ProducerIds => self.own_producer_ids()?,
        };

        self.annotate_for_store(&mut records);
        Ok((records.into(), response))
    }

    /// Adds the records that tiered storage needs: tier ids, deletion marks and the history.
    fn annotate_for_store(&mut self, records: &mut Vec<Record>) {
        controller::tier::annotate(&self.image, records, &mut self.random);
        controller::history::annotate(&self.image, records, self.history_id);
    }

    fn own_producer_ids(&self) -> Result<Planned, Refusal> {
        let epoch = self.image.broker(self.own_id()).map_or(-1, |broker| broker.epoch);
        let (block, records) =
            controller::allocate_producer_ids(&self.image, self.own_id(), epoch)?;
        Ok((records, AdminResponse::ProducerIds(block)))
    }

    fn change_token(&mut self, now: WallMs, change: TokenChange) -> Planned {
        let Some(lifetimes) =
            self.setup.security.delegation.as_ref().map(|delegation| delegation.lifetimes)
        else {
            return (Vec::new(), AdminResponse::ChangedToken(Err(TokenError::NotFound)));
        };

        let id = self.random.uuid().to_string();
        let (records, token) = controller::change_token(&self.image, change, lifetimes, now.0, id);
        (records, AdminResponse::ChangedToken(token))
    }

    /// Appends a change. Control records go first, and the rest follow once those are committed.
    fn append(&mut self, now: Now, ops: &mut Ops, requester: Requester, entries: Entries) {
        let batch = if entries.controls.is_empty() {
            // A batch that sets `metadata.version` is already encoded with the new version.
            let version = entries.records.iter().rev().find_map(snapshot::metadata_version_in);
            let version = version.unwrap_or_else(|| self.image.feature_level(METADATA_VERSION));
            encode(now, &entries.records, version)
        } else {
            encode_controls(now, &entries.controls)
        };

        if let Some(lead) = &self.lead {
            self.actions.push(ControllerAction::Append(Box::new(batch), lead.next_offset));
            self.change = Change::Appending { requester, entries };
            return;
        }

        let Some(log) = &mut self.log else { return };
        // Only one append is in flight, so its ticket need not identify it.
        let ticket = 0;
        if log.append(now, &batch, ticket).is_err() {
            self.fail(requester);
            return;
        }

        self.bytes_since_snapshot += batch.bytes.len() as u64;
        self.change = Change::Appending { requester, entries };
        log.end_turn(now, ops);
    }

    /// Ends a change whose records could not be appended.
    fn fail(&mut self, requester: Requester) {
        self.change = Change::None;
        self.uncommitted = History::default();
        match requester {
            Requester::Clients(responses) => {
                for PendingResponse { ticket, .. } in responses {
                    self.actions.push(ControllerAction::unthrottled_response(
                        ticket,
                        AdminResponse::LogFailed,
                    ));
                }
            }
            // The controller retries its own changes.
            Requester::Controller => {}
            // The disk is full. A broker that registered in an earlier run serves its existing data
            // and registers again when there is space. A new broker has nothing to serve.
            Requester::Registration => {
                if self.image.broker(BrokerId(self.setup.node_id)).is_some() {
                    self.actions.push(ControllerAction::Registered);
                }
            }
        }
    }

    /// Handles a completion of the metadata log or of the controller's own files.
    pub(crate) fn on_completion(
        &mut self,
        now: Now,
        completion: Completion<MessageBatch>,
        ops: &mut Ops,
    ) {
        if let Completion::Done { token, result } = &completion
            && token.owner == TokenOwner::Controller.id()
        {
            if token.seq == SEQ_SNAPSHOT {
                self.on_snapshot(now, ops, result.is_ok());
            }
            return;
        }
        if let Completion::Read { token, result } = &completion
            && token.owner == TokenOwner::Controller.id()
        {
            self.on_bootstrap(now, ops, token.seq, result.clone());
            return;
        }

        let Some(log) = &mut self.log else { return };
        let mut events = Vec::new();
        log.on_completion(now, completion, ops, &mut events);
        self.on_events(now, ops, events);
    }

    /// Runs the metadata log's timer.
    pub(crate) fn on_timer(&mut self, now: Now, ops: &mut Ops) {
        let Some(log) = &mut self.log else { return };
        log.on_timer(now, ops);
        let mut events = Vec::new();
        log.take_events(&mut events);
        self.on_events(now, ops, events);
    }

    fn on_events(&mut self, now: Now, ops: &mut Ops, events: Vec<LogEvent>) {
        for event in events {
            self.on_event(now, ops, event);
        }
        self.maybe_snapshot(now, ops);
        self.process_queue(now, ops);
    }

    /// Writes a snapshot once enough bytes have been appended since the last one.
    fn maybe_snapshot(&mut self, now: Now, ops: &mut Ops) {
        let is_due = self.bytes_since_snapshot >= self.setup.storage.metadata_snapshot_bytes;
        // While a change is being applied, the image covers exactly the whole log.
        if !is_due || self.snapshot.is_some() || !matches!(self.change, Change::Applying { .. }) {
            return;
        }
        let Some(log) = &self.log else { return };
        // No snapshot is possible during a metadata transaction.
        let Some(content) = snapshot::write(&self.image, now.wall) else { return };

        let end = self.image.offset() + 1;
        let path = log.spec().dir.join(snapshot::name(end, log.spec().leader_epoch.0));

        self.bytes_since_snapshot = 0;
        self.snapshot = Some(end);
        let token = TokenOwner::Controller.token(SEQ_SNAPSHOT);
        ops.push(Op::WriteWhole { token, path, content });
    }

    /// Deletes the log below a written snapshot. If the write failed, the log is kept.
    fn on_snapshot(&mut self, now: Now, ops: &mut Ops, is_written: bool) {
        let Some(end) = self.snapshot.take() else { return };
        if is_written && let Some(log) = &mut self.log {
            // Only whole segments are deleted. The rest is deleted after the next snapshot.
            let _ = log.delete_records(now, Offset(end), DeletionCause::Snapshot, ops);
            log.end_turn(now, ops);
        }
    }

    /// Handles an event of a standalone controller's metadata log.
    fn on_event(&mut self, now: Now, ops: &mut Ops, event: LogEvent) {
        match event {
            LogEvent::Appended { base_offset, .. } => self.apply(now, ops, base_offset.0),
            LogEvent::AppendFailed { .. } => {
                if let Change::Appending { requester, .. } =
                    std::mem::replace(&mut self.change, Change::None)
                {
                    self.fail(requester);
                }
            }
            LogEvent::CommittedAdvanced => {
                if let Some(log) = &mut self.log {
                    log.set_high_watermark(log.committed_offset());
                }
            }
            LogEvent::Fatal { reason } => {
                self.actions
                    .push(ControllerAction::End(format!("the metadata log failed: {reason}")));
            }
            LogEvent::ReadReady { ticket, outcome } => {
                self.actions.push(ControllerAction::ReadReady(ticket, outcome));
            }
            LogEvent::Ready(_)
            | LogEvent::TimestampReady { .. }
            | LogEvent::LogStartAdvanced(_)
            | LogEvent::Compaction(_)
            | LogEvent::DiskFull
            | LogEvent::Wrote { .. }
            | LogEvent::Held { .. }
            | LogEvent::Void
            | LogEvent::WalWanted
            | LogEvent::StartStored
            | LogEvent::Exhausted { .. }
            | LogEvent::Corrupt { .. }
            | LogEvent::TxnIndexCorrupt { .. }
            | LogEvent::RemovalFailed { .. }
            | LogEvent::Deleted => {}
            // A registration that the full disk has refused is repeated.
            LogEvent::SpaceAvailable => self.must_register_again = self.unregistered.is_some(),
            LogEvent::Closed => self.is_closed = true,
        }
    }

    /// Replays the committed records of the change in flight into the next image.
    fn apply(&mut self, now: Now, ops: &mut Ops, base_offset: i64) {
        let Change::Appending { requester, mut entries } =
            std::mem::replace(&mut self.change, Change::None)
        else {
            return;
        };

        let mut draft = ImageDraft::new(&self.image);
        // Only the control records are committed so far. The others follow in a second batch.
        if !entries.controls.is_empty() {
            for ControlRecord { key, value } in std::mem::take(&mut entries.controls) {
                draft.replay_control(&key, &value).expect("the controller wrote it");
            }
            if !entries.records.is_empty() {
                self.image = draft.finish().0;
                if let Some(brokers) = &mut self.brokers {
                    brokers.state.reset_to(Arc::clone(&self.image));
                }
                self.append(now, ops, requester, entries);
                return;
            }
        }

        let (image, delta) = if let Some(brokers) = &mut self.brokers {
            let delta = brokers.replay(&self.setup, now, base_offset, &entries.records);
            (Arc::clone(brokers.state.image()), delta)
        } else {
            for (record, offset) in entries.records.iter().zip(base_offset..) {
                // The records were derived from this image, so replaying them cannot fail.
                draft.replay(offset, record).unwrap_or_else(|error| {
                    panic!("the controller cannot replay a record that it made: {error}")
                });
            }
            draft.finish()
        };

        debug!(target: target::CONTROLLER, offset = image.offset(), "committed a metadata change");
        std::mem::take(&mut self.uncommitted).log();

        self.image = Arc::clone(&image);
        let is_own_log = self.lead.is_none();
        if is_own_log {
            self.actions.push(ControllerAction::Publish(image, Arc::new(delta)));
        }
        // With a quorum, the node's observer publishes the image, as on any other node.
        let shards_left = if is_own_log { self.setup.shards } else { 1 };
        self.change = Change::Applying { requester, shards_left };
    }

    /// Counts a shard that has applied the latest image, and responds after the last one.
    pub(crate) fn on_applied(&mut self, now: Now, ops: &mut Ops) {
        let Change::Applying { shards_left, .. } = &mut self.change else { return };
        *shards_left -= 1;
        if *shards_left > 0 {
            return;
        }

        if let Change::Applying { requester, .. } =
            std::mem::replace(&mut self.change, Change::None)
        {
            match requester {
                Requester::Clients(responses) => {
                    self.actions.extend(responses.into_iter().map(ControllerAction::Response));
                }
                Requester::Registration => {
                    // In a cluster, a broker registers as fenced, so a second change unfences it.
                    let unfenced = self.unfence_own_broker(now);
                    if !unfenced.is_empty() {
                        self.explain(&unfenced, Cause::Ready(self.own_id()));
                        return self.append(now, ops, Requester::Registration, unfenced.into());
                    }
                    self.unregistered = None;
                    self.actions.push(ControllerAction::Registered);
                }
                Requester::Controller => {}
            }
        }

        self.process_queue(now, ops);
    }
}

/// The records of a change, and the response that is sent once they are applied.
type Planned = (Vec<Record>, AdminResponse);

/// Reports only whether each item of a decision has succeeded.
fn items<T>(decision: controller::Decision<T>) -> Planned {
    let results = decision.responses.into_iter().map(|result| result.map(drop));
    (decision.records, AdminResponse::Items(results.collect()))
}

fn read_bootstrap(seq: u32, path: PathBuf) -> Op<MessageBatch> {
    let token = TokenOwner::Controller.token(seq);
    Op::ReadWhole { token, path, length_max: BOOTSTRAP_BYTES_MAX }
}

/// Encodes metadata records as one batch.
fn encode(now: Now, records: &[Record], metadata_version: i16) -> ValidatedBatch {
    let mut builder = BatchBuilder::new(BatchSpec::default());
    for record in records {
        builder.append(now.wall.0, None, Some(&record.encode(metadata_version)), &[]);
    }
    finish(builder)
}

/// Encodes control records as one batch.
fn encode_controls(now: Now, records: &[ControlRecord]) -> ValidatedBatch {
    let flags = BatchFlags { control: true, ..BatchFlags::default() };
    let mut builder = BatchBuilder::new(BatchSpec { flags, ..BatchSpec::default() });
    for ControlRecord { key, value } in records {
        builder.append(now.wall.0, Some(key), Some(value), &[]);
    }
    finish(builder)
}

fn finish(builder: BatchBuilder) -> ValidatedBatch {
    let bytes = builder.build().expect("an uncompressed batch always builds");
    ValidatedBatch::trusted(bytes, ProducerRules::Sequenced)
}

//! A shard is the part of the broker that runs on one thread. It takes completions, emits
//! operations and never blocks.
//!
//! This file holds the components and routes completions, timers, messages and events to them.
//! Calls go down and events go up:
//!
//! ```text
//!        api        lifecycle       may call all components below except mirrors
//!       mirrors                     may call coordinators, replicas and network
//!     coordinators   upkeep         may call replicas and network
//!       replicas     metadata       may call network
//!             network
//!             context               is passed to every call
//! ```
//!
//! An operation is emitted in the turn that decides it. Everything that waits has a deadline or
//! an event that wakes it.

use std::sync::Arc;

use millrace_engine::Log;
use millrace_io::deadlines::earliest;
use millrace_io::reread::PendingReads;
use millrace_io::spare::Spare as _;
use millrace_io::ticket::Ticket;
use millrace_io::{Completion, Mono, Now, Op, ShardId, Token};
use millrace_quorum::metadata_log::MetadataLog;
use millrace_replication::Image;

use crate::api::{Api, Delegation, Handler};
use crate::context::messages::{MessageBatch, Routing};
use crate::context::tokens::TokenOwner;
use crate::context::{
    AdminResponse, Context, DiskSpace, FetchMessage, LOG_OWNER_BASE, Message, OwnerResponse, Phase,
    Recipient,
};
use crate::coordinators::groups::GroupState;
use crate::coordinators::{CoordinatorMessage, Coordinators, CoordinatorsMut};
use crate::health::Stalls;
use crate::lifecycle::{Lifecycle, LifecycleMessage, Supervisor};
use crate::metadata::{
    Metadata, MetadataEvent, MetadataMessage, MetadataMut, MetadataNotice, MetadataReply,
};
use crate::metrics::counters::Counters;
use crate::mirrors::{Mirrors, MirrorsMut};
use crate::network::{Channel, Network, NetworkEvent, NetworkMessage};
use crate::replicas::{FetcherId, ReplicaEvent, ReplicaMessage, ReplicaNotice, Replicas};
use crate::setup::Setup;
use crate::upkeep::{Upkeep, UpkeepMessage};

/// Defines [`ComponentMessage`], and the conversions that let a component send each of its types.
macro_rules! component_messages {
    ($($variant:ident($message:ty),)*) => {
        /// A message of a type that a component defines. The boxes keep [`Message`] small.
        #[derive(Debug)]
        pub(crate) enum ComponentMessage {
            $($variant(Box<$message>),)*
        }

        $(impl From<$message> for Message {
            fn from(message: $message) -> Self {
                Self::Component(ComponentMessage::$variant(Box::new(message)))
            }
        })*
    };
}

component_messages! {
    Delegation(Delegation),
    Network(NetworkMessage),
    Replicas(ReplicaMessage),
    Upkeep(UpkeepMessage),
    Metadata(MetadataMessage),
    Coordinators(CoordinatorMessage),
    Lifecycle(LifecycleMessage),
    MetadataReply(MetadataReply),
    ReplicaNotice(ReplicaNotice),
    MetadataNotice(MetadataNotice),
    MetadataEvent(MetadataEvent),
}

impl Routing for Message {
    type ComponentMessage = ComponentMessage;
}

/// The state of one shard.
pub struct Shard {
    cx: Context,
    network: Network,
    replicas: Replicas,
    upkeep: Upkeep,
    metadata: Metadata,
    coordinators: Coordinators,
    mirrors: Mirrors,
    api: Api,
    lifecycle: Lifecycle,
    reads: PendingReads,
}

impl Shard {
    /// Creates shard `id` of `setup.shards`. All its randomness derives from `seed`.
    pub fn new(id: ShardId, setup: Arc<Setup>, seed: u64) -> Self {
        assert!(id.0 < setup.shards, "shard {} of {}", id.0, setup.shards);

        let mut cx = Context::new(id, setup, seed);
        Self {
            api: Api::new(&mut cx),
            metadata: Metadata::new(&mut cx, seed),
            replicas: Replicas::new(&mut cx),
            upkeep: Upkeep::new(&mut cx),
            network: Network::new(&cx),
            coordinators: Coordinators::new(),
            mirrors: Mirrors::new(),
            lifecycle: Lifecycle::new(cx.setup.shards),
            reads: PendingReads::default(),
            cx,
        }
    }

    const fn handler(&mut self) -> Handler<'_> {
        let Self { api, cx, network, replicas, metadata, coordinators, .. } = self;
        Handler { api, cx, network, replicas, metadata, coordinators }
    }

    const fn metadata(&mut self) -> MetadataMut<'_> {
        MetadataMut { state: &mut self.metadata, cx: &mut self.cx, network: &mut self.network }
    }

    const fn coordinators(&mut self) -> CoordinatorsMut<'_> {
        let Self { coordinators: state, cx, network, replicas, .. } = self;
        CoordinatorsMut { state, cx, network, replicas }
    }

    const fn mirrors(&mut self) -> MirrorsMut<'_> {
        let Self { mirrors: state, cx, network, replicas, coordinators, .. } = self;
        MirrorsMut { state, cx, network, replicas, coordinators }
    }

    const fn supervisor(&mut self) -> Supervisor<'_> {
        let Self { lifecycle, cx, network, replicas, upkeep, metadata, coordinators, .. } = self;
        Supervisor { lifecycle, cx, network, replicas, upkeep, metadata, coordinators }
    }

    /// Runs one turn: it handles all `completions` and due timers, and appends to `ops`.
    pub fn step(
        &mut self,
        now: Now,
        completions: &mut Vec<Completion<MessageBatch>>,
        ops: &mut Vec<Op<MessageBatch>>,
    ) {
        let has_clock_changed = self.cx.set_time(now);
        // The context holds the caller's vector during the turn, so that no operation is copied.
        std::mem::swap(&mut self.cx.ops, ops);
        self.network.begin_turn(&mut self.cx);
        let first_op = self.cx.ops.len();
        self.replicas.begin_turn();
        if has_clock_changed {
            self.cx.store_clock_step();
            self.replicas.on_clock_changed(&self.cx);
            self.upkeep.on(&mut self.replicas).on_clock_changed(&mut self.cx);
        }
        if self.cx.phase == Phase::Created {
            self.supervisor().begin_lifecycle();
        }

        if self.cx.segment_files.next_deadline().is_some() {
            self.drain_segment_files();
        }
        for completion in completions.drain(..) {
            if self.cx.segment_files.intercepts(&completion) {
                self.cx.segment_files.on_completion(completion);
                self.drain_segment_files();
            } else {
                self.on_completion(completion);
                self.deliver_events();
            }
        }
        while let Some(deadline) = self.next_timer().filter(|deadline| *deadline <= now.mono) {
            self.on_timer(Some(deadline));
            self.deliver_events();
        }

        self.settle();
        // A phase can end while the previous one settles, and no completion would report that.
        while self.supervisor().advance_lifecycle() {
            self.deliver_events();
            self.settle();
        }

        let is_routine = self.cx.ops[first_op..].iter().all(millrace_blocks::is_routine)
            && self.cx.segment_files.next_deadline().is_none()
            && !self.replicas.is_file_budget_due(&self.cx);
        if !is_routine {
            self.reads.record(&self.cx.ops[first_op..]);
            self.replicas.limit_open_files(&mut self.cx, first_op);
            self.cx.segment_files.translate(self.cx.now, &mut self.cx.ops, first_op);
        }
        std::mem::swap(&mut self.cx.ops, ops);
        self.cx.outbox.flush(ops);

        if self.cx.work_ns > 0 {
            self.cx.setup.shared.shard_loads.add(self.cx.id, self.cx.work_ns);
        }
        self.cx.responses.release_spare();
        self.cx.inbox.release_spare();
    }

    /// The latest time for the next turn.
    pub fn next_deadline(&self) -> Option<Mono> {
        let deadline = earliest([self.next_timer(), self.replicas.wal_deadline()]);
        match self.cx.segment_files.next_deadline() {
            None => deadline,
            of_files => earliest([deadline, of_files]),
        }
    }

    #[inline]
    fn next_timer(&self) -> Option<Mono> {
        earliest([
            self.api.next_deadline(),
            self.network.next_deadline(),
            self.replicas.next_deadline(),
            self.upkeep.next_deadline(),
            self.metadata.next_deadline(),
            self.coordinators.next_deadline(),
            self.mirrors.next_deadline(),
            self.lifecycle.next_deadline(),
        ])
    }

    /// Runs a timer of the component whose next deadline is `deadline`. If it were inlined, every turn
    /// would compute the addresses of the fields that the timers use.
    #[inline(never)]
    fn on_timer(&mut self, deadline: Option<Mono>) {
        if self.api.next_deadline() == deadline {
            self.handler().on_timer();
        } else if self.replicas.next_deadline() == deadline {
            self.replicas.on_timer(&mut self.cx, &mut self.network);
        } else if self.upkeep.next_deadline() == deadline {
            self.upkeep.on(&mut self.replicas).on_timer(&mut self.cx, &mut self.network);
        } else if self.metadata.next_deadline() == deadline {
            self.metadata().on_timer();
        } else if self.coordinators.next_deadline() == deadline {
            self.coordinators().on_timer();
        } else if self.network.next_deadline() == deadline {
            self.network.on_timer(&mut self.cx);
        } else if self.mirrors.next_deadline() == deadline {
            self.mirrors().on_timer();
        } else {
            self.supervisor().on_timer();
        }
    }

    /// Handles the completions and events that the layer of compressed segments has ready.
    #[cold]
    fn drain_segment_files(&mut self) {
        while let Some(completion) = self.cx.segment_files.next_completion(self.cx.now) {
            self.on_completion(completion);
            self.deliver_events();
        }
        self.cx.counters.replay_decoded_bytes.set(self.cx.segment_files.decoded_bytes());
        while let Some(event) = self.cx.segment_files.next_event() {
            self.upkeep.on(&mut self.replicas).on_segment_event(&mut self.cx, event);
        }
    }

    fn on_completion(&mut self, completion: Completion<MessageBatch>) {
        match completion {
            Completion::Connected { token, result } => {
                self.network.on_connected(&mut self.cx, token, result);
            }
            Completion::Accepted { socket, listener, peer, local } => {
                self.network.on_accepted(&mut self.cx, socket, listener, peer, local);
            }
            Completion::Received { socket, data } => {
                self.network.on_received(&mut self.cx, socket, data);
            }
            Completion::Filled { socket, buffer } => {
                self.network.on_filled(&mut self.cx, socket, buffer);
            }
            Completion::Sent { socket } => self.network.on_sent(&mut self.cx, socket),
            Completion::Closed { socket, reason } => {
                self.network.on_closed(&mut self.cx, socket, reason);
            }
            Completion::MessageBatch { from, message_batch } => {
                let MessageBatch { mut messages, has_wakeups, fan_out, .. } = message_batch;
                if let Some(fan_out) = fan_out {
                    self.replicas.on_fan_out(fan_out);
                }
                for message in messages.drain(..) {
                    self.on_message(from, message);
                }
                if has_wakeups {
                    self.cx.setup.shared.wakeups.on_handled(from, self.cx.id);
                }
                self.cx.outbox.reuse(messages);
            }
            Completion::Stop => self.supervisor().begin_stop(),
            Completion::Opened { token, ref result } => {
                // The completion is withheld from its owner if the open will be retried.
                if self.replicas.on_file_opened(&mut self.cx, token, result) {
                    self.on_token_completion(token, completion);
                }
            }
            Completion::Read { token, ref result } => match self.reads.on_result(token, result) {
                Some(again) => self.cx.ops.push(again),
                None => self.on_token_completion(token, completion),
            },
            Completion::Wrote { token, .. }
            | Completion::Done { token, .. }
            | Completion::Listed { token, .. }
            | Completion::Stored { token, .. }
            | Completion::Computed { token, .. } => self.on_token_completion(token, completion),
        }
    }

    /// Passes a completion to the owner of its token, which is a component or a partition's log.
    fn on_token_completion(&mut self, token: Token, completion: Completion<MessageBatch>) {
        let Some(owner) = TokenOwner::of(token) else {
            let slot = token.owner - LOG_OWNER_BASE;
            return self.replicas.on_log_completion(
                &mut self.cx,
                &mut self.network,
                slot,
                completion,
            );
        };

        match owner {
            TokenOwner::Certificates => {
                self.network.on_certificates_completion(&mut self.cx, token, completion);
            }
            TokenOwner::ClientTls => self.network.on_tls_completion(&self.cx, token, completion),
            TokenOwner::Logins => self.network.on_token_hashed(&mut self.cx, token, completion),
            TokenOwner::Peers => self.network.on_login_step(&mut self.cx, token, completion),
            TokenOwner::Groups => self.coordinators().on_group_log_read(completion),
            TokenOwner::GroupTasks => {
                self.coordinators().on_group_task_completion(token, completion);
            }
            TokenOwner::Transactions => self.coordinators().on_transaction_log_read(completion),
            TokenOwner::ShareLog => self.coordinators().on_share_log_read(completion),
            TokenOwner::Shares => self.coordinators().on_share_completion(completion),
            TokenOwner::Metadata | TokenOwner::Controller | TokenOwner::Quorum => {
                self.supervisor().on_metadata_completion(owner, completion);
            }
            TokenOwner::Balancer => self.metadata().on_balancer_completion(completion),
            TokenOwner::Checkpoints => self.supervisor().on_checkpoint_completion(completion),
            TokenOwner::Lifecycle => self.supervisor().on_lifecycle_completion(completion),
            TokenOwner::Startup => self.supervisor().on_start_completion(completion),
            TokenOwner::Wal => self.replicas.on_wal_completion(&mut self.cx, token, completion),
            TokenOwner::Tier => self.replicas.on_tier_completion(&self.cx, completion),
            TokenOwner::Mirror => self.mirrors().on_completion(completion),
            TokenOwner::Scrub => {
                self.upkeep.on(&mut self.replicas).on_scrub_completion(
                    &mut self.cx,
                    &mut self.network,
                    completion,
                );
            }
            TokenOwner::Move => {
                self.upkeep.on(&mut self.replicas).on_move_completion(&mut self.cx, completion);
            }
            TokenOwner::Merging => self.replicas.on_merge_completion(&mut self.cx, completion),
            TokenOwner::Report => self.handler().on_report_built(token, completion),
            TokenOwner::Telemetry => self.handler().on_push_decoded(token, completion),
            TokenOwner::Validation => self.handler().on_offloaded_validation(completion),
            TokenOwner::Compaction => self.upkeep.on_cleaner_completion(&mut self.cx, completion),
            TokenOwner::Compressor => {
                let mut upkeep = self.upkeep.on(&mut self.replicas);
                upkeep.on_compression_completion(&mut self.cx, completion);
            }
            TokenOwner::Space => {
                self.upkeep.on(&mut self.replicas).on_space_completion(&self.cx, token, completion);
            }
            // Nothing waits for the clock's writes.
            TokenOwner::Clock => {}
            TokenOwner::SegmentFiles => {
                debug_assert!(false, "the layer takes its completions before they are routed");
            }
        }
    }

    fn on_message(&mut self, from: ShardId, message: Message) {
        match message {
            Message::OwnerRequest { partition, ticket, request } => {
                if request.is_for_coordinator() {
                    self.coordinators().serve(partition, ticket, request);
                } else {
                    self.replicas.request_locally(&mut self.cx, partition, ticket, request);
                }
            }
            Message::OwnerResponse { ticket, response } => {
                self.cx.responses.push_back((ticket, response));
            }
            Message::AdminResponse { ticket, response, wait_ms } => {
                self.on_admin_response(ticket, response, wait_ms);
            }
            Message::AdminRequest { ticket, request, charge } => {
                self.metadata().on_admin_request(ticket, request, charge);
            }
            Message::Fetch(FetchMessage::Wake(ticket, _))
                if ticket.item == Recipient::Shares.item() =>
            {
                self.coordinators().on_share_wake(ticket.request);
            }
            Message::Fetch(message) => self.handler().on_fetch_message(message),
            Message::Exit => self.cx.phase = Phase::Finished,
            Message::Component(message) => self.on_component_message(from, message),
        }

        self.deliver_events();
    }

    #[inline(never)]
    fn on_component_message(&mut self, from: ShardId, message: ComponentMessage) {
        match message {
            ComponentMessage::Delegation(message) => self.handler().on_delegation(from, *message),
            ComponentMessage::Network(message) => {
                self.network.on_message(&mut self.cx, from, *message);
            }
            ComponentMessage::Replicas(message) => {
                self.replicas.on_message(&mut self.cx, &mut self.network, *message);
            }
            ComponentMessage::Upkeep(message) => {
                self.upkeep.on(&mut self.replicas).on_message(&mut self.cx, *message);
            }
            ComponentMessage::Metadata(message) => self.metadata().on_message(*message),
            ComponentMessage::Coordinators(message) => {
                self.coordinators().on_message(from, *message);
            }
            ComponentMessage::Lifecycle(message) => {
                self.supervisor().on_lifecycle_message(from, *message);
            }
            ComponentMessage::MetadataReply(reply) => self.handler().on_metadata_reply(*reply),
            ComponentMessage::ReplicaNotice(notice) => self.on_replica_notice(from, *notice),
            ComponentMessage::MetadataNotice(notice) => self.on_metadata_notice(from, *notice),
            ComponentMessage::MetadataEvent(event) => self.on_metadata_event(*event),
        }
    }

    fn on_replica_notice(&mut self, from: ShardId, notice: ReplicaNotice) {
        match notice {
            ReplicaNotice::Propose(id, proposal) => self.metadata().on_propose(from, id, proposal),
            ReplicaNotice::Reports(reports) => self.metadata().on_reports(from, reports),
            ReplicaNotice::Configure(name, value) => self.metadata().configure_cluster(name, value),
            ReplicaNotice::Applied => self.metadata().on_shard_applied(from),
            ReplicaNotice::DirectoryChosen(id, dir) => self.metadata().on_directory_chosen(id, dir),
            ReplicaNotice::Late(follower) => self.metadata().suspect_voter(follower),
            ReplicaNotice::SlowFollowers(slow) => self.metadata().report_slow_followers(slow),
            ReplicaNotice::LeaseUsed => self.metadata().on_lease_used(),
            ReplicaNotice::LeaseReleased(number, lagging) => {
                self.metadata().on_lease_released(from, number, lagging);
            }
            ReplicaNotice::FencingNeeded => self.metadata().request_fencing(),
        }
    }

    fn on_metadata_notice(&mut self, from: ShardId, notice: MetadataNotice) {
        let was_serving = self.cx.is_serving();
        self.supervisor().on_lifecycle_message(from, LifecycleMessage::Notice(notice));

        if !was_serving && self.cx.is_serving() {
            // The readiness probe must not see the gauges of replicas before they are set.
            self.deliver_events();
            self.cx.counters.serving.set(1);
            self.handler().run_waiting();
        }
    }

    fn on_metadata_event(&mut self, event: MetadataEvent) {
        match event {
            MetadataEvent::Joined => self.supervisor().join_quorum(),
            MetadataEvent::CaughtUp { image, deleted_topics } => {
                self.supervisor().on_metadata_caught_up(image, deleted_topics);
            }
            MetadataEvent::VotersChanged => self.replicas.count_replicas(&self.cx),
            MetadataEvent::IsrDecision(id, decision) => {
                self.replicas.on_isr_decision(&mut self.cx, id, decision);
            }
        }
    }

    fn on_response(&mut self, ticket: Ticket, response: OwnerResponse) {
        let key = ticket.request;
        match Recipient::of(ticket) {
            Recipient::Api | Recipient::Metadata => self.handler().on_response(ticket, response),
            Recipient::Followers => {
                self.replicas.on_replicated(&mut self.cx, &mut self.network, key);
            }
            Recipient::Mirrors => self.mirrors().on_response(key, response),
            Recipient::Merges => self.replicas.on_merged_response(&mut self.cx, key, &response),
            Recipient::Groups => self.coordinators().on_group_log_response(key, response),
            Recipient::Transactions => {
                self.coordinators().on_transaction_log_response(key, response);
            }
            Recipient::ShareLog => self.coordinators().on_share_log_response(key, response),
            Recipient::ShareState => self.coordinators().on_call_response(key, response),
            Recipient::Shares => self.coordinators().on_share_task_response(key, response),
            Recipient::Coordinators => self.coordinators().on_response(key, response),
        }
    }

    /// Passes on the controller's response. Recipients that are not listed here ignore it.
    fn on_admin_response(&mut self, ticket: Ticket, response: AdminResponse, wait_ms: u64) {
        let recipient = Recipient::of(ticket);
        let key = ticket.request;

        if recipient == Recipient::Api {
            self.handler().on_admin_response(key, response, wait_ms);
        } else if recipient == Recipient::Metadata {
            self.metadata().on_own_response(key, response);
        } else if recipient == Recipient::Followers {
            self.replicas.on_losses_recorded(&mut self.cx, &response);
        } else if recipient == Recipient::Mirrors {
            self.mirrors().on_admin_response(key, response);
        } else if recipient == Recipient::Coordinators {
            self.coordinators().on_transaction_ids(key, &response);
        }
    }

    /// Delivers the events that the last call produced, before anything else can observe its effects.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "there is nearly never an event")]
    fn deliver_events(&mut self) {
        while self.network.has_events() || self.replicas.has_events() || self.metadata.has_events()
        {
            self.deliver_event();
        }
    }

    /// Passes one pending event of the replicas, the metadata or the network to its handler.
    #[inline(never)]
    fn deliver_event(&mut self) {
        if let Some(event) = self.replicas.next_event() {
            match event {
                ReplicaEvent::BecameLeader { id, is_new } => {
                    self.coordinators().on_became_leader(id, is_new);
                }
                ReplicaEvent::Readable(id) => self.coordinators().on_readable(id),
                ReplicaEvent::Resigned(id) => self.coordinators().on_resigned(id),
                ReplicaEvent::InTransaction(id) => self.coordinators().record_open_transaction(id),
                ReplicaEvent::Evicted(id, deleted) => {
                    self.coordinators().on_records_deleted(id, deleted);
                }
                ReplicaEvent::Truncated(id) => self.supervisor().await_checkpoint(id),
                ReplicaEvent::LogFailed(dir) => self.supervisor().on_log_failed(dir),
                ReplicaEvent::Assigned => self.mirrors().apply_image(),
                ReplicaEvent::Log(notice) => {
                    self.upkeep.on(&mut self.replicas).on_notice(&mut self.cx, *notice);
                }
                ReplicaEvent::OutOfSync(count) => {
                    self.metadata.on_replicas_counted(&self.cx, count);
                }
            }
        } else if let Some(event) = self.metadata.next_event() {
            self.on_metadata_event(event);
        } else if let Some(event) = self.network.next_event() {
            match event {
                NetworkEvent::Abandoned(request) => self.handler().abandon_request(request),
                NetworkEvent::Expired(request) => self.handler().end_long_poll(request),
                NetworkEvent::ShareClientGone(client) => {
                    self.handler().close_share_sessions(client);
                }
                NetworkEvent::CertificatesReloaded(request, error) => {
                    self.handler().on_certificates_reloaded(request, error.as_deref());
                }
                NetworkEvent::BrokerGone(broker, client) => {
                    self.metadata().report_lost(broker, client);
                }
                NetworkEvent::Peer(Channel::Leader(leader), event) => {
                    let from = FetcherId { leader, is_catching_up: false };
                    self.replicas.on_leader_event(&mut self.cx, &mut self.network, from, event);
                }
                NetworkEvent::Peer(Channel::CatchUp(leader), event) => {
                    let from = FetcherId { leader, is_catching_up: true };
                    self.replicas.on_leader_event(&mut self.cx, &mut self.network, from, event);
                }
                NetworkEvent::Peer(Channel::SharedLeader(leader), event) => {
                    self.replicas.on_shared_leader_event(
                        &mut self.cx,
                        &mut self.network,
                        leader,
                        event,
                    );
                }
                NetworkEvent::Peer(Channel::Disks(broker), event) => {
                    self.upkeep.on(&mut self.replicas).on_disks_event(
                        &mut self.cx,
                        &mut self.network,
                        broker,
                        &event,
                    );
                }
                NetworkEvent::Peer(Channel::Repair(broker), event) => {
                    self.upkeep.on(&mut self.replicas).on_repair_event(
                        &mut self.cx,
                        &mut self.network,
                        broker,
                        event,
                    );
                }
                NetworkEvent::Peer(Channel::Transactions(broker), event) => {
                    self.coordinators().on_peer_event(broker, event);
                }
                NetworkEvent::Peer(Channel::Shares(broker), event) => {
                    self.coordinators().on_share_peer_event(broker, event);
                }
                NetworkEvent::Peer(Channel::Source(task, channel), event) => {
                    self.mirrors().on_peer_event(task, channel, event);
                }
                NetworkEvent::QuorumProgress(channel) => self.metadata().on_node_progress(channel),
                NetworkEvent::Peer(channel, event) => self.metadata().on_peer_event(channel, event),
            }
        }
    }

    /// Works until nothing is left to do in this turn, and sends the responses that are ready.
    fn settle(&mut self) {
        loop {
            if !self.network.is_settled() {
                self.network.run_client_tls(&mut self.cx);
                self.network.run_peer_tls(&mut self.cx);
            }
            self.deliver_events();
            self.settle_requests();

            if self.network.has_unsent_replies() && !self.replicas.holds_replies() {
                self.network.flush_clients(&mut self.cx);
            }

            let has_woken = crate::network::wake_granted(&mut self.cx);
            if self.network.is_settled() && !self.network.has_events() && !has_woken {
                break;
            }
        }
    }

    /// Handles local messages, responses and runnable clients until none is left. It loops because
    /// a response lets a client's next request run, which may get its own response at once.
    fn settle_requests(&mut self) {
        loop {
            while let Some(message) = self.cx.inbox.pop_front() {
                self.on_message(self.cx.id, message);
            }
            while let Some((ticket, response)) = self.cx.responses.pop_front() {
                self.on_response(ticket, response);
                self.deliver_events();
            }

            while let Some(client) = self.network.next_runnable(&mut self.cx) {
                let mut handler = self.handler();
                while let Some((frame, received)) = handler.network.next_frame(handler.cx, client) {
                    handler.dispatch(client, frame, received);
                }
                self.deliver_events();
            }

            let has_more = self.replicas.end_turn(&mut self.cx, &mut self.network);
            let has_events = self.replicas.has_events();
            self.deliver_events();

            let is_idle = self.cx.responses.is_empty()
                && self.cx.inbox.is_empty()
                && !self.network.has_runnable();
            if is_idle && !has_more && !has_events {
                break;
            }
        }
    }
}

/// What the server and the simulator read from a shard, and report to it, between turns.
impl Shard {
    /// The shard's metrics, which other threads may read.
    pub fn counters(&self) -> Arc<Counters> {
        Arc::clone(&self.cx.counters)
    }

    /// The broker's configuration.
    pub fn setup(&self) -> Arc<Setup> {
        Arc::clone(&self.cx.setup)
    }

    /// The reason why the process must exit, if there is one.
    pub fn failure(&self) -> Option<&str> {
        self.cx.failure.as_deref()
    }

    /// Whether startup is complete and shutdown has not begun.
    pub fn is_serving(&self) -> bool {
        self.cx.is_serving()
    }

    /// Whether the shard's thread may end.
    pub fn is_finished(&self) -> bool {
        self.cx.phase == Phase::Finished
    }

    /// The cluster's id. It is empty until startup has read or created it.
    pub fn cluster_id(&self) -> Arc<str> {
        Arc::clone(&self.cx.cluster_id)
    }

    /// Reports the capacity of each log directory. Without it, clients see the capacity as unknown.
    pub fn set_disk_space(&mut self, space: Vec<Option<DiskSpace>>) {
        self.cx.disk_space = space;
        self.supervisor().avoid_read_only_dirs();
        self.upkeep.on(&mut self.replicas).check_space_soon(&self.cx);
    }

    /// Sets the budget of each log directory, before the first turn. Directories on one file system
    /// must share theirs, and [`Self::set_disk_space`] must follow each measurement.
    pub fn set_disk_budgets(&mut self, budgets: Vec<Arc<millrace_engine::DiskBudget>>) {
        assert_eq!(budgets.len(), self.cx.setup.log_dirs.len());
        for (dir, budget) in self.cx.setup.log_dirs.iter().zip(&budgets) {
            self.cx.segment_files.set_disk_budget(dir.path.clone(), Arc::clone(budget), self.cx.id);
        }
        self.cx.disk_budgets = budgets;
    }

    /// Reports how many `*-stray` directories the log directories have.
    pub fn set_stray_count(&self, count: u64) {
        if self.cx.id == ShardId(0) {
            self.cx.counters.stray_directories.set(count);
        }
    }

    /// Reports which disks and shards make no progress. The next turn of shard 0 acts on it.
    pub fn set_stalls(&mut self, stalls: Arc<Stalls>) {
        if self.cx.health.stalls != stalls {
            self.cx.health.stalls = stalls;
            self.metadata().check_health_soon();
        }
    }

    /// Reports that the directory with this index in [`Setup::dirs`] was unmounted or replaced.
    pub fn lose_dir(&mut self, dir: usize) {
        self.supervisor().lose_dir(dir);
    }

    /// Reports that the driver paused accepting connections for lack of file descriptors.
    pub fn on_accept_paused(&mut self) {
        self.replicas.on_accept_paused(&self.cx);
    }

    /// Reports that a write has to wait for a disk with this rate.
    pub fn on_disk_saturated(&mut self, bytes_per_second: u64) {
        self.cx.on_disk_saturated(bytes_per_second);
    }

    /// Whether a request time quota is in force, so that [`Self::record_turn_time`] must be called.
    pub const fn needs_turn_time(&self) -> bool {
        self.network.needs_turn_time()
    }

    /// Reports how long the last turn took.
    pub fn record_turn_time(&mut self, ns: u64) {
        self.network.record_turn_time(ns);
    }

    /// The capacity of the shard's receive and TLS buffers that are in use.
    pub fn buffer_bytes(&self) -> usize {
        self.cx.pool.bytes_in_use()
    }

    /// The committed metadata on shard 0. The shards may not have applied it yet.
    pub fn committed_image(&self) -> Option<&Image> {
        self.metadata.committed_image()
    }

    /// This node's copy of the quorum's metadata log, on shard 0.
    pub fn quorum_log(&self) -> Option<&MetadataLog> {
        self.metadata.quorum_log()
    }

    /// The shard's logs, with topic and partition index.
    pub fn logs(&self) -> impl Iterator<Item = (&str, i32, &Log)> {
        self.replicas.logs()
    }

    /// The number of group coordinators that are loaded.
    pub fn loaded_groups(&self) -> usize {
        self.coordinators.loaded_groups()
    }

    /// The state of each loaded group coordinator that has no append in flight.
    pub fn group_states(&self) -> Vec<GroupState> {
        self.coordinators.group_states(&self.replicas)
    }
}

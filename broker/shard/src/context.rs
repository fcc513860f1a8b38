//! The state that all components of a shard share: identity, configuration, the metadata image,
//! the current time, and the outgoing operations, messages and log lines.
//!
//! This module imports no component. Its submodules define, as plain data, what components
//! exchange with each other and with other shards.

mod admin;
mod backpressure;
mod clock;
pub(crate) mod error_map;
mod fan_out;
mod health;
pub(crate) mod messages;
mod metadata_log;
pub(crate) mod move_id;
mod outbox;
mod owners;
pub(crate) mod partition;
mod received;
mod recent_append;
mod rejected;
mod sent;
pub(crate) mod shares;
mod startup_state;
pub(crate) mod tokens;
pub(crate) mod topics;

pub(crate) use admin::{
    AdminRequest, AdminResponse, BrokerRequest, Charge, ConnectionId, Forwarded, IsrDecision,
    Observations,
};
pub(crate) use fan_out::{FanOut, FanOutProgress};
pub(crate) use health::{NodeCondition, NodeHealth};
pub(crate) use messages::{Message, MessageBatch, Recipient};
pub(crate) use metadata_log::{
    Identity, MetadataFetch, MetadataLogPayload, MetadataLogRequest, MetadataLogResponse,
    QuorumResponse, QuorumStatus, SnapshotFetch,
};
pub(crate) use millrace_wire::{PartitionId, TopicPartition};
pub(crate) use owners::Owners;
pub(crate) use partition::{
    Acks, AppendFailure, Appended, EndTransaction, FetchMessage, FutureLog, ListedOffset, LogSize,
    MergeRequest, OffsetSpec, OwnerRequest, OwnerResponse, PartitionRead, PushedRead, ReadDone,
    ReadRedirect, StandingRead, Verified, WaiterRef, Watch, WokenRead,
};
pub(crate) use received::ReceivedByTopic;
pub(crate) use recent_append::RecentAppend;
pub(crate) use rejected::{MISSING_PARTITION, Rejection};
pub(crate) use startup_state::{
    Location, LogOffsets, MARKER_SHARD, StartupState, add_offsets, checkpoint_name,
    checkpointed_shard, other_replicas,
};
pub(crate) use tokens::{LOG_OWNER_BASE, TokenOwner};
pub(crate) use topics::{OFFSETS_TOPIC, TopicInfo};

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

use millrace_blocks::SegmentFiles;
use millrace_collections::CollectTree as _;
use millrace_config::{RuntimeSettings, View, cordon};
use millrace_engine::{DiskBudget, LeaderEpoch, Shortfall, SpaceReservation, SpaceUse};
use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;
use millrace_io::{BufferPool, Mono, Now, Op, ShardId, WallMs};
use millrace_net::ErrorCode;
use millrace_quorum::METADATA_DIRECTORY;
use millrace_replication::image::Partition;
use millrace_replication::placement::{Availability, FullDirs, is_nearly_full};
use millrace_replication::random::Random;
use millrace_replication::{BrokerId, Image, defaults};
use millrace_wire::Uuid;

use crate::context::outbox::Outbox;
use crate::context::topics::Topics;
use crate::metrics::counters::Counters;
use crate::metrics::producer_ids::NewProducerIds;
use crate::settings::topic_config;
use crate::setup::{METADATA_LEADER_EPOCH, Setup};

/// The lifecycle phase of a shard, from its creation to the end of its thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// The shard has not run its first turn.
    Created,
    /// Shard 0 reads the log directories and the metadata log. The other shards wait.
    Starting,
    /// The shard opens its partitions.
    Opening,
    /// The shard waits until the checkpoints of an unclean shutdown are replaced.
    Renewing,
    /// The shard waits for the other shards and for the broker's registration.
    Ready,
    /// The shard serves clients.
    Serving,
    /// The shard accepts no new requests and sends the outstanding responses.
    Draining,
    /// The shard closes its logs.
    Closing,
    /// The logs are closed, and the shard waits for the other shards.
    Closed,
    /// The shard's thread may end.
    Finished,
}

/// Which node is the active controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Control {
    /// This node is the only controller, and there is no quorum.
    Own,
    /// This node leads a quorum. Its own broker reaches it through a connection, as others do.
    Elected,
    /// Another node is the active controller, or there is none.
    Elsewhere,
}

/// The capacity of a log directory's file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The size of the file system.
    pub bytes_total: u64,
    /// The space that the broker may still use.
    pub bytes_usable: u64,
    /// The file system is mounted read-only.
    pub is_read_only: bool,
}

/// The shared state that is passed to every component call.
pub(crate) struct Context {
    pub id: ShardId,
    pub setup: Arc<Setup>,
    /// The metadata. Only [`Self::set_image`] may replace it.
    pub image: Arc<Image>,
    /// The owner of each partition, as of `image`.
    pub owners: Owners,
    /// The frequently read settings, as of `image`.
    pub settings: RuntimeSettings,
    /// Increases when ACLs or brokers change, so that fetch sessions check idle partitions again.
    pub access_version: u64,
    /// The clocks, which are read once for each turn. A wrong wall clock is corrected (`clock.rs`).
    pub now: Now,
    clock: clock::ShardClock,
    /// The operations of this turn.
    pub ops: Vec<Op<MessageBatch>>,
    /// The layer through which those operations reach the driver.
    pub segment_files: SegmentFiles<MessageBatch>,
    /// The estimated CPU time of this turn's requests. See `network/scheduler.rs`.
    pub work_ns: usize,
    /// The number of requests that wait for their next slice. See `api/slices.rs`.
    pub sliced_requests: usize,
    backpressure: backpressure::Backpressure,
    pub pool: BufferPool,
    pub random: Random,
    pub counters: Arc<Counters>,
    pub topics: Topics,
    pub sent: sent::SentBytes,
    pub received: received::Received,
    rejected: rejected::RecentRejections,
    refused_topics: rejected::RecentRejections,
    failed_logins: rejected::RecentRejections,
    failed_handshakes: rejected::RecentRejections,
    pub new_producer_ids: NewProducerIds,
    pub deleted_topics: rejected::DeletedTopics,
    pub phase: Phase,
    /// Empty until startup has read or created the id.
    pub cluster_id: Arc<str>,
    /// The leader epoch of a single node's metadata log. It is constant while the process runs.
    pub metadata_epoch: LeaderEpoch,
    pub control: Control,
    /// The leader of this node's quorum, if it has one.
    pub active_controller: BrokerId,
    /// Other brokers are registered or expected, so partitions may have other replicas.
    pub has_peers: bool,
    /// The id of each log directory, or `None` if it is offline.
    pub directory_ids: Vec<Option<Uuid>>,
    /// The capacity of each log directory, where the server has measured it.
    pub disk_space: Vec<Option<DiskSpace>>,
    /// The budget of each log directory. Without budgets, logs write until the disk refuses.
    pub disk_budgets: Vec<Arc<DiskBudget>>,
    pub health: NodeHealth,
    /// The index in [`Setup::dirs`] of the directory with the metadata log (shard 0 only).
    pub metadata_dir: usize,
    /// Messages to other shards.
    pub outbox: Outbox,
    /// Responses to this shard's own requests.
    pub responses: VecDeque<(Ticket, OwnerResponse)>,
    /// All other messages from this shard to itself.
    pub inbox: VecDeque<Message>,
    /// The reason why the process must exit.
    pub failure: Option<String>,
}

impl Context {
    pub(crate) fn new(id: ShardId, setup: Arc<Setup>, seed: u64) -> Self {
        let is_member = setup.membership().is_some();
        // The golden ratio as a 64-bit fraction spreads the shard ids over all bits of the seed.
        let shard_seed = seed ^ u64::from(id.0).wrapping_mul(0x9e37_79b9_7f4a_7c15);

        Self {
            id,
            image: Arc::new(Image::empty()),
            owners: Owners::default(),
            settings: RuntimeSettings::resolve(&View::of(&setup.statics)),
            access_version: 0,
            now: Now { mono: Mono(0), wall: WallMs(0) },
            clock: clock::ShardClock::default(),
            ops: Vec::new(),
            segment_files: SegmentFiles::new(
                TokenOwner::SegmentFiles.id(),
                TokenOwner::Move.id(),
                LOG_OWNER_BASE,
                setup.shared.limits.compression.cache(&setup.shared.memory),
            ),
            work_ns: 0,
            sliced_requests: 0,
            backpressure: backpressure::Backpressure::default(),
            pool: BufferPool::new(setup.shared.memory.shard.free_per_class),
            random: Random::new(shard_seed),
            counters: Arc::default(),
            topics: Topics::default(),
            sent: sent::SentBytes::default(),
            received: received::Received::default(),
            rejected: rejected::RecentRejections::logged(),
            refused_topics: rejected::RecentRejections::default(),
            failed_logins: rejected::RecentRejections::default(),
            failed_handshakes: rejected::RecentRejections::default(),
            new_producer_ids: NewProducerIds::default(),
            deleted_topics: rejected::DeletedTopics::default(),
            phase: Phase::Created,
            cluster_id: Arc::from(""),
            metadata_epoch: LeaderEpoch(METADATA_LEADER_EPOCH),
            control: if is_member { Control::Elsewhere } else { Control::Own },
            active_controller: BrokerId::NONE,
            has_peers: is_member,
            directory_ids: Vec::new(),
            disk_space: Vec::new(),
            disk_budgets: Vec::new(),
            health: NodeHealth::default(),
            metadata_dir: 0,
            outbox: Outbox::new(id, setup.shards, Arc::clone(&setup.shared.wakeups)),
            responses: VecDeque::new(),
            inbox: VecDeque::new(),
            failure: None,
            setup,
        }
    }

    /// Replaces the metadata image, and resolves the settings again if it changes any.
    pub(crate) fn set_image(&mut self, image: Arc<Image>) {
        let old = self.view();
        let new = topic_config::view(&self.setup, &image);
        if old.broker != new.broker
            || old.cluster != new.cluster
            || defaults::have_changed(&self.image, &image)
        {
            self.settings = RuntimeSettings::resolve(&new);
        }

        self.image = image;
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.phase == Phase::Serving
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.phase >= Phase::Draining
    }

    /// Returns true if this node belongs to a quorum-controlled cluster instead of running alone.
    pub(crate) fn is_member(&self) -> bool {
        self.control != Control::Own
    }

    /// A partition's leader and replicas in the current image.
    pub(crate) fn partition_metadata(&self, id: PartitionId) -> Option<&Partition> {
        self.image.topic_by_id(id.topic)?.partition(id.index)
    }

    /// The shard that owns a partition. Shard 0 refuses the requests for those of other nodes.
    #[inline]
    pub(crate) fn owner_of(&self, id: PartitionId) -> ShardId {
        self.owners.get(id).unwrap_or(ShardId(0))
    }

    /// Whether another broker has taken over a partition, although the image does not show it.
    #[inline]
    pub(crate) fn is_handed_over(&self, id: PartitionId) -> bool {
        self.health.condition == NodeCondition::Outdated
            && self.partition_metadata(id).is_some_and(|partition| partition.isr.len() > 1)
    }

    /// The epoch of this broker's registration, or -1 if it has none.
    pub(crate) fn broker_epoch(&self) -> i64 {
        self.image.broker(BrokerId(self.setup.node_id)).map_or(-1, |broker| broker.epoch)
    }

    /// The broker's effective settings, including the dynamic ones.
    pub(crate) fn view(&self) -> View<'_> {
        topic_config::view(&self.setup, &self.image)
    }

    /// Looks up a partition by its topic's name.
    pub(crate) fn partition_id(&self, topic: &str, index: i32) -> Result<PartitionId, ErrorCode> {
        let topic = self.image.topic(topic).filter(|topic| topic.partition(index).is_some());
        Ok(PartitionId { topic: topic.ok_or(ErrorCode::UnknownTopicOrPartition)?.id, index })
    }

    /// Reserves the space of a background job on the disk of a log directory.
    pub(crate) fn reserve_space(
        &self,
        dir: usize,
        usage: SpaceUse,
        bytes: u64,
    ) -> Result<SpaceReservation, Shortfall> {
        let budget = self.disk_budgets.get(dir);
        budget
            .map_or(Ok(SpaceReservation::UNLIMITED), |budget| budget.reserve(self.id, usage, bytes))
    }

    /// Returns the log directory that stands for the disk of `dir`. Those on one file system share a budget.
    pub(crate) fn first_dir_on_disk(&self, dir: usize) -> usize {
        let is_same =
            |other: &usize| Arc::ptr_eq(&self.disk_budgets[*other], &self.disk_budgets[dir]);
        (0..dir).find(is_same).unwrap_or(dir)
    }

    /// The indexes of the log directories that are online.
    pub(crate) fn online_log_dirs(&self) -> impl Iterator<Item = usize> + use<> {
        let dirs = 0..self.directory_ids.len();
        // The indexes are collected so that the caller may change the context while it iterates.
        let online: Vec<_> = dirs.filter(|dir| self.directory_ids[*dir].is_some()).collect();
        online.into_iter()
    }

    /// The indexes of the log directories that take no new replicas.
    pub(crate) fn cordoned_log_dirs(&self) -> Vec<usize> {
        cordon::cordoned(
            &topic_config::view(&self.setup, &self.image),
            &self.setup.log_dirs,
            &self.image,
        )
    }

    fn is_nearly_full(&self, dir: usize) -> bool {
        let space = self.disk_space.get(dir).copied().flatten();
        space.is_some_and(|space| is_nearly_full(space.bytes_total, space.bytes_usable))
    }

    /// The ids of the online log directories that are nearly full.
    pub(crate) fn full_dirs(&self) -> FullDirs {
        let dirs = self.directory_ids.iter().enumerate();
        dirs.filter(|(dir, _)| self.is_nearly_full(*dir)).filter_map(|(_, id)| *id).collect_tree()
    }

    /// Whether each log directory takes new replicas, with the settings of `image`.
    pub(crate) fn log_dir_availability(&self, image: &Image) -> Vec<Availability> {
        let cordoned =
            cordon::cordoned(&topic_config::view(&self.setup, image), &self.setup.log_dirs, image);
        let availability = |dir: usize| {
            let space = self.disk_space.get(dir).copied().flatten();
            if cordoned.contains(&dir) || space.is_some_and(|space| space.is_read_only) {
                Availability::Closed
            } else if self.is_nearly_full(dir) {
                Availability::NearlyFull
            } else {
                Availability::Open
            }
        };
        (0..self.setup.log_dirs.len()).map(availability).collect()
    }

    /// The directory of the metadata log's segments.
    pub(crate) fn metadata_directory(&self) -> PathBuf {
        self.setup.dir(self.metadata_dir).path.join(METADATA_DIRECTORY)
    }

    /// Ends the process, because continuing would lose or corrupt data.
    pub(crate) fn fail(&mut self, reason: String) {
        self.failure.get_or_insert(reason);
        self.phase = Phase::Finished;
    }

    /// Like [`Self::fail`], but the other shards exit too, as if they were killed.
    pub(crate) fn fail_all(&mut self, reason: String) {
        self.exit_all();
        self.fail(reason);
    }

    /// Ends the threads of all shards.
    pub(crate) fn exit_all(&mut self) {
        self.send_all(|| Message::Exit);
    }

    /// Sends a message to a shard. A message to this shard arrives in the same turn.
    #[inline]
    pub(crate) fn send(&mut self, to: ShardId, message: impl Into<Message>) {
        if to == self.id {
            self.inbox.push_back(message.into());
        } else {
            self.outbox.put(to, message.into());
        }
    }

    /// Sends a message to every shard, including this one.
    pub(crate) fn send_all<M: Into<Message>>(&mut self, mut message: impl FnMut() -> M) {
        for shard in 0..self.setup.shards {
            self.send(ShardId(shard), message());
        }
    }

    /// Whether a shard has woken a fetch of this one, which has not been notified yet.
    pub(crate) fn awaits_wakeups_from(&self, shard: ShardId) -> bool {
        self.setup.shared.wakeups.are_in_transit(shard, self.id)
    }

    /// The ticket for one item of a request that waits on this shard.
    pub(crate) const fn ticket(&self, request: Key, item: u32) -> Ticket {
        Ticket { origin: self.id, request, item }
    }

    /// Sends a partition's response to the shard where its request waits.
    #[inline]
    pub(crate) fn respond(&mut self, ticket: Ticket, response: OwnerResponse) {
        if ticket.origin == self.id {
            self.responses.push_back((ticket, response));
        } else {
            self.outbox.put(ticket.origin, Message::OwnerResponse { ticket, response });
        }
    }

    /// Sends a metadata change to the controller, or to its client, on shard 0.
    pub(crate) fn request_from_controller(
        &mut self,
        ticket: Ticket,
        request: AdminRequest,
        charge: Option<Charge>,
    ) {
        self.send(ShardId(0), Message::AdminRequest { ticket, request, charge });
    }

    /// Sends the controller's response and the throttle time to the shard where the request waits.
    pub(crate) fn respond_admin(&mut self, ticket: Ticket, response: AdminResponse, wait_ms: u64) {
        self.send(ticket.origin, Message::AdminResponse { ticket, response, wait_ms });
    }

    /// Returns true if a partition has replicas on other brokers or could get them at any time.
    pub(crate) fn is_shared(&self, id: PartitionId) -> bool {
        // A quorum member may get other replicas at any time, and a node without peers has none.
        if !self.has_peers || self.setup.membership().is_some() {
            return self.has_peers;
        }

        let partition = self.partition_metadata(id);
        partition.is_some_and(|partition| partition.replicas != [BrokerId(self.setup.node_id)])
    }
}

//! The messages that shards exchange. Each component has its own enum.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::{LeaderEpoch, Offset};
use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;
use millrace_io::{ListenerId, ShardId};
use millrace_net::messages::api_versions::{ApiVersion, Caller};
use millrace_net::quota::Usage;
use millrace_replication::isr::Proposal;
use millrace_replication::report::ReplicaReport;
use millrace_replication::{BrokerId, Image, ImageDelta};
use millrace_wire::Uuid;

use crate::shard::context::Control;
use crate::shard::context::admin::{AdminRequest, AdminResponse, Charge, Decided, Forwarded};
use crate::shard::context::known::{Known, LogOffsets};
use crate::shard::context::metadata_log::{Identity, MetadataLogRequest, MetadataLogResponse};
use crate::shard::context::partition::{OwnerRequest, OwnerResponse, PartitionId};

/// All messages from one shard to another in one turn, in order.
#[derive(Debug)]
pub struct MessageBatch {
    pub(crate) messages: Vec<Message>,
    /// Handling the messages costs less than waking the receiver, so the sender's thread may run
    /// the receiver's turn.
    pub(crate) is_light: bool,
}

/// A message to a shard.
#[derive(Debug)]
pub(crate) enum Message {
    /// A request for a partition that the receiver owns.
    OwnerRequest {
        partition: PartitionId,
        ticket: Ticket,
        request: OwnerRequest,
    },
    /// The response to a [`Message::OwnerRequest`].
    OwnerResponse {
        ticket: Ticket,
        response: OwnerResponse,
    },
    /// The response to a [`MetadataMessage::Admin`]. The client is throttled for `wait_ms`.
    AdminResponse {
        ticket: Ticket,
        response: AdminResponse,
        wait_ms: u64,
    },
    /// This node is not the active controller, so a [`MetadataMessage::Admin`] must be retried on
    /// the node that is. The change may or may not have been committed.
    Elsewhere(Ticket),
    Network(NetworkMessage),
    Replicas(ReplicaMessage),
    Metadata(MetadataMessage),
    Coordinators(CoordinatorMessage),
    Api(ApiMessage),
    Lifecycle(LifecycleMessage),
}

macro_rules! wrap {
    ($($variant:ident($inner:ty)),*) => {$(
        impl From<$inner> for Message {
            fn from(message: $inner) -> Self {
                Self::$variant(message)
            }
        }
    )*};
}

wrap!(Network(NetworkMessage), Replicas(ReplicaMessage), Metadata(MetadataMessage));
wrap!(Coordinators(CoordinatorMessage), Api(ApiMessage), Lifecycle(LifecycleMessage));

#[derive(Debug)]
pub(crate) enum NetworkMessage {
    /// The sender closed a connection that had this listener and client address.
    Gone(ListenerId, IpAddr),
    /// What the sender's clients used of their quotas since its last report.
    QuotaUsage(Arc<[Usage]>),
}

#[derive(Debug)]
pub(crate) enum ReplicaMessage {
    /// A fetch no longer waits for a partition.
    Unwatch(Key),
    /// A log of the sender is compacted up to an offset. The key is log directory, topic and index.
    Cleaned((usize, Arc<str>, i32), Offset),
    /// The controller's response to a [`MetadataMessage::Propose`].
    Decided { partition: PartitionId, decided: Decided },
    /// A stray directory was renamed, so a partition of that name can be created.
    Vacated { dir: usize, directory: String },
}

#[derive(Debug)]
pub(crate) enum MetadataMessage {
    /// A metadata change. `charge` names the client whose controller mutation quota applies.
    Admin { ticket: Ticket, request: AdminRequest, charge: Option<Charge> },
    /// A client's request, to be forwarded to the active controller.
    Forward { ticket: Ticket, request: Forwarded },
    /// A request from another node that reads the metadata log or takes part in its quorum.
    MetadataLog { ticket: Ticket, request: MetadataLogRequest },
    /// A partition leader on shard `from` proposes a new ISR.
    Propose { from: ShardId, partition: PartitionId, proposal: Proposal },
    /// The sender's replicas that need a decision of the controller.
    Reports(Vec<ReplicaReport>),
    /// The sender has applied the latest image.
    Applied,
    /// The sender created a partition in a log directory that the metadata does not name yet.
    Chosen(PartitionId, Uuid),
    /// A replica of the sender is out of disk space and holds up its ISR.
    StepAside,
    /// The quorum has a new leader, or none.
    ActiveController(BrokerId),
    /// The API versions of the active controller, which limit those of forwarded APIs.
    Controls(Arc<[ApiVersion]>),
    /// What this node reports to the probes of other nodes.
    Identity(Arc<Identity>),
}

#[derive(Debug)]
pub(crate) enum CoordinatorMessage {
    /// Requests the producer ids of the receiver's open transactions. The response repeats the
    /// number.
    WhoseTransactions(u64),
    /// The response to a [`Self::WhoseTransactions`]. It is sent only if all coordinators are
    /// loaded.
    TransactionsOf(u64, BTreeSet<i64>),
    /// Requests the offsets of the receiver's partitions. The response repeats `number`.
    RequestWatermarks { from: ShardId, number: u64, partitions: Vec<PartitionId> },
    /// The log start offset and the high watermark of each requested partition that exists.
    Watermarks { number: u64, watermarks: Vec<(PartitionId, Range<i64>)> },
}

#[derive(Debug)]
pub(crate) enum ApiMessage {
    /// A partition that a fetch waits for has changed.
    Wake(Ticket),
    /// The header and body of the response to a [`MetadataMessage::Forward`], or `None` if no
    /// controller responded.
    Forwarded { ticket: Ticket, response: Option<Bytes> },
    /// The response to a [`MetadataMessage::MetadataLog`].
    Metadata { ticket: Ticket, response: MetadataLogResponse },
}

#[derive(Debug)]
pub(crate) enum LifecycleMessage {
    /// The receiver opens its partitions of `image`, using the checkpoints in `known`.
    Open { image: Arc<Image>, known: Arc<Known>, cluster_id: Arc<str>, metadata_epoch: LeaderEpoch },
    /// The sender's partitions are open.
    Ready,
    /// The broker is registered, and the receiver starts to serve clients.
    Serve,
    /// The metadata has changed.
    Image(Arc<Image>, Arc<ImageDelta>),
    /// The last image that this node stored. It authenticates and authorizes other nodes until the
    /// quorum is found.
    Known(Arc<Image>),
    /// The active controller and the cluster id are known, or have changed.
    Control(Control, Arc<str>),
    /// Another node has probed the sender.
    Probed(Box<Caller>),
    /// Shard 0 requests the offsets of the receiver's logs for Kafka's checkpoint files.
    ReportOffsets,
    /// The offsets of the sender's logs, or `None` if none changed since its last report.
    Offsets(Option<Vec<LogOffsets>>),
    /// The sender found that a log directory is gone.
    LostDir(usize),
    /// The controlled shutdown is complete, and the receiver stops.
    Leave,
    /// The sender's logs are closed. The next startup must recover the `unclean` log directories.
    Stopped { logs: Vec<LogOffsets>, unclean: BTreeSet<usize> },
    /// The receiver's thread ends.
    Exit,
}

/// The exclusive limit on the items of a client request. Ticket item numbers from here up identify
/// the other recipients.
pub(crate) const ITEMS_MAX: u32 = millrace_io::ticket::ITEMS_MAX - 8;

/// The part of a shard that waits for the response to a ticket. Each has its own slab of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recipient {
    Followers,
    Metadata,
    Groups,
    Transactions,
    Coordinators,
    Api,
}

impl Recipient {
    pub(crate) const fn of(ticket: Ticket) -> Self {
        match ticket.item.checked_sub(ITEMS_MAX) {
            Some(0) => Self::Followers,
            Some(1) => Self::Metadata,
            Some(2) => Self::Groups,
            Some(3) => Self::Transactions,
            Some(4) => Self::Coordinators,
            _ => Self::Api,
        }
    }

    /// The item number of this recipient's tickets.
    pub(crate) const fn item(self) -> u32 {
        ITEMS_MAX + self as u32
    }
}

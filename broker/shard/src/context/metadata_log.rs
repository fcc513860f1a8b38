//! Requests from other nodes about the metadata log and its quorum, and their responses.

use std::collections::BTreeSet;

use bytes::Bytes;
use millrace_engine::ReadPlan;
use millrace_io::Mono;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_quorum::{Node, ReplicaState};
use millrace_quorum::wire::responses::Content;
use millrace_quorum::{Fetch, LogEnd, Request, Response, ResponseStatus, VoterKey};
use millrace_replication::random::Random;
use millrace_wire::Uuid;

/// A request to the owner of the metadata log.
#[derive(Clone, Debug)]
pub(crate) enum MetadataLogRequest {
    /// Reads records from an offset.
    Log(MetadataFetch),
    /// Reads a chunk of a snapshot.
    Snapshot(SnapshotFetch),
    /// Lists the nodes that replicate the log, with their offsets.
    Observers,
    /// Carries an election, an epoch change or a change of voters.
    Quorum(Box<Request>),
}

impl MetadataLogRequest {
    /// Converts the request to its quorum form. Returns `None` if it has none.
    pub(crate) fn for_quorum(self, now: Mono) -> Option<Request> {
        match self {
            Self::Log(fetch) => Some(Request::Fetch(Fetch {
                replica: fetch.node,
                epoch: fetch.epoch,
                last: LogEnd { epoch: fetch.last_epoch.max(0), offset: fetch.offset },
                high_watermark: fetch.high_watermark,
                wait_ms: fetch.until.since(now) / 1_000_000,
            })),
            Self::Snapshot(fetch) => Some(Request::FetchSnapshot {
                replica: fetch.node,
                epoch: fetch.epoch,
                snapshot: fetch.id,
                // A negative position is also out of range.
                position: u64::try_from(fetch.position).unwrap_or(u64::MAX),
                bytes_max: fetch.bytes_max,
            }),
            Self::Quorum(request) => Some(*request),
            Self::Observers => None,
        }
    }
}

/// A fetch of the metadata log.
#[derive(Clone, Debug)]
pub(crate) struct MetadataFetch {
    /// The fetching node's id and the id of its metadata directory.
    pub node: VoterKey,
    /// The quorum epoch known to the fetching node.
    pub epoch: i32,
    /// The fetch offset. The node has all records below it.
    pub offset: i64,
    /// The epoch of the node's last record, or -1.
    pub last_epoch: i32,
    /// The high watermark known to the node, or `i64::MAX` if a change of the high watermark alone
    /// must not complete the fetch.
    pub high_watermark: i64,
    /// The most bytes to return.
    pub bytes_max: u32,
    /// When the fetch responds with whatever is available.
    pub until: Mono,
    /// Whether the fetch arrived on a controller listener.
    pub is_on_controller_listener: bool,
}

/// A fetch of one chunk of a snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SnapshotFetch {
    /// The fetching node's id and the id of its metadata directory.
    pub node: VoterKey,
    /// The quorum epoch known to the fetching node.
    pub epoch: i32,
    /// The snapshot id: its exclusive end offset and its epoch.
    pub id: LogEnd,
    /// The number of bytes that the node already has.
    pub position: i64,
    /// The most bytes to return.
    pub bytes_max: u32,
}

/// The result of a [`MetadataLogRequest`].
#[derive(Debug)]
pub(crate) struct MetadataLogResponse {
    pub error: ErrorCode,
    /// The id of the active controller, or -1 if unknown.
    pub leader_id: i32,
    /// The epoch of the active controller, or -1 if unknown.
    pub leader_epoch: i32,
    /// The controller's address, if it is another node.
    pub address: Option<(String, u16)>,
    pub payload: MetadataLogPayload,
}

impl MetadataLogResponse {
    /// Wraps a payload that needs no separate error or leader fields.
    pub(crate) const fn of(payload: MetadataLogPayload) -> Self {
        Self { error: ErrorCode::None, leader_id: -1, leader_epoch: -1, address: None, payload }
    }
}

/// The payload of a [`MetadataLogResponse`].
#[derive(Debug, Default)]
pub(crate) enum MetadataLogPayload {
    #[default]
    Nothing,
    Log {
        /// The records, or `None` if there are no new ones.
        plan: Option<ReadPlan>,
        /// All records below this offset are committed.
        high_watermark: i64,
        log_start: i64,
    },
    /// The node's log diverges from this one. Holds the epoch and its end offset.
    Diverging(i32, i64),
    /// The requested records are only in a snapshot. Holds its end offset and epoch.
    InSnapshot(i64, i32),
    /// Holds a chunk of a snapshot and the snapshot's total size.
    SnapshotChunk(Bytes, i64),
    /// Holds the state of the quorum. A single node reports itself as the only voter.
    Quorum(Box<QuorumStatus>),
    /// Holds the response to a quorum request.
    QuorumResponse(Box<QuorumResponse>),
}

/// The state of a quorum as its leader sees it.
#[derive(Debug)]
pub(crate) struct QuorumStatus {
    /// All records below this offset are committed.
    pub high_watermark: i64,
    /// The replication progress of the voters.
    pub voters: Vec<ReplicaState>,
    /// The replication progress of the other nodes.
    pub observers: Vec<ReplicaState>,
    /// The voters with their endpoints.
    pub nodes: Vec<Node>,
}

/// The response to a quorum request.
#[derive(Debug)]
pub(crate) struct QuorumResponse {
    /// The current leader and the error, if any.
    pub status: ResponseStatus,
    pub response: Response,
    /// The log or snapshot bytes that accompany the response.
    pub content: Content,
}

/// The state from shard 0 that every shard needs to respond to a probe.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    /// Distinguishes this process from all others, also from one that runs on a copy of its disk.
    pub process_id: Uuid,
    /// The id of the directory with the metadata log.
    pub directory_id: Uuid,
    /// True if this node's metadata log names voters.
    pub has_voters: bool,
    /// True while this node is still checking that it is not a duplicate.
    pub is_checking: bool,
    /// The node ids and process ids that this node's probes reach.
    pub running: BTreeSet<(i32, Uuid)>,
}

impl Identity {
    /// The identity of a starting process. `seed` is the same for all its shards.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            // The inverted seed gives a sequence other than that of shard 0.
            process_id: Random::new(!seed).uuid(),
            directory_id: Uuid::ZERO,
            has_voters: false,
            is_checking: false,
            running: BTreeSet::new(),
        }
    }
}

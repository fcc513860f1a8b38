//! The quorum's requests, responses and errors as plain values.
//!
//! The decoder checks a request's cluster id and topic, so these types refer to a single log.

use bytes::Bytes;
use millrace_replication::BrokerId;
use millrace_replication::control::Voter;
use millrace_wire::Uuid;

/// Identifies a voter or observer. A node that returns with a new disk has a different key
/// (KIP-853).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VoterKey {
    /// The node's `node.id`.
    pub id: BrokerId,
    /// The id of the directory that holds the node's metadata log, or zero if it is unknown.
    pub directory_id: Uuid,
}

/// The end of a log: the log end offset and the epoch of the last record.
///
/// Values are ordered as elections compare logs: by epoch, then by offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogEnd {
    /// The epoch of the last record below `offset`, or 0 if there is none.
    pub epoch: i32,
    /// The offset after the last record.
    pub offset: i64,
}

/// The network address of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The host name or IP address.
    pub host: String,
    /// TCP port.
    pub port: u16,
}

/// Whether a vote is binding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteKind {
    /// A pre-vote asks whether the voter would grant its vote, and changes no state (KIP-996).
    Pre,
    /// A binding vote. Each voter grants at most one per epoch.
    Standard,
}

/// A request from another quorum node, or from an administrator who changes the voter set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Asks for a vote.
    Vote {
        /// The intended recipient, or `None` if the request does not name one.
        receiver: Option<VoterKey>,
        /// The node that asks for the vote.
        candidate: VoterKey,
        /// The epoch that the candidate wants to lead or, in a pre-vote, its current epoch.
        epoch: i32,
        /// The end of the candidate's log.
        last: LogEnd,
        /// Whether this is a pre-vote or a binding vote.
        kind: VoteKind,
    },
    /// BeginQuorumEpoch: a leader announces its epoch.
    BeginEpoch {
        /// The intended recipient, or `None` if the request does not name one.
        receiver: Option<VoterKey>,
        /// The leader's node id.
        leader: BrokerId,
        /// The leader's epoch.
        epoch: i32,
        /// The leader's address, if the request includes it.
        address: Option<Address>,
    },
    /// EndQuorumEpoch: a leader announces that it has resigned.
    EndEpoch {
        /// The resigning leader's node id.
        leader: BrokerId,
        /// The epoch that it led.
        epoch: i32,
        /// The preferred successors, best first.
        successors: Vec<VoterKey>,
    },
    /// Asks for records, and confirms that all earlier records are synced.
    Fetch(Fetch),
    /// Asks for a chunk of a snapshot.
    FetchSnapshot {
        /// The fetching replica.
        replica: VoterKey,
        /// The replica's current epoch.
        epoch: i32,
        /// The snapshot's id.
        snapshot: LogEnd,
        /// The byte position to read from.
        position: u64,
        /// The maximum number of bytes to return.
        bytes_max: u32,
    },
    /// Adds a voter.
    AddVoter {
        /// The voter to add.
        voter: Voter,
        /// When the leader should respond.
        ack: Ack,
    },
    /// Removes a voter.
    RemoveVoter(VoterKey),
    /// Updates a voter's listeners and supported KRaft versions.
    UpdateVoter {
        /// The voter's current epoch.
        epoch: i32,
        /// The voter's current information.
        voter: Voter,
    },
    /// Asks which KRaft versions a node supports. It is sent as an ApiVersions request.
    Versions,
}

/// The fields of a [`Request::Fetch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// The fetching replica.
    pub replica: VoterKey,
    /// The replica's current epoch.
    pub epoch: i32,
    /// The end of the replica's log.
    pub last: LogEnd,
    /// The high watermark that the replica knows, or -1. With `i64::MAX`, a new high watermark
    /// alone does not trigger a response.
    pub high_watermark: i64,
    /// How long the leader may wait for new data before it responds, in ms.
    pub wait_ms: u64,
}

/// When the leader responds to a voter set change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ack {
    /// The leader responds once the change is committed.
    Committed,
    /// The leader responds once the change is appended to its own log.
    Appended,
}

/// Why a request is rejected. The variants are named after Kafka's error codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The request's epoch is older than this node's.
    FencedLeaderEpoch,
    /// The request's epoch is newer than this node's.
    UnknownLeaderEpoch,
    /// This node is not the leader.
    NotLeaderOrFollower,
    /// The node is about to stop.
    BrokerNotAvailable,
    /// The request is malformed or inconsistent.
    InvalidRequest,
    /// The request was meant for another voter.
    InvalidVoterKey,
    /// The snapshot does not exist or has been deleted.
    SnapshotNotFound,
    /// The position is beyond the end of the snapshot.
    PositionOutOfRange,
    /// The node is not a voter, or is the only voter and cannot be removed.
    VoterNotFound,
    /// A voter with this id already exists.
    DuplicateVoter,
    /// The request timed out or cannot be processed at the moment.
    RequestTimedOut,
    /// The quorum or the node does not support the required version.
    UnsupportedVersion,
}

/// The fields that every response carries: an error and the sender's view of the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResponseStatus {
    /// The error, if the request was rejected.
    pub fault: Option<Fault>,
    /// The sender's epoch, or -1 if the response has none.
    pub epoch: i32,
    /// The leader of that epoch, if it is known.
    pub leader: Option<BrokerId>,
    /// The leader's address, if it is known.
    pub address: Option<Address>,
}

/// The body of an outgoing response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The response to a Vote request.
    Vote {
        /// Whether the vote is granted.
        granted: bool,
    },
    /// A Fetch response: the replica's log diverges from the leader's at this point.
    Diverging(LogEnd),
    /// A Fetch response: the leader's log starts later, so the replica must fetch this snapshot.
    Snapshot(LogEnd),
    /// A Fetch response with records. The owner adds as many records as fit, starting at `from`.
    Records {
        /// The offset of the first record, or the log end offset if there are none.
        from: i64,
        /// The leader's high watermark, or -1 if it is unknown.
        high_watermark: i64,
    },
    /// A FetchSnapshot response. The owner adds the chunk, or an error if the position is out of
    /// range.
    Chunk {
        /// The snapshot's id.
        snapshot: LogEnd,
        /// The chunk's byte position in the snapshot.
        position: u64,
        /// The maximum size of the chunk in bytes.
        bytes_max: u32,
    },
    /// An empty body, used for all other requests and for errors.
    Nothing,
}

/// The body of a received response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResponseBody {
    /// The response to a Vote request.
    Vote {
        /// Whether the vote was granted.
        granted: bool,
    },
    /// A Fetch response: this node's log diverges from the leader's at this point.
    Diverging(LogEnd),
    /// A Fetch response: this node must fetch this snapshot.
    Snapshot(LogEnd),
    /// A Fetch response with records.
    Records {
        /// The complete batches, with verified checksums.
        batches: Vec<Batch>,
        /// The leader's high watermark, or -1 if it is unknown.
        high_watermark: i64,
    },
    /// A FetchSnapshot response.
    Chunk {
        /// The size of the whole snapshot in bytes.
        size: u64,
        /// The chunk's byte position in the snapshot.
        position: u64,
        /// The chunk's contents.
        bytes: Bytes,
    },
    /// An ApiVersions response: the node's lowest and highest `kraft.version`, if it supports the
    /// feature.
    Versions(Option<(i16, i16)>),
    /// An empty body, used for all other requests and for errors.
    Nothing,
}

/// One batch of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The offset of the first record.
    pub base_offset: i64,
    /// The offset after the last record.
    pub next_offset: i64,
    /// The epoch of the leader that appended the batch.
    pub epoch: i32,
    /// The quorum's control records in the batch.
    pub controls: Vec<Control>,
    /// The batch as it is stored in the log.
    pub bytes: Bytes,
}

/// A control record that the quorum itself writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Control {
    /// Marks the start of a leader's epoch.
    LeaderChange {
        /// The new leader.
        leader: BrokerId,
        /// All voters.
        voters: Vec<BrokerId>,
        /// The voters that voted for the leader.
        granting: Vec<BrokerId>,
    },
    /// Sets the level of `kraft.version`.
    KraftVersion(i16),
    /// Sets the voter set.
    Voters(Vec<Voter>),
}

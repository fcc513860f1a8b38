//! What nodes of a quorum say to each other, as values: requests, answers, and what an answer refuses.
//!
//! Which cluster and which topic a request is about is judged by who decodes it; here there is one log.

use bytes::Bytes;
use millrace_replication::BrokerId;
use millrace_replication::control::Voter;
use millrace_wire::Uuid;

/// A voter, or who wants to be one: a node that comes back without its disk is another one (KIP-853).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VoterKey {
    /// `node.id`.
    pub id: BrokerId,
    /// Id of the directory with its metadata log; zero when not known.
    pub directory_id: Uuid,
}

/// The end of a log: the offset behind its last record, and the epoch of that.
///
/// The order is the one by which logs are compared in elections: by epoch, then by offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogEnd {
    /// Epoch of the last record below `offset`; 0 where there is none.
    pub epoch: i32,
    /// Exclusive.
    pub offset: i64,
}

/// Where a node listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// Name or number.
    pub host: String,
    /// TCP port.
    pub port: u16,
}

/// Whether a vote binds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteKind {
    /// "Would you vote for me?": changes nothing (KIP-996).
    Pre,
    /// One for each voter and epoch.
    Standard,
}

/// A request between nodes, or of somebody who changes the quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Asks for a vote.
    Vote {
        /// Whom the asker believes to ask; `None` if it does not say.
        receiver: Option<VoterKey>,
        /// Who asks.
        candidate: VoterKey,
        /// The epoch that it wants to lead, or for a pre-vote the one that it is in.
        epoch: i32,
        /// Where its log ends.
        last: LogEnd,
        /// Whether the vote binds.
        kind: VoteKind,
    },
    /// A leader tells that it leads.
    BeginEpoch {
        /// Whom the leader believes to tell; `None` if it does not say.
        receiver: Option<VoterKey>,
        /// The leader.
        leader: BrokerId,
        /// Its epoch.
        epoch: i32,
        /// Where it listens, if it says so.
        address: Option<Address>,
    },
    /// A leader tells that it leads no longer.
    EndEpoch {
        /// The leader.
        leader: BrokerId,
        /// Its epoch.
        epoch: i32,
        /// Who should follow it, the best first.
        successors: Vec<VoterKey>,
    },
    /// Asks for records, and says that all before them is stored and synced.
    Fetch(Fetch),
    /// Asks for a piece of a snapshot.
    FetchSnapshot {
        /// Who asks.
        replica: VoterKey,
        /// The epoch that it is in.
        epoch: i32,
        /// Which snapshot.
        snapshot: LogEnd,
        /// Bytes that it has.
        position: u64,
        /// Most bytes that it takes.
        bytes_max: u32,
    },
    /// Adds a voter.
    AddVoter {
        /// The new one.
        voter: Voter,
        /// When the asker wants its answer.
        ack: Ack,
    },
    /// Takes a voter out.
    RemoveVoter(VoterKey),
    /// A voter tells its listeners and versions.
    UpdateVoter {
        /// The epoch that it is in.
        epoch: i32,
        /// What it is.
        voter: Voter,
    },
    /// Asks which versions of the quorum's protocol a node knows; an ApiVersions on the wire.
    Versions,
}

/// See [`Request::Fetch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// Who asks.
    pub replica: VoterKey,
    /// The epoch that it is in.
    pub epoch: i32,
    /// Where its log ends.
    pub last: LogEnd,
    /// The high watermark that it knows, -1 for none; `i64::MAX`: a new one alone is no news.
    pub high_watermark: i64,
    /// How long the answer may wait for news, ms.
    pub wait_ms: u64,
}

/// When a change of the voters is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ack {
    /// When it can no longer be lost.
    Committed,
    /// When it is in the leader's log.
    Appended,
}

/// Why a request is refused. The names are those of Kafka's error codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The asker's epoch is over.
    FencedLeaderEpoch,
    /// The asker's epoch has not been heard of here.
    UnknownLeaderEpoch,
    /// Another node leads, or none.
    NotLeaderOrFollower,
    /// The node is about to stop.
    BrokerNotAvailable,
    /// The request contradicts itself.
    InvalidRequest,
    /// The request was meant for another voter.
    InvalidVoterKey,
    /// There is no such snapshot, or no longer.
    SnapshotNotFound,
    /// The snapshot is shorter.
    PositionOutOfRange,
    /// There is no such voter, or it is the only one.
    VoterNotFound,
    /// Somebody with that id has a vote.
    DuplicateVoter,
    /// Not done in time, or not at this time.
    RequestTimedOut,
    /// The quorum, or the node, does not know how.
    UnsupportedVersion,
}

/// What every answer says: whom the sender believes to lead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Known {
    /// Why the request is refused.
    pub fault: Option<Fault>,
    /// The sender's epoch; -1 in answers that do not name it.
    pub epoch: i32,
    /// The leader of that.
    pub leader: Option<BrokerId>,
    /// Where that listens.
    pub address: Option<Address>,
}

/// An answer as it leaves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// To a Vote.
    Vote {
        /// Whether the asker has the vote.
        granted: bool,
    },
    /// To a Fetch: the asker's log is another one from here on.
    Diverging(LogEnd),
    /// To a Fetch: the log begins later, read this snapshot.
    Snapshot(LogEnd),
    /// To a Fetch. Who sends the answer puts in the records from `from` on, as many as fit.
    Records {
        /// Offset of the first of them; the log's end if there are none.
        from: i64,
        /// The leader's; -1 if it knows none.
        high_watermark: i64,
    },
    /// To a FetchSnapshot. Who sends the answer puts in the piece, or that the position is out of range.
    Piece {
        /// Which snapshot.
        snapshot: LogEnd,
        /// Where in it.
        position: u64,
        /// Most bytes.
        bytes_max: u32,
    },
    /// To all else, and to all that is refused.
    Nothing,
}

/// An answer as it came.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResponseBody {
    /// To a Vote.
    Vote {
        /// Whether we have the vote.
        granted: bool,
    },
    /// To a Fetch: our log is another one from here on.
    Diverging(LogEnd),
    /// To a Fetch: read this snapshot.
    Snapshot(LogEnd),
    /// To a Fetch.
    Records {
        /// Whole batches, their checksums looked at.
        batches: Vec<Batch>,
        /// The leader's; -1 if it knows none.
        high_watermark: i64,
    },
    /// To a FetchSnapshot.
    Piece {
        /// Bytes of the whole snapshot.
        size: u64,
        /// Where this piece begins.
        position: u64,
        /// The piece.
        bytes: Bytes,
    },
    /// To a Versions: the lowest and highest `kraft.version`, if it has any.
    Versions(Option<(i16, i16)>),
    /// To all else, and to all that is refused.
    Nothing,
}

/// One batch of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// Offset of its first record.
    pub base_offset: i64,
    /// Offset behind its last one.
    pub next_offset: i64,
    /// The leader's that appended it.
    pub epoch: i32,
    /// What it says of the quorum.
    pub controls: Vec<Control>,
    /// As it stands in the log.
    pub bytes: Bytes,
}

/// A record of the quorum's own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Control {
    /// A leader begins its epoch.
    LeaderChange {
        /// Who leads.
        leader: BrokerId,
        /// Who may vote.
        voters: Vec<BrokerId>,
        /// Who voted for the leader.
        granting: Vec<BrokerId>,
    },
    /// The level of `kraft.version`.
    KraftVersion(i16),
    /// Who votes.
    Voters(Vec<Voter>),
}

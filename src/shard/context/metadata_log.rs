//! Requests of other nodes about the metadata log and its quorum, and the responses to them.

use std::collections::BTreeSet;

use bytes::Bytes;
use millrace_engine::ReadPlan;
use millrace_io::Mono;
use millrace_net::ErrorCode;
use millrace_quorum::wire::responses::Content;
use millrace_quorum::{Fetch, Known, LogEnd, Request, Response, VoterKey};
use millrace_replication::BrokerId;
use millrace_replication::control::Voter;
use millrace_replication::random::Random;
use millrace_wire::Uuid;

/// What a node asks of the metadata log.
#[derive(Clone, Debug)]
pub(crate) enum MetadataLogRequest {
    /// What follows on an offset.
    Log(Follow),
    /// A piece of a snapshot.
    Snapshot(Piece),
    /// Who reads it, and how far they are.
    Observers,
    /// Something about who votes and who leads.
    Quorum(Box<Request>),
}

impl MetadataLogRequest {
    /// The same as nodes of a quorum ask it; `None` for what they do not ask.
    pub(crate) fn for_quorum(self, now: Mono) -> Option<Request> {
        let key = |(id, directory_id)| VoterKey { id: BrokerId(id), directory_id };
        match self {
            Self::Log(follow) => Some(Request::Fetch(Fetch {
                replica: key(follow.node),
                epoch: follow.epoch,
                last: LogEnd { epoch: follow.last_epoch.max(0), offset: follow.offset },
                high_watermark: follow.high_watermark,
                wait_ms: follow.until.since(now) / 1_000_000,
            })),
            Self::Snapshot(piece) => Some(Request::FetchSnapshot {
                replica: key(piece.node),
                epoch: piece.epoch,
                snapshot: LogEnd { epoch: piece.id.1, offset: piece.id.0 },
                // One below 0 is as far out of range.
                position: u64::try_from(piece.position).unwrap_or(u64::MAX),
                bytes_max: piece.bytes_max,
            }),
            Self::Quorum(request) => Some(*request),
            Self::Observers => None,
        }
    }
}

/// A fetch of the log.
#[derive(Clone, Debug)]
pub(crate) struct Follow {
    /// Who asks, and the id of the folder where it would keep the log.
    pub node: (i32, Uuid),
    /// The quorum's epoch as it knows it.
    pub epoch: i32,
    /// It has everything below.
    pub offset: i64,
    /// The epoch of the last record that it has, or -1.
    pub last_epoch: i32,
    /// The high watermark as it knows it; the largest number if it does not want to hear of another one alone.
    pub high_watermark: i64,
    /// Most bytes of the answer.
    pub bytes_max: u32,
    /// When it is answered with what there is.
    pub until: Mono,
}

/// A fetch of a snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Piece {
    /// Who asks, and the id of the folder where it would keep the log.
    pub node: (i32, Uuid),
    /// The quorum's epoch as the node knows it.
    pub epoch: i32,
    /// Which snapshot: the offset that it ends before, and that record's epoch.
    pub id: (i64, i32),
    /// Bytes that the node has of it.
    pub position: i64,
    /// Most bytes of the answer.
    pub bytes_max: u32,
}

/// What comes of a [`MetadataLogRequest`].
#[derive(Debug)]
pub(crate) struct MetadataLogResponse {
    /// Why there is nothing, if there is nothing.
    pub error: ErrorCode,
    /// The controller and its epoch, as far as they are known; -1 if not.
    pub leader: (i32, i32),
    /// Where it is, if it is another node.
    pub address: Option<(String, u16)>,
    /// The rest.
    pub found: Found,
}

impl MetadataLogResponse {
    /// One that says it all itself.
    pub(crate) const fn of(found: Found) -> Self {
        Self { error: ErrorCode::None, leader: (-1, -1), address: None, found }
    }
}

/// See [`MetadataLogResponse`].
#[derive(Debug, Default)]
pub(crate) enum Found {
    /// Nothing, because of the error.
    #[default]
    Nothing,
    /// A range of the log.
    Log {
        /// The records; none if there are no new ones.
        plan: Option<ReadPlan>,
        /// Everything below is committed.
        high_watermark: i64,
        /// The first offset that is there.
        log_start: i64,
    },
    /// Where the node's log parts from this one: the epoch, and its end.
    Diverging(i32, i64),
    /// The records asked for are in this snapshot: its end and epoch.
    InSnapshot(i64, i32),
    /// Bytes of a snapshot, and how many it has in all.
    Piece(Bytes, i64),
    /// All that are known.
    Observers(Vec<Observer>),
    /// The same where several nodes vote.
    Quorum(Box<Standing>),
    /// What a quorum answers.
    Said(Box<Said>),
}

/// A quorum as its leader sees it.
#[derive(Debug)]
pub(crate) struct Standing {
    /// All below is committed.
    pub high_watermark: i64,
    /// How far voters are.
    pub voters: Vec<Observer>,
    /// And other nodes.
    pub observers: Vec<Observer>,
    /// Who votes.
    pub nodes: Vec<Voter>,
}

/// An answer between nodes of a quorum.
#[derive(Debug)]
pub(crate) struct Said {
    /// Who leads, and what is wrong.
    pub known: Known,
    /// What was asked for.
    pub response: Response,
    /// Its bytes.
    pub content: Content,
}

/// A node that reads the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Observer {
    /// Its id, and that of its folder.
    pub node: (i32, Uuid),
    /// It has everything below.
    pub offset: i64,
    /// When it asked last, ms since 1970, and when it last had everything.
    pub requested_ms: i64,
    /// See above.
    pub caught_up_ms: i64,
    pub seen: Mono,
}

/// What shard 0 knows and every shard needs to answer a probe.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    /// Distinguishes this process from all others, also from one that runs on a copy of its disk.
    pub process_id: Uuid,
    /// The id of the directory with the metadata log.
    pub directory_id: Uuid,
    /// The metadata log of this node names voters.
    pub has_voters: bool,
    /// This node has yet to rule out that it is a duplicate.
    pub is_checking: bool,
    /// The node ids and process ids that this node's probes reach.
    pub running: BTreeSet<(i32, Uuid)>,
}

impl Identity {
    /// The identity of a starting process. `seed` is the same for all its shards.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            process_id: Random::new(!seed).uuid(),
            directory_id: Uuid::ZERO,
            has_voters: false,
            is_checking: false,
            running: BTreeSet::new(),
        }
    }
}

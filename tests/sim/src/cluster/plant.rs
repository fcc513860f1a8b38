//! Planted bugs for the cluster simulation. Messages between machines are altered as if their
//! sender had the bug. The checkers must find each one, which shows that they can fail.

use bytes::Bytes;
use millrace_net::ApiKey;
use millrace_net::header::{RequestHeader, request_frame};
use millrace_net::messages::fetch::FetchRequest;
use millrace_wire::Reader;

/// A bug to plant in the cluster simulation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Plant {
    /// No bug is planted.
    #[default]
    None,
    /// A node ignores its limit on open files. Only `exhaustion.rs` sets one.
    UncountedFiles,
    /// Nodes have the client id of a client, so the limits in `exhaustion.rs` apply to them.
    AnonymousNodes,
    /// Startup does not know which segments a log had. Only `gaps.rs` plants this.
    ForgottenSegments,
    /// A follower does not know how long it was behind. Only `gaps.rs` plants this.
    ForgottenAbsence,
    /// Records are acknowledged as soon as the leader has them.
    HastyAck,
    /// Followers omit their last fetched epoch, so log divergence goes undetected.
    ForgottenEpoch,
    /// A leader uses a smaller ISR that the controller has not committed.
    HastyShrink,
    /// The controller ignores broker epochs, so a restarted broker can join the ISR in place of the
    /// process that caught up (KIP-903).
    AnyBrokerEpoch,
    /// A node that pauses its producers also stops reading from other nodes.
    PausedPeers,
    /// Partly received frames do not count against the request budget.
    UncountedFrames,
    /// The probe of a disk does not reach the device, so a stall goes unnoticed.
    CachedProbe,
    /// Startup overlooks the other voters that a directory was formatted with.
    ForgottenVoters,
    /// A generated member id is not shortened to the limit of a string.
    LongMemberId,
    /// A restore reports a later end than a partition has.
    UnderstatedLoss,
    /// A planned promotion does not wait for the source's records.
    HastyPromotion,
    /// Committed offsets stay where they were when a log is shortened.
    GroupAhead,
    /// A share group counts reused offsets as finished.
    ShareGroupAhead,
    /// A sweep deletes the objects of a compacted topic's backup.
    SweptBackup,
    /// A node measures its disk only every ten seconds, so it refuses writes after space is freed.
    StaleDiskSpace,
    /// A node abandons a fetch after a fixed time, although its bytes are arriving.
    FetchDeadline,
    /// The default durability contract is `page-cache`.
    UnsyncedDefault,
    /// By default, a partition with three replicas needs only one in sync.
    OneInSync,
}

impl Plant {
    /// The bugs that the seeded modes can find.
    pub const ALL: [Self; 19] = [
        Self::None,
        Self::HastyAck,
        Self::ForgottenEpoch,
        Self::HastyShrink,
        Self::AnyBrokerEpoch,
        Self::PausedPeers,
        Self::UncountedFrames,
        Self::CachedProbe,
        Self::ForgottenVoters,
        Self::LongMemberId,
        Self::UnderstatedLoss,
        Self::HastyPromotion,
        Self::GroupAhead,
        Self::ShareGroupAhead,
        Self::SweptBackup,
        Self::StaleDiskSpace,
        Self::FetchDeadline,
        Self::UnsyncedDefault,
        Self::OneInSync,
    ];

    /// Returns the function that plants the bug in requests between nodes, if it needs one.
    pub(super) fn request_rewriter(self) -> Option<fn(&Bytes) -> Vec<u8>> {
        if self == Self::ForgottenEpoch {
            Some(omit_last_fetched_epoch)
        } else if self == Self::AnonymousNodes {
            Some(anonymize)
        } else {
            None
        }
    }
}

/// Removes the epochs from a Fetch request. Takes a frame without its length, and returns one with it.
fn omit_last_fetched_epoch(frame: &Bytes) -> Vec<u8> {
    let unchanged = || {
        let length = u32::try_from(frame.len()).unwrap_or(0);
        [&length.to_be_bytes()[..], &frame[..]].concat()
    };

    let mut reader = Reader::new(frame);
    let Ok(header) = RequestHeader::decode(&mut reader) else { return unchanged() };
    if header.key != ApiKey::Fetch {
        return unchanged();
    }
    let Ok(mut request) = FetchRequest::decode(&mut reader, header.version) else {
        return unchanged();
    };

    for partition in request.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
        partition.last_fetched_epoch = -1;
    }
    request_frame(&request, header.version, header.correlation_id, header.client_id)
}

/// Changes the client id of a request. Takes a frame without its length, and returns one with it.
fn anonymize(frame: &Bytes) -> Vec<u8> {
    const CLIENT_ID_AT: usize = 14;
    let length = u32::try_from(frame.len()).expect("frames are small");
    let mut changed = [&length.to_be_bytes()[..], frame].concat();
    changed[CLIENT_ID_AT] = b'x';
    changed
}

//! The follower role. A follower has one request to the leader in flight, and sends it only when
//! its log is synced up to the fetch offset.
//!
//! ```text
//!  Fetch(end) ─▶ records ─▶ append, fsync ─▶ Fetch(new end)
//!             ─▶ diverging epoch ─▶ truncate ─▶ Fetch(new end)
//!             ─▶ snapshot id ─▶ FetchSnapshot ... ─▶ load it, restart the log ─▶ Fetch(its end)
//! ```
//!
//! A node that knows no leader sends the same Fetch to all voters and bootstrap servers.

use millrace_io::Mono;
use millrace_replication::BrokerId;

use crate::calls::Target;
use crate::message::{Batch, Control, Fault, Fetch, LogEnd, Request, ResponseBody, VoterKey};
use crate::role::{Cause, Role};
use crate::{Action, Epochs, Quorum, is_same_voter};

/// How long the leader may delay a Fetch response, in ms.
const WAIT_MS: u64 = 500;
/// The maximum number of snapshot bytes in one response.
const CHUNK_BYTES: u32 = 1 << 20;
/// The minimum delay before a follower that lost its leader connection starts an election, in ms.
/// The actual delay is random, up to twice this. Starting before the other voters notice costs them
/// only a pre-vote.
const DISCONNECTED_MS: u64 = 100;

/// What a follower knows of its leader.
#[derive(Debug)]
pub(crate) struct Following {
    /// When the follower times out unless the leader responds.
    until: Mono,
    /// The start of the delay before the next introduction, which updates or adds this voter.
    since: Mono,
    has_leader_contact: bool,
    /// The snapshot being fetched, and the number of bytes received so far.
    download: Option<(LogEnd, u64)>,
    /// Whether this node has sent its voter information to the leader.
    has_introduced_itself: bool,
    /// The last high watermark that the leader reported, or a negative value if it had none.
    leader_high_watermark: i64,
}

impl Following {
    pub(crate) const fn new(until: Mono, now: Mono) -> Self {
        Self {
            until,
            since: now,
            has_leader_contact: false,
            download: None,
            has_introduced_itself: false,
            leader_high_watermark: -1,
        }
    }

    pub(crate) const fn leader_high_watermark(&self) -> i64 {
        self.leader_high_watermark
    }

    pub(crate) const fn until(&self) -> Mono {
        self.until
    }

    /// Whether the leader has responded in this epoch and is still believed to be reachable.
    pub(crate) const fn has_leader_contact(&self) -> bool {
        self.has_leader_contact
    }
}

impl Quorum {
    fn following(&mut self) -> Option<&mut Following> {
        match &mut self.role {
            Role::Follower(following) => Some(following),
            Role::Unattached { .. }
            | Role::Prospective { .. }
            | Role::Candidate { .. }
            | Role::Leader(_)
            | Role::Resigned { .. } => None,
        }
    }

    fn fetch_request(&self) -> Request {
        // After a lost connection the reply must come before this node stands for election.
        let lacks_contact =
            matches!(&self.role, Role::Follower(following) if !following.has_leader_contact);
        Request::Fetch(Fetch {
            replica: self.me,
            epoch: self.epoch,
            last: self.log.end(),
            high_watermark: self.high_watermark.unwrap_or(-1),
            wait_ms: if lacks_contact { 0 } else { WAIT_MS },
        })
    }

    /// Whether the log is synced up to its end, which a Fetch implies.
    fn may_fetch(&self) -> bool {
        !self.outbox.changes_log() && self.log.synced() == self.log.end()
    }

    /// Sends a Fetch to every voter and bootstrap server to discover the leader.
    pub(crate) fn discover_leader(&mut self, now: Mono) {
        if !self.may_fetch() {
            return;
        }

        let nodes = self.other_voters().map(|voter| Target::Node(voter.id));
        let servers = (0..self.config.bootstrap_servers.len()).map(Target::Server);
        let targets: Vec<Target> = nodes.chain(servers).collect();
        for target in targets {
            self.request(now, target, self.fetch_request());
        }
    }

    /// Sends the next request to the leader: an introduction (UpdateVoter or a request to join) if
    /// one is due, otherwise FetchSnapshot or Fetch.
    pub(crate) fn follow(&mut self, now: Mono) {
        let introduction_ms = self.config.introduction_ms;
        let Some(leader) = self.leader else {
            debug_assert!(false, "a follower knows its leader");
            return;
        };
        let target = Target::Node(leader);
        let Some(following) = self.following() else { return };
        let until = following.until;
        let download = following.download;
        let introduces_itself = !following.has_introduced_itself
            && following.has_leader_contact
            && following.since.plus_ms(introduction_ms) <= now;

        self.wake_at(until);
        if !self.may_fetch() {
            return;
        }

        if introduces_itself && let Some(request) = self.introduction() {
            self.request(now, target, request);
            return;
        }

        let request = match download {
            Some((snapshot, position)) => Request::FetchSnapshot {
                replica: self.me,
                epoch: self.epoch,
                snapshot,
                position,
                bytes_max: CHUNK_BYTES,
            },
            None => self.fetch_request(),
        };
        self.request(now, target, request);
    }

    /// Handles BeginQuorumEpoch, in which the leader announces itself.
    pub(crate) fn on_begin_epoch(&mut self, now: Mono) {
        let until = now.plus_ms(self.config.fetch_timeout_ms);
        if matches!(self.role, Role::Prospective { .. }) && self.leader_address().is_some() {
            self.transition(now, Cause::LeaderFound);
        } else if let Some(following) = self.following() {
            following.until = until;
        }
    }

    /// Handles EndQuorumEpoch, in which the leader resigns and lists its preferred successors.
    /// Source: KIP-595.
    pub(crate) fn on_end_epoch(&mut self, now: Mono, successors: &[VoterKey]) {
        let max_ms = self.config.election_backoff_ms_max;
        let rank = successors.iter().position(|key| is_same_voter(*key, self.me));
        let wait_ms = match rank {
            Some(0) => 0,
            Some(rank) => {
                // Each successor waits twice as long as the one before it. The sender chooses the
                // length of the list, so the shifts may be out of range.
                let count = u32::try_from(successors.len()).unwrap_or(u32::MAX);
                let unit_ms = max_ms.checked_shr(count - 1).unwrap_or(0).max(1);
                let rank = u32::try_from(rank).unwrap_or(u32::MAX);
                unit_ms.checked_shl(rank - 1).unwrap_or(max_ms).min(max_ms)
            }
            None => max_ms,
        };

        if let Some(following) = self.following() {
            following.until = now.plus_ms(wait_ms);
            following.has_leader_contact = false;
        }
    }

    /// Shortens the election timeout after the leader connection closed, since the leader may have
    /// crashed.
    pub(crate) fn on_leader_disconnected(&mut self, now: Mono) {
        let until = now.plus_ms(DISCONNECTED_MS + self.random.u64() % DISCONNECTED_MS);
        if let Some(following) = self.following()
            && following.has_leader_contact
        {
            following.has_leader_contact = false;
            following.until = following.until.min(until);
        }
    }

    /// Reports other evidence that the node `id` does not respond. If it is the leader, this node
    /// asks for pre-votes soon, which succeeds only if a majority has lost contact too. Returns whether
    /// the leader counted as reachable until now.
    pub fn suspect(&mut self, now: Mono, id: BrokerId) -> bool {
        let is_news = self.leader == Some(id)
            && self.is_voter()
            && self.following().is_some_and(|following| following.has_leader_contact);
        if is_news {
            self.on_leader_disconnected(now);
            self.settle(now);
        }
        is_news
    }

    /// Reports that a part of the response to `call` has arrived. The request and the leader then time
    /// out only after a new period of silence.
    pub fn on_progress(&mut self, now: Mono, call: u64) {
        let target = self.calls.extend(call, now.plus_ms(self.config.request_timeout_ms));
        let is_leader = self.leader.is_some_and(|id| target == Some(Target::Node(id)));

        let until = now.plus_ms(self.config.fetch_timeout_ms);
        if is_leader && let Some(following) = self.following() {
            following.until = until;
        }
    }

    /// Handles a response from the leader.
    pub(crate) fn on_response_as_follower(
        &mut self,
        now: Mono,
        target: Target,
        fault: Option<Fault>,
        response: ResponseBody,
    ) {
        if let Some(fault) = fault {
            self.on_refused(now, fault);
            return self.pause(now, target);
        }

        let until = now.plus_ms(self.config.fetch_timeout_ms);
        if let Some(following) = self.following() {
            following.until = until;
            following.has_leader_contact = true;
        }

        match response {
            ResponseBody::Records { batches, high_watermark } => {
                if let Some(following) = self.following() {
                    following.leader_high_watermark = high_watermark;
                }
                if !self.append_all(batches) {
                    self.pause(now, target);
                }
                self.commit_to(high_watermark.min(self.log.end().offset));
            }
            ResponseBody::Diverging(end) => self.truncate_diverged(end),
            ResponseBody::Snapshot(snapshot) => {
                if let Some(following) = self.following() {
                    following.download = Some((snapshot, 0));
                }
            }
            ResponseBody::Chunk { size, position, bytes } => {
                self.store_chunk(size, position, bytes);
            }
            ResponseBody::Nothing => {
                // This acknowledges an introduction. A node that is not a voter yet sends another.
                let is_voter = self.is_voter();
                if let Some(following) = self.following() {
                    following.since = now;
                    following.has_introduced_itself = is_voter;
                }
            }
            ResponseBody::Vote { .. } | ResponseBody::Versions(_) => self.pause(now, target),
        }
    }

    /// Adjusts the follower's next request after the leader has returned an error.
    fn on_refused(&mut self, now: Mono, fault: Fault) {
        let Some(following) = self.following() else { return };
        match fault {
            Fault::SnapshotNotFound | Fault::PositionOutOfRange => following.download = None,
            // The leader would refuse this node's voter information again, so it is not resent.
            Fault::UnsupportedVersion | Fault::InvalidRequest => {
                following.has_introduced_itself = true;
            }
            // Retry later: the voter set is changing, or this node's copy of it is stale.
            Fault::VoterNotFound | Fault::DuplicateVoter | Fault::RequestTimedOut => {
                following.since = now;
            }
            Fault::FencedLeaderEpoch
            | Fault::UnknownLeaderEpoch
            | Fault::NotLeaderOrFollower
            | Fault::BrokerNotAvailable
            | Fault::InvalidVoterKey => {}
        }
    }

    /// Appends the leader's batches while they continue the log. Returns `false` if one does not.
    fn append_all(&mut self, batches: Vec<Batch>) -> bool {
        for batch in batches {
            let end = self.log.end();
            // A batch of a newer epoch is from another leader, which must announce itself first.
            let continues_log = batch.base_offset == end.offset
                && batch.next_offset > batch.base_offset
                && (end.epoch..=self.epoch).contains(&batch.epoch);
            if !continues_log {
                return false;
            }

            self.log.append(batch.epoch, batch.next_offset);
            self.voters.read(batch.base_offset, batch.next_offset, &batch.controls);
            self.emit(Action::Append(batch));
        }
        true
    }

    /// Truncates the log because it diverges from the leader's log after `end`. If this log lacks
    /// the epoch of `end`, it is cut at the end of its last earlier epoch.
    fn truncate_diverged(&mut self, end: LogEnd) {
        let own = self.log.end_of(end.epoch);
        let to = if own.epoch == end.epoch { own.offset.min(end.offset) } else { own.offset };
        let committed = self.high_watermark.unwrap_or(0);
        if to < committed {
            return self.emit(Action::Fatal(format!(
                "the metadata log diverges from the leader's log at offset {to}, below the \
                 high watermark {committed}; truncating it would lose committed records"
            )));
        }

        self.log.truncate(to);
        self.voters.truncate(to);
        self.emit(Action::TruncateTo(to));
    }

    /// Stores the next chunk of the snapshot being fetched. An unexpected chunk abandons the
    /// download. `size` is that of the whole snapshot.
    fn store_chunk(&mut self, size: u64, position: u64, bytes: bytes::Bytes) {
        let Some(following) = self.following() else { return };
        let Some((snapshot, received)) = &mut following.download else { return };
        let snapshot = *snapshot;
        if position != *received || bytes.is_empty() {
            following.download = None;
            return;
        }

        *received += bytes.len() as u64;
        let is_complete = *received >= size;
        if is_complete {
            following.download = None;
        }

        self.emit(Action::StoreChunk { snapshot, position, bytes });
        if is_complete {
            self.emit(Action::LoadSnapshot(snapshot));
        }
    }

    /// Completes the last [`Action::LoadSnapshot`].
    ///
    /// `controls` holds the snapshot's control records, once the snapshot is synced and the log
    /// starts at its end. It is `None` if the snapshot is corrupt and the log is unchanged.
    pub fn on_loaded(&mut self, now: Mono, controls: Option<&[Control]>) {
        let done = self.outbox.complete_barrier();
        let Some(Action::LoadSnapshot(snapshot)) = done else {
            panic!("a snapshot is loaded that was not asked for: {done:?}")
        };

        if let Some(controls) = controls {
            self.log = Epochs::new(snapshot, Vec::new(), snapshot.offset);
            self.voters.restart(snapshot.offset, controls);
            self.snapshot = Some(snapshot);
            self.commit_to(snapshot.offset);
        }
        self.settle(now);
    }

    /// Advances the high watermark to `offset`.
    pub(crate) fn commit_to(&mut self, offset: i64) {
        if offset > self.high_watermark.unwrap_or(0) {
            self.high_watermark = Some(offset);
            self.emit(Action::Committed(offset));
        }
    }

    /// Records that a snapshot has been written, so that lagging followers can fetch it.
    pub fn on_snapshot_made(&mut self, snapshot: LogEnd) {
        assert!(
            Some(snapshot.offset) <= self.high_watermark,
            "a snapshot up to {} has what is not committed",
            snapshot.offset
        );
        self.snapshot = self.snapshot.max(Some(snapshot));
    }

    /// Records that the log now starts at `start`, the end of a snapshot.
    pub fn on_log_start(&mut self, start: LogEnd) {
        assert!(self.snapshot >= Some(start), "the log begins where no snapshot ends");
        self.log.begin_at(start);
        self.voters.begin_at(start.offset);
    }
}

//! Following: one request to the leader after the other, each sent when the log is on disk up to where it asks.
//!
//! ```text
//!  Fetch(end) ─▶ records ─▶ append, sync ─▶ Fetch(new end)
//!             ─▶ diverging ─▶ cut ─▶ Fetch(new end)
//!             ─▶ snapshot ─▶ FetchSnapshot ... ─▶ load it, begin the log behind it ─▶ Fetch(its end)
//! ```
//!
//! A node that knows no leader asks everybody whom it knows in turn, with the same Fetch.

use millrace_io::Mono;

use crate::calls::Target;
use crate::message::{Batch, Control, Fault, Fetch, LogEnd, Request, ResponseBody, VoterKey};
use crate::role::{Cause, Role};
use crate::{Action, Epochs, Quorum, is_same_voter};

/// How long a leader may hold an answer back, ms.
const WAIT_MS: u64 = 500;
/// Bytes of a snapshot in one answer.
const PIECE_BYTES: u32 = 1 << 20;
/// How soon a follower whose connection to the leader broke wants another one, ms: by chance, from one to
/// twice that. Less than others take to notice only costs them a question.
const MISSED_MS: u64 = 100;

/// What a follower knows of its leader.
#[derive(Debug)]
pub(crate) struct Following {
    until: Mono,
    since: Mono,
    hears_leader: bool,
    /// The snapshot that is being read, and how many bytes of it are there.
    reading: Option<(LogEnd, u64)>,
    /// It has told the leader what it is.
    has_introduced_itself: bool,
    /// The leader's high watermark, as it last said; below 0 if it knew none.
    mark: i64,
}

impl Following {
    pub(crate) const fn new(until: Mono, now: Mono) -> Self {
        Self {
            until,
            since: now,
            hears_leader: false,
            reading: None,
            has_introduced_itself: false,
            mark: -1,
        }
    }

    pub(crate) const fn mark(&self) -> i64 {
        self.mark
    }

    pub(crate) const fn until(&self) -> Mono {
        self.until
    }

    /// Whether the leader has answered since it leads.
    pub(crate) const fn hears_leader(&self) -> bool {
        self.hears_leader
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
        let is_unheard = matches!(&self.role, Role::Follower(it) if !it.hears_leader);
        Request::Fetch(Fetch {
            replica: self.me,
            epoch: self.epoch,
            last: self.log.end(),
            high_watermark: self.high_watermark.unwrap_or(-1),
            wait_ms: if is_unheard { 0 } else { WAIT_MS },
        })
    }

    /// Whether the log is as far as a Fetch would say.
    fn may_fetch(&self) -> bool {
        !self.outbox.changes_log() && self.log.synced() == self.log.end()
    }

    /// Asks everybody in turn who leads.
    pub(crate) fn look_for_leader(&mut self, now: Mono) {
        if !self.may_fetch() {
            return;
        }
        let nodes = self.others().map(|voter| Target::Node(voter.id));
        let servers = (0..self.config.bootstrap_servers.len()).map(Target::Server);
        let all: Vec<Target> = nodes.chain(servers).collect();
        for target in all {
            self.request(now, target, self.fetch_request());
        }
    }

    /// Asks the leader for what comes next.
    pub(crate) fn follow(&mut self, now: Mono) {
        let update_at_ms = self.config.introduction_ms;
        let Some(leader) = self.leader else { return };
        let target = Target::Node(leader);
        let Some(following) = self.following() else { return };
        let until = following.until;
        let reading = following.reading;
        let introduces_itself = !following.has_introduced_itself
            && following.hears_leader
            && following.since.plus_ms(update_at_ms) <= now;
        self.wake_at(until);
        if !self.may_fetch() {
            return;
        }
        if introduces_itself && let Some(request) = self.introduction() {
            self.request(now, target, request);
            return;
        }
        let request = reading.map_or_else(
            || self.fetch_request(),
            |(snapshot, position)| Request::FetchSnapshot {
                replica: self.me,
                epoch: self.epoch,
                snapshot,
                position,
                bytes_max: PIECE_BYTES,
            },
        );
        self.request(now, target, request);
    }

    /// The leader says that it leads.
    pub(crate) fn on_begin_epoch(&mut self, now: Mono) {
        let until = now.plus_ms(self.config.fetch_timeout_ms);
        if matches!(self.role, Role::Prospective { .. }) && self.leader_address().is_some() {
            self.turn(now, Cause::LeaderFound);
        } else if let Some(following) = self.following() {
            following.until = until;
        }
    }

    /// The leader says that it leads no longer, and who should. Source: KIP-595.
    pub(crate) fn on_end_epoch(&mut self, now: Mono, successors: &[VoterKey]) {
        let most = self.config.election_backoff_ms_max;
        let place = successors.iter().position(|key| is_same_voter(*key, self.me));
        let wait_ms = match place {
            Some(0) => 0,
            Some(place) => {
                let count = u32::try_from(successors.len()).unwrap_or(u32::MAX);
                let unit = most.checked_shr(count - 1).unwrap_or(0).max(1);
                let place = u32::try_from(place).unwrap_or(u32::MAX);
                unit.checked_shl(place - 1).unwrap_or(most).min(most)
            }
            None => most,
        };
        if let Some(following) = self.following() {
            following.until = now.plus_ms(wait_ms);
            following.hears_leader = false;
        }
    }

    /// The connection to the leader broke, which is what others see if it died.
    pub(crate) fn miss_leader(&mut self, now: Mono) {
        let until = now.plus_ms(MISSED_MS + self.random.u64() % MISSED_MS);
        if let Some(following) = self.following()
            && following.hears_leader
        {
            following.hears_leader = false;
            following.until = following.until.min(until);
        }
    }

    /// The leader has answered.
    pub(crate) fn on_followers_response(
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
            (following.until, following.hears_leader) = (until, true);
        }
        match response {
            ResponseBody::Records { batches, high_watermark } => {
                if let Some(following) = self.following() {
                    following.mark = high_watermark;
                }
                if !self.append_all(batches) {
                    self.pause(now, target);
                }
                self.commit_to(high_watermark.min(self.log.end().offset));
            }
            ResponseBody::Diverging(end) => self.part(end),
            ResponseBody::Snapshot(snapshot) => {
                if let Some(following) = self.following() {
                    following.reading = Some((snapshot, 0));
                }
            }
            ResponseBody::Piece { size, position, bytes } => self.keep_piece(size, position, bytes),
            ResponseBody::Nothing => {
                let is_voter = self.is_voter();
                if let Some(following) = self.following() {
                    (following.since, following.has_introduced_itself) = (now, is_voter);
                }
            }
            ResponseBody::Vote { .. } | ResponseBody::Versions(_) => self.pause(now, target),
        }
    }

    fn on_refused(&mut self, now: Mono, fault: Fault) {
        let Some(following) = self.following() else { return };
        match fault {
            Fault::SnapshotNotFound | Fault::PositionOutOfRange => following.reading = None,
            Fault::UnsupportedVersion | Fault::InvalidRequest => {
                following.has_introduced_itself = true;
            }
            // Not now: the voters change, or this node's copy of them is old.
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

    /// Appends what the leader has sent, as far as it follows on the log. Returns false if some does not.
    fn append_all(&mut self, batches: Vec<Batch>) -> bool {
        for batch in batches {
            let end = self.log.end();
            // A batch of a newer epoch is another leader's: that one has to say so itself.
            let follows = batch.base_offset == end.offset
                && batch.next_offset > batch.base_offset
                && (end.epoch..=self.epoch).contains(&batch.epoch);
            if !follows {
                return false;
            }
            self.log.append(batch.epoch, batch.next_offset);
            self.voters.read(batch.base_offset, batch.next_offset, &batch.controls);
            self.emit(Action::Append(batch));
        }
        true
    }

    /// The leader's log is another one behind `end`.
    fn part(&mut self, end: LogEnd) {
        let own = self.log.end_of(end.epoch);
        let to = if own.epoch == end.epoch { own.offset.min(end.offset) } else { own.offset };
        if to < self.high_watermark.unwrap_or(0) {
            let committed = self.high_watermark.unwrap_or(0);
            return self.emit(Action::End(format!(
                "the metadata log parts from the leader's at offset {to}, below {committed}, up to which it is \
                 committed"
            )));
        }
        self.log.truncation(to);
        self.voters.truncation(to);
        self.emit(Action::TruncateTo(to));
    }

    fn keep_piece(&mut self, size: u64, position: u64, bytes: bytes::Bytes) {
        let Some(following) = self.following() else { return };
        let Some((snapshot, held)) = &mut following.reading else { return };
        let snapshot = *snapshot;
        if position != *held || bytes.is_empty() {
            following.reading = None;
            return;
        }
        *held += bytes.len() as u64;
        let is_whole = *held >= size;
        if is_whole {
            following.reading = None;
        }
        self.emit(Action::KeepPiece { snapshot, position, bytes });
        if is_whole {
            self.emit(Action::LoadSnapshot(snapshot));
        }
    }

    /// The last [`Action::LoadSnapshot`] is done.
    ///
    /// - `controls`: what the snapshot says of the quorum, once it is synced and the log begins behind it;
    ///   `None` if it is damaged, and the log is what it was.
    pub fn on_loaded(&mut self, now: Mono, controls: Option<&[Control]>) {
        let done = self.outbox.pass();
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

    /// Records below `offset` are there for good.
    pub(crate) fn commit_to(&mut self, offset: i64) {
        if offset > self.high_watermark.unwrap_or(0) {
            self.high_watermark = Some(offset);
            self.emit(Action::Committed(offset));
        }
    }

    /// The state up to `snapshot` is written down: a follower that is behind can be given that.
    pub fn on_snapshot_made(&mut self, snapshot: LogEnd) {
        assert!(
            Some(snapshot.offset) <= self.high_watermark,
            "a snapshot up to {} has what is not committed",
            snapshot.offset
        );
        self.snapshot = self.snapshot.max(Some(snapshot));
    }

    /// The log begins at the end of a snapshot from here on.
    pub fn on_log_start(&mut self, start: LogEnd) {
        assert!(self.snapshot >= Some(start), "the log begins where no snapshot ends");
        self.log.begin_at(start);
        self.voters.begin_at(start.offset);
    }
}

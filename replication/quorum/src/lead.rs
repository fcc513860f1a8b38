//! The leader role: tracks follower progress, advances the high watermark, and checks that a
//! majority still follows.
//!
//! A record is committed once a majority has it on disk together with a record of this leader's
//! epoch. Until then, a record of an older epoch could still be overwritten by a more recent log
//! (Raft, section 5.4.2). Source: KIP-595.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use millrace_collections::SharedSort as _;
use millrace_io::Mono;
use millrace_replication::BrokerId;
use millrace_replication::control::Voter;

use crate::calls::Target;
use crate::change::Change;
use crate::message::{Control, Fault, Fetch, LogEnd, Request, Response, ResponseBody, VoterKey};
use crate::role::{Cause, Resignation, Role};
use crate::voters::key_of;
use crate::{Action, Quorum};

/// The upper limit on the wait time of a Fetch, in ms.
const WAIT_MS_MAX: u64 = 5000;
/// How long the leader remembers an observer that has stopped fetching, in ms.
const OBSERVER_MS: u64 = 300_000;

/// The state of the leader role.
#[derive(Debug)]
pub(crate) struct Leading {
    /// The offset of the first record of the leader's epoch.
    pub(crate) epoch_start: i64,
    pub(crate) since: Mono,
    pub(crate) replicas: BTreeMap<VoterKey, Progress>,
    parked: Vec<ParkedFetch>,
    pub(crate) change: Option<Change>,
    /// The information that voters sent with UpdateVoter while the voter set is not in the log.
    pub(crate) voter_updates: BTreeMap<BrokerId, Voter>,
}

/// The replication progress of a voter or observer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// The offset below which the replica has all records on disk.
    pub(crate) end: i64,
    /// The time of the replica's last request.
    pub(crate) contact: Option<Mono>,
    /// The last time at which the replica was fully caught up.
    pub(crate) caught_up: Option<Mono>,
    /// The leader's log end offset at the replica's last Fetch, and the time of that Fetch.
    last_fetch: Option<(i64, Mono)>,
    /// When the leader last sent BeginQuorumEpoch to the replica.
    announced_at: Option<Mono>,
    /// When the replica began to fetch without a high watermark, as a starting broker does.
    starting_since: Option<Mono>,
}

/// A Fetch that is waiting for new records or a new high watermark.
#[derive(Clone, Copy, Debug)]
struct ParkedFetch {
    ticket: u64,
    offset: i64,
    high_watermark: i64,
    until: Mono,
    /// The reply names a high watermark only if a majority has followed this leader since then.
    /// A starting broker could otherwise mistake a deposed leader's image for the current one.
    confirm_since: Option<Mono>,
}

impl Quorum {
    /// Becomes the leader after winning an election.
    pub(crate) fn begin_leading(&mut self, now: Mono) {
        let Role::Candidate { votes, .. } = &self.role else {
            panic!("{:?} won an election", self.role.name())
        };

        let granting = votes.granted.iter().copied().collect();
        let voters = self.voters().clone();
        let ids = voters.all.iter().map(|voter| voter.id).collect();
        let mut controls =
            vec![Control::LeaderChange { leader: self.me.id, voters: ids, granting }];

        // The voter set is written if the log lacks it, or if this node's entry is outdated.
        let recorded = voters.find(self.me);
        let is_changed = recorded.is_some_and(|voter| *voter != self.config.own);
        if voters.kraft_version > 0 && (is_changed || self.voters.is_unwritten()) {
            let mut all = voters.without(self.me.id);
            all.push(self.config.own.clone());
            all.sort_shared_by_key(|voter| voter.id);
            controls.push(Control::KraftVersion(voters.kraft_version));
            controls.push(Control::Voters(all));
        }

        self.leader = Some(self.me.id);
        self.role = Role::Leader(Box::new(Leading {
            epoch_start: self.log.end().offset,
            since: now,
            replicas: BTreeMap::new(),
            parked: Vec::new(),
            change: None,
            voter_updates: BTreeMap::new(),
        }));
        self.append_controls(now, controls);
    }

    /// Appends control records and returns the offset after them.
    pub(crate) fn append_controls(&mut self, now: Mono, controls: Vec<Control>) -> i64 {
        let base_offset = self.log.end().offset;
        let next_offset = base_offset + controls.len() as i64;
        self.log.append(self.epoch, next_offset);
        self.voters.read(base_offset, next_offset, &controls);
        self.emit(Action::AppendControls { base_offset, epoch: self.epoch, controls });
        self.release_fetches(now);
        next_offset
    }

    /// Whether this node leads `epoch` and currently accepts records.
    pub(crate) fn may_propose(&self, epoch: i32) -> bool {
        matches!(self.role, Role::Leader(_)) && epoch == self.epoch && self.outbox.is_clear()
    }

    /// Reserves offsets for `count` records, which the owner must append as one batch before it
    /// does anything else.
    ///
    /// Returns the first offset, or `None` if this node does not lead `epoch`.
    pub fn propose(&mut self, now: Mono, epoch: i32, count: u32) -> Option<i64> {
        if count == 0 || !self.may_propose(epoch) {
            return None;
        }

        let base_offset = self.log.end().offset;
        self.log.append(epoch, base_offset + i64::from(count));
        self.release_fetches(now);
        self.settle(now);
        Some(base_offset)
    }

    fn leading(&mut self) -> Option<&mut Leading> {
        match &mut self.role {
            Role::Leader(leading) => Some(leading),
            Role::Unattached { .. }
            | Role::Prospective { .. }
            | Role::Candidate { .. }
            | Role::Resigned { .. }
            | Role::Follower(_) => None,
        }
    }

    /// Returns the error for a request to the leader of `epoch`, or `None` if this node is that
    /// leader.
    pub(crate) fn leadership_fault(&self, epoch: i32) -> Option<Fault> {
        match epoch.cmp(&self.epoch) {
            Ordering::Less => Some(Fault::FencedLeaderEpoch),
            Ordering::Greater => Some(Fault::UnknownLeaderEpoch),
            Ordering::Equal if matches!(self.role, Role::Leader(_)) => None,
            Ordering::Equal => Some(Fault::NotLeaderOrFollower),
        }
    }

    /// Handles a Fetch request.
    pub(crate) fn on_fetch(&mut self, now: Mono, ticket: u64, fetch: Fetch) {
        if let Some(fault) = self.leadership_fault(fetch.epoch) {
            return self.refuse(ticket, fault);
        }
        let last = fetch.last;
        if last.offset < 0 || last.epoch < 0 || last.epoch > fetch.epoch {
            return self.refuse(ticket, Fault::InvalidRequest);
        }

        self.record_contact(now, fetch.replica);
        if let Some(response) = self.check_divergence(last) {
            return self.reply(ticket, None, response);
        }

        self.record_progress(now, fetch.replica, last.offset);
        self.advance_high_watermark(now);
        // This fetch may have committed the leader's own removal, which makes it resign.
        if let Some(fault) = self.leadership_fault(fetch.epoch) {
            return self.refuse(ticket, fault);
        }

        self.park_fetch(now, ticket, &fetch);
        self.release_fetches(now);
    }

    /// Holds a Fetch until there are new records or a new high watermark, or its wait time ends.
    fn park_fetch(&mut self, now: Mono, ticket: u64, fetch: &Fetch) {
        // An observer without a high watermark is a starting broker. It gets one only after a
        // majority has fetched again, which proves that this leader is not deposed.
        let is_starting =
            fetch.high_watermark < 0 && self.voters().by_id(fetch.replica.id).is_none();
        let key = self.voters().key_of(fetch.replica);
        let Some(leading) = self.leading() else {
            debug_assert!(false, "only a leader parks fetches");
            return;
        };

        let progress = leading.replicas.entry(key).or_default();
        if !is_starting {
            progress.starting_since = None;
        } else if progress.starting_since.is_none() {
            progress.starting_since = Some(now);
            // The voters get their replies now, so that they fetch again at once.
            for parked in &mut leading.parked {
                parked.until = now;
            }
        }

        leading.parked.push(ParkedFetch {
            ticket,
            offset: fetch.last.offset,
            high_watermark: fetch.high_watermark,
            until: now.plus_ms(fetch.wait_ms.min(WAIT_MS_MAX)),
            confirm_since: progress.starting_since,
        });
    }

    /// Returns the response for a follower whose log diverges from this log or ends before its
    /// start.
    fn check_divergence(&self, last: LogEnd) -> Option<Response> {
        let start = self.log.start();
        // An empty follower starts from the snapshot too, if there is one.
        let is_before_start = last.offset == 0
            || last.offset < start.offset
            || last.offset == start.offset && last.epoch != start.epoch
            || last.epoch < start.epoch;
        if is_before_start
            && let Some(snapshot) = self.snapshot
            && snapshot.offset > 0
        {
            return Some(Response::Snapshot(snapshot));
        }

        let own = self.log.end_of(last.epoch);
        (own.epoch != last.epoch || own.offset < last.offset).then_some(Response::Diverging(own))
    }

    /// Records that a request from a replica has arrived.
    pub(crate) fn record_contact(&mut self, now: Mono, replica: VoterKey) {
        let key = self.voters().key_of(replica);
        if let Some(leading) = self.leading() {
            leading.replicas.entry(key).or_default().contact = Some(now);
        }
    }

    /// Records that a replica has all records below `offset`.
    fn record_progress(&mut self, now: Mono, replica: VoterKey, offset: i64) {
        let key = self.voters().key_of(replica);
        let log_end = self.log.end().offset;
        let Some(leading) = self.leading() else { return };

        let progress = leading.replicas.entry(key).or_default();
        progress.end = offset;
        if offset >= log_end {
            progress.caught_up = Some(now);
        } else if let Some((end, at)) = progress.last_fetch
            && offset >= end
        {
            // The replica has everything that the leader had at its previous Fetch.
            progress.caught_up = progress.caught_up.max(Some(at));
        }
        progress.last_fetch = Some((log_end, now));
    }

    /// Advances the high watermark to the offset that a majority has on disk.
    pub(crate) fn advance_high_watermark(&mut self, now: Mono) {
        let Role::Leader(leading) = &self.role else { return };
        let end_of = |voter: &Voter| {
            if self.voters().find(self.me).is_some_and(|own| own.id == voter.id) {
                self.log.synced().offset
            } else {
                leading.replicas.get(&key_of(voter)).map_or(0, |progress| progress.end)
            }
        };

        let mut ends: Vec<i64> = self.voters().all.iter().map(end_of).collect();
        ends.sort_unstable_by(|a, b| b.cmp(a));
        // In descending order, the voters up to the middle one form a majority.
        let committed = ends.get(ends.len() / 2).copied().unwrap_or(0);
        // Records of earlier epochs commit only together with one of this epoch.
        if committed > leading.epoch_start {
            self.commit_to(committed);
            self.release_fetches(now);
            self.complete_change(now);
        }
    }

    /// Responds to parked fetches that have new data or have timed out.
    fn release_fetches(&mut self, now: Mono) {
        let end = self.log.end().offset;
        let committed = self.high_watermark;
        let Role::Leader(leading) = &self.role else { return };
        let followed_at = self.majority_contact(leading);
        let Some(leading) = self.leading() else { return };

        // Until a record of this epoch is committed, the high watermark may be lower than one that
        // the replica saw earlier. The replica would mistake it for the current one.
        let high_watermark = committed.filter(|mark| *mark > leading.epoch_start).unwrap_or(-1);
        let high_watermark_for = |fetch: &ParkedFetch| {
            let is_confirmed =
                fetch.confirm_since.zip(followed_at).is_none_or(|(since, at)| at >= since);
            if is_confirmed { high_watermark } else { -1 }
        };
        let is_due = |fetch: &mut ParkedFetch| {
            end > fetch.offset
                || high_watermark_for(fetch) > fetch.high_watermark
                || fetch.until <= now
        };

        let due: Vec<ParkedFetch> = leading.parked.extract_if(.., is_due).collect();
        for fetch in due {
            let records = Response::Records {
                from: fetch.offset,
                high_watermark: high_watermark_for(&fetch),
            };
            self.reply(fetch.ticket, None, records);
        }
    }

    /// Returns when this leader resigns unless more voters fetch. Without a majority it would keep
    /// accepting records that cannot be committed. The limit is 1.5 fetch timeouts, and a sole
    /// voter has none. Source: KIP-595, KAFKA-15489.
    pub(crate) fn quorum_deadline(&self, leading: &Leading) -> Option<Mono> {
        Some(self.majority_contact(leading)?.plus_ms(self.config.fetch_timeout_ms * 3 / 2))
    }

    /// Whether this node leads, but a majority has missed its last fetches. Another leader may then exist
    /// before this one resigns.
    pub fn is_lead_in_doubt(&self, now: Mono) -> bool {
        let Role::Leader(leading) = &self.role else { return false };
        let contact = self.majority_contact(leading);
        contact.is_some_and(|time| time.plus_ms(self.config.fetch_timeout_ms / 2) <= now)
    }

    /// Returns when a majority last followed this leader, or `None` if it is a majority by itself.
    fn majority_contact(&self, leading: &Leading) -> Option<Mono> {
        // This many other voters complete a majority. The leader counts only if it is a voter.
        let needed = self.voters().majority() - usize::from(self.is_voter());
        let contact = |voter: &Voter| {
            let progress = leading.replicas.get(&key_of(voter));
            progress.and_then(|progress| progress.contact).unwrap_or(leading.since)
        };

        let mut contacts: Vec<Mono> = self.other_voters().map(contact).collect();
        contacts.sort_unstable_by(|a, b| b.cmp(a));
        contacts.get(needed.checked_sub(1)?).copied()
    }

    /// Sends BeginQuorumEpoch to voters that are not fetching, and expires overdue requests.
    pub(crate) fn lead(&mut self, now: Mono) {
        self.release_fetches(now);
        self.expire_change(now);

        let silence_ms = self.config.fetch_timeout_ms / 2;
        let other_voters: Vec<VoterKey> = self.other_voters().map(key_of).collect();
        let Some(leading) = self.leading() else { return };
        leading.replicas.retain(|key, progress| {
            let contact = progress.contact.unwrap_or(now);
            other_voters.contains(key) || contact.plus_ms(OBSERVER_MS) > now
        });

        let waits = leading.parked.iter().map(|fetch| fetch.until);
        let mut deadline = waits.chain(leading.change.as_ref().map(Change::until)).min();
        let mut silent = Vec::new();
        for key in other_voters {
            let progress = leading.replicas.entry(key).or_default();
            let last_exchange = progress.contact.max(progress.announced_at);
            match last_exchange.map(|at| at.plus_ms(silence_ms)) {
                Some(at) if at > now => {
                    deadline = Some(deadline.map_or(at, |deadline| deadline.min(at)));
                }
                Some(_) | None => silent.push(key),
            }
        }
        if let Some(deadline) = deadline {
            self.wake_at(deadline);
        }

        for key in silent {
            let request = Request::BeginEpoch {
                receiver: Some(key),
                leader: self.me.id,
                epoch: self.epoch,
                address: self.address_of(self.me.id),
            };
            if self.request(now, Target::Node(key.id), request)
                && let Some(leading) = self.leading()
            {
                leading.replicas.entry(key).or_default().announced_at = Some(now);
            }
        }
    }

    /// Handles a response to one of the leader's requests. Only ApiVersions has a body to process.
    pub(crate) fn on_response_as_leader(
        &mut self,
        now: Mono,
        target: Target,
        fault: Option<Fault>,
        response: ResponseBody,
    ) {
        if let ResponseBody::Versions(versions) = response {
            let versions = if fault.is_none() { versions } else { None };
            self.on_versions(now, target, versions);
        }
    }

    /// Drops the leader state and fails its pending requests. Returns the other voters, longest log
    /// first.
    pub(crate) fn stop_leading(&mut self) -> Vec<VoterKey> {
        if !matches!(self.role, Role::Leader(_)) {
            return Vec::new();
        }
        let resigned = Role::Resigned { until: Mono(0), resignation: Resignation::default() };
        let Role::Leader(leading) = std::mem::replace(&mut self.role, resigned) else {
            debug_assert!(false, "the role was checked above");
            return Vec::new();
        };

        for ParkedFetch { ticket, .. } in &leading.parked {
            self.refuse(*ticket, Fault::NotLeaderOrFollower);
        }
        if let Some(ticket) = leading.change.as_ref().and_then(Change::ticket) {
            self.refuse(ticket, Fault::NotLeaderOrFollower);
        }

        let end =
            |voter: &Voter| leading.replicas.get(&key_of(voter)).map_or(0, |progress| progress.end);
        let mut other_voters: Vec<(i64, VoterKey)> =
            self.other_voters().map(|voter| (end(voter), key_of(voter))).collect();
        other_voters.sort_shared_by_key(|(end, key)| (std::cmp::Reverse(*end), *key));
        other_voters.into_iter().map(|(_, key)| key).collect()
    }

    /// Sends EndQuorumEpoch to the voters that have not acknowledged the resignation.
    pub(crate) fn announce_resignation(&mut self, now: Mono) {
        let Role::Resigned { resignation, .. } = &self.role else { return };
        let successors = resignation.successors.clone();
        let unaware =
            self.other_voters().filter(|voter| !resignation.acknowledged.contains(&voter.id));
        let unaware: Vec<BrokerId> = unaware.map(|voter| voter.id).collect();

        for id in unaware {
            let request = Request::EndEpoch {
                leader: self.me.id,
                epoch: self.epoch,
                successors: successors.clone(),
            };
            self.request(now, Target::Node(id), request);
        }
    }

    /// Handles a failed request of a current or resigned leader.
    pub(crate) fn on_lost_as_leader(&mut self, target: Target) {
        let is_stopping = self.is_stopping;
        match (&mut self.role, target) {
            // A stopping node does not wait for an unreachable voter.
            (Role::Resigned { resignation, .. }, Target::Node(id)) if is_stopping => {
                resignation.acknowledged.insert(id);
            }
            (Role::Leader(_), _) => self.on_unreachable(target),
            (
                Role::Unattached { .. }
                | Role::Prospective { .. }
                | Role::Candidate { .. }
                | Role::Resigned { .. }
                | Role::Follower(_),
                _,
            ) => {}
        }
    }

    /// Resigns as leader because the owner of the log cannot continue.
    pub fn resign(&mut self, now: Mono) {
        if matches!(self.role, Role::Leader(_)) {
            self.transition(now, Cause::Resigns);
        }
        self.settle(now);
    }
}

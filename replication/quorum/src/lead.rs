//! The leader role: tracks follower progress, advances the high watermark, and checks that a
//! majority still follows.
//!
//! A record is committed once a majority has it on disk together with a record of this leader's
//! epoch. Until then, a record of an older epoch could still be overwritten by a more recent log
//! (Raft, section 5.4.2). Source: KIP-595.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use millrace_io::Mono;
use millrace_replication::BrokerId;
use millrace_replication::control::Voter;

use crate::calls::Target;
use crate::change::Change;
use crate::message::{Control, Fault, Fetch, LogEnd, Request, Response, ResponseBody, VoterKey};
use crate::role::{Cause, Farewell, Role};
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
    parked: Vec<Parked>,
    pub(crate) change: Option<Change>,
    /// The information that voters sent with UpdateVoter while the voter set is not in the log.
    pub(crate) reported: BTreeMap<BrokerId, Voter>,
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
    requested: Option<(i64, Mono)>,
    /// When the leader last sent BeginQuorumEpoch to the replica.
    reported: Option<Mono>,
    /// When it began to fetch without knowing a high watermark, as a starting broker does.
    starting_since: Option<Mono>,
}

/// A Fetch that is waiting for new records or a new high watermark.
#[derive(Clone, Copy, Debug)]
struct Parked {
    ticket: u64,
    offset: i64,
    high_watermark: i64,
    until: Mono,
    /// The reply names a high watermark only if a majority has followed this leader since then. A deposed leader
    /// would otherwise make a starting broker take an old image for the current one.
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
        let recorded = voters.find(self.me);
        let is_changed = recorded.is_some_and(|it| *it != self.config.own);
        if voters.kraft_version > 0 && (is_changed || self.voters.is_unwritten()) {
            let mut all = voters.without(self.me.id);
            all.push(self.config.own.clone());
            all.sort_by_key(|voter| voter.id);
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
            reported: BTreeMap::new(),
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
        self.release(now);
        next_offset
    }

    /// Whether this node leads `epoch` and currently accepts records.
    pub fn may_propose(&self, epoch: i32) -> bool {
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
        self.release(now);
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
    pub(crate) fn not_leading(&self, epoch: i32) -> Option<Fault> {
        match epoch.cmp(&self.epoch) {
            Ordering::Less => Some(Fault::FencedLeaderEpoch),
            Ordering::Greater => Some(Fault::UnknownLeaderEpoch),
            Ordering::Equal => {
                (!matches!(self.role, Role::Leader(_))).then_some(Fault::NotLeaderOrFollower)
            }
        }
    }

    /// Handles a Fetch request.
    pub(crate) fn on_fetch(&mut self, now: Mono, ticket: u64, fetch: Fetch) {
        if let Some(fault) = self.not_leading(fetch.epoch) {
            return self.refuse(ticket, fault);
        }
        let last = fetch.last;
        if last.offset < 0 || last.epoch < 0 || last.epoch > fetch.epoch {
            return self.refuse(ticket, Fault::InvalidRequest);
        }
        self.note_contact(now, fetch.replica);
        if let Some(elsewhere) = self.parts_at(last) {
            return self.reply(ticket, None, elsewhere);
        }
        self.note_progress(now, fetch.replica, last.offset);
        self.advance(now);
        // This fetch may have committed the leader's own removal, which makes it resign.
        if let Some(fault) = self.not_leading(fetch.epoch) {
            return self.refuse(ticket, fault);
        }
        let until = now.plus_ms(fetch.wait_ms.min(WAIT_MS_MAX));
        let high_watermark = fetch.high_watermark;
        let is_starting = high_watermark < 0 && self.voters().by_id(fetch.replica.id).is_none();
        let key = self.voters().key_of(fetch.replica);
        if let Some(leading) = self.leading() {
            let since = &mut leading.replicas.entry(key).or_default().starting_since;
            let is_first = is_starting && since.is_none();
            *since = is_starting.then(|| since.unwrap_or(now));
            let confirm_since = *since;
            if is_first {
                // The voters get their replies now, so that they fetch again at once.
                leading.parked.iter_mut().for_each(|it| it.until = now);
            }
            leading.parked.push(Parked {
                ticket,
                offset: last.offset,
                high_watermark,
                until,
                confirm_since,
            });
        }
        self.release(now);
    }

    /// Returns the response for a follower whose log diverges from this log or ends before its
    /// start.
    fn parts_at(&self, last: LogEnd) -> Option<Response> {
        let start = self.log.start();
        let is_before_start = last.offset == 0
            || last.offset < start.offset
            || last.offset == start.offset && last.epoch != start.epoch
            || last.epoch < start.epoch;
        if let Some(snapshot) = self.snapshot.filter(|it| it.offset > 0 && is_before_start) {
            return Some(Response::Snapshot(snapshot));
        }
        let own = self.log.end_of(last.epoch);
        (own.epoch != last.epoch || own.offset < last.offset).then_some(Response::Diverging(own))
    }

    /// Records that a request from a replica has arrived.
    pub(crate) fn note_contact(&mut self, now: Mono, replica: VoterKey) {
        let key = self.voters().key_of(replica);
        if let Some(leading) = self.leading() {
            leading.replicas.entry(key).or_default().contact = Some(now);
        }
    }

    fn note_progress(&mut self, now: Mono, replica: VoterKey, offset: i64) {
        let key = self.voters().key_of(replica);
        let log_end = self.log.end().offset;
        let Some(leading) = self.leading() else { return };
        let progress = leading.replicas.entry(key).or_default();
        progress.end = offset;
        if offset >= log_end {
            progress.caught_up = Some(now);
        } else if let Some((end, at)) = progress.requested
            && offset >= end
        {
            progress.caught_up = progress.caught_up.max(Some(at));
        }
        progress.requested = Some((log_end, now));
    }

    /// Advances the high watermark to the offset that a majority has on disk.
    pub(crate) fn advance(&mut self, now: Mono) {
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
        let committed = ends.get(ends.len() / 2).copied().unwrap_or(0);
        if committed > leading.epoch_start {
            self.commit_to(committed);
            self.release(now);
            self.end_change(now);
        }
    }

    /// Responds to parked fetches that have new data or have timed out.
    fn release(&mut self, now: Mono) {
        let end = self.log.end().offset;
        let known = self.high_watermark;
        let Role::Leader(leading) = &self.role else { return };
        let followed_at = self.majority_contact(leading);
        let Some(leading) = self.leading() else { return };
        // Until a record of this epoch is committed, the high watermark may be lower than one that
        // the replica saw earlier. The replica would mistake it for the current one.
        let high_watermark = known.filter(|mark| *mark > leading.epoch_start).unwrap_or(-1);
        let mark_for = |it: &Parked| {
            let is_confirmed =
                it.confirm_since.zip(followed_at).is_none_or(|(since, at)| at >= since);
            if is_confirmed { high_watermark } else { -1 }
        };
        let is_due = |it: &mut Parked| {
            end > it.offset || mark_for(it) > it.high_watermark || it.until <= now
        };
        let due: Vec<Parked> = leading.parked.extract_if(.., is_due).collect();
        for it in due {
            let records = Response::Records { from: it.offset, high_watermark: mark_for(&it) };
            self.reply(it.ticket, None, records);
        }
    }

    /// Returns when this leader resigns unless more voters fetch. Without a majority it would keep
    /// accepting records that cannot be committed. Source: KIP-595, KAFKA-15489.
    pub(crate) fn quorum_deadline(&self, leading: &Leading) -> Option<Mono> {
        Some(self.majority_contact(leading)?.plus_ms(self.config.fetch_timeout_ms * 3 / 2))
    }

    /// When a majority last followed this leader. `None` if it is the majority itself.
    fn majority_contact(&self, leading: &Leading) -> Option<Mono> {
        let needed = self.voters().majority() - usize::from(self.is_voter());
        let contact = |voter: &Voter| {
            let progress = leading.replicas.get(&key_of(voter));
            progress.and_then(|progress| progress.contact).unwrap_or(leading.since)
        };
        let mut contacts: Vec<Mono> = self.others().map(contact).collect();
        contacts.sort_unstable_by(|a, b| b.cmp(a));
        contacts.get(needed.checked_sub(1)?).copied()
    }

    /// Sends BeginQuorumEpoch to voters that are not fetching, and expires overdue requests.
    pub(crate) fn lead(&mut self, now: Mono) {
        self.release(now);
        self.end_late_change(now);
        let silence_ms = self.config.fetch_timeout_ms / 2;
        let others: Vec<VoterKey> = self.others().map(key_of).collect();
        let Some(leading) = self.leading() else { return };
        leading.replicas.retain(|key, progress| {
            let contact = progress.contact.unwrap_or(now);
            others.contains(key) || contact.plus_ms(OBSERVER_MS) > now
        });
        let waits = leading.parked.iter().map(|it| it.until);
        let waits = waits.chain(leading.change.as_ref().map(Change::until)).min();
        let mut silent = Vec::new();
        let mut next = waits;
        for key in others {
            let progress = leading.replicas.entry(key).or_default();
            let heard = progress.contact.max(progress.reported);
            match heard.map(|at| at.plus_ms(silence_ms)) {
                Some(at) if at > now => next = Some(next.map_or(at, |next| next.min(at))),
                Some(_) | None => silent.push(key),
            }
        }
        if let Some(next) = next {
            self.wake_at(next);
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
                leading.replicas.entry(key).or_default().reported = Some(now);
            }
        }
    }

    /// Handles a response to one of the leader's requests.
    pub(crate) fn on_leaders_response(
        &mut self,
        now: Mono,
        target: Target,
        fault: Option<Fault>,
        response: ResponseBody,
    ) {
        if let ResponseBody::Versions(versions) = response {
            self.on_versions(now, target, versions.filter(|_| fault.is_none()));
        }
    }

    /// Drops the leader state and fails its pending requests. Returns the other voters, longest log
    /// first.
    pub(crate) fn stop_leading(&mut self) -> Vec<VoterKey> {
        if !matches!(self.role, Role::Leader(_)) {
            return Vec::new();
        }
        let resigned = Role::Resigned { until: Mono(0), farewell: Farewell::default() };
        let Role::Leader(leading) = std::mem::replace(&mut self.role, resigned) else {
            return Vec::new();
        };
        for Parked { ticket, .. } in &leading.parked {
            self.refuse(*ticket, Fault::NotLeaderOrFollower);
        }
        if let Some(ticket) = leading.change.as_ref().and_then(Change::ticket) {
            self.refuse(ticket, Fault::NotLeaderOrFollower);
        }
        let end = |voter: &Voter| leading.replicas.get(&key_of(voter)).map_or(0, |it| it.end);
        let mut others: Vec<(i64, VoterKey)> =
            self.others().map(|voter| (end(voter), key_of(voter))).collect();
        others.sort_by_key(|(end, key)| (std::cmp::Reverse(*end), *key));
        others.into_iter().map(|(_, key)| key).collect()
    }

    /// Sends EndQuorumEpoch to the voters that have not acknowledged the resignation.
    pub(crate) fn say_farewell(&mut self, now: Mono) {
        let Role::Resigned { farewell, .. } = &self.role else { return };
        let successors = farewell.successors.clone();
        let unaware = self.others().filter(|voter| !farewell.reported.contains(&voter.id));
        let unaware: Vec<BrokerId> = unaware.map(|voter| voter.id).collect();
        for id in unaware {
            let (leader, epoch, successors) = (self.me.id, self.epoch, successors.clone());
            self.request(now, Target::Node(id), Request::EndEpoch { leader, epoch, successors });
        }
    }

    /// Handles a failed request of a current or resigned leader.
    pub(crate) fn on_lost_by(&mut self, now: Mono, target: Target) {
        let is_stopping = self.is_stopping;
        match (&mut self.role, target) {
            // A stopping node does not wait for an unreachable voter.
            (Role::Resigned { farewell, .. }, Target::Node(id)) if is_stopping => {
                farewell.reported.insert(id);
            }
            (Role::Leader(_), _) => self.on_unreachable(now, target),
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
            self.turn(now, Cause::Resigns);
        }
        self.settle(now);
    }
}

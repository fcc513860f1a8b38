//! The checker for one group, based only on what clients can observe.
//!
//! The ledger sees every request and response of the group's members, in order, and checks the
//! following:
//!
//! - **Offsets.** Each commit carries its number as metadata, so an offset fetch shows which commit
//!   it read. A commit takes effect, if at all, between its request and its end, which is its
//!   response or the death of the broker process. Once a commit or fetch shows the current offset
//!   at some time, commits that ended earlier must never be seen again.
//! - **Fencing.** A commit with an old generation or epoch, sent after any member has received the
//!   new one, must be rejected and never seen.
//! - **Ownership.** The assignments of a classic generation all come from one request of its
//!   leader. With the consumer protocol, a partition is not assigned while another member owns it
//!   whose session or revocation timeout cannot have expired.
//! - **No skipped records.** A committed offset does not exceed what the members have processed.
//!
//! Under the `page-cache` contract, a power loss may lose records of the offsets topic. The known
//! owners and generations are then discarded, and any commit may reappear.

mod forgotten;
mod owners;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use millrace_net::ErrorCode;
use millrace_net::messages::offset_commit::OffsetCommitRequest;

pub(super) use owners::ProtocolKind;
use owners::{Claims, MemberView};

/// The length of a UUID as text.
const UUID_LENGTH: usize = 36;

/// A partition of one of the groups' topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TopicPartition {
    /// The topic's index in the shared state.
    pub(super) topic: usize,
    /// The partition's index.
    pub(super) partition: usize,
}

/// The partitions of each member, by [`Identity::name`].
pub(super) type Assignments = BTreeMap<String, BTreeSet<TopicPartition>>;

/// The ids of a member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Identity<'a> {
    pub(super) id: &'a str,
    /// The instance id of a static member.
    pub(super) instance: Option<&'a str>,
}

impl<'a> Identity<'a> {
    /// Returns the instance id, which outlasts a restart, or else the member id.
    fn name(self) -> &'a str {
        self.instance.unwrap_or(self.id)
    }
}

/// The properties of a group.
#[derive(Clone, Debug)]
pub(super) struct GroupSpec {
    /// The group's name.
    pub(super) name: String,
    /// Whether its state survives a power loss.
    pub(super) is_durable: bool,
    /// How long a member of the consumer protocol may be silent.
    pub(super) session_ms: u64,
    /// How long it may take to give partitions up.
    pub(super) rebalance_ms: u64,
    /// Whether its members speak one protocol or the other, and change it.
    pub(super) is_mixed: bool,
    /// How long the offsets of a topic without subscribers are kept.
    pub(super) retention_ms: u64,
}

/// The state of the ledger when a request was sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Mark {
    /// The ledger's logical clock.
    clock: u64,
    /// Which of the broker's processes it was sent to.
    incarnation: u32,
    /// The number of power losses that may have lost the group's state.
    losses: u32,
    /// How often the group's epochs had restarted.
    era: u32,
    /// The simulated time, in ns.
    pub(super) time: u64,
    /// The highest epoch or generation that a member had received and that is in the log.
    reported: i32,
    /// The highest generation that a member had received from the current broker process.
    joined: i32,
}

impl Mark {
    /// Whether members already had their assignments in this generation or epoch.
    pub(super) const fn was_assigned_in(&self, generation: i32) -> bool {
        self.reported >= generation
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitStatus {
    /// The outcome is unknown, and may remain so.
    Open,
    /// The commit was acknowledged or fetched.
    Applied,
    /// The commit was definitely rejected.
    Refused,
}

#[derive(Clone, Debug)]
struct Commit {
    tp: TopicPartition,
    offset: i64,
    /// The member id of the sender.
    by: String,
    /// Why it must be refused, if it must.
    fenced: Option<String>,
    sent: Mark,
    /// If the commit was applied, its offset still existed at this time, in ns.
    alive_at: u64,
    /// The logical time after which the commit can no longer take effect.
    over: Option<u64>,
    /// The same moment in simulated time.
    over_at: Option<u64>,
    status: CommitStatus,
}

impl Commit {
    /// Creates a commit that has just been sent.
    fn in_flight(tp: TopicPartition, offset: i64, sender: &str, sent: Mark) -> Self {
        Self {
            tp,
            offset,
            by: sender.to_owned(),
            fenced: None,
            sent,
            alive_at: sent.time,
            over: None,
            over_at: None,
            status: CommitStatus::Open,
        }
    }

    /// Whether it removes the group's offset.
    const fn is_deletion(&self) -> bool {
        self.offset < 0
    }
}

/// A member that has received a generation or an epoch.
#[derive(Clone, Debug)]
struct MemberEpoch {
    id: String,
    epoch: i32,
}

/// The commits and the owners of one partition.
#[derive(Clone, Debug)]
struct PartitionHistory {
    /// The numbers of the commits and deletions that a fetch may return. 0 stands for no commit.
    candidates: BTreeSet<usize>,
    /// The former candidates, with the logical time at which they were known to be superseded. A
    /// fetch that was sent earlier may still return them.
    superseded: BTreeMap<usize, u64>,
    /// One above the last offset that was processed; there are no gaps.
    processed_end: i64,
    /// The owner that the broker assigned in the highest epoch so far, as responses may arrive late.
    /// The assignments of a classic leader are not recorded here.
    last_owner: Option<MemberEpoch>,
    /// The members that kept the partition when the group's state was lost, or when they may have
    /// been evicted. The broker cannot know this, and checks only the epoch of their commits.
    stale_owners: BTreeSet<String>,
}

impl Default for PartitionHistory {
    fn default() -> Self {
        Self {
            candidates: BTreeSet::from([0]),
            superseded: BTreeMap::new(),
            processed_end: 0,
            last_owner: None,
            stale_owners: BTreeSet::new(),
        }
    }
}

/// The process that holds an instance id.
#[derive(Debug)]
struct InstanceHolder {
    generation: i32,
    /// The member id, or `None` if two processes joined concurrently in an unknown order.
    id: Option<String>,
    /// The logical time of the JoinGroup response.
    clock: u64,
}

/// The checker of one group.
#[derive(Debug)]
pub(super) struct Ledger {
    spec: GroupSpec,
    /// A logical clock that orders requests and responses.
    clock: u64,
    incarnation: u32,
    /// When the current broker process started, in ns.
    incarnation_since: u64,
    losses: u32,
    /// How often the group's epochs have restarted.
    era: u32,
    /// All commits and deletions. Their numbers start at 1.
    commits: Vec<Commit>,
    histories: BTreeMap<TopicPartition, PartitionHistory>,
    /// The highest generation or epoch that a member has received and that is in the log.
    reported: i32,
    /// The highest generation in the log whose assignment a member computed.
    leader_generation: i32,
    /// The highest generation that the current broker process has returned. The log may lack it.
    joined: i32,
    /// The assignments that leaders have sent, by generation.
    proposals: BTreeMap<i32, Vec<Assignments>>,
    /// The indexes of those proposals that contradict what a member has received.
    refuted: BTreeMap<i32, BTreeSet<usize>>,
    /// The holder of each instance id in the current broker process.
    instances: BTreeMap<String, InstanceHolder>,
    /// All member ids that each instance id has had. A leader with an old version sees only those.
    aliases: BTreeMap<String, BTreeSet<String>>,
    views: BTreeMap<String, MemberView>,
    /// The claims that were sent to the current broker process.
    claims: Claims,
    /// The name of each partition's owner in each epoch or generation.
    owners: BTreeMap<(i32, TopicPartition), String>,
    /// Each change of the wall clock: the simulated time in ns, and the clock's lead over it in ms.
    wall_clock_leads: Vec<(u64, i64)>,
    /// The member that received the latest JoinGroup response.
    newest: Option<MemberEpoch>,
    violation: Option<String>,
    /// The lines for the trace, or `None` if that is disabled.
    log_lines: Option<Vec<String>>,
    /// Commits that were acknowledged.
    pub(super) acked_count: u64,
    /// Commits that were refused because they were of an old generation or epoch.
    pub(super) fenced_count: u64,
    /// The number of offsets that were legitimately deleted or expired.
    pub(super) forgotten_count: u64,
}

impl Ledger {
    /// Creates the ledger of a group without members.
    pub(super) fn new(spec: GroupSpec) -> Self {
        Self {
            spec,
            clock: 0,
            incarnation: 0,
            incarnation_since: 0,
            losses: 0,
            era: 0,
            commits: Vec::new(),
            histories: BTreeMap::new(),
            reported: 0,
            leader_generation: 0,
            joined: 0,
            proposals: BTreeMap::new(),
            refuted: BTreeMap::new(),
            instances: BTreeMap::new(),
            aliases: BTreeMap::new(),
            views: BTreeMap::new(),
            claims: Claims::new(),
            owners: BTreeMap::new(),
            wall_clock_leads: Vec::new(),
            newest: None,
            violation: None,
            log_lines: None,
            acked_count: 0,
            fenced_count: 0,
            forgotten_count: 0,
        }
    }

    /// The group's name.
    pub(super) fn name(&self) -> &str {
        &self.spec.name
    }

    /// Returns the first violation that was found, if any.
    pub(super) fn violation(&self) -> Option<&str> {
        self.violation.as_deref()
    }

    /// Records a violation, unless there is an earlier one.
    pub(super) fn fail(&mut self, violation: &str) {
        let name = &self.spec.name;
        self.violation.get_or_insert(format!("group {name}: {violation}"));
    }

    /// Returns the log lines since the last call. The first call enables the log.
    pub(super) fn take_log_lines(&mut self) -> Vec<String> {
        std::mem::take(self.log_lines.get_or_insert_default())
    }

    fn log(&mut self, line: std::fmt::Arguments<'_>) {
        if let Some(log_lines) = &mut self.log_lines {
            log_lines.push(format!("{} at {}: {line}", self.spec.name, self.clock));
        }
    }

    /// Advances the clock for a request that is about to be sent, and returns the request's mark.
    pub(super) const fn mark(&mut self, time: u64) -> Mark {
        self.clock += 1;
        Mark {
            clock: self.clock,
            incarnation: self.incarnation,
            losses: self.losses,
            era: self.era,
            time,
            reported: self.reported,
            joined: self.joined,
        }
    }

    /// Records a restart of the broker, after which no earlier request can take effect.
    ///
    /// `has_lost_power` also covers any other loss of the page cache.
    pub(super) fn on_new_incarnation(&mut self, has_lost_power: bool, time: u64) {
        self.log(format_args!("a new life, power lost: {has_lost_power}"));
        self.clock += 1;
        self.incarnation += 1;
        self.incarnation_since = time;
        self.joined = 0;
        self.instances.clear();
        self.claims.clear();

        for commit in &mut self.commits {
            commit.over.get_or_insert(self.clock);
            commit.over_at.get_or_insert(time);
        }
        if !has_lost_power || self.spec.is_durable {
            return;
        }

        // Any record of the offsets topic may be lost, so every commit that was not refused may reappear.
        self.losses += 1;
        self.record_stale_owners();
        self.restart();
        for history in self.histories.values_mut() {
            // Commits are numbered from 1, and 0 stands for the state before any commit.
            history.candidates = BTreeSet::from([0]);
            history.superseded.clear();
        }

        for (number, commit) in (1..).zip(&mut self.commits) {
            if commit.status != CommitStatus::Refused {
                commit.over = Some(self.clock);
                commit.over_at = Some(time);
                commit.status = CommitStatus::Open;
                self.histories.entry(commit.tp).or_default().candidates.insert(number);
            }
        }
    }

    // Processing.

    /// Records that a member has processed the offsets `from..to`.
    pub(super) fn on_processed(&mut self, tp: TopicPartition, from: i64, to: i64) {
        let history = self.histories.entry(tp).or_default();
        if from > history.processed_end {
            let processed_end = history.processed_end;
            self.fail(&format!("{tp:?}: processed from {from}, up to {processed_end} before"));
            return;
        }

        history.processed_end = history.processed_end.max(to);
    }

    // Offsets.

    /// Records a commit that is about to be sent. Returns its number, which is its metadata.
    ///
    /// `member` has an instance id only if the request carries it.
    pub(super) fn on_commit_sent(
        &mut self,
        tp: TopicPartition,
        offset: i64,
        member: Identity<'_>,
        epoch: Epoch,
        time: u64,
    ) -> usize {
        let sent = self.mark(time);
        let fenced = self.fencing_reason(tp, member, epoch);
        self.add_commit(Commit { fenced, ..Commit::in_flight(tp, offset, member.id, sent) })
    }

    /// Returns why the broker must reject a commit that is sent now, if it must.
    fn fencing_reason(
        &self,
        tp: TopicPartition,
        member: Identity<'_>,
        epoch: Epoch,
    ) -> Option<String> {
        let is_classic = matches!(epoch, Epoch::Classic(_));
        let (Epoch::Classic(epoch) | Epoch::Modern(epoch)) = epoch;

        let newest = self.leader_generation.max(self.joined);
        if (is_classic || self.spec.is_mixed) && epoch < newest {
            return Some(format!("{newest} was told"));
        }

        let holder = member.instance.and_then(|instance| self.instances.get(instance)?.id.as_ref());
        if let Some(holder) = holder
            && holder != member.id
        {
            return Some(format!("{holder} took its place"));
        }

        // A classic coordinator checks only the generation. One that assigns also checks the owner.
        let history = self.histories.get(&tp)?;
        let owner = history.last_owner.as_ref()?;
        let checks_owner = if self.spec.is_mixed { epoch < owner.epoch } else { !is_classic };
        if checks_owner && owner.id != member.id && !history.stale_owners.contains(member.id) {
            return Some(format!("{} was told to have it", owner.id));
        }
        None
    }

    /// Adds a commit, or a deletion, and returns its number.
    fn add_commit(&mut self, commit: Commit) -> usize {
        self.log(format_args!("commit {}: {commit:?}", self.commits.len() + 1));
        let tp = commit.tp;
        self.commits.push(commit);
        let number = self.commits.len();
        self.histories.entry(tp).or_default().candidates.insert(number);
        number
    }

    /// Returns the partition and the offset of a commit.
    pub(super) fn commit(&self, number: usize) -> (TopicPartition, i64) {
        let commit = &self.commits[number - 1];
        (commit.tp, commit.offset)
    }

    /// Gives a stale commit the newest generation, which imitates a coordinator that does not check it.
    pub(super) fn forge(&self, request: &mut OffsetCommitRequest) {
        let Some(MemberEpoch { id, epoch: generation }) = &self.newest else { return };
        if request.generation_id_or_member_epoch < *generation {
            request.generation_id_or_member_epoch = *generation;
            request.member_id.clone_from(id);
            request.group_instance_id = None;
        }
    }

    /// Handles the response to a commit. After a storage error, the next process may still load it.
    pub(super) fn on_commit_response(&mut self, number: usize, error: ErrorCode, time: u64) {
        self.log(format_args!("commit {number}: {}", error.name()));
        self.clock += 1;
        let clock = self.clock;
        let losses = self.losses;

        let commit = &mut self.commits[number - 1];
        if error.is_none() || is_final(error) {
            commit.over.get_or_insert(clock);
            commit.over_at.get_or_insert(time);
        }

        let tp = commit.tp;
        let sent = commit.sent;
        if error.is_none() {
            self.acked_count += u64::from(!commit.is_deletion());
            if let Some(reason) = commit.fenced.clone() {
                let sender = commit.by.clone();
                self.fail(&format!("{tp:?}: the commit of {sender} was taken after {reason}"));
                return;
            }
            // If the offsets topic may have lost records since, the commit may be gone.
            if sent.losses == losses {
                commit.status = CommitStatus::Applied;
                self.on_current(tp, Some(number), sent.clock);
            }
            return;
        }
        if !is_final(error) {
            return;
        }

        self.fenced_count += u64::from(commit.fenced.is_some());
        if commit.status == CommitStatus::Applied {
            self.fail(&format!("{tp:?}: commit {number} was seen and then {}", error.name()));
            return;
        }

        commit.status = CommitStatus::Refused;
        self.histories.entry(tp).or_default().candidates.remove(&number);
    }

    /// Checks a fetched offset, which is -1 if the group has none, and records its commit as the
    /// current one. `metadata` is that commit's number, and `mark` is from the fetch request.
    pub(super) fn on_offset(
        &mut self,
        tp: TopicPartition,
        offset: i64,
        metadata: &str,
        mark: Mark,
        time: u64,
    ) {
        self.log(format_args!("{tp:?} is at {offset} by {metadata:?}, {mark:?}"));
        self.clock += 1;
        // The fetch predates a loss of the group's state, so it proves nothing.
        if mark.losses != self.losses {
            return;
        }
        if offset < 0 {
            self.on_no_offset(tp, mark, time);
            return;
        }

        let number = metadata.parse::<usize>().ok();
        let number = number.filter(|number| (1..=self.commits.len()).contains(number));
        let Some(number) = number else {
            self.fail(&format!("{tp:?}: offset {offset} with metadata {metadata:?}"));
            return;
        };

        let clock = self.clock;
        let history = self.histories.entry(tp).or_default();
        // A commit that was superseded only after the fetch was sent is still a valid result.
        let was_alive = |superseded: &u64| *superseded >= mark.clock;
        let is_candidate = history.candidates.contains(&number)
            || history.superseded.get(&number).is_some_and(was_alive);
        let processed_end = history.processed_end;

        let commit = &mut self.commits[number - 1];
        if commit.tp != tp || commit.offset != offset {
            let actual = format!("{:?} {}", commit.tp, commit.offset);
            self.fail(&format!("{tp:?}: {offset} by commit {number}, which was of {actual}"));
            return;
        }
        if let Some(reason) = commit.fenced.clone() {
            let sender = commit.by.clone();
            self.fail(&format!("{tp:?}: commit {number} of {sender} is seen; {reason} before"));
            return;
        }
        if offset > processed_end {
            self.fail(&format!("{tp:?}: committed {offset}, processed up to {processed_end}"));
            return;
        }
        if !is_candidate {
            let status = commit.status;
            self.fail(&format!(
                "{tp:?}: commit {number} of offset {offset} ({status:?}) is seen after newer \
                 ones, {:?} may be",
                self.histories[&tp].candidates
            ));
            return;
        }

        commit.status = CommitStatus::Applied;
        commit.alive_at = commit.alive_at.max(mark.time);
        commit.over.get_or_insert(clock);
        commit.over_at.get_or_insert(time);
        self.on_current(tp, Some(number), mark.clock);
    }

    /// Records that a commit was the current one at some point after the logical time `since`, which
    /// supersedes the commits that had ended before. A `number` of `None` stands for any deletion.
    ///
    /// `since` is a request's mark, so a commit that ended at the same count ended after the request.
    fn on_current(&mut self, tp: TopicPartition, number: Option<usize>, since: u64) {
        let Self { histories, commits, clock, .. } = self;
        let PartitionHistory { candidates, superseded, .. } = histories.entry(tp).or_default();
        // A commit that had not ended by then may have taken effect afterwards.
        candidates.retain(|&other| {
            // Number 0 is the state before any commit, which ended at time 0.
            let commit = other.checked_sub(1).map(|other| &commits[other]);
            let over = commit.map_or(Some(0), |commit| commit.over);
            let is_current = match number {
                Some(number) => other == number,
                None => commit.is_none_or(Commit::is_deletion),
            };
            let stays = is_current || over.is_none_or(|over| over >= since);
            if !stays {
                superseded.insert(other, *clock);
            }
            stays
        });

        if number.is_none() && candidates.is_empty() {
            // All commits had ended, and the fetch returned none of them.
            candidates.insert(0);
        }
    }

    // The classic protocol.

    /// Checks that a successful JoinGroup response does not lower the generation, and records which
    /// process holds the instance id. An era ends when the group's epochs restart.
    pub(super) fn on_joined(
        &mut self,
        mark: Mark,
        generation: i32,
        member: Identity<'_>,
        assigner: Assigner,
        time: u64,
    ) {
        let Identity { id, instance } = member;
        self.log(format_args!("{id} {instance:?} joins generation {generation}, {assigner:?}"));
        if let Some(instance) = instance {
            self.aliases.entry(instance.to_owned()).or_default().insert(id.to_owned());
        }

        if mark.era != self.era {
            // It may have joined the new group, so the holder is unknown up to this generation.
            if let Some(instance) = instance {
                let holder = InstanceHolder { generation, id: None, clock: self.clock };
                self.instances.insert(instance.to_owned(), holder);
            }
            return;
        }

        let floor = match assigner {
            Assigner::Member => mark.reported.max(mark.joined),
            // A member stays in an older epoch until it has revoked its partitions.
            Assigner::Broker => self.views.get(id).map_or(0, |view| view.epoch),
        };
        if generation < floor && !self.maybe_restart(id, time) {
            self.fail(&format!("{id} joins generation {generation}, {floor} was told before"));
        }

        self.on_joined_again(id, time);
        if assigner == Assigner::Member {
            self.end_ownerships_below(generation);
        }

        // The remaining state describes only the current broker process.
        if mark.incarnation != self.incarnation {
            return;
        }
        self.newest = Some(MemberEpoch { id: id.to_owned(), epoch: generation });
        if assigner == Assigner::Member {
            self.joined = self.joined.max(generation);
        }

        let Some(instance) = instance else { return };
        let previous = self.instances.get(instance);
        if previous.is_some_and(|previous| previous.generation > generation) {
            return;
        }

        // If two joins of one generation overlapped, it is unknown which holds the instance id.
        let is_concurrent = previous.is_some_and(|previous| {
            previous.generation == generation && previous.clock >= mark.clock
        });
        let id = if is_concurrent { None } else { Some(id.to_owned()) };
        let holder = InstanceHolder { generation, id, clock: self.clock };
        self.instances.insert(instance.to_owned(), holder);
    }

    /// Records the assignments that a leader is about to send.
    pub(super) fn on_assignments_sent(&mut self, generation: i32, assignments: Assignments) {
        self.log(format_args!("generation {generation} is to get {assignments:?}"));
        self.proposals.entry(generation).or_default().push(assignments);
    }

    /// Checks and records the assignment in a successful SyncGroup response.
    pub(super) fn on_synced(
        &mut self,
        mark: Mark,
        generation: i32,
        member: Identity<'_>,
        topic_partitions: &BTreeSet<TopicPartition>,
        assigner: Assigner,
        time: u64,
    ) {
        let name = member.name();
        self.log(format_args!(
            "{name} has {topic_partitions:?} in generation {generation}, {assigner:?}"
        ));
        // The group's epochs have restarted since the request, so generations are not comparable.
        if mark.era != self.era {
            self.forget_last_owners(topic_partitions.iter());
            return;
        }

        self.check_one_owner(generation, member, topic_partitions, time);
        self.reported = self.reported.max(generation);
        match assigner {
            Assigner::Member => {
                self.leader_generation = self.leader_generation.max(generation);
                self.end_ownerships_below(generation);
                self.check_leader_assignment(generation, name, topic_partitions);
            }
            Assigner::Broker => {
                self.record_assignment(member.id, generation, topic_partitions, mark, time);
            }
        }
        self.on_classic_view(member, generation, topic_partitions, mark);
    }

    /// Checks that all assignments of a generation come from one request of its leader. A group that
    /// was converted to the classic protocol keeps its assignments without such a request.
    fn check_leader_assignment(
        &mut self,
        generation: i32,
        name: &str,
        topic_partitions: &BTreeSet<TopicPartition>,
    ) {
        let none = BTreeSet::new();
        let proposals = self.proposals.entry(generation).or_default();
        if proposals.is_empty() && self.spec.is_mixed {
            return;
        }

        // Each proposal is one request of a leader. It is refuted once a member gets something
        // else. A proposal may list a static member under any of its member ids.
        let refuted = self.refuted.entry(generation).or_default();
        let aliases = self.aliases.get(name);
        let differs = |assignments: &Assignments| {
            let is_alias = |id: &String| {
                aliases.is_some_and(|aliases| aliases.contains(id)) || is_generated_for(id, name)
            };
            let named = assignments
                .iter()
                .find(|(id, _)| is_alias(id))
                .map(|(_, topic_partitions)| topic_partitions);
            assignments.get(name).or(named).unwrap_or(&none) != topic_partitions
        };

        let contradicted =
            proposals.iter().enumerate().filter(|(_, assignments)| differs(assignments));
        refuted.extend(contradicted.map(|(index, _)| index));
        if refuted.len() == proposals.len() {
            self.fail(&format!(
                "{name} gets {topic_partitions:?} in generation {generation}, which no leader gave together \
                 with what others got"
            ));
        }
    }
}

/// Whether the broker generated a member id for this instance id, by appending a UUID. If the
/// JoinGroup response was lost, only a leader with an old version has seen that id.
fn is_generated_for(id: &str, instance: &str) -> bool {
    let random = id.strip_prefix(instance).and_then(|rest| rest.strip_prefix('-'));
    random.is_some_and(|random| random.len() == UUID_LENGTH)
}

/// The generation or epoch in which a member got a partition, by the protocol it speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Epoch {
    /// A generation.
    Classic(i32),
    /// A member epoch.
    Modern(i32),
}

/// Who assigns to the members of a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Assigner {
    /// The group's leader assigns.
    Member,
    /// The broker assigns, because other members use the consumer protocol.
    Broker,
}

/// A successful ConsumerGroupHeartbeat response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Heartbeat<'a> {
    pub(super) member: Identity<'a>,
    pub(super) epoch: i32,
    /// Whether the request had epoch 0.
    pub(super) is_join: bool,
    /// The assignment, if the response has one.
    pub(super) assigned: Option<&'a BTreeSet<TopicPartition>>,
    /// The partitions that the member owns when the response arrives.
    pub(super) owned: &'a BTreeSet<TopicPartition>,
}

/// Whether the error proves that a commit was not applied, which a storage error does not.
fn is_final(error: ErrorCode) -> bool {
    matches!(
        error,
        ErrorCode::IllegalGeneration
            | ErrorCode::UnknownMemberId
            | ErrorCode::FencedInstanceId
            | ErrorCode::FencedMemberEpoch
            | ErrorCode::StaleMemberEpoch
            | ErrorCode::RebalanceInProgress
            | ErrorCode::CoordinatorLoadInProgress
            | ErrorCode::GroupIdNotFound
            | ErrorCode::UnknownTopicOrPartition
            | ErrorCode::UnknownTopicId
            | ErrorCode::NonEmptyGroup
            | ErrorCode::GroupSubscribedToTopic
    )
}

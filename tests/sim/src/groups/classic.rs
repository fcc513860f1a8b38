//! A model member with the classic protocol. It joins, assigns partitions if it is the leader,
//! syncs and heartbeats.

use std::collections::{BTreeMap, BTreeSet};

use millrace_net::ErrorCode;
use millrace_net::messages::heartbeat::HeartbeatRequest;
use millrace_net::messages::join_group::{
    JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse,
};
use millrace_net::messages::leave_group::{LeaveGroupRequest, MemberIdentity};
use millrace_net::messages::sync_group::{
    SyncGroupRequest, SyncGroupRequestAssignment, SyncGroupResponse,
};
use millrace_world::{Rng, World};

use super::ledger::{Assigner, Assignments, Identity, Mark, TopicPartition};
use super::member::{Call, Cursor, Member, Protocol, Subscription};
use super::wire::{self, PartitionsByName};
use super::writer::is_transient;
use super::{SharedState, Topic};
use crate::link::error_of;
use crate::plan::{MS, Plant};

/// The protocol type of consumers.
const PROTOCOL_TYPE: &str = "consumer";
/// The only assignment protocol that members offer. Despite its name, leaders assign at random.
const PROTOCOL: &str = "range";

/// Versions of the requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct Versions {
    /// JoinGroup.
    pub(super) join: i16,
    /// SyncGroup.
    pub(super) sync: i16,
    /// Heartbeat.
    pub(super) heartbeat: i16,
    /// LeaveGroup.
    pub(super) leave: i16,
}

impl Versions {
    /// Draws the versions. A static member gets versions that have instance ids.
    pub(super) fn random(rng: &mut Rng, is_static: bool) -> Self {
        let mut pick = |low: u64, static_low: u64, high: u64| {
            let low = if is_static { static_low } else { low };
            i16::try_from(rng.between(low, high)).expect("small")
        };
        Self {
            join: pick(1, 5, 9),
            sync: pick(0, 3, 5),
            heartbeat: pick(0, 3, 4),
            leave: pick(0, 3, 5),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The member must join.
    Out,
    /// A JoinGroup or SyncGroup request is in flight.
    Waiting,
    /// The member has its assignment.
    In,
}

/// The state of a member with the classic protocol.
#[derive(Debug)]
pub(super) struct Classic {
    versions: Versions,
    phase: Phase,
    /// The member id, which is empty until the coordinator assigns one.
    id: String,
    generation: i32,
    /// The generation of the member's assignment, which its commits carry.
    assigned_generation: i32,
    /// Who assigns in its generation.
    assigner: Assigner,
    /// The partition count of each topic when this member last assigned them as the leader.
    assigned_partition_counts: Option<Vec<usize>>,
    /// The earliest time of the next JoinGroup request.
    joins_from: u64,
    /// Whether this process has yet to join as a possible leader.
    is_returning: bool,
    /// Whether this static member has returned into an existing generation. Until the next one, it
    /// has its predecessor's assignment, whatever that process subscribed to (KIP-345).
    has_inherited_assignment: bool,
    /// The subscription in the latest JoinGroup request.
    joined_subscription: Option<Subscription>,
    /// The topics that this request listed.
    sent_topics: BTreeSet<usize>,
}

impl Classic {
    /// Creates a member that has not joined.
    pub(super) const fn new(versions: Versions) -> Self {
        Self {
            versions,
            phase: Phase::Out,
            id: String::new(),
            generation: -1,
            assigned_generation: -1,
            assigner: Assigner::Member,
            assigned_partition_counts: None,
            joins_from: 0,
            is_returning: true,
            has_inherited_assignment: false,
            joined_subscription: None,
            sent_topics: BTreeSet::new(),
        }
    }

    pub(super) fn id(&self) -> &str {
        &self.id
    }

    /// Returns the generation of the member's assignment.
    pub(super) const fn assigned_generation(&self) -> i32 {
        self.assigned_generation
    }

    /// Whether the member has its assignment.
    pub(super) fn is_stable(&self) -> bool {
        self.phase == Phase::In
    }

    /// Whether the assignment was made for a predecessor, whose subscription may differ.
    pub(super) const fn has_inherited_assignment(&self) -> bool {
        self.has_inherited_assignment
    }

    /// Whether the member has had an assignment under its current id.
    pub(super) const fn has_generation(&self) -> bool {
        self.assigned_generation >= 0
    }

    /// Describes the state, for diagnostics.
    pub(super) fn describe(&self) -> String {
        format!("{:?} {} in generation {}", self.phase, self.id, self.generation)
    }

    pub(super) fn start_process(&mut self) {
        self.forget_id();
        self.phase = Phase::Out;
        self.assigned_partition_counts = None;
        self.is_returning = true;
    }

    /// Makes the member join again with its current id.
    pub(super) fn rejoin(&mut self) {
        if self.phase == Phase::In {
            self.phase = Phase::Out;
        }
    }

    pub(super) fn on_disconnected(&mut self) {
        if self.phase == Phase::Waiting {
            self.phase = Phase::Out;
        }
    }

    fn forget_id(&mut self) {
        self.id.clear();
        self.generation = -1;
        self.assigned_generation = -1;
    }
}

impl Member {
    fn classic(&mut self) -> &mut Classic {
        match &mut self.protocol {
            Protocol::Classic(classic) => classic,
            Protocol::Modern(_) => unreachable!("asked of classic members alone"),
        }
    }

    /// Joins the group, rejoins if the assignment is outdated, or sends a heartbeat that is due.
    pub(super) fn step_classic<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
    ) -> Result<(), String> {
        let time = world.time();
        let phase = self.classic().phase;
        let joins_from = self.classic().joins_from;
        match phase {
            Phase::Out if time >= joins_from => self.send_join(world, shared),
            Phase::Out | Phase::Waiting => {}
            Phase::In => {
                let counts: Vec<usize> = shared.topics.iter().map(Topic::partitions).collect();
                let subscription = Some(self.subscription.clone());
                let classic = self.classic();
                let is_outdated = classic
                    .assigned_partition_counts
                    .as_ref()
                    .is_some_and(|assigned| *assigned != counts);
                if is_outdated || classic.joined_subscription != subscription {
                    // The leader sees new partitions, or the subscription has changed.
                    classic.rejoin();
                    return Ok(());
                }

                let is_heartbeat_in_flight = self.waits_for(|call| matches!(call, Call::Beat));
                if time >= self.next_heartbeat && !is_heartbeat_in_flight {
                    self.send_classic_heartbeat(world, shared);
                }
            }
        }
        Ok(())
    }

    fn send_classic_heartbeat<M>(&mut self, world: &mut World<M>, shared: &mut SharedState) {
        let time = world.time();
        self.next_heartbeat = time + self.profile.heartbeat_ms * MS;

        let version = self.classic().versions.heartbeat;
        let request = HeartbeatRequest {
            group_id: self.profile.group_id.clone(),
            generation_id: self.classic().generation,
            member_id: self.classic().id.clone(),
            group_instance_id: if version >= 3 { self.profile.instance.clone() } else { None },
        };

        shared.ledgers[self.group].on_classic_sent(&request.member_id, None, time);
        self.send(world, shared, Call::Beat, &request, version);
    }

    fn send_join<M>(&mut self, world: &mut World<M>, shared: &mut SharedState) {
        // The planted bug keeps the partitions in a mixed group, but reports none as owned.
        let keeps_all = shared.plant == Plant::StaleShare && self.other.is_some();
        if !self.profile.is_cooperative && !keeps_all {
            self.cursors.clear();
        }

        let names: Vec<String> = match &self.subscription {
            Subscription::Topics(topics) => {
                topics.iter().map(|&topic| shared.topics[topic].name.clone()).collect()
            }
            Subscription::Everything => {
                shared.topics.iter().map(|topic| topic.name.clone()).collect()
            }
        };
        let mut owned: BTreeSet<TopicPartition> =
            self.cursors.iter().map(|cursor| cursor.tp).collect();
        if keeps_all {
            owned.clear();
        }
        // The broker needs the owned partitions in a mixed group, where it may be the assigner.
        let reported = if self.other.is_some() {
            named(&shared.topics, &owned)
        } else {
            PartitionsByName::new()
        };
        let metadata = wire::subscription(&names, &reported);
        let protocol = JoinGroupRequestProtocol { name: PROTOCOL.to_owned(), metadata };

        let profile = &self.profile;
        let ms = |ms: u64| i32::try_from(ms).expect("short");
        let mut request = JoinGroupRequest {
            group_id: profile.group_id.clone(),
            session_timeout_ms: ms(profile.session_ms),
            rebalance_timeout_ms: ms(profile.rebalance_ms),
            group_instance_id: profile.instance.clone(),
            protocol_type: PROTOCOL_TYPE.to_owned(),
            protocols: vec![protocol],
            ..JoinGroupRequest::default()
        };

        let subscription = self.subscription.clone();
        let classic = self.classic();
        request.member_id.clone_from(&classic.id);
        classic.joined_subscription = Some(subscription);
        classic.phase = Phase::Waiting;
        classic.assigned_partition_counts = None;
        let version = classic.versions.join;

        let time = world.time();
        let expands_regex = true;
        let named = self.named_topics(shared, expands_regex);
        let ledger = &mut shared.ledgers[self.group];
        ledger.on_classic_sent(&request.member_id, Some(&owned), time);
        ledger.on_subscription_sent(&request.member_id, &named);
        self.classic().sent_topics = named;

        let claims_instance = request.member_id.is_empty();
        self.send(world, shared, Call::Join(claims_instance), &request, version);
    }

    /// Drops a member id that the coordinator no longer knows.
    fn forget_classic_id(&mut self, shared: &mut SharedState) {
        let id = self.classic().id.clone();
        shared.ledgers[self.group].on_gone(&id);
        self.classic().forget_id();
    }

    /// Joins again after a short random delay.
    fn join_later(&mut self, time: u64) {
        let from = time + self.rng.below(50 * MS);
        let classic = self.classic();
        classic.phase = Phase::Out;
        classic.joins_from = from;
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the codes are Kafka's, most are wrong here"
    )]
    pub(super) fn on_joined<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
        mark: Mark,
        response: &JoinGroupResponse,
    ) -> Result<(), String> {
        let time = world.time();
        let error = error_of(response.error_code)?;
        match error {
            ErrorCode::None => {}
            ErrorCode::MemberIdRequired => {
                let classic = self.classic();
                classic.id.clone_from(&response.member_id);
                classic.phase = Phase::Out;
                if response.member_id.is_empty() {
                    return Err("a member id is required, and none is given".to_owned());
                }
                return Ok(());
            }
            ErrorCode::UnknownMemberId => {
                self.cursors.clear();
                self.forget_classic_id(shared);
                self.join_later(time);
                return Ok(());
            }
            ErrorCode::FencedInstanceId => {
                self.become_fenced(shared);
                return Ok(());
            }
            error if is_transient(error) || error == ErrorCode::RebalanceInProgress => {
                self.join_later(time);
                return Ok(());
            }
            error => return Err(format!("JoinGroup: {}", error.name())),
        }

        self.enter_generation(shared, mark, response, time);
        self.send_sync(world, shared, response)
    }

    /// Takes the member id and the generation from a successful JoinGroup response.
    fn enter_generation(
        &mut self,
        shared: &mut SharedState,
        mark: Mark,
        response: &JoinGroupResponse,
        time: u64,
    ) {
        let instance = self.profile.instance.clone();
        let generation = response.generation_id;
        let id = &response.member_id;
        let assigner = if response.leader.is_empty() { Assigner::Broker } else { Assigner::Member };
        let member = Identity { id, instance: instance.as_deref() };
        shared.ledgers[self.group].on_joined(mark, generation, member, assigner, time);

        let classic = self.classic();
        // A static member that returns into an already assigned generation gets its predecessor's
        // assignment, which it keeps until the generation changes.
        if classic.id.is_empty() || assigner == Assigner::Broker {
            let is_returning = instance.is_some() && mark.was_assigned_in(generation);
            classic.has_inherited_assignment = is_returning && assigner == Assigner::Member;
        } else {
            classic.has_inherited_assignment &= classic.generation == generation;
        }
        classic.id.clone_from(id);
        classic.assigner = assigner;
        classic.generation = generation;
    }

    /// Sends the SyncGroup request that follows a JoinGroup response. A leader adds the assignments.
    fn send_sync<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
        response: &JoinGroupResponse,
    ) -> Result<(), String> {
        let version = self.classic().versions.sync;
        let mut request = SyncGroupRequest {
            group_id: self.profile.group_id.clone(),
            generation_id: response.generation_id,
            member_id: response.member_id.clone(),
            group_instance_id: if version >= 3 { self.profile.instance.clone() } else { None },
            ..SyncGroupRequest::default()
        };
        if version >= 5 {
            request.protocol_type = Some(PROTOCOL_TYPE.to_owned());
            request.protocol_name = Some(PROTOCOL.to_owned());
        }

        // A static leader that returns skips the assignment or, before version 9, does not learn that
        // it leads. It cannot know which partitions were assigned, so it joins once more.
        let is_leader = response.leader == response.member_id && !response.members.is_empty();
        let may_lead = request.group_instance_id.is_some()
            && self.classic().versions.join < 9
            && self.classic().assigner == Assigner::Member;
        let is_unsure = response.skip_assignment || !is_leader && may_lead;
        if is_leader || may_lead {
            let counts = shared.topics.iter().map(Topic::partitions).collect();
            let classic = self.classic();
            let is_returning = std::mem::take(&mut classic.is_returning);
            // An empty list differs from the real counts, which makes `step_classic` rejoin.
            classic.assigned_partition_counts =
                Some(if is_unsure && is_returning { Vec::new() } else { counts });
        }

        if is_leader && !response.skip_assignment {
            let by_id = assign(&mut self.rng, &shared.topics, response)?;
            let name_of = |id: &String| {
                let member = response.members.iter().find(|member| member.member_id == *id);
                member
                    .and_then(|member| member.group_instance_id.clone())
                    .unwrap_or_else(|| id.clone())
            };
            let by_name: Assignments = by_id
                .iter()
                .map(|(id, topic_partitions)| (name_of(id), topic_partitions.clone()))
                .collect();
            shared.ledgers[self.group].on_assignments_sent(response.generation_id, by_name);

            let assignments =
                by_id.into_iter().map(|(member_id, topic_partitions)| SyncGroupRequestAssignment {
                    member_id,
                    assignment: wire::assignment(&named(&shared.topics, &topic_partitions)),
                });
            request.assignments = assignments.collect();
        }

        self.send(world, shared, Call::Sync, &request, version);
        Ok(())
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the codes are Kafka's, most are wrong here"
    )]
    pub(super) fn on_synced<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
        mark: Mark,
        response: &SyncGroupResponse,
    ) -> Result<(), String> {
        let time = world.time();
        match error_of(response.error_code)? {
            ErrorCode::None => {}
            ErrorCode::UnknownMemberId => {
                self.cursors.clear();
                self.forget_classic_id(shared);
                self.join_later(time);
                return Ok(());
            }
            ErrorCode::FencedInstanceId => {
                self.become_fenced(shared);
                return Ok(());
            }
            error
                if is_transient(error)
                    || matches!(
                        error,
                        ErrorCode::RebalanceInProgress | ErrorCode::IllegalGeneration
                    ) =>
            {
                self.join_later(time);
                return Ok(());
            }
            error => return Err(format!("SyncGroup: {}", error.name())),
        }

        let named = wire::assigned(&response.assignment)
            .map_err(|error| format!("an assignment: {error}"))?;
        let mut topic_partitions = topic_partitions(&shared.topics, &named)?;
        // The planted bug keeps the previous partitions in addition to the assigned ones.
        if shared.plant == Plant::StaleShare && self.classic().assigner == Assigner::Broker {
            topic_partitions.extend(self.cursors.iter().map(|cursor| cursor.tp));
        }

        let id = self.classic().id.clone();
        let classic = self.classic();
        classic.assigned_generation = classic.generation;
        classic.phase = Phase::In;
        let generation = classic.generation;
        let assigner = classic.assigner;
        let sent_topics = classic.sent_topics.clone();

        let member = Identity { id: &id, instance: self.profile.instance.as_deref() };
        let ledger = &mut shared.ledgers[self.group];
        ledger.on_synced(mark, generation, member, &topic_partitions, assigner, time);
        if self.profile.instance.is_none() {
            // The group keeps the old subscription of a returning static member until others join.
            ledger.on_subscribed(mark, &id, &sent_topics, time);
        }

        self.renewed_at = mark.time;
        self.next_heartbeat = time + self.profile.heartbeat_ms * MS;
        self.cursors = topic_partitions.into_iter().map(Cursor::new).collect();
        Ok(())
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the codes are Kafka's, most are wrong here"
    )]
    pub(super) fn on_heartbeat<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
        mark: Mark,
        error: ErrorCode,
    ) -> Result<(), String> {
        let id = self.classic().id.clone();
        if matches!(error, ErrorCode::None | ErrorCode::RebalanceInProgress) {
            shared.ledgers[self.group].on_classic_heartbeat(mark, &id, error);
        }

        match error {
            ErrorCode::None => self.renewed_at = mark.time,
            ErrorCode::RebalanceInProgress => {
                // The member usually commits its positions before it rejoins.
                if self.rng.chance_per_mille(700) {
                    let topic_partitions: Vec<TopicPartition> =
                        self.cursors.iter().map(|cursor| cursor.tp).collect();
                    self.commit_for(world, shared, &topic_partitions);
                }
                self.classic().rejoin();
            }
            ErrorCode::IllegalGeneration => {
                self.maybe_commit_lost_partitions(world, shared);
                self.cursors.clear();
                self.classic().rejoin();
            }
            ErrorCode::UnknownMemberId => {
                self.maybe_commit_lost_partitions(world, shared);
                self.cursors.clear();
                // A member that is rejoining gets the same error from its JoinGroup request.
                if self.classic().phase == Phase::In {
                    self.forget_classic_id(shared);
                }
                self.classic().rejoin();
            }
            ErrorCode::FencedInstanceId => self.become_fenced(shared),
            error if is_transient(error) => {}
            error => return Err(format!("Heartbeat: {}", error.name())),
        }
        Ok(())
    }

    /// Sometimes commits the partitions that the member has just lost.
    pub(super) fn maybe_commit_lost_partitions<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
    ) {
        if self.rng.chance_per_mille(300) {
            self.commit_all(world, shared);
        }
    }

    pub(super) fn leave_classic<M>(&mut self, world: &mut World<M>, shared: &mut SharedState) {
        let instance = self.profile.instance.clone();
        let group_id = self.profile.group_id.clone();
        let classic = self.classic();
        // Like a real consumer, a static member sends no LeaveGroup request.
        if classic.id.is_empty() || instance.is_some() {
            return;
        }

        let version = classic.versions.leave;
        let member_id = classic.id.clone();
        let member = MemberIdentity { member_id: member_id.clone(), ..MemberIdentity::default() };
        let request = if version < 3 {
            LeaveGroupRequest { group_id, member_id, members: Vec::new() }
        } else {
            LeaveGroupRequest { group_id, member_id: String::new(), members: vec![member] }
        };
        self.send(world, shared, Call::Leave, &request, version);
    }
}

/// Assigns each partition to a random subscriber of its topic. Returns the partitions by member id.
fn assign(
    rng: &mut Rng,
    topics: &[Topic],
    response: &JoinGroupResponse,
) -> Result<BTreeMap<String, BTreeSet<TopicPartition>>, String> {
    let mut subscribers: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut assignments: BTreeMap<String, BTreeSet<TopicPartition>> = BTreeMap::new();
    for member in &response.members {
        let names = wire::subscribed(&member.metadata)
            .map_err(|error| format!("metadata of {}: {error}", member.member_id))?;
        for name in names {
            subscribers.entry(name).or_default().push(member.member_id.clone());
        }
        assignments.insert(member.member_id.clone(), BTreeSet::new());
    }

    for (index, topic) in topics.iter().enumerate() {
        let Some(candidates) = subscribers.get(&topic.name) else { continue };
        for partition in 0..topic.partitions() {
            let owner = &candidates[rng.index(candidates.len())];
            if let Some(assignment) = assignments.get_mut(owner) {
                assignment.insert(TopicPartition { topic: index, partition });
            }
        }
    }
    Ok(assignments)
}

fn named(topics: &[Topic], topic_partitions: &BTreeSet<TopicPartition>) -> PartitionsByName {
    let mut named = PartitionsByName::new();
    for tp in topic_partitions {
        let index = i32::try_from(tp.partition).expect("few partitions");
        named.entry(topics[tp.topic].name.clone()).or_default().insert(index);
    }
    named
}

fn topic_partitions(
    topics: &[Topic],
    named: &PartitionsByName,
) -> Result<BTreeSet<TopicPartition>, String> {
    let mut topic_partitions = BTreeSet::new();
    for (name, partitions) in named {
        let topic = topics.iter().position(|topic| topic.name == *name);
        let topic = topic.ok_or_else(|| format!("an assignment of {name}"))?;
        for &partition in partitions {
            let partition = usize::try_from(partition).map_err(|error| error.to_string())?;
            topic_partitions.insert(TopicPartition { topic, partition });
        }
    }
    Ok(topic_partitions)
}

//! StreamsGroupHeartbeat: joins a member to a streams group, keeps it alive and moves it to its
//! target assignment.
//!
//! 1. The member is created or updated, and the first member's topology is stored.
//! 2. A change of a member, of the topics or of the assignor's settings raises the group epoch.
//! 3. A new target assignment is computed if one is due.
//! 4. The member takes one step towards its target.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_io::Now;
use millrace_io::ticket::Ticket;
use millrace_net::messages::streams_group_heartbeat::{
    Status, StreamsGroupHeartbeatRequest as Request, StreamsGroupHeartbeatResponse as Response,
};

use super::assignor::{self, Candidate};
use super::tasks::{self, ByRole, Tasks};
use super::topology::Layout;
use super::{
    Current, Member, Metadata, Progress, Record, StreamsGroup, StreamsStatus, TYPE, Target,
    Topology, Volatile, VolatileChange, timers,
};
use crate::config::StreamsSettings;
use crate::consumer::{EPOCH_AWAY, EPOCH_LEFT};
use crate::context::Context;
use crate::membership::{
    InstanceOwner, MemberTimer, Refusal, check_epoch, check_instance, check_room, invalid,
    unknown_member,
};
use crate::queue::{FollowUp, Outcome};
use crate::records::streams_group_member_metadata_value::{Endpoint, KeyValue};
use crate::records::streams_group_metadata_value::LastAssignmentConfig;
use crate::stored::with_group_id;
use crate::{GroupResponse, Requester};

/// The first version whose clients know [`StreamsStatus::MissingClientTags`].
const MISSING_TAGS_FROM: i16 = 1;

impl StreamsGroup {
    /// Plans the records, timers and response for a heartbeat. Epoch 0 joins, and a negative one
    /// leaves.
    pub(super) fn heartbeat(
        &self,
        cx: &Context,
        ticket: Ticket,
        request: &Request,
        requester: &Requester,
    ) -> Result<Outcome, Refusal> {
        let stored = &self.stored;
        let sent_epoch = request.member_epoch;
        let stored_id = self.stored_id(request)?;
        if sent_epoch < 0 {
            return Ok(self.leave(ticket, request, stored_id, cx.now));
        }
        check_room(TYPE, &stored.members, &stored_id, cx.config.streams.size_max)?;

        let mut before = stored.currents.get(&stored_id).cloned().unwrap_or_default();
        let owned = owned(request);
        let is_lost_response = sent_epoch == before.previous_member_epoch && {
            let assigned = before.assigned();
            owned.as_ref().is_some_and(|owned| owned.keys().all(|task| assigned.contains_key(task)))
        };
        check_epoch(TYPE, sent_epoch, before.member_epoch, is_lost_response)?;
        // A returning static member restarts at epoch 0 and keeps its tasks.
        if before.member_epoch == EPOCH_AWAY {
            before = before.stopped(0);
        }

        let offered = request.topology.clone().map(Topology::of);
        let topology = self.topology(offered.as_ref())?;
        let layout = match &self.volatile.layout {
            Some(layout) if layout.image_offset == cx.image.offset() => Arc::clone(layout),
            _ => Arc::new(Layout::of(topology, &cx.image)?),
        };
        check_tasks(&layout, owned.as_ref(), &before)?;

        let progress = self.progress.get(&stored_id).cloned().unwrap_or_default();
        let mut plan = Plan {
            cx,
            group: self,
            request,
            topology,
            layout: &layout,
            settings: cx.config.streams_settings(&cx.image, &request.group_id),
            id: Arc::from(request.member_id.as_str()),
            member: updated(stored.members.get(&stored_id), request, requester),
            stored_id,
            progress: Progress {
                offsets: request.task_offsets.clone().unwrap_or(progress.offsets),
                end_offsets: request.task_end_offsets.clone().unwrap_or(progress.end_offsets),
            },
            volatile: Volatile { layout: Some(Arc::clone(&layout)), ..self.volatile.clone() },
            records: Vec::new(),
            delay: None,
        };

        let is_member_changed = plan.store_member();
        let epoch = plan.group_epoch(is_member_changed);
        let current = plan.reconcile(epoch, &before, owned.as_ref());
        let response = plan.response(&before, &current, owned.as_ref(), requester.version);

        let Plan { id, member, settings, volatile, progress, records, .. } = plan;
        let mut timers = timers(&id, &member, Some(&current), settings.timing.session_timeout_ms);
        if current != before {
            // Each revocation gets the whole rebalance timeout.
            timers.insert(0, MemberTimer::Rebalance.cancel(&id));
        }

        let change = VolatileChange { volatile, progress: Some((id, progress)) };
        let response = GroupResponse::StreamsHeartbeat(Box::new(response), layout.missing.clone());
        Ok(Outcome {
            records: with_group_id(&request.group_id, records),
            timers,
            follow_up: Some(FollowUp::Streams(Box::new(change))),
            ..Outcome::reply(ticket, response)
        })
    }

    /// Returns the id under which the sender is stored, which differs from its own id if it
    /// replaces a static member.
    fn stored_id(&self, request: &Request) -> Result<Arc<str>, Refusal> {
        let id = request.member_id.as_str();
        let joins = request.member_epoch == 0;
        let sender = self.stored.members.get_key_value(id);

        if let Some(instance) = &request.instance_id {
            // The sender is tried first, which usually avoids scanning all members.
            let mut members = sender.into_iter().chain(&self.stored.members);
            let owner = members.find(|(_, member)| member.instance_id == request.instance_id);
            let owner = owner.map(|(id, _)| {
                let epoch = self.stored.currents.get(id).map(|current| current.member_epoch);
                InstanceOwner { id, is_replaceable: sender.is_none() && epoch == Some(EPOCH_AWAY) }
            });
            let replaces_owner = check_instance(id, instance, joins, owner)?;
            if replaces_owner && let Some(owner) = owner {
                return Ok(Arc::from(owner.id));
            }
        }

        if joins || sender.is_some() {
            Ok(Arc::from(id))
        } else {
            Err(unknown_member(id, &request.group_id))
        }
    }

    /// Returns the group's topology, given the one that a joining member offers.
    fn topology<'a>(&'a self, offered: Option<&'a Topology>) -> Result<&'a Topology, Refusal> {
        // A member with an older topology may join, and its response reports that it is stale.
        if let (Some(stored), Some(offered)) = (&self.stored.topics, offered)
            && offered.epoch >= stored.epoch
            && (offered.epoch, offered.by_id()) != (stored.epoch, stored.by_id())
        {
            return Err(invalid("Topology updates are not supported yet."));
        }

        self.stored.topics.as_ref().or(offered).ok_or_else(|| invalid("The group has no topology."))
    }

    /// Plans a leave. A static member that leaves temporarily keeps its membership and its tasks.
    fn leave(&self, ticket: Ticket, request: &Request, id: Arc<str>, now: Now) -> Outcome {
        let is_final = request.member_epoch == EPOCH_LEFT;
        let mut volatile =
            if is_final { self.volatile_without(&id) } else { self.volatile.clone() };
        // A shutdown request matters only if other members remain to receive it.
        if request.shutdown_application && self.stored.members.len() > 1 {
            volatile.shutdown_by.get_or_insert_with(|| Arc::clone(&id));
        }

        let records = if is_final {
            self.removal(&id, now)
        } else {
            let away = self.stored.currents.get(&id).map(|current| current.stopped(EPOCH_AWAY));
            vec![Record::Current(Arc::clone(&id), away)]
        };

        let response = Response {
            member_id: request.member_id.clone(),
            member_epoch: request.member_epoch,
            ..Default::default()
        };
        Outcome {
            records: with_group_id(&request.group_id, records),
            timers: vec![MemberTimer::Rebalance.cancel(&id)],
            follow_up: Some(FollowUp::Streams(Box::new(VolatileChange {
                volatile,
                progress: None,
            }))),
            ..Outcome::reply(
                ticket,
                GroupResponse::StreamsHeartbeat(Box::new(response), Vec::new()),
            )
        }
    }

    /// Returns the volatile state as it is after a member has been removed.
    pub(super) fn volatile_without(&self, id: &str) -> Volatile {
        let mut volatile = self.volatile.clone();
        if self.stored.members.get(id).is_some_and(|member| member.user_endpoint.is_some()) {
            volatile.endpoint_epoch = volatile.endpoint_epoch.wrapping_add(1);
        }
        if self.stored.members.len() <= 1 {
            volatile.shutdown_by = None;
        }
        volatile
    }

    /// Returns the records of the assignment that the initial delay has held back.
    pub(super) fn delayed_assignment(&self, cx: &Context, name: &str) -> Vec<Record> {
        let stored = &self.stored;
        let (Some(topology), Some(layout)) = (&stored.topics, &self.volatile.layout) else {
            return Vec::new();
        };
        // A heartbeat may already have computed the assignment or started another delay.
        if stored.epoch() <= stored.target_epoch()
            || self.volatile.delayed_until > Some(cx.now.mono)
        {
            return Vec::new();
        }

        let settings = cx.config.streams_settings(&cx.image, name);
        let members = stored.members.iter().map(|(id, member)| self.assignee(id, member));
        let targets = assign(members, topology, layout, &settings);
        stored.assignment_records(&targets, stored.epoch(), cx.now.wall.0)
    }

    fn assignee<'a>(&'a self, id: &'a Arc<str>, member: &'a Member) -> Assignee<'a> {
        Assignee {
            id,
            member,
            target: self.stored.targets.get(id),
            progress: self.progress.get(id),
        }
    }
}

/// The change that a valid heartbeat makes, while it is being planned.
struct Plan<'a> {
    cx: &'a Context,
    group: &'a StreamsGroup,
    request: &'a Request,
    topology: &'a Topology,
    layout: &'a Layout,
    settings: StreamsSettings,
    id: Arc<str>,
    /// The id in the group's records. It differs from `id` if a static member is being replaced.
    stored_id: Arc<str>,
    member: Member,
    progress: Progress,
    volatile: Volatile,
    records: Vec<Record>,
    /// What holds back the next assignment, if anything does.
    delay: Option<&'static str>,
}

impl Plan<'_> {
    /// Stores the member, and returns whether its change requires a new assignment.
    fn store_member(&mut self) -> bool {
        let stored = &self.group.stored;
        let new = &self.member;
        let is_replacing = self.id != self.stored_id;

        if is_replacing {
            self.records = Record::member_tombstones(&self.stored_id);
        }
        if stored.members.get(&self.id) != Some(new) {
            self.records.push(Record::Member(Arc::clone(&self.id), Some(new.clone())));
        }
        if is_replacing {
            let target = stored.targets.get(&self.stored_id).cloned().unwrap_or_default();
            self.records.push(Record::Target(Arc::clone(&self.id), Some(target)));
        }

        match stored.members.get(&self.stored_id) {
            // A static member restarts without a rebalance, unless an input of the assignor
            // changed.
            Some(old) if new.instance_id.is_some() => {
                (old.topology_epoch, &old.rack_id, &old.process_id, &old.client_tags)
                    != (new.topology_epoch, &new.rack_id, &new.process_id, &new.client_tags)
            }
            old => old != Some(new),
        }
    }

    /// Stores a new group's topology, and returns the group epoch. The epoch is raised if the
    /// member, the topics or the assignor's settings have changed.
    fn group_epoch(&mut self, is_member_changed: bool) -> i32 {
        let stored = &self.group.stored;
        let settings = &self.settings;
        if stored.topics.is_none() {
            self.records.push(Record::Topics(Some(self.topology.clone())));
        }

        let configs = [
            ("num.standby.replicas", settings.standby_replicas.to_string()),
            ("rack.aware.assignment.tags", settings.rack_aware_tags.join(",")),
        ];
        let configs = configs.into_iter().filter(|(_, value)| !value.is_empty());
        let configs =
            configs.map(|(key, value)| LastAssignmentConfig { key: key.to_owned(), value });

        let metadata = Metadata {
            metadata_hash: self.layout.hash,
            validated_topology_epoch: if self.layout.problem.is_none() {
                self.topology.epoch
            } else {
                -1
            },
            last_assignment_configs: Some(configs.collect()),
            ..stored.metadata.clone().unwrap_or_default()
        };

        if !is_member_changed && stored.metadata.as_ref() == Some(&metadata) {
            return stored.epoch();
        }
        self.records
            .push(Record::Metadata(Some(Metadata { epoch: stored.next_epoch(), ..metadata })));
        stored.next_epoch()
    }

    /// Computes the target assignment for `epoch` if it is due.
    fn new_targets(&mut self, epoch: i32) -> Option<BTreeMap<Arc<str>, Target>> {
        let group = self.group;
        let now = self.cx.now;
        let stored = &group.stored;
        let delay_ms = self.settings.initial_rebalance_delay_ms;

        // The first member starts the initial delay, unless one is running. `None` sorts first.
        if stored.members.is_empty() && self.volatile.delayed_until <= Some(now.mono) {
            self.volatile.delayed_until =
                if delay_ms > 0 { Some(now.mono.plus_ms(delay_ms)) } else { None };
        }

        if epoch <= stored.target_epoch() {
            return None;
        } else if self.volatile.delayed_until > Some(now.mono) {
            self.delay = Some("initial rebalance delay");
            return None;
        } else if !stored.may_assign(&self.settings.timing, now) {
            self.delay = Some("assignment interval");
            return None;
        }

        let sender = group.assignee(&self.stored_id, &self.member);
        let sender = Assignee { id: &self.id, progress: Some(&self.progress), ..sender };
        let others = stored.others(&self.stored_id).map(|(id, member)| group.assignee(id, member));
        let targets = assign(others.chain([sender]), self.topology, self.layout, &self.settings);
        self.records.extend(stored.assignment_records(&targets, epoch, now.wall.0));
        Some(targets)
    }

    /// Moves the member one step towards its target, and returns its new current assignment.
    fn reconcile(&mut self, epoch: i32, before: &Current, owned: Option<&Tasks<'_>>) -> Current {
        let stored = &self.group.stored;
        let targets = self.new_targets(epoch);
        let (target_epoch, target) = match &targets {
            Some(targets) => (epoch, targets.get(&self.id)),
            None => (stored.target_epoch(), stored.targets.get(&self.stored_id)),
        };

        let other_holders = |task| {
            let holders =
                self.group.holders.of(task).iter().filter(|(id, _)| *id != self.stored_id);
            holders.filter_map(|(id, role)| {
                let is_same_process = stored.members.get(id)?.process_id == self.member.process_id;
                Some((*role, is_same_process))
            })
        };
        let current = before.step(target_epoch, target, owned, other_holders);

        if stored.currents.get(&self.id) != Some(&current) {
            self.records.push(Record::Current(Arc::clone(&self.id), Some(current.clone())));
        }
        current
    }

    /// Builds the response. It also records a shutdown request and updates the endpoint epoch.
    fn response(
        &mut self,
        before: &Current,
        current: &Current,
        owned: Option<&Tasks<'_>>,
        version: i16,
    ) -> Response {
        let request = self.request;
        if request.shutdown_application {
            self.volatile.shutdown_by.get_or_insert_with(|| Arc::clone(&self.id));
        }

        let mut response = Response {
            member_id: request.member_id.clone(),
            member_epoch: current.member_epoch,
            heartbeat_interval_ms: self.settings.timing.heartbeat_interval_ms,
            task_offset_interval_ms: self.settings.task_offset_interval_ms,
            acceptable_recovery_lag: self.settings.acceptable_recovery_lag,
            status: Some(self.statuses(version)),
            ..Default::default()
        };

        let assigned = current.assigned();
        let differs = |tasks: &Tasks<'_>| !tasks.keys().eq(assigned.keys());
        let is_changed = differs(&before.assigned());
        // A member that reports other tasks than it was assigned may have missed a response.
        if request.member_epoch == 0 || is_changed || owned.is_some_and(differs) {
            let lists = tasks::write(&assigned);
            response.active_tasks = Some(lists.active);
            response.standby_tasks = Some(lists.standby);
            response.warmup_tasks = Some(lists.warmup);
        }

        self.add_endpoints(&mut response, current, is_changed);
        response
    }

    /// Updates the epoch of the mapping from endpoints to partitions, and adds the mapping to the
    /// response unless the member has it already.
    fn add_endpoints(&mut self, response: &mut Response, current: &Current, tasks_changed: bool) {
        let group = self.group;
        let endpoint = self.member.user_endpoint.as_ref();
        let old = group
            .stored
            .members
            .get(&self.stored_id)
            .and_then(|member| member.user_endpoint.as_ref());
        let mapping_changed = endpoint != old || (tasks_changed && endpoint.is_some());
        // A new group, which has no metadata yet, stays at the initial epoch.
        if mapping_changed && group.stored.metadata.is_some() {
            self.volatile.endpoint_epoch = self.volatile.endpoint_epoch.wrapping_add(1);
        }
        response.endpoint_information_epoch = self.volatile.endpoint_epoch;

        let is_outdated = self.request.endpoint_information_epoch != self.volatile.endpoint_epoch;
        // An epoch from another coordinator may be equal by chance.
        if is_outdated || !group.progress.contains_key(&self.id) {
            let others = group.stored.others(&self.stored_id);
            let others =
                others.filter_map(|(id, member)| Some((member, group.stored.currents.get(id)?)));
            let members = others.chain([(&self.member, current)]);
            let endpoints = super::describe::endpoints(members, self.topology, &self.cx.image);
            if is_outdated || !endpoints.is_empty() {
                response.partitions_by_user_endpoint = Some(endpoints);
            }
        }
    }

    /// Returns the conditions to report to the member in a response of this version.
    fn statuses(&self, version: i16) -> Vec<Status> {
        let mut statuses = Vec::new();
        let mut add = |status: StreamsStatus, status_detail| {
            statuses.push(Status { status_code: status as i8, status_detail });
        };

        let member_epoch = self.member.topology_epoch;
        let group_epoch = self.topology.epoch;
        if member_epoch < group_epoch {
            let detail = format!(
                "The member's topology epoch {member_epoch} is behind the group's topology epoch \
                 {group_epoch}."
            );
            add(StreamsStatus::StaleTopology, detail);
        }
        if let Some(delay) = self.delay {
            let detail = format!("Assignment delayed due to the configured {delay}.");
            add(StreamsStatus::AssignmentDelayed, detail);
        }
        if let Some((status, detail)) = &self.layout.problem {
            add(*status, detail.clone());
        }
        if let Some(id) = &self.volatile.shutdown_by {
            let detail = format!(
                "Streams group member {id} encountered a fatal error and requested a shutdown for \
                 the entire application."
            );
            add(StreamsStatus::ShutdownApplication, detail);
        }

        let tags = self.settings.rack_aware_tags.iter().map(String::as_str);
        let missing: Vec<&str> = tags.filter(|key| tag(&self.member, key).is_none()).collect();
        if version >= MISSING_TAGS_FROM && !missing.is_empty() {
            let detail = format!(
                "Missing required client tags for rack-aware standby assignment: [{}]. Configure \
                 them via 'client.tag.<tagKey>' in your Streams config.",
                missing.join(", ")
            );
            add(StreamsStatus::MissingClientTags, detail);
        }
        statuses
    }
}

/// A member as it takes part in an assignment.
struct Assignee<'a> {
    id: &'a Arc<str>,
    member: &'a Member,
    target: Option<&'a Target>,
    progress: Option<&'a Progress>,
}

/// Runs the assignor over all tasks of the topology, and returns each member's target.
fn assign<'a>(
    members: impl Iterator<Item = Assignee<'a>>,
    topology: &'a Topology,
    layout: &Layout,
    settings: &StreamsSettings,
) -> BTreeMap<Arc<str>, Target> {
    let candidates = members.map(|assignee| {
        let offsets = assignee.progress.into_iter().flat_map(|progress| &progress.offsets);
        let candidate = Candidate {
            process: &assignee.member.process_id,
            tags: settings.rack_aware_tags.iter().map(|key| tag(assignee.member, key)).collect(),
            before: assignee.target.map_or_default(Target::tasks),
            on_disk: offsets
                .map(|task| ((&*task.subtopology_id, task.partition), task.offset))
                .collect(),
        };
        (Arc::clone(assignee.id), candidate)
    });

    // The result must not depend on which member's heartbeat causes it.
    let (ids, candidates): (Vec<_>, Vec<_>) =
        candidates.collect_tree::<BTreeMap<_, _>>().into_iter().unzip();

    let tasks = topology.by_id().into_iter().flat_map(|(id, subtopology)| {
        let count = layout.tasks.get(id).copied().unwrap_or(0);
        let is_stateful = !subtopology.state_changelog_topics.is_empty();
        (0..count).map(move |index| ((id, index), is_stateful))
    });

    let targets = assignor::assign(&candidates, &tasks.collect_tree(), settings.standby_replicas);
    ids.into_iter().zip(targets.iter().map(Target::of)).collect_tree()
}

fn tag<'a>(member: &'a Member, key: &str) -> Option<&'a str> {
    member.client_tags.iter().find(|tag| tag.key == key).map(|tag| tag.value.as_str())
}

/// Returns the tasks that a member reports, or `None` if they are unchanged.
fn owned(request: &Request) -> Option<Tasks<'_>> {
    let lists = ByRole {
        active: request.active_tasks.as_ref()?,
        standby: request.standby_tasks.as_ref()?,
        warmup: request.warmup_tasks.as_ref()?,
    };
    // A request has no assignment epochs, so each task gets 0.
    Some(tasks::read(lists, 0).collect_tree())
}

/// Rejects reported tasks that are outside the topology. A member may still hold such a task if its
/// topic was recreated with fewer partitions.
fn check_tasks(
    layout: &Layout,
    owned: Option<&Tasks<'_>>,
    current: &Current,
) -> Result<(), Refusal> {
    let Some(owned) = owned else { return Ok(()) };
    if layout.problem.is_some() {
        // The task counts are not known.
        return Ok(());
    }

    let held: BTreeSet<_> = current.held().map(|((_, task), _)| task).collect_tree();
    for (_, (id, index)) in owned.keys().filter(|(_, task)| !held.contains(task)) {
        let Some(count) = layout.tasks.get(*id) else {
            return Err(invalid(format!("Subtopology {id} does not exist in the topology.")));
        };
        if !(0..*count).contains(index) {
            return Err(invalid(format!(
                "Task {index} for subtopology {id} is invalid. Number of tasks for this \
                 subtopology: {count}"
            )));
        }
    }
    Ok(())
}

/// Applies the fields that a heartbeat sets, and leaves the others unchanged.
fn updated(old: Option<&Member>, request: &Request, requester: &Requester) -> Member {
    let old = old.cloned().unwrap_or_default();
    let endpoint = request
        .user_endpoint
        .clone()
        .map(|endpoint| Endpoint { host: endpoint.host, port: endpoint.port });
    // A joining member does not keep its old endpoint.
    let old_endpoint = if request.member_epoch == 0 { None } else { old.user_endpoint };
    let tags = request.client_tags.clone().map(|tags| {
        let sorted: BTreeMap<_, _> =
            tags.into_iter().map(|tag| (tag.key, tag.value)).collect_tree();
        sorted.into_iter().map(|(key, value)| KeyValue { key, value }).collect()
    });

    Member {
        instance_id: request.instance_id.clone().or(old.instance_id),
        rack_id: request.rack_id.clone().or(old.rack_id),
        client_id: requester.client_id.clone(),
        client_host: requester.client_host.clone(),
        rebalance_timeout_ms: match request.rebalance_timeout_ms {
            -1 => old.rebalance_timeout_ms,
            ms => ms,
        },
        topology_epoch: request
            .topology
            .as_ref()
            .map_or(old.topology_epoch, |topology| topology.epoch),
        process_id: request.process_id.clone().unwrap_or(old.process_id),
        user_endpoint: endpoint.or(old_endpoint),
        client_tags: tags.unwrap_or(old.client_tags),
    }
}

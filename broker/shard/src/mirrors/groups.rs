//! Copies the offsets of the groups that this broker coordinates, in rounds:
//!
//! 1. The controller supplies the high watermarks of the mirrored partitions.
//! 2. Each broker of the source lists its groups, and returns their offsets.
//! 3. The source returns its own high watermarks. Until the mirror has reached them, the
//!    [`OffsetGate`] holds the offsets back for a later round.
//! 4. The offsets are committed here, but never above a high watermark. After a forced promotion,
//!    a higher one would make the group skip new records.
//!
//! The coordinator stores only changes, and never replaces the commit of a client.
//!
//! A group whose coordinator moves during a round may be missing from all lists. In the round that
//! a promotion waits for, all brokers must therefore name the same coordinators before and after.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use millrace_client::error_name;
use millrace_collections::CollectTree as _;
use millrace_groups::{COPIED_EPOCH, GroupRequest, GroupResponse, Requester};
use millrace_mirror::offset_gate::{OffsetGate, Release, Snapshot, SourceEnds};
use millrace_mirror::protocol::{Ends, GroupSync};
use millrace_mirror::visibility::{self, HIDDEN_GROUPS, PROBE};
use millrace_mirror::{Filter, Mirror, Settings, literal_names};
use millrace_net::messages::list_groups::{ListGroupsRequest, ListedGroup};
use millrace_net::messages::metadata::{MetadataRequest, MetadataResponseTopic};
use millrace_net::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use millrace_net::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchResponse};
use millrace_net::{ApiKey, ErrorCode};

use crate::context::{OFFSETS_TOPIC, OwnerRequest};
use crate::coordinators::{CoordinatorsMut, coordinator_of};
use crate::mirrors::env::{Env, Pending};
use crate::mirrors::partition::Leader;
use crate::mirrors::source::{Source, metadata_request};
use crate::mirrors::source_ends::EndsQuery;
use crate::network::{InFlightRequest, SourceChannel};

/// The last version of OffsetFetch for a single group, which all supported sources have in common.
const OFFSET_FETCH_VERSION: i16 = 7;
/// The most OffsetFetch requests in flight to one broker.
const IN_FLIGHT_MAX: usize = 32;
/// The most skipped groups that are reported by name.
const SKIPPED_MAX: usize = 100;

/// The groups of one broker of the source whose offsets have not arrived yet.
#[derive(Debug, Default)]
struct Queue {
    groups: VecDeque<String>,
    /// The number of groups at the front that have been requested.
    requested: usize,
    /// The number of Metadata responses that have yet to confirm the coordinators.
    confirmations: usize,
    /// The number of unlisted groups at the back, which only show whether the source hides them.
    probes: usize,
}

/// The leader and the leader epoch of each partition of the source's offsets topic. It is empty if
/// the mirror's user may not describe that topic.
type Coordinators = BTreeMap<i32, Leader>;

fn coordinators_of(topic: Option<&MetadataResponseTopic>) -> Coordinators {
    let partitions = topic.into_iter().flat_map(|topic| &topic.partitions);
    partitions
        .map(|partition| {
            (
                partition.partition_index,
                Leader { node: partition.leader_id, epoch: partition.leader_epoch },
            )
        })
        .collect_tree()
}

type GroupOffsets = Vec<OffsetCommitRequestTopic>;

/// What the rounds of one mirror pass on to each other.
#[derive(Debug, Default)]
pub(super) struct History {
    gate: OffsetGate<GroupOffsets>,
    /// The result of the last round that did not hold back all offsets.
    last_result: GroupSync,
}

impl History {
    /// Returns the history for the mirror's next version.
    pub(super) fn carry_over(&mut self) -> Self {
        self.gate.discard_held();
        std::mem::take(self)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    ReadingOffsets,
    ReadingEnds,
    Committing,
    HeldBack,
}

#[derive(Debug)]
pub(super) struct Round {
    step: Step,
    settings: Settings,
    ends: Ends,
    coordinators: Coordinators,
    queues: BTreeMap<i32, Queue>,
    listed: BTreeSet<String>,
    offsets: BTreeMap<String, GroupOffsets>,
    query: EndsQuery,
    /// The number of commits in flight.
    commits: usize,
    result: GroupSync,
}

impl Round {
    /// Starts a round that copies the offsets of the groups that this broker coordinates, by asking
    /// every broker of the source for its groups.
    pub(super) fn begin(env: &mut Env<'_>, source: &Source, mirror: &Mirror, ends: Ends) -> Self {
        let partitions =
            env.cx.image.topic(OFFSETS_TOPIC).into_iter().flat_map(|topic| topic.partitions());
        let own = partitions
            .filter(|partition| partition.leader.0 == env.cx.setup.node_id)
            .map(|partition| partition.index);

        // The groups of a partition without a leader are missing from all lists.
        let coordinators = coordinators_of(source.topics.get(OFFSETS_TOPIC));
        let is_incomplete =
            coordinators.values().any(|leader| !source.brokers.contains_key(&leader.node));
        let result = GroupSync {
            partitions: own.collect(),
            drained_since: ends.drained_since,
            error: is_incomplete.then(|| "a group coordinator of the source is down".to_owned()),
            ..GroupSync::default()
        };

        let mut queues = BTreeMap::new();
        if !result.partitions.is_empty() {
            // The round that a promotion waits for requests metadata before and after the listing.
            let confirmations = if ends.drained_since.is_some() { 2 } else { 1 };
            for node in source.brokers.keys() {
                queues.insert(*node, Queue { confirmations, ..Queue::default() });
            }
        }

        let round = Self {
            step: Step::ReadingOffsets,
            settings: mirror.settings.clone(),
            ends,
            coordinators,
            queues,
            listed: BTreeSet::new(),
            offsets: BTreeMap::new(),
            query: EndsQuery::new(mirror.name.clone()),
            commits: 0,
            result,
        };

        for node in round.queues.keys() {
            round.list(env, *node);
        }
        round
    }

    pub(super) const fn is_done(&self) -> bool {
        matches!(self.step, Step::Committing | Step::HeldBack) && self.commits == 0
    }

    /// Returns the report of a round that is done.
    pub(super) fn finish(mut self, history: &mut History) -> GroupSync {
        if self.step == Step::HeldBack {
            self.result.copied = history.last_result.copied;
            self.result.skipped.clone_from(&history.last_result.skipped);
        } else {
            history.last_result.clone_from(&self.result);
        }

        self.result.warnings.extend(history.gate.warnings());
        self.result
    }

    /// Takes the next step if all responses of the current one have arrived.
    pub(super) fn advance(&mut self, env: &mut Env<'_>, history: &mut History, interval_ms: u64) {
        if self.step == Step::ReadingOffsets && self.queues.is_empty() {
            self.step = Step::ReadingEnds;
            if !self.offsets.is_empty() {
                self.query.begin(env);
            }
        }
        if self.step != Step::ReadingEnds || !self.query.is_done() {
            return;
        }

        let groups = std::mem::take(&mut self.offsets);
        let has_no_groups = groups.is_empty() && self.result.error.is_none();
        let mut source_ends = self.query.take_ends();
        if source_ends.is_none() && has_no_groups {
            source_ends = Some(SourceEnds::new());
        }

        let release = if let Some(source_ends) = source_ends {
            history.gate.advance(Snapshot { groups, source_ends }, &self.ends, interval_ms)
        } else {
            self.result.error.get_or_insert_with(|| "the source does not list its topics".into());
            Release::Nothing
        };

        // A round counts towards a promotion only if it commits the offsets that it has just read.
        if !matches!(release, Release::Latest(_)) {
            self.result.drained_since = None;
        }
        match release {
            Release::Latest(groups) | Release::Earlier(groups) => {
                self.step = Step::Committing;
                for (group, topics) in groups {
                    self.commit(env, group, topics);
                }
            }
            Release::Nothing => self.step = Step::HeldBack,
        }
    }

    /// Requests a broker's groups and its view of the coordinators, if its connection is ready.
    pub(super) fn list(&self, env: &mut Env<'_>, node: i32) {
        if self.queues.contains_key(&node) && env.is_free(SourceChannel::Groups(node)) {
            let metadata = metadata_request(Some([OFFSETS_TOPIC, PROBE]));
            if self.ends.drained_since.is_some() {
                env.call(SourceChannel::Groups(node), &metadata, i16::MAX);
            }
            env.call(SourceChannel::Groups(node), &ListGroupsRequest::default(), i16::MAX);
            env.call(SourceChannel::Groups(node), &metadata, i16::MAX);
        }
    }

    fn warn(&mut self, warning: &str) {
        self.result.warnings.insert(warning.to_owned());
    }

    /// Warns about hidden topics. Fails the round that a promotion waits for if the source's
    /// coordinators have moved since it began.
    fn on_metadata(&mut self, topics: &[MetadataResponseTopic]) {
        for topic in topics {
            if let Some(warning) = visibility::hidden_topics(&self.settings, topic) {
                self.warn(warning);
            }
        }

        let offsets = topics.iter().find(|topic| topic.name.as_deref() == Some(OFFSETS_TOPIC));
        if self.ends.drained_since.is_some() && coordinators_of(offsets) != self.coordinators {
            self.result.error = Some("a group coordinator of the source is moving".to_owned());
        }
    }

    /// Queues the listed groups that this broker coordinates, and then those that may be hidden.
    fn on_listed(
        &mut self,
        env: &Env<'_>,
        filter: &Filter,
        groups: Vec<ListedGroup>,
        queue: &mut Queue,
    ) {
        let own_partitions = self.result.partitions.clone();
        let is_own = |name: &str| {
            coordinator_of(env.cx, name).is_some_and(|id| own_partitions.contains(&id.index))
        };

        let selected = groups
            .into_iter()
            .filter(|group| is_own(&group.group_id) && filter.has_group(&group.group_id));
        let (shares, others): (Vec<_>, Vec<_>) =
            selected.partition(|group| group.protocol_type == "share");
        for ListedGroup { group_id, .. } in shares.iter().take(SKIPPED_MAX) {
            self.warn(&format!(
                "the state of share group {group_id} is not copied; set its offsets here with \
                 `millrace group reset --share`"
            ));
        }
        let names = others.into_iter().map(|group| group.group_id);
        queue.groups.extend(names.filter(|name| self.listed.insert(name.clone())));

        let named = literal_names(&self.settings.groups);
        let mut probes: Vec<_> =
            named.filter(|name| is_own(name) && !self.listed.contains(name)).collect();
        if self.settings.has_unnamed_groups() {
            probes.push(PROBE.to_owned());
        }
        queue.probes = probes.len();
        queue.groups.extend(probes);
    }

    /// Records that the source hides an unlisted group, if OffsetFetch was denied for it. Every
    /// broker checks the permission for a group, even if it is not the coordinator.
    fn on_probed(&mut self, group: &str, code: i16) {
        if code != ErrorCode::GroupAuthorizationFailed.code() {
            return;
        }
        if group == PROBE {
            self.warn(HIDDEN_GROUPS);
        } else {
            self.check(code, format_args!("the source hides group {group} from the mirror's user"));
        }
    }

    pub(super) fn on_lost(&mut self, node: i32, error: String) {
        self.query.on_lost(node);
        if self.queues.remove(&node).is_some() {
            self.result.error = Some(error);
        }
    }

    /// Records the error of a request, and returns true if it has succeeded.
    fn check(&mut self, code: i16, context: std::fmt::Arguments<'_>) -> bool {
        if code != 0 {
            self.result.error = Some(format!("{context}: {}", error_name(code)));
        }
        code == 0
    }

    /// Handles a response from broker `node` of the source, and requests its next groups' offsets.
    pub(super) fn on_response(
        &mut self,
        env: &mut Env<'_>,
        node: i32,
        filter: &Filter,
        sent: InFlightRequest,
        frame: &Bytes,
    ) {
        // A broker without a queue has returned all its groups, so this response is about the ends.
        let Some(mut queue) = self.queues.remove(&node) else {
            return self.query.on_response(env, node, filter, sent, frame);
        };
        self.query.on_connected(node);

        let channel = SourceChannel::Groups(node);
        if sent.key == ApiKey::Metadata {
            queue.confirmations = queue.confirmations.saturating_sub(1);
            self.on_metadata(&sent.response::<MetadataRequest>(frame).unwrap_or_default().topics);
        } else if sent.key == ApiKey::ListGroups {
            let response = sent.response::<ListGroupsRequest>(frame);
            // A malformed response counts as UNKNOWN_SERVER_ERROR, which is -1.
            let (code, groups) =
                response.map_or((-1, Vec::new()), |list| (list.error_code, list.groups));
            self.check(code, format_args!("broker {node} of the source cannot list its groups"));
            self.on_listed(env, filter, groups, &mut queue);
        } else if let Some(group) = queue.groups.pop_front() {
            queue.requested -= 1;
            let malformed = OffsetFetchResponse { error_code: -1, ..Default::default() };
            let response = sent.response::<OffsetFetchRequest>(frame).unwrap_or(malformed);
            // Responses arrive in order, and the probes are at the back of the queue.
            if queue.groups.len() < queue.probes {
                self.on_probed(&group, response.error_code);
            } else {
                self.on_source_offsets(env, group, response);
            }
        }

        for group in queue.groups.iter().take(IN_FLIGHT_MAX).skip(queue.requested) {
            let request = OffsetFetchRequest {
                group_id: group.clone(),
                topics: None,
                require_stable: self.ends.drained_since.is_some(),
                ..Default::default()
            };
            env.call(channel, &request, OFFSET_FETCH_VERSION);
            queue.requested += 1;
        }

        if !queue.groups.is_empty() || queue.confirmations > 0 {
            self.queues.insert(node, queue);
        }
    }

    /// Keeps a group's committed offsets for the partitions that are mirrored.
    fn on_source_offsets(&mut self, env: &Env<'_>, group: String, response: OffsetFetchResponse) {
        let mut topics = Vec::new();
        let mut code = response.error_code;
        for topic in response.topics {
            let Some(ends) = self.ends.offsets.get(&topic.name) else { continue };
            let Some(own) = env.cx.image.topic(&topic.name) else { continue };
            if let Some(failed) =
                topic.partitions.iter().find(|partition| partition.error_code != 0)
            {
                code = failed.error_code;
            }

            let committed =
                topic.partitions.into_iter().filter(|partition| partition.committed_offset >= 0);
            let followed =
                committed.filter(|partition| ends.contains_key(&partition.partition_index));
            let partitions = followed.map(|partition| OffsetCommitRequestPartition {
                partition_index: partition.partition_index,
                committed_offset: partition.committed_offset,
                committed_leader_epoch: COPIED_EPOCH,
                committed_metadata: Some(partition.metadata.unwrap_or_default()),
            });
            let partitions = partitions.collect();
            topics.push(OffsetCommitRequestTopic {
                name: topic.name,
                topic_id: own.id,
                partitions,
            });
        }

        self.check(code, format_args!("the source does not return the offsets of group {group}"));
        topics.retain(|topic| !topic.partitions.is_empty());
        if !topics.is_empty() {
            self.offsets.insert(group, topics);
        }
    }

    /// Commits a group's offsets on this broker, limited to the high watermarks of the copies.
    fn commit(&mut self, env: &mut Env<'_>, group: String, mut topics: GroupOffsets) {
        // While the offsets were held, a partition may have stopped, a topic may have been
        // recreated, and the group may have moved to another coordinator.
        topics.retain_mut(|topic| {
            topic.partitions.retain_mut(|partition| {
                let Some(end) = self.ends.offset(&topic.name, partition.partition_index) else {
                    return false;
                };
                partition.committed_offset = partition.committed_offset.min(end);
                true
            });
            !topic.partitions.is_empty() && env.cx.image.topic_by_id(topic.topic_id).is_some()
        });
        let Some(id) = coordinator_of(env.cx, &group) else { return };
        if topics.is_empty() || !self.result.partitions.contains(&id.index) {
            return;
        }

        let commit = OffsetCommitRequest { group_id: group.clone(), topics, ..Default::default() };
        let requester =
            Requester { version: OffsetCommitRequest::VERSION_MAX, ..Default::default() };
        let request = OwnerRequest::Group(Box::new(GroupRequest::Commit(commit, requester)));

        self.commits += 1;
        let ticket = env.ticket(Pending::Commit(group));
        let Env { coordinators: state, cx, network, replicas, .. } = env;
        CoordinatorsMut { state, cx, network, replicas }.request(id, ticket, request);
    }

    /// Counts a group as copied, skipped or failed, from the result of its local commit.
    pub(super) fn on_committed(&mut self, group: String, response: GroupResponse) {
        self.commits -= 1;
        let GroupResponse::Committed(response) = response else { return };

        let codes = response
            .topics
            .iter()
            .flat_map(|topic| &topic.partitions)
            .map(|partition| partition.error_code);
        // The group has members or commits of its own here, or it is a share group.
        let in_use = [ErrorCode::UnknownMemberId, ErrorCode::GroupIdNotFound].map(ErrorCode::code);
        // Any other error takes precedence over those.
        let code =
            codes.filter(|code| *code != 0).min_by_key(|code| in_use.contains(code)).unwrap_or(0);

        if in_use.contains(&code) {
            self.result.skipped.push(group);
            self.result.skipped.truncate(SKIPPED_MAX);
        } else if self.check(code, format_args!("the offsets of group {group} cannot be stored")) {
            self.result.copied += 1;
        }
    }
}

//! ShareGroupHeartbeat: joins a member to a share group, keeps it alive and gives it its
//! assignment.
//!
//! Only initialized partitions are assigned. A heartbeat that finds others starts their
//! initialization, and a later heartbeat raises the group epoch for them. A heartbeat that changes
//! nothing does not visit the other members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_io::ticket::Ticket;
use millrace_net::messages::share_group_heartbeat::{
    Assignment, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse, TopicPartitions,
};
use millrace_replication::Image;

use super::state::StateTask;
use super::{Member, Metadata, Record, ShareGroup, TYPE, assignor};
use crate::consumer::assignor::Subscriber;
use crate::consumer::record::TargetValue;
use crate::consumer::{EPOCH_LEFT, Target, target_of, target_value, topics_hash};
use crate::context::Context;
use crate::membership::{
    MemberTimer, Refusal, check_epoch, check_not_blank, check_room, invalid, unknown_member,
};
use crate::queue::{FollowUp, Outcome};
use crate::records::share_group_current_member_assignment_value::TopicPartitions as Assigned;
use crate::stored::with_group_id;
use crate::{GroupResponse, Requester};

/// Validates the parts of a request that do not depend on the group's state.
pub(super) fn check(request: &ShareGroupHeartbeatRequest) -> Result<(), Refusal> {
    check_not_blank(&[
        ("MemberId", Some(&request.member_id)),
        ("GroupId", Some(&request.group_id)),
        ("RackId", request.rack_id.as_deref()),
    ])?;

    match request.member_epoch {
        0 if request.subscribed_topic_names.as_ref().is_none_or(Vec::is_empty) => {
            Err(invalid("SubscribedTopicNames must be set in first request."))
        }
        epoch if epoch < EPOCH_LEFT => Err(invalid("MemberEpoch is invalid.")),
        _ => Ok(()),
    }
}

impl ShareGroup {
    /// Plans the records, timers and response for a heartbeat. Epoch 0 joins the group.
    pub(super) fn heartbeat(
        &self,
        cx: &Context,
        ticket: Ticket,
        request: &ShareGroupHeartbeatRequest,
        requester: &Requester,
    ) -> Result<Outcome, Refusal> {
        let name = &request.group_id;
        let sent_epoch = request.member_epoch;
        let stored = &self.stored;
        let id: Arc<str> = Arc::from(request.member_id.as_str());
        let stored_member = stored.members.get(&id);
        if stored_member.is_none() && sent_epoch != 0 {
            return Err(unknown_member(&id, name));
        }

        let mut response = ShareGroupHeartbeatResponse {
            member_id: Some(request.member_id.clone()),
            member_epoch: sent_epoch,
            ..Default::default()
        };
        if sent_epoch == EPOCH_LEFT {
            let records = with_group_id(name, self.removal(&id, cx));
            let reply = Outcome::reply(ticket, GroupResponse::ShareHeartbeat(response));
            return Ok(Outcome { records, ..reply });
        }

        check_room(TYPE, &stored.members, &id, cx.config.share.size_max)?;
        let before = stored.currents.get(&id).cloned().unwrap_or_default();
        check_epoch(
            TYPE,
            sent_epoch,
            before.member_epoch,
            sent_epoch == before.previous_member_epoch,
        )?;

        let member = updated(stored_member, request, requester);
        let mut records = Vec::new();
        if stored_member != Some(&member) {
            records.push(Record::Member(Arc::clone(&id), Some(member.clone())));
        }

        let members = || stored.others(&id).chain([(&id, &member)]);
        let is_resubscribed = stored_member
            .is_none_or(|old| old.subscribed_topic_names != member.subscribed_topic_names);
        // The topics are compared again only if the subscription or the image has changed.
        let (epoch, task) = if is_resubscribed || self.image_checked != Some(cx.image.offset()) {
            self.refresh(&cx.image, &subscriptions(members()), is_resubscribed, &mut records)
        } else {
            (stored.epoch(), None)
        };

        let settings = cx.config.share_settings(&cx.image, name);
        let is_assignment_due =
            epoch > stored.target_epoch() && stored.may_assign(&settings, cx.now);
        let new_targets =
            if is_assignment_due { Some(self.assign(&cx.image, members())) } else { None };
        let (targets, target_epoch) = match &new_targets {
            Some(targets) => {
                records.extend(stored.assignment_records(targets, epoch, cx.now.wall.0));
                (targets, epoch)
            }
            None => (&stored.targets, stored.target_epoch()),
        };

        // The member takes its target at once, because nothing needs to be revoked first.
        let mut current = before.clone();
        if is_resubscribed || before.member_epoch != target_epoch {
            current.previous_member_epoch = before.member_epoch;
            current.member_epoch = target_epoch;
            current.assigned_partitions = subscribed_part(targets.get(&id), &member, &cx.image);
            records.push(Record::Current(Arc::clone(&id), Some(current.clone())));
        }

        response.member_epoch = current.member_epoch;
        response.heartbeat_interval_ms = settings.heartbeat_interval_ms;
        // A client repeats its subscription when it may have missed a response.
        if request.subscribed_topic_names.is_some()
            || current.assigned_partitions != before.assigned_partitions
        {
            let topics = current.assigned_partitions.into_iter();
            let topics = topics.map(|topic| TopicPartitions {
                topic_id: topic.topic_id,
                partitions: topic.partitions,
            });
            response.assignment = Some(Assignment { topic_partitions: topics.collect() });
        }

        Ok(Outcome {
            records: with_group_id(name, records),
            timers: vec![MemberTimer::Session.set(&id, settings.session_timeout_ms)],
            image_checked: Some(cx.image.offset()),
            follow_up: task.map(|task| FollowUp::BeginStateTask(Box::new(task))),
            ..Outcome::reply(ticket, GroupResponse::ShareHeartbeat(response))
        })
    }

    /// Compares the subscribed topics with the image, and adds the changes to `records`. Returns
    /// the group epoch, and the task that initializes the partitions without state.
    fn refresh(
        &self,
        image: &Image,
        names: &BTreeSet<&str>,
        is_resubscribed: bool,
        records: &mut Vec<Record>,
    ) -> (i32, Option<StateTask>) {
        let stored = &self.stored;
        let mut partitions = self.partitions(image);
        let topics = || names.iter().filter_map(|name| image.topic(name)).map(|topic| topic.id);
        let has_unassigned = || {
            let mut assigned = Target::new();
            for topic in stored.targets.values().flat_map(|target| &target.topic_partitions) {
                assigned.entry(topic.topic_id).or_default().extend(&topic.partitions);
            }
            topics().any(|id| partitions.initialized.get(&id) != assigned.get(&id))
        };

        let metadata_hash = topics_hash(names.iter().copied(), image);
        let mut epoch = stored.epoch();
        // Unassigned partitions need no new epoch while an assignment is already pending.
        if is_resubscribed
            || stored
                .metadata
                .as_ref()
                .is_none_or(|metadata| metadata.metadata_hash != metadata_hash)
            || (stored.target_epoch() >= epoch && has_unassigned())
        {
            epoch = stored.next_epoch();
            records.push(Record::Metadata(Some(Metadata { epoch, metadata_hash })));
        }

        // The end of a running task makes the next heartbeat compare again.
        let task = if self.task.is_none() {
            partitions.initialize_missing(image, topics(), epoch)
        } else {
            None
        };
        records.extend(self.topics_record(&partitions, image));
        (epoch, task)
    }

    /// Computes each member's target from the partitions whose state is initialized.
    fn assign<'a>(
        &self,
        image: &Image,
        members: impl Iterator<Item = (&'a Arc<str>, &'a Member)>,
    ) -> BTreeMap<Arc<str>, TargetValue> {
        let before: BTreeMap<_, _> =
            self.stored.targets.iter().map(|(id, target)| (id, target_of(target))).collect_tree();
        let subscribers = members.map(|(id, member)| {
            let topics = member.subscribed_topic_names.iter().filter_map(|name| image.topic(name));
            let topics = topics.map(|topic| topic.id).collect_tree();
            (Arc::clone(id), Subscriber { instance: None, topics, target: before.get(id) })
        });

        let targets =
            assignor::assign(&subscribers.collect_tree(), &self.partitions(image).initialized);
        targets.into_iter().map(|(id, target)| (id, target_value(&target))).collect_tree()
    }

    /// Returns the records that remove a member.
    pub(crate) fn removal(&self, id: &Arc<str>, cx: &Context) -> Vec<Record> {
        let topics = subscriptions(self.stored.others(id));
        let metadata_hash = topics_hash(topics.into_iter(), &cx.image);
        self.stored.removal(id, Metadata { epoch: self.stored.next_epoch(), metadata_hash }, cx.now)
    }
}

/// Applies the fields that a heartbeat sets, and leaves the others unchanged.
fn updated(
    old: Option<&Member>,
    request: &ShareGroupHeartbeatRequest,
    requester: &Requester,
) -> Member {
    let old = old.cloned().unwrap_or_default();
    let mut topics = request.subscribed_topic_names.clone().unwrap_or(old.subscribed_topic_names);
    topics.sort_unstable();
    topics.dedup();

    Member {
        rack_id: request.rack_id.clone().or(old.rack_id),
        client_id: requester.client_id.clone(),
        client_host: requester.client_host.clone(),
        subscribed_topic_names: topics,
    }
}

fn subscriptions<'a>(
    members: impl Iterator<Item = (&'a Arc<str>, &'a Member)>,
) -> BTreeSet<&'a str> {
    members
        .flat_map(|(_, member)| &member.subscribed_topic_names)
        .map(String::as_str)
        .collect_tree()
}

/// Returns a target without the topics that the member has unsubscribed from since.
fn subscribed_part(target: Option<&TargetValue>, member: &Member, image: &Image) -> Vec<Assigned> {
    let names = &member.subscribed_topic_names;
    let is_subscribed = |topic_id| {
        let Some(topic) = image.topic_by_id(topic_id) else { return false };
        names.binary_search_by_key(&&*topic.name, String::as_str).is_ok()
    };

    target
        .into_iter()
        .flat_map(|target| &target.topic_partitions)
        .filter(|topic| is_subscribed(topic.topic_id))
        .map(|topic| Assigned { topic_id: topic.topic_id, partitions: topic.partitions.clone() })
        .collect()
}

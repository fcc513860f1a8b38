//! ConsumerGroupDescribe, ShareGroupDescribe and StreamsGroupDescribe.

use millrace_authorizer::ResourceKind;
use millrace_coordinator::{GroupRequest, GroupResponse, ShareRequest, StreamsRequest};
use millrace_net::messages::{
    consumer_group_describe as consumer, share_group_describe as share,
    streams_group_describe as streams,
};
use millrace_net::{ErrorCode, Message};

use crate::shard::api::Handler;
use crate::shard::api::handlers::amplification::is_repetitive;
use crate::shard::network::ReplyTo;

const HIDDEN: &str =
    "The group has described topic(s) that the client is not authorized to describe.";

/// The status of a topology description that no plug-in has stored.
const NOT_STORED: i8 = 1;

/// The description of one group.
trait Described: Sized {
    fn request(group_id: String) -> GroupRequest;
    fn of(response: GroupResponse) -> Option<Self>;
    /// Returns the topics that the client must be authorized to describe.
    fn topics(&self) -> impl Iterator<Item = &String>;
    /// Returns the error code, the error message and the authorized operations.
    fn outcome(&mut self) -> (i16, &mut Option<String>, &mut i32);
}

impl Described for consumer::DescribedGroup {
    fn request(group_id: String) -> GroupRequest {
        GroupRequest::ConsumerDescribe { group_id }
    }

    fn of(response: GroupResponse) -> Option<Self> {
        if let GroupResponse::ConsumerDescribed(it) = response { Some(it) } else { None }
    }

    fn topics(&self) -> impl Iterator<Item = &String> {
        let assigned = self.members.iter().flat_map(|it| [&it.assignment, &it.target_assignment]);
        assigned.flat_map(|it| &it.topic_partitions).map(|it| &it.topic_name)
    }

    fn outcome(&mut self) -> (i16, &mut Option<String>, &mut i32) {
        (self.error_code, &mut self.error_message, &mut self.authorized_operations)
    }
}

impl Described for share::DescribedGroup {
    fn request(group_id: String) -> GroupRequest {
        ShareRequest::Describe(group_id).into()
    }

    fn of(response: GroupResponse) -> Option<Self> {
        if let GroupResponse::ShareDescribed(it) = response { Some(it) } else { None }
    }

    fn topics(&self) -> impl Iterator<Item = &String> {
        self.members.iter().flat_map(|it| &it.assignment.topic_partitions).map(|it| &it.topic_name)
    }

    fn outcome(&mut self) -> (i16, &mut Option<String>, &mut i32) {
        (self.error_code, &mut self.error_message, &mut self.authorized_operations)
    }
}

impl Described for streams::DescribedGroup {
    fn request(group_id: String) -> GroupRequest {
        StreamsRequest::Describe(group_id).into()
    }

    fn of(response: GroupResponse) -> Option<Self> {
        if let GroupResponse::StreamsDescribed(it) = response { Some(*it) } else { None }
    }

    fn topics(&self) -> impl Iterator<Item = &String> {
        self.topology.iter().flat_map(|it| it.subtopologies.iter().flatten()).flat_map(|it| {
            let internal = it.repartition_source_topics.iter().chain(&it.state_changelog_topics);
            internal.map(|it| &it.name).chain(&it.source_topics).chain(&it.repartition_sink_topics)
        })
    }

    fn outcome(&mut self) -> (i16, &mut Option<String>, &mut i32) {
        (self.error_code, &mut self.error_message, &mut self.authorized_operations)
    }
}

impl Handler<'_> {
    pub(crate) fn consumer_group_describe(
        &mut self,
        to: &ReplyTo,
        body: consumer::ConsumerGroupDescribeRequest,
    ) {
        let respond =
            |groups| consumer::ConsumerGroupDescribeResponse { groups, throttle_time_ms: 0 };
        let is_served = self.serves_consumer_groups();
        self.describe_each(
            to,
            is_served,
            body.group_ids,
            body.include_authorized_operations,
            respond,
        );
    }

    pub(crate) fn share_group_describe(
        &mut self,
        to: &ReplyTo,
        body: share::ShareGroupDescribeRequest,
    ) {
        let respond = |groups| share::ShareGroupDescribeResponse { groups, throttle_time_ms: 0 };
        let is_served = self.serves_share_groups();
        self.describe_each(
            to,
            is_served,
            body.group_ids,
            body.include_authorized_operations,
            respond,
        );
    }

    pub(crate) fn streams_group_describe(
        &mut self,
        to: &ReplyTo,
        body: streams::StreamsGroupDescribeRequest,
    ) {
        let respond = move |mut groups: Vec<streams::DescribedGroup>| {
            for group in &mut groups {
                if body.include_topology_description && group.error_code == 0 {
                    group.topology_description_status = NOT_STORED;
                }
            }
            streams::StreamsGroupDescribeResponse { groups, throttle_time_ms: 0 }
        };
        let is_served = self.serves_streams_groups();
        self.describe_each(
            to,
            is_served,
            body.group_ids,
            body.include_authorized_operations,
            respond,
        );
    }

    fn describe_each<G: Described + Send + 'static, R: Message>(
        &mut self,
        to: &ReplyTo,
        is_served: bool,
        ids: Vec<String>,
        with_operations: bool,
        respond: impl FnOnce(Vec<G>) -> R + Send + 'static,
    ) {
        if is_repetitive(ids.iter()) {
            return self.refuse_excessive(to);
        }

        let (valid, invalid): (Vec<_>, Vec<_>) =
            ids.into_iter().partition(|id| is_served && !id.is_empty());
        let error =
            if is_served { ErrorCode::InvalidGroupId } else { ErrorCode::UnsupportedVersion };
        let refused = |id, error| G::of(G::request(id).refuse(error));
        let mut groups: Vec<G> = invalid.into_iter().filter_map(|id| refused(id, error)).collect();
        let requests = valid.clone().into_iter().map(G::request);
        self.request_from_groups(to, requests, move |handler, to, results| {
            for (id, mut group) in valid.into_iter().zip(results.into_iter().filter_map(G::of)) {
                if !group.topics().all(|topic| handler.network.sees_topic(to.client, topic)) {
                    let Some(hidden) = refused(id, ErrorCode::TopicAuthorizationFailed) else {
                        continue;
                    };
                    group = hidden;
                    *group.outcome().1 = Some(HIDDEN.to_owned());
                } else if let (true, (0, _, operations)) = (with_operations, group.outcome()) {
                    *operations = handler.network.operations(to.client, (ResourceKind::Group, &id));
                }
                groups.push(group);
            }
            handler.reply(to, &respond(groups));
        });
    }
}

//! ConsumerGroupDescribe, ShareGroupDescribe and StreamsGroupDescribe.

use millrace_authorizer::ResourceKind;
use millrace_groups::{GroupRequest, GroupResponse, ShareRequest, StreamsRequest};
use millrace_net::messages::{
    consumer_group_describe as consumer, share_group_describe as share,
    streams_group_describe as streams,
};
use millrace_net::{ErrorCode, Message};

use crate::api::Handler;
use crate::api::handlers::amplification::is_repetitive;
use crate::network::ReplyTo;

const HIDDEN: &str =
    "The group has described topic(s) that the client is not authorized to describe.";

/// The status of a topology description that no plug-in has stored.
const NOT_STORED: i8 = 1;

/// The description of one group.
trait GroupDescription: Sized {
    fn request(group_id: String) -> GroupRequest;
    fn from_response(response: GroupResponse) -> Option<Self>;
    /// Returns the topics that the client must be authorized to describe.
    fn topics(&self) -> impl Iterator<Item = &String>;
    fn error_code(&self) -> i16;
    fn set_error_message(&mut self, message: String);
    fn set_authorized_operations(&mut self, operations: i32);
}

impl GroupDescription for consumer::DescribedGroup {
    fn request(group_id: String) -> GroupRequest {
        GroupRequest::ConsumerDescribe { group_id }
    }

    fn from_response(response: GroupResponse) -> Option<Self> {
        if let GroupResponse::ConsumerDescribed(group) = response { Some(group) } else { None }
    }

    fn topics(&self) -> impl Iterator<Item = &String> {
        let assigned =
            self.members.iter().flat_map(|member| [&member.assignment, &member.target_assignment]);
        assigned.flat_map(|assignment| &assignment.topic_partitions).map(|topic| &topic.topic_name)
    }

    fn error_code(&self) -> i16 {
        self.error_code
    }

    fn set_error_message(&mut self, message: String) {
        self.error_message = Some(message);
    }

    fn set_authorized_operations(&mut self, operations: i32) {
        self.authorized_operations = operations;
    }
}

impl GroupDescription for share::DescribedGroup {
    fn request(group_id: String) -> GroupRequest {
        ShareRequest::Describe(group_id).into()
    }

    fn from_response(response: GroupResponse) -> Option<Self> {
        if let GroupResponse::ShareDescribed(group) = response { Some(group) } else { None }
    }

    fn topics(&self) -> impl Iterator<Item = &String> {
        self.members
            .iter()
            .flat_map(|member| &member.assignment.topic_partitions)
            .map(|topic| &topic.topic_name)
    }

    fn error_code(&self) -> i16 {
        self.error_code
    }

    fn set_error_message(&mut self, message: String) {
        self.error_message = Some(message);
    }

    fn set_authorized_operations(&mut self, operations: i32) {
        self.authorized_operations = operations;
    }
}

impl GroupDescription for streams::DescribedGroup {
    fn request(group_id: String) -> GroupRequest {
        StreamsRequest::Describe(group_id).into()
    }

    fn from_response(response: GroupResponse) -> Option<Self> {
        if let GroupResponse::StreamsDescribed(group) = response { Some(*group) } else { None }
    }

    fn topics(&self) -> impl Iterator<Item = &String> {
        let subtopologies =
            self.topology.iter().flat_map(|topology| topology.subtopologies.iter().flatten());
        subtopologies.flat_map(|subtopology| {
            let internal = subtopology
                .repartition_source_topics
                .iter()
                .chain(&subtopology.state_changelog_topics);
            internal
                .map(|topic| &topic.name)
                .chain(&subtopology.source_topics)
                .chain(&subtopology.repartition_sink_topics)
        })
    }

    fn error_code(&self) -> i16 {
        self.error_code
    }

    fn set_error_message(&mut self, message: String) {
        self.error_message = Some(message);
    }

    fn set_authorized_operations(&mut self, operations: i32) {
        self.authorized_operations = operations;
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

    /// Describes groups of one type. A group is hidden if the client may not describe all its topics.
    /// `is_served` means that the type is enabled. `respond` builds the response from the groups.
    fn describe_each<G: GroupDescription + Send + 'static, R: Message>(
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
        let refused = |id, error| G::from_response(G::request(id).refuse(error));
        let mut groups: Vec<G> = invalid.into_iter().filter_map(|id| refused(id, error)).collect();

        let requests = valid.clone().into_iter().map(G::request);
        self.request_from_groups(to, requests, move |handler, to, results| {
            for (id, mut group) in
                valid.into_iter().zip(results.into_iter().filter_map(G::from_response))
            {
                if !group.topics().all(|topic| handler.network.can_see_topic(to.client, topic)) {
                    let Some(hidden) = refused(id, ErrorCode::TopicAuthorizationFailed) else {
                        continue;
                    };
                    group = hidden;
                    group.set_error_message(HIDDEN.to_owned());
                } else if with_operations && group.error_code() == 0 {
                    let operations =
                        handler.network.operations(to.client, ResourceKind::Group.named(&id));
                    group.set_authorized_operations(operations);
                }
                groups.push(group);
            }
            handler.reply(to, &respond(groups));
        });
    }
}

//! Reads the source's high watermarks for a round of copying group offsets. It lists the topics
//! first, because a group may have written to one that the mirror has not discovered yet.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use millrace_mirror::offset_gate::SourceEnds;
use millrace_mirror::{Filter, MirroredTopic};
use millrace_net::ApiKey;
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
};
use millrace_net::messages::metadata::{MetadataRequest, MetadataResponse};

use crate::context::{OffsetSpec, TopicPartition};
use crate::mirrors::env::Env;
use crate::mirrors::source::metadata_request;
use crate::network::{InFlightRequest, SourceChannel};

#[derive(Debug, Default)]
pub(super) struct EndsQuery {
    mirror: String,
    /// The brokers whose connection is ready. The ends of other leaders stay unknown.
    connected: BTreeSet<i32>,
    /// The brokers with a request in flight.
    awaited: BTreeSet<i32>,
    /// The result so far, or `None` until the topics are listed.
    ends: Option<SourceEnds>,
}

impl EndsQuery {
    pub(super) fn new(mirror: String) -> Self {
        Self { mirror, ..Self::default() }
    }

    pub(super) fn on_connected(&mut self, node: i32) {
        self.connected.insert(node);
    }

    pub(super) fn on_lost(&mut self, node: i32) {
        self.connected.remove(&node);
        self.awaited.remove(&node);
    }

    pub(super) fn begin(&mut self, env: &mut Env<'_>) {
        if let Some(&node) = self.connected.first() {
            self.awaited.insert(node);
            let all_topics = None::<[&str; 0]>;
            env.call(SourceChannel::Groups(node), &metadata_request(all_topics), i16::MAX);
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.awaited.is_empty()
    }

    /// Returns the ends, or `None` if the source has not listed its topics.
    pub(super) const fn take_ends(&mut self) -> Option<SourceEnds> {
        self.ends.take()
    }

    pub(super) fn on_response(
        &mut self,
        env: &mut Env<'_>,
        node: i32,
        filter: &Filter,
        sent: InFlightRequest,
        frame: &Bytes,
    ) {
        if !self.awaited.remove(&node) {
            return;
        }

        if sent.key == ApiKey::ListOffsets {
            self.on_offsets(sent.response::<ListOffsetsRequest>(frame).unwrap_or_default());
        } else if let Some(metadata) = sent.response::<MetadataRequest>(frame) {
            self.on_topics(env, filter, metadata);
        }
    }

    /// Requests the latest offsets of all topics that are or will be mirrored from their leaders.
    fn on_topics(&mut self, env: &mut Env<'_>, filter: &Filter, metadata: MetadataResponse) {
        let ends = self.ends.insert(SourceEnds::new());
        let mut by_leader: BTreeMap<i32, BTreeMap<String, Vec<_>>> = BTreeMap::new();
        for topic in metadata.topics {
            let name = topic.name.unwrap_or_default();
            let is_mirrored = match env.cx.image.topic(&name) {
                Some(_) => MirroredTopic::named(&env.cx.image, &self.mirror, &name).is_some(),
                None => !topic.is_internal && filter.has_topic(&name),
            };
            if !is_mirrored {
                continue;
            }

            // A topic with an error may list none of its partitions.
            ends.insert(TopicPartition::new(name.clone(), 0), None);
            for partition in topic.partitions {
                ends.insert(TopicPartition::new(name.clone(), partition.partition_index), None);
                let topics = by_leader.entry(partition.leader_id).or_default();
                topics.entry(name.clone()).or_default().push(ListOffsetsPartition {
                    partition_index: partition.partition_index,
                    current_leader_epoch: partition.leader_epoch,
                    timestamp: OffsetSpec::Latest.to_wire(),
                });
            }
        }

        by_leader.retain(|node, _| self.connected.contains(node));
        for (node, topics) in by_leader {
            let topics = topics.into_iter();
            let topics = topics.map(|(name, partitions)| ListOffsetsTopic { name, partitions });
            let request = ListOffsetsRequest {
                replica_id: -1,
                topics: topics.collect(),
                ..Default::default()
            };
            self.awaited.insert(node);
            env.call(SourceChannel::Groups(node), &request, i16::MAX);
        }
    }

    fn on_offsets(&mut self, response: ListOffsetsResponse) {
        for topic in response.topics {
            for listed in
                topic.partitions.iter().filter(|entry| entry.error_code == 0 && entry.offset >= 0)
            {
                let partition = TopicPartition::new(topic.name.clone(), listed.partition_index);
                if let Some(end) = self.ends.as_mut().and_then(|ends| ends.get_mut(&partition)) {
                    *end = Some(listed.offset);
                }
            }
        }
    }
}

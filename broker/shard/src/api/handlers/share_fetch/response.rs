//! Builds the responses of ShareFetch and ShareAcknowledge.

use std::collections::BTreeSet;

use millrace_io::Chunk;
use millrace_net::messages::share_acknowledge::ShareAcknowledgeResponse;
use millrace_net::messages::share_fetch::{
    LeaderIdAndEpoch, NodeEndpoint, ShareFetchResponse, ShareFetchableTopicResponse,
};
use millrace_net::share_fetch::response_chunks;
use millrace_net::{ApiKey, ErrorCode};
use millrace_share::ShareError;

use super::{Part, ShareFetch};
use crate::api::Handler;
use crate::network::ReplyTo;

impl Part {
    /// Whether the response has an entry for this partition.
    fn is_listed(&self) -> bool {
        self.must_list == Some(true) && !self.is_blocked
            || self.records.is_some()
            || self.acknowledgements.is_some()
            || self.data.error_code != 0
    }
}

impl Handler<'_> {
    pub(super) fn respond_to_share_fetch(&mut self, fetch: ShareFetch) {
        let to = &fetch.to;
        let acquisition_lock_timeout_ms =
            self.coordinators.share_lock_ms(self.cx, &fetch.member.group);
        let mut response = ShareFetchResponse { acquisition_lock_timeout_ms, ..Default::default() };

        let mut chunks = Vec::new();
        let mut leaders = BTreeSet::new();
        for Part { id, mut data, records, .. } in fetch.parts.into_iter().filter(Part::is_listed) {
            // A client that used the wrong broker gets the current leader and its address.
            if [data.error_code, data.acknowledge_error_code]
                .contains(&ErrorCode::NotLeaderOrFollower.code())
                && let Some(topic) = self.cx.image.topic_by_id(id.topic)
                && let Some(partition) = topic.partition(id.index)
            {
                let leader_id = self
                    .network
                    .listener_view(self.cx, to.client)
                    .advertised(topic, partition)
                    .leader;
                data.current_leader =
                    LeaderIdAndEpoch { leader_id, leader_epoch: partition.leader_epoch };
                leaders.insert(leader_id);
            }

            if let Some(records) = records {
                self.cx.sent.add_by_id(id, records.len() as u64);
                chunks.push(records);
            }
            match response.responses.last_mut() {
                Some(topic) if topic.topic_id == id.topic => topic.partitions.push(data),
                _ => response.responses.push(ShareFetchableTopicResponse {
                    topic_id: id.topic,
                    partitions: vec![data],
                }),
            }
        }

        if !leaders.is_empty() {
            let nodes = self
                .unfenced_nodes_for(to.client)
                .into_iter()
                .filter(|node| leaders.contains(&node.broker_id));
            let nodes = nodes.map(|node| NodeEndpoint {
                node_id: node.broker_id,
                host: node.host,
                port: node.port,
                rack: node.rack,
            });
            response.node_endpoints = nodes.collect();
        }

        if chunks.is_empty() {
            return self.reply_share(to, response);
        }

        let bytes = chunks.iter().map(Chunk::len).sum::<usize>();
        self.cx.counters.errors.add_all(&response, to.version);
        self.cx.counters.bytes_out.add(bytes as u64);
        response.throttle_time_ms = self.network.charge_share_fetch(self.cx, to, bytes);
        self.network.reply_chunks(
            self.cx,
            to,
            response_chunks(&response, to.version, to.correlation_id, chunks),
        );
    }

    pub(super) fn refuse_share_request(&mut self, to: &ReplyTo, error: ShareError) {
        let (error_code, error_message) = error.into_fields();
        self.reply_share(
            to,
            ShareFetchResponse { error_code, error_message, ..Default::default() },
        );
    }

    fn reply_share(&mut self, to: &ReplyTo, response: ShareFetchResponse) {
        if to.api == ApiKey::ShareFetch {
            self.reply(to, &response);
        } else {
            self.reply(to, &ShareAcknowledgeResponse::from(response));
        }
    }
}

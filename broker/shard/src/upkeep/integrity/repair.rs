//! Fetches batches from another replica to repair a corrupt segment.
//!
//! The request is a consumer's, so leaders and followers of any version serve it, with committed
//! records only. With an authorizer, the brokers' principal needs `Read` on the topic. The
//! connection lasts for one request.

use bytes::Bytes;
use millrace_net::fetch_response::ReplicaResponse;
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use millrace_replication::BrokerId;

use crate::context::Context;
use crate::network::{Channel, InFlightRequest, Network, PeerEvent};
use crate::upkeep::integrity::scrub::ScrubberMut;

/// The most bytes that one request fetches, unless a batch is larger.
const FETCH_BYTES: i32 = 4 << 20;

impl ScrubberMut<'_> {
    pub(in crate::upkeep) fn on_peer_event(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        source: BrokerId,
        event: PeerEvent,
    ) {
        match event {
            PeerEvent::NeedsRoute => network.dial_broker(cx, Channel::Repair(source), source),
            PeerEvent::Ready => self.send_repair_fetch(cx, network, source),
            PeerEvent::Response(sent, frame) => {
                self.on_repair_response(cx, network, source, sent, &frame);
            }
            PeerEvent::Lost => self.on_repair_fetched(cx, network, source, Bytes::new()),
        }
    }

    /// Sends the request once the connection is ready.
    fn send_repair_fetch(&mut self, cx: &mut Context, network: &mut Network, source: BrokerId) {
        let Some((id, offset)) = self.wanted_for_repair(source) else {
            return end_repair_fetch(cx, network, source);
        };

        let partitions = vec![FetchPartition {
            partition: id.index,
            fetch_offset: offset.0,
            partition_max_bytes: FETCH_BYTES,
            ..FetchPartition::default()
        }];
        let request = FetchRequest {
            max_bytes: FETCH_BYTES,
            topics: vec![FetchTopic { topic_id: id.topic, partitions, ..FetchTopic::default() }],
            ..FetchRequest::default()
        };
        if !network.call(cx, Channel::Repair(source), &request, 0, cx.setup.replicas.timeout_ms) {
            self.on_repair_fetched(cx, network, source, Bytes::new());
        }
    }

    /// Passes the fetched batches to the repair. Any error counts as a response without batches.
    fn on_repair_response(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        source: BrokerId,
        sent: InFlightRequest,
        frame: &Bytes,
    ) {
        let data = ReplicaResponse::read(frame, sent.version)
            .ok()
            .and_then(|mut response| response.partitions.pop());
        let fetched = data.filter(|data| data.error_code == 0).map(|data| data.records);
        self.on_repair_fetched(cx, network, source, fetched.unwrap_or_default());
    }
}

pub(in crate::upkeep) fn begin_repair_fetch(cx: &Context, network: &mut Network, source: BrokerId) {
    network.open_channel(cx, Channel::Repair(source));
}

pub(in crate::upkeep) fn end_repair_fetch(
    cx: &mut Context,
    network: &mut Network,
    source: BrokerId,
) {
    network.close_channel(cx, Channel::Repair(source));
}

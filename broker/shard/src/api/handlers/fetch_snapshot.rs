//! FetchSnapshot, versions 0 and 1: serves a metadata snapshot in chunks to a node that lags too
//! far to catch up from the log. Source: KIP-630.

use millrace_net::ErrorCode;
use millrace_net::messages::fetch_snapshot::{
    FetchSnapshotRequest, FetchSnapshotResponse, LeaderIdAndEpoch, NodeEndpoint,
    ResponsePartitionSnapshot, ResponseTopicSnapshot,
};
use millrace_quorum::{LogEnd, VoterKey};
use millrace_replication::BrokerId;
use millrace_wire::CLUSTER_METADATA_TOPIC;

use crate::api::Handler;
use crate::context::{MetadataLogPayload, MetadataLogRequest, SnapshotFetch};
use crate::network::ReplyTo;

impl Handler<'_> {
    pub(crate) fn fetch_snapshot(&mut self, to: &ReplyTo, body: FetchSnapshotRequest) {
        let refusal = self.network.refusal_of_node(self.cx, to, body.cluster_id.as_deref());
        let requested = match body.topics.as_slice() {
            [topic] if topic.name == CLUSTER_METADATA_TOPIC => topic.partitions.first(),
            _ => None,
        };
        if let Some(error) = refusal {
            return self.reply(
                to,
                &FetchSnapshotResponse { error_code: error.code(), ..Default::default() },
            );
        }
        let Some(requested) = requested else {
            let error_code = ErrorCode::InvalidRequest.code();
            return self.reply(to, &FetchSnapshotResponse { error_code, ..Default::default() });
        };

        let fetch = SnapshotFetch {
            node: VoterKey {
                id: BrokerId(body.replica_id),
                directory_id: requested.replica_directory_id,
            },
            epoch: requested.current_leader_epoch,
            id: LogEnd {
                offset: requested.snapshot_id.end_offset,
                epoch: requested.snapshot_id.epoch,
            },
            position: requested.position,
            bytes_max: u32::try_from(body.max_bytes).unwrap_or(0),
        };
        let mut part = ResponsePartitionSnapshot {
            index: requested.partition,
            snapshot_id: requested.snapshot_id.clone(),
            position: requested.position,
            ..Default::default()
        };

        self.request_metadata(
            to,
            MetadataLogRequest::Snapshot(fetch),
            move |handler, to, reply| {
                let node_id = reply.leader_id;
                let leader_epoch = reply.leader_epoch;
                part.error_code = reply.error.code();
                part.current_leader = LeaderIdAndEpoch { leader_id: node_id, leader_epoch };
                if let MetadataLogPayload::SnapshotChunk(bytes, size) = reply.payload {
                    part.unaligned_records = bytes;
                    part.size = size;
                }

                let mut response = FetchSnapshotResponse::default();
                let name = CLUSTER_METADATA_TOPIC.to_owned();
                response.topics.push(ResponseTopicSnapshot { name, partitions: vec![part] });
                if let Some((host, port)) = handler.controller_address(to, node_id, reply.address) {
                    response.node_endpoints.push(NodeEndpoint { node_id, host, port });
                }
                handler.reply(to, &response);
            },
        );
    }
}

//! FetchSnapshot, versions 0 and 1: serves a metadata snapshot in chunks to a node that lags too
//! far to catch up from the log. Source: KIP-630.

use millrace_net::ErrorCode;
use millrace_net::messages::fetch_snapshot::{
    FetchSnapshotRequest, FetchSnapshotResponse, LeaderIdAndEpoch, NodeEndpoint,
    ResponsePartitionSnapshot, ResponseTopicSnapshot,
};
use millrace_replication::controller::CLUSTER_METADATA_TOPIC;
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::fetch_metadata::Waiting;
use crate::shard::context::{Found, MetadataLogRequest, MetadataLogResponse, Piece};
use crate::shard::network::{ReplyTo, Request};

impl Handler<'_> {
    pub(crate) fn handle_fetch_snapshot(&mut self, request: &Request) -> Result<(), WireError> {
        let body: FetchSnapshotRequest = request.decode()?;
        let refusal =
            self.network.refusal_of_node(self.cx, &request.to, body.cluster_id.as_deref());
        let requested = match body.topics.as_slice() {
            [topic] if topic.name == CLUSTER_METADATA_TOPIC => topic.partitions.first(),
            _ => None,
        };
        let refusal = refusal.or(requested.is_none().then_some(ErrorCode::InvalidRequest));
        let (Some(requested), None) = (requested, refusal) else {
            let error = refusal.unwrap_or(ErrorCode::InvalidRequest);
            let response = FetchSnapshotResponse { error_code: error.code(), ..Default::default() };
            self.network.reply(self.cx, &request.to, &response);
            return Ok(());
        };
        let piece = Piece {
            node: (body.replica_id, requested.replica_directory_id),
            epoch: requested.current_leader_epoch,
            id: (requested.snapshot_id.end_offset, requested.snapshot_id.epoch),
            position: requested.position,
            bytes_max: u32::try_from(body.max_bytes).unwrap_or(0),
        };
        let waiting = Waiting::Snapshot(request.to, Box::new(body));
        self.request_metadata(waiting, MetadataLogRequest::Snapshot(piece));
        Ok(())
    }

    pub(super) fn finish_fetch_snapshot(
        &mut self,
        to: &ReplyTo,
        requested: &FetchSnapshotRequest,
        reply: MetadataLogResponse,
    ) {
        let partition = requested.topics.first().and_then(|topic| topic.partitions.first());
        let Some(partition) = partition else { return self.network.finish_silently(self.cx, to) };
        let (bytes, size) = if let Found::Piece(bytes, size) = reply.found {
            (bytes, size)
        } else {
            Default::default()
        };
        let part = ResponsePartitionSnapshot {
            index: partition.partition,
            error_code: reply.error.code(),
            snapshot_id: partition.snapshot_id.clone(),
            current_leader: LeaderIdAndEpoch {
                leader_id: reply.leader.0,
                leader_epoch: reply.leader.1,
            },
            size,
            position: partition.position,
            unaligned_records: bytes,
        };
        let address = self.controller_address(to, reply.leader.0, reply.address);
        let node_id = reply.leader.0;
        let response = FetchSnapshotResponse {
            topics: vec![ResponseTopicSnapshot {
                name: CLUSTER_METADATA_TOPIC.to_owned(),
                partitions: vec![part],
            }],
            node_endpoints: address
                .into_iter()
                .map(|(host, port)| NodeEndpoint { node_id, host, port })
                .collect(),
            ..FetchSnapshotResponse::default()
        };
        self.network.reply(self.cx, to, &response);
    }
}

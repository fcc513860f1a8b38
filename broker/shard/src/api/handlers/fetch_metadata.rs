//! Fetch requests for the metadata log, which other nodes send to replicate it.
//!
//! Shard 0 owns the log and serves the read; this module encodes its results. Source: KIP-595.

use millrace_engine::ReadPlan;
use millrace_io::ticket::Ticket;
use millrace_io::{Chunk, ShardId};
use millrace_net::fetch::{FetchResponseHead, FetchResponseWriter};
use millrace_net::fetch_request::FetchRequestView;
use millrace_net::messages::fetch::{
    EpochEndOffset, FetchRequest, FetchResponse, LeaderIdAndEpoch, NodeEndpoint, PartitionData,
    SnapshotId,
};
use millrace_net::{ApiKey, ErrorCode};
use millrace_quorum::VoterKey;
use millrace_quorum::wire::{TOPIC_ID, responses};
use millrace_replication::BrokerId;
use millrace_wire::{CLUSTER_METADATA_TOPIC, Uuid, WireError};

use crate::api::Handler;
use crate::api::requests::{Pending, Then};
use crate::api::table::Handled;
use crate::context::{MetadataFetch, MetadataLogPayload, MetadataLogRequest, MetadataLogResponse};
use crate::metadata::MetadataMessage;
use crate::network::{ReplyTo, Request};

const METADATA_TOPIC_ID: Uuid = TOPIC_ID;
/// The first version that identifies topics by id instead of by name.
const TOPIC_IDS_FROM: i16 = 13;
/// The last version that has the replica id as a top-level field.
const REPLICA_ID_UNTIL: i16 = 14;

/// Returns true if a replica's fetch is for the metadata log.
pub(super) fn is_of_metadata(body: &FetchRequestView<'_>) -> bool {
    let is_metadata = |topic: millrace_net::fetch_request::FetchTopicView<'_>| {
        topic.topic_id == METADATA_TOPIC_ID || topic.name == CLUSTER_METADATA_TOPIC
    };
    body.topics().next().is_some_and(is_metadata)
}

/// Like [`is_of_metadata`], for a decoded request.
pub(crate) fn names_metadata(body: &FetchRequest) -> bool {
    let topic = body.topics.first();
    topic.is_some_and(|topic| {
        topic.topic_id == METADATA_TOPIC_ID || topic.topic == CLUSTER_METADATA_TOPIC
    })
}

impl Handler<'_> {
    /// Parks the request and sends it to shard 0, which owns the metadata log. `then` runs unless
    /// the quorum has made the response.
    pub(super) fn request_metadata(
        &mut self,
        to: &ReplyTo,
        request: MetadataLogRequest,
        then: impl Then<MetadataLogResponse>,
    ) {
        let key = self.park(to, Pending::Metadata(Box::new(*to), Box::new(then)));
        let ticket = self.cx.ticket(key, 0);
        self.cx.send(ShardId(0), MetadataMessage::MetadataLog { ticket, request });
    }

    /// Authorizes a node's Fetch of the metadata log, and passes it to shard 0.
    pub(super) fn fetch_metadata_log(&mut self, request: &Request) -> Handled {
        let body: FetchRequest = request.decode()?;
        let to = request.to;

        let refusal =
            if self.network.admit_node_request(self.cx, self.cx.now.mono, to.client, to.api) {
                self.network.refusal_of_node(self.cx, &to, body.cluster_id.as_deref())
            } else {
                Some(ErrorCode::ClusterAuthorizationFailed)
            };
        if let Some(error) = refusal {
            let response = FetchResponse { error_code: error.code(), ..Default::default() };
            self.reply(&to, &response);
            return Ok(());
        }

        let partitions = if let [topic] = &body.topics[..] { &topic.partitions[..] } else { &[] };
        let [partition] = partitions else {
            return Err(WireError::Invalid("a metadata log fetch must have exactly one partition"));
        };

        let has_top_level_id = to.version <= REPLICA_ID_UNTIL;
        let node = if has_top_level_id { body.replica_id } else { body.replica_state.replica_id };
        let wait_ms = u64::try_from(body.max_wait_ms).unwrap_or(0);
        let fetch = MetadataFetch {
            node: VoterKey { id: BrokerId(node), directory_id: partition.replica_directory_id },
            epoch: partition.current_leader_epoch,
            offset: partition.fetch_offset,
            last_epoch: partition.last_fetched_epoch,
            high_watermark: partition.high_watermark,
            bytes_max: u32::try_from(body.max_bytes).unwrap_or(0).max(1),
            until: self.cx.now.mono.plus_ms(wait_ms),
            is_on_controller_listener: self.network.is_on_controller_listener(self.cx, to.client),
        };

        self.request_metadata(&to, MetadataLogRequest::Log(fetch), |handler, to, result| {
            handler.finish_fetch_metadata_log(to, result);
        });
        Ok(())
    }

    /// Completes a metadata log request with the response from shard 0.
    pub(crate) fn finish_metadata(&mut self, ticket: Ticket, response: MetadataLogResponse) {
        let pending = self.api.requests.remove(ticket.request);
        let Some(Pending::Metadata(to, then)) = pending else { return };

        // A fetch of the metadata log is a long poll.
        let to = if to.api == ApiKey::Fetch { to.parked_until(self.cx.now.mono) } else { *to };
        let MetadataLogPayload::QuorumResponse(quorum) = response.payload else {
            return then(self, &to, response);
        };

        // The quorum has built this response itself, so it is sent without calling `then`.
        let error = millrace_quorum::wire::error_code(quorum.status.fault);
        self.cx.counters.errors.add(to.api, error.code());
        self.end_audit(&to, |writer, version| {
            let content = quorum.content.clone();
            responses::write(writer, to.api, version, &quorum.status, &quorum.response, content);
        });

        self.network.reply_with(self.cx, &to, |writer, version| {
            responses::write(
                writer,
                to.api,
                version,
                &quorum.status,
                &quorum.response,
                quorum.content,
            );
        });
    }

    fn finish_fetch_metadata_log(&mut self, to: &ReplyTo, response: MetadataLogResponse) {
        let leader_id = response.leader_id;
        let leader_epoch = response.leader_epoch;
        let mut data = PartitionData {
            error_code: response.error.code(),
            high_watermark: -1,
            last_stable_offset: -1,
            log_start_offset: -1,
            current_leader: LeaderIdAndEpoch { leader_id, leader_epoch },
            ..Default::default()
        };

        let mut records = None;
        if let MetadataLogPayload::Log { plan, high_watermark, log_start } = response.payload {
            data.high_watermark = high_watermark;
            data.last_stable_offset = high_watermark;
            data.log_start_offset = log_start;
            records = plan.map(chunk);
        } else if let MetadataLogPayload::Diverging(epoch, end_offset) = response.payload {
            data.diverging_epoch = EpochEndOffset { epoch, end_offset };
        } else if let MetadataLogPayload::InSnapshot(end_offset, epoch) = response.payload {
            data.snapshot_id = SnapshotId { end_offset, epoch };
        }

        // The response has one topic with one partition.
        let head = FetchResponseHead::default();
        let mut writer = FetchResponseWriter::new(to.correlation_id, to.version, head, 1);
        let name = if to.version < TOPIC_IDS_FROM { CLUSTER_METADATA_TOPIC } else { "" };
        writer.topic(name, METADATA_TOPIC_ID, 1);
        writer.partition(&data, records);

        let address = self.controller_address(to, leader_id, response.address);
        let endpoints = address.map(|(host, port)| NodeEndpoint {
            node_id: leader_id,
            host,
            port: i32::from(port),
            ..Default::default()
        });
        let chunks = writer.finish(endpoints.as_slice());
        self.network.reply_chunks(self.cx, to, chunks);
    }

    /// Returns the controller's address on the connection's listener. `remote` is its address if the
    /// controller is another node.
    pub(super) fn controller_address(
        &self,
        to: &ReplyTo,
        leader: i32,
        remote: Option<(String, u16)>,
    ) -> Option<(String, u16)> {
        remote.or_else(|| {
            let with_fenced = true;
            let nodes = self.nodes_for(to.client, with_fenced);
            let node = nodes.into_iter().find(|node| node.broker_id == leader)?;
            Some((node.host, u16::try_from(node.port).ok()?))
        })
    }
}

fn chunk(plan: ReadPlan) -> Chunk {
    Chunk::File { file: plan.file, position: plan.position, length: plan.length }
}

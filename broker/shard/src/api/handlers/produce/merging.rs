//! Passes the small batches of a topic with `millrace.merge.ms` to their owner, uncompressed.

use bytes::Bytes;
use millrace_engine::batch::HEADER_BYTES;
use millrace_engine::merge::{SmallBatch, TINY_BYTES_MAX};
use millrace_engine::validate::Effort;
use millrace_engine::{BatchHeader, Codec, CompressionPolicy, ValidationRules};
use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;

use super::Waiting;
use crate::api::Handler;
use crate::context::{MergeRequest, OwnerRequest, PartitionId, TopicInfo};

/// Returns the rules for a batch that a merging topic cannot merge, such as an idempotent one. Like
/// a merged batch, a tiny one gets no codec if its segment will be compressed.
pub(super) fn rules_for_unmerged(info: &TopicInfo, records: &[u8]) -> ValidationRules {
    let is_left_to_segment = info.compression_lag_ms.is_some()
        && records.len() <= HEADER_BYTES + TINY_BYTES_MAX
        && BatchHeader::parse(records).is_ok_and(|header| header.codec() == Ok(Codec::None));
    if is_left_to_segment {
        ValidationRules { compression: CompressionPolicy::Producer, ..info.rules }
    } else {
        info.rules
    }
}

impl Handler<'_> {
    /// Validates a batch and sends it to its partition, if it can be merged. Returns whether it did.
    #[inline(never)]
    pub(super) fn try_merge(
        &mut self,
        info: &TopicInfo,
        index: i32,
        records: &Bytes,
        ticket: Ticket,
        effort: &mut Effort,
        waiting: &mut Waiting,
    ) -> bool {
        if !waiting.validates_inline(effort) {
            return false;
        }

        // The log refuses a batch that is larger than a segment.
        let message_bytes_max =
            info.rules.message_bytes_max.min(info.log_config.segment_bytes as usize);
        let rules = ValidationRules { message_bytes_max, ..info.rules };
        let to = &waiting.to;
        let Some(mut batch) =
            SmallBatch::validate(records, to.version, &rules, self.cx.now.wall, effort)
        else {
            return false;
        };
        if info.compression_lag_ms.is_some() {
            batch.skip_codec_if_tiny();
        }

        // The window leaves half of the request's timeout for replication.
        let window_ms = match u64::try_from(waiting.timeout_ms) {
            Ok(timeout_ms @ 1..) => info.merge_ms.min(timeout_ms / 2),
            Ok(0) | Err(_) => info.merge_ms,
        };

        // Nothing waits for a request without a response, or for one of a closed connection.
        let record_count = batch.header.record_count.unsigned_abs().into();
        let pacing = self.network.record_merge(self.cx, to, record_count, window_ms);
        let (is_pipelined, may_wait) = match pacing {
            Some(pacing) if waiting.acks != 0 => {
                (pacing.is_pipelined, !pacing.is_passing() && !self.writes_unmerged(to.client))
            }
            Some(_) | None => (true, true),
        };

        self.count_accepted(info, &batch.header, records.len(), to);
        let request = MergeRequest {
            batch,
            acks: waiting.required_acks(),
            client: to.client,
            window_ms,
            is_pipelined,
            may_wait,
        };

        waiting.outstanding += 1;
        let id = PartitionId { topic: info.topic.id, index };
        self.request(id, ticket, OwnerRequest::Merge(Box::new(request)));
        true
    }

    /// Returns whether a connection also writes to a topic that still has no merging. Responses are
    /// sent in order, so a window would delay that topic too.
    fn writes_unmerged(&mut self, client: Key) -> bool {
        self.network
            .client(client)
            .and_then(|client| client.unmerged_write?.recent_topic(self.cx.now.mono))
            .and_then(|topic| self.cx.topics.by_id(&self.cx.setup, &self.cx.image, topic))
            .is_some_and(|info| info.merge_ms == 0)
    }
}

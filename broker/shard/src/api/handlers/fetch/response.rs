//! Builds the response to a fetch from the results of its reads.

use millrace_engine::{AbortedTxn, ReadPlan};
use millrace_io::Chunk;
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::fetch::{FetchResponseHead, FetchResponseWriter};
use millrace_net::fetch_request::FetchRequestView;
use millrace_net::fetch_response::TOPIC_IDS_FROM;
use millrace_net::fetch_session::{Entry, FetchSet, SessionRank, TopicKey};
use millrace_net::messages::fetch::{
    AbortedTransaction, EpochEndOffset, FetchResponse, FetchableTopicResponse, LeaderIdAndEpoch,
    PartitionData,
};
use millrace_replication::BrokerId;
use millrace_wire::Uuid;

use super::subscription::{Fetch, FetchKind, Part};
use super::{Delivery, find_topic};
use crate::api::Handler;
use crate::api::requests::Pending;
use crate::context::{Context, ReadDone, ReadRedirect};
use crate::metrics::counters::Stage;
use crate::network::{Network, ReplyTo};

/// The session id of a fetch that has requested no session, or has found no room for one.
const NO_SESSION: i32 = 0;

/// The first version that returns the current leader to a client that used the wrong broker.
const HINT_FROM: i16 = 16;
/// The most bytes of records that are copied into the buffer of a response.
const COPIED_BYTES_MAX: usize = 4 << 10;

impl Handler<'_> {
    /// Sends the results of a fetch, creates its session if it requested one, and ends it.
    pub(super) fn respond_to_fetch(&mut self, key: Key) {
        let Some(Pending::Fetch(subscription)) = self.api.requests.get_mut(key) else {
            debug_assert!(false, "the caller has found the subscription");
            return;
        };
        let parts = &mut subscription.parts;
        let fetches = &mut self.api.fetches;
        let Some(fetch @ Fetch { to, .. }) = &subscription.fetch else {
            debug_assert!(false, "the caller has found the fetch");
            return;
        };

        select(parts, fetch.max_bytes, &mut fetches.included);
        let sent = fetches.included.iter().map(|slot| &parts[*slot]);
        let sent =
            sent.filter_map(|entry| Some((entry.state.id?, plan_of(entry)?.length as usize)));

        let mut session_id =
            if let FetchKind::Incremental(id) = fetch.kind { id } else { NO_SESSION };
        if fetch.requester.replica != BrokerId::NONE {
            self.replicas.charge_sent(self.cx, sent);
        } else if let Some(throttle_time_ms) =
            self.network.throttle_consumer(self.cx, to, || sent.map(|(_, bytes)| bytes).sum())
        {
            // An existing session continues. A new one is not created, so the client repeats the
            // full fetch.
            let response = FetchResponse { throttle_time_ms, session_id, ..Default::default() };
            self.network.reply(self.cx, to, &response);
            return self.end_fetch(key, Delivery::Discarded);
        }

        let mut evicted = None;
        if fetch.kind == FetchKind::Full {
            let rank = SessionRank { is_follower: fetch.is_follower, partitions: parts.count() };
            let by_id = to.version >= TOPIC_IDS_FROM;
            (session_id, evicted) = fetches.sessions.create(self.cx.now.mono, key, rank, by_id);
            subscription.session_id = (session_id != NO_SESSION).then_some(session_id);
        }

        let head = FetchResponseHead { session_id, ..FetchResponseHead::default() };
        let chunks = encode_response(self.cx, self.network, fetch, head, parts, &fetches.included);

        self.cx.counters.bytes_out.add(chunks.iter().map(Chunk::len).sum::<usize>() as u64);
        self.network.reply_chunks(self.cx, to, chunks);
        if to.park_ns > 0 {
            self.cx.counters.stage(Stage::Park).observe(to.park_ns);
        }

        for slot in &fetches.included {
            let Part { id: Some(id), result: Some(Ok(done)), .. } = &parts[*slot].state else {
                continue;
            };
            let Some(plan) = &done.plan else { continue };
            if !fetch.is_follower {
                self.cx.sent.add(done.replica_number, id, plan.length);
            }
            // A partition that has returned records goes last, so that it cannot starve the others.
            if fetch.kind != FetchKind::Full {
                parts.move_to_end(*slot);
            }
        }

        let is_full = fetch.kind == FetchKind::Full;
        self.end_fetch(key, Delivery::Sent);
        if is_full {
            if let Some(evicted) = evicted {
                self.release_session(evicted);
            }
            self.schedule_session_sweep();
        }
    }

    /// Fails the whole request because its isolation level is invalid. As in Kafka, versions that
    /// use topic names also get an error entry for each partition.
    pub(super) fn refuse_isolation(&mut self, to: &ReplyTo, body: &FetchRequestView<'_>) {
        let error_code = ErrorCode::UnknownServerError.code();
        let failed = |partition_index: i32| PartitionData {
            partition_index,
            error_code,
            high_watermark: -1,
            ..PartitionData::default()
        };

        let topics = body.topics().map(|topic| FetchableTopicResponse {
            topic: topic.name.to_owned(),
            topic_id: topic.topic_id,
            partitions: topic.partitions().map(|requested| failed(requested.partition)).collect(),
        });
        let responses = if to.version < TOPIC_IDS_FROM { topics.collect() } else { Vec::new() };
        let response = FetchResponse { error_code, responses, ..FetchResponse::default() };
        self.network.reply(self.cx, to, &response);
    }

    pub(super) fn refuse_fetch(&mut self, to: &ReplyTo, error: ErrorCode) {
        let response = FetchResponse { error_code: error.code(), ..FetchResponse::default() };
        self.network.reply(self.cx, to, &response);
    }
}

/// Encodes a response with the partitions in the slots `included`.
#[inline]
fn encode_response(
    cx: &Context,
    network: &Network,
    fetch: &Fetch,
    head: FetchResponseHead,
    parts: &FetchSet<Part>,
    included: &[u32],
) -> Vec<Chunk> {
    // Consecutive partitions of a topic share one entry.
    let topics = included.chunk_by(|a, b| parts[*a].topic == parts[*b].topic);
    let count = topics.clone().count();
    let mut writer =
        FetchResponseWriter::new(fetch.to.correlation_id, fetch.to.version, head, count);

    let is_from_memory = is_in_memory(parts, included);
    if is_from_memory {
        cx.counters.fetches_from_memory.add(1);
    }

    for slots in topics {
        match &parts[slots[0]].topic {
            TopicKey::Name(name) => writer.topic(name, Uuid::ZERO, slots.len()),
            TopicKey::Id(id) => writer.topic("", *id, slots.len()),
        }
        for entry in slots.iter().map(|slot| &parts[*slot]) {
            let data = partition_data(cx, network, fetch, entry);
            write_partition(&mut writer, &data, entry, is_from_memory);
        }
    }
    writer.finish(&[])
}

fn plan_of(entry: &Entry<Part>) -> Option<&ReadPlan> {
    entry.state.done()?.plan.as_ref()
}

/// Returns whether a response takes its records from the copies of recent appends. Those must hold
/// all its records, and be a single range or small, which bounds what an unread response retains.
fn is_in_memory(parts: &FetchSet<Part>, included: &[u32]) -> bool {
    let mut ranges = 0;
    let mut bytes = 0;
    for slot in included {
        let Some(done) = parts[*slot].state.done() else { continue };
        let Some(plan) = &done.plan else { continue };
        if done.recent.is_none() {
            return false;
        }
        ranges += 1;
        bytes += plan.length as usize;
    }
    ranges == 1 || (1..=COPIED_BYTES_MAX).contains(&bytes)
}

/// Writes a partition's entry with its records: from a recent append, or else as a file range.
#[inline]
fn write_partition(
    writer: &mut FetchResponseWriter,
    data: &PartitionData,
    entry: &Entry<Part>,
    is_from_memory: bool,
) {
    let Some(ReadDone { plan: Some(plan), recent, .. }) = entry.state.done() else {
        return writer.partition(data, None);
    };

    if is_from_memory
        && let Some(append) = recent
        && let Some(records) = append.records(plan)
    {
        if records.len() <= COPIED_BYTES_MAX {
            return writer.copied_partition(data, records);
        }
        return writer.partition(data, Some(Chunk::Bytes(append.share(records))));
    }

    let range =
        Chunk::File { file: plan.file.clone(), position: plan.position, length: plan.length };
    writer.partition(data, Some(range));
}

/// Lists the partitions that have something to report, and drops the records beyond `max_bytes`.
///
/// The first records are always kept. Others are omitted instead of truncated, because a client
/// that receives less than one whole batch concludes that the batch exceeds its size limit.
fn select(parts: &mut FetchSet<Part>, max_bytes: u32, included: &mut Vec<u32>) {
    let mut total = 0_u32;
    included.clear();
    parts.sort_active();

    parts.for_each_active(|slot, Entry { state: part, .. }| {
        let mut is_included = part.is_urgent();
        if let Some(Ok(done)) = &mut part.result {
            done.plan.take_if(|plan| total > 0 && plan.length > max_bytes.saturating_sub(total));
            total += done.plan.as_ref().map_or(0, |plan| plan.length);
            is_included |= done.plan.is_some() || part.reported != Some(done.offsets());
        }
        if is_included {
            included.push(slot);
        }
    });
}

/// Builds a partition's response entry, without its records.
#[inline]
fn partition_data(
    cx: &Context,
    network: &Network,
    fetch: &Fetch,
    entry: &Entry<Part>,
) -> PartitionData {
    let read_committed = fetch.requester.read_committed;
    let partition_index = entry.request.partition;
    let mut data = PartitionData { partition_index, high_watermark: -1, ..Default::default() };

    if let Some(done) = entry.state.done() {
        (data.high_watermark, data.log_start_offset) = done.offsets();
        data.last_stable_offset = done.last_stable_offset;
        // Followers and mirrors send a log start offset, and consumers do not.
        data.has_all_deletions = done.has_all_deletions && entry.request.log_start_offset >= 0;
        match done.redirect {
            None => {}
            Some(ReadRedirect::Diverging(epoch, end_offset)) => {
                data.diverging_epoch = EpochEndOffset { epoch, end_offset };
            }
            Some(ReadRedirect::ReadAt(broker)) => data.preferred_read_replica = broker.0,
        }
        let aborted = done.plan.iter().flat_map(|plan| &plan.aborted).map(aborted_transaction);
        data.aborted_transactions = if read_committed { Some(aborted.collect()) } else { None };
    } else if let Some(Err(error)) = entry.state.result {
        data.error_code = error.code();
        cx.counters.errors.add(fetch.to.api, data.error_code);
        // As in Kafka, the list is empty for an unknown partition and null for other errors.
        if (entry.state.id.is_some() || error == ErrorCode::NotLeaderOrFollower) && !read_committed
        {
            data.aborted_transactions = None;
        }

        // A client that used the wrong broker gets the current leader. Source: KIP-951.
        if fetch.to.version >= HINT_FROM
            && matches!(error, ErrorCode::NotLeaderOrFollower | ErrorCode::FencedLeaderEpoch)
            && let Ok(topic) = find_topic(&cx.image, &entry.topic, |_| true)
            && let Some(partition) = topic.partition(partition_index)
        {
            data.current_leader = LeaderIdAndEpoch {
                leader_id: network
                    .listener_view(cx, fetch.to.client)
                    .advertised(topic, partition)
                    .leader,
                leader_epoch: partition.leader_epoch,
            };
        }
    }
    data
}

/// Builds the entry that makes a consumer skip a producer's records up to its next marker.
const fn aborted_transaction(txn: &AbortedTxn) -> AbortedTransaction {
    AbortedTransaction { producer_id: txn.producer_id.0, first_offset: txn.first_offset.0 }
}

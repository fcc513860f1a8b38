//! Fetches from one broker of the source, as a `read_uncommitted` consumer with a fetch session.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use millrace_io::Mono;
use millrace_io::rate::RateLimiter;
use millrace_net::fetch_response::{ReplicaData, ReplicaResponse, TOPIC_IDS_FROM};
use millrace_net::fetch_session::ClientSession;
use millrace_net::messages::fetch::{FetchPartition, FetchRequest};
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic,
};
use millrace_net::{ApiKey, ErrorCode};
use millrace_wire::Uuid;

use crate::context::{OffsetSpec, PartitionId};
use crate::mirrors::env::Env;
use crate::mirrors::partition::{Mirrored, Want};
use crate::network::{FetchSize, InFlightRequest, SourceChannel};

/// How long a fetch waits for a partition that is not ready to be part of it.
const RECHECK_MS: u16 = 100;
/// The shortest interval between fetches that bring nothing, for a source that responds at once.
const EMPTY_FETCH_INTERVAL_MS: u64 = 20;
/// While the throttle delays fetches, the source's ends are requested at this interval.
const REFRESH_MS: u64 = 500;

pub(super) type Partitions = BTreeMap<PartitionId, Mirrored>;

/// This shard's part of a mirror's throttle, which the controller assigns.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// The bytes per second, or `None` if the mirror has no throttle.
    pub rate: Option<u64>,
    limiter: RateLimiter,
}

impl Throttle {
    /// Returns how long the next fetch must wait, in ms.
    fn wait_ms(&self, now: Mono) -> u64 {
        let Some(rate) = self.rate else { return 0 };
        // The wait is capped, because the rate may change in the meantime.
        (self.limiter.delay_ns(now, rate) / 1_000_000).min(RECHECK_MS.into())
    }

    fn charge(&self, now: Mono, bytes: usize) {
        if let Some(rate) = self.rate {
            self.limiter.charge(now, rate, bytes as u64);
        }
    }
}

#[derive(Debug)]
pub(super) struct Fetcher {
    channel: SourceChannel,
    members: BTreeSet<PartitionId>,
    /// The members that the next fetch examines. All others are fetched from unchanged offsets.
    active: BTreeSet<PartitionId>,
    requested: BTreeMap<PartitionId, FetchPartition>,
    /// The source's high watermarks of the partitions that may be behind them.
    source_ends: BTreeMap<PartitionId, i64>,
    /// The partitions and look-ups of the ListOffsets request in flight.
    seeking: Vec<(PartitionId, OffsetSpec)>,
    /// Whether that request only refreshes the source's ends.
    is_refreshing: bool,
    refreshed_at: Mono,
    /// The local id and the name of each topic, by its id in the session.
    topics: BTreeMap<Uuid, (Uuid, Arc<str>)>,
    /// Whether the source has no id for one of the topics.
    uses_names: bool,
    session: ClientSession,
    /// The members have changed, so the next fetch opens a new session.
    is_outdated: bool,
    /// The number of fetches that listed all partitions.
    full_fetches: usize,
    /// The earliest time of the next request.
    not_before: Mono,
    pub wake_at: Option<Mono>,
    /// When the broker last responded without being throttled.
    pub responded_at: Mono,
}

/// Returns the id of a partition's topic in a session. A source without ids is sent only names.
fn session_id(partition: &Mirrored) -> Uuid {
    if partition.source_id == Uuid::ZERO { partition.id.topic } else { partition.source_id }
}

impl Fetcher {
    pub(super) fn new(node: i32) -> Self {
        Self {
            channel: SourceChannel::Fetch(node),
            members: BTreeSet::new(),
            active: BTreeSet::new(),
            requested: BTreeMap::new(),
            source_ends: BTreeMap::new(),
            seeking: Vec::new(),
            is_refreshing: false,
            refreshed_at: Mono(0),
            topics: BTreeMap::new(),
            session: ClientSession::default(),
            uses_names: false,
            is_outdated: false,
            full_fetches: 0,
            not_before: Mono(0),
            wake_at: None,
            responded_at: Mono(0),
        }
    }

    pub(super) fn add(&mut self, partition: &Mirrored, now: Mono) {
        self.members.insert(partition.id);
        self.uses_names |= partition.source_id == Uuid::ZERO;
        let topic = (partition.id.topic, Arc::clone(&partition.topic));
        self.topics.insert(session_id(partition), topic);
        self.is_outdated = true;
        self.wake_at = Some(now);
    }

    /// Removes a partition. The response in flight is ignored for it.
    pub(super) fn remove(&mut self, id: PartitionId) {
        self.members.remove(&id);
        self.requested.remove(&id);
        self.source_ends.remove(&id);
        self.seeking.retain(|(other, _)| *other != id);
        self.is_outdated = true;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns when the broker last responded, if the fetches include this partition.
    pub(super) fn fetched_at(&self, id: PartitionId) -> Option<Mono> {
        self.requested.contains_key(&id).then_some(self.responded_at)
    }

    /// Examines a partition again, because its log or its state has changed.
    pub(super) fn activate(&mut self, id: PartitionId, now: Mono) {
        self.active.insert(id);
        // Without a timer, the fetcher waits for its channel, whose next event runs it.
        if self.wake_at.is_some() {
            self.wake_at = Some(now);
        }
    }

    /// Sends the next request, unless one is in flight or must wait.
    pub(super) fn run(
        &mut self,
        env: &mut Env<'_>,
        partitions: &mut Partitions,
        throttle: &Throttle,
    ) {
        self.wake_at = None;
        if !env.is_free(self.channel) {
            return;
        }

        let now = env.now();
        let throttled_ms = throttle.wait_ms(now);
        // While the throttle delays fetches, the source's ends are requested to measure the lag.
        let is_refresh_due = self.responded_at.max(self.refreshed_at).plus_ms(REFRESH_MS) <= now;
        self.is_refreshing = throttled_ms > 0 && is_refresh_due && !self.is_empty();
        if self.is_refreshing {
            self.refreshed_at = now;
            self.seeking = self.members.iter().map(|id| (*id, OffsetSpec::Latest)).collect();
            return env.call(self.channel, &list_offsets(partitions, &self.seeking), i16::MAX);
        }

        let earliest_request = self.not_before.max(now.plus_ms(throttled_ms));
        if earliest_request > now {
            self.wake_at = Some(earliest_request);
            return;
        }

        if std::mem::take(&mut self.is_outdated) {
            self.session = ClientSession::default();
        }
        if self.session.needs_full_fetch() {
            self.active.clone_from(&self.members);
        }

        self.seeking.clear();
        let mut held_until = now;
        for id in &self.active {
            self.requested.remove(id);
            match partitions.get_mut(id).map(|partition| partition.want(env)) {
                Some(Want::Records(position)) => {
                    self.requested.insert(*id, position);
                }
                Some(Want::Offset(spec)) => self.seeking.push((*id, spec)),
                Some(Want::Replication(since)) => {
                    held_until = held_until.max(since.plus_ms(RECHECK_MS.into()));
                }
                Some(Want::Nothing) | None => {}
            }
        }

        if !self.seeking.is_empty() {
            env.call(self.channel, &list_offsets(partitions, &self.seeking), i16::MAX);
        } else if held_until > now {
            self.wake_at = Some(held_until);
        } else if self.requested.is_empty() {
            self.wake_at = Some(now.plus_ms(RECHECK_MS.into()));
        } else {
            self.not_before = now.plus_ms(EMPTY_FETCH_INTERVAL_MS);
            self.fetch(env, partitions, throttle.rate);
        }
    }

    /// Sends a fetch with the changes of the active partitions. `rate` is the throttle, if any.
    fn fetch(&mut self, env: &mut Env<'_>, partitions: &Partitions, rate: Option<u64>) {
        // A throttled fetch asks for the bytes of a quarter of a second.
        let quantum = rate.map_or(u64::MAX, |rate| rate / 4 + 1);
        let channel = env.channel(self.channel);
        let Some(size) = env.network.peers().fetch_size(env.cx, channel) else { return };
        if size.has_grown() {
            self.enlarge_lagging(size.limit_growth(quantum));
        }

        let is_full = self.session.needs_full_fetch();
        let changed = self.active.iter().filter_map(|id| partitions.get(id));
        let changes = changed.map(|partition| {
            (session_id(partition), partition.id.index, self.requested.get(&partition.id))
        });
        let request = self.session.request(changes);
        // The partitions that are not ready stay active, so that the next fetch examines them
        // again.
        self.active.retain(|id| !self.requested.contains_key(id));

        if is_full {
            // Without a session, the source would always fill the response from the same partitions.
            self.full_fetches += 1;
            let topic_count = request.topics.len();
            request.topics.rotate_left(self.full_fetches % topic_count);
            for topic in &mut request.topics {
                let first = self.full_fetches / topic_count % topic.partitions.len();
                topic.partitions.rotate_left(first);
            }
        }

        // The session knows only topic ids, and older versions of Fetch need the names.
        let named = request.topics.iter_mut().map(|topic| (topic.topic_id, &mut topic.topic));
        let forgotten = request.forgotten_topics_data.iter_mut();
        for (id, name) in named.chain(forgotten.map(|topic| (topic.topic_id, &mut topic.topic))) {
            let (_, topic_name) = &self.topics[&id];
            (**topic_name).clone_into(name);
        }

        let limits = env.cx.setup.replicas;
        let wait_ms = if self.active.is_empty() { i32::MAX } else { RECHECK_MS.into() };
        request.max_wait_ms = limits.wait_ms_max.min(wait_ms);
        request.min_bytes = 1;
        request.max_bytes = size.response_bytes.min(i32::try_from(quantum).unwrap_or(i32::MAX));

        let version_max = if self.uses_names { TOPIC_IDS_FROM - 1 } else { i16::MAX };
        env.call(self.channel, request, version_max);
    }

    /// Divides the response among the partitions that are behind the source.
    fn enlarge_lagging(&mut self, size: FetchSize) {
        self.source_ends.retain(|id, end| {
            self.requested.get(id).is_some_and(|position| position.fetch_offset < *end)
        });

        let bytes = size.partition_bytes(self.source_ends.len());
        for id in &self.active {
            self.requested.entry(*id).and_modify(|position| position.partition_max_bytes = bytes);
        }
    }

    /// Handles a response. Returns true if a partition's leader may have changed.
    pub(super) fn on_response(
        &mut self,
        env: &mut Env<'_>,
        partitions: &mut Partitions,
        throttle: &Throttle,
        sent: InFlightRequest,
        frame: &Bytes,
    ) -> bool {
        if sent.key == ApiKey::ListOffsets {
            self.on_offsets(env, partitions, sent, frame);
            return false;
        }

        let Some(response) = self.decode(env, partitions, sent, frame) else {
            env.reject(self.channel, "its Fetch response is malformed");
            return true;
        };
        // If the source has lost the session, the next fetch opens a new one.
        if !self.session.on_response(response.error_code, response.session_id) {
            return false;
        }
        if response.error_code != 0 {
            env.reject(self.channel, &format!("Fetch fails with error {}", response.error_code));
            return true;
        }

        throttle.charge(env.now(), response.partitions.iter().map(|data| data.records.len()).sum());
        for data in &response.partitions {
            let Some((topic, _)) = self.topics.get(&data.topic_id) else { continue };
            let id = PartitionId { topic: *topic, index: data.index };
            if let Some(position) = self.requested.get(&id)
                && let Some(partition) = partitions.get_mut(&id)
            {
                partition.on_fetched(env, position.fetch_offset, data);
                self.source_ends.insert(id, data.high_watermark);
                // After progress, the next fetch need not keep the interval between empty fetches.
                if partition.changed_at == env.now() {
                    self.not_before = env.now();
                }
                self.active.insert(id);
            }
        }

        // A source that enforces a quota sends an empty response, which says nothing about its logs.
        if response.throttle_time_ms == 0 {
            self.responded_at = env.now();
            let is_empty = |data: &ReplicaData| {
                data.records.is_empty() && data.error_code == 0 && data.diverging.is_none()
            };
            if response.partitions.iter().all(is_empty) {
                for (id, position) in &self.requested {
                    partitions.entry(*id).and_modify(|partition| {
                        partition.on_no_records(env, position.fetch_offset);
                    });
                }
                self.active.clone_from(&self.members);
            }
        }

        response.partitions.iter().any(|data| data.error_code != 0)
    }

    /// Decodes a Fetch response. The topic names of older versions become the session's topic ids.
    fn decode(
        &self,
        env: &Env<'_>,
        partitions: &Partitions,
        sent: InFlightRequest,
        frame: &Bytes,
    ) -> Option<ReplicaResponse> {
        if sent.version >= TOPIC_IDS_FROM {
            return ReplicaResponse::read(frame, sent.version).ok();
        }

        let id_of = |name: &str, index| {
            let id = env.cx.partition_id(name, index).ok().filter(|id| self.members.contains(id));
            partitions.get(&id?).map(session_id)
        };
        Some(ReplicaResponse::from_named(sent.response::<FetchRequest>(frame)?, id_of))
    }

    /// Passes the results of a ListOffsets request to its partitions. A refresh only updates their
    /// source ends, and ignores errors.
    fn on_offsets(
        &self,
        env: &mut Env<'_>,
        partitions: &mut Partitions,
        sent: InFlightRequest,
        frame: &Bytes,
    ) {
        let response = sent.response::<ListOffsetsRequest>(frame).unwrap_or_default();
        let mut offsets = BTreeMap::new();
        for topic in &response.topics {
            for partition in &topic.partitions {
                let offset = if partition.error_code == 0 {
                    Ok(partition.offset)
                } else {
                    Err(partition.error_code)
                };
                offsets.insert((topic.name.as_str(), partition.partition_index), offset);
            }
        }

        for (id, _) in &self.seeking {
            let Some(partition) = partitions.get_mut(id) else { continue };
            let topic = Arc::clone(&partition.topic);
            let offset = offsets.get(&(&*topic, id.index)).copied();
            if !self.is_refreshing {
                partition
                    .on_offset(env, offset.unwrap_or(Err(ErrorCode::OffsetNotAvailable.code())));
            } else if let Some(Ok(end)) = offset {
                partition.on_source_end(env.now(), end);
            }
        }
    }

    pub(super) fn on_lost(&mut self, env: &Env<'_>, partitions: &mut Partitions) {
        self.is_outdated = true;
        let error = env.failure(self.channel);
        for id in &self.members {
            let Some(partition) = partitions.get_mut(id) else { continue };
            partition.disconnect();
            partition.error = Some(error.clone());
        }
    }
}

fn list_offsets(partitions: &Partitions, ids: &[(PartitionId, OffsetSpec)]) -> ListOffsetsRequest {
    let partition = |(id, spec): &(PartitionId, OffsetSpec)| ListOffsetsPartition {
        partition_index: id.index,
        current_leader_epoch: partitions[id].leader.map_or(-1, |leader| leader.epoch),
        timestamp: spec.to_wire(),
    };

    let topics = ids.chunk_by(|(a, _), (b, _)| a.topic == b.topic).map(|of_topic| {
        let (first_id, _) = &of_topic[0];
        ListOffsetsTopic {
            name: partitions[first_id].topic.to_string(),
            partitions: of_topic.iter().map(partition).collect(),
        }
    });
    ListOffsetsRequest { replica_id: -1, topics: topics.collect(), ..Default::default() }
}

//! A model consumer that long-polls with or without fetch sessions, and reports what it reads to
//! the oracle.

use millrace_net::ErrorCode;
use millrace_net::messages::fetch::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, ForgottenTopic, PartitionData,
};
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
};
use millrace_world::{Rng, World};

use crate::link::{Link, error_of};
use crate::oracle::{Oracle, TopicPartition};
use crate::record;

/// The ListOffsets timestamp that selects the log start offset.
pub const EARLIEST: i64 = -2;
/// The ListOffsets timestamp that selects the high watermark.
pub const LATEST: i64 = -1;
/// The ListOffsets timestamp that selects the record with the largest timestamp.
pub const MAX_TIMESTAMP: i64 = -3;
/// The ListOffsets timestamp that selects the first offset on the leader's disk.
pub const EARLIEST_LOCAL: i64 = -4;
/// The ListOffsets timestamp that selects the last uploaded offset.
pub const LATEST_TIERED: i64 = -5;
/// The ListOffsets timestamp that selects the first offset that is not uploaded.
pub const EARLIEST_PENDING_UPLOAD: i64 = -6;
/// The first version of Fetch that has sessions.
const SESSIONS_FROM: i16 = 7;
/// The first version of Fetch that names topics by id.
const IDS_FROM: i16 = 13;

/// The settings of a model consumer.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// The Fetch version that the consumer uses.
    pub version: i16,
    /// Whether the consumer uses a fetch session, if its version supports them.
    pub session: Session,
    /// The maximum wait time of a fetch, in ms.
    pub wait_ms: i32,
    /// The minimum number of bytes that a fetch waits for.
    pub bytes_min: i32,
    /// The maximum number of bytes to fetch per partition.
    pub partition_bytes_max: i32,
    /// The maximum pause between fetches, in ns.
    pub pause_max: u64,
}

/// Whether a consumer uses incremental fetch sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Session {
    /// Every fetch lists all partitions.
    No,
    /// A fetch lists only the partitions that changed.
    Incremental,
}

/// A consumer that reads a set of partitions from the beginning.
#[derive(Debug)]
pub struct Consumer {
    name: String,
    profile: Profile,
    rng: Rng,
    link: Option<Link>,
    cursors: Vec<Cursor>,
    /// The id and the next epoch of the fetch session.
    session: Option<(i32, i32)>,
    in_flight: Option<InFlight>,
    wake: u64,
}

/// The consumer's progress in one partition.
#[derive(Debug)]
struct Cursor {
    tp: TopicPartition,
    position: i64,
    /// The position that was last sent in the fetch session.
    reported: Option<i64>,
    /// The acknowledged end when the current fetch was sent. The response must cover it.
    acked_end: i64,
    /// Whether the position is below the log's start, and must be reset with ListOffsets.
    needs_reset: bool,
    high_watermark: i64,
    /// Whether the topic is being deleted.
    is_deleted: bool,
}

#[derive(Debug)]
enum InFlight {
    Fetch,
    /// A ListOffsets request for the start of the partition with this cursor index.
    Earliest(usize),
}

impl Consumer {
    /// Creates a consumer for the partitions in `topic_partitions`.
    pub fn new(
        name: String,
        profile: Profile,
        topic_partitions: &[TopicPartition],
        rng: Rng,
    ) -> Self {
        let cursor = |&tp: &TopicPartition| Cursor {
            tp,
            position: 0,
            reported: None,
            acked_end: 0,
            needs_reset: false,
            high_watermark: 0,
            is_deleted: false,
        };
        Self {
            name,
            profile,
            rng,
            link: None,
            cursors: topic_partitions.iter().map(cursor).collect(),
            session: None,
            in_flight: None,
            wake: 0,
        }
    }

    /// Returns when the client is next due to act.
    pub const fn wake(&self) -> u64 {
        self.wake
    }

    /// Returns the client's connection, if it has one.
    pub const fn link(&self) -> Option<&Link> {
        self.link.as_ref()
    }

    /// Whether the consumer has read all acknowledged records.
    pub fn is_done(&self, oracle: &Oracle) -> bool {
        let at_end = |cursor: &Cursor| {
            cursor.is_deleted || cursor.position >= oracle.partition(cursor.tp).known_end()
        };
        self.cursors.iter().all(at_end)
    }

    /// Returns the consumer's position in each partition, for diagnostics.
    pub fn positions(&self) -> Vec<(TopicPartition, i64)> {
        self.cursors.iter().map(|cursor| (cursor.tp, cursor.position)).collect()
    }

    /// Handles a power loss by abandoning the request in flight. Records may have been lost.
    pub fn on_power_loss<M>(&mut self, world: &mut World<M>) {
        if let Some(link) = &self.link {
            world.client_reset(link.client());
        }
        self.on_disconnected(world);
    }

    /// Rewinds the consumer after records from `end` onwards were lost, as the contract allows.
    pub fn on_loss(&mut self, tp: TopicPartition, end: i64) {
        for cursor in self.cursors.iter_mut().filter(|cursor| cursor.tp == tp) {
            cursor.position = cursor.position.min(end);
            cursor.high_watermark = 0;
        }
    }

    /// Runs the client when its wake-up time is reached.
    pub fn on_wake<M>(&mut self, world: &mut World<M>, oracle: &Oracle) {
        // The response sets an earlier time.
        self.wake = world.time() + 1_000_000_000;
        if self.link.is_none() {
            self.link = Some(Link::connect(world));
        }
        if self.in_flight.is_some() {
            return;
        }

        for cursor in &mut self.cursors {
            cursor.is_deleted |= oracle.topics[cursor.tp.topic].is_being_deleted;
        }
        match self.cursors.iter().position(|cursor| cursor.needs_reset && !cursor.is_deleted) {
            Some(index) => self.request_earliest(world, oracle, index),
            None => self.fetch(world, oracle),
        }
    }

    /// Handles incoming data or a closed connection.
    pub fn on_readable<M>(&mut self, world: &mut World<M>, oracle: &mut Oracle) {
        while let Some(link) = &mut self.link
            && let Some(frame) = link.receive(world)
        {
            if let Err(violation) = self.on_response(world, oracle, &frame) {
                oracle.fail(format!("{}: {violation}", self.name));
                return;
            }
        }

        if self.link.as_ref().is_some_and(|link| link.has_ended(world)) {
            self.on_disconnected(world);
        }
    }

    /// Whether the session's current fetch does not wait, and must report all acknowledged records.
    fn is_probing(&self) -> bool {
        self.session.is_some_and(|(_, epoch)| epoch % 4 == 0)
    }

    fn fetch<M>(&mut self, world: &mut World<M>, oracle: &Oracle) {
        let in_session =
            self.profile.session == Session::Incremental && self.profile.version >= SESSIONS_FROM;
        let session = if in_session { self.session } else { None };
        let mut request = FetchRequest {
            max_wait_ms: if self.is_probing() { 0 } else { self.profile.wait_ms },
            min_bytes: self.profile.bytes_min,
            max_bytes: 1 << 20,
            session_id: session.map_or(0, |(id, _)| id),
            // Epoch 0 opens a session, and -1 fetches without one.
            session_epoch: session.map_or(if in_session { 0 } else { -1 }, |(_, epoch)| epoch),
            ..FetchRequest::default()
        };

        // Like a client with buffered records, one fetch in eight forgets every second partition.
        let is_forgetting = session.is_some_and(|(_, epoch)| epoch % 8 == 3);

        let cursors = self.cursors.iter_mut().filter(|cursor| !cursor.is_deleted);
        for (index, cursor) in cursors.enumerate() {
            let topic = &oracle.topics[cursor.tp.topic];
            let partition = i32::try_from(cursor.tp.partition).expect("few partitions");
            if is_forgetting && index % 2 == 1 {
                cursor.reported = None;
                request.forgotten_topics_data.push(ForgottenTopic {
                    topic: topic.name.clone(),
                    topic_id: topic.id,
                    partitions: vec![partition],
                });
                continue;
            }

            // The response's high watermark must cover what is acknowledged by now.
            cursor.acked_end = oracle.visible_end(cursor.tp);
            // An incremental fetch omits the partitions whose position has not changed.
            if session.is_some() && cursor.reported == Some(cursor.position) {
                continue;
            }
            cursor.reported = Some(cursor.position);

            let part = FetchPartition {
                partition,
                fetch_offset: cursor.position,
                partition_max_bytes: self.profile.partition_bytes_max,
                ..FetchPartition::default()
            };
            match request.topics.iter_mut().find(|data| data.topic_id == topic.id) {
                Some(data) => data.partitions.push(part),
                None => request.topics.push(FetchTopic {
                    topic: topic.name.clone(),
                    topic_id: topic.id,
                    partitions: vec![part],
                }),
            }
        }

        let Some(link) = &mut self.link else { return };
        link.send(world, &request, self.profile.version);
        self.in_flight = Some(InFlight::Fetch);
    }

    fn request_earliest<M>(&mut self, world: &mut World<M>, oracle: &Oracle, index: usize) {
        let request = list_offsets(oracle, &[self.cursors[index].tp], EARLIEST);
        let Some(link) = &mut self.link else { return };
        link.send(world, &request, 5);
        self.in_flight = Some(InFlight::Earliest(index));
    }

    fn on_response<M>(
        &mut self,
        world: &World<M>,
        oracle: &mut Oracle,
        frame: &[u8],
    ) -> Result<(), String> {
        let Some(link) = &mut self.link else { return Ok(()) };
        self.wake = world.time() + self.rng.below(self.profile.pause_max.max(1));

        match self.in_flight.take() {
            None => Err("a response that nobody asked for".to_owned()),
            Some(InFlight::Earliest(index)) => {
                let response = link.take::<ListOffsetsRequest>(frame)?;
                let cursor = &mut self.cursors[index];
                if let Some(offset) = listed_offset(&response, oracle, cursor.tp)? {
                    let deletable_end = oracle.partition(cursor.tp).deletable_end();
                    if offset > deletable_end && !oracle.topics[cursor.tp.topic].is_being_deleted {
                        return Err(format!("{:?} starts at {offset}", cursor.tp));
                    }
                    cursor.position = offset;
                    cursor.needs_reset = false;
                }
                Ok(())
            }
            Some(InFlight::Fetch) => {
                let response = link.take::<FetchRequest>(frame)?;
                self.on_fetched(world, oracle, &response)
            }
        }
    }

    /// Advances the fetch session, and checks and consumes each partition's records.
    fn on_fetched<M>(
        &mut self,
        world: &World<M>,
        oracle: &mut Oracle,
        response: &FetchResponse,
    ) -> Result<(), String> {
        if response.error_code != 0 {
            let error = ErrorCode::from_code(response.error_code);
            let is_session_error = matches!(
                error,
                Some(
                    ErrorCode::FetchSessionIdNotFound
                        | ErrorCode::InvalidFetchSessionEpoch
                        | ErrorCode::FetchSessionTopicIdError
                )
            );
            if self.session.is_none() || !is_session_error {
                return Err(format!("fetch failed: {error:?}"));
            }
            self.forget_session();
            return Ok(());
        }

        // Unless it is throttled, a probing fetch must list every partition that has new records.
        let is_complete = self.is_probing() && response.throttle_time_ms == 0;
        self.session = match self.session {
            _ if response.session_id == 0 => None,
            Some((id, epoch)) if id == response.session_id => Some((id, epoch + 1)),
            Some(_) | None => Some((response.session_id, 1)),
        };

        for data in &response.responses {
            for part in &data.partitions {
                let name = &data.topic;
                let by_name = self.profile.version < IDS_FROM;
                let cursor = self.cursors.iter_mut().find(|cursor| {
                    let topic = &oracle.topics[cursor.tp.topic];
                    let is_same_topic =
                        if by_name { topic.name == *name } else { topic.id == data.topic_id };
                    is_same_topic
                        && usize::try_from(part.partition_index) == Ok(cursor.tp.partition)
                });
                let cursor =
                    cursor.ok_or_else(|| format!("unasked: {name} {}", part.partition_index))?;
                cursor.on_data(oracle, part)?;
                // The check below concerns only the partitions that the response omits.
                cursor.acked_end = 0;
            }
        }

        let mut live =
            self.cursors.iter().filter(|cursor| !oracle.topics[cursor.tp.topic].is_being_deleted);
        if is_complete
            && let Some(cursor) = live.find(|cursor| cursor.high_watermark < cursor.acked_end)
        {
            return Err(format!("{:?}: the session omits acknowledged records", cursor.tp));
        }

        if self.cursors.iter().any(|cursor| cursor.needs_reset) {
            self.wake = world.time() + self.rng.below(50_000_000);
        }
        Ok(())
    }

    fn on_disconnected<M>(&mut self, world: &World<M>) {
        self.link = None;
        self.in_flight = None;

        // A session outlives its connection, so the consumer sometimes tries the old one. The last
        // request may not have arrived, so the next one lists all partitions.
        let session = self.session;
        self.forget_session();
        if session.is_some() && self.rng.chance_per_mille(300) {
            self.session = session;
        }
        self.wake = world.time() + self.rng.between(5_000_000, 200_000_000);
    }

    fn forget_session(&mut self) {
        self.session = None;
        for cursor in &mut self.cursors {
            cursor.reported = None;
        }
    }
}

impl Cursor {
    /// Checks a partition's error and offsets, reports its records to the oracle, and advances.
    fn on_data(&mut self, oracle: &mut Oracle, part: &PartitionData) -> Result<(), String> {
        let tp = self.tp;
        let error = error_of(part.error_code)?;
        let partition = oracle.partition(tp);
        let is_being_deleted = oracle.topics[tp.topic].is_being_deleted;

        // If topics are fetched by name, the response may be about a new topic of the same name.
        if error == ErrorCode::OffsetOutOfRange && !is_being_deleted {
            if self.position >= partition.deletable_end() {
                return Err(format!("{tp:?}: {} is reported as out of range", self.position));
            }
            self.needs_reset = true;
            return Ok(());
        }
        if !error.is_none() {
            let is_transient = error.is_retriable() || error == ErrorCode::KafkaStorageError;
            if is_transient || is_being_deleted {
                return Ok(());
            }
            return Err(format!("{tp:?}: {}", error.name()));
        }
        if is_being_deleted {
            return Ok(());
        }

        let high_watermark = part.high_watermark;
        let log_start = part.log_start_offset.max(0);
        oracle.on_bounds(tp, log_start, part.last_stable_offset, high_watermark);
        if high_watermark < self.acked_end {
            return Err(format!(
                "{tp:?}: high watermark {high_watermark}, acknowledged up to {}",
                self.acked_end
            ));
        }
        if high_watermark < self.high_watermark {
            let before = self.high_watermark;
            return Err(format!("{tp:?}: high watermark {high_watermark}, {before} before"));
        }
        self.high_watermark = high_watermark;

        let records = record::read(part.records.as_deref().unwrap_or_default());
        // After a failed fsync, the page cache may have dropped these bytes.
        if records.is_err() && oracle.is_suspect(tp) {
            return Ok(());
        }
        let records =
            records.map_err(|violation| format!("{tp:?} from {}: {violation}", self.position))?;

        for (offset, id) in records {
            if offset.0 < self.position {
                continue;
            }
            if offset.0 != self.position {
                return Err(format!("{tp:?}: {} follows {}", offset.0, self.position - 1));
            }
            if offset.0 >= high_watermark {
                return Err(format!("{tp:?}: {} is not below {high_watermark}", offset.0));
            }

            oracle.on_read(tp, offset.0, id);
            self.position += 1;
        }
        Ok(())
    }
}

/// Builds a ListOffsets request for the given partitions.
pub fn list_offsets(
    oracle: &Oracle,
    topic_partitions: &[TopicPartition],
    timestamp: i64,
) -> ListOffsetsRequest {
    let mut request = ListOffsetsRequest { replica_id: -1, ..ListOffsetsRequest::default() };
    for tp in topic_partitions {
        let name = &oracle.topics[tp.topic].name;
        let part = ListOffsetsPartition {
            partition_index: i32::try_from(tp.partition).expect("few partitions"),
            timestamp,
            ..ListOffsetsPartition::default()
        };
        match request.topics.iter_mut().find(|topic| topic.name == *name) {
            Some(topic) => topic.partitions.push(part),
            None => {
                let partitions = vec![part];
                request.topics.push(ListOffsetsTopic { name: name.clone(), partitions });
            }
        }
    }
    request
}

/// Returns a partition's offset from a ListOffsets response, or `None` after a retriable error.
pub fn listed_offset(
    response: &ListOffsetsResponse,
    oracle: &Oracle,
    tp: TopicPartition,
) -> Result<Option<i64>, String> {
    let name = &oracle.topics[tp.topic].name;
    let topics = response.topics.iter().filter(|topic| topic.name == *name);
    let mut parts = topics.flat_map(|topic| &topic.partitions);
    let part = parts
        .find(|part| usize::try_from(part.partition_index) == Ok(tp.partition))
        .ok_or_else(|| format!("no response for {tp:?}"))?;

    match ErrorCode::from_code(part.error_code) {
        Some(ErrorCode::None) => Ok(Some(part.offset)),
        Some(error) if error.is_retriable() || error == ErrorCode::KafkaStorageError => Ok(None),
        other => Err(format!("{tp:?}: {other:?}")),
    }
}

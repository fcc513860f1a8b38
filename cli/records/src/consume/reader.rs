//! Fetches partitions from their leaders and prints their records.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use millrace_cli_base::cluster::{Cluster, check_topic};
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::isolation::{AbortFilter, Isolation};
use millrace_cli_base::offsets::{EARLIEST, offsets};
use millrace_cli_base::outage::Outage;
use millrace_cli_base::output;
use millrace_cli_base::selector::{group_by, indexes};
use millrace_cli_base::start::Start;
use millrace_collections::CollectTree as _;
use millrace_engine::{BatchEnd, BatchIter, LogRecord, OpenBatch};
use millrace_net::ErrorCode;
use millrace_net::messages::fetch::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, PartitionData,
};
use millrace_net::messages::metadata::MetadataResponseTopic;
use millrace_net::subscription::PartitionsByTopic;

use super::format::{format_record, record_json};
use super::group::Membership;
use super::position::{Position, Range, warn_of_open_transaction};
use super::{Consume, DECOMPRESSED_BYTES_MAX, WAIT_MS};

/// These limit the size of a fetch response, and of one partition in it.
const FETCH_BYTES: i32 = 32 << 20;
const PARTITION_BYTES: i32 = 4 << 20;
/// Without `--follow`, the command fails after an outage of this length.
const OUTAGE_TIME_MAX: Duration = Duration::from_secs(30);
/// `--follow` checks for new partitions at this interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Buffered output is flushed at this size.
const OUTPUT_BYTES: usize = 64 << 10;
/// Without `--follow`, a group member without partitions waits this long for others to revoke some.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause of a round that has nothing to fetch.
const IDLE_PAUSE: Duration = Duration::from_millis(100);

/// A topic name and a partition index.
type Key<'a> = (&'a str, i32);

struct Topic {
    metadata: MetadataResponseTopic,
    /// The number of partitions when the command started. `--from` applies only to those.
    initial_count: usize,
    is_deleted: bool,
}

pub(super) struct Reader<'a> {
    options: &'a Consume,
    isolation: Isolation,
    cluster: Cluster,
    topics: BTreeMap<&'a str, Topic>,
    /// When the leaders were last refreshed, or `None` if they are stale.
    refreshed_at: Option<Instant>,
    positions: BTreeMap<Key<'a>, Position>,
    /// The number of records that may still be printed. Setting it to zero stops the reader.
    remaining: u64,
    out: Vec<u8>,
    /// The offsets that may be committed once `out` is written.
    buffered: BTreeMap<Key<'a>, i64>,
    /// The error of standard output, or of the first partition that could not be read to its end.
    failure: Option<CliError>,
    group: Option<&'a Membership>,
    /// The assigned or followed partitions that have no position yet.
    unpositioned: PartitionsByTopic,
    /// When the partitions were chosen, or `None` during a rebalance.
    assigned_at: Option<Instant>,
    is_stopped: Arc<AtomicBool>,
}

impl<'a> Reader<'a> {
    /// Fails if a topic does not exist.
    pub(super) fn new(
        options: &'a Consume,
        isolation: Isolation,
        mut cluster: Cluster,
    ) -> Result<Self, CliError> {
        let mut topics = BTreeMap::new();
        for name in &options.topics {
            let metadata = cluster.topic(name, Cluster::NO_CREATE)?;
            let initial_count = metadata.partitions.len();
            topics.insert(name.as_str(), Topic { metadata, initial_count, is_deleted: false });
        }

        Ok(Self {
            options,
            isolation,
            cluster,
            topics,
            refreshed_at: Some(Instant::now()),
            positions: BTreeMap::new(),
            remaining: options.max.unwrap_or(u64::MAX),
            out: Vec::new(),
            buffered: BTreeMap::new(),
            failure: None,
            group: None,
            unpositioned: PartitionsByTopic::new(),
            assigned_at: None,
            is_stopped: Arc::default(),
        })
    }

    /// Reads the partitions that the options select. Without `--follow`, an unavailable one is reported at the end.
    pub(super) fn read_alone(mut self) -> Result<(), CliError> {
        let options = self.options;
        let isolation = self.isolation;
        for (name, Topic { metadata: topic, initial_count, .. }) in &self.topics {
            if let Some(missing) =
                options.partition.iter().find(|index| **index as usize >= *initial_count)
            {
                return Err(CliError::usage(format!("topic {name} has no partition {missing}"))
                    .hint(format!("its partitions are 0 to {}", initial_count.saturating_sub(1))));
            }

            let wanted = if options.partition.is_empty() {
                indexes(topic)
            } else {
                options.partition.clone()
            };
            if options.follow {
                // `run` finds these positions, and retries those that are unavailable.
                self.unpositioned.push(((*name).to_owned(), wanted));
                continue;
            }

            let range = Range::find(options, &mut self.cluster, topic, &wanted, isolation)?;
            self.positions.extend(
                range.positions.into_iter().map(|(index, position)| ((*name, index), position)),
            );
            self.failure = self.failure.or(range.unavailable);
        }

        self.assigned_at = Some(Instant::now());
        self.run()
    }

    /// Reads the partitions that a group assigns.
    pub(super) fn read_in_group(
        self,
        group: &'a Membership,
        is_stopped: Arc<AtomicBool>,
    ) -> Result<(), CliError> {
        Self { group: Some(group), is_stopped, ..self }.run()
    }

    /// Reads and prints until the reader is done. With `--follow`, it retries without a time limit.
    fn run(mut self) -> Result<(), CliError> {
        let mut outage = Outage::default();
        while !self.is_done() {
            let result = self.round();
            // Print what was read before handling any error.
            self.flush();
            match result {
                Ok(()) => outage.end(),
                Err(error) if !error.is_retriable() => return Err(error),
                Err(error) if !self.options.follow && outage.elapsed() > OUTAGE_TIME_MAX => {
                    return Err(error);
                }
                Err(error) => {
                    outage.pause(&error);
                    // The leaders may have changed, so the next round refreshes them.
                    self.refreshed_at = None;
                }
            }
        }

        if self.group.is_some() && self.positions.is_empty() && self.remaining > 0 {
            output::warn("the group assigned all partitions to its other members");
        }
        self.failure.map_or(Ok(()), Err)
    }

    /// Whether the reader was stopped, has read all its partitions, or has waited in vain for any.
    fn is_done(&self) -> bool {
        let is_at_end = |since: Instant| {
            if self.group.is_some() && self.positions.is_empty() {
                return !self.options.follow && since.elapsed() > ASSIGNMENT_TIMEOUT;
            }
            self.positions.values().all(Position::is_done)
        };
        self.remaining == 0
            || self.unpositioned.is_empty() && self.assigned_at.is_some_and(is_at_end)
    }

    /// Whether the rest of the fetched records must be discarded.
    const fn is_interrupted(&self) -> bool {
        self.remaining == 0 || self.assigned_at.is_none()
    }

    /// Makes one attempt to join the group.
    fn join(&mut self, group: &Membership) -> Result<(), CliError> {
        self.positions.clear();
        // The partition counts are only lower bounds, and the group's leader looks up the real
        // ones.
        if let Some(assigned) =
            group.join(&self.topics.keys().map(|name| ((*name).to_owned(), 0)).collect_tree())?
        {
            self.unpositioned = assigned;
            self.assigned_at = Some(Instant::now());
            self.refreshed_at = None;
        }
        Ok(())
    }

    /// Finds the positions that are missing. An unavailable partition does not hold up the others.
    fn find_positions(&mut self) -> Result<(), CliError> {
        let committed = self.group.map(|group| group.committed(&self.unpositioned)).transpose()?;
        let mut committed = committed.unwrap_or_default();
        let mut result = Ok(());

        for (name, mut wanted) in std::mem::take(&mut self.unpositioned) {
            // The leader of the group may assign a topic that this member did not subscribe to.
            let Some((&key, _)) = self.topics.get_key_value(name.as_str()) else { continue };
            match self.find_topic_positions(
                key,
                &wanted,
                &committed.remove(key).unwrap_or_default(),
            ) {
                Err(error) if !error.is_retriable() => return Err(error),
                positioned => result = result.and(positioned),
            }

            wanted.retain(|index| !self.positions.contains_key(&(key, *index)));
            if let Some(index) = wanted.first() {
                result = result.and(Err(CliError::unreachable(format!(
                    "{name} partition {index} has no leader yet"
                ))));
                self.unpositioned.push((name, wanted));
            }
        }
        result
    }

    /// Positions partitions at their committed offsets, or else according to `--from`.
    fn find_topic_positions(
        &mut self,
        name: &'a str,
        wanted: &[i32],
        committed: &BTreeMap<i32, i64>,
    ) -> Result<(), CliError> {
        let topic = &self.topics[name];
        let range =
            Range::find(self.options, &mut self.cluster, &topic.metadata, wanted, self.isolation)?;

        for (index, mut position) in range.positions {
            let end = range.ends[&index];
            if let Some(&offset) = committed.get(&index) {
                position.next = offset;
                // A commit may exceed the last stable offset, but not the high watermark.
                let end = range.high_watermarks[&index];
                if offset > end {
                    return Err(CliError::refused(format!(
                            "{name} partition {index} ends at offset {end}, but the group has committed {offset}"
                        ))
                        .hint("choose another offset with `millrace group reset`"));
                }
            } else if index as usize >= topic.initial_count {
                // The partition was added after the command started, so all its records are new.
                position.next = 0;
            } else if self.group.is_some() && self.options.from != Start::Beginning {
                // Without this commit, the next owner would apply --from again and skip newer records.
                position.next = position.next.min(end);
                self.buffered.insert((name, index), position.next);
            }
            self.positions.insert((name, index), position);
        }
        range.unavailable.map_or(Ok(()), Err)
    }

    /// Takes the next step: joins the group, finds missing positions, or fetches.
    fn round(&mut self) -> Result<(), CliError> {
        let is_old = |refreshed_at: Instant| {
            self.options.follow && refreshed_at.elapsed() > REFRESH_INTERVAL
        };
        if self.refreshed_at.is_none_or(is_old) {
            self.refresh()?;
        }

        match self.group {
            Some(group) if self.assigned_at.is_none() => self.join(group),
            _ if !self.unpositioned.is_empty() => match self.find_positions() {
                // The partitions that have a position are read while the others are retried.
                Err(error) if error.is_retriable() => self.fetch().and(Err(error)),
                positioned => positioned,
            },
            Some(_) | None => self.fetch(),
        }
    }

    /// Fetches once from every leader. No response is left outstanding, even after an error.
    fn fetch(&mut self) -> Result<(), CliError> {
        let mut unread = Vec::new();
        for (&(name, index), position) in &self.positions {
            if position.is_done() || self.topics[name].is_deleted {
                continue;
            }
            let partition = FetchPartition {
                partition: index,
                fetch_offset: position.next,
                partition_max_bytes: PARTITION_BYTES,
                ..Default::default()
            };
            unread.push((position.leader, (name, partition)));
        }

        // Send all requests before waiting for the first response.
        let mut sent = Vec::new();
        for (leader, partitions) in group_by(unread) {
            let topics = group_by(partitions).map(|(name, partitions)| FetchTopic {
                topic: name.to_owned(),
                topic_id: self.topics[name].metadata.topic_id,
                partitions,
            });
            let request = FetchRequest {
                replica_id: -1,
                max_wait_ms: WAIT_MS,
                min_bytes: 1,
                max_bytes: FETCH_BYTES,
                isolation_level: self.isolation as i8,
                session_id: 0,
                session_epoch: -1,
                topics: topics.collect(),
                ..FetchRequest::default()
            };
            sent.push((
                leader,
                self.cluster.node(leader).and_then(|client| Ok(client.send(&request)?)),
            ));
        }
        if sent.is_empty() {
            std::thread::sleep(IDLE_PAUSE);
        }

        let mut result = Ok(());
        for (leader, sent) in sent {
            let response = sent
                .and_then(|sent| Ok(self.cluster.node(leader)?.receive::<FetchRequest>(sent)?));
            result = response.and_then(|response| self.on_response(leader, &response)).and(result);
        }
        result
    }

    fn on_response(&mut self, leader: i32, response: &FetchResponse) -> Result<(), CliError> {
        check(format_args!("fetch from broker {leader}"), response.error_code, None)?;

        let mut partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
        // A throttled response is empty even if records remain.
        let is_empty = response.throttle_time_ms == 0
            && partitions
                .all(|partition| partition.records.as_deref().unwrap_or_default().is_empty());
        // From version 13 on, the response identifies topics by id.
        let names: BTreeMap<_, _> =
            self.topics.iter().map(|(name, topic)| (topic.metadata.topic_id, *name)).collect_tree();

        let mut result = Ok(());
        for topic in &response.responses {
            let name = self.topics.get_key_value(topic.topic.as_str()).map(|(name, _)| name);
            let Some(&name) = name.or_else(|| names.get(&topic.topic_id)) else { continue };
            for partition in &topic.partitions {
                result = self
                    .on_partition((name, partition.partition_index), partition, is_empty)
                    .and(result);
            }
        }
        result
    }

    /// Handles one partition of a fetch response. `is_empty` refers to the whole response.
    fn on_partition(
        &mut self,
        key: Key<'a>,
        partition: &PartitionData,
        is_empty: bool,
    ) -> Result<(), CliError> {
        // A partition that was not requested is ignored.
        let Some(position) = self.positions.get_mut(&key) else { return Ok(()) };
        let readable_end = match self.isolation {
            Isolation::ReadUncommitted => partition.high_watermark,
            Isolation::ReadCommitted => partition.last_stable_offset,
        };
        position.on_response(is_empty, readable_end);
        let (name, index) = key;
        if position.is_wait_overdue(readable_end, partition.high_watermark) {
            warn_of_open_transaction(name, index, readable_end);
        }

        let next = position.next;
        let code = partition.error_code;
        if code == ErrorCode::OffsetOutOfRange.code() && self.skip_deleted(key, next)? {
            return Ok(());
        }

        let checked = check(format_args!("{name} partition {index} offset {next}"), code, None);
        match checked.and_then(|()| self.print_batches(key, partition)) {
            Err(error) if error.is_damage() || code == ErrorCode::CorruptMessage.code() => {
                self.on_damage(key, error);
                Ok(())
            }
            read => read,
        }
    }

    /// Prints the records of a partition's batches, up to the first corrupt batch.
    fn print_batches(&mut self, key: Key<'a>, partition: &PartitionData) -> Result<(), CliError> {
        let (name, index) = key;
        let mut filter = AbortFilter::new(partition, self.isolation);
        let mut batches = BatchIter::new(partition.records.as_deref().unwrap_or_default());

        for view in batches.by_ref() {
            let position = self.positions[&key];
            if self.is_interrupted() || position.is_done() {
                return Ok(());
            }

            let wanted = position.next..position.end.unwrap_or(i64::MAX);
            let after = view.header.next_offset().0;
            let damaged = |reason: &dyn std::fmt::Display| {
                let first = wanted.start.max(view.header.base_offset.0);
                CliError::damaged(format!("{name} partition {index} offset {first}: {reason}"))
                    .hint(format!(
                        "use --partition {index} --from {after} to continue after the corrupt batch"
                    ))
            };

            if !view.has_valid_crc() {
                return Err(damaged(&"CRC mismatch"));
            }
            if filter.is_visible(&view).map_err(|error| damaged(&error))? {
                let open = OpenBatch::open(&view, DECOMPRESSED_BYTES_MAX)
                    .map_err(|error| damaged(&error))?;
                for record in open.records() {
                    let record = record.map_err(|error| damaged(&error))?;
                    if wanted.contains(&record.offset.0) && self.options.filter.passes(&record) {
                        self.print(key, &record);
                    }
                    if self.is_interrupted() {
                        return Ok(());
                    }
                }
            }
            self.advance(key, after.min(wanted.end));
        }

        if let Some(BatchEnd::Corrupt { error, .. }) = batches.end() {
            let next = self.positions[&key].next;
            return Err(CliError::damaged(format!(
                "{name} partition {index} offset {next}: {error}"
            )));
        }
        Ok(())
    }

    /// Records that everything to be printed before `offset` is in the output buffer or written.
    fn advance(&mut self, key: Key<'a>, offset: i64) {
        if let Some(position) =
            self.positions.get_mut(&key).filter(|position| position.next < offset)
        {
            position.next = offset;
            self.buffered.insert(key, offset);
        }
    }

    /// Stops reading this partition. The others continue.
    fn on_damage(&mut self, key: Key<'a>, error: CliError) {
        self.positions.entry(key).and_modify(|position| position.end = Some(position.next));
        // Only the first error is returned, and `--follow` may never return.
        if self.failure.is_some() || self.options.follow {
            output::warn(&error.to_string());
        }
        self.failure.get_or_insert(error);
    }

    /// Skips to the log start offset if the requested records have been deleted. Returns whether they have.
    fn skip_deleted(&mut self, key: Key<'a>, next: i64) -> Result<bool, CliError> {
        let (name, index) = key;
        let starts = offsets(&mut self.cluster, &self.topics[name].metadata, &[index], EARLIEST)?;
        let Some(&start) = starts.get(&index).filter(|start| **start > next) else {
            return Ok(false);
        };

        output::warn(&format!(
            "{name} partition {index}: the records from offset {next} to {} have been deleted",
            start - 1
        ));
        self.advance(key, start);
        Ok(true)
    }

    /// Formats a record into the buffer, and flushes it if it is full or `--max` is reached.
    fn print(&mut self, key: Key<'a>, record: &LogRecord<'_>) {
        let (name, index) = key;
        self.remaining -= 1;
        self.options.order_warning.check_printed(self.options.from, record.timestamp);
        if self.options.common.json {
            self.out
                .extend_from_slice(output::json_line(&record_json(name, index, record)).as_bytes());
        } else {
            format_record(&mut self.out, &self.options.format, name, index, record);
        }

        if self.remaining == 0 || self.out.len() >= OUTPUT_BYTES {
            self.advance(key, record.offset.0 + 1);
            self.flush();
        }
    }

    /// Writes the buffer and passes its offsets to the group. Signals and rebalances take effect only here, where
    /// the positions match the output.
    fn flush(&mut self) {
        let written = if self.out.is_empty() { Ok(()) } else { output::data(&self.out) };
        self.out.clear();

        let offsets = std::mem::take(&mut self.buffered);
        if written.is_ok()
            && let Some(group) = self.group
        {
            group.on_printed(
                offsets.into_iter().map(|((name, index), offset)| (name, index, offset)),
            );
            if self.assigned_at.is_some() && group.must_join() {
                // The next round rejoins the group.
                self.assigned_at = None;
            }
        }

        if written.is_err() || self.is_stopped.load(Ordering::Relaxed) {
            // This stops the reader.
            self.remaining = 0;
            self.failure = written.err().or(self.failure.take());
        }
    }

    /// Refreshes the leaders. With `--follow`, it also tracks new partitions and deleted or recreated topics.
    fn refresh(&mut self) -> Result<(), CliError> {
        let options = self.options;
        let follows_all_partitions =
            options.follow && options.partition.is_empty() && self.group.is_none();
        let response = self.cluster.metadata(Some(&options.topics))?;
        let mut refreshed: BTreeMap<_, _> = response
            .topics
            .into_iter()
            .filter_map(|topic| Some((topic.name.clone()?, topic)))
            .collect_tree();
        let is_any_available = refreshed.values().any(|topic| topic.error_code == 0);

        for (&name, topic) in &mut self.topics {
            let Some(metadata) = refreshed.remove(name) else { continue };
            if let Err(error) = check_topic(&metadata) {
                // With `--follow`, a missing topic is skipped as long as another one is available.
                if !(options.follow && is_any_available && error.is_retriable()) {
                    return Err(error);
                }
                if !topic.is_deleted {
                    topic.is_deleted = true;
                    output::warn(error.message());
                }
                continue;
            }

            if metadata.topic_id != topic.metadata.topic_id {
                let message = format!("topic {name} was deleted and recreated");
                if !options.follow {
                    return Err(CliError::refused(message));
                }
                output::warn(&message);
                if follows_all_partitions {
                    // The new topic may have fewer partitions. They are added below.
                    self.positions.retain(|(other, _), _| *other != name);
                }
                self.positions
                    .range_mut((name, 0)..=(name, i32::MAX))
                    .for_each(|(_, position)| position.next = 0);
                // All its partitions now count as added, so `--from` does not apply to them.
                topic.initial_count = 0;
            }

            for partition in &metadata.partitions {
                let entry = self.positions.entry((name, partition.partition_index));
                let entry = entry.and_modify(|position| position.leader = partition.leader_id);
                if follows_all_partitions
                    && partition.partition_index as usize >= topic.initial_count
                {
                    entry.or_insert_with(|| Position::of_added(partition.leader_id));
                }
            }
            topic.metadata = metadata;
            topic.is_deleted = false;
        }

        self.refreshed_at = Some(Instant::now());
        Ok(())
    }
}

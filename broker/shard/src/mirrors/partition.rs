//! One mirrored partition at its leader: where it fetches, and what it does with the response.
//!
//! ```text
//! Unverified ─▶ Reading ─▶ Verifying ─▶ Copying ─▶ (any error, or another leader) ─▶ Unverified
//!                              └─▶ Seeking ─▶ the log restarts, or the partition fails
//! ```
//!
//! The source's log can change whenever the connection or its leader does. Copying therefore always
//! begins by fetching the last batch again and comparing it. Leader epochs alone would not do: a
//! source may have none, or may lose records without an election.

use std::sync::Arc;

use bytes::Bytes;
use millrace_client::error_name;
use millrace_engine::batch::{HEADER_BYTES, MAGIC, MAGIC_AT};
use millrace_engine::catch_up::CatchUp;
use millrace_engine::{BatchEnd, BatchHeader, BatchIter, Log, Offset, ValidatedBatch};
use millrace_io::slab::Key;
use millrace_io::{Mono, Op, WallMs};
use millrace_logging::target;
use millrace_mirror::protocol::{Progress, Stage};
use millrace_net::ErrorCode;
use millrace_net::fetch_response::ReplicaData;
use millrace_net::messages::fetch::FetchPartition;
use millrace_wire::Uuid;
use tracing::{error, warn};

use crate::context::{OffsetSpec, OwnerRequest, PartitionId, PartitionRead, ReadDone, TokenOwner};
use crate::mirrors::env::{Env, Pending};
use crate::mirrors::seal::Seal;
use crate::mirrors::source::Source;
use crate::replicas::copies::MirrorDelay;
use crate::replicas::valid_batches;

/// The first pause after an error, and how often it doubles.
const BACKOFF_MS: u64 = 100;
const BACKOFF_DOUBLINGS_MAX: u32 = 3;
/// The shortest time over which the rate is averaged, so that an early report does not inflate it.
const RATE_WINDOW_MS_MIN: u64 = 100;
/// A partition that either cluster holds up for so long reports an error.
const BLOCKED_MS_MAX: u64 = 5_000;
/// The source's end is outdated when its confirmation is overdue by this long.
const OVERDUE_MS_MAX: u64 = 1_500;
/// The limit on the source's offsets. It leaves room for the records after a promotion.
const OFFSET_MAX: i64 = i64::MAX / 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Unverified,
    /// The header of the log's last batch is being read for this request.
    Reading(Key),
    /// The last batch is fetched again. The source also checks its epoch, unless that is -1.
    Verifying(BatchHeader, i32),
    /// This offset was out of range, so the source's log start offset is needed.
    Seeking(i64),
    Copying,
}

/// The evidence that compaction has removed all offsets from the log's end to the source's. An empty
/// response is not enough, because a source with slow storage sends those too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GapCheck {
    /// A fetch was empty. The source must now return the last batch, and nothing after it.
    Refetch,
    /// It did. The source must now find no later record with at least this timestamp.
    Search(i64),
}

/// What a partition needs from the source's leader next.
pub(super) enum Want {
    Records(FetchPartition),
    /// The result of ListOffsets for this look-up.
    Offset(OffsetSpec),
    /// The ISR lacks the batches that were appended at this time and those before them.
    Replication(Mono),
    Nothing,
}

/// The leader of a partition at the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Leader {
    pub node: i32,
    pub epoch: i32,
}

#[derive(Debug)]
pub(super) struct Mirrored {
    pub id: PartitionId,
    pub topic: Arc<str>,
    /// The id of the source's topic, or zero.
    pub source_id: Uuid,
    /// This broker's leader epoch.
    pub epoch: i32,
    pub leader: Option<Leader>,
    /// Why the partition has stopped until the operator resumes it.
    pub failure: Option<String>,
    /// Why the last attempt has failed.
    pub error: Option<String>,
    pub seal: Seal,
    state: State,
    catch_up: CatchUp,
    /// Whether the source has responded without an error since the verification.
    is_connected: bool,
    /// Whether the source's leader has returned its latest offset. Until it does, its high watermark
    /// may be below records that its predecessor acknowledged. Source: KIP-207.
    is_source_settled: bool,
    errors: u32,
    retry_at: Mono,
    blocked_since: Option<Mono>,
    /// Whether the disk has no room for the source's next records.
    lacks_room: bool,
    awaited_epoch: Option<i32>,
    /// The next fetch waits until the high watermark is here, so two responses overlap at most.
    gate: i64,
    source_start: i64,
    source_end: Option<i64>,
    /// When a response last stated the source's end.
    source_end_at: Mono,
    /// The source has no records from this log's end up to this offset.
    pub gap_end: i64,
    /// The end of a suspected gap, and the next step of its check.
    gap_check: Option<(i64, GapCheck)>,
    /// Since when the source has returned no records, although it has reported more.
    starved_since: Option<Mono>,
    /// When the source's end or this log's last moved.
    pub changed_at: Mono,
    /// The partition has all records that the source had at this time. A new leader does not know it.
    caught_up_at: Option<Mono>,
    /// The source's high watermark at some time, which is the next value of `caught_up_at`.
    goal: Option<(i64, Mono)>,
    /// The bytes that were appended since `measured_at`.
    bytes: u64,
    measured_at: Mono,
}

impl Mirrored {
    pub(super) fn new(id: PartitionId, topic: Arc<str>, source_id: Uuid, now: Mono) -> Self {
        Self {
            id,
            topic,
            source_id,
            epoch: -1,
            leader: None,
            failure: None,
            error: None,
            seal: Seal::default(),
            state: State::Unverified,
            catch_up: CatchUp::default(),
            is_connected: false,
            is_source_settled: false,
            errors: 0,
            retry_at: now,
            blocked_since: None,
            lacks_room: false,
            awaited_epoch: None,
            gate: 0,
            source_start: 0,
            source_end: None,
            source_end_at: Mono(0),
            gap_end: 0,
            gap_check: None,
            starved_since: None,
            changed_at: now,
            caught_up_at: None,
            goal: None,
            bytes: 0,
            measured_at: now,
        }
    }

    /// Starts again, and keeps only what is known about the lag.
    pub(super) fn renew(&mut self, epoch: i32, now: Mono) {
        let Self { source_end, gap_end, caught_up_at, seal, catch_up, .. } = *self;
        let new = Self::new(self.id, Arc::clone(&self.topic), self.source_id, now);
        *self = Self { epoch, seal, catch_up, source_end, gap_end, caught_up_at, ..new };
    }

    /// Returns the time by which the partition may be behind the source, if a bound is known.
    pub(super) fn lag_seconds(&self, now: Mono) -> Option<u64> {
        self.caught_up_at.map(|at| now.since(at) / 1_000_000_000)
    }

    fn name(&self) -> String {
        format!("{}-{}", self.topic, self.id.index)
    }

    /// Makes the partition verify its last batch before it copies more.
    pub(super) fn disconnect(&mut self) {
        self.state = State::Unverified;
        self.is_connected = false;
        self.is_source_settled = false;
        self.gap_check = None;
    }

    pub(super) fn retry_later(&mut self, now: Mono, error: String) {
        self.disconnect();
        self.retry_at = now.plus_ms(BACKOFF_MS << self.errors.min(BACKOFF_DOUBLINGS_MAX));
        self.errors = self.errors.saturating_add(1);
        self.error = Some(error);
    }

    fn fail(&mut self, reason: String) {
        error!(
            target: target::REPLICATION,
            partition = self.name(),
            "mirroring has stopped: {reason}. The copied records are kept; delete the topic to copy \
             it again, or promote the mirror with --force"
        );

        self.disconnect();
        self.failure = Some(reason);
    }

    /// Whether the source's leader has an older epoch than a copied batch. It was either deposed,
    /// or given the files of another cluster.
    fn is_leader_older(&self, log: &Log) -> bool {
        let Some(leader) = self.leader else { return false };
        log.epochs().latest().is_some_and(|latest| (0..latest.epoch.0).contains(&leader.epoch))
    }

    /// Handles a source that lacks the last batch. A deposed leader does so without having lost it.
    fn on_diverged(&mut self, now: Mono, log: &Log, reason: String) {
        if self.is_leader_older(log) {
            let reason = "the source's leader epoch is older than that of the copied records";
            self.retry_later(now, reason.to_owned());
        } else {
            self.fail(reason);
        }
    }

    /// Looks up the partition's leader in the source's latest metadata, which may list all topics.
    /// If there is none, the reason becomes the partition's error, as far as it is known.
    pub(super) fn find_leader(&mut self, source: &Source, lists_all: bool) -> Option<Leader> {
        const GONE: &str = "the source no longer has it, or hides it from the mirror's user";
        if lists_all && !source.topics.contains_key(&*self.topic) {
            self.error = Some(GONE.to_owned());
        }
        if self.failure.is_some() {
            return None;
        }

        let topic = source.topics.get(&*self.topic)?;
        let has_ids = self.source_id != Uuid::ZERO && topic.topic_id != Uuid::ZERO;
        if topic.error_code == 0 && has_ids && self.source_id != topic.topic_id {
            self.fail(format!(
                "the source has recreated the topic: its id was {} and is {}",
                self.source_id, topic.topic_id
            ));
            return None;
        }

        let partition = topic.partitions.get(self.id.index as usize);
        self.error = Some(match partition {
            Some(partition) if source.brokers.contains_key(&partition.leader_id) => {
                return Some(Leader { node: partition.leader_id, epoch: partition.leader_epoch });
            }
            Some(_) => "it has no leader at the source".to_owned(),
            None if [0, ErrorCode::UnknownTopicOrPartition.code()].contains(&topic.error_code) => {
                GONE.to_owned()
            }
            None => source_error(topic.error_code),
        });
        None
    }

    /// Returns what to request from the source next. An unverified partition first reads its own
    /// last batch.
    pub(super) fn want(&mut self, env: &mut Env<'_>) -> Want {
        let now = env.now();
        let is_due = self.failure.is_none() && self.awaited_epoch.is_none() && self.retry_at <= now;
        let Some(leader) = self.leader else { return Want::Nothing };
        if !is_due {
            return Want::Nothing;
        }

        // The partition counts as blocked until it asks for records.
        self.blocked_since.get_or_insert(now);
        let Some(log) = env.replicas.mirrored_log(self.id) else { return Want::Nothing };
        let end = log.log_end_offset().0;
        let high_watermark = log.high_watermark().0;
        // An empty log has no last batch to verify.
        if self.state == State::Unverified && log.log_start_offset().0 == end {
            self.state = State::Copying;
        }

        // This is also true while the source's end is unknown.
        let has_all = self.source_end <= Some(end.max(self.gap_end));
        let (fetch_offset, last_fetched_epoch) = match self.state {
            State::Unverified if high_watermark == end => {
                let ticket = env.ticket(Pending::Tail(self.id));
                self.state = State::Reading(ticket.request);
                // A limit of one byte returns exactly the batch that contains the offset.
                let bytes_max = 1;
                let read_committed = false;
                let read =
                    OwnerRequest::Read(PartitionRead::at(end - 1, bytes_max, read_committed));
                env.replicas.request_locally(env.cx, self.id, ticket, read);
                return Want::Nothing;
            }
            State::Unverified | State::Reading(_) => return Want::Nothing,
            State::Seeking(_) => return Want::Offset(OffsetSpec::Earliest),
            State::Copying if let Some((_, GapCheck::Search(timestamp))) = self.gap_check => {
                return Want::Offset(OffsetSpec::Timestamp(timestamp));
            }
            // A new leader's high watermark may lag, so its latest offset must confirm the end.
            State::Copying if !self.is_source_settled && self.is_connected && has_all => {
                return Want::Offset(OffsetSpec::Latest);
            }
            // The last batch is fetched again. With an epoch of -1, the source checks no epoch.
            State::Verifying(..) if self.is_leader_older(log) => (end - 1, -1),
            State::Verifying(_, epoch) => (end - 1, epoch),
            // At most two responses may wait for replication.
            State::Copying if high_watermark < self.gate.min(end) => {
                return Want::Replication(self.changed_at);
            }
            State::Copying => {
                let delay =
                    if has_all { None } else { env.replicas.delays_mirror(env.cx, self.id) };
                self.lacks_room = delay == Some(MirrorDelay::Space);
                if delay.is_some() {
                    return Want::Nothing;
                }
                (end, -1)
            }
        };

        self.blocked_since = None;
        self.catch_up.on_request(env.cx.now.wall);
        Want::Records(FetchPartition {
            partition: self.id.index,
            current_leader_epoch: leader.epoch,
            fetch_offset,
            last_fetched_epoch,
            // Only a fetch with a log start offset learns whether its records lack deletions.
            log_start_offset: 0,
            partition_max_bytes: env.cx.setup.replicas.bytes_max,
            ..FetchPartition::default()
        })
    }

    /// Reads the header of the last batch, once the log has located it.
    pub(super) fn on_located(&mut self, env: &mut Env<'_>, key: Key, read: Option<ReadDone>) {
        // The partition may have started over since it requested the read.
        if self.state != State::Reading(key) {
            return;
        }

        let log = env.replicas.mirrored_log(self.id);
        let is_local = log.is_some_and(|log| log.local_start_offset() < log.log_end_offset());

        match read.map(|done| done.plan) {
            Some(Some(plan)) => {
                let key = env.ticket(Pending::Tail(self.id)).request;
                self.state = State::Reading(key);
                let token = TokenOwner::Mirror.token(key.slot);
                let length = u32::try_from(HEADER_BYTES).expect("a header is small");
                env.cx.ops.push(Op::Read {
                    token,
                    file: plan.file,
                    position: plan.position,
                    length,
                });
            }
            // Compaction has removed the batch.
            Some(None) if is_local => self.state = State::Copying,
            _ => self.on_tail(env.now(), key, None),
        }
    }

    /// Starts the verification with the header of the log's last batch, unless the read is stale.
    pub(super) fn on_tail(&mut self, now: Mono, key: Key, bytes: Option<Bytes>) {
        if self.state != State::Reading(key) {
            return;
        }

        match bytes.and_then(|bytes| BatchHeader::parse(&bytes).ok()) {
            Some(last) => self.state = State::Verifying(last, last.leader_epoch.0),
            None => self.retry_later(now, "its last batch cannot be read yet".to_owned()),
        }
    }

    /// Handles the response to a fetch from `offset`.
    pub(super) fn on_fetched(&mut self, env: &mut Env<'_>, offset: i64, data: &ReplicaData) {
        let Some(log) = env.replicas.mirrored_log(self.id) else { return self.disconnect() };
        let end = log.log_end_offset().0;
        let now = env.now();
        let is_out_of_range = data.error_code == ErrorCode::OffsetOutOfRange.code();

        match (self.state, data.diverging.filter(|(_, end)| *end >= 0)) {
            (State::Verifying(..), Some((_, source_end))) if source_end < end => {
                self.fail(format!(
                    "the source has truncated its log to offset {source_end}, but the mirror \
                     ends at {end}"
                ));
            }
            // The source may merely have forgotten the epoch, so the batch decides.
            (State::Verifying(last, 0..), diverging) if is_out_of_range || diverging.is_some() => {
                self.state = State::Verifying(last, -1);
            }
            _ if is_out_of_range => {
                self.state = State::Seeking(offset);
                self.is_connected = false;
                self.gap_check = None;
            }
            _ if data.error_code != 0 => self.retry_later(now, source_error(data.error_code)),
            (State::Verifying(last, _), _) => {
                self.source_end = Some(data.high_watermark);
                // Copying resumes if the source has the same last batch, or only later ones.
                match BatchIter::new(&data.records)
                    .find(|batch| batch.header.next_offset().0 >= end)
                {
                    Some(batch)
                        if batch.header.base_offset.0 >= end || is_same(&last, &batch.header) =>
                    {
                        if let Some((_, step)) = &mut self.gap_check {
                            *step = GapCheck::Search(last.max_timestamp.saturating_add(1).max(0));
                        }
                        self.state = State::Copying;
                        self.copy(env, data);
                    }
                    Some(_) => self.on_diverged(now, log, replaced(offset)),
                    // A new leader's high watermark lags for a moment.
                    None if data.high_watermark < end => {
                        self.error = Some(format!(
                            "the source ends at offset {}, but the mirror at {end}",
                            data.high_watermark
                        ));
                    }
                    None => {}
                }
            }
            // After a failed write, the response would leave a gap.
            (State::Copying, _) if offset == end => self.copy(env, data),
            _ => {}
        }
    }

    /// Appends the fetched batches that lie after the log's end.
    fn copy(&mut self, env: &mut Env<'_>, data: &ReplicaData) {
        let Some(log) = env.replicas.mirrored_log(self.id) else { return };
        let end = log.log_end_offset();
        let now = env.now();

        if !self.is_connected || self.source_end != Some(data.high_watermark) {
            self.changed_at = now;
        }
        self.is_connected = true;
        self.error = None;
        self.source_start = data.log_start_offset;
        self.source_end = Some(data.high_watermark);
        self.source_end_at = now;

        let valid = valid_batches(&data.records).take_while(is_current_format);
        let mut new_batches: Vec<_> =
            valid.skip_while(|batch| batch.header.next_offset() <= end).collect();
        let Some(first) = new_batches.first().map(|batch| batch.header) else {
            if has_unusable_batch(&data.records, end.0) {
                let reason = "is corrupt, or has a format from before Kafka 0.11";
                return self
                    .retry_later(now, format!("the source's batch at offset {end} {reason}"));
            }
            self.errors = 0;
            return;
        };

        self.gap_check = None;
        self.starved_since = None;
        if !log.can_append_replica(&first) {
            return self.fail(replaced(end.0 - 1));
        }
        self.catch_up.on_response(data.has_all_deletions);
        if !self.catch_up.admits(env.cx.now.wall, log, &data.records, Offset(data.high_watermark)) {
            return self.fail(format!(
                "it was behind for longer than delete.retention.ms, and the source may have \
                 compacted away deletions or aborts after offset {end}"
            ));
        }

        // A segment's index cannot span such a gap.
        if log.size_bytes() == 0 && first.base_offset.0 - end.0 > i64::from(i32::MAX / 2) {
            return env.replicas.restart_mirrored(env.cx, self.id, first.base_offset.0);
        }

        // Batches wait until this broker's leader epoch is above theirs.
        if let Some(first_held) =
            new_batches.iter().position(|batch| batch.header.leader_epoch.0 >= self.epoch)
        {
            self.awaited_epoch =
                new_batches.drain(first_held..).map(|batch| batch.header.leader_epoch.0).max();
        }
        // The rest is fetched again when the disk has room for it.
        let copied = env.replicas.partitions().get(self.id);
        let mut room = copied.map_or(0, |partition| partition.copy_room(env.cx));
        new_batches.retain(|batch| {
            let fits = room > 0;
            room = room.saturating_sub(batch.bytes.len() as u64);
            fits
        });
        if new_batches.is_empty() {
            return;
        }

        self.gate = end.0;
        self.gap_end = 0;
        self.changed_at = now;
        let ticket = env.ticket(Pending::Append(self.id));
        if env.replicas.append_mirrored(env.cx, self.id, &new_batches, ticket) {
            let bytes = new_batches.iter().map(|batch| batch.bytes.len() as u64).sum();
            env.cx.counters.mirror_bytes.add(bytes);
            self.bytes += bytes;
            self.errors = 0;
        } else {
            env.requests.remove(ticket.request);
            self.retry_later(now, "its log in this cluster accepts no writes".to_owned());
        }
    }

    /// Handles a response without any records, although the source had room for them.
    pub(super) fn on_no_records(&mut self, env: &Env<'_>, offset: i64) {
        let Some(log) = env.replicas.mirrored_log(self.id) else { return };
        let Some(source_end) = self.source_end.filter(|end| *end > offset && *end < OFFSET_MAX)
        else {
            return;
        };

        let end = log.log_end_offset().0;
        let has_all = source_end <= end.max(self.gap_end);
        if !has_all {
            self.starved_since.get_or_insert(env.now());
        }
        // Only compaction can leave offsets without records at the end of the source's log.
        if !log.spec().config.cleanup_compact {
            return;
        }

        if has_all && matches!(self.state, State::Verifying(..)) {
            // The source's compaction has removed the last batch.
            self.state = State::Copying;
            self.is_connected = true;
            self.error = None;
        } else if !has_all && self.state == State::Copying {
            // Slow storage also causes empty responses, so the gap must be confirmed.
            let is_empty = log.log_start_offset().0 == end;
            let step = if is_empty { GapCheck::Search(0) } else { GapCheck::Refetch };
            self.gap_check = Some((source_end, step));
            self.state = State::Unverified;
        }
    }

    /// Ends the check of a gap. `record_offset` is the offset of a record at the source, or -1.
    fn on_gap_searched(&mut self, env: &Env<'_>, gap_end: i64, record_offset: i64) {
        self.gap_check = None;
        let log = env.replicas.mirrored_log(self.id);
        if log.is_some_and(|log| record_offset < log.log_end_offset().0) {
            self.gap_end = gap_end;
        }
    }

    /// Handles the offset that [`Want::Offset`] asked for, or the error code of its look-up.
    pub(super) fn on_offset(&mut self, env: &mut Env<'_>, result: Result<i64, i16>) {
        match result {
            Ok(offset) if let Some((gap_end, GapCheck::Search(_))) = self.gap_check => {
                self.on_gap_searched(env, gap_end, offset);
            }
            Ok(..0) => {
                self.retry_later(env.now(), source_error(ErrorCode::OffsetNotAvailable.code()));
            }
            Err(code) => self.retry_later(env.now(), source_error(code)),
            Ok(offset @ OFFSET_MAX..) => {
                self.retry_later(env.now(), format!("the source reports the offset {offset}"));
            }
            Ok(end) if self.state == State::Copying => {
                self.source_end = self.source_end.max(Some(end));
                self.is_source_settled = true;
            }
            Ok(start) => self.on_log_start(env, start),
        }
    }

    /// Handles the source's latest offset, which was requested in place of a fetch.
    pub(super) fn on_source_end(&mut self, now: Mono, end: i64) {
        if (0..OFFSET_MAX).contains(&end) {
            self.source_end = self.source_end.max(Some(end));
            self.source_end_at = now;
        }
    }

    /// Handles the source's log start offset, after a fetch was out of range.
    fn on_log_start(&mut self, env: &mut Env<'_>, start: i64) {
        let State::Seeking(offset) = self.state else { return };
        let Some(log) = env.replicas.mirrored_log(self.id) else { return self.disconnect() };
        let end = log.log_end_offset().0;
        // An offset that is out of range but not below the source's start is beyond its end.
        if start <= offset {
            return self.on_diverged(
                env.now(),
                log,
                format!(
                    "the source has truncated its log below offset {offset}, but the mirror ends \
                 at {end}"
                ),
            );
        }

        if start > end && end > 0 {
            env.cx.counters.mirror_skipped_records.add(start.abs_diff(end));
            warn!(
                target: target::REPLICATION,
                partition = self.name(),
                "the source deleted the offsets {end} to {} before they were mirrored",
                start - 1
            );
        }
        if start > end {
            env.replicas.restart_mirrored(env.cx, self.id, start);
        }
        self.state = State::Copying;
    }

    /// Deletes the records that the source has deleted.
    pub(super) fn trim(&self, env: &mut Env<'_>) {
        env.replicas.trim_mirrored(env.cx, self.id, self.source_start);
    }

    /// Returns the partition's report. `responded_at` is when a fetch of it last got a response, and
    /// the partition is idle if nothing had changed for `quiet_ms` by then.
    pub(super) fn progress(
        &mut self,
        env: &Env<'_>,
        responded_at: Mono,
        quiet_ms: u64,
    ) -> Progress {
        let now = env.now();
        let log = env.replicas.mirrored_log(self.id);
        let end = log.map_or(-1, |log| log.high_watermark().0);
        let is_replicated = log.map(Log::log_end_offset).is_some_and(|log_end| log_end.0 == end);
        let reached = if is_replicated { end.max(self.gap_end) } else { end };

        // A fetch session omits the partitions whose end has not changed.
        let confirmed_at = self.source_end_at.max(responded_at);
        let wait_ms = u64::from(env.cx.setup.replicas.wait_ms_max.unsigned_abs());
        let is_current = self.is_connected && now <= confirmed_at.plus_ms(wait_ms + OVERDUE_MS_MAX);
        let lag = log
            .and(self.source_end)
            .map(|source_end| u64::try_from(source_end.saturating_sub(reached)).unwrap_or(0))
            // The source may have grown since it last confirmed its end.
            .filter(|lag| *lag > 0 || is_current);
        self.update_caught_up_at(reached, confirmed_at);

        let is_quiet =
            self.blocked_since.is_none() && self.changed_at.plus_ms(quiet_ms) <= responded_at;
        let stage = match (&self.failure, self.is_connected && log.is_some()) {
            (Some(_), _) => Stage::Failed,
            (None, false) => Stage::Waiting,
            (None, true) if lag == Some(0) && is_quiet && self.is_source_settled => Stage::Idle,
            (None, true) => Stage::Copying,
        };
        if stage == Stage::Idle {
            let silent_ms = (now.since(responded_at) / 1_000_000).cast_signed();
            self.catch_up.on_caught_up(WallMs(env.cx.now.wall.0 - silent_ms));
        }

        let is_blocked =
            self.blocked_since.is_some_and(|since| since.plus_ms(BLOCKED_MS_MAX) < now);
        if lag == Some(0) {
            self.starved_since = None;
        }
        let is_starved =
            self.starved_since.is_some_and(|since| since.plus_ms(BLOCKED_MS_MAX) < now);
        let stall = if is_starved {
            Some("the source reports more records, but returns none")
        } else if is_blocked && self.lacks_room {
            Some("its disk in this cluster has no room for more records")
        } else if is_blocked && !is_replicated {
            Some("its log in this cluster is offline, or lacks in-sync replicas")
        } else {
            None
        };
        let error = self.failure.as_deref().or(self.error.as_deref()).or(stall);

        let elapsed_ms = now.since(std::mem::replace(&mut self.measured_at, now)) / 1_000_000;
        Progress {
            leader_epoch: self.epoch,
            stage,
            end,
            lag,
            gap: reached.abs_diff(end),
            rate: std::mem::take(&mut self.bytes) * 1_000 / elapsed_ms.max(RATE_WINDOW_MS_MIN),
            in_transaction: log
                .is_some_and(|log| log.producers().first_undecided_offset().is_some()),
            awaited_epoch: self.awaited_epoch,
            error: error.map(str::to_owned),
        }
    }

    /// Advances `caught_up_at` for a log that has `reached` an offset. The source last confirmed its
    /// own end at `confirmed_at`.
    fn update_caught_up_at(&mut self, reached: i64, confirmed_at: Mono) {
        let current = match self.source_end {
            Some(end) if self.is_connected => Some((end, confirmed_at)),
            Some(_) | None => None,
        };

        // A busy log may never reach the source's current end, so `goal` keeps an earlier one.
        for (end, at) in [self.goal, current].into_iter().flatten() {
            if end <= reached {
                self.caught_up_at = self.caught_up_at.max(Some(at));
            }
        }
        if self.goal.is_none_or(|(end, _)| end <= reached) {
            self.goal = current;
        }
    }
}

fn source_error(code: i16) -> String {
    format!("the source reports {}", error_name(code))
}

fn replaced(offset: i64) -> String {
    format!("the source has truncated its log, and has other records at offset {offset} now")
}

/// Whether a batch has the current record format and plausible offsets.
fn is_current_format(batch: &ValidatedBatch) -> bool {
    let BatchHeader { base_offset, last_offset_delta, .. } = batch.header;
    batch.bytes[MAGIC_AT] as i8 == MAGIC
        && last_offset_delta >= 0
        && (0..OFFSET_MAX).contains(&base_offset.0)
}

/// Whether `records`, which yielded nothing to append, have a complete batch after `end` or corrupt
/// bytes. A batch that is merely incomplete does not count.
fn has_unusable_batch(records: &[u8], end: i64) -> bool {
    let mut batches = BatchIter::new(records);
    batches.any(|batch| batch.header.next_offset().0 > end)
        || matches!(batches.end(), Some(BatchEnd::Corrupt { .. } | BatchEnd::Blank { .. }))
}

/// Whether two headers are those of one batch. Compaction on either side may have removed records
/// from it or given it a delete horizon, and both change the checksum.
fn is_same(own: &BatchHeader, theirs: &BatchHeader) -> bool {
    let identity = |header: &BatchHeader| {
        (
            header.base_offset,
            header.last_offset_delta,
            header.leader_epoch,
            header.producer_id,
            header.base_sequence,
        )
    };
    let is_original = |header: &BatchHeader| {
        header.record_count > header.last_offset_delta && !header.has_delete_horizon()
    };
    identity(own) == identity(theirs)
        && (own.crc == theirs.crc || !is_original(own) || !is_original(theirs))
}

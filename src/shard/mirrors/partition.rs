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
use millrace_io::{Mono, Op, Token, WallMs};
use millrace_mirror::protocol::{Progress, Stage};
use millrace_net::ErrorCode;
use millrace_net::fetch_response::ReplicaData;
use millrace_net::messages::fetch::FetchPartition;
use millrace_wire::Uuid;
use tracing::{error, warn};

use crate::logging::target;
use crate::shard::context::tokens::MIRROR_OWNER;
use crate::shard::context::{OwnerRequest, PartitionId, PartitionRead, ReadDone};
use crate::shard::mirrors::env::{Env, Pending};
use crate::shard::mirrors::seal::Seal;
use crate::shard::mirrors::source::Source;
use crate::shard::replicas::batches;

/// The first pause after an error. It doubles up to 32 times this.
const BACKOFF_MS: u64 = 100;
/// A partition that either cluster holds up for so long reports an error.
const BLOCKED_MS_MAX: u64 = 5_000;
/// The source's end is outdated when its confirmation is overdue by this long.
const OVERDUE_MS_MAX: u64 = 1_500;
/// The special timestamps of ListOffsets.
pub(super) const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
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
    /// The result of ListOffsets for this timestamp.
    Offset(i64),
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
        (self.state, self.is_connected, self.is_source_settled) = (State::Unverified, false, false);
        self.gap_check = None;
    }

    pub(super) fn retry_later(&mut self, now: Mono, error: String) {
        self.disconnect();
        self.retry_at = now.plus_ms(BACKOFF_MS << self.errors.min(5));
        self.errors = self.errors.saturating_add(1);
        self.error = Some(error);
    }

    fn fail(&mut self, why: String) {
        error!(
            target: target::REPLICATION,
            partition = self.name(),
            "mirroring has stopped: {why}. The copied records are kept; delete the topic to copy \
             it again, or promote the mirror with --force"
        );
        self.disconnect();
        self.failure = Some(why);
    }

    /// Whether the source's leader has an older epoch than a copied batch. It was either deposed,
    /// or given the files of another cluster.
    fn is_leader_older(&self, log: &Log) -> bool {
        let both = self.leader.zip(log.epochs().latest());
        both.is_some_and(|(leader, latest)| (0..latest.epoch.0).contains(&leader.epoch))
    }

    /// Handles a source that lacks the last batch. A deposed leader does so without having lost it.
    fn on_diverged(&mut self, now: Mono, log: &Log, why: String) {
        if self.is_leader_older(log) {
            let why = "the source's leader epoch is older than that of the copied records";
            self.retry_later(now, why.to_owned());
        } else {
            self.fail(why);
        }
    }

    /// Looks up the partition's leader in the source's latest metadata, which may list all topics.
    pub(super) fn find_leader(&mut self, source: &Source, lists_all: bool) -> Option<Leader> {
        const GONE: &str = "the source no longer has it, or hides it from the mirror's user";
        if lists_all && !source.topics.contains_key(&*self.topic) {
            self.error = Some(GONE.to_owned());
        }
        let topic = source.topics.get(&*self.topic).filter(|_| self.failure.is_none())?;
        let ids = [self.source_id, topic.topic_id];
        if topic.error_code == 0 && !ids.contains(&Uuid::ZERO) && ids[0] != ids[1] {
            self.fail(format!(
                "the source has recreated the topic: its id was {} and is {}",
                ids[0], ids[1]
            ));
            return None;
        }
        let partition = topic.partitions.get(self.id.index as usize);
        self.error = Some(match partition {
            Some(it) if source.brokers.contains_key(&it.leader_id) => {
                return Some(Leader { node: it.leader_id, epoch: it.leader_epoch });
            }
            Some(_) => "it has no leader at the source".to_owned(),
            None if [0, ErrorCode::UnknownTopicOrPartition.code()].contains(&topic.error_code) => {
                GONE.to_owned()
            }
            None => source_error(topic.error_code),
        });
        None
    }

    pub(super) fn want(&mut self, env: &mut Env<'_>) -> Want {
        let now = env.now();
        let is_due = self.failure.is_none() && self.awaited_epoch.is_none() && self.retry_at <= now;
        let Some(leader) = self.leader.filter(|_| is_due) else { return Want::Nothing };
        self.blocked_since.get_or_insert(now);
        let Some(log) = env.replicas.mirrored_log(self.id) else { return Want::Nothing };
        let (end, high_watermark) = (log.log_end_offset().0, log.high_watermark().0);
        if self.state == State::Unverified && log.log_start_offset().0 == end {
            self.state = State::Copying;
        }
        let has_all = self.source_end <= Some(end.max(self.gap_end));
        let (fetch_offset, last_fetched_epoch) = match self.state {
            State::Unverified if high_watermark == end => {
                let ticket = env.ticket(Pending::Tail(self.id));
                self.state = State::Reading(ticket.request);
                let read = OwnerRequest::Read(PartitionRead::at(end - 1, 1, false));
                env.replicas.request_locally(env.cx, self.id, ticket, read);
                return Want::Nothing;
            }
            State::Unverified | State::Reading(_) => return Want::Nothing,
            State::Seeking(_) => return Want::Offset(EARLIEST),
            State::Copying if let Some((_, GapCheck::Search(timestamp))) = self.gap_check => {
                return Want::Offset(timestamp);
            }
            State::Copying if !self.is_source_settled && self.is_connected && has_all => {
                return Want::Offset(LATEST);
            }
            State::Verifying(..) if self.is_leader_older(log) => (end - 1, -1),
            State::Verifying(_, epoch) => (end - 1, epoch),
            State::Copying if high_watermark < self.gate.min(end) => {
                return Want::Replication(self.changed_at);
            }
            State::Copying => (end, -1),
        };
        self.blocked_since = None;
        self.catch_up.on_request(env.cx.now.wall);
        Want::Records(FetchPartition {
            partition: self.id.index,
            current_leader_epoch: leader.epoch,
            fetch_offset,
            last_fetched_epoch,
            partition_max_bytes: env.cx.setup.replicas.bytes_max,
            ..FetchPartition::default()
        })
    }

    /// Reads the header of the last batch, once the log has located it.
    pub(super) fn on_located(&mut self, env: &mut Env<'_>, key: Key, read: Option<ReadDone>) {
        let log = env.replicas.mirrored_log(self.id);
        let is_local = log.is_some_and(|it| it.local_start_offset() < it.log_end_offset());
        match read.map(|it| it.plan) {
            _ if self.state != State::Reading(key) => {}
            Some(Some(plan)) => {
                let key = env.ticket(Pending::Tail(self.id)).request;
                self.state = State::Reading(key);
                let token = Token { owner: MIRROR_OWNER, seq: key.slot };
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

    pub(super) fn on_tail(&mut self, now: Mono, key: Key, bytes: Option<Bytes>) {
        match bytes.and_then(|it| BatchHeader::parse(&it).ok()) {
            _ if self.state != State::Reading(key) => {}
            Some(last) => self.state = State::Verifying(last, last.leader_epoch.0),
            None => self.retry_later(now, "its last batch cannot be read yet".to_owned()),
        }
    }

    /// Handles the response to a fetch from `offset`.
    pub(super) fn on_fetched(&mut self, env: &mut Env<'_>, offset: i64, data: &ReplicaData) {
        let Some(log) = env.replicas.mirrored_log(self.id) else { return self.disconnect() };
        let (end, now) = (log.log_end_offset().0, env.now());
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
                (self.state, self.is_connected) = (State::Seeking(offset), false);
                self.gap_check = None;
            }
            _ if data.error_code != 0 => self.retry_later(now, source_error(data.error_code)),
            (State::Verifying(last, _), _) => {
                self.source_end = Some(data.high_watermark);
                match BatchIter::new(&data.records).find(|it| it.header.next_offset().0 >= end) {
                    Some(it) if it.header.base_offset.0 >= end || is_same(&last, &it.header) => {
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

    fn copy(&mut self, env: &mut Env<'_>, data: &ReplicaData) {
        let Some(log) = env.replicas.mirrored_log(self.id) else { return };
        let (end, now) = (log.log_end_offset(), env.now());
        if !self.is_connected || self.source_end != Some(data.high_watermark) {
            self.changed_at = now;
        }
        (self.is_connected, self.error) = (true, None);
        (self.source_start, self.source_end) = (data.log_start_offset, Some(data.high_watermark));
        self.source_end_at = now;
        let valid = batches(&data.records).take_while(is_current_format);
        let mut new: Vec<_> = valid.skip_while(|it| it.header.next_offset() <= end).collect();
        let Some(first) = new.first().map(|it| it.header) else {
            if has_unusable_batch(&data.records, end.0) {
                let why = "is corrupt, or has a format from before Kafka 0.11";
                return self.retry_later(now, format!("the source's batch at offset {end} {why}"));
            }
            self.errors = 0;
            return;
        };
        self.gap_check = None;
        self.starved_since = None;
        if !log.takes(&first) {
            return self.fail(replaced(end.0 - 1));
        }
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
        if let Some(at) = new.iter().position(|it| it.header.leader_epoch.0 >= self.epoch) {
            self.awaited_epoch = new.drain(at..).map(|it| it.header.leader_epoch.0).max();
        }
        if new.is_empty() {
            return;
        }
        (self.gate, self.gap_end, self.changed_at) = (end.0, 0, now);
        let ticket = env.ticket(Pending::Append(self.id));
        if env.replicas.append_mirrored(env.cx, self.id, &new, ticket) {
            let bytes = new.iter().map(|it| it.bytes.len() as u64).sum();
            env.cx.counters.mirror_bytes.add(bytes);
            (self.bytes, self.errors) = (self.bytes + bytes, 0);
        } else {
            env.requests.remove(ticket.request);
            self.retry_later(now, "its log in this cluster accepts no writes".to_owned());
        }
    }

    /// Handles a response without any records, although the source had room for them.
    pub(super) fn on_no_records(&mut self, env: &Env<'_>, offset: i64) {
        let Some(log) = env.replicas.mirrored_log(self.id) else { return };
        let Some(source_end) = self.source_end.filter(|it| *it > offset && *it < OFFSET_MAX) else {
            return;
        };
        let end = log.log_end_offset().0;
        let has_all = source_end <= end.max(self.gap_end);
        if !has_all {
            self.starved_since.get_or_insert(env.now());
        }
        if !log.spec().config.cleanup_compact {
            return;
        }

        if has_all && matches!(self.state, State::Verifying(..)) {
            // The source's compaction has removed the last batch.
            self.state = State::Copying;
            self.is_connected = true;
            self.error = None;
        } else if !has_all && self.state == State::Copying {
            let is_empty = log.log_start_offset().0 == end;
            let step = if is_empty { GapCheck::Search(0) } else { GapCheck::Refetch };
            self.gap_check = Some((source_end, step));
            self.state = State::Unverified;
        }
    }

    /// Ends the check of a gap. `found` is the offset of a record at the source, or -1.
    fn on_gap_searched(&mut self, env: &Env<'_>, gap_end: i64, found: i64) {
        self.gap_check = None;
        let log = env.replicas.mirrored_log(self.id);
        if log.is_some_and(|log| found < log.log_end_offset().0) {
            self.gap_end = gap_end;
        }
    }

    /// Handles the offset that [`Want::Offset`] asked for, or the error code of its look-up.
    pub(super) fn on_offset(&mut self, env: &mut Env<'_>, found: Result<i64, i16>) {
        match found {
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
                (self.source_end, self.is_source_settled) = (self.source_end.max(Some(end)), true);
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

    fn on_log_start(&mut self, env: &mut Env<'_>, start: i64) {
        let State::Seeking(offset) = self.state else { return };
        let Some(log) = env.replicas.mirrored_log(self.id) else { return self.disconnect() };
        let end = log.log_end_offset().0;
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

    /// Returns the partition's report. `heard_at` is when a fetch of it was last answered, and
    /// the partition is idle if nothing had changed for `quiet_ms` by then.
    pub(super) fn progress(&mut self, env: &Env<'_>, heard_at: Mono, quiet_ms: u64) -> Progress {
        let (now, log) = (env.now(), env.replicas.mirrored_log(self.id));
        let end = log.map_or(-1, |it| it.high_watermark().0);
        let is_replicated = log.map(Log::log_end_offset).is_some_and(|it| it.0 == end);
        let reached = if is_replicated { end.max(self.gap_end) } else { end };

        // A fetch session omits the partitions whose end has not changed.
        let confirmed_at = self.source_end_at.max(heard_at);
        let wait_ms = u64::from(env.cx.setup.replicas.wait_ms_max.unsigned_abs());
        let is_current = self.is_connected && now <= confirmed_at.plus_ms(wait_ms + OVERDUE_MS_MAX);
        let lag = log
            .and(self.source_end)
            .map(|it| u64::try_from(it.saturating_sub(reached)).unwrap_or(0))
            // The source may have grown since it last confirmed its end.
            .filter(|lag| *lag > 0 || is_current);
        let current = self.source_end.filter(|_| self.is_connected).map(|it| (it, confirmed_at));
        for (_, at) in self.goal.into_iter().chain(current).filter(|it| it.0 <= reached) {
            self.caught_up_at = self.caught_up_at.max(Some(at));
        }
        self.goal = self.goal.filter(|it| it.0 > reached).or(current);
        let is_quiet =
            self.blocked_since.is_none() && self.changed_at.plus_ms(quiet_ms) <= heard_at;
        let stage = match (&self.failure, self.is_connected && log.is_some()) {
            (Some(_), _) => Stage::Failed,
            (None, false) => Stage::Waiting,
            (None, true) if lag == Some(0) && is_quiet && self.is_source_settled => Stage::Idle,
            (None, true) => Stage::Copying,
        };
        if stage == Stage::Idle {
            let silent_ms = (now.since(heard_at) / 1_000_000).cast_signed();
            self.catch_up.on_caught_up(WallMs(env.cx.now.wall.0 - silent_ms));
        }
        let is_blocked = self.blocked_since.is_some_and(|it| it.plus_ms(BLOCKED_MS_MAX) < now);
        let blocked = "its log in this cluster is offline, or lacks in-sync replicas";
        if lag == Some(0) {
            self.starved_since = None;
        }
        let is_starved = self.starved_since.is_some_and(|it| it.plus_ms(BLOCKED_MS_MAX) < now);
        let starved = is_starved.then_some("the source reports more records, but returns none");
        let error = self.failure.as_deref().or(self.error.as_deref()).or(starved);
        let elapsed_ms = now.since(std::mem::replace(&mut self.measured_at, now)) / 1_000_000;
        Progress {
            leader_epoch: self.epoch,
            stage,
            end,
            lag,
            gap: reached.abs_diff(end),
            rate: std::mem::take(&mut self.bytes) * 1_000 / elapsed_ms.max(100),
            in_transaction: log.is_some_and(|it| it.producers().first_undecided_offset().is_some()),
            awaited_epoch: self.awaited_epoch,
            error: error.or((is_blocked && !is_replicated).then_some(blocked)).map(str::to_owned),
        }
    }
}

fn source_error(code: i16) -> String {
    format!("the source reports {}", error_name(code))
}

fn replaced(offset: i64) -> String {
    format!("the source has truncated its log, and has other records at offset {offset} now")
}

fn is_current_format(batch: &ValidatedBatch) -> bool {
    let BatchHeader { base_offset, last_offset_delta, .. } = batch.header;
    batch.bytes[MAGIC_AT] as i8 == MAGIC
        && last_offset_delta >= 0
        && (0..OFFSET_MAX).contains(&base_offset.0)
}

/// Whether records that yielded no batch after `end` have more than an incomplete one there.
fn has_unusable_batch(records: &[u8], end: i64) -> bool {
    let mut all = BatchIter::new(records);
    all.any(|it| it.header.next_offset().0 > end)
        || matches!(all.end(), Some(BatchEnd::Corrupt { .. } | BatchEnd::Blank { .. }))
}

/// Whether two headers are those of one batch. Compaction on either side may have removed records
/// from it or given it a delete horizon, and both change the checksum.
fn is_same(own: &BatchHeader, theirs: &BatchHeader) -> bool {
    let identity = |it: &BatchHeader| {
        (it.base_offset, it.last_offset_delta, it.leader_epoch, it.producer_id, it.base_sequence)
    };
    let is_original =
        |it: &BatchHeader| it.record_count > it.last_offset_delta && !it.has_delete_horizon();
    identity(own) == identity(theirs)
        && (own.crc == theirs.crc || !is_original(own) || !is_original(theirs))
}

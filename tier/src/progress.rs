//! Records up to which time the store has all records, so that a restore can discard the group
//! offsets that were committed later.
//!
//! Each shard of a cluster with groups keeps one [`Report`] in the store. With several brokers, it
//! renews the report regularly, because any of them may fall silent while the others upload commits.
//! A single broker writes only while records wait. A commit is uploaded after the reports that
//! cover it were due, so it is normally kept.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use millrace_engine::{Log, Offset};
use millrace_io::{Mono, WallMs};
use millrace_replication::BrokerId;
use millrace_wire::PartitionId;

use crate::control::ClusterView;
use crate::format::{Manifest, Prefix, decode, encode, read_array, write_array};
use crate::partition::Partition;
use crate::service::{Env, Output};
use crate::task::Io;
use crate::{Assignment, OFFSETS_TOPIC, Result, Role};

/// The time that stands for "no record is waiting".
pub(crate) const NEVER: WallMs = WallMs(i64::MAX);
/// The most samples of one log's end.
const SAMPLES_MAX: usize = 16;
/// How long a report's renewal may be late.
const GRACE_MS: u64 = 5_000;

/// Returns the time between two reports: a fifth of the upload interval and at most a minute,
/// rounded down to whole check intervals.
fn renewal_ms(env: &Env) -> u64 {
    let ms = (env.settings.upload_interval_ms / 5).min(60_000);
    ms - ms % env.settings.check_interval_ms()
}

/// The end of each partition's manifest when a report was written.
type Ends = Vec<(Prefix, Offset)>;

/// The state of the partitions that one shard leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Report {
    pub broker_epoch: i64,
    /// The number of the broker's shards.
    pub shards: u32,
    pub written_at: WallMs,
    /// A shard that has not renewed a report with a limit by then is down or cannot reach the store.
    pub expires_at: WallMs,
    /// The store has all records that were appended before this time.
    pub complete_until: WallMs,
    /// The last period whose commits the shard had lost and has taken back from the store. What the
    /// applications wrote before them may be lost for good. Later processes keep the period.
    pub doubtful: Period,
}

/// A range of Unix milliseconds. The default is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Period {
    pub start: i64,
    pub end: i64,
}

impl Period {
    /// Returns the union with a later period if the two overlap, and otherwise the later one.
    /// An empty `later` leaves this period unchanged.
    pub(crate) fn followed_by(self, later: Self) -> Self {
        if later == Self::default() {
            self
        } else if later.start <= self.end {
            Self { start: self.start.min(later.start), end: self.end.max(later.end) }
        } else {
            later
        }
    }
}

impl Report {
    pub(crate) fn key(generation: i32, broker: BrokerId, shard: u32) -> String {
        format!("progress/{generation:010}-{broker}-{shard}")
    }

    /// Returns `None` if the object is missing or corrupt.
    pub(crate) async fn read(io: &Io, key: &str) -> Result<Option<(Self, Ends)>> {
        let Some((bytes, _)) = io.find(key).await? else { return Ok(None) };
        Ok(Self::decode(key, &bytes))
    }

    fn decode(key: &str, bytes: &bytes::Bytes) -> Option<(Self, Ends)> {
        let report = decode(key, bytes, |reader| {
            let report = Self {
                broker_epoch: reader.i64()?,
                shards: reader.u32()?,
                written_at: WallMs(reader.i64()?),
                expires_at: WallMs(reader.i64()?),
                complete_until: WallMs(reader.i64()?),
                doubtful: Period { start: reader.i64()?, end: reader.i64()? },
            };
            let ends =
                read_array(reader, |reader| Ok((Prefix::read(reader)?, Offset(reader.i64()?))))?;
            Ok((report, ends))
        });
        report.ok()
    }

    /// Whether another shard of the node has written no report in this one's broker epoch.
    async fn precedes_siblings(&self, io: &Io, author: Author) -> Result<bool> {
        for shard in (0..self.shards).filter(|shard| *shard != author.shard) {
            let sibling = Self::read(io, &Author { shard, ..author }.key()).await?;
            if sibling.is_none_or(|(report, _)| report.broker_epoch != self.broker_epoch) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Replaces the stored report, which has `version`. Without a version, it first reads that
    /// report and keeps what still applies. The write is conditional, so that a delayed one cannot
    /// replace a later report.
    async fn write(
        mut self,
        io: &Io,
        author: Author,
        mut version: Option<String>,
        mut ends: Ends,
        is_led_by_node: impl Fn(PartitionId) -> bool,
    ) -> Result<Written> {
        let key = &author.key();
        let mut stored = None;
        if version.is_none()
            && let Some((bytes, stored_version)) = io.find(key).await?
        {
            stored = Self::decode(key, &bytes);
            version = Some(stored_version);
        }

        let mut is_provisional = false;
        if let Some((stored, mut moved)) = stored {
            self.doubtful = stored.doubtful.followed_by(self.doubtful);

            // A restart may give partitions to other shards. Their waiting records stay in this
            // report until those shards have written theirs.
            let own: BTreeSet<_> = ends.iter().map(|(prefix, _)| prefix.partition).collect();
            moved.retain(|(prefix, _)| {
                !own.contains(&prefix.partition) && is_led_by_node(prefix.partition)
            });
            is_provisional = stored.complete_until != NEVER
                && !moved.is_empty()
                && self.precedes_siblings(io, author).await?;
            if is_provisional {
                self.complete_until = self.complete_until.min(stored.complete_until);
                ends.append(&mut moved);
            }
        }

        let body = encode(key, |writer| {
            writer.i64(self.broker_epoch);
            writer.u32(self.shards);
            writer.i64(self.written_at.0);
            writer.i64(self.expires_at.0);
            writer.i64(self.complete_until.0);
            writer.i64(self.doubtful.start);
            writer.i64(self.doubtful.end);
            write_array(writer, &ends, |(prefix, end), writer| {
                prefix.write(writer);
                writer.i64(end.0);
            });
            // `swap` recognizes its own write by the content, which must therefore be unique.
            writer.i64(io.random().cast_signed());
        });

        let version = io.swap(key, version, body).await?;
        Ok(Written { report: self, author, version, is_provisional, at: io.now().mono })
    }
}

/// The shard that writes a report.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Author {
    generation: i32,
    node: BrokerId,
    shard: u32,
}

impl Author {
    fn key(self) -> String {
        Report::key(self.generation, self.node, self.shard)
    }
}

/// A report that is in the store.
pub(crate) struct Written {
    report: Report,
    author: Author,
    version: String,
    /// Whether it covers partitions of other shards, so that the next write must check those again.
    is_provisional: bool,
    at: Mono,
}

/// Derives the time up to which one log is uploaded from samples of its end.
struct Samples {
    waiting: VecDeque<(WallMs, Offset)>,
    /// The time of the last sample that was uploaded.
    uploaded_until: Option<WallMs>,
    /// The log's entry in [`Progress::incomplete`].
    complete_until: Option<WallMs>,
    /// The end of the log's manifest, once that is read.
    stored_end: Option<(Prefix, Offset)>,
}

impl Samples {
    /// Samples the log's end. Returns the time up to which the log is uploaded, which is `NEVER` if
    /// nothing waits, or `None` until its manifest is read.
    fn update(&mut self, env: &Env, partition: &Partition, log: &Log) -> Option<WallMs> {
        let now = env.now.wall;
        let uploaded = partition.common_end(log).unwrap_or_default().max(log.local_start_offset());
        if uploaded >= log.log_end_offset() || log.spec().config.is_copy_disabled {
            self.waiting.clear();
            self.uploaded_until = Some(now);
            return Some(NEVER);
        }

        while let Some(&(time, _)) = self.waiting.front().filter(|(_, end)| *end <= uploaded) {
            self.uploaded_until = Some(time);
            self.waiting.pop_front();
        }

        // About eight samples are taken per upload interval. In a full queue, the newest is
        // replaced.
        let step_ms = env.settings.upload_interval_ms / 8;
        let is_due = self.waiting.back().is_none_or(|(time, _)| now.0.abs_diff(time.0) > step_ms);
        if is_due {
            self.waiting.truncate(SAMPLES_MAX - 1);
            self.waiting.push_back((now, log.log_end_offset()));
        }

        // Until a sample is uploaded, the manifest gives the time. If it cannot be read, nothing
        // counts as uploaded.
        let inherited = match &partition.manifest {
            Some(manifest) => Some(last_record_time(manifest)),
            None => (partition.failures > 0).then_some(WallMs(0)),
        };
        self.uploaded_until.or(inherited)
    }
}

/// Returns the time of the last uploaded record. Those that an earlier leader has left are younger.
pub(crate) fn last_record_time(manifest: &Manifest) -> WallMs {
    let last = manifest.entries().next_back();
    WallMs(last.map_or(0, |entry| entry.max_timestamp.min(entry.uploaded_ms).max(0)))
}

/// Keeps one shard's report current.
#[derive(Default)]
pub(crate) struct Progress {
    logs: BTreeMap<PartitionId, Samples>,
    /// The time up to which each log is uploaded, unless it is complete. Unknown times come first.
    incomplete: BTreeSet<(Option<WallMs>, PartitionId)>,
    /// For each log with the state of groups, an offset and the time when it may be uploaded.
    held: BTreeMap<PartitionId, (Offset, Mono)>,
    /// For each log that this shard has stopped leading while records waited: the time up to which it
    /// was uploaded, and the time by which the next leader has reported it.
    handed_over: BTreeMap<PartitionId, (WallMs, Mono)>,
    written: Option<Written>,
    /// Whether a manifest's end has changed since the last report was started.
    has_new_ends: bool,
    has_other_brokers: bool,
    is_busy: bool,
    retry_at: Mono,
    /// The number of writes in a row that have failed.
    pub failures: u32,
}

impl Progress {
    /// Asserts in debug builds that `incomplete` is an index of `logs`.
    pub(crate) fn check_invariants(&self) {
        for (time, key) in &self.incomplete {
            debug_assert_eq!(self.logs.get(key).map(|samples| samples.complete_until), Some(*time));
        }
    }

    /// Starts to track a leader's log, before its first append. Logs with the state of groups are
    /// held back instead.
    pub(crate) fn add(&mut self, env: &Env, assignment: Assignment, log: &Log) {
        if assignment.role == Role::Follower || assignment.has_group_state {
            return;
        }

        let key = assignment.prefix.partition;
        let waiting = VecDeque::from([(env.now.wall, log.log_end_offset())]);
        // The time up to which the log is uploaded is unknown at first.
        self.logs.insert(
            key,
            Samples { waiting, uploaded_until: None, complete_until: None, stored_end: None },
        );
        self.incomplete.insert((None, key));
    }

    /// Stops tracking a log. Its waiting records stay in the reports until the next leader's is
    /// due.
    pub(crate) fn remove(&mut self, env: &Env, key: PartitionId) {
        self.held.remove(&key);
        let Some(samples) = self.logs.remove(&key) else { return };

        let was_incomplete = self.incomplete.remove(&(samples.complete_until, key));
        if let Some(time) = samples.complete_until
            && was_incomplete
            && self.has_other_brokers
        {
            self.handed_over.insert(key, (time, env.now.mono.plus_ms(renewal_ms(env) + GRACE_MS)));
        }
    }

    /// Samples a log, or raises its upload limit if it has the state of groups.
    pub(crate) fn observe(&mut self, env: &mut Env, partition: &mut Partition, log: &Log) {
        let key = partition.assignment.prefix.partition;
        if let Some(samples) = self.logs.get_mut(&key) {
            self.incomplete.remove(&(samples.complete_until, key));
            samples.complete_until = samples.update(env, partition, log);
            if samples.complete_until != Some(NEVER) {
                self.incomplete.insert((samples.complete_until, key));
            }

            let stored_end = partition.manifest.as_ref().map(|stored| (stored.prefix, stored.end));
            self.has_new_ends |= stored_end != samples.stored_end;
            samples.stored_end = stored_end;
        } else if partition.leader.is_some() {
            self.hold_back(env, partition, log);
        }
    }

    /// Delays the upload of commits until the reports that cover them were due.
    fn hold_back(&mut self, env: &mut Env, partition: &mut Partition, log: &Log) {
        let key = partition.assignment.prefix.partition;
        let now = env.now.mono;
        // Commits are released only while the stored report claims no more than is uploaded.
        let is_reported = self
            .written
            .as_ref()
            .is_some_and(|written| written.report.complete_until <= self.known_complete_until());
        if is_reported
            && let Some(&(end, at)) = self.held.get(&key)
            && at <= now
        {
            partition.upload_limit = end;
            self.held.remove(&key);
        }

        // A transactional commit counts from its marker on.
        let end = log.last_stable_offset();
        if end > partition.upload_limit {
            let check_ms = env.settings.check_interval_ms();
            let others_ms = if self.has_other_brokers { renewal_ms(env) + check_ms } else { 0 };
            let hold_ms = others_ms + check_ms * 5 / 4;
            let (_, at) = *self.held.entry(key).or_insert((end, now.plus_ms(hold_ms)));
            if at > now {
                env.visit_at(at, key);
            }
        }
    }

    /// Returns the time up to which all logs are uploaded, except those whose manifests are unread.
    fn known_complete_until(&self) -> WallMs {
        let first_known = (Some(WallMs(i64::MIN)), PartitionId::new(millrace_wire::Uuid::ZERO, 0));
        self.incomplete.range(first_known..).next().and_then(|(time, _)| *time).unwrap_or(NEVER)
    }

    /// Starts to write the report if that is due. The store must be writable.
    pub(crate) fn advance(&mut self, env: &mut Env, view: ClusterView<'_>, generation: i32) {
        let now = env.now;
        if self.is_busy || now.mono < self.retry_at || view.image.topic(OFFSETS_TOPIC).is_none() {
            return;
        }
        // A dedicated controller has no records.
        let Some(broker) = view.image.broker(view.node) else { return };

        let mut complete_until = self.known_complete_until();
        if self.incomplete.first().is_some_and(|(time, _)| time.is_none()) {
            // The previous report stands for the logs whose manifests are being read.
            let Some(written) = &self.written else { return };
            complete_until = complete_until.min(written.report.complete_until);
        }

        let check_ms = env.settings.check_interval_ms();
        self.has_other_brokers = view.image.brokers().nth(1).is_some();
        if self.has_other_brokers {
            // The samples are up to one check old.
            complete_until = complete_until.min(WallMs(now.wall.0 - check_ms.cast_signed()));
        }

        let is_due = self.written.as_ref().is_none_or(|Written { report, at, .. }| {
            // Subtracting half an interval selects the check that is nearest to the renewal time.
            let is_old = at.plus_ms(renewal_ms(env).max(check_ms) - check_ms / 2) <= now.mono;
            let is_renewed = report.complete_until != NEVER && (is_old || complete_until == NEVER);
            let claims_too_much = complete_until < report.complete_until;
            is_renewed
                || is_old && self.has_new_ends
                || claims_too_much
                || broker.epoch != report.broker_epoch
                || env.doubtful_commits != report.doubtful
        });
        if !is_due {
            return;
        }

        self.handed_over.retain(|_, (_, until)| now.mono < *until);
        let handed_over = self.handed_over.values().map(|(time, _)| *time);
        let report = Report {
            broker_epoch: broker.epoch,
            shards: view.shards.into(),
            written_at: now.wall,
            expires_at: WallMs(now.wall.0 + (renewal_ms(env) + GRACE_MS).cast_signed()),
            complete_until: handed_over.fold(complete_until, WallMs::min),
            doubtful: env.doubtful_commits,
        };

        let author = Author { generation, node: view.node, shard: view.shard.into() };
        let previous = self
            .written
            .as_ref()
            .filter(|written| written.author == author && !written.is_provisional);
        let version = previous.map(|written| written.version.clone());
        let ends = self.logs.values().filter_map(|samples| samples.stored_end).collect();
        let image = Arc::clone(view.image);
        let is_led_by_node = move |key: PartitionId| {
            let partition =
                image.topic_by_id(key.topic).and_then(|topic| topic.partition(key.index));
            partition.is_some_and(|partition| partition.leader == author.node)
        };

        self.has_new_ends = false;
        self.is_busy = true;
        env.spawn(
            |io| async move { report.write(&io, author, version, ends, is_led_by_node).await },
            Output::Reported,
        );
    }

    /// Makes the next report due, because the store may get a new generation.
    pub(crate) fn suspend(&mut self) {
        self.written = None;
    }

    pub(crate) fn on_written(&mut self, env: &mut Env, result: Result<Written>) {
        self.is_busy = false;
        match result {
            Ok(written) => {
                // A report that covers other shards' partitions is not rewritten at once.
                if written.is_provisional {
                    self.retry_at = env.now.mono.plus_ms(env.settings.check_interval_ms() / 2);
                }
                env.doubtful_commits = written.report.doubtful.followed_by(env.doubtful_commits);
                self.written = Some(written);
                self.failures = 0;
            }
            Err(error) => {
                // There is no backoff, so that the report precedes the commits after an outage.
                self.retry_at = env.now.mono.plus_ms(env.settings.check_interval_ms() / 2);
                self.written = None;
                // Only the first failure in a row is reported.
                if self.failures == 0 {
                    env.on_failure(None, &mut self.failures, error);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use millrace_io::{Completion, Now, Op, StoreAction, StoreErrorKind, StoreResponse};
    use millrace_wire::Uuid;

    use super::*;
    use crate::task::Tasks;

    /// Runs a task on an empty store.
    fn run<F: Future<Output = ()> + Send + 'static>(task: impl FnOnce(Io) -> F) {
        let mut objects: BTreeMap<String, Bytes> = BTreeMap::new();
        let mut tasks = Tasks::new(0, 0);
        let mut ops: Vec<Op<()>> = Vec::new();
        tasks.spawn(task);

        while tasks.run(Now { mono: Mono(0), wall: WallMs(0) }, &mut ops).is_none() {
            let Some(Op::Store { token, request }) = ops.pop() else { panic!("no request") };
            let result = if let StoreAction::Put(body, _) = &request.action {
                objects.insert(request.key.clone(), body.concat().into());
                Ok(StoreResponse::Tag("1".to_owned()))
            } else if let Some(bytes) = objects.get(&request.key) {
                Ok(StoreResponse::Object(bytes.clone(), "1".to_owned()))
            } else {
                Err(StoreErrorKind::NotFound.because(""))
            };
            tasks.on_completion(Completion::<()>::Stored { token, result: Box::new(result) });
        }
    }

    #[test]
    fn waiting_records_stay_reported_while_their_partition_changes_shards() {
        const WAITING: WallMs = WallMs(5);
        // Each step has the broker epoch, the shard, whether that owns the partition, and the stored time.
        let steps = [
            (1, 0, true, WAITING),
            (1, 1, false, NEVER),
            (2, 0, false, WAITING),
            (3, 0, false, WAITING),
            (3, 1, true, WAITING),
            (3, 0, false, NEVER),
        ];

        run(|io| async move {
            for (broker_epoch, shard, is_owner, expected) in steps {
                let report = Report {
                    broker_epoch,
                    shards: 2,
                    written_at: WallMs(10),
                    expires_at: WallMs(20),
                    complete_until: if is_owner { WAITING } else { NEVER },
                    doubtful: Period::default(),
                };
                let end =
                    (Prefix { partition: PartitionId::new(Uuid(7), 0), tier: None }, Offset(0));
                let ends = Vec::from_iter(is_owner.then_some(end));

                let author = Author { generation: 0, node: BrokerId(1), shard };
                let written = report.write(&io, author, None, ends, |_| true).await.unwrap();
                assert_eq!(written.report.complete_until, expected);
            }
        });
    }
}

//! The tier of one shard. It routes the results of tasks, and schedules the partitions' work.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use millrace_engine::{Log, Offset, ReadError, ReadOutcome, ReadRequest};
use millrace_io::deadlines::{Deadlines, earliest};
use millrace_io::{Completion, Mono, Now, Op};
use millrace_replication::controller::tier;
use millrace_wire::PartitionId;

use crate::access::Access;
use crate::cache::{self, Cache, Content, Miss};
use crate::cleanup;
use crate::control::{self, ClusterView, Control};
use crate::defaults::Defaults;
use crate::partition::{self, Partition};
use crate::progress::{self, Period, Progress};
use crate::task::{Io, TaskId, Tasks, Traffic};
use crate::{Assignment, Error, ErrorKind, Event, Lookup, LookupResult, Result, Role, Settings};

/// The result of any task.
pub(crate) enum Output {
    Control(Box<Result<control::Outcome>>),
    Reported(Result<progress::Written>),
    Cleaned(cleanup::Job, Result<()>),
    Partition { key: PartitionId, result: Box<Result<partition::Outcome>>, has_retried: bool },
    Searched(PartitionId, Result<LookupResult>),
    Cached(cache::Key, Result<Content>),
}

/// What all parts of a tier share.
pub(crate) struct Env {
    pub now: Now,
    pub is_expiry_paused: bool,
    pub settings: Arc<Settings>,
    /// [`Settings::provisional_max`], or zero while a broker would ignore provisional entries.
    pub provisional_max: usize,
    /// Whether every broker can read compressed entries.
    pub may_compress: bool,
    /// The period that the next progress report names as doubtful.
    pub doubtful_commits: Period,
    pub tasks: Tasks<Output>,
    pub events: VecDeque<Event>,
    visits: Deadlines<PartitionId>,
    visit_times: BTreeMap<PartitionId, Mono>,
    uploading: BTreeSet<PartitionId>,
    /// The partitions that wait for one of those uploads to end.
    queued: BTreeSet<PartitionId>,
    /// The partition that last left that queue, which is served round-robin.
    dequeued: Option<PartitionId>,
    corruptions: u64,
}

impl Env {
    /// Starts a task. `route` wraps its result.
    pub(crate) fn spawn<F: Future + Send + 'static>(
        &mut self,
        task: impl FnOnce(Io) -> F,
        route: impl FnOnce(F::Output) -> Output + Send + 'static,
    ) -> TaskId {
        self.tasks.spawn(|io| {
            let task = task(io);
            async move { route(task.await) }
        })
    }

    /// Schedules [`Tier::advance`] for a partition at `at`, unless it is scheduled earlier.
    pub(crate) fn visit_at(&mut self, at: Mono, key: PartitionId) {
        let mut scheduled = self.visit_times.get(&key).copied();
        if scheduled.is_none_or(|scheduled| at < scheduled) {
            self.visits.reset(&mut scheduled, Some(at), key);
            self.visit_times.insert(key, at);
        }
    }

    /// Reports a failure and counts it. Returns when to retry.
    pub(crate) fn on_failure(
        &mut self,
        key: Option<PartitionId>,
        failures: &mut u32,
        error: Error,
    ) -> Mono {
        let pause_ms = self.settings.pause_ms(*failures, self.tasks.random());
        *failures = failures.saturating_add(1);
        self.corruptions += u64::from(error.kind == ErrorKind::Corrupt);
        self.events.push_back(Event::Problem(key, error.message));
        self.now.mono.plus_ms(pause_ms)
    }

    /// Reports the failure of work that has no backoff of its own.
    pub(crate) fn report_failure(&mut self, key: PartitionId, error: Error) {
        self.on_failure(Some(key), &mut 0, error);
    }

    /// Takes an upload slot for a partition. If none is free, it returns false and queues the
    /// partition, which is advanced when it gets one.
    pub(crate) fn begin_upload(&mut self, key: PartitionId) -> bool {
        if self.uploading.len() < self.settings.uploads_max || self.uploading.contains(&key) {
            self.uploading.insert(key);
            return true;
        }
        self.queued.insert(key);
        false
    }

    /// Releases a partition's upload slot, if it has one, to the next partition in the queue.
    pub(crate) fn end_upload(&mut self, key: PartitionId) {
        self.queued.remove(&key);
        if !self.uploading.remove(&key) {
            return;
        }

        // The queue is served round-robin, from the partition after the last one that left it.
        let after = self
            .dequeued
            .and_then(|last| self.queued.range(last..).find(|queued| **queued != last));
        if let Some(&next) = after.or(self.queued.first()) {
            self.queued.remove(&next);
            self.uploading.insert(next);
            self.dequeued = Some(next);
            self.visit_at(self.now.mono, next);
        }
    }
}

/// The sizes of a tiered partition in the store.
#[derive(Clone, Copy, Debug, Default)]
pub struct TieredSize {
    /// The original size of the batches in the store.
    pub stored: u64,
    /// An estimate of those among them that the local log no longer has.
    pub offloaded: u64,
}

/// The state of a tier, for metrics. Sizes and lags are those of the partitions that it leads.
#[derive(Clone, Copy, Debug, Default)]
pub struct Gauges {
    /// The requests so far.
    pub traffic: Traffic,
    /// The number of times that data failed a checksum.
    pub corruptions: u64,
    /// The partitions whose last task failed, plus one if the store is failing.
    pub failing: u64,
    /// Whether another cluster was restored from the store.
    pub is_replaced: bool,
    /// The partitions with records that cannot be read from the store. They also count as failing.
    pub unreadable: u64,
    /// The number of remote segments.
    pub segments: u64,
    /// Their total size.
    pub bytes: u64,
    /// The memory of all manifests.
    pub memory_bytes: u64,
    /// The size of the cache.
    pub cache_bytes: u64,
    /// The bytes that wait for an upload.
    pub lag_bytes: u64,
    /// The longest time that any of them has waited.
    pub lag_ms: u64,
}

/// The tiered and the backed-up partitions of one shard.
///
/// At [`Self::next_deadline`], the owner calls [`Self::run`], and then [`Self::advance`] for a
/// partition that is due. It handles all events after each call, before any log changes.
pub struct Tier {
    env: Env,
    control: Control,
    progress: Progress,
    cache: Cache,
    partitions: BTreeMap<PartitionId, Partition>,
}

impl Tier {
    /// Creates the tier of a shard. All tokens get `owner`, and all randomness derives from `seed`.
    pub fn new(settings: Settings, shard: u16, owner: u32, seed: u64) -> Self {
        let env = Env {
            now: Now::default(),
            is_expiry_paused: false,
            settings: Arc::new(settings),
            provisional_max: 0,
            may_compress: false,
            doubtful_commits: Period::default(),
            tasks: Tasks::new(owner, seed),
            events: VecDeque::new(),
            visits: Deadlines::default(),
            visit_times: BTreeMap::new(),
            uploading: BTreeSet::new(),
            queued: BTreeSet::new(),
            dequeued: None,
            corruptions: 0,
        };
        Self {
            env,
            control: Control::default(),
            progress: Progress::default(),
            cache: Cache::new(shard),
            partitions: BTreeMap::new(),
        }
    }

    /// Makes the shard only read the store, as in a rehearsal. Call it before any other method.
    pub const fn forbid_writes(&mut self) {
        self.control.is_read_only = true;
    }

    /// Adds or updates a replica. It must be called before a new leader's first append.
    pub fn assign(&mut self, now: Now, assignment: Assignment, log: &Log) {
        self.env.now = now;
        let key = assignment.prefix.partition;

        let term = |assignment: &Assignment| {
            (assignment.prefix, assignment.epoch, assignment.role == Role::Follower)
        };
        if let Some(partition) = self.partitions.get_mut(&key)
            && term(&partition.assignment) == term(&assignment)
        {
            // The metadata marks an unclean election only briefly.
            partition.assignment.allows_loss |= assignment.allows_loss;
            partition.assignment.is_only_replica = assignment.is_only_replica;
        } else {
            self.remove(now, key);
            self.progress.add(&self.env, assignment, log);
            self.partitions.insert(key, Partition::new(&self.env, assignment, log));
        }

        self.wake(now, key);
    }

    /// Removes a replica. It must be called before its log is truncated.
    pub fn remove(&mut self, now: Now, key: PartitionId) {
        self.env.now = now;
        if let Some(partition) = self.partitions.remove(&key) {
            self.progress.remove(&self.env, key);
            partition.close(&mut self.env, &mut self.control);
        }
    }

    /// Schedules [`Self::advance`] for a replica now, if it is assigned.
    fn wake(&mut self, now: Now, key: PartitionId) {
        if self.partitions.contains_key(&key) {
            self.env.visit_at(now.mono, key);
        }
    }

    /// Records that the metadata up to `offset` has changed in a way that needs a backup.
    pub const fn on_metadata_changed(&mut self, offset: i64) {
        self.control.changed_at = offset;
    }

    /// Sets the broker's defaults, which one of its shards keeps in the store.
    pub fn set_defaults(&mut self, defaults: Option<Defaults>) {
        self.control.defaults = defaults;
    }

    /// Reports the progress of the uploads, if that is due. It must follow [`Self::advance`].
    pub fn report_progress(&mut self, view: ClusterView<'_>) {
        match self.control.writable_identity() {
            Some(identity) => self.progress.advance(&mut self.env, view, identity.generation),
            None => self.progress.suspend(),
        }
    }

    /// Returns whether a replica must take no records, because [`Event::Change`] may follow.
    pub fn is_skipping(&self, now: Now, key: PartitionId) -> bool {
        self.partitions.get(&key).is_some_and(|partition| partition.is_skipping(now.mono))
    }

    /// Makes a follower try to continue at the tier's end. Unless the leader requires that, it
    /// tries once, and then copies from the leader.
    pub fn skip(&mut self, now: Now, key: PartitionId, is_required: bool) {
        if let Some(partition) = self.partitions.get_mut(&key) {
            partition.skip(now.mono, is_required);
            self.wake(now, key);
        }
    }

    /// Reads from an offset between the log start and the local start. While a download is needed,
    /// the outcome is `Empty`, and [`Event::Readable`] follows.
    pub fn read<M>(
        &mut self,
        now: Now,
        key: PartitionId,
        log: &mut Log,
        request: ReadRequest,
        ops: &mut Vec<Op<M>>,
    ) -> ReadOutcome {
        // Unlike an offset out of range, this makes no consumer skip records.
        const RETRY: ReadOutcome = ReadOutcome::Failed(ReadError::NotReady);

        self.env.now = now;
        let Some(partition) = self.partitions.get_mut(&key) else { return RETRY };
        let end = partition.common_end(log).unwrap_or(Offset(0));
        let local_start = log.local_start_offset();
        let manifest = partition
            .manifest
            .as_ref()
            .filter(|manifest| (manifest.start..end).contains(&request.offset));
        if let Some((manifest, directory)) = manifest.zip(log.spec().dir.parent()) {
            let limit = request.limit.min(end).min(local_start);
            let remote_request = ReadRequest { limit, ..request };
            match self.cache.read(
                &mut self.env,
                manifest,
                directory,
                log.disk_usage(),
                remote_request,
            ) {
                Ok(plan) => return ReadOutcome::Ready(plan),
                Err(Miss::Failed) => return RETRY,
                // The tier has only a gap up to the local start, so the local log is read.
                Err(Miss::NoBatch) if limit == local_start => {
                    return log.read(now, ReadRequest { offset: limit, ..request }, ops);
                }
                Err(Miss::NoBatch) if limit == end => {}
                Err(Miss::Waiting | Miss::NoBatch) => return ReadOutcome::Empty,
            }
        }

        // The manifest does not have the offset, so a newer one is needed.
        partition.is_outdated = true;
        partition.retry_soon(&mut self.env, &mut self.control);
        self.env.visit_at(now.mono, key);
        if partition.is_unavailable(&self.control) { RETRY } else { ReadOutcome::Empty }
    }

    /// Starts a lookup. [`Event::LookedUp`] follows with `ticket`.
    pub fn look_up(&mut self, now: Now, key: PartitionId, lookup: Lookup, ticket: u64) {
        self.env.now = now;
        match self.partitions.get_mut(&key) {
            Some(partition) => partition.lookups.push(&mut self.env, key, lookup, ticket),
            None => {
                self.env.events.push_back(Event::LookedUp(key, ticket, LookupResult::Unavailable));
            }
        }
        self.wake(now, key);
    }

    /// Handles the completion of one of the tier's operations.
    pub fn on_completion<M>(&mut self, completion: Completion<M>) {
        self.env.tasks.on_completion(completion);
    }

    /// Keeps records and backups from expiring, while the wall clock may be wrong.
    pub const fn pause_expiry(&mut self, is_paused: bool) {
        self.env.is_expiry_paused = is_paused;
    }

    /// Replaces [`Settings::backup_retention_ms`], on which the brokers agree while they run.
    pub fn set_backup_retention(&mut self, retention_ms: u64) {
        if self.env.settings.backup_retention_ms != retention_ms {
            Arc::make_mut(&mut self.env.settings).backup_retention_ms = retention_ms;
        }
    }

    /// Runs the periodic check, at [`Settings::check_interval_ms`].
    pub fn check(&mut self, now: Now, view: ClusterView<'_>, is_disk_full: bool) {
        self.env.now = now;
        self.control.advance(&mut self.env, view);

        // Provisional entries are written only if every broker supports them.
        let feature = tier::provisional_feature();
        let is_supported = view.image.brokers().all(|broker| broker.features.contains(&feature));
        self.env.provisional_max = if is_supported { self.env.settings.provisional_max } else { 0 };

        let feature = tier::compression_feature();
        self.env.may_compress =
            view.image.brokers().all(|broker| broker.features.contains(&feature));

        self.cache.expire(&mut self.env, is_disk_full);
        self.wake_all();

        if cfg!(debug_assertions) {
            self.check_invariants();
        }
    }

    fn check_invariants(&self) {
        let env = &self.env;
        debug_assert_eq!(env.visits.len(), env.visit_times.len());
        debug_assert!(env.uploading.len() <= env.settings.uploads_max);
        debug_assert!(
            env.queued.is_empty() || env.uploading.len() == env.settings.uploads_max,
            "a partition waits although an upload slot is free"
        );
        debug_assert!(env.uploading.is_disjoint(&env.queued));
        debug_assert!(
            env.uploading.union(&env.queued).all(|key| self.partitions.contains_key(key)),
            "a removed partition holds or awaits an upload slot"
        );

        self.control.check_invariants();
        self.progress.check_invariants();
        self.cache.check_invariants();
        self.partitions.values().for_each(Partition::check_invariants);
    }

    /// Advances all partitions, a few per millisecond so that no turn becomes long.
    fn wake_all(&mut self) {
        const PARTITIONS_PER_MS: u64 = 128;

        for (key, index) in self.partitions.keys().zip(0..) {
            self.env.visit_at(self.env.now.mono.plus_ms(index / PARTITIONS_PER_MS), *key);
        }
    }

    /// Runs tasks until one ends, and applies its result.
    pub fn run<M>(&mut self, now: Now, view: ClusterView<'_>, ops: &mut Vec<Op<M>>) {
        let Self { env, control, progress, cache, partitions } = self;
        env.now = now;
        match env.tasks.run(now, ops) {
            None => {}
            Some(Output::Control(result)) => {
                let unblocks_partitions = matches!(
                    *result,
                    Ok(control::Outcome::Verified(..)
                        | control::Outcome::Probed
                        | control::Outcome::BackedUp(_))
                );
                control.on_done(env, view, *result);
                control.advance(env, view);
                if unblocks_partitions {
                    self.wake_all();
                }
            }
            Some(Output::Cleaned(job, result)) => {
                control.cleanup.on_done(env, job, result);
                control.advance(env, view);
            }
            Some(Output::Reported(result)) => progress.on_written(env, result),
            Some(Output::Partition { key, result, has_retried }) => {
                if matches!(&*result, Err(error) if error.kind == ErrorKind::Replaced) {
                    control.on_later_generation();
                }
                if let Some(partition) = partitions.get_mut(&key) {
                    // An abandoned attempt may still create its object.
                    if has_retried && partition.leader.is_some() {
                        control.sweep_later(env, partition.assignment.prefix);
                    }
                    partition.on_done(env, control, *result);
                }
                self.wake(now, key);
            }
            Some(Output::Searched(key, result)) => {
                if let Some(partition) = partitions.get_mut(&key) {
                    if result.is_err() {
                        partition.audit.list_soon();
                    }
                    partition.lookups.on_searched(env, key, result);
                }
                self.wake(now, key);
            }
            Some(Output::Cached(key, result)) => {
                // A follower's manifest may name an object that the leader has since replaced.
                if let Some((key, offset)) = cache.on_loaded(env, key, result)
                    && let Some(partition) = partitions.get_mut(&key)
                {
                    partition.audit.suspect(offset);
                    partition.is_outdated = true;
                }
            }
        }
    }

    /// Returns the next event.
    pub fn next_event(&mut self) -> Option<Event> {
        self.env.events.pop_front()
    }

    /// Returns a partition whose log must be passed to [`Self::advance`].
    pub fn next_due(&mut self) -> Option<PartitionId> {
        let key = self.env.visits.pop_due(self.env.now.mono)?;
        self.env.visit_times.remove(&key);
        Some(key)
    }

    /// Chooses whether a leader compresses its next uploads, if every broker can read them.
    pub fn set_compression(&mut self, key: PartitionId, is_wanted: bool) {
        if let Some(Partition { leader: Some(leader), .. }) = self.partitions.get_mut(&key) {
            leader.wants_compression = is_wanted;
        }
    }

    /// Does a partition's due work. The log must be running, and the owner must end its turn.
    pub fn advance<M>(&mut self, key: PartitionId, log: &mut Log, ops: &mut Vec<Op<M>>) {
        if let Some(partition) = self.partitions.get_mut(&key) {
            self.progress.observe(&mut self.env, partition, log);
            partition.advance(&mut self.env, &mut self.control, log, ops);
        }
    }

    /// Returns when [`Self::run`] must be called.
    pub fn next_deadline(&self) -> Option<Mono> {
        let events = self.env.events.front().map(|_| Mono(0));
        earliest([events, self.env.visits.next(), self.env.tasks.next_deadline()])
    }

    /// Returns the current metrics.
    pub fn gauges(&self) -> Gauges {
        let is_store_failing = self.control.failures > 0
            || self.control.cleanup.is_failing()
            || self.progress.failures > 0;
        let mut gauges = Gauges {
            traffic: self.env.tasks.traffic(),
            corruptions: self.env.corruptions,
            failing: u64::from(is_store_failing),
            is_replaced: self.control.access() == Access::Replaced,
            cache_bytes: self.cache.bytes(),
            ..Gauges::default()
        };

        for partition in self.partitions.values() {
            let manifest = partition.manifest.as_ref();
            gauges.failing += u64::from(partition.failures > 0 || partition.is_unreadable());
            gauges.unreadable += u64::from(partition.is_unreadable());
            gauges.memory_bytes += manifest.map_or(0, |manifest| manifest.memory_bytes() as u64);

            let Some(leader) = &partition.leader else { continue };
            let (segments, bytes) = manifest.map_or((0, 0), |manifest| manifest.size());
            gauges.segments += segments as u64;
            gauges.bytes += bytes;
            gauges.lag_bytes += leader.lag_bytes;
            let waited_ns = leader.waiting.map_or(0, |(since, _)| self.env.now.mono.since(since));
            gauges.lag_ms = gauges.lag_ms.max(waited_ns / 1_000_000);
        }
        gauges
    }

    /// Returns the sizes of a partition, if it is tiered and its manifest is loaded.
    pub fn size(&self, key: PartitionId, log: &Log) -> Option<TieredSize> {
        if log.spec().config.tier.is_none() || !log.is_running() {
            return None;
        }
        let manifest = self.partitions.get(&key)?.manifest.as_ref()?;
        let (_, stored) = manifest.size();
        if log.local_start_offset() <= log.log_start_offset() {
            return Some(TieredSize { stored, offloaded: 0 });
        }

        let uploaded = manifest.end.min(log.log_end_offset()).max(log.local_start_offset());
        let backlog = log.backlog(uploaded);
        // The whole log is the store plus the backlog. What the disk lacks of that is offloaded.
        let total = stored + backlog.segment_bytes + backlog.later_bytes;
        Some(TieredSize { stored, offloaded: total.saturating_sub(log.size_bytes()) })
    }

    /// Returns the failing partitions, each with whether it has unreadable records.
    pub fn failing(&self) -> impl Iterator<Item = (PartitionId, bool)> {
        self.partitions.iter().filter_map(|(key, partition)| {
            let is_unreadable = partition.is_unreadable();
            (partition.failures > 0 || is_unreadable).then_some((*key, is_unreadable))
        })
    }
}

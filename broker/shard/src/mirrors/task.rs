//! A shard's work for one version of one mirror. It keeps the source's metadata current, assigns
//! partitions to fetchers, and reports to the controller.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_io::slab::Key;
use millrace_io::{Mono, ShardId};
use millrace_mirror::protocol::{Action, Discovery, Progress, Report, Request, Response, Stage};
use millrace_mirror::{Filter, Mirror, MirroredTopic, State};
use millrace_net::ApiKey;
use millrace_net::messages::describe_configs::DescribeConfigsRequest;
use millrace_net::messages::metadata::MetadataRequest;
use millrace_replication::controller::Mode;

use crate::context::{
    AdminRequest, AdminResponse, Context, OFFSETS_TOPIC, OwnerResponse, PartitionId,
};
use crate::coordinators::offsets_topic;
use crate::metrics::counters::{Counters, UNBOUNDED};
use crate::metrics::mirrors::MirrorProgress;
use crate::mirrors::discovery::Comparison;
use crate::mirrors::env::{Env, Pending};
use crate::mirrors::fetcher::{Fetcher, Partitions, Throttle};
use crate::mirrors::groups::{History, Round};
use crate::mirrors::partition::{Leader, Mirrored};
use crate::mirrors::source::{MetadataError, Source, metadata_request};
use crate::network::{InFlightRequest, PeerEvent, SourceChannel};

/// The longest interval between two reports.
const REPORT_MS: u64 = 1_000;
/// The interval of all periodic work during a promotion, and of metadata requests after errors.
const FAST_MS: u64 = 200;
/// A partition is idle when the source has not grown for the sync interval, or for this long.
const QUIET_MS: u64 = 2_000;
/// The most partitions in one report. The others follow in the next ones.
const REPORTED_MAX: usize = 4_000;
/// After so many Metadata responses that did not end all errors, another broker is asked.
const REFRESHES_MAX: u32 = 10;

/// The metrics of one task.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Gauges {
    partitions: u64,
    failed: u64,
    stalled: u64,
    lag_records: u64,
    lag_seconds: u64,
    topic_errors: u64,
    group_errors: u64,
}

impl Gauges {
    const fn with_unknown_lag(self) -> Self {
        Self { lag_records: UNBOUNDED, lag_seconds: UNBOUNDED, ..self }
    }

    pub(super) fn publish(counters: &Counters, tasks: impl Iterator<Item = Self> + Clone) {
        let sum = |field: fn(Self) -> u64| tasks.clone().map(field).fold(0, u64::saturating_add);
        counters.mirror_partitions.set(sum(|gauges| gauges.partitions));
        counters.mirror_partitions_failed.set(sum(|gauges| gauges.failed));
        counters.mirror_partitions_stalled.set(sum(|gauges| gauges.stalled));
        counters.mirror_lag_records.set(sum(|gauges| gauges.lag_records));
        counters.mirror_sync_errors.set(sum(|gauges| gauges.topic_errors + gauges.group_errors));
        counters.mirror_lag_seconds.set(tasks.map(|gauges| gauges.lag_seconds).max().unwrap_or(0));
    }
}

#[derive(Debug)]
pub(super) struct Task {
    mirror: Mirror,
    /// The patterns, on shard 0.
    filter: Option<Filter>,
    source: Source,
    partitions: Partitions,
    fetchers: BTreeMap<i32, Fetcher>,
    throttle: Throttle,
    tick_at: Mono,
    /// When the leaders are next looked up, and how often that has not ended all errors.
    refresh_at: Mono,
    refreshes: u32,
    compare_at: Mono,
    /// Whether the Metadata request in flight asks for all topics.
    is_listing: bool,
    comparison: Option<Comparison>,
    /// The result of the last comparison, until it is reported.
    discovery: Option<Discovery>,
    round_at: Mono,
    round: Option<Round>,
    history: History,
    /// The progress that did not fit into the last report.
    unreported: Vec<(u128, i32, Progress)>,
    /// Whether a request to the controller is in flight.
    is_reporting: bool,
    gauges: Gauges,
    /// The last measurement, for the admin page.
    progress: Arc<MirrorProgress>,
}

/// Whether this shard compares the topics for the whole cluster.
fn is_discoverer(cx: &Context) -> bool {
    cx.id == ShardId(0)
        && cx.image.live_brokers().next().is_some_and(|broker| broker.id.0 == cx.setup.node_id)
}

impl Task {
    /// Creates a task. It takes over the last known lag from the mirror's task in `ended`.
    pub(super) fn new(cx: &Context, mirror: Mirror, ended: &mut [Self]) -> Self {
        let now = cx.now.mono;
        let mut previous = ended.iter_mut().find(|task| task.mirror.name == mirror.name);
        let history = previous.as_mut().map_or_default(|task| task.history.carry_over());
        let mut partitions = previous.map_or_default(|task| std::mem::take(&mut task.partitions));
        for partition in partitions.values_mut() {
            // No leader has epoch -1, so `apply_image` sets the partition up again.
            partition.renew(-1, now);
        }

        let mut throttle = Throttle::default();
        if mirror.settings.throttle > 0 {
            // The rate is 0 until the controller has assigned this shard its part.
            throttle.rate = Some(0);
        }

        Self {
            filter: if cx.id == ShardId(0) { mirror.settings.compile().ok() } else { None },
            source: Source::new(cx, &mirror),
            mirror,
            partitions,
            fetchers: BTreeMap::new(),
            throttle,
            tick_at: now,
            refresh_at: now,
            refreshes: 0,
            compare_at: now,
            is_listing: false,
            comparison: None,
            discovery: None,
            round_at: now,
            round: None,
            history,
            unreported: Vec::new(),
            is_reporting: false,
            gauges: Gauges::default().with_unknown_lag(),
            progress: Arc::default(),
        }
    }

    pub(super) fn runs(&self, mirror: &Mirror) -> bool {
        self.mirror.name == mirror.name && self.mirror.version == mirror.version
    }

    pub(super) const fn gauges(&self) -> Gauges {
        self.gauges
    }

    pub(super) fn progress(&self) -> Arc<MirrorProgress> {
        Arc::clone(&self.progress)
    }

    fn record_progress(&mut self, partitions: Vec<(u128, i32, Progress)>) {
        let name = self.mirror.name.clone();
        let mut error = self.source.error.clone();
        if error.is_none() && self.gauges.topic_errors + self.gauges.group_errors > 0 {
            error = Some(format!(
                "topics or group offsets are not copied; see `millrace mirror status {name}`"
            ));
        }
        self.progress = Arc::new(MirrorProgress { name, error, partitions });
    }

    pub(super) fn deadline(&self) -> Mono {
        self.fetchers.values().filter_map(|fetcher| fetcher.wake_at).fold(self.tick_at, Mono::min)
    }

    fn interval_ms(&self) -> u64 {
        let is_urgent = matches!(self.mirror.state, State::Draining | State::Promoting);
        self.mirror.settings.sync_interval_ms.min(if is_urgent { FAST_MS } else { u64::MAX })
    }

    /// Adopts the partitions that this shard leads in the current image.
    pub(super) fn apply_image(&mut self, env: &mut Env<'_>, mirror: Mirror) {
        let image = Arc::clone(&env.cx.image);
        let now = env.now();
        let mut before = std::mem::take(&mut self.partitions);

        for mirrored in MirroredTopic::all(&image, &mirror.name) {
            for metadata in mirrored
                .topic
                .partitions()
                .filter(|partition| partition.leader.0 == env.cx.setup.node_id)
            {
                let id = PartitionId { topic: mirrored.topic.id, index: metadata.index };
                if env.cx.owner_of(id) != env.cx.id {
                    continue;
                }
                let new = || {
                    Mirrored::new(id, Arc::clone(&mirrored.topic.name), mirrored.source_id(), now)
                };
                let mut partition = before.remove(&id).unwrap_or_else(new);
                if partition.epoch != metadata.leader_epoch {
                    assign(&mut self.fetchers, &mut partition, None, now);
                    partition.renew(metadata.leader_epoch, now);
                    partition.failure = mirrored.failure(id.index).cloned();
                    self.refresh_at = now;
                    self.tick_at = now;
                }
                self.partitions.insert(id, partition);
            }
        }

        // This shard no longer leads or mirrors the remaining partitions.
        for partition in before.values_mut() {
            assign(&mut self.fetchers, partition, None, now);
        }
        self.mirror = mirror;
    }

    /// Runs the waiting fetchers. At each tick, it also measures and reports the progress.
    pub(super) fn on_timer(&mut self, env: &mut Env<'_>) {
        let now = env.now();
        // The fetcher that has waited longest gets the throttle's next bytes.
        let mut waiting: Vec<_> =
            self.fetchers.values_mut().filter(|fetcher| fetcher.wake_at.is_some()).collect();
        waiting.sort_shared_by_key(|fetcher| fetcher.responded_at);
        for fetcher in waiting {
            fetcher.run(env, &mut self.partitions, &self.throttle);
        }
        if self.tick_at > now {
            return;
        }

        self.tick_at = now.plus_ms(self.interval_ms().min(REPORT_MS));
        for (node, _) in self.fetchers.extract_if(.., |_, fetcher| fetcher.is_empty()) {
            env.close(SourceChannel::Fetch(node));
        }

        let progress = self.measure(env);
        self.record_progress(progress.clone());
        if self.gauges.stalled > 0 {
            self.refresh_at = now;
        }
        self.request_metadata(env);

        if !self.is_reporting && (env.cx.id == ShardId(0) || !progress.is_empty()) {
            self.unreported = progress;
            self.report(env);
        }
    }

    /// Does each partition's periodic work, and returns its topic id, its index and its progress.
    fn measure(&mut self, env: &mut Env<'_>) -> Vec<(u128, i32, Progress)> {
        let Gauges { topic_errors, group_errors, .. } = self.gauges;
        let mut gauges = Gauges { topic_errors, group_errors, ..Gauges::default() };
        let quiet_ms = self.mirror.settings.sync_interval_ms.min(QUIET_MS);

        let reports = self.partitions.values_mut().map(|partition| {
            partition.trim(env);
            let fetcher = partition.leader.and_then(|leader| self.fetchers.get(&leader.node));
            let fetched_at = fetcher.and_then(|fetcher| fetcher.fetched_at(partition.id));
            let mut progress = partition.progress(env, fetched_at.unwrap_or(Mono(0)), quiet_ms);
            if partition.leader.is_none() && progress.error.is_none() {
                progress.error.clone_from(&self.source.error);
            }

            if self.mirror.state == State::Promoting
                && partition.seal.advance(
                    env,
                    &partition.topic,
                    partition.id,
                    partition.gap_end,
                    &self.mirror,
                )
            {
                progress.stage = Stage::Sealed;
            }

            gauges.partitions += 1;
            gauges.failed += u64::from(partition.failure.is_some());
            gauges.stalled += u64::from(partition.failure.is_none() && progress.error.is_some());
            gauges.lag_records =
                gauges.lag_records.saturating_add(progress.lag.unwrap_or(UNBOUNDED));
            gauges.lag_seconds =
                gauges.lag_seconds.max(partition.lag_seconds(env.now()).unwrap_or(UNBOUNDED));
            (partition.id.topic.0, partition.id.index, progress)
        });
        let reports = reports.collect();

        // A source that was never reached may have any number of records.
        let is_unreached = self.mirror.source_cluster_id.is_none() && self.source.error.is_some();
        self.gauges = if is_unreached { gauges.with_unknown_lag() } else { gauges };
        reports
    }

    /// Sends the controller the partitions' progress, and any finished comparison or group round.
    fn report(&mut self, env: &mut Env<'_>) {
        self.is_reporting = true;
        let groups = self
            .round
            .take_if(|round| round.is_done())
            .map(|round| round.finish(&mut self.history));
        if let Some(groups) = &groups {
            self.gauges.group_errors = groups.error.is_some().into();
        }

        let wants_ends = env.cx.id == ShardId(0)
            && self.round.is_none()
            && self.round_at <= env.now()
            && !self.source.brokers.is_empty();
        if let Some(error) = &self.source.error
            && is_discoverer(env.cx)
        {
            self.discovery =
                Some(Discovery { errors: vec![error.clone()], ..Discovery::default() });
        }

        let report = Report {
            sender: (env.cx.setup.node_id, env.cx.id.0),
            version: self.mirror.version,
            partitions: self
                .unreported
                .split_off(self.unreported.len().saturating_sub(REPORTED_MAX)),
            discovery: self.discovery.take(),
            groups,
            wants_ends,
        };

        let request = Request { name: self.mirror.name.clone(), action: Action::Report(report) };
        let ticket = env.ticket(Pending::Report);
        env.cx.request_from_controller(ticket, AdminRequest::Mirror(Box::new(request)), None);
    }

    pub(super) fn on_admin_response(
        &mut self,
        env: &mut Env<'_>,
        pending: &Pending,
        response: AdminResponse,
    ) {
        if matches!(pending, Pending::Report) {
            self.is_reporting = false;
        }
        // Only a report that has reached the controller gets guidance. The next tick sends another.
        let AdminResponse::Mirror(response) = response else { return };
        let Response::Guidance(guidance) = *response else { return };

        if self.throttle.rate.is_some() {
            self.throttle.rate = Some(guidance.throttle);
        }
        self.gauges.topic_errors = if is_discoverer(env.cx) { guidance.topic_errors } else { 0 };

        // The ends start a round of copying group offsets, which needs the offsets topic.
        match guidance.ends {
            Some(_) if env.cx.image.topic(OFFSETS_TOPIC).is_none() => {
                let topics = vec![offsets_topic::new_topic(&env.cx.view(), &env.cx.image)];
                let ticket = env.ticket(Pending::OffsetsTopic);
                let request = AdminRequest::CreateTopics(topics, Mode::Apply);
                env.cx.request_from_controller(ticket, request, None);
            }
            Some(ends) => {
                // The wait is slightly short, so that the tick after one interval is not too early.
                self.round_at = env.now().plus_ms(self.interval_ms() * 9 / 10);
                self.round = Some(Round::begin(env, &self.source, &self.mirror, ends));
                self.advance_round(env);
            }
            None => {}
        }

        if !self.unreported.is_empty() {
            self.report(env);
        }
    }

    /// Requests the source's metadata if it is due: all topics for a comparison, or else only those
    /// that this shard needs.
    fn request_metadata(&mut self, env: &mut Env<'_>) {
        let now = env.now();
        let is_listing = is_discoverer(env.cx) && self.compare_at <= now;
        let is_needed = self.mirror.state.is_following()
            && self.source.can_connect()
            && (env.cx.id == ShardId(0) || !self.partitions.is_empty());
        let is_due = is_listing || self.refresh_at <= now;
        if !is_needed || !is_due || !env.is_free(SourceChannel::Metadata) {
            return;
        }

        self.refreshes = if self.gauges.stalled > 0 { self.refreshes + 1 } else { 0 };
        if self.refreshes > REFRESHES_MAX {
            // This broker of the source may be partitioned from its controller, so another is used.
            self.refreshes = 0;
            return env.close(SourceChannel::Metadata);
        }

        let names: BTreeSet<&str> =
            self.partitions.values().map(|partition| &*partition.topic).collect_tree();
        let topics = names.into_iter().chain([OFFSETS_TOPIC]);
        let request = metadata_request(if is_listing { None } else { Some(topics) });
        self.is_listing = is_listing;
        self.refresh_at = now.plus_ms(self.interval_ms());
        env.call(SourceChannel::Metadata, &request, i16::MAX);
    }

    /// Handles a Metadata or DescribeConfigs response, and continues the comparison of topics.
    fn on_metadata(
        &mut self,
        env: &mut Env<'_>,
        sent: InFlightRequest,
        frame: &Bytes,
    ) -> Result<(), MetadataError> {
        let now = env.now();
        let name = self.mirror.name.as_str();

        if sent.key == ApiKey::Metadata {
            let response =
                sent.response::<MetadataRequest>(frame).ok_or(MetadataError::Malformed)?;
            let cluster_id = response.cluster_id.clone();
            self.source.update(env.cx, &self.mirror, response)?;
            for partition in self.partitions.values_mut() {
                let leader = partition.find_leader(&self.source, self.is_listing);
                assign(&mut self.fetchers, partition, leader, now);
            }
            self.comparison = match &self.filter {
                Some(filter) if self.is_listing => {
                    Some(Comparison::new(env.cx, &self.mirror, filter, &self.source, cluster_id))
                }
                Some(_) | None => None,
            };
        } else if let Some(comparison) = &mut self.comparison {
            let response =
                sent.response::<DescribeConfigsRequest>(frame).ok_or(MetadataError::Malformed)?;
            comparison.on_settings(env.cx, name, response);
        }

        if let Some(request) = self.comparison.as_mut().and_then(Comparison::next_request) {
            env.call(SourceChannel::Metadata, &request, i16::MAX);
        } else if let Some(discovery) = self.comparison.take().map(Comparison::finish) {
            // The wait is slightly short, so that the tick after one interval is not too early.
            self.compare_at = now.plus_ms(self.interval_ms() * 9 / 10);
            if !discovery.topics.is_empty() {
                self.tick_at = now;
            }
            self.discovery = Some(discovery);
        }
        Ok(())
    }

    fn refresh_soon(&mut self, now: Mono) {
        self.refresh_at = now;
        self.tick_at = self.tick_at.min(now.plus_ms(FAST_MS));
    }

    pub(super) fn on_peer_event(
        &mut self,
        env: &mut Env<'_>,
        channel: SourceChannel,
        event: PeerEvent,
    ) {
        match (channel, event) {
            (SourceChannel::Groups(node), event) => self.on_groups_event(env, node, event),
            (_, PeerEvent::NeedsRoute) => self.source.dial(env, &self.mirror, channel),
            (SourceChannel::Metadata, PeerEvent::Ready) => self.request_metadata(env),
            (SourceChannel::Metadata, PeerEvent::Response(sent, frame)) => {
                if let Err(error) = self.on_metadata(env, sent, &frame) {
                    env.reject(channel, &error.to_string());
                }
            }
            (SourceChannel::Metadata, PeerEvent::Lost) => {
                // The next tick connects again.
                self.source.error = Some(env.failure(channel));
                self.refresh_at = env.now();
                self.compare_at = env.now();
                env.close(channel);
            }
            (SourceChannel::Fetch(node), event) => {
                let Some(fetcher) = self.fetchers.get_mut(&node) else { return };
                let partitions = &mut self.partitions;
                let throttle = &self.throttle;
                let mut has_error = matches!(event, PeerEvent::Lost);
                if let PeerEvent::Response(sent, frame) = event {
                    has_error = fetcher.on_response(env, partitions, throttle, sent, &frame);
                } else if has_error {
                    fetcher.on_lost(env, partitions);
                }
                fetcher.run(env, partitions, throttle);
                if has_error {
                    self.refresh_soon(env.now());
                }
            }
        }
    }

    fn on_groups_event(&mut self, env: &mut Env<'_>, node: i32, event: PeerEvent) {
        let channel = SourceChannel::Groups(node);
        // The channel is needed only during a round of copying group offsets.
        let Some((round, filter)) = self.round.as_mut().zip(self.filter.as_ref()) else {
            return env.close(channel);
        };

        match event {
            PeerEvent::NeedsRoute if self.source.brokers.contains_key(&node) => {
                self.source.dial(env, &self.mirror, channel);
            }
            PeerEvent::Ready => round.list(env, node),
            PeerEvent::Response(sent, frame) => {
                round.on_response(env, node, filter, sent, &frame);
            }
            PeerEvent::NeedsRoute | PeerEvent::Lost => {
                round.on_lost(node, env.failure(channel));
                env.close(channel);
            }
        }
        self.advance_round(env);
    }

    fn advance_round(&mut self, env: &mut Env<'_>) {
        let interval_ms = self.interval_ms();
        if let Some(round) = &mut self.round {
            round.advance(env, &mut self.history, interval_ms);
        }
    }

    pub(super) fn on_response(
        &mut self,
        env: &mut Env<'_>,
        key: Key,
        pending: Pending,
        response: OwnerResponse,
    ) {
        match (pending, response) {
            (Pending::Tail(id), OwnerResponse::Read(read)) => {
                self.partitions
                    .entry(id)
                    .and_modify(|partition| partition.on_located(env, key, read.ok()));
            }
            (Pending::Append(id), _) => self.activate(id, env.now()),
            (Pending::Commit(group), OwnerResponse::Group(response)) => {
                if let Some(round) = &mut self.round {
                    round.on_committed(group, *response);
                }
            }
            _ => {}
        }
    }

    pub(super) fn on_tail(
        &mut self,
        env: &Env<'_>,
        id: PartitionId,
        key: Key,
        bytes: Option<Bytes>,
    ) {
        self.partitions.entry(id).and_modify(|partition| partition.on_tail(env.now(), key, bytes));
        self.activate(id, env.now());
    }

    fn activate(&mut self, id: PartitionId, now: Mono) {
        if let Some(leader) = self.partitions.get(&id).and_then(|partition| partition.leader) {
            self.fetchers.entry(leader.node).and_modify(|fetcher| fetcher.activate(id, now));
        }
    }
}

/// Moves a partition to the fetcher of its leader at the source.
fn assign(
    fetchers: &mut BTreeMap<i32, Fetcher>,
    partition: &mut Mirrored,
    leader: Option<Leader>,
    now: Mono,
) {
    if partition.leader == leader {
        return;
    }

    partition.disconnect();
    if let Some(old) = std::mem::replace(&mut partition.leader, leader) {
        fetchers.entry(old.node).and_modify(|fetcher| fetcher.remove(partition.id));
    }
    if let Some(Leader { node, .. }) = leader {
        fetchers.entry(node).or_insert_with(|| Fetcher::new(node)).add(partition, now);
    }
}

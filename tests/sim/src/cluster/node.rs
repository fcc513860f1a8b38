//! One machine of the cluster: its simulated world and its broker process, which can be killed,
//! stopped or paused.

mod naming;

use std::sync::Arc;

use millrace_config::membership::StaticVoter;
use millrace_config::{ControllerRole, ListenerSecurity, LogDir, Membership, PeerConfig};
use millrace_engine::Log;
use millrace_io::budget::Budget;
use millrace_io::{Completion, Mono, Op, ShardId};
use millrace_quorum::Quorum;
use millrace_replication::image::Endpoint;
use millrace_replication::{BrokerId, Image};
use millrace_shard::setup::{BoundListener, OffsetFileIntervals, Setup, StorageConfig};
use millrace_shard::shared::descriptors::Descriptors;
use millrace_shard::{DiskSpace, MessageBatch, Shard};
use millrace_world::{Faults, Next, Rng, World, WorldConfig};

use super::controller::{SESSION_MS, TOPIC};
use super::cost::Meter;
use super::terms::{Control, Naming, Parameters, Scenario};
use super::watchdog::Watchdog;
use super::{Plant, SECOND, balance, boundaries, disaster};
use crate::compression::{self, Monitor};
use crate::disk_meter::DiskMeter;
use crate::oracle::Contract;
use crate::plan::DURABILITY;
use crate::{moves, setup};

/// The port of the first of [`LISTENERS`]. The second has the next port.
pub(super) const PORT: u16 = 9092;
const CLUSTER_ID: &str = "simulated";
const LISTENERS: [&str; 2] = ["PLAINTEXT", "CONTROLLER"];
/// The index of the model controller's machine, which is above that of any node.
pub(super) const MODEL_CONTROLLER: usize = 12;

/// Returns the index of the machine with this host name.
pub(super) fn index_of(host: &str) -> usize {
    let machine = host.split_once('.').map_or(host, |(machine, _)| machine);
    machine.strip_prefix("node").and_then(|index| index.parse().ok()).unwrap_or(MODEL_CONTROLLER)
}

/// Returns the id of the node on a machine.
pub(super) fn id_of(index: usize) -> BrokerId {
    BrokerId(i32::try_from(index).expect("few") + 1)
}

/// Returns the index of the machine that leads a partition, if it has a leader.
pub(super) fn leader_index(image: &Image, topic: &str, partition: i32) -> Option<usize> {
    usize::try_from(image.partition(topic, partition)?.leader.0 - 1).ok()
}

fn host_of(index: usize) -> String {
    format!("node{index}")
}

pub(super) struct Node {
    pub(super) index: usize,
    terms: Parameters,
    boot_id: u128,
    /// The name under which the broker is reached. A controller listener keeps the first one.
    pub(super) host: String,
    /// The limit on open files of each of its processes.
    pub(super) descriptors_max: Option<usize>,
    /// The disk usage that is reported to the shards. It does not limit writes.
    pub(super) disk_percent: Option<u64>,
    /// Whether its processes measure the disk, and so keep its headroom free.
    measures_disk: bool,
    disk_meter: Option<DiskMeter>,
    /// `broker.rack`.
    pub(super) rack: Option<String>,
    /// Whether sessions, elections and replication have their default timeouts instead of short ones.
    pub(super) has_default_timeouts: bool,
    /// Settings that replace those of the scenario.
    pub(super) overrides: Vec<(&'static str, String)>,
    /// Makes the last changes to the setup of each process.
    pub(super) adjust_setup: fn(&mut Setup),
    /// Whether `--join` lists all nodes of an existing cluster, so that an empty disk joins it.
    pub(super) joins_all: bool,
    /// The `CLUSTER_ID` in the environment of its processes.
    pub(super) preset_cluster_id: Option<String>,
    /// The number of processes that were started.
    pub(super) incarnations: u64,
    pub(super) world: World<MessageBatch>,
    pub(super) compression: Monitor,
    shards: Vec<Shard>,
    deadlines: Vec<Option<Mono>>,
    rng: Rng,
    watchdog: Option<Watchdog>,
    /// A shard may be blocked until this time.
    pub(super) stalled_until: u64,
    /// Nothing runs on it before this time.
    paused_until: u64,
    /// Whether this process has had a full disk, which may end its startup.
    was_full: bool,
    /// Whether any process has served clients, so that the disk shows the membership.
    has_served: bool,
    /// Whether the settings of this process contradict its disk, so that it must refuse to start.
    is_misconfigured: bool,
    completions: Vec<Completion<MessageBatch>>,
    ops: Vec<Op<MessageBatch>>,
    pub(super) turns: u64,
    /// The numbers of message batches and of writes that its shards have submitted.
    pub(super) message_batches: u64,
    pub(super) writes: u64,
    /// Whether it always counts as short of CPU time.
    pub(super) is_cpu_saturated: bool,
    /// Measures each turn, in a run that is about costs.
    pub(super) meter: Option<Meter>,
}

impl Node {
    pub(super) fn new(index: usize, terms: Parameters, seed: u64, is_traced: bool) -> Self {
        Self::with_shards(index, terms, seed, is_traced, crate::plan::many_shards(terms.seed))
    }

    /// Without `many_shards`, the node has one or two.
    pub(super) fn with_shards(
        index: usize,
        terms: Parameters,
        seed: u64,
        is_traced: bool,
        many_shards: Option<u16>,
    ) -> Self {
        let mut rng = Rng::new(seed);
        let has_two_shards =
            rng.chance_per_mille(if terms.scenario == Scenario::Sickness { 700 } else { 250 });
        let few_shards = if has_two_shards { 2 } else { 1 };
        // Some nodes stay small, because the nodes of a cluster need not be equal.
        let may_be_large =
            index == 0 || seed.is_multiple_of(2) || terms.scenario == Scenario::Measured;
        let shards = match many_shards {
            Some(shards) if may_be_large => shards,
            Some(_) | None => few_shards,
        };
        let mut world = World::new(WorldConfig { shards, ..WorldConfig::new(seed) });
        world.shorten_reads(setup::short_reads(seed));
        if is_traced {
            world.trace_mut().enable_log();
        }

        setup::prepare_disk(world.disk_mut());
        if terms.has_moves {
            setup::mount_second_disk(world.disk_mut());
        }
        for other in 0..=MODEL_CONTROLLER {
            world.set_reachable(&host_of(other), PORT, true);
            world.set_reachable(&host_of(other), PORT + 1, true);
        }

        Self {
            index,
            terms,
            boot_id: 1,
            host: host_of(index),
            descriptors_max: None,
            disk_percent: None,
            measures_disk: false,
            disk_meter: None,
            rack: None,
            has_default_timeouts: false,
            overrides: Vec::new(),
            adjust_setup: |_| {},
            joins_all: false,
            preset_cluster_id: (terms.control == Control::Configured)
                .then(|| CLUSTER_ID.to_owned()),
            incarnations: 0,
            world,
            compression: Monitor::default(),
            shards: Vec::new(),
            deadlines: vec![None; shards.into()],
            paused_until: rng.below(SECOND / 10),
            rng,
            watchdog: None,
            stalled_until: 0,
            was_full: false,
            has_served: false,
            is_misconfigured: false,
            completions: Vec::new(),
            ops: Vec::new(),
            turns: 0,
            message_batches: 0,
            writes: 0,
            is_cpu_saturated: false,
            meter: None,
        }
    }

    /// Returns how the node reaches its controllers, or `None` if it starts a cluster of its own.
    fn membership(&self) -> Option<Membership> {
        let Parameters { control, nodes, .. } = self.terms;
        // The source of a mirror is a cluster of its own.
        let first = if self.index < nodes { 0 } else { nodes };
        // These are the controllers' machines, and the index in `LISTENERS` of their listener.
        let (controllers, listener) = match control {
            Control::First if self.terms.naming() == Naming::SoleVoter => (0..1, 1),
            Control::Joined if self.joins_all => (0..nodes, 0),
            Control::First | Control::Joined if self.index == first => return None,
            Control::First | Control::Joined => (first..first + 1, 0),
            Control::Played => (MODEL_CONTROLLER..MODEL_CONTROLLER + 1, 1),
            Control::Configured => (nodes - self.terms.voters()..nodes, 1),
        };

        let address = |index| (host_of(index), PORT + listener);
        Some(Membership {
            controllers: controllers.clone().map(address).collect(),
            to_controllers: PeerConfig::plaintext(LISTENERS[usize::from(listener)]),
            heartbeat_ms: if self.has_default_timeouts { 2_000 } else { SESSION_MS / 2 },
            incarnation: None,
            is_joining: control == Control::Joined,
            controller_role: (listener > 0 && controllers.contains(&self.index)).then(|| {
                ControllerRole {
                    voters: controllers
                        .map(|index| {
                            let (host, port) = address(index);
                            StaticVoter { id: id_of(index), host, port }
                        })
                        .collect(),
                    has_broker: self.index < self.terms.brokers(),
                }
            }),
        })
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        let session_ms = SESSION_MS.to_string();
        let settings = [
            ("broker.session.timeout.ms", session_ms.as_str()),
            ("broker.heartbeat.interval.ms", "300"),
            ("controller.quorum.election.timeout.ms", "200"),
            ("controller.quorum.fetch.timeout.ms", "700"),
            ("controller.quorum.retry.backoff.ms", "50"),
            ("log.cleaner.backoff.ms", "1000"),
            // Moves last long enough to overlap with truncations.
            ("replica.alter.log.dirs.io.max.bytes.per.second", "20000"),
            ("offsets.topic.num.partitions", "2"),
            ("transaction.state.log.num.partitions", "2"),
        ];
        let mut settings = settings.map(|(name, value)| (name, value.to_owned())).to_vec();

        let contract = match self.terms.contract {
            Contract::Auto if self.terms.plant != Plant::UnsyncedDefault => None,
            Contract::Auto | Contract::PageCache => Some("page-cache"),
            Contract::Durable => Some("group-commit"),
        };
        settings.extend(contract.map(|contract| (DURABILITY, contract.to_owned())));
        settings.extend(self.terms.merge_ms().map(|ms| ("millrace.merge.ms", ms.to_string())));
        // Every third process leaves its segments as they are, so the replicas have different forms.
        if self.terms.has_compression() && self.incarnations % 3 != 2 {
            let lag_ms = if self.index == 2 { "300" } else { "0" };
            settings.push((compression::CODEC, "zstd".to_owned()));
            settings.push((compression::LAG_MS, lag_ms.to_owned()));
        }
        super::sickness::adjust_settings(self.terms, &mut settings);
        if self.terms.has_share_group {
            settings.extend(super::share::settings(self.terms));
        }
        if self.terms.scenario == Scenario::Boundaries {
            settings.extend(boundaries::SETTINGS.map(|(name, value)| (name, value.to_owned())));
        } else if self.terms.scenario == Scenario::Disaster {
            settings.extend(disaster::SETTINGS.map(|(name, value)| (name, value.to_owned())));
        } else if self.terms.scenario == Scenario::Balance {
            settings.extend(balance::SETTINGS.map(|(name, value)| (name, value.to_owned())));
        } else if self.terms.is_scripted() {
            // A scripted client writes its own transaction markers.
            settings.push(("transaction.partition.verification.enable", "false".to_owned()));
        }

        if self.has_default_timeouts {
            settings.retain(|(name, _)| {
                !name.starts_with("broker.") && !name.starts_with("controller.quorum.")
            });
        }
        settings.retain(|(name, _)| self.overrides.iter().all(|(other, _)| name != other));
        settings.extend(self.overrides.iter().cloned());
        settings
    }

    fn setup(&mut self) -> Setup {
        let settings = self.settings();
        let is_tiered = self.terms.scenario == Scenario::Tiered;

        // The client listener comes first, and only it follows a move to a new host. A controller
        // has a second listener.
        let endpoint = |(name, port): (&str, u16)| Endpoint {
            name: name.to_owned(),
            host: if port == PORT { self.host.clone() } else { host_of(self.index) },
            port,
            security_protocol: 0,
        };
        let mut endpoints: Vec<_> = LISTENERS.into_iter().zip(PORT..).map(endpoint).collect();
        let is_controller =
            self.membership().is_some_and(|membership| membership.controller_role.is_some());
        endpoints.truncate(if is_controller { 2 } else { 1 });
        let listeners = endpoints.iter().map(|endpoint| BoundListener {
            name: endpoint.name.clone(),
            is_derived: false,
            shard: None,
            port: endpoint.port,
            security: ListenerSecurity::PLAINTEXT,
        });

        let snapshot_bytes = if self.terms.seed.is_multiple_of(2) { 4 << 20 } else { 1 << 10 };
        let defaults =
            setup::setup(self.world.shard_count(), self.boot_id, &settings, snapshot_bytes);
        let mut setup = Setup {
            node_id: id_of(self.index).0,
            cluster_id: self.preset_cluster_id.clone(),
            listeners: listeners.collect(),
            controller_endpoints: endpoints.split_off(1),
            endpoints,
            membership: self.membership(),
            inter_broker: LISTENERS[0].to_owned(),
            rack: self.rack.clone(),
            storage: StorageConfig {
                metadata_snapshot_bytes: 1 << self.rng.between(9, 16),
                offset_files: OffsetFileIntervals {
                    recovery_points_ms: 5_000,
                    log_starts_ms: 5_000,
                    high_watermarks_ms: 2_000,
                },
                checkpoint_ms: 2_000,
                ..defaults.storage
            },
            tier: is_tiered.then(|| super::tier::settings(&mut self.rng)),
            ..defaults
        };
        setup.shared.descriptors =
            Descriptors::new(self.descriptors_max, self.world.shard_count()).into();
        setup.replicas.wait_ms_max = 400;
        setup.replicas.lag_ms_max = 600;
        if self.has_default_timeouts {
            setup.replicas.wait_ms_max = 500;
            setup.replicas.lag_ms_max = 30_000;
            setup.replicas.backoff_ms = 1_000;
        }

        if self.terms.has_overload() {
            setup.shared.memory = Arc::new(super::overload::memory(self.terms, setup.shards));
            // A burst takes many fetches, in addition to the long poll that precedes it.
            setup.replicas.lag_ms_max = 1_500;
        }
        if self.terms.has_moves {
            // A node uses a wiped disk again only if it is a mount point.
            setup
                .log_dirs
                .push(LogDir { is_mount: true, ..LogDir::at(moves::LOG_DIRS[1], self.boot_id) });
        }
        super::sickness::adjust_setup(self.terms, &mut setup);
        self.apply_naming(&mut setup);
        if self.meter.is_some() {
            super::cost::adjust(&mut setup);
        }
        if self.terms.scenario == Scenario::Boundaries {
            boundaries::extend_setup(&mut setup);
        }
        if self.terms.scenario == Scenario::Balance {
            balance::adjust_setup(&mut setup);
        }
        if self.terms.scenario == Scenario::Disaster && self.index < self.terms.nodes {
            setup.tier = Some(disaster::tier_settings(&mut self.rng));
        }
        (self.adjust_setup)(&mut setup);
        setup
    }

    fn boot(&mut self) {
        let setup = Arc::new(self.setup());
        let seed = self.rng.word();
        let shard = |id| Shard::new(ShardId(id), Arc::clone(&setup), seed);
        self.shards = (0..setup.shards).map(shard).collect();
        for (slot, shard) in setup.shared.shard_counters.iter().zip(&self.shards) {
            slot.get_or_init(|| shard.counters());
        }
        self.disk_meter = self.measures_disk.then(|| DiskMeter::attach(&mut self.shards));
        self.measure_disk();
        // A deadline in the past gives each shard its first turn at once.
        self.deadlines.fill(Some(Mono(0)));

        self.watchdog = Watchdog::new(&setup, self.terms.plant);
        self.incarnations += 1;
        self.was_full = self.world.faults().disk_bytes_max < u64::MAX;
    }

    /// Sets the size of the disk. Processes that start after the first call measure it.
    pub(super) fn set_disk_size(&mut self, bytes: u64) {
        self.world.set_disk_size(bytes);
        self.measures_disk = true;
    }

    fn measure_disk(&mut self) {
        let second = self.world.time() / SECOND;
        if self.terms.plant == Plant::StaleDiskSpace && !second.is_multiple_of(10) {
            return;
        }
        if let Some(meter) = &mut self.disk_meter {
            let wake = meter.wake();
            meter.poll(&mut self.world, &mut self.shards);
            if meter.wake() != wake {
                self.deadlines.fill(Some(Mono(0)));
            }
        }
    }

    pub(super) const fn is_up(&self) -> bool {
        !self.shards.is_empty()
    }

    pub(super) fn listens_on(&self, port: u16) -> bool {
        let Some(setup) = self.shards.first().map(Shard::setup) else { return false };
        setup.listeners.iter().any(|listener| listener.port == port)
    }

    pub(super) fn is_serving(&self) -> bool {
        self.is_up() && self.shards.iter().all(Shard::is_serving)
    }

    /// Kills the process, which restarts at the time `until`. Under `group-commit`, the machine
    /// also loses power, which that contract must survive.
    pub(super) fn kill(&mut self, until: u64) {
        if self.terms.contract == Contract::Durable {
            self.lose_power(until);
        } else {
            self.shards.clear();
            self.world.kill();
            self.pause_until(until);
        }
    }

    /// Cuts the machine's power until the given time.
    pub(super) fn lose_power(&mut self, until: u64) {
        self.shards.clear();
        self.world.lose_power();
        self.boot_id += 1;
        self.pause_until(until);
    }

    pub(super) fn stop(&mut self) {
        if self.is_up() {
            self.world.stop();
        }
    }

    pub(super) const fn pause_until(&mut self, until: u64) {
        self.paused_until = until;
    }

    /// Ends a pause, or lets a node that is down restart at once.
    pub(super) const fn resume(&mut self) {
        self.paused_until = 0;
    }

    /// Returns when the node's latest pause or stall ends.
    pub(super) fn runs_since(&self) -> u64 {
        self.paused_until.max(self.stalled_until)
    }

    /// Kills the process, which restarts under another host name.
    pub(super) fn move_to_new_host(&mut self, until: u64) {
        self.kill(until);
        self.host = format!("{}.{}", host_of(self.index), self.incarnations);
    }

    /// Returns all files with their contents, as a snapshot of the volume would have them.
    pub(super) fn copy_disk(&self) -> Vec<(String, Vec<u8>)> {
        let disk = self.world.disk();
        let copy = |(path, _): (String, u64)| Some((path.clone(), disk.content(path)?.to_vec()));
        disk.files().into_iter().filter_map(copy).collect()
    }

    /// Replaces the files of a node that is down. A voter keeps its identity and its metadata log,
    /// because the quorum's safety depends on them.
    pub(super) fn restore_disk(&mut self, copy: &[(String, Vec<u8>)]) {
        let is_voter = matches!(self.terms.control, Control::Joined | Control::Configured);
        let is_kept = |path: &str| {
            path.contains("lost+found")
                || is_voter
                    && (path.contains("__cluster_metadata") || path.contains("meta.properties"))
        };

        self.heal();
        self.lose_power(self.paused_until);
        self.erase_disk(is_kept);
        for (path, content) in copy.iter().filter(|(path, _)| !is_kept(path)) {
            self.world.disk_mut().put(path, content.clone());
        }
    }

    /// Removes the entries of the log directory that `is_kept` does not select.
    pub(super) fn erase_disk(&mut self, is_kept: impl Fn(&str) -> bool) {
        let disk = self.world.disk_mut();
        for path in moves::entries(disk, |name| !is_kept(name)) {
            disk.erase(path);
        }
    }

    /// Takes a log directory offline until the next start.
    pub(super) fn lose_dir(&mut self, dir: usize) {
        self.shards[0].lose_dir(dir);
        self.deadlines[0] = Some(Mono(0));
    }

    pub(super) fn fill_disk(&mut self) {
        let disk_bytes_max = self.world.disk().used_bytes();
        self.world.set_faults(Faults { disk_bytes_max, ..Faults::none() });
        self.was_full = true;
    }

    /// Ends the machine's faults.
    pub(super) fn heal(&mut self) {
        self.world.set_faults(Faults::none());
        // A log that could not replay the write-ahead log on a full disk needs a restart.
        if self.was_full
            && self.shards.iter().flat_map(Shard::logs).any(|(_, _, log)| log.has_failed())
        {
            self.kill(self.world.time());
        }
    }

    /// Returns the time of the machine's next event or turn.
    pub(super) fn wake(&self) -> u64 {
        // A node that is down boots as soon as its pause ends.
        let process = if self.is_up() { self.world.next_turn(&self.deadlines) } else { 0 };
        let check = self.watchdog.as_ref().map_or(u64::MAX, |watchdog| watchdog.due);
        process.min(check).max(self.paused_until).min(self.world.next_event())
    }

    /// Advances the machine until a shard or a client is ready, at most to the time `until`.
    pub(super) fn advance(&mut self, mut until: u64) -> Next {
        let now = self.world.time();
        if self.paused_until > now {
            return self.world.advance_suspended(now);
        }

        if !self.is_up() {
            self.boot();
        }
        if let Some(watchdog) = &mut self.watchdog {
            watchdog.check(&self.world, &mut self.deadlines);
            until = until.min(watchdog.due);
        }
        self.world.advance(&self.deadlines, until)
    }

    /// Runs one turn of a shard: delivers its completions, and submits its new operations.
    pub(super) fn step(&mut self, id: ShardId) -> Result<(), String> {
        self.turns += 1;
        let now = self.world.deliver(id, &mut self.completions);
        let shard = &mut self.shards[usize::from(id.0)];
        if let Some(watchdog) = &mut self.watchdog {
            watchdog.before_turn(id, shard);
        }
        if shard.is_finished() {
            self.deadlines[usize::from(id.0)] = None;
            self.completions.clear();
            return Ok(());
        }

        if let Some(percent) = self.disk_percent {
            let bytes_usable = (100 - percent) << 30;
            let space = DiskSpace { bytes_total: 100 << 30, bytes_usable, is_read_only: false };
            shard.set_disk_space(vec![Some(space); shard.setup().log_dirs.len()]);
        }

        if self.is_cpu_saturated || self.terms.is_cpu_saturated(self.index, self.world.time()) {
            shard.setup().shared.limits.cpu.set_saturated_until(now.mono.plus_ms(100));
        }

        let mut turn = |shard: &mut Shard| shard.step(now, &mut self.completions, &mut self.ops);
        let records = crate::log_capture::capture(|| match self.meter {
            Some(meter) => meter.run(shard, turn),
            None => turn(shard),
        });
        self.deadlines[usize::from(id.0)] =
            if shard.is_finished() { None } else { shard.next_deadline() };

        for record in records {
            let time = self.world.time();
            self.world.trace_mut().line(format_args!("{time} log: {record}"));
        }
        self.compression.observe(self.world.disk(), &mut self.ops)?;
        for op in &self.ops {
            self.message_batches += u64::from(matches!(op, Op::MessageBatch { .. }));
            self.writes += u64::from(matches!(op, Op::Write { .. }));
        }
        self.world.submit(id, &mut self.ops);
        self.measure_disk();
        Ok(())
    }

    /// Schedules the restart of a process that has ended. It is an error if it had no reason to end.
    pub(super) fn maybe_end(&mut self) -> Result<(), String> {
        let failure = self.shards.iter().find_map(Shard::failure);
        self.has_served |= self.is_serving();

        // A process may fail only to start on a full disk, or to refuse settings that omit its quorum.
        let needs_space = |reason: &str| {
            self.was_full && (!self.has_served || reason.contains("free space on its disk"))
        };
        let is_refusal = |reason: &str| self.is_misconfigured && reason.contains("not run alone");
        if let Some(failure) = failure.filter(|reason| !needs_space(reason) && !is_refusal(reason))
        {
            return Err(format!("node {} ended: {failure}", id_of(self.index)));
        }

        if failure.is_some() || self.shards.iter().all(Shard::is_finished) {
            let until = self.world.time() + self.rng.below(2 * SECOND);
            self.kill(until);
        }
        Ok(())
    }

    /// Returns the metadata that this node considers committed, if it is up.
    pub(super) fn image(&self) -> Option<&Image> {
        self.shards.first()?.committed_image()
    }

    pub(super) fn buffer_bytes(&self) -> usize {
        self.shards.iter().map(Shard::buffer_bytes).sum()
    }

    /// Returns the memory that is reserved for requests and responses.
    pub(super) fn reserved_bytes(&self) -> usize {
        let Some(setup) = self.shards.first().map(Shard::setup) else { return 0 };
        let budgets = setup
            .shared
            .memory
            .requests
            .all()
            .into_iter()
            .chain([&setup.shared.memory.responses, &setup.shared.memory.admin_responses]);
        budgets.map(Budget::used).sum()
    }

    pub(super) fn cluster_id(&self) -> String {
        self.shards.first().map_or_default(|shard| shard.cluster_id().to_string())
    }

    pub(super) fn share_state_failures(&self) -> u64 {
        self.shards.iter().map(|shard| shard.counters().share_state_failures.get()).sum()
    }

    pub(super) fn quorum(&self) -> Option<&Quorum> {
        Some(self.shards.first()?.quorum_log()?.quorum())
    }

    /// Returns the open logs of the clients' topic, with their partitions.
    pub(super) fn logs(&self) -> impl Iterator<Item = (i32, &Log)> {
        self.logs_of(TOPIC)
    }

    pub(super) fn counters(
        &self,
    ) -> impl Iterator<Item = Arc<millrace_shard::metrics::counters::Counters>> {
        self.shards.iter().map(Shard::counters)
    }

    pub(super) fn logs_of(&self, name: &'static str) -> impl Iterator<Item = (i32, &Log)> {
        self.all_logs()
            .filter(move |(topic, ..)| *topic == name)
            .map(|(_, index, log)| (index, log))
    }

    /// Returns the topic, the index and the log of each open replica.
    pub(super) fn all_logs(&self) -> impl Iterator<Item = (&str, i32, &Log)> {
        let logs = self.shards.iter().flat_map(Shard::logs);
        logs.filter(|(.., log)| log.is_running() && !log.is_being_truncated())
    }

    /// Returns the bytes of all segments of a partition of the clients' topic.
    pub(super) fn log(&self, partition: i32) -> Vec<u8> {
        self.log_of(TOPIC, partition)
    }

    /// Returns the bytes of all segments of a partition.
    pub(super) fn log_of(&self, topic: &'static str, partition: i32) -> Vec<u8> {
        let dir = moves::directory(self.world.disk(), &format!("{topic}-{partition}"));
        let mut bytes = compression::log_bytes(self.world.disk(), &dir);

        // The newest bytes may still be held in memory instead of in the segment.
        if let Some((_, log)) = self.logs_of(topic).find(|(index, _)| *index == partition)
            && let Some(held) = log.held()
        {
            let size = usize::try_from(log.size_bytes()).expect("a small log");
            bytes.truncate(size - held.written.len());
            bytes.extend_from_slice(held.written);
        }
        bytes
    }
}

//! A simulated machine with a broker process that can be killed and restarted.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use millrace_config::LogDir;
use millrace_io::{Completion, Mono, Op, ShardId};
use millrace_shard::metrics::counters::Counters;
use millrace_shard::metrics::report;
use millrace_shard::setup::Setup;
use millrace_shard::shared::descriptors::Descriptors;
use millrace_shard::{DiskSpace, MessageBatch, Shard};
use millrace_status::protocol::ReportKind;
use millrace_status::report::FindingReport;
use millrace_world::{Next, Rng, World, WorldConfig};

use crate::compression::Monitor;
use crate::disk_meter::DiskMeter;
use crate::held::InFlight;
use crate::plan::{DURABILITY, Plan, Plant, has_default_durability};
use crate::transactional::History;
use crate::{group_log, moves, plant, setup};

/// A comparison that found a coordinator busy is repeated after this many turns.
const COMPARED_EVERY: u64 = 16;

/// Identifies a broker process and the boot of the machine that it runs in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Incarnation {
    /// The number of processes that have been started.
    pub process: u32,
    /// It changes on a reboot, but not when the process is killed.
    pub boot_id: u128,
}

/// A simulated world and the broker's shards that run in it.
pub struct Machine {
    /// The simulated disk, network and clocks.
    pub world: World<MessageBatch>,
    /// The transactional records that were appended, if the run has transactions.
    pub history: Option<History>,
    /// The checker of compressed segments.
    pub compression: Monitor,
    shards: Vec<Shard>,
    shard_count: u16,
    /// The source of each process's seed.
    rng: Rng,
    boot_id: u128,
    plant: Plant,
    /// See [`plant::skip_crcs`].
    original_crcs: BTreeMap<u32, u32>,
    /// `log.dirs`.
    log_dirs: Vec<&'static str>,
    /// What the run sets in the broker's configuration.
    settings: Vec<(&'static str, String)>,
    snapshot_bytes: u64,
    wal_bytes: u64,
    in_flight: InFlight,
    /// Whether the next process gets a `disk_meter`.
    measures_disk: bool,
    disk_meter: Option<DiskMeter>,
    /// The number of loaded group coordinators on each shard after its last turn.
    loaded_coordinators: Vec<usize>,
    /// Whether each shard has coordinators that must still be compared with their logs.
    needs_comparison: Vec<bool>,
    /// The groups whose deletion was written since [`Self::take_deleted_groups`] was last called.
    deleted_groups: Vec<group_log::DeletedGroup>,
    /// See [`Self::violation`].
    violation: Option<String>,
    /// The number of times that a group coordinator was compared with its log.
    pub compared: u64,
    /// The number of those comparisons in which the coordinator had loaded a snapshot.
    pub compared_snapshots: u64,
    completions: Vec<Completion<MessageBatch>>,
    ops: Vec<Op<MessageBatch>>,
    /// The number of shard turns so far.
    pub turns: u64,
    /// The number of message batches that shards have sent to each other.
    pub message_batches: u64,
    /// The number of file syncs that shards have submitted.
    pub syncs: u64,
    /// Whether a move has reached its last rename since this was reset.
    pub is_promoting: bool,
    /// The number of broker processes that have been started.
    pub incarnations: u32,
    /// The `RLIMIT_NOFILE` of the next process. The machine does not enforce it.
    pub descriptors_max: Option<usize>,
    /// The number of fsyncs that had failed when this process started.
    sync_failures_before: u64,
}

impl Machine {
    /// Creates the plan's machine and starts the broker.
    pub fn new(plan: &Plan) -> Self {
        let config = WorldConfig {
            shards: plan.shards,
            faults: plan.faults.clone(),
            is_encrypted: plan.uses_tls,
            ..WorldConfig::new(plan.seed)
        };
        let mut world = World::new(config);
        world.shorten_reads(setup::short_reads(plan.seed));

        let mut machine = Self {
            world,
            history: plan.transactions.map(|_| History::default()),
            compression: Monitor::default(),
            shards: Vec::new(),
            shard_count: plan.shards,
            rng: Rng::new(plan.seed ^ 0x6D61_6368_696E_6531),
            boot_id: 1,
            plant: plan.plant,
            original_crcs: BTreeMap::new(),
            log_dirs: vec![setup::LOG_DIR],
            settings: plan.settings.clone(),
            snapshot_bytes: plan.snapshot_bytes,
            wal_bytes: plan.wal_bytes,
            in_flight: InFlight::default(),
            measures_disk: false,
            disk_meter: None,
            loaded_coordinators: Vec::new(),
            needs_comparison: Vec::new(),
            deleted_groups: Vec::new(),
            violation: None,
            compared: 0,
            compared_snapshots: 0,
            completions: Vec::new(),
            ops: Vec::new(),
            turns: 0,
            message_batches: 0,
            syncs: 0,
            is_promoting: false,
            incarnations: 0,
            descriptors_max: None,
            sync_failures_before: 0,
        };

        if plan.plant == Plant::UnsyncedDefault && has_default_durability(plan.seed) {
            machine.settings.push((DURABILITY, "page-cache".to_owned()));
        }

        setup::prepare_disk(machine.world.disk_mut());
        if plan.has_moves() {
            setup::mount_second_disk(machine.world.disk_mut());
            machine.set_log_dirs(&moves::LOG_DIRS);
        }
        machine.boot();
        machine
    }

    fn boot(&mut self) {
        self.incarnations += 1;
        self.sync_failures_before = self.world.sync_failures();
        self.in_flight = InFlight::default();

        let mut setup =
            setup::setup(self.shard_count, self.boot_id, &self.settings, self.snapshot_bytes);
        // This varies, so that logs that hold writes and logs that never do open each other's files.
        let keeps_reservations = !self.incarnations.is_multiple_of(4);
        let dir = |path| LogDir { keeps_reservations, ..LogDir::at(path, self.boot_id) };
        setup.log_dirs = self.log_dirs.iter().map(dir).collect();
        setup.storage.wal_bytes = self.wal_bytes;
        setup.shared.descriptors = Descriptors::new(self.descriptors_max, self.shard_count).into();
        // Tiny budgets send batches to the worker thread, and a batch on which it panics is refused.
        if self.incarnations % 3 == 2 && self.world.faults().worker_panic == 0 {
            setup.shared.memory = Arc::new(setup::tiny_memory(self.shard_count));
        }
        if self.world.is_encrypted() {
            setup::secure(&mut setup);
            // Every other process uses kernel TLS.
            setup.security.kernel_tls_bytes = (self.incarnations % 2 == 1).then_some(200);
        }

        let setup: Arc<Setup> = Arc::new(setup);
        let seed = self.rng.word();
        self.shards = (0..self.shard_count)
            .map(|id| Shard::new(ShardId(id), Arc::clone(&setup), seed))
            .collect();
        self.disk_meter = self.measures_disk.then(|| DiskMeter::attach(&mut self.shards));
        self.loaded_coordinators = vec![0; self.shards.len()];
        self.needs_comparison = vec![false; self.shards.len()];

        // A shard starts with its first turn.
        for id in 0..self.shard_count {
            self.step(ShardId(id));
        }
    }

    /// Advances time, at most to `until`, and returns the shard or client that runs next.
    pub fn advance(&mut self, until: u64) -> Next {
        let deadlines: Vec<Option<Mono>> = self.shards.iter().map(Shard::next_deadline).collect();
        self.world.advance(&deadlines, until)
    }

    /// Runs one turn of a shard.
    pub fn step(&mut self, id: ShardId) {
        self.turns += 1;
        let now = self.world.deliver(id, &mut self.completions);
        let shard = &mut self.shards[usize::from(id.0)];
        shard.step(now, &mut self.completions, &mut self.ops);

        plant::split_appends(shard, &mut self.ops);
        let held = self.in_flight.newly_started(id, shard);
        assert!(self.completions.is_empty(), "a shard takes all its completions");
        if !self.settings.is_empty() {
            // Only a run with groups has settings.
            self.deleted_groups.extend(group_log::deleted_groups(&self.ops, &held));
        }

        plant::complete_early(self.plant, &mut self.world, id, &mut self.ops);
        self.alter_writes();

        self.compression.plant(self.plant, &mut self.world, id, &mut self.ops);
        if let Err(violation) = self.compression.observe(self.world.disk(), &mut self.ops) {
            self.violation.get_or_insert(violation);
        }

        // The transaction state of each log must match the batches that were appended to it.
        if let Some(history) = &mut self.history {
            history.record_appends(&self.world, &self.ops, &held);
            let mut logs = self.shards[usize::from(id.0)].logs();
            let violation = logs.find_map(|(topic, index, log)| {
                history.compare(self.world.disk(), topic, index, log).err()
            });
            self.violation = self.violation.take().or(violation);
        }

        let batches = self.ops.iter().filter(|op| matches!(op, Op::MessageBatch { .. }));
        self.message_batches += batches.count() as u64;
        self.syncs += self.ops.iter().filter(|op| matches!(op, Op::Sync { .. })).count() as u64;
        self.is_promoting |= self.ops.iter().any(moves::is_promotion);
        self.world.submit(id, &mut self.ops);
        self.compare_groups_if_due(id);
        if let Some(meter) = &mut self.disk_meter {
            meter.poll(&mut self.world, &mut self.shards);
        }
    }

    /// Lets later processes know the disk's free space. Others write until the disk refuses.
    pub const fn measure_disk_from_restart(&mut self) {
        self.measures_disk = true;
    }

    /// Applies a planted bug that changes the bytes of the pending writes.
    fn alter_writes(&mut self) {
        if !self.original_crcs.is_empty() {
            plant::skip_crcs(&self.original_crcs, &mut self.ops);
        }
        if self.plant == Plant::LostDeletion {
            plant::lose_deletions(&mut self.ops);
        }
        if self.plant == Plant::TurnedMarker {
            plant::turn_markers(&self.world, &mut self.ops);
        }
        if matches!(self.plant, Plant::HastyHead | Plant::TornGroup) {
            plant::alter_wal(self.plant, &mut self.ops);
        }
    }

    /// Compares a shard's coordinators with their logs if one has just loaded, or if a retry is due.
    fn compare_groups_if_due(&mut self, id: ShardId) {
        let index = usize::from(id.0);
        let loaded_coordinators = self.shards[index].loaded_groups();
        let has_new_coordinator = loaded_coordinators > self.loaded_coordinators[index];
        self.loaded_coordinators[index] = loaded_coordinators;

        let is_retry_due =
            self.needs_comparison[index] && self.turns.is_multiple_of(COMPARED_EVERY);
        if has_new_coordinator || is_retry_due {
            self.needs_comparison[index] = !self.compare_groups(id);
        }
    }

    /// Checks that a shard's group coordinators match their logs, even if they loaded a snapshot.
    /// Returns `false` if the check must be repeated later.
    ///
    /// The check is skipped after a failed fsync in this process, because the page cache may have
    /// dropped records that the coordinators had read.
    pub fn compare_groups(&mut self, id: ShardId) -> bool {
        if self.world.sync_failures() > self.sync_failures_before {
            return true;
        }

        let Some(shard) = self.shards.get(usize::from(id.0)) else { return true };
        let states = shard.group_states();
        let is_complete = states.len() == shard.loaded_groups();

        for state in states {
            if self.world.disk().list(&state.directory).is_none() {
                // A move is renaming it.
                continue;
            }

            let log = shard.logs().find(|(_, _, log)| log.spec().dir == state.directory);
            let held = log.and_then(|(_, _, log)| log.held()).map_or(&[][..], |held| held.written);
            match group_log::compare(self.world.disk(), held, &state) {
                Ok(was_compared) => {
                    self.compared += u64::from(was_compared);
                    self.compared_snapshots += u64::from(was_compared && state.had_snapshot);
                }
                Err(violation) => self.violation = self.violation.take().or(Some(violation)),
            }
        }
        is_complete
    }

    /// Returns whether a log is offline until the next restart.
    pub(crate) fn has_failed_log(&self) -> bool {
        self.shards.iter().flat_map(Shard::logs).any(|(_, _, log)| log.has_failed())
    }

    /// Runs `compare_groups` on all shards.
    pub fn compare_all_groups(&mut self) {
        for id in 0..self.shard_count {
            self.compare_groups(ShardId(id));
        }
    }

    /// Returns the first violation in a group coordinator, a transaction state or a compression.
    pub fn violation(&self) -> Option<&str> {
        self.violation.as_deref()
    }

    /// Returns the groups whose deletion was written since the last call.
    pub fn take_deleted_groups(&mut self) -> Vec<group_log::DeletedGroup> {
        std::mem::take(&mut self.deleted_groups)
    }

    /// Registers pairs of a repaired CRC and the original CRC, which is restored when the batch is
    /// written.
    pub fn add_original_crcs(&mut self, crcs: Vec<(u32, u32)>) {
        self.original_crcs.extend(crcs);
    }

    /// Kills the process and starts another.
    pub fn kill(&mut self) {
        self.shards.clear();
        self.world.kill();
        plant::corrupt(self.plant, &mut self.world, &mut self.rng);
        self.boot();
    }

    /// Kills the process, writes a file and starts another process.
    pub fn kill_and_write_file(&mut self, path: &Path, content: Vec<u8>) {
        self.shards.clear();
        self.world.kill();
        self.world.disk_mut().put(path, content);
        self.boot();
    }

    /// Simulates a power loss and a reboot.
    pub fn lose_power(&mut self) {
        self.shards.clear();
        // The planted bug leaves group snapshots that contain records which the power loss takes.
        let snapshots = if self.plant == Plant::NewerSnapshot {
            group_log::snapshots(&self.world)
        } else {
            Vec::new()
        };

        self.world.lose_power();
        plant::corrupt(self.plant, &mut self.world, &mut self.rng);
        for (path, snapshot) in snapshots {
            self.world.disk_mut().put(&path, snapshot);
        }

        self.boot_id += 1;
        self.boot();
    }

    /// Returns the identity of the current process.
    pub const fn incarnation(&self) -> Incarnation {
        Incarnation { process: self.incarnations, boot_id: self.boot_id }
    }

    /// Sets `log.dirs` for the next process.
    pub fn set_log_dirs(&mut self, log_dirs: &[&'static str]) {
        self.log_dirs = log_dirs.to_vec();
    }

    /// Reports the capacity of each log directory to the current process.
    pub fn set_disk_space(&mut self, space: &[Option<DiskSpace>]) {
        for shard in &mut self.shards {
            shard.set_disk_space(space.to_vec());
        }
    }

    /// Returns the problems that the process would report to `doctor`.
    pub fn findings(&self) -> Vec<FindingReport> {
        let mut setup = Setup::clone(&self.shards[0].setup());
        let counters = self.shards.iter().map(|shard| Arc::new(shard.counters().into()));
        setup.shared.shard_counters = counters.collect();
        report::build(&setup, ReportKind::Health, &[]).findings
    }

    /// Returns the sum of a metric over all shards.
    pub fn total(&self, metric: impl Fn(&Counters) -> u64) -> u64 {
        self.shards.iter().map(|shard| metric(&shard.counters())).sum()
    }

    /// Asks the process to stop.
    pub fn stop(&mut self) {
        self.world.stop();
    }

    /// Whether the process has finished shutting down.
    pub fn has_finished(&self) -> bool {
        self.shards.iter().all(Shard::is_finished)
    }

    /// Whether all shards are serving clients.
    pub fn is_serving(&self) -> bool {
        self.shards.iter().all(Shard::is_serving)
    }

    /// Returns the topic and index of every log.
    pub fn partitions(&self) -> impl Iterator<Item = (&str, i32)> {
        self.shards.iter().flat_map(Shard::logs).map(|(topic, index, _)| (topic, index))
    }

    /// Returns the number of open logs on all shards.
    pub fn open_logs(&self) -> usize {
        self.shards.iter().flat_map(Shard::logs).filter(|(.., log)| log.is_running()).count()
    }

    /// Returns the fatal error that ended the process, if any.
    pub fn failure(&self) -> Option<&str> {
        self.shards.iter().find_map(Shard::failure)
    }

    /// Starts a new process after the previous one has exited.
    pub fn restart(&mut self) {
        assert!(self.has_finished(), "a process that works is killed, not restarted");
        self.shards.clear();
        self.world.kill();
        self.boot();
    }
}

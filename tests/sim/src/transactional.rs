//! The transactional workload. Each transaction writes its number to some partitions and then
//! commits, aborts or is abandoned.
//!
//! A `read_committed` consumer must see all or none of a transaction's records: all if its commit
//! was acknowledged, and none if it was aborted, fenced or abandoned. In some seeds a transaction
//! also commits its number as a group's offset, which must equal the number of the last visible
//! transaction.
//!
//! One or more producers share the transactional id and use either protocol version. They crash at
//! random, with or without requests in flight, and pause long enough for transactions to time out.
//! The topics have a durable contract, so no record may be lost in a kill or a power loss. At the
//! end, no transaction may be open.

mod auditor;
mod connection;
mod history;
mod outcomes;
mod process;
mod step;
mod wire;
mod witness;

use std::path::PathBuf;

use millrace_world::{Disk, Rng};

use crate::groups;
use crate::link::Socket;
use crate::plan::{MS, Plant, has_default_durability};
use crate::transactional::auditor::Auditor;
pub use crate::transactional::connection::Machines;
pub use crate::transactional::history::History;
use crate::transactional::outcomes::Outcomes;
use crate::transactional::process::Process;
use crate::transactional::step::Dialect;
pub(crate) use crate::transactional::wire::TOPIC as LEDGER_TOPIC;
use crate::transactional::witness::Witness;

/// How long a transaction may outlast its timeout once the faults have ended. This covers the
/// coordinator's check interval of 10 s and a restart.
const REPAIR_MS: u64 = 30_000;

/// Which of the workload's topics have `group-commit` instead of the broker's contract.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Configured {
    All,
    AllButStates,
    /// They have no `min.insync.replicas` either.
    None,
}

/// The settings of the transactional producers.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// With `None`, each initialization picks one. `transaction.version` changes unless it is KIP-890.
    dialect: Option<Dialect>,
    /// The epoch that the transactional id has before the run, if that is near the maximum.
    initial_epoch: Option<i16>,
    /// Whether the workload's topic is compacted.
    is_compacted: bool,
    configured: Configured,
    replicas: i16,
    /// How often the broker is killed between a transaction's decision and its completion, per
    /// mille.
    pub kills: u32,
    timeout_ms: i32,
    pause_max: u64,
    processes: usize,
    /// The partition count of the offsets topic, if a group's offset is committed.
    offsets: Option<i32>,
    /// The number of bytes by which a group coordinator's log grows between snapshots, unless the
    /// group workload sets it.
    pub snapshot_bytes: u64,
}

impl Profile {
    /// Returns the seed's settings. About half of the seeds have transactional producers.
    pub fn of_seed(seed: u64) -> Option<Self> {
        let mut rng = Rng::new(seed ^ 0x6C65_6467_6572);
        if !rng.chance_per_mille(500) {
            return None;
        }

        let groups = groups::Profile::of_seed(seed);
        // The group's offset can be checked only if offsets can neither expire nor be lost.
        let keeps_offsets = groups.as_ref().is_none_or(groups::Profile::keeps_offsets);
        let partitions = groups.as_ref().map_or(1, groups::Profile::offsets_partitions);
        let profile = Self::random(&mut rng, keeps_offsets.then_some(partitions));
        let configured = if has_default_durability(seed) {
            Configured::None
        } else if seed.is_multiple_of(2) {
            Configured::All
        } else {
            Configured::AllButStates
        };
        Some(Self { configured, ..profile })
    }

    /// Draws the settings. If transactions commit a group offset, `offsets` is the partition count
    /// of the offsets topic.
    fn random(rng: &mut Rng, offsets: Option<i32>) -> Self {
        Self {
            dialect: [Some(Dialect::V1), Some(Dialect::V2), None][rng.index(3)],
            // Epochs near `i16::MAX` make the producer exhaust them during the run.
            initial_epoch: [None, None, Some(32_761), Some(32_764), Some(32_765)][rng.index(5)],
            is_compacted: rng.chance_per_mille(400),
            configured: Configured::All,
            replicas: 1,
            kills: 0,
            timeout_ms: [500, 20_000, 60_000][rng.index(3)],
            pause_max: rng.between(1, 40) * MS,
            processes: [1, 1, 2, 3][rng.index(4)],
            offsets,
            snapshot_bytes: [1, 500, 5_000, u64::MAX][rng.index(4)],
        }
    }

    /// Shortens the pauses and timeouts, so that timeouts race with commits.
    #[must_use]
    pub fn with_short_timeouts(self, rng: &mut Rng) -> Self {
        let timeout_ms = [15, 60, 200][rng.index(3)];
        let kills = [0, 20, 100][rng.index(3)];
        Self { timeout_ms, kills, pause_max: rng.between(MS / 2, 4 * MS), ..self }
    }

    /// Returns settings for a cluster run with the given replication factor.
    pub fn of_cluster(rng: &mut Rng, replicas: i16) -> Self {
        Self { replicas, initial_epoch: None, timeout_ms: 2_000, ..Self::random(rng, Some(1)) }
    }

    /// Leaves the durability and the minimum ISR of all topics to the broker.
    #[must_use]
    pub const fn with_default_durability(self) -> Self {
        Self { configured: Configured::None, ..self }
    }

    /// Whether a group's offset is committed in transactions.
    pub const fn has_offsets(&self) -> bool {
        self.offsets.is_some()
    }
}

/// All clients and checkers of the transactional workload.
#[derive(Debug)]
pub struct Transactional {
    profile: Profile,
    outcomes: Outcomes,
    processes: Vec<Process>,
    auditor: Auditor,
    /// It exists only with a single broker, which has a single [`History`].
    witness: Option<Witness>,
    /// When all transactions must have ended, in ns.
    due: u64,
    violation: Option<String>,
}

impl Transactional {
    /// Creates the workload. No producer has connected yet.
    pub fn new(profile: Profile, plant: Plant, mut rng: Rng) -> Self {
        let process = |index| Process::new(index, profile, plant, rng.fork());
        Self {
            processes: (0..profile.processes).map(process).collect(),
            witness: if profile.replicas == 1 { Some(Witness::new(rng.fork())) } else { None },
            auditor: Auditor::new(profile.offsets, rng),
            profile,
            due: u64::MAX,
            outcomes: Outcomes::default(),
            violation: None,
        }
    }

    /// Returns when the next client is due to act.
    pub fn wake(&self) -> u64 {
        let busy = self
            .processes
            .iter()
            .filter(|process| !process.is_done())
            .map(|process| process.connection().wake);
        let witness = self.witness.as_ref().map_or(u64::MAX, |witness| witness.connection.wake);
        // The auditor runs only after all producers have finished.
        busy.min().unwrap_or(self.auditor.connection().wake).min(witness)
    }

    /// Returns a file with which the broker must be restarted, so that the producer epoch is near
    /// its maximum. It is returned once, after the topics exist.
    pub fn take_initial_segment(&mut self) -> Option<(PathBuf, Vec<u8>)> {
        if !self.outcomes.has_topics {
            return None;
        }
        self.profile.initial_epoch.take().map(wire::initial_segment)
    }

    /// Checks all appended records against the transaction rules at the end of the run.
    pub fn check(&self, history: &History, disk: &Disk) -> Result<(), String> {
        history.check(disk, self.outcomes.issued())
    }

    /// Whether a connection belongs to one of these clients.
    pub fn has(&self, socket: Socket) -> bool {
        self.witness.as_ref().is_some_and(|witness| witness.connection.has(socket))
            || self.auditor.connection().has(socket)
            || self.processes.iter().any(|process| process.connection().has(socket))
    }

    /// Returns the first violation that was found, if any.
    pub fn violation(&self) -> Option<&str> {
        self.violation.as_deref()
    }

    /// Returns the number of transactions whose commit was acknowledged.
    pub fn committed(&self) -> u64 {
        self.outcomes.committed()
    }

    /// Stops starting transactions. The producers finish their open ones, and then all records are
    /// read.
    pub fn drain(&mut self, time: u64) {
        self.due = time + (u64::from(self.profile.timeout_ms.unsigned_abs()) + REPAIR_MS) * MS;
        self.processes.iter_mut().for_each(Process::drain);
        self.auditor.begin();
    }

    /// Whether all work is finished.
    pub fn is_done(&self) -> bool {
        let has_read = self.auditor.is_done() || !self.outcomes.has_topics;
        self.processes.iter().all(Process::is_done) && has_read
    }

    /// Describes the unfinished work, for diagnostics.
    pub fn unfinished(&self) -> String {
        let busy = self.processes.iter().filter(|process| !process.is_done());
        let busy: Vec<String> = busy.map(Process::unfinished).collect();
        format!("{busy:?}, read to {:?}", self.auditor.position())
    }

    /// Handles a power loss of the broker's machine.
    pub fn on_power_loss(&mut self, machines: &mut dyn Machines) {
        for process in &mut self.processes {
            process.on_power_loss(machines);
        }
        self.auditor.on_power_loss(machines);
        if let Some(witness) = &mut self.witness {
            witness.on_power_loss(machines);
        }
    }

    /// Runs the clients that are due.
    pub fn on_wake(&mut self, machines: &mut dyn Machines) {
        if self.is_done() {
            return;
        }

        let time = machines.time();
        if time > self.due && self.violation.is_none() {
            self.violation = Some(format!("a transaction does not end: {}", self.unfinished()));
        }

        if let Some(witness) =
            self.witness.as_mut().filter(|witness| witness.connection.wake <= time)
        {
            witness.on_wake(machines);
        }
        for process in &mut self.processes {
            if process.connection().wake <= time && !process.is_done() {
                process.on_wake(machines, &mut self.outcomes);
            }
        }
        if self.processes.iter().all(Process::is_done) && self.auditor.connection().wake <= time {
            self.auditor.on_wake(machines);
        }
    }

    /// Handles incoming data or a closed connection.
    pub fn on_readable(
        &mut self,
        machines: &mut dyn Machines,
        socket: Socket,
        history: Option<&History>,
    ) {
        let process = self.processes.iter_mut().find(|process| process.connection().has(socket));
        let witness = self.witness.as_mut().filter(|witness| witness.connection.has(socket));
        let result = match (process, witness.zip(history)) {
            (Some(process), _) => process.on_readable(machines, &mut self.outcomes),
            (None, Some((witness, history))) => witness.on_readable(machines, history),
            (None, None) => self.auditor.on_readable(machines, &self.outcomes, history),
        };

        if let Err(violation) = result {
            self.violation.get_or_insert(format!("transactional client: {violation}"));
        }
    }
}

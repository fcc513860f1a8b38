//! One simulated node: its quorum, disk and clock, and the execution of its actions.

use millrace_io::Mono;
use millrace_quorum::{
    Address, Config, ElectionState, Epochs, History, Joining, Quorum, StartupState, VoterKey,
    Voters,
};
use millrace_replication::BrokerId;
use millrace_replication::control::Voter;
use millrace_wire::Uuid;

use crate::simulation::disk::Disk;
use crate::simulation::plant::Plant;

/// One simulated node.
#[derive(Debug)]
pub(crate) struct Node {
    pub key: VoterKey,
    pub disk: Disk,
    /// `controller.quorum.voters`.
    pub configured: Voters,
    /// `None` while the process is dead.
    pub quorum: Option<Quorum>,
    /// Counts the node's processes. Events for an earlier process are dropped.
    pub incarnation: u64,
    /// When the next timer expires, in the world's time.
    pub wake: u64,
    /// The nanoseconds that pass on the node's clock in 1,000 of the world's.
    pub clock_rate: u64,
    /// The value of the node's clock at the world's time zero.
    pub clock_offset: u64,
    /// The process handles no events before this time.
    pub paused_until: u64,
    /// The epoch that the node leads, according to its last action.
    pub leads: Option<i32>,
    pub joining: Joining,
    pub is_stopping: bool,
}

/// Where a node listens.
pub(crate) fn address(id: i32) -> Address {
    Address { host: format!("n{id}"), port: 9093 }
}

/// A node as a voter.
pub(crate) fn voter(id: i32, directory_id: Uuid) -> Voter {
    let Address { host, port } = address(id);
    let endpoints = vec![("CONTROLLER".to_owned(), host, port)];
    Voter { id: BrokerId(id), directory_id, endpoints, kraft_versions: (0, 1) }
}

impl Node {
    pub(crate) fn local_time(&self, now: u64) -> Mono {
        Mono(self.clock_offset + now / 1000 * self.clock_rate)
    }

    /// The world's time at which this node's clock shows `at` or later.
    pub(crate) fn world_time(&self, at: Mono) -> u64 {
        (at.0.saturating_sub(self.clock_offset) / self.clock_rate + 1) * 1000
    }

    /// Starts a process from the state on the disk.
    pub(crate) fn start(&mut self, now: u64, seed: u64, plant: Plant, servers: &[i32]) {
        // `plant` selects a planted bug, which the simulation must detect.
        if plant == Plant::TruncatedToMark {
            self.disk.truncate(self.disk.high_watermark.max(self.disk.first.id.offset));
        }
        self.disk.synced = self.disk.entries.len();

        let election = self.disk.election.as_ref();
        let election = election.map(|text| ElectionState::from_json(text).expect("this wrote it"));
        let voters = self.history();

        let mut config = Config::new(voter(self.key.id.0, self.key.directory_id));
        config.joining = self.joining;
        config.bootstrap_servers =
            servers.iter().filter(|id| **id != self.key.id.0).map(|id| address(*id)).collect();

        let mut log = self.disk.epochs();
        if plant == Plant::ForgottenEpoch {
            log = without_last_epoch(&self.disk);
        }
        let snapshot = self.disk.snapshot.as_ref().map(|snapshot| snapshot.id);
        let state = StartupState { election, log, snapshot, voters };

        self.incarnation += 1;
        self.leads = None;
        self.is_stopping = false;
        self.quorum = Some(Quorum::start(self.local_time(now), config, seed, state));
    }

    fn history(&self) -> History {
        let first = &self.disk.first;
        let mut history = History::new(self.configured.clone());
        history.restart(first.id.offset, &first.controls());
        for entry in &self.disk.entries {
            let batch = &entry.batch;
            history.read(batch.base_offset, batch.next_offset, &batch.controls);
        }
        history
    }
}

/// Returns a log's epochs with the last one merged into its predecessor.
fn without_last_epoch(disk: &Disk) -> Epochs {
    let mut older = disk.clone();
    let last = older.entries.last().map_or(0, |entry| entry.batch.epoch);
    let before = older.entries.iter().rev().find(|entry| entry.batch.epoch < last);
    if let Some(before) = before.map(|entry| entry.batch.epoch) {
        for entry in older.entries.iter_mut().filter(|entry| entry.batch.epoch == last) {
            entry.batch.epoch = before;
        }
    }
    older.epochs()
}

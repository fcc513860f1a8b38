//! One simulated node: its quorum, disk and clock, and the execution of its actions.

use millrace_io::Mono;
use millrace_quorum::{
    Address, Config, ElectionState, Epochs, Found, History, Joining, Quorum, VoterKey, Voters,
};
use millrace_replication::BrokerId;
use millrace_replication::control::Voter;
use millrace_wire::Uuid;

use crate::simulation::disk::Disk;
use crate::simulation::plant::Plant;

/// See the file's head.
#[derive(Debug)]
pub(crate) struct Node {
    pub key: VoterKey,
    pub disk: Disk,
    /// `controller.quorum.voters`.
    pub configured: Voters,
    /// `None` while the process is dead.
    pub quorum: Option<Quorum>,
    /// Counts processes: what belongs to another one is not delivered.
    pub incarnation: u64,
    /// When its next timer rings, by the world's time.
    pub wake: u64,
    /// Its clock: so many nanoseconds for a thousand of the world's, and how far it is ahead.
    pub clock: (u64, u64),
    /// It stands still until then.
    pub paused_until: u64,
    /// The epoch that it was told to lead.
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
    pub(crate) fn local(&self, now: u64) -> Mono {
        Mono(self.clock.1 + now / 1000 * self.clock.0)
    }

    /// The world's time at which this node's clock shows `at` or later.
    pub(crate) fn global(&self, at: Mono) -> u64 {
        (at.0.saturating_sub(self.clock.1) / self.clock.0 + 1) * 1000
    }

    /// A process starts from what is on the disk.
    pub(crate) fn start(&mut self, now: u64, seed: u64, plant: Plant, servers: &[i32]) {
        if plant == Plant::TruncatedToMark {
            self.disk.cut(self.disk.high_watermark.max(self.disk.first.id.offset));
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
        let found = Found { election, log, snapshot, voters };
        self.incarnation += 1;
        (self.leads, self.is_stopping) = (None, false);
        self.quorum = Some(Quorum::start(self.local(now), config, seed, found));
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

/// The epochs of a log whose newest one is taken for a part of the one before.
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

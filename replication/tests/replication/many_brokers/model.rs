//! Runs random cluster histories and checks that every cleanly elected leader has all acknowledged
//! records, and that epochs never decrease.
//!
//! A replica is modelled as a list of record numbers. Leaders replicate to every replica that may
//! be in sync and request ISR changes, whose responses can arrive late or after the leadership has
//! ended. Brokers crash, shut down cleanly and return, and partitions are reassigned. A crash loses
//! unsynced records only in configurations that can tolerate it.

use std::collections::{BTreeMap, BTreeSet};

use millrace_replication::controller::*;
use millrace_replication::image::Partition;
use millrace_replication::random::Random;
use millrace_replication::report::{Condition, LogSummary, ReplicaReport};
use millrace_replication::{BrokerId, Record};

use crate::many_brokers::rig::{Cluster, Elr, SESSION_MS, ids};

const SEEDS: u64 = 150;
const STEPS: usize = 600;
const BROKERS: i32 = 5;
const PARTITIONS: i32 = 4;
const MIN_ISR: usize = 2;
const TOPIC: &str = "t";

/// An AlterPartition request that has not reached the controller yet.
struct PendingChange {
    leader: BrokerId,
    broker_epoch: i64,
    change: IsrChange,
}

struct World {
    cluster: Cluster,
    elr: Elr,
    random: Random,
    /// Brokers whose processes run.
    running: BTreeSet<i32>,
    /// Brokers that shut down cleanly.
    stopped: BTreeSet<i32>,
    logs: BTreeMap<(i32, BrokerId), Vec<u32>>,
    acknowledged: BTreeMap<i32, Vec<u32>>,
    pending: BTreeMap<i32, PendingChange>,
    last_checked: BTreeMap<i32, Partition>,
    records: u32,
    leader_checks: usize,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let elr = if random.u64().is_multiple_of(2) { Elr::On } else { Elr::Off };
        let all: Vec<i32> = (1..=BROKERS).collect();
        let mut cluster = Cluster::of(elr, &all);
        cluster.create(TOPIC, &[&[1, 2, 3], &[2, 3, 4], &[3, 4, 5], &[4, 5, 1]]);
        cluster.configure(TOPIC, "min.insync.replicas", "2");

        let mut world = Self {
            cluster,
            elr,
            random,
            running: all.iter().copied().collect(),
            stopped: BTreeSet::new(),
            logs: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            pending: BTreeMap::new(),
            last_checked: BTreeMap::new(),
            records: 0,
            leader_checks: 0,
        };
        world.check();
        world
    }

    fn below(&mut self, end: usize) -> usize {
        usize::try_from(self.random.u64() % end as u64).unwrap()
    }

    fn broker(&mut self) -> i32 {
        1 + i32::try_from(self.below(5)).unwrap()
    }

    fn partition(&self, index: i32) -> Partition {
        self.cluster.partition(TOPIC, index).clone()
    }

    fn runs(&self, broker: BrokerId) -> bool {
        self.running.contains(&broker.0)
    }

    fn apply(&mut self, records: &[Record]) {
        self.cluster.apply(records);
        self.check();
    }

    /// Performs one random action. Those that concern a partition use partition `index`.
    fn step(&mut self) {
        let index = i32::try_from(self.below(4)).unwrap();
        match self.below(20) {
            0..=5 => self.produce(index),
            6..=9 => self.propose_isr_change(index),
            10..=12 => self.deliver_isr_change(index),
            13 => self.crash(),
            14 => self.stop(),
            15..=16 => {
                let id = self.broker();
                self.restart(id);
            }
            17 => self.pass_time(),
            18 => self.reassign(index),
            _ => {
                let records = plan_leader_balance(&self.cluster.state);
                self.apply(&records);
            }
        }
    }

    /// Appends a record, and acknowledges it if it reaches all replicas that are or may become in sync.
    fn produce(&mut self, index: i32) {
        let partition = self.partition(index);
        if !self.runs(partition.leader) {
            return;
        }

        self.records += 1;
        self.logs.entry((index, partition.leader)).or_default().push(self.records);
        let log = self.logs[&(index, partition.leader)].clone();

        let mut needed: BTreeSet<BrokerId> = partition.isr.iter().copied().collect();
        if let Some(pending) =
            self.pending.get(&index).filter(|pending| pending.leader == partition.leader)
        {
            needed.extend(pending.change.isr.iter().map(|(id, _)| *id));
        }

        let mut is_everywhere = true;
        for id in needed.into_iter().filter(|id| *id != partition.leader) {
            // A running follower misses one record in eight.
            if self.runs(id) && self.below(8) > 0 {
                self.logs.insert((index, id), log.clone());
            } else {
                is_everywhere = false;
            }
        }

        if is_everywhere && partition.isr.len() >= MIN_ISR.min(partition.replicas.len()) {
            // The replicas have all earlier records, too.
            self.acknowledged.insert(index, log);
        }
    }

    /// Makes the leader propose to add a follower that has caught up, or to remove one that is down.
    fn propose_isr_change(&mut self, index: i32) {
        let partition = self.partition(index);
        let leader = partition.leader;
        if !self.runs(leader)
            || self.pending.get(&index).is_some_and(|pending| pending.leader == leader)
        {
            return;
        }

        let log = self.logs.get(&(index, leader)).cloned().unwrap_or_default();
        let mut isr = partition.isr.clone();
        let position = self.below(partition.replicas.len());
        let follower = partition.replicas[position];
        if isr.contains(&follower) {
            isr.retain(|id| *id != follower || self.runs(*id));
        } else if self.runs(follower) {
            self.logs.insert((index, follower), log);
            isr.push(follower);
        }

        let registration = |id: BrokerId| self.cluster.epoch(id.0);
        let change = IsrChange {
            topic: self.cluster.state.image().topic(TOPIC).unwrap().id,
            partition: index,
            leader_epoch: partition.leader_epoch,
            partition_epoch: partition.partition_epoch,
            isr: isr.iter().map(|id| (*id, registration(*id))).collect(),
            leader_recovery_state: 0,
        };
        let broker_epoch = registration(leader);
        self.pending.insert(index, PendingChange { leader, broker_epoch, change });
    }

    /// Delivers a partition's pending ISR change to the controller, possibly long after it was sent.
    fn deliver_isr_change(&mut self, index: i32) {
        let Some(PendingChange { leader, broker_epoch, change }) = self.pending.remove(&index)
        else {
            return;
        };
        let state = &self.cluster.state;
        if let Ok(decision) = alter_partitions(state, leader, broker_epoch, &[change]) {
            self.apply(&decision.records);
        }
    }

    /// Kills a random broker. With eligible leader replicas, it may also lose unsynced records.
    fn crash(&mut self) {
        let id = self.broker();
        if !self.running.remove(&id) {
            return;
        }

        for index in 0..PARTITIONS {
            let lost = if self.elr == Elr::On { self.below(4) } else { 0 };
            if let Some(log) = self.logs.get_mut(&(index, BrokerId(id))) {
                log.truncate(log.len().saturating_sub(lost));
            }
        }
        self.cluster.heartbeats.on_disconnect(BrokerId(id), self.cluster.now_ms);
    }

    fn stop(&mut self) {
        let id = self.broker();
        if self.running.contains(&id)
            && !self.cluster.state.image().broker(BrokerId(id)).unwrap().fenced
        {
            self.cluster.stop(id);
            self.running.remove(&id);
            self.stopped.insert(id);
            self.check();
        }
    }

    /// Starts a broker that is down. It reports its previous epoch only if it stopped cleanly.
    fn restart(&mut self, id: i32) {
        if !self.running.insert(id) {
            return;
        }

        self.cluster.heartbeats.expire_session(BrokerId(id));
        let previous_epoch = if self.stopped.remove(&id) { self.cluster.epoch(id) } else { -1 };
        let request = RegistrationRequest { previous_epoch, ..self.cluster.registration(id) };
        self.cluster.register(&request).unwrap();
        self.check();

        let beat = self.cluster.heartbeat_request(id);
        assert!(!self.cluster.heartbeat(&beat).is_fenced);
        self.check();
        self.report_logs();
    }

    /// Reports the running brokers' logs of leaderless partitions, and applies the elections.
    fn report_logs(&mut self) {
        let topic = self.cluster.state.image().topic(TOPIC).unwrap().id;
        for id in self.running.clone() {
            let partitions = (0..PARTITIONS).map(|index| self.partition(index));
            let reports = partitions.filter(|partition| partition.leader == BrokerId::NONE).map(
                |partition| {
                    let end =
                        self.logs.get(&(partition.index, BrokerId(id))).map_or(0, Vec::len) as i64;
                    ReplicaReport {
                        topic,
                        partition: partition.index,
                        leader_epoch: partition.leader_epoch,
                        condition: Condition::Candidate,
                        log: LogSummary { end, high_watermark: 0, epochs: vec![(0, 0)] },
                    }
                },
            );
            let reports = reports.collect();
            self.cluster.state.set_reports(BrokerId(id), self.cluster.epoch(id), reports);
        }

        let records = plan_recovery(&mut self.cluster.state, self.cluster.now_ms, SESSION_MS);
        self.apply(&records);
    }

    /// Lets the sessions expire. Running brokers send heartbeats, and the others are fenced.
    fn pass_time(&mut self) {
        self.cluster.now_ms += SESSION_MS + 1;
        for id in self.running.clone() {
            let beat = self.cluster.heartbeat_request(id);
            self.cluster.heartbeat(&beat);
        }

        while let Some(broker) = self.cluster.heartbeats.stale(self.cluster.now_ms) {
            assert!(!self.runs(broker), "{broker} was heard from");
            let records = fence_broker(&self.cluster.state, broker);
            self.apply(&records);
        }
        self.report_logs();
    }

    /// Moves a partition to two or three random brokers or, one time in four, cancels its move.
    fn reassign(&mut self, index: i32) {
        let first = self.broker();
        let count = 2 + i32::try_from(self.below(2)).unwrap();
        let replicas: Vec<i32> = (0..count).map(|step| 1 + (first + step) % BROKERS).collect();
        let replicas = if self.below(4) > 0 { Some(ids(&replicas)) } else { None };

        let request = Reassignment { topic: TOPIC.to_owned(), partition: index, replicas };
        let decision = alter_reassignments(&self.cluster.state, &[request], FactorChange::Allowed);
        self.apply(&decision.records);
    }

    /// Checks that epochs never decrease, and that each leader has all acknowledged records.
    /// It also updates the model for removed replicas and unclean elections.
    fn check(&mut self) {
        for index in 0..PARTITIONS {
            let current = self.partition(index);
            self.logs
                .retain(|(log_index, id), _| *log_index != index || current.replicas.contains(id));
            if let Some(before) = self.last_checked.get(&index) {
                assert!(current.leader_epoch >= before.leader_epoch, "{before:?} {current:?}");
                let is_changed = current != *before;
                assert_eq!(
                    current.partition_epoch > before.partition_epoch,
                    is_changed,
                    "{current:?}"
                );
                let has_new_leader = current.leader_epoch > before.leader_epoch;
                assert!(
                    current.leader == before.leader || has_new_leader,
                    "{before:?} {current:?}"
                );
            }

            if current.leader != BrokerId::NONE {
                let log = self.logs.entry((index, current.leader)).or_default();
                let acknowledged = self.acknowledged.entry(index).or_default();
                if current.leader_recovery_state == 1 {
                    // An unclean election is allowed to lose acknowledged records.
                    acknowledged.clone_from(log);
                }
                let has_acknowledged = log.starts_with(acknowledged);
                let is_running = self.running.contains(&current.leader.0);
                assert!(
                    has_acknowledged || !is_running,
                    "{acknowledged:?} is not in {log:?}: {current:?}"
                );
                self.leader_checks += 1;
            }
            self.last_checked.insert(index, current);
        }
    }
}

#[test]
fn no_acknowledged_record_is_lost_by_a_clean_election() {
    for seed in 0..SEEDS {
        // After a failure, the last printed seed is the failing one.
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..STEPS {
            world.step();
        }

        (1..=BROKERS).for_each(|id| world.restart(id));
        world.pass_time();
        for partition in (0..PARTITIONS).map(|index| world.partition(index)) {
            assert_ne!(partition.leader, BrokerId::NONE, "all brokers run: {partition:?}");
        }
        assert!(world.leader_checks > 0 && world.records > 20, "something has happened");
    }
}

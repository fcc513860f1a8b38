//! Runs the balancer against a controller's state. The test plays the brokers.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_balance::Reason;
use millrace_balance::balancer::{
    Balancer, Cancellation, Change, Mode, Outcome, Pause, Round, SETTLING_ROUNDS, Settings,
};
use millrace_balance::load::{DiskReport, LoadReport, ReplicaLoad};
use millrace_replication::controller::{
    self, BrokerRegistrationRequest, ClusterState, FactorChange, Reassignment, ReplicaDirectory,
    ReplicaRules, automatic_move,
};
use millrace_replication::defaults::MinIsr;
use millrace_replication::image::Partition;
use millrace_replication::placement::FullDirs;
use millrace_replication::record::{
    PartitionChangeRecord, PartitionRecord, RemoveTopicRecord, TopicRecord,
};
use millrace_replication::{BrokerId, Image, Record};
use millrace_wire::{PartitionId, Uuid};

const GB: u64 = 1_000_000_000;
const TOPIC: Uuid = Uuid(77);
const DOWN_ROUNDS: u64 = 60;

struct Rig {
    state: ClusterState,
    balancer: Balancer,
    settings: Settings,
    now_ms: u64,
    /// The free space of each reporting node's disk of 100 GB.
    free: BTreeMap<i32, u64>,
    /// The traffic of each partition.
    traffic: [u64; 20],
    sizes: [u64; 20],
}

const fn directory(id: BrokerId) -> Uuid {
    Uuid(1_000 + id.0 as u128)
}

impl Rig {
    /// Returns five nodes, the first three of which have all replicas. The next round may move them.
    fn grown() -> Self {
        let rules = ReplicaRules { min_isr: MinIsr::Fixed(1), unclean_election: false };
        let mut rig = Self {
            state: ClusterState::new(Arc::new(Image::empty()), rules),
            balancer: Balancer::default(),
            settings: Settings {
                mode: Mode::On,
                interval_ms: 30_000,
                down_timeout_ms: DOWN_ROUNDS * 30_000,
                bytes_per_second: 50_000_000,
            },
            now_ms: 0,
            free: BTreeMap::new(),
            traffic: [1_000_000; 20],
            sizes: [GB; 20],
        };
        rig.apply(&controller::bootstrap(rig.state.image(), None, Some("1")));
        (1..=5).for_each(|id| rig.start(id));

        let rotated = |index| [0, 1, 2].map(|position| (index + position) % 3 + 1);
        rig.create("t", TOPIC, (0..20).map(rotated));
        rig.assert_paused(SETTLING_ROUNDS, Pause::Settling);
        rig
    }

    fn create<const N: usize>(
        &mut self,
        name: &str,
        topic_id: Uuid,
        partitions: impl IntoIterator<Item = [i32; N]>,
    ) {
        self.apply(&[TopicRecord { name: name.to_owned(), topic_id }.into()]);
        for (partition_id, ids) in (0..).zip(partitions) {
            let replicas = ids.map(BrokerId);
            self.apply(&[Record::Partition(PartitionRecord {
                partition_id,
                topic_id,
                replicas: replicas.into(),
                isr: replicas.into(),
                leader: replicas[0],
                directories: replicas.map(directory).into(),
                removing_replicas: Vec::new(),
                adding_replicas: Vec::new(),
                leader_epoch: 0,
                partition_epoch: 0,
                leader_recovery_state: 0,
                eligible_leader_replicas: None,
                last_known_elr: None,
            })]);
        }
    }

    fn fail_replica(&mut self, partition: i32, node: BrokerId) {
        let epoch = self.state.image().broker(node).expect("it is registered").epoch;
        let offline = ReplicaDirectory { directory: Uuid(999), topic: TOPIC, partition };
        let decision = controller::assign_replicas(&self.state, node, epoch, &[offline]);
        self.apply(&decision.expect("the epoch is current").records);
    }

    fn set_isr(&mut self, index: i32, isr: &[i32]) {
        let isr: Vec<_> = isr.iter().copied().map(BrokerId).collect();
        let unchanged = PartitionChangeRecord::none(TOPIC, index);
        self.apply(&[PartitionChangeRecord { leader: isr[0], isr: Some(isr), ..unchanged }.into()]);
    }

    fn balanced() -> Self {
        let mut rig = Self::grown();
        rig.settle();
        rig
    }

    fn apply(&mut self, records: &[Record]) {
        self.state.replay(self.state.image().offset() + 1, records).expect("they are valid");
    }

    fn start(&mut self, id: i32) {
        let request = BrokerRegistrationRequest {
            id: BrokerId(id),
            incarnation_id: Uuid(self.now_ms.into()),
            endpoints: Vec::new(),
            rack: None,
            log_dirs: vec![directory(BrokerId(id))],
        };
        let image = self.state.image();
        self.apply(&controller::register_broker(image, &request, image.offset() + 1));
        self.free.insert(id, 50 * GB);
    }

    fn kill(&mut self, id: i32) {
        self.apply(&controller::fence_broker(&self.state, BrokerId(id)));
    }

    fn partitions(&self) -> impl Iterator<Item = &Partition> {
        self.state.image().topic("t").into_iter().flat_map(|topic| topic.partitions())
    }

    fn replica_counts(&self) -> [usize; 5] {
        [1, 2, 3, 4, 5].map(|id| {
            self.partitions().filter(|state| state.replicas.contains(&BrokerId(id))).count()
        })
    }

    fn report(&self, id: BrokerId) -> LoadReport {
        let replicas = self.partitions().filter(|state| state.isr.contains(&id)).map(|state| {
            let traffic = if state.leader == id { self.traffic[state.index as usize] } else { 0 };
            let bytes = self.sizes[state.index as usize];
            (PartitionId::new(TOPIC, state.index), ReplicaLoad { bytes, traffic })
        });
        let disk = DiskReport { id: directory(id), total: 100 * GB, free: self.free[&id.0] };
        LoadReport { disks: vec![disk], replicas: replicas.collect() }
    }

    fn plan_round(&mut self) -> Outcome {
        self.now_ms += self.settings.interval_ms;
        let reporting = self.free.keys().copied().map(BrokerId);
        let round = Round {
            now_ms: self.now_ms,
            settings: self.settings,
            image: Arc::clone(self.state.image()),
            full_dirs: FullDirs::new(),
            reports: reporting.map(|id| (id, self.report(id).encode().into())).collect(),
        };
        self.balancer.run(&round)
    }

    fn round(&mut self) -> Vec<Change> {
        let actions = self.plan_round().actions;
        let records: Vec<_> =
            actions.iter().flat_map(|action| action.records(&self.state)).collect();
        self.apply(&records);
        self.state.check_invariants();
        actions.into_iter().map(|action| action.change).collect()
    }

    fn assert_paused(&mut self, rounds: u64, pause: Pause) {
        for _ in 0..rounds {
            let outcome = self.plan_round();
            assert_eq!((outcome.status.pause, outcome.actions.len()), (Some(pause), 0));
        }
    }

    fn reassign(&mut self, partition: i32, replicas: Vec<BrokerId>) {
        let request = Reassignment { topic: "t".to_owned(), partition, replicas: Some(replicas) };
        let decision =
            controller::alter_reassignments(&self.state, &[request], FactorChange::Allowed);
        self.apply(&decision.records);
    }

    /// Brings the new replicas into the ISR. Repeating the reassignment then completes it.
    fn finish_moves(&mut self) {
        let moving: Vec<_> =
            self.partitions().filter(|state| state.is_reassigning()).cloned().collect();
        for Partition { index, replicas, isr, adding_replicas, .. } in moving {
            let isr = Some([isr, adding_replicas].concat());
            self.apply(&[PartitionChangeRecord {
                isr,
                ..PartitionChangeRecord::none(TOPIC, index)
            }
            .into()]);
            // The three target replicas precede those that are being removed.
            self.reassign(index, replicas[..3].to_vec());
        }
    }

    /// Runs rounds whose moves end at once, and returns the reason and the bytes of each move.
    fn run(&mut self, rounds: usize) -> Vec<(Reason, u64)> {
        let mut moves = Vec::new();
        for _ in 0..rounds {
            for change in self.round() {
                if let Change::Move { reason, bytes, .. } = change {
                    moves.push((reason, bytes));
                }
            }
            self.finish_moves();
        }
        moves
    }

    /// Returns `on_first` for the partitions that node 1 has, and `elsewhere` for the others.
    fn skewed(&self, on_first: u64, elsewhere: u64) -> [u64; 20] {
        let mut values = [elsewhere; 20];
        for state in self.partitions().filter(|state| state.replicas.contains(&BrokerId(1))) {
            values[state.index as usize] = on_first;
        }
        values
    }

    /// Grows each partition by a segment of 1 GB in every `period` rounds, and deletes a segment
    /// whenever its `retention` allows that. Returns the moves of twelve periods.
    fn run_with_retention(&mut self, retention: [u64; 20], period: u64) -> Vec<(Reason, u64)> {
        let mut moves = Vec::new();
        for _ in 0..12 * period {
            for (size, retained) in self.sizes.iter_mut().zip(retention) {
                *size = retained + (*size + GB / period) % GB;
            }
            moves.extend(self.run(1));
        }
        moves
    }

    /// Lets the balancer finish, and returns the bytes that it has moved.
    fn settle(&mut self) -> u64 {
        let moves = self.run(40);
        assert_eq!(self.round(), []);
        assert_eq!(automatic_move::marked(self.state.image()).count(), 0);
        moves.iter().map(|(_, bytes)| bytes).sum()
    }
}

#[test]
fn report_mode_plans_and_changes_nothing() {
    let mut rig = Rig::grown();
    rig.settings.mode = Mode::Report;
    let outcome = rig.plan_round();
    assert_eq!((outcome.status.planned_bytes, outcome.actions.len()), (24 * GB, 0));
}

#[test]
fn new_controller_continues_with_a_few_moves_at_a_time() {
    let mut rig = Rig::grown();
    rig.round();
    assert_eq!(rig.replica_counts(), [20, 20, 20, 3, 3]);
    assert_eq!(rig.round(), []);

    rig.balancer = Balancer::default();
    assert_ne!(rig.plan_round().status.active, 0);
    assert_eq!(rig.settle(), 18 * GB);
    assert_eq!(rig.replica_counts(), [12; 5]);
}

#[test]
fn switching_off_cancels_only_the_balancers_moves() {
    let mut rig = Rig::grown();
    rig.round();
    let replaced = rig.partitions().find(|state| state.is_reassigning()).unwrap().index;
    rig.reassign(replaced, (1..=5).map(BrokerId).collect());
    assert_eq!(rig.plan_round().status.pause, Some(Pause::OtherMoves));

    rig.settings.mode = Mode::Off;
    assert!(rig.round().contains(&Change::Cancel(Cancellation::Disabled)));
    rig.round();
    assert_eq!(rig.replica_counts(), [20, 20, 20, 1, 1]);
    assert_eq!(automatic_move::marked(rig.state.image()).count(), 0);
}

#[test]
fn restart_and_missing_report_pause_balancing() {
    let mut rig = Rig::grown();
    rig.start(5);
    rig.assert_paused(SETTLING_ROUNDS, Pause::Settling);
    rig.free.remove(&4);
    rig.assert_paused(3, Pause::NoReport(BrokerId(4)));
}

#[test]
fn lost_node_is_replaced_after_the_timeout_without_any_report() {
    let mut rig = Rig::balanced();
    rig.free.clear();
    rig.kill(2);
    rig.assert_paused(DOWN_ROUNDS, Pause::Restarting(BrokerId(2)));

    assert_eq!(rig.run(20), [(Reason::Leaving(BrokerId(2)), 0); 12]);
    assert_eq!(rig.replica_counts(), [15, 0, 15, 15, 15]);
}

#[test]
fn nothing_is_repaired_while_two_nodes_are_down() {
    let mut rig = Rig::balanced();
    rig.kill(1);
    rig.kill(2);
    rig.assert_paused(2 * DOWN_ROUNDS, Pause::Outage(2));
}

#[test]
fn offline_partition_stops_neither_balancing_nor_a_later_repair() {
    let mut rig = Rig::grown();
    rig.start(6);
    rig.create("test", Uuid(78), [[6]]);
    rig.kill(6);
    rig.settle();
    assert_eq!(rig.replica_counts(), [12; 5]);
    assert_eq!(rig.balancer.waiting().partitions, 1);

    rig.kill(2);
    rig.run(80);
    assert_eq!(rig.replica_counts(), [15, 0, 15, 15, 15]);
}

#[test]
fn irreplaceable_replica_does_not_block_a_later_repair_under_a_new_controller() {
    let mut rig = Rig::balanced();
    rig.create("wide", Uuid(78), [[1, 2, 3, 4, 5]]);
    rig.kill(5);
    rig.run(80);

    rig.kill(4);
    rig.balancer = Balancer::default();
    rig.run(80);
    assert_eq!(rig.replica_counts(), [20, 20, 20, 0, 0]);
}

#[test]
fn repair_continues_when_another_node_fails_later() {
    let mut rig = Rig::balanced();
    rig.kill(5);
    rig.assert_paused(DOWN_ROUNDS, Pause::Restarting(BrokerId(5)));
    rig.kill(4);
    rig.run(20);

    assert_eq!(rig.replica_counts()[3..], [12, 0]);
}

#[test]
fn under_replicated_partitions_wait_and_the_others_are_balanced() {
    let mut rig = Rig::grown();
    let lagging = [0, 3, 6, 9, 12];
    for index in lagging {
        rig.set_isr(index, &[1, 2]);
    }
    rig.settle();

    assert_eq!(rig.replica_counts(), [12; 5]);
    for state in rig.partitions().filter(|state| lagging.contains(&state.index)) {
        assert_eq!(state.replicas, [1, 2, 3].map(BrokerId));
    }
}

#[test]
fn node_that_cannot_keep_up_gets_no_more_replicas() {
    let mut rig = Rig::grown();
    rig.reassign(0, [1, 2, 5].map(BrokerId).into());
    rig.finish_moves();
    rig.set_isr(0, &[1, 2]);
    rig.settle();

    assert!(matches!(rig.replica_counts(), [.., 14 | 15, 1]), "{:?}", rig.replica_counts());
}

#[test]
fn operators_move_pauses_balancing_only_at_first() {
    let mut rig = Rig::grown();
    rig.reassign(0, [1, 2, 5].map(BrokerId).into());
    rig.assert_paused(SETTLING_ROUNDS, Pause::OtherMoves);
    assert_ne!(rig.round(), []);
}

#[test]
fn replica_on_a_failed_disk_is_replaced_after_the_timeout() {
    let mut rig = Rig::balanced();
    let node = rig.partitions().next().unwrap().replicas[1];
    rig.fail_replica(0, node);

    assert_eq!(rig.run(DOWN_ROUNDS.try_into().unwrap()), []);
    assert_eq!(rig.run(1), [(Reason::FailedDisk(node), GB)]);
    assert!(rig.partitions().all(|state| state.isr.len() == 3));
}

#[test]
fn failed_replicas_without_another_node_are_rebuilt_a_few_at_a_time_if_there_is_room() {
    let mut rig = Rig::grown();
    rig.kill(4);
    rig.kill(5);
    (0..10).for_each(|index| rig.fail_replica(index, BrokerId(3)));
    rig.free.insert(3, 25 * GB);
    rig.run(70);
    assert_eq!(rig.plan_round().status.obstacles.len(), 1);

    rig.free.insert(3, 50 * GB);
    assert_eq!(rig.round(), vec![Change::Rebuild(BrokerId(3)); 3]);
    assert_eq!(rig.round(), []);
    rig.set_isr(0, &[1, 2, 3]);
    assert_eq!(rig.round(), [Change::Rebuild(BrokerId(3))]);
}

#[test]
fn pause_is_timed_across_its_causes_and_only_while_the_balancer_is_on() {
    let mut rig = Rig::balanced();
    assert_eq!(rig.balancer.waiting().since_ms, None);

    rig.kill(1);
    rig.round();
    let began_ms = rig.now_ms;
    rig.kill(2);
    rig.run(100);
    assert_eq!(rig.balancer.waiting().since_ms, Some(began_ms));

    rig.settings.mode = Mode::Report;
    rig.round();
    assert_eq!(rig.balancer.waiting().since_ms, None);
}

#[test]
fn moves_that_cannot_end_are_cancelled() {
    let mut rig = Rig::grown();
    rig.round();
    rig.kill(5);
    let changes: Vec<_> = (0..50).flat_map(|_| rig.round()).collect();

    assert_eq!(changes[0], Change::Cancel(Cancellation::Destination(BrokerId(5))));
    assert!(changes.contains(&Change::Cancel(Cancellation::Stuck)));
    assert_eq!(rig.replica_counts()[4], 0);
}

#[test]
fn destination_is_checked_again_before_each_move() {
    let mut rig = Rig::grown();
    rig.run(1);
    rig.free.values_mut().for_each(|free| *free = 10 * GB);
    assert_eq!(rig.settle(), 0);
}

#[test]
fn relief_does_not_overshoot_while_the_free_space_lags() {
    let mut rig = Rig::balanced();
    rig.free.insert(1, 19 * GB);
    let moves = rig.run(5);
    let relief = moves.iter().filter(|(reason, _)| *reason == Reason::FillingDisk(BrokerId(1)));
    assert!((2..=6).contains(&relief.count()), "{moves:?}");
}

#[test]
fn lasting_traffic_moves_only_leaders_and_a_burst_moves_nothing() {
    let mut rig = Rig::balanced();
    let steady = rig.traffic;
    let mut skewed = steady;
    for state in rig.partitions().filter(|state| state.leader == BrokerId(1)) {
        skewed[state.index as usize] *= 2;
    }

    rig.traffic = skewed;
    assert_eq!(rig.run(3), []);
    rig.traffic = steady;
    assert_eq!(rig.run(10), []);

    rig.traffic = skewed;
    let moves = rig.run(120);
    assert!(!moves.is_empty() && moves.iter().all(|planned| *planned == (Reason::Traffic, 0)));
    assert_eq!(rig.run(40), []);
}

#[test]
fn large_burst_in_an_idle_cluster_moves_nothing() {
    let mut rig = Rig::balanced();
    let mut burst = [0; 20];
    for state in rig.partitions().filter(|state| state.leader == BrokerId(1)) {
        burst[state.index as usize] = GB;
    }

    for rounds in [0, 1, 5] {
        rig.traffic = burst;
        assert_eq!(rig.run(rounds), []);
        rig.traffic = [0; 20];
        assert_eq!(rig.run(30), []);
    }
}

#[test]
fn sawtooth_of_retention_moves_nothing_even_under_a_new_controller() {
    for period in [7, 30, 200] {
        for phase in [GB / 4, GB / 2, GB * 9 / 10] {
            let mut rig = Rig::balanced();
            rig.sizes = rig.skewed(GB + phase, GB);
            rig.balancer = Balancer::default();

            assert_eq!(rig.run_with_retention([GB; 20], period), [], "{period} rounds, {phase}");
        }
    }
}

#[test]
fn unequal_retention_is_corrected_once_despite_the_sawtooth() {
    let mut rig = Rig::balanced();
    let retention = rig.skewed(3 * GB, GB);
    rig.sizes = rig.skewed(GB / 2, 0);
    rig.balancer = Balancer::default();
    rig.run_with_retention(retention, 30);

    for id in (1..=5).map(BrokerId) {
        let held = rig.partitions().filter(|state| state.replicas.contains(&id));
        let peak: u64 = held.map(|state| retention[state.index as usize] + GB).sum();
        // Node 1 began with 48 GB, and the mean is 38.4 GB.
        assert!((35 * GB..42 * GB).contains(&peak), "node {id} has {peak} bytes");
    }
    assert_eq!(rig.run_with_retention(retention, 30), []);
}

#[test]
fn lasting_change_of_sizes_is_corrected() {
    for bytes in [GB / 4, 2 * GB] {
        let mut rig = Rig::balanced();
        rig.sizes = rig.skewed(bytes, GB);

        assert!(rig.run(60).iter().any(|(reason, _)| *reason == Reason::Bytes), "{bytes}");
        assert_eq!(rig.run(60), []);
    }
}

#[test]
fn topic_that_is_filled_after_its_creation_excuses_no_imbalance() {
    let mut rig = Rig::balanced();
    let layout = rig.partitions().map(|state| [0, 1, 2].map(|index| state.replicas[index].0));
    let layout: Vec<_> = layout.collect();
    let final_sizes = rig.skewed(GB * 9 / 10, GB * 6 / 10);
    rig.apply(&[RemoveTopicRecord { topic_id: TOPIC }.into()]);
    rig.run(1);

    // The first report has most of the bytes, which would suggest a sawtooth in an older partition.
    rig.create("t", TOPIC, layout);
    rig.sizes = [GB / 2; 20];
    assert_eq!(rig.run(1), []);
    rig.sizes = final_sizes;

    assert!(rig.run(2).iter().any(|(reason, _)| *reason == Reason::Bytes));
}

#[test]
fn action_is_void_once_its_partition_has_changed() {
    let mut rig = Rig::grown();
    let action = rig.plan_round().actions.remove(0);
    assert_ne!(action.records(&rig.state), []);
    rig.kill(1);
    assert_eq!(action.records(&rig.state), []);
}

#[test]
fn report_round_trips_and_a_damaged_one_is_rejected() {
    let report = Rig::grown().report(BrokerId(1));
    let bytes = report.encode();
    assert_eq!(LoadReport::decode(&bytes), Some(report));
    assert_eq!(LoadReport::decode(&bytes[..bytes.len() - 1]), None);
    assert_eq!(LoadReport::decode(&[1, 0]), None);
}

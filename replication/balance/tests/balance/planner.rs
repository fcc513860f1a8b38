//! Examples and properties of plans.

use std::collections::BTreeSet;

use millrace_balance::{
    Cluster, Disk, Goal, Load, Node, Obstacle, Partition, Plan, Reason, Role, Scope, Shortage,
    plan, plan_with_failures,
};
use millrace_replication::BrokerId;
use millrace_replication::placement::Availability;
use millrace_replication::random::Random;
use proptest::prelude::*;

const GB: u64 = 1_000_000_000;
const BALANCE: Goal = Goal { scope: Scope::Balance, replicas_min: 1, is_manual: false };
const REPAIR: Goal = Goal { scope: Scope::Repair, ..BALANCE };
const DRAIN: Goal = Goal { scope: Scope::Drain, is_manual: true, ..BALANCE };

/// Returns a node in the rack of each letter. The ids start at 0.
fn nodes(racks: &str) -> Cluster {
    let node =
        |(rack, id): (char, i32)| Node { rack: Some(rack.into()), ..Node::new(BrokerId(id)) };
    Cluster { nodes: racks.chars().zip(0..).map(node).collect(), partitions: Vec::new() }
}

/// Adds a topic whose partitions all have these replicas, in rotating order.
fn add_topic(cluster: &mut Cluster, replicas: &[i32], sizes: impl IntoIterator<Item = u64>) {
    let topic = cluster.partitions.len();
    let mut replicas: Vec<_> = replicas.iter().copied().map(BrokerId).collect();
    for bytes in sizes {
        cluster.partitions.push(Partition {
            topic,
            replicas: replicas.clone(),
            bytes: Some(bytes),
            traffic: Some(bytes / 1_000),
            is_pinned: false,
        });
        replicas.rotate_left(1);
    }
}

/// Gives a node one disk that holds only its replicas.
fn add_disk(cluster: &mut Cluster, node: usize, total: u64) {
    let id = cluster.nodes[node].id;
    let mut partitions: Vec<_> = (0..cluster.partitions.len()).collect();
    partitions.retain(|index| cluster.partitions[*index].replicas.contains(&id));
    let free = total.saturating_sub(cluster.loads()[&id].bytes);
    cluster.nodes[node].disks = vec![Disk { total, free, partitions, ..Disk::default() }];
}

fn execute(cluster: &mut Cluster, goal: Goal) -> Plan {
    let plan = plan(cluster, goal);
    plan.apply(cluster);
    plan
}

fn figures<T>(cluster: &Cluster, figure: fn(&Load) -> T) -> Vec<T> {
    cluster.loads().values().map(figure).collect()
}

fn rack_count(cluster: &Cluster, replicas: &[BrokerId]) -> usize {
    replicas.iter().map(|id| &cluster.nodes[id.0 as usize].rack).collect::<BTreeSet<_>>().len()
}

/// Asserts that all bytes are within 10% of the mean, and all traffic within `traffic_percent`.
fn assert_even(cluster: &Cluster, traffic_percent: u64) {
    let bytes = figures(cluster, |load| load.bytes);
    for (loads, percent) in [(bytes, 10), (figures(cluster, |load| load.traffic), traffic_percent)]
    {
        let mean = loads.iter().sum::<u64>() / loads.len() as u64;
        assert!(loads.iter().all(|load| load.abs_diff(mean) <= mean * percent / 100), "{loads:?}");
    }
}

#[test]
fn new_node_gets_its_share_of_the_only_busy_topic() {
    let mut cluster = nodes("aaaa");
    add_topic(&mut cluster, &[0, 1, 2], [0; 50]);
    add_topic(&mut cluster, &[0, 1, 2], [GB; 12]);

    assert_eq!(execute(&mut cluster, BALANCE).bytes(), 9 * GB);
    assert_eq!(figures(&cluster, |load| load.bytes), [9 * GB; 4]);
    assert_eq!(figures(&cluster, |load| load.traffic), [3 * GB / 1_000; 4]);
}

#[test]
fn empty_topics_with_one_partition_are_spread_by_count() {
    let mut cluster = nodes("aaa");
    (0..9).for_each(|_| add_topic(&mut cluster, &[0], [0]));
    assert_eq!(plan(&cluster, BALANCE).moves.len(), 6);

    execute(&mut cluster, Goal { replicas_min: 3, ..BALANCE });
    assert_eq!(figures(&cluster, |load| (load.replicas, load.leaders)), [(9, 3); 3]);
}

#[test]
fn equal_counts_with_unequal_sizes_are_swapped() {
    let mut cluster = nodes("aa");
    add_topic(&mut cluster, &[0], [5 * GB, 5 * GB, GB, GB]);
    cluster.partitions[2].replicas[0] = BrokerId(1);
    cluster.partitions[3].replicas[0] = BrokerId(1);

    execute(&mut cluster, BALANCE);
    assert_eq!(figures(&cluster, |load| (load.replicas, load.bytes)), [(2, 6 * GB); 2]);
}

#[test]
fn unknown_size_does_not_count_as_empty() {
    let mut cluster = nodes("aa");
    for node in [0, 0, 0, 1, 1, 1] {
        add_topic(&mut cluster, &[node], [GB]);
    }
    cluster.partitions[3..].iter_mut().for_each(|partition| partition.bytes = None);
    assert_eq!(plan(&cluster, BALANCE), Plan::default());
}

#[test]
fn replicas_and_leaders_reach_every_rack() {
    let mut cluster = nodes("aaaab");
    add_topic(&mut cluster, &[0, 1], [GB; 4]);
    execute(&mut cluster, BALANCE);
    assert_eq!(figures(&cluster, |load| load.replicas), [1, 1, 1, 1, 4]);

    // Each node of the first rack now leads one partition, which is even among the nodes.
    cluster.partitions.iter_mut().for_each(|partition| partition.replicas.sort());
    execute(&mut cluster, BALANCE);
    assert_eq!(figures(&cluster, |load| load.leaders)[4], 1);
}

#[test]
fn drain_lowers_the_factor_only_if_too_few_nodes_remain() {
    let mut cluster = nodes("aaaa");
    add_topic(&mut cluster, &[0, 1, 2], [GB]);
    cluster.nodes[0].role = Role::Leaving;
    cluster.nodes[3].availability = Availability::Down;

    let shortage = Shortage::Unavailable(BrokerId(3));
    let obstacles = vec![Obstacle::Replicas { node: BrokerId(0), count: 1, shortage }];
    assert_eq!(plan(&cluster, DRAIN), Plan { moves: Vec::new(), obstacles });

    cluster.nodes[3].role = Role::Drained;
    assert_eq!(plan(&cluster, DRAIN).moves[0].to, [BrokerId(1), BrokerId(2)]);
    assert_eq!(plan(&cluster, REPAIR).moves, []);
}

#[test]
fn only_an_operator_gives_up_a_rack() {
    let mut cluster = nodes("aab");
    add_topic(&mut cluster, &[0, 2], [GB]);
    cluster.nodes[2].role = Role::Leaving;

    let obstacle = Obstacle::Replicas { node: BrokerId(2), count: 1, shortage: Shortage::Racks };
    assert_eq!(plan(&cluster, REPAIR).obstacles, [obstacle]);
    assert_eq!(plan(&cluster, DRAIN).moves[0].to, [BrokerId(0), BrokerId(1)]);
}

#[test]
fn node_without_a_rack_gets_only_its_share() {
    let mut cluster = nodes("aaabbb");
    cluster.nodes[5].rack = None;
    add_topic(&mut cluster, &[0, 1, 3], [GB; 12]);

    execute(&mut cluster, BALANCE);
    assert_eq!(figures(&cluster, |load| load.replicas), [6; 6]);
}

#[test]
fn failed_disk_costs_neither_a_replica_nor_a_rack() {
    let failed = [(0, BrokerId(2))].into();
    for (racks, moves) in [("abc", 0), ("abca", 0), ("abcc", 1)] {
        let mut cluster = nodes(racks);
        add_topic(&mut cluster, &[0, 1, 2], [GB]);

        let plan = plan_with_failures(&cluster, &failed, Goal { is_manual: true, ..BALANCE });
        assert_eq!((plan.moves.len(), plan.obstacles.len()), (moves, 1 - moves), "{racks}");
    }
}

#[test]
fn unregistered_node_is_not_a_rack_of_its_own() {
    let mut cluster = nodes("aab");
    add_topic(&mut cluster, &[0, 2, 9], [GB]);

    assert_eq!(execute(&mut cluster, REPAIR).obstacles, []);
    assert_eq!(figures(&cluster, |load| load.bytes), [GB; 3]);
}

#[test]
fn replica_of_an_unregistered_node_waits_for_an_unused_rack() {
    let mut cluster = nodes("aab");
    add_topic(&mut cluster, &[0, 9], [GB]);
    cluster.nodes[2].availability = Availability::Down;

    let obstacle = Obstacle::Replicas { node: BrokerId(9), count: 1, shortage: Shortage::Racks };
    assert_eq!(plan(&cluster, REPAIR).obstacles, [obstacle]);
}

#[test]
fn small_disk_is_not_filled_and_moves_in_flight_count() {
    let mut cluster = nodes("aa");
    add_topic(&mut cluster, &[0], [GB; 100]);
    add_disk(&mut cluster, 0, 1_000 * GB);
    add_disk(&mut cluster, 1, 10 * GB);
    assert_eq!(plan(&cluster, BALANCE).bytes(), 7 * GB);

    cluster.nodes[1].arriving = 5 * GB;
    assert_eq!(plan(&cluster, BALANCE).bytes(), 2 * GB);
}

#[test]
fn filling_disk_does_not_close_a_node_that_has_a_roomy_one() {
    let mut cluster = nodes("aaaa");
    add_topic(&mut cluster, &[0, 1, 2], [4 * GB; 12]);
    (0..4).for_each(|node| add_disk(&mut cluster, node, 100 * GB));
    cluster.nodes[3].disks.push(Disk { total: 100 * GB, free: 14 * GB, ..Disk::default() });

    execute(&mut cluster, BALANCE);
    assert_eq!(figures(&cluster, |load| load.replicas), [9; 4]);
}

#[test]
fn load_does_not_return_to_a_relieved_disk() {
    let mut cluster = nodes("aaa");
    add_topic(&mut cluster, &[0], [GB; 255]);
    execute(&mut cluster, BALANCE);
    add_disk(&mut cluster, 0, 100 * GB);

    // The space of the others is unknown, so they may be just as full.
    let obstacles = vec![Obstacle::FillingDisk(BrokerId(0))];
    assert_eq!(plan(&cluster, BALANCE), Plan { moves: Vec::new(), obstacles });

    add_disk(&mut cluster, 1, 1_000 * GB);
    add_disk(&mut cluster, 2, 1_000 * GB);
    let relief = execute(&mut cluster, BALANCE);
    assert!(relief.moves.iter().all(|planned| planned.reason == Reason::FillingDisk(BrokerId(0))));
    assert_eq!(figures(&cluster, |load| load.replicas), [75, 90, 90]);

    add_disk(&mut cluster, 0, 100 * GB);
    assert_eq!(plan(&cluster, BALANCE), Plan::default());
}

#[test]
fn small_disk_is_relieved_of_replicas_far_below_the_average_size() {
    let mut cluster = nodes("aa");
    add_topic(&mut cluster, &[0], [GB; 18]);
    add_topic(&mut cluster, &[1], [500 * GB; 18]);
    add_disk(&mut cluster, 0, 20 * GB);
    add_disk(&mut cluster, 1, 20_000 * GB);

    assert_eq!(plan(&cluster, REPAIR).bytes(), 3 * GB);
}

#[test]
fn extreme_figures_do_not_overflow() {
    let mut cluster = nodes("abc");
    add_topic(&mut cluster, &[0, 1], [u64::MAX; 9]);
    add_disk(&mut cluster, 0, 0);
    add_disk(&mut cluster, 2, u64::MAX);
    cluster.nodes[1].arriving = u64::MAX;
    assert_ne!(plan(&cluster, BALANCE).moves, []);
}

/// Returns a cluster with skewed sizes and arbitrary replicas. Each topic has up to 1, 4 or 24
/// partitions, and may leave the last node unused.
fn disordered(racks: &str, seed: u64) -> Cluster {
    let mut random = Random::new(seed);
    let mut cluster = nodes(racks);
    for topic in 0..=random.u32() as usize % 10 {
        let factor = 1 + random.u32() as usize % 3;
        let scale = 1 << (random.u32() % 36);
        let used = racks.len() - random.u32() as usize % 2;
        for _ in 0..=random.u32() % [1, 4, 24][topic % 3] {
            let mut replicas: Vec<_> = cluster.nodes[..used].iter().map(|node| node.id).collect();
            replicas.sort_by_cached_key(|_| random.u32());
            replicas.truncate(factor);

            let bytes = Some(random.u64() % scale);
            let traffic = Some(random.u64() % scale / 100);
            cluster.partitions.push(Partition {
                topic,
                replicas,
                bytes,
                traffic,
                is_pinned: false,
            });
        }
    }
    cluster
}

/// Returns a cluster whose first three nodes hold topics of different sizes.
fn grown(racks: &str, seed: u64) -> Cluster {
    let mut random = Random::new(seed);
    let mut cluster = nodes(racks);
    for partitions in [24, 12, 12, 6, 6, 3, 3, 3, 1, 1, 1, 1] {
        let size = GB + random.u64() % (4 * GB);
        add_topic(
            &mut cluster,
            &[0, 1, 2],
            (0..partitions).map(|_| size + random.u64() % (size / 2)),
        );
    }
    cluster
}

proptest! {
    // The bounds of a greedy search are statistical, so CI uses the same cases each time.
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(0),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn second_plan_is_empty(racks in "a{2,8}|[abc]{2,8}", seed: u64) {
        let mut cluster = disordered(&racks, seed);
        execute(&mut cluster, BALANCE);
        prop_assert_eq!(plan(&cluster, BALANCE), Plan::default());
    }

    #[test]
    fn each_topic_ends_evenly_spread(racks in "a{2,8}", seed: u64) {
        let mut cluster = disordered(&racks, seed);
        execute(&mut cluster, BALANCE);

        for partitions in cluster.partitions.chunk_by(|a, b| a.topic == b.topic) {
            let topic = Cluster { partitions: partitions.to_vec(), ..nodes(&racks) };
            let replicas = figures(&topic, |load| load.replicas);
            for mut counts in [replicas, figures(&topic, |load| load.leaders)] {
                counts.sort_unstable();
                prop_assert!(counts[counts.len() - 1] <= counts[0] + 1, "{counts:?}");
            }
        }
    }

    /// No move relies on another, so the constraints hold after any subset of a plan.
    #[test]
    fn each_move_is_safe_on_its_own(racks in "[abc]{5,9}", seed: u64, capacity in GB..400 * GB) {
        let mut cluster = disordered(&racks, seed);
        cluster.nodes[0].role = Role::Leaving;
        cluster.nodes[1].availability = Availability::Down;
        cluster.nodes[2].availability = Availability::Closed;
        cluster.partitions[0].is_pinned = true;
        (3..racks.len()).for_each(|node| add_disk(&mut cluster, node, capacity));

        let mut arriving = vec![0; racks.len()];
        for planned in plan(&cluster, BALANCE).moves {
            let Partition { replicas, bytes, is_pinned, .. } = &cluster.partitions[planned.partition];
            prop_assert!(!is_pinned);
            prop_assert_eq!(planned.to.iter().collect::<BTreeSet<_>>().len(), replicas.len());
            prop_assert!(rack_count(&cluster, &planned.to) >= rack_count(&cluster, replicas));
            prop_assert_eq!(planned.to.contains(&BrokerId(1)), replicas.contains(&BrokerId(1)));

            for id in planned.to.iter().filter(|id| !replicas.contains(id)) {
                let node = id.0 as usize;
                arriving[node] += bytes.unwrap();
                prop_assert!(node > 2 && cluster.nodes[node].disks[0].has_room(arriving[node]));
            }
        }
    }

    #[test]
    fn drain_moves_only_the_drained_replicas(racks in "[abc]{4,8}", seed: u64) {
        let mut cluster = disordered(&racks, seed);
        cluster.nodes[0].role = Role::Leaving;
        let before = cluster.loads()[&BrokerId(0)];

        let plan = execute(&mut cluster, DRAIN);
        prop_assert_eq!((plan.moves.len(), plan.bytes()), (before.replicas, before.bytes));
        prop_assert_eq!(cluster.loads()[&BrokerId(0)], Load::default());
    }

    #[test]
    fn growth_moves_little_whatever_the_topics_are_called(racks in "a{4,5}|abcabc", seed: u64) {
        let mut renamed = grown(&racks, seed);
        renamed.partitions.reverse();

        for mut cluster in [grown(&racks, seed), renamed] {
            let total: u64 = figures(&cluster, |load| load.bytes).iter().sum();
            let necessary = total - total * 3 / racks.len() as u64;
            prop_assert!(execute(&mut cluster, BALANCE).bytes() <= necessary / 10 * 12);
            // On six nodes in three racks, spreading each topic leaves few leaders free to move.
            assert_even(&cluster, if racks.len() == 6 { 15 } else { 10 });
        }
    }

    #[test]
    fn replacing_a_lost_node_moves_little(seed: u64, lost in 0..5_usize) {
        let mut cluster = grown("aaaaa", seed);
        execute(&mut cluster, BALANCE);
        let necessary = figures(&cluster, |load| load.bytes)[lost];
        cluster.nodes.remove(lost);

        let moved = execute(&mut cluster, REPAIR).bytes() + execute(&mut cluster, BALANCE).bytes();
        prop_assert!(moved <= necessary / 10 * 12, "{}%", moved * 100 / necessary);
        assert_even(&cluster, 10);
    }

    #[test]
    fn noise_causes_no_move_even_if_loads_cannot_be_equal(seed: u64, partitions in 1..30_usize) {
        let mut random = Random::new(seed);
        let mut cluster = nodes("aaaaa");
        add_topic(&mut cluster, &[0, 1, 2], vec![GB; partitions]);
        execute(&mut cluster, BALANCE);

        for partition in &mut cluster.partitions {
            partition.bytes = Some(GB + random.u64() % (GB / 25));
            partition.traffic = Some(GB + random.u64() % (GB / 25));
        }
        prop_assert_eq!(plan(&cluster, BALANCE), Plan::default());
    }
}

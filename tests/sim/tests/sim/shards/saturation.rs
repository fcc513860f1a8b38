//! The work for each MB on three nodes with three replicas, while the nodes are short of CPU time.
//!
//! The loads are those of `docs/PERFORMANCE.md`, with fewer connections and no consumer. The counts
//! are exact, and their limits leave a tenth of room for changes in timing.

use millrace_replication::ResourceType;
use millrace_requests as requests;
use millrace_sim::cluster::cost::{MeasuredCluster, Shape};

const FLEET: Shape =
    Shape { partitions: 48, connections: 300, in_flight: 1, batches: 1, records: 6 };
const KEYED: Shape =
    Shape { partitions: 96, connections: 30, in_flight: 1, batches: 16, records: 3 };
const MEDIUM: Shape =
    Shape { partitions: 12, connections: 12, in_flight: 5, batches: 1, records: 48 };

/// `limits` has the message batches, the writes and the fetches for one shard and for 16.
fn check(shape: Shape, limits: [[u64; 3]; 2]) {
    for (shards, limits) in [1, 16].into_iter().zip(limits) {
        let is_saturated = true;
        let cost = MeasuredCluster::start_with_shards(3, shards).measure_load(shape, is_saturated);
        let counts = [cost.messages, cost.writes, cost.fetches];
        let is_within = counts.iter().zip(limits).all(|(count, limit)| *count <= limit);
        assert!(is_within, "{shards} shards: {cost:?} exceeds {limits:?}");
    }
}

#[test]
fn a_fleet_stays_within_its_counts() {
    check(FLEET, [[0, 345, 32], [2_460, 525, 25]]);
}

#[test]
fn keyed_requests_stay_within_their_counts() {
    check(KEYED, [[0, 940, 33], [4_180, 890, 33]]);
}

#[test]
fn medium_batches_stay_within_their_counts() {
    check(MEDIUM, [[0, 64, 18], [390, 67, 17]]);
}

#[test]
fn only_a_saturated_leader_delays_appends_and_it_at_most_doubles_their_latency() {
    let waiting_senders = Shape { connections: 3, ..FLEET };
    let [(idle, idle_delays), (saturated, delays)] = [false, true].map(|is_saturated| {
        let mut cluster = MeasuredCluster::start_with_shards(3, 1);
        let cost = cluster.measure_load(waiting_senders, is_saturated);
        (cost, cluster.total(|counters| counters.appends_coalesced.get()))
    });

    assert!(idle_delays == 0 && delays > 0, "{idle_delays} and {delays} delays");
    assert!(saturated.latency_us <= 2 * idle.latency_us, "{saturated:?} against {idle:?}");
}

/// Returns how many milliseconds an `acks=all` write to the first node takes.
fn write_ms(cluster: &mut MeasuredCluster, topic: &str) -> u64 {
    let request =
        requests::produce(topic, 0, requests::single_record(0, None, Some(b"line")), 10_000);

    let start_ms = cluster.now_ms();
    assert_eq!(cluster.call(&request, 9).responses[0].partition_responses[0].error_code, 0);
    cluster.now_ms() - start_ms
}

#[test]
fn a_distant_follower_delays_no_topic_with_near_replicas() {
    let [idle_ms, saturated_ms] = [false, true].map(|is_saturated| {
        let mut cluster = MeasuredCluster::start_with_shards(3, 1);
        cluster.create_assigned_topic("near", [vec![0, 1]].into_iter());
        cluster.create_assigned_topic("far", [vec![0, 1, 2]].into_iter());
        cluster.set_distance(1, 1);
        cluster.set_distance(2, 40);
        if is_saturated {
            cluster.saturate(0);
        }

        let round = |_| {
            (0..20).for_each(|_| _ = write_ms(&mut cluster, "far"));
            write_ms(&mut cluster, "near")
        };
        let near_ms: u64 = (0..10).map(round).sum();
        assert_eq!(cluster.total(|counters| counters.appends_coalesced.get()) > 0, is_saturated);
        near_ms
    });
    assert!(saturated_ms <= 2 * idle_ms, "{saturated_ms} ms against {idle_ms} ms");
}

#[test]
fn the_setting_disables_coalescing_without_a_restart() {
    let mut cluster = MeasuredCluster::start_with_shards(3, 1);
    let request =
        requests::alter_configs(ResourceType::Broker, "", &[("millrace.coalesce.max.ms", "0")]);
    assert_eq!(cluster.call(&request, 1).responses[0].error_code, 0);

    let is_saturated = true;
    cluster.measure_load(Shape { connections: 3, ..FLEET }, is_saturated);
    assert_eq!(cluster.total(|counters| counters.appends_coalesced.get()), 0);
}

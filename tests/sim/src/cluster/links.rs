//! Scenarios for the connections between nodes: short outages, thin links and long round trips.
//!
//! Nodes run with the default timeouts. Most scenarios have four, of which the first does not vote.

use millrace_net::messages::create_topics::{CreatableTopic, CreateTopicsRequest};
use millrace_net::messages::elect_leaders::{ElectLeadersRequest, TopicPartitions};
use millrace_net::messages::fetch::FetchRequest;
use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;

use super::node::{id_of, leader_index};
use super::script::Script as _;
use super::terms::{Control, Parameters, Scenario};
use super::topics::assigned_topic;
use super::{Cluster, MS, SECOND};
use crate::oracle::Contract;

const NODES: usize = 4;
const OBSERVER: usize = 0;
pub(super) const TOPIC: &str = "large";
const THIN_BYTES_PER_SECOND: usize = 20_000;

fn new_cluster(seed: u64) -> Cluster {
    let terms = Parameters {
        control: Control::Configured,
        has_moves: false,
        ..Parameters::scripted(seed, NODES, Scenario::Mixed)
    };
    let mut cluster = Cluster::new(terms, false);
    for node in &mut cluster.nodes {
        node.has_default_timeouts = true;
        node.overrides = vec![("millrace.stall.timeout.ms", "7000".to_owned())];
        node.adjust_setup = |setup| setup.replicas.timeout_ms = 3_000;
    }
    cluster
}

fn cluster_and_victim(seed: u64) -> Result<(Cluster, usize), String> {
    let mut cluster = new_cluster(seed);
    let victim = choose_victim(&mut cluster, seed)?;
    Ok((cluster, victim))
}

/// Waits for a healthy cluster, and returns a broker that is not its controller. It votes if the seed is odd.
fn choose_victim(cluster: &mut Cluster, seed: u64) -> Result<usize, String> {
    cluster.await_health()?;

    let follower = if cluster.quorum_leader() == Some(1) { 2 } else { 1 };
    Ok(if seed.is_multiple_of(2) { OBSERVER } else { follower })
}

fn others(node: usize) -> impl Iterator<Item = usize> {
    (0..NODES).filter(move |other| *other != node)
}

fn set_round_trip(cluster: &mut Cluster, node: usize, round_trip: u64) {
    for other in others(node) {
        cluster.network.set_delay(cluster.now, node, other, round_trip / 2);
        cluster.network.set_delay(cluster.now, other, node, round_trip / 2);
    }
}

fn limit_downloads(cluster: &mut Cluster, node: usize) {
    for other in others(node) {
        cluster.network.set_bandwidth(other, node, THIN_BYTES_PER_SECOND);
    }
}

pub(super) fn produce(cluster: &mut Cluster, leader: usize, value: &[u8]) -> Result<(), String> {
    let batch = requests::single_record(1, None, Some(value));
    let request = ProduceRequest { acks: 1, ..requests::produce(TOPIC, 0, batch, 5_000) };
    cluster.call_node(leader, &request, 9).map(drop)
}

/// Cuts a distant broker off for less than its session, several times. It must not be fenced.
pub fn short_outages(seed: u64) -> Result<(), String> {
    let mut cluster = new_cluster(seed);
    for node in &mut cluster.nodes {
        // By default, a broker that no node reaches is fenced before its session ends.
        node.overrides.push(("broker.session.timeout.ms", "9001".to_owned()));
    }
    let victim = choose_victim(&mut cluster, seed)?;
    set_round_trip(&mut cluster, victim, 600 * MS);

    for _ in 0..4 {
        let end = cluster.now + 6 * SECOND;
        for other in others(victim) {
            cluster.network.partition(victim, other, end);
            cluster.network.partition(other, victim, end);
        }

        let next = end + 4 * SECOND + cluster.rng.below(3 * SECOND);
        while cluster.now < next {
            cluster.pause(20)?;
            if cluster.image().broker(id_of(victim)).is_none_or(|broker| broker.fenced) {
                return Err(format!("node {} is fenced at {} ns", id_of(victim), cluster.now));
            }
        }
    }
    Ok(())
}

/// Sends a follower a batch that takes much longer than the timeout of its fetch.
pub fn records_on_thin_link(seed: u64) -> Result<(), String> {
    let (cluster, victim) = cluster_and_victim(seed)?;
    replicate_despite(cluster, victim, |cluster| limit_downloads(cluster, victim))
}

/// Silences all connections between nodes. A follower must not wait for the timeout of its fetch.
pub fn silent_connections(seed: u64) -> Result<(), String> {
    let mut cluster = new_cluster(seed);
    for node in &mut cluster.nodes {
        node.adjust_setup = |setup| setup.replicas.timeout_ms = 600_000;
    }
    cluster.await_health()?;
    replicate_despite(cluster, OBSERVER, |cluster| cluster.network.silence_connections())
}

/// Writes one large batch after a fault, and waits until the follower `victim` has it.
fn replicate_despite(
    mut cluster: Cluster,
    victim: usize,
    fault: impl FnOnce(&mut Cluster),
) -> Result<(), String> {
    let leader = usize::from(victim == 0);
    let topic = assigned_topic(TOPIC, [[leader, victim]]);
    cluster.call_node(leader, &requests::create_topic(topic), 5)?;
    cluster.run(SECOND)?;
    fault(&mut cluster);

    produce(&mut cluster, leader, &vec![7; 10 * THIN_BYTES_PER_SECOND])?;
    cluster.wait("the follower has the batch", |cluster| {
        cluster.nodes[victim].logs_of(TOPIC).any(|(_, log)| log.size_bytes() > 0)
    })
}

/// Sends a node metadata that takes much longer than the timeouts of Raft and of an observer.
pub fn metadata_on_thin_link(seed: u64) -> Result<(), String> {
    let (mut cluster, victim) = cluster_and_victim(seed)?;
    limit_downloads(&mut cluster, victim);

    let other = usize::from(victim == 0);
    let replicas: Vec<_> = (0..3_000).map(|partition| format!("{partition}:1")).collect();
    let configs =
        requests::topic_configs(&[("leader.replication.throttled.replicas", &*replicas.join(","))]);
    let topics = (0..10).map(|number| CreatableTopic {
        configs: configs.clone(),
        ..assigned_topic(&format!("{TOPIC}{number}"), [[other]])
    });
    let request = CreateTopicsRequest { topics: topics.collect(), ..Default::default() };
    cluster.call_node(other, &request, 4)?;

    let last = format!("{TOPIC}9");
    cluster.wait("the node has the topics", |cluster| {
        cluster.nodes[victim].image().is_some_and(|image| image.topic(&last).is_some())
    })
}

/// Starts a broker whose round trip is longer than its first setup timeout.
pub fn slow_setup(seed: u64) -> Result<(), String> {
    let mut cluster = new_cluster(seed);
    set_round_trip(&mut cluster, OBSERVER, 3_200 * MS);

    cluster.wait("the broker has metadata", |cluster| {
        cluster.nodes[OBSERVER].image().is_some_and(|image| image.offset() > 0)
    })
}

/// Delivers an outdated fetch of one follower while the other lacks a record, as TCP does after an
/// outage. The record must be committed as soon as both have it, without a further write.
pub fn late_fetch(seed: u64) -> Result<(), String> {
    const LEADER: usize = 1;
    const FOLLOWER: usize = 2;
    let mut cluster = new_cluster(seed);
    for node in &mut cluster.nodes {
        node.adjust_setup = |setup| setup.replicas.lag_ms_max = 30_000;
    }
    cluster.await_health()?;
    let topic = assigned_topic(TOPIC, [[LEADER, FOLLOWER, OBSERVER]]);
    cluster.call_node(LEADER, &requests::create_topic(topic), 5)?;
    cluster.run(SECOND)?;

    cluster.nodes[OBSERVER].pause_until(cluster.now + 2 * SECOND);
    produce(&mut cluster, LEADER, b"line")?;
    cluster.pause(1_500)?;

    let outdated =
        FetchRequest { replica_id: id_of(FOLLOWER).0, ..requests::fetch(TOPIC, 0, 0, 1_000) };
    cluster.call_node(LEADER, &outdated, 12)?;

    cluster.run(2 * SECOND)?;
    if has_committed(&cluster, LEADER) { Ok(()) } else { Err("the write still waits".to_owned()) }
}

fn has_committed(cluster: &Cluster, node: usize) -> bool {
    cluster.nodes[node].logs_of(TOPIC).any(|(_, log)| log.high_watermark().0 > 0)
}

/// Elects a replica that lacks a committed record, and delays its report of that loss. The replica
/// with the record returns meanwhile without its high watermark, and must not truncate its log.
pub fn late_report_of_a_loss(seed: u64) -> Result<(), String> {
    const CONTROLLER: usize = 0;
    const COMPLETE: usize = 1;
    const STALE: usize = 2;
    let terms = Parameters {
        control: Control::First,
        has_moves: false,
        contract: Contract::PageCache,
        ..Parameters::scripted(seed, 3, Scenario::Mixed)
    };
    let mut cluster = Cluster::new(terms, false);
    cluster.nodes.iter_mut().for_each(|node| node.has_default_timeouts = true);
    cluster.await_health()?;

    let mut topic = assigned_topic(TOPIC, [[COMPLETE, STALE]]);
    topic.configs = requests::topic_configs(&[("min.insync.replicas", "1")]);
    cluster.call_node(CONTROLLER, &requests::create_topic(topic), 5)?;
    cluster.run(SECOND)?;

    let never = cluster.now + 3_600 * SECOND;
    cluster.nodes[STALE].kill(never);
    produce(&mut cluster, COMPLETE, b"committed")?;
    cluster.wait("the record is committed", |cluster| has_committed(cluster, COMPLETE))?;

    cluster.nodes[COMPLETE].kill(never);
    cluster.nodes[COMPLETE].erase_disk(|name| !name.ends_with("checkpoint"));
    cluster.nodes[STALE].resume();
    cluster.wait("only the stale replica can lead", |cluster| {
        cluster.nodes[STALE].is_serving() && leader_index(cluster.image(), TOPIC, 0).is_none()
    })?;
    cluster.run(SECOND)?;

    // The new leader learns of its election from a fetch that is already parked.
    cluster.network.partition(STALE, CONTROLLER, cluster.now + 4 * SECOND);
    let partitions = TopicPartitions { topic: TOPIC.to_owned(), partitions: vec![0] };
    let topic_partitions = Some(vec![partitions]);
    let election = ElectLeadersRequest { election_type: 1, topic_partitions, timeout_ms: 100 };
    cluster.call_node(CONTROLLER, &election, 2)?;
    cluster.wait("the stale replica leads", |cluster| {
        leader_index(cluster.image(), TOPIC, 0) == Some(STALE)
    })?;

    cluster.nodes[COMPLETE].resume();
    cluster.wait("both replicas have the record", |cluster| {
        has_committed(cluster, COMPLETE) && has_committed(cluster, STALE)
    })
}

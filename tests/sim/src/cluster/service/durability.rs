//! Directed scenarios in which three nodes with default settings must keep what they have acknowledged.

use millrace_io::ListenerId;
use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;
use millrace_world::DiskStall;

use super::Run;
use super::client::{batch, produce_request};
use super::retention::{TOPIC, is_in_sync, require};
use crate::cluster::node::{Node, id_of};
use crate::cluster::script::{Script as _, Target};
use crate::cluster::terms::{Control, Scenario};
use crate::cluster::tier::Checked;
use crate::cluster::topics::assigned_topic;
use crate::cluster::{Cluster, MS, Parameters, Plant, REPLICAS, SECOND};
use crate::link::{Link, Socket};
use crate::oracle::Contract;
use crate::setup::LOG_DIR;

/// The first node is the controller, and the next one leads the only partition.
const LEADER: usize = 1;
const FOLLOWER: usize = 2;

/// Starts the nodes, and writes `records` records to a partition with these replicas.
fn start(seed: u64, plant: Plant, replicas: &[usize], records: u64) -> Checked<Run> {
    let terms = Parameters {
        plant,
        control: Control::First,
        contract: Contract::Auto,
        has_moves: false,
        ..Parameters::scripted(seed, REPLICAS, Scenario::Service)
    };
    let mut run = Run::of(Cluster::new(terms, false));
    run.await_cluster("the cluster forms", |cluster| cluster.nodes.iter().all(Node::is_serving))?;

    run.ensure_topic(Target::Node(0), assigned_topic(TOPIC, [replicas.iter().copied()]))?;
    for key in 0..records {
        run.write(Target::Leader(TOPIC, 0), TOPIC, 0, batch(key, b"line"))?;
    }
    Ok(run)
}

/// An append waits for the only follower, which has died. When the ISR shrinks, the leader's fsyncs
/// hang for a while. It loses its power as soon as it has acknowledged the append.
pub fn append_while_isr_shrinks(seed: u64, plant: Plant) -> Checked {
    let mut run = start(seed, plant, &[LEADER, FOLLOWER], 3)?;
    run.cluster.nodes[FOLLOWER].pause_until(u64::MAX);

    let request = produce_request(TOPIC, 0, batch(3, b"in flight"));
    let world = &mut run.cluster.nodes[LEADER].world;
    let mut link = Link::to(world, ListenerId(0));
    link.send(world, &request, 9);
    run.cluster.scripted = Some(Socket { node: LEADER, client: link.client() });

    let is_alone = |cluster: &Cluster| {
        cluster.image().partition(TOPIC, 0).is_some_and(|state| state.isr == [id_of(LEADER)])
    };
    let deadline = run.cluster.now + 30 * SECOND;
    let frame = loop {
        let has_shrunk = is_alone(&run.cluster);
        let world = &mut run.cluster.nodes[LEADER].world;
        if let Some(frame) = link.receive(world) {
            require(has_shrunk, "the append waits for the follower")?;
            break frame;
        }
        if !has_shrunk {
            world.stall_syncs(world.time() + 50 * MS);
        }
        require(run.cluster.now < deadline, "the append ends")?;
        run.pause(1)?;
    };
    let response = link.take::<ProduceRequest>(&frame)?;
    require(response.responses[0].partition_responses[0].error_code == 0, "the append succeeds")?;

    run.cluster.nodes[LEADER].lose_power(run.cluster.now + SECOND);
    run.cluster.nodes[FOLLOWER].lose_power(run.cluster.now + SECOND);
    run.await_cluster("both replicas are back", is_in_sync)?;
    for node in [LEADER, FOLLOWER] {
        let mut logs = run.cluster.nodes[node].logs_of(TOPIC);
        require(logs.any(|(_, log)| log.log_end_offset().0 == 4), "all records survive")?;
    }
    Ok(())
}

/// The controller and the other replica lose their power, so the ISR cannot shrink. The `survivor`
/// must sync the last copy of the records well before its periodic sync.
pub fn outlive_the_controller(seed: u64, survivor: usize) -> Checked {
    let mut run = start(seed, Plant::None, &[LEADER, FOLLOWER], 3)?;
    let is_synced = |cluster: &Cluster| {
        cluster.nodes[survivor].logs_of(TOPIC).any(|(_, log)| log.safe_offset().0 == 3)
    };
    require(!is_synced(&run.cluster), "two replicas need no sync")?;

    for node in (0..REPLICAS).filter(|node| *node != survivor) {
        run.cluster.nodes[node].lose_power(run.cluster.now + 60 * SECOND);
    }
    run.pause(8_000)?;
    require(is_synced(&run.cluster), "the last copy is synced")
}

/// All nodes are killed or lose their power as soon as a DeleteRecords request is acknowledged.
/// No replica may open with an earlier start.
pub fn trim_before_crash(seed: u64, loses_power: bool) -> Checked {
    const START: i64 = 7;
    let mut run = start(seed, Plant::None, &[LEADER, FOLLOWER, 0], 12)?;

    let request = requests::delete_records(TOPIC, 0, START, 30_000);
    // The followers' slow disks must delay the response.
    for node in [FOLLOWER, 0] {
        let until = run.cluster.now + 900 * MS;
        let stall =
            DiskStall { dir: format!("{LOG_DIR}/{TOPIC}-0").into(), until, blocks_shards: false };
        run.cluster.nodes[node].world.stall_disk(stall);
    }
    run.execute(Target::Leader(TOPIC, 0), &request, 1)?;

    for node in &mut run.cluster.nodes {
        if loses_power {
            node.lose_power(run.cluster.now + SECOND);
        } else {
            node.kill(run.cluster.now + SECOND);
        }
    }
    let deadline = run.cluster.now + 30 * SECOND;
    while !is_in_sync(&run.cluster) {
        require(run.cluster.now < deadline, "the replicas get in sync")?;
        run.cluster.run(MS / 4)?;
        for node in &run.cluster.nodes {
            let mut starts = node.logs_of(TOPIC).map(|(_, log)| log.log_start_offset().0);
            require(starts.all(|start| start >= START), "no deleted record reappears")?;
        }
    }
    Ok(())
}

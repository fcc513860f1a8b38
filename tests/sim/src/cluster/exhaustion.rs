//! Clients exhaust the file descriptors of a cluster, first with partitions and then with
//! connections. Writes must succeed, and a restarted node must rejoin.

use millrace_io::ListenerId;
use millrace_net::messages::create_topics::CreateTopicsRequest;
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use millrace_requests as requests;

use super::node::id_of;
use super::script::Script as _;
use super::terms::{Control, Scenario};
use super::topics::assigned_topic;
use super::{Cluster, Parameters, Plant, SECOND, controller};

/// Each node's `RLIMIT_NOFILE`. There are more partitions, and more clients.
const DESCRIPTORS: usize = 160;
const PARTITIONS: i32 = 170;
const CLIENTS: usize = 170;
const TOPIC: &str = "wide";

/// Runs the scenario, and returns the rule that was broken as an error.
pub fn play(seed: u64, plant: Plant) -> Result<(), String> {
    let control = if seed.is_multiple_of(2) { Control::Joined } else { Control::Configured };
    let terms = Parameters { plant, control, ..Parameters::scripted(seed, 3, Scenario::Mixed) };
    let is_traced = false;
    let mut cluster = Cluster::new(terms, is_traced);
    for node in &mut cluster.nodes {
        node.descriptors_max = (plant != Plant::UncountedFiles).then_some(DESCRIPTORS);
    }
    cluster.await_health()?;

    let index = cluster.rng.index(terms.nodes);
    create_topic(&mut cluster, index)?;
    write_to_all_partitions(&mut cluster, index)?;
    let files = cluster.nodes[index].world.disk().open_files();
    if files > DESCRIPTORS {
        return Err(format!("{files} files are open"));
    }

    let index = cluster.rng.index(terms.nodes);
    restart_among_idle_clients(&mut cluster, index)
}

fn create_topic(cluster: &mut Cluster, leader: usize) -> Result<(), String> {
    let topic = assigned_topic(TOPIC, (0..PARTITIONS).map(|_| [leader]));
    let request =
        CreateTopicsRequest { topics: vec![topic], timeout_ms: 30_000, validate_only: false };
    cluster.call_node(leader, &request, 5)?;
    cluster.run(2 * SECOND)
}

fn write_to_all_partitions(cluster: &mut Cluster, leader: usize) -> Result<(), String> {
    let batch = requests::single_record(0, None, Some(b"value"));
    let partitions =
        (0..PARTITIONS).map(|index| PartitionProduceData { index, records: Some(batch.clone()) });
    let topic = TopicProduceData {
        name: TOPIC.to_owned(),
        partition_data: partitions.collect(),
        ..TopicProduceData::default()
    };
    let request = ProduceRequest {
        transactional_id: None,
        acks: 1,
        timeout_ms: 30_000,
        topic_data: vec![topic],
    };

    let response = cluster.call_node(leader, &request, 9)?.ok_or("Produce has no response")?;
    let mut results = response.responses[0].partition_responses.iter();
    let refused = results.find(|result| result.error_code != 0);
    refused.map_or(Ok(()), |result| Err(format!("a write is refused: {result:?}")))
}

/// Restarts a node while idle connections flood all nodes. It must rejoin, and every node must
/// keep some of the clients and stay within its descriptor limit.
fn restart_among_idle_clients(cluster: &mut Cluster, restarted: usize) -> Result<(), String> {
    cluster.nodes[restarted].kill(cluster.now + 5 * SECOND);
    let mut clients = Vec::new();
    for node in &mut cluster.nodes {
        clients.push([(); CLIENTS].map(|()| node.world.connect(ListenerId(0))));
    }
    cluster.run(6 * SECOND)?;

    let deadline = cluster.now + 20 * SECOND;
    while !cluster.nodes[restarted].is_serving()
        || !controller::is_fully_replicated(cluster.image())
    {
        if cluster.now > deadline {
            return Err(format!("node {} does not rejoin", id_of(restarted)));
        }
        cluster.pause(100)?;
    }

    // Recovered logs must be synced before their files can be closed.
    cluster.run(3 * SECOND)?;
    for (node, clients) in cluster.nodes.iter().zip(clients) {
        let open =
            clients.iter().filter(|client| node.world.client_end(**client).is_none()).count();
        let files = node.world.disk().open_files();
        if open == 0 || open + files > DESCRIPTORS {
            return Err(format!("node {} has {open} clients and {files} files", id_of(node.index)));
        }
    }
    Ok(())
}

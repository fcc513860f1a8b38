//! Clusters of real processes: nodes join with one flag, elect a controller and fail over without losing
//! acknowledged records.
//!
//! One idempotent producer per partition sends with acks=all and retries on the current leader. Every record
//! carries its number, so a partition must read back as 0, 1, 2, … without gaps or duplicates.
//!
//! `MILLRACE_KILLS` sets the number of kills.

mod conformance;
mod coordinators;
mod defaults;
mod divergence;
mod flow;
mod hosts;
mod limits;
mod pipelining;
mod replicas;
mod slow_nodes;
mod stalls;
mod tuner;

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use millrace_engine::{ProducerId, ProducerStamp};
use millrace_net::ErrorCode;

use crate::support::{
    ANY_PORT, Client, Cluster, Connection, NodeConfig, SetOnDrop, TIMEOUT, admin_get, batch,
    env_or, millrace, run, wait_for, wait_for_value, wait_until, wait_until_eq,
};

const NODES: usize = 3;
const PARTITIONS: i32 = 3;
const RECORDS_PER_BATCH: i64 = 20;
const TOPIC: &str = "load";

/// Starts three nodes that have [`TOPIC`].
fn start_with_topic() -> Cluster {
    let cluster = Cluster::start(NODES, &[]);
    create_topic(&cluster.client());
    cluster
}

fn create_topic(client: &Client) {
    client.create_topic(TOPIC, PARTITIONS, &[("min.insync.replicas", "2")]);
}

/// Waits for a controller other than `former`, and returns its id.
fn await_controller(cluster: &Cluster, former: Option<i32>) -> i32 {
    let controller = || cluster.quorum().map(|(controller, _)| controller);
    wait_for_value("there is a new controller", controller, |id| id.is_some() && *id != former)
        .unwrap()
}

/// One partition's producer.
struct Producer {
    partition: i32,
    id: i64,
    /// All records below this number are acknowledged.
    acknowledged: AtomicI64,
}

impl Producer {
    fn new(partition: i32, id: i64) -> Self {
        Self { partition, id, acknowledged: AtomicI64::new(0) }
    }

    /// Sends batches one at a time, and retries each until it is acknowledged.
    fn run(&self, client: &Client, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            if let Some(mut connection) = client.connect_to_leader(TOPIC, self.partition) {
                while !stop.load(Ordering::Relaxed) && self.send(&mut connection) {}
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Sends batches until the given number of records is acknowledged.
    fn send_until(&self, client: &Client, count: i64) {
        wait_until_eq("the number of acknowledged records", count, || {
            if let Some(mut connection) = client.connect_to_leader(TOPIC, self.partition) {
                while self.acknowledged() < count && self.send(&mut connection) {}
            }
            self.acknowledged()
        });
    }

    /// Sends the next batch and counts it if it is acknowledged. Returns false if it needs a retry.
    fn send(&self, connection: &mut Connection) -> bool {
        let first = self.acknowledged();
        let stamp = ProducerStamp {
            id: ProducerId(self.id),
            epoch: 0,
            base_sequence: i32::try_from(first).unwrap(),
        };
        let records = batch(stamp, (first..first + RECORDS_PER_BATCH).map(i64::to_be_bytes));
        let Ok(response) = connection.produce(TOPIC, self.partition, records) else { return false };

        let transient_errors = [
            ErrorCode::NotLeaderOrFollower,
            ErrorCode::UnknownTopicOrPartition,
            ErrorCode::RequestTimedOut,
            ErrorCode::NotEnoughReplicas,
            ErrorCode::NotEnoughReplicasAfterAppend,
        ];
        if transient_errors.iter().any(|error| error.code() == response.error_code) {
            return false;
        }

        assert_eq!(response.error_code, 0, "{:?}", response.error_message);
        assert_eq!(response.base_offset, first, "numbers and offsets agree");
        self.acknowledged.store(first + RECORDS_PER_BATCH, Ordering::Relaxed);
        true
    }

    fn acknowledged(&self) -> i64 {
        self.acknowledged.load(Ordering::Relaxed)
    }
}

/// Reads at least the acknowledged records, checks that each one's number is its offset, and returns their count.
fn read_back(client: &Client, topic: &str, partition: i32, acknowledged: i64) -> usize {
    let values = client.consume(topic, partition, acknowledged.try_into().unwrap());
    for (offset, value) in (0_i64..).zip(&values) {
        assert_eq!(*value, offset.to_be_bytes(), "partition {partition}: a gap or a repeat");
    }
    values.len()
}

#[test]
fn nothing_acknowledged_is_lost_whichever_node_is_killed() {
    let mut cluster = start_with_topic();
    let client = cluster.client();
    let mut connection = cluster.node(3).connect();
    let producers: Vec<Producer> = (0..PARTITIONS)
        .map(|partition| Producer::new(partition, connection.producer_id()))
        .collect();

    let stop = AtomicBool::new(false);
    let mut pauses = Vec::new();
    std::thread::scope(|scope| {
        let _stop_producers = SetOnDrop(&stop);
        for producer in &producers {
            scope.spawn(|| producer.run(&client, &stop));
        }
        let await_progress = || {
            let acknowledged = || producers.iter().map(Producer::acknowledged).collect::<Vec<_>>();
            let before = acknowledged();
            wait_for_value(&format!("all producers get beyond {before:?}"), acknowledged, |now| {
                std::iter::zip(now, &before).all(|(now, earlier)| now > earlier)
            });
        };

        for kill in 0..env_or("MILLRACE_KILLS", 6) {
            await_progress();
            let controller = await_controller(&cluster, None);
            // The victim is usually the controller, and sometimes another node.
            let id = if kill % 3 == 2 { controller % 3 + 1 } else { controller };

            let killed = Instant::now();
            cluster.node_mut(id).kill();
            await_progress();
            pauses.push(killed.elapsed());
            await_controller(&cluster, Some(id));

            let node = cluster.node_mut(id);
            node.restart();
            wait_until("the node reports that it is in sync", || {
                admin_get(&node.admin(), "/insync").contains("200 OK")
            });
            for partition in &node.connect().metadata().unwrap().topics[0].partitions {
                assert!(partition.isr_nodes.contains(&id), "{id} is not in sync: {partition:?}");
            }
            cluster.await_formed();
        }
    });

    pauses.sort_unstable();
    println!(
        "from a kill until all go on: {:?}, at most {:?}",
        pauses[pauses.len() / 2],
        pauses.last()
    );

    for producer in &producers {
        let acknowledged = producer.acknowledged();
        assert!(acknowledged > 0, "nothing was acknowledged, so nothing was tested");
        read_back(&client, TOPIC, producer.partition, acknowledged);
    }
}

#[test]
fn nodes_that_were_killed_together_find_each_other_again() {
    let mut cluster = start_with_topic();
    let client = cluster.client();
    let producer = Producer::new(0, cluster.node(1).connect().producer_id());
    producer.send_until(&client, 100);

    cluster.crash_and_restart();

    producer.send_until(&client, 200);
    assert_eq!(read_back(&client, TOPIC, 0, 200), 200);

    let all_metrics: String =
        cluster.running().map(|node| admin_get(&node.admin(), "/metrics")).collect();
    let mut waits = all_metrics.lines().filter(|line| line.contains("count{stage=\"replicate\"}"));
    assert!(waits.any(|line| !line.ends_with(" 0")), "no wait for the ISR was recorded");
}

#[test]
fn replicas_that_a_node_gets_while_it_joins_are_served() {
    let mut cluster = Cluster::start(NODES - 1, &[]);
    let first = cluster.node(1).address.to_string();
    let directory = tempfile::tempdir().unwrap();

    // The node gets an id and then fails, because its port is in use.
    let mut joining = millrace();
    let occupant = std::net::TcpListener::bind(ANY_PORT).unwrap();
    let taken = occupant.local_addr().unwrap().to_string();
    joining.args(["--join", &first, "--listen", &taken, "--data-dir"]).arg(directory.path());
    let stderr = joining.output().unwrap().stderr;
    assert!(String::from_utf8_lossy(&stderr).contains("joining as broker 3"));

    run(&mut cluster.node(1).command(&format!("topic create {TOPIC} --replication-factor 3")));
    cluster.add(NodeConfig::new(&["--set", "node.id=3"]).in_dir(directory.path()));
    cluster.client().await_replicas(TOPIC);
}

#[test]
fn a_node_that_leaves_permanently_is_replaced_as_a_voter() {
    let mut cluster = Cluster::start(NODES + 1, &[]);
    let (controller, voters) = wait_for("a controller responds", || cluster.quorum());
    assert_eq!(voters.len(), NODES, "four voters would tolerate no more failures than three");
    let leaving = voters.into_iter().find(|id| *id != controller).unwrap();

    cluster.node_mut(leaving).stop();
    run(&mut cluster.node(controller).command(&format!("cluster leave {leaving}")));

    wait_for_value(
        "another node votes",
        || cluster.quorum(),
        |quorum| {
            quorum
                .as_ref()
                .is_some_and(|(_, voters)| voters.len() == NODES && !voters.contains(&leaving))
        },
    );
}

#[test]
fn a_node_with_data_starts_a_cluster_and_can_leave_it() {
    let mut cluster = Cluster::start(1, &[]);
    cluster.node(1).connect().create_topic("old", 2, &[]);
    cluster.client().produce("old", 100);

    cluster.add(NodeConfig::new(&[]));
    let plan = "cluster balance --replicas 2";
    assert!(run(&mut cluster.node(2).command(plan)).contains("nothing was changed"));
    let output = run(&mut cluster.node(2).command(&format!("{plan} --execute")));
    assert!(output.contains("2 of 2 partitions moved"), "{output}");

    // The node transfers its leadership before it stops, and the other one continues without a controller.
    cluster.node_mut(1).stop();
    assert_eq!(read_back(&cluster.client(), "old", 0, 100), 100);
    let records = batch(ProducerStamp::default(), (100..200).map(i64::to_be_bytes));
    cluster.node(2).connect().append("old", 0, records);

    cluster.node_mut(1).restart();
    cluster.client().await_replicas("old");
    assert_eq!(read_back(&cluster.client(), "old", 0, 200), 200);
}

#[test]
fn third_node_is_not_in_sync_before_all_nodes_vote() {
    let mut cluster = Cluster::start(2, &[]);
    cluster.launch(NodeConfig::new(&[]));
    let admin = cluster.node(3).admin();

    // `wait_until` polls too rarely for the moment in which the node serves with an older image.
    let started = Instant::now();
    while !admin_get(&admin, "/insync").contains("200 OK") {
        assert!(started.elapsed() < TIMEOUT, "the node never reports that it is in sync");
        std::thread::sleep(Duration::from_millis(1));
    }

    let (_, voters) = wait_for("a controller responds", || cluster.quorum());
    assert_eq!(voters.len(), 3, "{voters:?}");
}

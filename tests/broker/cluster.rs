//! Clusters of real processes: nodes join with one flag, elect a controller and fail over without losing
//! acknowledged records.
//!
//! One idempotent producer per partition sends with acks=all and retries on the current leader. Every record
//! carries its number, so a partition must read back as 0, 1, 2, … without gaps or duplicates.
//!
//! `MILLRACE_KILLS` sets the number of kills.

mod conformance;
mod coordinators;
mod divergence;
mod flow;
mod hosts;
mod limits;
mod pipelining;
mod replicas;
mod stalls;
mod tuner;

use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use millrace_engine::{BatchIter, ProducerId, ProducerStamp, RecordIter};
use millrace_net::ErrorCode;
use millrace_net::messages::create_topics::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
};
use millrace_net::messages::describe_quorum::{self as quorum, DescribeQuorumRequest};

use crate::support::{
    ANY_PORT, Broker, Connection, MILLRACE, SetOnDrop, TIMEOUT, admin_get, batch, env_or, metrics,
    wait_for, wait_until,
};

const NODES: usize = 3;
const PARTITIONS: i32 = 3;
const RECORDS_PER_BATCH: i64 = 20;
const TOPIC: &str = "load";

/// The nodes of a cluster, some of which may be down.
struct Nodes {
    directories: Vec<tempfile::TempDir>,
    addresses: Vec<SocketAddr>,
    up: Vec<Option<Broker>>,
}

impl Nodes {
    /// Starts the first node alone, and the others with only its address.
    fn start(count: usize) -> Self {
        let mut nodes = Self { directories: Vec::new(), addresses: Vec::new(), up: Vec::new() };
        for _ in 0..count {
            nodes.add();
        }
        wait_until("all nodes serve", || nodes.advertised_brokers(0) == count);
        nodes
    }

    /// Starts another node, which joins the first one if there is one.
    fn add(&mut self) {
        let directory = tempfile::tempdir().unwrap();
        let first = self.addresses.first().map(ToString::to_string);
        let join: Vec<&str> = first.iter().flat_map(|first| ["--join", first.as_str()]).collect();
        let broker = Broker::start(directory.path(), &join);

        self.addresses.push(broker.address);
        self.directories.push(directory);
        self.up.push(Some(broker));
    }

    /// Restarts a node, which reads its id and its peers from its data directory.
    fn start_again(&mut self, index: usize) {
        let broker = Broker::start_at(self.addresses[index], self.directories[index].path(), &[]);
        self.up[index] = Some(broker);
    }

    /// Returns the indexes of the active controller and of the voters, according to the first node that knows them.
    fn controller_and_voters(&self) -> Option<(usize, Vec<usize>)> {
        let topic = quorum::TopicData {
            topic_name: "__cluster_metadata".to_owned(),
            partitions: vec![quorum::PartitionData { partition_index: 0 }],
        };
        let request = DescribeQuorumRequest { topics: vec![topic] };

        let up = self.addresses.iter().zip(&self.up).filter(|(_, broker)| broker.is_some());
        let query = |address| Connection::open(address).ok()?.request(&request, 2).ok();
        let responses = up.filter_map(|(address, _)| query(*address));
        let partition = responses
            .filter_map(|mut response| response.topics.pop()?.partitions.pop())
            .find(|partition| partition.error_code == 0 && partition.leader_id > 0)?;

        // The nodes joined in order, so their ids follow that order.
        let index = |id: i32| usize::try_from(id - 1).expect("ids begin at 1");
        let voters = partition.current_voters.iter().map(|voter| index(voter.replica_id));
        Some((index(partition.leader_id), voters.collect()))
    }

    /// Waits for the given number of voters, and returns [`Self::controller_and_voters`] at that moment.
    fn await_voters(&self, count: usize) -> (usize, Vec<usize>) {
        wait_for("all nodes vote", || {
            self.controller_and_voters().filter(|(_, voters)| voters.len() == count)
        })
    }

    /// Removes a node from the running ones, so that the caller can stop or kill it.
    fn take(&mut self, index: usize) -> Broker {
        self.up[index].take().unwrap()
    }

    /// The number of brokers that a node advertises to clients.
    fn advertised_brokers(&self, index: usize) -> usize {
        let metadata = Connection::open(self.addresses[index])
            .and_then(|mut connection| connection.metadata());
        metadata.map_or(0, |metadata| metadata.brokers.len())
    }
}

/// The leader and ISR size of a partition, according to the first node that responds.
fn leader_and_isr_size(
    nodes: &[SocketAddr],
    topic: &str,
    index: i32,
) -> Option<(SocketAddr, usize)> {
    let metadata =
        nodes.iter().find_map(|address| Connection::open(*address).ok()?.metadata().ok())?;

    let topic =
        metadata.topics.iter().find(|candidate| candidate.name.as_deref() == Some(topic))?;
    let partition = topic.partitions.iter().find(|partition| partition.partition_index == index)?;
    let leader = metadata.brokers.iter().find(|broker| broker.node_id == partition.leader_id)?;
    let address = format!("{}:{}", leader.host, leader.port).parse().ok()?;
    Some((address, partition.isr_nodes.len()))
}

fn create_topic(address: SocketAddr) {
    let config = CreatableTopicConfig {
        name: "min.insync.replicas".to_owned(),
        value: Some("2".to_owned()),
    };
    let topic = CreatableTopic {
        name: TOPIC.to_owned(),
        num_partitions: PARTITIONS,
        replication_factor: 3,
        configs: vec![config],
        ..CreatableTopic::default()
    };

    let request =
        CreateTopicsRequest { topics: vec![topic], timeout_ms: 30_000, validate_only: false };
    let mut connection = Connection::open(address).unwrap();
    let created = connection.request(&request, 5).unwrap();
    assert_eq!(created.topics[0].error_code, 0, "{:?}", created.topics[0].error_message);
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

    fn connect_to_leader(&self, nodes: &[SocketAddr]) -> Option<Connection> {
        let (leader, _) = leader_and_isr_size(nodes, TOPIC, self.partition)?;
        Connection::open(leader).ok()
    }

    /// Sends batches one at a time, and retries each until it is acknowledged.
    fn run(&self, nodes: &[SocketAddr], stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            if let Some(mut connection) = self.connect_to_leader(nodes) {
                while !stop.load(Ordering::Relaxed) && self.send(&mut connection) {}
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Sends batches until the given number of records is acknowledged.
    fn send_until(&self, nodes: &[SocketAddr], count: i64) {
        wait_until("all is written", || {
            if let Some(mut connection) = self.connect_to_leader(nodes) {
                while self.acknowledged() < count && self.send(&mut connection) {}
            }
            self.acknowledged() >= count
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

/// Reads a partition until all acknowledged records have arrived. A new leader serves them only after its followers
/// have fetched.
fn read_back(nodes: &[SocketAddr], topic: &str, partition: i32, acknowledged: i64) -> i64 {
    let mut offset = 0;
    wait_until("what was acknowledged is read", || {
        offset = read_to_end(nodes, topic, partition, offset);
        offset >= acknowledged
    });
    offset
}

/// Reads a partition from its leader, checks that each record's number is its offset, and returns the end offset.
fn read_to_end(nodes: &[SocketAddr], topic: &str, partition: i32, mut offset: i64) -> i64 {
    // During a change of leader, the offset reached so far is returned instead.
    let Some((leader, _)) = leader_and_isr_size(nodes, topic, partition) else { return offset };
    let mut connection = Connection::open(leader).expect("the leader is up");
    loop {
        let response = connection.fetch(topic, partition, offset).unwrap();
        if response.error_code == ErrorCode::NotLeaderOrFollower.code() {
            return offset;
        }
        assert_eq!(response.error_code, 0, "partition {partition} at offset {offset}");

        let start = offset;
        for view in BatchIter::new(&response.records.clone().unwrap_or_default()) {
            assert!(view.has_valid_crc(), "partition {partition}: wrong CRC at {offset}");
            for record in RecordIter::new(view.records(), view.header.record_count) {
                let value = record.unwrap().value.unwrap();
                let number = i64::from_be_bytes(value.try_into().unwrap());
                assert_eq!(number, offset, "partition {partition}: a gap or a repeat");
                offset += 1;
            }
        }

        if offset == start {
            return offset;
        }
    }
}

#[test]
fn nothing_acknowledged_is_lost_whichever_node_is_killed() {
    let mut nodes = Nodes::start(NODES);
    nodes.await_voters(NODES);
    create_topic(nodes.addresses[1]);

    let mut connection = Connection::open(nodes.addresses[2]).unwrap();
    let producers: Vec<Producer> = (0..PARTITIONS)
        .map(|partition| Producer::new(partition, connection.producer_id()))
        .collect();

    let addresses = nodes.addresses.clone();
    let all_are_in_sync = || {
        (0..PARTITIONS).all(|partition| {
            leader_and_isr_size(&addresses, TOPIC, partition)
                .is_some_and(|(_, in_sync)| in_sync == NODES)
        })
    };

    let stop = AtomicBool::new(false);
    let mut pauses = Vec::new();
    std::thread::scope(|scope| {
        let _stop_producers = SetOnDrop(&stop);
        for producer in &producers {
            scope.spawn(|| producer.run(&addresses, &stop));
        }
        let await_progress = || {
            let before: Vec<i64> = producers.iter().map(Producer::acknowledged).collect();
            wait_until("all producers make progress", || {
                producers
                    .iter()
                    .zip(&before)
                    .all(|(producer, earlier)| producer.acknowledged() > *earlier)
            });
        };

        for kill in 0..usize::try_from(env_or("MILLRACE_KILLS", 6)).unwrap() {
            await_progress();
            let (controller, _) = nodes.await_voters(NODES);
            // The victim is usually the controller, and sometimes another node.
            let index = if kill % 3 == 2 { (controller + 1) % NODES } else { controller };

            let killed = Instant::now();
            nodes.take(index).kill();
            await_progress();
            pauses.push(killed.elapsed());
            wait_until("another node is the controller", || {
                nodes.controller_and_voters().is_some_and(|(controller, _)| controller != index)
            });

            nodes.start_again(index);
            let admin = nodes.up[index].as_ref().unwrap().admin();
            wait_until("the node reports that it is in sync", || {
                admin_get(&admin, "/insync").contains("200 OK")
            });
            let metadata =
                Connection::open(addresses[index]).and_then(|mut connection| connection.metadata());
            for partition in &metadata.unwrap().topics[0].partitions {
                let id = i32::try_from(index + 1).unwrap();
                assert!(partition.isr_nodes.contains(&id), "{id} is not in sync: {partition:?}");
            }

            wait_until("all replicas are in sync again", all_are_in_sync);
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
        read_back(&addresses, TOPIC, producer.partition, acknowledged);
    }
}

#[test]
fn nodes_that_were_killed_together_find_each_other_again() {
    let mut nodes = Nodes::start(NODES);
    nodes.await_voters(NODES);
    create_topic(nodes.addresses[0]);
    let id = Connection::open(nodes.addresses[0]).unwrap().producer_id();
    let producer = Producer::new(0, id);
    producer.send_until(&nodes.addresses, 100);

    for index in 0..NODES {
        nodes.take(index).kill();
    }
    for index in 0..NODES {
        nodes.start_again(index);
    }

    producer.send_until(&nodes.addresses, 200);
    assert_eq!(read_back(&nodes.addresses, TOPIC, 0, 200), 200);

    let all_metrics: String =
        nodes.up.iter().flatten().map(|node| metrics(&node.admin())).collect();
    let mut waits = all_metrics.lines().filter(|line| line.contains("count{stage=\"replicate\"}"));
    assert!(waits.any(|line| !line.ends_with(" 0")), "no wait for the ISR was recorded");
}

#[test]
fn replicas_that_a_node_gets_while_it_joins_are_served() {
    let nodes = Nodes::start(NODES - 1);
    let first = nodes.addresses[0].to_string();
    let directory = tempfile::tempdir().unwrap();

    // The node gets an id and then fails, because its port is in use.
    let mut joining = Command::new(MILLRACE);
    let occupant = std::net::TcpListener::bind(ANY_PORT).unwrap();
    let taken = occupant.local_addr().unwrap().to_string();
    joining.args(["--join", &first, "--listen", &taken, "--data-dir"]).arg(directory.path());
    let stderr = joining.output().unwrap().stderr;
    assert!(String::from_utf8_lossy(&stderr).contains("joining as broker 3"));

    create_topic(nodes.addresses[0]);
    let _third = Broker::start(directory.path(), &["--join", &first, "--set", "node.id=3"]);
    wait_until("all are in sync", || {
        leader_and_isr_size(&nodes.addresses, TOPIC, 0).is_some_and(|(_, in_sync)| in_sync == NODES)
    });
}

#[test]
fn a_node_that_leaves_permanently_is_replaced_as_a_voter() {
    let mut nodes = Nodes::start(NODES + 1);
    // Four voters would tolerate no more failures than three.
    let (controller, voters) = nodes.await_voters(NODES);
    let leaving = voters.into_iter().find(|index| *index != controller).expect("three vote");

    assert!(nodes.take(leaving).stop(), "a clean stop");
    let id = (leaving + 1).to_string();
    let address = nodes.addresses[controller].to_string();
    let mut command = Command::new(MILLRACE);
    let output = command.args(["cluster", "leave", &id, "-b", &address]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    wait_until("another one votes", || {
        nodes
            .controller_and_voters()
            .is_some_and(|(_, voters)| voters.len() == NODES && !voters.contains(&leaving))
    });
}

#[test]
fn a_node_with_data_starts_a_cluster_and_can_leave_it() {
    let mut nodes = Nodes::start(1);
    let mut connection = Connection::open(nodes.addresses[0]).unwrap();
    connection.create_topic("old", 2, &[]);
    let records = batch(ProducerStamp::default(), (0..100).map(i64::to_be_bytes));
    connection.append("old", 0, records);

    nodes.add();
    wait_until("both nodes serve", || nodes.advertised_brokers(1) == 2);
    let run = |arguments: &[&str]| {
        let mut command = Command::new(MILLRACE);
        let output = command.args(arguments).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
        text
    };

    let second = nodes.addresses[1].to_string();
    let plan = ["cluster", "balance", "--replicas", "2", "-b", &second];
    assert!(run(&plan).contains("nothing was changed"));
    let output = run(&[&plan[..], &["--execute"]].concat());
    assert!(output.contains("2 of 2 partitions moved"), "{output}");

    // The node transfers its leadership before it stops, and the other one continues without a controller.
    assert!(nodes.take(0).stop(), "a clean stop");
    assert_eq!(read_back(&nodes.addresses[1..], "old", 0, 100), 100);
    let records = batch(ProducerStamp::default(), (100..200).map(i64::to_be_bytes));
    let mut connection = Connection::open(nodes.addresses[1]).unwrap();
    connection.append("old", 0, records);

    nodes.start_again(0);
    wait_until("the first is in sync again", || {
        leader_and_isr_size(&nodes.addresses, "old", 0).is_some_and(|(_, in_sync)| in_sync == 2)
    });
    assert_eq!(read_back(&nodes.addresses, "old", 0, 200), 200);
}

#[test]
fn third_node_is_not_in_sync_before_all_nodes_vote() {
    let mut nodes = Nodes::start(2);
    nodes.add();
    let admin = nodes.up[2].as_ref().unwrap().admin();

    // `wait_until` polls too rarely for the moment in which the node serves with an older image.
    let started = Instant::now();
    while !admin_get(&admin, "/insync").contains("200 OK") {
        assert!(started.elapsed() < TIMEOUT, "the node never reports that it is in sync");
        std::thread::sleep(Duration::from_millis(1));
    }

    let (_, voters) = wait_for("a controller responds", || nodes.controller_and_voters());
    assert_eq!(voters.len(), 3, "{voters:?}");
}

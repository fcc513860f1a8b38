//! Clusters of real processes: nodes join with one flag, elect a controller and fail over without losing
//! acknowledged records.
//!
//! One idempotent producer per partition sends with acks=all and retries on the current leader. Every record
//! carries its number, so a partition must read back as 0, 1, 2, … without gaps or duplicates.
//!
//! `MILLRACE_KILLS` sets the number of kills.

mod limits;
mod replicas;
mod stalls;

use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use crate::support::{Broker, Connection, admin_get, batch, wait_until, wanted};
use millrace_engine::{BatchIter, ProducerId, ProducerStamp, RecordIter};
use millrace_net::ErrorCode;
use millrace_net::messages::create_topics::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
};
use millrace_net::messages::describe_quorum::{self as quorum, DescribeQuorumRequest};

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
        wait_until("all serve", || nodes.serving(0) == count);
        nodes
    }

    fn add(&mut self) {
        let directory = tempfile::tempdir().expect("a directory");
        let first = self.addresses.first().map(ToString::to_string);
        let join: Vec<&str> = first.iter().flat_map(|first| ["--join", first.as_str()]).collect();
        let broker = Broker::start(directory.path(), &join);
        self.addresses.push(broker.address);
        self.directories.push(directory);
        self.up.push(Some(broker));
    }

    /// Restarts a node, which reads its id and its peers from its data directory.
    fn start_again(&mut self, index: usize) {
        let broker = Broker::start_at(
            self.addresses[index],
            self.directories[index].path(),
            &["--admin", "127.0.0.1:0"],
        );
        self.up[index] = Some(broker);
    }

    /// The active controller and the voters, according to the first node that knows them.
    fn control(&self) -> Option<(usize, Vec<usize>)> {
        let topic = quorum::TopicData {
            topic_name: "__cluster_metadata".to_owned(),
            partitions: vec![quorum::PartitionData { partition_index: 0 }],
        };
        let request = DescribeQuorumRequest { topics: vec![topic] };
        let up = self.addresses.iter().zip(&self.up).filter(|(_, broker)| broker.is_some());
        let query = |address| Connection::open(address).ok()?.request(&request, 2).ok();
        let responses = up.filter_map(|(address, _)| query(*address));
        let partitions = responses.filter_map(|mut it| it.topics.pop()?.partitions.pop());
        let mut known = partitions.filter(|it| it.error_code == 0 && it.leader_id > 0);
        let partition = known.next()?;
        // The nodes joined in order, so their ids follow that order.
        let index = |id: i32| usize::try_from(id - 1).expect("ids begin at 1");
        let voters = partition.current_voters.iter().map(|voter| index(voter.replica_id));
        Some((index(partition.leader_id), voters.collect()))
    }

    /// Waits for the given number of voters, and returns [`Self::control`] at that moment.
    fn await_voters(&self, count: usize) -> (usize, Vec<usize>) {
        let mut control = None;
        wait_until("all vote", || {
            control = self.control().filter(|(_, it)| it.len() == count);
            control.is_some()
        });
        control.expect("it was waited for")
    }

    fn down(&mut self, index: usize) -> Broker {
        self.up[index].take().expect("it is up")
    }

    /// The number of brokers that a node advertises to clients.
    fn serving(&self, index: usize) -> usize {
        let metadata = Connection::open(self.addresses[index]).and_then(|mut it| it.metadata());
        metadata.map_or(0, |metadata| metadata.brokers.len())
    }
}

/// The leader and ISR size of a partition, according to the first node that responds.
fn standing(nodes: &[SocketAddr], topic: &str, index: i32) -> Option<(SocketAddr, usize)> {
    let requested =
        nodes.iter().find_map(|address| Connection::open(*address).ok()?.metadata().ok());
    let metadata = requested?;
    let topic = metadata.topics.iter().find(|it| it.name.as_deref() == Some(topic))?;
    let partition = topic.partitions.iter().find(|it| it.partition_index == index)?;
    let leader = metadata.brokers.iter().find(|it| it.node_id == partition.leader_id)?;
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
    let mut connection = Connection::open(address).expect("it is up");
    let created = connection.request(&request, 5).expect("a response");
    assert_eq!(created.topics[0].error_code, 0, "{:?}", created.topics[0].error_message);
}

/// Stops the producers when dropped, so that a failed assertion does not leave the test waiting for them.
struct Stopper<'a>(&'a AtomicBool);

impl Drop for Stopper<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// One partition's producer.
struct Producer {
    partition: i32,
    id: i64,
    /// All records below this number are acknowledged.
    acknowledged: AtomicI64,
}

impl Producer {
    /// Sends batches one at a time, and retries each until it is acknowledged.
    fn run(&self, nodes: &[SocketAddr], stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            let leader = standing(nodes, TOPIC, self.partition).map(|(leader, _)| leader);
            let connection = leader.and_then(|leader| Connection::open(leader).ok());
            if let Some(mut connection) = connection {
                while !stop.load(Ordering::Relaxed) && self.send(&mut connection) {}
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Sends batches until the given number of records is acknowledged.
    fn send_until(&self, nodes: &[SocketAddr], count: i64) {
        wait_until("all is written", || {
            let leader = standing(nodes, TOPIC, self.partition).map(|(leader, _)| leader);
            if let Some(mut connection) = leader.and_then(|it| Connection::open(it).ok()) {
                while self.acknowledged() < count && self.send(&mut connection) {}
            }
            self.acknowledged() >= count
        });
    }

    /// Returns false if the batch must be retried.
    fn send(&self, connection: &mut Connection) -> bool {
        let first = self.acknowledged();
        let stamp = ProducerStamp {
            id: ProducerId(self.id),
            epoch: 0,
            base_sequence: i32::try_from(first).expect("few records"),
        };
        let records = batch(stamp, (first..first + RECORDS_PER_BATCH).map(i64::to_be_bytes));
        let Ok(response) = connection.produce(TOPIC, self.partition, records) else { return false };
        let passing = [
            ErrorCode::NotLeaderOrFollower,
            ErrorCode::UnknownTopicOrPartition,
            ErrorCode::RequestTimedOut,
            ErrorCode::NotEnoughReplicas,
            ErrorCode::NotEnoughReplicasAfterAppend,
        ];
        if passing.iter().any(|error| error.code() == response.error_code) {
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
        offset = read_on(nodes, topic, partition, offset);
        offset >= acknowledged
    });
    offset
}

/// Reads a partition from its leader, checks that each record's number is its offset, and returns the end offset.
fn read_on(nodes: &[SocketAddr], topic: &str, partition: i32, mut offset: i64) -> i64 {
    let Some((leader, _)) = standing(nodes, topic, partition) else { return offset };
    let mut connection = Connection::open(leader).expect("the leader is up");
    loop {
        let response = connection.fetch(topic, partition, offset).expect("a response");
        if response.error_code == ErrorCode::NotLeaderOrFollower.code() {
            return offset;
        }
        assert_eq!(response.error_code, 0, "partition {partition} at offset {offset}");
        let start = offset;
        for view in BatchIter::new(&response.records.clone().unwrap_or_default()) {
            assert!(view.is_crc_right(), "partition {partition}: wrong CRC at {offset}");
            for record in RecordIter::new(view.records(), view.header.record_count) {
                let value = record.expect("a record").value.expect("a value");
                let number = i64::from_be_bytes(value.try_into().expect("8 bytes"));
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
    let mut connection = Connection::open(nodes.addresses[2]).expect("it is up");
    let producer = |partition| (partition, connection.producer_id());
    let ids: Vec<(i32, i64)> = (0..PARTITIONS).map(producer).collect();
    let producer = |(partition, id): &(i32, i64)| Producer {
        partition: *partition,
        id: *id,
        acknowledged: AtomicI64::new(0),
    };
    let producers: Vec<Producer> = ids.iter().map(producer).collect();
    let addresses = nodes.addresses.clone();
    let is_whole = || {
        (0..PARTITIONS).all(|it| standing(&addresses, TOPIC, it).is_some_and(|it| it.1 == NODES))
    };
    let (stop, mut pauses) = (AtomicBool::new(false), Vec::new());
    std::thread::scope(|scope| {
        let _stopper = Stopper(&stop);
        for producer in &producers {
            let (addresses, stop) = (&addresses, &stop);
            scope.spawn(move || producer.run(addresses, stop));
        }
        let all_go_on = || {
            let before: Vec<i64> = producers.iter().map(Producer::acknowledged).collect();
            wait_until("all producers go on", || {
                producers.iter().zip(&before).all(|(producer, at)| producer.acknowledged() > *at)
            });
        };
        for kill in 0..usize::try_from(wanted("MILLRACE_KILLS", 6)).expect("a few") {
            all_go_on();
            let (controller, _) = nodes.await_voters(NODES);
            // The victim is usually the controller, and sometimes another node.
            let index = if kill % 3 == 2 { (controller + 1) % NODES } else { controller };
            let killed = Instant::now();
            nodes.down(index).kill();
            all_go_on();
            pauses.push(killed.elapsed());
            wait_until("another one controls", || {
                nodes.control().is_some_and(|(controller, _)| controller != index)
            });
            nodes.start_again(index);
            let admin = nodes.up[index].as_ref().expect("it was started").admin();
            wait_until("it says that it is in sync", || {
                admin_get(&admin, "/insync").contains("200 OK")
            });
            let known = Connection::open(addresses[index]).and_then(|mut it| it.metadata());
            for partition in &known.expect("it serves").topics[0].partitions {
                let id = i32::try_from(index + 1).expect("a few");
                assert!(partition.isr_nodes.contains(&id), "{id} is not: {partition:?}");
            }
            wait_until("all replicas are in sync again", is_whole);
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
    let id = Connection::open(nodes.addresses[0]).expect("it is up").producer_id();
    let producer = Producer { partition: 0, id, acknowledged: AtomicI64::new(0) };
    producer.send_until(&nodes.addresses, 100);
    for index in 0..NODES {
        nodes.down(index).kill();
    }
    for index in 0..NODES {
        nodes.start_again(index);
    }
    producer.send_until(&nodes.addresses, 200);
    assert_eq!(read_back(&nodes.addresses, TOPIC, 0, 200), 200);
    let all: String =
        nodes.up.iter().flatten().map(|it| crate::support::metrics(&it.admin())).collect();
    let mut waits = all.lines().filter(|line| line.contains("count{stage=\"replicate\"}"));
    assert!(waits.any(|line| !line.ends_with(" 0")), "no batch is told to have waited for the ISR");
}

#[test]
fn replicas_that_a_node_gets_while_it_joins_are_served() {
    let nodes = Nodes::start(NODES - 1);
    let (first, directory) =
        (nodes.addresses[0].to_string(), tempfile::tempdir().expect("a directory"));
    // The node gets an id and then fails, because its port is in use.
    let mut joining = Command::new(env!("CARGO_BIN_EXE_millrace"));
    let occupant = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = occupant.local_addr().expect("an address").to_string();
    joining.args(["--join", &first, "--listen", &taken, "--data-dir"]).arg(directory.path());
    let said = joining.output().expect("it runs").stderr;
    assert!(String::from_utf8_lossy(&said).contains("joining as broker 3"));
    create_topic(nodes.addresses[0]);
    let _third = Broker::start(directory.path(), &["--join", &first, "--set", "node.id=3"]);
    wait_until("all are in sync", || {
        standing(&nodes.addresses, TOPIC, 0).is_some_and(|(_, in_sync)| in_sync == NODES)
    });
}

#[test]
fn a_node_that_leaves_permanently_is_replaced_as_a_voter() {
    let mut nodes = Nodes::start(NODES + 1);
    // Four voters would tolerate no more failures than three.
    let (controller, voters) = nodes.await_voters(NODES);
    let leaving = voters.into_iter().find(|index| *index != controller).expect("three vote");
    assert!(nodes.down(leaving).stop(), "a clean stop");
    let id = (leaving + 1).to_string();
    let address = nodes.addresses[controller].to_string();
    let mut command = Command::new(env!("CARGO_BIN_EXE_millrace"));
    let output = command.args(["cluster", "leave", &id, "-b", &address]).output().expect("it runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    wait_until("another one votes", || {
        let control = nodes.control();
        control.is_some_and(|(_, it)| it.len() == NODES && !it.contains(&leaving))
    });
}

#[test]
fn a_node_with_data_starts_a_cluster_and_can_leave_it() {
    let mut nodes = Nodes::start(1);
    let mut connection = Connection::open(nodes.addresses[0]).expect("it is up");
    connection.create_topic("old", 2, &[]);
    let records = batch(ProducerStamp::default(), (0..100).map(i64::to_be_bytes));
    assert_eq!(connection.produce("old", 0, records).expect("a response").error_code, 0);
    nodes.add();
    wait_until("both serve", || nodes.serving(1) == 2);
    let run = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_millrace"));
        let output = command.args(arguments).output().expect("it runs");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
        text
    };
    let second = nodes.addresses[1].to_string();
    let plan = ["cluster", "balance", "--replicas", "2", "-b", &second];
    assert!(run(&plan).contains("nothing was changed"));
    let done = run(&[&plan[..], &["--execute"]].concat());
    assert!(done.contains("2 of 2 partitions moved"), "{done}");
    // The node transfers its leadership before it stops, and the other one continues without a controller.
    assert!(nodes.down(0).stop(), "a clean stop");
    assert_eq!(read_back(&nodes.addresses[1..], "old", 0, 100), 100);
    let records = batch(ProducerStamp::default(), (100..200).map(i64::to_be_bytes));
    let mut connection = Connection::open(nodes.addresses[1]).expect("it is up");
    assert_eq!(connection.produce("old", 0, records).expect("a response").error_code, 0);
    nodes.start_again(0);
    wait_until("the first is in sync again", || {
        standing(&nodes.addresses, "old", 0).is_some_and(|(_, in_sync)| in_sync == 2)
    });
    assert_eq!(read_back(&nodes.addresses, "old", 0, 200), 200);
}

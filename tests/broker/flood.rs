//! The README's three nodes, on separate hosts with slow and small volumes, take log files from
//! unthrottled producers while a group consumes them.
//!
//! `.ci/soak flood` runs these tests, and `docs/TESTING.md` lists their variables.

mod clients;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_net::messages::describe_groups::DescribeGroupsRequest;
use millrace_net::messages::offset_fetch::OffsetFetchRequest;

use self::clients::{Consumer, GROUP, LogFile, Producer};
use crate::support::{
    Cluster, Filesystem, Link, MILLRACE, Network, NodeConfig, Speed, TIMEOUT, Volume, admin_get,
    env_or, isolated, require_programs, run, wait_until, with_settings,
};

const TOPIC: &str = "logs";
const PARTITIONS: usize = 6;
const CONSUMERS: usize = 3;
const LINK: Link = Link::with_delay(Duration::from_millis(2));
const SPEED: Speed =
    Speed { bytes_per_second: 20_000_000, iops: 3000, latency: Duration::from_millis(1) };
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

struct Flood {
    cluster: Cluster,
    volumes: Vec<Volume>,
    network: Network,
    program: String,
    file: LogFile,
}

fn volume_mib() -> u64 {
    env_or("FLOOD_VOLUME_MIB", 2_000_000_000 >> 20)
}

fn create_volume() -> Option<Volume> {
    let filesystem = if env_or("FLOOD_XFS", 0) == 0 { Filesystem::Ext4 } else { Filesystem::Xfs };
    let volume = Volume::create(filesystem, volume_mib())?;
    volume.set_speed(SPEED);

    // Without a limit, the page cache of a large machine can hold a whole volume.
    let dirty_mib = u32::try_from(env_or("FLOOD_DIRTY_MIB", 256)).unwrap();
    if dirty_mib > 0 {
        volume.limit_dirty_pages(dirty_mib)?;
    }
    Some(volume)
}

fn used_percent(volume: &Volume) -> u64 {
    let space = rustix::fs::statvfs(volume.path()).unwrap();
    100 - 100 * space.f_bavail / space.f_blocks
}

impl Flood {
    fn start(settings: &[&str]) -> Option<Self> {
        require_programs(&["kcat"])?;
        let file = LogFile::collect();
        let network = Network::create(3, LINK)?;
        let volumes: Vec<_> =
            network.hosts.iter().map(|_| create_volume()).collect::<Option<_>>()?;

        let program = std::env::var("MILLRACE").unwrap_or_else(|_| MILLRACE.to_owned());
        let common = ["default.replication.factor=3", "min.insync.replicas=2", "millrace.shards=4"];
        let arguments = with_settings(&[], &[&common, settings].concat());
        let config = |volume: &Volume| {
            NodeConfig::new(&arguments).with_program(&program).in_dir(&volume.path().join("data"))
        };
        let cluster = Cluster::on_hosts(&network, volumes.iter().map(config));

        let flood = Self { cluster, volumes, network, program, file };
        flood.command(&format!("topic create {TOPIC} --partitions {PARTITIONS}"));
        Some(flood)
    }

    fn command(&self, line: &str) {
        let bootstrap = self.network.bootstrap();
        run(isolated(&self.program).args(line.split(' ')).args(["-b", &bootstrap]));
    }

    /// Starts the group and waits for its assignment, because a later rebalance would repeat lines.
    fn start_consumers(&self) -> Vec<Consumer> {
        let start = |_| Consumer::start(&self.network.bootstrap(), TOPIC, self.file.clone());
        let consumers = (0..CONSUMERS).map(start).collect();

        let request =
            DescribeGroupsRequest { groups: vec![GROUP.to_owned()], ..Default::default() };
        wait_until("the group is stable", || {
            self.cluster.nodes.iter().any(|broker| {
                let group = broker.connect().request(&request, 5).unwrap().groups.remove(0);
                group.group_state == "Stable" && group.members.len() == CONSUMERS
            })
        });
        consumers
    }

    fn start_producers(&self, topic: &str) -> Vec<Producer> {
        let bootstrap = self.network.bootstrap();
        let start = |partition| Producer::start(&bootstrap, topic, partition, self.file.clone());
        (0..PARTITIONS).map(start).collect()
    }

    /// Reports progress and checks the nodes, for the configured time and then until `may_end`.
    fn watch(&mut self, producers: &[Producer], may_end: impl Fn(&Self) -> bool) {
        let duration = Duration::from_secs(env_or("FLOOD_SECONDS", 600));
        let started = Instant::now();
        while !may_end(self) || started.elapsed() < duration {
            assert!(started.elapsed() < duration + 5 * TIMEOUT, "the volumes do not fill");
            std::thread::sleep(REPORT_INTERVAL);
            self.assert_all_are_up();

            let written_mb = |volume: &Volume| volume.counters().written_bytes / 1_000_000;
            println!(
                "{} s: {} lines sent, {} MB appended; volumes: {:?} MB written, {:?} % used",
                started.elapsed().as_secs(),
                producers.iter().map(Producer::lines).sum::<u64>(),
                self.appended_bytes() / 1_000_000,
                self.volumes.iter().map(written_mb).collect::<Vec<_>>(),
                self.volumes.iter().map(used_percent).collect::<Vec<_>>(),
            );
        }
    }

    fn assert_all_are_up(&mut self) {
        assert!(self.cluster.nodes.iter_mut().all(|node| node.is_up()), "a node has exited");
    }

    fn appended_bytes(&self) -> u64 {
        self.cluster.nodes.iter().map(|broker| broker.metric("millrace_topic_bytes_in_total")).sum()
    }

    /// Returns the series of all nodes that count errors in responses to producers.
    fn produce_errors(&self) -> Vec<String> {
        const PREFIX: &str = r#"millrace_request_errors_total{api="Produce""#;
        let text: String = self
            .cluster
            .nodes
            .iter()
            .map(|broker| admin_get(&broker.admin(), "/metrics"))
            .collect();
        text.lines().filter(|line| line.starts_with(PREFIX)).map(str::to_owned).collect()
    }

    /// Returns the epochs of the quorum and of all partitions, which rise with each new leader.
    fn leader_epochs(&self) -> BTreeMap<String, i64> {
        let quorum = self.cluster.nodes[0].metric("millrace_quorum_epoch").cast_signed();
        let mut epochs = BTreeMap::from([("the quorum".to_owned(), quorum)]);
        for topic in self.cluster.nodes[0].connect().metadata().unwrap().topics {
            let name = topic.name.unwrap();
            for partition in topic.partitions {
                let name = format!("{name}-{}", partition.partition_index);
                epochs.insert(name, partition.leader_epoch.into());
            }
        }
        epochs
    }

    /// Returns the sum of the group's offsets. Only its coordinator responds with any.
    fn committed_lines(&self) -> u64 {
        let request =
            OffsetFetchRequest { group_id: GROUP.to_owned(), topics: None, ..Default::default() };
        self.cluster
            .nodes
            .iter()
            .flat_map(|broker| broker.connect().request(&request, 7).unwrap().topics)
            .flat_map(|topic| topic.partitions)
            .filter_map(|partition| u64::try_from(partition.committed_offset).ok())
            .sum()
    }

    /// Returns the sum of the high watermarks, or `None` while a partition has no leader.
    fn readable_lines(&self) -> Option<u64> {
        let end = |partition| {
            self.cluster.nodes.iter().find_map(|broker| {
                let response = broker.connect().fetch(TOPIC, partition, 0).unwrap();
                u64::try_from(response.high_watermark).ok()
            })
        };
        (0..).take(PARTITIONS).map(end).sum()
    }
}

impl Drop for Flood {
    /// Keeps the nodes' logs.
    fn drop(&mut self) {
        let test = std::thread::current().name().unwrap_or_default().replace("::", "-");
        for (broker, number) in self.cluster.nodes.iter().zip(1..) {
            let path = format!("{}/{test}-{number}.log", env!("CARGO_TARGET_TMPDIR"));
            if std::fs::write(&path, broker.log()).is_ok() {
                println!("the log of host{number} is in {path}");
            }
        }
    }
}

#[test]
#[ignore = "it takes ten minutes"]
fn retention_by_disk_refuses_no_write_and_changes_no_leader() {
    let Some(mut flood) = Flood::start(&["millrace.retention.disk.percent=80"]) else { return };
    let consumers = flood.start_consumers();
    let epochs = flood.leader_epochs();
    let assert_undisturbed = |flood: &Flood| {
        assert_eq!(flood.produce_errors(), [""; 0], "writes were refused");
        let mut changed = flood.leader_epochs();
        changed.retain(|name, epoch| epochs.get(name) != Some(epoch));
        assert!(changed.is_empty(), "these have new leader epochs: {changed:?}");
    };

    let producers = flood.start_producers(TOPIC);
    flood.watch(&producers, |flood| {
        assert_undisturbed(flood);
        assert!(consumers.iter().all(Consumer::is_reading), "a consumer has failed");
        flood.appended_bytes() > volume_mib() << 20
    });

    let sent = Producer::finish_all(producers);
    wait_until("the group has committed all lines", || flood.committed_lines() >= sent);
    assert_eq!(Consumer::finish_all(consumers), sent);
    assert_undisturbed(&flood);
    println!("{sent} lines were read once and in order");
}

#[test]
#[ignore = "it takes ten minutes"]
fn full_disks_stop_no_node_and_take_writes_after_a_topic_is_deleted() {
    let Some(mut flood) = Flood::start(&[]) else { return };
    flood.command(&format!("topic create later --partitions {PARTITIONS}"));
    let consumers = flood.start_consumers();

    let producers = flood.start_producers(TOPIC);
    flood.watch(&producers, |flood| {
        let is_refused = !flood.produce_errors().is_empty();
        is_refused && flood.volumes.iter().all(|volume| used_percent(volume) >= 70)
    });
    println!("{}", flood.produce_errors().join("\n"));
    drop(producers);

    wait_until("the group reads and commits on the full disks", || {
        Some(flood.committed_lines()) == flood.readable_lines()
    });
    let read = Consumer::finish_all(consumers);
    assert_eq!(read, flood.committed_lines());

    let deleted = Instant::now();
    flood.cluster.nodes[0].connect().delete_topic(TOPIC);
    let sent = Producer::finish_all(flood.start_producers("later"));
    flood.assert_all_are_up();
    println!("{read} lines were read; {sent} more took {:?} after the deletion", deleted.elapsed());
}

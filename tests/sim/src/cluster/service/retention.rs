//! Gives one node a foreign file, a small disk or a wrong clock, while retention is on.
//!
//! The invariant is that one node's trouble deletes nothing elsewhere ([`Guard`]). The opposite must
//! hold too: equal disks are trimmed without a refused write, and old records expire.

use millrace_broker::metrics::counters::{Counter, Counters};
use millrace_engine::{BatchBuilder, BatchSpec, Log, Offset};
use millrace_net::ErrorCode;
use millrace_net::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use millrace_net::messages::create_topics::CreatableTopic;
use millrace_net::messages::delete_topics::DeleteTopicsRequest;
use millrace_replication::image::Partition;
use millrace_world::Faults;

use super::Run;
use super::requests::{Target, config, fetch_request};
use crate::cluster::node::{Node, id_of};
use crate::cluster::script::Script as _;
use crate::cluster::terms::{Control, Scenario};
use crate::cluster::tier::Checked;
use crate::cluster::topics::assigned_topic;
use crate::cluster::{Cluster, Parameters, REPLICAS, SECOND};
use crate::compression;
use crate::outcome::Outcome;

const TOPIC: &str = "kept";
const OTHER_TOPIC: &str = "other";
const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 24 * MIB;
const RECORD_BYTES: usize = 64 << 10;
const DAY_MS: i64 = 86_400_000;

type Part = fn(&mut Run, usize) -> Checked;

/// Consecutive seeds play these in turn. Each gets the index of the troubled node.
const PARTS: [(&str, Part); 7] = [
    ("foreign file", Run::foreign_file),
    ("shortened leader", Run::shortened_leader),
    ("small disk", Run::small_disk),
    ("flood", Run::flood),
    ("move", Run::move_without_room),
    ("deleted topic", Run::topic_deleted_during_outage),
    ("wrong clock", Run::wrong_clock),
];

/// Checks between any two steps that no partition has lost a record, and no other node a copy.
#[derive(Clone, Copy, Debug)]
pub(super) struct Guard {
    troubled: usize,
}

impl Guard {
    pub(super) fn check(self, cluster: &Cluster) -> Checked {
        for node in &cluster.nodes {
            for (index, log) in node.logs_of(TOPIC) {
                let is_troubled = node.index == self.troubled;
                let start =
                    if is_troubled { log.partition_start_offset() } else { log.log_start_offset() };
                if start > Offset(0) {
                    return Err(format!(
                        "{TOPIC}-{index} starts at {start} on node {}",
                        id_of(node.index)
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Runs the simulation of one seed.
pub fn play(seed: u64, report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let terms = Parameters {
        control: Control::Joined,
        is_synced: false,
        has_moves: false,
        ..Parameters::scripted(seed, REPLICAS, Scenario::Service)
    };
    // The other parts need their records to fill the disks.
    let compresses = terms.has_compression() && seed.is_multiple_of(2);
    let mut run = Run::of(Cluster::new(terms, report.is_some()));
    for node in &mut run.cluster.nodes {
        node.set_disk_size(DISK_BYTES);
        node.overrides.push(("millrace.retention.disk.percent", "80".to_owned()));
        node.overrides.push(("leader.imbalance.check.interval.seconds", "5".to_owned()));
        node.overrides
            .push((compression::CODEC, if compresses { "zstd" } else { "none" }.to_owned()));
        node.adjust_setup = |setup| {
            setup.storage.retention_check_ms = 1_000;
            setup.storage.initial_task_delay_ms = 0;
        };
    }

    let (name, part) = if compresses {
        ("compressed flood", Run::compressed_flood as Part)
    } else {
        PARTS[usize::try_from(seed % PARTS.len() as u64).expect("it is an index")]
    };
    let troubled = run.cluster.rng.index(REPLICAS);
    run.guard = Some(Guard { troubled });
    let has_voters =
        |node: &Node| node.quorum().is_some_and(|quorum| quorum.voters().all.len() == REPLICAS);
    let result = run
        .until("the cluster forms", |cluster| {
            cluster.nodes.iter().all(|node| node.is_serving() && has_voters(node))
        })
        .and_then(|()| part(&mut run, troubled));
    run.cluster.finish(result.err().map(|violation| format!("{name}: {violation}")), report)
}

fn require(condition: bool, expectation: &str) -> Checked {
    if condition { Ok(()) } else { Err(format!("expected that {expectation}")) }
}

fn partitions(cluster: &Cluster) -> impl Iterator<Item = &Partition> {
    cluster.image().topic(TOPIC).into_iter().flat_map(|topic| topic.partitions())
}

fn is_in_sync(cluster: &Cluster) -> bool {
    cluster.nodes.iter().all(Node::is_serving)
        && partitions(cluster).all(|partition| partition.isr.len() == partition.replicas.len())
}

fn leads(cluster: &Cluster, node: usize) -> bool {
    partitions(cluster).any(|partition| partition.leader == id_of(node))
}

fn logs(node: &Node) -> impl Iterator<Item = &Log> {
    node.logs_of(TOPIC).map(|(_, log)| log)
}

fn stored_mib(node: &Node) -> u64 {
    logs(node).map(Log::size_bytes).sum::<u64>() / MIB
}

fn gauge(node: &Node, select: fn(&Counters) -> &Counter) -> u64 {
    node.counters().map(|counters| select(&counters).get()).sum()
}

const fn next(node: usize) -> usize {
    (node + 1) % REPLICAS
}

impl Run {
    /// Creates a topic on `count` nodes from `first` on, each of which leads one partition.
    fn create_on(&mut self, name: &str, first: usize, count: usize) -> Checked {
        let nodes_of =
            |leader| (0..count).map(move |step| (first + (leader + step) % count) % REPLICAS);
        let min_isr = if count == REPLICAS { "2" } else { "1" };
        let topic = CreatableTopic {
            configs: vec![
                config(("min.insync.replicas", min_isr)),
                config(("millrace.merge.ms", "0")),
            ],
            ..assigned_topic(name, (0..count).map(nodes_of))
        };
        self.create_topic(0, topic)?;
        self.idle(2)
    }

    fn idle(&mut self, seconds: u64) -> Checked {
        (0..10 * seconds).try_for_each(|_| self.pause(100))
    }

    /// Writes to random partitions, with the time of node `clock`.
    fn fill(&mut self, topic: &'static str, mib: usize, clock: usize) -> Checked {
        let count = self.cluster.image().topic(topic).map_or(1, |topic| topic.partitions().count());
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(
            self.cluster.nodes[clock].world.now().wall.0,
            None,
            Some(&vec![7; RECORD_BYTES]),
            &[],
        );
        let batch = builder.build().expect("it is not compressed");

        for _ in 0..(mib << 20) / RECORD_BYTES {
            let index = i32::try_from(self.cluster.rng.index(count)).expect("there are few");
            self.write(Target::Leader(topic, index), topic, index, batch.clone())?;
            self.pause(20)?;
        }
        Ok(())
    }

    /// Has another program take all but up to 2 MiB of a node's free space.
    fn add_foreign_file(&mut self, node: usize) {
        let free_bytes = self.cluster.rng.between(MIB / 4, 2 * MIB);
        let world = &mut self.cluster.nodes[node].world;
        world.set_faults(Faults {
            disk_bytes_max: world.disk().used_bytes() + free_bytes,
            ..Faults::none()
        });
    }

    /// Stops or kills a node, and waits until it is in sync again.
    fn bounce(&mut self, node: usize) -> Checked {
        if self.cluster.rng.chance_per_mille(500) {
            self.cluster.nodes[node].stop();
        } else {
            self.cluster.nodes[node].kill(self.cluster.now + SECOND);
        }
        self.idle(4)?;
        self.until("the replicas are in sync", is_in_sync)
    }

    fn take_down(&mut self, node: usize) -> Checked {
        self.cluster.nodes[node].kill(u64::MAX);
        self.until("the node is fenced", |cluster| {
            cluster.image().live_brokers().count() < REPLICAS
        })?;
        self.idle(2)
    }

    fn shorten_by_foreign_file(&mut self, troubled: usize, replicas: usize) -> Checked {
        self.create_on(TOPIC, troubled, replicas)?;
        self.fill(TOPIC, 9, 0)?;
        self.add_foreign_file(troubled);
        self.fill(TOPIC, 2, 0)?;
        self.until("the node shortens its replicas and follows", |cluster| {
            logs(&cluster.nodes[troubled]).all(Log::is_shortened)
                && !leads(cluster, troubled)
                && is_in_sync(cluster)
        })
    }

    fn foreign_file(&mut self, troubled: usize) -> Checked {
        self.shorten_by_foreign_file(troubled, REPLICAS)?;
        (0..REPLICAS).try_for_each(|node| self.bounce(node))?;
        require(!leads(&self.cluster, troubled), "complete replicas are elected first")?;

        self.cluster.nodes[troubled].heal();
        self.idle(30)?;
        self.until("the node is complete and leads again", |cluster| {
            !logs(&cluster.nodes[troubled]).any(Log::is_shortened)
                && leads(cluster, troubled)
                && is_in_sync(cluster)
        })
    }

    fn shortened_leader(&mut self, troubled: usize) -> Checked {
        self.shorten_by_foreign_file(troubled, 2)?;
        self.bounce(troubled)?;
        self.take_down(next(troubled))?;
        self.fill(TOPIC, 1, 0)?;

        let request = fetch_request(TOPIC, 0, 0);
        let response = self.call_node(troubled, &request, 12)?;
        let code = response.map(|response| response.responses[0].partitions[0].error_code);
        require(code == Some(ErrorCode::KafkaStorageError.code()), "a consumer must retry")?;

        self.cluster.nodes[next(troubled)].resume();
        self.until("the complete replica leads", |cluster| !leads(cluster, troubled))?;
        self.read(TOPIC, 0, 0)
    }

    fn small_disk(&mut self, troubled: usize) -> Checked {
        self.cluster.nodes[troubled].set_disk_size(DISK_BYTES / 2);
        self.create_on(TOPIC, 0, REPLICAS)?;
        self.idle(5)?;
        self.fill(TOPIC, 16, 0)?;
        self.until("the small node is in sync", is_in_sync)?;

        self.guard = None;
        self.fill(TOPIC, 12, 0)?;
        require(
            stored_mib(&self.cluster.nodes[next(troubled)]) >= 15,
            "the large disks set the limit",
        )
    }

    fn flood(&mut self, troubled: usize) -> Checked {
        let replicas = 2 + self.cluster.rng.index(2);
        let is_down = self.cluster.rng.chance_per_mille(500);
        self.guard = None;
        self.create_on(TOPIC, troubled, replicas)?;
        if is_down {
            self.take_down(troubled)?;
        }
        if is_down && replicas == 2 {
            // The survivor forgets what the other disk has reported.
            self.cluster.nodes[next(troubled)].stop();
            self.idle(30)?;
        }

        let before: Vec<_> = partitions(&self.cluster).cloned().collect();
        self.retries = 0;
        self.fill(TOPIC, 36, 0)?;
        require(self.retries == 0, "no write is refused")?;
        require(partitions(&self.cluster).eq(&before), "leaders and ISRs stay")?;
        require(
            !self.cluster.nodes.iter().flat_map(logs).any(Log::is_shortened),
            "all are complete",
        )?;

        // The other disks are at their limit too, but that must not let one empty them.
        self.add_foreign_file(troubled);
        self.fill(TOPIC, 2, 0)?;
        self.idle(20)?;
        require(
            stored_mib(&self.cluster.nodes[next(troubled)]) >= 16,
            "the others keep their records",
        )
    }

    /// Writes records that compress to half of their size.
    fn fill_compressible(&mut self, mib: usize) -> Checked {
        for index in (0..3).cycle().take((mib << 20) / RECORD_BYTES) {
            let words = (0..RECORD_BYTES / 16).map(|_| self.cluster.rng.word().to_be_bytes());
            let value = words.collect::<Vec<_>>().as_flattened().repeat(2);
            let mut builder = BatchBuilder::new(BatchSpec::default());
            builder.append(self.cluster.nodes[0].world.now().wall.0, None, Some(&value), &[]);

            let batch = builder.build().expect("it is not compressed");
            self.write(Target::Leader(TOPIC, index), TOPIC, index, batch)?;
            self.pause(40)?;
        }
        Ok(())
    }

    /// The records exceed a disk unless they are compressed, also on a node that catches up.
    fn compressed_flood(&mut self, troubled: usize) -> Checked {
        self.create_on(TOPIC, 0, REPLICAS)?;
        self.take_down(troubled)?;
        self.fill_compressible(25)?;
        self.cluster.nodes[troubled].resume();
        self.until("the node catches up", is_in_sync)?;
        require(stored_mib(&self.cluster.nodes[troubled]) == 25, "the node has all records")?;

        self.guard = None;
        self.idle(10)?;
        self.retries = 0;
        self.fill_compressible(20)?;
        require(self.retries == 0, "no write is refused")?;
        require(
            self.cluster.nodes.iter().all(|node| (28..45).contains(&stored_mib(node))),
            "retention counts the stored bytes",
        )
    }

    fn move_without_room(&mut self, troubled: usize) -> Checked {
        self.create_on(TOPIC, troubled, 1)?;
        self.create_on(OTHER_TOPIC, next(troubled), 1)?;
        // The disk's margin must exceed the fetches that are in flight.
        self.cluster.nodes[troubled].set_disk_size(2 * DISK_BYTES);
        self.fill(TOPIC, 26, 0)?;
        self.fill(OTHER_TOPIC, 14, 0)?;

        let partitions = vec![ReassignablePartition {
            partition_index: 0,
            replicas: Some(vec![id_of(troubled).0]),
        }];
        let topics = vec![ReassignableTopic { name: OTHER_TOPIC.to_owned(), partitions }];
        let request = AlterPartitionReassignmentsRequest { topics, ..Default::default() };
        self.retry(Target::Node(0), &request, 0, |response| response.error_code)?;
        self.idle(15)?;
        let waiting =
            gauge(&self.cluster.nodes[troubled], |counters| &counters.replicas_awaiting_room);
        require(waiting == 1, "the move waits")?;

        self.cluster.nodes[troubled].set_disk_size(4 * DISK_BYTES);
        self.until("the move ends", |cluster| {
            cluster
                .image()
                .partition(OTHER_TOPIC, 0)
                .is_some_and(|moved| moved.replicas == [id_of(troubled)])
        })?;
        self.read(OTHER_TOPIC, 0, 0)
    }

    fn topic_deleted_during_outage(&mut self, troubled: usize) -> Checked {
        self.create_on(OTHER_TOPIC, 0, REPLICAS)?;
        self.fill(OTHER_TOPIC, 14, 0)?;
        self.take_down(troubled)?;
        let request =
            DeleteTopicsRequest { topic_names: vec![OTHER_TOPIC.to_owned()], ..Default::default() };
        self.retry(Target::Node(next(troubled)), &request, 4, |response| {
            response.responses[0].error_code
        })?;

        self.cluster.nodes[troubled].resume();
        self.until("the node frees the space", |cluster| {
            is_in_sync(cluster) && cluster.nodes[troubled].world.disk().used_bytes() < 2 * MIB
        })?;
        self.create_on(TOPIC, 0, REPLICAS)?;
        self.fill(TOPIC, 10, 0)
    }

    fn wrong_clock(&mut self, troubled: usize) -> Checked {
        self.create_on(TOPIC, 0, REPLICAS)?;
        self.fill(TOPIC, 1, 0)?;

        let skew_ms = [365 * DAY_MS, 8 * DAY_MS, -365 * DAY_MS][self.cluster.rng.index(3)];
        self.cluster.nodes[troubled].world.jump_wall(skew_ms);
        self.idle(3)?;
        self.fill(TOPIC, 1, next(troubled))?;
        (0..REPLICAS).try_for_each(|node| self.bounce(node))?;
        self.idle(2)?;
        for node in &self.cluster.nodes {
            let is_skewed = gauge(node, |counters| &counters.clock_skewed) > 0;
            require(is_skewed == (node.index == troubled), "only the wrong clock is reported")?;
        }

        // The cluster is off for a month.
        self.guard = None;
        self.cluster.nodes[troubled].world.jump_wall(-skew_ms);
        for node in &mut self.cluster.nodes {
            node.kill(self.cluster.now + SECOND);
            node.world.jump_wall(30 * DAY_MS);
        }
        self.until("all records expire", |cluster| {
            is_in_sync(cluster)
                && cluster.nodes.iter().flat_map(logs).all(|log| log.size_bytes() == 0)
        })
    }
}

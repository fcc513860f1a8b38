//! Gives one node a foreign file, a small disk or a wrong clock, while retention is on.
//!
//! The invariant is that one node's trouble deletes nothing ([`Guard`]). The opposite must
//! hold too: full disks are trimmed without a refused write, and old records expire.

use std::ops::Range;
use std::path::Path;

use millrace_engine::{BatchBuilder, BatchSpec, Log, Offset};
use millrace_net::ErrorCode;
use millrace_net::messages::create_topics::CreatableTopic;
use millrace_replication::image::Partition;
use millrace_requests as requests;
use millrace_shard::metrics::counters::{Counter, Counters};
use millrace_world::Faults;

use super::Run;
use super::client::fetch_request;
use crate::cluster::node::{Node, id_of};
use crate::cluster::script::{Script as _, Target};
use crate::cluster::terms::{Control, Scenario, contract};
use crate::cluster::tier::Checked;
use crate::cluster::topics::assigned_topic;
use crate::cluster::{Cluster, Parameters, REPLICAS, SECOND};
use crate::compression;
use crate::outcome::Outcome;

pub(super) const TOPIC: &str = "kept";
pub(super) const OTHER_TOPIC: &str = "other";
pub(super) const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 24 * MIB;
const RECORD_BYTES: usize = 64 << 10;
const DAY_MS: i64 = 86_400_000;

type Part = fn(&mut Run, usize) -> Checked;

/// Consecutive seeds play these in turn. Each gets the index of the troubled node.
const PARTS: [(&str, Part); 17] = [
    ("foreign file", Run::foreign_file),
    ("shortened leader", Run::shortened_leader),
    ("small disk", Run::small_disk),
    ("flood", Run::flood),
    ("move", Run::move_without_room),
    ("deleted topic", Run::topic_deleted_during_outage),
    ("wrong clock", Run::wrong_clock),
    ("shortened follower", Run::shortened_follower),
    ("replaced disk", Run::replaced_disk),
    ("visiting file", Run::visiting_file),
    ("lowered size", Run::lowered_size),
    ("equal other files", Run::equal_other_files),
    ("stepped clocks", Run::stepped_clocks),
    ("shortened survivor", Run::shortened_survivor),
    ("stalled copies", Run::stalled_copies),
    ("follower's check", Run::check_of_follower),
    ("rebooted clocks", Run::rebooted_clocks),
];

/// Checks between any two steps that no partition has lost a record.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Guard {
    /// The start offset of each partition.
    starts: [Offset; REPLICAS],
}

impl Guard {
    /// Protects the records that the partitions have now.
    fn of(cluster: &Cluster) -> Self {
        let mut guard = Self::default();
        for (index, log) in cluster.nodes.iter().flat_map(|node| node.logs_of(TOPIC)) {
            let start = &mut guard.starts[index as usize];
            *start = log.log_start_offset().max(*start);
        }
        guard
    }

    pub(super) fn check(self, cluster: &Cluster) -> Checked {
        for node in &cluster.nodes {
            for (index, log) in node.logs_of(TOPIC) {
                let start = log.log_start_offset();
                if start > self.starts[index as usize] {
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

fn lacks_start(log: &Log) -> bool {
    log.remaining_start_offset() > log.log_start_offset()
}

/// Runs the simulation of one seed.
pub fn play(seed: u64, report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let terms = Parameters {
        control: Control::Joined,
        contract: contract(seed, false),
        has_moves: false,
        ..Parameters::scripted(seed, REPLICAS, Scenario::Service)
    };
    // The other parts need their records to fill the disks.
    let compresses =
        terms.has_compression() && seed.is_multiple_of(2) && seed >= PARTS.len() as u64;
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
    run.guard = Some(Guard::default());
    let has_voters =
        |node: &Node| node.quorum().is_some_and(|quorum| quorum.voters().all.len() == REPLICAS);
    let result = run
        .await_cluster("the cluster forms", |cluster| {
            cluster.nodes.iter().all(|node| node.is_serving() && has_voters(node))
        })
        .and_then(|()| part(&mut run, troubled));
    run.cluster.finish(result.err().map(|violation| format!("{name}: {violation}")), report)
}

pub(super) fn require(condition: bool, expectation: &str) -> Checked {
    if condition { Ok(()) } else { Err(format!("expected that {expectation}")) }
}

fn partitions(cluster: &Cluster) -> impl Iterator<Item = &Partition> {
    cluster.image().topic(TOPIC).into_iter().flat_map(|topic| topic.partitions())
}

pub(super) fn is_in_sync(cluster: &Cluster) -> bool {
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

pub(super) fn gauge(node: &Node, select: fn(&Counters) -> &Counter) -> u64 {
    node.counters().map(|counters| select(&counters).get()).sum()
}

fn is_outside_isrs(cluster: &Cluster, node: usize) -> bool {
    partitions(cluster).all(|partition| !partition.isr.contains(&id_of(node)))
}

const fn next(node: usize) -> usize {
    (node + 1) % REPLICAS
}

impl Run {
    /// Creates a topic on `count` nodes from `first` on, each of which leads one partition.
    pub(super) fn create_on(&mut self, name: &str, first: usize, count: usize) -> Checked {
        let nodes_of =
            |leader| (0..count).map(move |step| (first + (leader + step) % count) % REPLICAS);
        let min_isr = if count == REPLICAS { "2" } else { "1" };
        let topic = CreatableTopic {
            configs: requests::topic_configs(&[
                ("min.insync.replicas", min_isr),
                ("millrace.merge.ms", "0"),
            ]),
            ..assigned_topic(name, (0..count).map(nodes_of))
        };
        self.ensure_topic(Target::Node(0), topic)?;
        self.idle(2)
    }

    pub(super) fn idle(&mut self, seconds: u64) -> Checked {
        (0..10 * seconds).try_for_each(|_| self.pause(100))
    }

    /// Writes to random partitions, with the time of node `clock`.
    fn fill(&mut self, topic: &'static str, mib: usize, clock: usize) -> Checked {
        let count = self.cluster.image().topic(topic).map_or(1, |topic| topic.partitions().count());
        self.fill_partitions(topic, 0..count, mib, clock)
    }

    fn fill_partitions(
        &mut self,
        topic: &'static str,
        indexes: Range<usize>,
        mib: usize,
        clock: usize,
    ) -> Checked {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(
            self.cluster.nodes[clock].world.now().wall.0,
            None,
            Some(&vec![7; RECORD_BYTES]),
            &[],
        );
        let batch = builder.build().expect("it is not compressed");

        for _ in 0..(mib << 20) / RECORD_BYTES {
            let index = indexes.start + self.cluster.rng.index(indexes.len());
            let index = i32::try_from(index).expect("there are few");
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
    pub(super) fn bounce(&mut self, node: usize) -> Checked {
        if self.cluster.rng.chance_per_mille(500) {
            self.cluster.nodes[node].stop();
        } else {
            self.cluster.nodes[node].kill(self.cluster.now + SECOND);
        }
        self.idle(4)?;
        self.await_cluster("the replicas are in sync", is_in_sync)
    }

    fn take_down(&mut self, node: usize) -> Checked {
        self.cluster.nodes[node].kill(u64::MAX);
        self.await_cluster("the node is fenced", |cluster| {
            cluster.image().live_brokers().count() < REPLICAS
        })?;
        self.idle(2)
    }

    /// Writes to [`TOPIC`], and requires that no write is refused and no leader or ISR changes.
    fn fill_undisturbed(&mut self, mib: usize) -> Checked {
        let before: Vec<_> = partitions(&self.cluster).cloned().collect();
        self.retries = 0;
        self.fill(TOPIC, mib, 0)?;
        require(self.retries == 0, "no write is refused")?;
        require(partitions(&self.cluster).eq(&before), "leaders and ISRs stay")
    }

    fn foreign_file(&mut self, troubled: usize) -> Checked {
        self.create_on(TOPIC, troubled, REPLICAS)?;
        self.fill(TOPIC, 9, 0)?;
        self.add_foreign_file(troubled);
        self.fill(TOPIC, 4, 0)?;
        self.await_cluster("the node leaves the ISRs", |cluster| {
            is_outside_isrs(cluster, troubled)
        })?;
        self.idle(10)?;
        let node = &self.cluster.nodes[troubled];
        require(gauge(node, |counters| &counters.retention_disk_blocked) == 1, "the node alerts")?;

        self.cluster.nodes[troubled].heal();
        self.await_cluster("the node is in sync and leads again", |cluster| {
            leads(cluster, troubled) && is_in_sync(cluster)
        })
    }

    /// A node at its limit may lack a few KiB of its own, and then makes a majority with the visited
    /// one. That frees the segment that it has chosen, but nothing for the file.
    fn visiting_file(&mut self, first: usize) -> Checked {
        self.guard = None;
        self.create_on(TOPIC, 0, REPLICAS)?;
        let is_at_limit = self.cluster.rng.index(2) == 1;
        self.fill(TOPIC, if is_at_limit { 24 } else { 12 }, 0)?;
        self.idle(3)?;

        let segments = |node: &Node| logs(node).map(Log::segment_count).sum::<usize>();
        let before = segments(&self.cluster.nodes[first]);
        self.guard = (!is_at_limit).then(Guard::default);
        for node in (first..).take(2 * REPLICAS).map(|node| node % REPLICAS) {
            self.add_foreign_file(node);
            let ms = self.cluster.rng.between(100, 7_000);
            (0..ms / 10).try_for_each(|_| self.pause(10))?;
            self.cluster.nodes[node].heal();
        }
        self.idle(3)?;
        require(segments(&self.cluster.nodes[first]) + 1 >= before, "at most one segment goes")
    }

    /// Another dataset lowers the size that the file system reports, as on ZFS.
    fn lowered_size(&mut self, troubled: usize) -> Checked {
        self.create_on(TOPIC, 0, REPLICAS)?;
        self.fill(TOPIC, 12, 0)?;
        self.cluster.nodes[troubled].set_disk_size(15 * MIB);
        self.idle(8)?;
        self.bounce(troubled)?;
        self.idle(8)
    }

    fn equal_other_files(&mut self, _: usize) -> Checked {
        self.guard = None;
        for node in &mut self.cluster.nodes {
            node.set_disk_size(2 * DISK_BYTES);
            node.world.set_faults(Faults { disk_bytes_max: 30 * MIB, ..Faults::none() });
        }
        self.create_on(TOPIC, 0, REPLICAS)?;
        self.fill_undisturbed(45)?;
        require(stored_mib(&self.cluster.nodes[0]) >= 16, "only what the disks lack is deleted")
    }

    /// Stops a node, and removes the first segment of each replica as earlier versions did.
    fn shorten(&mut self, troubled: usize) {
        self.cluster.nodes[troubled].kill(u64::MAX);
        let disk = self.cluster.nodes[troubled].world.disk_mut();
        let first_segment = format!("/{:020}.", 0);
        for (path, _) in disk.files() {
            let is_first = path.contains(TOPIC) && path.contains(&first_segment);
            if is_first {
                disk.put(Path::new(&path).with_file_name("millrace.shortened"), Vec::new());
            }
            if is_first || path.contains("millrace-shard-") || path.contains("millrace-disk") {
                disk.erase(path);
            }
        }
    }

    fn shortened_follower(&mut self, troubled: usize) -> Checked {
        self.create_on(TOPIC, 0, REPLICAS)?;
        self.fill(TOPIC, 14, 0)?;
        self.take_down(troubled)?;
        self.shorten(troubled);

        // The records that the node lacks do not fit beside this file.
        let world = &mut self.cluster.nodes[troubled].world;
        let disk_bytes_max = world.disk().used_bytes() + 3 * MIB / 2;
        world.set_faults(Faults { disk_bytes_max, ..Faults::none() });
        self.cluster.nodes[troubled].resume();
        self.idle(25)?;
        let shortened = logs(&self.cluster.nodes[troubled]).filter(|log| lacks_start(log));
        require(shortened.count() == REPLICAS, "the replicas keep what they have")?;
        require(is_outside_isrs(&self.cluster, troubled), "they stay out of the ISRs")?;

        self.cluster.nodes[troubled].heal();
        self.await_cluster("the node is complete", is_in_sync)
    }

    fn shortened_leader(&mut self, troubled: usize) -> Checked {
        self.create_on(TOPIC, troubled, 2)?;
        self.fill(TOPIC, 6, 0)?;
        self.take_down(next(troubled))?;
        self.cluster.rules.set_stale(Some(troubled));
        self.shorten(troubled);
        self.cluster.nodes[troubled].resume();
        self.await_cluster("the shortened replica leads", |cluster| {
            cluster.nodes[troubled].is_serving() && leads(cluster, troubled)
        })?;
        self.fill(TOPIC, 1, 0)?;

        let request = fetch_request(TOPIC, 0, 0);
        let response = self.call_node(troubled, &request, 12)?;
        let code = response.map(|response| response.responses[0].partitions[0].error_code);
        require(code == Some(ErrorCode::CorruptMessage.code()), "no consumer skips the records")?;

        self.cluster.nodes[next(troubled)].resume();
        self.await_cluster("both replicas are complete", |cluster| {
            is_in_sync(cluster) && !logs(&cluster.nodes[troubled]).any(lacks_start)
        })?;
        self.cluster.rules.set_stale(None);
        self.read(TOPIC, 0, 0)
    }

    /// The only other replica with the latest records dies before the shortened one starts.
    fn shortened_survivor(&mut self, troubled: usize) -> Checked {
        let leader = next(troubled);
        let topic = assigned_topic(TOPIC, std::iter::once([leader, troubled]));
        self.ensure_topic(Target::Node(0), topic)?;
        self.idle(2)?;
        self.fill(TOPIC, 6, 0)?;

        self.cluster.rules.set_stale(Some(troubled));
        self.cluster.nodes[leader].kill(u64::MAX);
        self.shorten(troubled);
        self.cluster.nodes[troubled].resume();
        self.idle(25)?;
        let node = &self.cluster.nodes[troubled];
        require(gauge(node, |counters| &counters.replica_rebuilds) == 0, "it keeps its records")?;

        self.cluster.nodes[leader].resume();
        self.await_cluster("both replicas are complete", |cluster| {
            is_in_sync(cluster) && !logs(&cluster.nodes[troubled]).any(lacks_start)
        })?;
        self.cluster.rules.set_stale(None);
        Ok(())
    }

    fn small_disk(&mut self, troubled: usize) -> Checked {
        self.guard = None;
        self.replace_disk(troubled, DISK_BYTES / 2)?;
        self.await_cluster("the node is back", is_in_sync)?;
        self.create_on(TOPIC, 0, REPLICAS)?;
        self.fill_undisturbed(20)?;
        self.idle(2)?;
        let is_limited = |node: &Node| (6..=10).contains(&stored_mib(node));
        require(self.cluster.nodes.iter().all(is_limited), "the small disk decides for all")?;

        self.take_down(troubled)?;
        self.fill(TOPIC, 20, 0)?;
        require(stored_mib(&self.cluster.nodes[next(troubled)]) >= 15, "the others grow")?;
        self.cluster.nodes[troubled].resume();
        self.await_cluster("the small node is in sync again", is_in_sync)
    }

    pub(super) fn replace_disk(&mut self, node: usize, bytes: u64) -> Checked {
        self.take_down(node)?;
        let node = &mut self.cluster.nodes[node];
        node.restore_disk(&[]);
        node.set_disk_size(bytes);
        node.resume();
        Ok(())
    }

    /// A new disk with a foreign file is in sync for one partition, whose records are the newest of the topic.
    fn stalled_copies(&mut self, troubled: usize) -> Checked {
        self.guard = None;
        self.create_on(TOPIC, 0, REPLICAS)?;
        self.fill_partitions(TOPIC, 1..REPLICAS, 24, 0)?;
        self.replace_disk(troubled, DISK_BYTES)?;
        let faults = Faults { disk_bytes_max: 5 * MIB, ..Faults::none() };
        self.cluster.nodes[troubled].world.set_faults(faults);
        self.idle(15)?;

        self.fill_partitions(TOPIC, 0..1, 1, 0)?;
        let is_member = |partition: &Partition| partition.isr.contains(&id_of(troubled));
        let memberships = partitions(&self.cluster).map(is_member);
        require(memberships.eq([true, false, false]), "only the new partition is in sync")?;

        self.fill_partitions(TOPIC, 1..REPLICAS, 12, 0)?;
        let mut logs = self.cluster.nodes[next(troubled)].logs_of(TOPIC);
        let is_whole = |(index, log): (i32, &Log)| index != 0 || log.log_start_offset().0 == 0;
        require(logs.all(is_whole), "the oldest records go first")
    }

    fn replaced_disk(&mut self, troubled: usize) -> Checked {
        self.guard = None;
        self.create_on(TOPIC, 0, REPLICAS)?;
        self.fill(TOPIC, 24, 0)?;
        self.replace_disk(troubled, DISK_BYTES)?;
        self.await_cluster("an equal disk gets in sync", is_in_sync)?;
        self.idle(3)?;

        self.guard = Some(Guard::of(&self.cluster));
        self.replace_disk(troubled, DISK_BYTES / 3)?;
        self.idle(25)?;
        let waiting =
            gauge(&self.cluster.nodes[troubled], |counters| &counters.copies_awaiting_room);
        require(waiting > 0, "the copies wait")?;
        for index in 0..3 {
            let end = self.cluster.nodes[next(troubled)].logs_of(TOPIC).find(|log| log.0 == index);
            let request =
                fetch_request(TOPIC, index, end.map_or(0, |(_, log)| log.high_watermark().0));
            let response = self.call_node(troubled, &request, 12)?;
            let code = response.map(|response| response.responses[0].partitions[0].error_code);
            require(code != Some(ErrorCode::OffsetOutOfRange.code()), "no consumer skips records")?;
        }

        self.guard = None;
        for partition_index in 0..3 {
            let request = requests::delete_records(TOPIC, partition_index, -1, 0);
            self.retry(Target::Leader(TOPIC, partition_index), &request, 1, |_| 0)?;
        }
        self.await_cluster("the small disk gets in sync after a trim", is_in_sync)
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

        self.fill_undisturbed(36)?;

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
        self.await_cluster("the node catches up", is_in_sync)?;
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

        let request = requests::reassign(OTHER_TOPIC, Some(vec![id_of(troubled).0]));
        self.execute(Target::Node(0), &request, 0)?;
        self.idle(15)?;
        let waiting =
            gauge(&self.cluster.nodes[troubled], |counters| &counters.replicas_awaiting_room);
        require(waiting == 1, "the move waits")?;

        let copied_bytes = |cluster: &Cluster| -> u64 {
            cluster.nodes[troubled].logs_of(OTHER_TOPIC).map(|(_, log)| log.size_bytes()).sum()
        };
        require(copied_bytes(&self.cluster) > MIB, "the move has begun")?;
        self.fill_undisturbed(7)?;
        self.idle(15)?;
        require(copied_bytes(&self.cluster) == 0, "the copy makes way for producers")?;

        self.cluster.nodes[troubled].set_disk_size(4 * DISK_BYTES);
        self.await_cluster("the move ends", |cluster| {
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
        let request = requests::delete_topic(OTHER_TOPIC, 0);
        self.retry(Target::Node(next(troubled)), &request, 4, |response| {
            response.responses[0].error_code
        })?;

        self.cluster.nodes[troubled].resume();
        self.await_cluster("the node frees the space", |cluster| {
            is_in_sync(cluster) && cluster.nodes[troubled].world.disk().used_bytes() < 2 * MIB
        })?;
        self.create_on(TOPIC, 0, REPLICAS)?;
        self.fill(TOPIC, 10, 0)
    }

    /// Only the followers check retention. Nothing may go until one of them leads.
    fn check_of_follower(&mut self, leader: usize) -> Checked {
        self.cluster.nodes[leader].adjust_setup = |setup| {
            setup.storage.retention_check_ms = 3_600_000;
            setup.storage.initial_task_delay_ms = 3_600_000;
        };
        self.bounce(leader)?;

        let limit = [("retention.ms", "1000"), ("retention.bytes", "1")][self.cluster.rng.index(2)];
        let topic = CreatableTopic {
            configs: requests::topic_configs(&[limit, ("internal.segment.bytes", "200000")]),
            ..assigned_topic(TOPIC, [[leader, next(leader), next(next(leader))]])
        };
        self.ensure_topic(Target::Node(0), topic)?;
        self.fill(TOPIC, 1, 0)?;
        self.idle(5)?;

        self.guard = None;
        self.take_down(leader)?;
        self.cluster.nodes[leader].resume();
        self.await_cluster("all replicas follow the new leader's deletion", |cluster| {
            is_in_sync(cluster)
                && cluster.nodes.iter().flat_map(logs).all(|log| log.log_start_offset().0 > 0)
        })
    }

    /// The nodes restart in turn, each with a clock that is a year ahead.
    fn rebooted_clocks(&mut self, first: usize) -> Checked {
        self.create_on(TOPIC, 0, REPLICAS)?;
        self.fill(TOPIC, 1, 0)?;

        for node in (first..).take(REPLICAS).map(|node| node % REPLICAS) {
            self.cluster.nodes[node].stop();
            while self.cluster.nodes[node].is_up() {
                self.pause(1)?;
            }
            self.cluster.nodes[node].lose_power(self.cluster.now + SECOND);
            self.cluster.nodes[node].world.jump_wall(365 * DAY_MS);
            self.await_cluster("the node is back", is_in_sync)?;
            self.idle(18)?;
        }

        for node in &mut self.cluster.nodes {
            node.world.jump_wall(-365 * DAY_MS);
        }
        self.idle(5)
    }

    /// One time server steps two or all three clocks, and those nodes restart.
    fn stepped_clocks(&mut self, first: usize) -> Checked {
        self.create_on(TOPIC, 0, REPLICAS)?;
        self.fill(TOPIC, 1, 0)?;

        let count = 2 + self.cluster.rng.index(2);
        let stepped: Vec<_> = (first..).take(count).map(|node| node % REPLICAS).collect();
        for node in &stepped {
            self.cluster.nodes[*node].world.jump_wall(365 * DAY_MS);
            self.idle(1)?;
        }
        self.idle(20)?;
        if count < REPLICAS {
            let right = &self.cluster.nodes[(first + count) % REPLICAS];
            require(
                gauge(right, |counters| &counters.clock_skewed) == 0,
                "the right clock is trusted",
            )?;
        }

        stepped.iter().try_for_each(|node| self.bounce(*node))?;
        self.idle(20)?;
        for node in stepped {
            self.cluster.nodes[node].world.jump_wall(-365 * DAY_MS);
        }
        self.idle(5)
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
        self.await_cluster("all records expire", |cluster| {
            is_in_sync(cluster)
                && cluster.nodes.iter().flat_map(logs).all(|log| log.size_bytes() == 0)
        })
    }
}

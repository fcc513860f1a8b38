//! The loss of two of three nodes, and `millrace cluster recover` on the survivor.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use millrace_engine::partition_metadata::{META_PROPERTIES_FILE, read_meta_properties};
use millrace_net::messages::describe_producers::{DescribeProducersRequest, TopicRequest};
use millrace_net::messages::write_txn_markers::{
    WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest,
};
use millrace_quorum::METADATA_DIRECTORY;
use millrace_quorum::recover::{self, Plan};
use millrace_replication::ResourceType;
use millrace_replication::controller::history::History;
use millrace_replication::controller::tier::SUPERSEDED;

use super::disks::wipe_disk;
use super::reader::Offsets;
use super::site::Side;
use super::{Checked, Run, Topic};
use crate::cluster::network::Starved;
use crate::cluster::node::Node;
use crate::cluster::rules::Rules;
use crate::cluster::script::Script as _;
use crate::setup::LOG_DIR;

impl Run {
    /// Wipes all nodes but one, which may lag, and rebuilds the cluster from that survivor.
    pub(super) fn recover(&mut self) -> Checked {
        let survivor = self.site.any_node();
        self.site.await_health()?;
        let kept = self.stable_offsets(survivor);
        self.let_fall_behind(survivor)?;

        for node in self.site.nodes_mut() {
            if node.index == survivor {
                node.kill(u64::MAX);
            } else {
                wipe_disk(node);
            }
        }
        let plan = run_recover(&mut self.site.cluster.nodes[survivor])?;
        self.site.trace(format_args!("node {} recovers: {:?}", survivor + 1, plan.losses));

        // The command reports losses without offsets. The ledger permits only the loss of records
        // that neither the survivor nor the bucket had.
        for (topic, offset) in kept {
            if plan.losses.iter().any(|loss| *loss.topic == *topic) {
                let backed_up = self.backed_up.get(topic).copied().unwrap_or(0);
                self.ledger.report_loss(topic, offset.max(backed_up));
            }
        }

        // The recovery may discard committed metadata, so the invariants start without history.
        self.site.cluster.rules = Rules::default();
        self.site.cluster.nodes[survivor].resume();
        self.site.wait("the survivor serves", |site| site.cluster.nodes[survivor].is_serving())?;
        self.supersede_newer_backup()?;

        for node in self.site.nodes_mut() {
            node.resume();
        }
        self.site.await_health()?;
        self.repair_mirror()?;
        self.restart_clients()?;

        self.producers.initialize(&mut self.site)?;
        self.writable_topics().into_iter().try_for_each(|topic| self.abort_hanging(topic))
    }

    /// Runs `millrace transaction abort-hanging`, as the recovery advises. The coordinator has no
    /// open transaction at this point.
    fn abort_hanging(&mut self, topic: Topic) -> Checked {
        // This waits until the partition has a leader that responds.
        self.site.latest_offset(Side::Main, topic)?;
        let topics = vec![TopicRequest { name: topic.to_owned(), partition_indexes: vec![0] }];
        let request = DescribeProducersRequest { topics };
        let response = self.site.retry(Side::Main.leader(topic), &request, 0, |response| {
            response.topics[0].partitions[0].error_code
        })?;

        let producers = &response.topics[0].partitions[0].active_producers;
        for producer in producers.iter().filter(|producer| producer.current_txn_start_offset >= 0) {
            self.site.trace(format_args!("{topic} has a hanging transaction: {producer:?}"));
            self.ledger.report_loss(topic, producer.current_txn_start_offset);

            let markers = vec![WritableTxnMarker {
                producer_id: producer.producer_id,
                producer_epoch: i16::try_from(producer.producer_epoch).expect("it is an epoch"),
                transaction_result: false,
                topics: vec![WritableTxnMarkerTopic {
                    name: topic.to_owned(),
                    partition_indexes: vec![0],
                }],
                coordinator_epoch: producer.coordinator_epoch.max(0),
                ..Default::default()
            }];
            self.site.execute(Side::Main.leader(topic), &WriteTxnMarkersRequest { markers }, 1)?;
        }
        Ok(())
    }

    /// Follows the advice that the cluster logs if the bucket has metadata that the survivor lacks.
    fn supersede_newer_backup(&mut self) -> Checked {
        let catalog = self.site.catalog()?;
        if History::of(self.site.cluster.image()).includes(&History::of(&catalog.image)) {
            return Ok(());
        }
        self.site.configure(ResourceType::Broker, "", &[(SUPERSEDED, &catalog.backup.to_string())])
    }

    /// Returns the last stable offset of each of a node's replicas.
    fn stable_offsets(&self, node: usize) -> Offsets {
        let offsets = self.ledger.topics().into_iter().map(|topic| {
            let log = self.site.cluster.nodes[node].logs_of(topic).next();
            (topic, log.map_or(0, |(_, log)| log.last_stable_offset().0))
        });
        offsets.collect()
    }

    /// Lets the clients work while the survivor follows all, some or none of the partitions.
    fn let_fall_behind(&mut self, survivor: usize) -> Checked {
        match self.rng().below(4) {
            0 => {}
            1 => self.site.cluster.nodes[survivor].kill(u64::MAX),
            _ => {
                // The survivor may get committed offsets, but not the records below them.
                let mut others = (0..self.site.node_count()).filter(|node| *node != survivor);
                let controller = self.site.cluster.quorum_leader();
                let leader = others.find(|node| Some(*node) != controller).expect("there are two");
                self.site.cluster.network.starved = Some(Starved { follower: survivor, leader });
            }
        }

        self.work()?;
        self.site.cluster.network.starved = None;
        Ok(())
    }
}

/// Runs the command with `--execute` on the disk of a node that is down.
fn run_recover(node: &mut Node) -> Checked<Plan> {
    let disk = node.world.disk();
    let properties =
        disk.content(Path::new(LOG_DIR).join(META_PROPERTIES_FILE)).unwrap_or_default();
    let properties = read_meta_properties(properties).map_err(|error| error.to_string())?;

    let directory = Path::new(LOG_DIR).join(METADATA_DIRECTORY);
    let mut files = BTreeMap::new();
    for entry in disk.list(&directory).unwrap_or_default() {
        let content = disk.content(directory.join(&entry.name)).unwrap_or_default();
        files.insert(entry.name, Bytes::copy_from_slice(content));
    }

    let plan = recover::plan(&properties, &files, &[], node.world.now().wall)
        .map_err(|error| format!("the recovery fails: {error}"))?;
    for (name, content) in &plan.files {
        node.world.disk_mut().put(directory.join(name), content.to_vec());
    }
    Ok(plan)
}

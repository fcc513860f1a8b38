//! Starts a local cluster of three combined broker and controller nodes with IDs 1 to 3, or a `tee`
//! baseline with two sinks.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use millrace_load::client::Client;
use millrace_load::generator::{BatchShape, build_batch};
use millrace_load::meter;
use millrace_load::process::{free_port, loopback};
use millrace_net::messages::create_topics::{
    CreatableReplicaAssignment, CreatableTopic, CreateTopicsRequest,
};
use millrace_net::messages::metadata::{MetadataResponse, MetadataResponsePartition};
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

use crate::baseline::Kind;
use crate::membership::{
    active_controller, cluster_metadata, has_nodes, kafka_membership, millrace_membership,
};
use crate::server::{Placement, Server, Spec};

const TIMEOUT: Duration = Duration::from_mins(10);

/// Three local nodes, in the order of their IDs.
#[derive(Debug)]
pub struct Trio {
    pub(super) nodes: Vec<Server>,
}

impl Trio {
    /// Starts the nodes, and waits until all of them serve and vote.
    pub fn start(spec: &Spec, placement: &Placement) -> Result<Self> {
        let ports = [free_port()?, free_port()?, free_port()?];
        let addresses = ports.map(|port| SocketAddrV4::new(Ipv4Addr::LOCALHOST, port));

        // The first node starts last, because `tee` connects to its sinks at startup.
        let mut nodes = Vec::new();
        for (port, id) in ports.into_iter().zip(1..4).rev() {
            let mut spec = spec.clone();
            let extra_args = match &mut spec {
                Spec::Baseline { .. } if id == 1 => vec![format!("--to={},{}", ports[1], ports[2])],
                Spec::Baseline { kind, .. } => {
                    *kind = Kind::Sink;
                    Vec::new()
                }
                Spec::Millrace { .. } => millrace_membership(&addresses, id),
                Spec::Kafka { .. } => kafka_membership(&addresses, id),
            };
            nodes.insert(0, Server::launch_at(&spec, placement, port, &extra_args)?);
        }

        nodes.iter_mut().try_for_each(Server::await_response)?;
        let trio = Self { nodes };
        if !spec.is_baseline() {
            wait_for("all three nodes", || has_nodes(trio.nodes[0].addr(), 3))?;
        }
        Ok(trio)
    }

    /// Returns the address of the first node.
    pub fn bootstrap(&self) -> String {
        self.nodes[0].addr().to_string()
    }

    /// Returns the CPU time that all nodes have used so far.
    pub(super) fn cpu_ns(&self) -> Result<u64> {
        self.nodes.iter().map(|node| Ok(meter::read(node.pid())?.cpu_ns)).sum()
    }

    /// Returns the ID of the active controller.
    pub(super) fn controller(&self) -> Result<i32> {
        active_controller(self.nodes[0].addr(), 3)
    }

    /// Creates topics in one request. Each has one partition for each list of replicas.
    pub(super) fn create(&self, names: &[String], replicas: &[Vec<i32>]) -> Result<()> {
        let assignments = replicas.iter().cloned().zip(0..);
        let assignments = assignments.map(|(broker_ids, partition_index)| {
            CreatableReplicaAssignment { partition_index, broker_ids }
        });
        let topics = names.iter().map(|name| CreatableTopic {
            name: name.clone(),
            num_partitions: -1,
            replication_factor: -1,
            assignments: assignments.clone().collect(),
            configs: Vec::new(),
        });
        let request = CreateTopicsRequest { topics: topics.collect(), ..Default::default() };

        for topic in self.client()?.call(&request, 5)?.topics {
            ensure!(
                topic.error_code == 0,
                "cannot create topic {}: error code {}",
                topic.name,
                topic.error_code
            );
        }
        Ok(())
    }

    /// Returns every partition with the name of its topic. `names` must list all topics.
    pub(super) fn partitions(
        &self,
        names: &[String],
    ) -> Result<Vec<(String, MetadataResponsePartition)>> {
        let topics = self.metadata()?.topics;
        ensure!(topics.len() == names.len(), "{} of {} topics", topics.len(), names.len());
        let partitions = topics.into_iter().flat_map(|topic| {
            std::iter::repeat(topic.name.unwrap_or_default()).zip(topic.partitions)
        });
        Ok(partitions.collect())
    }

    /// Waits until each partition has acknowledged a record with acks=all.
    pub(super) fn await_written(&self, names: &[String]) -> Result<()> {
        let shape = BatchShape { batch_bytes: 0, record_bytes: 100, records_max: 1 };
        let records = Some(Bytes::from(build_batch(shape, 1).0));
        let mut written = BTreeSet::new();

        wait_for("acknowledgements", || {
            let partitions = self.partitions(names)?;
            for broker in self.metadata()?.brokers {
                let due = partitions.iter().filter(|(name, partition)| {
                    partition.leader_id == broker.node_id
                        && !written.contains(&(name.clone(), partition.partition_index))
                });
                let topics = due.map(|(name, partition)| TopicProduceData {
                    name: name.clone(),
                    partition_data: vec![PartitionProduceData {
                        index: partition.partition_index,
                        records: records.clone(),
                    }],
                    ..Default::default()
                });
                let request = ProduceRequest {
                    acks: -1,
                    timeout_ms: 30_000,
                    topic_data: topics.collect(),
                    ..Default::default()
                };

                let addr = loopback(u16::try_from(broker.port)?);
                for topic in Client::connect(addr)?.call(&request, 9)?.responses {
                    let acknowledged = topic
                        .partition_responses
                        .iter()
                        .filter(|partition| partition.error_code == 0);
                    written.extend(
                        acknowledged.map(|partition| (topic.name.clone(), partition.index)),
                    );
                }
            }
            Ok(written.len() == partitions.len())
        })
    }

    fn client(&self) -> Result<Client> {
        Client::connect(self.nodes[0].addr())
    }

    fn metadata(&self) -> Result<MetadataResponse> {
        cluster_metadata(self.nodes[0].addr())
    }
}

/// Polls until a condition holds. An error counts as "not yet", and is reported if it persists.
pub(super) fn wait_for(subject: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    loop {
        let outcome = condition();
        if matches!(outcome, Ok(true)) {
            return Ok(());
        }
        ensure!(started.elapsed() < TIMEOUT, "timed out waiting for {subject}: {outcome:?}");
        // Polling slows down during a long wait, to intervals of 2 % of the time so far.
        std::thread::sleep(Duration::from_millis(20).max(started.elapsed() / 50));
    }
}

//! Starts a local cluster of three combined broker and controller nodes with IDs 1 to 3, or a `tee`
//! baseline with two sinks.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use millrace_net::messages::create_topics::{
    CreatableReplicaAssignment, CreatableTopic, CreateTopicsRequest,
};
use millrace_net::messages::describe_quorum::{DescribeQuorumRequest, PartitionData, TopicData};
use millrace_net::messages::metadata::{
    MetadataRequest, MetadataResponse, MetadataResponsePartition,
};
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

use crate::baseline::Kind;
use crate::client::Client;
use crate::load::{BatchShape, build_batch};
use crate::meter;
use crate::server::{Place, Server, Spec, free_port};
use crate::targets::node::{kafka_membership, millrace_membership};

/// See the file's head.
pub(super) struct Trio {
    pub(super) nodes: Vec<Server>,
}

impl Trio {
    /// Returns once all serve and vote.
    pub(super) fn start(spec: &Spec, place: &Place) -> Result<Self> {
        let ports = [free_port()?, free_port()?, free_port()?];
        let addresses = ports.map(|port| SocketAddrV4::new(Ipv4Addr::LOCALHOST, port));
        let mut nodes = Vec::new();
        for (port, id) in ports.into_iter().zip(1..4).rev() {
            let mut spec = spec.clone();
            let more = match &mut spec {
                Spec::Baseline { .. } if id == 1 => vec![format!("--to={},{}", ports[1], ports[2])],
                Spec::Baseline { kind, .. } => {
                    *kind = Kind::Sink;
                    Vec::new()
                }
                Spec::Millrace { .. } => millrace_membership(&addresses, id),
                Spec::Kafka { .. } => kafka_membership(&addresses, id),
            };
            nodes.insert(0, Server::launch_at(&spec, place, port, &more)?);
        }
        nodes.iter_mut().try_for_each(Server::await_response)?;
        let trio = Self { nodes };
        if !spec.is_baseline() {
            wait_for("the cluster needs three nodes", || has_nodes(trio.nodes[0].addr(), 3))?;
        }
        Ok(trio)
    }

    /// Of all nodes so far.
    pub(super) fn cpu_ns(&self) -> Result<u64> {
        self.nodes.iter().map(|node| Ok(meter::read(node.pid())?.cpu_ns)).sum()
    }

    /// Its id, once three vote.
    pub(super) fn controller(&self) -> Result<i32> {
        controller(&mut self.client()?, 3)
    }

    /// Makes topics by one request, each with a partition for each list of replicas.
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
        for it in self.client()?.call(&request, 5)?.topics {
            ensure!(
                it.error_code == 0,
                "cannot create topic {}: error code {}",
                it.name,
                it.error_code
            );
        }
        Ok(())
    }

    /// With their topics, which are all that there are.
    pub(super) fn partitions(
        &self,
        names: &[String],
    ) -> Result<Vec<(String, MetadataResponsePartition)>> {
        let topics = self.metadata()?.topics;
        ensure!(topics.len() == names.len(), "{} of {} topics", topics.len(), names.len());
        let all = topics.into_iter().flat_map(|topic| {
            std::iter::repeat(topic.name.unwrap_or_default()).zip(topic.partitions)
        });
        Ok(all.collect())
    }

    /// Waits until each partition has acknowledged a record with acks=all.
    pub(super) fn await_written(&self, names: &[String]) -> Result<()> {
        let shape = BatchShape { batch_bytes: 0, record_bytes: 100, records_max: 1 };
        let records = Some(Bytes::from(build_batch(shape, 1).0));
        let mut written = BTreeSet::new();
        wait_for("acknowledgements", || {
            let partitions = self.partitions(names)?;
            for broker in self.metadata()?.brokers {
                let due = partitions.iter().filter(|(name, it)| {
                    it.leader_id == broker.node_id
                        && !written.contains(&(name.clone(), it.partition_index))
                });
                let topics = due.map(|(name, it)| TopicProduceData {
                    name: name.clone(),
                    partition_data: vec![PartitionProduceData {
                        index: it.partition_index,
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
                let addr = ([127, 0, 0, 1], u16::try_from(broker.port)?).into();
                for topic in Client::connect(addr)?.call(&request, 9)?.responses {
                    let good = topic.partition_responses.iter().filter(|it| it.error_code == 0);
                    written.extend(good.map(|it| (topic.name.clone(), it.index)));
                }
            }
            Ok(written.len() == partitions.len())
        })
    }

    fn client(&self) -> Result<Client> {
        Client::connect(self.nodes[0].addr())
    }

    fn metadata(&self) -> Result<MetadataResponse> {
        self.client()?.call(&MetadataRequest { topics: None, ..Default::default() }, 9)
    }
}

/// Returns whether a cluster has an active controller, and `count` nodes that serve and vote.
pub(crate) fn has_nodes(addr: SocketAddr, count: usize) -> Result<bool> {
    let mut client = Client::connect(addr)?;
    let metadata = client.call(&MetadataRequest { topics: None, ..Default::default() }, 9)?;
    Ok(metadata.brokers.len() == count && controller(&mut client, count)? > 0)
}

fn controller(client: &mut Client, voters: usize) -> Result<i32> {
    let partitions = vec![PartitionData { partition_index: 0 }];
    let topics = vec![TopicData { topic_name: "__cluster_metadata".to_owned(), partitions }];
    let response = client.call(&DescribeQuorumRequest { topics }, 1)?;
    let mut all = response.topics.iter().flat_map(|topic| &topic.partitions);
    Ok(all
        .find(|it| it.current_voters.len() == voters)
        .context("not all nodes are voters")?
        .leader_id)
}

/// Polls until a condition holds. An error counts as "not yet", and is reported if it persists.
pub(super) fn wait_for(what: &str, mut is_so: impl FnMut() -> Result<bool>) -> Result<()> {
    let begun = Instant::now();
    loop {
        let response = is_so();
        if matches!(response, Ok(true)) {
            return Ok(());
        }
        ensure!(begun.elapsed() < TIMEOUT, "timed out waiting for {what}: {response:?}");
        std::thread::sleep(Duration::from_millis(20).max(begun.elapsed() / 50));
    }
}

const TIMEOUT: Duration = Duration::from_mins(10);

//! A backlog crosses a link so thin that fetching it takes longer than a request's timeout.
//!
//! - The receiver gets little more than the records that it lacks, and stores them.
//! - It finishes in about the time that the bandwidth requires.
//! - The partitions that are in sync keep their service meanwhile.

use millrace_mirror::protocol::{self, Action, Response};
use millrace_mirror::{Settings, SourceSecurity};
use millrace_net::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use millrace_net::messages::create_topics::CreatableTopic;
use millrace_requests as requests;

use super::Run;
use super::client::batch;
use crate::cluster::network::PAYLOAD;
use crate::cluster::node::{Node, PORT, id_of};
use crate::cluster::script::{Script as _, Target};
use crate::cluster::tier::Checked;
use crate::cluster::topics::assigned_topic;
use crate::cluster::{MS, Plant, SECOND};

const TOPIC: &str = "backlog";
const BATCH_BYTES: usize = 8 << 10;
/// `replica.socket.timeout.ms`. With the default, a run would need ten times the bytes.
const FETCH_TIMEOUT_MS: u64 = 3_000;
/// The time for starting the receiver, connecting and finding the offsets.
const STARTUP_NS: u64 = 10 * SECOND;

/// Why a node copies a backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transfer {
    /// It gets new replicas.
    Reassignment,
    /// It was down for longer than `delete.retention.ms`, but no key was deleted.
    Return,
    /// It mirrors another cluster.
    Mirror,
}

impl Transfer {
    pub(super) const ALL: [Self; 3] = [Self::Reassignment, Self::Return, Self::Mirror];
}

#[derive(Clone, Copy, Debug)]
struct Plan {
    transfer: Transfer,
    sender: usize,
    receiver: usize,
    partitions: i32,
    batches: usize,
    bytes_per_second: usize,
    delay_ms: u64,
}

fn stored_bytes(node: &Node) -> u64 {
    node.logs_of(TOPIC).map(|(_, log)| log.size_bytes()).sum()
}

impl Run {
    pub(super) fn play_copying(&mut self, transfer: Transfer) -> Checked {
        let plan = self.draw_plan(transfer);
        for node in &mut self.cluster.nodes {
            node.adjust_setup = |setup| setup.replicas.timeout_ms = FETCH_TIMEOUT_MS;
        }

        let result = match transfer {
            Transfer::Reassignment => self.reassign(plan),
            Transfer::Return => self.restart_receiver(plan),
            Transfer::Mirror => self.mirror(plan),
        };
        result.map_err(|violation| format!("{violation}; {plan:?}"))
    }

    fn draw_plan(&mut self, transfer: Transfer) -> Plan {
        let is_mirror = transfer == Transfer::Mirror;
        let brokers = self.cluster.terms.brokers();
        let rng = self.rng();

        let receiver = rng.index(brokers);
        let batches = 24 + rng.index(24);
        // A mirror's two single nodes are cheap to simulate for longer. Each of its connections must
        // still get the smallest piece of a response within the shortened timeout.
        let seconds = if is_mirror { 6 + rng.index(10) } else { 2 + rng.index(5) };
        Plan {
            transfer,
            sender: if is_mirror { 1 } else { (receiver + 1) % brokers },
            receiver,
            partitions: [1, 2, 4][rng.index(3)],
            batches,
            bytes_per_second: batches * BATCH_BYTES / seconds,
            delay_ms: [1, 15, 75][rng.index(3)],
        }
    }

    fn reassign(&mut self, plan: Plan) -> Checked {
        self.begin()?;
        self.create_backlog_topic(plan, &[plan.sender])?;
        self.write_backlog(plan)?;
        self.narrow_link(plan);

        let replicas = vec![id_of(plan.sender).0, id_of(plan.receiver).0];
        let partitions = (0..plan.partitions).map(|partition_index| ReassignablePartition {
            partition_index,
            replicas: Some(replicas.clone()),
        });
        let topics =
            vec![ReassignableTopic { name: TOPIC.to_owned(), partitions: partitions.collect() }];
        let request = AlterPartitionReassignmentsRequest { topics, ..Default::default() };
        self.execute(Target::Node(plan.sender), &request, 0)?;

        self.check_copying(plan)?;
        self.end()
    }

    fn restart_receiver(&mut self, plan: Plan) -> Checked {
        self.begin()?;
        self.create_backlog_topic(plan, &[plan.sender, plan.receiver])?;
        self.write_backlog(Plan { batches: plan.batches / 2, ..plan })?;

        let incarnations = self.cluster.nodes[plan.receiver].incarnations;
        self.cluster.nodes[plan.receiver].stop();
        self.await_cluster("the receiver stops", |cluster| {
            let node = &cluster.nodes[plan.receiver];
            !node.is_up() || node.incarnations > incarnations
        })?;
        self.cluster.nodes[plan.receiver].kill(u64::MAX);
        self.write_backlog(plan)?;
        self.pause(3_000)?;

        self.narrow_link(plan);
        self.cluster.nodes[plan.receiver].resume();
        self.check_copying(plan)?;
        self.end()
    }

    fn mirror(&mut self, plan: Plan) -> Checked {
        self.create_backlog_topic(plan, &[plan.sender])?;
        self.write_backlog(plan)?;
        self.narrow_link(plan);

        let source = format!("{}:{PORT}", self.cluster.nodes[plan.sender].host);
        let settings = Settings::new(vec![source], TOPIC.to_owned());
        let action = Action::Create(settings, SourceSecurity::default());
        let request = protocol::Request { name: "sim".to_owned(), action }.encode();
        self.retry(Target::Node(plan.receiver), &request, 2, |response| {
            -i16::from(matches!(Response::decode(response), Response::Failed(..)))
        })?;

        self.check_copying(plan)
    }

    fn create_backlog_topic(&mut self, plan: Plan, nodes: &[usize]) -> Checked {
        let is_compacted = plan.transfer == Transfer::Return && self.rng().chance_per_mille(500);
        let has_small_segments = is_compacted || self.cluster.terms.has_compression();
        let settings = [
            ("cleanup.policy", if is_compacted { "compact" } else { "delete" }),
            ("delete.retention.ms", "2000"),
            ("internal.segment.bytes", if has_small_segments { "50000" } else { "1000000" }),
            ("min.insync.replicas", "1"),
        ];

        let topic = CreatableTopic {
            configs: requests::topic_configs(&settings),
            ..assigned_topic(TOPIC, (0..plan.partitions).map(|_| nodes.iter().copied()))
        };
        self.ensure_topic(Target::Node(plan.sender), topic)
    }

    fn write_backlog(&mut self, plan: Plan) -> Checked {
        let value = PAYLOAD.repeat(BATCH_BYTES / PAYLOAD.len());
        for index in (0..plan.partitions).cycle().take(plan.batches) {
            let key = self.rng().word();
            self.write(Target::Node(plan.sender), TOPIC, index, batch(key, &value))?;
        }
        Ok(())
    }

    fn narrow_link(&mut self, plan: Plan) {
        self.trace(format_args!("{plan:?}"));
        let network = &mut self.cluster.network;
        network.set_bandwidth(plan.sender, plan.receiver, plan.bytes_per_second);
        for (from, to) in [(plan.sender, plan.receiver), (plan.receiver, plan.sender)] {
            network.set_delay(self.cluster.now, from, to, plan.delay_ms * MS);
        }
    }

    /// Runs until the receiver has stored as much as the sender.
    fn check_copying(&mut self, plan: Plan) -> Checked {
        let total = stored_bytes(&self.cluster.nodes[plan.sender]);
        let lacking = (plan.batches * BATCH_BYTES) as u64;
        let needed_ns = lacking * SECOND / plan.bytes_per_second as u64;
        let deadline = self.cluster.now + STARTUP_NS + needed_ns * 3 / 2;

        loop {
            self.pause(1_000)?;
            let received = self.cluster.network.payload_bytes;
            let stored = stored_bytes(&self.cluster.nodes[plan.receiver]);
            let progress = format!(
                "{received} of {lacking} bytes have arrived, and {} are missing",
                total.saturating_sub(stored)
            );

            if received > lacking * 5 / 4 {
                return Err(format!("received bytes are not stored: {progress}"));
            }
            if stored >= total {
                return Ok(());
            }
            if self.cluster.now > deadline {
                return Err(format!("copying leaves the link idle: {progress}"));
            }

            if self.cluster.terms.plant == Plant::FetchDeadline {
                self.pause(FETCH_TIMEOUT_MS)?;
                self.cluster.break_connections(plan.receiver);
            } else if plan.transfer != Transfer::Mirror {
                self.expect_service()?;
            }
        }
    }
}

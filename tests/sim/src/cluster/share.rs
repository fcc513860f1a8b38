//! A share group on the simulated cluster: workers that accept, release, reject and abandon records,
//! and an auditor that initializes the group's state and waits until all records are finished.

mod ledger;
mod worker;

use millrace_groups::partition_of;
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;
use millrace_net::messages::initialize_share_group_state::{
    self as initialize, InitializeShareGroupStateRequest,
};
use millrace_net::messages::read_share_group_state_summary::{
    self as summary, ReadShareGroupStateSummaryRequest,
};
use millrace_wire::Uuid;
use millrace_world::Rng;

use self::ledger::Ledger;
use self::worker::Worker;
use super::controller::{PARTITIONS, TOPIC};
use super::nodes::Nodes;
use super::{MS, Parameters};
use crate::link::{Link, Socket};
use crate::transactional::Machines as _;

/// The key type of FindCoordinator for a share coordinator.
const SHARE_KEY: i8 = 2;

const GROUP: &str = "queue";
const STATE_TOPIC: &str = "__share_group_state";
const STATE_PARTITIONS: i32 = 2;

/// A low limit is reached often. With a high one, a lost record cannot pass for an exhausted one.
const fn delivery_limit(terms: Parameters) -> i16 {
    if terms.seed.is_multiple_of(5) { 3 } else { 10 }
}

/// The brokers' settings, with which locks time out and the state is pruned within a run.
pub(super) fn settings(terms: Parameters) -> [(&'static str, String); 5] {
    [
        ("group.share.delivery.count.limit", delivery_limit(terms).to_string()),
        ("group.share.record.lock.duration.ms", "1000".to_owned()),
        ("share.coordinator.snapshot.update.records.per.snapshot", "5".to_owned()),
        ("share.coordinator.state.topic.num.partitions", STATE_PARTITIONS.to_string()),
        ("share.coordinator.state.topic.prune.interval.ms", "900".to_owned()),
    ]
}

/// What the auditor does next, and for which partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Audit {
    Find,
    Initialize(i32),
    Rest,
    Await(i32),
    Done,
}

pub(super) struct ShareGroup {
    topic: Uuid,
    workers: Vec<Worker>,
    ledger: Ledger,
    audit: Audit,
    audit_at: u64,
    auditor: Option<(usize, Link)>,
    /// The initial start offset: 0, or -1 for the latest offset.
    start_offset: i64,
    /// The end of each partition, once the producers have finished.
    ends: Vec<i64>,
}

impl ShareGroup {
    pub(super) fn new(
        terms: Parameters,
        image: &millrace_replication::Image,
        rng: &mut Rng,
    ) -> Self {
        let topic = image.topic(TOPIC).expect("the cluster is whole").id;
        let partitions = (0..PARTITIONS).cycle().take(3 + rng.index(3));
        Self {
            topic,
            workers: partitions
                .map(|partition| Worker::new(topic, partition, rng.fork()))
                .collect(),
            ledger: Ledger::new(delivery_limit(terms)),
            audit: Audit::Find,
            audit_at: 0,
            auditor: None,
            start_offset: if rng.chance_per_mille(300) { -1 } else { 0 },
            ends: Vec::new(),
        }
    }

    /// Whether the auditor has nothing to wait for.
    pub(super) const fn is_settled(&self) -> bool {
        matches!(self.audit, Audit::Rest | Audit::Done)
    }

    /// Makes the workers accept everything, and the auditor wait for the partitions' `ends`.
    pub(super) fn drain(&mut self, ends: Vec<i64>) {
        self.workers.iter_mut().for_each(Worker::drain);
        self.ends = ends;
        self.audit = Audit::Await(0);
        self.audit_at = 0;
    }

    /// The number of records whose acceptance or rejection was confirmed.
    pub(super) fn confirmed(&self) -> u64 {
        self.ledger.confirmed()
    }

    pub(super) fn wake(&self) -> u64 {
        self.workers.iter().map(|worker| worker.wake).fold(self.audit_at, u64::min)
    }

    pub(super) fn on_wake(&mut self, nodes: &mut Nodes<'_>) {
        let now = nodes.now;
        for worker in self.workers.iter_mut().filter(|worker| worker.wake <= now) {
            worker.on_wake(nodes, &mut self.ledger);
        }
        if self.audit_at <= now {
            self.send_audit(nodes);
        }
    }

    /// Sends the request of the audit's current step: it finds the share coordinator, initializes a
    /// partition's state, or reads how far the group has got.
    fn send_audit(&mut self, nodes: &mut Nodes<'_>) {
        let group_id = GROUP.to_owned();
        let topic_id = self.topic;
        let partition =
            if let Audit::Initialize(index) | Audit::Await(index) = self.audit { index } else { 0 };
        let key = format!("{GROUP}:{topic_id}:{partition}");
        let node = nodes.leader(STATE_TOPIC, partition_of(&key, STATE_PARTITIONS));
        if !nodes.all[node].is_up() {
            self.audit_at = nodes.now + 100 * MS;
            return;
        }

        let mut link = nodes.link(node);
        let world = nodes.world(node);
        if self.audit == Audit::Find {
            link.send(
                world,
                &FindCoordinatorRequest {
                    key_type: SHARE_KEY,
                    coordinator_keys: vec![key],
                    ..Default::default()
                },
                6,
            );
        } else if self.audit == Audit::Initialize(partition) {
            let partitions = vec![initialize::PartitionData {
                partition,
                state_epoch: 1,
                start_offset: self.start_offset,
            }];
            let topics = vec![initialize::TopicData { topic_id, partitions }];
            link.send(world, &InitializeShareGroupStateRequest { group_id, topics }, 0);
        } else {
            let partitions = vec![summary::PartitionData { partition, leader_epoch: 0 }];
            let topics = vec![summary::TopicData { topic_id, partitions }];
            link.send(world, &ReadShareGroupStateSummaryRequest { group_id, topics }, 1);
        }

        self.auditor = Some((node, link));
        self.audit_at = u64::MAX;
    }

    /// Handles received bytes or the end of a connection. Returns `None` if it is not the group's.
    pub(super) fn on_readable(
        &mut self,
        nodes: &mut Nodes<'_>,
        socket: Socket,
    ) -> Option<Result<(), String>> {
        if let Some(worker) = self.workers.iter_mut().find(|worker| worker.has(socket)) {
            return Some(worker.on_readable(nodes, &mut self.ledger));
        }

        let (node, mut link) = self
            .auditor
            .take_if(|(node, link)| *node == socket.node && link.client() == socket.client)?;
        let world = nodes.world(node);
        let frame = link.receive(world);
        if frame.is_none() && !link.has_ended(world) {
            self.auditor = Some((node, link));
            return Some(Ok(()));
        }

        world.client_close(link.client());
        let result = frame.map_or(Ok(()), |frame| self.on_audit(&mut link, &frame));
        self.audit_at = if self.is_settled() { u64::MAX } else { nodes.now + 60 * MS };
        Some(result)
    }

    /// Advances the audit after a successful response. Otherwise the same step is sent again.
    fn on_audit(&mut self, link: &mut Link, frame: &[u8]) -> Result<(), String> {
        match self.audit {
            Audit::Find
                if link.take::<FindCoordinatorRequest>(frame)?.coordinators[0].error_code == 0 =>
            {
                self.audit = Audit::Initialize(0);
            }
            Audit::Initialize(index) => {
                let response = link.take::<InitializeShareGroupStateRequest>(frame)?;
                let is_initialized = response.results[0].partitions[0].error_code == 0;
                if is_initialized && index + 1 < PARTITIONS {
                    self.audit = Audit::Initialize(index + 1);
                } else if is_initialized {
                    self.audit = Audit::Rest;
                    for worker in &mut self.workers {
                        worker.wake = 0;
                    }
                }
            }
            Audit::Await(index) => {
                let response = link.take::<ReadShareGroupStateSummaryRequest>(frame)?;
                let state = &response.results[0].partitions[0];
                let end = self.ends[index as usize];
                // A group that starts at the latest offset owes nothing before its first delivery.
                let first = if self.start_offset == 0 {
                    0
                } else {
                    self.ledger.first_delivered(index).unwrap_or(end)
                };

                if state.error_code == 0 && (state.start_offset >= end || first == end) {
                    self.ledger.check_finished(index, first..end.max(state.start_offset))?;
                    self.audit =
                        if index + 1 < PARTITIONS { Audit::Await(index + 1) } else { Audit::Done };
                }
            }
            Audit::Find | Audit::Rest | Audit::Done => {}
        }
        Ok(())
    }
}

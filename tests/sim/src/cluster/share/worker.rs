//! A member of the share group. It follows the leader of one partition, and fetches all partitions
//! there. It stays with a leader until that refuses or falls silent, so it also meets deposed ones.

use std::collections::BTreeSet;

use millrace_engine::{BatchIter, OpenBatch};
use millrace_net::messages::share_fetch::{
    AcknowledgementBatch, FetchPartition, FetchTopic, PartitionData, ShareFetchRequest,
};
use millrace_net::share_fetch::{Acknowledgement, CLOSING_EPOCH};
use millrace_wire::Uuid;
use millrace_world::Rng;

use super::GROUP;
use super::ledger::{Ledger, RecordId, Sent, Tenure};
use crate::cluster::controller::{PARTITIONS, TOPIC};
use crate::cluster::node::Node;
use crate::cluster::nodes::Nodes;
use crate::cluster::{MS, SECOND};
use crate::link::{Link, Socket};
use crate::transactional::Machines as _;

struct Session {
    node: usize,
    link: Link,
    member_id: String,
    /// The epoch of the request in flight, or else of the next one.
    epoch: i32,
    held: BTreeSet<RecordId>,
    /// The records that the request in flight accepts or rejects.
    finishing: Vec<RecordId>,
    /// The circumstances of the request in flight, for each partition.
    sent: Vec<Sent>,
    /// The strict record limit of the request in flight.
    records_max: i64,
}

pub(super) struct Worker {
    topic_id: Uuid,
    partition: i32,
    session: Option<Session>,
    /// When the worker sends its next request, or gives up on the one in flight.
    pub wake: u64,
    is_draining: bool,
    rng: Rng,
}

fn tenure(node: &Node, partition: i32) -> Tenure {
    let log = node.logs().find(|(index, _)| *index == partition);
    Tenure {
        leader_epoch: log.map_or(-1, |(_, log)| log.spec().leader_epoch.0),
        incarnation: node.incarnations,
        state_failures: node.share_state_failures(),
    }
}

/// The offsets of the records in a response. A record's value must be its offset.
fn offsets_of(data: &PartitionData) -> BTreeSet<i64> {
    let mut offsets = BTreeSet::new();
    let batches = BatchIter::new(data.records.as_deref().unwrap_or_default());
    for batch in batches.filter_map(|view| OpenBatch::open(&view, usize::MAX).ok()) {
        let records = batch.records().map_while(Result::ok);
        offsets.extend(
            records
                .filter(|entry| entry.record.value == Some(&entry.offset.0.to_be_bytes()))
                .map(|entry| entry.offset.0),
        );
    }
    offsets
}

impl Worker {
    pub(super) const fn new(topic_id: Uuid, partition: i32, rng: Rng) -> Self {
        Self { topic_id, partition, session: None, wake: u64::MAX, is_draining: false, rng }
    }

    pub(super) const fn drain(&mut self) {
        self.is_draining = true;
    }

    pub(super) fn has(&self, socket: Socket) -> bool {
        self.session.as_ref().is_some_and(|session| {
            session.node == socket.node && session.link.client() == socket.client
        })
    }

    fn disconnect(&mut self, nodes: &mut Nodes<'_>, ledger: &mut Ledger) {
        if let Some(session) = self.session.take() {
            ledger.lost_fetches += i64::from(session.link.waiting() > 0);
            nodes.world(session.node).client_reset(session.link.client());
        }
        self.wake = nodes.now + 20 * MS + self.rng.below(200 * MS);
    }

    /// Sends the next share fetch, or disconnects after a timeout or a simulated crash.
    pub(super) fn on_wake(&mut self, nodes: &mut Nodes<'_>, ledger: &mut Ledger) {
        let node = nodes.leader(TOPIC, self.partition);
        // A wake-up while a request is in flight means that the request has timed out.
        let is_stuck = match &self.session {
            Some(session) => session.link.waiting() > 0,
            None => !nodes.all[node].is_up(),
        };
        if is_stuck || !self.is_draining && self.rng.chance_per_mille(30) {
            return self.disconnect(nodes, ledger);
        }

        let mut session = self.session.take().unwrap_or_else(|| Session {
            node,
            link: nodes.link(node),
            member_id: self.rng.word().to_string(),
            epoch: 0,
            held: BTreeSet::new(),
            finishing: Vec::new(),
            sent: Vec::new(),
            records_max: 0,
        });
        let request = self.request(&mut session);
        session.finishing.iter().for_each(|id| ledger.on_acknowledged(*id));

        let at = nodes.now;
        let lost_fetches = ledger.lost_fetches;
        let sent =
            |index| Sent { at, tenure: tenure(&nodes.all[session.node], index), lost_fetches };
        session.sent = (0..PARTITIONS).map(sent).collect();
        session.link.send(nodes.world(session.node), &request, 2);

        let dies_soon = !self.is_draining && self.rng.chance_per_mille(15);
        self.wake = at + if dies_soon { self.rng.below(5 * MS) } else { 2 * SECOND };
        self.session = Some(session);
    }

    /// Decides what happens to each held record. Returns the partitions with their acknowledgements.
    fn acknowledge(&mut self, session: &mut Session, is_renew_ack: bool) -> Vec<FetchPartition> {
        let partition = |partition_index| FetchPartition {
            partition_index,
            acknowledgement_batches: Vec::new(),
        };
        let mut partitions: Vec<_> = (0..PARTITIONS).map(partition).collect();

        session.finishing.clear();
        // A record stays held if its lock is renewed or its acknowledgement is postponed.
        session.held.retain(|&id @ (index, offset)| {
            let kind = match self.rng.below(20) {
                _ if self.is_draining => Acknowledgement::Accept,
                // The lock of a forgotten record times out.
                0 => return false,
                1..=3 if is_renew_ack => Acknowledgement::Renew,
                1..=3 => return true,
                4 => Acknowledgement::Reject,
                5..=7 => Acknowledgement::Release,
                // These records fail every time.
                _ if offset % 13 == 5 => Acknowledgement::Release,
                _ => Acknowledgement::Accept,
            };
            if matches!(kind, Acknowledgement::Accept | Acknowledgement::Reject) {
                session.finishing.push(id);
            }

            let batches = &mut partitions[index as usize].acknowledgement_batches;
            match batches.last_mut().filter(|batch| batch.last_offset + 1 == offset) {
                Some(batch) => {
                    batch.last_offset = offset;
                    batch.acknowledge_types.push(kind as i8);
                }
                None => batches.push(AcknowledgementBatch {
                    first_offset: offset,
                    last_offset: offset,
                    acknowledge_types: vec![kind as i8],
                }),
            }
            kind == Acknowledgement::Renew
        });
        partitions
    }

    fn request(&mut self, session: &mut Session) -> ShareFetchRequest {
        let is_renew_ack = !session.held.is_empty() && self.rng.chance_per_mille(100);
        let partitions = self.acknowledge(session, is_renew_ack);

        let rng = &mut self.rng;
        if session.epoch > 0 && rng.chance_per_mille(30) {
            session.epoch = CLOSING_EPOCH;
        }

        let is_strict = rng.chance_per_mille(500);
        // A request that renews locks must not fetch.
        let mut pick = |values: [i32; 3]| if is_renew_ack { 0 } else { values[rng.index(3)] };
        let max_records = pick([1, 4, 500]);
        session.records_max = if is_strict { max_records.into() } else { i64::MAX };

        ShareFetchRequest {
            group_id: Some(GROUP.to_owned()),
            member_id: Some(session.member_id.clone()),
            share_session_epoch: session.epoch,
            max_wait_ms: pick([0, 200, 600]),
            min_bytes: pick([1, 1, 300]),
            max_bytes: pick([200, 1 << 20, 1 << 20]),
            max_records,
            batch_size: pick([1, 3, 500]),
            share_acquire_mode: is_strict.into(),
            is_renew_ack,
            topics: vec![FetchTopic { topic_id: self.topic_id, partitions }],
            forgotten_topics_data: Vec::new(),
        }
    }

    pub(super) fn on_readable(
        &mut self,
        nodes: &mut Nodes<'_>,
        ledger: &mut Ledger,
    ) -> Result<(), String> {
        let Some(session) = &mut self.session else { return Ok(()) };
        let frame = session.link.receive(nodes.world(session.node));
        let mut has_ended = session.link.has_ended(nodes.world(session.node));
        if let Some(frame) = frame {
            let response = session.link.take::<ShareFetchRequest>(&frame)?;
            if response.error_code != 0 {
                return Err(format!("a share session was refused: {response:?}"));
            }

            for data in response.responses.iter().flat_map(|topic| &topic.partitions) {
                session.on_partition(nodes, ledger, data)?;
                has_ended |= data.partition_index == self.partition && data.error_code != 0;
            }

            has_ended |= session.epoch == CLOSING_EPOCH;
            session.epoch += 1;
            self.wake =
                nodes.now + self.rng.below(if self.is_draining { 10 * MS } else { 200 * MS });
        }

        if has_ended {
            self.disconnect(nodes, ledger);
        }
        Ok(())
    }
}

impl Session {
    /// Reports one partition's confirmed acknowledgements and acquired records to the ledger.
    fn on_partition(
        &mut self,
        nodes: &Nodes<'_>,
        ledger: &mut Ledger,
        data: &PartitionData,
    ) -> Result<(), String> {
        let index = data.partition_index;
        let offsets = offsets_of(data);
        let newest_epoch =
            nodes.image.partition(TOPIC, index).map_or(0, |partition| partition.leader_epoch);
        if data.acknowledge_error_code == 0 {
            for id in self.finishing.iter().filter(|(partition, _)| *partition == index) {
                ledger.on_confirmed(*id, nodes.now, newest_epoch);
            }
        }

        let tenure = tenure(&nodes.all[self.node], index);
        for range in &data.acquired_records {
            for offset in range.first_offset..=range.last_offset {
                let id = (index, offset);
                self.records_max -= 1;
                if self.records_max < 0 {
                    return Err(format!("record {id:?} exceeds a strict record limit"));
                }
                if !offsets.contains(&offset) {
                    return Err(format!("record {id:?} is acquired, but is not in the response"));
                }

                ledger.on_delivered(id, range.delivery_count, self.sent[index as usize], tenure)?;
                self.held.insert(id);
            }
        }
        Ok(())
    }
}

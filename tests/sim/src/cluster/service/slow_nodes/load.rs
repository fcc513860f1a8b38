//! A steady load with one write in flight for each partition. It follows each new leader
//! at once, and measures how long its writes wait.

use std::collections::BTreeSet;

use millrace_engine::{BatchIter, RecordIter};
use millrace_io::ListenerId;
use millrace_net::ErrorCode;
use millrace_net::messages::produce::ProduceRequest;

use crate::cluster::node::leader_index;
use crate::cluster::service::client::{batch, produce_request};
use crate::cluster::tier::Checked;
use crate::cluster::{Cluster, MS};
use crate::link::{Link, Socket};

pub(super) const TOPIC: &str = "steady";
pub(super) const PARTITIONS: i32 = 3;
/// The average length of a step.
const STEP_NS: u64 = 20 * MS;
/// A writer pauses for this long after an acknowledgement.
const PAUSE_NS: u64 = 20 * MS;

struct Writer {
    topic: &'static str,
    partition: i32,
    acks: i16,
    value_bytes: usize,
    connection: Option<(usize, Link)>,
    is_in_flight: bool,
    /// When the current record was first sent, or is due.
    since: u64,
    longest_wait_ns: u64,
    /// The offset of each acknowledged record. Its position is the record's key.
    offsets: Vec<i64>,
    refusals: u64,
}

impl Writer {
    const fn new(topic: &'static str, partition: i32) -> Self {
        Self {
            topic,
            partition,
            acks: -1,
            value_bytes: 4,
            connection: None,
            is_in_flight: false,
            since: 0,
            longest_wait_ns: 0,
            offsets: Vec::new(),
            refusals: 0,
        }
    }

    fn step(&mut self, cluster: &mut Cluster) -> Checked {
        let leader = leader_index(cluster.image(), self.topic, self.partition);
        self.receive(cluster)?;

        let is_stale = |(node, link): &mut (usize, Link)| {
            Some(*node) != leader || link.has_ended(&cluster.nodes[*node].world)
        };
        if let Some((node, link)) = self.connection.take_if(is_stale) {
            cluster.nodes[node].world.client_close(link.client());
            self.is_in_flight = false;
        }

        if let Some(node) = leader
            && cluster.nodes[node].is_serving()
            && !self.is_in_flight
            && self.since <= cluster.now
        {
            self.send(cluster, node);
        }
        Ok(())
    }

    fn send(&mut self, cluster: &mut Cluster, node: usize) {
        let world = &mut cluster.nodes[node].world;
        let (_, link) =
            self.connection.get_or_insert_with(|| (node, Link::to(world, ListenerId(0))));

        let records = batch(self.offsets.len() as u64, &vec![0; self.value_bytes]);
        let request = ProduceRequest {
            acks: self.acks,
            ..produce_request(self.topic, self.partition, records)
        };
        link.send(world, &request, 9);
        cluster.load_sockets.insert(Socket { node, client: link.client() });
        self.is_in_flight = true;
    }

    fn receive(&mut self, cluster: &mut Cluster) -> Checked {
        let Some((node, link)) = &mut self.connection else { return Ok(()) };
        let Some(frame) = link.receive(&mut cluster.nodes[*node].world) else { return Ok(()) };
        let response = link.take::<ProduceRequest>(&frame)?;
        let result = &response.responses[0].partition_responses[0];

        self.is_in_flight = false;
        if result.error_code == 0 {
            self.offsets.push(result.base_offset);
            self.longest_wait_ns = self.longest_wait_ns.max(cluster.now - self.since);
            self.since = cluster.now + PAUSE_NS;
        } else if result.error_code == ErrorCode::NotEnoughReplicas.code() {
            self.refusals += 1;
        }
        Ok(())
    }
}

pub(super) struct Load {
    /// The writers of [`TOPIC`] come first.
    writers: Vec<Writer>,
}

impl Default for Load {
    fn default() -> Self {
        Self { writers: (0..PARTITIONS).map(|index| Writer::new(TOPIC, index)).collect() }
    }
}

impl Load {
    /// Returns a load with these `acks` and this size of a record.
    pub(super) fn of(acks: i16, value_bytes: usize) -> Self {
        let writer = |index| Writer { acks, value_bytes, ..Writer::new(TOPIC, index) };
        Self { writers: (0..PARTITIONS).map(writer).collect() }
    }

    /// Also writes to this topic, whose waits do not count.
    pub(super) fn add_background_topic(&mut self, topic: &'static str, partitions: i32) {
        self.writers.extend((0..partitions).map(|index| Writer::new(topic, index)));
    }

    /// Takes the responses, sends the writes that are due, and lets a little time pass.
    pub(super) fn step(&mut self, cluster: &mut Cluster) -> Checked {
        self.writers.iter_mut().try_for_each(|writer| writer.step(cluster))?;

        // Equal steps can keep a write in flight at most ticks of the detector, as a much higher load does.
        let step_ns = STEP_NS / 2 + cluster.rng.below(STEP_NS);
        cluster.run(step_ns)
    }

    pub(super) fn forget_waits(&mut self) {
        self.writers.iter_mut().for_each(|writer| writer.longest_wait_ns = 0);
    }

    /// Returns the longest wait in the selected partitions of [`TOPIC`], also of a write in flight.
    pub(super) fn longest_wait(&self, now: u64, is_selected: impl Fn(usize) -> bool) -> u64 {
        let writers = self.writers.iter().enumerate();
        let selected =
            writers.filter(|(index, writer)| writer.topic == TOPIC && is_selected(*index));
        let waits = selected
            .map(|(_, writer)| writer.longest_wait_ns.max(now.saturating_sub(writer.since)));
        waits.max().unwrap_or(0)
    }

    pub(super) fn refusals(&self) -> u64 {
        self.writers.iter().map(|writer| writer.refusals).sum()
    }

    /// Checks that every node has every acknowledged record of [`TOPIC`] at its offset.
    pub(super) fn check_stored(&self, cluster: &Cluster) -> Checked {
        for writer in self.writers.iter().filter(|writer| writer.topic == TOPIC) {
            for node in &cluster.nodes {
                let stored = keys_by_offset(&node.log_of(TOPIC, writer.partition));
                let mut acknowledged = writer.offsets.iter().copied().zip(0..);
                if let Some((offset, _)) = acknowledged.find(|record| !stored.contains(record)) {
                    let (index, partition) = (node.index, writer.partition);
                    return Err(format!(
                        "machine {index} lacks offset {offset} of partition {partition}"
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Returns the offset and the key of each batch's first record.
fn keys_by_offset(log: &[u8]) -> BTreeSet<(i64, u64)> {
    let records = BatchIter::new(log).filter_map(|batch| {
        let record = RecordIter::new(batch.records(), batch.header.record_count).next()?.ok()?;
        Some((batch.header.base_offset.0, u64::from_be_bytes(*record.key?.first_chunk()?)))
    });
    records.collect()
}

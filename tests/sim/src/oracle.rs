//! The checker for partition logs, based only on what clients can observe.
//!
//! The oracle sees every acknowledgement and every consumed record. Once the record at an offset is
//! known, it must never change, unless it is lost in a failure that the topic's contract does not
//! cover. Acknowledged records are known, so a loss appears as a gap or as a different record.

use std::collections::{BTreeMap, BTreeSet};

use millrace_wire::Uuid;

use crate::record::RecordId;

/// The durability that a topic's acknowledgements guarantee.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contract {
    /// Acknowledged records are in the page cache. They survive a kill but not a power loss.
    PageCache,
    /// Acknowledged records are on disk and survive a power loss.
    Durable,
    /// Records that are acknowledged with `acks=all` are on disk or on a second node. The others are
    /// in the page cache. This is the default.
    Auto,
}

/// Identifies a partition by its topic's index in the oracle and its own index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TopicPartition {
    /// Index into [`Oracle::topics`].
    pub topic: usize,
    /// The partition's index.
    pub partition: usize,
}

/// A topic in the oracle. A recreated topic with the same name is a separate entry.
#[derive(Clone, Debug)]
pub struct Topic {
    /// The topic's name.
    pub name: String,
    /// The topic's id, once it is known.
    pub id: Uuid,
    /// The topic's durability contract.
    pub contract: Contract,
    /// Whether the topic's deletion has been requested.
    pub is_being_deleted: bool,
    /// The known state of each partition.
    pub partitions: Vec<Partition>,
}

/// What is known of a partition.
#[derive(Clone, Debug, Default)]
pub struct Partition {
    /// Records by offset.
    records: BTreeMap<i64, RecordId>,
    /// The offset of each record whose producer never duplicates records.
    offsets: BTreeMap<RecordId, i64>,
    /// One above the last acknowledged offset.
    acked_end: i64,
    /// One above the last offset that was acknowledged with `acks=all`.
    acked_by_all_end: i64,
    /// The highest log start offset that a client has requested or seen.
    deletable_end: i64,
    /// The highest log start offset that was promised.
    log_start: i64,
    /// Counts losses that the contract allows.
    losses: u32,
}

/// The delivery guarantee that a producer can expect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guarantee {
    /// Records are stored exactly once and in order, because the producer is idempotent.
    OnceInOrder,
    /// Records are stored at most once, because the producer never retries.
    Once,
    /// Records may be duplicated, because the producer retries without sequence numbers.
    Any,
}

/// Everything that the clients have observed, and the first violation.
#[derive(Clone, Debug, Default)]
pub struct Oracle {
    /// All topics ever created.
    pub topics: Vec<Topic>,
    /// What each producer, by number, may rely on.
    guarantees: Vec<Guarantee>,
    /// Producer ids that were given out.
    producer_ids: BTreeSet<i64>,
    violation: Option<String>,
    /// The keys of the APIs that the broker advertises.
    pub apis: BTreeSet<i16>,
    /// The number of acknowledged records.
    pub acked_count: u64,
    /// The number of records that consumers have read.
    pub read_count: u64,
    /// The partitions with a failed fsync since the last inspection. Their page cache is unreliable,
    /// and records that were only there may be lost.
    suspects: BTreeSet<TopicPartition>,
}

impl Oracle {
    /// Records a violation. Only the first one is kept.
    pub fn fail(&mut self, violation: impl Into<String>) {
        self.violation.get_or_insert(violation.into());
    }

    /// Returns the first violation that was found, if any.
    pub fn violation(&self) -> Option<&str> {
        self.violation.as_deref()
    }

    /// Registers a producer and returns its number.
    pub fn add_producer(&mut self, guarantee: Guarantee) -> u32 {
        self.guarantees.push(guarantee);
        u32::try_from(self.guarantees.len() - 1).expect("few producers")
    }

    /// Records a producer id from the broker, and checks that it was not issued before.
    pub fn on_producer_id(&mut self, id: i64) {
        if id < 0 || !self.producer_ids.insert(id) {
            self.fail(format!("producer id {id} was given out twice"));
        }
    }

    /// Registers a topic that is known to exist, and returns its index.
    pub fn add_topic(&mut self, name: &str, id: Uuid, contract: Contract, count: usize) -> usize {
        let partitions = vec![Partition::default(); count];
        let name = name.to_owned();
        self.topics.push(Topic { name, id, contract, is_being_deleted: false, partitions });
        self.topics.len() - 1
    }

    /// The partition's state.
    pub fn partition(&self, tp: TopicPartition) -> &Partition {
        &self.topics[tp.topic].partitions[tp.partition]
    }

    fn partition_mut(&mut self, tp: TopicPartition) -> &mut Partition {
        &mut self.topics[tp.topic].partitions[tp.partition]
    }

    /// Finds the topic with this id or, if the id is zero, the latest topic with this name.
    pub fn find(&self, name: &str, id: Uuid) -> Option<usize> {
        self.topics.iter().rposition(
            |topic| {
                if id.is_zero() { topic.name == name } else { topic.id == id }
            },
        )
    }

    /// Returns the partitions of all topics that are not being deleted.
    pub fn topic_partitions(&self) -> Vec<TopicPartition> {
        let topics = self.topics.iter().enumerate().filter(|(_, topic)| !topic.is_being_deleted);
        topics
            .flat_map(|(number, topic)| {
                let indexes = 0..topic.partitions.len();
                indexes.map(move |partition| TopicPartition { topic: number, partition })
            })
            .collect()
    }

    /// Records that the broker acknowledged a batch at `base_offset` with `acks=all`.
    pub fn on_acked(&mut self, tp: TopicPartition, base_offset: i64, ids: &[RecordId]) {
        self.on_acked_by_leader(tp, base_offset, ids);

        let partition = self.partition_mut(tp);
        partition.acked_by_all_end = partition.acked_by_all_end.max(base_offset + ids.len() as i64);
    }

    /// Records that the broker acknowledged a batch at `base_offset` with `acks=1`.
    pub fn on_acked_by_leader(&mut self, tp: TopicPartition, base_offset: i64, ids: &[RecordId]) {
        self.acked_count += ids.len() as u64;
        for (offset, &id) in (base_offset..).zip(ids) {
            self.observe(tp, offset, id);
        }

        let partition = self.partition_mut(tp);
        partition.acked_end = partition.acked_end.max(base_offset + ids.len() as i64);
    }

    /// Records that a consumer read a record.
    pub fn on_read(&mut self, tp: TopicPartition, offset: i64, id: RecordId) {
        self.read_count += 1;
        self.observe(tp, offset, id);
    }

    /// Checks the offsets that a Fetch or ListOffsets response reported for a partition.
    pub fn on_bounds(&mut self, tp: TopicPartition, log_start: i64, last_stable: i64, high: i64) {
        let partition = self.partition_mut(tp);
        let deletable_end = partition.deletable_end;
        if !(log_start <= last_stable && last_stable <= high) {
            self.fail(format!("{tp:?}: {log_start} ≤ {last_stable} ≤ {high} does not hold"));
        } else if log_start > deletable_end {
            self.fail(format!(
                "{tp:?}: the log starts at {log_start}, nothing beyond {deletable_end} was to go"
            ));
        }
    }

    /// Permits the deletion of the records below `offset`, which a client is about to request.
    pub fn on_delete_requested(&mut self, tp: TopicPartition, offset: i64) {
        let partition = self.partition_mut(tp);
        partition.deletable_end = partition.deletable_end.max(offset);
    }

    /// Records the log start offset from a DeleteRecords response, which no crash may undo.
    pub fn on_deleted(&mut self, tp: TopicPartition, log_start: i64) {
        let partition = self.partition_mut(tp);
        partition.log_start = partition.log_start.max(log_start);

        if log_start > partition.deletable_end {
            let end = partition.deletable_end;
            self.fail(format!("{tp:?}: deleted to {log_start}, asked for at most {end}"));
        }
    }

    /// Returns the lowest high watermark that the broker may report. By default, a record with
    /// `acks=1` is acknowledged before an earlier one's fsync, but it is not visible until then.
    pub fn visible_end(&self, tp: TopicPartition) -> i64 {
        match self.topics[tp.topic].contract {
            Contract::PageCache | Contract::Durable => self.partition(tp).acked_end,
            Contract::Auto => self.partition(tp).acked_by_all_end,
        }
    }

    /// Returns the offset below which the topic's contract protects all records from a power loss.
    pub fn durable_end(&self, tp: TopicPartition) -> i64 {
        match self.topics[tp.topic].contract {
            Contract::PageCache => 0,
            Contract::Durable => self.partition(tp).acked_end,
            Contract::Auto => self.partition(tp).acked_by_all_end,
        }
    }

    /// Checks the log end offset after a power loss, and forgets the records that the contract does
    /// not cover. Returns whether it permits any loss.
    pub fn on_power_loss(&mut self, tp: TopicPartition, end: i64) -> bool {
        let durable_end = self.durable_end(tp);
        if end < durable_end {
            self.fail(format!(
                "{tp:?}: ends at {end}, acknowledged as durable up to {durable_end}"
            ));
        }

        let may_lose = self.topics[tp.topic].contract != Contract::Durable;
        if may_lose {
            self.on_loss(tp, end);
        }
        may_lose
    }

    /// Forgets the records from `end` onwards after a failure that the contract does not cover.
    fn on_loss(&mut self, tp: TopicPartition, end: i64) {
        let partition = self.partition_mut(tp);
        let lost = partition.records.split_off(&end);
        partition.offsets.retain(|_, offset| *offset < end);
        partition.acked_end = partition.acked_end.min(end);
        partition.log_start = partition.log_start.min(end);
        partition.losses += u32::from(!lost.is_empty());
    }

    /// Records a failed fsync in the partition directory with this name.
    pub fn on_sync_failed(&mut self, directory: &str) {
        let Some((name, index)) = directory.rsplit_once('-') else { return };
        if let (Some(topic), Ok(partition)) = (self.find(name, Uuid::ZERO), index.parse()) {
            self.suspects.insert(TopicPartition { topic, partition });
        }
    }

    /// Whether an fsync has failed for the partition.
    pub fn is_suspect(&self, tp: TopicPartition) -> bool {
        self.suspects.contains(&tp)
    }

    /// Whether an fsync has failed for any partition.
    pub fn has_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    /// Clears the failed fsyncs after the logs have been inspected.
    pub fn clear_suspects(&mut self) {
        self.suspects.clear();
    }

    /// Checks that no acknowledged record lies beyond the log end offset `end`.
    pub fn on_end(&mut self, tp: TopicPartition, end: i64) {
        let acked_end = self.partition(tp).acked_end;
        if end < acked_end {
            self.fail(format!("{tp:?}: ends at {end}, acknowledged up to {acked_end}"));
        }
    }

    /// Records the record at an offset, and checks it against earlier observations.
    fn observe(&mut self, tp: TopicPartition, offset: i64, id: RecordId) {
        let guarantee = self.guarantees.get(id.producer as usize).copied();
        let Some(guarantee) = guarantee else {
            self.fail(format!("{tp:?} at {offset}: {id:?} of no producer"));
            return;
        };

        let partition = self.partition_mut(tp);
        match partition.records.insert(offset, id) {
            Some(before) if before != id => {
                self.fail(format!("{tp:?} at {offset}: {id:?}, and {before:?} before"));
                return;
            }
            Some(_) => return,
            None => {}
        }

        if guarantee == Guarantee::Any {
            return;
        }
        if let Some(other) = partition.offsets.insert(id, offset) {
            self.fail(format!("{tp:?}: {id:?} at {other} and at {offset}"));
            return;
        }
        if guarantee == Guarantee::OnceInOrder {
            self.check_order(tp, offset, id);
        }
    }

    /// Checks that the producer's previous record has a lower offset, and its next one a higher offset.
    fn check_order(&mut self, tp: TopicPartition, offset: i64, id: RecordId) {
        let partition = self.partition(tp);
        let is_same_producer = |(other, _): &(&RecordId, &i64)| other.producer == id.producer;
        let previous = partition.offsets.range(..id).next_back().filter(is_same_producer);
        let next_id = RecordId { number: id.number + 1, ..id };
        let next = partition.offsets.range(next_id..).next().filter(is_same_producer);

        let too_late = previous.filter(|&(_, &other_offset)| other_offset > offset);
        let too_early = next.filter(|&(_, &other_offset)| other_offset < offset);
        if let Some((other, other_offset)) = too_late.or(too_early) {
            self.fail(format!("{tp:?}: {id:?} at {offset}, but {other:?} at {other_offset}"));
        }
    }
}

impl Partition {
    /// Returns the offset after the last acknowledged record.
    pub const fn acked_end(&self) -> i64 {
        self.acked_end
    }

    /// Returns the offset after the last known record.
    pub fn known_end(&self) -> i64 {
        self.records.last_key_value().map_or(0, |(offset, _)| offset + 1)
    }

    /// Returns the highest log start offset that the broker may report.
    pub const fn deletable_end(&self) -> i64 {
        self.deletable_end
    }

    /// Returns the lowest log start offset that the broker may report.
    pub const fn log_start(&self) -> i64 {
        self.log_start
    }

    /// Returns how often records were lost in a way that the contract allows.
    pub const fn losses(&self) -> u32 {
        self.losses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: TopicPartition = TopicPartition { topic: 0, partition: 0 };

    /// Returns an oracle in which producer 0 is idempotent and producer 1 may duplicate records.
    fn oracle() -> Oracle {
        let mut oracle = Oracle::default();
        oracle.add_topic("t", Uuid(1), Contract::PageCache, 1);
        oracle.add_producer(Guarantee::OnceInOrder);
        oracle.add_producer(Guarantee::Any);
        oracle
    }

    fn ids(producer: u32, numbers: std::ops::Range<u32>) -> Vec<RecordId> {
        numbers.map(|number| RecordId { producer, number }).collect()
    }

    #[test]
    fn a_second_record_at_an_offset_is_a_violation() {
        let mut oracle = oracle();
        oracle.on_acked(PARTITION, 5, &ids(0, 0..3));
        oracle.on_read(PARTITION, 6, ids(0, 1..2)[0]);
        assert_eq!(oracle.violation(), None);

        oracle.on_read(PARTITION, 7, ids(1, 2..3)[0]);
        assert!(oracle.violation().is_some());
    }

    #[test]
    fn a_doubled_or_misplaced_record_of_an_idempotent_producer_is_a_violation() {
        // Producer 0 is idempotent, and producer 1 is not.
        let mut doubled = oracle();
        doubled.on_acked(PARTITION, 0, &ids(0, 0..2));
        doubled.on_read(PARTITION, 9, ids(0, 1..2)[0]);
        assert!(doubled.violation().is_some());

        let mut misplaced = oracle();
        misplaced.on_acked(PARTITION, 4, &ids(0, 3..5));
        misplaced.on_acked(PARTITION, 6, &ids(0, 1..2));
        assert!(misplaced.violation().is_some());

        let mut plain = oracle();
        plain.on_acked(PARTITION, 0, &ids(1, 0..2));
        plain.on_acked(PARTITION, 2, &ids(1, 0..2));
        assert_eq!(plain.violation(), None, "a plain producer may repeat itself");
    }

    #[test]
    fn an_end_below_the_acknowledged_is_a_violation_unless_the_contract_lost_it() {
        let mut oracle = oracle();
        oracle.on_acked(PARTITION, 0, &ids(0, 0..10));
        oracle.on_loss(PARTITION, 6);
        oracle.on_end(PARTITION, 6);
        oracle.on_read(PARTITION, 6, ids(1, 0..1)[0]);
        assert_eq!(oracle.violation(), None);

        oracle.on_end(PARTITION, 5);
        assert!(oracle.violation().is_some());
    }

    #[test]
    fn the_default_contract_may_lose_only_what_follows_the_last_acks_all_record() {
        let mut oracle = oracle();
        oracle.topics[0].contract = Contract::Auto;
        oracle.on_acked(PARTITION, 0, &ids(0, 0..5));
        oracle.on_acked_by_leader(PARTITION, 5, &ids(1, 0..5));
        oracle.on_power_loss(PARTITION, 5);
        assert_eq!(oracle.violation(), None);

        oracle.on_power_loss(PARTITION, 4);
        assert!(oracle.violation().is_some());
    }

    #[test]
    fn a_log_start_beyond_the_requested_deletion_is_a_violation() {
        let mut oracle = oracle();
        oracle.on_acked(PARTITION, 0, &ids(0, 0..10));
        oracle.on_delete_requested(PARTITION, 4);
        oracle.on_bounds(PARTITION, 4, 10, 10);
        assert_eq!(oracle.violation(), None);

        oracle.on_bounds(PARTITION, 5, 10, 10);
        assert!(oracle.violation().is_some());
    }
}

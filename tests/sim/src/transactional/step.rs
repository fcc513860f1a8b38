//! The steps of a transaction: the request for each step in each protocol version, and the meaning
//! of its response.

use millrace_engine::{ProducerId, ProducerStamp};
use millrace_net::ErrorCode;
use millrace_net::messages::add_offsets_to_txn::AddOffsetsToTxnRequest;
use millrace_net::messages::add_partitions_to_txn::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnTopic,
};
use millrace_net::messages::end_txn::EndTxnRequest;
use millrace_net::messages::offset_commit::OffsetCommitRequest;
use millrace_net::messages::produce::ProduceRequest;
use millrace_net::messages::txn_offset_commit::TxnOffsetCommitRequest;

use super::line::{Line, Machines};
use super::wire::{self, ID, TOPIC, error_of};
use crate::link::Link;

/// What a process speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    /// KIP-98.
    V1,
    /// The same with a TxnOffsetCommit that knows no coordinator that is loading.
    Old,
    /// KIP-890.
    V2,
    /// Writes by KIP-890 and ends by KIP-98: as when another process commits what one has left open.
    Mixed,
}

/// One request of a transaction.
#[derive(Clone, Debug)]
pub(super) enum Step {
    /// Its partitions are told.
    Add(Vec<i32>),
    /// A batch goes to a partition: the transaction's number, or one that only follows that.
    Write { partition: i32, sequence: i32, number: Option<u64> },
    /// Its group is told.
    AddGroup,
    /// Its number becomes the group's offset.
    Commit(u64),
    /// Whether it is to count.
    End(bool),
}

/// A step as somebody sends it.
#[derive(Clone, Debug)]
pub(super) struct Sent {
    pub(super) step: Step,
    pub(super) producer: (i64, i16),
    pub(super) dialect: Dialect,
    /// A planted bug: a record or an offset goes without its transaction.
    pub(super) is_loose: bool,
}

/// What is said to a step.
pub(super) struct Reply {
    pub(super) error: ErrorCode,
    /// Id and epoch with which the process goes on, if it was told any.
    pub(super) given: Option<(i64, i16)>,
}

impl Sent {
    /// Puts it on the line.
    pub(super) fn send<A>(&self, machines: &mut dyn Machines, line: &mut Line<A>) {
        let (producer_id, producer_epoch) = self.producer;
        let transactional_id = ID.to_owned();
        let (produce, commit, end) = match self.dialect {
            Dialect::V1 => (11, 4, 3),
            Dialect::Old => (7, 1, 1),
            Dialect::V2 => (12, 5, 5),
            Dialect::Mixed => (12, 5, 4),
        };
        match self.step {
            Step::Add(ref partitions) => {
                let (name, partitions) = (TOPIC.to_owned(), partitions.clone());
                let request = AddPartitionsToTxnRequest {
                    v3_and_below_transactional_id: transactional_id,
                    v3_and_below_producer_id: producer_id,
                    v3_and_below_producer_epoch: producer_epoch,
                    v3_and_below_topics: vec![AddPartitionsToTxnTopic { name, partitions }],
                    ..AddPartitionsToTxnRequest::default()
                };
                line.send(machines, &request, 3);
            }
            Step::Write { partition, sequence: base_sequence, number } => {
                let stamp = ProducerStamp {
                    id: ProducerId(producer_id),
                    epoch: producer_epoch,
                    base_sequence,
                };
                let request = wire::write(partition, number, (!self.is_loose).then_some(stamp));
                line.send(machines, &request, produce);
            }
            Step::AddGroup => {
                let group_id = wire::GROUP.to_owned();
                let request = AddOffsetsToTxnRequest {
                    transactional_id,
                    producer_id,
                    producer_epoch,
                    group_id,
                };
                line.send(machines, &request, 3);
            }
            Step::Commit(number) if self.is_loose => {
                line.send(machines, &wire::loose_commit(number.cast_signed()), 8);
            }
            Step::Commit(number) => {
                line.send(machines, &wire::commit(self.producer, number.cast_signed()), commit);
            }
            Step::End(committed) => {
                let request =
                    EndTxnRequest { transactional_id, producer_id, producer_epoch, committed };
                line.send(machines, &request, end);
            }
        }
    }

    /// Reads its answer.
    pub(super) fn reply(&self, link: &mut Link, frame: &[u8]) -> Result<Reply, String> {
        let mut given = None;
        let code = match self.step {
            Step::Add(_) => {
                let response = link.take::<AddPartitionsToTxnRequest>(frame)?;
                let topic = response.results_by_topic_v3_and_below.first().ok_or("no topic")?;
                topic.results_by_partition.first().ok_or("no partition")?.partition_error_code
            }
            Step::Write { .. } => {
                let response = link.take::<ProduceRequest>(frame)?;
                let topic = response.responses.first().ok_or("no topic in the answer")?;
                topic.partition_responses.first().ok_or("no partition")?.error_code
            }
            Step::AddGroup => link.take::<AddOffsetsToTxnRequest>(frame)?.error_code,
            Step::Commit(_) if self.is_loose => {
                let response = link.take::<OffsetCommitRequest>(frame)?;
                let topic = response.topics.first().ok_or("no topic in the answer")?;
                topic.partitions.first().ok_or("no partition")?.error_code
            }
            Step::Commit(_) => {
                let response = link.take::<TxnOffsetCommitRequest>(frame)?;
                let topic = response.topics.first().ok_or("no topic in the answer")?;
                let code = topic.partitions.first().ok_or("no partition")?.error_code;
                if self.dialect == Dialect::Old
                    && code == ErrorCode::CoordinatorLoadInProgress.code()
                {
                    return Err("an old client dies of a coordinator that is loading".to_owned());
                }
                code
            }
            Step::End(_) => {
                let response = link.take::<EndTxnRequest>(frame)?;
                let is_reported = response.error_code == 0 && self.dialect == Dialect::V2;
                given = is_reported.then_some((response.producer_id, response.producer_epoch));
                response.error_code
            }
        };
        Ok(Reply { error: error_of(code)?, given })
    }
}

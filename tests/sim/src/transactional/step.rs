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

use super::connection::{Connection, Machines};
use super::wire::{self, ID, TOPIC};
use crate::link::{Link, error_of};

/// The variant of the transaction protocol that a process uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    /// KIP-98.
    V1,
    /// KIP-98 with a version of TxnOffsetCommit that cannot handle a loading coordinator.
    Old,
    /// KIP-890.
    V2,
    /// Writes by KIP-890 and ends by KIP-98: as when another process commits what one has left open.
    Mixed,
}

/// One request of a transaction.
#[derive(Clone, Debug)]
pub(super) enum Step {
    /// AddPartitionsToTxn.
    Add(Vec<i32>),
    /// A batch with the transaction's number, or a filler batch that follows it.
    Write { partition: i32, sequence: i32, number: Option<u64> },
    /// AddOffsetsToTxn.
    AddGroup,
    /// TxnOffsetCommit, with the transaction's number as the offset.
    Commit(u64),
    /// EndTxn, and whether it commits.
    End(bool),
}

/// A step with the identity and the protocol of its sender.
#[derive(Clone, Debug)]
pub(super) struct Sent {
    pub(super) step: Step,
    pub(super) producer: (i64, i16),
    pub(super) dialect: Dialect,
    /// A planted bug: a record or an offset goes without its transaction.
    pub(super) is_loose: bool,
}

/// The result of a step.
pub(super) struct Reply {
    pub(super) error: ErrorCode,
    /// The producer id and epoch for the next transaction, if the response has them.
    pub(super) issued: Option<(i64, i16)>,
}

impl Sent {
    /// Sends the step's request.
    pub(super) fn send<A>(&self, machines: &mut dyn Machines, connection: &mut Connection<A>) {
        let (producer_id, producer_epoch) = self.producer;
        let transactional_id = ID.to_owned();
        let (produce_version, commit_version, end_version) = match self.dialect {
            Dialect::V1 => (11, 4, 3),
            Dialect::Old => (7, 1, 1),
            Dialect::V2 => (12, 5, 5),
            Dialect::Mixed => (12, 5, 4),
        };

        match self.step {
            Step::Add(ref partitions) => {
                let name = TOPIC.to_owned();
                let partitions = partitions.clone();
                let request = AddPartitionsToTxnRequest {
                    v3_and_below_transactional_id: transactional_id,
                    v3_and_below_producer_id: producer_id,
                    v3_and_below_producer_epoch: producer_epoch,
                    v3_and_below_topics: vec![AddPartitionsToTxnTopic { name, partitions }],
                    ..AddPartitionsToTxnRequest::default()
                };
                connection.send(machines, &request, 3);
            }
            Step::Write { partition, sequence: base_sequence, number } => {
                let stamp = ProducerStamp {
                    id: ProducerId(producer_id),
                    epoch: producer_epoch,
                    base_sequence,
                };
                let stamp = if self.is_loose { None } else { Some(stamp) };
                let request = wire::produce_request(partition, number, stamp);
                connection.send(machines, &request, produce_version);
            }
            Step::AddGroup => {
                let group_id = wire::GROUP.to_owned();
                let request = AddOffsetsToTxnRequest {
                    transactional_id,
                    producer_id,
                    producer_epoch,
                    group_id,
                };
                connection.send(machines, &request, 3);
            }
            Step::Commit(number) if self.is_loose => {
                connection.send(machines, &wire::plain_commit_request(number.cast_signed()), 8);
            }
            Step::Commit(number) => {
                let request =
                    wire::commit_request(producer_id, producer_epoch, number.cast_signed());
                connection.send(machines, &request, commit_version);
            }
            Step::End(committed) => {
                let request =
                    EndTxnRequest { transactional_id, producer_id, producer_epoch, committed };
                connection.send(machines, &request, end_version);
            }
        }
    }

    /// Decodes the step's response.
    pub(super) fn reply(&self, link: &mut Link, frame: &[u8]) -> Result<Reply, String> {
        let mut issued = None;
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
                if response.error_code == 0 && self.dialect == Dialect::V2 {
                    issued = Some((response.producer_id, response.producer_epoch));
                }
                response.error_code
            }
        };

        Ok(Reply { error: error_of(code)?, issued })
    }
}

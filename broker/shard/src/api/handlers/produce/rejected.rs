//! Reports the Produce requests whose records are lost unless the producer's operator intervenes.

use std::net::IpAddr;

use millrace_io::slab::Key;
use millrace_net::header::RequestHeader;
use millrace_net::messages::produce::{PartitionProduceResponse, ProduceResponse};
use millrace_net::{ApiKey, ErrorCode};
use millrace_wire::{Reader, WireError};

use super::Waiting;
use crate::api::Handler;
use crate::context::{AppendFailure, MISSING_PARTITION, PartitionId, Rejection};

/// Older versions carry the message formats before Kafka 0.11.
const RECORD_BATCHES_FROM: i16 = 3;

/// The client that has sent a request.
#[derive(Debug)]
pub(super) struct Sender {
    client_id: String,
    host: IpAddr,
}

impl Handler<'_> {
    #[cold]
    pub(super) fn sender_of(&self, client: Key) -> Option<Box<Sender>> {
        let client = self.network.client(client)?;
        let client_id = client.client_id().unwrap_or_default().to_owned();
        Some(Box::new(Sender { client_id, host: client.peer.ip() }))
    }

    /// Stores the failure of a batch that does not reach its partition.
    #[cold]
    pub(super) fn add_failure(&self, waiting: &mut Waiting, item: u32, failure: AppendFailure) {
        waiting.failures.push((item, failure));
        if waiting.sender.is_none() {
            waiting.sender = self.sender_of(waiting.to.client);
        }
    }

    /// Reports the final errors of a response.
    pub(super) fn report_rejections(
        &mut self,
        response: &ProduceResponse,
        acks: i16,
        sender: Option<&Sender>,
    ) {
        let sender = sender.map(|sender| (sender.client_id.as_str(), sender.host));
        for topic in &response.responses {
            // From version 13 on, a request identifies topics by id.
            let name = match self.cx.image.topic_by_id(topic.topic_id) {
                Some(known) => known.name.to_string(),
                None if topic.topic_id.is_zero() => topic.name.clone(),
                None => self.cx.deleted_topics.name_of(topic.topic_id),
            };

            for result in topic.partition_responses.iter().filter(|result| result.error_code != 0) {
                let error = ErrorCode::from_code(result.error_code);
                let error = error.unwrap_or(ErrorCode::UnknownServerError);
                let cause = cause(result, error, acks);
                let rejection = Rejection { topic: &name, sender, error, cause: &cause };
                if is_final(error, acks) {
                    self.cx.report_rejection(rejection);
                } else if [ErrorCode::UnknownTopicOrPartition, ErrorCode::UnknownTopicId]
                    .contains(&error)
                {
                    self.cx.report_missing_partition(
                        rejection,
                        PartitionId::new(topic.topic_id, result.index),
                    );
                }
            }
        }
    }

    /// Reports a frame for which the connection is closed, if it is a Produce request.
    #[cold]
    pub(crate) fn report_refused_frame(&mut self, client: Key, frame: &[u8]) {
        if !frame.starts_with(&ApiKey::Produce.code().to_be_bytes()) {
            return;
        }
        let mut reader = Reader::new(frame);
        // Without a valid header, these are the bytes of another protocol.
        let Ok(header) = RequestHeader::decode(&mut reader) else { return };

        let mut topic = "";
        let (error, cause) = if (0..RECORD_BATCHES_FROM).contains(&header.version) {
            topic = first_legacy_topic(&mut reader).unwrap_or_default();
            (ErrorCode::UnsupportedVersion, "the client uses the protocol of Kafka 0.10 or older")
        } else if self.network.is_locked_out(self.cx, client) {
            (ErrorCode::ClusterAuthorizationFailed, "this listener refuses anonymous clients")
        } else {
            let cause = "the connection was closed, because the request is malformed or not served \
                         on this listener, or too many requests are waiting";
            (ErrorCode::InvalidRequest, cause)
        };

        let client_id = header.client_id.unwrap_or_default();
        let sender = self.network.client(client).map(|client| (client_id, client.peer.ip()));
        self.cx.report_rejection(Rejection { topic, sender, error, cause });
    }
}

/// Reads the name of the first topic from the body of a request in versions 0 to 2.
fn first_legacy_topic<'a>(reader: &mut Reader<'a>) -> Result<&'a str, WireError> {
    let _acks = reader.i16()?;
    let _timeout_ms = reader.i32()?;
    let _topic_count = reader.i32()?;
    Ok(reader.nullable_string()?.unwrap_or_default())
}

/// Returns whether sending the batch again does not happen or does not help.
fn is_final(error: ErrorCode, acks: i16) -> bool {
    // A producer with acks=0 never learns of an error, and a corrupt batch stays corrupt.
    if acks == 0 || error == ErrorCode::CorruptMessage {
        return true;
    }

    // An idempotent producer recovers from a gap by sending its batches again.
    !error.is_retriable() && error != ErrorCode::OutOfOrderSequenceNumber
}

/// Returns the most specific explanation of an error.
fn cause(result: &PartitionProduceResponse, error: ErrorCode, acks: i16) -> String {
    let of_record =
        result.record_errors.first().and_then(|record| record.batch_index_error_message.as_deref());
    if let Some(message) = of_record.or(result.error_message.as_deref()) {
        if error == ErrorCode::InvalidTimestamp {
            return format!(
                "{message}; check the client's clock, and the topic's message.timestamp.after.max.ms \
                 and message.timestamp.before.max.ms"
            );
        }
        return message.to_owned();
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the other codes explain themselves")]
    let text = match error {
        ErrorCode::TopicAuthorizationFailed => "no ACL allows the client to write to the topic",
        ErrorCode::TransactionalIdAuthorizationFailed => {
            "the transactional id is missing, or no ACL allows the client to use it"
        }
        ErrorCode::InvalidRequiredAcks => "acks must be 0, 1 or all",
        ErrorCode::RecordListTooLarge => "the batch is larger than segment.bytes",
        ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId => MISSING_PARTITION,
        _ if acks == 0 => "the producer uses acks=0, so it does not retry",
        _ => "producers do not retry after this error",
    };
    text.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_that_a_retry_repairs_is_final_only_without_acknowledgements() {
        for error in [ErrorCode::NotLeaderOrFollower, ErrorCode::OutOfOrderSequenceNumber] {
            assert_eq!([-1, 0, 1].map(|acks| is_final(error, acks)), [false, true, false]);
        }
        for error in [ErrorCode::MessageTooLarge, ErrorCode::CorruptMessage] {
            assert!(is_final(error, -1));
        }
    }
}

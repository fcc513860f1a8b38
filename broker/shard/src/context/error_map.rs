//! Maps internal errors to Kafka error codes.
//!
//! Each match is exhaustive, so a new error variant does not compile until it has a code.

use millrace_engine::{
    AppendError, CompressionError, ProduceError, ProducerError, RejectionReason,
};
use millrace_net::ErrorCode;

use crate::context::partition::AppendFailure;

/// Maps the error of a failed log append.
pub(crate) fn append_error(error: &AppendError) -> (ErrorCode, Option<String>) {
    match error {
        AppendError::NotReady => (ErrorCode::LeaderNotAvailable, None),
        AppendError::NoSpace => {
            let message = "the disk is full, or the broker has reached its limit on open files";
            (ErrorCode::KafkaStorageError, Some(message.to_owned()))
        }
        AppendError::Failed => {
            (ErrorCode::KafkaStorageError, Some("the partition's log has failed".to_owned()))
        }
        AppendError::Closed => (ErrorCode::NotLeaderOrFollower, None),
        AppendError::TooLarge => (ErrorCode::RecordListTooLarge, None),
        AppendError::QueueFull => (ErrorCode::RequestTimedOut, None),
        AppendError::Producer(error) => producer_error(error),
    }
}

fn producer_error(error: &ProducerError) -> (ErrorCode, Option<String>) {
    let code = match error {
        ProducerError::InvalidEpoch { .. } => ErrorCode::InvalidProducerEpoch,
        ProducerError::OutOfOrder { .. } | ProducerError::NewEpochNotAtZero { .. } => {
            ErrorCode::OutOfOrderSequenceNumber
        }
        ProducerError::NotTransactional { .. } => ErrorCode::InvalidTxnState,
        ProducerError::CoordinatorFenced { .. } => ErrorCode::TransactionCoordinatorFenced,
        ProducerError::TooManyProducers { .. } => ErrorCode::ThrottlingQuotaExceeded,
    };
    (code, Some(error.to_string()))
}

/// Returns the message for a rejected record. Clients display it, so the common mistake has Kafka's
/// wording.
fn rejection_message(reason: RejectionReason, topic: &str, index: i32) -> String {
    match reason {
        RejectionReason::NoKey => format!(
            "Compacted topic cannot accept message without key in topic partition {topic}-{index}"
        ),
        RejectionReason::Timestamp { .. } | RejectionReason::LogAppendTime => reason.to_string(),
    }
}

/// Maps the error of a batch that was rejected before it reached a log. `topic` and `index` name
/// the partition in the message.
pub(crate) fn produce_error(error: &ProduceError, topic: &str, index: i32) -> AppendFailure {
    let code = match error {
        ProduceError::Empty
        | ProduceError::ManyBatches
        | ProduceError::OldMagic { .. }
        | ProduceError::BaseOffset { .. }
        | ProduceError::OffsetRange { .. }
        | ProduceError::RecordCount { .. }
        | ProduceError::CountMismatch { .. }
        | ProduceError::Control
        | ProduceError::Sequence { .. }
        | ProduceError::RecordTooLarge { .. }
        | ProduceError::Body(_) => ErrorCode::InvalidRecord,
        ProduceError::Corrupt(_) | ProduceError::Crc { .. } => ErrorCode::CorruptMessage,
        ProduceError::ZstdTooEarly { .. } | ProduceError::UnknownCodec { .. } => {
            ErrorCode::UnsupportedCompressionType
        }
        ProduceError::TooLarge { .. } => ErrorCode::MessageTooLarge,
        ProduceError::Compression(CompressionError::TooLarge { .. }) => ErrorCode::MessageTooLarge,
        ProduceError::Compression(CompressionError::Unsupported { .. }) => {
            ErrorCode::UnsupportedCompressionType
        }
        ProduceError::Compression(CompressionError::Corrupt { .. }) => ErrorCode::InvalidRecord,
        ProduceError::Rejected { is_about_time: true, .. } => ErrorCode::InvalidTimestamp,
        ProduceError::Rejected { .. } => ErrorCode::InvalidRecord,
    };

    let records = if let ProduceError::Rejected { rejections, .. } = error {
        let message = |reason| Some(rejection_message(reason, topic, index));
        rejections.iter().map(|rejected| (rejected.index, message(rejected.reason))).collect()
    } else {
        Vec::new()
    };
    AppendFailure { error: code, message: Some(error.to_string()), records, log_start_offset: -1 }
}

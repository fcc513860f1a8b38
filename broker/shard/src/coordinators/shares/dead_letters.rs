//! Writes rejected and exhausted records to their group's dead-letter topic (KIP-1191).
//!
//! The records are stored as archiving first, so the next leader repeats a write that may not have
//! happened. As in Kafka, they are archived even if the write fails.

use std::collections::VecDeque;

use millrace_engine::{
    BatchBuilder, BatchIter, BatchSpec, Header, OpenBatch, Origin, ProduceError, ProducerRules,
    ValidatedBatch, validate,
};
use millrace_io::Mono;
use millrace_logging::target;
use millrace_net::ErrorCode;
use millrace_replication::config_key::parse_bool;
use millrace_replication::controller::NewTopic;
use millrace_share::{DeadLetter, ShareError, ShareKey, Window};
use millrace_wire::Uuid;
use tracing::warn;

use super::client::Payload;
use super::partition::{Env, Task};
use super::settings::Settings;
use crate::context::{Context, OwnerRequest, OwnerResponse, PartitionRead};

/// The topic setting without which a topic takes no dead letters.
const ENABLE: &str = "errors.deadletterqueue.group.enable";
/// The size limit of a batch of several dead letters, unless the topic's is lower.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// An upper bound on what a dead letter adds to a batch besides its key, its value and two names.
const OVERHEAD_BYTES: usize = 384;
/// Records are not copied from a batch that decompresses to more than this.
const SOURCE_BYTES_MAX: usize = 64 << 20;
/// A read of records in the remote tier is repeated at this interval, and at most this often.
const RETRY_MS: u64 = 50;
const RETRIES_MAX: u32 = 300;

/// The dead letters of a share partition. The first one may be in progress.
#[derive(Debug, Default)]
pub(super) struct DeadLetters {
    queue: VecDeque<DeadLetter>,
    is_busy: bool,
    /// When the read of the first dead letter's records is repeated, and how often it has been.
    pub retry_at: Option<Mono>,
    retries: u32,
    /// The last write has failed, and that was logged.
    is_failing: bool,
}

/// Why dead letters cannot be written to their topic.
#[derive(Debug, thiserror::Error)]
enum TopicError {
    #[error("the topic name '{name}' must start with '{prefix}', and not with '__'")]
    InvalidName { name: String, prefix: String },
    #[error("topic {0} needs {setting}=true", setting = ENABLE)]
    NotEnabled(String),
    #[error("topic {0} does not exist")]
    Missing(String),
    #[error("topic {topic} rejects the batch: {error}")]
    Rejected { topic: String, error: ProduceError },
}

/// Returns the specification with which a dead-letter topic is created.
pub(super) fn new_topic(name: &str) -> NewTopic {
    let configs = [(ENABLE, "true"), ("message.timestamp.type", "CreateTime")];
    NewTopic {
        name: name.to_owned(),
        id: Uuid::ZERO,
        partitions: -1,
        replication_factor: -1,
        assignments: Vec::new(),
        configs: configs.map(|(name, value)| (name.to_owned(), Some(value.to_owned()))).into(),
    }
}

/// Checks that a topic may take dead letters, which no client's ACLs cover.
fn check_topic(cx: &Context, name: &str) -> Result<(), TopicError> {
    let prefix = &cx.settings.dead_letter_prefix;
    if name.is_empty() || name.starts_with("__") || !name.starts_with(prefix) {
        return Err(TopicError::InvalidName { name: name.to_owned(), prefix: prefix.clone() });
    }

    let is_enabled = cx.image.topic_config(name).and_then(|config| parse_bool(config.get(ENABLE)?));

    match cx.image.topic(name) {
        Some(_) if is_enabled != Some(true) => Err(TopicError::NotEnabled(name.to_owned())),
        None if !cx.settings.creates_dead_letter_topics => {
            Err(TopicError::Missing(name.to_owned()))
        }
        _ => Ok(()),
    }
}

impl DeadLetters {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Adds dead letters whose state is stored.
    pub(super) fn extend(&mut self, dead_letters: Vec<DeadLetter>) {
        self.queue.extend(dead_letters);
    }

    /// Starts on the next dead letter, unless one is in progress.
    pub(super) fn advance(&mut self, env: &mut Env<'_>, share_key: &ShareKey, settings: &Settings) {
        if self.retry_at.take_if(|at| *at <= env.cx.now.mono).is_some() {
            self.is_busy = false;
        }
        if self.is_busy {
            return;
        }
        let Some(dead_letter) = self.queue.front() else { return };

        self.is_busy = true;
        if settings.copies_records {
            // A limit of one byte returns exactly the batch that contains the offset.
            let bytes_max = 1;
            let read_committed = false;
            let read = PartitionRead::at(dead_letter.offsets.start, bytes_max, read_committed);
            env.request(Task::Copy, OwnerRequest::Read(read));
        } else {
            self.write(env, share_key, settings, &[]);
        }
    }

    /// Handles a read that has returned no records. The remote tier may still be downloading them.
    pub(super) fn on_empty_read(
        &mut self,
        env: &mut Env<'_>,
        share_key: &ShareKey,
        settings: &Settings,
    ) {
        let log = env.replicas.partitions().get(env.id).map(|partition| &partition.log);
        let remote = log.map_or(0..0, |log| log.log_start_offset().0..log.local_start_offset().0);
        let is_remote =
            self.queue.front().is_some_and(|first| remote.contains(&first.offsets.start));

        if is_remote && self.retries < RETRIES_MAX {
            self.retries += 1;
            self.retry_at = Some(env.cx.now.mono.plus_ms(RETRY_MS));
        } else {
            self.write(env, share_key, settings, &[]);
        }
    }

    /// Writes one batch for the first offsets. `source` has the batch of their records, or is empty.
    pub(super) fn write(
        &self,
        env: &mut Env<'_>,
        share_key: &ShareKey,
        settings: &Settings,
        source: &[u8],
    ) {
        let Some(dead_letter) = self.queue.front() else { return };

        let cx = &mut *env.cx;
        let topic = settings.dead_letter_topic.clone();
        let info = cx.topics.by_name(&cx.setup, &cx.image, &topic);
        let bytes_max = info.as_ref().map_or(usize::MAX, |info| info.rules.message_bytes_max);

        let build =
            |builder: BatchBuilder| builder.build().expect("an uncompressed batch always builds");
        let builder = encode(cx, share_key, dead_letter, source, bytes_max.min(BATCH_BYTES_MAX));
        let task = Task::DeadLetters(dead_letter.offsets.start + i64::from(builder.record_count()));
        let mut bytes = build(builder);
        if bytes.len() > bytes_max {
            // The batch has one record, which is too large to copy. Its headers still locate it.
            bytes = build(encode(cx, share_key, dead_letter, &[], 0));
        }

        let batch = check_topic(cx, &topic).and_then(|()| match info {
            Some(info) => validate(&bytes, Origin::Coordinator, &info.rules, cx.now.wall)
                .map_err(|error| TopicError::Rejected { topic: topic.clone(), error }),
            // The call creates the missing topic, so there are no rules to validate against yet.
            None => Ok(ValidatedBatch::trusted(bytes, ProducerRules::Sequenced)),
        });

        match batch {
            Ok(batch) => {
                env.call(task, Payload::DeadLetters { topic, source: share_key.partition, batch });
            }
            Err(error) => {
                let error = ShareError {
                    code: ErrorCode::InvalidConfig,
                    message: error.to_string().into(),
                };
                let ticket = env.ticket(task);
                env.cx.respond(ticket, OwnerResponse::ShareState(Box::new(Err(error))));
            }
        }
    }

    /// Archives the offsets below `end` of the first dead letter.
    pub(super) fn on_written(
        &mut self,
        env: &Env<'_>,
        share_key: &ShareKey,
        window: &mut Window,
        end: i64,
        result: Result<(), ShareError>,
    ) {
        // Shutdown cuts the retries short, so the next leader has to write these records.
        if result.is_err() && env.cx.is_stopping() {
            return;
        }
        let Some(dead_letter) = self.queue.front_mut() else { return };

        let first = std::mem::replace(&mut dead_letter.offsets.start, end);
        self.queue.pop_front_if(|front| front.offsets.is_empty());
        window.archive(first..end);

        let counters = &env.cx.counters;
        let counter = if result.is_ok() {
            &counters.share_dead_letters
        } else {
            &counters.share_dead_letters_failed
        };
        counter.add(end.abs_diff(first));
        if let Err(error) = &result
            && !self.is_failing
        {
            warn!(
                target: target::COORDINATOR,
                share_partition = %share_key,
                offset = first,
                "records are archived without a dead letter: {}", error.message
            );
        }

        self.is_busy = false;
        self.retries = 0;
        self.is_failing = result.is_err();
    }
}

/// Encodes a record for the first offset of `dead_letter`, and for as many more as fit.
fn encode(
    cx: &Context,
    share_key: &ShareKey,
    dead_letter: &DeadLetter,
    source: &[u8],
    bytes_max: usize,
) -> BatchBuilder {
    // The offsets end with the source batch, because later records need another read.
    let source = BatchIter::new(source).next();
    let end = source
        .map_or(i64::MAX, |batch| batch.header.next_offset().0)
        .clamp(dead_letter.offsets.start + 1, dead_letter.offsets.end);
    let open = source
        .filter(|batch| !batch.header.is_control())
        .and_then(|batch| OpenBatch::open(&batch, SOURCE_BYTES_MAX).ok());
    let records = open.iter().flat_map(|batch| batch.records().map_while(Result::ok));
    let mut records =
        records.skip_while(|record| record.offset.0 < dead_letter.offsets.start).peekable();

    let topic = cx.image.topic_by_id(share_key.topic).map_or("", |topic| &topic.name);
    // Applications match these texts, which are Kafka's.
    let cause = if dead_letter.is_rejected {
        "Offset rejected by client."
    } else {
        "Offset delivery count exceeded the threshold."
    };

    let mut builder = BatchBuilder::new(BatchSpec::default());
    for offset in dead_letter.offsets.start..end {
        let record = records.next_if(|entry| entry.offset.0 == offset);
        let (key, value) =
            record.map_or((None, None), |entry| (entry.record.key, entry.record.value));
        let copied: usize = [key, value].iter().flatten().map(|bytes| bytes.len()).sum();
        let size = copied + topic.len() + share_key.group.len() + OVERHEAD_BYTES;
        if builder.record_count() > 0 && builder.uncompressed_bytes() + size > bytes_max {
            break;
        }

        let headers = [
            ("__dlq.errors.topic", topic),
            ("__dlq.errors.partition", &share_key.partition.to_string()),
            ("__dlq.errors.offset", &offset.to_string()),
            ("__dlq.errors.group", &share_key.group),
            ("__dlq.errors.delivery.count", &dead_letter.delivery_count.to_string()),
            ("__dlq.errors.message", cause),
        ];
        let headers = headers
            .map(|(key, value)| Header { key: key.as_bytes(), value: Some(value.as_bytes()) });
        builder.append(cx.now.wall.0, key, value, &headers);
    }
    builder
}

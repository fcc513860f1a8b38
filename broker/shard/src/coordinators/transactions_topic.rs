//! The `__transaction_state` topic, which stores the state of each transactional id.
//!
//! Like the offsets topic, it is created with Kafka's settings when a client first looks for a
//! coordinator.

use millrace_config::{View, setting};
use millrace_engine::{BatchBuilder, BatchSpec, ProducerRules, ValidatedBatch};
use millrace_io::Now;
use millrace_replication::Image;
use millrace_replication::controller::NewTopic;
use millrace_transactions::{TRANSACTION_TOPIC, TxnConfig};

use crate::coordinators::offsets_topic::{SizeSettings, internal_topic, min_isr_of};

/// Returns the specification with which the topic is created.
pub(crate) fn new_topic(view: &View<'_>, image: &Image) -> NewTopic {
    let size = SizeSettings {
        partitions: setting!("transaction.state.log.num.partitions"),
        replication_factor: setting!("transaction.state.log.replication.factor"),
        segment_bytes: setting!("transaction.state.log.segment.bytes"),
    };
    let mut topic = internal_topic(view, image, TRANSACTION_TOPIC, size);

    let config = |name: &str, value: String| (name.to_owned(), Some(value));
    let min_isr = min_isr_of(view, &topic, setting!("transaction.state.log.min.isr"));
    topic.configs.extend([
        config("compression.type", "uncompressed".to_owned()),
        config("min.insync.replicas", min_isr),
        config("unclean.leader.election.enable", "false".to_owned()),
    ]);
    topic
}

/// Returns the transaction coordinator's settings.
pub(crate) fn config(view: &View<'_>, image: &Image) -> TxnConfig {
    let time = |name| view.unsigned(name);
    TxnConfig {
        timeout_ms_max: view.int(setting!("transaction.max.timeout.ms")),
        check_ms: time(setting!("transaction.abort.timed.out.transaction.cleanup.interval.ms")),
        expiration_ms: view.number(setting!("transactional.id.expiration.ms")),
        expiration_check_ms: time(setting!(
            "transaction.remove.expired.transaction.cleanup.interval.ms"
        )),
        add_wait_ms: time(setting!("add.partitions.to.txn.retry.backoff.max.ms")),
        version: image.feature_level("transaction.version"),
        first_trusted_id: millrace_quorum::recover::first_producer_id(image),
        is_replicated: image
            .topic(TRANSACTION_TOPIC)
            .is_some_and(|topic| topic.partitions().any(|partition| partition.replicas.len() > 1)),
    }
}

/// Encodes a transaction state record as a batch.
pub(crate) fn encode(now: Now, key: &[u8], value: Option<&[u8]>) -> ValidatedBatch {
    let mut builder = BatchBuilder::new(BatchSpec::default());
    builder.append(now.wall.0, Some(key), value, &[]);
    let bytes = builder.build().expect("an uncompressed batch always builds");
    ValidatedBatch::trusted(bytes, ProducerRules::Sequenced)
}

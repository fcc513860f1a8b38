//! Shows the producers that partitions track, and ends transactions that no coordinator tracks (KIP-664).

use std::collections::BTreeMap;

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::selector::{
    Partitions, Selector, flatten, group_by, group_by_topic, select,
};
use millrace_net::ErrorCode;
use millrace_net::messages::describe_producers::{
    DescribeProducersRequest, ProducerState, TopicRequest,
};
use millrace_net::messages::describe_transactions::{
    DescribeTransactionsRequest, TransactionState,
};
use millrace_net::messages::write_txn_markers::{
    WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest,
};
use millrace_text::format_timestamp;
use millrace_wire::TopicPartition;
use serde_json::json;

use super::{OPEN, list_transactions};

/// A transaction that is open in a partition.
pub(crate) struct OpenTransaction {
    pub partition: TopicPartition,
    pub producer: ProducerState,
    /// The transactional id and the start time, if a coordinator has the partition in this transaction.
    pub tracked: Option<(String, i64)>,
}

/// Returns the producers by partition and producer id.
fn producers(
    cluster: &mut Cluster,
    partitions: &Partitions,
) -> Result<BTreeMap<(TopicPartition, i64), ProducerState>, CliError> {
    let mut producers = BTreeMap::new();
    for (leader, keys) in
        group_by(partitions.iter().map(|(key, state)| (state.leader_id, key.clone())))
    {
        let topics = group_by_topic(keys)
            .map(|(name, partition_indexes)| TopicRequest { name, partition_indexes });
        let request = DescribeProducersRequest { topics: topics.collect() };
        for topic in cluster.node(leader)?.call(&request)?.topics {
            for partition in topic.partitions {
                let index = partition.partition_index;
                let subject = format_args!("producers of {}-{index}", topic.name);
                check(subject, partition.error_code, partition.error_message.as_deref())?;

                for producer in partition.active_producers {
                    producers.insert(
                        (TopicPartition::new(topic.name.clone(), index), producer.producer_id),
                        producer,
                    );
                }
            }
        }
    }
    Ok(producers)
}

/// Returns the unfinished transactions of all coordinators. Fails if a coordinator is offline.
fn coordinated(cluster: &mut Cluster) -> Result<Vec<TransactionState>, CliError> {
    let state = flatten(cluster.metadata(Some(&["__transaction_state".to_owned()]))?.topics);
    if state.values().any(|partition| partition.leader_id < 0) {
        return Err(CliError::broker(
            "transactions",
            ErrorCode::CoordinatorNotAvailable.code(),
            None,
        ));
    }

    let listings = list_transactions(cluster, OPEN.map(str::to_owned).to_vec())?;
    let ids = listings.into_iter().map(|(id, listing)| (listing.coordinator, id));
    let mut transactions = Vec::new();
    for (node, transactional_ids) in group_by(ids) {
        let request = DescribeTransactionsRequest { transactional_ids };
        transactions.extend(cluster.node(node)?.call(&request)?.transaction_states);
    }

    transactions.iter().try_for_each(|transaction| {
        check(&transaction.transactional_id, transaction.error_code, None)
    })?;
    Ok(transactions)
}

/// Returns the transactions that were open both before and after the coordinators were queried.
pub(crate) fn open_transactions(
    cluster: &mut Cluster,
    partitions: &Partitions,
) -> Result<Vec<OpenTransaction>, CliError> {
    let mut open = producers(cluster, partitions)?;
    open.retain(|_, producer| producer.current_txn_start_offset >= 0);
    if open.is_empty() {
        return Ok(Vec::new());
    }

    // The transactions of a mirrored topic belong to the coordinators of its source.
    let mirrored = crate::mirror::topics(cluster);
    open.retain(|(partition, _), _| !mirrored.contains(&partition.topic));

    let mut tracked = BTreeMap::new();
    for transaction in coordinated(cluster)? {
        for topic in &transaction.topics {
            for &index in &topic.partitions {
                let key =
                    (TopicPartition::new(topic.topic.clone(), index), transaction.producer_id);
                let id = transaction.transactional_id.clone();
                tracked.insert(key, (id, transaction.transaction_start_time_ms));
            }
        }
    }

    let still_open = producers(cluster, partitions)?.into_iter().filter(|(key, after)| {
        open.get(key)
            .is_some_and(|before| before.current_txn_start_offset == after.current_txn_start_offset)
    });
    Ok(still_open
        .map(|(key, producer)| OpenTransaction {
            tracked: tracked.remove(&key),
            partition: key.0,
            producer,
        })
        .collect())
}

pub(super) fn show(common: &Common, selectors: &[Selector]) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    let partitions = select(&mut cluster, selectors)?;

    let rows = producers(&mut cluster, &partitions)?.into_iter().map(
        |((TopicPartition { topic, index }, id), producer)| {
            json!({
                "topic": topic,
                "partition": index,
                "producer_id": id,
                "epoch": producer.producer_epoch,
                "last_sequence": producer.last_sequence,
                "last_write": format_timestamp(producer.last_timestamp),
                "transaction_start_offset": u64::try_from(producer.current_txn_start_offset).ok(),
            })
        },
    );
    common.output().list(rows.collect(), "no producers")
}

/// Writes an abort marker for the hanging transaction that starts at `offset`.
pub(super) fn abort_hanging(
    common: &Common,
    selector: Selector,
    offset: i64,
) -> Result<(), CliError> {
    if selector.partitions.len() != 1 {
        return Err(CliError::usage("name exactly one partition, as TOPIC:0"));
    }

    let mut cluster = common.connect()?;
    let partitions = select(&mut cluster, &[selector])?;
    let mut open = open_transactions(&mut cluster, &partitions)?.into_iter();
    let Some(OpenTransaction { partition, producer, tracked }) =
        open.find(|transaction| transaction.producer.current_txn_start_offset == offset)
    else {
        return Err(CliError::refused(format!("no open transaction starts at offset {offset}"))
            .hint("see `millrace transaction producers`"));
    };
    if let Some((id, _)) = tracked {
        return Err(CliError::refused(format!(
            "the transaction is not hanging: it belongs to transactional id {id}"
        ))
        .hint("`millrace transaction abort` aborts it in all its partitions"));
    }

    let TopicPartition { topic, index } = &partition;
    millrace_cli_base::output::warn(&format!(
        "producer {} loses its records in {topic}-{index} from offset {offset} on; whether the \
         transaction was committed in other partitions was not checked",
        producer.producer_id
    ));

    let marker = WritableTxnMarker {
        producer_id: producer.producer_id,
        // DescribeProducers reports the 16-bit epoch in a 32-bit field.
        producer_epoch: i16::try_from(producer.producer_epoch).unwrap_or(i16::MAX),
        // False means abort.
        transaction_result: false,
        topics: vec![WritableTxnMarkerTopic {
            name: topic.clone(),
            partition_indexes: vec![*index],
        }],
        coordinator_epoch: producer.coordinator_epoch.max(0),
        ..Default::default()
    };
    let response = cluster
        .node(partitions[&partition].leader_id)?
        .call(&WriteTxnMarkersRequest { markers: vec![marker] })?;
    let mut results = response
        .markers
        .iter()
        .flat_map(|marker| &marker.topics)
        .flat_map(|topic| &topic.partitions);
    results
        .try_for_each(|result| check(format_args!("{topic}-{index}"), result.error_code, None))?;

    let value = json!({
        "topic": topic,
        "partition": index,
        "start_offset": offset,
        "producer_id": producer.producer_id,
    });
    common.output().json_or_text(
        &value,
        &format!("aborted the transaction at offset {offset} of {topic}-{index}"),
    )
}

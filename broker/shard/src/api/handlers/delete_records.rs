//! DeleteRecords, versions 0 to 2.

use std::collections::BTreeMap;

use millrace_authorizer::Operation;
use millrace_net::ErrorCode;
use millrace_net::messages::delete_records::{
    DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse,
    DeleteRecordsTopicResult,
};

use crate::api::Handler;
use crate::api::handlers::gather::Gather;
use crate::context::{OwnerRequest, OwnerResponse};
use crate::network::ReplyTo;

impl Handler<'_> {
    pub(crate) fn delete_records(&mut self, to: &ReplyTo, body: DeleteRecordsRequest) {
        // As in Kafka, the last offset of a repeated partition wins, and empty topics are dropped.
        let mut topics: BTreeMap<String, BTreeMap<i32, i64>> = BTreeMap::new();
        for topic in body.topics.into_iter().filter(|topic| !topic.partitions.is_empty()) {
            let offsets = topic
                .partitions
                .iter()
                .map(|partition| (partition.partition_index, partition.offset));
            topics.entry(topic.name).or_default().extend(offsets);
        }
        // A negative timeout means no wait.
        let wait_ms = u64::try_from(body.timeout_ms).unwrap_or(0);

        let plan = move |handler: &mut Handler<'_>,
                         to: &ReplyTo,
                         gather: &mut Gather,
                         (name, offsets): (String, BTreeMap<i32, i64>)| {
            let allowed =
                match handler.cx.topics.by_name(&handler.cx.setup, &handler.cx.image, &name) {
                    Some(topic) if topic.is_internal => Err(ErrorCode::InvalidTopicException),
                    // A compact-only topic must retain the last record of each key.
                    Some(topic)
                        if topic.log_config.cleanup_compact && !topic.log_config.cleanup_delete =>
                    {
                        Err(ErrorCode::PolicyViolation)
                    }
                    _ => Ok(()),
                };

            let find = handler.partitions_for(to, Operation::Delete, &name);
            let partitions = offsets.into_iter().map(|(partition_index, offset)| {
                let id = find(partition_index).and_then(|id| allowed.map(|()| id));
                let error_code =
                    gather.try_add(id, OwnerRequest::DeleteRecords { offset, wait_ms });
                DeleteRecordsPartitionResult { partition_index, low_watermark: -1, error_code }
            });
            let partitions = partitions.collect();
            DeleteRecordsTopicResult { name: name.clone(), partitions }
        };

        self.gather_topics(to, topics.into_iter(), plan, |handler, to, topics, results| {
            let mut response = DeleteRecordsResponse { topics, ..Default::default() };
            // Only the partitions without an error were queried, and the results match them.
            let partitions = response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
            for (partition, result) in
                partitions.filter(|partition| partition.error_code == 0).zip(results)
            {
                let OwnerResponse::DeletedRecords(result) = result else { continue };
                match result {
                    Ok(log_start_offset) => partition.low_watermark = log_start_offset,
                    Err(error) => partition.error_code = error.code(),
                }
            }
            handler.reply(to, &response);
        });
    }
}

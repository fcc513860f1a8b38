//! WriteTxnMarkers, versions 1 and 2: writes markers for a sender other than this broker's own
//! coordinator, such as `kafka-transactions.sh abort` for a hanging transaction. Source: KIP-664,
//! KIP-1228.

use millrace_net::messages::write_txn_markers::{
    WritableTxnMarker, WritableTxnMarkerPartitionResult, WritableTxnMarkerResult,
    WritableTxnMarkerTopicResult, WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};
use millrace_transactions::{Decision, Producer, Protocol};

use crate::api::Handler;
use crate::api::handlers::gather::Gather;
use crate::context::{EndTransaction, OwnerRequest, OwnerResponse};
use crate::network::ReplyTo;

impl Handler<'_> {
    pub(crate) fn write_txn_markers(&mut self, to: &ReplyTo, body: WriteTxnMarkersRequest) {
        let mut gather = Gather::default();
        let mut response = markers_response(&body, |marker, topic, index| {
            let end = EndTransaction {
                producer: Producer { id: marker.producer_id, epoch: marker.producer_epoch },
                decision: if marker.transaction_result {
                    Decision::Commit
                } else {
                    Decision::Abort
                },
                protocol: if marker.transaction_version >= 2 { Protocol::V2 } else { Protocol::V1 },
                coordinator_epoch: marker.coordinator_epoch,
            };
            gather.try_add(self.cx.partition_id(topic, index), OwnerRequest::EndTransaction(end))
        });

        self.gather(to, gather, move |handler, to, results| {
            // Only the partitions without an error were written to, and the results match them.
            let topics = response.markers.iter_mut().flat_map(|marker| &mut marker.topics);
            let partitions = topics.flat_map(|topic| &mut topic.partitions);
            for (partition, result) in
                partitions.filter(|partition| partition.error_code == 0).zip(results)
            {
                if let OwnerResponse::Appended(Err(failure)) = result {
                    partition.error_code = failure.error.code();
                }
            }
            handler.reply(to, &response);
        });
    }
}

/// Builds the response with the error code that `code_of` gives each marker, topic and partition.
pub(super) fn markers_response(
    body: &WriteTxnMarkersRequest,
    mut code_of: impl FnMut(&WritableTxnMarker, &str, i32) -> i16,
) -> WriteTxnMarkersResponse {
    let markers = body.markers.iter().map(|marker| {
        let topics = marker.topics.iter().map(|topic| {
            let partitions = topic.partition_indexes.iter().map(|&partition_index| {
                let error_code = code_of(marker, &topic.name, partition_index);
                WritableTxnMarkerPartitionResult { partition_index, error_code }
            });
            WritableTxnMarkerTopicResult {
                name: topic.name.clone(),
                partitions: partitions.collect(),
            }
        });
        WritableTxnMarkerResult { producer_id: marker.producer_id, topics: topics.collect() }
    });
    WriteTxnMarkersResponse { markers: markers.collect() }
}

//! WriteTxnMarkers, versions 1 and 2: writes markers for a sender other than this broker's own
//! coordinator, such as `kafka-transactions.sh abort` for a hanging transaction. Source: KIP-664,
//! KIP-1228.

use millrace_net::ErrorCode;
use millrace_net::messages::write_txn_markers::{
    WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
    WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};
use millrace_transactions::{Decision, Producer, Protocol};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::gather::{Gathered, Item, Place};
use crate::shard::context::{EndTransaction, OwnerRequest, OwnerResponse, PartitionId};
use crate::shard::network::Request;

/// The response and the position of each item's result: marker, topic and partition indexes.
#[derive(Debug)]
pub(crate) struct Written {
    pub response: WriteTxnMarkersResponse,
    places: Vec<(usize, usize, usize)>,
}

impl Handler<'_> {
    pub(crate) fn handle_write_txn_markers(&mut self, request: &Request) -> Result<(), WireError> {
        let body: WriteTxnMarkersRequest = request.decode()?;
        let mut written =
            Written { response: WriteTxnMarkersResponse::default(), places: Vec::new() };
        let mut items = Vec::new();
        for (marker, at) in body.markers.into_iter().zip(0..) {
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
            let mut topics = Vec::with_capacity(marker.topics.len());
            for topic in marker.topics {
                let known = self.cx.image.topic(&topic.name);
                let mut partitions = Vec::with_capacity(topic.partition_indexes.len());
                for index in topic.partition_indexes {
                    let known = known.filter(|known| known.partition(index).is_some());
                    if let Some(known) = known {
                        items.push(Item {
                            partition: PartitionId { topic: known.id, index },
                            request: OwnerRequest::EndTransaction(end),
                            place: (written.places.len(), 0),
                        });
                        written.places.push((at, topics.len(), partitions.len()));
                    }
                    let error = if known.is_some() {
                        ErrorCode::None
                    } else {
                        ErrorCode::UnknownTopicOrPartition
                    };
                    partitions.push(WritableTxnMarkerPartitionResult {
                        partition_index: index,
                        error_code: error.code(),
                    });
                }
                topics.push(WritableTxnMarkerTopicResult { name: topic.name, partitions });
            }
            let producer_id = marker.producer_id;
            written.response.markers.push(WritableTxnMarkerResult { producer_id, topics });
        }
        self.gather(&request.to, Gathered::Markers(written), items);
        Ok(())
    }
}

impl Place for Written {
    fn place(&mut self, (item, _): (usize, usize), response: OwnerResponse) {
        let OwnerResponse::Appended(result) = response else { return };
        let Some((marker, topic, partition)) = self.places.get(item).copied() else { return };
        let place = &mut self.response.markers[marker].topics[topic].partitions[partition];
        place.error_code = result.map_or_else(|failure| failure.error.code(), |_| 0);
    }
}

//! Keeps a share coordinator from serving a broker that knows of a later loss than it does.
//!
//! A coordinator that learns of a loss moves each state back to where the log then ended
//! (`millrace_replication::loss`). That would undo the acknowledgements that it has stored since.
//!
//! A request to another broker therefore names the last loss of each partition that has one. The list
//! follows the body, where Kafka and earlier versions ignore it:
//!
//! ```text
//! (topic id: uuid, partition: i32, first timestamp after the loss: i64)*
//! ```

use std::collections::BTreeMap;

use millrace_collections::CollectTree as _;
use millrace_net::{ApiKey, Message, Request};
use millrace_replication::Image;
use millrace_replication::loss::Losses;
use millrace_share::{ShareKey, StateApi, StateRequest};
use millrace_wire::{PartitionId, Reader, WireError, Writer};

use super::client::SENT_MAX;

/// The last loss of some partitions, as the first timestamp after it. Each loss increases that.
#[derive(Debug, Default)]
pub(crate) struct KnownLosses(BTreeMap<PartitionId, i64>);

impl KnownLosses {
    /// Whether the sender knows of a loss of the partition that `image` lacks.
    pub(crate) fn is_ahead_of(&self, image: &Image, key: &ShareKey) -> bool {
        let id = PartitionId::new(key.topic, key.partition);
        self.0.get(&id).is_some_and(|known| Some(*known) > last_loss(image, id))
    }
}

fn last_loss(image: &Image, id: PartitionId) -> Option<i64> {
    let topic = image.topic_by_id(id.topic)?;
    let timestamp_ms = Losses::of(image, &topic.name, id.index).stamp(i64::MIN);
    (timestamp_ms > i64::MIN).then_some(timestamp_ms)
}

fn decode_loss(reader: &mut Reader<'_>) -> Result<(PartitionId, i64), WireError> {
    Ok((PartitionId::new(reader.uuid()?, reader.i32()?), reader.i64()?))
}

/// A request to a share coordinator, followed by the losses that its sender knows.
#[derive(Debug)]
pub(crate) struct WithKnownLosses<R> {
    pub body: R,
    pub losses: KnownLosses,
}

impl<R: StateApi> WithKnownLosses<R> {
    pub(super) fn new(image: &Image, requests: &[&StateRequest]) -> Self {
        let losses = requests.iter().filter_map(|StateRequest { key, .. }| {
            let id = PartitionId::new(key.topic, key.partition);
            Some((id, last_loss(image, id)?))
        });
        Self { body: R::from_requests(requests), losses: KnownLosses(losses.collect_tree()) }
    }
}

impl<R: Message> Message for WithKnownLosses<R> {
    const KEY: ApiKey = R::KEY;
    const VERSION_MIN: i16 = R::VERSION_MIN;
    const VERSION_MAX: i16 = R::VERSION_MAX;

    fn decode(reader: &mut Reader<'_>, version: i16) -> Result<Self, WireError> {
        let body = R::decode(reader, version)?;
        // As in Kafka, other trailing bytes are no error. No broker names more losses than calls.
        let losses = std::iter::from_fn(|| decode_loss(reader).ok()).take(SENT_MAX).collect_tree();
        Ok(Self { body, losses: KnownLosses(losses) })
    }

    fn encode(&self, writer: &mut Writer, version: i16) {
        self.body.encode(writer, version);
        for (id, timestamp_ms) in &self.losses.0 {
            writer.uuid(id.topic);
            writer.i32(id.index);
            writer.i64(*timestamp_ms);
        }
    }
}

impl<R: Request> Request for WithKnownLosses<R> {
    type Response = R::Response;
}

//! Reuses the allocations of small, completed Produce requests. This saves five allocations per
//! request, and the most recently used memory is still in the CPU cache.

use millrace_net::messages::produce::{ProduceResponse, TopicProduceResponse};
use millrace_net::produce::ProduceTopicView;

use crate::shard::api::handlers::produce::{Planned, Waiting};
use crate::shard::network::ReplyTo;

/// The allocations that a shard keeps between Produce requests.
#[derive(Debug, Default)]
pub(crate) struct Spares {
    /// An empty vector that is kept for its capacity.
    pub(super) planned: Vec<Planned>,
    /// Request states whose vectors have been cleared.
    #[expect(clippy::vec_box, reason = "the boxes are reused")]
    waiting: Vec<Box<Waiting>>,
    /// Topic entries whose name and partitions have been cleared.
    topics: Vec<TopicProduceResponse>,
}

impl Spares {
    /// Returns an empty request state, reusing a spare one if possible.
    pub(super) fn waiting(&mut self, to: ReplyTo) -> Box<Waiting> {
        let new = |responses, items| Waiting {
            to,
            response: ProduceResponse { responses, ..ProduceResponse::default() },
            items,
            left: 0,
            failed: false,
            transaction: None,
            deadline: None,
        };
        let Some(mut waiting) = self.waiting.pop() else {
            return Box::new(new(Vec::with_capacity(1), Vec::new()));
        };
        *waiting = new(waiting.response.responses, waiting.items);
        waiting
    }

    /// Returns a response entry for `topic` that has no partitions yet.
    pub(super) fn topic(&mut self, topic: &ProduceTopicView<'_>) -> TopicProduceResponse {
        let mut response = self.topics.pop().unwrap_or_default();
        response.name.push_str(topic.name);
        response.topic_id = topic.topic_id;
        response.partition_responses.reserve_exact(topic.partition_count);
        response
    }

    /// Recycles a completed request. Large requests are freed, and so are failed ones, because an
    /// unknown topic name can have any length.
    pub(super) fn keep(&mut self, mut waiting: Box<Waiting>) {
        let is_small = !waiting.failed && waiting.items.capacity() <= PARTITIONS_MAX;
        if !is_small || self.waiting.len().max(self.topics.len()) >= KEPT_MAX {
            return;
        }
        for mut topic in waiting.response.responses.drain(..) {
            topic.name.clear();
            topic.partition_responses.clear();
            self.topics.push(topic);
        }
        waiting.items.clear();
        waiting.transaction = None;
        self.waiting.push(waiting);
    }
}

/// The most partitions that a recycled request may have. For larger requests the allocation cost is
/// negligible compared with processing the records.
const PARTITIONS_MAX: usize = 4;
/// The most requests that are kept for reuse. Each takes about 0.5 kB.
const KEPT_MAX: usize = 512;

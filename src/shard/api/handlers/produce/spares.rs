//! The memory of small Produce requests that are over, for the next ones: what was used last is still in the
//! processor's cache, and a request would take five pieces from the allocator.

use millrace_net::messages::produce::{ProduceResponse, TopicProduceResponse};
use millrace_net::produce::ProduceTopicView;

use crate::shard::api::handlers::produce::{Planned, Waiting};
use crate::shard::network::reply::ReplyTo;

/// What a shard keeps between Produce requests.
#[derive(Debug, Default)]
pub(crate) struct Spares {
    /// Empty.
    pub(super) planned: Vec<Planned>,
    /// Their lists are empty.
    #[expect(clippy::vec_box, reason = "the boxes are what is kept")]
    waiting: Vec<Box<Waiting>>,
    /// Without name and partitions.
    topics: Vec<TopicProduceResponse>,
}

impl Spares {
    /// A request that has nothing planned yet.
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

    /// The answer for a topic, without partitions.
    pub(super) fn topic(&mut self, topic: &ProduceTopicView<'_>) -> TopicProduceResponse {
        let mut response = self.topics.pop().unwrap_or_default();
        response.name.push_str(topic.name);
        response.topic_id = topic.topic_id;
        response.partition_responses.reserve_exact(topic.partition_count);
        response
    }

    /// A request is over. One that failed or was large is freed: a name that is no topic's may be of any length.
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

/// Partitions of a request whose memory is kept. Beside the records of more an allocation does not show.
const PARTITIONS_MAX: usize = 4;
/// Requests whose memory is kept: some 0.5 kB each.
const KEPT_MAX: usize = 512;

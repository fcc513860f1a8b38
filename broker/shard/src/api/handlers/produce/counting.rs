//! Counts the valid batches of producers, for the shard and for their topic.

use millrace_engine::BatchHeader;
use millrace_io::slab::Key;

use crate::api::Handler;
use crate::context::TopicInfo;
use crate::network::ReplyTo;

impl Handler<'_> {
    /// Counts a batch. `received_bytes` is its size before any recompression.
    #[inline]
    pub(super) fn count_accepted(
        &mut self,
        info: &TopicInfo,
        header: &BatchHeader,
        received_bytes: usize,
        to: &ReplyTo,
    ) {
        let records = u64::from(header.record_count.unsigned_abs());
        self.cx.counters.bytes_in.add(header.bytes_total() as u64);
        self.cx.counters.records_in.add(records);

        if info.received.add(records, received_bytes) {
            self.sample_sender(info, received_bytes, to.client);
        }
    }

    #[cold]
    fn sample_sender(&mut self, info: &TopicInfo, bytes: usize, client: Key) {
        let client = self.network.client(client);
        let sender =
            client.map(|client| (client.client_id().unwrap_or_default(), client.peer.ip()));
        self.cx.received.sample(info.topic.id, &info.received, bytes, sender);
    }
}

//! Keeps the subscription of a fetch without a session for the next fetch on its connection.
//!
//! librdkafka has no sessions, and lists the same partitions again and again. With their waiters and
//! cached reads kept, such a fetch sends messages only for the partitions that have changed. The client
//! cannot observe this: every response still lists all partitions, in the order of the request.

use std::sync::Arc;

use millrace_io::slab::Key;
use millrace_io::ticket::ITEMS_MAX;
use millrace_net::fetch_request::FetchRequestView;

use super::{Delivery, UNUSED_SESSION_MS, topic_key};
use crate::api::Handler;
use crate::api::requests::Pending;

impl Handler<'_> {
    /// Keeps the subscription of a fetch that has sent its response. Returns whether it did.
    #[inline(never)]
    pub(super) fn keep_subscription(&mut self, key: Key, client: Key) -> bool {
        let Some(Pending::Fetch(subscription)) = self.api.requests.get_mut(key) else {
            debug_assert!(false, "the caller has found the subscription");
            return false;
        };
        if !self.network.keep_fetch(client, key) {
            return false;
        }

        // The subscription may have been a session until this fetch.
        subscription.parts.activate_all();
        subscription.parts.for_each_active(|_, entry| {
            entry.state.result = None;
            entry.state.reported = None;
        });

        subscription.unused_at = Some(self.cx.now.mono.plus_ms(UNUSED_SESSION_MS));
        subscription.set_timer(&mut self.api.deadlines, key);
        true
    }

    /// Applies a full fetch to the subscription that its connection has kept, and returns its key.
    #[inline(never)]
    pub(super) fn refill_subscription(
        &mut self,
        client: Key,
        body: &FetchRequestView<'_>,
        by_id: bool,
    ) -> Option<Key> {
        let key = self.network.take_kept_fetch(client)?;
        let Some(Pending::Fetch(subscription)) = self.api.requests.get_mut(key) else {
            debug_assert!(false, "a kept subscription is unlinked before it is freed");
            return None;
        };

        // New partitions are added before the unlisted ones are removed.
        if subscription.parts.slot_count() + body.partition_count >= ITEMS_MAX as usize {
            self.end_fetch(key, Delivery::Discarded);
            return None;
        }

        subscription.unused_at = None;
        let image = Arc::clone(&self.cx.image);
        subscription.parts.refill(body, topic_key(&image, by_id), |part| {
            self.replicas.unwatch(self.cx, part.waiter);
        });
        Some(key)
    }

    /// Frees a kept subscription whose connection has closed or has stopped fetching.
    pub(super) fn free_kept_subscription(&mut self, key: Key) {
        if let Some(Pending::Fetch(subscription)) = self.api.requests.get(key)
            && let Some(requester) = subscription.requester
        {
            self.network.take_kept_fetch(requester.client);
        }
        self.end_fetch(key, Delivery::Discarded);
    }
}

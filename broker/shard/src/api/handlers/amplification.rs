//! Refuses requests that would cost far more memory than their own size and the state that they read.

use millrace_logging::target;
use tracing::warn;

use crate::api::Handler;
use crate::api::handlers::counts;
use crate::network::ReplyTo;

/// A request may name every item twice. This limits the total of all further repetitions.
const REPEATS_MAX: u32 = 100;
/// The memory limit of the filters of a list request, of which each coordinator gets a copy.
pub(super) const FILTER_BYTES_MAX: usize = 256 << 10;

/// Returns whether a request repeats its items too often. Each repetition costs a few bytes in the
/// request, and a copy of the item's state in the response.
pub(super) fn is_repetitive<T: Ord>(items: impl Iterator<Item = T>) -> bool {
    counts(items).into_values().map(|count| count.saturating_sub(2)).sum::<u32>() > REPEATS_MAX
}

/// Returns the memory that a copy of `filters` takes.
pub(super) fn filter_bytes(filters: &[String]) -> usize {
    size_of_val(filters) + filters.iter().map(String::len).sum::<usize>()
}

impl Handler<'_> {
    /// Closes the connection, as for a request that exceeds the size limit.
    pub(super) fn refuse_excessive(&mut self, to: &ReplyTo) {
        warn!(
            target: target::NETWORK,
            api = to.api.name(),
            peer = self.network.client(to.client).map(|client| tracing::field::display(client.peer)),
            "refused a request that has too many items or repeats them too often"
        );

        self.cx.counters.frames_refused.add(1);
        self.network.close_client(self.cx, to.client);
        self.cancel_audit(to);
        self.network.finish_request(to.client, to.frame_bytes);
    }
}

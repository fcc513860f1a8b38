//! Moves a fetcher to its own connection if the shard that runs the shared one does not respond.
//!
//! A direct write to a disk that has just stopped blocks that shard's thread. The fetcher then
//! abandons its request, and shares nothing until the late response has arrived and is discarded.

use millrace_io::Mono;
use millrace_io::deadlines::Deadlines;

use super::demand::SLOW_MS;
use super::shared::{self, Call};
use super::{Fetcher, FetcherId, Followers};
use crate::shard::context::Context;
use crate::shard::network::Network;
use crate::shard::replicas::Timer;

impl Fetcher {
    /// Starts the timeout of a request to the shared fetcher, which responds within two fetches.
    pub(super) fn watch_host(
        &mut self,
        cx: &Context,
        deadlines: &mut Deadlines<Timer>,
        from: FetcherId,
    ) {
        let wait_ms = u64::from(cx.setup.replicas.wait_ms_max.unsigned_abs());
        self.shared_due_at = cx.now.mono.plus_ms(2 * wait_ms + SLOW_MS);
        deadlines.reset(&mut self.wake_at, Some(self.shared_due_at), Timer::Follow(from));
    }

    /// Makes the fetcher's timer run at `deadline`, unless it runs earlier.
    pub(super) fn wake_by(
        &mut self,
        deadlines: &mut Deadlines<Timer>,
        from: FetcherId,
        deadline: Mono,
    ) {
        if self.wake_at.is_none_or(|wake_at| wake_at > deadline) {
            deadlines.reset(&mut self.wake_at, Some(deadline), Timer::Follow(from));
        }
    }
}

impl Followers {
    /// Abandons an overdue request to the shared fetcher. Returns false if the fetcher must wait for
    /// its own connection or for the late response.
    pub(super) fn avoid_blocked_host(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        deadlines: &mut Deadlines<Timer>,
        from: FetcherId,
    ) -> bool {
        let Some(fetcher) = self.fetchers.get_mut(&from) else { return true };
        let is_waiting = fetcher.is_sharing && fetcher.is_requesting;
        if is_waiting && cx.now.mono < fetcher.shared_due_at {
            fetcher.wake_by(deadlines, from, fetcher.shared_due_at);
            return true;
        }
        if !is_waiting && !self.abandoned.contains(&from.leader) {
            return true;
        }

        fetcher.demand.require_own(cx.now.mono);
        network.open_channel(cx, from.channel());
        let is_ready = network.peers().fetch_size(cx, from.channel()).is_some();
        if is_ready && is_waiting {
            fetcher.is_sharing = false;
            fetcher.is_requesting = false;
            self.abandoned.insert(from.leader);
            shared::send(cx, from.leader, Call::Interrupt);
        }
        is_ready
    }
}

//! Closes connections that hold memory without making progress, while other clients need it.
//!
//! Progress is measured in checks and not in time, so that a pause of the broker itself is not
//! held against its clients.

use millrace_io::budget::Budget;
use millrace_io::slab::Key;
use millrace_logging::target;
use millrace_net::BULK_BYTES_MIN;
use tracing::warn;

use crate::context::Context;
use crate::network::audit::AuditKind;
use crate::network::client::Client;
use crate::network::{Network, Timer};

const CHECK_INTERVAL_MS: u64 = 1_000;

impl Network {
    /// Starts the checks. They continue while a connection holds memory or waits for it.
    pub(super) fn watch_for_stalls(&mut self, cx: &Context) {
        if !self.watches_for_stalls {
            self.watches_for_stalls = true;
            self.deadlines.add(cx.now.mono.plus_ms(CHECK_INTERVAL_MS), Timer::StalledClients);
        }
    }

    /// Checks each connection that holds memory or waits for it. The checks repeat while any does.
    pub(super) fn check_for_stalls(&mut self, cx: &mut Context) {
        self.watches_for_stalls = false;
        // The response that is cached for equal requests also holds memory, so it expires here.
        self.shared_response = None;
        self.check_socket_buffers(cx);

        let holders = self.clients.iter().filter(|(_, client)| {
            client.connection.reservation().is_some()
                || client.sender.is_waiting()
                || client.unsent.is_large()
        });
        for key in holders.map(|(key, _)| key).collect::<Vec<_>>() {
            self.watch_for_stalls(cx);
            self.check_client(cx, key);
        }
    }

    /// Counts one check of a connection, and closes it if it is overdue. A new connection that
    /// waits for memory may move to the budget of fast senders.
    fn check_client(&mut self, cx: &mut Context, key: Key) {
        let Some(client) = self.clients.get_mut(key) else { return };
        if client.sender.try_as_fast(cx, key) {
            self.flushable.push(key);
        }

        let reason = if let Some(reservation) = client.connection.reservation()
            && client.sender.check()
            && reservation.budget().has_waiters()
        {
            "sends a request too slowly"
        } else if client.unsent.is_large()
            && client.unsent.check(client.connection.unsent_bytes())
            && (client.unsent.is_budget_exhausted() || holds_needed_request_memory(cx, client))
        {
            "does not read its responses"
        } else {
            return;
        };

        cx.counters.connections_stalled_closed.add(1);
        if let Some(omitted) = self.audit.admit(cx.now.mono, AuditKind::Refusal) {
            warn!(
                target: target::NETWORK,
                peer = %client.peer,
                omitted,
                "closing a connection that {reason}, because other clients need its memory"
            );
        }
        self.close_client(cx, key);
    }
}

/// Returns whether a connection has large requests queued while others wait for request memory.
/// These requests keep their reservations, and cannot start until the client reads its responses.
fn holds_needed_request_memory(cx: &Context, client: &Client) -> bool {
    cx.setup.shared.memory.requests.all().into_iter().any(Budget::has_waiters)
        && client.has_unstarted_above(BULK_BYTES_MIN)
}

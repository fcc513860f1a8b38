//! Responds to the requests of the failover checks: that which starts this node's checks,
//! and that which the checks of another node send.

use std::sync::Arc;

use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_status::report::{NodeReport, PeerReport};

use crate::api::Handler;
use crate::api::requests::Pending;
use crate::metrics::report;
use crate::network::ReplyTo;
use crate::settings::common;
use crate::shared::failover::{self, FailoverJob, PeerIdentity};

/// The thread of the checks cannot wake a shard, so its result is polled at this interval.
const POLL_MS: u64 = 20;
/// The checks take longer than this only if the read of a file hangs.
const TIMEOUT_MS: u64 = 10_000;

impl Handler<'_> {
    /// Starts the checks.
    pub(super) fn report_failover(&mut self, to: &ReplyTo) {
        match failover::submit(&self.cx.image) {
            Some(job) => self.await_failover(to, job),
            None => self.refuse_report(to, ErrorCode::ThrottlingQuotaExceeded),
        }
    }

    /// Sends another node the settings that both need in common, and repeats its padding.
    pub(super) fn report_to_peer(&mut self, to: &ReplyTo, padding: String) {
        let setup = &self.cx.setup;
        let view = self.cx.view();
        let mut peer = PeerReport {
            settings: common::values(setup, &view),
            digests: Vec::new(),
            issuers: common::issuers(setup),
            identities: PeerIdentity::of_node(setup).map(PeerIdentity::into_report).collect(),
            padding,
        };
        if self.network.has_node_identity(self.cx, to.client) {
            peer.digests = common::digests(setup, &view, &self.cx.cluster_id);
        }

        let report = NodeReport { peer: Some(peer), ..report::empty(setup) };
        self.send_report(to, report);
    }

    fn await_failover(&mut self, to: &ReplyTo, job: Arc<FailoverJob>) {
        let key = self.api.requests.insert(Pending::Failover(Box::new(*to), job));
        self.set_deadline(self.cx.now.mono.plus_ms(POLL_MS), key);
    }

    /// Responds if the checks have finished or timed out, and otherwise keeps waiting.
    pub(crate) fn on_failover_due(&mut self, key: Key) {
        let Some(Pending::Failover(to, job)) = self.api.requests.remove(key) else {
            debug_assert!(false, "the timer belongs to another request");
            return;
        };

        let now = self.cx.now.mono;
        if let Some(report) = job.report.get() {
            self.send_report(&to.parked_until(now), report.clone());
        } else if self.cx.is_stopping() || to.began.plus_ms(TIMEOUT_MS) <= now {
            self.refuse_report(&to.parked_until(now), ErrorCode::RequestTimedOut);
        } else {
            self.await_failover(&to, job);
        }
    }
}

//! Responds to the ApiVersions request with which `doctor` starts this node's failover checks.

use std::sync::Arc;

use millrace_authorizer::Operation;
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::api_versions::{ApiVersionsResponse, NodeReport};

use crate::shard::api::Handler;
use crate::shard::api::requests::Pending;
use crate::shard::network::ReplyTo;
use crate::shared::failover::{self, FailoverJob};

/// The thread of the checks cannot wake a shard, so its result is polled at this interval.
const POLL_MS: u64 = 20;
/// The checks take longer than this only if the read of a file hangs.
const TIMEOUT_MS: u64 = 10_000;

impl Handler<'_> {
    /// Starts the checks. Their findings show paths and addresses, as a broker's settings do.
    pub(super) fn report_failover(&mut self, to: &ReplyTo) {
        let is_allowed = self.network.has_logged_in(to.client)
            && !self.network.is_locked_out(self.cx, to.client)
            && self.network.may_cluster(to.client, Operation::DescribeConfigs);
        if !is_allowed {
            return self.refuse_report(to, ErrorCode::ClusterAuthorizationFailed);
        }

        match failover::submit(&self.cx.image) {
            Some(job) => self.await_failover(to, job),
            None => self.refuse_report(to, ErrorCode::ThrottlingQuotaExceeded),
        }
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
        if let Some(findings) = job.findings.get() {
            let report = NodeReport {
                release: env!("CARGO_PKG_VERSION").to_owned(),
                node_id: self.cx.setup.node_id,
                findings: findings.clone(),
                ..NodeReport::default()
            };
            let response = ApiVersionsResponse { report, ..Default::default() };
            self.reply(&to.parked_until(now), &response);
        } else if self.cx.is_stopping() || to.began.plus_ms(TIMEOUT_MS) <= now {
            self.refuse_report(&to.parked_until(now), ErrorCode::RequestTimedOut);
        } else {
            self.await_failover(&to, job);
        }
    }
}

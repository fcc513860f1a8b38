//! Responds to the ApiVersions requests of the failover checks: that which starts this node's checks,
//! and that which the checks of another node send.

use std::sync::Arc;

use millrace_authorizer::Operation;
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::api_versions::{ApiVersionsResponse, BalancerFigure, NodeReport};
use millrace_status::failover::PARTITIONS_FIGURE;

use crate::api::Handler;
use crate::api::requests::Pending;
use crate::network::{Need, ReplyTo};
use crate::settings::common;
use crate::shared::failover::{self, FailoverJob, PeerIdentity};

/// The thread of the checks cannot wake a shard, so its result is polled at this interval.
const POLL_MS: u64 = 20;
/// The checks take longer than this only if the read of a file hangs.
const TIMEOUT_MS: u64 = 10_000;

impl Handler<'_> {
    /// Starts the checks. Their findings show paths and addresses, as a broker's settings do.
    pub(super) fn report_failover(&mut self, to: &ReplyTo) {
        if !self.may_request_report(
            to,
            Need::Either(Operation::ClusterAction, Operation::DescribeConfigs),
        ) {
            return self.refuse_report(to, ErrorCode::ClusterAuthorizationFailed);
        }

        match failover::submit(&self.cx.image) {
            Some(job) => self.await_failover(to, job),
            None => self.refuse_report(to, ErrorCode::ThrottlingQuotaExceeded),
        }
    }

    /// Sends another node the settings that both need in common, and repeats its padding. A refusal
    /// shows that node that it could not replicate from this one.
    pub(super) fn report_to_peer(&mut self, to: &ReplyTo, padding: String) {
        if !self.may_request_report(to, Need::Cluster(Operation::ClusterAction)) {
            return self.refuse_report(to, ErrorCode::ClusterAuthorizationFailed);
        }

        let view = self.cx.view();
        let mut settings = common::values(&self.cx.setup, &view);
        settings.extend(common::issuers(&self.cx.setup));
        settings.extend(PeerIdentity::of_node(&self.cx.setup).flat_map(PeerIdentity::into_entries));
        if self.network.has_node_identity(self.cx, to.client) {
            settings.extend(common::digests(&self.cx.setup, &view, &self.cx.cluster_id));
        }

        let report = NodeReport { settings, ..self.empty_report() };
        self.reply(to, &ApiVersionsResponse { report, padding, ..Default::default() });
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
            let partitions = job.image.topics().map(|topic| topic.partition_count() as i64).sum();
            let figure = BalancerFigure { name: PARTITIONS_FIGURE.to_owned(), value: partitions };
            let report = NodeReport {
                findings: findings.clone(),
                balancer: vec![figure],
                ..self.empty_report()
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

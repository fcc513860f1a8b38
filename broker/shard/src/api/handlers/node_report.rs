//! NodeStatus, version 0: returns this node's report to the CLI or to another node.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_authorizer::Operation;
use millrace_io::{Completion, Computed, Op, Token, Work};
use millrace_net::messages::api_versions::ApiVersionsResponse;
use millrace_net::messages::node_status::{NodeStatusRequest, NodeStatusResponse};
use millrace_net::{ApiKey, ErrorCode};
use millrace_status::protocol::{ReportKind, response_body};
use millrace_status::report::NodeReport;

use crate::api::Handler;
use crate::context::{MessageBatch, TokenOwner};
use crate::metrics::report;
use crate::network::{Need, NetworkMessage, ReplyTo};

/// The most reports that a shard has built at a time.
const REPORTS_MAX: usize = 32;

/// The requests whose reports are being built.
#[derive(Default)]
pub(crate) struct NodeReports {
    waiting: BTreeMap<u32, ReplyTo>,
    seq: u32,
}

impl Handler<'_> {
    pub(crate) fn node_status(&mut self, to: &ReplyTo, request: NodeStatusRequest) {
        if let Err(error) = self.check_destination(request.cluster_id.as_deref(), request.node_id) {
            return self.refuse_report(to, error);
        }
        // A newer version may request more, and takes a missing report as unknown.
        let Some(kind) = ReportKind::from_id(request.kind) else {
            return self.reply(to, &NodeStatusResponse::default());
        };
        if !self.may_request_report(to, kind) {
            return self.refuse_report(to, ErrorCode::ClusterAuthorizationFailed);
        }

        match kind {
            ReportKind::Failover => self.report_failover(to),
            ReportKind::Peer => self.report_to_peer(to, request.padding),
            ReportKind::Logins => self.report_logins(to),
            ReportKind::Health
            | ReportKind::Figures
            | ReportKind::Details
            | ReportKind::Host
            | ReportKind::Usage
            | ReportKind::Storage => self.report_published(to, kind, request.topics),
        }
    }

    /// Whether the client has logged in, and has the permission for this kind of report.
    fn may_request_report(&self, to: &ReplyTo, kind: ReportKind) -> bool {
        if !self.network.has_logged_in(to.client) || self.network.is_locked_out(self.cx, to.client)
        {
            return false;
        }

        let may = |operation| self.network.may_cluster(to.client, operation);
        let may_either = |one, other| self.network.is_granted(to.client, Need::Either(one, other));
        match kind {
            // DescribeLogDirs names all partitions with the same permission.
            ReportKind::Health | ReportKind::Storage => may(Operation::Describe),
            // These show paths, limits and addresses, as a broker's settings do.
            ReportKind::Host | ReportKind::Usage => may(Operation::DescribeConfigs),
            ReportKind::Failover => {
                may_either(Operation::ClusterAction, Operation::DescribeConfigs)
            }
            // The list of SCRAM users needs the same permission.
            ReportKind::Logins => may_either(Operation::Alter, Operation::Describe),
            // A refusal shows the other node that it could not replicate from this one.
            ReportKind::Peer => may(Operation::ClusterAction),
            // While a cluster changes its inter-broker listener, nodes also use another one.
            ReportKind::Figures => {
                let setup = &self.cx.setup;
                let listener = self.network.listener_of(self.cx, to.client);
                let is_node_listener = listener.is_some_and(|listener| {
                    listener.name == setup.inter_broker || listener.name == setup.quorum_listener()
                });
                is_node_listener && may(Operation::ClusterAction)
                    || self.network.has_node_identity(self.cx, to.client)
            }
            // Details include the audit log, and without ACLs every user has ClusterAction.
            ReportKind::Details => self.network.has_node_identity(self.cx, to.client),
        }
    }

    /// Builds and encodes the report on another thread, because it may list every replica.
    fn report_published(&mut self, to: &ReplyTo, kind: ReportKind, topics: Vec<String>) {
        let reports = &mut self.api.reports;
        if reports.waiting.len() >= REPORTS_MAX {
            return self.refuse_report(to, ErrorCode::ThrottlingQuotaExceeded);
        }

        reports.seq = reports.seq.wrapping_add(1);
        reports.waiting.insert(reports.seq, *to);

        let input = (Arc::clone(&self.cx.setup), *to, kind, topics);
        let work = Work::new(input, |(setup, to, kind, topics)| {
            response_body(report::build(&setup, kind, &topics), to.api, to.version)
        });
        self.cx
            .ops
            .push(Op::ComputeOffloaded { token: TokenOwner::Report.token(reports.seq), work });

        // This report or the next one has the sample.
        if kind == ReportKind::Usage {
            self.cx.send_all(|| NetworkMessage::SampleReceiving);
        }
    }

    pub(crate) fn on_report_built(&mut self, token: Token, completion: Completion<MessageBatch>) {
        let Completion::Computed { result, .. } = completion else {
            debug_assert!(false, "a report only computes");
            return;
        };
        let Some(to) = self.api.reports.waiting.remove(&token.seq) else { return };

        // An open admin page must not fill the list of slow requests with its own.
        let to = to.parked_until(self.cx.now.mono);
        match result.ok().and_then(Computed::take::<Vec<u8>>) {
            Some(body) => self.network.reply_with(self.cx, &to, |writer, _| writer.raw(&body)),
            None => self.refuse_report(&to, ErrorCode::UnknownServerError),
        }
    }

    pub(super) fn send_report(&mut self, to: &ReplyTo, report: NodeReport) {
        let body = response_body(report, to.api, to.version);
        self.network.reply_with(self.cx, to, |writer, _| writer.raw(&body));
    }

    pub(super) fn refuse_report(&mut self, to: &ReplyTo, error: ErrorCode) {
        let error_code = error.code();
        // Version 8395131f requests its reports with ApiVersions.
        if to.api == ApiKey::ApiVersions {
            self.reply(to, &ApiVersionsResponse { error_code, ..Default::default() });
        } else {
            self.reply(to, &NodeStatusResponse { error_code, ..Default::default() });
        }
    }
}

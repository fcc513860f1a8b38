//! Adds this node's report to an ApiVersions response, for `doctor` or another node's admin port.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_authorizer::Operation;
use millrace_io::{Completion, Computed, Op, Token, Work};
use millrace_net::ErrorCode;
use millrace_net::messages::api_versions::{ApiVersionsResponse, NodeReport};
use millrace_wire::Writer;

use crate::api::Handler;
use crate::context::{MessageBatch, TokenOwner};
use crate::metrics::report::ReportKind;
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
    /// Builds and encodes the report on another thread, because it lists every replica.
    pub(super) fn report_node(&mut self, to: &ReplyTo, kind: ReportKind) {
        let setup = &self.cx.setup;
        let listener = self.network.listener_of(self.cx, to.client);
        let is_node_listener = listener.is_some_and(|listener| {
            listener.name == setup.inter_broker || listener.name == setup.quorum_listener()
        });
        let may = |operation| self.network.may_cluster(to.client, operation);
        let is_allowed = self.network.has_logged_in(to.client)
            && !self.network.is_locked_out(self.cx, to.client)
            && match kind {
                // DescribeLogDirs names all partitions with the same permission.
                ReportKind::Health => may(Operation::Describe),
                // These show paths, limits and addresses, as a broker's settings do.
                ReportKind::Host | ReportKind::Usage => may(Operation::DescribeConfigs),
                // While a cluster changes its inter-broker listener, nodes also use another one.
                ReportKind::Figures => {
                    is_node_listener && may(Operation::ClusterAction)
                        || self.network.has_node_identity(self.cx, to.client)
                }
                // Details include the audit log, and without ACLs every user has ClusterAction.
                ReportKind::Details => self.network.has_node_identity(self.cx, to.client),
            };

        let reports = &mut self.api.reports;
        if !is_allowed {
            return self.refuse_report(to, ErrorCode::ClusterAuthorizationFailed);
        } else if reports.waiting.len() >= REPORTS_MAX {
            return self.refuse_report(to, ErrorCode::ThrottlingQuotaExceeded);
        }

        reports.seq = reports.seq.wrapping_add(1);
        reports.waiting.insert(reports.seq, *to);

        let work = Work::new((Arc::clone(setup), to.version, kind), |(setup, version, kind)| {
            let mut body = Writer::new();
            ApiVersionsResponse { report: kind.build(&setup), ..Default::default() }
                .encode(&mut body, version);
            body.into_vec()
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

    /// Whether the client has logged in and has this permission.
    pub(super) fn may_request_report(&self, to: &ReplyTo, need: Need) -> bool {
        self.network.has_logged_in(to.client)
            && !self.network.is_locked_out(self.cx, to.client)
            && self.network.is_granted(to.client, need)
    }

    /// Returns a report that only identifies this node.
    pub(super) fn empty_report(&self) -> NodeReport {
        NodeReport {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            node_id: self.cx.setup.node_id,
            ..NodeReport::default()
        }
    }

    pub(super) fn refuse_report(&mut self, to: &ReplyTo, error: ErrorCode) {
        self.reply(to, &ApiVersionsResponse { error_code: error.code(), ..Default::default() });
    }
}

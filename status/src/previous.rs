//! What a rolling upgrade from version 8395131f, and the way back, need of that version's protocol.
//!
//! `/failover` decides whether the next node may restart, and gives no yes without every node's figures
//! and failover checks. The two versions therefore exchange these two reports, in both directions. They
//! do not understand each other's further requests. This module goes when the upgrade from that
//! version is no longer promised, together with the fields `previous_figures` and `reserved`.

use millrace_net::messages::api_versions::{ApiVersionsRequest, Caller};

use crate::protocol::ReportKind;
use crate::report::{BalancerFigure, FailoverReport, NodeReport};

/// That version requests the failover checks with this `client_software_name`.
const FAILOVER_SOFTWARE: &str = "millrace-failover-check";
/// It has [`FailoverReport::partition_count`] under this name among the balancer's figures.
const PARTITIONS_FIGURE: &str = "cluster_partitions";

pub(crate) fn add_selector(kind: Option<ReportKind>, message: &mut ApiVersionsRequest) {
    if kind == Some(ReportKind::Figures) {
        message.previous_figures = true;
    } else if kind == Some(ReportKind::Failover) {
        FAILOVER_SOFTWARE.clone_into(&mut message.client_software_name);
    }
}

pub(crate) fn selected_kind(message: &ApiVersionsRequest) -> Option<ReportKind> {
    if message.previous_figures {
        Some(ReportKind::Figures)
    } else if message.client_software_name == FAILOVER_SOFTWARE {
        Some(ReportKind::Failover)
    } else {
        None
    }
}

pub(crate) fn add_partition_figure(report: &mut NodeReport) {
    if let Some(failover) = &report.failover {
        let name = PARTITIONS_FIGURE.to_owned();
        report.balancer.push(BalancerFigure { name, value: failover.partition_count });
    }
}

pub(crate) fn take_partition_figure(report: &mut NodeReport) {
    if let Some(figure) = report.balancer.pop_if(|figure| figure.name == PARTITIONS_FIGURE) {
        let failover = FailoverReport { partition_count: figure.value, lacks_peer_settings: false };
        report.failover.get_or_insert(failover);
    }
}

/// Returns a request that distinguishes that version from Apache Kafka, when a broker has sent no
/// report. It is meant for a node that cannot exist, so Millrace returns an error. Kafka ignores the field.
pub fn misrouted_request(greeting: ApiVersionsRequest) -> ApiVersionsRequest {
    ApiVersionsRequest { caller: Caller { expected_id: i32::MIN, ..Caller::default() }, ..greeting }
}

#[cfg(test)]
mod tests {
    use millrace_net::Message;
    use millrace_wire::{Reader, Writer};

    use super::*;
    use crate::protocol::{StatusRequest, StatusResponse};

    #[test]
    fn only_the_reports_behind_the_verdict_cross_the_versions() {
        for kind in ReportKind::ALL {
            let mut encoded = Writer::new();
            StatusRequest::new(kind).within(ApiVersionsRequest::default()).encode(&mut encoded, 3);
            let mut message =
                ApiVersionsRequest::decode(&mut Reader::new(encoded.as_slice()), 3).unwrap();
            message.status_request.clear();

            let carried = StatusRequest::carried_by(&message).unwrap();
            let crosses = matches!(kind, ReportKind::Figures | ReportKind::Failover);
            assert_eq!(carried, crosses.then(|| StatusRequest::new(kind)));
        }
    }

    #[test]
    fn the_failover_report_of_the_previous_version_is_understood() {
        let response = [
            // The response has no error, no APIs and no throttle time, and 58 bytes under tag 10001.
            &b"\0\0\x01\0\0\0\0\x01\x91\x4e\x3a"[..],
            // The release, `is_serving`, the certificate's expiry, four lists and `has_more_groups`.
            b"\x060.2.0\0\xff\xff\xff\xff\xff\xff\xff\xff\x01\x01\x01\x01\0",
            // Tag 0 has the node's id, and tag 7 one figure.
            b"\x02\0\x04\0\0\0\x02\x07\x1d\x02\x13cluster_partitions\0\0\0\0\0\0\0\x09\0",
        ]
        .concat();

        let report =
            StatusResponse::decode(&mut Reader::new(&response), 3).unwrap().report.unwrap();
        assert_eq!(report.node_id, 2);
        assert_eq!(report.failover.as_ref().unwrap().partition_count, 9);
        assert_eq!(report.saved_bytes("t", 0), None);
    }
}

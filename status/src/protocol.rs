//! The kinds of report that a NodeStatus request selects, and the report in its response.
//!
//! The protocol's crate sees the report only as bytes, so that a change of it rebuilds little.

use millrace_net::messages::node_status::{NodeStatusRequest, NodeStatusResponse};
use millrace_net::{ApiKey, ErrorCode, Message};
use millrace_wire::{Reader, Writer};

use crate::previous;
use crate::report::NodeReport;

/// The report has one version, and grows by tagged fields.
pub(crate) const REPORT_VERSION: i16 = 0;

/// Selects the contents of a report. The discriminants are used on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReportKind {
    /// The node's problems, and the storage of all its topics.
    Health = 0,
    /// The same, and the figures of its disks, replicas and groups.
    #[default]
    Figures = 1,
    /// Its settings, group members, mirrors and recent events, which only some views need.
    Details = 2,
    /// The results of the tuner's checks of its host.
    Host = 3,
    /// The counters from which `tune bottleneck` computes the use of its resources.
    Usage = 4,
    /// How far the requested topics are compressed, and how long they are kept.
    Storage = 5,
    /// The problems that it finds when it tries new connections and reads its files.
    Failover = 6,
    /// What another node compares with its own settings during its failover checks.
    Peer = 7,
    /// The ways to log in that SCRAM's APIs do not show.
    Logins = 8,
}

impl ReportKind {
    /// All kinds.
    pub const ALL: [Self; 9] = [
        Self::Health,
        Self::Figures,
        Self::Details,
        Self::Host,
        Self::Usage,
        Self::Storage,
        Self::Failover,
        Self::Peer,
        Self::Logins,
    ];

    /// Returns the kind in a request, unless only a newer version knows it.
    pub fn from_id(id: i8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as i8 == id)
    }

    /// Returns a request without topics, padding and an expected node.
    pub fn request(self) -> NodeStatusRequest {
        NodeStatusRequest { kind: self as i8, ..NodeStatusRequest::default() }
    }
}

/// A response with its report decoded.
#[derive(Debug, Default, PartialEq)]
pub struct StatusResponse {
    /// Why the node has refused the request, or zero.
    pub error_code: i16,
    /// Without an error, this is `None` if the broker does not know the requested report.
    pub report: Option<NodeReport>,
}

impl From<NodeStatusResponse> for StatusResponse {
    fn from(response: NodeStatusResponse) -> Self {
        if response.report.is_empty() {
            return Self { error_code: response.error_code, report: None };
        }

        match NodeReport::decode(&mut Reader::new(&response.report), REPORT_VERSION) {
            Ok(report) => Self { error_code: response.error_code, report: Some(report) },
            Err(_) => Self { error_code: ErrorCode::CorruptMessage.code(), report: None },
        }
    }
}

/// Returns the body of the response with a report, for the API and the version of its request.
pub fn response_body(report: NodeReport, api: ApiKey, version: i16) -> Vec<u8> {
    let mut body = Writer::new();
    if api == ApiKey::NodeStatus {
        let mut encoded = Writer::new();
        report.encode(&mut encoded, REPORT_VERSION);
        NodeStatusResponse { error_code: 0, report: encoded.into_vec().into() }
            .encode(&mut body, version);
    } else {
        previous::response(report).encode(&mut body, version);
    }
    body.into_vec()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{FailoverReport, PeerReport, StorageReport};

    #[test]
    fn a_report_arrives_unchanged() {
        let report = NodeReport {
            storage: Some(StorageReport::default()),
            failover: Some(FailoverReport { partition_count: 7, lacks_peer_settings: true }),
            peer: Some(PeerReport::default()),
            ..NodeReport::default()
        };
        let body = response_body(report.clone(), ApiKey::NodeStatus, 0);

        let response = NodeStatusResponse::decode(&mut Reader::new(&body), 0).unwrap();
        assert_eq!(StatusResponse::from(response).report, Some(report));
    }

    #[test]
    fn an_empty_report_is_missing_and_a_truncated_one_is_an_error() {
        assert_eq!(StatusResponse::from(NodeStatusResponse::default()), StatusResponse::default());

        let truncated = NodeStatusResponse { error_code: 0, report: vec![9].into() };
        assert_eq!(StatusResponse::from(truncated).error_code, ErrorCode::CorruptMessage.code());
    }
}

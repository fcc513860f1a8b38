//! What a rolling upgrade from version 8395131f, and the way back, need of that version's protocol.
//!
//! That version lacks NodeStatus, and carries reports in tagged fields of ApiVersions. The verdict that
//! lets the next node restart needs every node's health, figures and failover checks, so the two versions
//! exchange these three in both directions. This module goes when the upgrade from that version is no
//! longer promised, together with the fields `previous_health`, `previous_figures` and `reserved`.

use millrace_net::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse, Caller};
use millrace_net::messages::node_status::NodeStatusRequest;
use millrace_net::{ApiKey, Message, Request};
use millrace_wire::field::{self, Form, TaggedFields};
use millrace_wire::{Reader, WireError, Writer};

use crate::Check;
use crate::protocol::{REPORT_VERSION, ReportKind, StatusResponse};
use crate::report::{BalancerFigure, FailoverReport, FindingReport, NodeReport};

/// That version requests the failover checks with this `client_software_name`.
const FAILOVER_SOFTWARE: &str = "millrace-failover-check";
/// With this one, it repeats a request's padding without taking the caller for a witness.
const PEER_SOFTWARE: &str = "millrace-peer-check";
/// It has [`FailoverReport::partition_count`] under this name among the balancer's figures.
const PARTITIONS_FIGURE: &str = "cluster_partitions";
/// The tag of the report in the response.
const REPORT_TAG: u32 = 10_001;
/// An API's key and its range of versions take this many bytes in an ordinary response.
const API_RANGE_BYTES: usize = 6;

/// An ApiVersions request for a report. Apache Kafka sends its ordinary response, which has none.
pub struct PreviousRequest(ApiVersionsRequest);

impl PreviousRequest {
    /// Translates a request, if the versions exchange its kind. `greeting` names the caller.
    pub fn new(request: &NodeStatusRequest, mut greeting: ApiVersionsRequest) -> Option<Self> {
        match ReportKind::from_id(request.kind) {
            Some(ReportKind::Health) => greeting.previous_health = true,
            Some(ReportKind::Figures) => greeting.previous_figures = true,
            Some(ReportKind::Failover) => {
                FAILOVER_SOFTWARE.clone_into(&mut greeting.client_software_name);
            }
            _ => return None,
        }

        greeting.cluster_id.clone_from(&request.cluster_id);
        greeting.node_id = request.node_id;
        Some(Self(greeting))
    }
}

/// Returns the report that an ApiVersions request of that version selects, if it selects one.
pub fn requested_kind(message: &ApiVersionsRequest) -> Option<ReportKind> {
    if message.previous_figures {
        Some(ReportKind::Figures)
    } else if message.previous_health {
        Some(ReportKind::Health)
    } else if message.client_software_name == FAILOVER_SOFTWARE {
        Some(ReportKind::Failover)
    } else {
        None
    }
}

/// Whether a request is the check of a witness of that version, which has only these sizes of padding.
pub fn is_witness(message: &ApiVersionsRequest) -> bool {
    matches!(message.padding.len(), 1 | 1_500)
}

/// Returns the response with a report in the form that that version reads.
pub(crate) fn response(mut report: NodeReport) -> StatusResponse {
    if let Some(failover) = report.failover.take() {
        let name = PARTITIONS_FIGURE.to_owned();
        report.balancer.push(BalancerFigure { name, value: failover.partition_count });

        // That version cannot leave one check unknown, and would give a yes without this finding.
        if failover.lacks_peer_settings {
            let summary = "its settings cannot be compared with those of an earlier version";
            report.findings.push(FindingReport::new(Check::SettingsDiffer, summary.to_owned()));
        }
    }
    StatusResponse { error_code: 0, report: Some(report) }
}

/// Returns a request that tests large packets, and that version refuses unless the caller is a node.
pub fn padded_request(padding: String, greeting: ApiVersionsRequest) -> ApiVersionsRequest {
    ApiVersionsRequest { client_software_name: PEER_SOFTWARE.to_owned(), padding, ..greeting }
}

/// Returns a request that distinguishes that version from Apache Kafka, when a broker has sent no
/// report. It is meant for a node that cannot exist, so Millrace returns an error. Kafka ignores the field.
pub fn misrouted_request(greeting: ApiVersionsRequest) -> ApiVersionsRequest {
    ApiVersionsRequest { caller: Caller { expected_id: i32::MIN, ..Caller::default() }, ..greeting }
}

impl Message for PreviousRequest {
    const KEY: ApiKey = ApiKey::ApiVersions;
    const VERSION_MIN: i16 = ApiVersionsRequest::VERSION_MIN;
    const VERSION_MAX: i16 = ApiVersionsRequest::VERSION_MAX;

    fn decode(reader: &mut Reader<'_>, version: i16) -> Result<Self, WireError> {
        ApiVersionsRequest::decode(reader, version).map(Self)
    }

    fn encode(&self, writer: &mut Writer, version: i16) {
        self.0.encode(writer, version);
    }
}

impl Request for PreviousRequest {
    type Response = StatusResponse;
}

/// The encoding as an ApiVersions response, in which the report takes the place of the versions.
impl Message for StatusResponse {
    const KEY: ApiKey = ApiKey::ApiVersions;
    const VERSION_MIN: i16 = ApiVersionsResponse::VERSION_MIN;
    const VERSION_MAX: i16 = ApiVersionsResponse::VERSION_MAX;

    fn decode(reader: &mut Reader<'_>, version: i16) -> Result<Self, WireError> {
        let mut response = Self { error_code: reader.i16()?, report: None };
        // A refusal may have the layout of version 0.
        if response.error_code != 0 || version < ApiVersionsResponse::FLEXIBLE_FROM {
            return Ok(response);
        }

        field::read_array(reader, Form::Compact, API_RANGE_BYTES, |reader| {
            reader.raw(API_RANGE_BYTES)?;
            reader.skip_tagged_fields()
        })?;
        let _throttle_time_ms = reader.i32()?;
        reader.tagged_fields(|tag, reader| {
            if tag == REPORT_TAG {
                let report = response.report.insert(NodeReport::decode(reader, REPORT_VERSION)?);
                let figure = report.balancer.pop_if(|figure| figure.name == PARTITIONS_FIGURE);
                report.failover = figure.map(|figure| FailoverReport {
                    partition_count: figure.value,
                    lacks_peer_settings: false,
                });
            }
            Ok(())
        })?;
        Ok(response)
    }

    /// Only a request in a version with tagged fields can select a report.
    fn encode(&self, writer: &mut Writer, _: i16) {
        // The list of APIs is empty, and the throttle time is zero.
        writer.i16(self.error_code);
        writer.compact_array_count(Some(0));
        writer.i32(0);

        let mut tagged = TaggedFields::new();
        if let Some(report) = &self.report {
            tagged.add(REPORT_TAG, |writer| report.encode(writer, REPORT_VERSION));
        }
        tagged.finish(writer);
    }
}

#[cfg(test)]
mod tests {
    use millrace_net::api_versions::list;

    use super::*;

    fn received<M: Message>(sent: &impl Message) -> M {
        let mut writer = Writer::new();
        sent.encode(&mut writer, 3);
        M::decode(&mut Reader::new(writer.as_slice()), 3).unwrap()
    }

    #[test]
    fn only_the_reports_behind_the_verdict_cross_the_versions() {
        for kind in ReportKind::ALL {
            let request = PreviousRequest::new(&kind.request(), ApiVersionsRequest::default());
            let requested = request.and_then(|request| requested_kind(&received(&request)));

            let crosses =
                matches!(kind, ReportKind::Health | ReportKind::Figures | ReportKind::Failover);
            assert_eq!(requested, crosses.then_some(kind));
        }
    }

    #[test]
    fn an_ordinary_response_has_no_report() {
        let ordinary = ApiVersionsResponse {
            api_keys: list(|_| true),
            finalized_features_epoch: 9,
            ..ApiVersionsResponse::default()
        };
        assert_eq!(received::<StatusResponse>(&ordinary), StatusResponse::default());
    }

    #[test]
    fn the_previous_version_sees_uncompared_settings_as_a_failed_check() {
        let failover = Some(FailoverReport { partition_count: 7, lacks_peer_settings: true });
        let sent = response(NodeReport { failover, ..NodeReport::default() });
        assert_eq!(received::<ApiVersionsResponse>(&sent), ApiVersionsResponse::default());

        let report = received::<StatusResponse>(&sent).report.unwrap();
        assert_eq!(report.failover.unwrap().partition_count, 7);
        assert_eq!(report.findings[0].failed_check(), Check::SettingsDiffer);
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

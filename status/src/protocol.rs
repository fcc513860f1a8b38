//! The request for a node's report, and its response.
//!
//! Both travel in one private tagged field of ApiVersions, whose contents only this crate knows. A
//! broker that does not know the field sends its ordinary response, which has no report.

use millrace_net::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use millrace_net::{ApiKey, Message, Request};
use millrace_wire::field::{self, Form, TaggedFields};
use millrace_wire::{Reader, WireError, Writer};

use crate::previous;
pub use crate::records::status_request::StatusRequest;
use crate::report::NodeReport;

/// The tag of the report in the response.
const REPORT_TAG: u32 = 10_001;
/// The request and the report have one version, and grow by tagged fields.
const RECORD_VERSION: i16 = 0;
/// An API's key and its range of versions take this many bytes in an ordinary response.
const API_RANGE_BYTES: usize = 6;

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
}

impl StatusRequest {
    /// Returns a request without topics and padding.
    pub fn new(kind: ReportKind) -> Self {
        Self { kind: kind as i8, ..Self::default() }
    }

    /// Returns the requested kind, unless only a newer version knows it.
    pub fn known_kind(&self) -> Option<ReportKind> {
        ReportKind::ALL.into_iter().find(|kind| *kind as i8 == self.kind)
    }

    /// Returns the message to send. `greeting` names the caller, and may name the expected node.
    pub fn within(&self, mut greeting: ApiVersionsRequest) -> StatusCall {
        let mut encoded = Writer::new();
        self.encode(&mut encoded, RECORD_VERSION);
        greeting.status_request = encoded.into_vec().into();

        previous::add_selector(self.known_kind(), &mut greeting);
        StatusCall(greeting)
    }

    /// Returns the request that a received message carries, if it has one.
    pub fn carried_by(message: &ApiVersionsRequest) -> Result<Option<Self>, WireError> {
        if message.status_request.is_empty() {
            return Ok(previous::selected_kind(message).map(Self::new));
        }
        Self::decode(&mut Reader::new(&message.status_request), RECORD_VERSION).map(Some)
    }
}

/// An ApiVersions request that carries a [`StatusRequest`].
pub struct StatusCall(ApiVersionsRequest);

impl Message for StatusCall {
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

impl Request for StatusCall {
    type Response = StatusResponse;
}

/// An ApiVersions response that carries a report instead of the versions.
#[derive(Debug, PartialEq)]
pub struct StatusResponse {
    /// Why the node has refused the request, or zero.
    pub error_code: i16,
    /// Without an error, this is `None` if the broker does not know the requested report.
    pub report: Option<NodeReport>,
}

impl StatusResponse {
    /// Returns the response with a report.
    pub fn of(mut report: NodeReport) -> Self {
        previous::add_partition_figure(&mut report);
        Self { error_code: 0, report: Some(report) }
    }
}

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
                let report = response.report.insert(NodeReport::decode(reader, RECORD_VERSION)?);
                previous::take_partition_figure(report);
            }
            Ok(())
        })?;
        Ok(response)
    }

    fn encode(&self, writer: &mut Writer, version: i16) {
        let has_tags = version >= ApiVersionsResponse::FLEXIBLE_FROM;
        let (Some(report), true) = (&self.report, has_tags) else {
            let error_code = self.error_code;
            return ApiVersionsResponse { error_code, ..Default::default() }
                .encode(writer, version);
        };

        // The list of APIs is empty, and the network sets the throttle time.
        writer.i16(self.error_code);
        writer.compact_array_count(Some(0));
        writer.i32(0);

        let mut tagged = TaggedFields::new();
        tagged.add(REPORT_TAG, |writer| report.encode(writer, RECORD_VERSION));
        tagged.finish(writer);
    }
}

#[cfg(test)]
mod tests {
    use millrace_net::api_versions::list;

    use super::*;
    use crate::report::{FailoverReport, PeerReport, StorageReport};

    const VERSION: i16 = ApiVersionsRequest::VERSION_MAX;

    fn received<M: Message>(sent: &impl Message) -> M {
        let mut writer = Writer::new();
        sent.encode(&mut writer, VERSION);
        M::decode(&mut Reader::new(writer.as_slice()), VERSION).unwrap()
    }

    #[test]
    fn a_request_of_each_kind_arrives_with_its_topics() {
        for kind in ReportKind::ALL {
            let request =
                StatusRequest { topics: vec!["t".to_owned()], ..StatusRequest::new(kind) };
            let message = received(&request.within(ApiVersionsRequest::default()));

            let carried = StatusRequest::carried_by(&message).unwrap().unwrap();
            assert_eq!(carried.known_kind(), Some(kind));
            assert_eq!(carried, request);
        }
    }

    #[test]
    fn an_ordinary_request_carries_none_and_a_truncated_one_is_an_error() {
        let mut message = ApiVersionsRequest::default();
        assert_eq!(StatusRequest::carried_by(&message).unwrap(), None);

        message.status_request = vec![0].into();
        assert!(StatusRequest::carried_by(&message).is_err());
    }

    #[test]
    fn a_report_arrives_in_a_valid_api_versions_response() {
        let report = NodeReport {
            storage: Some(StorageReport::default()),
            failover: Some(FailoverReport { partition_count: 7, lacks_peer_settings: true }),
            peer: Some(PeerReport::default()),
            ..NodeReport::default()
        };
        let response = StatusResponse::of(report.clone());

        assert_eq!(received::<StatusResponse>(&response).report, Some(report));
        assert_eq!(received::<ApiVersionsResponse>(&response), ApiVersionsResponse::default());
    }

    #[test]
    fn an_ordinary_response_has_no_report() {
        let response = ApiVersionsResponse {
            api_keys: list(|_| true),
            finalized_features_epoch: 9,
            ..ApiVersionsResponse::default()
        };
        assert_eq!(
            received::<StatusResponse>(&response),
            StatusResponse { error_code: 0, report: None }
        );
    }
}

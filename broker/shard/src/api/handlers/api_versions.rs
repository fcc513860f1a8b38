//! ApiVersions, versions 0 to 5: lists the APIs and features that this broker supports.
//!
//! From version 5, a client can state which cluster and node it expects. Addresses get reused, and
//! a misrouted client would read or write the wrong data, so a mismatch returns
//! REBOOTSTRAP_REQUIRED. Source: KIP-1242.

use millrace_io::ShardId;
use millrace_net::api_versions::{advertised, list};
use millrace_net::messages::api_versions::{
    ApiVersion, ApiVersionsRequest, ApiVersionsResponse, Caller, FinalizedFeatureKey,
    SupportedFeatureKey,
};
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::controller::{feature_level, supported_features};
use millrace_status::previous;

use crate::api::Handler;
use crate::api::table::{self, HANDLED, Handled};
use crate::metadata::MetadataMessage;
use crate::network::{ReplyTo, Request};
use crate::upkeep::SpaceMessage;

/// The first version that has the name and the version of the client's software.
const SOFTWARE_FROM: i16 = 3;

/// The node id that a client sends when it does not know the node's id.
const ANY_NODE: i32 = -1;

impl Handler<'_> {
    /// Returns API versions and features. An unsupported request version gets a version 0 response
    /// that lists the supported ones, so the client can retry. Source: KIP-35, KIP-511, KIP-584.
    pub(crate) fn handle_api_versions(&mut self, request: &Request) -> Handled {
        let version = request.to.version;
        if !advertised(request.to.api).is_some_and(|row| row.serves(version)) {
            let error_code = ErrorCode::UnsupportedVersion.code();
            // The client needs the supported ApiVersions range to retry. Source: KIP-511.
            let api_keys = list(|row| row.key == ApiKey::ApiVersions);
            let response = ApiVersionsResponse { error_code, api_keys, ..Default::default() };
            let to = ReplyTo { version: 0, ..request.to };
            self.reply(&to, &response);
            return Ok(());
        }

        let body: ApiVersionsRequest = request.decode()?;
        let report_kind = previous::requested_kind(&body);
        let is_witness = body.is_witness || previous::is_witness(&body);
        let name = body.client_software_name;
        let software_version = body.client_software_version;
        let is_named = is_software_name(&name) && is_software_name(&software_version);
        let checked = if version >= SOFTWARE_FROM && !is_named {
            Err(ErrorCode::InvalidRequest)
        } else if self.is_misrouted(&body.caller) {
            Err(ErrorCode::RebootstrapRequired)
        } else {
            self.check_destination(body.cluster_id.as_deref(), body.node_id)
        };
        if let Err(error) = checked {
            let error_code = error.code();
            let response = ApiVersionsResponse { error_code, ..Default::default() };
            self.reply(&request.to, &response);
            return Ok(());
        }

        if let Some(kind) = report_kind {
            self.node_status(&request.to, kind.request());
            return Ok(());
        }

        let hidden = self.hidden_telemetry_apis();
        let api_keys = list(|row| {
            HANDLED.contains(&row.key)
                && !hidden.contains(&row.key)
                && (row.key != ApiKey::NodeStatus || body.lists_node_status)
                && self.network.is_offered(self.cx, request.to.client, *row)
        });
        // A controller advertises its own versions: brokers cache them, and it may lead next.
        let api_keys = if self.network.is_on_controller_listener(self.cx, request.to.client) {
            api_keys
        } else {
            self.restrict_to_controller(api_keys)
        };

        self.network.record_greeting(request.to.client, name, software_version);
        self.network.recognize_greeting(self.cx, request.to.client);
        let is_node = self.network.is_node(request.to.client);
        if is_node && body.disk_report.broker_id != ANY_NODE {
            self.cx.send(ShardId(0), SpaceMessage::Report(Box::new(body.disk_report)));
        }
        if is_node && is_witness {
            self.cx.send(ShardId(0), MetadataMessage::Witnessed);
        }

        let responder =
            self.metadata.respond_to_probe(self.cx, self.network, &request.to, body.caller);
        let supported = supported_features().into_iter().map(|feature| SupportedFeatureKey {
            name: feature.name,
            min_version: feature.min_supported_version,
            max_version: feature.max_supported_version,
        });

        let response = ApiVersionsResponse {
            api_keys,
            // Before version 4, clients reject a minimum level of 0 (KAFKA-17011).
            supported_features: supported
                .filter(|feature| version >= 4 || feature.min_version > 0)
                .collect(),
            finalized_features_epoch: self.cx.image.offset(),
            finalized_features: self.finalized_features(),
            responder,
            clock_ms: if is_node { self.cx.reported_clock_ms() } else { 0 },
            padding: body.padding,
            ..Default::default()
        };
        self.reply(&request.to, &response);
        Ok(())
    }

    fn finalized_features(&self) -> Vec<FinalizedFeatureKey> {
        // Kafka omits disabled features from the finalized list.
        let finalized = supported_features().into_iter().filter_map(|feature| {
            let level = feature_level(&self.cx.image, &feature.name);
            (level > 0).then_some(FinalizedFeatureKey {
                name: feature.name,
                max_version_level: level,
                min_version_level: level,
            })
        });
        finalized.collect()
    }

    /// Restricts forwarded APIs to the versions that the active controller also supports.
    fn restrict_to_controller(&self, mut api_keys: Vec<ApiVersion>) -> Vec<ApiVersion> {
        let Some(apis) = self.metadata.controller_apis() else { return api_keys };
        let is_forwarded = |code| {
            ApiKey::from_code(code).and_then(table::row).is_some_and(|row| row.is_forwarded())
        };

        api_keys.retain_mut(|own| {
            if !is_forwarded(own.api_key) {
                return true;
            }
            let Some(theirs) = apis.iter().find(|api| api.api_key == own.api_key) else {
                return false;
            };
            own.min_version = own.min_version.max(theirs.min_version);
            own.max_version = own.max_version.min(theirs.max_version);
            own.min_version <= own.max_version
        });
        api_keys
    }

    /// Whether a node's greeting is meant for another node. Nodes use a tagged field for this, because
    /// not every peer has version 5. A probe, which has a host, is meant for any node.
    fn is_misrouted(&self, caller: &Caller) -> bool {
        if !caller.host.is_empty() || caller.expected_id == ANY_NODE {
            return false;
        }

        // A new node does not know its cluster yet.
        let are_known = !caller.cluster_id.is_empty() && !self.cx.cluster_id.is_empty();
        let is_other_cluster = are_known && *caller.cluster_id != *self.cx.cluster_id;
        is_other_cluster || caller.expected_id != self.cx.setup.node_id
    }

    /// Checks that this is the cluster and node that the client expects. A client must send both
    /// ids or neither (`None` and [`ANY_NODE`]).
    pub(super) fn check_destination(
        &self,
        cluster_id: Option<&str>,
        node_id: i32,
    ) -> Result<(), ErrorCode> {
        match (cluster_id, node_id) {
            (None, ANY_NODE) => Ok(()),
            (None, _) | (Some(_), ANY_NODE) => Err(ErrorCode::InvalidRequest),
            (Some(cluster_id), node_id) => {
                let is_here = cluster_id == self.cx.cluster_id.to_string()
                    && self.cx.setup.node_id_of(node_id) == self.cx.setup.node_id;
                if is_here { Ok(()) } else { Err(ErrorCode::RebootstrapRequired) }
            }
        }
    }
}

/// Accepts letters, digits, dots and dashes, with an alphanumeric at both ends. Source: KIP-511.
fn is_software_name(name: &str) -> bool {
    let is_end = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    let bytes = name.as_bytes();
    is_end(bytes.first())
        && is_end(bytes.last())
        && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn software_names_are_checked_as_kafka_does() {
        for valid in ["librdkafka", "apache-kafka-java", "2.15.0", "a", "franz-go"] {
            assert!(is_software_name(valid), "{valid}");
        }
        for invalid in ["", "-a", "a-", "a b", "a/b", "."] {
            assert!(!is_software_name(invalid), "{invalid}");
        }
    }
}

//! ApiVersions, versions 0 to 5: what this broker serves.
//!
//! From version 5 on a client may say which cluster and node it means to reach. Addresses come to
//! belong to others, and a client that reads or writes there by mistake does it to the wrong data:
//! it is told to begin again from its bootstrap servers. Source: KIP-1242.

use millrace_net::api_versions::{advertised, list};
use millrace_net::messages::api_versions::{
    ApiVersion, ApiVersionsRequest, ApiVersionsResponse, FinalizedFeatureKey, SupportedFeatureKey,
};
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::controller::{feature_level, supported_features};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::table::{self, HANDLED};
use crate::shard::network::reply::{ReplyTo, Request};

/// What a client that does not know the node's id sends.
const ANY_NODE: i32 = -1;

impl Handler<'_> {
    /// Tells versions and features. A version that is not served is answered in version 0, with
    /// the list: the client asks again in one that is. Source: KIP-35, KIP-511, KIP-584.
    pub(crate) fn handle_api_versions(&mut self, request: &Request) -> Result<(), WireError> {
        let version = request.to.version;
        let api_keys = list(|row| {
            HANDLED.contains(&row.key) && self.network.is_offered(self.cx, request.to.client, *row)
        });
        // Brokers keep what a controller says, which may be the next one to lead.
        let api_keys = if self.network.is_at_controller(self.cx, request.to.client) {
            api_keys
        } else {
            self.within_controller(api_keys)
        };
        if !advertised(request.to.api).is_some_and(|row| row.serves(version)) {
            let error_code = ErrorCode::UnsupportedVersion.code();
            // With the versions of this request the client can ask again. Source: KIP-511.
            let api_keys = list(|row| row.key == ApiKey::ApiVersions);
            let response =
                ApiVersionsResponse { error_code, api_keys, ..ApiVersionsResponse::default() };
            let to = ReplyTo { version: 0, ..request.to };
            self.network.reply(self.cx, &to, &response);
            return Ok(());
        }
        let body: ApiVersionsRequest = request.decode()?;
        let (name, software_version) = (body.client_software_name, body.client_software_version);
        let is_named = is_software_name(&name) && is_software_name(&software_version);
        let meant = if version >= 3 && !is_named {
            Err(ErrorCode::InvalidRequest)
        } else {
            self.is_meant(body.cluster_id.as_deref(), body.node_id)
        };
        if let Err(error) = meant {
            let error_code = error.code();
            let response = ApiVersionsResponse { error_code, ..ApiVersionsResponse::default() };
            self.network.reply(self.cx, &request.to, &response);
            return Ok(());
        }
        if let Some(client) = self.network.client_mut(request.to.client) {
            client.software = Some((name, software_version));
            if let Some(login) = &mut client.login {
                login.on_greeted();
            }
        }
        let responder =
            self.metadata.respond_to_probe(self.cx, self.network, &request.to, body.caller);
        let supported = supported_features().into_iter().map(|feature| SupportedFeatureKey {
            name: feature.name,
            min_version: feature.min_supported_version,
            max_version: feature.max_supported_version,
        });
        // In Kafka a feature that is off is not among them.
        let finalized = supported_features().into_iter().filter_map(|feature| {
            let level = feature_level(&self.cx.image, &feature.name);
            (level > 0).then_some(FinalizedFeatureKey {
                name: feature.name,
                max_version_level: level,
                min_version_level: level,
            })
        });
        let response = ApiVersionsResponse {
            api_keys,
            // Clients before version 4 take a lowest level of 0 for a mistake. KAFKA-17011.
            supported_features: supported
                .filter(|feature| version >= 4 || feature.min_version > 0)
                .collect(),
            finalized_features_epoch: self.cx.image.offset(),
            finalized_features: finalized.collect(),
            responder,
            ..ApiVersionsResponse::default()
        };
        self.network.reply(self.cx, &request.to, &response);
        Ok(())
    }

    /// What is handed on to a controller is offered in the versions that it has.
    fn within_controller(&self, mut api_keys: Vec<ApiVersion>) -> Vec<ApiVersion> {
        let Some(apis) = self.metadata.controller_apis() else { return api_keys };
        let is_forwarded = |code| {
            ApiKey::from_code(code).and_then(table::row).is_some_and(|row| row.is_forwarded())
        };
        api_keys.retain_mut(|own| {
            if !is_forwarded(own.api_key) {
                return true;
            }
            let Some(theirs) = apis.iter().find(|it| it.api_key == own.api_key) else {
                return false;
            };
            own.min_version = own.min_version.max(theirs.min_version);
            own.max_version = own.max_version.min(theirs.max_version);
            own.min_version <= own.max_version
        });
        api_keys
    }

    /// Whether a client has reached whom it means: `cluster_id` and `node_id`, which are `None` and
    /// [`ANY_NODE`] where it does not know, both or neither.
    fn is_meant(&self, cluster_id: Option<&str>, node_id: i32) -> Result<(), ErrorCode> {
        match (cluster_id, node_id) {
            (None, ANY_NODE) => Ok(()),
            (None, _) | (Some(_), ANY_NODE) => Err(ErrorCode::InvalidRequest),
            (Some(cluster_id), node_id) => {
                let is_here = cluster_id == self.cx.cluster_id.to_string()
                    && self.cx.setup.meant_id(node_id) == self.cx.setup.node_id;
                if is_here { Ok(()) } else { Err(ErrorCode::RebootstrapRequired) }
            }
        }
    }
}

/// Letters, digits, dots and dashes, with a letter or digit at both ends. Source: KIP-511.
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
        for right in ["librdkafka", "apache-kafka-java", "2.15.0", "a", "franz-go"] {
            assert!(is_software_name(right), "{right}");
        }
        for wrong in ["", "-a", "a-", "a b", "a/b", "."] {
            assert!(!is_software_name(wrong), "{wrong}");
        }
    }
}

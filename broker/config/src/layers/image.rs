//! The settings that the container images of Kafka and Confluent derive from their variables.
//! Source: `docker/resources/common-scripts` in Apache Kafka.

use std::io;
use std::path::Path;

use millrace_properties::split_list;
use millrace_text::decode::decode;

use super::{ConfigError, Inputs, Origin, Statics};
use crate::BrokerConfig;
use crate::env::SECRET_FILES;

const SECRETS: &str = "/etc/kafka/secrets";
/// The cluster id of Kafka's image if `CLUSTER_ID` is not set.
const CLUSTER_ID: &str = "5L6g3nShT-eMCtK--X86sw";
const LISTENERS: &str = "listeners";
const ADVERTISED: &str = "advertised.listeners";

fn has_image_file(inputs: &Inputs<'_>) -> bool {
    inputs.file.is_some() && inputs.file == inputs.image_file
}

/// Completes the listeners if the variables set only the bound or only the advertised ones.
pub(super) fn complete_listeners(statics: &mut Statics, inputs: &Inputs<'_>, is_kafka_node: bool) {
    let has_image_file = has_image_file(inputs);
    match (statics.variable(LISTENERS), statics.variable(ADVERTISED)) {
        // The image's advertised address suits only the image's listener on a single node.
        (Some(listeners), None) if has_image_file => {
            let is_same =
                matches!(listeners.value.trim(), "PLAINTEXT://:9092" | "PLAINTEXT://0.0.0.0:9092");
            if is_kafka_node || !is_same {
                statics.settings.remove(ADVERTISED);
            }
        }
        (None, Some(advertised)) if has_image_file || statics.get(LISTENERS).is_none() => {
            let endpoints = split_list(&advertised.value);
            // With `docker run -p 19092:9092`, the advertised port is not the one to bind.
            let fits_default = matches!(endpoints[..], [only] if only.starts_with("PLAINTEXT://"));
            let bound: Option<Vec<String>> = endpoints.into_iter().map(on_all_interfaces).collect();

            if let Some(bound) = bound
                && !bound.is_empty()
                && (is_kafka_node || !fits_default)
            {
                let origin = advertised.origin.clone();
                statics.set(LISTENERS, &bound.join(","), origin);
            }
        }
        _ => {}
    }
}

fn on_all_interfaces(endpoint: &str) -> Option<String> {
    let (name, address) = endpoint.split_once("://")?;
    let (_, port) = address.rsplit_once(':')?;
    Some(format!("{name}://:{port}"))
}

/// Returns the cluster id for a controller that only variables describe, as in a Compose file. The
/// controllers must agree on one before they vote. Other nodes create an id or learn it.
pub(super) fn default_cluster_id(inputs: &Inputs<'_>, config: &BrokerConfig) -> Option<String> {
    let is_controller =
        config.membership.as_ref().is_some_and(|member| member.controller_role.is_some());
    (is_controller && has_image_file(inputs)).then(|| CLUSTER_ID.to_owned())
}

/// Applies the variables that name a store, or the file with its password. Returns warnings.
///
/// Kafka's image reads them only for a listener whose name ends in `SSL`, and those of the truststore
/// only if clients present certificates. Other variables may be left over, so they replace no setting
/// and do not stop the start.
pub(super) fn apply_secret_files(
    statics: &mut Statics,
    inputs: &Inputs<'_>,
) -> Result<Vec<String>, ConfigError> {
    let has_ssl = statics.get(ADVERTISED).is_some_and(|listeners| listeners.contains("SSL://"));
    let checks_clients =
        matches!(statics.get("ssl.client.auth").map(str::trim), Some("required" | "requested"));
    let mut warnings = Vec::new();

    for (variable, name) in SECRET_FILES {
        let found = inputs.environment.iter().find(|(other, _)| other == variable);
        let Some((_, file)) = found.filter(|(_, file)| !file.is_empty()) else { continue };
        let is_needed = has_ssl && (checks_clients || !name.starts_with("ssl.truststore."));
        if (!is_needed && statics.get(name).is_some()) || is_password_of_pem(statics, name) {
            continue;
        }

        let origin = Origin::Environment { variable: variable.to_owned() };
        match secret_value(inputs, name, format!("{SECRETS}/{file}")) {
            Ok(value) => statics.set(name, &value, origin),
            Err(error) => {
                // The variable is not shown, because it may hold the password by mistake.
                let problem = format!("{origin} must name a readable file in {SECRETS}: {error}");
                if is_needed {
                    return Err(ConfigError::Invalid(problem));
                }
                warnings.push(problem);
            }
        }
    }
    Ok(warnings)
}

/// Whether `name` is the password of a store in PEM format, which has none.
fn is_password_of_pem(statics: &Statics, name: &str) -> bool {
    let store = name.strip_suffix(".password");
    let kind = store.and_then(|store| statics.get(&format!("{store}.type")));
    kind.is_some_and(|kind| kind.trim().eq_ignore_ascii_case("PEM"))
}

/// Returns the path of a store, or the password that a file holds.
fn secret_value(inputs: &Inputs<'_>, name: &str, path: String) -> io::Result<String> {
    let read = inputs.read.ok_or(io::ErrorKind::Unsupported)?;
    let bytes = read(Path::new(&path))?;
    if name.ends_with(".location") {
        return Ok(path);
    }

    let text = decode(&bytes).map_err(io::Error::other)?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

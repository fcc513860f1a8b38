//! Maps environment variables to settings, as Kafka's container image does.
//!
//! The prefix `KAFKA_` is removed and the rest is lower-cased. Then, longest match first, `___`
//! becomes `-`, `__` becomes `_` and `_` becomes `.`. This was compared with the wrapper in the
//! image of Kafka 4.3.1. The prefix `KAFKA_CFG_` of Bitnami's image is equivalent. The prefix
//! `MILLRACE_` sets Millrace's own settings: `MILLRACE_SHARDS` is `millrace.shards`.

use super::layers::stored_name;

/// Variables that are not broker settings. They configure the image's JVM or the clients.
const NOT_CONFIGURATION: [&str; 17] = [
    "KAFKA_GC_LOG_OPTS",
    "KAFKA_HEAP_OPTS",
    "KAFKA_HOME",
    "KAFKA_JMX_HOSTNAME",
    "KAFKA_JMX_OPTS",
    "KAFKA_JMX_PORT",
    "KAFKA_JVM_PERFORMANCE_OPTS",
    "KAFKA_LOG4J_LOGGERS",
    "KAFKA_LOG4J_OPTS",
    "KAFKA_LOG4J_ROOT_LOGLEVEL",
    "KAFKA_OPTS",
    "KAFKA_TOOLS_LOG4J_LOGLEVEL",
    "KAFKA_VERSION",
    "MILLRACE_BOOTSTRAP",
    CLOCK_FILE,
    "MILLRACE_COMMAND_CONFIG",
    "MILLRACE_PROFILE",
];

/// The variables of Kafka's image that name a file with a store or a password, and their settings.
pub(super) const SECRET_FILES: [(&str, &str); 5] = [
    ("KAFKA_SSL_KEYSTORE_FILENAME", "ssl.keystore.location"),
    ("KAFKA_SSL_KEYSTORE_CREDENTIALS", "ssl.keystore.password"),
    ("KAFKA_SSL_KEY_CREDENTIALS", "ssl.key.password"),
    ("KAFKA_SSL_TRUSTSTORE_FILENAME", "ssl.truststore.location"),
    ("KAFKA_SSL_TRUSTSTORE_CREDENTIALS", "ssl.truststore.password"),
];

/// The prefixes of the settings that give a node its identity, addresses, cluster and storage.
const DEPLOYMENT_PREFIXES: [&str; 17] = [
    "advertised.",
    "broker.id",
    "controller.",
    "cordoned.",
    "inter.broker.",
    "listener",
    "metadata.log.dir",
    "millrace.admin.listener",
    "millrace.drained.",
    "millrace.drill.",
    "millrace.join",
    "millrace.shard.",
    "millrace.tier.",
    "node.id",
    "process.roles",
    "remote.log.storage.",
    "security.inter.",
];

/// The variable with which `millrace-bench budgets` takes control of the clock.
pub const CLOCK_FILE: &str = "MILLRACE_CLOCK_FILE";

/// Variables that set the cluster id, by precedence: that of Kafka's image, then those of Bitnami's.
pub const CLUSTER_ID: [&str; 3] = ["CLUSTER_ID", "KAFKA_CLUSTER_ID", "KAFKA_KRAFT_CLUSTER_ID"];

/// The cluster id that the environment sets. Adds a warning for each variable that disagrees.
pub(super) fn cluster_id(
    environment: &[(String, String)],
    warnings: &mut Vec<String>,
) -> Option<String> {
    let mut defined = CLUSTER_ID.iter().filter_map(|name| {
        environment.iter().find(|(variable, value)| variable == name && !value.is_empty())
    });
    let (first, id) = defined.next()?;

    warnings.extend(defined.filter(|(_, other)| other != id).map(|(variable, _)| {
        format!("environment variable {variable} is ignored: {first} sets a different cluster id")
    }));
    Some(id.clone())
}

/// Returns the name of the setting that an environment variable sets, if any.
pub(crate) fn config_name(variable: &str) -> Option<String> {
    if NOT_CONFIGURATION.contains(&variable)
        || CLUSTER_ID.contains(&variable)
        || SECRET_FILES.iter().any(|(other, _)| *other == variable)
        || is_service_link(variable)
    {
        return None;
    }

    if variable.strip_prefix("MILLRACE_").is_some_and(|rest| !rest.is_empty()) {
        return Some(dotted(variable));
    }
    let rest = variable.strip_prefix("KAFKA_").filter(|rest| !rest.is_empty())?;
    Some(dotted(rest.strip_prefix("CFG_").unwrap_or(rest)))
}

/// Whether the broker uses the value of a variable.
pub fn is_read(variable: &str) -> bool {
    CLUSTER_ID.contains(&variable)
        || SECRET_FILES.iter().any(|(other, _)| *other == variable)
        || config_name(variable).is_some_and(|name| stored_name(&name).is_some())
}

/// Whether a variable determines which node this is, where it listens, or which cluster or store it uses.
pub fn describes_deployment(variable: &str) -> bool {
    let has_prefix = |name: String| DEPLOYMENT_PREFIXES.iter().any(|start| name.starts_with(start));
    is_read(variable) && config_name(variable).is_some_and(has_prefix)
}

/// Whether a variable is a Kubernetes service link. For a service named `kafka`, Kubernetes sets
/// `KAFKA_PORT=tcp://10.0.0.1:9092`, `KAFKA_SERVICE_HOST` and similar variables in every container.
fn is_service_link(variable: &str) -> bool {
    let is_port = |rest: &str| rest.is_empty() || rest.starts_with(|c: char| c.is_ascii_digit());
    variable.contains("_SERVICE_HOST")
        || variable.contains("_SERVICE_PORT")
        || variable
            .split_once("_PORT")
            .is_some_and(|(_, rest)| is_port(rest) || rest.strip_prefix('_').is_some_and(is_port))
}

fn dotted(variable: &str) -> String {
    // NUL, which no variable contains, protects a literal underscore from the next replacement.
    variable
        .to_ascii_lowercase()
        .replace("___", "-")
        .replace("__", "\0")
        .replace('_', ".")
        .replace('\0', "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_map_to_settings_as_in_kafkas_image() {
        // The expected names were printed by the wrapper class in the image of Kafka 4.3.1.
        for (variable, name) in [
            ("KAFKA_LOG_RETENTION_HOURS", "log.retention.hours"),
            ("KAFKA_CFG_LOG_RETENTION_HOURS", "log.retention.hours"),
            ("KAFKA_A__B", "a_b"),
            ("KAFKA_A___B", "a-b"),
            ("KAFKA_A____B", "a-.b"),
            ("KAFKA_A_____B", "a-_b"),
            ("KAFKA__X", ".x"),
            ("KAFKA_SASL_ENABLED_MECHANISMS_", "sasl.enabled.mechanisms."),
            (
                "KAFKA_LISTENER_NAME_EXTERNAL_SSL_KEYSTORE_LOCATION",
                "listener.name.external.ssl.keystore.location",
            ),
        ] {
            assert_eq!(config_name(variable).as_deref(), Some(name), "{variable}");
        }
    }

    #[test]
    fn jvm_and_client_variables_are_ignored() {
        for variable in [
            "KAFKA_HEAP_OPTS",
            "KAFKA_OPTS",
            "kafka_x",
            "KAFKA_",
            "PATH",
            "MILLRACE_",
            "MILLRACE_BOOTSTRAP",
            "MILLRACE_COMMAND_CONFIG",
        ] {
            assert_eq!(config_name(variable), None, "{variable}");
        }
        assert_eq!(config_name("MILLRACE_IO_BACKEND").as_deref(), Some("millrace.io.backend"));
    }

    /// Kafka images often fail to start next to a service named `kafka`.
    #[test]
    fn kubernetes_service_links_are_ignored() {
        for variable in [
            "KAFKA_PORT",
            "KAFKA_PORT_9092_TCP",
            "KAFKA_PORT_9092_TCP_ADDR",
            "KAFKA_REST_PORT_8082_TCP_PROTO",
            "KAFKA_SERVICE_HOST",
            "KAFKA_SERVICE_PORT",
            "MILLRACE_PORT",
            "MILLRACE_SERVICE_PORT_KAFKA",
        ] {
            assert_eq!(config_name(variable), None, "{variable}");
        }

        for key in crate::tables::BROKER {
            let variable = key.name.replace('.', "_").to_ascii_uppercase();
            assert!(!is_service_link(&variable), "{variable}");
        }
    }

    #[test]
    fn each_image_has_its_own_variable_for_the_cluster_id() {
        let set = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let mut warnings = Vec::new();
        for name in ["CLUSTER_ID", "KAFKA_CLUSTER_ID", "KAFKA_KRAFT_CLUSTER_ID"] {
            let environment = [set("CLUSTER_ID", ""), set(name, "a")];
            assert_eq!(cluster_id(&environment, &mut warnings).as_deref(), Some("a"), "{name}");
            assert_eq!(config_name(name), None);
        }
        assert!(warnings.is_empty());

        let both = [set("KAFKA_KRAFT_CLUSTER_ID", "b"), set("CLUSTER_ID", "a")];
        assert_eq!(cluster_id(&both, &mut warnings).as_deref(), Some("a"));
        assert!(warnings[0].contains("KAFKA_KRAFT_CLUSTER_ID is ignored"));
    }
}

//! The JAAS file that `-Djava.security.auth.login.config` names in `KAFKA_OPTS`.
//!
//! A listener uses the section `LISTENER.KafkaServer`, or else `KafkaServer`. The contents are not
//! settings, so DescribeConfigs does not report them.

use std::collections::BTreeMap;
use std::path::Path;

use millrace_collections::CollectTree as _;
use millrace_sasl::Secret;
use millrace_sasl::jaas::{self, Entry, JaasError};
use millrace_text::decode::decode;

use super::layers::Inputs;
use super::sasl::MODULES;

const PROPERTY: &str = "java.security.auth.login.config";
const SECTION: &str = "KafkaServer";
/// Variables that hold options of Kafka's JVM, in the order in which it receives them.
const JVM_OPTIONS: [&str; 6] = [
    "JAVA_TOOL_OPTIONS",
    "KAFKA_HEAP_OPTS",
    "KAFKA_JVM_PERFORMANCE_OPTS",
    "KAFKA_JMX_OPTS",
    "KAFKA_OPTS",
    "EXTRA_ARGS",
];

type Sections = BTreeMap<String, Vec<Entry>>;

/// The reason why a JAAS file or `sasl.jaas.config` is unusable. It never quotes a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JaasConfigError {
    #[error("reading files is not available")]
    NoFileAccess,
    #[error("{0}")]
    Unreadable(String),
    #[error("{0}")]
    Syntax(JaasError),
    #[error("option {option} refers to a ${{property}} that no -D option sets")]
    UnsetProperty { option: String },
    #[error("{0} is not supported; the supported modules are: {modules}", modules = MODULES.join(", "))]
    UnsupportedModule(String),
    #[error("it must begin with one of {}", MODULES.join(", "))]
    NoModule,
}

/// A JAAS file. An error in it is kept until a listener needs the file, because only SASL does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct JaasFile {
    path: String,
    sections: Result<Sections, JaasConfigError>,
    /// The JVM's system properties, to which a value may refer as `${NAME}`.
    properties: BTreeMap<String, Secret>,
}

impl JaasFile {
    /// Reads the file that the environment names, if it names one.
    pub(super) fn load(inputs: &Inputs<'_>) -> Option<Self> {
        let properties = system_properties(inputs.environment);
        // Java allows a second `=` before the path, and a URL.
        let path = properties.get(PROPERTY)?.reveal().trim_start_matches('=');
        let path = path.strip_prefix("file://").or(path.strip_prefix("file:")).unwrap_or(path);
        let sections = read_sections(inputs, Path::new(path));

        Some(Self { path: path.to_owned(), sections, properties })
    }

    /// Names the file and where it was set, for messages.
    pub(super) fn describe(&self) -> String {
        format!("JAAS file {} (-D{PROPERTY})", self.path)
    }

    /// The login modules of a listener; none if the file has no section for it.
    pub(super) fn entries(&self, listener: &str) -> Result<Vec<Entry>, JaasConfigError> {
        let sections = self.sections.as_ref().map_err(JaasConfigError::clone)?;
        let own = sections.get(&format!("{}.{SECTION}", listener.to_ascii_lowercase()));
        let mut entries = own.or_else(|| sections.get(SECTION)).cloned().unwrap_or_default();

        for (name, value) in entries.iter_mut().flat_map(|entry| &mut entry.options) {
            *value = self
                .expand(value.reveal())
                .ok_or_else(|| JaasConfigError::UnsetProperty { option: name.clone() })?;
        }
        Ok(entries)
    }

    /// Replaces each `${NAME}`. Taken literally, the placeholder would be a guessable password.
    /// Returns `None` if a property is not set.
    fn expand(&self, mut text: &str) -> Option<Secret> {
        let mut expanded = String::new();
        while let Some((before, rest)) = text.split_once("${")
            && let Some((name, after)) = rest.split_once('}')
        {
            expanded.extend([before, self.properties.get(name)?.reveal()]);
            text = after;
        }
        Some(Secret::new(expanded + text))
    }
}

fn read_sections(inputs: &Inputs<'_>, path: &Path) -> Result<Sections, JaasConfigError> {
    let read = inputs.read.ok_or(JaasConfigError::NoFileAccess)?;
    let bytes = read(path).map_err(|error| JaasConfigError::Unreadable(error.to_string()))?;
    let text = decode(&bytes).map_err(|reason| JaasConfigError::Unreadable(reason.to_string()))?;
    jaas::parse_file(&text).map_err(JaasConfigError::Syntax)
}

/// The `-DNAME=VALUE` options. Quotes that a Compose or env file left in place are removed.
fn system_properties(environment: &[(String, String)]) -> BTreeMap<String, Secret> {
    const QUOTES: [char; 2] = ['"', '\''];
    let options = JVM_OPTIONS
        .iter()
        .filter_map(|name| environment.iter().find(|(variable, _)| variable == name));
    options
        .flat_map(|(_, options)| options.split_whitespace())
        .filter_map(|word| word.trim_start_matches(QUOTES).strip_prefix("-D")?.split_once('='))
        .map(|(name, value)| (name.to_owned(), Secret::new(value.trim_matches(QUOTES))))
        .collect_tree()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Loaded, load};

    const FILE: &str = r#"
        KafkaServer {
          org.apache.kafka.common.security.scram.ScramLoginModule required username=s password=t;
          org.apache.kafka.common.security.plain.PlainLoginModule required
            username=node password=hunter2 user_node=hunter2;
        };
        out.KafkaServer {
          org.apache.kafka.common.security.plain.PlainLoginModule required user_app="a${app}";
        };
        Client { org.apache.zookeeper.server.auth.DigestLoginModule required; };"#;
    const OPTIONS: &str = "-Xmx1g -Djava.security.auth.login.config=/jaas -Dapp=hunter2";

    fn read(path: &Path) -> std::io::Result<Vec<u8>> {
        match path.to_str() {
            Some("/jaas") => Ok(FILE.into()),
            Some("/jndi") => Ok(b"KafkaServer { com.sun.JndiLoginModule required; };".into()),
            _ => Err(std::io::Error::other("no such file")),
        }
    }

    fn start(options: &str, more: &[(&str, &str)]) -> Result<Loaded, String> {
        let variables = [
            ("KAFKA_OPTS", options),
            ("KAFKA_LISTENERS", "IN://127.0.0.1:1,OUT://127.0.0.1:2"),
            ("KAFKA_LISTENER_SECURITY_PROTOCOL_MAP", "IN:SASL_PLAINTEXT,OUT:SASL_PLAINTEXT"),
            ("KAFKA_INTER_BROKER_LISTENER_NAME", "IN"),
            ("KAFKA_SASL_ENABLED_MECHANISMS", "PLAIN"),
            ("KAFKA_SASL_MECHANISM_INTER_BROKER_PROTOCOL", "PLAIN"),
        ];

        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        let environment: Vec<_> = variables.iter().chain(more).map(owned).collect();
        let inputs = Inputs { environment: &environment, read: Some(read), ..Inputs::default() };
        load(&inputs).map_err(|error| error.to_string())
    }

    fn users(loaded: &Loaded, listener: &str) -> Vec<String> {
        let sasl = loaded.config.listeners.security[listener].sasl.as_ref().unwrap();
        sasl.users.iter().map(|(name, password)| format!("{name}:{}", password.reveal())).collect()
    }

    #[test]
    fn a_listener_uses_its_own_section_or_the_common_one() {
        for options in [OPTIONS, "\"-Dapp=hunter2 -Djava.security.auth.login.config==file:/jaas\""]
        {
            let loaded = start(options, &[]).unwrap();
            // The file has a section for OUT, whose password is `a${app}`, and none for IN.
            assert_eq!(users(&loaded, "IN"), ["node:hunter2"]);
            assert_eq!(users(&loaded, "OUT"), ["app:ahunter2"]);
            let login = loaded.config.to_brokers.clone().unwrap().login.unwrap();
            assert_eq!(login.user, "node", "the user of the PLAIN module");
            assert_eq!(loaded.warnings, [""; 0]);
            assert!(!format!("{loaded:?}").contains("hunter2"));
        }
    }

    #[test]
    fn only_a_listeners_own_setting_overrides_the_file() {
        let module = "org.apache.kafka.common.security.plain.PlainLoginModule required user_x=y;";
        let names = ["KAFKA_LISTENER_NAME_OUT_PLAIN_SASL_JAAS_CONFIG", "KAFKA_SASL_JAAS_CONFIG"];
        let loaded = start(OPTIONS, &names.map(|name| (name, module))).unwrap();
        assert_eq!([users(&loaded, "IN"), users(&loaded, "OUT")], [["node:hunter2"], ["x:y"]]);
    }

    #[test]
    fn a_bad_file_stops_the_start_only_if_a_listener_needs_it() {
        let plaintext = ("KAFKA_LISTENER_SECURITY_PROTOCOL_MAP", "IN:PLAINTEXT,OUT:PLAINTEXT");
        // `/jaas` is unusable here because its `user_app` refers to `${app}`, which is not set.
        for (path, part) in [("/none", "no such file"), ("/jndi", "Jndi"), ("/jaas", "user_app")] {
            let options = format!("-D{PROPERTY}={path}");
            let message = start(&options, &[]).unwrap_err();
            assert!(message.contains(path) && message.contains(part), "{message}");
            assert!(start(&options, &[plaintext]).is_ok());
        }
    }
}

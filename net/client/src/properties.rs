//! Client properties from `--command-config` and `--property`, in the form that Kafka's tools take.
//!
//! Every lookup is recorded, so that each property without effect gets a warning. No warning shows a
//! value, or an unknown name of a file, which may be a line of a pasted key.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;

use millrace_text::decode::{decode, decode_properties};
use millrace_text::{nearest, redact};

use crate::config_error::{ConfigError, FileError};

/// The properties that this crate or one of its users reads.
const SUPPORTED: [&str; 21] = [
    "isolation.level",
    "sasl.jaas.config",
    "sasl.mechanism",
    "sasl.mechanisms",
    "sasl.password",
    "sasl.username",
    "security.protocol",
    "session.timeout.ms",
    "ssl.cipher.suites",
    "ssl.enabled.protocols",
    "ssl.endpoint.identification.algorithm",
    "ssl.key.password",
    "ssl.keystore.certificate.chain",
    "ssl.keystore.key",
    "ssl.keystore.location",
    "ssl.keystore.password",
    "ssl.keystore.type",
    "ssl.truststore.certificates",
    "ssl.truststore.location",
    "ssl.truststore.password",
    "ssl.truststore.type",
];

/// The properties whose values no message shows.
const SECRETS: [&str; 8] = [
    "sasl.jaas.config",
    "sasl.password",
    "ssl.key.password",
    "ssl.keystore.certificate.chain",
    "ssl.keystore.key",
    "ssl.keystore.password",
    "ssl.truststore.certificates",
    "ssl.truststore.password",
];

/// The origin of a property that is not in a file.
const OPTION: &str = "--property";

#[derive(Clone, Debug)]
struct Property {
    value: String,
    /// The file and line, or the option, that set it.
    origin: String,
    is_used: Cell<bool>,
}

/// A client's properties by name. The last value of a name applies.
#[derive(Clone, Debug, Default)]
pub struct Properties(BTreeMap<String, Property>);

impl Properties {
    /// Reads `file`, then applies the properties in `given` over it.
    pub fn read(file: Option<&Path>, given: &[(String, String)]) -> Result<Self, ConfigError> {
        let mut properties = Self::default();
        if let Some(path) = file {
            properties
                .read_file(path)
                .map_err(|error| ConfigError::PropertiesFile { path: path.to_owned(), error })?;
        }

        for (name, value) in given {
            properties.set(name.clone(), value.clone(), OPTION.to_owned());
        }

        properties.check_misplaced_secrets()?;
        properties.read_secrets()?;
        Ok(properties)
    }

    fn read_file(&mut self, path: &Path) -> Result<(), FileError> {
        let text = decode_properties(&std::fs::read(path)?).map_err(FileError::Encoding)?;
        let properties = millrace_properties::parse(&text)
            .map_err(|error| FileError::BadEscape { line: error.line })?;
        for property in properties {
            let origin = format!("line {} of {}", property.line, path.display());
            self.set(property.key, property.value, origin);
        }
        Ok(())
    }

    /// Fails if a value that messages may show holds a secret.
    fn check_misplaced_secrets(&self) -> Result<(), ConfigError> {
        for (name, Property { value, origin, .. }) in &self.0 {
            let is_read = name == "bootstrap.servers"
                || SUPPORTED.contains(&name.strip_suffix(".file").unwrap_or(name));
            let is_shown = is_read && !SECRETS.contains(&name.as_str());
            if is_shown && redact::holds_secret(value, SECRETS.into_iter()) {
                return Err(ConfigError::MisplacedSecret {
                    property: name.clone(),
                    origin: origin.clone(),
                });
            }
        }
        Ok(())
    }

    /// Replaces each `NAME.file` by `NAME` with that file's text, unless `NAME` is set.
    fn read_secrets(&mut self) -> Result<(), ConfigError> {
        for name in ["sasl.password", "ssl.keystore.certificate.chain", "ssl.keystore.key"] {
            let Some(file) = self.0.remove(&format!("{name}.file")) else { continue };
            if self.0.contains_key(name) {
                continue;
            }

            let path = file.value.trim();
            let text = read_text(Path::new(path)).map_err(|error| ConfigError::SecretFile {
                property: name,
                origin: file.origin.clone(),
                path: path.to_owned(),
                error,
            })?;
            self.set(name.to_owned(), text.trim_end_matches(['\r', '\n']).to_owned(), file.origin);
        }
        Ok(())
    }

    /// Returns properties as if each were given by `--property`.
    pub fn of(given: &[(&str, &str)]) -> Self {
        let mut properties = Self::default();
        for (name, value) in given {
            properties.set((*name).to_owned(), (*value).to_owned(), OPTION.to_owned());
        }
        properties
    }

    /// Returns all names and values, without marking them as used.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, property)| (name.as_str(), property.value.as_str()))
    }

    /// Applies `other` over these properties.
    pub fn merge(&mut self, other: Self) {
        // These take precedence over sasl.jaas.config, so they would hide the new credentials.
        if other.0.contains_key("sasl.jaas.config") {
            self.0.retain(|name, _| name != "sasl.username" && name != "sasl.password");
        }
        if other.0.contains_key("sasl.mechanisms") {
            self.0.remove("sasl.mechanism");
        }

        self.0.extend(other.0);
    }

    /// Removes a property and returns its value.
    pub fn remove(&mut self, name: &str) -> Option<String> {
        self.0.remove(name).map(|property| property.value)
    }

    /// Like [`Self::unsupported`], and removes those properties.
    pub fn remove_unsupported(&mut self, replaced: &[(&str, &str)]) -> Vec<String> {
        let warnings = self.unsupported(replaced);
        self.0.retain(|name, _| SUPPORTED.contains(&name.as_str()));
        warnings
    }

    fn set(&mut self, name: String, value: String, origin: String) {
        self.0.insert(name, Property { value, origin, is_used: Cell::new(false) });
    }

    /// Returns the value as written. Marks the property as used.
    pub fn get(&self, name: &str) -> Option<&str> {
        debug_assert!(SUPPORTED.contains(&name), "{name} is missing from SUPPORTED");
        let property = self.0.get(name)?;
        property.is_used.set(true);
        Some(&property.value)
    }

    /// Returns the value without surrounding whitespace, unless that is empty.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.get(name).map(str::trim).filter(|value| !value.is_empty())
    }

    /// Returns the value as written, unless it is empty.
    pub fn password(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|password| !password.is_empty())
    }

    /// Returns a warning for each unsupported property. `replaced` maps properties of other clients to
    /// the option or property to use instead.
    pub fn unsupported(&self, replaced: &[(&str, &str)]) -> Vec<String> {
        let others = self.0.iter().filter(|(name, _)| !SUPPORTED.contains(&name.as_str()));
        others
            .map(|(name, property)| unsupported_warning(name, &property.origin, replaced))
            .collect()
    }

    /// Returns a warning for each supported property that has not been looked up.
    pub fn unused(&self) -> Vec<String> {
        let protocol = self.text("security.protocol").map(str::to_ascii_uppercase);
        let protocol = protocol.as_deref().unwrap_or("not set");
        let warning = |(name, property): (&String, &Property)| {
            let reason = if name.starts_with("sasl.") && !protocol.starts_with("SASL_") {
                format!("security.protocol is {protocol}; SASL needs SASL_SSL or SASL_PLAINTEXT")
            } else if name.starts_with("ssl.") && !protocol.ends_with("SSL") {
                format!("security.protocol is {protocol}, so the connection is not encrypted")
            } else {
                "it has no effect on this command with the other settings given".to_owned()
            };
            format!("{name} ({}) is ignored: {reason}", property.origin)
        };

        let unused = self.0.iter().filter(|(_, property)| !property.is_used.get());
        unused.filter(|(name, _)| SUPPORTED.contains(&name.as_str())).map(warning).collect()
    }
}

fn read_text(path: &Path) -> Result<String, FileError> {
    decode(&std::fs::read(path)?).map_err(FileError::Encoding)
}

/// Explains why a property is ignored. `origin` says where it was set, and `replaced` maps
/// properties of other clients to what to use instead.
fn unsupported_warning(name: &str, origin: &str, replaced: &[(&str, &str)]) -> String {
    if let Some((_, replacement)) = replaced.iter().find(|(other, _)| *other == name) {
        return format!("{name} ({origin}) is ignored: use {replacement} instead");
    }

    let candidates = SUPPORTED.into_iter().chain(replaced.iter().map(|(name, _)| *name));
    let normalized = name.to_ascii_lowercase().replace(['_', '-'], ".");
    if let Some(suggestion) = nearest(&normalized, candidates) {
        return format!("{origin} has an unknown name and is ignored; did you mean {suggestion}?");
    }

    // A line of a PEM key that lacks the continuation backslash is parsed as a name.
    if !name.contains('.') && name.contains(|character: char| character.is_ascii_uppercase()) {
        return format!("{origin} is not a property and is ignored; is a \\ missing before it?");
    }
    if origin == OPTION {
        let name = redact::name(name);
        return format!("{name} ({origin}) is ignored: this client does not support it");
    }
    format!("{origin} is ignored: this client does not support that property")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsupported_property_is_reported_without_its_value() {
        for (name, part) in [
            ("security.protocl", "did you mean security.protocol?"),
            ("SECURITY_PROTOCOL", "did you mean security.protocol?"),
            ("sasl.pasword", "did you mean sasl.password?"),
            ("bootstrap.servers", "use --bootstrap"),
            ("group.id", "does not support it"),
            ("MIIEvQIBADANhunter2", "is not a property"),
        ] {
            let warnings = Properties::of(&[(name, "hunter2")])
                .unsupported(&[("bootstrap.servers", "--bootstrap")])
                .join("\n");
            assert!(warnings.contains(part) && !warnings.contains("hunter2"), "{warnings}");
        }
    }

    #[test]
    fn only_properties_that_were_not_looked_up_are_unused() {
        let properties = Properties::of(&[
            ("security.protocol", "SASL_PLAINTEXT"),
            ("sasl.username", "a"),
            ("ssl.truststore.location", "/t"),
        ]);

        // The lookup marks the property as used.
        properties.text("sasl.username");

        let [warning] = &properties.unused()[..] else { panic!("one warning") };
        assert!(
            warning.starts_with("ssl.truststore.location") && warning.contains("not encrypted")
        );
        assert!(properties.unsupported(&[]).is_empty());
    }
}

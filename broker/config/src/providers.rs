//! Resolves `${provider:path:key}` references with Kafka's built-in config providers.
//!
//! `config.providers` lists the providers, `config.providers.NAME.class` selects each one's class,
//! and `config.providers.NAME.param.…` restricts what it may read. References in a resolved value
//! are not resolved again. Kafka leaves a reference unresolved if its variable, key or file is
//! missing. This broker refuses to start instead, because a directory named `${env:DATA}` is never
//! intended. Sources: KIP-297, KIP-421, KIP-887, KIP-993.

use std::path::{Component, Path, PathBuf};

use millrace_properties::split_list;
use millrace_text::decode::{DecodeError, decode, decode_properties};
use millrace_text::pattern::{DEFAULT_COMPILED_BYTES_MAX, compile_anchored};
use regex::Regex;

use super::layers::{ConfigError, Inputs, Statics, is_secret};

const NAMES: &str = "config.providers";
const PACKAGE: &str = "org.apache.kafka.common.config.provider.";

/// A provider and its restrictions.
enum Provider {
    /// `EnvVarConfigProvider` reads the variables whose whole name matches the pattern.
    Environment { allowed: Option<Regex> },
    /// `FileConfigProvider` reads a key of a properties file.
    File { allowed: Vec<PathBuf> },
    /// `DirectoryConfigProvider` reads a whole file.
    Directory { allowed: Vec<PathBuf> },
}

/// An entry of `config.providers`.
struct NamedProvider {
    name: String,
    provider: Provider,
    /// Whether values are quoted for `sasl.jaas.config`.
    quotes: bool,
}

/// The reason why a provider has no value for a reference.
#[derive(Debug, thiserror::Error)]
enum LookupError {
    #[error("a reference to an environment variable takes no path, but has '{0}'")]
    UnexpectedPath(String),
    #[error("allowlist.pattern does not allow the variable {0}")]
    VariableNotAllowed(String),
    #[error("there is no environment variable {0}")]
    NoVariable(String),
    #[error("allowed.paths does not allow {0}")]
    PathNotAllowed(PathBuf),
    #[error("{0}: reading files is not available")]
    NoFileAccess(PathBuf),
    #[error("{path}: {error}")]
    Unreadable { path: PathBuf, error: std::io::Error },
    #[error("{path} is {reason}")]
    Encoding { path: PathBuf, reason: DecodeError },
    #[error("{path}: line {line} is not a valid property")]
    Syntax { path: String, line: usize },
    #[error("{path} has no property '{key}'")]
    NoProperty { path: String, key: String },
}

/// Resolves the references in all values.
///
/// Returns a warning for each reference to a provider that is not configured. As in Kafka, such a
/// reference is left unchanged.
pub(super) fn resolve(
    statics: &mut Statics,
    inputs: &Inputs<'_>,
) -> Result<Vec<String>, ConfigError> {
    let providers = providers(statics)?;
    let mut warnings = Vec::new();
    let mut resolved = Vec::new();

    for (name, setting) in statics.iter().filter(|(name, _)| !name.starts_with(NAMES)) {
        let value = replace(&setting.value, |provider, path, key| {
            let Some(entry) = providers.iter().find(|entry| entry.name == provider) else {
                // What looks like a reference may be part of a password.
                let provider = if is_secret(name) { "…" } else { provider };
                warnings.push(format!(
                    "{name} ({}): ${{{provider}:…}} is not resolved, because {NAMES} does not list that provider",
                    setting.origin
                ));
                return Ok(None);
            };

            match entry.provider.look_up(path, key, inputs) {
                Ok(value) if entry.quotes => Ok(Some(jaas_string(&value))),
                Ok(value) => Ok(Some(value)),
                // Such a reference extends over the next password.
                Err(_) if is_secret(name) && [path, key].concat().contains(['"', '\'', '=']) => {
                    let problem = "a reference lacks its closing brace";
                    Err(ConfigError::Invalid(format!("{name} ({}): {problem}", setting.origin)))
                }
                Err(error) => {
                    Err(ConfigError::Invalid(format!("{name} ({}): {error}", setting.origin)))
                }
            }
        })?;
        if value != setting.value {
            resolved.push((name.to_owned(), value, setting.origin.clone()));
        }
    }

    for (name, value, origin) in resolved {
        statics.set(&name, &value, origin);
    }
    Ok(warnings)
}

fn providers(statics: &Statics) -> Result<Vec<NamedProvider>, ConfigError> {
    let names = split_list(statics.get(NAMES).unwrap_or_default());
    let read = |name: &str| {
        let param = format!("{NAMES}.{name}.param.millrace.quote");
        let quotes = statics.get(&param).unwrap_or("false").trim().to_ascii_lowercase().parse();
        let quotes = quotes.map_err(|_| statics.refuse(&param, "true or false"))?;
        Ok(NamedProvider { name: name.to_owned(), provider: provider(statics, name)?, quotes })
    };
    names.into_iter().map(read).collect()
}

/// Quotes a password for a JAAS configuration, without the line break that ends its file.
fn jaas_string(value: &str) -> String {
    let escaped = value.trim_end_matches(['\r', '\n']).replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{}\"", escaped.replace('\n', "\\n").replace('\r', "\\r"))
}

fn provider(statics: &Statics, name: &str) -> Result<Provider, ConfigError> {
    let class_name = format!("{NAMES}.{name}.class");
    let allowed_paths = || {
        let param = format!("{NAMES}.{name}.param.allowed.paths");
        let paths = split_list(statics.get(&param).unwrap_or_default());
        let absolute = paths.into_iter().map(|path| match Path::new(path) {
            path if path.is_absolute() => Ok(normalize(path)),
            _ => Err(statics.refuse(&param, "comma-separated absolute paths")),
        });
        absolute.collect::<Result<Vec<_>, _>>()
    };

    let class = statics.get(&class_name).unwrap_or_default().trim();
    match class.strip_prefix(PACKAGE) {
        Some("EnvVarConfigProvider") => {
            let param = format!("{NAMES}.{name}.param.allowlist.pattern");
            let compile = |text| compile_anchored(text, DEFAULT_COMPILED_BYTES_MAX);
            match statics.get(&param).map(compile).transpose() {
                Ok(allowed) => Ok(Provider::Environment { allowed }),
                Err(_) => Err(statics.refuse(&param, "a regular expression")),
            }
        }
        Some("FileConfigProvider") => Ok(Provider::File { allowed: allowed_paths()? }),
        Some("DirectoryConfigProvider") => Ok(Provider::Directory { allowed: allowed_paths()? }),
        Some(_) | None => Err(statics.refuse(
            &class_name,
            &format!(
                "EnvVarConfigProvider, FileConfigProvider or DirectoryConfigProvider, each with the prefix \
                 {PACKAGE}; Millrace cannot load other Java classes"
            ),
        )),
    }
}

impl Provider {
    /// Returns the value of a key.
    fn look_up(&self, path: &str, key: &str, inputs: &Inputs<'_>) -> Result<String, LookupError> {
        match self {
            Self::Environment { allowed } => {
                if !path.is_empty() {
                    return Err(LookupError::UnexpectedPath(path.to_owned()));
                }
                if allowed.as_ref().is_some_and(|allowed| !allowed.is_match(key)) {
                    return Err(LookupError::VariableNotAllowed(key.to_owned()));
                }

                match inputs.environment.iter().find(|(name, _)| name == key) {
                    Some((_, value)) => Ok(value.clone()),
                    None => Err(LookupError::NoVariable(key.to_owned())),
                }
            }
            Self::File { allowed } => {
                let text = read(inputs, allowed, Path::new(path), decode_properties)?;
                let properties = millrace_properties::parse(&text).map_err(|error| {
                    LookupError::Syntax { path: path.to_owned(), line: error.line }
                })?;

                match properties.into_iter().rfind(|property| property.key == key) {
                    Some(property) => Ok(property.value),
                    None => {
                        Err(LookupError::NoProperty { path: path.to_owned(), key: key.to_owned() })
                    }
                }
            }
            Self::Directory { allowed } => {
                read(inputs, allowed, &Path::new(path).join(key), decode)
            }
        }
    }
}

/// Reads a text file that is under one of the `allowed` paths. An empty list allows every path.
fn read(
    inputs: &Inputs<'_>,
    allowed: &[PathBuf],
    path: &Path,
    decode: fn(&[u8]) -> Result<String, DecodeError>,
) -> Result<String, LookupError> {
    // Normalizing keeps `..` from leaving an allowed directory. It would change the meaning of a
    // relative path, which only an empty list allows.
    let path = if allowed.is_empty() { path.to_owned() } else { normalize(path) };
    if !allowed.is_empty() && allowed.iter().all(|directory| !path.starts_with(directory)) {
        return Err(LookupError::PathNotAllowed(path));
    }

    let Some(read) = inputs.read else { return Err(LookupError::NoFileAccess(path)) };
    match read(&path) {
        Ok(bytes) => decode(&bytes).map_err(|reason| LookupError::Encoding { path, reason }),
        Err(error) => Err(LookupError::Unreadable { path, error }),
    }
}

/// Removes `.` and `..` from a path without accessing the file system.
fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => {
                normal.pop();
            }
            Component::CurDir => {}
            Component::Prefix(_) | Component::RootDir | Component::Normal(_) => normal.push(part),
        }
    }
    normal
}

/// Replaces each `${provider:key}` and `${provider:path:key}` for which `look_up` returns a value.
fn replace<E>(
    text: &str,
    mut look_up: impl FnMut(&str, &str, &str) -> Result<Option<String>, E>,
) -> Result<String, E> {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(start) = rest.find("${") {
        let (before, reference) = rest.split_at(start);
        out.push_str(before);
        let Some((inner, after)) = reference["${".len()..].split_once('}') else {
            rest = reference;
            break;
        };

        let parts: Vec<&str> = inner.splitn(3, ':').collect();
        let value = match parts[..] {
            [provider, key] => look_up(provider, "", key)?,
            [provider, path, key] => look_up(provider, path, key)?,
            _ => None,
        };
        match value {
            Some(value) => out.push_str(&value),
            None => out.extend(["${", inner, "}"]),
        }
        rest = after;
    }

    out.push_str(rest);
    Ok(out)
}

#[cfg(test)]
mod tests;

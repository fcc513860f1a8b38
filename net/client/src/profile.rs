//! Locates the profiles that `millrace profile` stores. Each is a Kafka client properties file.

use std::path::PathBuf;

/// The property that holds a profile's addresses.
pub const SERVERS: &str = "bootstrap.servers";
/// The end of a profile's file name.
pub const SUFFIX: &str = ".properties";

/// Returns the directory of the profiles, or `None` if neither `XDG_CONFIG_HOME` nor `HOME` is set.
pub fn directory() -> Option<PathBuf> {
    let variable =
        |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let configured = variable("XDG_CONFIG_HOME").filter(|path| path.is_absolute());
    let base = configured.or_else(|| Some(variable("HOME")?.join(".config")))?;
    Some(base.join("millrace/profiles"))
}

/// Returns the file name of a profile, or `None` if `name` is not a valid profile name.
pub fn file_name(name: &str) -> Option<String> {
    let is_legal = |character: char| character.is_alphanumeric() || "._-".contains(character);
    let is_valid = name.starts_with(char::is_alphanumeric) && name.chars().all(is_legal);
    is_valid.then(|| format!("{name}{SUFFIX}"))
}

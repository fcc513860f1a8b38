//! Blocking clients for object stores: S3 and a directory.
//!
//! A client repeats a request only if its connection was closed, or to learn how the store matches
//! versions. Retries and backoff belong to the caller, where the simulator reaches them.
#![forbid(unsafe_code)]

mod credentials;
mod directory;
mod error;
mod http;
mod s3;
mod signature;

use std::sync::Arc;

use millrace_io::{StoreRequest, StoreResult};

pub use crate::error::{ConfigError, FileError};

/// The setting that names the store.
pub const URL: &str = "millrace.tier.url";

/// A client, which any number of threads may call.
pub type Client = Arc<dyn Fn(StoreRequest) -> StoreResult + Send + Sync>;

/// Looks up a setting or an environment variable.
pub type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Creates the client for the `millrace.tier.*` settings. It sends no request yet.
pub fn open(setting: Lookup<'_>, variable: Lookup<'_>) -> Result<Client, ConfigError> {
    let trimmed = |value: Option<String>| {
        value.map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
    };
    let setting = |name: &str| trimmed(setting(name));

    match Location::parse(&setting(URL).unwrap_or_default())? {
        Location::Directory(path) => {
            let store = directory::Directory::new(path.into());
            Ok(Arc::new(move |request| store.execute(request)))
        }
        Location::Bucket { name, prefix } => {
            let variable = |name: &str| trimmed(variable(name));
            let store = s3::S3::new(name, prefix, &setting, &variable)?;
            Ok(Arc::new(move |request| store.execute(request)))
        }
    }
}

/// Returns a variable of this process's environment.
pub fn process_variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// The parsed value of [`URL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Location<'a> {
    /// An absolute path.
    Directory(&'a str),
    /// A part of an S3 bucket.
    Bucket {
        /// The bucket's name.
        name: &'a str,
        /// The common prefix of all keys, without a slash at either end. It may be empty.
        prefix: &'a str,
    },
}

impl<'a> Location<'a> {
    /// Parses a URL. The error does not quote it, because it may contain a password.
    pub fn parse(url: &'a str) -> Result<Self, ConfigError> {
        if let Some(path) = url.strip_prefix("file://").filter(|path| path.starts_with('/')) {
            return Ok(Self::Directory(path));
        }

        let rest = url.strip_prefix("s3://").unwrap_or_default().trim_end_matches('/');
        if !rest.split('/').all(is_plain_component) {
            return Err(ConfigError::InvalidUrl);
        }

        let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        Ok(Self::Bucket { name, prefix })
    }
}

/// Returns whether a path component is unaffected by URL encoding and normalization.
fn is_plain_component(component: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.=".contains(&byte);
    component.bytes().all(is_plain) && !["", ".", ".."].contains(&component)
}

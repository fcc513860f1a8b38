//! The errors of configuring a store and of reaching it. None contains a secret.

use std::fmt;

use thiserror::Error;

use crate::URL;
use crate::http::PROXY;
use crate::s3::{ENCRYPTION, KMS_KEY};

/// The settings or the environment do not describe a usable store.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ConfigError {
    #[error(
        "{URL} must be file:///ABSOLUTE/PATH, or s3://BUCKET/PREFIX with letters, digits \
         and - _ . = only; the endpoint and the credentials have settings of their own"
    )]
    InvalidUrl,
    #[error(
        "millrace.tier.s3.endpoint must be http://HOST[:PORT] or https://HOST[:PORT], and \
         virtual-host addressing needs a host name"
    )]
    InvalidEndpoint,
    #[error("millrace.tier.s3.addressing must be auto, path or virtual")]
    InvalidAddressing,
    #[error("{PROXY} must be http[s]://[USER:PASSWORD@]HOST[:PORT]")]
    InvalidProxy,
    #[error("{ENCRYPTION} must be default, AES256, aws:kms or aws:kms:dsse")]
    InvalidEncryption,
    #[error("{KMS_KEY} needs {ENCRYPTION}=aws:kms or aws:kms:dsse")]
    KeyWithoutKms,
    /// The fields are the names of the two settings.
    #[error("{key} and {secret} must be set together")]
    IncompleteKeyPair { key: &'static str, secret: &'static str },
    #[error(
        "the AWS profile uses {0}, which is not supported; use keys, a web identity or the \
         machine's role"
    )]
    UnsupportedProfile(&'static str),
    #[error("the container credentials URI must use https or a local address")]
    InsecureContainerUri,
    #[error("there are no credentials for S3; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")]
    NoCredentials,
    #[error(transparent)]
    File(#[from] FileError),
}

/// A source has returned no credentials. All requests share the error until the next attempt.
#[derive(Clone, Debug, Error)]
pub(crate) enum CredentialsError {
    #[error("none have been fetched yet")]
    NotFetched,
    /// The source has responded with this status and error code.
    #[error("{0}")]
    Refused(String),
    #[error("{0} is missing")]
    MissingField(&'static str),
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error(transparent)]
    File(#[from] FileError),
}

/// A request has received no response.
#[derive(Clone, Debug, Error)]
pub(crate) enum HttpError {
    #[error("the URL is invalid")]
    InvalidUrl,
    #[error("{0}")]
    Transport(String),
}

impl From<ureq::Error> for HttpError {
    fn from(error: ureq::Error) -> Self {
        let message = error.to_string();
        // A URL may contain a proxy's password, so such a message is discarded.
        let quotes_url = message.contains("://") || message.contains("X-Amz-");
        if quotes_url { Self::InvalidUrl } else { Self::Transport(message) }
    }
}

/// A file with certificates, a profile or a token cannot be read or decoded.
#[derive(Clone, Debug, Error)]
#[error("{path}: {cause}")]
pub struct FileError {
    path: String,
    cause: String,
}

impl FileError {
    pub(crate) fn new(path: &str, cause: impl fmt::Display) -> Self {
        Self { path: path.to_owned(), cause: cause.to_string() }
    }
}

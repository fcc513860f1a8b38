//! The errors in a client's properties, and in the files that they name.

use std::io;
use std::path::PathBuf;

use millrace_sasl::Mechanism;
use millrace_sasl::jaas::JaasError;
use millrace_text::decode::DecodeError;
use millrace_tls::AcceptorError;
use millrace_tls::keystore::KeystoreError;

/// A client's configuration is unusable. No message contains a password.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ConfigError {
    #[error("{path}: {error}")]
    PropertiesFile { path: PathBuf, error: FileError },
    #[error("{property}.file ({origin}): {path}: {error}")]
    SecretFile { property: &'static str, origin: String, path: String, error: FileError },
    #[error("{property} ({origin}) holds a secret of another property; give each its own line")]
    MisplacedSecret { property: String, origin: String },
    #[error("security.protocol must be PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL, not '{0}'")]
    UnknownProtocol(String),
    #[error(
        "sasl.mechanism must be one of {supported}, not '{0}'",
        supported = Mechanism::ALL.map(Mechanism::name).join(", ")
    )]
    UnknownMechanism(String),
    #[error("sasl.jaas.config: {0}")]
    Jaas(JaasError),
    #[error(
        "SASL needs a user and a password: set sasl.jaas.config=... username=\"NAME\" \
         password=\"PASSWORD\";"
    )]
    MissingCredentials,
    #[error("{property}: {path}: {error}")]
    UnreadableStore { property: &'static str, path: String, error: io::Error },
    #[error("ssl.keystore.location: {0}")]
    Keystore(KeystoreError),
    #[error("ssl.truststore.location: {0}")]
    Truststore(KeystoreError),
    #[error("ssl.truststore.location: the truststore contains no certificate")]
    EmptyTruststore,
    #[error("no system CA bundle was found; set ssl.truststore.location")]
    NoSystemTruststore,
    #[error("ssl.enabled.protocols, ssl.cipher.suites: {0}")]
    TlsSettings(AcceptorError),
    #[error(transparent)]
    Connector(AcceptorError),
}

/// A text file cannot be read or parsed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum FileError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{0}")]
    Encoding(DecodeError),
    #[error("line {line}: \\u needs four hex digits")]
    BadEscape { line: usize },
}

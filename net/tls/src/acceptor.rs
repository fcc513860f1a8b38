//! The TLS configuration of a listener: certificate, key, trusted CAs, versions and cipher suites.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::server::ServerSessionMemoryCache;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CipherSuite, ServerConfig, SupportedProtocolVersion};

use crate::clock::Clock;
use crate::keystore::KeyMaterial;
use crate::session::{Failure, Session};
use crate::verifier::ClientVerifier;

/// The number of sessions per listener that are cached for resumption, which avoids a signature.
const SESSIONS_KEPT_MAX: usize = 16 * 1024;

/// `ssl.client.auth`: whether clients must present a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientAuth {
    /// No client certificate is requested.
    #[default]
    None,
    /// A client certificate is optional, but must be valid if presented.
    Requested,
    /// A valid client certificate is required.
    Required,
}

impl ClientAuth {
    /// Parses a value of `ssl.client.auth`, ignoring case.
    pub fn from_name(name: &str) -> Option<Self> {
        match name.trim().to_ascii_lowercase().as_str() {
            "none" => Some(Self::None),
            "requested" => Some(Self::Requested),
            "required" => Some(Self::Required),
            _ => None,
        }
    }
}

/// The enabled protocol versions and cipher suites.
#[derive(Clone, Debug)]
pub struct Settings {
    provider: Arc<CryptoProvider>,
    versions: Vec<&'static SupportedProtocolVersion>,
}

/// The reason that a TLS configuration is invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AcceptorError {
    /// `ssl.enabled.protocols` lists an unsupported version.
    Protocol(String),
    /// `ssl.cipher.suites` lists no suite that is supported for the enabled versions.
    Suites,
    /// Client authentication is enabled, but no certificate is trusted.
    EmptyTruststore,
    /// Any other error, with the message from rustls.
    Other(String),
}

impl std::fmt::Display for AcceptorError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Protocol(name) => write!(f, "'{name}' is not supported; use TLSv1.2 or TLSv1.3"),
            Self::Suites => {
                let names: Vec<&str> = SUITES.iter().map(|(_, name)| *name).collect();
                write!(
                    f,
                    "none of the cipher suites is supported; the supported ones are: {}",
                    names.join(", ")
                )
            }
            Self::EmptyTruststore => f.write_str(
                "client authentication is enabled, but there is no truststore to verify client \
                 certificates",
            ),
            Self::Other(message) => f.write_str(message),
        }
    }
}

impl std::error::Error for AcceptorError {}

/// The supported cipher suites, with their standard names, which Java also uses.
const SUITES: &[(CipherSuite, &str)] = &[
    (CipherSuite::TLS13_AES_256_GCM_SHA384, "TLS_AES_256_GCM_SHA384"),
    (CipherSuite::TLS13_AES_128_GCM_SHA256, "TLS_AES_128_GCM_SHA256"),
    (CipherSuite::TLS13_CHACHA20_POLY1305_SHA256, "TLS_CHACHA20_POLY1305_SHA256"),
    (
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    ),
    (
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    ),
    (
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    ),
    (CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"),
    (CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"),
    (
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
    ),
];

/// Returns the standard name of a supported suite.
pub(crate) fn suite_name(suite: CipherSuite) -> &'static str {
    SUITES.iter().find(|(other, _)| *other == suite).map_or("", |(_, name)| name)
}

/// Returns the cryptography provider, which is ring.
pub(crate) fn provider() -> CryptoProvider {
    #[expect(deprecated, reason = "the provider lacks post-quantum key exchange; see decision 28")]
    rustls::crypto::ring::default_provider()
}

/// Protocol versions that Java knows and disables by default.
const OBSOLETE: [&str; 4] = ["SSLv2Hello", "SSLv3", "TLSv1", "TLSv1.1"];

impl Settings {
    /// Whether `protocol` is an old version that [`Self::new`] skips.
    pub fn is_obsolete(protocol: &str) -> bool {
        OBSOLETE.contains(&protocol)
    }

    /// Resolves `ssl.enabled.protocols` and `ssl.cipher.suites`. Obsolete versions and unsupported
    /// suites are skipped, as long as one of each is left. An empty list means all that are
    /// supported.
    pub fn new(protocols: &[&str], suites: &[&str]) -> Result<Self, AcceptorError> {
        let protocols = if protocols.is_empty() { &["TLSv1.2", "TLSv1.3"] } else { protocols };
        let current = protocols.iter().filter(|name| !Self::is_obsolete(name));
        let versions = current.map(|name| match *name {
            "TLSv1.3" => Ok(&rustls::version::TLS13),
            "TLSv1.2" => Ok(&rustls::version::TLS12),
            other => Err(AcceptorError::Protocol(other.to_owned())),
        });
        let versions = versions.collect::<Result<Vec<_>, _>>()?;
        if versions.is_empty() {
            return Err(AcceptorError::Protocol(protocols.join(",")));
        }

        let mut provider = provider();
        if !suites.is_empty() {
            provider.cipher_suites.retain(|suite| suites.contains(&suite_name(suite.suite())));
        }
        let has_suite = |version: &&SupportedProtocolVersion| {
            provider.cipher_suites.iter().any(|suite| suite.version() == *version)
        };
        // A version without any suite is disabled, because all its handshakes would fail.
        let versions: Vec<_> = versions.into_iter().filter(has_suite).collect();
        if versions.is_empty() {
            return Err(AcceptorError::Suites);
        }
        Ok(Self { provider: Arc::new(provider), versions })
    }

    pub(crate) const fn provider(&self) -> &Arc<CryptoProvider> {
        &self.provider
    }

    pub(crate) fn versions(&self) -> &[&'static SupportedProtocolVersion] {
        &self.versions
    }
}

/// Creates server sessions that share one certificate and configuration.
#[derive(Clone)]
pub struct Acceptor {
    config: Arc<ServerConfig>,
}

impl std::fmt::Debug for Acceptor {
    /// Prints only the type name, so that the key is never logged.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Acceptor")
    }
}

impl Acceptor {
    /// Creates an acceptor that presents `material`.
    ///
    /// - `trusted` holds the certificates against which clients are verified.
    /// - `clock` is used for validity periods. The caller must keep it up to date.
    pub fn new(
        material: &KeyMaterial,
        trusted: &[CertificateDer<'static>],
        client_auth: ClientAuth,
        settings: &Settings,
        clock: &Clock,
    ) -> Result<Self, AcceptorError> {
        let other = |error: rustls::Error| AcceptorError::Other(error.to_string());
        let key = settings.provider.key_provider.load_private_key(material.key.clone_key());
        let certified_key = CertifiedKey::new(material.chain.clone(), key.map_err(other)?);
        let time = Arc::new(clock.clone());
        let builder = ServerConfig::builder_with_details(Arc::clone(&settings.provider), time)
            .with_protocol_versions(&settings.versions)
            .map_err(other)?;

        let builder = match client_auth {
            ClientAuth::None => builder.with_no_client_auth(),
            ClientAuth::Requested | ClientAuth::Required => {
                let is_required = client_auth == ClientAuth::Required;
                let verifier = ClientVerifier::new(trusted, &settings.provider, is_required)?;
                builder.with_client_cert_verifier(Arc::new(verifier))
            }
        };

        // `with_single_cert` would reject the X.509 v1 certificates that openssl can create.
        let mut config =
            builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key)));
        config.session_storage = ServerSessionMemoryCache::new(SESSIONS_KEPT_MAX);
        config.send_tls13_tickets = 1;
        // `records.rs` needs the traffic keys, because it encrypts records itself.
        config.enable_secret_extraction = true;
        Ok(Self { config: Arc::new(config) })
    }

    /// Creates the session for a new connection.
    pub fn session(&self) -> Result<Session, Failure> {
        Session::new(Arc::clone(&self.config))
    }
}

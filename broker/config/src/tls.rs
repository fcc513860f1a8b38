//! The `ssl.*` settings of one listener: its key and certificates, its truststore, and its protocol
//! versions.
//!
//! Names and rules are Kafka's. This module reads no files. The caller reads them and passes their
//! contents to [`TlsConfig::context`], which builds the listener's [`Acceptor`].

use std::path::{Path, PathBuf};

use millrace_io::WallMs;
use millrace_properties::split_list;
use millrace_sasl::Secret;
use millrace_tls::keystore::{KeystoreError, Passwords, read_key, read_trusted};
use millrace_tls::{
    Acceptor, AcceptorError, Certificate, ClientAuth, Clock, Connector, HostCheck, Rules, Settings,
};
use millrace_wire::SecurityProtocol;

use super::key::{ListKey, SettingKey, TextKey};
use super::layers::ConfigError;
use super::view::View;
use crate::setting;

/// The location of keys or certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Store {
    /// A file.
    File(PathBuf),
    /// PEM text in the setting itself.
    Text(Secret),
}

impl Store {
    /// Returns the path if the store is a file.
    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::File(path) => Some(path),
            Self::Text(_) => None,
        }
    }
}

/// The TLS settings of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsConfig {
    /// The private key and its certificate chain.
    pub keystore: Store,
    /// The file with the private key, for a keystore that lacks it.
    pub key_file: Option<PathBuf>,
    keystore_password: Option<Secret>,
    key_password: Option<Secret>,
    /// The CAs that are trusted to sign peer certificates.
    pub truststore: Option<Store>,
    truststore_password: Option<Secret>,
    client_auth: ClientAuth,
    host_check: HostCheck,
    protocols: Vec<String>,
    suites: Vec<String>,
    rules: String,
}

/// The server side and the client side of a listener's TLS.
#[derive(Debug)]
pub struct TlsContext {
    /// Accepts incoming connections.
    pub acceptor: Acceptor,
    /// Opens connections to other nodes.
    pub connector: Connector,
    /// The certificate that both sides present.
    pub certificate: Certificate,
    /// The earliest expiry of that certificate, its chain, and its CA in the truststore.
    pub expiry: WallMs,
}

/// The reason why a listener's TLS cannot be set up from its stores.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A keystore or a truststore is invalid.
    #[error("{setting}: {error}")]
    Store {
        /// The setting that the store comes from, with the path of a file.
        setting: String,
        /// The problem with the store.
        error: KeystoreError,
    },
    /// The listener's own certificate cannot be parsed.
    #[error("its certificate cannot be read")]
    Certificate,
    /// The key, the certificates and the protocol settings do not work together.
    #[error(transparent)]
    Acceptor(#[from] AcceptorError),
    /// The file of a store cannot be read.
    #[error(transparent)]
    File(#[from] StoreFileError),
    /// A reloaded certificate has another subject.
    #[error("the certificate of {new} cannot replace that of {old}: ssl.allow.dn.changes is false")]
    SubjectChanged {
        /// The subject of the current certificate.
        old: String,
        /// The subject of its replacement.
        new: String,
    },
    /// A reloaded certificate lacks this alternative name.
    #[error("{0} is not among the names of the new certificate: ssl.allow.san.changes is false")]
    NameLost(String),
}

/// The reason why the file of a keystore or a truststore cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum StoreFileError {
    /// The read at startup failed.
    #[error("{0}: {1}")]
    Load(PathBuf, std::io::Error),
    /// A shard's read for a reload failed.
    #[error("{0}: {1}")]
    Reload(PathBuf, millrace_io::IoError),
    /// The file has this many bytes, so it must be something else.
    #[error("{0}: {1} bytes is too large for a keystore")]
    TooLarge(PathBuf, u64),
}

/// Looks up the TLS settings of one listener.
struct ListenerSettings<'a> {
    view: &'a View<'a>,
    listener: &'a str,
}

impl ListenerSettings<'_> {
    fn text<const TYPE: u8>(&self, key: SettingKey<TYPE>) -> Option<String> {
        let value = self.view.at_listener(self.listener, key)?;
        Some(value.trim().to_owned()).filter(|value| !value.is_empty())
    }

    /// Returns a value without trimming it, because a password may begin or end with spaces and PEM
    /// text has line breaks.
    fn secret<const TYPE: u8>(&self, key: SettingKey<TYPE>) -> Option<Secret> {
        let value = self.view.at_listener(self.listener, key)?;
        Some(value).filter(|value| !value.is_empty()).map(Secret::new)
    }

    fn list(&self, key: ListKey) -> Vec<String> {
        let value = self.text(key).unwrap_or_default();
        split_list(&value).into_iter().map(str::to_owned).collect()
    }

    fn is_pem(&self, key: TextKey) -> bool {
        self.text(key).is_some_and(|kind| kind.eq_ignore_ascii_case("PEM"))
    }

    fn refuse(&self, problem: impl std::fmt::Display) -> ConfigError {
        ConfigError::Invalid(format!("listener {}: {problem}", self.listener))
    }

    fn check_types(&self) -> Result<(), ConfigError> {
        for name in [setting!("ssl.keystore.type"), setting!("ssl.truststore.type")] {
            let kind = self.text(name).unwrap_or_default();
            if !["JKS", "PKCS12", "PEM"]
                .iter()
                .any(|supported| kind.eq_ignore_ascii_case(supported))
            {
                let problem = format!("{name} must be JKS, PKCS12 or PEM, not '{kind}'");
                return Err(self.refuse(problem));
            }
        }

        if self.is_pem(setting!("ssl.keystore.type"))
            && self.secret(setting!("ssl.keystore.password")).is_some()
        {
            return Err(self.refuse(
                "ssl.keystore.password does not apply to ssl.keystore.type=PEM; the password of its key \
                 is ssl.key.password",
            ));
        }
        Ok(())
    }

    fn keystore(&self, protocol: SecurityProtocol) -> Result<Store, ConfigError> {
        let key = self.secret(setting!("ssl.keystore.key"));
        let chain = self.secret(setting!("ssl.keystore.certificate.chain"));

        let problem = match (self.text(setting!("ssl.keystore.location")), key, chain) {
            (Some(path), None, None) => return Ok(Store::File(path.into())),
            (None, Some(key), Some(chain)) => {
                let text = format!("{}\n{}", chain.reveal(), key.reveal());
                return Ok(Store::Text(Secret::new(text)));
            }
            (Some(_), _, _) => {
                "ssl.keystore.location cannot be combined with ssl.keystore.key and ssl.keystore.certificate.chain"
                    .to_owned()
            }
            (None, None, None) => format!(
                "{} needs a certificate: set ssl.keystore.location; millrace certs make creates one for testing",
                protocol.name()
            ),
            (None, _, _) => {
                "ssl.keystore.key and ssl.keystore.certificate.chain must be set together".to_owned()
            }
        };
        Err(self.refuse(problem))
    }

    fn truststore(&self) -> Result<Option<Store>, ConfigError> {
        match (
            self.text(setting!("ssl.truststore.location")),
            self.secret(setting!("ssl.truststore.certificates")),
        ) {
            (Some(_), Some(_)) => Err(self.refuse(
                "ssl.truststore.location cannot be combined with ssl.truststore.certificates",
            )),
            (Some(path), None) => Ok(Some(Store::File(path.into()))),
            (None, certificates) => Ok(certificates.map(Store::Text)),
        }
    }

    /// SASL already identifies the client, so a SASL listener requests a certificate only if that
    /// is set for the listener itself.
    fn client_auth(&self, protocol: SecurityProtocol) -> ClientAuth {
        const NAME: TextKey = setting!("ssl.client.auth");
        let name = if protocol.has_sasl() {
            self.view.of_listener(self.listener, NAME.name())
        } else {
            self.text(NAME)
        };
        name.and_then(|name| ClientAuth::from_name(&name)).unwrap_or_default()
    }
}

impl TlsConfig {
    /// Reads and validates the settings of a listener.
    pub fn resolve(
        view: &View<'_>,
        listener: &str,
        protocol: SecurityProtocol,
    ) -> Result<Self, ConfigError> {
        let source = ListenerSettings { view, listener };
        source.check_types()?;

        let config = Self {
            keystore: source.keystore(protocol)?,
            key_file: source.text(setting!("millrace.tls.key.location")).map(PathBuf::from),
            keystore_password: source.secret(setting!("ssl.keystore.password")),
            key_password: source.secret(setting!("ssl.key.password")),
            truststore: source.truststore()?,
            truststore_password: source.secret(setting!("ssl.truststore.password")),
            client_auth: source.client_auth(protocol),
            host_check: match source.text(setting!("ssl.endpoint.identification.algorithm")) {
                Some(_) => HostCheck::Https,
                None => HostCheck::Off,
            },
            protocols: source.list(setting!("ssl.enabled.protocols")),
            suites: source.list(setting!("ssl.cipher.suites")),
            rules: source.text(setting!("ssl.principal.mapping.rules")).unwrap_or_default(),
        };

        if config.client_auth != ClientAuth::None && config.truststore.is_none() {
            let error = AcceptorError::EmptyTruststore;
            return Err(source.refuse(format_args!("ssl.client.auth: {error}")));
        }

        if let Err(error) = config.settings() {
            let is_suites = error == AcceptorError::Suites;
            let name = if is_suites { "ssl.cipher.suites" } else { "ssl.enabled.protocols" };
            return Err(source.refuse(format_args!("{name}: {error}")));
        }

        match Rules::parse(&config.rules) {
            Ok(_) => Ok(config),
            Err(error) => Err(source.refuse(format_args!("ssl.principal.mapping.rules: {error}"))),
        }
    }

    /// Returns the paths of all files that the settings name.
    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        let truststore = self.truststore.as_ref().and_then(Store::path);
        [self.keystore.path(), self.key_file.as_deref(), truststore].into_iter().flatten()
    }

    fn settings(&self) -> Result<Settings, AcceptorError> {
        let protocols: Vec<&str> = self.protocols.iter().map(String::as_str).collect();
        let suites: Vec<&str> = self.suites.iter().map(String::as_str).collect();
        Settings::new(&protocols, &suites)
    }

    /// The versions in `ssl.enabled.protocols` that are too old to be enabled.
    pub fn obsolete_protocols(&self) -> Vec<&str> {
        self.protocols
            .iter()
            .map(String::as_str)
            .filter(|protocol| Settings::is_obsolete(protocol))
            .collect()
    }

    /// Returns the rules that map certificates to principals.
    pub fn rules(&self) -> Rules {
        // The rules were validated earlier. If parsing failed anyway, the fallback admits no
        // client.
        Rules::parse(&self.rules).unwrap_or_else(|_| Rules::reject_all())
    }

    /// Whether the truststore, of which `file` is the content, has a certificate of this subject.
    pub fn trusts_subject(&self, file: Option<&[u8]>, subject: &str) -> bool {
        let Some(store) = &self.truststore else { return false };
        let password = self.truststore_password.as_ref().map(Secret::reveal);
        let trusted = read_trusted(bytes_of(store, file), Passwords { store: password, key: None });

        let mut certificates =
            trusted.iter().flatten().filter_map(|der| Certificate::read(der).ok());
        certificates.any(|certificate| certificate.subject == subject)
    }

    /// Builds the acceptor of the listener and the connector to the same listener on other nodes.
    ///
    /// `keystore` and `truststore` are the contents of the stores that are files.
    pub fn context(
        &self,
        keystore: Option<&[u8]>,
        truststore: Option<&[u8]>,
        clock: &Clock,
    ) -> Result<TlsContext, TlsError> {
        let passwords = Passwords {
            store: self.keystore_password.as_ref().map(Secret::reveal),
            key: self.key_password.as_ref().map(Secret::reveal),
        };
        let material = read_key(bytes_of(&self.keystore, keystore), passwords)
            .map_err(|error| store_error("ssl.keystore", &self.keystore, error))?;

        let trusted = match &self.truststore {
            None => Vec::new(),
            Some(store) => {
                let store_password = self.truststore_password.as_ref().map(Secret::reveal);
                let passwords = Passwords { store: store_password, key: None };
                read_trusted(bytes_of(store, truststore), passwords)
                    .map_err(|error| store_error("ssl.truststore", store, error))?
            }
        };

        let settings = self.settings()?;
        let certificate =
            Certificate::read(&material.chain[0]).map_err(|_| TlsError::Certificate)?;
        let acceptor = Acceptor::new(&material, &trusted, self.client_auth, &settings, clock)?;
        let connector =
            Connector::new(&trusted, Some(&material), self.host_check, &settings, clock)?;

        let chain: Vec<_> = material.chain.iter().flat_map(|der| Certificate::read(der)).collect();
        let roots = trusted.iter().flat_map(|der| Certificate::read(der));
        let expiry = earliest_expiry(&certificate, &chain, roots);
        Ok(TlsContext { acceptor, connector, certificate, expiry })
    }
}

/// Returns when a certificate, a member of its chain, or its CA among `roots` expires.
fn earliest_expiry(
    leaf: &Certificate,
    chain: &[Certificate],
    roots: impl Iterator<Item = Certificate>,
) -> WallMs {
    let issuer = &chain.last().unwrap_or(leaf).issuer;
    // While a CA is renewed, the truststore has both of its certificates.
    let root_expiry = roots.filter(|root| root.subject == *issuer).map(|root| root.not_after).max();

    let chain_expiries = chain.iter().map(|certificate| certificate.not_after);
    chain_expiries.chain(root_expiry).fold(leaf.not_after, Ord::min)
}

/// Returns the contents of a store. For a file, the caller has read them into `file`.
fn bytes_of<'a>(store: &'a Store, file: Option<&'a [u8]>) -> &'a [u8] {
    match store {
        Store::File(_) => file.unwrap_or_default(),
        Store::Text(text) => text.reveal().as_bytes(),
    }
}

/// Attributes an error to the setting that the store comes from, whose name starts with `prefix`.
fn store_error(prefix: &str, store: &Store, error: KeystoreError) -> TlsError {
    let setting = match store {
        Store::File(path) => format!("{prefix}.location = {}", path.display()),
        Store::Text(_) if prefix == "ssl.keystore" => {
            "ssl.keystore.key and ssl.keystore.certificate.chain".to_owned()
        }
        Store::Text(_) => format!("{prefix}.certificates"),
    };
    TlsError::Store { setting, error }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Statics;

    const KEYSTORE: &str = include_str!("../../../net/tls/testdata/all.pem");

    fn resolve(
        settings: &[(&'static str, &'static str)],
        protocol: SecurityProtocol,
    ) -> Result<TlsConfig, String> {
        let statics = Statics::of(settings.iter().copied());
        TlsConfig::resolve(&View::of(&statics), "APP", protocol).map_err(|error| error.to_string())
    }

    #[test]
    fn each_mistake_is_refused_by_the_settings_name() {
        let file = ("ssl.keystore.location", "/k");
        let pem = ("ssl.keystore.type", "PEM");
        for (settings, part) in [
            (vec![], "ssl.keystore.location"),
            (vec![file, ("ssl.keystore.type", "BKS")], "JKS, PKCS12 or PEM"),
            (vec![file, pem, ("ssl.keystore.password", "hunter2")], "ssl.key.password"),
            (vec![file, pem, ("ssl.keystore.key", "hunter2")], "cannot be combined"),
            (vec![pem, ("ssl.keystore.key", "hunter2")], "must be set together"),
            (vec![file, ("ssl.client.auth", "required")], "truststore"),
            (vec![file, ("listener.name.app.ssl.client.auth", "requested")], "truststore"),
            (vec![file, ("ssl.enabled.protocols", "TLSv1.1")], "'TLSv1.1' is not supported"),
            (vec![file, ("ssl.cipher.suites", "TLS_RSA_WITH_NULL_SHA")], "ssl.cipher.suites"),
            (vec![file, ("ssl.principal.mapping.rules", "RULE:x")], "ssl.principal.mapping.rules"),
        ] {
            let message = resolve(&settings, SecurityProtocol::Ssl).unwrap_err();
            assert!(message.contains("APP") && message.contains(part), "{message}");
            assert!(!message.contains("hunter2"), "{message}");
        }
    }

    #[test]
    fn sasl_listener_ignores_the_unprefixed_client_auth() {
        let settings = |name| {
            [("ssl.keystore.location", "/k"), ("ssl.truststore.location", "/t"), (name, "required")]
        };
        let auth =
            |name, protocol| resolve(&settings(name), protocol).map(|config| config.client_auth);
        let own = "listener.name.app.ssl.client.auth";

        for (name, protocol, expected) in [
            ("ssl.client.auth", SecurityProtocol::Ssl, ClientAuth::Required),
            (own, SecurityProtocol::Ssl, ClientAuth::Required),
            ("ssl.client.auth", SecurityProtocol::SaslSsl, ClientAuth::None),
            (own, SecurityProtocol::SaslSsl, ClientAuth::Required),
        ] {
            assert_eq!(auth(name, protocol), Ok(expected), "{name} {protocol:?}");
        }
    }

    #[test]
    fn debug_output_hides_keys_and_passwords() {
        let settings = [
            ("ssl.keystore.type", "PEM"),
            ("ssl.keystore.key", KEYSTORE),
            ("ssl.keystore.certificate.chain", KEYSTORE),
            ("ssl.key.password", "hunter2"),
        ];

        let config = resolve(&settings, SecurityProtocol::Ssl).unwrap();
        let context = config.context(None, None, &Clock::default()).unwrap();
        assert_eq!(context.certificate.subject, "CN=localhost");
        let printed = format!("{config:?} {context:?}");
        assert!(!printed.contains("hunter2") && !printed.contains("PRIVATE"), "{printed}");
    }
}

//! The settings for connections to other nodes: the security protocol, the trusted certificates and
//! the credentials.
//!
//! As in Kafka, these are the settings of the listener itself: `listener.name.LISTENER.ssl.*`, and
//! the `username` and `password` of its login module. `sasl.mechanism.controller.protocol` and
//! `sasl.mechanism.inter.broker.protocol` select the mechanism.

use millrace_sasl::{Mechanism, Secret};
use millrace_wire::SecurityProtocol;

use super::key::TextKey;
use super::layers::ConfigError;
use super::sasl::entries;
use super::tls::TlsConfig;
use super::view::View;

/// The settings for connections to one listener of other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerConfig {
    /// The name of the listener on the other nodes.
    pub listener: String,
    /// The security protocol.
    pub protocol: SecurityProtocol,
    /// The keystore and truststore, if the protocol uses TLS.
    pub tls: Option<TlsConfig>,
    /// The credentials, if the protocol uses SASL.
    pub login: Option<PeerLogin>,
}

/// The SASL credentials with which this node authenticates to others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerLogin {
    /// The mechanism: PLAIN or a SCRAM variant.
    pub mechanism: Mechanism,
    /// The user name.
    pub user: String,
    /// The user's password.
    pub password: Secret,
}

impl PeerConfig {
    /// Returns the settings for a listener without TLS or SASL.
    pub fn plaintext(listener: &str) -> Self {
        let listener = listener.to_owned();
        Self { listener, protocol: SecurityProtocol::Plaintext, tls: None, login: None }
    }

    /// Reads and validates the settings. `mechanism_setting` names the setting that selects the
    /// SASL mechanism.
    pub(super) fn resolve(
        view: &View<'_>,
        listener: &str,
        protocol: SecurityProtocol,
        mechanism_setting: TextKey,
    ) -> Result<Self, ConfigError> {
        let tls = if protocol.has_tls() {
            Some(TlsConfig::resolve(view, listener, protocol)?)
        } else {
            None
        };
        if tls.as_ref().is_some_and(|tls| tls.truststore.is_none()) {
            return Err(ConfigError::Invalid(format!(
                "listener {listener}: ssl.truststore.location must be set to verify the certificates of \
                 other nodes"
            )));
        }

        let login = if protocol.has_sasl() {
            Some(PeerLogin::resolve(view, listener, mechanism_setting)?)
        } else {
            None
        };
        Ok(Self { listener: listener.to_owned(), protocol, tls, login })
    }
}

impl PeerLogin {
    fn resolve(view: &View<'_>, listener: &str, setting: TextKey) -> Result<Self, ConfigError> {
        let name = view.text(setting).unwrap_or_default();
        let mechanism = Mechanism::from_name(&name.trim().to_ascii_uppercase());
        let Some(mechanism) = mechanism.filter(|mechanism| *mechanism != Mechanism::Bearer) else {
            return Err(view
                .statics
                .refuse(setting.name(), "PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512"));
        };

        let entries = entries(view, listener, mechanism)?;
        let option = |name: &str| entries.iter().find_map(|entry| entry.option(name)).cloned();
        match (option("username"), option("password")) {
            (Some(user), Some(password)) => {
                Ok(Self { mechanism, user: user.reveal().to_owned(), password })
            }
            _ => Err(ConfigError::Invalid(format!(
                "this broker must authenticate to listener {listener} of other nodes: set its credentials, as in \
                 listener.name.{}.{}.sasl.jaas.config=... required username=\"NAME\" password=\"PASSWORD\";",
                listener.to_ascii_lowercase(),
                mechanism.name().to_ascii_lowercase()
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Statics, setting};

    const MECHANISM: TextKey = setting!("sasl.mechanism.controller.protocol");
    const SCRAM: &str = "org.apache.kafka.common.security.scram.ScramLoginModule";

    fn resolve(
        protocol: SecurityProtocol,
        settings: &[(&str, &str)],
    ) -> Result<PeerConfig, String> {
        let statics = Statics::of(settings.iter().copied());
        let config = PeerConfig::resolve(&View::of(&statics), "CTL", protocol, MECHANISM);
        config.map_err(|error| error.to_string())
    }

    #[test]
    fn the_user_is_that_of_the_listeners_login_module() {
        let jaas = format!("{SCRAM} required username=\"b\" password=\"hunter2\";");
        let config = resolve(
            SecurityProtocol::SaslPlaintext,
            &[
                (MECHANISM.name(), "SCRAM-SHA-512"),
                ("listener.name.ctl.scram-sha-512.sasl.jaas.config", &jaas),
            ],
        );

        let config = config.unwrap();
        let login = config.login.as_ref().unwrap();
        assert_eq!((login.mechanism.name(), &*login.user), ("SCRAM-SHA-512", "b"));
        assert!(!format!("{config:?}").contains("hunter2"));
    }

    #[test]
    fn missing_credentials_or_truststore_are_rejected() {
        let module = format!("{SCRAM} required;");
        let pem = ("ssl.keystore.type", "PEM");
        let keystore = ("ssl.keystore.location", "/a.pem");

        for (protocol, settings, part) in [
            (SecurityProtocol::SaslPlaintext, &[][..], "PLAIN, SCRAM-SHA-256"),
            (SecurityProtocol::SaslPlaintext, &[(MECHANISM.name(), "OAUTHBEARER")], "PLAIN, SCRAM"),
            (SecurityProtocol::SaslPlaintext, &[(MECHANISM.name(), "PLAIN")], "username=\"NAME\""),
            (
                SecurityProtocol::SaslPlaintext,
                &[(MECHANISM.name(), "SCRAM-SHA-256"), ("sasl.jaas.config", &module)],
                "username=\"NAME\"",
            ),
            (SecurityProtocol::Ssl, &[pem, keystore], "ssl.truststore.location must be set"),
        ] {
            let refused = resolve(protocol, settings).unwrap_err();
            assert!(refused.contains(part), "{refused}");
        }
    }
}

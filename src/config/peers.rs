//! How a broker that is one of several speaks to the others: the protocol of their listener, whom it trusts
//! there, and as whom it logs in.
//!
//! As in Kafka the settings are those of the listener itself: `listener.name.LISTENER.ssl.*`, and of its login
//! module `username` and `password`. Which mechanism that is, `sasl.mechanism.controller.protocol` and
//! `sasl.mechanism.inter.broker.protocol` say.

use millrace_replication::SecurityProtocol;
use millrace_sasl::{Mechanism, Secret};

use super::layers::ConfigError;
use super::sasl::entries;
use super::tls::TlsConfig;
use super::view::View;

/// See the file's head.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerConfig {
    /// The name of the others' listener.
    pub listener: String,
    /// What is spoken there.
    pub protocol: SecurityProtocol,
    /// Whom it trusts and what it shows, where the protocol has TLS.
    pub tls: Option<TlsConfig>,
    /// As whom it logs in, if it has to.
    pub login: Option<PeerLogin>,
}

/// A user of the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerLogin {
    /// PLAIN, or one of SCRAM.
    pub mechanism: Mechanism,
    /// The user.
    pub user: String,
    /// And the password.
    pub password: Secret,
}

impl PeerConfig {
    /// A listener that asks for nothing.
    pub fn plaintext(listener: &str) -> Self {
        let listener = listener.to_owned();
        Self { listener, protocol: SecurityProtocol::Plaintext, tls: None, login: None }
    }

    /// Reads and checks the settings.
    ///
    /// - `mechanism_setting`: which says how it logs in.
    pub(super) fn resolve(
        view: &View<'_>,
        (listener, protocol): (&str, SecurityProtocol),
        mechanism_setting: &'static str,
    ) -> Result<Self, ConfigError> {
        let tls = protocol.has_tls().then(|| TlsConfig::resolve(view, listener, protocol));
        let tls = tls.transpose()?;
        if tls.as_ref().is_some_and(|tls| tls.truststore.is_none()) {
            return Err(ConfigError::Together(format!(
                "listener {listener}: ssl.truststore.location must be set to verify the certificates of \
                 other nodes"
            )));
        }
        let login =
            protocol.has_sasl().then(|| PeerLogin::resolve(view, listener, mechanism_setting));
        Ok(Self { listener: listener.to_owned(), protocol, tls, login: login.transpose()? })
    }
}

impl PeerLogin {
    fn resolve(
        view: &View<'_>,
        listener: &str,
        setting: &'static str,
    ) -> Result<Self, ConfigError> {
        let name = view.text(setting).unwrap_or_default();
        let mechanism = Mechanism::from_name(&name.trim().to_ascii_uppercase());
        let Some(mechanism) = mechanism.filter(|it| *it != Mechanism::Bearer) else {
            return Err(view.statics.refuse(setting, "PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512"));
        };
        let entries = entries(view, listener, mechanism)?;
        let option = |name: &str| entries.iter().find_map(|entry| entry.option(name)).cloned();
        match (option("username"), option("password")) {
            (Some(user), Some(password)) => {
                Ok(Self { mechanism, user: user.reveal().to_owned(), password })
            }
            _ => Err(ConfigError::Together(format!(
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
    use crate::config::Statics;

    const MECHANISM: &str = "sasl.mechanism.controller.protocol";
    const SCRAM: &str = "org.apache.kafka.common.security.scram.ScramLoginModule";

    fn resolve(
        protocol: SecurityProtocol,
        settings: &[(&str, &str)],
    ) -> Result<PeerConfig, String> {
        let statics = Statics::of(settings.iter().copied());
        let config = PeerConfig::resolve(&View::of(&statics), ("CTL", protocol), MECHANISM);
        config.map_err(|error| error.to_string())
    }

    #[test]
    fn the_user_is_that_of_the_listeners_login_module() {
        let jaas = format!("{SCRAM} required username=\"b\" password=\"hunter2\";");
        let config = resolve(
            SecurityProtocol::SaslPlaintext,
            &[
                (MECHANISM, "SCRAM-SHA-512"),
                ("listener.name.ctl.scram-sha-512.sasl.jaas.config", &jaas),
            ],
        );
        let config = config.unwrap();
        let login = config.login.as_ref().unwrap();
        assert_eq!((login.mechanism.name(), &*login.user), ("SCRAM-SHA-512", "b"));
        assert!(!format!("{config:?}").contains("hunter2"));
    }

    #[test]
    fn what_would_not_be_let_in_or_trust_nobody_stops_the_start() {
        let module = format!("{SCRAM} required;");
        let pem = ("ssl.keystore.type", "PEM");
        let keystore = ("ssl.keystore.location", "/a.pem");
        for (protocol, settings, part) in [
            (SecurityProtocol::SaslPlaintext, &[][..], "PLAIN, SCRAM-SHA-256"),
            (SecurityProtocol::SaslPlaintext, &[(MECHANISM, "OAUTHBEARER")], "PLAIN, SCRAM"),
            (SecurityProtocol::SaslPlaintext, &[(MECHANISM, "PLAIN")], "username=\"NAME\""),
            (
                SecurityProtocol::SaslPlaintext,
                &[(MECHANISM, "SCRAM-SHA-256"), ("sasl.jaas.config", &module)],
                "username=\"NAME\"",
            ),
            (SecurityProtocol::Ssl, &[pem, keystore], "ssl.truststore.location must be set"),
        ] {
            let refused = resolve(protocol, settings).unwrap_err();
            assert!(refused.contains(part), "{refused}");
        }
    }
}

//! The security settings of one listener: its protocol and the settings that the protocol needs.
//!
//! `listener.name.LISTENER.NAME` applies to one listener and `NAME` to all others
//! ([`View::at_listener`]). An unsupported security setting prevents startup, so a listener is
//! never less secure than its configuration says.

use std::sync::Arc;

use millrace_replication::SecurityProtocol;

use super::layers::ConfigError;
use super::sasl::SaslConfig;
use super::tls::TlsConfig;
use super::view::View;

/// The security protocol of a listener with its TLS and SASL settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerSecurity {
    /// The security protocol.
    pub protocol: SecurityProtocol,
    /// The SASL settings, if the protocol uses SASL.
    pub sasl: Option<Arc<SaslConfig>>,
    /// The TLS settings, if the protocol uses TLS.
    pub tls: Option<TlsConfig>,
}

impl ListenerSecurity {
    /// A listener without authentication or encryption.
    pub const PLAINTEXT: Self =
        Self { protocol: SecurityProtocol::Plaintext, tls: None, sasl: None };

    /// Reads and validates the settings that a listener's protocol needs.
    pub fn resolve(
        view: &View<'_>,
        listener: &str,
        protocol: SecurityProtocol,
    ) -> Result<Self, ConfigError> {
        let tls = protocol.has_tls().then(|| TlsConfig::resolve(view, listener, protocol));
        let sasl = protocol.has_sasl().then(|| SaslConfig::resolve(view, listener)).transpose()?;
        Ok(Self { protocol, tls: tls.transpose()?, sasl: sasl.map(Arc::new) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Statics;

    #[test]
    fn a_listeners_own_setting_holds_before_the_one_for_all() {
        let statics = Statics::of([
            ("sasl.server.max.receive.size", "1000"),
            ("listener.name.inside.sasl.server.max.receive.size", "2000"),
        ]);
        let view = View::of(&statics);
        let at = |listener| view.at_listener(listener, "sasl.server.max.receive.size");
        assert_eq!(at("INSIDE").as_deref(), Some("2000"));
        assert_eq!(at("OUTSIDE").as_deref(), Some("1000"));
    }

    #[test]
    fn what_a_protocol_lacks_is_told_with_the_listeners_name() {
        let statics = Statics::default();
        let view = View::of(&statics);
        for protocol in [SecurityProtocol::Ssl, SecurityProtocol::SaslPlaintext] {
            let refused = ListenerSecurity::resolve(&view, "APP", protocol).unwrap_err();
            assert!(refused.to_string().contains("listener APP"), "{refused}");
        }
    }
}

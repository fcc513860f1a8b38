//! The security settings of one listener: its protocol and the settings that the protocol needs.
//!
//! `listener.name.LISTENER.NAME` applies to one listener and `NAME` to all others
//! ([`View::at_listener`]). An unsupported security setting prevents startup, so a listener is
//! never less secure than its configuration says.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_tls::ClientAuth;
use millrace_wire::SecurityProtocol;

use super::layers::ConfigError;
use super::sasl::SaslConfig;
use super::tls::TlsConfig;
use super::view::View;
use crate::setting;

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
        let mut security = Self { protocol, sasl: None, tls: None };
        if protocol.has_sasl() {
            security.sasl = Some(Arc::new(SaslConfig::resolve(view, listener)?));
        }
        if protocol.has_tls() {
            security.tls = Some(TlsConfig::resolve(view, listener, protocol)?);
        }
        Ok(security)
    }
}

/// Whether a listener admits only clients that log in or present a certificate.
pub fn authenticates(view: &View<'_>, listener: &str, protocol: SecurityProtocol) -> bool {
    let requires_certificate = || {
        let name = view.at_listener(listener, setting!("ssl.client.auth"));
        name.and_then(|name| ClientAuth::from_name(name.trim())) == Some(ClientAuth::Required)
    };
    protocol.has_sasl() || protocol.has_tls() && requires_certificate()
}

/// Describes the listeners that admit anonymous clients, if another listener does not.
pub fn unauthenticated_listeners<'a>(
    view: &View<'_>,
    listeners: impl Iterator<Item = (&'a str, SecurityProtocol)>,
) -> Option<String> {
    // A listener appears once for each of its sockets.
    let listeners: BTreeMap<_, _> = listeners.collect_tree();
    let (closed, open): (Vec<&str>, Vec<&str>) =
        listeners.keys().partition(|name| authenticates(view, name, listeners[**name]));
    if closed.is_empty() || open.is_empty() {
        return None;
    }

    Some(format!(
        "no authentication on listener {}, although it is required on {}",
        open.join(" and "),
        closed.join(" and ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Statics;

    #[test]
    fn open_listeners_are_named_only_beside_an_authenticated_one() {
        let describe = |client_auth| {
            let statics = Statics::of([("listener.name.c.ssl.client.auth", client_auth)]);
            let protocols =
                [SecurityProtocol::Plaintext, SecurityProtocol::Ssl, SecurityProtocol::Ssl];
            unauthenticated_listeners(
                &View::of(&statics),
                ["A", "B", "C"].into_iter().zip(protocols),
            )
        };

        assert_eq!(describe("requested"), None);
        assert!(describe("required").unwrap().contains("listener A and B, although"));
    }

    #[test]
    fn listener_setting_overrides_the_unprefixed_one() {
        let statics = Statics::of([
            ("sasl.server.max.receive.size", "1000"),
            ("listener.name.inside.sasl.server.max.receive.size", "2000"),
        ]);
        let view = View::of(&statics);
        let value_at =
            |listener| view.at_listener(listener, setting!("sasl.server.max.receive.size"));
        assert_eq!(value_at("INSIDE").as_deref(), Some("2000"));
        assert_eq!(value_at("OUTSIDE").as_deref(), Some("1000"));
    }

    #[test]
    fn error_for_a_missing_setting_names_the_listener() {
        let statics = Statics::default();
        let view = View::of(&statics);
        for protocol in [SecurityProtocol::Ssl, SecurityProtocol::SaslPlaintext] {
            let refused = ListenerSecurity::resolve(&view, "APP", protocol).unwrap_err();
            assert!(refused.to_string().contains("listener APP"), "{refused}");
        }
    }
}

//! Decides whether the nodes would still accept each other after a listener's stores are replaced.
//!
//! The nodes reload one after another, so the current stores represent the other nodes. As in Kafka,
//! handshakes in memory must succeed between them and their replacement, in both directions.

use millrace_config::tls::{TlsContext, TlsError};
use millrace_io::WallMs;
use millrace_text::format_timestamp;
use millrace_tls::{Certificate, Failure};

use super::{ListenerTls, StoreFiles, TlsState};
use crate::setup::Setup;

/// A handshake is complete after this many round trips, even if the client's hello is retried.
const ROUND_TRIPS: usize = 4;

/// How the nodes use a listener among themselves.
#[derive(Clone, Debug)]
pub enum NodeUse {
    /// Only clients connect to it.
    None,
    /// This node connects to other nodes there, but does not listen itself.
    Outgoing,
    /// The nodes connect to each other, and this node advertises `host`.
    #[expect(missing_docs, reason = "the variant describes its field")]
    Mutual { host: String },
}

impl NodeUse {
    /// Returns the use of a listener on a node that is not alone.
    pub fn of(setup: &Setup, listener: &str) -> Self {
        if listener != setup.inter_broker && listener != setup.quorum_listener() {
            return Self::None;
        }

        let mut endpoints = setup.endpoints.iter().chain(&setup.controller_endpoints);
        match endpoints.find(|endpoint| endpoint.name == listener) {
            Some(endpoint) => Self::Mutual { host: endpoint.host.clone() },
            None => Self::Outgoing,
        }
    }
}

/// Why a listener keeps its current stores.
#[expect(missing_docs, reason = "the messages describe the variants")]
#[derive(Debug, thiserror::Error)]
pub enum ReplacementError {
    #[error(transparent)]
    Invalid(#[from] TlsError),
    #[error("the new certificate expired at {}", format_timestamp(*.0))]
    Expired(i64),
    #[error("the new certificate is not valid before {}", format_timestamp(*.0))]
    NotYetValid(i64),
    #[error(
        "nodes with the new key store and trust store would not accept each other ({}); the \
         certificate must name this node's host, and the trust store must hold its CA",
        .0.reason()
    )]
    Inconsistent(Failure),
    #[error(
        "this node and those with the current key store and trust store would not accept each \
         other ({}); while the CA changes, every trust store must hold both CAs",
        .0.reason()
    )]
    Incompatible(Failure),
}

/// The conditions that a listener's new stores must meet.
#[derive(Clone, Debug)]
pub struct ReplacementRules {
    /// How the nodes use the listener.
    pub node_use: NodeUse,
    /// Whether the current stores represent the other nodes. Those of a starting node may not.
    pub is_established: bool,
    /// The time at which the certificate must be valid.
    pub now: WallMs,
}

impl ReplacementRules {
    /// Checks the replacement of the current state by `new`.
    pub fn check(&self, tls: &ListenerTls, new: &TlsState) -> Result<(), ReplacementError> {
        self.check_step(&tls.copy_state()?, new)
    }

    /// Returns the current key store with the trust store of `new`, if `new` can be reached through
    /// that state. This applies when both files have changed and the trust store has gained a CA.
    pub(crate) fn first_step(&self, tls: &ListenerTls, new: &TlsState) -> Option<TlsState> {
        let old = tls.copy_state().ok()?;
        let files = StoreFiles { truststore: new.files.truststore.clone(), ..old.files.clone() };
        let step = TlsState::new(old.config.clone(), files, &tls.clock).ok()?;

        let is_path = self.check_step(&old, &step).is_ok() && self.check_step(&step, new).is_ok();
        is_path.then_some(step)
    }

    /// A condition that `old` fails too is not enforced, so that a repair is never refused.
    fn check_step(&self, old: &TlsState, new: &TlsState) -> Result<(), ReplacementError> {
        if self.check_validity(old.certificate()).is_ok() {
            self.check_validity(new.certificate())?;
        }

        let advertised = match &self.node_use {
            NodeUse::None => return Ok(()),
            NodeUse::Outgoing => None,
            NodeUse::Mutual { host } => Some(host.as_str()),
        };
        let old = old.isolated_context(self.now)?;
        let new = new.isolated_context(self.now)?;

        // The voters' settings may name a controller by another host than it advertises.
        let mut hosts = advertised.map(str::to_owned).into_iter().chain(hosts_of(&old.certificate));
        let Some(host) = hosts.find(|host| handshake(&old, &old, host).is_ok()) else {
            return Ok(());
        };

        if let Some(advertised) = advertised {
            let accepts_new = |client| {
                handshake(client, &new, advertised).or_else(|_| handshake(client, &new, &host))
            };
            accepts_new(&new).map_err(ReplacementError::Inconsistent)?;
            if self.is_established {
                accepts_new(&old).map_err(ReplacementError::Incompatible)?;
            }
        }
        if self.is_established {
            handshake(&new, &old, &host).map_err(ReplacementError::Incompatible)?;
        }
        Ok(())
    }

    fn check_validity(&self, certificate: &Certificate) -> Result<(), ReplacementError> {
        if self.now > certificate.not_after {
            Err(ReplacementError::Expired(certificate.not_after.0))
        } else if self.now < certificate.not_before {
            Err(ReplacementError::NotYetValid(certificate.not_before.0))
        } else {
            Ok(())
        }
    }
}

/// What a listener's own trust store shows about the CA of its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnTrust {
    /// The trust store accepts the certificate.
    Accepted,
    /// The certificate is refused, although a trusted CA has the name of its issuer.
    SameNamedCa,
    /// No trusted CA has the name of the certificate's issuer.
    UnknownCa,
}

impl OwnTrust {
    /// Returns `None` if every trust store would refuse the certificate, as after its expiry.
    pub fn of(tls: &ListenerTls, now: WallMs) -> Option<Self> {
        let state = tls.copy_state().ok()?;
        let context = state.isolated_context(now).ok()?;
        let certificate = &context.certificate;
        let host = hosts_of(certificate).next()?;
        if now < certificate.not_before || now > context.expiry {
            return None;
        }

        let mut client = context.connector.session(&host).ok()?;
        let mut server = context.acceptor.session().ok()?;
        let mut to_client = Vec::new();
        let mut to_server = Vec::new();
        for _ in 0..ROUND_TRIPS {
            if client.process(&mut to_client, &mut |_| {}, &mut to_server).is_err() {
                let truststore = state.files.truststore.as_deref();
                let is_named = state.config.trusts_subject(truststore, &certificate.issuer);
                return Some(if is_named { Self::SameNamedCa } else { Self::UnknownCa });
            }
            // The server's certificate need not be valid as a client's.
            if server.process(&mut to_server, &mut |_| {}, &mut to_client).is_err() {
                break;
            }
        }
        Some(Self::Accepted)
    }
}

/// Returns a host for each name of a certificate.
fn hosts_of(certificate: &Certificate) -> impl Iterator<Item = String> {
    let names = certificate.alternative_names.iter();
    let names = names.filter_map(|name| name.strip_prefix("DNS:").or(name.strip_prefix("IP:")));
    names.chain(certificate.common_name.as_deref()).map(|name| name.replace('*', "node"))
}

/// Connects `client` to `server` in memory.
fn handshake(client: &TlsContext, server: &TlsContext, host: &str) -> Result<(), Failure> {
    let mut client = client.connector.session(host)?;
    let mut server = server.acceptor.session()?;
    let mut to_client = Vec::new();
    let mut to_server = Vec::new();

    for _ in 0..ROUND_TRIPS {
        client.process(&mut to_client, &mut |_| {}, &mut to_server)?;
        server.process(&mut to_server, &mut |_| {}, &mut to_client)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use millrace_config::tls::TlsConfig;
    use millrace_config::{Statics, View};
    use millrace_tls::make::{Authority, Purpose};
    use millrace_wire::SecurityProtocol;

    use super::ReplacementError::{Expired, Incompatible, Inconsistent, NotYetValid};
    use super::*;

    const DAY_MS: i64 = 86_400_000;
    const NOW: WallMs = WallMs(20_000 * DAY_MS);

    /// Returns a CA whose certificates are valid for ten days from about `day` days after [`NOW`].
    fn authority(day: i64) -> Authority {
        Authority::new("test", WallMs(NOW.0 + day * DAY_MS), 10).unwrap()
    }

    fn listener(issuer: &Authority, host: &str, trusted: &[&Authority]) -> ListenerTls {
        let statics = Statics::of([
            ("ssl.keystore.location", "/k"),
            ("ssl.truststore.location", "/t"),
            ("ssl.client.auth", "required"),
        ]);
        let config = TlsConfig::resolve(&View::of(&statics), "SSL", SecurityProtocol::Ssl).unwrap();

        let keystore = issuer.sign("node", &[host.to_owned()], Purpose::Broker, "").unwrap().pem;
        let truststore: String = trusted.iter().map(|authority| authority.pem()).collect();
        let files =
            StoreFiles { keystore: Some(keystore.into()), truststore: Some(truststore.into()) };
        ListenerTls::new(config, files).unwrap()
    }

    fn state(issuer: &Authority, host: &str, trusted: &[&Authority]) -> TlsState {
        listener(issuer, host, trusted).copy_state().unwrap()
    }

    fn rules() -> ReplacementRules {
        let node_use = NodeUse::Mutual { host: "a.test".to_owned() };
        ReplacementRules { node_use, is_established: true, now: NOW }
    }

    #[test]
    fn stores_that_other_nodes_would_reject_are_refused() {
        let [own, other, past, future] = &[0, 0, -20, 20].map(authority);
        let tls = listener(own, "a.test", &[own]);
        let check = |issuer, host, trusted| rules().check(&tls, &state(issuer, host, &[trusted]));

        check(own, "a.test", own).unwrap();
        assert_matches!(check(other, "a.test", own), Err(Inconsistent(_)));
        assert_matches!(check(own, "a.test", other), Err(Inconsistent(_)));
        assert_matches!(check(own, "b.test", own), Err(Inconsistent(_)));
        assert_matches!(check(other, "a.test", other), Err(Incompatible(_)));
        assert_matches!(check(past, "a.test", past), Err(Expired(_)));
        assert_matches!(check(future, "a.test", future), Err(NotYetValid(_)));
    }

    #[test]
    fn own_trust_distinguishes_two_cas_of_the_same_name() {
        let [own, namesake, past] = &[0, 0, -20].map(authority);
        let other = &Authority::new("other", NOW, 10).unwrap();
        let trust = |issuer, trusted| OwnTrust::of(&listener(issuer, "a.test", &[trusted]), NOW);

        assert_eq!(trust(own, own), Some(OwnTrust::Accepted));
        assert_eq!(trust(namesake, own), Some(OwnTrust::SameNamedCa));
        assert_eq!(trust(other, own), Some(OwnTrust::UnknownCa));
        assert_eq!(trust(past, past), None);
    }

    #[test]
    fn a_new_ca_is_trusted_before_its_certificate_is_presented() {
        let [old, new] = &[0, 0].map(authority);
        let tls = listener(old, "a.test", &[old]);
        let both = state(new, "a.test", &[old, new]);
        let last = state(new, "a.test", &[new]);
        assert!(rules().check(&tls, &both).is_err());
        assert!(rules().first_step(&tls, &last).is_none());

        tls.replace(rules().first_step(&tls, &both).unwrap());
        assert_matches!(rules().check(&tls, &last), Err(Incompatible(_)));

        for next in [both, last] {
            rules().check(&tls, &next).unwrap();
            tls.replace(next);
        }
    }

    #[test]
    fn stores_that_no_node_depends_on_may_change_their_ca_at_once() {
        let [old, new, past] = &[0, 0, -20].map(authority);
        let tls = listener(old, "a.test", &[old]);
        let next = state(new, "a.test", &[new]);

        ReplacementRules { node_use: NodeUse::None, ..rules() }.check(&tls, &next).unwrap();
        ReplacementRules { is_established: false, ..rules() }.check(&tls, &next).unwrap();
        rules().check(&listener(past, "a.test", &[past]), &next).unwrap();
    }

    #[test]
    fn an_outgoing_listener_may_change_its_names_but_must_keep_its_ca() {
        let [old, new] = &[0, 0].map(authority);
        let tls = listener(old, "*.a.test", &[old]);
        let rules = ReplacementRules { node_use: NodeUse::Outgoing, ..rules() };

        rules.check(&tls, &state(old, "b.test", &[old])).unwrap();
        assert!(rules.check(&tls, &state(old, "b.test", &[new])).is_err());
        assert!(rules.check(&tls, &state(new, "b.test", &[old])).is_err());
    }
}

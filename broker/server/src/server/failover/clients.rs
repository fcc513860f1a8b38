//! Finds what would lock clients out, as far as the metadata and this node's files show it. A node
//! may be unable to reach the clients' addresses, and has neither their passwords nor their CAs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use millrace_collections::CollectTree as _;
use millrace_config::{ListenerSecurity, Statics, View};
use millrace_replication::Image;
use millrace_replication::image::Endpoint;
use millrace_shard::listener_tls::ListenerTls;
use millrace_shard::listener_tls::replacement::{NodeUse, OwnTrust};
use millrace_shard::settings::{common, topic_config};
use millrace_shard::setup::Setup;
use millrace_status::Check;
use millrace_status::report::FindingReport;
use millrace_text::host_and_port;
use millrace_uring::sys;

use super::connections::Reached;
use super::finding;
use crate::server::keystores;

/// Reports this node's endpoints that have the address of another endpoint.
pub(super) fn check_addresses(setup: &Setup, image: &Image) -> Vec<FindingReport> {
    let all: Vec<_> = image
        .live_brokers()
        .flat_map(|broker| broker.endpoints.iter().map(|endpoint| (broker.id.0, endpoint)))
        .collect();
    let own = || all.iter().filter(|(id, _)| *id == setup.node_id).map(|(_, endpoint)| *endpoint);
    // On separate hosts, each node has its own loopback interface.
    let shares_host = own().all(is_loopback);

    let mut findings = Vec::new();
    for endpoint in own() {
        let duplicate = all.iter().find(|(id, other)| {
            let can_conflict = if *id == setup.node_id {
                endpoint.name < other.name
            } else {
                shares_host || !is_loopback(endpoint)
            };
            can_conflict
                && other.port == endpoint.port
                && other.host.eq_ignore_ascii_case(&endpoint.host)
        });

        if let Some((id, other)) = duplicate {
            let address = host_and_port(&endpoint.host, endpoint.port);
            let summary = format!(
                "listener {} advertises {address}, as listener {} of node {id} does",
                endpoint.name, other.name
            );
            findings.push(finding(Check::AdvertisedAddress, summary));
        }
    }
    findings
}

fn is_loopback(endpoint: &Endpoint) -> bool {
    endpoint.host == "localhost" || endpoint.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Reports the certificates for clients that come from another CA than expected.
pub(super) fn check_issuers(setup: &Setup, peers: &BTreeMap<i32, Reached>) -> Vec<FindingReport> {
    let listeners: BTreeMap<_, _> =
        setup.tls_listeners().filter(|(name, _)| is_for_clients(setup, name)).collect_tree();

    let mut findings = Vec::new();
    for (name, tls) in listeners {
        let issuer = tls.certificate().issuer;
        let differing = peers.iter().find(|(_, reached)| {
            let mut issuers = reached.report.iter().flat_map(|report| &report.issuers);
            issuers.any(|other| other.listener == name && other.issuer != issuer)
        });

        let reference = match (OwnTrust::of(tls, sys::now().wall), differing) {
            (Some(OwnTrust::SameNamedCa), _) => {
                "the one of that name in its trust store".to_owned()
            }
            (Some(OwnTrust::UnknownCa), Some((id, _))) => format!("that of node {id}"),
            (Some(OwnTrust::UnknownCa), None) | (Some(OwnTrust::Accepted) | None, _) => continue,
        };
        let summary = format!("the CA of listener {name}, {issuer}, is not {reference}");
        findings.push(finding(Check::CertificateIssuerDiffers, summary));
    }
    findings
}

/// Reports the stored passwords that have no effect, and the stored certificates that clients may
/// refuse after a restart.
pub(super) fn check_stored(setup: &Setup, image: &Image, statics: &Statics) -> Vec<FindingReport> {
    let configured = common::broker_listeners(setup, &View::of(statics));
    let restarted = View { statics, ..topic_config::view(setup, image) };

    let mut findings = Vec::new();
    for (name, effective) in common::broker_listeners(setup, &restarted) {
        if configured.get(name).is_some_and(|own| has_overridden_users(own, &effective)) {
            findings.push(finding(Check::CredentialOverridden, format!("listener {name}")));
        }

        if is_for_clients(setup, name)
            && let Some((running, config)) = setup.listener_tls(name).zip(effective.tls.as_ref())
            && let Ok(stored) = keystores::open(name, config)
            && changes_to_untrusted_ca(running, &stored)
        {
            let summary = format!(
                "listener {name}: clients may refuse its new certificate, which is from another \
                 CA; if they trust that CA, add it to the listener's trust store"
            );
            findings.push(finding(Check::RestartWouldFail, summary));
        }
    }
    findings
}

fn is_for_clients(setup: &Setup, listener: &str) -> bool {
    matches!(NodeUse::of(setup, listener), NodeUse::None)
}

fn has_overridden_users(configured: &ListenerSecurity, effective: &ListenerSecurity) -> bool {
    let both = configured.sasl.as_ref().zip(effective.sasl.as_ref());
    both.is_some_and(|(own, effective)| !own.users.is_empty() && own.users != effective.users)
}

fn changes_to_untrusted_ca(running: &ListenerTls, stored: &ListenerTls) -> bool {
    let now = sys::now().wall;
    let old = running.certificate();
    let new = stored.certificate();

    // Two CAs can have the same name, and then only the trust store distinguishes them.
    old != new
        && OwnTrust::of(stored, now).is_some_and(|trust| trust != OwnTrust::Accepted)
        && (old.issuer != new.issuer || OwnTrust::of(running, now) == Some(OwnTrust::Accepted))
}

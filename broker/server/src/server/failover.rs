//! Checks what this node would need after a failure: new connections to the other nodes, the same
//! settings as theirs, listeners that clients can use, its directories, and files with which it
//! can restart.
//!
//! The checks block, so they have a thread of their own. Requests that arrive during one round
//! share the next, so no result is older than its request.

mod admission;
mod clients;
mod connections;
mod directories;
mod future_topics;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;
use std::{io, thread};

use millrace_client::Security;
use millrace_collections::CollectTree as _;
use millrace_config::{BrokerConfig, PeerConfig, Statics, shared_defaults};
use millrace_replication::Image;
use millrace_shard::listener_tls::replacement::{NodeUse, ReplacementError, ReplacementRules};
use millrace_shard::listener_tls::{ListenerTls, StoreFiles};
use millrace_shard::metrics::report;
use millrace_shard::settings::{common, topic_config};
use millrace_shard::setup::Setup;
use millrace_shard::shared::failover::{self, FailoverJob, PeerIdentity, QUEUED_MAX};
use millrace_status::Check;
use millrace_status::report::{FailoverReport, FindingReport, NodeReport, PeerReport};
use millrace_uring::sys;

use self::admission::Admission;
use self::connections::{Access, Attempt, DialError, Dialer, Reached};
use self::directories::DirectoryProbe;
use super::keystores::{self, ListenerTlsError};
use super::token_keys::{self, JwksError};
use crate::startup::security_with;

/// The pause after a round, which limits the connections that requests can cause.
const PAUSE: Duration = Duration::from_millis(100);

/// Reads the configuration as a restart would. It returns `None` if that is invalid.
pub(super) type ReadConfig = Box<dyn Fn() -> Option<(BrokerConfig, Statics)> + Send>;

/// Why a restart would fail.
#[derive(Debug, thiserror::Error)]
enum RestartError {
    /// The reason is not reported, because it may quote a line with a secret.
    #[error("its configuration is missing or invalid; `millrace --check-config` there says why")]
    Config,
    #[error(transparent)]
    Tls(#[from] ListenerTlsError),
    #[error(transparent)]
    Jwks(#[from] JwksError),
    #[error("listener {0}: {1}")]
    Rejected(String, Box<ReplacementError>),
}

struct Checker {
    setup: Arc<Setup>,
    read_config: ReadConfig,
    dialer: Dialer,
    directories: DirectoryProbe,
}

/// Starts the thread of the checks.
pub(super) fn start(setup: Arc<Setup>, read_config: ReadConfig) -> io::Result<()> {
    let queue = failover::open().ok_or(io::ErrorKind::AlreadyExists)?;
    let directories = DirectoryProbe::default();
    let checker = Checker { dialer: Dialer::new(&setup), directories, setup, read_config };

    let thread = thread::Builder::new().name("failover-checks".to_owned());
    thread.spawn(move || checker.serve(&queue)).map(drop)
}

impl Checker {
    #[expect(clippy::disallowed_methods, reason = "this thread runs no shard")]
    fn serve(&self, queue: &Receiver<Arc<FailoverJob>>) {
        for first in queue {
            let others: Vec<_> = queue.try_iter().take(QUEUED_MAX).collect();
            let report = self.check(&others.last().unwrap_or(&first).image);
            for job in others.iter().chain([&first]) {
                job.report.get_or_init(|| report.clone());
            }

            thread::sleep(PAUSE);
        }
    }

    fn check(&self, image: &Image) -> NodeReport {
        let directories = self.directories.start(&self.setup);
        let targets = connections::targets(&self.setup, image);
        let listeners: BTreeSet<_> = targets.iter().map(|target| &*target.listener).collect_tree();
        let mut findings = self.unloaded_stores();

        let stored = self.stored_config(&listeners);
        if let Err(error) = &stored {
            findings.push(finding(Check::RestartWouldFail, error));
        }

        let mut attempts = Vec::new();
        for listener in listeners {
            // A node without these settings lets no other node join.
            let Some(running) = self.setup.peer_config(listener) else { continue };
            let current = self.current_security(running);
            let next =
                stored.as_ref().ok().and_then(|(config, _)| self.next_security(running, config));

            for target in targets.iter().filter(|target| target.listener == listener) {
                let start = |security| self.dialer.start(target, security);
                attempts.push((target, current.clone().map(start), next.clone().map(start)));
            }
        }

        let mut peers = BTreeMap::new();
        for (target, current, next) in attempts {
            let current = current.map(Attempt::wait);
            let failure = match (&current, next.map(Attempt::wait)) {
                (Some(Err(error)), _) => Some((Check::NewConnectionFails, error.to_string())),
                (_, Some(Err(error))) => Some((Check::RestartWouldFail, error.to_string())),
                (Some(Ok(current)), Some(Ok(next)))
                    if (current.access, next.access)
                        == (Access::Confirmed, Access::Unconfirmed) =>
                {
                    Some((Check::RestartWouldFail, DialError::NotANode.to_string()))
                }
                _ => None,
            };

            if let Some((check, error)) = failure {
                findings.push(finding(check, format_args!("no connection to {target}: {error}")));
            }
            if let (Some(id), Some(Ok(reached))) = (target.node, current) {
                peers.entry(id).or_insert(reached);
            }
        }

        if let Ok((config, statics)) = &stored {
            findings.extend(self.refused_after_restart(image, config, statics, &peers));
            findings.extend(clients::check_stored(&self.setup, image, statics));
        }
        findings.extend(clients::check_addresses(&self.setup, image));
        findings.extend(clients::check_issuers(&self.setup, &peers));
        findings.extend(directories.wait());
        findings.extend(self.check_settings(image, &peers));

        let lacks_settings =
            |id| peers.get(&id).is_some_and(|reached: &Reached| reached.report.is_none());
        let failover = FailoverReport {
            partition_count: image.topics().map(|topic| topic.partition_count() as i64).sum(),
            lacks_peer_settings: image.live_brokers().any(|broker| lacks_settings(broker.id.0)),
        };
        NodeReport { findings, failover: Some(failover), ..report::empty(&self.setup) }
    }

    /// Reports the nodes that this one admits now, and would refuse with the stored configuration.
    fn refused_after_restart(
        &self,
        image: &Image,
        config: &BrokerConfig,
        statics: &Statics,
        peers: &BTreeMap<i32, Reached>,
    ) -> Vec<FindingReport> {
        let running = Admission::running(&self.setup, image);
        let restarted = running.restarted(config, statics, image);

        let mut findings = Vec::new();
        for (id, reached) in peers {
            let identities = reached.report.iter().flat_map(|report| &report.identities);
            for peer in identities.filter_map(PeerIdentity::from_report) {
                if let Err(refusal) = running.check_change(&restarted, &peer, reached.ip) {
                    let PeerIdentity { principal, listener, .. } = peer;
                    let summary = format!(
                        "it would refuse node {id} ({principal}) at listener {listener}: {refusal}"
                    );
                    findings.push(finding(Check::RestartWouldFail, summary));
                }
            }
        }
        findings
    }

    /// Reports the settings that differ from another broker's, or that suit no failover.
    fn check_settings(&self, image: &Image, peers: &BTreeMap<i32, Reached>) -> Vec<FindingReport> {
        let setup = &self.setup;
        if !setup.has_broker() {
            return Vec::new();
        }

        let view = topic_config::view(setup, image);
        let brokers: Vec<_> = image.live_brokers().map(|broker| broker.id.0).collect();
        let count = i32::try_from(brokers.len()).unwrap_or(i32::MAX);
        let unsuitable = future_topics::check(&view, image, count).into_iter();
        let mut findings: Vec<_> =
            unsuitable.map(|(check, summary)| finding(check, summary)).collect();

        // Every broker derives the same disagreements from the metadata.
        if brokers.first() == Some(&setup.node_id) {
            let disagreements = shared_defaults::disagreements(&view).into_iter();
            findings.extend(disagreements.map(|summary| finding(Check::SettingsDiffer, summary)));
        }

        // All brokers compare themselves with the first, so that a difference is reported only once.
        let mut reports =
            peers.iter().filter_map(|(id, reached)| Some((*id, reached.report.as_ref()?)));
        let first = reports.find(|(id, _)| brokers.contains(id));
        if let Some((id, other)) = first.filter(|(id, _)| *id < setup.node_id) {
            let own = PeerReport {
                settings: common::values(setup, &view),
                digests: common::digests(setup, &view, &connections::cluster_view(setup).id),
                ..PeerReport::default()
            };
            let differences = common::differences(&own, other, id).into_iter();
            findings.extend(differences.map(|summary| finding(Check::SettingsDiffer, summary)));
        }
        findings
    }

    /// Reports the listeners whose files differ from what they have loaded.
    fn unloaded_stores(&self) -> Vec<FindingReport> {
        let changed = self.setup.tls_listeners().filter(|(_, tls)| !has_loaded_files(tls));
        let names: BTreeSet<_> = changed.map(|(name, _)| name).collect_tree();

        let report = |name| finding(Check::CertificateNotLoaded, format!("listener {name}"));
        names.into_iter().map(report).collect()
    }

    /// Returns the configuration on disk, if the node could start with it and the other nodes would
    /// accept its certificates at `node_listeners`.
    fn stored_config(
        &self,
        node_listeners: &BTreeSet<&str>,
    ) -> Result<(BrokerConfig, Statics), RestartError> {
        let (config, statics) = (self.read_config)().ok_or(RestartError::Config)?;
        token_keys::check_files(&config)?;

        for (name, tls) in keystores::configured(&config) {
            let stored = keystores::open(name, tls)?.into_state();
            if node_listeners.contains(name.as_str())
                && let Some(running) = self.setup.listener_tls(name)
            {
                let node_use = NodeUse::of(&self.setup, name);
                ReplacementRules { node_use, is_established: true, now: sys::now().wall }
                    .check(running, &stored)
                    .map_err(|error| RestartError::Rejected(name.clone(), Box::new(error)))?;
            }
        }
        Ok((config, statics))
    }

    /// Returns the settings in use, without the TLS sessions that could be resumed.
    fn current_security(&self, running: &PeerConfig) -> Option<Security> {
        let tls = self.setup.listener_tls(&running.listener);
        let mut security = security_with(running, tls).ok()?;
        if let Some(tls) = tls {
            security.tls = Some(tls.isolated_connector(sys::now().wall).ok()?);
        }
        Some(security)
    }

    /// Returns the settings that a restart would use at the same listener, if they differ.
    fn next_security(&self, running: &PeerConfig, stored: &BrokerConfig) -> Option<Security> {
        let to_controllers = stored.membership.iter().map(|member| &member.to_controllers);
        let next = to_controllers
            .chain(&stored.to_brokers)
            .find(|config| config.listener == running.listener)?;

        let has_same_stores = self
            .setup
            .listener_tls(&running.listener)
            .is_none_or(|tls| next.tls == Some(tls.config()) && has_loaded_files(tls));
        if next == running && has_same_stores { None } else { security_with(next, None).ok() }
    }
}

fn has_loaded_files(tls: &ListenerTls) -> bool {
    StoreFiles::read(&tls.config(), keystores::read).is_ok_and(|files| tls.has_files(&files))
}

fn finding(check: Check, summary: impl ToString) -> FindingReport {
    FindingReport::new(check, summary.to_string())
}

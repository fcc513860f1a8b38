//! Finds the ways to log in that do not depend on a user's SCRAM credentials.

use std::collections::{BTreeMap, BTreeSet};

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::error::CliError;
use millrace_cli_base::output;
use millrace_collections::CollectTree as _;
use millrace_status::protocol::ReportKind;
use millrace_status::report::{LoginKind, LoginReport};

use crate::node_report;

/// What the running nodes have reported. Apache Kafka reports nothing.
pub(super) struct Logins {
    /// The entries, each with its node's id.
    entries: Vec<(i32, LoginReport)>,
    /// A broker that runs an earlier version, and may therefore log in as any user.
    pub earlier_broker: Option<i32>,
}

impl Logins {
    /// Requests the reports, and warns of each broker whose logins remain unknown.
    pub(super) fn request(cluster: &mut Cluster) -> Self {
        let mut entries = Vec::new();
        let mut earlier_broker = None;
        // A controller listener manages SCRAM users too, but lists no brokers.
        let running = cluster.running().unwrap_or_else(|error| {
            output::warn(&format!("the PLAIN users are unknown: {}", error.message()));
            Vec::new()
        });
        let unknown = |id, reason: &str| {
            output::warn(&format!("the PLAIN users of broker {id} are unknown: {reason}"));
        };

        for &id in &running {
            match cluster.node(id).and_then(|node| node_report::request(node, ReportKind::Logins)) {
                Ok(Some(report)) => {
                    entries.extend(report.logins.into_iter().map(|entry| (report.node_id, entry)));
                }
                Ok(None) if cluster.node(id).is_ok_and(node_report::is_kafka) => {
                    unknown(id, "it is Apache Kafka");
                }
                Ok(None) => {
                    unknown(id, "it runs an earlier version");
                    earlier_broker = Some(id);
                }
                Err(error) => unknown(id, error.message()),
            }
        }

        let registered = cluster.bootstrap.describe_cluster().map(|described| described.brokers);
        for broker in registered.unwrap_or_default() {
            if !running.contains(&broker.broker_id) {
                unknown(broker.broker_id, "it is not running");
            }
        }
        Self { entries, earlier_broker }
    }

    /// Returns the users that have an entry of this kind.
    pub(super) fn users(&self, kind: LoginKind) -> BTreeSet<&str> {
        self.of_kind(kind).map(|(_, entry)| entry.user.as_str()).collect_tree()
    }

    /// Describes the listeners and nodes at which a user has an entry of this kind, if there are any.
    pub(super) fn places(&self, kind: LoginKind, user: &str) -> Option<String> {
        let mut nodes: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (node, entry) in self.of_kind(kind).filter(|(_, entry)| entry.user == user) {
            nodes.entry(entry.listener.as_str()).or_default().insert(*node);
        }

        let places = nodes.into_iter().map(|(listener, nodes)| {
            format!("listener {listener} of the nodes {:?}", Vec::from_iter(nodes))
        });
        Some(places.collect::<Vec<_>>().join(" and ")).filter(|text| !text.is_empty())
    }

    /// Returns an error that says how the user can log in without SCRAM credentials, if that is possible.
    pub(super) fn remaining(&self, user: &str) -> Option<CliError> {
        let mut ways = Vec::new();
        let mut remedies = Vec::new();
        if let Some(places) = self.places(LoginKind::Plain, user) {
            ways.push(format!("its PLAIN password at {places}"));
            remedies.push(format!(
                "change or remove user_{user} in that listener's sasl.jaas.config, with `millrace \
                 config set --broker all` or in each node's file"
            ));
        }
        if self.users(LoginKind::DelegationToken).contains(user) {
            ways.push("a delegation token".to_owned());
            remedies.push("expire the user's tokens with kafka-delegation-tokens.sh".to_owned());
        }

        if ways.is_empty() {
            return None;
        }
        let error = CliError::refused(format!(
            "user {user} can still log in with {}",
            ways.join(", and with ")
        ));
        Some(remedies.into_iter().fold(error, CliError::hint))
    }

    /// Returns the entries of all other kinds.
    pub(super) fn without(&self, kind: LoginKind) -> Self {
        let entries = self.entries.iter().filter(|(_, entry)| !entry.is(kind));
        Self { entries: entries.cloned().collect(), ..*self }
    }

    fn of_kind(&self, kind: LoginKind) -> impl Iterator<Item = &(i32, LoginReport)> {
        self.entries.iter().filter(move |(_, entry)| entry.is(kind))
    }
}

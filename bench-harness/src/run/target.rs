//! The broker that a run is directed at.

use std::sync::Arc;

use millrace_client::Security;
use millrace_load::plan::fault::Fault;
use millrace_load::plan::{Pace, Plan};

use super::broker::PARTITIONS_MAX;
use super::injection::ManagedServer;
use super::protocol::Protocol;
use super::watch::Watch;
use crate::machine::remote::Generators;

/// A broker and its connection settings.
#[derive(Clone, Debug, Default)]
pub struct Target {
    /// The name in reports. If it is empty, the address is used.
    pub name: String,
    /// The address, as `HOST:PORT` or as an [`super::protocol::Address`].
    pub bootstrap: String,
    /// The TLS and SASL settings.
    pub security: Security,
    /// The process to monitor, if it is not the listening one.
    pub pid: Option<u32>,
    /// The server, if this program has started it. Faults are injected only into such a server.
    pub managed: Option<Arc<ManagedServer>>,
    /// The processes that generate the load, if this one does not.
    pub generators: Option<Generators>,
}

impl Target {
    /// Returns the protocol if it is not Kafka's.
    pub fn protocol(&self) -> Option<Protocol> {
        Protocol::named(self.bootstrap.split_once("://")?.0)
    }

    /// Monitors the target's process, if it is known or listens at `address` on this machine.
    pub(super) fn watch(&self, address: &str) -> Option<Watch> {
        let configured = self.managed.clone().map(Watch::managed).or(self.pid.map(Watch::process));
        configured.or_else(|| Watch::listener(address))
    }

    /// Monitors all `brokers`. The resource use of only some of them would understate the cost of
    /// the cluster's records, so there is none unless all run on this machine.
    pub(super) fn watch_cluster(&self, brokers: &[String]) -> Option<Watch> {
        if brokers.len() <= 1 || self.managed.is_some() {
            return self.watch(&self.bootstrap);
        }
        // If the given process is not among the listeners, those are proxies.
        Watch::listeners(brokers).filter(|watch| self.pid.is_none_or(|pid| watch.includes(pid)))
    }

    /// Returns the plan of each generator process.
    pub(super) fn parts_of(&self, plan: &Plan) -> Vec<Plan> {
        match &self.generators {
            Some(generators) => super::parts::split(plan, self.protocol(), generators.hosts.len()),
            None => vec![plan.clone()],
        }
    }

    /// Returns a feature of `plan` that this target does not support, if any.
    pub fn lacks(&self, plan: &Plan) -> Option<&'static str> {
        let is_baseline = self.managed.as_ref().is_some_and(|server| server.is_baseline());
        let has_security = self.security.tls.is_some() || self.security.credentials.is_some();
        let has_broker_fault = plan.fault.is_some_and(|fault| fault != Fault::Rebalance);
        let has_topic_options =
            plan.topic.is_some() || !plan.topic_configs.is_empty() || plan.replicas > 1;
        let has_quota = plan.cpu_quota.is_some();
        let is_divided = self.generators.is_some();
        let is_playback = matches!(plan.pace, Pace::Trace { .. });

        let lacking = [
            (is_divided && self.managed.is_some(), "--generators with a temporary broker"),
            (is_divided && has_security, "--generators with TLS or SASL"),
            (
                is_divided && (plan.topic.is_some() || plan.fault.is_some() || is_playback),
                "--generators with --topic, --fault or --playback",
            ),
            (
                has_broker_fault && self.managed.is_none(),
                "this fault, which needs a broker that this program starts: use `--target millrace` or `--target kafka`",
            ),
            (
                has_quota && self.managed.is_none(),
                "a CPU quota, which needs `--target millrace`, `kafka` or `relay`",
            ),
            (has_quota && has_broker_fault, "a CPU quota together with a fault"),
            (has_security && plan.has_stock_clients(), "stock clients with TLS or SASL"),
            (is_baseline && (plan.joins_groups() || plan.is_queue()), "consumer groups"),
            (
                is_baseline && (has_broker_fault || plan.has_transactions()),
                "faults or transactions",
            ),
            (is_baseline && has_topic_options, "a named topic, topic settings or replicas"),
            (is_baseline && plan.topics > 1, "several topics"),
            (is_baseline && plan.partitions > PARTITIONS_MAX, "more than 5,000 partitions"),
        ];

        let of_protocol = self
            .protocol()
            .and_then(|protocol| self.parts_of(plan).iter().find_map(|part| protocol.lacks(part)));
        let of_target =
            lacking.into_iter().find_map(|(is_requested, feature)| is_requested.then_some(feature));
        of_protocol.or(plan.client_lacks()).or(of_target)
    }
}

//! The broker that a run is directed at.

use std::sync::Arc;

use super::injection::Own;
use super::protocol::Protocol;
use super::setup::Plan;
use super::watch::Watch;
use crate::security::Security;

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
    pub own: Option<Arc<Own>>,
}

impl Target {
    /// Returns the protocol if it is not Kafka's.
    pub fn protocol(&self) -> Option<Protocol> {
        Protocol::named(self.bootstrap.split_once("://")?.0)
    }

    /// Watches its process, if that is known or listens at `address` on this machine.
    pub(super) fn watch(&self, address: &str) -> Option<Watch> {
        let known = self.own.clone().map(Watch::own).or(self.pid.map(Watch::process));
        known.or_else(|| Watch::listener(address))
    }

    /// Returns a feature of `plan` that this target does not support, if any.
    pub fn lacks(&self, plan: &Plan) -> Option<&'static str> {
        let is_out_of_reach = plan.fault.is_some() && self.own.is_none();
        let lacking = self.protocol().and_then(|it| it.lacks(plan));
        lacking.or(is_out_of_reach
            .then_some("a fault, which needs a broker that `compare --target` has started"))
    }
}

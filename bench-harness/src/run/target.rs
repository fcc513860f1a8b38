//! The broker that a run is directed at.

use std::sync::Arc;

use super::injection::Own;
use super::protocol::Protocol;
use super::setup::Plan;
use super::watch::Watch;
use crate::security::Security;

/// Where to, and how to get there.
#[derive(Clone, Debug, Default)]
pub struct Target {
    /// What it is called in reports; its address if that is empty.
    pub name: String,
    /// `HOST:PORT`, or an [`super::protocol::Address`].
    pub bootstrap: String,
    /// How connections are secured.
    pub security: Security,
    /// Its process, if the one that listens is not the one to watch.
    pub pid: Option<u32>,
    /// The server itself, if this program has started it: nothing is done to any other.
    pub own: Option<Arc<Own>>,
}

impl Target {
    /// What it speaks, if that is not Kafka's protocol.
    pub fn protocol(&self) -> Option<Protocol> {
        Protocol::named(self.bootstrap.split_once("://")?.0)
    }

    /// Watches its process, if that is known or listens at `address` on this machine.
    pub(super) fn watch(&self, address: &str) -> Option<Watch> {
        let known = self.own.clone().map(Watch::own).or(self.pid.map(Watch::process));
        known.or_else(|| Watch::listener(address))
    }

    /// What of a load it cannot be given, if anything.
    pub fn lacks(&self, plan: &Plan) -> Option<&'static str> {
        let is_out_of_reach = plan.fault.is_some() && self.own.is_none();
        let lacking = self.protocol().and_then(|it| it.lacks(plan));
        lacking
            .or(is_out_of_reach
                .then_some("a fault: that is for those that `compare --target` starts"))
    }
}

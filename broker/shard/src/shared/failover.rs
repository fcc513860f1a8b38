//! What the shards and the admin port share with the thread of the failover checks: its queue, and
//! the identities that it compares.

use std::collections::BTreeSet;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};

use millrace_collections::CollectTree as _;
use millrace_config::{View, setting};
use millrace_replication::{Image, Principal};
use millrace_sasl::Mechanism;
use millrace_status::report::{IdentityReport, NodeReport};
use millrace_tls::ClientAuth;

use crate::setup::Setup;

/// The most checks that wait for the thread.
pub const QUEUED_MAX: usize = 32;

static QUEUE: OnceLock<SyncSender<Arc<FailoverJob>>> = OnceLock::new();

/// One request for the checks.
pub struct FailoverJob {
    /// The metadata at the time of the request.
    pub image: Arc<Image>,
    /// The thread sets this when it has finished.
    pub report: OnceLock<NodeReport>,
}

/// Creates the queue of this process, or returns `None` if it has one.
pub fn open() -> Option<Receiver<Arc<FailoverJob>>> {
    let (sender, receiver) = sync_channel(QUEUED_MAX);
    QUEUE.set(sender).ok().map(|()| receiver)
}

/// Queues a job. Returns `None` if the queue is full or there is none, as in the simulator.
pub fn submit(image: &Arc<Image>) -> Option<Arc<FailoverJob>> {
    let job = Arc::new(FailoverJob { image: Arc::clone(image), report: OnceLock::new() });
    QUEUE.get()?.try_send(Arc::clone(&job)).ok()?;
    Some(job)
}

/// How a node appears at a listener of other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The name of the listener.
    pub listener: String,
    /// The principal that the listener assigns to the node.
    pub principal: Principal,
    /// The SASL mechanism, if the node logs in.
    pub mechanism: Option<Mechanism>,
}

impl PeerIdentity {
    /// Returns this node's identity at each listener that it dials.
    pub(crate) fn of_node(setup: &Setup) -> impl Iterator<Item = Self> {
        let to_brokers = setup.has_broker().then_some(&*setup.inter_broker);
        let listeners: BTreeSet<_> =
            to_brokers.into_iter().chain([setup.quorum_listener()]).collect_tree();

        listeners.into_iter().filter_map(|listener| {
            let login = setup.peer_config(listener)?.login.as_ref();
            let principal = match login {
                Some(login) => Principal::user(&login.user),
                None => certificate_principal(setup, listener).unwrap_or_else(Principal::anonymous),
            };
            let mechanism = login.map(|login| login.mechanism);
            Some(Self { listener: listener.to_owned(), principal, mechanism })
        })
    }

    pub(crate) fn into_report(self) -> IdentityReport {
        IdentityReport {
            listener: self.listener,
            principal: self.principal.as_str().to_owned(),
            mechanism: self.mechanism.map(|mechanism| mechanism.name().to_owned()),
        }
    }

    /// Reads an identity in another node's report.
    pub fn from_report(report: &IdentityReport) -> Option<Self> {
        Some(Self {
            listener: report.listener.clone(),
            principal: Principal::parse(&report.principal)?,
            mechanism: report.mechanism.as_deref().and_then(Mechanism::from_name),
        })
    }
}

/// Returns the principal of this node's certificate, if the listener requests certificates.
fn certificate_principal(setup: &Setup, listener: &str) -> Option<Principal> {
    let auth = View::of(&setup.statics).at_listener(listener, setting!("ssl.client.auth"))?;
    if ClientAuth::from_name(auth.trim())? == ClientAuth::None {
        return None;
    }
    setup.listener_tls(listener)?.own_principal()
}

//! The Kafka APIs: the dispatch table, the request handlers, and the requests that are waiting for
//! other components.

mod audit;
mod dispatch;
mod handlers;
mod refused_topics;
mod requests;
mod slices;
pub(crate) mod table;
mod uncreated;

pub(crate) use handlers::produce::deferred::Delegation;

use std::collections::VecDeque;
use std::ops::Range;

use millrace_io::Mono;
use millrace_io::deadlines::Deadlines;
use millrace_io::slab::{Key, Slab};
use millrace_io::ticket::REQUESTS_MAX;

use crate::api::audit::AuditedRequests;
use crate::api::handlers::fetch::Fetches;
use crate::api::handlers::node_report::NodeReports;
use crate::api::handlers::produce::Spares;
use crate::api::handlers::produce::deferred::DeferredRequests;
use crate::api::handlers::telemetry::Pushes;
use crate::api::requests::Pending;
use crate::api::uncreated::Uncreated;
use crate::context::Context;
use crate::coordinators::Coordinators;
use crate::metadata::Metadata;
use crate::network::{Network, Request};
use crate::replicas::Replicas;

/// The handler state that persists between calls.
pub(crate) struct Api {
    requests: Slab<Pending>,
    /// The timeouts of `requests`.
    deadlines: Deadlines<Key>,
    /// Those of `requests` that wait for their next slice of work.
    slices: VecDeque<Key>,
    /// Requests that arrived before the shard started serving clients.
    waiting: Vec<Request>,
    fetches: Fetches,
    produce_spares: Spares,
    deferred_produces: DeferredRequests,
    /// The unused ids in this shard's block for idempotent producers.
    producer_ids: Range<i64>,
    uncreated: Uncreated,
    pushes: Pushes,
    reports: NodeReports,
    audited: AuditedRequests,
}

impl Api {
    pub(crate) fn new(cx: &mut Context) -> Self {
        Self {
            requests: Slab::new(REQUESTS_MAX),
            deadlines: Deadlines::default(),
            slices: VecDeque::new(),
            waiting: Vec::new(),
            fetches: Fetches::new(cx),
            produce_spares: Spares::default(),
            deferred_produces: DeferredRequests::new(cx),
            producer_ids: 0..0,
            uncreated: Uncreated::default(),
            pushes: Pushes::default(),
            reports: NodeReports::default(),
            audited: AuditedRequests::new(),
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Mono> {
        self.deadlines.next()
    }
}

/// [`Api`] with the components below it, borrowed for one call. A handler can use their methods,
/// but not their fields.
pub(crate) struct Handler<'a> {
    pub api: &'a mut Api,
    pub cx: &'a mut Context,
    pub network: &'a mut Network,
    pub replicas: &'a mut Replicas,
    pub metadata: &'a mut Metadata,
    pub coordinators: &'a mut Coordinators,
}

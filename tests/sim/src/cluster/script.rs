//! The client of every scripted scenario. It sends one request at a time, and lets the cluster run while it waits.
//!
//! A scenario implements [`Script::pause`] to check its own invariants as time passes. Every pause and request
//! shapes the rest of a run, so a change to them changes what each seed plays.

use std::fmt;

use millrace_io::ListenerId;
use millrace_net::messages::alter_partition_reassignments::AlterPartitionReassignmentsRequest;
use millrace_net::messages::create_topics::{CreatableTopic, CreateTopicsRequest};
use millrace_net::messages::delete_records::DeleteRecordsRequest;
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;
use millrace_net::messages::incremental_alter_configs::IncrementalAlterConfigsRequest;
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::list_offsets::ListOffsetsRequest;
use millrace_net::messages::offset_commit::OffsetCommitRequest;
use millrace_net::messages::offset_fetch::OffsetFetchRequest;
use millrace_net::messages::produce::ProduceRequest;
use millrace_net::messages::write_txn_markers::WriteTxnMarkersRequest;
use millrace_net::{ErrorCode, Request};
use millrace_requests as requests;

use super::node::{id_of, leader_index};
use super::tier::Checked;
use super::{Cluster, HEALING_NS, MS, controller};
use crate::link::{Link, Socket};

const RESPONSE_TIMEOUT_MS: u64 = 80_000;
/// A larger response is read without growing pauses, because a node disconnects a slow reader.
const LARGE_RESPONSE_BYTES: usize = 64 << 10;

/// Where a request goes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Target<'a> {
    Node(usize),
    /// The current leader of a partition.
    Leader(&'a str, i32),
    /// The current leader of a partition in the cluster that is mirrored.
    SourceLeader(&'a str, i32),
}

impl Target<'_> {
    /// Returns the machine according to the main cluster's metadata, or else the first of the target's cluster.
    pub(super) fn node(self, cluster: &Cluster) -> usize {
        match self {
            Self::Node(node) => node,
            Self::Leader(topic, index) => leader_index(cluster.image(), topic, index).unwrap_or(0),
            Self::SourceLeader(..) => cluster.terms.nodes,
        }
    }
}

/// A request whose response has an error code that decides whether it is repeated.
pub(super) trait Retriable: Request {
    fn error_code(response: &Self::Response) -> i16;
}

macro_rules! retriable {
    (|$response:ident| $($($request:ty),+ => $code:expr;)+) => {
        $($(impl Retriable for $request {
            fn error_code($response: &Self::Response) -> i16 {
                $code
            }
        })+)+
    };
}

retriable! { |response|
    AlterPartitionReassignmentsRequest, FindCoordinatorRequest, InitProducerIdRequest, OffsetFetchRequest
        => response.error_code;
    DeleteRecordsRequest, ListOffsetsRequest, OffsetCommitRequest => response.topics[0].partitions[0].error_code;
    CreateTopicsRequest => unless(ErrorCode::TopicAlreadyExists, response.topics[0].error_code);
    IncrementalAlterConfigsRequest
        => response.responses.iter().map(|result| result.error_code).find(|code| *code != 0).unwrap_or(0);
    ProduceRequest => response.responses[0].partition_responses[0].error_code;
    WriteTxnMarkersRequest => response.markers[0].topics[0].partitions[0].error_code;
}

/// Returns 0 for the `harmless` error, which means that an earlier attempt has had the effect.
pub(super) fn unless(harmless: ErrorCode, code: i16) -> i16 {
    if code == harmless.code() { 0 } else { code }
}

pub(super) trait Script {
    fn cluster(&mut self) -> &mut Cluster;

    /// Lets time pass.
    fn pause(&mut self, ms: u64) -> Checked;

    /// Whether a wait that has lasted this long goes on.
    fn may_retry(waited_ns: u64, _attempts: u64) -> bool {
        waited_ns < HEALING_NS
    }

    /// Returns the pause after a failed attempt.
    fn retry_pause_ms(_waited_ms: u64) -> u64 {
        100
    }

    /// Is called before a request is repeated.
    fn on_retry(&mut self) {}

    /// Describes the state in which a wait has failed.
    fn describe(&mut self) -> String {
        controller::describe(self.cluster().image())
    }

    /// Adds a step of the scenario to the trace that `--tell` prints.
    fn trace(&mut self, step: fmt::Arguments<'_>) {
        let Cluster { now, nodes, .. } = self.cluster();
        nodes[0].world.trace_mut().line(format_args!("{now} script: {step}"));
    }

    /// Repeats `attempt` until it returns a value. It is a violation if it never does.
    fn until<T>(
        &mut self,
        goal: &str,
        mut attempt: impl FnMut(&mut Self) -> Checked<Option<T>>,
    ) -> Checked<T> {
        let start = self.cluster().now;
        let mut attempts = 0;
        while Self::may_retry(self.cluster().now - start, attempts) {
            if let Some(value) = attempt(self)? {
                return Ok(value);
            }

            attempts += 1;
            let waited_ms = (self.cluster().now - start) / MS;
            self.pause(Self::retry_pause_ms(waited_ms))?;
        }
        Err(format!("it never happens that {goal}: {}", self.describe()))
    }

    /// Waits until `condition` holds.
    fn wait(&mut self, goal: &str, mut condition: impl FnMut(&Self) -> bool) -> Checked {
        self.until(goal, |script| Ok(condition(script).then_some(())))
    }

    /// Like [`Self::wait`], for a condition that needs only the cluster.
    fn await_cluster(&mut self, goal: &str, condition: impl Fn(&Cluster) -> bool) -> Checked {
        self.until(goal, |script| Ok(condition(script.cluster()).then_some(())))
    }

    /// Repeats a request until `code_of` finds no error in the response.
    fn retry<R: Request>(
        &mut self,
        target: Target<'_>,
        request: &R,
        version: i16,
        code_of: impl Fn(&R::Response) -> i16,
    ) -> Checked<R::Response> {
        let mut error = None;
        let result = self.until("it succeeds", |script| {
            if let Some(response) = script.call(target, request, version)? {
                error = ErrorCode::from_code(code_of(&response));
                script.trace(format_args!("{:?} at {target:?} gets {error:?}", R::KEY));
                if error == Some(ErrorCode::None) {
                    return Ok(Some(response));
                }
            }
            script.on_retry();
            Ok(None)
        });
        result
            .map_err(|violation| format!("{:?} at {target:?} gets {error:?}: {violation}", R::KEY))
    }

    /// Repeats a request until it succeeds.
    fn execute<R: Retriable>(
        &mut self,
        target: Target<'_>,
        request: &R,
        version: i16,
    ) -> Checked<R::Response> {
        self.retry(target, request, version, R::error_code)
    }

    /// Creates a topic unless it exists.
    fn ensure_topic(&mut self, target: Target<'_>, topic: CreatableTopic) -> Checked {
        self.execute(target, &requests::create_topic(topic), 5).map(drop)
    }

    /// Sends a request once. Returns `None` if the node is down or dies first.
    fn call<R: Request>(
        &mut self,
        target: Target<'_>,
        request: &R,
        version: i16,
    ) -> Checked<Option<R::Response>> {
        let node = target.node(self.cluster());
        self.call_node(node, request, version)
    }

    /// Sends a request on a new connection. Returns `None` if the node dies first.
    ///
    /// It never abandons a request, because a marker that arrived late would end another
    /// transaction. It is a violation if no response arrives within about 80 s.
    fn call_node<R: Request>(
        &mut self,
        node: usize,
        request: &R,
        version: i16,
    ) -> Checked<Option<R::Response>> {
        if !self.cluster().nodes[node].is_serving() {
            return Ok(None);
        }

        let mut link = Link::to(&mut self.cluster().nodes[node].world, ListenerId(0));
        let response = self.call_link(node, &mut link, request, version)?;
        self.cluster().nodes[node].world.client_close(link.client());
        Ok(response)
    }

    /// Like [`Self::call_node`], on a connection that stays open.
    fn call_link<R: Request>(
        &mut self,
        node: usize,
        link: &mut Link,
        request: &R,
        version: i16,
    ) -> Checked<Option<R::Response>> {
        link.send(&mut self.cluster().nodes[node].world, request, version);
        self.cluster().scripted = Some(Socket { node, client: link.client() });

        let mut pause_ms = 0;
        let mut waited_ms = 0;
        while waited_ms < RESPONSE_TIMEOUT_MS {
            pause_ms = if link.arrived_bytes() > LARGE_RESPONSE_BYTES { 1 } else { pause_ms + 1 };
            waited_ms += pause_ms;
            self.pause(pause_ms)?;

            let world = &mut self.cluster().nodes[node].world;
            let frame = link.receive(world);
            if frame.is_some() || link.has_ended(world) {
                return frame.map(|frame| link.take::<R>(&frame)).transpose();
            }
        }
        Err(format!("node {} never responds to {:?}", id_of(node), R::KEY))
    }
}

impl Script for Cluster {
    fn cluster(&mut self) -> &mut Cluster {
        self
    }

    fn pause(&mut self, ms: u64) -> Checked {
        self.run(ms * MS)
    }
}

//! Decides which new connections are served, and by which shard. It runs on shard 0.
//!
//! The limits apply to clients only. Where other nodes may connect, a connection that exceeds a
//! limit still goes to a shard, which checks whether it is a node's (`screening.rs`).

use std::collections::{BTreeMap, VecDeque};

use millrace_config::key::NumberKey;
use millrace_config::{View, connections, setting};
use millrace_io::{Mono, Op, ShardId, SocketId};
use millrace_replication::Image;
use millrace_replication::random::Random;

use crate::context::Context;
use crate::metrics::backpressure::Resource;
use crate::network::NetworkMessage;
use crate::network::hot_shards::HotShards;
use crate::network::limiter::{Arrival, ConnectionId, ConnectionLimiter, Limit, Limits, Verdict};
use crate::settings::topic_config;
use crate::setup::{BoundListener, Setup};
use crate::shared::restrictions::Restriction;

/// The most exempt connections for each node of the cluster. Without authentication, any client
/// can pose as a node.
const CONNECTIONS_PER_NODE_MAX: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    /// The connection counts against the limits.
    Client,
    /// The connection is exempt from the limits.
    Node,
    Restricted(Restriction),
}

#[derive(Debug)]
struct Accepted {
    arrival: Arrival,
    status: Status,
    /// `None` while the connection waits without being read.
    shard: Option<ShardId>,
    claims_to_be_node: bool,
}

#[derive(Debug)]
pub(super) struct Acceptor {
    limiter: ConnectionLimiter,
    connections: BTreeMap<ConnectionId, Accepted>,
    /// The refused and throttled connections that are being screened, oldest first.
    rejected: VecDeque<ConnectionId>,
    /// The number of connections whose status is [`Status::Node`].
    nodes: usize,
    /// The number of connections that each shard has or is about to get.
    loads: Vec<u32>,
    hot_shards: HotShards,
    /// The connections that were assigned to shard 0 and that it has not taken yet.
    own: VecDeque<Arrival>,
}

impl Acceptor {
    pub(super) fn new(cx: &Context) -> Self {
        Self {
            limiter: ConnectionLimiter::new(connection_limits(&cx.setup, &cx.image)),
            connections: BTreeMap::new(),
            rejected: VecDeque::new(),
            nodes: 0,
            loads: vec![0; usize::from(cx.setup.shards)],
            hot_shards: HotShards::new(cx.setup.shards),
            own: VecDeque::new(),
        }
    }

    /// Applies the current limits. Returns whether connections are waiting.
    pub(super) fn update_limits(&mut self, cx: &Context) -> bool {
        self.limiter.set_limits(connection_limits(&cx.setup, &cx.image));
        self.limiter.waiting() > 0
    }

    /// Handles a new connection. `is_throttled` means that it exceeds the rate of its address.
    pub(super) fn arrive(&mut self, cx: &mut Context, arrival: Arrival, is_throttled: bool) {
        let id = arrival.id();
        if self.connections.contains_key(&id) {
            // The peer has reused the port of a connection whose reset no shard has reported yet.
            return cx.ops.push(Op::Close { socket: arrival.socket });
        }

        let status = Status::Restricted(Restriction::Waiting);
        let accepted = Accepted { arrival, status, shard: None, claims_to_be_node: false };
        self.connections.insert(id, accepted);

        if is_throttled {
            return self.reject(cx, arrival, Restriction::Throttled);
        }
        // If the limiter's queue is full, either this connection or the oldest is rejected.
        if !self.limiter.arrive(arrival) {
            if !self.lacks_descriptors(cx) {
                return self.reject(cx, arrival, Restriction::Refused);
            }
            // The queue is short, and a burst may have filled it with clients that have given up.
            let oldest = self.limiter.replace_oldest(arrival);
            self.reject(cx, oldest, Restriction::Refused);
        }

        self.admit_waiting(cx);
        // A connection that still waits goes to a shard for screening if it may be a node's.
        if self.connections.get(&id).is_some_and(|accepted| accepted.status == status) {
            self.report_limit(cx);
            if may_be_node(cx, &arrival) {
                self.assign(cx, id, status);
            }
        }
    }

    /// Admits or rejects the waiting connections that the limits allow to proceed.
    pub(super) fn admit_waiting(&mut self, cx: &mut Context) {
        while let Some(verdict) = self.limiter.next(cx.now.mono) {
            match verdict {
                Verdict::Admitted(arrival) => self.assign(cx, arrival.id(), Status::Client),
                Verdict::Refused(arrival) => self.reject(cx, arrival, Restriction::Refused),
            }
        }

        cx.counters.connections_waiting.set(self.limiter.waiting() as u64);
        cx.setup.shared.limits.requests.set_connections(self.limiter.count() as usize);
        // This node has about as many connections to the other nodes as they have to it.
        cx.setup.shared.descriptors.set_sockets(self.connections.len() + self.nodes);
    }

    /// Returns when [`Self::admit_waiting`] may admit a connection even if none closes.
    pub(super) fn deadline(&self) -> Option<Mono> {
        self.limiter.deadline()
    }

    /// Returns the next connection that shard 0 itself must take.
    pub(super) fn next_own(&mut self) -> Option<Arrival> {
        self.own.pop_front()
    }

    /// Protects a connection from eviction while it logs in.
    pub(super) fn on_claim(&mut self, id: ConnectionId) {
        if let Some(accepted) = self.connections.get_mut(&id) {
            accepted.claims_to_be_node = true;
        }
    }

    /// Exempts a connection that was recognized as a node's.
    /// If too many are exempt already, it keeps its status.
    pub(super) fn on_node(&mut self, cx: &mut Context, id: ConnectionId) {
        let for_cluster = CONNECTIONS_PER_NODE_MAX * cx.image.brokers().count().max(1);
        if self.nodes < for_cluster.min(cx.setup.shared.descriptors.nodes_max()) {
            self.release(id);
            self.nodes += 1;
            self.assign(cx, id, Status::Node);
        }
    }

    /// Accounts for a connection that a shard has closed.
    pub(super) fn on_gone(&mut self, cx: &Context, from: ShardId, id: ConnectionId) {
        self.release(id);
        self.loads[usize::from(from.0)] -= 1;

        let status = self.connections.remove(&id).map(|accepted| accepted.status);
        if let Some(Status::Restricted(restriction)) = status {
            cx.setup.shared.restrictions.set(id, None);
            if matches!(restriction, Restriction::Refused | Restriction::Evicted) {
                cx.counters.connections_refused.add(1);
            }
        }
    }

    /// Removes a waiting connection that no shard has. Returns false for any other socket.
    pub(super) fn forget(&mut self, socket: SocketId) -> bool {
        let waiting = self.limiter.find(socket).map(Arrival::id);
        let Some(id) = waiting.filter(|id| self.connections[id].shard.is_none()) else {
            return false;
        };

        self.release(id);
        self.connections.remove(&id);
        true
    }

    /// Frees what a connection occupies under its current status.
    fn release(&mut self, id: ConnectionId) {
        let Accepted { arrival, status, .. } = self.connections[&id];
        match status {
            Status::Client => self.limiter.on_gone(arrival.listener, arrival.peer.ip()),
            Status::Node => self.nodes -= 1,
            Status::Restricted(Restriction::Waiting) => {
                let was_waiting = self.limiter.forget(arrival.socket);
                debug_assert!(was_waiting, "{arrival:?} is not in the limiter's queue");
            }
            Status::Restricted(_) => self.rejected.retain(|other| *other != id),
        }
    }

    /// Rejects a connection as a client's. If it may be a node's or already has a shard, that shard
    /// screens it; otherwise it is closed at once.
    fn reject(&mut self, cx: &mut Context, arrival: Arrival, restriction: Restriction) {
        let id = arrival.id();
        self.report_limit(cx);
        if self.connections[&id].shard.is_none() && !may_be_node(cx, &arrival) {
            self.connections.remove(&id);
            cx.counters.connections_refused.add(1);
            return cx.ops.push(Op::Close { socket: arrival.socket });
        }

        // The newest connection always gets a place, so silent clients cannot lock a node out.
        if self.rejected.len() >= cx.setup.shared.descriptors.rejected_max() {
            let oldest_unclaimed =
                self.rejected.iter().position(|id| !self.connections[id].claims_to_be_node);
            let evicted =
                self.rejected.remove(oldest_unclaimed.unwrap_or(0)).expect("the queue is full");
            self.assign(cx, evicted, Status::Restricted(Restriction::Evicted));
        }

        self.rejected.push_back(id);
        self.assign(cx, id, Status::Restricted(restriction));
    }

    /// Sets a connection's status and notifies its shard. A connection without one goes to the
    /// shard whose address it used, or else to one of the least loaded.
    fn assign(&mut self, cx: &mut Context, id: ConnectionId, status: Status) {
        let accepted = self.connections.get_mut(&id).expect("the connection is open");
        let previous = std::mem::replace(&mut accepted.status, status);
        let restriction = match status {
            Status::Restricted(restriction) => Some(restriction),
            Status::Client | Status::Node => None,
        };
        cx.setup.shared.restrictions.set(id, restriction);

        if let Some(shard) = accepted.shard {
            if matches!(previous, Status::Restricted(_)) {
                cx.send(shard, NetworkMessage::RestrictionChanged(id));
            }
            return;
        }

        let arrival = accepted.arrival;
        let requested = cx.setup.listeners[usize::from(arrival.listener.0)].shard;
        let shard = requested.unwrap_or_else(|| {
            let are_hot = self.hot_shards.sample(cx.now.mono, &cx.setup.shared.shard_loads);
            // An unresponsive shard would never serve the connection, and a hot one only slowly.
            let ranks =
                self.loads.iter().zip(are_hot).enumerate().map(|(shard, (count, is_hot))| {
                    (cx.health.stalls.is_shard_unresponsive(shard), *is_hot, *count)
                });
            least_loaded(&ranks.collect::<Vec<_>>(), arrival.peer.port())
        });

        accepted.shard = Some(shard);
        self.loads[usize::from(shard.0)] += 1;
        if shard == cx.id {
            self.own.push_back(arrival);
        } else {
            cx.ops.push(Op::HandOver { socket: arrival.socket, to: shard });
        }
    }

    fn lacks_descriptors(&self, cx: &Context) -> bool {
        self.limiter.count() as usize >= cx.setup.shared.descriptors.clients_max()
    }

    /// Reports that a connection was held back, for lack of descriptors or by a configured limit.
    fn report_limit(&self, cx: &mut Context) {
        if self.lacks_descriptors(cx) {
            cx.counters.exhausted.add(1);
            cx.report_backpressure(Resource::Descriptors);
        } else {
            cx.report_backpressure(Resource::Connections);
        }
    }
}

/// Returns whether this node has or expects other nodes, and they use the connection's listener.
pub(super) fn may_be_node(cx: &Context, arrival: &Arrival) -> bool {
    let setup = &cx.setup;
    let has_peers =
        cx.is_member() || setup.discovery.founding_peers > 0 || cx.image.brokers().nth(1).is_some();

    let name = &setup.listeners[usize::from(arrival.listener.0)].name;
    let serves_nodes = *name == setup.inter_broker
        || name == setup.quorum_listener()
        || setup.controller_endpoint(name).is_some();
    has_peers && serves_nodes
}

/// Returns the connection limits in effect. Host names use the addresses resolved at startup; a
/// host name that was added later is ignored.
fn connection_limits(setup: &Setup, image: &Image) -> Limits {
    let view = topic_config::view(setup, image);
    // Stored settings may predate the validation rules. Fall back to the static configuration.
    let connections = connections(&view).or_else(|_| connections(&View::of(&setup.statics)));

    let mut per_ip_overrides = BTreeMap::new();
    let (per_ip_max, overrides) = connections
        .map_or((i32::MAX, BTreeMap::new()), |limits| (limits.per_ip_max, limits.per_ip_overrides));
    for (host, limit) in overrides {
        let resolved = setup.limits.hosts.get(&host).cloned().unwrap_or_default();
        for ip in host.parse().into_iter().chain(resolved) {
            per_ip_overrides.insert(ip, unsigned(limit));
        }
    }

    let of_listener = |listener: &BoundListener| {
        read_limit(|name| view.of_listener(&listener.name, name.name())?.parse().ok())
    };
    // Listeners with the same name share the queue of the first of them.
    let queue_of =
        |name: &str| setup.listeners.iter().position(|listener| listener.name == name).unwrap_or(0);
    let queues = setup.listeners.iter().map(|listener| queue_of(&listener.name));

    let mut broker = read_limit(|name| view.text(name)?.parse().ok());
    if let Ok(clients_max) = u32::try_from(setup.shared.descriptors.clients_max()) {
        broker.count_max = broker.count_max.min(clients_max);
    }

    Limits {
        broker,
        waiting_max: setup.shared.descriptors.waiting_max(),
        listeners: setup.listeners.iter().map(of_listener).collect(),
        queues: queues.collect(),
        per_ip_max: unsigned(per_ip_max),
        per_ip_overrides,
        samples: unsigned(view.int(setting!("quota.window.num"))),
        sample_seconds: unsigned(view.int(setting!("quota.window.size.seconds"))),
    }
}

/// Reads the limits of the broker or of a listener, whose settings `read` returns.
fn read_limit(read: impl Fn(NumberKey) -> Option<i32>) -> Limit {
    Limit {
        count_max: read(setting!("max.connections")).map_or(u32::MAX, unsigned),
        // The largest value means that the rate is unlimited.
        rate_max: read(setting!("max.connection.creation.rate"))
            .filter(|rate| *rate < i32::MAX)
            .map(unsigned),
    }
}

/// Converts a count, treating negative values as 0.
fn unsigned(count: i32) -> u32 {
    u32::try_from(count).unwrap_or(0)
}

/// Returns a shard with the lowest load, breaking ties pseudo-randomly by the client's port.
/// With a fixed order, clients that pair an idle connection with a busy one, as Java clients do,
/// would put all busy ones on every second shard. `loads` must not be empty.
fn least_loaded<T: Ord>(loads: &[T], port: u16) -> ShardId {
    let least = loads.iter().min();
    let shards = (0..).zip(loads).filter(|(_, load)| Some(*load) == least);
    let choice = Random::new(port.into()).u32() as usize % shards.clone().count().max(1);
    ShardId(shards.map(|(shard, _)| shard).nth(choice).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_loaded_chooses_evenly_among_tied_shards() {
        let mut drawn = [0; 4];
        // Linux assigns even ephemeral ports to outgoing connections.
        for port in (40_000..41_200).step_by(2) {
            drawn[usize::from(least_loaded(&[3, 4, 3, 3], port).0)] += 1;
        }

        // The three tied shards get about 200 of the 600 connections each.
        assert_eq!(drawn.map(|count| count > 150), [true, false, true, true], "{drawn:?}");
        assert_eq!(drawn[1], 0);
    }
}

//! Client quotas on one shard: usage accounting and throttling.
//!
//! A client that exceeds its quota gets its response immediately, with a throttle time, and its
//! connection is not read for that long (KIP-219). A throttled Fetch returns no records. Nothing is
//! counted if the image has no quotas, or for the connections of other nodes.
//!
//! A quota covers a client's connections on all shards, because their meters record into one rate.
//!
//! The arithmetic is in `millrace_net::quota`, and the controller stores the quotas.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use millrace_config::{View, setting};
use millrace_io::slab::Key;
use millrace_io::{Mono, Op, SocketId};
use millrace_net::Connection;
use millrace_net::quota::{
    DebtPolicy, EntityName, Limit, METERS_MAX, Meters, QuotaClient, QuotaKind, Rate, Rules,
    WindowConfig,
};
use millrace_net::throttle::throttle_time_leads_from;
use millrace_replication::controller::{CLIENT_ID, IP, USER};
use millrace_replication::image::QuotaEntity;
use millrace_replication::{Image, Principal};

use crate::context::{Charge, Context};
use crate::network::reply::{ReplyTo, Request};
use crate::network::{Network, Timer};
use crate::setup::Setup;

/// The interval at which the meters of idle clients are removed, in ms.
const SWEEP_MS: u64 = 1_000;
/// The number of request bytes that cost about as much to handle as the fixed cost of a request.
const BYTES_PER_REQUEST: u64 = 4_096;

/// The quota state of one shard.
#[derive(Debug)]
pub(crate) struct Quotas {
    config: WindowConfig,
    pub(super) meters: Meters,
    /// True if any client quota is configured.
    pub(super) is_active: bool,
    timer: Option<Mono>,
    /// The requests of this turn, which share its duration.
    turn_requests: Vec<TurnRequest>,
    turn_started: Mono,
    connections: Connections,
}

/// A request that is charged for a part of its turn, in proportion to `weight`.
#[derive(Debug)]
struct TurnRequest {
    user: Principal,
    client_id: Box<str>,
    weight: u64,
}

/// The state of the `connection_creation_rate` quota, on the accepting shard.
#[derive(Debug, Default)]
struct Connections {
    limits: BTreeMap<IpAddr, Limit>,
    default: Option<Limit>,
    rates: BTreeMap<IpAddr, Rate>,
    /// The connections that exceeded the rate, with the time at which each is closed.
    held: VecDeque<(Mono, SocketId)>,
}

impl Quotas {
    pub(super) fn new(setup: &Setup) -> Self {
        let view = View::of(&setup.statics);
        let config =
            view.quota_window(setting!("quota.window.num"), setting!("quota.window.size.seconds"));
        Self {
            config,
            meters: Meters::new(config, setup.shared.limits.client_rates.clone()),
            is_active: false,
            timer: None,
            turn_requests: Vec::new(),
            turn_started: Mono(0),
            connections: Connections::default(),
        }
    }

    /// Returns the longest throttle time for the request quota and the connection rate quota.
    const fn bounded_wait_ms(&self) -> u64 {
        self.config.sample_ms
    }

    /// Gives the `changed` entities the quotas that they have in `image`.
    fn set_limits(&mut self, image: &Image, changed: &[QuotaEntity]) {
        self.is_active = false;
        for kind in QuotaKind::ALL {
            // Only the controller meters the mutation quota, but its limits activate quotas here too.
            let rules = update_rules(self.meters.take_rules(kind), kind, image, changed);
            self.is_active |= !rules.is_empty();
            self.meters.set_rules(kind, rules);
        }

        // Entities with an IP address limit the rate of new connections.
        let connections = &mut self.connections;
        for entity in changed {
            let Some(name) = entity.get(IP) else { continue };
            let value =
                image.quota(entity).and_then(|limits| limits.get("connection_creation_rate"));
            match (name.as_deref().map(str::parse), value.copied().and_then(Limit::per_second)) {
                // The entity without a name is the default for all addresses.
                (None, limit) => connections.default = limit,
                (Some(Ok(address)), Some(limit)) => {
                    connections.limits.insert(address, limit);
                }
                (Some(Ok(address)), None) => {
                    connections.limits.remove(&address);
                }
                // A name that is not an IP address matches no client.
                (Some(Err(_)), _) => {}
            }
        }

        if connections.limits.is_empty() && connections.default.is_none() {
            connections.rates.clear();
        }
    }
}

/// Gives the `changed` entities the limits that they have in `image`.
pub(crate) fn update_rules(
    mut rules: Rules,
    kind: QuotaKind,
    image: &Image,
    changed: &[QuotaEntity],
) -> Rules {
    fn name<'a>(entity: &'a QuotaEntity, part: &str) -> EntityName<'a> {
        match entity.get(part) {
            None => EntityName::Absent,
            Some(None) => EntityName::Default,
            Some(Some(name)) => EntityName::Named(name),
        }
    }

    for entity in changed {
        let limit = image.quota(entity).and_then(|limits| kind.limit(*limits.get(kind.key())?));
        rules.update(name(entity, USER), name(entity, CLIENT_ID), limit);
    }
    rules
}

/// Converts a time to the milliseconds that quotas use.
pub(super) const fn ms(at: Mono) -> u64 {
    at.0 / 1_000_000
}

/// Clamps a throttle time to the range of the response field.
fn to_wire_ms(wait_ms: u64) -> i32 {
    i32::try_from(wait_ms).unwrap_or(i32::MAX)
}

impl Network {
    /// Applies the quotas that the `changed` entities have in the current image.
    pub(crate) fn apply_quotas(&mut self, cx: &Context, changed: &[QuotaEntity]) {
        let now = cx.now.mono;
        // Collect the usage first: removing a quota drops its meter and the usage in it.
        if self.quotas.is_active {
            self.gather_quota_use(now);
            self.report_quota_use_soon(now);
        }

        let image = Arc::clone(&cx.image);
        self.quotas.set_limits(&image, changed);
    }

    /// Returns the connection's principal, which user quotas apply to.
    pub(crate) fn user_of(&self, client: Key) -> Principal {
        self.clients
            .get(client)
            .map_or_else(|| self.anonymous.clone(), |client| client.principal.clone())
    }

    /// Identifies the client to charge for the partitions that a request creates or deletes.
    /// `strict_from` is the first version that supports THROTTLING_QUOTA_EXCEEDED. Source: KIP-599.
    pub(crate) fn mutation_charge(&self, to: &ReplyTo, strict_from: i16) -> Charge {
        let is_strict = to.version >= strict_from;
        Charge {
            user: self.user_of(to.client),
            client_id: self
                .client(to.client)
                .and_then(|client| client.client_id())
                .unwrap_or("")
                .into(),
            debt_policy: if is_strict { DebtPolicy::Reject } else { DebtPolicy::Throttle },
        }
    }

    /// Records usage and returns the client's throttle time in ms.
    fn charge(
        &mut self,
        cx: &Context,
        kind: QuotaKind,
        key: Key,
        client_id: Option<&str>,
        amount: i64,
    ) -> u64 {
        if self.is_node(key) {
            return 0;
        }

        let user = self.user_of(key);
        let client = QuotaClient { user: user.name(), id: client_id.unwrap_or_default() };
        let wait_ms = self.quotas.meters.charge(kind, client, ms(cx.now.mono), amount);
        if self.quotas.timer.is_none() && !self.quotas.meters.is_empty() {
            self.set_quota_timer(cx.now.mono);
        }
        wait_ms
    }

    fn set_quota_timer(&mut self, now: Mono) {
        let at = now.plus_ms(SWEEP_MS);
        self.quotas.timer = Some(at);
        self.deadlines.add(at, Timer::Quotas);
        self.report_quota_use_soon(now);
    }

    /// Records a throttle time in the client's meter and throttles its connection.
    fn apply_throttle(
        &mut self,
        cx: &mut Context,
        kind: QuotaKind,
        key: Key,
        client_id: Option<&str>,
        wait_ms: u64,
    ) {
        let user = self.user_of(key);
        let client = QuotaClient { user: user.name(), id: client_id.unwrap_or_default() };
        self.quotas.meters.record_throttle(kind, client, wait_ms);
        self.throttle_client(cx, key, wait_ms);
    }

    /// Applies the request quota when a request starts. Returns the throttle time in ms that the
    /// client's earlier requests incurred; the connection is throttled from now on.
    #[inline]
    pub(crate) fn begin_quotas(&mut self, cx: &mut Context, request: &Request) -> i32 {
        if !self.quotas.meters.has_limits(QuotaKind::Request) || self.is_node(request.to.client) {
            return 0;
        }

        let client = request.to.client;
        let client_id = request.client_id();
        let weight = 1 + request.frame.len() as u64 / BYTES_PER_REQUEST;
        let user = self.user_of(client);
        self.quotas.turn_requests.push(TurnRequest {
            user,
            client_id: client_id.unwrap_or_default().into(),
            weight,
        });
        self.quotas.turn_started = cx.now.mono;

        // A charge of 0 only reads the throttle time. The request is charged when the turn ends.
        let wait_ms = self.charge(cx, QuotaKind::Request, client, client_id, 0);
        let wait_ms = wait_ms.min(self.quotas.bounded_wait_ms());
        if wait_ms > 0 {
            cx.counters.requests_throttled.add(1);
            self.apply_throttle(cx, QuotaKind::Request, client, client_id, wait_ms);
        }
        to_wire_ms(wait_ms)
    }

    /// Charges the size of a Produce request and returns the client's throttle time in ms.
    pub(crate) fn charge_produce(&mut self, cx: &mut Context, request: &Request) -> i32 {
        let to = &request.to;
        if !self.quotas.meters.has_limits(QuotaKind::Produce) {
            return to.throttle_ms;
        }

        let bytes = i64::try_from(request.frame.len()).unwrap_or(i64::MAX);
        let client_id = request.client_id();
        let wait_ms = self.charge(cx, QuotaKind::Produce, to.client, client_id, bytes);
        if wait_ms > 0 {
            cx.counters.produce_throttled.add(1);
            self.apply_throttle(cx, QuotaKind::Produce, to.client, client_id, wait_ms);
        }
        to_wire_ms(wait_ms).max(to.throttle_ms)
    }

    /// The size limit of a consumer's Fetch response. A response that is larger than the client's
    /// quota for one window could never be sent.
    pub(crate) fn fetch_bytes_max(&self, cx: &Context, request: &super::Request) -> u32 {
        if !self.quotas.is_active {
            return cx.setup.limits.fetch_bytes_max;
        }

        let user = self.user_of(request.to.client);
        let client = QuotaClient { user: user.name(), id: request.client_id().unwrap_or_default() };
        let units = self.quotas.meters.window_units(QuotaKind::Fetch, client);
        let bytes = units.and_then(|units| u32::try_from(units).ok());
        bytes.unwrap_or(u32::MAX).min(cx.setup.limits.fetch_bytes_max)
    }

    /// Charges a consumer for the size of a Fetch response. If that exceeds its quota, this returns
    /// the throttle time in ms and takes the charge back, because the records are not sent.
    pub(crate) fn throttle_consumer(
        &mut self,
        cx: &mut Context,
        to: &ReplyTo,
        bytes: impl FnOnce() -> usize,
    ) -> Option<i32> {
        if !self.quotas.is_active {
            return None;
        }
        let is_withheld = true;
        let wait_ms = self.charge_fetch(cx, to, bytes(), is_withheld);
        (wait_ms > 0).then_some(wait_ms)
    }

    /// Charges a share consumer for its records, and returns the throttle time in ms. The records are
    /// sent in any case, because they are already locked.
    pub(crate) fn charge_share_fetch(
        &mut self,
        cx: &mut Context,
        to: &ReplyTo,
        bytes: usize,
    ) -> i32 {
        let is_withheld = false;
        if self.quotas.is_active {
            self.charge_fetch(cx, to, bytes, is_withheld)
        } else {
            to.throttle_ms
        }
    }

    /// Charges `bytes` to the fetch quota, and returns the throttle time in ms. `is_withheld` means
    /// that a throttled client does not get the records, so its charge is taken back.
    fn charge_fetch(
        &mut self,
        cx: &mut Context,
        to: &ReplyTo,
        bytes: usize,
        is_withheld: bool,
    ) -> i32 {
        let Some(client) = self.clients.get(to.client) else { return 0 };
        let client_id: Option<Box<str>> = client.client_id().map(Box::from);
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);

        let wait_ms = self.charge(cx, QuotaKind::Fetch, to.client, client_id.as_deref(), bytes);
        if wait_ms > 0 {
            cx.counters.fetch_throttled.add(1);
            self.apply_throttle(cx, QuotaKind::Fetch, to.client, client_id.as_deref(), wait_ms);
        }

        let wait_ms = to_wire_ms(wait_ms).max(to.throttle_ms);
        if wait_ms > 0 && is_withheld {
            self.charge(cx, QuotaKind::Fetch, to.client, client_id.as_deref(), -bytes);
        }
        wait_ms
    }

    /// Throttles a client for the mutation quota. Returns `to` with the throttle time included.
    pub(crate) fn mutation_throttled(
        &mut self,
        cx: &mut Context,
        to: &ReplyTo,
        wait_ms: u64,
    ) -> ReplyTo {
        cx.counters.mutations_throttled.add(1);
        self.throttle_client(cx, to.client, wait_ms);
        ReplyTo { throttle_ms: to_wire_ms(wait_ms).max(to.throttle_ms), ..*to }
    }

    /// Stops reading a connection and starting its requests for `wait_ms`.
    fn throttle_client(&mut self, cx: &mut Context, key: Key, wait_ms: u64) {
        let Some(client) = self.clients.get_mut(key) else { return };
        let until = cx.now.mono.plus_ms(wait_ms);
        if client.throttled_until.is_some_and(|before| before >= until) {
            return;
        }

        cx.counters.throttle_ms.add(wait_ms);
        client.throttled_until = Some(until);
        client.socket_buffers.window.set_paused(cx.now.mono, true);
        client.drive(key, &mut self.active_tls, &mut cx.ops, Connection::pause);
        self.deadlines.add(until, Timer::Throttled(key));
    }

    /// Resumes a connection whose throttle time has ended.
    pub(super) fn on_throttle_due(&mut self, cx: &mut Context, key: Key) {
        let Some(client) = self.clients.get_mut(key) else { return };
        // A later throttle may have extended the time, and has set its own timer.
        if client.throttled_until.is_none_or(|until| until > cx.now.mono) {
            return;
        }

        client.throttled_until = None;
        client.waited_until = cx.now.mono;
        // Throttled time does not count as idle time.
        client.last_active = cx.now.mono;

        self.runnable.push_back(key);
        self.update_receiving(cx, key);
    }

    /// Divides a completed turn's duration, in ns, among the clients whose requests it ran. It is
    /// called only by a driver that has a clock, and only while [`Self::needs_turn_time`] is true.
    pub(crate) fn record_turn_time(&mut self, ns: u64) {
        let turn_requests = std::mem::take(&mut self.quotas.turn_requests);
        let weights: u64 = turn_requests.iter().map(|request| request.weight).sum();
        let now_ms = ms(self.quotas.turn_started);
        for TurnRequest { user, client_id, weight } in &turn_requests {
            let share = u128::from(ns) * u128::from(*weight) / u128::from(weights.max(1));
            let share = i64::try_from(share).unwrap_or(i64::MAX);
            let client = QuotaClient { user: user.name(), id: client_id };
            self.quotas.meters.charge(QuotaKind::Request, client, now_ms, share);
        }

        if self.quotas.timer.is_none() && !self.quotas.meters.is_empty() {
            self.set_quota_timer(self.quotas.turn_started);
        }
    }

    /// Returns true if a request time quota is configured.
    pub(crate) const fn needs_turn_time(&self) -> bool {
        self.quotas.meters.has_limits(QuotaKind::Request)
    }

    /// Removes the meters of idle clients.
    pub(super) fn on_quotas_due(&mut self, cx: &Context) {
        let now = cx.now.mono;
        self.quotas.timer = None;
        self.quotas.meters.sweep(ms(now));

        if !self.quotas.meters.is_empty() && !cx.is_stopping() {
            self.set_quota_timer(now);
        }
    }

    /// Applies the per-IP connection rate quota on the accepting shard. Returns how long the
    /// connection is held before it is closed, or 0 if it is within the quota. Source: KIP-612.
    pub(super) fn connection_throttle_ms(&mut self, cx: &Context, peer: SocketAddr) -> u64 {
        let config = self.quotas.config;
        let wait_max = self.quotas.bounded_wait_ms();
        let connections = &mut self.quotas.connections;
        let address = peer.ip().to_canonical();
        let limit = connections.limits.get(&address).copied().or(connections.default);
        let Some(limit) = limit else { return 0 };

        let now = cx.now.mono;
        if connections.rates.len() >= METERS_MAX {
            connections.rates.retain(|_, rate| !rate.is_idle(&config, ms(now)));
        }

        let rate = connections.rates.entry(address).or_default();
        rate.record(&config, ms(now), 1);
        let wait_ms = rate.throttle_ms(&config, ms(now), limit).min(wait_max);
        if wait_ms > 0 {
            // A rejected connection does not count against the rate.
            rate.record(&config, ms(now), -1);
            cx.counters.connections_throttled.add(1);
        }
        wait_ms
    }

    /// Leaves an over-rate connection unread for `wait_ms`, and then closes it.
    pub(super) fn hold_socket(&mut self, cx: &mut Context, socket: SocketId, wait_ms: u64) {
        let held = &mut self.quotas.connections.held;
        if held.len() >= cx.setup.shared.descriptors.rejected_max() {
            return cx.ops.push(Op::Close { socket });
        }

        let until = cx.now.mono.plus_ms(wait_ms);
        held.push_back((until, socket));
        self.deadlines.add(until, Timer::HeldSockets);
    }

    /// Closes the over-rate connections whose hold time has ended.
    pub(super) fn close_held_sockets(&mut self, cx: &mut Context) {
        let held = &mut self.quotas.connections.held;
        held.retain(|(until, socket)| {
            let is_over = *until <= cx.now.mono;
            if is_over {
                cx.ops.push(Op::Close { socket: *socket });
            }
            !is_over
        });
    }
}

/// Writes the throttle time into an encoded response whose body starts with that field. `header` is
/// the number of bytes before the body.
pub(super) fn write_throttle_time(frame: &mut [u8], to: &ReplyTo, header: usize) {
    let has_field = throttle_time_leads_from(to.api).is_some_and(|from| to.version >= from);
    if let Some(field) = frame.get_mut(header..header + size_of::<i32>())
        && has_field
    {
        field.copy_from_slice(&to.throttle_ms.to_be_bytes());
    }
}

//! Client telemetry: which metrics are requested of each client instance, and what it last pushed.
//!
//! All shards and the admin port share this state, because a client may use any connection. Pushes
//! are decoded, and `/metrics` is rendered, without the lock.
//!
//! Source: KIP-714, Kafka's `ClientMetricsManager`.

mod otlp;
pub mod series;
pub mod subscriptions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use millrace_engine::Codec;
use millrace_io::Mono;
use millrace_net::ErrorCode;
use millrace_net::messages::push_telemetry::PushTelemetryRequest;
use millrace_replication::Image;
use millrace_wire::Uuid;

use series::Series;
use subscriptions::{Identity, Subscription, Subscriptions};

/// The most client instances that are tracked. The one that would expire first makes room.
const INSTANCES_MAX: usize = 16_384;
/// An instance expires after three intervals without a request, or after this time if that is longer.
const EXPIRY_MS_MIN: u64 = 60_000;

/// The telemetry state of a broker.
#[derive(Debug, Default)]
pub struct Telemetry(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    subscriptions: Subscriptions,
    /// The number of times that the subscriptions have changed.
    version: u64,
    instances: BTreeMap<Uuid, Instance>,
    expiries: BTreeSet<(Mono, Uuid)>,
    /// The number of series of all instances.
    series: usize,
}

#[derive(Debug)]
struct Instance {
    identity: Arc<Identity>,
    session: Session,
    expiry: Mono,
    series: Arc<Series>,
}

/// What an instance has done since the subscriptions last changed.
#[derive(Debug, Default)]
struct Session {
    version: Option<u64>,
    subscription: Subscription,
    /// The earliest times of the next GetTelemetrySubscriptions and PushTelemetry.
    next_get: Mono,
    next_push: Mono,
    /// Whether the last error requires the client to get its subscription again.
    must_get: bool,
    has_terminated: bool,
}

impl Telemetry {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the subscriptions from an image.
    pub(crate) fn update(&self, image: &Image) {
        let subscriptions = Subscriptions::of(image);
        let mut state = self.state();
        state.subscriptions = subscriptions;
        state.version += 1;
    }

    pub(crate) fn has_subscriptions(&self) -> bool {
        !self.state().subscriptions.is_empty()
    }

    /// Handles GetTelemetrySubscriptions.
    pub(crate) fn subscribe(
        &self,
        now: Mono,
        identity: Identity,
    ) -> Result<Subscription, ErrorCode> {
        let mut state = self.state();
        let is_last = false;
        let session = &mut state.touch(now, identity, is_last).session;
        // A request within the interval is throttled, unless an error has made it necessary.
        if now >= session.next_get {
            session.next_get = now.plus_ms(session.subscription.interval_ms);
            // The first push may come early, because clients add jitter to it.
            session.next_push = Mono(0);
        } else if !session.must_get {
            return Err(ErrorCode::ThrottlingQuotaExceeded);
        }

        session.must_get = false;
        Ok(session.subscription.clone())
    }

    /// Validates a push and records it in the session. Returns its codec and the series that it
    /// replaces, which are `None` if no metrics were requested from the client.
    pub(crate) fn admit(
        &self,
        now: Mono,
        identity: Identity,
        push: &PushTelemetryRequest,
    ) -> Result<(Codec, Option<Arc<Series>>), ErrorCode> {
        // Kafka reserves the ids 0 and 1.
        if identity.instance.0 <= 1 {
            return Err(ErrorCode::InvalidRequest);
        }

        let mut state = self.state();
        let Instance { session, series, .. } = state.touch(now, identity, push.terminating);
        session.must_get = false;
        if session.has_terminated {
            return Err(ErrorCode::InvalidRequest);
        }
        session.has_terminated = push.terminating;

        if now < session.next_push && !push.terminating {
            return Err(ErrorCode::ThrottlingQuotaExceeded);
        }
        // Clients count whole milliseconds, so a punctual push can be almost one early.
        session.next_push = now.plus_ms(session.subscription.interval_ms - 1);
        session.next_get = session.next_push;

        let codec = if push.subscription_id == session.subscription.id {
            Codec::from_id(push.compression_type.into())
                .ok_or(ErrorCode::UnsupportedCompressionType)
        } else {
            Err(ErrorCode::UnknownSubscriptionId)
        };
        session.must_get = codec.is_err();

        let has_metrics = !session.subscription.metrics.is_empty();
        let previous = if has_metrics { Some(Arc::clone(series)) } else { None };
        Ok((codec?, previous))
    }

    /// Replaces an instance's series. Returns how many were dropped to stay within `series_max`.
    pub(crate) fn store(&self, id: Uuid, mut series: Series, series_max: usize) -> usize {
        let state = &mut *self.state();
        // The instance may have been evicted while its push was decoded.
        let Some(instance) = state.instances.get_mut(&id) else { return series.len() };

        let others = state.series - instance.series.len();
        let dropped = series.len().saturating_sub(series_max.saturating_sub(others));
        for _ in 0..dropped {
            series.pop_last();
        }

        state.series = others + series.len();
        instance.series = Arc::new(series);
        dropped
    }

    /// Forgets the instances that have gone silent.
    pub(crate) fn expire(&self, now: Mono) {
        let mut state = self.state();
        while state.expiries.first().is_some_and(|(expiry, _)| *expiry <= now) {
            state.evict();
        }
    }

    /// Returns the latest series of each instance that has any.
    pub fn pushed(&self) -> Vec<(Arc<Identity>, Arc<Series>)> {
        let state = self.state();
        state.check_invariants();

        let instances = state.instances.values().filter(|instance| !instance.series.is_empty());
        instances
            .map(|instance| (Arc::clone(&instance.identity), Arc::clone(&instance.series)))
            .collect()
    }
}

impl State {
    /// Finds or creates an instance, updates its subscription and postpones its expiry.
    /// `is_last` marks the push of a terminating client, which gets the shortest expiry.
    fn touch(&mut self, now: Mono, identity: Identity, is_last: bool) -> &mut Instance {
        let id = identity.instance;
        if self.instances.len() >= INSTANCES_MAX && !self.instances.contains_key(&id) {
            self.evict();
        }

        let instance = self.instances.entry(id).or_insert_with(|| Instance {
            identity: Arc::new(identity),
            session: Session::default(),
            expiry: now,
            series: Arc::default(),
        });

        if instance.session.version != Some(self.version) {
            let subscription = self.subscriptions.of_client(&instance.identity);
            if subscription.metrics != instance.session.subscription.metrics {
                self.series -= std::mem::take(&mut instance.series).len();
            }
            instance.session =
                Session { version: Some(self.version), subscription, ..Session::default() };
        }

        // An instance expires after three push intervals without a request.
        let silence_ms = if is_last { 0 } else { 3 * instance.session.subscription.interval_ms };
        self.expiries.remove(&(instance.expiry, id));
        instance.expiry = now.plus_ms(silence_ms.max(EXPIRY_MS_MIN));
        self.expiries.insert((instance.expiry, id));
        instance
    }

    /// Removes the instance that expires first.
    fn evict(&mut self) {
        let instance = self.expiries.pop_first().and_then(|(_, id)| self.instances.remove(&id));
        self.series -= instance.map_or(0, |instance| instance.series.len());
    }

    fn check_invariants(&self) {
        debug_assert_eq!(self.expiries.len(), self.instances.len());
        debug_assert_eq!(
            self.series,
            self.instances.values().map(|instance| instance.series.len()).sum::<usize>()
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_are_limited_and_expire_with_their_series() {
        let telemetry = Telemetry::default();
        for id in 0..=INSTANCES_MAX as u128 {
            let identity = Identity { instance: Uuid(id), ..Identity::default() };
            telemetry.subscribe(Mono(0), identity).unwrap();
            let sample = series::Sample { value: 1.0, is_counter: false, is_delta: false };
            let series = [(("a".to_owned(), Vec::new()), sample)].into();
            assert_eq!(telemetry.store(Uuid(id), series, INSTANCES_MAX), 0);
        }

        // An instance expires after three times the default interval of 300 seconds.
        telemetry.expire(Mono(0).plus_ms(899_999));
        assert_eq!(telemetry.pushed().len(), INSTANCES_MAX);

        telemetry.expire(Mono(0).plus_ms(900_000));
        assert_eq!(telemetry.pushed().len(), 0);
        assert_eq!(telemetry.state().series, 0);
    }
}

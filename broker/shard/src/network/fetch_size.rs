//! Fits the fetches of followers and mirrors to their link (decision 33).
//!
//! A fetch needs the result of the previous one, so the link is idle for a round trip between two
//! responses. A response should therefore last many round trips. It must also end soon, because
//! nothing is stored before that and all its partitions wait for it.

use millrace_io::Mono;

use crate::setup::Setup;

/// The longest time that a response should take.
const RESPONSE_NS: u64 = 1_500_000_000;
/// The number of round trips that the response of a distant peer should take.
const ROUND_TRIPS: u64 = 24;
/// A peer with a shorter round trip is in the same zone, where the configured sizes are enough.
const DISTANT_NS: u64 = 2_000_000;
/// The first size of a response, and the smallest. It holds the largest ordinary batch.
const BYTES_MIN: u64 = 1 << 20;
/// The duration of a smaller response says little about the link.
const SAMPLE_BYTES_MIN: u64 = 256 << 10;
/// How far a response may exceed the default size. This stays below the default `fetch.max.bytes`.
const GROWTH_MAX: u64 = 5;

/// What a connection has measured of its link.
#[derive(Clone, Copy, Debug)]
pub(super) struct LinkSpeed {
    requested_at: Mono,
    /// The shortest time in which a request got its response.
    round_trip_ns: u64,
    /// The bytes that arrive in [`RESPONSE_NS`].
    capacity: u64,
}

impl Default for LinkSpeed {
    fn default() -> Self {
        Self { requested_at: Mono(0), round_trip_ns: u64::MAX, capacity: BYTES_MIN }
    }
}

impl LinkSpeed {
    /// Records a request on an idle connection.
    pub(super) const fn on_request(&mut self, now: Mono) {
        self.requested_at = now;
    }

    #[inline]
    pub(super) fn on_response(&mut self, now: Mono, bytes: usize) {
        let took_ns = now.since(self.requested_at);
        self.round_trip_ns = self.round_trip_ns.min(took_ns);
        if (bytes as u64) < SAMPLE_BYTES_MIN {
            return;
        }

        // The time includes any wait for records, so only a late response lowers the estimate.
        let floor = if took_ns > RESPONSE_NS { BYTES_MIN } else { self.capacity };
        self.capacity = floor.max(bytes as u64 * RESPONSE_NS / took_ns.max(1));
    }

    /// Returns the size of a response that keeps the link busy, or 0 if the peer is near.
    fn filling_bytes(&self) -> u64 {
        if self.round_trip_ns < DISTANT_NS {
            return 0;
        }
        let wanted_ns = self.round_trip_ns.saturating_mul(ROUND_TRIPS).min(RESPONSE_NS);
        self.capacity.saturating_mul(wanted_ns) / RESPONSE_NS
    }

    /// Returns the limits of the next fetch, whose response may use `memory_bytes`.
    #[inline]
    pub(super) fn fetch_size(&self, setup: &Setup, memory_bytes: usize) -> FetchSize {
        let configured = u64::from(setup.replicas.response_bytes_max.unsigned_abs());
        let is_chosen = |name| setup.statics.differs_from_default(name);

        let mut filling = self.filling_bytes().min(GROWTH_MAX * configured);
        if filling <= BYTES_MIN || is_chosen("replica.fetch.max.bytes") {
            filling = 0;
        } else if is_chosen("replica.fetch.response.max.bytes") {
            filling = filling.min(configured);
        }

        let response = configured.max(filling).min(self.capacity).min(memory_bytes as u64);
        FetchSize {
            response_bytes: i32::try_from(response).unwrap_or(i32::MAX),
            // The rest is left for the partitions that have few new records.
            lagging_bytes: filling.min(response / 16 * 15),
            partition_bytes_min: setup.replicas.bytes_max,
        }
    }
}

/// The limits of one fetch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FetchSize {
    pub response_bytes: i32,
    /// What the lagging partitions should return together.
    lagging_bytes: u64,
    partition_bytes_min: i32,
}

impl FetchSize {
    /// Keeps the partitions from growing beyond `bytes` together.
    pub(crate) fn limit_growth(mut self, bytes: u64) -> Self {
        self.lagging_bytes = self.lagging_bytes.min(bytes);
        self
    }

    /// Whether a partition may get more than `replica.fetch.max.bytes`.
    pub(crate) const fn has_grown(self) -> bool {
        self.lagging_bytes > 0
    }

    /// Returns the limit of one of `lagging_count` partitions. They share the response, or the peer
    /// would load records that it cannot send.
    pub(crate) fn partition_bytes(self, lagging_count: usize) -> i32 {
        let share = self.lagging_bytes / lagging_count.max(1) as u64;
        self.partition_bytes_min.max(i32::try_from(share).unwrap_or(i32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Exchanges a greeting and some full responses over a link.
    fn exchange(speed: &mut LinkSpeed, round_trip_ms: u64, bytes_per_ms: u64) {
        speed.on_response(Mono(0).plus_ms(round_trip_ms), 100);
        for _ in 0..5 {
            let bytes = speed.filling_bytes().max(BYTES_MIN);
            let end = Mono(0).plus_ms(round_trip_ms + bytes / bytes_per_ms);
            speed.on_response(end, usize::try_from(bytes).unwrap());
        }
    }

    #[test]
    fn responses_last_many_round_trips_and_shrink_when_the_link_slows_down() {
        for round_trip_ms in [30, 150] {
            let mut speed = LinkSpeed::default();
            for bytes_per_ms in [25_000, 2_000] {
                exchange(&mut speed, round_trip_ms, bytes_per_ms);
                let transfer_ms = speed.filling_bytes() / bytes_per_ms;
                assert!((8 * round_trip_ms..1_500).contains(&transfer_ms), "{transfer_ms} ms");
            }
        }
    }

    #[test]
    fn fetches_from_a_near_peer_keep_their_configured_size() {
        let mut speed = LinkSpeed::default();
        exchange(&mut speed, 1, 1_000_000);
        assert_eq!(speed.filling_bytes(), 0);
        assert!(speed.capacity > 10 << 20);
    }
}

//! Decides whether another shard validates a request with compressed batches, or compresses a
//! merged batch.
//!
//! Connections never move, so the busy ones may share a shard. A handoff costs CPU time and pauses
//! the connection. It is therefore used only if the shard has other such connections to serve
//! meanwhile, the request is expensive enough, and the other shard has clearly less work.

use std::sync::Arc;

use millrace_engine::Codec;
use millrace_io::slab::Key;
use millrace_io::{Mono, ShardId};

use crate::network::TURN_NS;
use crate::shared::shard_loads::ShardLoads;

/// The time after which past work counts half, and for which a connection counts as active.
const PERIOD_NS: u64 = 1_000_000_000;
/// A request must cost this many handoffs. In a congested turn one suffices, because many requests
/// share the wake-ups.
const REQUEST_HANDOFFS_MIN: u64 = 10;
/// The loads must differ by this many handoffs, and by an eighth.
const DIFFERENCE_HANDOFFS_MIN: u64 = 100;
/// A shard is busy if its load equals this many handoffs, which is about a third of a CPU.
const BUSY_HANDOFFS_MIN: u64 = 25_000;

/// Estimates the time to decompress log lines from their compressed size.
pub(crate) const fn decompression_ns(codec: Codec, packed_bytes: usize) -> u64 {
    let ns_per_byte = match codec {
        Codec::None => 0,
        Codec::Lz4 | Codec::Snappy => 1,
        Codec::Zstd => 4,
        Codec::Gzip => 5,
    };
    packed_bytes as u64 * ns_per_byte
}

/// One shard's view of the loads of all shards.
#[derive(Debug)]
pub(crate) struct Balancer {
    own: ShardId,
    loads: Arc<ShardLoads>,
    shards: Vec<ShardState>,
    decayed_at: Mono,
    /// The shard that was considered last. Each request considers one, in rotation.
    candidate: ShardId,
    /// The connection of the latest request.
    last_client: Option<Key>,
    /// Until this time, several connections count as active.
    shared_until: Mono,
}

#[derive(Clone, Debug, Default)]
struct ShardState {
    /// The part of the shard's total work that no longer counts.
    expired_ns: u64,
    /// The work that was sent to the shard and has not returned.
    pending_ns: u64,
}

impl Balancer {
    pub(crate) fn new(own: ShardId, shards: u16, loads: Arc<ShardLoads>) -> Self {
        Self {
            own,
            loads,
            shards: vec![ShardState::default(); usize::from(shards)],
            decayed_at: Mono(0),
            candidate: own,
            last_client: None,
            shared_until: Mono(0),
        }
    }

    /// Returns the shard that should validate a request, unless it is this one.
    pub(crate) fn choose(
        &mut self,
        now: Mono,
        client: Key,
        cost_ns: u64,
        is_congested: bool,
    ) -> Option<ShardId> {
        let handoff_ns = self.loads.handoff_ns;
        let handoffs_min = if is_congested { 1 } else { REQUEST_HANDOFFS_MIN };
        if cost_ns < handoffs_min * handoff_ns {
            return None;
        }

        // A change of the connection shows that several are active on this shard.
        if self.last_client.replace(client).is_some_and(|last| last != client) {
            self.shared_until = Mono(now.0 + PERIOD_NS);
        }
        // A connection that is alone would only wait for the handoff, unless that is free.
        if now >= self.shared_until && handoff_ns > 0 {
            return None;
        }

        self.decay(now);
        self.next_idle_shard()
    }

    /// Returns the shard that should do work for which no connection pauses, if this one is busy.
    pub(crate) fn choose_if_busy(&mut self, now: Mono, cost_ns: u64) -> Option<ShardId> {
        let handoff_ns = self.loads.handoff_ns;
        if cost_ns < REQUEST_HANDOFFS_MIN * handoff_ns {
            return None;
        }

        self.decay(now);
        if self.load_ns(self.own) < BUSY_HANDOFFS_MIN * handoff_ns {
            return None;
        }
        self.next_idle_shard()
    }

    /// Considers one other shard, in rotation.
    fn next_idle_shard(&mut self) -> Option<ShardId> {
        self.rotate();
        if self.candidate == self.own {
            self.rotate();
        }

        // That shard must have clearly less load, and less than one turn of delegated work.
        let pending_ns = self.shards[usize::from(self.candidate.0)].pending_ns;
        let other_ns = self.load_ns(self.candidate) + pending_ns;
        let margin_ns = other_ns / 8 + DIFFERENCE_HANDOFFS_MIN * self.loads.handoff_ns;
        let has_room = pending_ns < TURN_NS as u64;
        (has_room && other_ns + margin_ns < self.load_ns(self.own)).then_some(self.candidate)
    }

    pub(crate) fn on_sent(&mut self, shard: ShardId, cost_ns: u64) {
        self.shards[usize::from(shard.0)].pending_ns += cost_ns;
    }

    pub(crate) fn on_returned(&mut self, shard: ShardId, cost_ns: u64) {
        self.shards[usize::from(shard.0)].pending_ns -= cost_ns;
    }

    fn rotate(&mut self) {
        self.candidate.0 += 1;
        if usize::from(self.candidate.0) == self.shards.len() {
            self.candidate.0 = 0;
        }
    }

    /// Returns the recent work of a shard.
    fn load_ns(&self, shard: ShardId) -> u64 {
        self.loads.total_ns(shard).wrapping_sub(self.shards[usize::from(shard.0)].expired_ns)
    }

    /// Halves the loads once for each period that has passed.
    fn decay(&mut self, now: Mono) {
        let periods = now.since(self.decayed_at) / PERIOD_NS;
        if periods == 0 {
            return;
        }

        self.decayed_at = now;
        for (state, shard) in self.shards.iter_mut().zip((0..).map(ShardId)) {
            // The shared totals only grow, so a load is reduced by raising the expired part.
            let total_ns = self.loads.total_ns(shard);
            let load_ns = total_ns.wrapping_sub(state.expired_ns) >> periods.min(63);
            state.expired_ns = total_ns.wrapping_sub(load_ns);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One request in each millisecond on shard 0 of three.
    #[derive(Clone, Copy)]
    struct Traffic {
        clients: u32,
        cost_ns: usize,
        is_congested: bool,
        /// The work of each other shard in the same millisecond.
        others_ns: usize,
        do_others_respond: bool,
    }

    const SKEWED: Traffic = Traffic {
        clients: 4,
        cost_ns: 500_000,
        is_congested: false,
        others_ns: 0,
        do_others_respond: true,
    };

    /// Returns how many of 3,000 requests each shard validates.
    fn distribute(traffic: Traffic) -> [u32; 3] {
        let loads = Arc::new(ShardLoads::new(3, ShardLoads::HANDOFF_NS));
        let mut balancer = Balancer::new(ShardId(0), 3, Arc::clone(&loads));
        // Work that was done a minute before the traffic must not count.
        loads.add(ShardId(1), 1 << 40);

        let cost_ns = traffic.cost_ns as u64;
        let mut counts = [0; 3];
        for number in 0..3_000 {
            let now = Mono(0).plus_ms(60_000 + u64::from(number));
            let client = Key { slot: number % traffic.clients, generation: 0 };
            let chosen = balancer.choose(now, client, cost_ns, traffic.is_congested);
            let shard = chosen.unwrap_or(ShardId(0));
            counts[usize::from(shard.0)] += 1;

            balancer.on_sent(shard, cost_ns);
            if chosen.is_none() || traffic.do_others_respond {
                loads.add(shard, traffic.cost_ns);
                balancer.on_returned(shard, cost_ns);
            }
            loads.add(ShardId(1), traffic.others_ns);
            loads.add(ShardId(2), traffic.others_ns);
        }
        counts
    }

    #[test]
    fn idle_shards_get_nearly_equal_parts() {
        for traffic in [SKEWED, Traffic { cost_ns: 50_000, is_congested: true, ..SKEWED }] {
            let counts = distribute(traffic);
            assert!(counts.iter().all(|count| (900..1_200).contains(count)), "{counts:?}");
        }
    }

    #[test]
    fn requests_stay_if_a_handoff_gains_nothing() {
        // The cases are a single connection, cheap requests, and nearly equal loads.
        assert_eq!(distribute(Traffic { clients: 1, ..SKEWED }), [3_000, 0, 0]);
        assert_eq!(distribute(Traffic { cost_ns: 50_000, ..SKEWED }), [3_000, 0, 0]);
        assert_eq!(distribute(Traffic { others_ns: 450_000, ..SKEWED }), [3_000, 0, 0]);
    }

    #[test]
    fn an_unresponsive_shard_gets_only_the_work_of_one_turn() {
        // Four requests of 0.5 ms fill the 2 ms of a turn.
        assert_eq!(distribute(Traffic { do_others_respond: false, ..SKEWED }), [2_992, 4, 4]);
    }
}

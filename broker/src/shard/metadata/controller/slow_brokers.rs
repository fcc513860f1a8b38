//! Takes the leaderships away from brokers that the others find slow or silent.
//!
//! A broker is *silent* if its heartbeat is overdue and other brokers get no response from it either.
//! It is fenced before its session expires, which makes clients give up their requests to it.

use std::collections::BTreeSet;

use millrace_replication::controller::{self, ClusterState, Heartbeats};
use millrace_replication::{BrokerId, Record};
use tracing::{info, warn};

use crate::config::{View, setting};
use crate::health::slow_follower_ms;
use crate::logging::target;
use crate::setup::Setup;
use crate::shard::metadata::history::Cause;

/// A heartbeat is overdue this long after its interval.
const OVERDUE_MS: u64 = 1_000;
/// The interval between two searches for a broker's movable partitions.
const REPEAT_MS: u64 = 1_000;

/// The active controller's state. Times are monotonic, in ms.
#[derive(Debug)]
pub(super) struct SlowBrokers {
    is_enabled: bool,
    /// The time without a heartbeat from which a broker may be silent, unless only its session counts.
    silence_ms: Option<u64>,
    /// When this process last resumed after a pause, which explains the silence before.
    resumed_ms: u64,
    /// The brokers that were slow or silent at the last check, with whether they were silent.
    affected: BTreeSet<(BrokerId, bool)>,
    has_suspects: bool,
    next_search_ms: u64,
}

impl SlowBrokers {
    pub(super) fn new(setup: &Setup) -> Self {
        let view = View::of(&setup.statics);
        let interval_ms = view.unsigned(setting!("broker.heartbeat.interval.ms"));
        let may_fence =
            slow_follower_ms(setup, setting!("broker.session.timeout.ms").name()).is_some();

        Self {
            is_enabled: view.unsigned(setting!("millrace.slow.follower.ms")) > 0,
            silence_ms: may_fence.then_some(interval_ms + OVERDUE_MS),
            resumed_ms: 0,
            affected: BTreeSet::new(),
            has_suspects: false,
            next_search_ms: 0,
        }
    }

    pub(super) const fn on_resumed(&mut self, now_ms: u64) {
        self.resumed_ms = now_ms;
    }

    /// Whether a broker will be silent unless its next heartbeat arrives in time.
    pub(super) const fn has_suspects(&self) -> bool {
        self.has_suspects
    }

    /// Returns the next change that relieves a slow or silent broker, if one is due.
    pub(super) fn plan(
        &mut self,
        state: &ClusterState,
        heartbeats: &Heartbeats,
        now_ms: u64,
    ) -> Option<(Vec<Record>, Cause)> {
        if !self.is_enabled {
            return None;
        }

        self.update(state, heartbeats, now_ms);
        if now_ms < self.next_search_ms {
            return None;
        }

        let change =
            self.affected.iter().find_map(|&(id, is_silent)| relieve(state, id, is_silent));
        if change.is_none() {
            self.next_search_ms = now_ms + REPEAT_MS;
        }
        change
    }

    /// Finds the slow and the silent brokers, and logs each change.
    fn update(&mut self, state: &ClusterState, heartbeats: &Heartbeats, now_ms: u64) {
        let mut affected = BTreeSet::new();
        self.has_suspects = false;
        for (id, heartbeat_ms) in heartbeats.last_heartbeats() {
            let Some(silence_ms) = self.silence_ms else {
                affected.extend(state.is_slow(id).then_some((id, false)));
                continue;
            };

            let waited_ms = now_ms.saturating_sub(heartbeat_ms.max(self.resumed_ms));
            let is_suspect = waited_ms + OVERDUE_MS > silence_ms && state.is_confirmed_silent(id);
            let is_silent = is_suspect && waited_ms >= silence_ms;
            self.has_suspects |= is_suspect && !is_silent;
            if is_silent || state.is_slow(id) {
                affected.insert((id, is_silent));
            }
        }

        for (id, is_silent) in affected.difference(&self.affected) {
            let trouble = if *is_silent { "does not respond to any node" } else { "is slow" };
            warn!(
                target: target::CONTROLLER,
                "broker {id} {trouble}; moving its leaderships to other brokers"
            );
            self.next_search_ms = 0;
        }
        for (id, _) in self.affected.difference(&affected) {
            let is_live = state.image().live_brokers().any(|broker| broker.id == *id);
            if is_live && affected.iter().all(|(other, _)| other != id) {
                info!(target: target::CONTROLLER, "broker {id} may lead partitions again");
            }
        }
        self.affected = affected;
    }
}

fn relieve(state: &ClusterState, id: BrokerId, is_silent: bool) -> Option<(Vec<Record>, Cause)> {
    let records = if is_silent && state.can_fence_early(id) {
        controller::fence_broker(state, id)
    } else {
        controller::plan_slow_handover(state, id)
    };

    let cause = if is_silent { Cause::Silent(id) } else { Cause::Slow(id) };
    (!records.is_empty()).then_some((records, cause))
}

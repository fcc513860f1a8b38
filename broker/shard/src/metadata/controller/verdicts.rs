//! Carries out the verdicts on the brokers that the others find slow or silent (`controller/health.rs` in
//! `millrace_replication`). The heartbeats of a sick broker carry out its own.

use std::collections::BTreeMap;

use millrace_config::{View, setting};
use millrace_logging::target;
use millrace_replication::controller::{self, ClusterState, Heartbeats, Trouble};
use millrace_replication::{BrokerId, Record};
use tracing::{info, warn};

use crate::health::slow_follower_ms;
use crate::metadata::history::Cause;
use crate::metadata::lease::OVERDUE_MS;
use crate::setup::Setup;

/// The shortest interval between two checks, in ms.
const CHECK_MS: u64 = 200;

/// The active controller's state. Times are monotonic, in ms.
#[derive(Debug)]
pub(super) struct Verdicts {
    /// The time without a heartbeat from which a broker may be silent, unless only its session counts.
    silence_ms: Option<u64>,
    /// When this process last resumed after a pause, which explains the silence before.
    pub(super) resumed_ms: u64,
    troubles: BTreeMap<BrokerId, Trouble>,
    /// This is `None` if the detection is disabled.
    check_ms: Option<u64>,
}

impl Verdicts {
    pub(super) fn new(setup: &Setup) -> Self {
        let view = View::of(&setup.statics);
        let interval_ms = view.unsigned(setting!("broker.heartbeat.interval.ms"));
        let may_fence =
            slow_follower_ms(setup, setting!("broker.session.timeout.ms").name()).is_some();
        let is_enabled = view.unsigned(setting!("millrace.slow.follower.ms")) > 0;

        Self {
            silence_ms: may_fence.then_some(interval_ms + OVERDUE_MS),
            resumed_ms: 0,
            troubles: BTreeMap::new(),
            check_ms: is_enabled.then_some(0),
        }
    }

    /// Returns the next change that relieves a slow or silent broker, if one is due.
    pub(super) fn plan(
        &mut self,
        state: &ClusterState,
        heartbeats: &mut Heartbeats,
        now_ms: u64,
    ) -> Option<(Vec<Record>, Cause)> {
        if self.check_ms? > now_ms {
            return None;
        }
        self.check_ms = Some(now_ms + CHECK_MS);
        self.update(state, heartbeats, now_ms);

        self.troubles.iter().find_map(|(&id, &trouble)| {
            let records = controller::plan_verdict(state, id, state.verdict(id, Some(trouble)));
            let cause = if trouble == Trouble::Slow { Cause::Slow(id) } else { Cause::Silent(id) };
            let is_due = !records.is_empty() && heartbeats.leases.admit(state, &records, now_ms);
            is_due.then_some((records, cause))
        })
    }

    /// Finds the slow and the silent brokers, and logs each change.
    fn update(&mut self, state: &ClusterState, heartbeats: &Heartbeats, now_ms: u64) {
        let previous = std::mem::take(&mut self.troubles);
        for (id, heartbeat_ms) in heartbeats.last_heartbeats() {
            let waited_ms = now_ms.saturating_sub(heartbeat_ms.max(self.resumed_ms));
            let is_overdue = self.silence_ms.is_some_and(|silence_ms| waited_ms >= silence_ms);
            let trouble = state.trouble(id, is_overdue);

            match (previous.get(&id).copied(), trouble) {
                (None, None) | (_, Some(Trouble::Sick)) => continue,
                (Some(_), None) => {
                    info!(target: target::CONTROLLER, "broker {id} may lead partitions again");
                }
                (before, now) if before == now => {}
                (_, Some(Trouble::Slow)) => warn!(
                    target: target::CONTROLLER,
                    "broker {id} is slow; moving its leaderships to other brokers"
                ),
                (_, Some(Trouble::Silent)) => warn!(
                    target: target::CONTROLLER,
                    "broker {id} does not respond to any node; moving its leaderships to other brokers, \
                     but only after its session if it may have producers with acks=1"
                ),
            }
            self.troubles.extend(trouble.map(|trouble| (id, trouble)));
        }
    }
}

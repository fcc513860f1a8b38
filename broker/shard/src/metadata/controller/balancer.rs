//! Gives the automatic balancer its input, and commits, logs and counts what it decides.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use millrace_balance::balancer::{
    Action, Balancer, Change, Mode, Outcome, Round, SETTLING_ROUNDS, Settings, Status, Waiting,
};
use millrace_collections::CollectTree as _;
use millrace_io::{Now, Work};
use millrace_logging::target;
use millrace_replication::controller::{ClusterState, Leases};
use millrace_replication::placement::DRAINED_NODES;
use millrace_replication::{BrokerId, Image, Record};
use tracing::{debug, info, warn};

use crate::metadata::controller::Controller;
use crate::metadata::controller::brokers::ms;
use crate::metrics::counters::Counters;

/// A report is used for this many intervals.
const REPORT_INTERVALS: u64 = 3;
/// A report may also wait this long for a heartbeat.
const REPORT_DELAY_MS: u64 = 5_000;

#[derive(Debug)]
struct ReceivedReport {
    bytes: Bytes,
    received_ms: u64,
}

/// The actions of a round, which wait until no other change is in flight.
#[derive(Debug)]
struct PendingActions {
    actions: Vec<Action>,
    image: Arc<Image>,
    counters: Arc<Counters>,
}

#[derive(Debug, Default)]
pub(super) struct BalancerHost {
    /// A round takes this with it to the background thread.
    balancer: Balancer,
    reports: BTreeMap<BrokerId, ReceivedReport>,
    /// Whether this controller has begun a round. Otherwise a result is its predecessor's.
    has_begun: bool,
    /// The mode and the status of the previous round.
    logged: Option<(Mode, Status)>,
    pending: Option<PendingActions>,
    /// Whether the log says that partitions are skipped.
    is_skipping: bool,
    /// The number of warnings about the current pause.
    pause_warnings: u64,
}

/// The result of a round's work.
pub(crate) struct FinishedRound {
    balancer: Balancer,
    round: Round,
    outcome: Outcome,
}

impl Controller {
    /// Keeps a broker's report, unless it comes from a process other than the registered one.
    pub(crate) fn on_load_report(&mut self, now: Now, broker: BrokerId, epoch: i64, bytes: Bytes) {
        if self.image.broker(broker).is_some_and(|registered| registered.epoch == epoch) {
            self.balancer.reports.insert(broker, ReceivedReport { bytes, received_ms: ms(now) });
        }
    }

    /// Returns the work of the next round, once the previous one has taken effect. O(brokers).
    pub(crate) fn begin_round(&mut self, now: Now, settings: Settings) -> Option<Work> {
        let host = &mut self.balancer;
        let state = &self.brokers.as_ref()?.state;
        if host.pending.is_some() {
            return None;
        }

        let age_ms_max = REPORT_INTERVALS * settings.interval_ms + REPORT_DELAY_MS;
        host.reports.retain(|_, report| report.received_ms + age_ms_max > ms(now));
        let round = Round {
            now_ms: ms(now),
            settings,
            image: Arc::clone(state.image()),
            full_dirs: state.full_dirs(),
            reports: host
                .reports
                .iter()
                .map(|(id, report)| (*id, report.bytes.clone()))
                .collect_tree(),
        };

        host.has_begun = true;
        Some(Work::new((std::mem::take(&mut host.balancer), round), |(mut balancer, round)| {
            let outcome = balancer.run(&round);
            FinishedRound { balancer, round, outcome }
        }))
    }

    /// Takes the balancer back from a finished round, and keeps the round's actions for an append.
    pub(crate) fn end_round(&mut self, finished: FinishedRound, counters: &Arc<Counters>) {
        let FinishedRound { balancer, round, outcome: Outcome { actions, status } } = finished;
        let host = &mut self.balancer;
        // The round was begun by this controller's predecessor.
        if !host.has_begun {
            return;
        }

        host.balancer = balancer;
        let waiting = host.balancer.waiting().clone();
        let paused_ms = waiting.since_ms.map_or(0, |since_ms| round.now_ms - since_ms);
        publish(counters, &status, waiting.partitions, paused_ms);
        host.log_waiting(&round.settings, &status, &waiting, paused_ms);
        host.log_status(round.settings.mode, status);
        if !actions.is_empty() {
            let counters = Arc::clone(counters);
            host.pending = Some(PendingActions { actions, image: round.image, counters });
        }
    }
}

impl BalancerHost {
    /// Returns the records of the last round's actions, as far as they still apply. They stay pending
    /// until the leaders that they replace have released their leases.
    pub(super) fn take_records(
        &mut self,
        state: &ClusterState,
        leases: &mut Leases,
        now_ms: u64,
    ) -> Option<Vec<Record>> {
        let PendingActions { actions, image, counters } = self.pending.take()?;
        // The whole plan is dropped if the brokers or the balancer's instructions have changed
        // since.
        let is_unchanged = |name: &str| {
            let value = |image: &Image| image.cluster_config()?.get(name).cloned();
            value(&image) == value(state.image())
        };
        if !image.brokers().eq(state.image().brokers())
            || !is_unchanged(DRAINED_NODES)
            || !is_unchanged("millrace.balancer.mode")
        {
            return None;
        }

        let mut records = Vec::new();
        let mut applied = Vec::new();
        for action in &actions {
            let of_action = action.records(state);
            if !of_action.is_empty() {
                applied.push(action);
            }
            records.extend(of_action);
        }
        if !leases.admit(state, &records, now_ms) {
            self.pending = Some(PendingActions { actions, image, counters });
            return None;
        }

        for action in applied {
            report_action(action, &counters);
        }
        Some(records)
    }

    /// Logs when partitions begin to be skipped, and repeats a warning during a long pause.
    fn log_waiting(
        &mut self,
        settings: &Settings,
        status: &Status,
        waiting: &Waiting,
        paused_ms: u64,
    ) {
        let skipped = waiting.example.as_ref().map(|example| {
            format!(
                "{} partitions are offline or under-replicated, such as {}-{}",
                waiting.partitions, example.topic, example.index
            )
        });
        let is_skipping = settings.mode == Mode::On && status.pause.is_none() && skipped.is_some();
        if is_skipping
            && !self.is_skipping
            && let Some(skipped) = &skipped
        {
            info!(target: target::CONTROLLER, "{skipped}; the balancer evens out only the others");
        }
        self.is_skipping = is_skipping;

        // The loss of a single broker causes a pause of about half this time.
        let usual_ms = settings.down_timeout_ms.max(SETTLING_ROUNDS * settings.interval_ms);
        let warnings = paused_ms / usual_ms.saturating_mul(2);
        if warnings > std::mem::replace(&mut self.pause_warnings, warnings) {
            let cause = status.pause.map(|pause| pause.to_string());
            let cause =
                cause.or_else(|| status.obstacles.first().map(ToString::to_string)).or(skipped);
            warn!(
                target: target::CONTROLLER,
                "the balancer has been paused for {} s because {}",
                paused_ms / 1_000,
                cause.as_deref().unwrap_or("its moves lack space or make no progress")
            );
        }
    }

    /// Logs what has changed since the previous round.
    fn log_status(&mut self, mode: Mode, status: Status) {
        debug!(target: target::CONTROLLER, "the balancer's round has ended: {status:?}");
        let previous = self.logged.take().filter(|(logged_mode, _)| *logged_mode == mode);
        let previous = previous.map_or_default(|(_, status)| status);

        for obstacle in status.obstacles.iter().filter(|new| !previous.obstacles.contains(new)) {
            if mode == Mode::On {
                warn!(target: target::CONTROLLER, "the balancer is blocked: {obstacle}");
            } else {
                info!(target: target::CONTROLLER, "the balancer would be blocked: {obstacle}");
            }
        }

        let is_idle = |status: &Status| *status == Status::default();
        if mode == Mode::On {
            if let Some(pause) = status.pause.filter(|pause| Some(*pause) != previous.pause) {
                info!(target: target::CONTROLLER, "the balancer pauses because {pause}");
            } else if is_idle(&status) && !is_idle(&previous) {
                info!(target: target::CONTROLLER, "the balancer has nothing to move");
            } else if status.pause.is_none() && previous.pause.is_some() {
                info!(target: target::CONTROLLER, "the balancer continues");
            }
        } else if let Some(reason) = status.reason.filter(|new| Some(*new) != previous.reason) {
            info!(
                target: target::CONTROLLER,
                moves = status.planned,
                bytes = status.planned_bytes,
                "the balancer would move partitions because {reason}; set \
                 millrace.balancer.mode=on to let it"
            );
        }
        self.logged = Some((mode, status));
    }
}

fn report_action(action: &Action, counters: &Counters) {
    let partition = format!("{}-{}", action.topic, action.partition.index);
    let from = &action.partition.replicas;
    let list = |ids: &[BrokerId]| ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");

    match &action.change {
        // A move that adds no broker counts as a change of the preferred leader.
        Change::Move { to, reason, .. } if to.iter().all(|id| from.contains(id)) => {
            counters.balancer_leader_moves.add(1);
            info!(
                target: target::CONTROLLER,
                partition,
                "the balancer makes broker {} the preferred leader because {reason}",
                to[0]
            );
        }
        Change::Move { to, bytes, reason } => {
            counters.balancer_moves.add(1);
            counters.balancer_move_bytes.add(*bytes);
            info!(
                target: target::CONTROLLER,
                partition,
                bytes,
                "the balancer moves the replicas from {} to {} because {reason}",
                list(from),
                list(to)
            );
        }
        Change::Cancel(cause) => {
            counters.balancer_moves_cancelled.add(1);
            info!(
                target: target::CONTROLLER,
                partition,
                "the balancer cancels its move because {cause}"
            );
        }
        Change::Rebuild(node) => info!(
            target: target::CONTROLLER,
            partition,
            "the balancer has broker {node} copy its replica again because its disk has failed"
        ),
        Change::Elect | Change::Unmark => {}
    }
}

/// Resets the balancer's gauges on a node that is not the active controller.
pub(crate) fn clear_gauges(counters: &Counters) {
    publish(counters, &Status::default(), 0, 0);
}

fn publish(counters: &Counters, status: &Status, paused_partitions: usize, paused_ms: u64) {
    counters.balancer_paused_partitions.set(paused_partitions as u64);
    counters.balancer_paused_seconds.set(paused_ms / 1_000);
    counters.balancer_moves_planned.set(status.planned as u64);
    counters.balancer_bytes_planned.set(status.planned_bytes);
    counters.balancer_moves_active.set(status.active as u64);
    counters.balancer_paused.set(status.pause.is_some().into());
    counters.balancer_obstacles.set(status.obstacles.len() as u64);
}

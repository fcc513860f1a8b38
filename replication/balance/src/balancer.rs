//! The active controller's automatic balancer (decision 29).
//!
//! Each *round* turns the metadata and the nodes' reports into a few [`Action`]s. It runs on a
//! background thread, and the controller then discards the actions whose partitions have changed.
//!
//! A [`Balancer`] holds only what a new controller can do without. The moves that it has started are
//! marked in the metadata.

mod action;
mod batch;
mod history;
mod peak;
mod survey;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use millrace_replication::controller::automatic_move;
use millrace_replication::placement::{Availability, FullDirs};
use millrace_replication::{BrokerId, Image};
use millrace_wire::TopicPartition;

use crate::cluster::Role;
use crate::planner::{Obstacle, Reason};
pub use action::{Action, Cancellation, Change};
use batch::{LEADER_CHANGES_MAX, QueuedMove};
use history::History;
pub use history::SETTLING_ROUNDS;
use survey::{Survey, is_healthy};

/// Leaders move for the sake of totals only if this many consecutive plans ask for it.
const CONFIRMING_ROUNDS: u64 = 10;

/// The value of `millrace.balancer.mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Nothing is measured or planned.
    Off,
    /// Moves are planned and reported, but not started.
    Report,
    /// Moves are started.
    On,
}

/// The balancer's settings.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// What the balancer may do.
    pub mode: Mode,
    /// The time between two rounds, and between two reports of a node.
    pub interval_ms: u64,
    /// How long a node may be down before its replicas are replaced.
    pub down_timeout_ms: u64,
    /// The rate at which a node copies the backlog of its new replicas.
    pub bytes_per_second: u64,
}

/// The input of a round.
#[derive(Clone, Debug)]
pub struct Round {
    /// The monotonic time.
    pub now_ms: u64,
    /// The settings.
    pub settings: Settings,
    /// The controller's metadata.
    pub image: Arc<Image>,
    /// The log directories that are nearly full.
    pub full_dirs: FullDirs,
    /// The encoded [report](crate::load::LoadReport) of each node that has sent one recently.
    pub reports: BTreeMap<BrokerId, Bytes>,
}

/// Why the balancer starts no optional moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pause {
    /// This many nodes are down, which may be a network failure. They keep their replicas.
    Outage(usize),
    /// This node is stopping, or has been down for less than the timeout. It keeps its replicas.
    Restarting(BrokerId),
    /// A node or the controller has started recently, so more restarts may follow.
    Settling,
    /// Every partition lacks a leader, or has a replica that is out of sync.
    UnderReplicated,
    /// An operator has started a move recently, so more may follow.
    OtherMoves,
    /// The load of this node is unknown.
    NoReport(BrokerId),
}

impl fmt::Display for Pause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Outage(count) => write!(f, "{count} brokers are down"),
            Self::Restarting(id) => write!(f, "broker {id} is down and may be restarting"),
            Self::Settling => f.write_str("a broker or the controller has started recently"),
            Self::UnderReplicated => f.write_str("partitions are under-replicated"),
            Self::OtherMoves => f.write_str("other reassignments are in progress"),
            Self::NoReport(id) => write!(f, "broker {id} does not report its load"),
        }
    }
}

/// What a round has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Why optional moves wait.
    pub pause: Option<Pause>,
    /// The number of moves that had not started before this round.
    pub planned: usize,
    /// The bytes that those moves copy.
    pub planned_bytes: u64,
    /// The most urgent reason among them.
    pub reason: Option<Reason>,
    /// The number of the balancer's moves in flight.
    pub active: usize,
    /// The necessary moves that are impossible.
    pub obstacles: Vec<Obstacle>,
}

/// What has held up the balancer in its last round.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Waiting {
    /// The number of partitions that are not balanced because they are offline or under-replicated.
    pub partitions: usize,
    /// The first of those partitions.
    pub example: Option<TopicPartition>,
    /// Since when anything has waited while no replica was being moved. It needs [`Mode::On`].
    pub since_ms: Option<u64>,
}

/// The result of a round.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The changes that the controller is to make, at most one for each partition.
    pub actions: Vec<Action>,
    /// The findings.
    pub status: Status,
}

/// The balancer's state between rounds.
#[derive(Debug, Default)]
pub struct Balancer {
    history: History,
    /// The rest of the current plan. Planning again after half of a swap could undo that half.
    queue: Vec<QueuedMove>,
    /// The nodes that could receive replicas when `queue` was planned.
    receivers: Vec<BrokerId>,
    /// The number of consecutive plans that were discarded because traffic may only be fluctuating.
    unconfirmed_plans: u64,
    waiting: Waiting,
}

impl Balancer {
    /// Runs a round. Its cost is about linear in the number of replicas.
    ///
    /// Repairs come first, and discard the balancing plan. A pause stops only balancing, which also
    /// skips each unhealthy partition. Only [`Mode::On`] starts moves.
    pub fn run(&mut self, round: &Round) -> Outcome {
        let mode = round.settings.mode;
        let mut survey = Survey::take(round, &mut self.history);
        let mut actions = survey.cancellations(mode);
        if mode == Mode::Off {
            *self = Self::default();
            actions.extend(stale_marks(&round.image, &actions));
            return Outcome { actions, status: Status::default() };
        }

        let mut plan = survey.plan_repairs(round.settings.down_timeout_ms);
        let rebuilds = batch::rebuild(&mut plan, &mut survey, &round.settings);
        let mut repairs = batch::queue(&survey, plan.moves);
        let mut status = Status {
            pause: survey.pause,
            active: survey.own_moves.len(),
            obstacles: plan.obstacles,
            ..Status::default()
        };

        // In report mode no move starts, so an old plan would never end.
        if !repairs.is_empty() || mode == Mode::Report {
            self.queue.clear();
        }
        let is_balancing = repairs.is_empty() && survey.pause.is_none();
        let is_new_plan = is_balancing && self.update_queue(&mut survey, mode);

        let moves = if is_balancing { &mut self.queue } else { &mut repairs };
        status.planned = moves.len();
        status.planned_bytes = moves.iter().map(|queued| queued.bytes).sum();
        status.reason = moves.first().map(|queued| queued.reason);

        if mode == Mode::On {
            // A leader change disturbs the clients' traffic, which could cause another change. A
            // plan for traffic or leader counts, the last two reasons, must recur before it starts.
            let may_be_noise = status.reason >= Some(Reason::Traffic) && is_new_plan;
            if may_be_noise && self.unconfirmed_plans < CONFIRMING_ROUNDS {
                self.unconfirmed_plans += 1;
                moves.clear();
            } else {
                self.unconfirmed_plans = 0;
            }

            actions.extend(rebuilds);
            actions.extend(batch::start(moves, &mut survey, &mut self.history, &round.settings));
            if is_balancing {
                actions.extend(elections(&survey, &actions));
            }
        }
        actions.extend(stale_marks(&round.image, &actions));
        let outcome = Outcome { actions, status };
        self.record_waiting(round, &survey, &outcome);
        outcome
    }

    /// Returns what has held up the last round.
    pub const fn waiting(&self) -> &Waiting {
        &self.waiting
    }

    fn record_waiting(&mut self, round: &Round, survey: &Survey<'_>, outcome: &Outcome) {
        self.waiting.partitions = survey.unhealthy.len();
        self.waiting.example = survey.unhealthy.first().map(|index| {
            let (topic, partition) = survey.partitions[*index];
            TopicPartition::new(topic.name.to_string(), partition.index)
        });

        let Outcome { actions, status } = outcome;
        let has_work = status.pause.is_some()
            || !survey.unhealthy.is_empty()
            || !status.obstacles.is_empty()
            || status.active > 0
            || status.planned_bytes > 0;
        let is_moving = survey.advancing_moves().next().is_some()
            || actions.iter().any(|action| {
                matches!(action.change, Change::Move { bytes: 1.., .. } | Change::Rebuild(_))
            });
        if round.settings.mode == Mode::On && has_work && !is_moving {
            self.waiting.since_ms.get_or_insert(round.now_ms);
        } else {
            self.waiting.since_ms = None;
        }
    }

    /// Plans again once the previous plan has ended, or if other nodes can receive replicas now.
    /// Returns whether it did.
    fn update_queue(&mut self, survey: &mut Survey<'_>, mode: Mode) -> bool {
        survey.exclude_unhealthy();
        self.queue.retain(|queued| queued.is_healthy(survey.image));

        let members = survey.cluster.nodes.iter().filter(|node| node.role == Role::Member);
        let open = members.filter(|node| node.availability == Availability::Open);
        let receivers: Vec<_> = open.map(|node| node.id).collect();
        if receivers != self.receivers {
            self.receivers = receivers;
            self.queue.clear();
        }
        if !self.queue.is_empty() || survey.advancing_moves().next().is_some() {
            return false;
        }

        let plan = survey.plan_balance(&self.history);
        self.queue = batch::queue(survey, plan.moves);
        // Copying may take hours, so the other leaders are planned afterwards with newer rates.
        if mode == Mode::On && self.queue.iter().any(QueuedMove::copies) {
            self.queue.retain(QueuedMove::copies);
        }
        true
    }
}

/// Elects the preferred leaders, on which all plans are based. A partition that already has an
/// action in `taken` is skipped.
fn elections(survey: &Survey<'_>, taken: &[Action]) -> Vec<Action> {
    let displaced = survey.partitions.iter().filter(|(topic, partition)| {
        partition.replicas.first() != Some(&partition.leader)
            && !partition.is_reassigning()
            && is_healthy(partition)
            && !taken.iter().any(|action| action.is_for(topic, partition))
    });
    let actions = displaced.map(|(topic, partition)| Action::new(topic, partition, Change::Elect));
    actions.take(LEADER_CHANGES_MAX).collect()
}

/// Removes the marks of the moves that have ended or were replaced. A partition that already has an
/// action in `taken` is skipped.
fn stale_marks(image: &Image, taken: &[Action]) -> Vec<Action> {
    let stale = automatic_move::marked(image).filter(|(topic, partition)| {
        !automatic_move::is_in_flight(image, &topic.name, partition)
            && !taken.iter().any(|action| action.is_for(topic, partition))
    });
    stale.map(|(topic, partition)| Action::new(topic, partition, Change::Unmark)).collect()
}

//! The reasons for which leaders, ISRs and replicas change.

use std::fmt;

use millrace_replication::{BrokerId, Image};

use super::{Effect, Transition};
use crate::context::{AdminRequest, BrokerRequest};

/// Why a partition has changed. `Display` gives the clause that follows "because".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    Silent(BrokerId),
    ShuttingDown(BrokerId),
    Restarted(BrokerId),
    Crashed(BrokerId),
    Sick(BrokerId),
    Slow(BrokerId),
    DirectoryFailed(BrokerId),
    WantsFencing(BrokerId),
    Fenced(BrokerId),
    Ready(BrokerId),
    Unregistered(BrokerId),
    Lagging(BrokerId),
    Damaged(BrokerId),
    CaughtUp,
    Election,
    Reassignment,
    Reassigned,
    PreferredLeader,
    Leaderless,
    ReplicaReport,
    InternalTopic,
    Balancer,
    Unknown,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Silent(id) => write!(f, "broker {id} stopped sending heartbeats"),
            Self::ShuttingDown(id) => write!(f, "broker {id} is shutting down"),
            Self::Restarted(id) => write!(f, "broker {id} has restarted"),
            Self::Crashed(id) => write!(f, "broker {id} has restarted after an unclean shutdown"),
            Self::Sick(id) => write!(f, "broker {id} is stalled or unreachable"),
            Self::Slow(id) => write!(f, "other brokers find broker {id} slow"),
            Self::DirectoryFailed(id) => write!(f, "a log directory of broker {id} is offline"),
            Self::WantsFencing(id) => {
                write!(f, "broker {id} asked to be fenced, as for a full disk")
            }
            Self::Fenced(id) => write!(f, "broker {id} is fenced"),
            Self::Ready(id) => write!(f, "broker {id} is available again"),
            Self::Unregistered(id) => write!(f, "broker {id} was unregistered"),
            Self::Lagging(id) => {
                write!(f, "broker {id} exceeded replica.lag.time.max.ms or is slow")
            }
            Self::Damaged(id) => {
                write!(f, "the replica on broker {id} lacks records or cannot write")
            }
            Self::CaughtUp => write!(f, "a follower has caught up"),
            Self::Election => write!(f, "a client requested an election"),
            Self::Reassignment => write!(f, "a client changed the assignment"),
            Self::Reassigned => write!(f, "a reassignment has ended"),
            Self::PreferredLeader => {
                write!(f, "auto.leader.rebalance.enable prefers the first replica")
            }
            Self::Leaderless => write!(f, "the partition had no leader"),
            Self::ReplicaReport => {
                write!(f, "the new leader has the most complete log or more disk space")
            }
            Self::InternalTopic => write!(f, "an internal topic needs more replicas"),
            Self::Balancer => write!(f, "the balancer decided so"),
            Self::Unknown => write!(f, "the active controller decided so"),
        }
    }
}

impl Cause {
    /// Returns the cause of whatever a request changes in `image`.
    pub(crate) fn of_request(image: &Image, request: &AdminRequest) -> Self {
        let AdminRequest::Brokers(request) = request else { return Self::Unknown };

        #[expect(clippy::wildcard_enum_match_arm, reason = "the others change no partition")]
        match request {
            BrokerRequest::Register(request) => {
                Self::of_registration(image, request.broker.id, request.previous_epoch)
            }
            BrokerRequest::Heartbeat(request, observations, _) => {
                let id = request.broker;
                let Some(broker) = image.broker(id) else { return Self::Unknown };

                if broker.log_dirs.iter().any(|dir| request.offline_log_dirs.contains(dir)) {
                    Self::DirectoryFailed(id)
                } else if request.want_shut_down {
                    Self::ShuttingDown(id)
                } else if broker.fenced {
                    Self::Ready(id)
                } else if observations.health.is_sick {
                    Self::Sick(id)
                } else {
                    Self::WantsFencing(id)
                }
            }
            // `for_partition` corrects this for a proposal that does not only add followers.
            BrokerRequest::AlterPartitions { .. } => Self::CaughtUp,
            BrokerRequest::AssignReplicas { broker, .. } => Self::DirectoryFailed(*broker),
            BrokerRequest::Unregister(id) => Self::Unregistered(*id),
            BrokerRequest::ElectLeaders(..) => Self::Election,
            BrokerRequest::Reassign(..) => Self::Reassignment,
            _ => Self::Unknown,
        }
    }

    /// Returns whether a registering broker has restarted or crashed. Only one that has shut down
    /// cleanly knows the epoch of its previous registration.
    pub(crate) fn of_registration(image: &Image, id: BrokerId, previous_epoch: i64) -> Self {
        let is_clean = image.broker(id).is_none_or(|broker| broker.epoch == previous_epoch);
        if is_clean { Self::Restarted(id) } else { Self::Crashed(id) }
    }

    /// Refines the cause of a leader's proposals or of replica reports, which differs by partition.
    pub(super) fn for_partition(self, transition: Transition<'_>) -> Self {
        let before = transition.before;
        match (self, transition.departed()) {
            (Self::CaughtUp, _) if transition.replicas != before.replicas => Self::Reassigned,
            (Self::CaughtUp, Some(id)) => Self::Lagging(id),
            (Self::ReplicaReport, Some(id)) if before.leader != BrokerId::NONE => Self::Damaged(id),
            _ => self,
        }
    }

    /// Returns as much of the cause as the resulting image reveals.
    pub(super) fn observed(image: &Image, transition: Transition<'_>) -> Self {
        let before = transition.before;
        let has_new_leader = transition.leader != before.leader;
        if has_new_leader && before.leader == BrokerId::NONE {
            return Self::Leaderless;
        }
        if transition.replicas.len() < before.replicas.len() {
            return Self::Reassigned;
        }

        let departed = if has_new_leader { Some(before.leader) } else { transition.departed() };
        match departed.and_then(|id| image.broker(id)) {
            Some(broker) if broker.in_controlled_shutdown => Self::ShuttingDown(broker.id),
            Some(broker) if broker.fenced => Self::Fenced(broker.id),
            _ if transition.effect() == Some(Effect::IsrGrew) => Self::CaughtUp,
            _ => Self::Unknown,
        }
    }
}

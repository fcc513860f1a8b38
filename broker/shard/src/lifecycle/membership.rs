//! Decides from a node's stored state whether it may be its own controller.
//!
//! The settings say where to look for the other nodes. They never take a node out of the cluster
//! that its metadata directory belongs to. `docs/CLUSTER.md` lists the cases.

use std::collections::BTreeSet;
use std::fmt;

use millrace_collections::CollectTree as _;
use millrace_config::ConfigError;
use millrace_config::membership::NamedController;
use millrace_quorum::METADATA_DIRECTORY;
use millrace_quorum::election::{FILE_NAME, StoredElection};
use millrace_replication::control::read_kraft_voters;
use millrace_replication::{BrokerId, Image};

use crate::metadata::has_quorum;
use crate::setup::Setup;

/// The part of a metadata directory that concerns membership.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoredState<'a> {
    /// The metadata that has been read so far, committed or not.
    pub image: &'a Image,
    pub election: Option<&'a StoredElection>,
    /// Whether the metadata log has ever had a record.
    pub has_records: bool,
    /// Whether `kafka-storage.sh format` has left bootstrap records.
    pub is_formatted: bool,
}

/// Where a node's controller is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartMode {
    /// The node is the only voter, and writes its metadata log directly.
    OwnController,
    /// The node belongs to a cluster that was formed with `--join`.
    JoinedQuorum,
    /// The node belongs to a quorum that uses controller listeners.
    ControllerQuorum,
}

/// The settings would separate a node from its cluster.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum MembershipError {
    /// The settings lack a majority of these voters of a static quorum.
    VotersDropped(BTreeSet<BrokerId>),
    /// The node cannot take part in its quorum, because of this error in its settings.
    Unreachable(ConfigError),
}

impl fmt::Display for MembershipError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("this node is a member of a cluster and must not run alone: ")?;
        match self {
            Self::VotersDropped(voters) => {
                let ids: Vec<_> = voters.iter().map(ToString::to_string).collect();
                write!(
                    f,
                    "its quorum includes nodes {}; restore controller.quorum.voters. If the other \
                     voters are gone for good, list the remaining ones and delete \
                     {METADATA_DIRECTORY}/{FILE_NAME}",
                    ids.join(", ")
                )
            }
            Self::Unreachable(reason) => write!(f, "{reason}"),
        }
    }
}

impl StoredState<'_> {
    /// Returns the mode of a node whose settings name no quorum of several controllers.
    pub(super) fn start_mode(&self, setup: &Setup) -> Result<StartMode, MembershipError> {
        if self.is_joined(setup) {
            return Ok(StartMode::JoinedQuorum);
        }

        let quorum = &setup.controller_quorum;
        let own_id = BrokerId(setup.node_id);
        let is_sole_voter = match self.dynamic_voters() {
            Some(voters) => voters == [own_id],
            None => self.is_sole_static_voter(own_id, quorum.named)?,
        };

        // `membership` is an error if the settings do not suffice to run in a quorum.
        if !is_sole_voter {
            return match &quorum.membership {
                Ok(_) => Ok(StartMode::ControllerQuorum),
                Err(reason) => Err(MembershipError::Unreachable(reason.clone())),
            };
        }

        if quorum.membership.is_ok() && self.has_observers(own_id) {
            Ok(StartMode::ControllerQuorum)
        } else {
            Ok(StartMode::OwnController)
        }
    }

    /// Whether the node is part of a cluster that was formed with `--join`, other than as its only
    /// controller.
    pub(super) fn is_joined(&self, setup: &Setup) -> bool {
        let own_id = BrokerId(setup.node_id);
        let is_follower = self.election.is_some_and(|election| {
            election.is_dynamic && election.state.leader.is_some_and(|leader| leader != own_id)
        });
        let may_have_sole_other_voter =
            self.dynamic_voters().is_none_or(|voters| voters.len() == 1 && voters != [own_id]);
        // Only controllers with listeners of their own register.
        let uses_controller_listener = setup.controller_quorum.membership.is_ok()
            && (!self.has_records || self.image.controllers().next().is_some());

        has_quorum(setup, self.image)
            || (is_follower && may_have_sole_other_voter && !uses_controller_listener)
    }

    /// Returns the voters that the metadata log lists (KIP-853), if it has a voter set.
    fn dynamic_voters(&self) -> Option<Vec<BrokerId>> {
        // A voter set that cannot be read does not make this node the only voter.
        let voters = read_kraft_voters(self.image.quorum().voters.as_ref()?).unwrap_or_default();
        Some(voters.iter().map(|voter| voter.id).collect())
    }

    /// Whether this node is the only voter, for a directory whose metadata has no voter set.
    /// `named` is the controller that the settings name.
    fn is_sole_static_voter(
        &self,
        own_id: BrokerId,
        named: NamedController,
    ) -> Result<bool, MembershipError> {
        let mut voters = BTreeSet::from([own_id]);
        if let Some(election) = self.election {
            voters.extend(election.known_voters());
            // A node that found a static quorum through bootstrap servers has not listed its voters.
            if election.static_voters.is_empty() {
                voters.extend(self.image.controllers().map(|controller| controller.id));
            }
        }

        match named {
            NamedController::None | NamedController::OwnId if voters.len() > 1 => {
                Err(MembershipError::VotersDropped(voters))
            }
            NamedController::None | NamedController::OwnId => Ok(true),
            _ if voters.len() > 1 => Ok(false),
            // A directory that was formatted without voters is meant to join an existing quorum.
            NamedController::OwnAddress => Ok(self.has_records || !self.is_formatted),
            // Records without another voter mean that this node has been its own controller, and
            // settings never take a node out of its cluster. An empty directory joins the named one.
            NamedController::OtherAddress => Ok(self.has_records),
        }
    }

    /// Whether other nodes have followed this sole voter by Raft. They may hold records that it has
    /// lost, so it needs a new epoch before it appends again.
    fn has_observers(&self, own_id: BrokerId) -> bool {
        // Only a process that runs a quorum registers in both roles.
        let incarnation = self.image.broker(own_id).map(|broker| broker.incarnation_id);
        let has_other_brokers = self.image.brokers().any(|broker| broker.id != own_id);
        let is_voter_defined = self.image.quorum().voters.is_some();
        self.image.controllers().any(|controller| {
            if controller.id == own_id {
                has_other_brokers && Some(controller.incarnation_id) == incarnation
            } else {
                is_voter_defined
            }
        })
    }
}

/// Checks that `controller.quorum.voters` keeps a majority of the voters of the last election.
/// Otherwise the voters that it omits could elect a second leader.
pub(super) fn check_static_voters(
    setup: &Setup,
    election: &StoredElection,
) -> Result<(), MembershipError> {
    let configured = setup.controller_role().map_or(&[][..], |role| &role.voters);
    if configured.is_empty() || election.is_dynamic {
        return Ok(());
    }

    let stored: BTreeSet<_> = election.known_voters().collect_tree();
    let kept = configured.iter().filter(|voter| stored.contains(&voter.id)).count();
    if !stored.is_empty() && kept <= stored.len() / 2 {
        return Err(MembershipError::VotersDropped(stored));
    }
    Ok(())
}

//! Settings that name fewer controllers than a node's cluster has.

use millrace_config::ControllerQuorum;
use millrace_config::membership::{NamedController, StaticVoter};
use millrace_io::WallMs;
use millrace_quorum::{METADATA_DIRECTORY, snapshot};
use millrace_replication::control::{Voter, kraft_version, kraft_voters};
use millrace_replication::{BrokerId, Image, ImageDraft};
use millrace_shard::setup::Setup;
use millrace_wire::Uuid;

use super::{CLUSTER_ID, LISTENERS, Node, id_of};
use crate::cluster::Plant;
use crate::cluster::terms::{Control, Naming};

impl Node {
    /// Replaces the complete list of controllers in the settings of the next process.
    pub(super) fn apply_naming(&mut self, setup: &mut Setup) {
        let was_misconfigured = std::mem::take(&mut self.is_misconfigured);
        let naming = self.terms.naming();
        // Only a node whose disk shows its membership can notice a shortened list. After a
        // refused start, it gets the complete list again.
        let is_shortened = naming == Naming::Shortened
            && self.has_served
            && !was_misconfigured
            && self.rng.chance_per_mille(500);
        if is_shortened && self.terms.control == Control::Joined {
            setup.membership = None;
        }
        if naming == Naming::Formatted && self.incarnations == 0 {
            self.format(setup);
        }

        let Some(membership) = &mut setup.membership else { return };
        let Some(role) = &mut membership.controller_role else { return };
        let named = match naming {
            Naming::Shortened if is_shortened => {
                self.is_misconfigured = true;
                role.voters.retain(|voter| voter.id == id_of(self.index));
                NamedController::OwnId
            }
            Naming::Complete | Naming::Shortened => return,
            Naming::SoleVoter => NamedController::OwnId,
            Naming::Formatted => {
                role.voters.clear();
                let has_server = !role.has_broker || self.rng.chance_per_mille(700);
                membership.controllers.truncate(usize::from(has_server));
                if has_server { NamedController::OtherAddress } else { NamedController::None }
            }
        };

        // The settings alone do not make such a node a member. Startup decides that.
        if role.has_broker {
            setup.controller_quorum = ControllerQuorum::new(named, Ok(membership.clone()));
            setup.membership = None;
        }
    }

    /// Gives a controller the files of `kafka-storage.sh format --initial-controllers`.
    fn format(&mut self, setup: &Setup) {
        let Some(role) = self.membership().and_then(|membership| membership.controller_role) else {
            return;
        };
        let own_id = id_of(self.index);
        let voters = role.voters.into_iter().map(|StaticVoter { id, host, port }| Voter {
            id,
            directory_id: directory_id(id),
            endpoints: vec![(LISTENERS[1].to_owned(), host, port)],
            kraft_versions: (0, 1),
        });
        let mut voters: Vec<_> = voters.collect();
        if self.terms.plant == Plant::ForgottenVoters {
            voters.retain(|voter| voter.id == own_id);
        }

        let mut draft = ImageDraft::new(&Image::empty());
        for record in [kraft_version(1), kraft_voters(&voters)] {
            draft.replay_control(&record.key, &record.value).expect("a valid record");
        }
        let content = snapshot::write(draft.image(), WallMs(0)).expect("no open transaction");
        let properties = format!(
            "version=1\ncluster.id={CLUSTER_ID}\nnode.id={own_id}\ndirectory.id={}\n",
            directory_id(own_id)
        );

        let directory = &setup.log_dirs[0].path;
        let disk = self.world.disk_mut();
        disk.put(directory.join("meta.properties"), properties.into_bytes());
        disk.put(directory.join(METADATA_DIRECTORY).join(snapshot::name(0, 0)), content.to_vec());
    }

    /// Whether the node serves clients outside the quorum that it belongs to.
    pub(in crate::cluster) fn runs_alone(&self) -> bool {
        let needs_quorum = match self.terms.control {
            Control::Played | Control::First => false,
            Control::Joined => self.index > 0,
            Control::Configured => self.index >= self.terms.nodes - self.terms.voters(),
        };
        // A dynamic quorum ignores the shortened list.
        let is_alone = self
            .quorum()
            .is_none_or(|quorum| self.is_misconfigured && quorum.voters().all.len() == 1);
        needs_quorum && self.is_serving() && is_alone
    }
}

fn directory_id(node: BrokerId) -> Uuid {
    Uuid(1_000 + u128::from(node.0.unsigned_abs()))
}

//! Moves the votes of a cluster that was formed with `--join`, so that its quorum survives any rack.
//!
//! The active controller describes the nodes to [`placement::plan`], and passes each step to Raft like
//! an operator's request. A step that fails is planned again at the next check.

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::CollectTree as _;
use millrace_config::setting;
use millrace_io::Mono;
use millrace_logging::target;
use millrace_quorum::placement::{self, MANUAL_NODES, Node, Plan, State, Step, VOTERS_MIN};
use millrace_quorum::{Ack, Description, NO_TICKET, ReplicaDescription, Request, VoterKey};
use millrace_replication::control::Voter;
use millrace_replication::controller::{AlterConfig, AlterOp, AlterResource, Mode};
use millrace_replication::placement::{assumed_racks, drained_nodes};
use millrace_replication::{BrokerId, ConfigResource};
use tracing::info;

use crate::context::{AdminRequest, Recipient};
use crate::metadata::MetadataMut;
use crate::metadata::quorum::QuorumNode;
use crate::settings::topic_config;

/// A node is in sync if it had the whole metadata log this recently.
const IN_SYNC_MS: u64 = 2_000;
/// Votes move once the same voters have been planned for this long. A node that was already dead when
/// they were first planned is no longer in sync by then.
const STABLE_MS: u64 = 3_000;

/// What the leader of one epoch remembers between two checks.
#[derive(Debug, Default)]
pub(super) struct VoterPlacement {
    epoch: i32,
    /// Since when each voter has not been in sync.
    lagging: BTreeMap<BrokerId, Mono>,
    /// The planned voters, and since when they have been the same.
    target: Option<(BTreeSet<BrokerId>, Mono)>,
    logged: Option<Step>,
}

impl VoterPlacement {
    /// Returns the plan's step once the plan is stable.
    fn confirm(&mut self, now: Mono, plan: Option<Plan>) -> Option<Step> {
        let Some(Plan { voters, step: Some(step) }) = plan else {
            self.target = None;
            self.logged = None;
            return None;
        };

        self.target.take_if(|(earlier, _)| *earlier != voters);
        let (_, since) = self.target.get_or_insert((voters, now));
        (since.plus_ms(STABLE_MS) <= now).then_some(step)
    }
}

impl MetadataMut<'_> {
    /// Gives or takes one vote, if the racks require that.
    pub(super) fn place_voters(&mut self) {
        let Some(quorum) = self.placed_quorum() else { return };
        let plan = self.plan_voters(&quorum);
        let Some(step) = self.state.voter_placement.confirm(self.cx.now.mono, plan) else { return };
        let Some(request) = self.request_for(&quorum, step) else { return };

        if self.state.voter_placement.logged.replace(step) != Some(step) {
            let change = match step {
                Step::Add(id) => format!("giving node {id} a vote"),
                Step::Remove(id) => format!("removing the vote of node {id}"),
            };
            info!(target: target::QUORUM, "{change}, so that the quorum survives the loss of any rack");
        }
        if let Some(log) = self.state.quorum.as_deref_mut().and_then(QuorumNode::log) {
            log.on_request(self.cx.now, &mut self.cx.ops, NO_TICKET, request);
        }
        self.settle_quorum();
    }

    /// Whether the racks allow the vote that a joining node requests.
    pub(super) fn racks_allow_vote(&mut self, id: BrokerId) -> bool {
        let Some(quorum) = self.placed_quorum() else { return true };
        let count = quorum.voters.len();
        let Some(plan) = self.plan_voters(&quorum) else {
            // While one of three racks is down, a new pair could give another rack the majority.
            let racks: BTreeSet<_> =
                self.cx.image.brokers().filter_map(|broker| broker.rack.as_deref()).collect_tree();
            let may_lack_rack =
                racks.len() >= VOTERS_MIN && !self.state.voter_placement.lagging.is_empty();
            return count < VOTERS_MIN || count.is_multiple_of(2) || !may_lack_rack;
        };

        // A node is not ready while it could complete a pair, so it must not be refused for long.
        if self.manual_nodes().contains(&id) {
            return count.is_multiple_of(2) && plan.voters.len() == count;
        }
        let completes_pair = count.is_multiple_of(2) && plan.step.is_none();
        count < VOTERS_MIN || completes_pair || plan.voters.contains(&id)
    }

    /// Adds a node to [`MANUAL_NODES`] if `request` is an operator's decision about its vote.
    ///
    /// Draining a node and replacing a dead voter are no such decisions. Neither is a vote from
    /// `millrace cluster`, which names no address.
    pub(super) fn record_manual_vote(&mut self, request: &Request) {
        let (id, is_addition) = if let Request::RemoveVoter(key) = request {
            (key.id, false)
        } else if let Request::AddVoter { voter, ack: Ack::Committed } = request
            && !voter.endpoints.is_empty()
        {
            (voter.id, true)
        } else {
            return;
        };

        let Some(quorum) = self.placed_quorum() else { return };
        let has_id = |replica: &&ReplicaDescription| replica.key.id == id;
        let is_decision = match quorum.voters.iter().find(has_id) {
            // A node on a new disk fetches as an observer, and removes its former self.
            Some(voter) => {
                !is_addition && self.is_in_sync(voter) && self.observer(&quorum, id).is_none()
            }
            None => is_addition && self.observer(&quorum, id).is_some(),
        };
        if is_decision && !drained_nodes(&self.cx.image).contains(&id) {
            self.add_manual_node(id);
        }
    }

    fn add_manual_node(&mut self, id: BrokerId) {
        let mut ids = self.manual_nodes();
        if !ids.insert(id) {
            return;
        }
        info!(target: target::QUORUM, "an operator changes the vote of node {id}; adding it to {MANUAL_NODES}");

        let value = Some(ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(","));
        let changes =
            vec![AlterConfig { name: MANUAL_NODES.to_owned(), op: AlterOp::Append, value }];
        let resources =
            vec![AlterResource { resource: ConfigResource::cluster_default(), changes }];

        // A message would arrive after the change of the voters, which may end this leadership.
        let ticket = self.cx.ticket(self.state.requests.insert(None), Recipient::Metadata.item());
        self.on_admin_request(
            ticket,
            AdminRequest::IncrementalAlterConfigs(resources, Mode::Apply),
            None,
        );
    }

    fn manual_nodes(&self) -> BTreeSet<BrokerId> {
        let view = topic_config::view(&self.cx.setup, &self.cx.image);
        let ids = view.list(setting!("millrace.quorum.manual.nodes"));
        ids.iter().filter_map(|id| id.parse().ok().map(BrokerId)).collect_tree()
    }

    /// Describes the quorum, if this node leads it and its voters are placed by rack.
    fn placed_quorum(&self) -> Option<Description> {
        let is_placed = self.cx.setup.controller_role().is_none()
            && self.state.has_controller()
            && self.cx.is_serving()
            && self.cx.image.brokers().any(|broker| broker.rack.is_some());
        self.state.quorum_log().filter(|_| is_placed)?.quorum().describe(self.cx.now.mono).ok()
    }

    /// Returns `None` if no choice of voters survives every rack, or a voter has not registered.
    fn plan_voters(&mut self, quorum: &Description) -> Option<Plan> {
        let mut states = self.observe_voters(quorum);
        let drained = drained_nodes(&self.cx.image);
        for observer in quorum.observers.iter().filter(|observer| self.is_in_sync(observer)) {
            let VoterKey { id, directory_id } = observer.key;
            // Only a node that runs Raft reports its directory to a probe.
            if self.state.probes.directory_of(id) == Some(directory_id) && !drained.contains(&id) {
                states.entry(id).or_insert(State::Observer);
            }
        }

        let manual = self.manual_nodes();
        let racks = assumed_racks(
            self.cx.image.brokers().map(|broker| (broker.id, broker.rack.as_deref())),
        );
        let nodes = states.into_iter().map(|(id, state)| {
            // The rack of a lost voter does not matter, because that voter is never chosen.
            let rack = racks.get(&id).copied().or((state == State::LostVoter).then_some(""))?;
            Some(Node { id, rack, state, is_manual: manual.contains(&id) })
        });
        placement::plan(&nodes.collect::<Option<Vec<_>>>()?)
    }

    /// Records which voters lag, and returns the state of each.
    fn observe_voters(&mut self, quorum: &Description) -> BTreeMap<BrokerId, State> {
        if self.state.voter_placement.epoch != quorum.epoch {
            self.state.voter_placement =
                VoterPlacement { epoch: quorum.epoch, ..VoterPlacement::default() };
        }

        let now = self.cx.now.mono;
        let earlier = std::mem::take(&mut self.state.voter_placement.lagging);
        let mut states = BTreeMap::new();
        for voter in &quorum.voters {
            let id = voter.key.id;
            let state = if self.is_in_sync(voter) {
                if id == quorum.leader { State::Leader } else { State::Voter }
            } else {
                let since = earlier.get(&id).copied().unwrap_or(now);
                self.state.voter_placement.lagging.insert(id, since);
                let is_lost = since.plus_ms(self.cx.settings.balancer.down_timeout_ms) <= now;
                if is_lost { State::LostVoter } else { State::LaggingVoter }
            };
            states.insert(id, state);
        }
        states
    }

    fn has_caught_up(&self, replica: &ReplicaDescription) -> bool {
        replica.last_caught_up.is_some_and(|at| at.plus_ms(IN_SYNC_MS) > self.cx.now.mono)
    }

    /// Whether a node has the metadata log, and is neither starting nor stopping.
    fn is_in_sync(&self, replica: &ReplicaDescription) -> bool {
        let broker = self.cx.image.broker(replica.key.id);
        self.has_caught_up(replica)
            && broker.is_some_and(|broker| !broker.fenced && !broker.in_controlled_shutdown)
    }

    /// Returns the key of the process that currently fetches under `id` without a vote.
    fn observer(&self, quorum: &Description, id: BrokerId) -> Option<VoterKey> {
        let with_id = quorum.observers.iter().filter(|observer| observer.key.id == id);
        let (at, key) =
            with_id.filter_map(|observer| Some((observer.last_fetch?, observer.key))).max()?;
        (at.plus_ms(IN_SYNC_MS) > self.cx.now.mono).then_some(key)
    }

    /// Returns `None` if a new voter does not have the quorum's listener, as while that is changed.
    fn request_for(&self, quorum: &Description, step: Step) -> Option<Request> {
        match step {
            Step::Add(id) => {
                let endpoint =
                    self.cx.image.broker(id)?.endpoint(self.cx.setup.quorum_listener())?;
                let voter = Voter {
                    id,
                    directory_id: self.state.probes.directory_of(id)?,
                    endpoints: vec![(endpoint.name.clone(), endpoint.host.clone(), endpoint.port)],
                    kraft_versions: (0, 1),
                };
                Some(Request::AddVoter { voter, ack: Ack::Committed })
            }
            Step::Remove(id) => {
                let voter = quorum.voters.iter().find(|voter| voter.key.id == id)?;
                Some(Request::RemoveVoter(voter.key))
            }
        }
    }
}

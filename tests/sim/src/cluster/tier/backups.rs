//! The operator's steps around a restore, and a group whose offset it brings back.

use millrace_net::ErrorCode;
use millrace_replication::ResourceType;
use millrace_replication::controller::tier::SUPERSEDED;
use millrace_requests as requests;
use millrace_tier::restore::{self, Mode, Options, Outcome, Plan};

use super::{Checked, Run, TIERED};
use crate::cluster::node::Node;
use crate::cluster::rules::Rules;
use crate::cluster::script::{Script as _, Target};
use crate::setup::LOG_DIR;

/// The paths and the contents of a disk's files.
pub type Files = Vec<(String, Vec<u8>)>;

const GROUP: &str = "application";

impl Run {
    /// Returns the options of a restore onto a node's disk.
    pub fn restore_options(mode: Mode) -> Options {
        Options { mode, ..Options::new(LOG_DIR) }
    }

    /// Returns what a restore would bring back now.
    pub fn plan_restore(&mut self) -> Checked<Plan> {
        self.plan_restore_with(Options::new(LOG_DIR))
    }

    /// Runs a restore, and returns its files instead of starting a node on them.
    pub fn run_restore(&mut self, options: Options) -> Checked<(Outcome, Files)> {
        let plan = self.plan_restore_with(options)?;
        self.execute_restore(plan)
    }

    /// Plans a restore that may be executed later.
    pub fn plan_restore_with(&mut self, options: Options) -> Checked<Plan> {
        self.command(|io| async move { Plan::read(&io, &options).await })
    }

    /// Like [`Self::run_restore`], with an earlier plan.
    pub fn execute_restore(&mut self, plan: Plan) -> Checked<(Outcome, Files)> {
        let outcome = self.command(|io| async move { restore::execute(&io, plan).await })?;
        let files = std::mem::take(&mut self.checks.files).into_iter();
        Ok((
            outcome,
            files.map(|(path, bytes)| (path.display().to_string(), bytes.into())).collect(),
        ))
    }

    /// Copies the disk of a single node.
    pub fn copy_disk(&self) -> Files {
        self.cluster.nodes[0].copy_disk()
    }

    /// Restarts a single node on these files.
    pub fn start_on(&mut self, files: &Files) -> Checked {
        self.without(0, |run| run.cluster.nodes[0].restore_disk(files));
        // The files may hold older metadata, so the invariants' history no longer applies.
        self.cluster.rules = Rules::default();
        self.wait("the node serves", |run| run.cluster.nodes[0].is_serving())
    }

    /// Makes the checks expect a restore that has shortened the tiered topic, or left it out.
    pub fn expect_end(&mut self, outcome: &Outcome) {
        let restored = outcome.partitions.iter().find(|survey| &*survey.topic == TIERED);
        self.model.truncate(restored.map_or(0, |survey| survey.manifest.end.0));
        self.checks.manifests.tiered = restored.map(|survey| survey.manifest.clone());
    }

    /// Makes all of one node's requests to the object store fail.
    pub fn disconnect_from_store(&mut self, node: usize) {
        let unreachable = millrace_world::Store::default();
        unreachable.lock().faults.unavailable = 1_000;
        self.cluster.nodes[node].world.set_store(unreachable);
    }

    /// Returns whether a node reports that it cannot use the store.
    pub fn is_failing(&self) -> bool {
        self.cluster.nodes.iter().flat_map(Node::counters).any(|shard| shard.tier_failing.get() > 0)
    }

    /// Returns whether every node reports that its cluster was replaced.
    pub fn is_replaced(&self) -> bool {
        self.cluster
            .nodes
            .iter()
            .all(|node| node.counters().any(|shard| shard.tier_replaced.get() > 0))
    }

    /// Chooses the cluster's metadata over the newest backup.
    pub fn supersede_backup(&mut self) -> Checked {
        let newest = self.plan_restore()?.catalog.backup;
        self.configure_broker("", SUPERSEDED, &newest.to_string())
    }

    /// Sets a dynamic setting of the broker with this id, or of all if it is empty.
    pub fn configure_broker(&mut self, id: &str, name: &str, value: &str) -> Checked {
        let request = requests::alter_configs(ResourceType::Broker, id, &[(name, value)]);
        self.execute(Target::Leader(TIERED, 0), &request, 1).map(drop)
    }

    /// Commits an offset of the tiered topic, and waits until the store has the commit.
    pub fn commit_and_upload(&mut self, committed_offset: i64) -> Checked {
        let find = requests::find_coordinator(requests::GROUP_KEY, GROUP);
        let found = self.retry(Target::Leader(TIERED, 0), &find, 3, |response| {
            if response.node_id < 0 { ErrorCode::CoordinatorNotAvailable.code() } else { 0 }
        })?;
        let coordinator = usize::try_from(found.node_id).expect("it is not negative") - 1;
        let before = self.uploaded_commits()?;

        let request = requests::commit_offset(GROUP, TIERED, 0, committed_offset);
        self.execute(Target::Node(coordinator), &request, 8)?;
        self.until("the commit is uploaded", |run| {
            Ok((run.uploaded_commits()? > before).then_some(()))
        })
    }

    /// Returns the offset of the tiered topic at which a single node lets the group continue.
    pub fn committed_offset(&mut self) -> Checked<i64> {
        let request = requests::fetch_offset(GROUP, TIERED, 0);
        let response = self.execute(Target::Leader(TIERED, 0), &request, 7)?;
        Ok(response.topics[0].partitions[0].committed_offset)
    }

    /// Returns the sum of the uploaded end offsets of the partitions with group state.
    fn uploaded_commits(&mut self) -> Checked<i64> {
        let partitions = self.plan_restore()?.partitions.into_iter();
        let groups = partitions.filter(|survey| millrace_tier::has_group_state(&survey.topic));
        Ok(groups.map(|survey| survey.manifest.end.0).sum())
    }
}

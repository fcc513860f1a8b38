//! Chooses voters so that a majority survives the loss of any rack.
//!
//! That needs three racks. With fewer, no choice helps, and the voters stay as they are. A plan is
//! derived from the current state alone, so a new leader completes what its predecessor has begun.

use std::collections::BTreeSet;

use millrace_collections::CollectTree as _;
use millrace_replication::BrokerId;

use crate::VOTERS_MAX;

/// The cluster-wide setting that lists the nodes whose votes placement neither gives nor takes.
pub const MANUAL_NODES: &str = "millrace.quorum.manual.nodes";
/// The fewest voters that tolerate a failure.
pub const VOTERS_MIN: usize = 3;

/// A node's part in the quorum. The variants are in the order in which nodes get a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// The node leads the quorum.
    Leader,
    /// The node votes, and has caught up.
    Voter,
    /// The node votes, but lags or is down. It may be restarting, so no vote moves meanwhile.
    LaggingVoter,
    /// The node does not vote, has caught up, and may be given a vote.
    Observer,
    /// The node votes, but has been down for so long that it is to be replaced.
    LostVoter,
}

/// A voter, or a node that could become one.
#[derive(Clone, Copy, Debug)]
pub struct Node<'a> {
    /// The node's id.
    pub id: BrokerId,
    /// The node's rack.
    pub rack: &'a str,
    /// The node's part in the quorum.
    pub state: State,
    /// Whether the operator has decided if the node votes.
    pub is_manual: bool,
}

impl Node<'_> {
    fn votes(&self) -> bool {
        self.state != State::Observer
    }
}

/// A change of the voter set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The node gets a vote.
    Add(BrokerId),
    /// The node loses its vote.
    Remove(BrokerId),
}

/// The result of [`plan`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The nodes that should vote.
    pub voters: BTreeSet<BrokerId>,
    /// The next change, if one is both needed and safe now.
    pub step: Option<Step>,
}

/// Plans five voters that survive any rack, or else three. Returns `None` if there are no such voters.
pub fn plan(nodes: &[Node<'_>]) -> Option<Plan> {
    let target = choose(nodes, VOTERS_MAX).or_else(|| choose(nodes, VOTERS_MIN))?;
    let current: Vec<_> = nodes.iter().copied().filter(Node::votes).collect();
    let ids = |nodes: &[Node<'_>]| nodes.iter().map(|node| node.id).collect_tree::<BTreeSet<_>>();
    if current.len() >= target.len() && survives_any_rack(&current) {
        return Some(Plan { voters: ids(&current), step: None });
    }

    let voters = ids(&target);
    let step = if current.iter().any(|node| node.state == State::LaggingVoter) {
        None
    } else if current.len() <= target.len() {
        // A successor is added first, so that the quorum never has fewer voters than it ends with.
        target.iter().find(|node| !node.votes()).map(|node| Step::Add(node.id))
    } else {
        let surplus = current.iter().filter(|node| !voters.contains(&node.id));
        let urgency = |node: &&Node<'_>| (node.state, count_in_rack(&current, node));
        surplus.max_by_key(urgency).map(|node| Step::Remove(node.id))
    };
    Some(Plan { voters, step })
}

/// Chooses `count` voters that survive any rack, and keeps as many of the current ones as it can.
fn choose<'a>(nodes: &[Node<'a>], count: usize) -> Option<Vec<Node<'a>>> {
    let (mut chosen, mut free): (Vec<Node<'a>>, Vec<Node<'a>>) =
        nodes.iter().partition(|node| node.is_manual);
    chosen.retain(Node::votes);

    while chosen.len() < count {
        free.retain(|node| count_in_rack(&chosen, node) < count / 2);
        let rank = |node: &&Node<'_>| (node.state, count_in_rack(&chosen, node), node.id);
        let next = *free.iter().min_by_key(rank)?;
        free.retain(|node| node.id != next.id);
        chosen.push(next);
    }
    survives_any_rack(&chosen).then_some(chosen)
}

/// Whether no voter is lost, and those outside any one rack are a majority.
fn survives_any_rack(voters: &[Node<'_>]) -> bool {
    let is_in_minority = |node| 2 * count_in_rack(voters, node) < voters.len();
    voters.iter().all(|node| node.state != State::LostVoter && is_in_minority(node))
}

fn count_in_rack(nodes: &[Node<'_>], node: &Node<'_>) -> usize {
    nodes.iter().filter(|other| other.rack == node.rack).count()
}

//! Tests the choice of voters by rack.

use millrace_quorum::placement::{Node, State, Step, plan};
use millrace_replication::BrokerId;

/// Returns a node in the rack of each letter. The first `voters` vote, and the very first leads.
fn cluster(racks: &str, voters: usize) -> Vec<Node<'_>> {
    let node = |(index, id)| {
        let state = match index {
            0 => State::Leader,
            _ if index < voters => State::Voter,
            _ => State::Observer,
        };
        Node { id: BrokerId(id), rack: &racks[index..=index], state, is_manual: false }
    };
    (0..racks.len()).zip(0..).map(node).collect()
}

/// Takes all steps, and returns the rack of each voter, with a dot for each other node.
fn settle(mut nodes: Vec<Node<'_>>) -> String {
    for _ in 0..10 {
        match plan(&nodes).and_then(|plan| plan.step) {
            Some(Step::Add(id)) => nodes[id.0 as usize].state = State::Voter,
            Some(Step::Remove(id)) => {
                let node = &mut nodes[id.0 as usize];
                // A lost node cannot get its vote back.
                node.is_manual = node.state == State::LostVoter;
                node.state = State::Observer;
            }
            None => {
                let shown = nodes
                    .iter()
                    .map(|node| if node.state == State::Observer { "." } else { node.rack });
                return shown.collect();
            }
        }
        assert!(nodes.iter().filter(|node| node.state <= State::Voter).count() >= 3, "{nodes:?}");
    }
    panic!("the voters never settle: {nodes:?}");
}

#[test]
fn voters_move_only_as_far_as_the_loss_of_a_rack_requires() {
    for (racks, voters, expected) in [
        ("aaabbbccc", 5, "aa.bb.c.."),
        ("aabc", 3, "a.bc"),
        ("aaabc", 5, "a..bc"),
        ("abcab", 3, "abcab"),
        ("aabbcde", 5, "aabbc.."),
        ("aabbcc", 6, "aabbcc"),
        ("aaaaab", 5, "aaaaa."),
    ] {
        assert_eq!(settle(cluster(racks, voters)), expected);
    }
}

#[test]
fn voters_of_any_three_racks_survive_each_and_keep_their_leader() {
    for number in 0..4_usize.pow(6) {
        let names = ['a', 'b', 'c', 'd'];
        let racks: String = (0..6).map(|node| names[(number >> (2 * node)) % 4]).collect();
        if names.iter().filter(|name| racks.contains(**name)).count() < 3 {
            continue;
        }

        // The even numbers are what an interrupted change leaves.
        for voters in 3..=6 {
            let settled = settle(cluster(&racks, voters));
            let count = settled.matches(names).count();
            let survives = names.iter().all(|name| 2 * settled.matches(*name).count() < count);
            assert!(survives && !settled.starts_with('.'), "{racks} with {voters}: {settled}");
        }
    }
}

#[test]
fn no_vote_moves_while_a_voter_lags() {
    let mut nodes = cluster("aaabbc", 5);
    nodes[4].state = State::LaggingVoter;
    assert_eq!(settle(nodes), "aaabb.");
}

#[test]
fn lost_voter_is_replaced_but_a_lost_rack_is_not() {
    for (racks, lost, expected) in
        [("aabbcc", 4..5, "aabb.c"), ("aabbc", 3..4, "a.b.c"), ("aabbccc", 2..4, "aabbc..")]
    {
        let mut nodes = cluster(racks, 5);
        for node in &mut nodes[lost] {
            node.state = State::LostVoter;
        }
        assert_eq!(settle(nodes), expected);
    }
}

#[test]
fn operators_choices_stay() {
    for (manual, expected) in
        [(2..3, "a.abbc."), (5..6, "aa.bb.c"), (0..3, "aaabb.."), (5..7, "aaabb..")]
    {
        let mut nodes = cluster("aaabbcc", 5);
        for node in &mut nodes[manual] {
            node.is_manual = true;
        }
        assert_eq!(settle(nodes), expected);
    }
}

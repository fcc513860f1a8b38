//! Regression tests for quorum bugs that violate no invariant of the simulation, because most only
//! cost an election or time.
//!
//! Each test feeds one node the messages that the others would send. `tests/mutants/cluster.py`
//! plants the published bugs.

use bytes::Bytes;
use millrace_io::Mono;
use millrace_quorum::{
    Action, Batch, Config, Control, Epochs, Fetch, History, Joining, LogEnd, Quorum, Request,
    Response, ResponseBody, ResponseStatus, RoleName, StartupState, VoteKind, VoterKey, Voters,
};
use millrace_replication::BrokerId;
use millrace_replication::control::Voter;
use millrace_wire::Uuid;

/// Node 1, with a disk that completes every operation immediately.
struct Node {
    quorum: Quorum,
    now: Mono,
    /// The requests without a response, each with its call id and its destination.
    requested: Vec<(u64, i32, Request)>,
    replies: Vec<(ResponseStatus, Response)>,
}

impl Node {
    fn with_voters(count: i32) -> Self {
        let all = (1..=count).map(voter).collect();
        let state = StartupState {
            election: None,
            log: Epochs::new(LogEnd::default(), Vec::new(), 0),
            snapshot: None,
            voters: History::new(Voters { kraft_version: 1, all }),
        };
        let config =
            Config { joining: Joining::Automatic, introduction_ms: 100, ..Config::new(voter(1)) };

        let quorum = Quorum::start(Mono(0), config, 7, state);
        let mut node = Self { quorum, now: Mono(0), requested: Vec::new(), replies: Vec::new() };
        node.execute_actions();
        node
    }

    /// Returns one of three voters, which follows node 2 in epoch 1.
    fn following() -> Self {
        let mut node = Self::with_voters(3);
        let leader = BrokerId(2);
        node.request(Request::BeginEpoch { receiver: None, leader, epoch: 1, address: None });
        node.respond(2, 1, Some(2), records(Vec::new()));
        node
    }

    /// Returns one of three voters, which leads epoch 1.
    fn leading() -> Self {
        let mut node = Self::with_voters(3);
        node.advance_until(RoleName::Prospective);
        // Node 2 grants the pre-vote in epoch 0, and then the binding vote in epoch 1.
        node.respond(2, 0, None, ResponseBody::Vote { granted: true });
        node.respond(2, 1, None, ResponseBody::Vote { granted: true });
        assert_eq!(node.quorum.role(), RoleName::Leader);
        node
    }

    /// Records the quorum's requests and responses, and completes its disk writes at once.
    fn execute_actions(&mut self) {
        loop {
            match self.quorum.next_action() {
                Some(Action::Store(_) | Action::TruncateTo(_)) => self.quorum.on_done(self.now),
                Some(Action::Send { call, to, request, .. }) => {
                    self.requested.push((call, to.map_or(-1, |id| id.0), request));
                }
                Some(Action::Reply { status, response, .. }) => {
                    self.replies.push((status, response));
                }
                Some(_) => {}
                None if self.quorum.log().synced() == self.quorum.log().end() => return,
                None => self.quorum.on_synced(self.now, self.quorum.log().end().offset),
            }
        }
    }

    fn advance_ms(&mut self, ms: u64) {
        self.now = self.now.plus_ms(ms);
        self.quorum.on_time(self.now);
        self.execute_actions();
    }

    fn advance_until(&mut self, role: RoleName) {
        while self.quorum.role() != role {
            assert!(self.now < Mono(0).plus_ms(10_000), "it stays {:?}", self.quorum.role());
            self.advance_ms(10);
        }
    }

    /// Returns the reply, if there is one at once.
    fn request(&mut self, request: Request) -> Option<(ResponseStatus, Response)> {
        self.replies.clear();
        self.quorum.on_request(self.now, 1, request);
        self.execute_actions();
        self.replies.pop()
    }

    /// Responds to the last request to the node `from`, with that node's epoch and leader.
    fn respond(&mut self, from: i32, epoch: i32, leader: Option<i32>, response: ResponseBody) {
        let index =
            self.requested.iter().rposition(|(_, to, _)| *to == from).expect("it was asked");
        let status =
            ResponseStatus { fault: None, epoch, leader: leader.map(BrokerId), address: None };
        self.quorum.on_response(self.now, self.requested.remove(index).0, status, response);
        self.execute_actions();
    }

    /// Sends a pre-vote from node 3, with an equally long log, and returns whether it is granted.
    fn would_vote_for_3(&mut self, epoch: i32) -> bool {
        let last = self.quorum.log().end();
        let kind = VoteKind::Pre;
        let vote = Request::Vote { receiver: None, candidate: key(3), epoch, last, kind };
        self.request(vote).is_some_and(|(_, response)| response == Response::Vote { granted: true })
    }
}

fn key(id: i32) -> VoterKey {
    VoterKey { id: BrokerId(id), directory_id: Uuid(100 + u128::from(id.unsigned_abs())) }
}

fn voter(id: i32) -> Voter {
    let endpoints = vec![("CONTROLLER".to_owned(), format!("n{id}"), 9093)];
    Voter { id: key(id).id, directory_id: key(id).directory_id, endpoints, kraft_versions: (0, 1) }
}

fn records(batches: Vec<Batch>) -> ResponseBody {
    ResponseBody::Records { batches, high_watermark: 0 }
}

fn first_batch(epoch: i32, controls: Vec<Control>) -> Batch {
    Batch { base_offset: 0, next_offset: 1, epoch, controls, bytes: Bytes::new() }
}

/// A broker would otherwise take a stale high watermark for the end of the metadata, and its
/// newest topics for strays.
#[test]
fn new_leader_reports_no_high_watermark_until_its_epoch_commits() {
    let mut node = Node::following();
    let batches = vec![first_batch(1, Vec::new())];
    node.respond(2, 1, Some(2), ResponseBody::Records { batches, high_watermark: 1 });
    node.advance_until(RoleName::Prospective);
    node.respond(3, 1, None, ResponseBody::Vote { granted: true });
    node.respond(3, 2, None, ResponseBody::Vote { granted: true });

    let last = LogEnd { epoch: 1, offset: 1 };
    let fetch = Fetch { replica: key(9), epoch: 2, last, high_watermark: -1, wait_ms: 0 };
    let (_, response) = node.request(Request::Fetch(fetch)).expect("there are records");
    assert_eq!(response, Response::Records { from: 1, high_watermark: -1 });
}

/// A starting broker treats the metadata below the high watermark as current, although a successor
/// may have committed more. Node 2 is a voter, and node 9 is the starting broker.
#[test]
fn a_leader_that_may_be_deposed_gives_a_starting_broker_no_high_watermark() {
    let mut node = Node::leading();
    let last = node.quorum.log().end();
    let fetch = |node: &mut Node, id, high_watermark| {
        node.advance_ms(10);
        let fetch = Fetch { replica: key(id), epoch: 1, last, high_watermark, wait_ms: 0 };
        node.request(Request::Fetch(fetch)).expect("the fetch does not wait").1
    };
    let records_with = |high_watermark| Response::Records { from: last.offset, high_watermark };

    assert_eq!(fetch(&mut node, 2, 0), records_with(last.offset));
    for _ in 0..2 {
        assert_eq!(
            fetch(&mut node, 9, -1),
            records_with(-1),
            "no voter has fetched since the broker began"
        );
    }

    // This fetch proves that a majority still follows the leader.
    fetch(&mut node, 2, last.offset);
    assert_eq!(fetch(&mut node, 9, -1), records_with(last.offset));
}

/// KAFKA-15489.
#[test]
fn leader_without_fetches_resigns() {
    let mut node = Node::leading();
    // The limit is 1.5 times the default fetch timeout of 2,000 ms.
    node.advance_ms(3_001);
    assert_eq!(node.quorum.role(), RoleName::Resigned);
}

#[test]
fn a_removed_leader_finds_its_successor_before_the_election_timeout() {
    let replicate = |node: &mut Node| {
        for replica in [key(2), key(3)] {
            let last = node.quorum.log().end();
            let fetch = Fetch { replica, epoch: 1, last, high_watermark: 0, wait_ms: 0 };
            node.request(Request::Fetch(fetch));
        }
    };

    let mut node = Node::leading();
    replicate(&mut node);
    node.requested.clear();

    node.request(Request::RemoveVoter(key(1)));
    replicate(&mut node);
    assert_eq!(node.quorum.role(), RoleName::Resigned);

    // Node 2 acknowledges the resignation, and is polled for the new leader 100 ms later.
    node.respond(2, 1, Some(1), ResponseBody::Nothing);
    node.requested.retain(|(_, to, _)| *to == 2);
    assert!(node.requested.is_empty(), "the node polls without a pause");

    node.advance_ms(100);
    assert!(matches!(node.requested[..], [(_, 2, Request::Fetch(_))]), "{:?}", node.requested);

    node.respond(2, 2, Some(2), ResponseBody::Nothing);
    assert_eq!(node.quorum.leader(), Some(BrokerId(2)));
}

/// KAFKA-16144.
#[test]
fn single_voter_stays_leader_without_fetches() {
    let mut node = Node::with_voters(1);
    node.advance_until(RoleName::Leader);
    node.advance_ms(60_000);
    assert_eq!((node.quorum.role(), node.quorum.epoch()), (RoleName::Leader, 1));
}

/// KAFKA-17030.
#[test]
fn a_voter_that_knows_no_leader_asks_for_one() {
    let mut node = Node::with_voters(3);
    node.respond(3, 4, Some(2), ResponseBody::Nothing);
    assert_eq!((node.quorum.role(), node.quorum.leader()), (RoleName::Follower, Some(key(2).id)));
}

/// KAFKA-17333.
#[test]
fn resigned_leader_does_not_report_itself_as_leader() {
    let mut node = Node::leading();
    node.quorum.resign(node.now);

    let last = LogEnd::default();
    let fetch = Fetch { replica: key(2), epoch: 1, last, high_watermark: -1, wait_ms: 0 };
    let (status, _) = node.request(Request::Fetch(fetch)).expect("it is refused");
    assert_eq!(status.leader, None);
}

/// KAFKA-18723.
#[test]
fn a_batch_of_a_newer_epoch_is_not_appended() {
    let mut node = Node::following();
    node.respond(2, 1, Some(2), records(vec![first_batch(2, Vec::new())]));
    assert_eq!(node.quorum.log().end().offset, 0);
}

/// KAFKA-19850.
#[test]
fn removed_voter_does_not_rejoin() {
    let mut node = Node::following();
    let others = Control::Voters(vec![voter(2), voter(3)]);
    node.respond(2, 1, Some(2), records(vec![first_batch(1, vec![others])]));
    assert!(!node.quorum.is_voter());

    // After `introduction_ms`, which is 100, a joining node would send AddVoter instead of Fetch.
    node.advance_ms(400);
    node.respond(2, 1, Some(2), records(Vec::new()));
    assert!(
        matches!(node.requested.last(), Some((_, 2, Request::Fetch(_)))),
        "{:?}",
        node.requested
    );
}

#[test]
fn voter_whose_earlier_disk_returns_joins_again() {
    let mut node = Node::following();
    let other_disk = Voter { directory_id: Uuid(7), ..voter(1) };
    let replaced = Control::Voters(vec![other_disk, voter(2), voter(3)]);
    node.respond(2, 1, Some(2), records(vec![first_batch(1, vec![replaced])]));
    assert!(node.quorum.wants_vote());
}

/// KAFKA-20895.
#[test]
fn a_resignation_frees_pre_votes_at_once() {
    let mut node = Node::following();
    assert!(!node.would_vote_for_3(1), "not while the leader is heard");

    let successors = vec![key(3), key(1)];
    node.request(Request::EndEpoch { leader: BrokerId(2), epoch: 1, successors });
    assert!(node.would_vote_for_3(1));
}

/// As in raft-rs 420, two nodes that request pre-votes together could reject each other forever.
#[test]
fn prospective_node_grants_pre_votes() {
    let mut node = Node::with_voters(3);
    node.advance_until(RoleName::Prospective);
    assert!(node.would_vote_for_3(0));
}

/// As in openraft 1796, a node with a higher epoch could otherwise never follow again.
#[test]
fn a_higher_epoch_spreads_by_pre_votes() {
    let mut node = Node::leading();
    // Only the request's epoch matters, not whether the pre-vote is granted.
    node.would_vote_for_3(5);
    assert_eq!((node.quorum.role(), node.quorum.epoch()), (RoleName::Unattached, 5));
}

//! Runs random members against a consumer group and checks these invariants:
//!
//! - No two members process a partition at the same time, even across broker crashes.
//! - A member's epoch never decreases during its membership.
//! - The in-memory state equals the result of replaying the log.
//! - Once all members heartbeat and nothing changes, the group is stable and every partition has an
//!   owner.

use std::collections::BTreeSet;

use millrace_net::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicPartitions,
};
use millrace_replication::random::Random;
use millrace_wire::PartitionId;

use super::consumers::{heartbeat_request, joining};
use super::*;

const TOPICS: [&str; 3] = ["t", "u", "w"];
/// The default session timeout of consumer groups.
const SESSION_TIMEOUT_MS: u64 = 45_000;

#[derive(Default)]
struct Client {
    id: String,
    instance: Option<String>,
    /// The member epoch, or 0 while the client is not a member.
    epoch: i32,
    owned: BTreeSet<PartitionId>,
    topics: Vec<&'static str>,
    regex: Option<&'static str>,
    last_response_ms: u64,
    /// Whether the last response was lost, so that the next request must repeat all fields.
    has_lost_response: bool,
}

struct Run {
    bench: Bench,
    random: Random,
    clients: Vec<Client>,
    /// The number of member ids that have been generated.
    names: u32,
}

impl Run {
    fn below(&mut self, limit: u64) -> u64 {
        self.random.u64() % limit
    }

    fn new(seed: u64) -> Self {
        let mut run = Self {
            bench: Bench::without_delay(),
            random: Random::new(seed),
            clients: Vec::new(),
            names: 0,
        };
        for (name, count) in TOPICS.iter().zip([3, 4, 2]) {
            run.bench.set_topic(name, count);
        }

        let count = 2 + run.below(4);
        for index in 0..count {
            let instance = (index % 2 == 0).then(|| format!("i{index}"));
            run.clients.push(Client { instance, ..Client::default() });
        }
        run
    }

    /// Builds a client's next heartbeat. It has all fields when joining or after a lost response.
    fn request(&self, index: usize) -> ConsumerGroupHeartbeatRequest {
        let client = &self.clients[index];
        let mut owned: BTreeMap<Uuid, Vec<i32>> = BTreeMap::new();
        for PartitionId { topic, index: partition } in &client.owned {
            owned.entry(*topic).or_default().push(*partition);
        }
        let owned = owned
            .into_iter()
            .map(|(topic_id, partitions)| TopicPartitions { topic_id, partitions })
            .collect();

        let mut request = if client.epoch == 0 {
            joining(&client.id, &client.topics)
        } else {
            ConsumerGroupHeartbeatRequest {
                topic_partitions: Some(owned),
                ..heartbeat_request(&client.id, client.epoch)
            }
        };

        if client.epoch == 0 || client.has_lost_response {
            request.subscribed_topic_names =
                Some(client.topics.iter().map(|name| (*name).to_owned()).collect());
            request.subscribed_topic_regex = Some(client.regex.unwrap_or_default().to_owned());
            // This exceeds the session timeout, because a member that loses its responses cannot
            // know that the rebalance timer runs.
            request.rebalance_timeout_ms = 300_000;
        }
        request.instance_id.clone_from(&client.instance);
        request
    }

    /// Sends a client's heartbeat, which joins if it is not a member. The response may get lost.
    fn heartbeat(&mut self, index: usize) {
        if self.clients[index].epoch == 0 {
            let topics = TOPICS.into_iter().filter(|_| self.random.u64().is_multiple_of(2));
            let topics = topics.collect();
            self.names += 1;
            let regex = self.below(4) == 0;
            let client = &mut self.clients[index];
            client.id = format!("m{}", self.names);
            client.topics = topics;
            client.regex = regex.then_some("[tu]");
        }

        let request = self.request(index);
        let ticket =
            self.bench.request(GroupRequest::ConsumerHeartbeat(Box::new(request), requester(1)));
        if self.bench.is_pending(ticket) || self.below(6) == 0 {
            self.clients[index].has_lost_response = true;
            return;
        }

        let response = self.bench.heartbeat_response(ticket);
        self.on_response(index, &response);
    }

    /// Applies a response to a client. A fenced or unknown client drops its partitions to rejoin.
    fn on_response(&mut self, index: usize, response: &ConsumerGroupHeartbeatResponse) {
        let client = &mut self.clients[index];
        client.has_lost_response = false;

        #[expect(clippy::wildcard_enum_match_arm, reason = "any other code is a failure")]
        match code(response.error_code) {
            ErrorCode::None => {}
            ErrorCode::UnreleasedInstanceId
            | ErrorCode::CoordinatorNotAvailable
            | ErrorCode::NotCoordinator => return,
            ErrorCode::UnknownMemberId
            | ErrorCode::FencedMemberEpoch
            | ErrorCode::FencedInstanceId
            | ErrorCode::GroupIdNotFound => {
                client.epoch = 0;
                client.owned.clear();
                return;
            }
            error => panic!("{error:?}: {response:?}"),
        }

        assert!(response.member_epoch >= client.epoch, "epoch of {} went back", client.id);
        client.epoch = response.member_epoch;
        client.last_response_ms = self.bench.now_ms;
        if let Some(assignment) = &response.assignment {
            let topics = assignment.topic_partitions.iter();
            client.owned = topics
                .flat_map(|topic| {
                    topic
                        .partitions
                        .iter()
                        .map(|partition| PartitionId::new(topic.topic_id, *partition))
                })
                .collect();
        }

        self.check_holders();
    }

    /// Checks that no partition has two owners. A client whose session has expired owns nothing.
    fn check_holders(&self) {
        let mut seen = BTreeMap::new();
        for client in &self.clients {
            if self.bench.now_ms - client.last_response_ms >= SESSION_TIMEOUT_MS {
                continue;
            }
            for partition in &client.owned {
                let other_holder = seen.insert(*partition, &client.id);
                assert!(
                    other_holder.is_none(),
                    "{partition:?}: {other_holder:?} and {}",
                    client.id
                );
            }
        }
    }

    /// Makes a client leave if it is a member: temporarily (-2) if it is static, or else for good
    /// (-1).
    fn leave(&mut self, index: usize) {
        let client = &mut self.clients[index];
        if client.epoch == 0 {
            return;
        }

        let epoch = if client.instance.is_some() { -2 } else { -1 };
        let mut request = heartbeat_request(&client.id, epoch);
        request.instance_id.clone_from(&client.instance);
        client.epoch = 0;
        client.owned.clear();
        self.bench.request(GroupRequest::ConsumerHeartbeat(Box::new(request), requester(1)));
    }

    /// Performs one random client action, clock advance, topic expansion, log fault or check.
    fn step(&mut self) {
        let count = u64::try_from(self.clients.len()).expect("few");
        let index = usize::try_from(self.below(count)).expect("few");

        match self.below(24) {
            0..=13 => self.heartbeat(index),
            14 => self.leave(index),
            15 => {
                // The process dies without leaving the group.
                self.clients[index].epoch = 0;
                self.clients[index].owned.clear();
            }
            16..=19 => {
                let ms = self.below(6_000);
                self.bench.advance_ms(ms);
                self.expire();
            }
            20 => {
                let partitions = i32::try_from(self.below(6)).expect("few");
                let topic = usize::try_from(self.below(3)).expect("few");
                let current = self.bench.topics.get(TOPICS[topic]).copied().unwrap_or(0);
                self.bench.set_topic(TOPICS[topic], current.max(partitions));
            }
            21 => {
                self.bench.holds_appends = !self.bench.holds_appends;
                if self.below(3) == 0 {
                    self.bench.fail_held(ErrorCode::NotEnoughReplicas);
                }
                self.bench.commit_held();
                self.bench.pump();
            }
            22 if self.below(4) == 0 => self.bench.restart(),
            _ => self.check_replay(),
        }
    }

    /// Lets the clients notice by their own clocks that their sessions have expired.
    fn expire(&mut self) {
        let now = self.bench.now_ms;
        for client in &mut self.clients {
            if client.epoch > 0 && now - client.last_response_ms >= SESSION_TIMEOUT_MS {
                client.epoch = 0;
                client.owned.clear();
            }
        }
    }

    /// Checks that a coordinator that loads the log describes the group as the running one does.
    fn check_replay(&mut self) {
        let before = self.bench.described();

        let mut other = GroupCoordinator::new(GroupConfig::default(), 9);
        for record in &self.bench.log {
            other.replay(record);
        }
        other.set_image(Arc::clone(&self.bench.image));
        other.on_loaded(self.bench.now());

        let GroupResponse::ConsumerDescribed(after) = other.describe_consumer("g") else {
            panic!("a description")
        };
        assert_eq!(after, before);
    }

    /// Runs without faults, and checks that the group becomes stable with all partitions assigned.
    fn settle(&mut self) {
        self.bench.holds_appends = false;
        self.bench.commit_held();
        self.bench.pump();

        // The 150 s let the sessions of dead members expire and release their instance ids.
        for _ in 0..60 {
            for index in 0..self.clients.len() {
                let request = self.request(index);
                let response = self.bench.consumer_heartbeat(request);
                self.on_response(index, &response);
                if self.clients[index].epoch == 0 {
                    self.names += 1;
                    self.clients[index].id = format!("m{}", self.names);
                    self.clients[index].topics = TOPICS.to_vec();
                }
            }
            self.bench.advance_ms(2_500);
        }

        let group = self.bench.described();
        assert_eq!(group.group_state, "Stable", "{group:#?}");

        let held: usize = self.clients.iter().map(|client| client.owned.len()).sum();
        let subscribed: BTreeSet<&str> = self
            .clients
            .iter()
            .flat_map(|client| {
                // The clients' only expression matches the first two topics.
                let by_regex = if client.regex.is_some() { &TOPICS[..2] } else { &[] };
                client.topics.iter().chain(by_regex).copied()
            })
            .collect();
        let topics = self.bench.topics.iter();
        let subscribed = topics.filter(|(name, _)| subscribed.contains(name.as_str()));
        let expected: i32 = subscribed.map(|(_, count)| *count).sum();
        assert_eq!(i32::try_from(held).expect("few"), expected, "partitions without a holder");
    }
}

#[test]
fn members_never_share_a_partition_and_the_group_settles() {
    for seed in 0..150 {
        let mut run = Run::new(seed);
        for _ in 0..300 {
            run.step();
        }

        run.settle();
        run.check_replay();
    }
}

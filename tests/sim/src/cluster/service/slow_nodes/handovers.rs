//! Replaces leaders while producers write with `acks=1`. No acknowledged record may be lost.
//!
//! The nodes are far apart, so a leader always has acknowledged records that its followers lack.

use millrace_io::ListenerId;
use millrace_net::Request;
use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;

use super::load::{Load, TOPIC};
use super::{Play, Trouble, require};
use crate::cluster::node::{id_of, leader_index};
use crate::cluster::script::Script as _;
use crate::cluster::service::client::{batch, produce_request};
use crate::cluster::terms::Control;
use crate::cluster::tier::Checked;
use crate::cluster::{MS, SECOND};
use crate::link::{Link, Socket};
use crate::outcome::Outcome;

/// The time for one change of leader, during which the load continues.
const CHANGE_NS: u64 = 3 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Election,
    /// The leader's replica is removed, and later added in the place of the next leader's.
    Reassignment,
    CleanStop,
    /// The controller takes the leaderships from a node that stutters.
    Stutter,
    /// A pause would be long enough for the early fence of a silent node.
    ShortPause,
    /// A write arrives while the leader is paused for longer than its session.
    LongPause,
    /// The preferred replica cannot reach the leader, and stays in the ISR for a long time.
    UnreachableSuccessor,
    /// A reassignment would elect a member of the ISR that cannot reach the leader until long after.
    StuckSuccessor,
    /// A write arrives after the leader has lost contact with all nodes. It may be the controller.
    CutOff,
}

const CHANGES: [Change; 9] = [
    Change::Election,
    Change::Reassignment,
    Change::CleanStop,
    Change::Stutter,
    Change::ShortPause,
    Change::LongPause,
    Change::UnreachableSuccessor,
    Change::StuckSuccessor,
    Change::CutOff,
];
const CONTROLS: [Control; 3] = [Control::Joined, Control::Configured, Control::First];

/// The number of consecutive seeds that play every change with every kind of controller once.
pub const SEEDS_PER_ROUND: u64 = (CHANGES.len() * CONTROLS.len()) as u64;

/// Runs the simulation of one seed.
pub fn play(seed: u64, report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let index = usize::try_from(seed % SEEDS_PER_ROUND).expect("it is an index");
    let change = CHANGES[index % CHANGES.len()];
    let mut play = Play::new(seed, CONTROLS[index / CHANGES.len()], &[], report.is_some());

    let violation =
        play.play_change(change).err().map(|violation| format!("{change:?}: {violation}"));
    play.run.cluster.finish(violation, report)
}

impl Play {
    fn play_change(&mut self, change: Change) -> Checked {
        (0..3).for_each(|index| self.move_away(index));
        self.begin(Load::of(1, 4))?;

        // Without a quorum, the first node is the controller.
        let controller = self.run.cluster.quorum_leader().unwrap_or(0);
        let victim = (controller + 1 + self.run.rng().index(2)) % 3;
        let elections = self.elections();
        match change {
            Change::Election | Change::Reassignment => self.rotate_leader(change)?,
            Change::CleanStop => {
                self.run.cluster.nodes[victim].stop();
                self.write_for(2 * CHANGE_NS)?;
            }
            Change::Stutter => self.stutter(&[victim], Trouble::Process, 10)?,
            Change::ShortPause => {
                self.stop(victim, Trouble::Process, 5 * SECOND);
                self.write_for(10 * SECOND)?;
            }
            Change::LongPause => self.write_to_replaced_leader(victim)?,
            Change::UnreachableSuccessor => self.elect_unreachable_follower(controller, victim)?,
            Change::StuckSuccessor => self.move_to_stuck_follower(controller, victim)?,
            Change::CutOff => {
                let has_quorum = self.run.cluster.quorum_leader().is_some();
                self.write_to_isolated_leader(if has_quorum { controller } else { victim })?;
            }
        }

        let has_elections = self.elections() > elections;
        require(
            has_elections == (change != Change::ShortPause),
            format!("elections: {has_elections}"),
        )?;
        // The followers still copy the last records.
        self.run.pause(1_000)?;
        self.run.end()?;
        self.load.check_stored(&self.run.cluster)
    }

    /// Makes each node lead the first partition in turn.
    fn rotate_leader(&mut self, change: Change) -> Checked {
        for _ in 0..3 {
            let leader =
                leader_index(self.run.cluster.image(), TOPIC, 0).ok_or("there is no leader")?;
            let successors = [(leader + 1) % 3, (leader + 2) % 3, leader];
            if change == Change::Election {
                self.reassign(&successors)?;
                self.request_under_load(&requests::elect_preferred(), 2)?;
            } else {
                self.reassign(&successors[..2])?;
            }

            let next = leader_index(self.run.cluster.image(), TOPIC, 0);
            require(next == Some(successors[0]), format!("machine {next:?} leads after {leader}"))?;
        }
        self.reassign(&[0, 1, 2])
    }

    fn reassign(&mut self, nodes: &[usize]) -> Checked {
        let replicas = Some(nodes.iter().map(|index| id_of(*index).0).collect());
        self.request_under_load(&requests::reassign(TOPIC, replicas), 0)
    }

    /// Sends a request to the first node, and requires a response within [`CHANGE_NS`].
    fn request_under_load<R: Request>(&mut self, request: &R, version: i16) -> Checked {
        let mut link = Link::to(&mut self.run.cluster.nodes[0].world, ListenerId(0));
        link.send(&mut self.run.cluster.nodes[0].world, request, version);
        self.run.cluster.load_sockets.insert(Socket { node: 0, client: link.client() });
        self.write_for(CHANGE_NS)?;

        let world = &mut self.run.cluster.nodes[0].world;
        let has_response = link.receive(world).is_some();
        world.client_close(link.client());
        require(has_response, format!("{:?} gets no response", R::KEY))
    }

    fn write_to_replaced_leader(&mut self, victim: usize) -> Checked {
        let index = self.partition_led_by(victim)?;

        // What is in flight when a leader stops is lost, as in a crash.
        self.run.pause(500)?;
        self.stop(victim, Trouble::Process, 12 * SECOND);
        self.run.pause(11_000)?;
        // The network is slower than the client, so the node reads the write before the metadata.
        let until = self.run.cluster.now + 1_500 * MS;
        self.run.cluster.isolate(victim, until);
        self.require_refusal(victim, index)
    }

    fn write_to_isolated_leader(&mut self, victim: usize) -> Checked {
        let index = self.partition_led_by(victim)?;
        self.run.pause(500)?;
        let until = self.run.cluster.now + 15 * SECOND;
        self.run.cluster.isolate(victim, until);
        self.run.pause(1_600)?;
        self.require_refusal(victim, index)
    }

    /// Requests an election that must wait for 20 s, until the successor reaches the leader again.
    fn elect_unreachable_follower(&mut self, controller: usize, leader: usize) -> Checked {
        let successor = 3 - controller - leader;
        self.reassign(&[leader])?;
        self.reassign(&[successor, leader])?;

        let until = self.run.cluster.now + 20 * SECOND;
        self.run.cluster.network.partition(leader, successor, until);
        self.run.cluster.network.partition(successor, leader, until);
        self.write_for(SECOND)?;
        let request = requests::elect_preferred();
        let mut link = Link::to(&mut self.run.cluster.nodes[controller].world, ListenerId(0));
        link.send(&mut self.run.cluster.nodes[controller].world, &request, 2);
        self.run.cluster.load_sockets.insert(Socket { node: controller, client: link.client() });

        self.write_for(25 * SECOND)?;
        self.reassign(&[0, 1, 2])
    }

    /// Requires the move to end once its first successor has left the ISR.
    fn move_to_stuck_follower(&mut self, controller: usize, leader: usize) -> Checked {
        let stuck = 3 - controller - leader;
        self.reassign(&[leader])?;
        self.reassign(&[leader, stuck])?;

        let until = self.run.cluster.now + 70 * SECOND;
        self.run.cluster.network.partition(leader, stuck, until);
        self.run.cluster.network.partition(stuck, leader, until);
        self.write_for(SECOND)?;
        self.reassign(&[stuck, controller])?;
        self.write_for(50 * SECOND)?;

        let next = leader_index(self.run.cluster.image(), TOPIC, 0);
        require(next == Some(controller), format!("machine {next:?} leads after {leader}"))?;
        self.write_for(20 * SECOND)?;
        self.reassign(&[0, 1, 2])
    }

    fn partition_led_by(&self, node: usize) -> Checked<i32> {
        let leads =
            |index: &i32| leader_index(self.run.cluster.image(), TOPIC, *index) == Some(node);
        Ok((0..super::load::PARTITIONS).find(leads).ok_or("the node leads nothing")?)
    }

    fn require_refusal(&mut self, victim: usize, index: i32) -> Checked {
        let request =
            ProduceRequest { acks: 1, ..produce_request(TOPIC, index, batch(0, b"late")) };
        let response =
            self.run.call_node(victim, &request, 9)?.ok_or("the write gets no response")?;
        let error_code = response.responses[0].partition_responses[0].error_code;
        require(error_code != 0, "the replaced leader acknowledges a write".to_owned())
    }
}

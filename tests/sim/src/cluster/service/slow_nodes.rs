//! Slow and frozen nodes under a steady load with `acks=all`, and the cases that only look like them.
//!
//! These rules hold in every situation in which no process is killed:
//!
//! - No write is refused for lack of replicas.
//! - A partition has at most one replica outside its ISR, and keeps at least two in it.
//! - A partition that needs all its replicas keeps them, unless a session expires.
//!
//! Every acknowledged record is on every replica at the end.

pub mod comparison;
pub mod handovers;
mod load;

use millrace_replication::BrokerId;
use millrace_replication::image::Partition;
use millrace_world::DiskStall;

use self::load::{Load, TOPIC};
use super::Run;
use super::client::batch;
use crate::cluster::node::id_of;
use crate::cluster::script::{Script as _, Target};
use crate::cluster::terms::{Control, Scenario, contract};
use crate::cluster::tier::Checked;
use crate::cluster::{Cluster, MS, Parameters, SECOND};
use crate::outcome::Outcome;
use crate::setup::LOG_DIR;
use millrace_requests as requests;

/// A stuttering node stops for this long in every period.
const STOP_NS: u64 = 600 * MS;
const PERIOD_NS: u64 = 2 * SECOND;
/// No write waits longer once a stuttering node has been relieved of its work.
const SETTLED_WAIT_NS: u64 = 100 * MS;
/// The topics that cannot spare a replica: their names, replication factors and `min.insync.replicas`.
const INDISPENSABLE: [(&str, i16, &str); 2] = [("pair", 2, "1"), ("strict", 3, "3")];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    Process,
    Disk,
    Network,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Situation {
    Stutter(Trouble),
    Freeze,
    TwoInTurn,
    OneBadLink,
    LeaderDies,
    AllTogether,
    DistantFollower,
}

const SITUATIONS: [Situation; 9] = [
    Situation::Stutter(Trouble::Process),
    Situation::Stutter(Trouble::Disk),
    Situation::Stutter(Trouble::Network),
    Situation::Freeze,
    Situation::TwoInTurn,
    Situation::OneBadLink,
    Situation::LeaderDies,
    Situation::AllTogether,
    Situation::DistantFollower,
];

/// The number of consecutive seeds that play every situation once.
pub const SEEDS_PER_ROUND: u64 = SITUATIONS.len() as u64;

/// Runs the simulation of one seed.
pub fn play(seed: u64, report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    play_with(seed, &[], report)
}

/// Like [`play`], with these settings on every node.
pub fn play_with(
    seed: u64,
    settings: &[(&'static str, &str)],
    report: Option<&mut dyn FnMut(&str)>,
) -> Outcome {
    let situation = SITUATIONS[usize::try_from(seed % SEEDS_PER_ROUND).expect("it is an index")];
    let is_joined = (seed / SEEDS_PER_ROUND).is_multiple_of(2);
    let control = if is_joined { Control::Joined } else { Control::Configured };
    let mut play = Play::new(seed, control, settings, report.is_some());

    let result = play.play(situation);
    play.run
        .cluster
        .finish(result.err().map(|violation| format!("{situation:?}: {violation}")), report)
}

struct Play {
    run: Run,
    load: Load,
    expects_full_isrs: bool,
    /// Whether the rules hold. A crash or a planned stop takes replicas away.
    checks_isrs: bool,
}

impl Play {
    fn new(
        seed: u64,
        control: Control,
        settings: &[(&'static str, &str)],
        is_traced: bool,
    ) -> Self {
        let terms = Parameters {
            control,
            contract: contract(seed, false),
            has_moves: false,
            ..Parameters::scripted(seed, 3, Scenario::Service)
        };

        let mut run = Run::of(Cluster::new(terms, is_traced));
        for node in &mut run.cluster.nodes {
            node.overrides
                .extend(settings.iter().map(|(name, value)| (*name, (*value).to_owned())));
        }
        Self { run, load: Load::default(), expects_full_isrs: false, checks_isrs: true }
    }

    /// Forms the cluster, and runs `load` on a healthy topic for a while.
    fn begin(&mut self, load: Load) -> Checked {
        self.load = load;
        self.checks_isrs = false;
        self.run.begin()?;
        self.run.create_replicated_topic(TOPIC, load::PARTITIONS)?;
        self.run.cluster.await_health()?;
        self.write_for(3 * SECOND)
    }

    fn play(&mut self, situation: Situation) -> Checked {
        let victim = self.run.rng().index(3);
        let other = (victim + 1 + self.run.rng().index(2)) % 3;
        if situation == Situation::DistantFollower {
            self.move_away(victim);
        }

        self.run.begin()?;
        self.run.create_replicated_topic(TOPIC, load::PARTITIONS)?;
        if matches!(situation, Situation::Stutter(_)) {
            self.create_indispensable_topics()?;
        }
        self.run.cluster.await_health()?;
        let warmup_ns = 12 * SECOND + self.run.rng().below(PERIOD_NS);
        self.write_for(warmup_ns)?;

        match situation {
            Situation::Stutter(trouble) => self.play_stutter(victim, trouble),
            Situation::Freeze => self.play_freeze(victim),
            Situation::TwoInTurn => self.play_two_in_turn([victim, other]),
            Situation::OneBadLink => self.play_bad_link(victim, other),
            Situation::LeaderDies => self.play_leader_dies(victim, other),
            Situation::AllTogether => self.play_all_together(),
            Situation::DistantFollower => self.play_large_batches(),
        }?;

        self.run.end()?;
        self.load.check_stored(&self.run.cluster)
    }

    fn play_stutter(&mut self, victim: usize, trouble: Trouble) -> Checked {
        self.stutter(&[victim], trouble, 7)?;
        self.load.forget_waits();
        self.stutter(&[victim], trouble, 5)?;

        let wait_ns = self.load.longest_wait(self.run.cluster.now, |_| true);
        require(wait_ns <= SETTLED_WAIT_NS, format!("a write still waits {} ms", wait_ns / MS))
    }

    fn play_freeze(&mut self, victim: usize) -> Checked {
        let is_controller = self.run.cluster.quorum_leader() == Some(victim);
        let leaders: Vec<BrokerId> = self.partitions().map(|partition| partition.leader).collect();
        self.load.forget_waits();

        // A new controller cannot know that its predecessor had no producers with `acks=1`.
        let fenced_within_s = if is_controller { 13 } else { 5 };
        self.stop(victim, Trouble::Process, (fenced_within_s + 1) * SECOND);
        self.write_for(fenced_within_s * SECOND)?;
        let is_fenced =
            self.run.cluster.image().broker(id_of(victim)).is_some_and(|broker| broker.fenced);
        require(is_fenced, format!("the frozen node is not fenced after {fenced_within_s} s"))?;

        let now = self.run.cluster.now;
        let healthy = (0..leaders.len()).filter(|index| leaders[*index] != id_of(victim));
        let mut waits_ms: Vec<u64> =
            healthy.map(|index| self.load.longest_wait(now, |other| other == index) / MS).collect();
        waits_ms.sort_unstable();

        // An election of the quorum may need a second round.
        let limit_ms = if is_controller { 3_000 } else { 500 };
        require(
            waits_ms.last() <= Some(&limit_ms),
            format!("the healthy leaders' writes wait {waits_ms:?} ms"),
        )
    }

    fn play_two_in_turn(&mut self, victims: [usize; 2]) -> Checked {
        let periods = self.run.rng().between(1, 6);
        let elections = self.elections();
        for turn in 0..24 / periods {
            self.stutter(&[victims[usize::from(turn % 2 == 1)]], Trouble::Process, periods)?;
        }

        let elections = self.elections() - elections;
        require(elections <= 2 * load::PARTITIONS, format!("there were {elections} elections"))
    }

    fn play_bad_link(&mut self, one: usize, other: usize) -> Checked {
        let elections = self.elections();
        for _ in 0..10 {
            let until = self.run.cluster.now + STOP_NS;
            self.run.cluster.network.partition(one, other, until);
            self.run.cluster.network.partition(other, one, until);
            self.write_for(PERIOD_NS)?;
        }
        require(self.elections() == elections, "a node has lost its leaderships".to_owned())
    }

    /// Kills a leader at about the time at which it removes the slow follower.
    fn play_leader_dies(&mut self, slow: usize, leader: usize) -> Checked {
        let stop_ns = self.run.rng().between(STOP_NS, 3 * SECOND);
        self.stop(slow, Trouble::Process, stop_ns);
        let delay_ns = self.run.rng().between(200 * MS, 500 * MS);
        self.write_for(delay_ns)?;

        self.checks_isrs = false;
        let until = self.run.cluster.now + 5 * SECOND;
        self.run.cluster.nodes[leader].kill(until);
        self.write_for(10 * SECOND)
    }

    fn play_all_together(&mut self) -> Checked {
        self.expects_full_isrs = true;
        self.stutter(&[0, 1, 2], Trouble::Process, 5)?;
        self.stutter(&[0, 1, 2], Trouble::Disk, 5)
    }

    fn play_large_batches(&mut self) -> Checked {
        self.expects_full_isrs = true;
        let value = vec![0; 30_000];
        for index in 0..load::PARTITIONS {
            self.run.write(Target::Leader(TOPIC, index), TOPIC, index, batch(0, &value))?;
            self.write_for(PERIOD_NS)?;
        }
        Ok(())
    }

    /// Gives all links of a node a round trip of 80 ms.
    fn move_away(&mut self, index: usize) {
        for other in (0..3).filter(|other| *other != index) {
            self.run.cluster.network.set_delay(0, index, other, 40 * MS);
            self.run.cluster.network.set_delay(0, other, index, 40 * MS);
        }
    }

    fn create_indispensable_topics(&mut self) -> Checked {
        INDISPENSABLE.into_iter().try_for_each(|(name, replication_factor, min_isr)| {
            let topic =
                requests::topic(name, 3, replication_factor, &[("min.insync.replicas", min_isr)]);
            self.load.add_background_topic(name, 3);
            self.run.ensure_topic(Target::Node(0), topic)
        })
    }

    fn stutter(&mut self, victims: &[usize], trouble: Trouble, periods: u64) -> Checked {
        for _ in 0..periods {
            for victim in victims {
                self.stop(*victim, trouble, STOP_NS);
            }
            self.write_for(PERIOD_NS)?;
        }
        Ok(())
    }

    fn stop(&mut self, index: usize, trouble: Trouble, span_ns: u64) {
        let cluster = &mut self.run.cluster;
        let until = cluster.now + span_ns;
        match trouble {
            Trouble::Process => cluster.nodes[index].pause_until(until),
            Trouble::Disk => {
                let stall = DiskStall { dir: LOG_DIR.into(), until, blocks_shards: false };
                cluster.nodes[index].world.stall_disk(stall);
            }
            Trouble::Network => cluster.isolate(index, until),
        }
    }

    /// Runs the load, and checks the rules after each of its steps.
    fn write_for(&mut self, span_ns: u64) -> Checked {
        let end = self.run.cluster.now + span_ns;
        while self.run.cluster.now < end {
            self.load.step(&mut self.run.cluster)?;
            if self.checks_isrs {
                self.check_isrs()?;
            }
        }
        Ok(())
    }

    fn check_isrs(&self) -> Checked {
        require(self.load.refusals() == 0, "a write lacks replicas".to_owned())?;

        for topic in self.run.cluster.image().topics() {
            let needs_all = self.expects_full_isrs
                || INDISPENSABLE.iter().any(|(name, ..)| **name == *topic.name);
            for partition in topic.partitions() {
                if partition.isr.len() + usize::from(!needs_all) < partition.replicas.len() {
                    return Err(format!("an ISR of {} is too small: {partition:?}", topic.name));
                }
            }
        }
        Ok(())
    }

    fn partitions(&self) -> impl Iterator<Item = &Partition> {
        self.run.cluster.image().topic(TOPIC).into_iter().flat_map(|topic| topic.partitions())
    }

    /// Returns the sum of the leader epochs of the loaded topic.
    fn elections(&self) -> i32 {
        self.partitions().map(|partition| partition.leader_epoch).sum()
    }
}

fn require(holds: bool, violation: String) -> Checked {
    if holds { Ok(()) } else { Err(violation) }
}

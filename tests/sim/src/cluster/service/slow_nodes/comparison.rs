//! Plays each trouble with and without the detection of slow nodes, alone and with a second fault. The
//! detection must not make the longest wait of a write more than a few seconds longer.

use millrace_net::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};

use super::load::{Load, TOPIC};
use super::{Play, Trouble, require};
use crate::cluster::script::{Script as _, Target};
use crate::cluster::terms::Control;
use crate::cluster::tier::Checked;
use crate::cluster::{MS, SECOND};
use crate::outcome::Outcome;

/// How much longer a write may wait with the detection.
const ALLOWANCE_NS: u64 = 5 * SECOND;
/// The writers then offer about 60 kB/s for each leader, and a thin link carries a third of that.
const VALUE_BYTES: usize = 2_000;
const THIN_BYTES_PER_SECOND: usize = 20_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum First {
    Stutter(Trouble),
    Pause,
    ThinLink,
    /// One short pause, while a replication throttle of almost nothing covers all replicas.
    PauseUnderThrottle,
}

/// What then happens to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Second {
    Nothing,
    Kill,
    Stop,
}

const FIRST: [First; 6] = [
    First::Stutter(Trouble::Process),
    First::Stutter(Trouble::Disk),
    First::Stutter(Trouble::Network),
    First::Pause,
    First::ThinLink,
    First::PauseUnderThrottle,
];
const SECOND_FAULTS: [Second; 3] = [Second::Nothing, Second::Kill, Second::Stop];

/// The number of consecutive seeds that play every combination once.
pub const SEEDS_PER_ROUND: u64 = (FIRST.len() * SECOND_FAULTS.len()) as u64;

/// Runs both simulations of one seed. Only the one with the detection is reported.
pub fn play(seed: u64, report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let index = usize::try_from(seed % SEEDS_PER_ROUND).expect("it is an index");
    let first = FIRST[index % FIRST.len()];
    let second = SECOND_FAULTS[index / FIRST.len()];

    let off = [("millrace.slow.follower.ms", "0")];
    let off_ns = Play::new(seed, Control::Joined, &off, false).longest_wait(first, second);
    let mut play = Play::new(seed, Control::Joined, &[], report.is_some());
    let on_ns = play.longest_wait(first, second);

    let result = off_ns.and_then(|off_ns| {
        let on_ns = on_ns?;
        let waits = format!(
            "a write waits {} ms, and {} ms without the detection",
            on_ns / MS,
            off_ns / MS
        );
        require(on_ns <= off_ns + ALLOWANCE_NS, waits)
    });
    let violation = result.err().map(|violation| format!("{first:?}, {second:?}: {violation}"));
    play.run.cluster.finish(violation, report)
}

impl Play {
    fn longest_wait(&mut self, first: First, second: Second) -> Checked<u64> {
        let victim = self.run.rng().index(3);
        let other = (victim + 1 + self.run.rng().index(2)) % 3;
        self.begin(Load::of(-1, VALUE_BYTES))?;
        if first == First::PauseUnderThrottle {
            self.throttle_all()?;
            self.write_for(SECOND)?;
        }
        self.load.forget_waits();

        match first {
            First::Stutter(_) => {}
            First::Pause => self.stop(victim, Trouble::Process, 3_500 * MS),
            First::PauseUnderThrottle => self.stop(victim, Trouble::Process, 900 * MS),
            First::ThinLink => self.set_bandwidth_to(victim, THIN_BYTES_PER_SECOND),
        }
        self.continue_trouble(first, victim, 10)?;

        match second {
            Second::Nothing => {}
            Second::Kill => self.run.cluster.nodes[other].kill(u64::MAX),
            Second::Stop => self.run.cluster.nodes[other].stop(),
        }
        self.continue_trouble(first, victim, 10)?;
        let wait_ns = self.load.longest_wait(self.run.cluster.now, |_| true);

        self.set_bandwidth_to(victim, 1 << 30);
        self.run.cluster.nodes[other].resume();
        if first != First::PauseUnderThrottle {
            self.run.end()?;
            self.load.check_stored(&self.run.cluster)?;
        }
        Ok(wait_ns)
    }

    fn continue_trouble(&mut self, first: First, victim: usize, periods: u64) -> Checked {
        match first {
            First::Stutter(trouble) => self.stutter(&[victim], trouble, periods),
            First::Pause | First::ThinLink | First::PauseUnderThrottle => {
                self.stutter(&[], Trouble::Process, periods)
            }
        }
    }

    fn set_bandwidth_to(&mut self, index: usize, bytes_per_second: usize) {
        for other in (0..3).filter(|other| *other != index) {
            self.run.cluster.network.set_bandwidth(other, index, bytes_per_second);
        }
    }

    fn throttle_all(&mut self) -> Checked {
        let resource = |resource_type, name: &str, suffix: &str, value: &str| {
            let config = |side| AlterableConfig {
                name: format!("{side}.replication.throttled.{suffix}"),
                config_operation: 0,
                value: Some(value.to_owned()),
            };
            let configs = ["leader", "follower"].map(config).to_vec();
            AlterConfigsResource { resource_type, resource_name: name.to_owned(), configs }
        };
        let resources = vec![resource(2, TOPIC, "replicas", "*"), resource(4, "", "rate", "1000")];

        let request = IncrementalAlterConfigsRequest { resources, validate_only: false };
        self.run.execute(Target::Node(0), &request, 1).map(drop)
    }
}

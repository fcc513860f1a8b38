//! The simulated counterpart of the server's watchdog. It feeds the same detector.

use std::sync::Arc;

use millrace_io::{Mono, ShardId};
use millrace_shard::health::{Sample, StallDetector, StallTimeout, Stalls};
use millrace_shard::setup::Setup;
use millrace_shard::{MessageBatch, Shard};
use millrace_world::World;

use super::{MS, Plant};

pub(super) struct Watchdog {
    setup: Arc<Setup>,
    timeout: StallTimeout,
    plant: Plant,
    detector: StallDetector,
    dirs: Vec<Sample>,
    shards: Vec<Sample>,
    stalls: Arc<Stalls>,
    /// The time of the next check, ns.
    pub(super) due: u64,
}

impl Watchdog {
    pub(super) fn new(setup: &Arc<Setup>, plant: Plant) -> Option<Self> {
        let timeout = StallTimeout::of(setup)?;
        Some(Self {
            setup: Arc::clone(setup),
            timeout,
            plant,
            detector: StallDetector::new(setup, timeout),
            dirs: vec![Sample::default(); setup.dirs().count()],
            shards: vec![Sample::default(); setup.shards.into()],
            stalls: Arc::default(),
            due: 0,
        })
    }

    /// Counts the turn as progress of its shard, and gives the shard the currently detected stalls.
    pub(super) fn before_turn(&mut self, id: ShardId, shard: &mut Shard) {
        self.shards[usize::from(id.0)].completions += 1;
        shard.set_stalls(Arc::clone(&self.stalls));
    }

    /// Takes the samples if they are due, and wakes shards through their `deadlines`.
    pub(super) fn check(&mut self, world: &World<MessageBatch>, deadlines: &mut [Option<Mono>]) {
        if world.time() < self.due {
            return;
        }
        self.due = world.time() + self.timeout.sample_ms() * MS;

        // A directory's probe completes at once, unless its disk is stalled.
        for (dir, sample) in self.setup.dirs().zip(&mut self.dirs) {
            if self.plant == Plant::CachedProbe || !world.is_disk_stalled(&dir.path) {
                sample.completions += 1;
            }
        }
        let stalls = self.detector.observe(world.now().mono, &self.dirs, &self.shards);

        // A deadline in the past wakes a shard. Shard 0 also wakes when the stalls change.
        for (shard, deadline) in deadlines.iter_mut().enumerate() {
            if self.detector.needs_turn(shard) || shard == 0 && stalls != self.stalls {
                *deadline = Some(Mono(0));
            }
        }
        self.stalls = stalls;
    }
}

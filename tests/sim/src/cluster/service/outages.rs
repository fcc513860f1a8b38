//! Faults that hit all nodes, or whole racks, at once.
//!
//! The clients write so little that no replica needs time for copying afterwards.

use millrace_world::{DiskStall, Faults, SlowLookups};

use super::{RACKS, Run};
use crate::cluster::script::Script as _;
use crate::cluster::tier::Checked;
use crate::cluster::{MS, SECOND};
use crate::setup::LOG_DIR;

/// This much free space is within the headroom of the nodes' disks.
const HEADROOM_BYTES: u64 = 4 << 20;

/// What happens to each affected node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Its disk completes no writes.
    FrozenDisk,
    /// Another program fills its disk, completely or into the headroom.
    FullDisk,
    /// No packet reaches or leaves it.
    Partition,
    /// Its listener refuses the other nodes.
    Firewall,
    /// It reconnects or restarts while its look-ups are slow or fail.
    SlowLookups,
    /// Its process is suspended.
    Pause,
    /// Its process is killed.
    Crash,
}

impl Fault {
    pub(super) const ALL: [Self; 7] = [
        Self::FrozenDisk,
        Self::FullDisk,
        Self::Partition,
        Self::Firewall,
        Self::SlowLookups,
        Self::Pause,
        Self::Crash,
    ];
}

impl Run {
    pub(super) fn play_outages(&mut self, mut fault: Fault) -> Checked {
        self.begin()?;

        // A later fault finds the backoffs and the ISRs as the earlier ones left them.
        let rounds = [1, 1, 1, 1, 1, 2, 2, 4][self.rng().index(8)];
        for _ in 0..rounds {
            self.play_outage(fault)?;
            if self.rng().chance_per_mille(400) {
                fault = Fault::ALL[self.rng().index(Fault::ALL.len())];
            }
        }
        self.end()
    }

    fn play_outage(&mut self, fault: Fault) -> Checked {
        let racks = [1, 2, RACKS, RACKS][self.rng().index(4)];
        let rotation = self.rng().index(RACKS);
        let victims: Vec<_> = (0..self.cluster.terms.nodes)
            .filter(|index| (index + rotation) % RACKS < racks)
            .collect();
        // Many faults outlast a session, and a few outlast the requests and the lag limit.
        let ms_max = if self.rng().chance_per_mille(50) { 45_000 } else { 13_000 };
        let ms = self.rng().between(200, ms_max);
        let outage = format!("{fault:?} of machines {victims:?} for {ms} ms");

        self.run_up_to(SECOND)?;
        self.trace(format_args!("{outage} begins"));
        for &index in &victims {
            self.inject(fault, index, ms * MS);
        }
        self.cluster.run(ms * MS)?;
        for &index in &victims {
            self.cluster.nodes[index].world.set_faults(Faults::none());
        }
        self.trace(format_args!("{outage} ends"));
        self.expect_service().map_err(|violation| format!("after {outage}: {violation}"))?;

        // A late reaction to the fault must not cause another outage.
        self.run_up_to(2 * SECOND)?;
        self.expect_service().map_err(|violation| format!("again after {outage}: {violation}"))
    }

    fn run_up_to(&mut self, span_max: u64) -> Checked {
        let span = self.rng().below(span_max);
        self.cluster.run(span)
    }

    fn inject(&mut self, fault: Fault, index: usize, span: u64) {
        let cluster = &mut self.cluster;
        let until = cluster.now + span;
        let node = &mut cluster.nodes[index];
        match fault {
            Fault::FrozenDisk => {
                let blocks_shards = cluster.rng.chance_per_mille(400);
                node.stalled_until = until;
                node.world.stall_disk(DiskStall { dir: LOG_DIR.into(), until, blocks_shards });
            }
            Fault::FullDisk => {
                let free_bytes = cluster.rng.below(3) * HEADROOM_BYTES / 2;
                let disk_bytes_max = node.world.disk().used_bytes() + free_bytes;
                node.world.set_faults(Faults { disk_bytes_max, ..Faults::none() });
            }
            Fault::Partition => cluster.isolate(index, until),
            Fault::Firewall => cluster.block_listener(index, until),
            Fault::SlowLookups => {
                // The fault ends with the last slow look-up.
                let delay = cluster.rng.below(span.min(10 * SECOND));
                let fails = cluster.rng.chance_per_mille(500);
                node.world.slow_lookups(SlowLookups { delay, fails, until: until - delay });
                // A new process remembers no addresses.
                if cluster.rng.chance_per_mille(500) {
                    node.kill(cluster.now);
                }
                cluster.break_connections(index);
            }
            Fault::Pause => node.pause_until(until),
            Fault::Crash => node.kill(until),
        }
    }
}

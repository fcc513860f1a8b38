//! What the balancer remembers from earlier rounds.

use std::collections::BTreeMap;

use millrace_replication::BrokerId;
use millrace_wire::{PartitionId, Uuid};

use super::peak::PeakSize;

/// Optional moves wait for this many rounds after a node has started or stopped.
pub const SETTLING_ROUNDS: u64 = 10;
/// Traffic is averaged over about this many rounds.
const SMOOTHING_ROUNDS: u64 = 20;
/// The average takes the median of this many reports, so that a burst does not enter it.
const RECENT_REPORTS: usize = 7;
/// After a change of the leader, the reports of this many rounds may have a gap, or the burst of
/// clients that catch up.
const HANDOVER_ROUNDS: u64 = 5;
/// A disk gets this many rounds to delete a replica and to report the space.
const DELETION_ROUNDS: u64 = 5;
/// A move that copies nothing for this many rounds is stuck.
pub(super) const STUCK_ROUNDS: u64 = 40;

/// Since when a node has been in its current state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Presence {
    /// The broker epoch, if the node is running.
    epoch: Option<i64>,
    pub(super) since_ms: u64,
    pub(super) rounds: u64,
    seen_in: u64,
}

/// A partition's traffic. Averaging by node instead would lag behind each move and overshoot.
#[derive(Debug)]
struct Traffic {
    mean: u64,
    samples: u64,
    /// The latest reported rates, as a ring.
    recent: [u64; RECENT_REPORTS],
    reports: usize,
    leader: BrokerId,
    /// The first round whose reports cover only this leader.
    valid_from: u64,
    seen_in: u64,
}

impl Traffic {
    /// Records a reported rate, and moves the average towards the median of the recent rates.
    fn add(&mut self, rate: u64) {
        self.recent[self.reports % RECENT_REPORTS] = rate;
        self.reports += 1;
        if self.reports < RECENT_REPORTS {
            return;
        }

        let mut sorted = self.recent;
        sorted.sort_unstable();
        self.samples = SMOOTHING_ROUNDS.min(self.samples + 1);
        self.mean -= self.mean.div_ceil(self.samples);
        self.mean += sorted[RECENT_REPORTS / 2] / self.samples;

        // Traffic that has ended would otherwise stay in the average long enough to move leaders.
        self.mean = self.mean.min(sorted[RECENT_REPORTS - 1]);
    }
}

#[derive(Debug)]
struct Size {
    /// For a partition that is older than the history, this is `None` until a replica has reported.
    peak: Option<PeakSize>,
    seen_in: u64,
}

#[derive(Debug)]
struct Progress {
    copied: Option<u64>,
    changed_in: u64,
    seen_in: u64,
}

#[derive(Debug)]
struct Departure {
    bytes: u64,
    seen_in: u64,
}

#[derive(Debug)]
struct DiskFailure {
    since_ms: u64,
    seen_in: u64,
}

#[derive(Debug, Default)]
pub(super) struct History {
    round: u64,
    nodes: BTreeMap<BrokerId, Presence>,
    failed_disks: BTreeMap<(BrokerId, Uuid), DiskFailure>,
    traffic: BTreeMap<PartitionId, Traffic>,
    sizes: BTreeMap<PartitionId, Size>,
    moves: BTreeMap<PartitionId, Progress>,
    /// The replicas that are leaving each log directory, or have just left it.
    departures: BTreeMap<Uuid, BTreeMap<PartitionId, Departure>>,
}

impl History {
    /// Forgets what the previous round did not see.
    pub(super) fn begin_round(&mut self) {
        let previous = self.round;
        self.round += 1;

        self.nodes.retain(|_, presence| presence.seen_in == previous);
        self.failed_disks.retain(|_, failure| failure.seen_in == previous);
        self.traffic.retain(|_, traffic| traffic.seen_in == previous);
        self.sizes.retain(|_, size| size.seen_in == previous);
        self.moves.retain(|_, progress| progress.seen_in == previous);
        self.departures.retain(|_, replicas| {
            replicas.retain(|_, departure| departure.seen_in + DELETION_ROUNDS > previous);
            !replicas.is_empty()
        });
    }

    /// Records a node's state. `epoch` is `None` unless it is running.
    pub(super) fn observe_node(
        &mut self,
        id: BrokerId,
        epoch: Option<i64>,
        now_ms: u64,
    ) -> Presence {
        let mut presence = Presence { epoch, since_ms: now_ms, rounds: 0, seen_in: self.round };
        if let Some(previous) = self.nodes.get(&id).filter(|previous| previous.epoch == epoch) {
            presence.since_ms = previous.since_ms;
            presence.rounds = previous.rounds + 1;
        }
        self.nodes.insert(id, presence);
        presence
    }

    /// Records that a node's log directory is offline, and returns for how long it has been, in ms.
    pub(super) fn observe_failed_disk(
        &mut self,
        id: BrokerId,
        directory: Uuid,
        now_ms: u64,
    ) -> u64 {
        let first = DiskFailure { since_ms: now_ms, seen_in: 0 };
        let failure = self.failed_disks.entry((id, directory)).or_insert(first);
        failure.seen_in = self.round;
        now_ms - failure.since_ms
    }

    /// Adds a sample of a partition's traffic, and returns the average if there is one.
    pub(super) fn observe_traffic(
        &mut self,
        id: PartitionId,
        leader: BrokerId,
        sample: Option<u64>,
    ) -> Option<u64> {
        let first = Traffic {
            mean: 0,
            samples: 0,
            recent: [0; RECENT_REPORTS],
            reports: 0,
            leader,
            valid_from: 0,
            seen_in: 0,
        };
        let traffic = self.traffic.entry(id).or_insert(first);
        traffic.seen_in = self.round;
        if std::mem::replace(&mut traffic.leader, leader) != leader {
            traffic.valid_from = self.round + HANDOVER_ROUNDS;
        }

        if let Some(sample) = sample
            && self.round >= traffic.valid_from
        {
            traffic.add(sample);
        }
        (traffic.samples > 0).then_some(traffic.mean)
    }

    /// Records a partition's size. A round without a report keeps the earlier ones.
    pub(super) fn observe_size(&mut self, id: PartitionId, bytes: Option<u64>) {
        // A partition that appears after the first round was created empty, so no peak was missed.
        let peak = (self.round > 1).then(|| PeakSize::new(0));
        let size = self.sizes.entry(id).or_insert(Size { peak, seen_in: 0 });
        size.seen_in = self.round;
        if let Some(bytes) = bytes {
            size.peak.get_or_insert_with(|| PeakSize::new(bytes)).add(bytes);
        }
    }

    pub(super) fn peak_size(&self, id: PartitionId) -> Option<&PeakSize> {
        self.sizes.get(&id)?.peak.as_ref()
    }

    /// Records the size of a move's new replicas, and returns for how many rounds it has not
    /// changed. Without a size, that is the age of the move.
    pub(super) fn observe_move(&mut self, id: PartitionId, copied: Option<u64>) -> u64 {
        let unchanged = self.moves.get(&id).filter(|progress| progress.copied == copied);
        let changed_in = unchanged.map_or(self.round, |progress| progress.changed_in);
        self.moves.insert(id, Progress { copied, changed_in, seen_in: self.round });
        self.round - changed_in
    }

    /// Records that a replica of this size is leaving a log directory.
    pub(super) fn observe_departure(&mut self, directory: Uuid, id: PartitionId, bytes: u64) {
        let departure = Departure { bytes, seen_in: self.round };
        self.departures.entry(directory).or_default().insert(id, departure);
    }

    pub(super) fn departing_bytes(&self, directory: Uuid) -> u64 {
        let departures = self.departures.get(&directory).into_iter().flat_map(BTreeMap::values);
        departures.map(|departure| departure.bytes).fold(0, u64::saturating_add)
    }
}

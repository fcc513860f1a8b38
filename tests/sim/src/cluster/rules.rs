//! The invariants that are checked after every turn of every shard.
//!
//! - A quorum epoch has one leader, which resigns when it is partitioned away. The records that it
//!   commits are synced on a majority.
//! - A member of a quorum never serves clients without it, whatever its settings say.
//! - All nodes have the same image at the same offset.
//! - A partition's leader epoch has one leader, and epochs never decrease. A broker that leads or
//!   joins an ISR is not fenced.
//! - Below the high watermark, all replicas have the same bytes permanently and know their epochs.
//!   The high watermark does not decrease within an epoch, unless the replica is created again.
//! - Every ISR member has all records below the highest high watermark so far.
//! - No ISR member starts later than a leader has.

use std::collections::BTreeMap;
use std::ops::Range;

use millrace_engine::{BatchHeader, BatchIter, LeaderEpoch, Log, Offset};
use millrace_quorum::{Quorum, RoleName};
use millrace_replication::loss::Losses;
use millrace_replication::{BrokerId, Image};
use millrace_wire::Uuid;

use super::SECOND;
use super::controller::{TOPIC, partitions_of};
use super::node::{Node, id_of};
use crate::moves;

/// How long a leader may outlast the election of its successor: a late fetch, and 1.5 fetch timeouts.
const DEPOSED_NS: u64 = 3 * SECOND;
/// The same with the default timeouts.
const DEFAULT_DEPOSED_NS: u64 = 6 * SECOND;

/// The voters of a quorum's leader, and the end of its log at the same time.
struct VoterSet {
    ids: Vec<BrokerId>,
    log_end: i64,
}

struct QuorumLeader {
    node: usize,
    since: u64,
}

/// The part of a partition below the highest high watermark so far.
#[derive(Default)]
struct CommittedPrefix {
    end: i64,
    bytes: Vec<u8>,
}

/// A replica's high watermark, which may not fall within one process and leader epoch.
struct Watermark {
    incarnation: u64,
    leader_epoch: i32,
    offset: i64,
}

pub(super) struct Rules {
    newest: Image,
    images: BTreeMap<i64, Image>,
    /// The leader of each quorum epoch.
    leaders: BTreeMap<i32, QuorumLeader>,
    /// How far each node's metadata log was synced when it last ran.
    synced: BTreeMap<BrokerId, i64>,
    metadata_committed: i64,
    /// The voters of each epoch after its leader's previous turn.
    voters: BTreeMap<i32, VoterSet>,
    /// The offset of the image that each node was last seen with.
    image_offsets: BTreeMap<usize, i64>,
    /// The committed records of each partition.
    committed: BTreeMap<i32, CommittedPrefix>,
    /// The highest start offset that a leader has had, by topic and partition.
    starts: BTreeMap<(Uuid, i32), Offset>,
    /// The first tier of each topic. Once that is deleted, each replica starts at its first local segment.
    first_tiers: BTreeMap<Uuid, u64>,
    /// The latest high watermark of each replica, by node and partition.
    watermarks: BTreeMap<(usize, i32), Watermark>,
    /// The registrations of nodes that have lost records. The controller learns of it with the next one.
    excused: Vec<Option<(usize, i64)>>,
    /// A node whose disk was restored, and which may lead until a follower has objected.
    stale: Option<usize>,
    /// A node that has lost a disk, and may create its replicas again on another.
    rebuilding: Option<usize>,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            newest: Image::empty(),
            images: BTreeMap::new(),
            leaders: BTreeMap::new(),
            synced: BTreeMap::new(),
            metadata_committed: 0,
            voters: BTreeMap::new(),
            image_offsets: BTreeMap::new(),
            committed: BTreeMap::new(),
            starts: BTreeMap::new(),
            first_tiers: BTreeMap::new(),
            watermarks: BTreeMap::new(),
            excused: Vec::new(),
            stale: None,
            rebuilding: None,
        }
    }
}

impl Rules {
    /// Returns the newest image that any node knows to be committed.
    pub(super) const fn image(&self) -> &Image {
        &self.newest
    }

    /// Permits a node to lack committed records until it registers again.
    pub(super) fn excuse(&mut self, index: usize) {
        self.excused.push(self.registration(index));
    }

    /// Permits a partition to lose its committed records from `end` on.
    pub(super) fn permit_loss(&mut self, partition: i32, end: i64) {
        let committed = self.committed.entry(partition).or_default();
        let kept = BatchIter::new(&committed.bytes).map(|batch| batch.header);
        let kept: Vec<_> = kept.take_while(|header| header.base_offset.0 < end).collect();

        committed.end = kept.last().map_or(0, |header| header.next_offset().0);
        committed.bytes.truncate(kept.iter().map(BatchHeader::bytes_total).sum());
    }

    pub(super) const fn set_stale(&mut self, index: Option<usize>) {
        self.stale = index;
    }

    pub(super) const fn set_rebuilding(&mut self, index: Option<usize>) {
        self.rebuilding = index;
    }

    pub(super) fn is_stale(&self, index: usize) -> bool {
        self.stale == Some(index)
    }

    /// Returns the node's index and broker epoch, which together identify its registration.
    fn registration(&self, index: usize) -> Option<(usize, i64)> {
        self.newest.broker(id_of(index)).map(|broker| (index, broker.epoch))
    }

    /// Checks the invariants after a turn of one of a node's shards.
    pub(super) fn after_turn(&mut self, nodes: &[Node], index: usize) -> Result<(), String> {
        let node = &nodes[index];
        if node.runs_alone() {
            return Err(format!("node {} is a member of the cluster and runs alone", id_of(index)));
        }

        let mut has_advanced = false;
        if let Some(image) = node.image()
            && self.image_offsets.insert(index, image.offset()) != Some(image.offset())
        {
            self.on_image(image)?;
            has_advanced = true;
        }
        if let Some(quorum) = node.quorum() {
            self.on_quorum(node, quorum)?;
        }
        for (partition, log) in node.logs() {
            has_advanced |= self.on_log(node, partition, log)?;
        }

        self.check_starts(node)?;

        // A new image or high watermark changes what every ISR member must have.
        let affected = if has_advanced { nodes } else { std::slice::from_ref(node) };
        affected.iter().try_for_each(|node| self.check_isr(node))
    }

    /// Checks an image that a node considers committed, and keeps it if it is the newest.
    pub(super) fn on_image(&mut self, image: &Image) -> Result<(), String> {
        let offset = image.offset();
        let first = self.images.entry(offset).or_insert_with(|| image.clone());
        if !first.topics().eq(image.topics()) || !first.brokers().eq(image.brokers()) {
            return Err(format!("two images at offset {offset}"));
        }
        if offset <= self.newest.offset() {
            return Ok(());
        }

        let is_fenced = |id: &BrokerId| image.broker(*id).is_some_and(|broker| broker.fenced);
        for (old, new) in partitions_of(&self.newest).zip(partitions_of(image)) {
            // No epoch decreases, and a new leader has a new leader epoch.
            let follows = new.partition_epoch >= old.partition_epoch
                && new.leader_epoch >= old.leader_epoch + i32::from(new.leader != old.leader);
            let is_sound = new.isr.iter().all(|id| new.replicas.contains(id))
                && (new.leader == BrokerId::NONE
                    || new.isr.contains(&new.leader) && !new.isr.iter().any(is_fenced));
            if !follows || !is_sound {
                return Err(format!("a partition goes from {old:?} to {new:?}"));
            }
        }

        self.newest = image.clone();
        Ok(())
    }

    /// Records how far a node has synced its metadata log. A leader must be alone in its epoch,
    /// resign soon after it is replaced, and commit only what a majority has synced.
    fn on_quorum(&mut self, node: &Node, quorum: &Quorum) -> Result<(), String> {
        let epoch = quorum.epoch();
        let now = node.world.time();
        self.synced.insert(id_of(node.index), quorum.log().synced().offset);
        if quorum.role() != RoleName::Leader {
            return Ok(());
        }

        let leader =
            self.leaders.entry(epoch).or_insert(QuorumLeader { node: node.index, since: now });
        if leader.node != node.index {
            return Err(format!("epoch {epoch} of the quorum has two leaders"));
        }
        let deposed_ns = if node.has_default_timeouts { DEFAULT_DEPOSED_NS } else { DEPOSED_NS };
        if let Some((_, successor)) = self.leaders.range(epoch + 1..).next()
            && node.runs_since().max(successor.since) + deposed_ns < now
        {
            return Err(format!("the leader of epoch {epoch} does not give up"));
        }

        let high_watermark = quorum.high_watermark().unwrap_or(0);
        let current = VoterSet {
            ids: quorum.voters().all.iter().map(|voter| voter.id).collect(),
            log_end: quorum.log().end().offset,
        };
        if high_watermark > self.metadata_committed {
            self.metadata_committed = high_watermark;
            let has_committed = |voters: &VoterSet| {
                let synced =
                    voters.ids.iter().filter(|id| self.synced.get(id) >= Some(&high_watermark));
                high_watermark <= voters.log_end && synced.count() > voters.ids.len() / 2
            };
            // One turn may commit the earlier records and then append a new voter set.
            if !has_committed(&current) && !self.voters.get(&epoch).is_some_and(has_committed) {
                return Err(format!(
                    "metadata below {high_watermark} is committed, and not on a majority"
                ));
            }
        }

        self.voters.insert(epoch, current);
        Ok(())
    }

    /// Checks a replica below its high watermark. Returns whether more is committed than before.
    fn on_log(&mut self, node: &Node, partition: i32, log: &Log) -> Result<bool, String> {
        let id = id_of(node.index);
        let leader_epoch = log.spec().leader_epoch.0;
        let high_watermark = log.high_watermark().0;

        let current =
            Watermark { incarnation: node.incarnations, leader_epoch, offset: high_watermark };
        if let Some(previous) = self.watermarks.insert((node.index, partition), current)
            && previous.incarnation == node.incarnations
            && previous.leader_epoch == leader_epoch
        {
            if previous.offset == high_watermark {
                return Ok(false);
            }
            let is_new_log = high_watermark == 0 && self.may_recreate(node, partition);
            if previous.offset > high_watermark && !is_new_log {
                return Err(format!(
                    "partition {partition}: the high watermark of {id} falls to {high_watermark}"
                ));
            }
        }

        // The committed bytes must match those of the other replicas, have no gap, and agree with
        // the replica's leader epoch cache.
        let mut bytes = node.log(partition);
        let below = BatchIter::new(&bytes)
            .take_while(|batch| batch.header.next_offset().0 <= high_watermark);
        bytes.truncate(below.map(|batch| batch.header.bytes_total()).sum());
        let committed = self.committed.entry(partition).or_default();
        if !bytes.starts_with(&committed.bytes) && !committed.bytes.starts_with(&bytes) {
            let own = batch_ranges(&bytes);
            let others = batch_ranges(&committed.bytes);
            return Err(format!(
                "partition {partition}: the bytes of {id} differ: {own:?}, {others:?}"
            ));
        }

        let batches = batch_ranges(&bytes);
        let end = batches
            .iter()
            .try_fold(0, |end, (offsets, _)| (offsets.start == end).then_some(offsets.end));
        if end != Some(high_watermark) {
            return Err(format!(
                "partition {partition}: {id} has a gap below {high_watermark}: {batches:?}"
            ));
        }

        let epochs = log.epochs();
        let knows_epochs = batches.iter().all(|(offsets, epoch)| {
            epochs.epoch_of(Offset(offsets.start)) == Some(LeaderEpoch(*epoch))
        });
        if !knows_epochs {
            return Err(format!("partition {partition}: {id} has {epochs:?} for {batches:?}"));
        }

        let has_advanced = high_watermark > committed.end;
        if has_advanced {
            *committed = CommittedPrefix { end: high_watermark, bytes };
        }
        Ok(has_advanced)
    }

    /// Whether a node has a reason to replace its replica with an empty one. After a possible loss,
    /// a follower sets its log aside if it cannot tell whether its last records were committed.
    fn may_recreate(&self, node: &Node, partition: i32) -> bool {
        let has_possible_loss = Losses::of(&self.newest, TOPIC, partition) != Losses::default();
        let prefix = format!("{TOPIC}-{partition}.");
        let is_stray = |name: &str| name.starts_with(&prefix) && name.ends_with("-stray");

        self.rebuilding == Some(node.index)
            || has_possible_loss && !moves::entries(node.world.disk(), is_stray).is_empty()
    }

    /// Checks that a node has each partition whose ISR it is in from the start, in all topics.
    fn check_starts(&mut self, node: &Node) -> Result<(), String> {
        let id = id_of(node.index);
        for (name, index, log) in node.all_logs() {
            let start = log.log_start_offset();
            let tier = log.spec().config.tier.map(|tier| tier.id);
            if start == Offset(0) && tier.is_none() {
                continue;
            }
            let Some(topic) = node.image().and_then(|image| image.topic(name)) else { continue };
            if let Some(tier) = tier {
                self.first_tiers.entry(topic.id).or_insert(tier);
            }

            let highest = self.starts.entry((topic.id, index)).or_default();
            if topic.partition(index).is_some_and(|partition| partition.leader == id) {
                *highest = start.max(*highest);
            }
            let highest = *highest;
            if self.first_tiers.get(&topic.id).copied() != tier {
                continue;
            }

            let is_in_isr = || {
                let current =
                    self.newest.topic_by_id(topic.id).and_then(|topic| topic.partition(index));
                current.is_some_and(|partition| partition.isr.contains(&id))
            };
            if start > highest && is_in_isr() && !self.is_excused(node) {
                return Err(format!(
                    "{name}-{index}: {id} is in sync from {start}, not from {highest}"
                ));
            }
        }
        Ok(())
    }

    pub(super) fn is_excused(&self, node: &Node) -> bool {
        self.excused.contains(&self.registration(node.index)) || self.is_stale(node.index)
    }

    /// Checks that a node has all committed records of each partition whose ISR it is in. A node
    /// from which a fault has taken records is exempt.
    fn check_isr(&self, node: &Node) -> Result<(), String> {
        let id = id_of(node.index);
        for (index, log) in node.logs() {
            // A leader that becomes the only member syncs its records before it commits them again.
            let is_syncing = log.spec().config.syncs_only_copy;
            let end = if is_syncing { log.written_offset().0 } else { log.committed_offset().0 };
            let high_watermark = self.committed.get(&index).map_or(0, |prefix| prefix.end);
            let is_in_isr = || {
                partitions_of(&self.newest)
                    .any(|partition| partition.index == index && partition.isr.contains(&id))
            };
            if end < high_watermark && is_in_isr() && !self.is_excused(node) {
                return Err(format!(
                    "partition {index}: {id} is in sync with {end} of {high_watermark} records"
                ));
            }
        }
        Ok(())
    }
}

/// Returns the offsets and the leader epoch of each batch.
fn batch_ranges(log: &[u8]) -> Vec<(Range<i64>, i32)> {
    let headers = BatchIter::new(log).map(|batch| batch.header);
    headers
        .map(|header| (header.base_offset.0..header.next_offset().0, header.leader_epoch.0))
        .collect()
}

/// Whether the replicas of each partition are the same bytes.
pub(super) fn are_replicas_equal(image: &Image, nodes: &[Node]) -> bool {
    partitions_of(image).all(|partition| {
        let holders = nodes.iter().filter(|node| partition.replicas.contains(&id_of(node.index)));
        let logs: Vec<Vec<u8>> = holders.map(|node| node.log(partition.index)).collect();
        logs.iter().all(|log| *log == logs[0])
    })
}

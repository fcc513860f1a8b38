//! The invariants that are checked after every turn of every shard.
//!
//! - A quorum epoch has one leader, which resigns when it is partitioned away. The records that it
//!   commits are synced on a majority.
//! - A member of a quorum never serves clients without it, whatever its settings say.
//! - All nodes have the same image at the same offset.
//! - A partition's leader epoch has one leader, and epochs never decrease. A broker that leads or
//!   joins an ISR is not fenced.
//! - Below the high watermark, all replicas have the same bytes permanently and know their epochs.
//!   The high watermark does not decrease within an epoch.
//! - Every ISR member has all records below the highest high watermark so far.

use std::collections::BTreeMap;
use std::ops::Range;

use millrace_engine::{BatchIter, LeaderEpoch, Log, Offset};
use millrace_quorum::{Quorum, RoleName};
use millrace_replication::{BrokerId, Image};

use super::SECOND;
use super::controller::{PARTITIONS, partitions_of};
use super::node::{Node, id_of};

/// The voters of a quorum's leader, and the end of its log at the same time.
struct VoterSet {
    ids: Vec<BrokerId>,
    log_end: i64,
}

pub(super) struct Rules {
    newest: Image,
    images: BTreeMap<i64, Image>,
    /// Of the quorum, by epoch, and since when.
    leaders: BTreeMap<i32, (usize, u64)>,
    /// How far each node's metadata log was synced when it last ran.
    synced: BTreeMap<BrokerId, i64>,
    metadata_committed: i64,
    /// The voters of each epoch after its leader's previous turn.
    voters: BTreeMap<i32, VoterSet>,
    /// The offset of the image that each node was last seen with.
    seen: BTreeMap<usize, i64>,
    /// Each partition below its highest watermark: that, and the bytes.
    committed: BTreeMap<i32, (i64, Vec<u8>)>,
    /// Of each replica: its process and leader epoch, and its high watermark then.
    marks: BTreeMap<(usize, i32), ((u64, i32), i64)>,
    /// The registrations of nodes that have lost records. Nobody can know that before the next one.
    excused: Vec<Option<(usize, i64)>>,
    /// A node whose disk was restored, and which may lead until a follower has objected.
    stale: Option<usize>,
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
            seen: BTreeMap::new(),
            committed: (0..PARTITIONS).map(|index| (index, (0, Vec::new()))).collect(),
            marks: BTreeMap::new(),
            excused: Vec::new(),
            stale: None,
        }
    }
}

impl Rules {
    /// The newest one that anybody knows to be committed.
    pub(super) const fn image(&self) -> &Image {
        &self.newest
    }

    /// A node loses what it had not synced.
    pub(super) fn excuse(&mut self, index: usize) {
        self.excused.push(self.registration(index));
    }

    pub(super) const fn set_stale(&mut self, index: Option<usize>) {
        self.stale = index;
    }

    pub(super) fn is_stale(&self, index: usize) -> bool {
        self.stale == Some(index)
    }

    fn registration(&self, index: usize) -> Option<(usize, i64)> {
        self.newest.broker(id_of(index)).map(|it| (index, it.epoch))
    }

    /// A shard of that node has had a turn.
    pub(super) fn after_turn(&mut self, nodes: &[Node], index: usize) -> Result<(), String> {
        let node = &nodes[index];
        if node.runs_alone() {
            return Err(format!("node {} is a member of the cluster and runs alone", id_of(index)));
        }

        let mut has_moved = false;
        if let Some(image) = node.image()
            && self.seen.insert(index, image.offset()) != Some(image.offset())
        {
            self.on_image(image)?;
            has_moved = true;
        }
        if let Some(quorum) = node.quorum() {
            self.on_quorum(node, quorum)?;
        }
        for (partition, log) in node.logs() {
            has_moved |= self.on_log(node, partition, log)?;
        }
        let concerned = if has_moved { nodes } else { std::slice::from_ref(node) };
        concerned.iter().try_for_each(|node| self.check_isr(node))
    }

    /// Somebody takes an image for committed.
    pub(super) fn on_image(&mut self, image: &Image) -> Result<(), String> {
        let offset = image.offset();
        let first = self.images.entry(offset).or_insert_with(|| image.clone());
        if !first.topics().eq(image.topics()) || !first.brokers().eq(image.brokers()) {
            return Err(format!("two images at offset {offset}"));
        }
        if offset <= self.newest.offset() {
            return Ok(());
        }
        let is_fenced = |id: &BrokerId| image.broker(*id).is_some_and(|it| it.fenced);
        for (old, new) in partitions_of(&self.newest).zip(partitions_of(image)) {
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

    fn on_quorum(&mut self, node: &Node, quorum: &Quorum) -> Result<(), String> {
        let (epoch, now) = (quorum.epoch(), node.world.time());
        self.synced.insert(id_of(node.index), quorum.log().synced().offset);
        if quorum.role() != RoleName::Leader {
            return Ok(());
        }
        if self.leaders.entry(epoch).or_insert((node.index, now)).0 != node.index {
            return Err(format!("epoch {epoch} of the quorum has two leaders"));
        }
        let next = self.leaders.range(epoch + 1..).next();
        if next.is_some_and(|(_, (_, since))| node.runs_since().max(*since) + DEPOSED_NS < now) {
            return Err(format!("the leader of epoch {epoch} does not give up"));
        }
        let mark = quorum.high_watermark().unwrap_or(0);
        let current = VoterSet {
            ids: quorum.voters().all.iter().map(|voter| voter.id).collect(),
            log_end: quorum.log().end().offset,
        };
        if mark > self.metadata_committed {
            self.metadata_committed = mark;
            let has_committed = |voters: &VoterSet| {
                let having = voters.ids.iter().filter(|id| self.synced.get(id) >= Some(&mark));
                mark <= voters.log_end && having.count() > voters.ids.len() / 2
            };
            // One turn may commit the earlier records and then append a new voter set.
            if !has_committed(&current) && !self.voters.get(&epoch).is_some_and(has_committed) {
                return Err(format!("metadata below {mark} is committed, and not on a majority"));
            }
        }
        self.voters.insert(epoch, current);
        Ok(())
    }

    /// True if more is committed than before.
    fn on_log(&mut self, node: &Node, partition: i32, log: &Log) -> Result<bool, String> {
        let (term, mark) = ((node.incarnations, log.spec().leader_epoch.0), log.high_watermark().0);
        let id = id_of(node.index);
        match self.marks.insert((node.index, partition), (term, mark)) {
            Some(before) if before == (term, mark) => return Ok(false),
            Some(before) if before.0 == term && before.1 > mark => {
                return Err(format!(
                    "partition {partition}: the high watermark of {id} falls to {mark}"
                ));
            }
            Some(_) | None => {}
        }
        let mut bytes = node.log(partition);
        let below = BatchIter::new(&bytes).take_while(|it| it.header.next_offset().0 <= mark);
        bytes.truncate(below.map(|it| it.header.bytes_total()).sum());
        let committed = self.committed.entry(partition).or_default();
        if !bytes.starts_with(&committed.1) && !committed.1.starts_with(&bytes) {
            let (own, others) = (outline(&bytes), outline(&committed.1));
            return Err(format!(
                "partition {partition}: the bytes of {id} differ: {own:?}, {others:?}"
            ));
        }
        let batches = outline(&bytes);
        let end = batches.iter().try_fold(0, |end, (it, _)| (it.start == end).then_some(it.end));
        if end != Some(mark) {
            return Err(format!("partition {partition}: {id} has a gap below {mark}: {batches:?}"));
        }
        let epochs = log.epochs();
        if batches
            .iter()
            .any(|(it, epoch)| epochs.epoch_of(Offset(it.start)) != Some(LeaderEpoch(*epoch)))
        {
            return Err(format!("partition {partition}: {id} has {epochs:?} for {batches:?}"));
        }
        let is_more = mark > committed.0;
        if is_more {
            *committed = (mark, bytes);
        }
        Ok(is_more)
    }

    fn check_isr(&self, node: &Node) -> Result<(), String> {
        let id = id_of(node.index);
        for (index, log) in node.logs() {
            let (end, mark) = (log.committed_offset().0, self.committed[&index].0);
            if end < mark
                && partitions_of(&self.newest).any(|it| it.index == index && it.isr.contains(&id))
                && !self.excused.contains(&self.registration(node.index))
                && !self.is_stale(node.index)
            {
                return Err(format!(
                    "partition {index}: {id} is in sync with {end} of {mark} records"
                ));
            }
        }
        Ok(())
    }
}

/// Offsets and epoch of each batch.
fn outline(log: &[u8]) -> Vec<(Range<i64>, i32)> {
    let headers = BatchIter::new(log).map(|batch| batch.header);
    headers.map(|it| (it.base_offset.0..it.next_offset().0, it.leader_epoch.0)).collect()
}

/// Whether the replicas of each partition are the same bytes.
pub(super) fn are_equal(image: &Image, nodes: &[Node]) -> bool {
    partitions_of(image).all(|partition| {
        let holders = nodes.iter().filter(|node| partition.replicas.contains(&id_of(node.index)));
        let logs: Vec<Vec<u8>> = holders.map(|node| node.log(partition.index)).collect();
        logs.iter().all(|log| *log == logs[0])
    })
}

/// How long a leader may believe in itself beside its successor: a late fetch, and one and a half fetch time-outs.
const DEPOSED_NS: u64 = 3 * SECOND;

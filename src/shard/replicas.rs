//! The partitions that a shard owns: their logs, write-ahead logs, compaction and scrub, the
//! fetches that wait for them, and their state as leaders or followers.

mod compaction;
mod deferred;
mod deletions;
mod following;
mod image_changes;
mod leading;
mod losses;
mod mirrored;
mod moves;
mod open_files;
mod opening;
mod partitions;
mod rebuild;
mod repair;
mod reports;
mod shortage;
pub(crate) mod throttles;
mod topic_tally;
mod truncation;
mod verification;
mod waiters;
mod wal;

pub(crate) use following::batches;
pub(crate) use partitions::{Partition, refuse};

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::{Log, Offset, Shedding};
use millrace_io::Mono;
use millrace_io::deadlines::Deadlines;
use millrace_io::slab::Slab;
use millrace_io::ticket::REQUESTS_MAX;
use millrace_replication::BrokerId;
use millrace_replication::isr::Proposal;
use millrace_replication::report::ReplicaReport;
use millrace_wire::Uuid;

use crate::shard::context::{ComponentMessage, Context, PartitionId};
use crate::shard::network::{Channel, Network, PeerEvent};
use crate::shard::replicas::compaction::Compactions;
use crate::shard::replicas::deferred::Deferred;
use crate::shard::replicas::following::Followers;
use crate::shard::replicas::image_changes::ImageChanges;
use crate::shard::replicas::losses::SuspectedLosses;
use crate::shard::replicas::moves::Moves;
use crate::shard::replicas::open_files::OpenFiles;
use crate::shard::replicas::partitions::Partitions;
use crate::shard::replicas::partitions::tiering::Tiering;
use crate::shard::replicas::rebuild::Rebuilds;
use crate::shard::replicas::reports::Reports;
use crate::shard::replicas::shortage::Shortage;
use crate::shard::replicas::throttles::Throttles;
use crate::shard::replicas::waiters::Waiters;
use crate::shard::replicas::wal::Wals;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The timer of the log in this partition slot.
    Log(u32),
    /// Retention is enforced.
    Retention,
    /// Idle producers are expired.
    ProducerExpiry,
    /// The background scrub continues.
    Scrub,
    /// Tiered storage has work to do.
    Tier,
    /// A compaction continues, or the next one begins.
    Compaction,
    /// A move between log directories continues.
    Move,
    /// More changes of the current image are applied.
    ImageChanges,
    /// The ISRs are checked for lagging followers.
    Replicas,
    /// The logs that may have lost records are checked.
    Losses,
    /// The backoff of a leader's fetcher is over.
    Follow(BrokerId),
    /// The shard stops waiting for the files of new logs to be created.
    Making,
    /// Idle files are closed, and the opens that wait for a descriptor are retried.
    OpenFiles,
}

#[derive(Debug)]
pub(crate) enum ReplicaMessage {
    /// A log of the sender is compacted up to an offset. The key is log directory, topic and index.
    Cleaned((usize, Arc<str>, i32), Offset),
    /// File descriptors are scarce, so the receiver closes the files that it can do without.
    ShedFiles(Shedding),
    /// A stray directory was renamed, so a partition of that name can be created.
    Vacated { dir: usize, directory: String },
    /// These replicas, by topic and index, are to be created in these log directories.
    Preferences(Arc<[(Arc<str>, i32, usize)]>),
}

impl ComponentMessage for ReplicaMessage {}

/// What the replicas of a shard report to the controller's client on shard 0.
#[derive(Debug)]
pub(crate) enum ReplicaNotice {
    /// A partition leader proposes a new ISR.
    Propose(PartitionId, Proposal),
    /// These replicas need a decision of the controller.
    Reports(Vec<ReplicaReport>),
    /// The sender has applied the latest image.
    Applied,
    /// The tier of the active controller sets or removes a cluster-wide setting.
    Configure(String, Option<String>),
    /// The sender put a partition into a log directory that the metadata does not name yet.
    Chosen(PartitionId, Uuid),
    /// A replica is out of disk space and holds up its ISR.
    StepAside,
}

impl ComponentMessage for ReplicaNotice {}

/// An event that other components must react to.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReplicaEvent {
    /// This broker leads the partition. `is_new` means that its log was just created.
    BecameLeader { id: PartitionId, is_new: bool },
    /// The high watermark of a partition that this broker leads covers all committed records.
    Readable(PartitionId),
    /// This broker no longer leads the partition.
    Resigned(PartitionId),
    /// The partition may have an open transaction.
    InTransaction(PartitionId),
    /// The partition's log was truncated, and takes no role until a new checkpoint is durable.
    Truncated(PartitionId),
    /// A log in this log directory has failed.
    LogFailed(usize),
    /// The periodic check found this many replicas of the shard outside their ISR.
    OutOfSync(u64),
    /// The partitions are as a new image says, or the shard has begun to serve them.
    Assigned,
}

pub(crate) struct Replicas {
    partitions: Partitions,
    /// The logs that startup did not wait for, until all of them are open.
    deferred: Option<Deferred>,
    image_changes: ImageChanges,
    waiters: Waiters,
    wals: Wals,
    followers: Followers,
    /// When each follower last fetched from any shard, in ms.
    fetched_ms: BTreeMap<BrokerId, u64>,
    /// The leader of each fetch response whose batches are being appended.
    requests: Slab<BrokerId>,
    losses: SuspectedLosses,
    throttles: Throttles,
    tiering: Option<Box<Tiering>>,
    reports: Reports,
    rebuilds: Rebuilds,
    compactions: Compactions,
    moves: Moves,
    open_files: OpenFiles,
    shortage: Shortage,
    deadlines: Deadlines<Timer>,
    events: VecDeque<ReplicaEvent>,
}

impl Replicas {
    pub(crate) fn new(cx: &mut Context) -> Self {
        Self {
            partitions: Partitions::new(),
            deferred: None,
            image_changes: ImageChanges::default(),
            waiters: Waiters::default(),
            wals: Wals::default(),
            followers: Followers::default(),
            fetched_ms: BTreeMap::new(),
            requests: Slab::new(REQUESTS_MAX),
            losses: SuspectedLosses::default(),
            throttles: Throttles::default(),
            tiering: Tiering::new(cx),
            reports: Reports::default(),
            rebuilds: Rebuilds::default(),
            compactions: Compactions::new((cx.random.u64(), cx.random.u64())),
            moves: Moves::default(),
            open_files: OpenFiles::default(),
            shortage: Shortage::default(),
            deadlines: Deadlines::default(),
            events: VecDeque::new(),
        }
    }

    pub(crate) const fn partitions(&self) -> &Partitions {
        &self.partitions
    }

    pub(crate) fn log_mut(&mut self, id: PartitionId) -> Option<&mut Log> {
        self.partitions.get_mut(id).map(|partition| &mut partition.log)
    }

    /// Starts replication and the periodic tasks, once the shard serves clients.
    pub(crate) fn start(&mut self, cx: &mut Context, network: &mut Network) {
        self.count_replicas(cx);
        self.begin_following(cx, network);
        let first_retention = cx.now.mono.plus_ms(cx.setup.initial_task_delay_ms);
        self.deadlines.add(first_retention, Timer::Retention);
        self.schedule_producer_expiry(cx);
        self.look_at_replicas_later(cx);
        self.check_losses_at(cx, cx.now.mono);
        self.begin_compactions(cx);
        self.begin_scrub(cx);
        self.begin_tiering(cx);
        self.events.push_back(ReplicaEvent::Assigned);
    }

    pub(crate) fn begin_turn(&mut self) {
        self.wals.begin_turn();
    }

    /// Issues the writes that the turn has queued. Returns true if it must be called again.
    pub(crate) fn end_turn(&mut self, cx: &mut Context, network: &mut Network) -> bool {
        self.run_compactions(cx);
        self.relieve_shortage(cx);
        self.end_log_turns(cx, network);
        self.end_wal_turns(cx, network) || self.compactions.has_events()
    }

    /// Whether responses must wait until the write-ahead log's next write has been submitted.
    pub(crate) fn holds_replies(&self) -> bool {
        self.wals.holds_replies()
    }

    pub(crate) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    pub(crate) fn next_event(&mut self) -> Option<ReplicaEvent> {
        self.events.pop_front()
    }

    pub(crate) fn next_deadline(&self) -> Option<Mono> {
        self.deadlines.next()
    }

    /// When a write-ahead log needs a turn. It has no timer, because every turn looks at it.
    pub(crate) fn wal_deadline(&self) -> Option<Mono> {
        self.wals.next_deadline()
    }

    pub(crate) fn on_message(&mut self, cx: &mut Context, message: ReplicaMessage) {
        match message {
            ReplicaMessage::Cleaned(key, offset) => self.on_cleaned(cx, key, offset),
            ReplicaMessage::Preferences(all) => self.on_preferences(cx, &all),
            ReplicaMessage::ShedFiles(shedding) => self.on_shed_files(cx, shedding),
            ReplicaMessage::Vacated { dir, directory } => self.on_vacated(cx, dir, &directory),
        }
    }

    /// Runs the earliest timer, which must be due.
    pub(crate) fn on_timer(&mut self, cx: &mut Context, network: &mut Network) {
        let Some(timer) = self.deadlines.pop_due(cx.now.mono) else { return };
        match timer {
            Timer::Log(slot) => self.on_log_due(cx, slot),
            Timer::Retention => self.enforce_retention(cx),
            Timer::ProducerExpiry => self.expire_producers(cx),
            Timer::Scrub => self.on_scrub_due(cx, network),
            Timer::Tier => self.on_tier_due(cx),
            Timer::Compaction => self.on_compaction_due(cx),
            // Moves continue at the end of the turn.
            Timer::Move => {}
            Timer::ImageChanges => self.on_image_changes_due(cx, network),
            Timer::Replicas => self.on_replicas_due(cx),
            Timer::Losses => self.on_losses_due(cx),
            Timer::Follow(leader) => self.on_follow_due(cx, network, leader),
            Timer::OpenFiles => self.on_open_files_due(cx, network),
            Timer::Making => self.maybe_report_applied(cx),
        }
    }

    /// Handles an event of the channel on which this shard follows `leader`.
    pub(crate) fn on_leader_event(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        leader: BrokerId,
        event: PeerEvent,
    ) {
        match event {
            PeerEvent::NeedsRoute => network.dial_broker(cx, Channel::Leader(leader), leader),
            PeerEvent::Ready => self.follow(cx, network, leader),
            PeerEvent::Response(sent, frame) => {
                self.on_leader_response(cx, network, leader, sent, &frame);
            }
            PeerEvent::Lost => self.on_leader_lost(cx, network, leader),
        }
    }

    /// Handles an event of the channel on which this shard repairs a segment from `source`.
    pub(crate) fn on_repair_event(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        source: BrokerId,
        event: PeerEvent,
    ) {
        match event {
            PeerEvent::NeedsRoute => network.dial_broker(cx, Channel::Repair(source), source),
            PeerEvent::Ready => self.send_repair_fetch(cx, network, source),
            PeerEvent::Response(sent, frame) => {
                self.on_repair_response(cx, network, source, sent, &frame);
            }
            PeerEvent::Lost => self.on_repair_fetched(cx, network, source, Bytes::new()),
        }
    }
}

//! The partitions that a shard owns: their logs and write-ahead logs, the fetches that wait for
//! them, and their state as leaders or followers.
//!
//! [`Replicas`] consists of parts with private state, whose methods borrow the other parts that they
//! need. Its own methods are the sequences that involve many parts, such as a change of role.

mod checkpoints;
mod coalescing;
pub(crate) mod copies;
mod deferred;
mod deletions;
mod faults;
mod following;
mod history;
mod image_changes;
mod incoming;
mod inherited;
mod leading;
mod lease;
mod losses;
mod merging;
mod mirrored;
mod new_dirs;
mod notices;
mod open_files;
mod opening;
mod partitions;
mod recovered;
mod reports;
pub(crate) mod shard_balancer;
mod shortage;
pub(crate) mod sizes;
mod slow_followers;
pub(crate) mod throttles;
mod topic_tally;
mod truncation;
mod verification;
mod waiters;
mod wal;

pub(crate) use following::{FetcherId, valid_batches};
pub(crate) use notices::{Compression, Integrity, LogNotice, Mismatch, repair_sources};
pub(crate) use partitions::{Partition, Partitions, refuse};

use std::collections::{BTreeMap, VecDeque};

use millrace_engine::{DeletedRecords, Durability, Offset, Shedding};
use millrace_io::deadlines::Deadlines;
use millrace_io::slab::Key;
use millrace_io::{Completion, FileRef, IoError, Mono, ShardId, Token};
use millrace_replication::BrokerId;
use millrace_replication::isr::Proposal;
use millrace_replication::isr::slow::{Late, SlowFollower};
use millrace_replication::report::ReplicaReport;
use millrace_wire::Uuid;

use crate::context::{Context, MessageBatch, PartitionId, StandingRead, TopicInfo, TopicPartition};
use crate::network::{Network, PeerEvent};
use crate::replicas::deferred::Deferred;
use crate::replicas::following::Followers;
use crate::replicas::following::shared::{SharedCall, SharedFetchers, SharedResponse};
use crate::replicas::image_changes::ImageChanges;
use crate::replicas::losses::SuspectedLosses;
use crate::replicas::open_files::OpenFiles;
use crate::replicas::opening::Opener;
use crate::replicas::partitions::tiering::Tiering;
use crate::replicas::recovered::Recovered;
use crate::replicas::reports::Reports;
use crate::replicas::shortage::{EMFILE, Shortage};
use crate::replicas::throttles::Throttles;
use crate::replicas::topic_tally::Tallied;
use crate::replicas::waiters::Waiters;
use crate::replicas::wal::Wals;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The timer of the log in this partition slot.
    Log(u32),
    Merge(merging::MergeTimer),
    /// The logs with delayed appends are written.
    Coalescing,
    /// Idle producers are expired.
    ProducerExpiry,
    /// Tiered storage has work to do.
    Tier,
    /// More changes of the current image are applied.
    ImageChanges,
    /// The ISRs are checked for lagging followers.
    Replicas,
    /// The followers of the written partitions are compared.
    SlowFollowers,
    /// The shard checks whether it can release the lease.
    Lease,
    /// The logs that may have lost records are checked.
    Losses,
    /// A recovery that is still running logs its progress.
    Recovery,
    /// The backoff of a leader's fetcher is over.
    Follow(FetcherId),
    /// The shared fetcher of this leader checks whether it can fetch again.
    SharedFetch(BrokerId),
    /// The shard stops waiting for the files of new logs to be created.
    NewLogs,
    /// Idle files are closed, and the opens that wait for a descriptor are retried.
    OpenFiles,
}

/// The interval at which a long recovery logs its progress.
pub(crate) const RECOVERY_PROGRESS_MS: u64 = 5_000;

#[derive(Debug)]
pub(crate) enum ReplicaMessage {
    Merge(merging::MergeMessage),
    /// File descriptors are scarce, so the receiver closes the files that it can do without.
    ShedFiles(Shedding),
    /// A stray directory was renamed, so a partition of that name can be created.
    Vacated {
        dir: usize,
        directory: String,
    },
    /// A shard calls a shared fetcher that the receiver runs.
    SharedCall(SharedCall),
    /// A shared fetcher responds to the receiver's request.
    SharedResponse(SharedResponse),
    /// The logs of this shard use a write-ahead log of the receiver.
    ToWalOwner(ShardId, wal::messages::ToOwner),
    FromWalOwner(wal::messages::FromOwner),
    /// These followers hold back the high watermarks of the sender's partitions. Shard 0 receives this.
    Late(Vec<Late>),
    /// The node now counts these followers as slow.
    Slow(Vec<SlowFollower>),
}

/// What the replicas of a shard report to the controller's client on shard 0.
#[derive(Debug)]
pub(crate) enum ReplicaNotice {
    /// A partition leader proposes a new ISR.
    Propose(PartitionId, Proposal),
    /// This follower has begun to hold back a high watermark, and no other one is slow.
    Late(BrokerId),
    /// The followers that the node keeps out of its ISRs have changed.
    SlowFollowers(Vec<SlowFollower>),
    /// A producer has written to a replicated partition with `acks=1`.
    LeaseUsed,
    /// Only these members of its ISRs lack what the sender acknowledged before the revocation with this number.
    LeaseReleased(u64, Vec<BrokerId>),
    /// These replicas need a decision of the controller.
    Reports(Vec<ReplicaReport>),
    /// The sender has applied the latest image.
    Applied,
    /// The tier of the active controller sets or removes a cluster-wide setting.
    Configure(String, Option<String>),
    /// The sender put a partition into a log directory that the metadata does not name yet.
    DirectoryChosen(PartitionId, Uuid),
    /// A replica is out of disk space and holds up its ISR.
    FencingNeeded,
}

/// An event that other components must react to.
#[derive(Debug)]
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
    /// Records were deleted from the start of the partition's log.
    Evicted(PartitionId, DeletedRecords),
    /// A log in this log directory has failed.
    LogFailed(usize),
    /// The periodic check found this many replicas of the shard outside their ISR.
    OutOfSync(u64),
    /// The partitions are as a new image says, or the shard has begun to serve them.
    Assigned,
    /// Something concerns the background work on a log.
    Log(Box<LogNotice>),
}

pub(crate) struct Replicas {
    partitions: Partitions,
    opener: Opener,
    new_dirs: new_dirs::NewDirs,
    /// The log directory that a partition has left, until the next checkpoints are written.
    former_dirs: BTreeMap<PartitionId, usize>,
    recovered: Recovered,
    /// The logs that startup did not wait for, until all of them are open.
    deferred: Option<Deferred>,
    image_changes: ImageChanges,
    merges: merging::Merges,
    coalescing: coalescing::Coalescing,
    waiters: Waiters,
    /// The reads that some of the waiters of other shards have, by the waiter's key.
    standing_reads: BTreeMap<Key, StandingRead>,
    wals: Wals,
    followers: Followers,
    copy_credits: copies::CopyCredits,
    shared_fetchers: SharedFetchers,
    /// When each follower last fetched from any shard, in ms.
    fetched_ms: BTreeMap<BrokerId, u64>,
    slow_followers: slow_followers::SlowFollowers,
    lease: lease::LeaseUse,
    losses: SuspectedLosses,
    throttles: Throttles,
    tiering: Option<Box<Tiering>>,
    reports: Reports,
    tallied: Tallied,
    open_files: OpenFiles,
    shortage: Shortage,
    deadlines: Deadlines<Timer>,
    events: VecDeque<ReplicaEvent>,
}

impl Replicas {
    pub(crate) fn new(cx: &mut Context) -> Self {
        Self {
            partitions: Partitions::new(),
            opener: Opener::default(),
            new_dirs: new_dirs::NewDirs::default(),
            former_dirs: BTreeMap::new(),
            recovered: Recovered::default(),
            deferred: None,
            image_changes: ImageChanges::default(),
            merges: merging::Merges::new(cx),
            coalescing: coalescing::Coalescing::default(),
            waiters: Waiters::default(),
            standing_reads: BTreeMap::new(),
            wals: Wals::new(cx),
            followers: Followers::new(),
            copy_credits: copies::CopyCredits::default(),
            shared_fetchers: SharedFetchers::default(),
            fetched_ms: BTreeMap::new(),
            slow_followers: slow_followers::SlowFollowers::new(cx),
            lease: lease::LeaseUse::default(),
            losses: SuspectedLosses::default(),
            throttles: Throttles::default(),
            tiering: Tiering::new(cx),
            reports: Reports::default(),
            tallied: Tallied::default(),
            open_files: OpenFiles::default(),
            shortage: Shortage::default(),
            deadlines: Deadlines::default(),
            events: VecDeque::new(),
        }
    }

    /// Checks the invariants in debug builds. It visits every partition, so it must run rarely.
    fn check_invariants(&self, cx: &Context) {
        if cfg!(debug_assertions) {
            self.partitions.check_invariants();
            self.followers.check_invariants();
            self.shared_fetchers.check_invariants();
            self.merges.check_invariants();
            self.wals.check_invariants(cx);
        }
    }

    pub(crate) const fn partitions(&self) -> &Partitions {
        &self.partitions
    }

    pub(crate) const fn partitions_mut(&mut self) -> &mut Partitions {
        &mut self.partitions
    }

    /// Remembers the log directory in which a replica is to be created.
    pub(crate) fn prefer_dir(&mut self, partition: TopicPartition, dir: usize) {
        self.new_dirs.prefer(partition, dir);
    }

    /// Keeps compaction from removing a partition's tombstones at or after `offset`.
    pub(crate) fn keep_tombstones_from(&mut self, id: PartitionId, offset: Offset) {
        if let Some(partition) = self.partitions.get_mut(id) {
            partition.log.keep_tombstones_from(Some(offset));
        }
    }

    /// Whether a record of `topic` may be fsynced when one in a coordinator's partition would not be.
    pub(crate) fn is_weaker_than(&self, id: PartitionId, topic: &TopicInfo) -> bool {
        let lacks_rule = |partition: &Partition| !partition.log.spec().config.syncs_only_copy;
        topic.log_config.contract() != Durability::PageCache
            || (topic.log_config.syncs_only_copy && self.partitions.get(id).is_some_and(lacks_rule))
    }

    /// Makes a partition's log sync its next append, whatever its topic's durability contract is.
    pub(crate) fn demand_sync(&mut self, id: PartitionId) {
        if let Some(partition) = self.partitions.get_mut(id) {
            partition.log.demand_sync();
        }
    }

    /// Starts replication and the periodic tasks, once the shard serves clients.
    pub(crate) fn start(&mut self, cx: &mut Context, network: &mut Network) {
        self.check_invariants(cx);
        self.count_replicas(cx);
        self.begin_following(cx, network);

        self.schedule_producer_expiry(cx);
        self.schedule_replica_check(cx);
        self.losses.check_at(cx, &mut self.deadlines, cx.now.mono);
        self.begin_tiering(cx);

        self.events.push_back(ReplicaEvent::Assigned);
    }

    pub(crate) fn begin_turn(&mut self) {
        self.wals.begin_turn();
    }

    /// Issues the writes that the turn has queued. Returns true if it must be called again.
    pub(crate) fn end_turn(&mut self, cx: &mut Context, network: &mut Network) -> bool {
        self.shortage.relieve(cx, &mut self.partitions);
        self.wals.begin_writes(&self.partitions);
        self.end_log_turns(cx, network);
        self.end_wal_turns(cx, network)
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

    /// When a write-ahead log needs a turn. It has no timer, because every turn checks it.
    pub(crate) fn wal_deadline(&self) -> Option<Mono> {
        self.wals.next_deadline()
    }

    pub(crate) fn on_message(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        message: ReplicaMessage,
    ) {
        match message {
            ReplicaMessage::ShedFiles(shedding) => {
                self.open_files.shed(cx, &mut self.partitions, shedding);
            }
            ReplicaMessage::ToWalOwner(from, message) => {
                self.on_wal_user_message(cx, from, message);
            }
            ReplicaMessage::FromWalOwner(message) => self.on_wal_owner_message(cx, &message),
            ReplicaMessage::Late(late) => self.on_late_followers(cx, &late),
            ReplicaMessage::Slow(slow) => self.on_slow_followers(cx, slow),
            ReplicaMessage::Merge(message) => self.on_merge_message(cx, network, message),
            ReplicaMessage::Vacated { dir, directory } => self.on_vacated(cx, dir, &directory),
            ReplicaMessage::SharedCall(call) => {
                self.shared_fetchers.on_call(cx, network, &mut self.deadlines, call);
            }
            ReplicaMessage::SharedResponse(response) => {
                self.on_shared_response(cx, network, response);
            }
        }
    }

    /// Runs the earliest timer, which must be due.
    pub(crate) fn on_timer(&mut self, cx: &mut Context, network: &mut Network) {
        let Some(timer) = self.deadlines.pop_due(cx.now.mono) else { return };
        match timer {
            Timer::Log(slot) => self.on_log_due(cx, slot),
            Timer::Merge(timer) => self.on_merge_timer(cx, timer),
            Timer::Coalescing => self.on_coalescing_due(),
            Timer::ProducerExpiry => {
                if cx.may_expire() {
                    self.partitions.expire_producers(cx);
                }
                self.schedule_producer_expiry(cx);
            }
            Timer::Tier => self.on_tier_due(cx),
            Timer::ImageChanges => self.on_image_changes_due(cx, network),
            Timer::Replicas => self.on_replicas_due(cx),
            Timer::SlowFollowers => self.on_slow_followers_due(cx),
            Timer::Lease => self.on_lease_due(cx),
            Timer::Recovery => self.log_recovery_progress(cx),
            Timer::Losses => self.on_losses_due(cx),
            Timer::Follow(from) => self.on_follow_due(cx, network, from),
            Timer::SharedFetch(leader) => {
                self.shared_fetchers.on_timer(cx, network, &mut self.deadlines, leader);
            }
            Timer::OpenFiles => self.on_open_files_due(cx, network),
            Timer::NewLogs => self.maybe_report_applied(cx),
        }
    }

    /// Handles an event of a channel on which this shard follows a leader.
    pub(crate) fn on_leader_event(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        from: FetcherId,
        event: PeerEvent,
    ) {
        match event {
            PeerEvent::NeedsRoute => network.dial_broker(cx, from.channel(), from.leader),
            PeerEvent::Ready => self.follow(cx, network, from),
            PeerEvent::Response(sent, frame) => {
                self.on_leader_response(cx, network, from, sent, &frame);
            }
            PeerEvent::Lost => {
                self.followers.on_leader_lost(cx, network, from);
                // The shared connection may still work.
                self.follow(cx, network, from);
            }
        }
    }
}

/// The calls of other components that concern a single part.
impl Replicas {
    /// Handles an event of the channel on which this shard fetches from `leader` for all shards.
    pub(crate) fn on_shared_leader_event(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        leader: BrokerId,
        event: PeerEvent,
    ) {
        self.shared_fetchers.on_peer_event(cx, network, &mut self.deadlines, leader, event);
    }

    pub(crate) fn on_wal_completion(
        &mut self,
        cx: &mut Context,
        token: Token,
        completion: Completion<MessageBatch>,
    ) {
        self.wals.on_completion(cx, &mut self.partitions, token, completion);
    }

    /// Whether [`Self::limit_open_files`] must be called even in a turn that opens no file.
    #[inline]
    pub(crate) fn is_file_budget_due(&self, cx: &Context) -> bool {
        self.open_files.is_due(cx)
    }

    /// Applies the descriptor budget to the operations of this turn, which start at `first_op`.
    #[inline]
    pub(crate) fn limit_open_files(&mut self, cx: &mut Context, first_op: usize) {
        if self.open_files.has_work(cx, first_op) {
            self.open_files.submit_opens(cx, &self.partitions, &mut self.deadlines, first_op);
        }
    }

    /// Records the result of an open. Returns false if it is retried, so that its owner must not
    /// see this result.
    pub(crate) fn on_file_opened(
        &mut self,
        cx: &mut Context,
        token: Token,
        result: &Result<(FileRef, u64), IoError>,
    ) -> bool {
        self.open_files.on_opened(cx, &mut self.deadlines, token, result)
    }

    /// Records that the driver has paused accepting connections.
    pub(crate) fn on_accept_paused(&mut self, cx: &Context) {
        self.shortage.record(cx, "a connection".to_owned(), EMFILE);
    }

    /// Records that `operation` has failed for lack of file descriptors or memory.
    pub(crate) fn record_shortage(&mut self, cx: &Context, operation: String, errno: i32) {
        self.shortage.record(cx, operation, errno);
    }

    /// Takes the replication throttle rates from the image.
    pub(crate) fn update_throttles(&mut self, cx: &Context) {
        if cx.has_peers {
            self.throttles = Throttles::of(&cx.setup, &cx.image);
        }
    }

    /// Charges the bytes of each partition in a response to a follower to the leader throttle.
    #[inline]
    pub(crate) fn charge_sent(
        &self,
        cx: &Context,
        sent: impl Iterator<Item = (PartitionId, usize)>,
    ) {
        self.throttles.charge_sent(cx, sent);
    }

    /// Holds a log's appends until the controller has recorded its end or another broker leads.
    pub(crate) fn suspect_loss(&mut self, cx: &Context, id: PartitionId) {
        self.losses.suspect(cx, &mut self.deadlines, id);
    }

    /// Schedules the next periodic check of the replicas.
    pub(crate) fn schedule_replica_check(&mut self, cx: &Context) {
        self.reports.check_later(cx, &mut self.deadlines);
    }

    /// Publishes the sizes and the traffic of the shard's logs.
    pub(crate) fn tally_topics(&mut self, cx: &mut Context) {
        self.tallied.publish(cx, &self.partitions, self.tiering.as_deref());
    }

    /// Whether a checkpoint of this size should be written before its interval is over.
    #[inline]
    pub(crate) const fn is_checkpoint_due(&self, checkpoint_bytes: u64) -> bool {
        self.recovered.is_checkpoint_due(checkpoint_bytes)
    }
}

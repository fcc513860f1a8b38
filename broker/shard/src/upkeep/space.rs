//! Reacts to the measurements of the disks: reports those that are full, makes their logs release
//! space, and carries out retention by disk. The logs themselves refuse appends
//! ([`millrace_engine::DiskBudget`]).
//!
//! Log directories on one file system share a budget, and the first of them stands for the disk.

mod decision;
mod history;
mod peers;
mod policy;
mod retention;
mod room;
mod survey;

use std::collections::BTreeMap;

use millrace_engine::{DeletionCause, DiskUsage, Offset, SpaceLevel};
use millrace_io::deadlines::earliest;
use millrace_io::{Completion, Mono, ShardId, Token};
use millrace_logging::target;
use millrace_net::messages::api_versions::{DiskDeletion, DiskReport, DiskShortage};
use millrace_replication::BrokerId;
use tracing::{info, warn};

use self::peers::{CONFIRM_MS, Peers, REPORT_MS};
use self::retention::Rounds;
use self::survey::Survey;
use crate::context::{Context, Message, MessageBatch, PartitionId};
use crate::network::{Channel, Network, PeerEvent};
use crate::replicas::Partition;
use crate::upkeep::{Timer, UpkeepMessage, UpkeepMut};

/// The logs on a disk that stays low on space are visited this often, in milliseconds.
const RELEASE_MS: u64 = 500;
/// The rounds and reports outlast their last reason by this many milliseconds, to withdraw their effects.
const LINGER_MS: u64 = 10_000;

/// The steps of retention by disk. `dir` is the first log directory on a disk.
#[derive(Debug)]
pub(crate) enum SpaceMessage {
    /// Shard 0 requests the receiver's logs, with enough of their segments to free `bytes`.
    RequestSurvey { dir: usize, bytes: u64 },
    /// The response to [`Self::RequestSurvey`].
    Survey(usize, Box<Survey>),
    /// The receiver frees a partition's segments up to an offset.
    Evict(PartitionId, Offset),
    /// Another broker reports its disks to shard 0.
    Report(Box<DiskReport>),
    /// A follower requests a later start for a partition that the receiver leads.
    StartRequested(DiskDeletion),
}

impl From<SpaceMessage> for Message {
    fn from(message: SpaceMessage) -> Self {
        UpkeepMessage::Space(message).into()
    }
}

#[derive(Debug, Default)]
pub(super) struct Space {
    disks: BTreeMap<usize, Disk>,
    check_at: Option<Mono>,
    peers: Peers,
    /// Until when shard 0 runs rounds and reports to the other brokers.
    active_until: Mono,
    /// When a shortage that another broker has too is measured and reported again.
    confirm_at: Mono,
}

#[derive(Debug, Default)]
struct Disk {
    level: SpaceLevel,
    release_at: Mono,
    rounds: Rounds,
}

impl Space {
    /// Sends the reports that are due to the other brokers.
    fn report(&mut self, cx: &mut Context, network: &mut Network) {
        let shortage = |dir: usize| {
            let rounds = &self.disks.get(&cx.first_dir_on_disk(dir))?.rounds;
            let (capacity, lacking) = rounds.shortage(&cx.disk_budgets[dir]);
            // A disk that has not been surveyed yet is omitted.
            (capacity > 0).then_some(DiskShortage {
                directory_id: cx.directory_ids[dir]?,
                capacity_bytes: i64::try_from(capacity).unwrap_or(i64::MAX),
                lacking_bytes: i64::try_from(lacking).unwrap_or(i64::MAX),
            })
        };

        let disks: Vec<_> = cx.online_log_dirs().filter_map(shortage).collect();
        if !disks.is_empty() {
            let arriving = self.disks.values().flat_map(|disk| disk.rounds.arriving());
            self.peers.send(cx, network, &disks, arriving);
        }
    }

    /// Keeps a shortage current while another broker has one too. Returns when to call it again.
    fn confirm_shortage(&mut self, cx: &Context) -> Option<Mono> {
        let now = cx.now.mono;
        let short = self.disks.iter().filter_map(|(dir, disk)| {
            let budget = &cx.disk_budgets[*dir];
            let (_, lacking) = disk.rounds.shortage(budget);
            (lacking > 0).then_some(budget)
        });
        if !self.peers.is_any_lacking(now) || short.clone().next().is_none() {
            return None;
        }

        if self.confirm_at <= now {
            self.confirm_at = now.plus_ms(CONFIRM_MS);
            short.for_each(|budget| budget.request_measurement());
            self.peers.confirm_shortage(now);
        }
        Some(self.confirm_at)
    }
}

impl UpkeepMut<'_> {
    /// Makes the next turn act on the latest measurements.
    pub(crate) fn check_space_soon(&mut self, cx: &Context) {
        if cx.is_serving() && !cx.disk_budgets.is_empty() {
            self.state.deadlines.reset(
                &mut self.state.space.check_at,
                Some(cx.now.mono),
                Timer::Space,
            );
        }
    }

    pub(super) fn on_space_due(&mut self, cx: &mut Context, network: &mut Network) {
        self.state.space.check_at = None;
        if !cx.is_serving() {
            return;
        }

        let now = cx.now.mono;
        if cx.settings.retention_disk_percent.is_some() && cx.setup.has_broker() {
            self.state.space.active_until = now.plus_ms(LINGER_MS);
        }
        let is_active = cx.id == ShardId(0) && now < self.state.space.active_until;
        self.state.space.peers.connect(cx, network, is_active);

        let mut next = is_active.then(|| now.plus_ms(REPORT_MS));
        for dir in 0..cx.disk_budgets.len() {
            if cx.first_dir_on_disk(dir) != dir {
                continue;
            }
            let budget = &cx.disk_budgets[dir];
            if cx.id == ShardId(0) {
                budget.set_percent_max(cx.settings.retention_disk_percent);
            }

            let usage = budget.usage();
            self.follow_level(cx, dir, usage);
            if is_active {
                let rounds = &mut self.state.space.disks.entry(dir).or_default().rounds;
                next =
                    earliest([next, rounds.advance(cx, &mut self.state.space.peers, dir, usage)]);
            }
        }

        if is_active {
            let blocked = self.state.space.disks.values().filter(|disk| disk.rounds.is_blocked());
            cx.counters.retention_disk_blocked.set(blocked.count() as u64);
            next = earliest([next, self.state.space.confirm_shortage(cx)]);
            self.state.space.report(cx, network);
        }
        self.state.deadlines.reset(&mut self.state.space.check_at, next, Timer::Space);
    }

    /// Handles an event of the channel on which this broker reports its disks.
    pub(crate) fn on_disks_event(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        broker: BrokerId,
        event: &PeerEvent,
    ) {
        match event {
            PeerEvent::NeedsRoute => network.dial_broker(cx, Channel::Disks(broker), broker),
            PeerEvent::Ready | PeerEvent::Response(..) => self.state.space.report(cx, network),
            PeerEvent::Lost => {}
        }
    }

    /// Handles the read or a write of a disk's history.
    pub(crate) fn on_space_completion(
        &mut self,
        cx: &Context,
        token: Token,
        completion: Completion<MessageBatch>,
    ) {
        let dir = token.seq as usize;
        let rounds = &mut self.state.space.disks.entry(dir).or_default().rounds;
        rounds.history_file.on_completion(cx, dir, completion);
    }

    /// Updates the health of a disk's logs, and has them release space while there is little.
    fn follow_level(&mut self, cx: &mut Context, dir: usize, usage: DiskUsage) {
        let disk = self.state.space.disks.entry(dir).or_default();
        let previous = std::mem::replace(&mut disk.level, usage.level);
        let is_low = usage.level != SpaceLevel::Ample;
        if previous == usage.level && (!is_low || cx.now.mono < disk.release_at) {
            return;
        }
        disk.release_at = cx.now.mono.plus_ms(RELEASE_MS);

        let is_full = usage.level == SpaceLevel::Full;
        if is_full != (previous == SpaceLevel::Full) && cx.id == ShardId(0) {
            log_level(cx, dir, usage);
        }

        for slot in self.slots_on_disk(cx, dir) {
            if self.replicas.partitions_mut().set_at_headroom(cx, slot, is_full) {
                self.replicas.report_soon(cx);
            }

            let Some(partition) = self.replicas.partitions_mut().at_mut(slot) else { continue };
            if is_low && partition.is_open() {
                if self.state.has_retention_begun {
                    partition.log.enforce_retention(cx.now, &mut cx.ops);
                }
                partition.log.free_deleted(cx.now, &mut cx.ops);
                partition.log.free_preallocated(&mut cx.ops);
                self.replicas.partitions_mut().touch(slot);
            }
        }
    }

    fn slots_on_disk(&self, cx: &Context, dir: usize) -> Vec<u32> {
        let slots = self.replicas.partitions().iter_slots();
        slots
            .filter(|(_, partition)| partition.is_on_disk_of(cx, dir))
            .map(|(slot, _)| slot)
            .collect()
    }

    pub(super) fn on_space_message(&mut self, cx: &mut Context, message: SpaceMessage) {
        match message {
            SpaceMessage::RequestSurvey { dir, bytes } => {
                let survey = Box::new(self.survey(cx, dir, bytes));
                cx.send(ShardId(0), SpaceMessage::Survey(dir, survey));
            }
            SpaceMessage::Survey(dir, survey) => {
                let rounds = &mut self.state.space.disks.entry(dir).or_default().rounds;
                rounds.on_survey(&cx.disk_budgets[dir], *survey);
            }
            SpaceMessage::Evict(id, end) => self.evict(cx, id, end),
            SpaceMessage::Report(mut report) => {
                for deletion in std::mem::take(&mut report.deletions) {
                    let owner = cx.owner_of(PartitionId::new(deletion.topic_id, deletion.index));
                    cx.send(owner, SpaceMessage::StartRequested(deletion));
                }
                if self.state.space.peers.on_report(cx, *report) {
                    self.check_space_soon(cx);
                }
            }
            SpaceMessage::StartRequested(deletion) => self.on_start_requested(cx, &deletion),
        }
    }

    /// Returns a replica, unless it has been deleted or closed since the survey.
    fn touch_open(&mut self, id: PartitionId) -> Option<&mut Partition> {
        self.replicas.partitions_mut().touch_id(id).filter(|partition| partition.is_open())
    }

    fn evict(&mut self, cx: &mut Context, id: PartitionId, end: Offset) {
        let Some(partition) = self.touch_open(id) else { return };
        // Another replica may have been elected since the decision.
        if !partition.is_leading() && partition.log.spec().config.tier.is_none() {
            return;
        }

        let bytes = partition.log.evict(cx.now, end, &mut cx.ops);
        cx.counters.retention_disk_deleted_bytes.add(bytes);
        self.replicas.assign_to_tier(cx, id);
    }

    /// Moves the start to exactly the requested offset, because the follower's segments end elsewhere.
    /// The follower has applied `millrace.retention.min.ms`, and stored the records after the leader.
    fn on_start_requested(&mut self, cx: &mut Context, deletion: &DiskDeletion) {
        let id = PartitionId::new(deletion.topic_id, deletion.index);
        let Some(partition) = self.touch_open(id) else { return };
        let is_allowed = partition.is_leading()
            && partition.log.spec().leader_epoch.0 == deletion.leader_epoch
            && partition.log.allows_deletion_for_space()
            && cx.settings.retention_disk_percent.is_some();
        if !is_allowed {
            return;
        }

        let log = &mut partition.log;
        let start = Offset(deletion.end_offset).min(log.high_watermark());
        let earlier_bytes = log.retained_bytes();
        if log.delete_records(cx.now, start, DeletionCause::RetentionDisk, &mut cx.ops).is_ok() {
            let bytes = earlier_bytes.saturating_sub(log.retained_bytes());
            cx.counters.retention_disk_deleted_bytes.add(bytes);
        }
    }
}

fn log_level(cx: &Context, dir: usize, usage: DiskUsage) {
    let path = cx.setup.log_dirs[dir].path.display();
    let free_bytes = usage.free_bytes;
    if usage.level == SpaceLevel::Full {
        warn!(
            target: target::STORAGE,
            event = "disk_full", free_bytes, headroom_bytes = usage.headroom_bytes(),
            "{path}: the disk is full, so producers are refused; the remaining space is kept for \
             elections, offset commits and deletions"
        );
    } else {
        info!(
            target: target::STORAGE,
            event = "disk_writable", free_bytes,
            "{path}: the disk has space again, so producers are accepted"
        );
    }
}

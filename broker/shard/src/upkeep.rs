//! Everything that rewrites, copies or deletes a shard's segments in the background.
//!
//! | Module | Job |
//! | --- | --- |
//! | `compaction` | Removes the records that newer ones have replaced |
//! | `compression` | Compresses closed segments |
//! | `integrity` | Verifies segments, repairs them, and copies a replica again if that fails |
//! | `moves` | Moves partitions between log directories |
//! | `space` | Follows the measurements of the disks, and carries out retention by disk |
//! | `status` | Publishes the faults and the moves |
//! | `waits` | Lists the jobs that wait for disk space |
//!
//! Each job reserves its space from the disk's budget ([`millrace_engine::SpaceUse`]), or waits.
//! The replicas report what happens to their logs as [`LogNotice`]s, and never call this component.

mod compaction;
mod compression;
mod integrity;
mod moves;
mod space;
mod status;
mod waits;

pub(crate) use space::SpaceMessage;

use std::sync::Arc;

use millrace_engine::Offset;
use millrace_io::deadlines::Deadlines;
use millrace_io::{Completion, Mono, ShardId};
use millrace_replication::{BrokerId, ImageDelta};

use self::compaction::checkpoints::{CleanerCheckpoints, CleanerKey};
use self::compaction::{Compactions, CompactionsMut};
use self::compression::Compressor;
use self::integrity::rebuild::Rebuilds;
use self::integrity::scrub::{Scrubber, ScrubberMut};
use self::moves::Moves;
use self::space::Space;
use self::waits::{Waits, Work};
use crate::context::{Context, MessageBatch, PartitionId, StartupState, TopicPartition};
use crate::network::{Network, PeerEvent};
use crate::replicas::{LogNotice, Replicas};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// Retention by time and size is enforced.
    Retention,
    /// The latest measurements of the disks are evaluated.
    Space,
    /// The background scrub continues.
    Scrub,
    /// A compaction continues, or the next one begins.
    Compaction,
    /// The closed segments are checked for one to compress.
    Compression,
    /// A move between log directories continues.
    Move,
}

#[derive(Debug)]
pub(crate) enum UpkeepMessage {
    /// A step of retention by disk.
    Space(SpaceMessage),
    /// A log of the sender is compacted up to an offset.
    Cleaned(CleanerKey, Offset),
    /// These replicas, by topic and index, are to be created in these log directories.
    Preferences(Arc<[(TopicPartition, usize)]>),
}

/// The background work of one shard.
pub(crate) struct Upkeep {
    compactions: Compactions,
    cleaner_checkpoints: CleanerCheckpoints,
    compressor: Compressor,
    scrubber: Scrubber,
    rebuilds: Rebuilds,
    moves: Moves,
    space: Space,
    waits: Waits,
    /// Whether `log.initial.task.delay.ms` has passed, before which no retention limit applies.
    has_retention_begun: bool,
    deadlines: Deadlines<Timer>,
}

impl Upkeep {
    pub(crate) fn new(cx: &mut Context) -> Self {
        Self {
            compactions: Compactions::new((cx.random.u64(), cx.random.u64())),
            cleaner_checkpoints: CleanerCheckpoints::default(),
            compressor: Compressor::new(),
            scrubber: Scrubber::default(),
            rebuilds: Rebuilds::default(),
            moves: Moves::default(),
            space: Space::default(),
            waits: Waits::default(),
            has_retention_begun: false,
            deadlines: Deadlines::default(),
        }
    }

    /// Borrows the component with the replicas on whose logs it works.
    pub(crate) const fn on<'a>(&'a mut self, replicas: &'a mut Replicas) -> UpkeepMut<'a> {
        UpkeepMut { state: self, replicas }
    }

    pub(crate) fn next_deadline(&self) -> Option<Mono> {
        self.deadlines.next()
    }

    pub(crate) const fn moves(&self) -> &Moves {
        &self.moves
    }

    /// Takes over what startup has found of the previous process's work.
    pub(crate) fn adopt(&mut self, cx: &Context, replicas: &mut Replicas, on_disk: &StartupState) {
        if cx.id == ShardId(0) {
            self.cleaner_checkpoints.load(on_disk, &cx.image);
        }
        self.moves.adopt(cx, replicas, on_disk);
    }

    pub(crate) fn on_cleaner_completion(
        &mut self,
        cx: &mut Context,
        completion: Completion<MessageBatch>,
    ) {
        self.cleaner_checkpoints.on_completion(cx, completion);
    }
}

/// [`Upkeep`] with the replicas on whose logs it works, borrowed for one call.
pub(crate) struct UpkeepMut<'a> {
    state: &'a mut Upkeep,
    replicas: &'a mut Replicas,
}

impl UpkeepMut<'_> {
    const fn compactions(&mut self) -> CompactionsMut<'_> {
        let Upkeep { compactions: state, waits, deadlines, .. } = self.state;
        CompactionsMut { state, partitions: self.replicas.partitions_mut(), waits, deadlines }
    }

    const fn scrubber(&mut self) -> ScrubberMut<'_> {
        let Upkeep { scrubber: state, compactions, moves, waits, deadlines, .. } = self.state;
        ScrubberMut { state, replicas: self.replicas, compactions, moves, waits, deadlines }
    }

    /// Starts the periodic tasks, once the shard serves clients.
    pub(crate) fn start(&mut self, cx: &Context) {
        let first_retention = cx.now.mono.plus_ms(cx.setup.storage.initial_task_delay_ms);
        self.state.deadlines.add(first_retention, Timer::Retention);
        self.compactions().begin(cx);
        self.scrubber().schedule(cx);
        self.check_space_soon(cx);
    }

    /// Runs the earliest timer, which must be due.
    pub(crate) fn on_timer(&mut self, cx: &mut Context, network: &mut Network) {
        let Some(timer) = self.state.deadlines.pop_due(cx.now.mono) else { return };
        match timer {
            Timer::Retention => self.enforce_retention(cx),
            Timer::Space => self.on_space_due(cx, network),
            Timer::Scrub => self.scrubber().on_timer(cx, network),
            Timer::Compaction => self.compactions().on_timer(cx),
            Timer::Compression => self.on_compression_due(cx),
            // Moves continue at the end of the turn.
            Timer::Move => {}
        }
    }

    pub(crate) fn on_message(&mut self, cx: &mut Context, message: UpkeepMessage) {
        match message {
            UpkeepMessage::Space(message) => self.on_space_message(cx, message),
            UpkeepMessage::Cleaned(key, offset) => {
                self.state.cleaner_checkpoints.record(cx, key, offset);
            }
            UpkeepMessage::Preferences(preferences) => {
                self.state.moves.on_preferences(cx, self.replicas, &preferences);
            }
        }
    }

    pub(crate) fn on_notice(&mut self, cx: &mut Context, notice: LogNotice) {
        match notice {
            LogNotice::Opened(id, end) => {
                self.state.moves.on_rewritten(id, end);
                self.restart_compression(cx, id);
            }
            LogNotice::Configured(id) => self.configure_compression(cx, id),
            LogNotice::Assigned(id) => self.update_rebuild_stage(cx, id),
            LogNotice::Removed(id) => self.forget(cx, id),
            LogNotice::Suspected(id, offset) => self.scrubber().suspect_segment(cx, id, offset),
            LogNotice::Mismatched(id, mismatch) => self.on_mismatch(cx, id, mismatch),
            LogNotice::GapCopied(id) => self.state.rebuilds.on_gap_copied(id),
            LogNotice::Compaction(slot, event) => {
                // A compaction may have failed because a segment is corrupt.
                if let Some(failed) = self.compactions().on_event(cx, slot, event) {
                    self.scrubber().suspect_log(cx, failed);
                }
            }
            LogNotice::SizeRequested { id, ticket, destination } => {
                self.on_size_requested(cx, id, ticket, destination);
            }
            LogNotice::CreditUsedUp => self.check_compression_soon(cx),
            LogNotice::MirrorPaused(id, shortfall) => {
                if let Some(partition) = self.replicas.partitions().get(id) {
                    self.state.waits.record(cx, partition, Work::Mirror, shortfall, 0);
                }
            }
            LogNotice::Checked => {
                self.replicas.skip_removed_starts(cx, self.state.scrubber.damaged().partitions());
                self.check_rebuilds(cx);
            }
        }
    }

    /// Drops the work and the findings of a replica that has been removed.
    fn forget(&mut self, cx: &Context, id: PartitionId) {
        self.state.moves.cancel(id);
        self.state.compactions.forget(cx, id);
        self.state.compressor.forget(id);
        self.state.scrubber.forget(cx, id);
        self.state.rebuilds.forget(id);
    }

    pub(crate) fn apply_delta(&mut self, cx: &mut Context, delta: &ImageDelta) {
        for topic in &delta.deleted_topics {
            self.state.cleaner_checkpoints.remove_topic(cx, &topic.name);
        }
        if delta.broker_settings_changed {
            self.compactions().end_backoff(cx);
        }
    }

    fn enforce_retention(&mut self, cx: &mut Context) {
        self.replicas.enforce_retention(cx);
        self.state.has_retention_begun = true;

        let next = cx.now.mono.plus_ms(cx.setup.storage.retention_check_ms);
        self.state.deadlines.add(next, Timer::Retention);
    }

    /// Repeats the checks that fell into a pause of expiry. They are not due again for a long time.
    #[cold]
    pub(crate) fn on_clock_changed(&mut self, cx: &mut Context) {
        if !cx.may_expire() || !cx.is_serving() {
            return;
        }

        self.compactions().end_backoff(cx);
        if self.state.has_retention_begun {
            self.replicas.enforce_retention(cx);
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
        self.scrubber().on_peer_event(cx, network, source, event);
    }

    pub(crate) fn on_scrub_completion(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        completion: Completion<MessageBatch>,
    ) {
        self.scrubber().on_completion(cx, network, completion);
    }
}

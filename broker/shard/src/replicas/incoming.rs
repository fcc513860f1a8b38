//! Admits the replicas that a reassignment adds to a disk, and undoes a copy whose space producers need.
//!
//! ```text
//! waiting ── it fits ──▶ Admitted ── no room is left ──▶ waiting ── the disk is short ──▶ Undone
//!                           ▲                                                               │
//!                           └───────────────────── all of it fits ──────────────────────────┘
//! ```

use millrace_engine::{Offset, SpaceLevel, SpaceReservation, SpaceUse};
use millrace_logging::target;
use millrace_replication::BrokerId;
use millrace_replication::controller::is_internal_topic;
use tracing::warn;

use crate::context::Context;
use crate::replicas::copies::Wait;
use crate::replicas::leading::Role;
use crate::replicas::sizes::{self, scale};
use crate::replicas::{Compression, Partition};
use crate::shared::limits::Room;

/// The first response of each move may take one of this many parts of the room. All moves get one,
/// because it shows their size.
const SAMPLE_PARTS: u64 = 1_024;

/// The progress of a replica that a reassignment adds.
#[derive(Debug)]
pub(super) enum Incoming {
    /// It copies, and this is the disk space that it has yet to fill.
    Admitted(SpaceReservation),
    /// Its copy was deleted. The records from `start` to `end` would take about `bytes`.
    Undone { bytes: u64, start: Offset, end: Offset },
}

impl Partition {
    pub(super) fn is_being_added(&self, cx: &Context) -> bool {
        let own_id = BrokerId(cx.setup.node_id);
        cx.partition_metadata(self.id).is_some_and(|metadata| {
            metadata.adding_replicas.contains(&own_id) && !metadata.isr.contains(&own_id)
        })
    }

    fn incoming(&self) -> Option<&Incoming> {
        self.replica.as_ref()?.incoming.as_deref()
    }

    /// Estimates the disk space that a move has yet to fill.
    pub(super) fn move_bytes(&self, cx: &Context) -> u64 {
        if let Some(Incoming::Undone { bytes, .. }) = self.incoming() {
            *bytes
        } else if self.findings.compression == Compression::Untried && self.is_open() {
            self.missing_original_bytes() / sizes::TEXT_PARTS
        } else {
            self.missing_bytes(cx)
        }
    }

    /// Returns how much of a response the replica may append, if it is being added.
    pub(super) fn move_room(&self, cx: &Context) -> Option<u64> {
        let budget = cx.disk_budgets.get(self.log_dir)?;
        if !self.is_being_added(cx) || is_internal_topic(&self.topic) {
            return None;
        }

        let room = Room::for_moves(budget);
        Some(if self.local_records() == 0 { room.div_ceil(SAMPLE_PARTS) } else { room })
    }

    /// Whether a replica that is being added fits beside the other reservations. If all copied at once,
    /// they could use the room up before any has finished. The size is only an estimate, so the first
    /// one always fits, unless it has been undone.
    pub(super) fn is_move_admitted(&self, cx: &Context) -> bool {
        let budget = &cx.disk_budgets[self.log_dir];
        let room = Room::for_moves(budget).min(self.copy_room(cx));
        if room == 0 || budget.usage().level != SpaceLevel::Ample {
            return false;
        }

        let reserved = budget.reserved_growth_bytes();
        let bytes = self.move_bytes(cx);
        let fits = reserved.saturating_add(bytes) <= room;
        match self.incoming() {
            Some(Incoming::Admitted(_)) => true,
            Some(Incoming::Undone { .. }) => fits,
            None => fits || reserved == 0 || bytes == 0,
        }
    }

    /// Like [`Self::awaited_room`], before a fetch. An admitted move reserves what it has yet to copy.
    #[cold]
    pub(super) fn reserve_room(&mut self, cx: &Context) -> Option<Wait> {
        let wait = self.awaited_room(cx);
        let is_admitted = wait.is_none() && self.is_being_added(cx);
        let bytes = if is_admitted { self.move_bytes(cx) } else { 0 };
        let (Some(replica), Some(budget)) = (&mut self.replica, cx.disk_budgets.get(self.log_dir))
        else {
            return wait;
        };

        // A move that waits for its own compression keeps its turn. A low disk needs its space for repairs.
        let is_undone = matches!(replica.incoming.as_deref(), Some(Incoming::Undone { .. }));
        if wait.is_some() && (is_undone || budget.usage().level == SpaceLevel::Ample) {
            return wait;
        }

        let space = match replica.incoming.take().map(|incoming| *incoming) {
            _ if bytes == 0 => None,
            Some(Incoming::Admitted(space)) => Some(space),
            Some(Incoming::Undone { .. }) | None => budget.reserve(cx.id, SpaceUse::Growth, 0).ok(),
        };
        if let Some(mut space) = space {
            space.renew(bytes);
            replica.incoming = Some(Box::new(Incoming::Admitted(space)));
        }
        wait
    }

    /// Whether the replica is an unfinished move whose records enough other replicas have.
    pub(crate) fn may_undo_move(&self, cx: &Context) -> bool {
        let (Some(replica), Some(metadata)) = (&self.replica, cx.partition_metadata(self.id))
        else {
            return false;
        };
        let own_id = BrokerId(cx.setup.node_id);
        let original_replicas =
            metadata.replicas.len().saturating_sub(metadata.adding_replicas.len());
        let is_safe = metadata.leader != BrokerId::NONE
            && metadata.isr.len() >= replica.min_isr.min(original_replicas)
            && !metadata.eligible_leader_replicas.contains(&own_id)
            && !metadata.last_known_elr.contains(&own_id)
            && matches!(replica.role, Role::Following { ahead_since: None, .. });

        // The leader proposes no replica for the ISR that ends below the high watermark.
        is_safe
            && self.is_being_added(cx)
            && !is_internal_topic(&self.topic)
            && self.is_open()
            && self.is_below_high_watermark()
            && self.local_records() > 0
            && self.log.spec().config.tier.is_none()
    }

    /// Handles the leader's start offset while the replica waits. Returns true if the caller must
    /// empty the log, because producers would otherwise lose records or be refused.
    pub(super) fn should_undo_move(&mut self, cx: &Context, leader_start: Offset) -> bool {
        let incoming = self.replica.as_mut().and_then(|replica| replica.incoming.as_deref_mut());
        if let Some(Incoming::Undone { bytes, start, end }) = incoming {
            let later = leader_start.clamp(*start, *end);
            *bytes = scale(*bytes, end.0.abs_diff(later.0), end.0.abs_diff(start.0).max(1));
            *start = later;
        }

        let Some(budget) = cx.disk_budgets.get(self.log_dir) else { return false };
        let usage = budget.usage();
        let is_short =
            usage.growth_bytes_max() == 0 || Room::new(usage, budget.logs().bytes).excess() > 0;
        if !is_short || !self.may_undo_move(cx) {
            return false;
        }

        let copied_bytes = sizes::retained_bytes(cx, &self.log);
        let bytes = copied_bytes.saturating_add(self.move_bytes(cx));
        let start = self.log.local_start_offset();
        let end = self.log.log_end_offset().plus(self.missing_records().cast_signed());
        warn!(
            target: target::REPLICATION,
            partition = self.name(),
            event = "move_undone", copied_bytes, needed_bytes = bytes,
            "deleting the unfinished copy, because producers need its disk space; the move starts \
             again when the whole replica fits"
        );
        if let Some(replica) = &mut self.replica {
            replica.incoming = Some(Box::new(Incoming::Undone { bytes, start, end }));
        }
        true
    }
}

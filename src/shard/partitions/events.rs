//! What a shard's logs tell: completions and timers go in, and what came of them reaches whoever waits.

use millrace_engine::{LogEvent, RecoveryReport};
use millrace_io::Completion;
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;

use super::append_failure;
use crate::metrics::counters::Stage;
use crate::shard::message_batch::{AppendFailure, Appended, MessageBatch, OwnerResponse};
use crate::shard::wal::Batches;
use crate::shard::{Due, Shard, Turn};

impl Shard {
    pub(in crate::shard) fn on_log_completion(
        &mut self,
        turn: &mut Turn,
        slot: u32,
        completion: Completion<MessageBatch>,
    ) {
        let mut events = std::mem::take(&mut self.partitions.events);
        if let Some(partition) = self.partitions.slab.at_mut(slot) {
            partition.log.on_completion(turn.now, completion, turn.ops, &mut events);
            if let Some(ns) = partition.log.take_sync_ns() {
                self.counters.stage(Stage::Sync).observe(ns);
            }
        }
        self.partitions.has_moved = true;
        self.partitions.touch(slot);
        self.on_log_events(turn, slot, &mut events);
        self.partitions.events = events;
    }

    pub(in crate::shard) fn on_log_due(&mut self, turn: &mut Turn, slot: u32) {
        if let Some(partition) = self.partitions.slab.at_mut(slot) {
            partition.deadline = None;
            partition.log.on_timer(turn.now, turn.ops);
            self.partitions.touch(slot);
        }
    }

    /// Ends the turn of each log that was touched: its queued batches go down in one write.
    pub(in crate::shard) fn end_log_turns(&mut self, turn: &mut Turn) {
        let mut events = std::mem::take(&mut self.partitions.events);
        while let Some(slot) = self.partitions.touched.pop() {
            let Some(partition) = self.partitions.slab.at_mut(slot) else { continue };
            partition.touched = false;
            partition.log.end_turn(turn.now, turn.ops);
            partition.log.take_events(&mut events);
            let deadline = partition.log.next_deadline();
            // Nearly every request puts it off, and one that comes early does no harm.
            if deadline.is_none_or(|at| partition.deadline.is_none_or(|set| at < set)) {
                self.deadlines.reset(&mut partition.deadline, deadline, Due::Log(slot));
            }
            self.on_log_events(turn, slot, &mut events);
        }
        self.partitions.events = events;
    }

    fn on_log_events(&mut self, turn: &mut Turn, slot: u32, events: &mut Vec<LogEvent>) {
        for event in events.drain(..) {
            self.on_log_event(turn, slot, event);
        }
    }

    fn on_log_event(&mut self, turn: &mut Turn, slot: u32, event: LogEvent) {
        let Some(partition) = self.partitions.slab.at_mut(slot) else { return };
        match event {
            LogEvent::Ready(report) => self.on_log_ready(turn, slot, &report),
            LogEvent::Appended { ticket, base_offset, log_append_time_ms, log_start_offset } => {
                let appended = Appended {
                    base_offset: base_offset.0,
                    log_append_time_ms,
                    log_start_offset: log_start_offset.0,
                };
                self.on_appended(turn, slot, Ticket::unpack(ticket), Ok(appended));
            }
            LogEvent::AppendFailed { ticket, error } => {
                let failure = append_failure(partition, error);
                self.on_appended(turn, slot, Ticket::unpack(ticket), Err(failure));
            }
            LogEvent::ReadReady { ticket, outcome } => {
                let ticket = Ticket::unpack(ticket);
                let found = partition.reads.iter().position(|(read, _)| *read == ticket);
                if let Some(index) = found {
                    let (ticket, request) = partition.reads.swap_remove(index);
                    self.respond_to_read(slot, ticket, request, outcome);
                }
            }
            LogEvent::TimestampReady { ticket, outcome } => {
                let ticket = Ticket::unpack(ticket);
                let searches = &mut partition.committed_searches;
                let found = searches.iter().position(|search| *search == ticket);
                let read_committed = found.map(|index| searches.swap_remove(index)).is_some();
                let response =
                    OwnerResponse::Offset(partition.found_offset(outcome, read_committed));
                self.respond(ticket, response);
            }
            LogEvent::Wrote { place, chunks, end } => {
                self.write_ahead(turn, slot, (place, end), Batches::Written(&chunks));
            }
            LogEvent::Held { place, length, end } => {
                self.write_ahead(turn, slot, (place, end), Batches::Held { length });
            }
            LogEvent::Void => self.void_writes(slot),
            LogEvent::CommittedAdvanced => self.on_committed(turn, slot),
            LogEvent::LogStartAdvanced => {
                self.partitions.is_changed = true;
                self.partitions.has_moved = true;
                self.wake_waiters(slot);
            }
            LogEvent::Compaction(event) => self.compactions.on_event(slot, event),
            LogEvent::SpaceGone => {
                let id = partition.id;
                self.note_space(slot, true);
                self.step_aside_for(id);
                self.look_at_replicas_soon(turn);
            }
            LogEvent::Exhausted { what, error } => self.on_log_exhausted(slot, what, error),
            LogEvent::SpaceBack => self.note_space(slot, false),
            LogEvent::Corrupt { segment, position, reason } => {
                let id = partition.id;
                self.suspect_segment(id, segment);
                self.note_corruption(slot, segment, position, reason);
            }
            LogEvent::Fatal { reason } => {
                self.note_fatal(slot, &reason);
                self.refuse_partition(slot);
                self.give_up_disk_of(slot);
            }
            LogEvent::Remains { path, error } => self.note_remains(&path, error),
            LogEvent::Closed => self.end_closing(slot),
            LogEvent::Deleted => self.drop_partition(turn, slot),
        }
    }

    /// A log is open: at the start, when it was made, or after it was cut.
    fn on_log_ready(&mut self, turn: &mut Turn, slot: u32, report: &RecoveryReport) {
        let Some(partition) = self.partitions.slab.at_mut(slot) else { return };
        let was_truncated = partition.replica.as_ref().is_some_and(|it| it.is_truncated);
        partition.is_ready = !was_truncated;
        if partition.opening.take().is_some_and(|opening| !opening.is_clean) {
            self.partitions.recovered.add(report);
        }
        let id = partition.id;
        let is_replicated = partition.replica.is_some();
        if !is_replicated {
            let committed = partition.log.committed_offset();
            partition.log.set_high_watermark(committed);
        }
        self.end_opening(slot);
        self.note_recovery(slot, report);
        if let Some(offset) = report.damaged_from {
            self.suspect_segment(id, offset);
        }
        if was_truncated {
            self.await_checkpoint(id);
        } else if is_replicated {
            self.take_role(turn, id);
        } else {
            self.maybe_load_groups(id);
            self.maybe_load_transactions(id);
        }
    }

    /// A batch is in its log, or is not. Where others have to have it, too, it is answered once they do.
    fn on_appended(
        &mut self,
        turn: &Turn,
        slot: u32,
        ticket: Ticket,
        result: Result<Appended, AppendFailure>,
    ) {
        let Some(partition) = self.partitions.slab.at_mut(slot) else { return };
        let id = partition.id;
        let Some(replica) = &mut partition.replica else {
            return self.respond(ticket, OwnerResponse::Appended(result));
        };
        let is_held = match &result {
            Ok(appended) => replica.hold(turn.now.mono, ticket, *appended),
            Err(_) => {
                replica.on_append_failed(ticket, partition.log.log_end_offset().0);
                false
            }
        };
        let is_leading = replica.is_leading();
        if !is_held {
            self.respond(ticket, OwnerResponse::Appended(result));
        } else if !is_leading {
            // It went into the log while another broker took over, which may not have it.
            self.release_held(id, ErrorCode::NotLeaderOrFollower);
        }
    }

    /// More of a log counts as appended.
    fn on_committed(&mut self, turn: &mut Turn, slot: u32) {
        self.partitions.is_changed = true;
        let Some(partition) = self.partitions.slab.at_mut(slot) else { return };
        if partition.replica.is_some() {
            let id = partition.id;
            self.advance_replica(turn, id);
        } else {
            let committed = partition.log.committed_offset();
            partition.log.set_high_watermark(committed);
        }
        // Followers read to the end of the log, whatever consumers may.
        self.wake_waiters(slot);
    }
}

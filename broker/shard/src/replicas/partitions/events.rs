//! Passes completions and timers to the shard's logs, and handles the events that the logs emit.

use std::path::Path;

use millrace_engine::{DeletedRecords, DeletionCause, LogEvent, Offset, RecoveryReport};
use millrace_io::ticket::Ticket;
use millrace_io::{Completion, IoError, ShardId};
use millrace_logging::target;
use millrace_replication::BrokerId;
use tracing::{error, warn};

use super::requests::append_failure;
use super::{Health, Readiness};
use crate::context::{
    AppendFailure, Appended, Context, MessageBatch, OwnerResponse, PartitionId, Recipient,
};
use crate::metrics::counters::Stage;
use crate::network::Network;
use crate::replicas::wal::Batches;
use crate::replicas::{LogNotice, ReplicaEvent, ReplicaNotice, Replicas, Timer};

impl Replicas {
    pub(crate) fn on_log_completion(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        slot: u32,
        completion: Completion<MessageBatch>,
    ) {
        let mut events = std::mem::take(&mut self.partitions.events);
        if let Some(partition) = self.partitions.slab.at_mut(slot) {
            if let Completion::Wrote { token, chunks, result } = &completion {
                self.recovered.record_write(cx.now.mono, partition, chunks);

                // Waiting fetches are served from a copy of the append, which saves a file read.
                let recent_appends = &mut self.partitions.recent_appends;
                recent_appends.invalidate(slot);
                if !partition.waiters.is_empty()
                    && result.is_ok()
                    && let Some((file, position)) = partition.log.append_target(*token)
                {
                    recent_appends.insert(slot, file, position, chunks);
                }
            }
            partition.log.on_completion(cx.now, completion, &mut cx.ops, &mut events);

            if let Some(ns) = partition.log.take_sync_ns() {
                cx.counters.stage(Stage::Sync).observe(ns);
                self.partitions.is_changed = true;
            }
        }

        self.partitions.have_offsets_changed = true;
        self.partitions.touch(slot);
        self.on_log_events(cx, network, slot, &mut events);
        self.partitions.events = events;
    }

    pub(crate) fn on_log_due(&mut self, cx: &mut Context, slot: u32) {
        if let Some(partition) = self.partitions.slab.at_mut(slot) {
            partition.deadline = None;
            partition.log.on_timer(cx.now, &mut cx.ops);
            self.partitions.touch(slot);
        }
    }

    /// Ends the turn of each touched log, which submits its queued batches as one write.
    pub(crate) fn end_log_turns(&mut self, cx: &mut Context, network: &mut Network) {
        if self.partitions.touched.is_empty() {
            return;
        }

        let mut events = std::mem::take(&mut self.partitions.events);
        while let Some(slot) = self.partitions.touched.pop() {
            let Some(partition) = self.partitions.slab.at_mut(slot) else { continue };
            partition.touched = false;
            partition.delayed_bytes = 0;
            partition.log.end_turn(cx.now, &mut cx.ops);
            partition.log.take_events(&mut events);

            let deadline = partition.log.next_deadline();
            // Almost every request extends the deadline. An early timer is harmless, so it is kept.
            if deadline.is_none_or(|next| partition.deadline.is_none_or(|current| next < current)) {
                self.deadlines.reset(&mut partition.deadline, deadline, Timer::Log(slot));
            }
            if !events.is_empty() {
                self.on_log_events(cx, network, slot, &mut events);
            }
        }
        self.partitions.events = events;
    }

    fn on_log_events(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        slot: u32,
        events: &mut Vec<LogEvent>,
    ) {
        for event in events.drain(..) {
            self.on_log_event(cx, network, slot, event);
        }
    }

    fn on_log_event(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        slot: u32,
        event: LogEvent,
    ) {
        // An earlier event may have freed the slot.
        let Some(partition) = self.partitions.slab.at_mut(slot) else { return };
        match event {
            LogEvent::Ready(report) => self.on_log_ready(cx, network, slot, &report),
            LogEvent::Appended { ticket, base_offset, log_append_time_ms, log_start_offset } => {
                let appended = Appended {
                    base_offset: base_offset.0,
                    log_append_time_ms,
                    log_start_offset: log_start_offset.0,
                };
                self.on_appended(cx, slot, Ticket::unpack(ticket), Ok(appended));
            }
            LogEvent::AppendFailed { ticket, error } => {
                let failure = append_failure(partition, error);
                self.on_appended(cx, slot, Ticket::unpack(ticket), Err(failure));
            }
            LogEvent::ReadReady { ticket, outcome } => {
                let ticket = Ticket::unpack(ticket);
                let position = partition.reads.iter().position(|(read, _)| *read == ticket);
                if let Some(index) = position {
                    let (ticket, request) = partition.reads.swap_remove(index);
                    if let Some(result) = self.end_read(cx, slot, ticket, &request, outcome) {
                        cx.respond(ticket, OwnerResponse::Read(result));
                    }
                }
            }
            LogEvent::TimestampReady { ticket, outcome } => {
                let ticket = Ticket::unpack(ticket);
                let searches = &mut partition.committed_searches;
                let position = searches.iter().position(|search| *search == ticket);
                let read_committed = position.map(|index| searches.swap_remove(index)).is_some();
                let response =
                    OwnerResponse::Offset(partition.listed_offset(outcome, read_committed));
                cx.respond(ticket, response);
            }
            LogEvent::Wrote { target, chunks, end } => {
                self.wals.append(cx, partition, target, end, Batches::Written(chunks));
            }
            LogEvent::Held { target, length, end } => {
                self.wals.append(cx, partition, target, end, Batches::Held { length });
            }
            LogEvent::Void => self.wals.void(cx, partition),
            LogEvent::WalWanted => self.wals.track_log(partition),
            LogEvent::StartStored => {
                partition.settle_deletions(cx);
                // The next fetch reports the start to the leader.
                self.followers.activate(partition.id);
            }
            LogEvent::CommittedAdvanced => self.on_committed(cx, slot),
            LogEvent::LogStartAdvanced(deleted) => {
                partition.log_deleted_records(deleted);
                let id = partition.id;
                self.report_eviction(cx, id, deleted);
                self.followers.activate(id);
                self.assign_to_tier(cx, id);
                self.partitions.is_changed = true;
                self.partitions.have_offsets_changed = true;
                self.wake_waiters(cx, slot);
            }
            LogEvent::Compaction(event) => {
                self.events.push_back(LogNotice::Compaction(slot, event).into());
            }
            LogEvent::DiskFull => {
                let id = partition.id;
                self.partitions.set_health(cx, slot, Health::Full);
                request_fencing_for(cx, id);
                self.reports.check_soon(cx, &mut self.deadlines);
            }
            LogEvent::Exhausted { action, error } => {
                self.shortage.record(cx, format!("{}: {action}", partition.name()), error.errno);
            }
            LogEvent::SpaceAvailable => {
                self.partitions.set_health(cx, slot, Health::Working);
                self.reports.check_soon(cx, &mut self.deadlines);
            }
            LogEvent::Corrupt { segment, position, reason } => {
                let id = partition.id;
                // The next fetch reports the first offset that remains.
                self.followers.activate(id);
                self.events.push_back(LogNotice::Suspected(id, segment).into());
                log_corruption(cx, &self.partitions.name(slot), segment, position, reason);
            }
            LogEvent::TxnIndexCorrupt { segment } => {
                log_corrupt_txn_index(cx, &partition.name(), segment);
            }
            LogEvent::Fatal { reason } => {
                self.events.push_back(ReplicaEvent::LogFailed(partition.log_dir));
                log_failure(cx, &partition.name(), &reason);
                self.refuse_partition(cx, slot);
            }
            LogEvent::RemovalFailed { path, error } => log_remains(&path, error),
            LogEvent::Closed => self.partitions.end_closing(slot),
            LogEvent::Deleted => self.on_log_deleted(cx, slot),
        }
    }

    /// Counts a deletion by retention by disk. After any deletion, it has the groups that missed
    /// records reported.
    fn report_eviction(&mut self, cx: &Context, id: PartitionId, deleted: DeletedRecords) {
        if deleted.cause == DeletionCause::RetentionDisk {
            cx.counters.retention_disk_deletions.add(1);
            cx.counters.retention_disk_deleted_records.add(deleted.to.0.abs_diff(deleted.from.0));
        }

        if deleted.from < deleted.to {
            self.events.push_back(ReplicaEvent::Evicted(id, deleted));
        }
    }

    /// Handles a log that has become ready after startup, creation or truncation.
    fn on_log_ready(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        slot: u32,
        report: &RecoveryReport,
    ) {
        let Some(partition) = self.partitions.slab.at_mut(slot) else { return };
        let was_truncated = partition.readiness == Readiness::Truncating;
        // A running log recovers by itself when it finds its active segment changed.
        let was_changed = partition.is_ready();
        if !was_truncated {
            partition.readiness = Readiness::Ready;
        }

        partition.log_opened();
        let opening = partition.opening.take();
        let id = partition.id;
        self.events.push_back(LogNotice::Opened(id, report.log_end).into());
        let is_replicated = partition.replica.is_some();
        let suspects: Vec<_> =
            partition.log.quarantined_segments().chain(report.damaged_from).collect();
        if !is_replicated {
            let committed = partition.log.committed_offset();
            partition.log.set_high_watermark(committed);
        }

        self.partitions.end_opening(slot);
        if let Some(opening) = opening {
            self.on_recovered(cx, id, &opening, report);
        }
        if was_changed {
            self.suspect_loss(cx, id);
        }
        log_recovery(cx, &self.partitions.name(slot), report);
        self.assign_to_tier(cx, id);

        // A log that was opened again may have other offsets.
        self.followers.activate(id);
        self.wake_waiters(cx, slot);
        for offset in suspects {
            self.events.push_back(LogNotice::Suspected(id, offset).into());
        }

        // A truncated log resumes in `on_truncated`, after the checkpoint has been written.
        if was_truncated {
            self.events.push_back(ReplicaEvent::Truncated(id));
        } else if is_replicated {
            self.take_role(cx, network, id);
        } else {
            self.events.push_back(ReplicaEvent::Readable(id));
        }
    }

    /// Handles the result of a local append. An `acks=all` response then waits for the ISR.
    #[inline]
    pub(crate) fn on_appended(
        &mut self,
        cx: &mut Context,
        slot: u32,
        ticket: Ticket,
        result: Result<Appended, AppendFailure>,
    ) {
        let Some(partition) = self.partitions.slab.at_mut(slot) else { return };
        let Some(replica) = &mut partition.replica else {
            return cx.respond(ticket, OwnerResponse::Appended(result));
        };

        let is_held = match &result {
            Ok(appended) => replica.hold(cx.now.mono, ticket, *appended),
            Err(_) => {
                replica.on_append_failed(ticket, partition.log.log_end_offset().0);
                false
            }
        };

        if !is_held {
            cx.respond(ticket, OwnerResponse::Appended(result));
        } else if !replica.is_leading() {
            // Another broker became the leader during the append and may not have the batch.
            replica.fail_held_appends(cx);
        } else if ticket.item == Recipient::Merges.item()
            && cx.health.holds_lease(cx.now.mono)
            && let Ok(appended) = result
        {
            self.merges.on_written(cx, ticket.request, appended);
        }
    }

    /// Handles an advance of the log's locally committed offset.
    pub(crate) fn on_committed(&mut self, cx: &mut Context, slot: u32) {
        self.partitions.is_changed = true;
        let Some(partition) = self.partitions.slab.at_mut(slot) else { return };
        if partition.replica.is_some() {
            let id = partition.id;
            self.advance_replica(cx, id);
        } else {
            let committed = partition.log.committed_offset();
            partition.log.set_high_watermark(committed);
        }
        // Followers read to the log end, so they are woken even if the high watermark is unchanged.
        self.wake_waiters(cx, slot);
    }
}

/// Logs any notable results of a log's recovery.
fn log_recovery(cx: &Context, name: &str, report: &RecoveryReport) {
    cx.counters.corruptions.add(u64::from(report.damaged_batches));
    cx.counters.corruptions.add(u64::from(report.skipped.is_some()));

    let messages = report.messages();
    if let Some(offset) = report.replayed.missing_segment {
        error!(
            target: target::STORAGE,
            partition = name,
            "its last segment is missing; acknowledged records from offset {offset} on are lost"
        );
    }
    for remark in messages {
        warn!(target: target::STORAGE, partition = name, "{remark}");
    }
}

fn log_corruption(cx: &Context, name: &str, segment: Offset, position: u64, reason: &str) {
    cx.counters.corruptions.add(1);
    error!(
        target: target::STORAGE,
        partition = %name,
        "segment {segment} is corrupt from byte {position} ({reason}); the corrupt range is \
         not served"
    );
}

fn log_corrupt_txn_index(cx: &Context, name: &str, segment: Offset) {
    cx.counters.corruptions.add(1);
    warn!(
        target: target::STORAGE,
        partition = %name,
        "the .txnindex file of segment {segment} has an invalid entry; rebuilding it from the log"
    );
}

fn log_failure(cx: &Context, name: &str, reason: &str) {
    cx.counters.logs_failed.add(1);
    error!(
        target: target::STORAGE,
        partition = %name,
        "the log failed and is offline until the broker restarts: {reason}"
    );
}

/// Logs that the directory of a deleted partition cannot be removed. If it was not renamed, it also
/// blocks a new topic with the same name.
fn log_remains(path: &Path, error: IoError) {
    let is_renamed = path
        .extension()
        .is_some_and(|extension| extension.as_encoded_bytes().ends_with(b"-delete"));
    let consequence = if is_renamed {
        "it uses disk space until a restart can remove it"
    } else {
        "a new topic of that name cannot be written until the directory is moved away"
    };
    let path = path.display();
    warn!(
        target: target::STORAGE,
        "{path}: cannot remove the directory of a deleted partition: {error}; {consequence}"
    );
}

/// Has this broker fenced briefly when a log is full and other in-sync replicas wait for it or
/// could lead. Fencing removes the broker from every ISR, and it rejoins those where it keeps up.
fn request_fencing_for(cx: &mut Context, id: PartitionId) {
    let metadata = cx.partition_metadata(id);
    if metadata.is_some_and(|metadata| {
        metadata.isr.len() > 1 && metadata.isr.contains(&BrokerId(cx.setup.node_id))
    }) {
        cx.send(ShardId(0), ReplicaNotice::FencingNeeded);
    }
}

//! Has the controller record the end of a leader's log that may have lost records, so that no group
//! stays beyond it (`millrace_replication::loss`).
//!
//! ```text
//! suspected ── this broker leads, and the log is open ──▶ measured ── the controller responds ──▶ done
//! ```
//!
//! Appends wait meanwhile, because a commit for a new record must not precede the loss.

use std::collections::BTreeMap;

use millrace_engine::{Durability, Log, Offset, Opening, OtherReplicas, RecoveryReport};
use millrace_io::Mono;
use millrace_io::deadlines::Deadlines;
use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;
use millrace_logging::target;
use millrace_mirror::protocol::{Action, Request, Response};
use millrace_net::ErrorCode;
use millrace_replication::BrokerId;
use millrace_replication::loss::{self, LossReport, Losses};
use tracing::{info, warn};

use crate::context::{
    AdminRequest, AdminResponse, Context, OFFSETS_TOPIC, OwnerRequest, PartitionId, Recipient,
};
use crate::replicas::partitions::Partitions;
use crate::replicas::{Partition, Replicas, Timer};

/// The interval at which suspected logs are checked, and failed reports are repeated.
const CHECK_MS: u64 = 200;
/// Appends wait at most this long for the controller. The report is still repeated afterwards.
const HOLD_MS_MAX: u64 = 5_000;
/// The most partitions in one report.
const REPORTED_MAX: usize = 2_000;

type HeldRequests = Vec<(Ticket, OwnerRequest)>;

#[derive(Debug, Default)]
struct Suspect {
    /// The report, and the time until which appends wait for it.
    measured: Option<(LossReport, Mono)>,
    is_in_flight: bool,
    /// The waiting appends. The limits on the requests of connections bound them.
    held: HeldRequests,
}

impl Suspect {
    fn holds_appends(&self, now: Mono) -> bool {
        self.measured.is_none_or(|(_, until)| now < until)
    }
}

/// The logs of a shard that may have lost records, until the controller has recorded their ends.
#[derive(Debug, Default)]
pub(super) struct SuspectedLosses {
    suspects: BTreeMap<PartitionId, Suspect>,
    /// The reports that the controller has recorded, until this shard's image has them.
    recorded: BTreeMap<PartitionId, LossReport>,
    is_reporting: bool,
    check_at: Option<Mono>,
}

impl SuspectedLosses {
    /// Whether the leader must not propose an ISR change yet. That would end the partition's recovering
    /// state, from which the next leader learns of the loss if this one fails.
    #[inline]
    pub(super) fn delays_isr_change(&self, now: Mono, id: PartitionId) -> bool {
        self.suspects.get(&id).is_some_and(|suspect| suspect.holds_appends(now))
    }

    /// Returns the queue in which a request must wait, if it would append to a suspected log.
    #[inline]
    pub(super) fn queue_for(
        &mut self,
        now: Mono,
        id: PartitionId,
        request: &OwnerRequest,
    ) -> Option<&mut HeldRequests> {
        let suspect = self.suspects.get_mut(&id)?;
        let is_append = matches!(
            request,
            OwnerRequest::Append { .. } | OwnerRequest::AppendInTransaction { .. }
        );
        // An append must not overtake those that are still held.
        let must_wait = suspect.holds_appends(now) || !suspect.held.is_empty();
        (is_append && must_wait).then_some(&mut suspect.held)
    }

    /// Holds a log's appends until the controller has recorded its end or another broker leads.
    pub(super) fn suspect(
        &mut self,
        cx: &Context,
        deadlines: &mut Deadlines<Timer>,
        id: PartitionId,
    ) {
        let is_tracked =
            cx.image.topic_by_id(id.topic).is_some_and(|topic| loss::is_tracked(&topic.name));
        // Without the offsets topic there is no group.
        if is_tracked && cx.image.topic(OFFSETS_TOPIC).is_some() {
            self.add_suspect(cx, deadlines, id);
        }
    }

    /// Marks a log as a suspect if the metadata shows that it may have lost records.
    ///
    /// The log is about to accept appends, because this broker has become its leader or its mirror
    /// was promoted.
    pub(super) fn check_new_leader(
        &mut self,
        cx: &Context,
        deadlines: &mut Deadlines<Timer>,
        id: PartitionId,
    ) {
        let Some(topic) = cx.image.topic_by_id(id.topic) else { return };

        if self.suspects.contains_key(&id)
            || Losses::of(&cx.image, &topic.name, id.index).is_suspected()
        {
            self.add_suspect(cx, deadlines, id);
        } else if topic
            .partition(id.index)
            .is_some_and(|metadata| metadata.leader_recovery_state != 0)
            && loss::is_tracked(&topic.name)
        {
            // The election was unclean. Even without groups, the record protects other nodes' strays.
            self.add_suspect(cx, deadlines, id);
        }
    }

    /// Has a loss recorded that a leader has noticed only after it reused the offsets from `end` on.
    /// Nothing is needed if a loss was recorded after `intact_ms`.
    pub(super) fn report_past_loss(
        &mut self,
        cx: &Context,
        deadlines: &mut Deadlines<Timer>,
        id: PartitionId,
        end: Offset,
        intact_ms: i64,
    ) {
        // The topic may have been deleted since the comparison.
        let Some(topic) = cx.image.topic_by_id(id.topic) else { return };
        let Some(metadata) = topic.partition(id.index) else { return };
        if has_loss_since(cx, id, intact_ms) || !loss::is_tracked(&topic.name) {
            return;
        }

        let report = LossReport {
            topic: id.topic.0,
            index: id.index,
            leader_epoch: metadata.leader_epoch,
            end: end.0,
            last_epoch: None,
            time_ms: cx.now.wall.0.max(intact_ms),
        };
        self.suspects.entry(id).or_default().measured.get_or_insert((report, cx.now.mono));
        self.check_at(cx, deadlines, cx.now.mono);
    }

    fn add_suspect(&mut self, cx: &Context, deadlines: &mut Deadlines<Timer>, id: PartitionId) {
        self.suspects.entry(id).or_default();
        self.check_at(cx, deadlines, cx.now.mono);
    }

    pub(super) fn check_at(&mut self, cx: &Context, deadlines: &mut Deadlines<Timer>, time: Mono) {
        let has_work = !self.suspects.is_empty() || !self.recorded.is_empty();
        if cx.is_serving() && has_work {
            deadlines.reset(&mut self.check_at, Some(time), Timer::Losses);
        }
    }

    /// Measures the logs that are ready for it, and returns the appends that no longer wait.
    fn on_timer(
        &mut self,
        cx: &Context,
        partitions: &Partitions,
    ) -> Vec<(PartitionId, HeldRequests)> {
        self.check_at = None;
        self.recorded.retain(|id, report| is_missing_from_image(cx, *id, report));

        let mut released = Vec::new();
        self.suspects.retain(|id, suspect| {
            let partition = partitions.get(*id);
            let is_kept = suspect.measured.is_some()
                || partition.is_some_and(|partition| measure(cx, partition, suspect));
            // A partition that cannot be measured refuses its appends, or holds them again.
            if suspect.measured.is_none() || !suspect.holds_appends(cx.now.mono) {
                released.push((*id, std::mem::take(&mut suspect.held)));
            }
            is_kept
        });
        released
    }

    /// Sends the measured ends to the controller, unless a report is in flight.
    fn report(&mut self, cx: &mut Context) {
        if self.is_reporting || !cx.is_serving() {
            return;
        }

        let measured = self.suspects.values_mut().filter_map(|suspect| {
            let (report, _) = suspect.measured?;
            suspect.is_in_flight = true;
            Some(report)
        });
        let reports: Vec<_> = measured.take(REPORTED_MAX).collect();
        if reports.is_empty() {
            return;
        }

        self.is_reporting = true;
        // Losses use the mirror protocol. Only one report is in flight, so its ticket needs no key.
        let request = Request { name: String::new(), action: Action::RecordLosses(reports) };
        let ticket = cx.ticket(Key { slot: 0, generation: 0 }, Recipient::Followers.item());
        cx.request_from_controller(ticket, AdminRequest::Mirror(Box::new(request)), None);
    }

    /// Ends the report in flight. Returns its logs, or `None` if it must be repeated.
    fn on_response(&mut self, response: &AdminResponse) -> Option<Vec<(PartitionId, Suspect)>> {
        self.is_reporting = false;
        let Some(result) = final_result(response) else {
            for suspect in self.suspects.values_mut() {
                suspect.is_in_flight = false;
            }
            return None;
        };

        let done: Vec<_> =
            self.suspects.extract_if(.., |_, suspect| suspect.is_in_flight).collect();
        let count = done.len();
        if result.is_ok() {
            let reports = done.iter().filter_map(|(id, suspect)| Some((*id, suspect.measured?.0)));
            self.recorded.extend(reports);
            info!(
                target: target::REPLICATION,
                "{count} partition(s) may have lost their latest records; a group that was beyond \
                 the end of one continues at that end"
            );
        } else {
            warn!(
                target: target::REPLICATION,
                "{count} partition(s) may have lost their latest records, and the active \
                 controller cannot record that; reset the groups that are beyond their ends"
            );
        }
        Some(done)
    }
}

/// Whether a log that startup has opened may be shorter than it was when it was last served.
pub(super) fn may_be_shortened(
    cx: &Context,
    log: &Log,
    opening: &Opening,
    report: &RecoveryReport,
) -> bool {
    let Some(checkpoint) = &opening.checkpoint else { return report.missing_from.is_some() };

    // An old copy of a disk looks intact, and no other replica can reveal its age.
    let may_be_old_copy = cx.has_peers && opening.other_replicas == OtherReplicas::None;
    let may_have_lost_cache =
        !opening.is_clean && log.spec().config.contract() == Durability::PageCache;
    report.log_end.0 < checkpoint.high_watermark
        || report.replayed.missing_segment.is_some()
        || (!opening.is_same_boot && (may_be_old_copy || may_have_lost_cache))
}

/// Whether this shard's image has a loss of the partition at or after a wall-clock time.
fn has_loss_since(cx: &Context, id: PartitionId, time_ms: i64) -> bool {
    cx.image.topic_by_id(id.topic).is_some_and(|topic| {
        let losses = Losses::of(&cx.image, &topic.name, id.index);
        losses.limit(time_ms.saturating_add(loss::CLOCK_MARGIN_MS)).is_some()
    })
}

/// Whether this shard's image has yet to show a report. The controller may ignore one of an ended epoch.
fn is_missing_from_image(cx: &Context, id: PartitionId, report: &LossReport) -> bool {
    cx.partition_metadata(id).is_some_and(|metadata| metadata.leader_epoch == report.leader_epoch)
        && !has_loss_since(cx, id, report.time_ms)
}

impl Replicas {
    /// Whether this shard has measured a possible loss of the partition that its image still lacks.
    pub(crate) fn is_loss_pending(&self, cx: &Context, id: PartitionId) -> bool {
        let SuspectedLosses { suspects, recorded, .. } = &self.losses;
        suspects.get(&id).is_some_and(|suspect| suspect.measured.is_some())
            || recorded.get(&id).is_some_and(|report| is_missing_from_image(cx, id, report))
    }

    pub(super) fn on_losses_due(&mut self, cx: &mut Context) {
        for (id, held) in self.losses.on_timer(cx, &self.partitions) {
            self.release_appends(cx, id, held);
        }

        self.losses.report(cx);
        self.losses.check_at(cx, &mut self.deadlines, cx.now.mono.plus_ms(CHECK_MS));
    }

    /// Handles the controller's response to the report in flight.
    pub(crate) fn on_losses_recorded(&mut self, cx: &mut Context, response: &AdminResponse) {
        let Some(done) = self.losses.on_response(response) else { return };
        for (id, suspect) in done {
            self.release_appends(cx, id, suspect.held);
        }
        self.losses.report(cx);
    }

    fn release_appends(&mut self, cx: &mut Context, id: PartitionId, held: HeldRequests) {
        for (ticket, request) in held {
            self.serve(cx, id, ticket, request);
        }
        self.advance_replica(cx, id);
    }
}

/// Returns the result of a report with its error code, or `None` if the report must be repeated.
fn final_result(response: &AdminResponse) -> Option<Result<(), i16>> {
    let AdminResponse::Mirror(response) = response else { return None };
    let Response::Failed(code, _) = **response else { return Some(Ok(())) };

    let transient = [ErrorCode::NotController, ErrorCode::KafkaStorageError].map(ErrorCode::code);
    if transient.contains(&code) { None } else { Some(Err(code)) }
}

/// Prepares the report for a log that may have lost its tail, once this broker leads the partition
/// and neither recovery nor the tier can still move the log end offset. Returns whether the log
/// remains a suspect, even if its report cannot be prepared yet.
fn measure(cx: &Context, partition: &Partition, suspect: &mut Suspect) -> bool {
    let Partition { id, log, .. } = partition;
    // A mirror copies the same records again, and a forced promotion suspects the loss again.
    if partition.has_failed() || log.spec().config.is_mirrored {
        return false;
    }
    let Some(metadata) = cx.partition_metadata(*id) else { return false };
    if metadata.leader != BrokerId(cx.setup.node_id) {
        // Without a leader, the suspicion stays, because this broker may still be elected.
        return metadata.leader == BrokerId::NONE;
    }

    if partition.has_final_end() {
        let end = log.log_end_offset();
        let report = LossReport {
            topic: id.topic.0,
            index: id.index,
            leader_epoch: metadata.leader_epoch,
            end: end.0,
            last_epoch: log.epochs().epoch_of(end.plus(-1)).map(|epoch| epoch.0),
            time_ms: cx.now.wall.0,
        };
        suspect.measured = Some((report, cx.now.mono.plus_ms(HOLD_MS_MAX)));
    }
    true
}

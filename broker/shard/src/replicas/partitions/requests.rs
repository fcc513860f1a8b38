//! Serves requests from the log of one partition.

use millrace_engine::{
    AppendError, AppendOutcome, BatchHeader, Commit, DeletionCause, EpochEnd, LeaderEpoch,
    LogStartError, NO_TIMESTAMP, Offset, ProducerError, TimestampOutcome, ValidatedBatch,
};
use millrace_io::Now;
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_producers::ProducerState;
use millrace_tier::Lookup;

use super::Partition;
use super::rejections::Rejections;
use crate::context::error_map;
use crate::context::{
    Acks, AppendFailure, Appended, Context, ListedOffset, OffsetSpec, OwnerResponse, PartitionRead,
    ReadRedirect,
};
use crate::replicas::leading::Role;

/// The offset with which DeleteRecords asks to delete everything below the high watermark.
const DELETE_TO_HIGH_WATERMARK: i64 = -1;

impl Partition {
    /// Appends a batch. Returns the response immediately if it need not wait for a write.
    #[inline]
    pub(super) fn append(
        &mut self,
        now: Now,
        batch: &ValidatedBatch,
        acks: Acks,
        ticket: Ticket,
        rejections: &mut Rejections,
    ) -> Option<OwnerResponse> {
        let commit = match acks {
            Acks::Leader | Acks::Unleased => Commit::Write,
            Acks::All | Acks::AllAdmitted if self.syncs_acks_all() => Commit::Sync,
            Acks::All | Acks::AllAdmitted => Commit::Contract,
        };
        let outcome = self.log.append_with(now, batch, ticket.pack(), commit);
        let outcome =
            outcome.or_else(|error| self.inherited_duplicate(&batch.header, &error).ok_or(error));

        let replica = if acks == Acks::Leader { None } else { self.replica.as_mut() };
        match outcome {
            Ok(AppendOutcome::Queued { last_offset, .. }) => {
                *self.bytes_in.get_mut() += batch.bytes.len() as u64;
                *self.batches_in.get_mut() += 1;
                if let Some(replica) = replica {
                    replica.await_isr(ticket, acks, last_offset.next().0);
                }
                None
            }
            Ok(AppendOutcome::Duplicate { base_offset, log_append_time_ms }) => {
                let appended = Appended {
                    base_offset: base_offset.0,
                    log_append_time_ms,
                    log_start_offset: self.log.log_start_offset().0,
                };
                let end = base_offset.plus(i64::from(batch.header.last_offset_delta) + 1);
                if let Some(replica) = replica
                    && end > self.log.high_watermark()
                {
                    // The batch is a duplicate whose original has not reached the whole ISR yet.
                    replica.await_isr(ticket, acks, end.0);
                    replica.hold(now.mono, ticket, appended);
                    return None;
                }
                Some(OwnerResponse::Appended(Ok(appended)))
            }
            Err(error) => Some(self.reject(&batch.header, error, rejections)),
        }
    }

    /// Whether an `acks=all` append needs an fsync because no other replica is in sync.
    #[inline]
    fn syncs_acks_all(&self) -> bool {
        match &self.replica {
            Some(replica) => replica.syncs_acks_all,
            None => self.log.spec().config.syncs_only_copy,
        }
    }

    /// Checks whether the log rejected a batch only because it no longer tracks the original, which
    /// a previous leader appended.
    #[cold]
    fn inherited_duplicate(
        &self,
        header: &BatchHeader,
        error: &AppendError,
    ) -> Option<AppendOutcome> {
        let AppendError::Producer(ProducerError::OutOfOrder { last_sequence, .. }) = error else {
            return None;
        };
        if header.base_sequence > *last_sequence {
            return None;
        }

        let inherited = self.replica.as_ref()?.inherited.as_ref()?;
        let original = inherited.original_of(header, &self.log)?;
        Some(AppendOutcome::Duplicate {
            base_offset: original.base_offset(),
            log_append_time_ms: original.timestamp,
        })
    }

    /// Returns the response to a batch that the log did not accept.
    #[cold]
    fn reject(
        &self,
        header: &BatchHeader,
        error: AppendError,
        rejections: &mut Rejections,
    ) -> OwnerResponse {
        let mut failure = append_failure(self, error);
        if failure.error == ErrorCode::OutOfOrderSequenceNumber
            && let Some(earlier) = rejections.error_before(self.id, header)
        {
            let message = Some("the producer must retry its previous batch first".to_owned());
            failure = AppendFailure { message, ..AppendFailure::from(earlier) };
        }

        rejections.record(self.id, header, failure.error);
        OwnerResponse::Appended(Err(failure))
    }

    /// Rejects a request whose leader epoch differs from this replica's. Source: KIP-320.
    pub(super) fn check_epoch(&self, current: i32) -> Result<(), ErrorCode> {
        let ours = self.log.spec().leader_epoch;
        match LeaderEpoch(current) {
            LeaderEpoch::NONE => Ok(()),
            epoch if epoch < ours => Err(ErrorCode::FencedLeaderEpoch),
            epoch if epoch > ours => Err(ErrorCode::UnknownLeaderEpoch),
            _ => Ok(()),
        }
    }

    /// Checks that this replica leads in the client's epoch. A follower compares the epochs first,
    /// so that the client learns whose metadata is out of date.
    pub(super) fn check_leader(&self, current_epoch: i32) -> Result<(), ErrorCode> {
        match self.replica.as_ref().map(|replica| &replica.role) {
            None | Some(Role::Leading(_)) => self.check_epoch(current_epoch),
            Some(Role::Following { .. }) => {
                self.check_epoch(current_epoch).and(Err(ErrorCode::NotLeaderOrFollower))
            }
            // The log has not adopted the partition's current epoch.
            Some(Role::Waiting) => Err(ErrorCode::NotLeaderOrFollower),
        }
    }

    /// Checks that this replica may serve a query of ListOffsets. With `is_debugging`, a follower
    /// may serve it too.
    pub(super) fn check_lookup(
        &self,
        spec: OffsetSpec,
        current_epoch: i32,
        is_debugging: bool,
    ) -> Result<(), ErrorCode> {
        let leadership = self.check_leader(current_epoch);
        // Only the leader searches the tier.
        if is_debugging && self.is_open() && self.tier_lookup(spec).is_none() {
            let is_follower = leadership == Err(ErrorCode::NotLeaderOrFollower);
            return if is_follower { Ok(()) } else { leadership };
        }
        leadership?;

        // The previous leader may have returned a higher offset. Source: KIP-207.
        let is_unsettled = self.replica.as_ref().is_some_and(|replica| !replica.is_settled);
        let may_regress = matches!(
            spec,
            OffsetSpec::Latest | OffsetSpec::MaxTimestamp | OffsetSpec::Timestamp(_)
        );
        if is_unsettled && may_regress { Err(ErrorCode::OffsetNotAvailable) } else { Ok(()) }
    }

    /// Returns the offset at which a consumer's read must stop.
    pub(super) fn limit(&self, read_committed: bool) -> Offset {
        if read_committed { self.log.last_stable_offset() } else { self.log.high_watermark() }
    }

    /// Returns where the fetcher's log diverges from this one, if it does so before the fetch
    /// offset. An epoch that this log has not reached is out of range. Source: KIP-595.
    pub(super) fn diverging(
        &self,
        request: &PartitionRead,
    ) -> Result<Option<ReadRedirect>, ErrorCode> {
        if request.last_fetched_epoch < 0 {
            return Ok(None);
        }

        let EpochEnd { epoch: LeaderEpoch(epoch), end_offset: Offset(end) } = self
            .epoch_end(LeaderEpoch(request.last_fetched_epoch))
            .ok_or(ErrorCode::OffsetOutOfRange)?;
        let has_diverged = epoch < request.last_fetched_epoch || end < request.offset;
        // The other log may diverge anywhere within the removed segments.
        if has_diverged && self.log.is_unknown_before(Offset(end)) {
            return Err(ErrorCode::KafkaStorageError);
        }
        Ok(has_diverged.then_some(ReadRedirect::Diverging(epoch, end)))
    }

    /// Returns the latest epoch up to `epoch` and its end offset, unless `epoch` is unknown.
    pub(super) fn epoch_end(&self, epoch: LeaderEpoch) -> Option<EpochEnd> {
        if let Some(end) = self.log.epoch_end(epoch) {
            return Some(end);
        }

        let own_epoch = self.log.spec().leader_epoch;
        if epoch == own_epoch {
            // The leader's own epoch exists from its election, even before it has a record.
            Some(EpochEnd { epoch, end_offset: self.log.committed_offset() })
        } else if (0..own_epoch.0).contains(&epoch.0) {
            // A mirrored log does not record its leader's epoch, which ends all epochs of the source.
            let latest = self.log.epochs().latest().map_or(epoch, |latest| latest.epoch);
            Some(EpochEnd { epoch: latest, end_offset: self.log.written_offset() })
        } else {
            None
        }
    }

    /// Returns the query of ListOffsets, if its result depends on the tier.
    pub(super) fn tier_lookup(&self, spec: OffsetSpec) -> Option<Lookup> {
        // A log that is not tiered answers every query itself.
        self.log.spec().config.tier?;

        let has_offloaded = self.log.log_start_offset() < self.log.local_start_offset();
        match spec {
            OffsetSpec::LastTiered => Some(Lookup::LastTiered),
            OffsetSpec::PendingUpload => Some(Lookup::FirstPending),
            OffsetSpec::MaxTimestamp if has_offloaded => Some(Lookup::MaxTimestamp),
            OffsetSpec::Timestamp(timestamp) if has_offloaded => Some(Lookup::Timestamp(timestamp)),
            OffsetSpec::Timestamp(_)
            | OffsetSpec::MaxTimestamp
            | OffsetSpec::LogEnd
            | OffsetSpec::Latest
            | OffsetSpec::Earliest
            | OffsetSpec::EarliestLocal => None,
        }
    }

    /// Serves ListOffsets. Returns `None` if the log must search on disk first.
    pub(super) fn find_offset(
        &mut self,
        cx: &mut Context,
        spec: OffsetSpec,
        read_committed: bool,
        ticket: Ticket,
    ) -> Option<OwnerResponse> {
        let epoch = self.log.spec().leader_epoch.0;
        let response_with = |offset: Offset, leader_epoch| {
            OwnerResponse::Offset(Ok(ListedOffset {
                offset: offset.0,
                timestamp: NO_TIMESTAMP,
                leader_epoch,
            }))
        };
        // A start offset has the epoch of its record, unless that is yet to be written.
        let start_at = |offset: Offset| {
            let recorded = self.log.epoch_of(offset).unwrap_or(LeaderEpoch::NONE).0;
            response_with(offset, if offset < self.log.written_offset() { recorded } else { epoch })
        };

        match spec {
            OffsetSpec::Latest => Some(response_with(self.limit(read_committed), epoch)),
            OffsetSpec::LogEnd => Some(response_with(self.log.log_end_offset(), epoch)),
            OffsetSpec::Earliest => Some(start_at(self.log.log_start_offset())),
            OffsetSpec::EarliestLocal => Some(start_at(self.log.local_start_offset())),
            OffsetSpec::LastTiered | OffsetSpec::PendingUpload => {
                Some(OwnerResponse::Offset(Ok(NOTHING_FOUND)))
            }
            OffsetSpec::MaxTimestamp => {
                let outcome = self.log.offset_of_max_timestamp(cx.now, ticket.pack(), &mut cx.ops);
                self.timestamp_response(outcome, read_committed, ticket)
            }
            OffsetSpec::Timestamp(timestamp) => {
                let packed_ticket = ticket.pack();
                let outcome =
                    self.log.offset_for_timestamp(cx.now, timestamp, packed_ticket, &mut cx.ops);
                self.timestamp_response(outcome, read_committed, ticket)
            }
        }
    }

    /// Returns the response to a timestamp search, or `None` if a later event delivers the result.
    pub(super) fn timestamp_response(
        &mut self,
        outcome: TimestampOutcome,
        read_committed: bool,
        ticket: Ticket,
    ) -> Option<OwnerResponse> {
        if matches!(outcome, TimestampOutcome::Pending) {
            if read_committed {
                self.committed_searches.push(ticket);
            }
            return None;
        }
        Some(OwnerResponse::Offset(self.listed_offset(outcome, read_committed)))
    }

    /// Converts the result of a timestamp search. A record that the client may not read is omitted.
    pub(super) fn listed_offset(
        &self,
        outcome: TimestampOutcome,
        read_committed: bool,
    ) -> Result<ListedOffset, ErrorCode> {
        match outcome {
            // An earlier match may be among the records that only other replicas have.
            TimestampOutcome::Found(record) if self.log.is_unknown_before(record.offset) => {
                Err(ErrorCode::KafkaStorageError)
            }
            TimestampOutcome::Found(record) if record.offset < self.limit(read_committed) => {
                Ok(ListedOffset {
                    offset: record.offset.0,
                    timestamp: record.timestamp,
                    leader_epoch: record.leader_epoch.0,
                })
            }
            TimestampOutcome::Found(_) | TimestampOutcome::None => Ok(NOTHING_FOUND),
            TimestampOutcome::Failed(_) | TimestampOutcome::Pending => {
                Err(ErrorCode::KafkaStorageError)
            }
        }
    }

    /// Deletes the local records below `offset`, and returns the new log start offset.
    pub(super) fn delete_records(
        &mut self,
        cx: &mut Context,
        offset: i64,
    ) -> Result<i64, ErrorCode> {
        let high_watermark = self.log.high_watermark();
        let target =
            if offset == DELETE_TO_HIGH_WATERMARK { high_watermark } else { Offset(offset) };
        if target.0 < 0 || target > high_watermark {
            return Err(ErrorCode::OffsetOutOfRange);
        }

        match self.log.delete_records(cx.now, target, DeletionCause::Requested, &mut cx.ops) {
            Ok(offset) => Ok(offset.0),
            Err(LogStartError::OutOfRange) => Err(ErrorCode::OffsetOutOfRange),
            Err(LogStartError::NotReady) => Err(ErrorCode::KafkaStorageError),
        }
    }

    pub(super) fn producers(&self) -> Vec<ProducerState> {
        self.log
            .producers()
            .iter()
            .map(|(id, producer)| ProducerState {
                producer_id: id.0,
                producer_epoch: producer.epoch.into(),
                last_sequence: producer.last_sequence(),
                last_timestamp: producer.last_timestamp,
                coordinator_epoch: producer.coordinator_epoch,
                current_txn_start_offset: producer.txn_first_offset.map_or(-1, |offset| offset.0),
            })
            .collect()
    }
}

const NOTHING_FOUND: ListedOffset = ListedOffset { offset: -1, timestamp: -1, leader_epoch: -1 };

pub(super) fn append_failure(partition: &Partition, error: AppendError) -> AppendFailure {
    // Kafka returns the log start offset only if the producer state rejected the batch.
    let is_producer_error = matches!(error, AppendError::Producer(_));
    let (error, message) = error_map::append_error(&error);
    let mut failure = AppendFailure { message, ..AppendFailure::from(error) };
    if is_producer_error {
        failure.log_start_offset = partition.log.log_start_offset().0;
    }
    failure
}

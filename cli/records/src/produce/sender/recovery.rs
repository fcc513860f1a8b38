//! Retries batches that were not acknowledged, without any records that are permanently rejected.

use std::time::Duration;

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::config::{self, Resource};
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::output::{grouped, warn};
use millrace_engine::ProducerId;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_producers::{DescribeProducersRequest, TopicRequest};

use super::super::batch::Batch;
use super::{FailedBatch, Partition, Sender, new_id, next_stamp};

/// A broker may close the connection because of a batch above this size, which is about the default
/// of Kafka's `message.max.bytes`.
const LARGE_BYTES: usize = 1 << 20;
/// At most this many rejected lines are reported individually.
const REFUSALS_REPORTED_MAX: u64 = 10;

/// These errors are caused by a batch's content, so other batches may still succeed.
const RECORD_ERRORS: [ErrorCode; 6] = [
    ErrorCode::MessageTooLarge,
    ErrorCode::RecordListTooLarge,
    ErrorCode::InvalidRecord,
    ErrorCode::InvalidTimestamp,
    ErrorCode::CorruptMessage,
    ErrorCode::UnknownServerError,
];

/// These errors mean that the broker and the producer disagree about the sequence numbers.
const SEQUENCE_ERRORS: [ErrorCode; 4] = [
    ErrorCode::OutOfOrderSequenceNumber,
    ErrorCode::UnknownProducerId,
    ErrorCode::InvalidProducerEpoch,
    ErrorCode::InvalidProducerIdMapping,
];

impl Sender<'_> {
    /// Waits for all requests in flight, then requeues the failed batches in order, without the
    /// records that can never be stored.
    pub(super) fn recover(&mut self) -> Result<(), CliError> {
        self.check_invariants();
        while !self.flights.is_empty() {
            self.receive();
        }

        let mut transient = None;
        let mut result = Ok(());
        for (slot, failed) in std::mem::take(&mut self.failed) {
            let mut failed = failed.into_iter();
            let Some(FailedBatch { batch, error, invalid }) = failed.next() else {
                debug_assert!(false, "an entry is created with its first batch");
                continue;
            };
            // The later batches failed because this one is missing, so their errors do not matter.
            for later in failed.rev() {
                self.partitions[slot].waiting.push_front(later.batch);
            }

            let is_one_of =
                |codes: &[ErrorCode]| error.code.is_some_and(|code| codes.contains(&code));
            if is_one_of(&RECORD_ERRORS) {
                self.requeue_valid(slot, &batch, &error, &invalid)?;
                continue;
            }

            self.partitions[slot].waiting.push_front(batch);
            let recovered =
                if is_one_of(&SEQUENCE_ERRORS) { self.resync_sequence(slot) } else { Err(error) };
            match recovered {
                Ok(()) => {}
                Err(error) if error.is_retriable() => transient = Some((slot, error)),
                Err(error) => result = Err(error),
            }
        }

        result?;
        transient.map_or(Ok(()), |(slot, error)| self.find_leaders(slot, error))
    }

    /// Drops the records that caused a batch to be rejected, and requeues the others. If the broker
    /// did not list them, they are found by bisection.
    fn requeue_valid(
        &mut self,
        slot: usize,
        batch: &Batch,
        error: &CliError,
        invalid: &[usize],
    ) -> Result<(), CliError> {
        let partition = &mut self.partitions[slot];
        // The broker has neither this batch nor the later ones, so their sequence numbers can be
        // reused.
        partition.next = batch.stamp.unwrap_or(partition.next);
        partition.waiting.iter_mut().for_each(|later| later.stamp = None);

        let half = batch.lines.len() / 2;
        let mut kept = Vec::new();
        let mut refused = invalid;
        if !invalid.is_empty() {
            kept.extend(batch.subset(|index| !invalid.contains(&index))?);
        } else if half > 0 {
            kept.extend(batch.subset(|index| index < half)?);
            kept.extend(batch.subset(|index| index >= half)?);
        } else {
            // The only record must be the cause.
            refused = &[0];
        }
        for part in kept.into_iter().rev() {
            partition.waiting.push_front(part);
        }

        if !refused.is_empty() {
            let sizes = batch.sizes();
            for index in refused {
                self.refuse(batch.lines[*index], sizes[*index] as u64, error.message());
            }
        }
        Ok(())
    }

    /// Records that a line is permanently rejected.
    pub(in crate::produce) fn refuse(&mut self, line: u64, bytes: u64, reason: &str) {
        let text =
            format!("line {} of {} bytes was rejected: {reason}", grouped(line), grouped(bytes));
        self.tally.refused += 1;
        if self.tally.refused <= REFUSALS_REPORTED_MAX {
            warn(&text);
        } else if self.tally.refused == REFUSALS_REPORTED_MAX + 1 {
            warn("more lines were rejected; the total is printed at the end");
        }
        self.tally.first_refusal.get_or_insert(text);
    }

    /// Handles a sequence error. Either the broker has the batch but remembers only the producer's
    /// last one, as after a restart, or it has lost earlier batches and a new producer id is
    /// needed.
    fn resync_sequence(&mut self, slot: usize) -> Result<(), CliError> {
        let stored = match self.last_sequence(slot) {
            Err(error) if error.is_retriable() => return Err(error),
            reported => reported.unwrap_or(None),
        };

        let partition = &mut self.partitions[slot];
        let is_last = |batch: &Batch| {
            let next = batch.stamp.map(|stamp| next_stamp(stamp, batch).base_sequence);
            // Sequence numbers wrap from `i32::MAX` to 0.
            next.is_some() && next == stored.map(|stored| stored.wrapping_add(1) & i32::MAX)
        };
        // The broker has all batches up to the one that ends at its last sequence number.
        if let Some(last) = partition.waiting.iter().position(is_last) {
            for batch in partition.waiting.drain(..=last) {
                self.tally.add(&batch);
            }
            return Ok(());
        }

        let id = new_id(&mut self.cluster)?;
        let partition = &mut self.partitions[slot];
        partition.next = id;
        partition.waiting.iter_mut().for_each(|batch| batch.stamp = None);
        Ok(())
    }

    /// Returns the last sequence number that the partition's leader has for this producer.
    fn last_sequence(&mut self, slot: usize) -> Result<Option<i32>, CliError> {
        let Partition { index, leader, ref waiting, .. } = self.partitions[slot];
        let stamp = waiting.front().and_then(|batch| batch.stamp).unwrap_or_default();
        let topic =
            TopicRequest { name: self.options.topic.clone(), partition_indexes: vec![index] };
        let request = DescribeProducersRequest { topics: vec![topic] };
        let response = self.cluster.node(leader)?.call(&request)?;

        let mut state = None;
        for partition in response.topics.iter().flat_map(|topic| &topic.partitions) {
            check("producers", partition.error_code, partition.error_message.as_deref())?;
            state = partition.active_producers.iter().find(|producer| {
                ProducerId(producer.producer_id) == stamp.id
                    && producer.producer_epoch == i32::from(stamp.epoch)
            });
        }
        Ok(state.map(|producer| producer.last_sequence))
    }

    /// Refreshes the leaders after the partition in `slot` has failed with `last_error`. It retries
    /// until that succeeds or the delivery timeout expires.
    fn find_leaders(&mut self, slot: usize, mut last_error: CliError) -> Result<(), CliError> {
        let timeout = Duration::from_millis(self.options.delivery_timeout);
        let oldest = self
            .partitions
            .iter()
            .filter_map(|partition| Some(partition.waiting.front()?.since))
            .min();
        // An error without a Kafka code means that the connection failed.
        let is_lost = last_error.code.is_none();

        loop {
            if oldest.is_some_and(|since| since.elapsed() >= timeout) {
                return Err(last_error);
            }
            self.outage.pause(&last_error);
            match self.cluster.topic(&self.options.topic, Cluster::AUTO_CREATE) {
                Ok(topic) => {
                    self.update_partitions(&topic);
                    return if is_lost { self.refuse_too_large(slot) } else { Ok(()) };
                }
                Err(error) if error.is_retriable() => last_error = error,
                Err(error) => return Err(error),
            }
        }
    }

    /// Rejects a batch above the topic's size limit after a lost connection, because a broker
    /// closes the connection on an oversized request.
    fn refuse_too_large(&mut self, slot: usize) -> Result<(), CliError> {
        let is_large = |batch: &mut Batch| batch.bytes() > LARGE_BYTES;
        let Some(batch) = self.partitions[slot].waiting.pop_front_if(is_large) else {
            return Ok(());
        };

        let name = "max.message.bytes";
        let resource = Resource::topic(&self.options.topic);
        let reported = config::describe(&mut self.cluster, &resource, Some(vec![name.to_owned()]));
        let value = reported.ok().and_then(|reported| reported.into_iter().next()?.value);
        match value.and_then(|value| value.parse::<usize>().ok()) {
            Some(limit) if batch.bytes() > limit => {
                let message = format!("{name} is {limit}");
                let code = ErrorCode::MessageTooLarge.code();
                let error = CliError::broker(&self.options.topic, code, Some(&message));
                self.requeue_valid(slot, &batch, &error, &[])
            }
            Some(_) | None => {
                self.partitions[slot].waiting.push_front(batch);
                Ok(())
            }
        }
    }
}

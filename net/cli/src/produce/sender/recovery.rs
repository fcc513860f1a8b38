//! Retries batches that were not acknowledged, without any records that are permanently rejected.

use std::time::Duration;

use millrace_engine::ProducerId;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_producers::{DescribeProducersRequest, TopicRequest};

use super::super::batch::Batch;
use super::{Partition, Returned, Sender, new_id, next_stamp};
use crate::config::{self, Resource};
use crate::error::{CliError, check};
use crate::output::{grouped, warn};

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
        while !self.flights.is_empty() {
            self.receive();
        }
        let (mut passing, mut last) = (None, Ok(()));
        for (place, returned) in std::mem::take(&mut self.returned) {
            let mut returned = returned.into_iter();
            let Some(Returned { batch, why, named }) = returned.next() else { continue };
            // The later batches failed because this one is missing, so their errors do not matter.
            for later in returned.rev() {
                self.partitions[place].waiting.push_front(later.batch);
            }
            let is = |codes: &[ErrorCode]| why.code.is_some_and(|code| codes.contains(&code));
            if is(&RECORD_ERRORS) {
                self.sift(place, &batch, &why, &named)?;
                continue;
            }
            self.partitions[place].waiting.push_front(batch);
            let after = if is(&SEQUENCE_ERRORS) { self.renumber(place) } else { Err(why) };
            match after {
                Ok(()) => {}
                Err(error) if error.is_retriable() => passing = Some((place, error)),
                Err(error) => last = Err(error),
            }
        }
        last?;
        passing.map_or(Ok(()), |(place, why)| self.find_leaders(place, why))
    }

    /// Drops the records that caused a batch to be rejected, and requeues the others. If the broker
    /// did not list them, they are found by bisection.
    fn sift(
        &mut self,
        place: usize,
        batch: &Batch,
        why: &CliError,
        named: &[usize],
    ) -> Result<(), CliError> {
        let partition = &mut self.partitions[place];
        // The broker has neither this batch nor the later ones, so their sequence numbers can be
        // reused.
        partition.next = batch.stamp.unwrap_or(partition.next);
        partition.waiting.iter_mut().for_each(|later| later.stamp = None);
        let half = batch.lines.len() / 2;
        let (parts, refused) = match named {
            [] if half == 0 => ([None, None], &[0][..]),
            [] => ([batch.part(|at| at < half)?, batch.part(|at| at >= half)?], &[][..]),
            named => ([batch.part(|at| !named.contains(&at))?, None], named),
        };
        for part in parts.into_iter().flatten().rev() {
            partition.waiting.push_front(part);
        }
        if !refused.is_empty() {
            let sizes = batch.sizes();
            for at in refused {
                self.refuse(batch.lines[*at], sizes[*at] as u64, why.what());
            }
        }
        Ok(())
    }

    /// Records that a line is permanently rejected.
    pub(in crate::produce) fn refuse(&mut self, line: u64, bytes: u64, why: &str) {
        let text =
            format!("line {} of {} bytes was rejected: {why}", grouped(line), grouped(bytes));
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
    fn renumber(&mut self, place: usize) -> Result<(), CliError> {
        let stored = match self.last_sequence(place) {
            Err(error) if error.is_retriable() => return Err(error),
            reported => reported.unwrap_or(None),
        };
        let partition = &mut self.partitions[place];
        let is_last = |batch: &Batch| {
            let next = batch.stamp.map(|stamp| next_stamp(stamp, batch).base_sequence);
            next.is_some() && next == stored.map(|stored| stored.wrapping_add(1) & i32::MAX)
        };
        if let Some(last) = partition.waiting.iter().position(is_last) {
            let found: Vec<Batch> = partition.waiting.drain(..=last).collect();
            for batch in &found {
                self.tally.add(batch);
            }
            return Ok(());
        }
        let id = new_id(&mut self.cluster)?;
        let partition = &mut self.partitions[place];
        partition.next = id;
        partition.waiting.iter_mut().for_each(|batch| batch.stamp = None);
        Ok(())
    }

    /// Returns the last sequence number that the partition's leader has for this producer.
    fn last_sequence(&mut self, place: usize) -> Result<Option<i32>, CliError> {
        let Partition { index, leader, ref waiting, .. } = self.partitions[place];
        let stamp = waiting.front().and_then(|batch| batch.stamp).unwrap_or_default();
        let topic =
            TopicRequest { name: self.options.topic.clone(), partition_indexes: vec![index] };
        let request = DescribeProducersRequest { topics: vec![topic] };
        let response = self.cluster.node(leader)?.call(&request)?;
        let mut own = None;
        for partition in response.topics.iter().flat_map(|topic| &topic.partitions) {
            check("producers", partition.error_code, partition.error_message.as_deref())?;
            own = partition.active_producers.iter().find(|it| {
                ProducerId(it.producer_id) == stamp.id
                    && it.producer_epoch == i32::from(stamp.epoch)
            });
        }
        Ok(own.map(|producer| producer.last_sequence))
    }

    /// Refreshes the leaders, and retries until that succeeds or the delivery timeout expires.
    fn find_leaders(&mut self, place: usize, mut why: CliError) -> Result<(), CliError> {
        let timeout = Duration::from_millis(self.options.delivery_timeout);
        let oldest = self.partitions.iter().filter_map(|it| Some(it.waiting.front()?.since)).min();
        let is_lost = why.code.is_none();
        loop {
            if oldest.is_some_and(|since| since.elapsed() >= timeout) {
                return Err(why);
            }
            self.outage.pause(&why);
            match self.cluster.topic(&self.options.topic, true) {
                Ok(topic) => {
                    self.learn(&topic);
                    return if is_lost { self.refuse_too_large(place) } else { Ok(()) };
                }
                Err(error) if error.is_retriable() => why = error,
                Err(error) => return Err(error),
            }
        }
    }

    /// Rejects a batch above the topic's size limit after a lost connection, because a broker
    /// closes the connection on an oversized request.
    fn refuse_too_large(&mut self, place: usize) -> Result<(), CliError> {
        let is_large = |batch: &mut Batch| batch.bytes() > LARGE_BYTES;
        let Some(batch) = self.partitions[place].waiting.pop_front_if(is_large) else {
            return Ok(());
        };
        let name = "max.message.bytes";
        let resource = Resource::topic(&self.options.topic);
        let reported = config::describe(&mut self.cluster, &resource, Some(vec![name.to_owned()]));
        let value = reported.ok().and_then(|reported| reported.into_iter().next()?.value);
        match value.and_then(|value| value.parse::<usize>().ok()) {
            Some(limit) if batch.bytes() > limit => {
                let words = format!("{name} is {limit}");
                let code = ErrorCode::MessageTooLarge.code();
                let why = CliError::broker(&self.options.topic, code, Some(&words));
                self.sift(place, &batch, &why, &[])
            }
            Some(_) | None => {
                self.partitions[place].waiting.push_front(batch);
                Ok(())
            }
        }
    }
}

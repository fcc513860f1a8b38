//! What becomes of batches that were not acknowledged: they are sent again, as they were or without
//! the records that are refused for good.

use std::time::Duration;

use millrace_engine::ProducerId;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_producers::{DescribeProducersRequest, TopicRequest};

use super::super::batch::Batch;
use super::{Partition, Returned, Sender, behind, new_id};
use crate::config::{self, Resource};
use crate::error::{CliError, check};
use crate::output::{grouped, warn};

/// From this size on, a connection that ends at a batch may have ended because of it. Kafka's
/// default of message.max.bytes.
const LARGE_BYTES: usize = 1 << 20;
/// Refused lines that are named one by one.
const REFUSALS_REPORTED_MAX: u64 = 10;

/// Refusals that are about what is in a batch: another batch may pass.
const ABOUT_RECORDS: [ErrorCode; 6] = [
    ErrorCode::MessageTooLarge,
    ErrorCode::RecordListTooLarge,
    ErrorCode::InvalidRecord,
    ErrorCode::InvalidTimestamp,
    ErrorCode::CorruptMessage,
    ErrorCode::UnknownServerError,
];

/// Refusals of a batch's number: broker and producer do not agree on what was stored.
const ABOUT_NUMBERS: [ErrorCode; 4] = [
    ErrorCode::OutOfOrderSequenceNumber,
    ErrorCode::UnknownProducerId,
    ErrorCode::InvalidProducerEpoch,
    ErrorCode::InvalidProducerIdMapping,
];

impl Sender<'_> {
    /// Waits for all that is under way, then puts back what was not acknowledged, in its order and
    /// without what can never be stored.
    pub(super) fn recover(&mut self) -> Result<(), CliError> {
        while !self.flights.is_empty() {
            self.receive();
        }
        let (mut passing, mut last) = (None, Ok(()));
        for (place, returned) in std::mem::take(&mut self.returned) {
            let mut returned = returned.into_iter();
            let Some(Returned { batch, why, named }) = returned.next() else { continue };
            // Whatever was said of the others: they came behind one that was missing.
            for later in returned.rev() {
                self.partitions[place].waiting.push_front(later.batch);
            }
            let is = |codes: &[ErrorCode]| why.code.is_some_and(|code| codes.contains(&code));
            if is(&ABOUT_RECORDS) {
                self.sift(place, &batch, &why, &named)?;
                continue;
            }
            self.partitions[place].waiting.push_front(batch);
            let after = if is(&ABOUT_NUMBERS) { self.renumber(place) } else { Err(why) };
            match after {
                Ok(()) => {}
                Err(error) if error.is_passing() => passing = Some((place, error)),
                Err(error) => last = Err(error),
            }
        }
        last?;
        passing.map_or(Ok(()), |(place, why)| self.find_leaders(place, why))
    }

    /// Gives up the records that a batch was refused for; the others wait again. If the broker did
    /// not name them, they are found by halves.
    fn sift(
        &mut self,
        place: usize,
        batch: &Batch,
        why: &CliError,
        named: &[usize],
    ) -> Result<(), CliError> {
        let partition = &mut self.partitions[place];
        // The broker has neither this batch nor those behind it: their numbers are free.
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

    /// A line will never be stored.
    pub(in crate::produce) fn refuse(&mut self, line: u64, bytes: u64, why: &str) {
        let text = format!("line {} of {} bytes is refused: {why}", grouped(line), grouped(bytes));
        self.tally.refused += 1;
        if self.tally.refused <= REFUSALS_REPORTED_MAX {
            warn(&text);
        } else if self.tally.refused == REFUSALS_REPORTED_MAX + 1 {
            warn("more lines are refused; the end tells how many");
        }
        self.tally.first_refusal.get_or_insert(text);
    }

    /// The broker does not take the number of the first batch for the next one. Either it has the
    /// batch, and remembers only the last of its producer as after a stop; or it lost what came
    /// before, and a new producer begins.
    fn renumber(&mut self, place: usize) -> Result<(), CliError> {
        let stored = match self.last_number(place) {
            Err(error) if error.is_passing() => return Err(error),
            reported => reported.unwrap_or(None),
        };
        let partition = &mut self.partitions[place];
        let is_last = |batch: &Batch| {
            let next = batch.stamp.map(|stamp| behind(stamp, batch).base_sequence);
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

    /// The last number that a partition's leader has of this producer.
    fn last_number(&mut self, place: usize) -> Result<Option<i32>, CliError> {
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

    /// Waits until it is known who leads, or a batch has waited for too long.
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
                Err(error) if error.is_passing() => why = error,
                Err(error) => return Err(error),
            }
        }
    }

    /// A broker hangs up on a request that is larger than it reads. Whether that was the reason,
    /// the topic's limit tells.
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

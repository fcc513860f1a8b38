//! A consumer that reads and checks all committed records after the producers have finished.

use std::ops::Range;

use millrace_engine::{BatchIter, OpenBatch};
use millrace_net::ErrorCode;
use millrace_net::messages::describe_producers::{DescribeProducersRequest, PartitionResponse};
use millrace_net::messages::describe_transactions::DescribeTransactionsRequest;
use millrace_net::messages::fetch::{FetchRequest, PartitionData};
use millrace_net::messages::list_offsets::ListOffsetsRequest;
use millrace_net::messages::offset_fetch::OffsetFetchRequest;
use millrace_world::Rng;

use super::connection::{Connection, Machines};
use super::history::History;
use super::outcomes::{Outcomes, ReadCounts};
use super::wire::{self, PARTITIONS, TOPIC, is_transient};
use crate::link::error_of;

/// Stands for the offset at which a log begins, until that is known.
const FROM_START: i64 = -1;

#[derive(Clone, Copy, Debug)]
enum Call {
    State,
    Producers,
    Start,
    Fetch,
    Offset,
}

/// The progress of reading all partitions, one after the other.
#[derive(Debug, Default)]
struct Reading {
    partition: i32,
    next: i64,
    /// Whether the coordinator has reported that no transaction is open.
    is_coordinator_idle: bool,
    /// The partition's offsets, once it is read to its end.
    read_range: Option<Range<i64>>,
    counts: ReadCounts,
}

/// The consumer that checks the final state.
#[derive(Debug)]
pub(super) struct Auditor {
    rng: Rng,
    connection: Connection<Call>,
    /// The partition count of the offsets topic, if the group's offset is checked too.
    offsets: Option<i32>,
    reading: Reading,
    is_done: bool,
}

impl Auditor {
    pub(super) fn new(offsets: Option<i32>, rng: Rng) -> Self {
        Self {
            rng,
            connection: Connection::new(),
            offsets,
            reading: Reading::default(),
            is_done: false,
        }
    }

    pub(super) const fn connection(&self) -> &Connection<impl std::fmt::Debug + use<>> {
        &self.connection
    }

    /// Restarts the audit from the beginning.
    pub(super) fn begin(&mut self) {
        self.reading = Reading::default();
        self.is_done = false;
    }

    /// Whether it has read everything.
    pub(super) const fn is_done(&self) -> bool {
        self.is_done
    }

    /// Returns the partition and the offset that it reads next.
    pub(super) const fn position(&self) -> (i32, i64) {
        (self.reading.partition, self.reading.next)
    }

    /// Handles a power loss of the broker's machine.
    pub(super) fn on_power_loss(&mut self, machines: &mut dyn Machines) {
        self.connection.on_power_loss(machines, &mut self.rng);
    }

    /// Sends the audit's next request. It waits for the coordinator to be idle, then reads each
    /// partition and describes its producers, and finally fetches the group's offset.
    pub(super) fn on_wake(&mut self, machines: &mut dyn Machines) {
        self.connection.wake = machines.time() + 1 + self.rng.below(4_000_000);
        if self.connection.in_flight.is_some() || self.is_done {
            return;
        }

        let Reading { partition, next, .. } = self.reading;
        let (topic, index) = match (self.reading.is_coordinator_idle, partition) {
            (false, _) => wire::coordinator(),
            (true, PARTITIONS) => wire::group_coordinator(self.offsets),
            (true, _) => (TOPIC, partition),
        };
        self.connection.route_to(machines, topic, index);

        let request = if !self.reading.is_coordinator_idle {
            let transactional_ids = vec![wire::ID.to_owned()];
            self.connection.send(machines, &DescribeTransactionsRequest { transactional_ids }, 0);
            Call::State
        } else if self.reading.read_range.is_some() {
            self.connection.send(machines, &wire::describe_producers_request(partition), 0);
            Call::Producers
        } else if next == FROM_START {
            self.connection.send(machines, &wire::log_start_request(partition), 7);
            Call::Start
        } else if partition < PARTITIONS {
            self.connection.send(machines, &wire::fetch_request(partition, next), 11);
            Call::Fetch
        } else {
            self.connection.send(machines, &wire::offset_fetch_request(), 7);
            Call::Offset
        };
        self.connection.in_flight = Some(request);
    }

    /// Handles incoming data or a closed connection.
    pub(super) fn on_readable(
        &mut self,
        machines: &mut dyn Machines,
        outcomes: &Outcomes,
        history: Option<&History>,
    ) -> Result<(), String> {
        while let Some((frame, link, in_flight)) = self.connection.receive(machines) {
            let has_succeeded = match in_flight {
                Call::State => {
                    let response = link.take::<DescribeTransactionsRequest>(&frame)?;
                    let state = response.transaction_states.first().ok_or("no state")?;
                    let ended = ["Empty", "CompleteCommit", "CompleteAbort"];
                    self.reading.is_coordinator_idle = ended
                        .contains(&state.transaction_state.as_str())
                        || state.error_code == ErrorCode::TransactionalIdNotFound.code();
                    self.reading.is_coordinator_idle
                }
                Call::Producers => {
                    let response = link.take::<DescribeProducersRequest>(&frame)?;
                    let topic = response.topics.first().ok_or("no topic in the answer")?;
                    let part = topic.partitions.first().ok_or("no partition in the answer")?;
                    self.on_producers(outcomes, history, part)?
                }
                Call::Start => {
                    let response = link.take::<ListOffsetsRequest>(&frame)?;
                    let topic = response.topics.first().ok_or("no topic in the answer")?;
                    let part = topic.partitions.first().ok_or("no partition in the answer")?;
                    let has_succeeded = is_success("ListOffsets", part.error_code)?;
                    if has_succeeded {
                        self.reading.next = part.offset;
                    }
                    has_succeeded
                }
                Call::Fetch => {
                    let response = link.take::<FetchRequest>(&frame)?;
                    let topic = response.responses.first().ok_or("no topic in the answer")?;
                    let part = topic.partitions.first().ok_or("no partition in the answer")?;
                    self.on_fetched(part)?
                }
                Call::Offset => {
                    let response = link.take::<OffsetFetchRequest>(&frame)?;
                    let topic = response.topics.first();
                    let part = topic.and_then(|topic| topic.partitions.first());
                    let code = part.map_or(0, |part| part.error_code);
                    let code = if response.error_code == 0 { code } else { response.error_code };
                    let has_succeeded = is_success("OffsetFetch", code)?;
                    if has_succeeded {
                        let offset = part.map_or(-1, |part| part.committed_offset);
                        outcomes.check_offset(&self.reading.counts, offset)?;
                        self.is_done = true;
                    }
                    has_succeeded
                }
            };
            if !has_succeeded {
                self.connection.back_off(machines.time(), &mut self.rng);
            }
        }

        self.connection.drop_if_closed(machines, &mut self.rng);
        Ok(())
    }

    /// Counts the committed records of a response. Returns `false` if the fetch must be retried.
    fn on_fetched(&mut self, part: &PartitionData) -> Result<bool, String> {
        if part.error_code == ErrorCode::OffsetOutOfRange.code() && self.reading.next == 0 {
            // A power loss has taken unacknowledged records, and the log starts after them.
            self.reading.next = FROM_START;
            return Ok(false);
        }
        // An open transaction ends when it times out.
        if !is_success("fetch", part.error_code)? || part.last_stable_offset < part.high_watermark {
            return Ok(false);
        }

        let reading = &mut self.reading;
        let bytes = part.records.clone().unwrap_or_default();
        let mut listed = part.aborted_transactions.clone().unwrap_or_default();
        // These producers are in an aborted transaction at the current offset.
        let mut aborted = Vec::new();
        for batch in BatchIter::new(&bytes) {
            let header = &batch.header;
            let id = header.producer_id.0;
            let base = header.base_offset.0;
            reading.next = header.next_offset().0;

            let begun = listed.extract_if(.., |transaction| transaction.first_offset <= base);
            aborted.extend(begun.map(|transaction| transaction.producer_id));
            if header.is_control() {
                aborted.retain(|producer| *producer != id);
                continue;
            }
            if header.is_transactional() && aborted.contains(&id) {
                continue;
            }

            let open = OpenBatch::open(&batch, 1 << 20).map_err(|error| format!("{error:?}"))?;
            for record in open.records() {
                let record = record.map_err(|error| error.to_string())?.record;
                if record.value == Some(wire::FILLER.as_bytes()) {
                    continue;
                }
                let text = std::str::from_utf8(record.value.unwrap_or_default()).ok();
                let number = text.and_then(|text| text.parse().ok()).ok_or("not a number")?;
                *reading.counts.entry((number, reading.partition)).or_default() += 1;
            }
        }

        if reading.next >= part.high_watermark {
            reading.read_range = Some(part.log_start_offset..part.high_watermark);
        }
        Ok(true)
    }

    /// Checks a partition's producers against its log, and advances to the next partition. After
    /// the last, it checks the outcomes. Returns `false` if the request must be retried.
    fn on_producers(
        &mut self,
        outcomes: &Outcomes,
        history: Option<&History>,
        part: &PartitionResponse,
    ) -> Result<bool, String> {
        if !is_success("DescribeProducers", part.error_code)? {
            return Ok(false);
        }

        let reading = &mut self.reading;
        if let Some((read_range, history)) = reading.read_range.take().zip(history) {
            let epochs = history.model(reading.partition, read_range).epochs;
            const NO_OPEN_TRANSACTION: i64 = -1;
            let expected =
                epochs.iter().map(|(id, epoch)| (*id, i32::from(*epoch), NO_OPEN_TRANSACTION));
            let reported = part.active_producers.iter();
            let reported = reported.map(|producer| {
                (producer.producer_id, producer.producer_epoch, producer.current_txn_start_offset)
            });
            if !reported.eq(expected) {
                return Err(format!("the log has the producers {epochs:?}, and tells {part:?}"));
            }
        }

        reading.partition += 1;
        reading.next = 0;
        if reading.partition == PARTITIONS {
            outcomes.check(&reading.counts)?;
            self.is_done = self.offsets.is_none();
        }
        Ok(true)
    }
}

/// Returns `true` for a success and `false` for a transient error. Any other error is a violation.
fn is_success(api: &str, code: i16) -> Result<bool, String> {
    let error = error_of(code)?;
    if error.is_none() || is_transient(error) {
        return Ok(error.is_none());
    }
    Err(format!("{api}: {}", error.name()))
}

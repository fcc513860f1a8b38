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

use super::books::{Books, Found};
use super::history::History;
use super::line::{Line, Machines};
use super::wire::{self, PARTITIONS, TOPIC, error_of, is_passing};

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

/// All partitions are being read, one after the other.
#[derive(Debug, Default)]
struct Reading {
    partition: i32,
    next: i64,
    /// The coordinator has said that no transaction is under way.
    is_at_rest: bool,
    /// The partition's offsets, once it is read to its end.
    whole: Option<Range<i64>>,
    found: Found,
}

/// See the file's head.
#[derive(Debug)]
pub(super) struct Auditor {
    rng: Rng,
    line: Line<Call>,
    /// Partitions of the offsets topic, if the group's offset is looked up as well.
    offsets: Option<i32>,
    reading: Reading,
    is_done: bool,
}

impl Auditor {
    /// One that has read nothing.
    pub(super) fn new(offsets: Option<i32>, rng: Rng) -> Self {
        Self { rng, line: Line::new(), offsets, reading: Reading::default(), is_done: false }
    }

    pub(super) const fn line(&self) -> &Line<impl std::fmt::Debug + use<>> {
        &self.line
    }

    /// It begins anew.
    pub(super) fn begin(&mut self) {
        self.reading = Reading::default();
        self.is_done = false;
    }

    /// Whether it has read everything.
    pub(super) const fn is_done(&self) -> bool {
        self.is_done
    }

    /// Where it is.
    pub(super) const fn position(&self) -> (i32, i64) {
        (self.reading.partition, self.reading.next)
    }

    /// Handles a power loss of the broker's machine.
    pub(super) fn on_power_loss(&mut self, machines: &mut dyn Machines) {
        self.line.on_power_loss(machines, &mut self.rng);
    }

    /// Runs the client when its wake-up time is reached.
    pub(super) fn on_wake(&mut self, machines: &mut dyn Machines) {
        self.line.wake = machines.time() + 1 + self.rng.below(4_000_000);
        if self.line.requested.is_some() || self.is_done {
            return;
        }
        let Reading { partition, next, .. } = self.reading;
        let place = match (self.reading.is_at_rest, partition) {
            (false, _) => wire::coordinator(),
            (true, PARTITIONS) => wire::group_coordinator(self.offsets),
            (true, _) => (TOPIC, partition),
        };
        self.line.turn_to(machines, place);
        let request = if !self.reading.is_at_rest {
            let transactional_ids = vec![wire::ID.to_owned()];
            self.line.send(machines, &DescribeTransactionsRequest { transactional_ids }, 0);
            Call::State
        } else if self.reading.whole.is_some() {
            self.line.send(machines, &wire::producers(partition), 0);
            Call::Producers
        } else if next == FROM_START {
            self.line.send(machines, &wire::earliest(partition), 7);
            Call::Start
        } else if partition < PARTITIONS {
            self.line.send(machines, &wire::fetch(partition, next), 11);
            Call::Fetch
        } else {
            self.line.send(machines, &wire::look_up(), 7);
            Call::Offset
        };
        self.line.requested = Some(request);
    }

    /// Handles incoming data or a closed connection.
    pub(super) fn on_news(
        &mut self,
        machines: &mut dyn Machines,
        books: &Books,
        history: Option<&History>,
    ) -> Result<(), String> {
        while let Some((frame, link, requested)) = self.line.receive(machines) {
            let is_responded = match requested {
                Call::State => {
                    let response = link.take::<DescribeTransactionsRequest>(&frame)?;
                    let state = response.transaction_states.first().ok_or("no state")?;
                    let ended = ["Empty", "CompleteCommit", "CompleteAbort"];
                    self.reading.is_at_rest = ended.contains(&state.transaction_state.as_str())
                        || state.error_code == ErrorCode::TransactionalIdNotFound.code();
                    self.reading.is_at_rest
                }
                Call::Producers => {
                    let response = link.take::<DescribeProducersRequest>(&frame)?;
                    let topic = response.topics.first().ok_or("no topic in the answer")?;
                    let part = topic.partitions.first().ok_or("no partition in the answer")?;
                    self.on_producers(books, history, part)?
                }
                Call::Start => {
                    let response = link.take::<ListOffsetsRequest>(&frame)?;
                    let topic = response.topics.first().ok_or("no topic in the answer")?;
                    let part = topic.partitions.first().ok_or("no partition in the answer")?;
                    let is_responded = is_taken("ListOffsets", part.error_code)?;
                    if is_responded {
                        self.reading.next = part.offset;
                    }
                    is_responded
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
                    let is_responded = is_taken("OffsetFetch", code)?;
                    if is_responded {
                        let offset = part.map_or(-1, |part| part.committed_offset);
                        books.check_offset(&self.reading.found, offset)?;
                        self.is_done = true;
                    }
                    is_responded
                }
            };
            if !is_responded {
                self.line.rest(machines.time(), &mut self.rng);
            }
        }
        self.line.see_end(machines, &mut self.rng);
        Ok(())
    }

    /// Takes in a piece of a partition. False if it is to be asked for again.
    fn on_fetched(&mut self, part: &PartitionData) -> Result<bool, String> {
        if part.error_code == ErrorCode::OffsetOutOfRange.code() && self.reading.next == 0 {
            // A power loss took what nobody was told of, and the log goes on behind it.
            self.reading.next = FROM_START;
            return Ok(false);
        }
        // What is open will be ended when its time is over.
        if !is_taken("fetch", part.error_code)? || part.last_stable_offset < part.high_watermark {
            return Ok(false);
        }
        let reading = &mut self.reading;
        let bytes = part.records.clone().unwrap_or_default();
        let mut listed = part.aborted_transactions.clone().unwrap_or_default();
        // Producers whose records do not count just now.
        let mut aborted = Vec::new();
        for batch in BatchIter::new(&bytes) {
            let header = &batch.header;
            let (id, base) = (header.producer_id.0, header.base_offset.0);
            reading.next = header.next_offset().0;
            let begun = listed.extract_if(.., |it| it.first_offset <= base);
            aborted.extend(begun.map(|it| it.producer_id));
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
                *reading.found.entry((number, reading.partition)).or_default() += 1;
            }
        }
        if reading.next >= part.high_watermark {
            reading.whole = Some(part.log_start_offset..part.high_watermark);
        }
        Ok(true)
    }

    /// What a partition knows of its producers is what its log tells. False if it is to be asked again.
    fn on_producers(
        &mut self,
        books: &Books,
        history: Option<&History>,
        part: &PartitionResponse,
    ) -> Result<bool, String> {
        if !is_taken("DescribeProducers", part.error_code)? {
            return Ok(false);
        }
        let reading = &mut self.reading;
        if let Some((whole, history)) = reading.whole.take().zip(history) {
            let epochs = history.model(reading.partition, whole).epochs;
            let due = epochs.iter().map(|(id, epoch)| (*id, i32::from(*epoch), -1));
            let reported = part.active_producers.iter();
            let reported =
                reported.map(|it| (it.producer_id, it.producer_epoch, it.current_txn_start_offset));
            if !reported.eq(due) {
                return Err(format!("the log has the producers {epochs:?}, and tells {part:?}"));
            }
        }
        (reading.partition, reading.next) = (reading.partition + 1, 0);
        if reading.partition == PARTITIONS {
            books.check(&reading.found)?;
            self.is_done = self.offsets.is_none();
        }
        Ok(true)
    }
}

/// Whether an answer is one; an error if it should not be given at all.
fn is_taken(what: &str, code: i16) -> Result<bool, String> {
    let error = error_of(code)?;
    if error.is_none() || is_passing(error) {
        return Ok(error.is_none());
    }
    Err(format!("{what}: {}", error.name()))
}

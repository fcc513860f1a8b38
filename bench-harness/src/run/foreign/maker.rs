//! Creates records on schedule and batches them as a Kafka producer would.
//!
//! It runs on its own thread, because the timers of the clients' runtime have only millisecond
//! resolution.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use millrace_uring::sys;
use tokio::sync::mpsc::UnboundedSender;

use super::books::{Books, Receipt};
use crate::load::Noise;
use crate::run::content::{NextLine, Pool};
use crate::run::keys::key_text;
use crate::run::schedule::{Schedule, nanos};
use crate::run::setup::Pace;
use crate::run::stamp::Stamp;
use crate::run::tape::Tape;

/// Values, and where their answers go.
pub(super) type Batch = (Vec<Vec<u8>>, Receipt);

/// One producer's records for one partition.
#[derive(Default)]
struct Lane {
    /// Number of the first record of the open batch.
    number: u64,
    values: Vec<Vec<u8>>,
    dues: Vec<u64>,
    bytes: usize,
}

/// See the file's head.
pub(super) struct Maker {
    books: Arc<Books>,
    pool: Pool,
    tape: Tape,
    noise: Noise,
    next_line: NextLine,
    /// By producer and partition.
    lanes: Vec<Lane>,
    senders: Vec<UnboundedSender<Batch>>,
    /// By producer: where records without a key go until the batch there has left.
    sticky: Vec<usize>,
    /// When batches have waited long enough: time, lane, the number that the batch begins with.
    lingering: VecDeque<(u64, usize, u64)>,
    made: usize,
}

impl Maker {
    pub(super) fn new(
        books: Arc<Books>,
        pool: Pool,
        senders: Vec<UnboundedSender<Batch>>,
        tape: Tape,
    ) -> Self {
        let lanes = senders.iter().map(|_| Lane::default()).collect();
        let sticky = (0..books.plan.producers).collect();
        let (noise, lingering) = (Noise::new(0x5851_f42d), VecDeque::new());
        let next_line = NextLine::default();
        Self { books, pool, tape, noise, next_line, lanes, senders, sticky, lingering, made: 0 }
    }

    /// Makes records from `start_ns` until the schedule or the run is over.
    pub(super) fn run(mut self, start_ns: u64) {
        let books = Arc::clone(&self.books);
        books.maker.get_or_init(std::thread::current);
        let plan = &books.plan;
        let mut schedule = match &plan.pace {
            Pace::Open(steps) => Some(Schedule::new(steps, plan.arrivals, 0, 1)),
            Pace::Closed | Pace::Trace { .. } => None,
        };
        let (end_ns, mut free_since) = (start_ns + nanos(plan.load_s()), 0);
        self.tape.begin(start_ns);
        while !books.stop.load(Ordering::Relaxed) && plan.records_max != Some(self.made as u64) {
            let now = sys::mono().0;
            self.tape.turn(now);
            let due = match &schedule {
                Some(schedule) => schedule.due_ns().map_or(end_ns, |due| start_ns + due),
                None => now.max(start_ns),
            };
            if due >= end_ns {
                break;
            }
            let waiting = books.waiting_bytes.load(Ordering::Relaxed);
            let is_blocked = waiting >= plan.waiting_bytes_max(plan.producers)
                || books.has_backlog.load(Ordering::Relaxed);
            if is_blocked && now >= end_ns {
                // It has waited until now, and that counts.
                self.tape.sheet.counts.unmade += 1;
                self.tape.sheet.publish += now - due;
            } else if is_blocked || due > now {
                self.wait(now, if is_blocked { end_ns } else { due });
                free_since = if is_blocked { sys::mono().0 } else { free_since };
                continue;
            } else {
                self.tape.sheet.lateness += (now - due.max(free_since)).max(1);
                self.make(due);
            }
            schedule.iter_mut().for_each(Schedule::step);
        }
        self.end_lingering(u64::MAX);
        books.is_made.store(true, Ordering::Release);
        self.tape.finish();
    }

    /// Sleeps until a time, the end of a linger or an answer.
    fn wait(&mut self, now: u64, until: u64) {
        self.end_lingering(now);
        let linger_ends = self.lingering.front().map_or(u64::MAX, |it| it.0);
        let until = until.min(linger_ends).min(self.tape.sheet_ends());
        std::thread::park_timeout(Duration::from_nanos(until.saturating_sub(sys::mono().0)));
    }

    fn make(&mut self, due: u64) {
        let books = Arc::clone(&self.books);
        let (plan, partitions) = (&books.plan, books.partitions.len());
        let producer = self.made % plan.producers;
        let partition = plan.keys.draw(&mut self.noise).map_or(self.sticky[producer], |number| {
            let mut key = Vec::new();
            key_text(number, &mut key);
            millrace_client::partition_of(&key, plan.partitions.unsigned_abs() as usize)
        });
        let index = producer * partitions + partition % partitions;
        let lane = &mut self.lanes[index];
        if lane.values.is_empty() {
            self.lingering.push_back((due + nanos(plan.linger_ms / 1000.0), index, lane.number));
        }
        let content = self.pool.draw(plan.stamp_bytes(), &mut self.noise, &mut self.next_line);
        let (producer, number) = (narrow(producer), lane.number + lane.values.len() as u64);
        let stamp = Stamp { run: books.run, producer, number, due_ns: due }.encode(&[], content);
        let value = [&stamp[..plan.stamp_bytes()], content].concat();
        lane.bytes += value.len();
        let is_full = lane.bytes + value.len() > plan.batch_bytes;
        lane.values.push(value);
        lane.dues.push(due);
        self.made += 1;
        self.tape.sheet.counts.made += 1;
        if is_full {
            self.send(index);
        }
        self.end_lingering(due);
    }

    fn end_lingering(&mut self, now: u64) {
        while let Some((_, index, number)) = self.lingering.pop_front_if(|it| it.0 <= now) {
            if self.lanes[index].number == number {
                self.send(index);
            }
        }
    }

    fn send(&mut self, index: usize) {
        let partitions = self.books.partitions.len();
        let Lane { number, values, dues, .. } = std::mem::take(&mut self.lanes[index]);
        self.lanes[index].number = number + values.len() as u64;
        self.sticky[index / partitions] += 1;
        let lane = (narrow(index % partitions).cast_signed(), narrow(index / partitions));
        let records = dues.into_iter().zip(values.iter().map(Vec::len)).collect();
        let receipt = Receipt::new(Arc::clone(&self.books), lane, number, records);
        // A writer that has ended ends the run.
        let _sent = self.senders[index].send((values, receipt));
    }
}

fn narrow(index: usize) -> u32 {
    u32::try_from(index).expect("a run has few lanes")
}

//! Records the acknowledgements and records that the clients of another protocol receive, with
//! their times.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::Thread;

use millrace_uring::sys;

use crate::run::ledger::{Lane, Readings, Writings};
use crate::run::setup::Plan;
use crate::run::stamp::Stamp;
use crate::run::tape::{SECOND_NS, Tape};

/// Once the load is over, a run ends when nothing has come for so long, ns.
const TIMEOUT_NS: u64 = 10 * SECOND_NS;

/// What the two threads of a run share.
pub(super) struct Books {
    pub(super) plan: Plan,
    /// The run's mark in its records, and the names of its partitions.
    pub(super) run: u32,
    pub(super) partitions: Vec<String>,
    /// Set when the load is to end, and when it has.
    pub(super) stop: AtomicBool,
    pub(super) is_made: AtomicBool,
    /// Bytes of batches that are not answered, and who waits for them to be fewer.
    pub(super) waiting_bytes: AtomicUsize,
    pub(super) maker: OnceLock<Thread>,
    /// Whether [`Plan::unread_max`] has been reached.
    pub(super) has_backlog: AtomicBool,
    pages: Mutex<Pages>,
}

#[derive(Default)]
struct Pages {
    /// None once the run is over.
    tape: Option<Tape>,
    writings: Writings,
    readings: Vec<Readings>,
    sent: u64,
    responded: u64,
    acknowledged: u64,
    /// By all groups together.
    received: u64,
    heard_ns: u64,
}

impl Books {
    pub(super) fn new(plan: &Plan, run: u32, tape: Tape) -> Self {
        let readings =
            vec![Readings::new(plan.is_queue()); if plan.consumers > 0 { plan.groups } else { 0 }];
        Self {
            plan: plan.clone(),
            run,
            partitions: (0..plan.partitions)
                .map(|it| format!("millrace-bench-{run:08x}-{it}"))
                .collect(),
            stop: AtomicBool::new(false),
            is_made: AtomicBool::new(false),
            waiting_bytes: AtomicUsize::new(0),
            maker: OnceLock::new(),
            has_backlog: AtomicBool::new(false),
            pages: Mutex::new(Pages { tape: Some(tape), readings, ..Pages::default() }),
        }
    }

    fn pages(&self) -> MutexGuard<'_, Pages> {
        self.pages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update_backlog(&self, pages: &Pages) {
        let Some(limit) = self.plan.unread_max else { return };
        let is_reached = pages.acknowledged * pages.readings.len() as u64 >= pages.received + limit;
        if self.has_backlog.swap(is_reached, Ordering::Relaxed) && !is_reached {
            self.maker.get().into_iter().for_each(Thread::unpark);
        }
    }

    pub(super) fn begin(&self, start_ns: u64) {
        let mut pages = self.pages();
        pages.heard_ns = start_ns;
        pages.tape.iter_mut().for_each(|tape| tape.begin(start_ns));
    }

    /// Whether all is made, answered and read, or nothing more comes.
    pub(super) fn is_over(&self) -> bool {
        let (is_made, now) = (self.is_made.load(Ordering::Acquire), sys::mono().0);
        let mut pages = self.pages();
        pages.tape.iter_mut().for_each(|tape| tape.turn(now));
        let has_all = pages.responded == pages.sent
            && pages.received >= pages.acknowledged * pages.readings.len() as u64;
        is_made && (has_all || now > pages.heard_ns + TIMEOUT_NS)
    }

    /// Ends the load and the measuring.
    pub(super) fn close(&self) {
        self.stop.store(true, Ordering::Relaxed);
        let mut pages = self.pages();
        let Some(mut tape) = pages.tape.take() else { return };
        if pages.responded < pages.sent {
            tape.sheet
                .errors
                .insert("no response received".to_owned(), pages.sent - pages.responded);
        }
        tape.finish();
    }

    /// What was written, and what each group has read.
    pub(super) fn take_ledger(&self) -> (Writings, Vec<Readings>) {
        let pages = std::mem::take(&mut *self.pages());
        (pages.writings, pages.readings)
    }
}

/// Takes the answers to one batch, record by record.
pub(super) struct Receipt {
    books: Arc<Books>,
    lane: Lane,
    first_number: u64,
    /// When each record was due, ns, and its bytes.
    records: Vec<(u64, usize)>,
    responded: AtomicUsize,
    sent_ns: u64,
}

impl Receipt {
    pub(super) fn new(
        books: Arc<Books>,
        lane: Lane,
        first_number: u64,
        records: Vec<(u64, usize)>,
    ) -> Self {
        books.pages().sent += records.len() as u64;
        books.waiting_bytes.fetch_add(records.iter().map(|it| it.1).sum(), Ordering::Relaxed);
        Self {
            books,
            lane,
            first_number,
            records,
            responded: AtomicUsize::new(0),
            sent_ns: sys::mono().0,
        }
    }

    /// The next record is acknowledged, or refused for a reason.
    pub(super) fn response(&self, result: Result<(), String>) {
        let (index, now) = (self.responded.fetch_add(1, Ordering::Relaxed), sys::mono().0);
        let pages = &mut *self.books.pages();
        let (Some(tape), Some(&(due, bytes))) = (&mut pages.tape, self.records.get(index)) else {
            return;
        };
        let number = self.first_number + index as u64;
        pages.writings.sent(self.lane, number + 1);
        (pages.responded, pages.heard_ns) = (pages.responded + 1, now);
        tape.turn(now);
        tape.moved(now);
        let sheet = &mut tape.sheet;
        if let Err(reason) = result {
            pages.writings.unacknowledged(self.lane, number, number + 1);
            *sheet.errors.entry(reason).or_default() += 1;
        } else {
            pages.acknowledged += 1;
            sheet.publish += (now - due).max(1);
            sheet.counts.acknowledged += 1;
            sheet.counts.acknowledged_bytes += bytes as u64;
            sheet.counts.batch_bytes += bytes as u64;
        }
        self.books.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
        if index + 1 == self.records.len() {
            sheet.service += (now - self.sent_ns).max(1);
            sheet.counts.batches += 1;
            sheet.counts.requests += 1;
            self.books.update_backlog(pages);
            self.books.maker.get().into_iter().for_each(Thread::unpark);
        }
    }
}

/// Takes the records that one group reads of one partition.
pub(super) struct Inbox {
    books: Arc<Books>,
    pub(super) group: usize,
    partition: i32,
    offset: i64,
}

impl Inbox {
    pub(super) const fn new(books: Arc<Books>, group: usize, partition: i32) -> Self {
        Self { books, group, partition, offset: -1 }
    }

    pub(super) fn take(&mut self, value: &[u8]) {
        let (now, pages) = (sys::mono().0, &mut *self.books.pages());
        let Some(tape) = &mut pages.tape else { return };
        self.offset += 1;
        pages.heard_ns = now;
        let readings = &mut pages.readings[self.group];
        let Ok(stamp) = Stamp::decode(&[], value) else {
            return readings.take_changed(self.partition, self.offset);
        };
        pages.received += u64::from(readings.take(self.partition, self.offset, &stamp));
        tape.turn(now);
        tape.moved(now);
        tape.sheet.counts.received += 1;
        tape.sheet.counts.received_bytes += value.len() as u64;
        if !self.books.plan.is_late(self.group) {
            tape.sheet.end_to_end += now.saturating_sub(stamp.due_ns).max(1);
        }
        self.books.update_backlog(pages);
    }
}

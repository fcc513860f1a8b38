//! Records the acknowledgements and records that the clients of another protocol receive, with
//! their times.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::Thread;

use millrace_load::plan::Plan;
use millrace_load::plan::stamp::Stamp;
use millrace_uring::sys;

use crate::run::ledger::{ConsumerLedger, Lane, ProducerLedger};
use crate::run::recorder::{Recorder, SECOND_NS};

/// After the load, a run ends when nothing has arrived for this long.
const TIMEOUT_NS: u64 = 10 * SECOND_NS;

/// The state that the two threads of a run share.
pub(super) struct Tracker {
    pub(super) plan: Plan,
    /// The ID of the run in its records.
    pub(super) run: u32,
    pub(super) partitions: Vec<String>,
    /// Whether the load must end.
    pub(super) stop: AtomicBool,
    /// Whether the last batch has been created.
    pub(super) is_load_complete: AtomicBool,
    /// The size of the batches that have no response yet.
    pub(super) waiting_bytes: AtomicUsize,
    /// The thread to wake when `waiting_bytes` or the backlog shrinks.
    pub(super) batcher: OnceLock<Thread>,
    /// Whether [`Plan::unread_max`] has been reached.
    pub(super) has_backlog: AtomicBool,
    state: Mutex<TrackerState>,
}

#[derive(Default)]
struct TrackerState {
    /// The recorder, or `None` once the run is over.
    recorder: Option<Recorder>,
    producer_ledger: ProducerLedger,
    /// The ledger of each group.
    consumer_ledger: Vec<ConsumerLedger>,
    sent: u64,
    responded: u64,
    acknowledged: u64,
    /// The number of records that all groups together have received.
    received: u64,
    active_ns: u64,
}

impl Tracker {
    pub(super) fn new(plan: &Plan, run: u32, recorder: Recorder) -> Self {
        let consumer_ledger = vec![
            ConsumerLedger::new(plan.is_queue());
            if plan.consumers > 0 { plan.groups } else { 0 }
        ];
        Self {
            plan: plan.clone(),
            run,
            partitions: (0..plan.partitions)
                .map(|index| format!("millrace-bench-{run:08x}-{index}"))
                .collect(),
            stop: AtomicBool::new(false),
            is_load_complete: AtomicBool::new(false),
            waiting_bytes: AtomicUsize::new(0),
            batcher: OnceLock::new(),
            has_backlog: AtomicBool::new(false),
            state: Mutex::new(TrackerState {
                recorder: Some(recorder),
                consumer_ledger,
                ..TrackerState::default()
            }),
        }
    }

    fn state(&self) -> MutexGuard<'_, TrackerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake_batcher(&self) {
        if let Some(thread) = self.batcher.get() {
            thread.unpark();
        }
    }

    /// Pauses or resumes the batcher according to the records that all groups have yet to read.
    fn update_backlog(&self, state: &TrackerState) {
        let Some(limit) = self.plan.unread_max else { return };
        let groups = state.consumer_ledger.len() as u64;
        let is_reached = state.acknowledged * groups >= state.received + limit;
        let was_reached = self.has_backlog.swap(is_reached, Ordering::Relaxed);
        if was_reached && !is_reached {
            self.wake_batcher();
        }
    }

    pub(super) fn begin(&self, start_ns: u64) {
        let mut state = self.state();
        state.active_ns = start_ns;
        if let Some(recorder) = &mut state.recorder {
            recorder.begin(start_ns);
        }
    }

    /// Returns whether all records were created, acknowledged and consumed, or the run has timed out.
    /// It also advances the recorder, so that seconds without traffic are reported.
    pub(super) fn is_over(&self) -> bool {
        let is_load_complete = self.is_load_complete.load(Ordering::Acquire);
        let now = sys::mono().0;
        let mut state = self.state();
        if let Some(recorder) = &mut state.recorder {
            recorder.advance(now);
        }

        let groups = state.consumer_ledger.len() as u64;
        let has_all =
            state.responded == state.sent && state.received >= state.acknowledged * groups;
        is_load_complete && (has_all || now > state.active_ns + TIMEOUT_NS)
    }

    /// Ends the load and the measuring.
    pub(super) fn close(&self) {
        self.stop.store(true, Ordering::Relaxed);
        let mut state = self.state();
        let Some(mut recorder) = state.recorder.take() else { return };
        if state.responded < state.sent {
            recorder
                .bucket
                .errors
                .insert("no response received".to_owned(), state.sent - state.responded);
        }
        recorder.finish();
    }

    /// Removes and returns the ledger of the producers and that of each group.
    pub(super) fn take_ledger(&self) -> (ProducerLedger, Vec<ConsumerLedger>) {
        let state = std::mem::take(&mut *self.state());
        (state.producer_ledger, state.consumer_ledger)
    }
}

/// Receives the results of one batch, record by record.
pub(super) struct Receipt {
    tracker: Arc<Tracker>,
    lane: Lane,
    first_number: u64,
    /// The scheduled time in ns and the size of each record.
    records: Vec<(u64, usize)>,
    responded: AtomicUsize,
    sent_ns: u64,
}

impl Receipt {
    /// Counts a batch as sent. `records` has the scheduled time in ns and the size of each record.
    pub(super) fn new(
        tracker: Arc<Tracker>,
        lane: Lane,
        first_number: u64,
        records: Vec<(u64, usize)>,
    ) -> Self {
        tracker.state().sent += records.len() as u64;
        tracker
            .waiting_bytes
            .fetch_add(records.iter().map(|(_, bytes)| bytes).sum(), Ordering::Relaxed);
        Self {
            tracker,
            lane,
            first_number,
            records,
            responded: AtomicUsize::new(0),
            sent_ns: sys::mono().0,
        }
    }

    /// Records that the next record was acknowledged, or why it was rejected.
    pub(super) fn complete(&self, result: Result<(), String>) {
        let index = self.responded.fetch_add(1, Ordering::Relaxed);
        let now = sys::mono().0;
        let state = &mut *self.tracker.state();
        // Results that arrive after the end of the run are ignored.
        let Some(recorder) = &mut state.recorder else { return };
        let Some(&(due, bytes)) = self.records.get(index) else { return };

        let number = self.first_number + index as u64;
        state.producer_ledger.sent(self.lane, number + 1);
        state.responded += 1;
        state.active_ns = now;
        recorder.advance(now);
        recorder.record_activity(now);

        let bucket = &mut recorder.bucket;
        if let Err(reason) = result {
            state.producer_ledger.unacknowledged(self.lane, number, number + 1);
            *bucket.errors.entry(reason).or_default() += 1;
        } else {
            state.acknowledged += 1;
            bucket.publish += (now - due).max(1);
            bucket.counts.acknowledged += 1;
            bucket.counts.acknowledged_bytes += bytes as u64;
            bucket.counts.batch_bytes += bytes as u64;
        }

        self.tracker.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
        let completes_batch = index + 1 == self.records.len();
        if completes_batch {
            bucket.service += (now - self.sent_ns).max(1);
            bucket.counts.batches += 1;
            bucket.counts.requests += 1;
            self.tracker.update_backlog(state);
            self.tracker.wake_batcher();
        }
    }
}

/// Receives the records that one group reads from one partition.
pub(super) struct Inbox {
    tracker: Arc<Tracker>,
    pub(super) group: usize,
    partition: i32,
    /// The position of the latest record in the order of arrival, or -1 before the first.
    offset: i64,
}

impl Inbox {
    pub(super) const fn new(tracker: Arc<Tracker>, group: usize, partition: i32) -> Self {
        Self { tracker, group, partition, offset: -1 }
    }

    /// Enters a consumed record in its group's ledger, and records its size and latency.
    pub(super) fn receive(&mut self, value: &[u8]) {
        let now = sys::mono().0;
        let state = &mut *self.tracker.state();
        // Records that arrive after the end of the run are ignored.
        let Some(recorder) = &mut state.recorder else { return };
        self.offset += 1;
        state.active_ns = now;

        let consumer_ledger = &mut state.consumer_ledger[self.group];
        let Ok(stamp) = Stamp::decode(&[], value) else {
            return consumer_ledger.record_corrupted(self.partition, self.offset);
        };
        state.received += u64::from(consumer_ledger.record(self.partition, self.offset, &stamp));

        recorder.advance(now);
        recorder.record_activity(now);
        recorder.bucket.counts.received += 1;
        recorder.bucket.counts.received_bytes += value.len() as u64;
        // The latency of a late group would only reflect its delayed start.
        if !self.tracker.plan.is_late(self.group) {
            recorder.bucket.end_to_end += now.saturating_sub(stamp.due_ns).max(1);
        }
        self.tracker.update_backlog(state);
    }
}

//! One thread's measurements and CPU use, collected in one bucket per second.

use std::collections::BTreeMap;
use std::sync::mpsc::Sender;

use hdrhistogram::Histogram;
use millrace_host::{Process, ThreadTimes};

/// The number of nanoseconds in a second.
pub(crate) const SECOND_NS: u64 = 1_000_000_000;

/// One thread's measurements for one second.
#[derive(Clone, Debug)]
pub struct Bucket {
    /// The number of the thread.
    pub thread: usize,
    /// The number of the second, from the start of the load.
    pub second: u64,
    /// The time from a record's scheduled send to its acknowledgement, in ns.
    pub publish: Histogram<u64>,
    /// The publish latency without the warm-up records, if any were configured.
    pub settled: Histogram<u64>,
    /// When the warm-up records ended, since the start, or 0 if they have not.
    pub settled_ns: u64,
    /// The time from sending a request to its response, in ns.
    pub service: Histogram<u64>,
    /// The time from a record's scheduled send to its arrival at a consumer, in ns.
    pub end_to_end: Histogram<u64>,
    /// The delay that the generator itself caused, in ns.
    pub lateness: Histogram<u64>,
    /// When the last record was acknowledged or received, since the start of the load.
    pub last_ns: u64,
    /// The counters of this second.
    pub counts: Counts,
    /// The number of rejected records by reason.
    pub errors: BTreeMap<String, u64>,
}

/// The counters for one or more seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Counts {
    /// The number of records created.
    #[serde(rename = "made")]
    pub created: u64,
    /// The number of scheduled records that were never created because the send buffer was full.
    #[serde(rename = "unmade")]
    pub uncreated: u64,
    /// The number of acknowledged records.
    pub acknowledged: u64,
    /// The key and value bytes of the acknowledged records.
    pub acknowledged_bytes: u64,
    /// The number of acknowledged batches.
    pub batches: u64,
    /// The size of those batches as sent.
    pub batch_bytes: u64,
    /// The number of requests that carried those batches.
    pub requests: u64,
    /// The number of completed transactions.
    #[serde(default)]
    pub transactions: u64,
    /// The number of records that consumers received.
    pub received: u64,
    /// The key and value bytes of the received records.
    pub received_bytes: u64,
    /// The size of the fetched batches as they were stored. Share consumers do not count it.
    #[serde(default)]
    pub fetched_bytes: u64,
    /// The number of fetch responses that contained records.
    pub fetches: u64,
    /// The number of assignments that consumers received from a rebalance.
    #[serde(default)]
    pub assignments: u64,
    /// The time that consumers waited for an assignment, summed over the consumers.
    #[serde(default)]
    pub rebalance_ns: u64,
    /// The number of uncommitted records that were delivered again after a rebalance.
    #[serde(default)]
    pub redelivered: u64,
    /// The CPU time of the thread.
    pub cpu_ns: u64,
    /// The time that the thread was runnable but waiting for a CPU.
    pub waited_ns: u64,
}

impl Counts {
    /// Adds the counts of `other`.
    pub const fn add(&mut self, other: &Self) {
        self.created += other.created;
        self.uncreated += other.uncreated;
        self.acknowledged += other.acknowledged;
        self.acknowledged_bytes += other.acknowledged_bytes;
        self.batches += other.batches;
        self.batch_bytes += other.batch_bytes;
        self.requests += other.requests;
        self.transactions += other.transactions;
        self.received += other.received;
        self.received_bytes += other.received_bytes;
        self.fetched_bytes += other.fetched_bytes;
        self.fetches += other.fetches;
        self.assignments += other.assignments;
        self.rebalance_ns += other.rebalance_ns;
        self.redelivered += other.redelivered;
        self.cpu_ns += other.cpu_ns;
        self.waited_ns += other.waited_ns;
    }
}

/// Returns an auto-resizing histogram with three significant digits.
pub(crate) fn histogram() -> Histogram<u64> {
    Histogram::new(3).expect("three digits are possible")
}

impl Bucket {
    /// Creates an empty bucket.
    pub fn new(thread: usize, second: u64) -> Self {
        Self {
            thread,
            second,
            publish: histogram(),
            settled: histogram(),
            settled_ns: 0,
            service: histogram(),
            end_to_end: histogram(),
            lateness: histogram(),
            last_ns: 0,
            counts: Counts::default(),
            errors: BTreeMap::new(),
        }
    }

    /// Merges another bucket into this one.
    pub fn add(&mut self, other: &Self) {
        let histograms = [
            (&mut self.publish, &other.publish),
            (&mut self.settled, &other.settled),
            (&mut self.service, &other.service),
            (&mut self.end_to_end, &other.end_to_end),
            (&mut self.lateness, &other.lateness),
        ];
        for (total, part) in histograms {
            total.add(part).expect("a histogram that grows takes all");
        }

        self.last_ns = self.last_ns.max(other.last_ns);
        self.settled_ns = self.settled_ns.max(other.settled_ns);
        self.counts.add(&other.counts);
        for (reason, count) in &other.errors {
            *self.errors.entry(reason.clone()).or_default() += count;
        }
    }
}

/// A thread's current bucket and the channel for completed ones.
#[derive(Debug)]
pub(crate) struct Recorder {
    /// The current bucket.
    pub bucket: Bucket,
    buckets: Sender<Bucket>,
    start_ns: u64,
    /// The thread's times at the start of the current bucket.
    used: ThreadTimes,
}

impl Recorder {
    /// Creates the recorder of thread number `thread`.
    pub(crate) fn new(thread: usize, buckets: Sender<Bucket>) -> Self {
        Self { bucket: Bucket::new(thread, 0), buckets, start_ns: 0, used: ThreadTimes::default() }
    }

    /// Sets the start time of the load. The measured thread itself must call this.
    pub(crate) fn begin(&mut self, start_ns: u64) {
        self.start_ns = start_ns;
        self.used = thread_times();
    }

    /// Starts a new bucket if the current second has ended.
    pub(crate) fn advance(&mut self, now: u64) {
        let second = now.saturating_sub(self.start_ns) / SECOND_NS;
        if second > self.bucket.second {
            self.send(second);
        }
    }

    /// Records that a record was acknowledged or received at `now`, in ns.
    pub(crate) fn record_activity(&mut self, now: u64) {
        self.bucket.last_ns = self.bucket.last_ns.max(now.saturating_sub(self.start_ns));
    }

    /// Returns when the current bucket ends, in ns.
    pub(crate) const fn bucket_end(&self) -> u64 {
        self.start_ns + (self.bucket.second + 1) * SECOND_NS
    }

    /// Sends the current bucket to the collector, and starts the one for `second`.
    fn send(&mut self, second: u64) {
        let used = thread_times();
        self.bucket.counts.cpu_ns += used.running_ns.saturating_sub(self.used.running_ns);
        self.bucket.counts.waited_ns += used.waiting_ns.saturating_sub(self.used.waiting_ns);
        self.used = used;

        let next = Bucket::new(self.bucket.thread, second);
        let full = std::mem::replace(&mut self.bucket, next);
        // The receiver is gone if the run has failed.
        let _sent = self.buckets.send(full);
    }

    /// Sends the last bucket.
    pub(crate) fn finish(mut self) {
        // The next bucket is never used, so its second does not matter.
        self.send(0);
    }
}

/// Returns the times of the calling thread, or zeros if the kernel does not report them.
fn thread_times() -> ThreadTimes {
    Process::own_thread().times().unwrap_or_default()
}

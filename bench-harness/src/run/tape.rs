//! One thread's measurements and CPU use, collected in one sheet per second.

use std::collections::BTreeMap;
use std::sync::mpsc::Sender;

use hdrhistogram::Histogram;

/// The number of nanoseconds in a second.
pub const SECOND_NS: u64 = 1_000_000_000;

/// One thread's measurements for one second.
#[derive(Clone, Debug)]
pub struct Sheet {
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
    pub made: u64,
    /// The number of scheduled records that were never created because the send buffer was full.
    pub unmade: u64,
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
        self.made += other.made;
        self.unmade += other.unmade;
        self.acknowledged += other.acknowledged;
        self.acknowledged_bytes += other.acknowledged_bytes;
        self.batches += other.batches;
        self.batch_bytes += other.batch_bytes;
        self.requests += other.requests;
        self.transactions += other.transactions;
        self.received += other.received;
        self.received_bytes += other.received_bytes;
        self.fetches += other.fetches;
        self.assignments += other.assignments;
        self.rebalance_ns += other.rebalance_ns;
        self.redelivered += other.redelivered;
        self.cpu_ns += other.cpu_ns;
        self.waited_ns += other.waited_ns;
    }
}

/// Returns an auto-resizing histogram with three significant digits.
pub fn histogram() -> Histogram<u64> {
    Histogram::new(3).expect("three digits are possible")
}

impl Sheet {
    /// Creates an empty sheet.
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

    /// Merges another sheet into this one.
    pub fn add(&mut self, other: &Self) {
        let both = [
            (&mut self.publish, &other.publish),
            (&mut self.settled, &other.settled),
            (&mut self.service, &other.service),
            (&mut self.end_to_end, &other.end_to_end),
            (&mut self.lateness, &other.lateness),
        ];
        for (mine, theirs) in both {
            mine.add(theirs).expect("a histogram that grows takes all");
        }
        self.last_ns = self.last_ns.max(other.last_ns);
        self.settled_ns = self.settled_ns.max(other.settled_ns);
        self.counts.add(&other.counts);
        for (reason, count) in &other.errors {
            *self.errors.entry(reason.clone()).or_default() += count;
        }
    }
}

/// A thread's current sheet and the channel for completed ones.
#[derive(Debug)]
pub struct Tape {
    /// The current sheet.
    pub sheet: Sheet,
    sheets: Sender<Sheet>,
    start_ns: u64,
    /// CPU time and waiting up to the last sheet's end.
    used: (u64, u64),
}

impl Tape {
    /// Creates the tape of thread number `thread`.
    pub fn new(thread: usize, sheets: Sender<Sheet>) -> Self {
        Self { sheet: Sheet::new(thread, 0), sheets, start_ns: 0, used: (0, 0) }
    }

    /// Sets the start time of the load. The measured thread itself must call this.
    pub fn begin(&mut self, start_ns: u64) {
        (self.start_ns, self.used) = (start_ns, thread_times());
    }

    /// Starts a new sheet if the current second has ended.
    pub fn turn(&mut self, now: u64) {
        let second = now.saturating_sub(self.start_ns) / SECOND_NS;
        if second > self.sheet.second {
            self.send(second);
        }
    }

    /// Records that a record was acknowledged or received at `now`, in ns.
    pub fn moved(&mut self, now: u64) {
        self.sheet.last_ns = self.sheet.last_ns.max(now.saturating_sub(self.start_ns));
    }

    /// Returns when the current sheet ends, in ns.
    pub const fn sheet_ends(&self) -> u64 {
        self.start_ns + (self.sheet.second + 1) * SECOND_NS
    }

    fn send(&mut self, second: u64) {
        let used = thread_times();
        self.sheet.counts.cpu_ns += used.0.saturating_sub(self.used.0);
        self.sheet.counts.waited_ns += used.1.saturating_sub(self.used.1);
        self.used = used;
        let next = Sheet::new(self.sheet.thread, second);
        let full = std::mem::replace(&mut self.sheet, next);
        // Nobody listens any more when the run was given up.
        let _sent = self.sheets.send(full);
    }

    /// Sends the last sheet.
    pub fn finish(mut self) {
        self.send(0);
    }
}

/// CPU time of the calling thread, and the time it waited for a CPU, ns. Zeros where the kernel does not tell.
fn thread_times() -> (u64, u64) {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let mut fields = text.split_whitespace().map(|field| field.parse().unwrap_or(0));
    (fields.next().unwrap_or(0), fields.next().unwrap_or(0))
}

//! The bounded queue of log lines and the thread that writes them.

#![expect(clippy::disallowed_methods, reason = "the writer thread has its own clock")]

use std::io::{self, ErrorKind, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tracing::Level;

use super::recent::{RecentEvent, RecentEvents};
use super::record::{Format, Record};
use super::repeats::Repeats;
use super::{LoggingConfig, target};

/// New lines are dropped while the queue holds this many bytes.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// The same limit for the audit log. It is higher, so that other lines cannot displace a change.
const AUDIT_QUEUE_BYTES_MAX: usize = 2 * QUEUE_BYTES_MAX;
/// The window of the rate limit.
const WINDOW: Duration = Duration::from_secs(10);
/// The pause before a write to a full non-blocking output is repeated.
const RETRY: Duration = Duration::from_millis(5);
/// The name of the writer thread.
pub(super) const THREAD: &str = "millrace-log";
/// How long an exit waits for a blocked output.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

enum Message {
    /// A record and the timestamp at which it was emitted.
    Line(Record, String),
    /// The thread replies once it has written everything before this message.
    Flush(Sender<()>),
}

/// Writes records to an output: directly at first, and through the queue after [`Writer::start`].
pub(super) struct Writer {
    format: Format,
    repeats_max: u32,
    output: Mutex<Box<dyn Write + Send>>,
    /// A failed write has left a part of a line in the output.
    is_torn: AtomicBool,
    queue: OnceLock<Sender<Message>>,
    queued_bytes: AtomicUsize,
    dropped: AtomicU64,
    suppressed: AtomicU64,
    recent: Mutex<RecentEvents>,
}

impl Writer {
    pub(super) fn new(config: &LoggingConfig, output: Box<dyn Write + Send>) -> Self {
        Self {
            format: config.format,
            repeats_max: config.repeats_max,
            output: Mutex::new(output),
            is_torn: AtomicBool::new(false),
            queue: OnceLock::new(),
            queued_bytes: AtomicUsize::new(0),
            dropped: AtomicU64::new(0),
            suppressed: AtomicU64::new(0),
            recent: Mutex::default(),
        }
    }

    /// Starts the writer thread, unless it is already running.
    pub(super) fn start(self: &Arc<Self>) -> io::Result<()> {
        if self.queue.get().is_none() {
            let (queue, messages) = mpsc::channel();
            let writer = Arc::clone(self);
            let thread = std::thread::Builder::new().name(THREAD.to_owned());
            thread.spawn(move || writer.run(&messages))?;
            let _ = self.queue.set(queue);
        }
        Ok(())
    }

    /// Queues a record, or drops it if the queue is full.
    pub(super) fn submit(&self, record: Record) {
        // Until the writer thread runs, the calling thread writes the record.
        let Some(queue) = self.queue.get() else { return self.write(&record, &timestamp()) };

        let bytes_max =
            if record.target == target::AUDIT { AUDIT_QUEUE_BYTES_MAX } else { QUEUE_BYTES_MAX };
        let is_full = self.queued_bytes.load(Ordering::Relaxed) >= bytes_max;
        if is_full && record.target != target::FATAL {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }

        if record.target == target::FATAL {
            // Pending summaries go first, so that the reason for the exit is the last line.
            let (unawaited_reply, _) = mpsc::channel();
            let _ = queue.send(Message::Flush(unawaited_reply));
        }
        self.queued_bytes.fetch_add(record.size(), Ordering::Relaxed);
        let _ = queue.send(Message::Line(record, timestamp()));
    }

    pub(super) fn flush(&self) {
        let (reply, done) = mpsc::channel();
        if self.queue.get().is_some_and(|queue| queue.send(Message::Flush(reply)).is_ok()) {
            let _ = done.recv_timeout(FLUSH_TIMEOUT);
        }
    }

    pub(super) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    pub(super) fn suppressed(&self) -> u64 {
        self.suppressed.load(Ordering::Relaxed)
    }

    pub(super) fn recent_events(&self) -> Vec<RecentEvent> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner).newest_first()
    }

    /// Writes the queued lines. A window of the rate limit opens when a line is counted or dropped.
    /// It ends with its summaries, after [`WINDOW`] or at a flush.
    fn run(&self, messages: &Receiver<Message>) {
        let mut repeats = Repeats::new(self.repeats_max);
        let mut window_end: Option<Instant> = None;
        let mut reported_drops = 0;
        loop {
            // The thread of an idle broker sleeps without a timeout.
            let received = match window_end {
                None => messages.recv().map_err(RecvTimeoutError::from),
                Some(end) => messages.recv_timeout(end.saturating_duration_since(Instant::now())),
            };

            let mut flushed = None;
            match received {
                Ok(Message::Line(record, timestamp)) => {
                    if repeats.admit(&record) {
                        self.write(&record, &timestamp);
                    } else {
                        self.suppressed.fetch_add(1, Ordering::Relaxed);
                    }
                    self.queued_bytes.fetch_sub(record.size(), Ordering::Relaxed);
                }
                Ok(Message::Flush(reply)) => flushed = Some(reply),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }

            let now = Instant::now();
            if flushed.is_some() || window_end.is_some_and(|end| now >= end) {
                window_end = None;
                for summary in repeats.end_window() {
                    self.write(&summary, &timestamp());
                }
                self.report_drops(&mut reported_drops);
            } else if !repeats.is_empty() || self.dropped() > reported_drops {
                window_end.get_or_insert(now + WINDOW);
            }

            if let Some(reply) = flushed {
                let _ = reply.send(());
            }
        }
    }

    /// Logs how many lines were dropped beyond the total in `reported`, and updates that total.
    fn report_drops(&self, reported: &mut u64) {
        let total = self.dropped();
        let count = total - std::mem::replace(reported, total);
        if count > 0 {
            let message =
                "log lines were dropped because standard error failed or is read too slowly";
            let mut record = Record::new(Level::WARN, target::SERVER, message.to_owned());
            record.fields.push(("dropped", count.into()));
            self.write(&record, &timestamp());
        }
    }

    /// Keeps a record for the admin page and writes it. It starts a new line after a partial write.
    fn write(&self, record: &Record, timestamp: &str) {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner).push(record, timestamp);

        let mut line = record.line(self.format, timestamp);
        let mut output = self.output.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_torn.load(Ordering::Relaxed) {
            line.insert(0, '\n');
        }

        let mut rest = line.as_bytes();
        while !rest.is_empty() {
            match output.write(rest).map_err(|error| error.kind()) {
                Ok(count @ 1..) => {
                    self.is_torn.store(rest[count - 1] != b'\n', Ordering::Relaxed);
                    rest = &rest[count..];
                }
                // Any process that shares the output can make it non-blocking.
                Err(ErrorKind::WouldBlock | ErrorKind::Interrupted) => std::thread::sleep(RETRY),
                // A closed output or a full disk is no reason to stop the broker.
                Ok(0) | Err(_) => {
                    self.dropped.fetch_add(1, Ordering::Relaxed);
                    return;
                }
            }
        }
    }
}

/// The current time in RFC 3339 format, in UTC, with milliseconds.
fn timestamp() -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    millrace_text::format_timestamp(i64::try_from(now.as_millis()).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An output that blocks while the test holds the lock.
    #[derive(Clone, Default)]
    struct Shared(Arc<Mutex<Vec<u8>>>);

    impl Write for Shared {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl Shared {
        /// The lines without their timestamps.
        fn lines(&self) -> Vec<String> {
            let text = String::from_utf8(self.0.lock().unwrap().clone()).unwrap();
            text.lines().map(|line| line.split_once("Z ").unwrap().1.to_owned()).collect()
        }
    }

    fn started(repeats_max: u32) -> (Arc<Writer>, Shared) {
        let output = Shared::default();
        let config = LoggingConfig { repeats_max, ..LoggingConfig::default() };
        let writer = Arc::new(Writer::new(&config, Box::new(output.clone())));
        writer.start().unwrap();
        (writer, output)
    }

    #[test]
    fn a_blocked_output_drops_and_counts_lines_but_keeps_audit_lines_and_the_fatal_one() {
        let (writer, output) = started(0);
        let blocked = output.0.lock().unwrap();

        for _ in 0..1000 {
            writer.submit(Record::new(Level::INFO, target::SERVER, "x".repeat(8000)));
        }
        writer.submit(Record::new(Level::INFO, target::AUDIT, "changed".to_owned()));
        writer.submit(Record::new(Level::ERROR, target::FATAL, "stopped".to_owned()));
        let dropped = writer.dropped();
        // The queue of 4 MiB holds about half of the 8 MB.
        assert!((400..600).contains(&dropped), "{dropped}");

        drop(blocked);
        writer.flush();

        let lines = output.lines();
        let [written @ .., audit, report, last] = &lines[..] else { panic!("{lines:?}") };
        assert_eq!(written.len() as u64 + dropped, 1000);
        assert!(report.ends_with(&format!("too slowly dropped={dropped}")), "{report}");
        assert_eq!(audit, "INFO  millrace.audit: changed");
        assert_eq!(last, "ERROR millrace: stopped");
        assert_eq!(writer.queued_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_line_that_a_full_disk_has_truncated_is_counted_and_ended() {
        let (writer, output) = started(0);
        // The first output is full after 8 bytes. The next write must first end that partial line.
        let outputs: [Box<dyn Write + Send>; 2] =
            [Box::new(io::Cursor::new([0; 8])), Box::new(output.clone())];
        for next in outputs {
            *writer.output.lock().unwrap() = next;
            writer.write(&Record::new(Level::WARN, "t", "text".to_owned()), "now");
        }

        assert_eq!(*output.0.lock().unwrap(), b"\nnow WARN  t: text\n");
        assert_eq!(writer.dropped(), 1);
    }

    #[test]
    fn a_flush_writes_the_summary_of_suppressed_lines() {
        let (writer, output) = started(1);
        for _ in 0..3 {
            writer.submit(Record::new(Level::WARN, "t", "again".to_owned()));
        }

        writer.flush();
        assert_eq!(output.lines(), ["WARN  t: again", "WARN  t: again suppressed=2"]);
        assert_eq!(writer.suppressed(), 2);
        assert_eq!(writer.recent_events()[0].to_json()["fields"]["suppressed"], 2);
    }
}

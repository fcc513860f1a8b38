//! Reads the input in whole lines on a separate thread, so that the caller can wait with a timeout.
//! SIGINT and SIGTERM end the input cleanly.
//!
//! Memory use is bounded for any input: only a few blocks are queued, and a line that is too long
//! for any request is counted but not kept.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use millrace_cli_base::error::CliError;
use millrace_cli_base::output::warn;
use millrace_uring::sys::{block_stop_signals, wait_stop_signal};

/// Each read requests this many bytes.
const READ_BYTES: usize = 256 << 10;
/// At most this many blocks of lines are queued.
const BLOCKS_MAX: usize = 2;
/// Longer lines are not kept. The value is the default of Kafka's `socket.request.max.bytes`.
const LINE_BYTES_MAX: usize = 100 << 20;
/// After a signal, the caller waits this long for lines that have already been read.
const STOP_TIMEOUT: Duration = Duration::from_millis(200);
/// A process that still runs this long after a signal says why.
const STOP_NOTICE_DELAY: Duration = Duration::from_secs(3);

/// The result of waiting for input.
#[derive(Debug)]
pub(crate) enum Input {
    /// Whole lines. Each ends in a line feed, except possibly the last line of the input.
    Lines(Vec<u8>),
    /// One line that was too long to be kept.
    TooLong { bytes: u64 },
    /// Nothing arrived before the timeout.
    TimedOut,
    /// The input ended, or a signal stopped it.
    End,
}

#[derive(Debug)]
enum Event {
    Input(Input),
    Failed(io::Error),
    Signal,
}

/// The state that the reader thread and the signal thread share with the caller.
#[derive(Debug, Default)]
struct Shared {
    is_stopping: AtomicBool,
    /// The number of bytes read of a line that has not ended yet.
    unfinished: AtomicU64,
}

#[derive(Debug)]
pub(crate) struct Lines {
    events: Receiver<Event>,
    shared: Arc<Shared>,
    name: String,
    /// The size of the input, if it is a regular file.
    pub(crate) bytes: Option<u64>,
}

impl Lines {
    /// Opens a file, or standard input if the path is absent or `-`.
    ///
    /// The first SIGINT or SIGTERM ends the input, so that the lines already read can be sent. The
    /// second calls `on_abort` and exits. This function must be called before any thread is
    /// spawned.
    pub(crate) fn open(
        path: Option<&Path>,
        on_abort: impl Fn() + Send + 'static,
    ) -> Result<Self, CliError> {
        let path = path.filter(|path| *path != Path::new("-"));
        let name = path.map_or("standard input".to_owned(), |path| path.display().to_string());
        let refuse = |error: io::Error| CliError::refused(format!("--file {name}: {error}"));
        let file = path.map(File::open).transpose().map_err(refuse)?;
        let metadata = file.as_ref().map(File::metadata).transpose().map_err(refuse)?;
        if metadata.as_ref().is_some_and(std::fs::Metadata::is_dir) {
            return Err(CliError::refused(format!("--file {name} is a directory")));
        }
        let bytes = metadata.filter(std::fs::Metadata::is_file).map(|metadata| metadata.len());

        block_stop_signals()
            .map_err(|error| CliError::refused(format!("cannot block signals: {error}")))?;
        let (sender, events) = sync_channel(BLOCKS_MAX);
        let shared = Arc::new(Shared::default());
        let signal_state = Arc::clone(&shared);
        let wake = sender.clone();
        thread::spawn(move || on_signals(&signal_state, &wake, on_abort));

        let reader_state = Arc::clone(&shared);
        thread::spawn(move || {
            let last = match file {
                Some(file) => pump(file, LINE_BYTES_MAX, &sender, &reader_state),
                None => pump(io::stdin(), LINE_BYTES_MAX, &sender, &reader_state),
            };
            // The send fails only if the command has failed and is about to exit.
            let _ = sender.send(last);
        });

        Ok(Self { events, shared, name, bytes })
    }

    /// Waits for input, for at most `timeout` if one is given.
    pub(crate) fn next(&self, timeout: Option<Duration>) -> Result<Input, CliError> {
        loop {
            let is_stopping = self.is_stopped();
            let timeout = if is_stopping { Some(STOP_TIMEOUT) } else { timeout };
            let received = match timeout {
                Some(timeout) => self.events.recv_timeout(timeout),
                None => self.events.recv().map_err(|_| RecvTimeoutError::Disconnected),
            };
            return match received {
                Ok(Event::Input(input)) => Ok(input),
                Ok(Event::Failed(error)) => {
                    Err(CliError::refused(format!("{}: {error}", self.name)))
                }
                Ok(Event::Signal) => continue,
                Err(RecvTimeoutError::Timeout) if !is_stopping => Ok(Input::TimedOut),
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => Ok(Input::End),
            };
        }
    }

    /// Whether a signal has stopped the input.
    pub(crate) fn is_stopped(&self) -> bool {
        self.shared.is_stopping.load(Ordering::Acquire)
    }

    /// Returns the number of bytes read of a line that has not ended yet.
    pub(crate) fn unfinished_bytes(&self) -> u64 {
        self.shared.unfinished.load(Ordering::Acquire)
    }
}

/// Stops the input at the first signal, and exits the process at the second.
fn on_signals(shared: &Shared, wake: &SyncSender<Event>, on_abort: impl Fn()) {
    if wait_stop_signal().is_err() {
        return;
    }
    shared.is_stopping.store(true, Ordering::Release);
    // If the channel is full, the receiver is not blocked and needs no wake-up.
    let _ = wake.try_send(Event::Signal);

    // The process usually ends before this. Without a thread, only the notice is missing.
    let _ = thread::Builder::new().spawn(|| {
        thread::sleep(STOP_NOTICE_DELAY);
        warn("waiting until the lines that were read are acknowledged; a second signal ends the wait");
    });

    if let Ok(signal) = wait_stop_signal() {
        on_abort();
        // Shells report this status for a process that the signal has killed.
        std::process::exit(128 + signal);
    }
}

/// Sends blocks of whole lines until the end of the input, an error or a signal. Returns the last
/// event, which the caller must send.
fn pump(
    mut source: impl Read,
    line_bytes_max: usize,
    events: &SyncSender<Event>,
    shared: &Shared,
) -> Event {
    let mut buffer: Vec<u8> = Vec::new();
    // This counts the bytes of a line that is too long to keep.
    let mut skipped = 0_u64;
    while !shared.is_stopping.load(Ordering::Acquire) {
        let mut new_start = buffer.len();
        buffer.resize(new_start + READ_BYTES, 0);
        let read = source.read(&mut buffer[new_start..]);
        buffer.truncate(new_start + read.as_ref().map_or(0, |bytes| *bytes));
        let is_end = match read {
            Ok(bytes) => bytes == 0,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => false,
            Err(error) => return Event::Failed(error),
        };

        // Discard the rest of a line that is too long.
        if skipped > 0 {
            let end = buffer.iter().position(|byte| *byte == b'\n');
            skipped += end.unwrap_or(buffer.len()) as u64;
            buffer.drain(..end.map_or(buffer.len(), |index| index + 1));
            if end.is_none() && !is_end {
                continue;
            }
            let bytes = std::mem::take(&mut skipped);
            if events.send(Event::Input(Input::TooLong { bytes })).is_err() {
                break;
            }
            new_start = 0;
        }

        // Send the whole lines, and keep the start of the next one.
        let new = &buffer[new_start..];
        let last_line_end =
            new.iter().rposition(|byte| *byte == b'\n').map_or(0, |index| new_start + index + 1);
        let whole_bytes = if is_end { buffer.len() } else { last_line_end };
        if whole_bytes > 0 {
            let rest = buffer.split_off(whole_bytes);
            let whole = std::mem::replace(&mut buffer, rest);
            if events.send(Event::Input(Input::Lines(whole))).is_err() {
                break;
            }
        }

        shared.unfinished.store(buffer.len() as u64, Ordering::Release);
        if is_end {
            break;
        }
        if buffer.len() > line_bytes_max {
            skipped = buffer.len() as u64;
            buffer = Vec::new();
        }
    }
    Event::Input(Input::End)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// A reader that returns its text in small pieces.
    struct ShortReads<'a>(&'a [u8]);

    impl Read for ShortReads<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let bytes = self.0.len().min(3);
            buffer[..bytes].copy_from_slice(&self.0[..bytes]);
            self.0 = &self.0[bytes..];
            Ok(bytes)
        }
    }

    /// Returns all input that `pump` produces with a line limit of 1 MiB.
    fn pumped(source: impl Read) -> Vec<Input> {
        let (sender, events) = sync_channel(100);
        let last = pump(source, 1 << 20, &sender, &Shared::default());
        drop(sender);
        let input = |event| match event {
            Event::Input(input) => input,
            Event::Failed(_) | Event::Signal => panic!("{event:?}"),
        };
        events.iter().chain([last]).map(input).collect()
    }

    #[test]
    fn short_reads_neither_split_nor_lose_lines() {
        let text = b"a\n\nlonger line\nlast without end";
        let mut blocks = Vec::new();
        for input in pumped(ShortReads(text)) {
            match input {
                Input::Lines(block) => blocks.push(block),
                Input::End => break,
                Input::TooLong { .. } | Input::TimedOut => panic!("{input:?}"),
            }
        }

        let (last, before) = blocks.split_last().unwrap();
        assert!(before.iter().all(|block| block.ends_with(b"\n")));
        assert_eq!(last, b"last without end");
        assert_eq!(blocks.concat(), text);
    }

    #[test]
    fn oversized_line_is_counted_and_discarded() {
        let long = 5_000_000;
        let source = b"a\n".chain(io::repeat(0).take(long)).chain(&b"\nb\nc"[..]);
        let mut inputs = pumped(source).into_iter();

        assert_matches!(inputs.next(), Some(Input::Lines(lines)) if lines == b"a\n");
        assert_matches!(inputs.next(), Some(Input::TooLong { bytes }) if bytes == long);
        let rest: Vec<u8> = inputs
            .map_while(|input| if let Input::Lines(lines) = input { Some(lines) } else { None })
            .flatten()
            .collect();
        assert_eq!(rest, b"b\nc");
    }
}

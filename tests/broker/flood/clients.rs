//! Producers and consumers that are kcat processes.
//!
//! Each partition receives one log file again and again. A consumer therefore checks a line by
//! comparing it with the next bytes of that file, which needs no memory and little CPU time.

use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use super::PARTITIONS;
use crate::support::{Process, run, wait_until};

pub(super) const GROUP: &str = "readers";
const FILE_LINES: u64 = 50_000;

/// Lines of this machine's logs. They are numbered, so that no two are equal.
#[derive(Clone)]
pub(super) struct LogFile(Arc<[u8]>);

impl LogFile {
    pub(super) fn collect() -> Self {
        let file = tempfile::NamedTempFile::new().unwrap();
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/interop/logs.sh");
        run(Command::new(script).arg(FILE_LINES.to_string()).arg(file.path()));

        let contents = std::fs::read(&file).unwrap();
        let mut numbered = String::new();
        for (number, line) in String::from_utf8_lossy(&contents).lines().enumerate() {
            writeln!(numbered, "{number} {line}").unwrap();
        }
        Self(numbered.as_bytes().into())
    }
}

#[derive(Default)]
struct Progress {
    lines: AtomicU64,
    should_stop: AtomicBool,
}

/// Sends the file to one partition at least once, and as fast as the cluster accepts it.
pub(super) struct Producer {
    process: Process,
    progress: Arc<Progress>,
}

impl Producer {
    pub(super) fn start(bootstrap: &str, topic: &str, partition: usize, file: LogFile) -> Self {
        // Without a timeout, a producer skips no line while the disks are full.
        let mut process = Process::spawn(
            Command::new("kcat")
                .args(["-P", "-b", bootstrap, "-t", topic, "-p", &partition.to_string()])
                .args(["-X", "enable.idempotence=true", "-X", "message.timeout.ms=0"])
                .stdin(Stdio::piped()),
        );

        let mut input = process.child.stdin.take().unwrap();
        let progress = Arc::new(Progress::default());
        let shared = Arc::clone(&progress);
        std::thread::spawn(move || {
            while input.write_all(&file.0).is_ok() {
                shared.lines.fetch_add(FILE_LINES, Ordering::Relaxed);
                if shared.should_stop.load(Ordering::Relaxed) {
                    break;
                }
            }
        });
        Self { process, progress }
    }

    /// Returns the number of lines that kcat has received.
    pub(super) fn lines(&self) -> u64 {
        self.progress.lines.load(Ordering::Relaxed)
    }

    /// Ends the input, waits until all lines are acknowledged, and returns their number.
    pub(super) fn finish_all(mut producers: Vec<Self>) -> u64 {
        for producer in &producers {
            producer.progress.should_stop.store(true, Ordering::Relaxed);
        }
        for producer in &mut producers {
            wait_until("all lines are acknowledged", || !producer.process.is_up());
            assert!(producer.process.wait().success(), "a producer has failed");
        }
        producers.iter().map(Self::lines).sum()
    }
}

/// A member of [`GROUP`], whose output is checked in the background.
pub(super) struct Consumer {
    process: Process,
    checker: JoinHandle<u64>,
}

impl Consumer {
    pub(super) fn start(bootstrap: &str, topic: &str, file: LogFile) -> Self {
        let mut process = Process::spawn(
            Command::new("kcat")
                .args(["-q", "-b", bootstrap, "-X", "auto.offset.reset=earliest", "-f", "%p%s\n"])
                .args(["-G", GROUP, topic])
                .stdout(Stdio::piped()),
        );

        let output = process.child.stdout.take().unwrap();
        Self { process, checker: std::thread::spawn(move || check_lines(output, &file.0)) }
    }

    pub(super) fn is_reading(&self) -> bool {
        !self.checker.is_finished()
    }

    /// Stops the consumers and returns the number of lines that they have read.
    pub(super) fn finish_all(consumers: Vec<Self>) -> u64 {
        for consumer in &consumers {
            consumer.process.signal("TERM");
        }
        let join = |consumer: Self| consumer.checker.join().expect("all lines are as sent");
        consumers.into_iter().map(join).sum()
    }
}

/// Checks and counts lines that begin with the digit of their partition.
fn check_lines(output: ChildStdout, file: &[u8]) -> u64 {
    let mut output = BufReader::with_capacity(1 << 16, output);
    let mut positions = [0; PARTITIONS];
    let mut line = Vec::new();
    let mut count = 0;

    while output.read_until(b'\n', &mut line).unwrap() > 0 {
        let partition = usize::from(line[0] - b'0');
        let text = &line[1..];
        let position = positions[partition];
        assert!(
            file[position..].starts_with(text),
            "partition {partition} has a gap or a repeat before {}",
            String::from_utf8_lossy(text)
        );

        positions[partition] = (position + text.len()) % file.len();
        count += 1;
        line.clear();
    }
    count
}

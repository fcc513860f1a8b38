//! Writes a run's latencies as an HdrHistogram interval log, with one line per second and kind, in
//! ns.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};

use super::result::Progress;

/// An interval log. Publish latencies are untagged, because HdrHistogram's tools read untagged
/// lines by default.
#[derive(Debug)]
pub struct IntervalLog {
    path: PathBuf,
    /// The file, once a second has been measured.
    file: Option<File>,
    /// The first error, after which nothing is written.
    written: io::Result<()>,
}

/// The tag of end-to-end latencies.
const END_TO_END: &str = "end-to-end";
/// Each line reports its maximum in ms, as in the logs of other programs.
const NS_PER_MS: f64 = 1e6;

impl IntervalLog {
    /// Prepares a log. An existing file is replaced only when the first second is written.
    pub fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), file: None, written: Ok(()) }
    }

    /// Writes one second, unless it belongs to the warm-up.
    pub fn record(&mut self, progress: Progress<'_>) {
        if self.written.is_ok() && !progress.is_warmup {
            self.written = self.write(progress);
        }
    }

    /// Appends one second's publish and end-to-end histograms. The first call creates the file.
    fn write(&mut self, Progress { bucket, began, .. }: Progress<'_>) -> io::Result<()> {
        let mut lines = Vec::new();
        let mut serializer = V2DeflateSerializer::new();
        let mut builder = IntervalLogWriterBuilder::new();
        builder.with_max_value_divisor(NS_PER_MS);
        let file = if let Some(file) = &mut self.file {
            file
        } else {
            // Only the first call writes the header with the start time.
            let began = SystemTime::UNIX_EPOCH + began;
            builder.with_start_time(began).with_base_time(began);
            self.file.insert(File::create(&self.path)?)
        };

        let mut writer = builder.begin_log_with(&mut lines, &mut serializer)?;
        let start = Duration::from_secs(bucket.second);
        let length = Duration::from_secs(1);
        for (histogram, tag) in
            [(&bucket.publish, None), (&bucket.end_to_end, Tag::new(END_TO_END))]
        {
            writer.write_histogram(histogram, start, length, tag).map_err(io::Error::other)?;
        }

        // The builder writes its divisor as a comment on every call.
        let lines = lines.split_inclusive(|byte| *byte == b'\n');
        let lines: Vec<&[u8]> = lines.filter(|line| !line.starts_with(b"#[MaxValue")).collect();
        file.write_all(&lines.concat())
    }

    /// Finishes the log and returns any write error.
    pub fn finish(self) -> io::Result<()> {
        self.written
    }
}

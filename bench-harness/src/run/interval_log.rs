//! Writes a run's latencies as an HdrHistogram interval log, with one line per second and kind, in
//! ns.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, SystemTime};

use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};

use super::found::Progress;

/// An open interval log. Publish latencies are untagged, because HdrHistogram's tools read untagged
/// lines by default.
#[derive(Debug)]
pub struct IntervalLog {
    file: File,
    has_head: bool,
    /// The first error; nothing is written behind it.
    written: io::Result<()>,
}

/// The tag of latencies up to a consumer.
const END_TO_END: &str = "end-to-end";
/// Each line tells its longest in ms, as those of other programs do.
const NS_PER_MS: f64 = 1e6;

impl IntervalLog {
    /// Creates the file.
    pub fn create(path: &Path) -> io::Result<Self> {
        Ok(Self { file: File::create(path)?, has_head: false, written: Ok(()) })
    }

    /// Writes one second, unless it belongs to the warm-up.
    pub fn take(&mut self, progress: Progress<'_>) {
        if self.written.is_ok() && !progress.is_warmup {
            self.written = self.write(progress);
        }
    }

    fn write(&mut self, Progress { sheet, began, .. }: Progress<'_>) -> io::Result<()> {
        let (mut lines, mut serializer) = (Vec::new(), V2DeflateSerializer::new());
        let mut builder = IntervalLogWriterBuilder::new();
        builder.with_max_value_divisor(NS_PER_MS);
        if !std::mem::replace(&mut self.has_head, true) {
            let began = SystemTime::UNIX_EPOCH + began;
            builder.with_start_time(began).with_base_time(began);
        }
        let mut writer = builder.begin_log_with(&mut lines, &mut serializer)?;
        let (at, length) = (Duration::from_secs(sheet.second), Duration::from_secs(1));
        for (histogram, tag) in [(&sheet.publish, None), (&sheet.end_to_end, Tag::new(END_TO_END))]
        {
            writer.write_histogram(histogram, at, length, tag).map_err(io::Error::other)?;
        }
        // The builder tells its divisor each time.
        let lines = lines.split_inclusive(|byte| *byte == b'\n');
        let lines: Vec<&[u8]> = lines.filter(|line| !line.starts_with(b"#[MaxValue")).collect();
        self.file.write_all(&lines.concat())
    }

    /// Finishes the log and returns any write error.
    pub fn finish(self) -> io::Result<()> {
        self.written
    }
}

//! The named sets of topic settings for `topic create --preset`.

use clap::ValueEnum;

pub(super) const COMPRESSION_TYPE: &str = "compression.type";
pub(super) const MERGE_MS: &str = "millrace.merge.ms";
/// The merge window of a log topic.
pub(super) const LOGS_MERGE_MS: u32 = 100;

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Preset {
    /// Merge the small batches of log shippers, and compress them with zstd. Records get the time of
    /// their append.
    Logs,
    /// Compress closed segments with zstd, which saves disk space and delays no acknowledgement.
    /// Records get the time of their append.
    CompressedLogs,
}

impl Preset {
    /// Adds the preset's settings, except those that `configs` already has.
    pub(super) fn apply(self, configs: &mut Vec<(String, String)>) {
        let mut settings = match self {
            Self::Logs => {
                vec![(COMPRESSION_TYPE, "zstd".to_owned()), (MERGE_MS, LOGS_MERGE_MS.to_string())]
            }
            Self::CompressedLogs => vec![("millrace.segment.compression", "zstd".to_owned())],
        };
        // The clocks of the devices that write logs are often wrong.
        settings.push(("message.timestamp.type", "LogAppendTime".to_owned()));

        for (name, value) in settings {
            if configs.iter().all(|(given, _)| given != name) {
                configs.push((name.to_owned(), value));
            }
        }
    }
}

//! `millrace topic analyze` samples a topic and predicts what other settings would store.
//!
//! It sends only a consumer's requests and DescribeConfigs, so it also works with Apache Kafka.

#![expect(clippy::cast_precision_loss, reason = "the figures are estimates")]

mod arrivals;
mod changes;
mod model;
mod report;
mod sample;
mod segments;

use std::time::Duration;

use changes::Settings;
use clap::Args;
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::CliError;
use millrace_cli_base::examples;
use millrace_text::units::Unit;
use report::Report;
use sample::Sample;

use super::preset::LOGS_MERGE_MS;

/// The uncompressed size of the command's sample.
const SAMPLE_BYTES: usize = 16 << 20;
/// The size of the sample for another command, which may run on a cluster that is overloaded.
const SMALL_SAMPLE_BYTES: usize = 1 << 20;

#[derive(Debug, Args)]
#[command(after_help = examples![
    "topic analyze logs",
    "topic analyze logs --duration 0    use the latest stored records",
    "topic analyze logs --merge-ms 500 --json",
])]
pub struct Analyze {
    /// The topic name.
    name: String,
    /// Sample the records that arrive in this time. Without any, the latest stored ones are used.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    #[arg(value_parser = Unit::SECONDS.within::<u64>(0..=3_600))]
    duration: u64,
    /// Predict merging with this value of millrace.merge.ms.
    #[arg(long, value_name = "MS", default_value_t = LOGS_MERGE_MS)]
    #[arg(value_parser = Unit::MILLISECONDS.within::<u32>(1..=10_000))]
    merge_ms: u32,
    #[command(flatten)]
    common: Common,
}

impl Analyze {
    pub(super) fn run(self) -> Result<(), CliError> {
        let mut cluster = self.common.connect()?;
        let topic = cluster.topic(&self.name, Cluster::NO_CREATE)?;
        let settings = Settings::read(&mut cluster, &topic)?;

        let duration = Duration::from_secs(self.duration);
        let mut sample = Sample::take(&mut cluster, &self.name, duration, SAMPLE_BYTES)?;
        if sample.partitions.is_empty() {
            return Err(CliError::refused(format!(
                "topic {} has no records to analyze",
                self.name
            ))
            .hint("run this command while its producers are writing"));
        }

        if settings.allows_segment_compression {
            sample.read_blocks(&mut cluster, &self.name)?;
        }

        let changes = changes::predict(&self.name, &sample, &settings, self.merge_ms)?;
        Report { name: &self.name, sample, changes }.print(self.common.output())
    }
}

/// Analyzes the latest records of a topic, and describes the recommended change if there is one.
/// It reads no blocks, because the compression of segments reduces neither writes nor batches.
pub(crate) fn recommendation(
    cluster: &mut Cluster,
    name: &str,
) -> Result<Option<String>, CliError> {
    let topic = cluster.topic(name, Cluster::NO_CREATE)?;
    let settings = Settings::read(cluster, &topic)?;
    let sample = Sample::take(cluster, name, Duration::ZERO, SMALL_SAMPLE_BYTES)?;
    if sample.partitions.is_empty() {
        return Ok(None);
    }

    let changes = changes::predict(name, &sample, &settings, LOGS_MERGE_MS)?;
    Ok(Report { name, sample, changes }.recommendation())
}

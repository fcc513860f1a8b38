//! The result of `millrace topic analyze`, as text and as JSON.

use std::collections::BTreeMap;

use millrace_cli_base::error::CliError;
use millrace_cli_base::output::{self, Output, grouped, table};
use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_engine::Codec;
use serde_json::{Value, json};

use super::changes::Change;
use super::sample::{Batch, Sample};
use super::segments::{Input, lacks_full_block};

/// A change is recommended if it stores at most this fraction of the best simpler choice.
const WORTHWHILE: f64 = 0.85;
/// A sample with fewer records gets a note.
const RECORDS_MIN: usize = 1_000;

pub(super) struct Report<'a> {
    pub name: &'a str,
    pub sample: Sample,
    pub changes: Vec<Change>,
}

impl Report<'_> {
    pub(super) fn print(&self, output: Output) -> Result<(), CliError> {
        if output.is_json() {
            return output::json(&self.json());
        }

        self.summary().iter().try_for_each(output::line)?;

        let records = self.sample.total(Batch::records);
        let row = |change: &Change| {
            vec![
                json!(change.layout.name()),
                json!(format!("{:.1}", change.stored_bytes / records)),
                json!(format!("{:.1}%", self.saved_percent(change))),
                json!(if change.is_applied { "(already set)" } else { &change.command }),
            ]
        };
        let rows: Vec<_> = self.changes.iter().map(row).collect();
        output::line("")?;
        output::line(&table(&["change", "bytes_per_record", "saves", "command"], &rows))?;
        output::line("")?;

        match self.recommended() {
            Some(change) => output::line(&format!("Recommended: {}", change.command))?,
            None if self.applied().is_some() => {
                output::line("This topic compresses its segments. No setting saves much more.")?;
            }
            None => output::line("No setting of this topic saves much on this cluster.")?,
        }
        self.notes().iter().try_for_each(output::line)
    }

    /// Describes the recommended change in one sentence.
    pub(super) fn recommendation(&self) -> Option<String> {
        let change = self.recommended()?;
        Some(format!(
            "`{}` would write {:.0}% less; see `millrace topic analyze {}`.",
            change.command,
            self.saved_percent(change),
            self.name
        ))
    }

    fn summary(&self) -> [String; 5] {
        let sample = &self.sample;
        let records = sample.total(Batch::records);
        let source = match sample.observed.map(|time| time.as_secs_f64()) {
            Some(seconds) => format!("{:.0} records/s for {seconds:.0} s", records / seconds),
            None => "the latest stored records".to_owned(),
        };
        let [p10, p50, p90] = self.batch_bytes().map(|bytes| grouped(bytes as u64));
        let codecs: Vec<_> =
            self.codecs().iter().map(|(name, percent)| format!("{name} {percent:.0}%")).collect();
        let (busiest, skew) = self.busiest();

        [
            format!(
                "topic {}: {source}; sampled {} records in {} batches",
                self.name,
                grouped(self.sampled_records() as u64),
                grouped(sample.batches().count() as u64)
            ),
            format!(
                "batches     median {p50} bytes (p10 {p10}, p90 {p90}), {:.1} records on average",
                records / sample.total(|_| 1)
            ),
            format!(
                "records     {:.1} bytes stored for each, {:.1} uncompressed without batch headers",
                self.stored_bytes() / records,
                sample.total(|batch| batch.plain_bytes) / records
            ),
            format!("codecs      {}", codecs.join(", ")),
            format!(
                "partitions  {} of {} in use; skew {skew:.1}: partition {busiest} has {:.0}% of the records",
                sample.offsets.values().filter(|count| **count > 0).count(),
                sample.offsets.len(),
                sample.share(busiest) * 100.0
            ),
        ]
    }

    fn json(&self) -> Value {
        let sample = &self.sample;
        let records = sample.total(Batch::records);
        let seconds = sample.observed.map(|time| time.as_secs_f64());
        let [p10, p50, p90] = self.batch_bytes();
        let partitions = sample
            .offsets
            .iter()
            .map(|(index, count)| json!({ "partition": index, "records": count }));
        let changes = self.changes.iter().map(|change| {
            json!({
                "change": change.layout.name(),
                "codec": change.layout.codec.name(),
                "merge_ms": change.layout.merge_ms,
                "partitions": change.layout.partitions,
                "stored_bytes_per_record": rounded(change.stored_bytes / records),
                "saved_percent": rounded(self.saved_percent(change)),
                "compresses_segments": change.layout.segments.is_some(),
                "applied": change.is_applied,
                "supported": change.is_supported,
                "command": change.command,
            })
        });

        json!({
            "name": self.name,
            "observed_seconds": seconds.map(rounded),
            "records_per_second": seconds.map(|seconds| rounded(records / seconds)),
            "sampled_batches": sample.batches().count(),
            "sampled_records": self.sampled_records(),
            "batch_bytes": { "p10": p10, "p50": p50, "p90": p90 },
            "records_per_batch": rounded(records / sample.total(|_| 1)),
            "stored_bytes_per_record": rounded(self.stored_bytes() / records),
            "uncompressed_bytes_per_record": rounded(sample.total(|batch| batch.plain_bytes) / records),
            "codec_percent": self.codecs(),
            "idempotent_percent": self.idempotent_percent(),
            "skew": rounded(self.busiest().1),
            "partitions": partitions.collect::<Value>(),
            "changes": changes.collect::<Value>(),
            "recommended": self.recommended().map(|change| change.layout.name()),
            "notes": self.notes(),
        })
    }

    fn applied(&self) -> Option<&Change> {
        self.changes.iter().find(|change| change.is_applied)
    }

    /// Returns the best change that needs neither another cluster nor another topic.
    fn recommended(&self) -> Option<&Change> {
        // The compression of segments counts as the simplest, because clients do not notice it.
        let (of_segments, of_batches): (Vec<_>, Vec<_>) =
            self.changes.iter().partition(|change| change.layout.segments.is_some());

        let mut best = None;
        let mut best_bytes =
            self.applied().map_or(self.stored_bytes(), |change| change.stored_bytes);
        for change in of_segments.into_iter().chain(of_batches) {
            let is_setting = change.is_supported && change.layout.partitions.is_none();
            if is_setting && change.stored_bytes <= best_bytes * WORTHWHILE {
                best = Some(change);
                best_bytes = change.stored_bytes;
            }
        }
        best
    }

    /// Returns the costs of the changes and the limits of the predictions.
    fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if let Some(Change { layout, .. }) = self.recommended() {
            if layout.segments.is_some() {
                notes.push(
                    "This shrinks closed segments, but not the traffic. Before a return to Kafka or \
                     an earlier version, run `millrace log decompress`."
                        .to_owned(),
                );
            } else if layout.codec != Codec::Gzip {
                notes.push(format!(
                    "Check first that all consumers can read {}. Without a further package, \
                     KafkaJS and kafka-python read only gzip.",
                    layout.codec.name()
                ));
            }
            if layout.segments == Some(Input::Uncompressed) {
                notes.push(
                    "Followers and consumers then fetch up to twice as many bytes.".to_owned(),
                );
            }
            if let Some(ms) = layout.merge_ms {
                notes.push(format!(
                    "Merging adds up to {ms} ms, and gains little if a few producers wait for each response."
                ));
            }
        }

        if let Some(change) = self.changes.iter().find(|change| !change.is_supported) {
            let merging = if change.layout.merge_ms.is_some() { "merge batches or " } else { "" };
            notes.push(format!(
                "This cluster cannot {merging}compress segments. Those rows show what Millrace would store."
            ));
        }
        if self.changes.iter().any(|change| change.layout.partitions.is_some()) {
            notes.push(
                "Fewer partitions need a new topic, and limit the size of a consumer group."
                    .to_owned(),
            );
        }

        let idempotent = self.idempotent_percent();
        if idempotent >= 1.0 && self.applied().is_none() {
            notes.push(format!(
                "Idempotent producers wrote {idempotent:.0}% of the bytes. Their batches are never \
                 merged, which does not affect the compression of segments."
            ));
        }
        if self.sample.batches().any(|(batch, _)| batch.arrival_ms.is_none()) {
            notes.push(
                "Some records have no timestamp, so only live traffic shows what merging saves."
                    .to_owned(),
            );
        }
        if self.sample.observed.is_some() && self.sampled_records() < RECORDS_MIN {
            notes.push("The sample is small. A longer --duration improves it.".to_owned());
        }
        if !self.sample.blocks.is_empty() && lacks_full_block(&self.sample) {
            notes.push("The partitions are short. Full segments will compress better.".to_owned());
        }
        notes
    }

    fn sampled_records(&self) -> usize {
        self.sample.batches().map(|(batch, _)| batch.records()).sum()
    }

    fn stored_bytes(&self) -> f64 {
        self.sample.total(|batch| batch.bytes.len())
    }

    fn saved_percent(&self, change: &Change) -> f64 {
        // Adding zero turns the negative zero of a rounding error into zero.
        rounded(100.0 * (1.0 - change.stored_bytes / self.stored_bytes())) + 0.0
    }

    /// Returns the percentage of the stored bytes that the selected batches have.
    fn percent(&self, is_selected: impl Fn(&Batch) -> bool) -> f64 {
        let bytes =
            self.sample.total(|batch| if is_selected(batch) { batch.bytes.len() } else { 0 });
        rounded(100.0 * bytes / self.stored_bytes())
    }

    fn idempotent_percent(&self) -> f64 {
        self.percent(|batch| batch.header.producer_id.is_some())
    }

    fn codecs(&self) -> BTreeMap<&'static str, f64> {
        (0..)
            .map_while(Codec::from_id)
            .map(|codec| (codec.name(), self.percent(|batch| batch.header.codec() == Ok(codec))))
            .filter(|(_, percent)| *percent > 0.0)
            .collect_tree()
    }

    /// Returns the 10th, 50th and 90th percentile of the stored size of a batch.
    fn batch_bytes(&self) -> [usize; 3] {
        let mut batches: Vec<_> = self.sample.batches().collect();
        batches.sort_shared_by_key(|(batch, _)| batch.bytes.len());

        [0.1, 0.5, 0.9].map(|quantile| {
            let mut remaining = self.sample.total(|_| 1) * quantile;
            let found = batches.iter().find(|(_, weight)| {
                remaining -= weight;
                remaining <= 0.0
            });
            found.map_or(0, |(batch, _)| batch.bytes.len())
        })
    }

    /// Returns the partition with the most records, and their ratio to the mean of all partitions.
    fn busiest(&self) -> (i32, f64) {
        let offsets = &self.sample.offsets;
        let (&index, _) =
            offsets.iter().max_by_key(|(_, count)| **count).expect("the sample has a partition");
        (index, self.sample.share(index) * offsets.len() as f64)
    }
}

fn rounded(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}

//! Reads a bounded sample of a topic's batches.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use millrace_blocks::block::BLOCK_BYTES;
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::error::CliError;
use millrace_cli_base::fetch::fetch;
use millrace_cli_base::offsets::{EARLIEST, LATEST, available_offsets};
use millrace_cli_base::output;
use millrace_cli_base::progress::Progress;
use millrace_cli_base::selector::indexes;
use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_engine::validate::DECOMPRESSED_BYTES_MAX;
use millrace_engine::{BatchEnd, BatchHeader, BatchIter, BatchView, Codec, OpenBatch};
use millrace_net::messages::metadata::MetadataResponseTopic;

use super::arrivals;

/// At most this many partitions are read.
const PARTITIONS_MAX: usize = 32;
/// The partitions of an idle topic share this many of its latest offsets.
const STORED_OFFSETS: usize = 64_000;
/// A whole block is read from at most this many partitions.
const BLOCKS_MAX: usize = 16;

/// A range of offsets for each partition index.
type Ranges = BTreeMap<i32, Range<i64>>;

pub(super) struct Batch {
    pub header: BatchHeader,
    /// The batch as it is stored.
    pub bytes: Bytes,
    /// The size of its uncompressed records.
    pub plain_bytes: usize,
    /// The estimated time of its arrival, from an arbitrary origin.
    pub arrival_ms: Option<f64>,
}

impl Batch {
    pub(super) fn new(view: &BatchView<'_>) -> Result<Self, CliError> {
        if !view.has_valid_crc() {
            return Err(damaged(&view.header, "CRC mismatch"));
        }

        let open = open(view)?;
        Ok(Self {
            header: open.header,
            bytes: Bytes::copy_from_slice(view.bytes),
            plain_bytes: open.body().len(),
            arrival_ms: None,
        })
    }

    pub(super) fn open(&self) -> Result<OpenBatch<'_>, CliError> {
        open(&BatchView::stored(&self.bytes).map_err(|error| damaged(&self.header, error))?)
    }

    pub(super) fn is_compressed(&self) -> bool {
        self.header.codec() != Ok(Codec::None)
    }

    /// Returns how much the batch counts toward the size of a sample.
    pub(super) fn sampled_bytes(&self) -> usize {
        self.plain_bytes.max(self.bytes.len())
    }

    /// Returns the number of records that a consumer receives.
    pub(super) fn records(&self) -> usize {
        if self.header.is_control() { 0 } else { self.header.record_count.max(0) as usize }
    }
}

fn open<'a>(view: &BatchView<'a>) -> Result<OpenBatch<'a>, CliError> {
    OpenBatch::open(view, DECOMPRESSED_BYTES_MAX).map_err(|error| damaged(&view.header, error))
}

pub(super) fn damaged(header: &BatchHeader, reason: impl std::fmt::Display) -> CliError {
    CliError::damaged(format!("the batch at offset {} is corrupt: {reason}", header.base_offset.0))
}

/// Consecutive batches of one partition.
pub(super) struct PartitionSample {
    pub index: i32,
    pub batches: Vec<Batch>,
    /// The number of the topic's batches that each of them represents.
    pub weight: f64,
}

pub(super) struct Sample {
    /// The length of the observation, or `None` if the sample is of records that were stored before.
    pub observed: Option<Duration>,
    /// The number of offsets that each available partition gained in that time, or else retains.
    pub offsets: BTreeMap<i32, u64>,
    /// The partitions that were read. Each has at least one record.
    pub partitions: Vec<PartitionSample>,
    /// The result of [`Self::read_blocks`].
    pub blocks: Vec<PartitionSample>,
}

impl Sample {
    /// The partitions share `bytes_max` uncompressed bytes. Each may exceed its share by one batch.
    pub(super) fn take(
        cluster: &mut Cluster,
        name: &str,
        duration: Duration,
        bytes_max: usize,
    ) -> Result<Self, CliError> {
        let mut progress = Progress::default();
        let (topic, ranges, observed) = observe(cluster, name, duration, &mut progress)?;
        let offsets: BTreeMap<_, _> =
            ranges.iter().map(|(index, range)| (*index, length(range))).collect_tree();
        let chosen = choose(&offsets, PARTITIONS_MAX);

        let mut partitions = Vec::new();
        for (&index, represented) in &chosen {
            progress.show(&format!("reading partition {index}"));
            let mut range = ranges[&index].clone();
            if observed.is_none() {
                range.start = range.start.max(range.end - (STORED_OFFSETS / chosen.len()) as i64);
            }

            let (mut batches, covered) =
                read(cluster, &topic, index, range, bytes_max / chosen.len()).map_err(|error| {
                    error.hint(format!("while reading {name} partition {index}"))
                })?;
            if batches.iter().all(|batch| batch.records() == 0) {
                continue;
            }

            let covered = length(&covered) as f64;
            let fraction = covered / offsets[&index] as f64;
            set_arrivals(&mut batches, observed.map(|time| time.as_secs_f64() * 1e3 * fraction));
            partitions.push(PartitionSample { index, batches, weight: represented / covered });
        }
        Ok(Self { observed, offsets, partitions, blocks: Vec::new() })
    }

    /// Reads the latest block's worth of some partitions, including records from before the
    /// observation. The few records of some seconds would compress much worse than a segment does.
    #[expect(clippy::cast_possible_truncation, reason = "the count is an estimate")]
    pub(super) fn read_blocks(
        &mut self,
        cluster: &mut Cluster,
        name: &str,
    ) -> Result<(), CliError> {
        let topic = cluster.topic(name, Cluster::NO_CREATE)?;
        let (ends, _) = available_offsets(cluster, &topic, &indexes(&topic), LATEST)?;
        let (starts, _) = available_offsets(cluster, &topic, &indexes(&topic), EARLIEST)?;
        let offset_bytes = self.total(Batch::sampled_bytes) / sum(&self.offsets);
        let block_offsets = (f64::from(BLOCK_BYTES) / offset_bytes).ceil() as i64;

        for (index, represented) in choose(&self.offsets, BLOCKS_MAX) {
            // The partition may have become unavailable or empty since it was sampled.
            let Some((&start, &end)) = starts.get(&index).zip(ends.get(&index)) else { continue };
            let range = start.max(end.saturating_sub(block_offsets))..end;
            let (batches, covered) = read(cluster, &topic, index, range, BLOCK_BYTES as usize)
                .map_err(|error| error.hint(format!("while reading {name} partition {index}")))?;

            if !batches.is_empty() {
                let weight = represented / length(&covered) as f64;
                self.blocks.push(PartitionSample { index, batches, weight });
            }
        }
        Ok(())
    }

    /// Returns each batch with its weight.
    pub(super) fn batches(&self) -> impl Iterator<Item = (&Batch, f64)> {
        self.partitions
            .iter()
            .flat_map(|partition| partition.batches.iter().map(|batch| (batch, partition.weight)))
    }

    /// Estimates the sum of a value over all batches that the sample represents.
    pub(super) fn total(&self, value: impl Fn(&Batch) -> usize) -> f64 {
        self.batches().map(|(batch, weight)| value(batch) as f64 * weight).sum()
    }

    /// Returns the fraction of the topic's offsets that a partition has.
    pub(super) fn share(&self, index: i32) -> f64 {
        self.offsets[&index] as f64 / sum(&self.offsets)
    }

    /// Returns the time in which the represented batches arrived, if it is known.
    pub(super) fn seconds(&self) -> Option<f64> {
        if let Some(observed) = self.observed {
            return Some(observed.as_secs_f64());
        }

        let busiest =
            self.partitions.iter().max_by_key(|partition| self.offsets[&partition.index])?;
        let first = busiest.batches.first()?;
        let last = busiest.batches.last()?;
        let seconds = (last.arrival_ms? - first.arrival_ms?) / 1e3;
        let covered = length(&(first.header.base_offset.0..last.header.base_offset.0)).max(1);
        (seconds > 0.0).then(|| seconds * self.offsets[&busiest.index] as f64 / covered as f64)
    }
}

fn length(range: &Range<i64>) -> u64 {
    range.end.saturating_sub(range.start).max(0) as u64
}

fn sum(offsets: &BTreeMap<i32, u64>) -> f64 {
    offsets.values().map(|count| *count as f64).sum()
}

/// Returns the offsets that arrive within `duration` and the exact time, or else the retained offsets.
fn observe(
    cluster: &mut Cluster,
    name: &str,
    duration: Duration,
    progress: &mut Progress,
) -> Result<(MetadataResponseTopic, Ranges, Option<Duration>), CliError> {
    let topic = cluster.topic(name, Cluster::NO_CREATE)?;
    let (before, _) = available_offsets(cluster, &topic, &indexes(&topic), LATEST)?;
    let started = Instant::now();
    while let Some(left) = duration.checked_sub(started.elapsed()) {
        progress.show(&format!("observing topic {name} for {:.0} s", left.as_secs_f64()));
        std::thread::sleep(left.min(Duration::from_secs(1)));
    }

    // The leaders may have changed meanwhile.
    let topic = cluster.topic(name, Cluster::NO_CREATE)?;
    let (ends, unavailable) = available_offsets(cluster, &topic, &indexes(&topic), LATEST)?;
    let elapsed = started.elapsed();
    match unavailable {
        Some(error) if ends.is_empty() => return Err(error),
        Some(error) => output::warn(&format!("unavailable partitions are omitted: {error}")),
        None => {}
    }

    let (starts, _) = available_offsets(cluster, &topic, &indexes(&topic), EARLIEST)?;
    let ranges_from = |firsts: &BTreeMap<i32, i64>| -> Ranges {
        let first = |index: &i32| Some(*firsts.get(index)?.max(starts.get(index)?));
        ends.iter().filter_map(|(index, end)| Some((*index, first(index)?..*end))).collect_tree()
    };
    let arrived = ranges_from(&before);
    if duration.is_zero() || arrived.values().all(Range::is_empty) {
        return Ok((topic, ranges_from(&starts), None));
    }
    Ok((topic, arrived, Some(elapsed)))
}

/// Returns the partitions to read, each with the number of offsets that it represents.
///
/// If there are too many, it takes those at equal steps through all offsets, so that a partition
/// with much of the traffic is never missed.
fn choose(offsets: &BTreeMap<i32, u64>, count_max: usize) -> BTreeMap<i32, f64> {
    let active = offsets.iter().filter(|(_, count)| **count > 0);
    let mut active: Vec<_> = active.map(|(index, count)| (*index, *count as f64)).collect();
    if active.len() <= count_max {
        return active.into_iter().collect_tree();
    }
    active.sort_shared_by(|a, b| a.1.total_cmp(&b.1));

    let step = sum(offsets) / count_max as f64;
    let mut until_next = step / 2.0;
    let mut chosen: BTreeMap<i32, f64> = BTreeMap::new();
    for (index, count) in active {
        until_next -= count;
        while until_next < 0.0 {
            *chosen.entry(index).or_default() += step;
            until_next += step;
        }
    }
    chosen
}

/// Reads the first batches of a range, and returns them with the offsets that they cover.
fn read(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
    index: i32,
    range: Range<i64>,
    mut bytes_left: usize,
) -> Result<(Vec<Batch>, Range<i64>), CliError> {
    let mut batches = Vec::new();
    let mut covered = range.start..range.start;
    loop {
        let offset = covered.end;
        let records = fetch(cluster, topic, index, offset)?;
        let mut views = BatchIter::new(&records);
        for view in views.by_ref().filter(|view| view.header.next_offset().0 > offset) {
            let batch = Batch::new(&view)?;
            covered.start = covered.start.min(batch.header.base_offset.0);
            covered.end = view.header.next_offset().0;
            bytes_left = bytes_left.saturating_sub(batch.sampled_bytes());
            batches.push(batch);

            if bytes_left == 0 || covered.end >= range.end {
                return Ok((batches, covered));
            }
        }

        if let Some(BatchEnd::Corrupt { error, .. }) = views.end() {
            return Err(CliError::damaged(format!("offset {}: {error}", covered.end)));
        }
        // Compaction or a truncation has removed the rest of the range.
        if covered.end == offset {
            return Ok((batches, covered));
        }
    }
}

fn set_arrivals(batches: &mut [Batch], observed_ms: Option<f64>) {
    let timestamps: Vec<_> = batches.iter().map(|batch| batch.header.max_timestamp).collect();
    let arrivals = arrivals::estimate(&timestamps, observed_ms).unwrap_or_default();
    for (batch, ms) in batches.iter_mut().zip(arrivals) {
        batch.arrival_ms = Some(ms);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use millrace_engine::{BatchBuilder, BatchSpec};

    use super::*;

    /// Returns a batch of one record that arrived at its timestamp.
    pub(in crate::topic::analyze) fn batch(timestamp: i64, value_bytes: usize) -> Batch {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(timestamp, None, Some(&vec![b'x'; value_bytes]), &[]);
        let batch = Batch::new(&BatchView::first(&builder.build().unwrap()).unwrap()).unwrap();
        Batch { arrival_ms: Some(timestamp as f64), ..batch }
    }

    #[test]
    fn a_hot_partition_among_many_is_chosen_with_its_weight() {
        let mut offsets: BTreeMap<_, _> = (0..=1_600).map(|index| (index, 1)).collect();
        offsets.insert(777, 1_600);

        let chosen = choose(&offsets, PARTITIONS_MAX);
        assert_eq!(chosen.len(), 1 + PARTITIONS_MAX / 2);
        assert_eq!(chosen.get(&777), Some(&1_600.0));
    }
}

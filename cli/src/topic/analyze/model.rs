//! Encodes sampled batches as a leader with other settings would, and measures the result.

use millrace_engine::compression::Level;
use millrace_engine::merge::{MERGED_BYTES_MAX, SMALL_BYTES_MAX};
use millrace_engine::{BatchBuilder, BatchSpec, Codec};

use super::sample::{Batch, damaged};
use crate::error::CliError;

/// The settings of the modeled leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Leader {
    pub codec: Codec,
    pub level: Level,
    /// The merge window. Zero turns merging off.
    pub window_ms: f64,
}

impl Leader {
    /// Returns the bytes that this leader would store for consecutive batches of a partition.
    pub(super) fn stored_bytes(self, mut batches: &[Batch]) -> Result<usize, CliError> {
        let mut bytes = 0;
        let mut previous_ms = None;
        while !batches.is_empty() {
            // A batch that follows a silence opens no window.
            let is_alone = previous_ms
                .zip(batches[0].arrival_ms)
                .is_some_and(|(previous, ms): (f64, f64)| ms - previous > self.window_ms);
            let count = if is_alone { 1 } else { self.merged_count(batches) };
            previous_ms = batches[count - 1].arrival_ms;

            let (merged, rest) = batches.split_at(count);
            bytes += self.encoded_bytes(merged)?;
            batches = rest;
        }
        Ok(bytes)
    }

    /// Returns how many of the first batches become one batch.
    fn merged_count(self, batches: &[Batch]) -> usize {
        let Some(opened_ms) = batches[0].arrival_ms else { return 1 };

        let mut plain_bytes = 0;
        let merged = batches.iter().take_while(|batch| {
            plain_bytes += batch.plain_bytes;
            can_merge(batch)
                && plain_bytes <= MERGED_BYTES_MAX
                && batch.arrival_ms.is_some_and(|ms| ms - opened_ms < self.window_ms)
        });
        merged.count().max(1)
    }

    fn encoded_bytes(self, batches: &[Batch]) -> Result<usize, CliError> {
        if let [batch] = batches
            && (batch.records() == 0 || batch.header.codec() == Ok(self.codec))
        {
            return Ok(batch.bytes.len());
        }

        let spec = BatchSpec { codec: self.codec, level: self.level, ..BatchSpec::default() };
        let mut builder = BatchBuilder::new(spec);
        for batch in batches {
            for entry in batch.open()?.records() {
                let entry = entry.map_err(|error| damaged(&batch.header, error))?;
                let record = entry.record;
                let headers: Vec<_> = record.headers.iter().collect();
                builder.append(entry.timestamp, record.key, record.value, &headers);
            }
        }
        Ok(builder.build().map_err(|error| CliError::refused(error.to_string()))?.len())
    }
}

pub(super) fn can_merge(batch: &Batch) -> bool {
    !batch.header.producer_id.is_some() && batch.plain_bytes <= SMALL_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use millrace_engine::ProducerId;

    use super::*;
    use crate::topic::analyze::sample::tests::batch;

    #[test]
    fn a_modeled_merge_ends_at_the_window_the_size_limits_and_a_producer_id() {
        let leader = Leader { codec: Codec::Zstd, level: None, window_ms: 100.0 };
        let mut batches = [0, 0, 99, 100].map(|ms| batch(ms, 10));
        assert_eq!(leader.merged_count(&batches), 3);
        assert_eq!(Leader { window_ms: 0.0, ..leader }.merged_count(&batches), 1);

        batches[2].header.producer_id = ProducerId(7);
        assert_eq!(leader.merged_count(&batches), 2);
        batches[1] = batch(0, SMALL_BYTES_MAX);
        assert_eq!(leader.merged_count(&batches), 1);

        let burst = [0; 40].map(|ms| batch(ms, MERGED_BYTES_MAX / 32));
        assert_eq!(leader.merged_count(&burst), 31);
    }
}

//! Encodes sampled batches as a leader with other settings would, and measures the result.

use bytes::Bytes;
use millrace_cli_base::error::CliError;
use millrace_engine::compression::Level;
use millrace_engine::merge::{MERGED_BYTES_MAX, SMALL_BYTES_MAX};
use millrace_engine::{BatchBuilder, BatchSpec, Codec};

use super::sample::{Batch, damaged};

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
    pub(super) fn stored_bytes(self, all: &[Batch]) -> Result<usize, CliError> {
        // The other batches are assumed to have their own connections, so they end no window.
        let (small, others): (Vec<_>, Vec<_>) = all.iter().partition(|batch| can_merge(batch));
        let mut bytes = 0;
        for batch in others {
            bytes += self.encoded_bytes(&[batch])?;
        }

        let mut batches = &small[..];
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
    fn merged_count(self, batches: &[&Batch]) -> usize {
        let Some(opened_ms) = batches[0].arrival_ms else { return 1 };

        let mut plain_bytes = 0;
        let merged = batches.iter().take_while(|batch| {
            plain_bytes += batch.plain_bytes;
            plain_bytes <= MERGED_BYTES_MAX
                && batch.arrival_ms.is_some_and(|ms| ms - opened_ms < self.window_ms)
        });
        merged.count().max(1)
    }

    fn encoded_bytes(self, batches: &[&Batch]) -> Result<usize, CliError> {
        if let [batch] = batches
            && (batch.records() == 0 || batch.header.codec() == Ok(self.codec))
        {
            return Ok(batch.bytes.len());
        }

        let spec = BatchSpec { codec: self.codec, level: self.level, ..BatchSpec::default() };
        Ok(encode(spec, batches)?.len())
    }
}

/// Builds one batch with the records of several.
pub(super) fn encode(spec: BatchSpec, batches: &[&Batch]) -> Result<Bytes, CliError> {
    let mut builder = BatchBuilder::new(spec);
    for batch in batches {
        for entry in batch.open()?.records() {
            let entry = entry.map_err(|error| damaged(&batch.header, error))?;
            let record = entry.record;
            let headers: Vec<_> = record.headers.iter().collect();
            builder.append(entry.timestamp, record.key, record.value, &headers);
        }
    }
    builder.build().map_err(|error| CliError::refused(error.to_string()))
}

pub(super) fn can_merge(batch: &Batch) -> bool {
    !batch.header.producer_id.is_some() && batch.plain_bytes <= SMALL_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use millrace_engine::ProducerId;

    use super::*;
    use crate::topic::analyze::sample::tests::batch;

    const LEADER: Leader = Leader { codec: Codec::Zstd, level: None, window_ms: 100.0 };

    #[test]
    fn a_modeled_merge_ends_at_the_window_and_the_size_limit() {
        let batches = [0, 0, 99, 100].map(|ms| batch(ms, 10));
        assert_eq!(LEADER.merged_count(&batches.each_ref()), 3);
        assert_eq!(Leader { window_ms: 0.0, ..LEADER }.merged_count(&batches.each_ref()), 1);

        let burst = [0; 40].map(|ms| batch(ms, MERGED_BYTES_MAX / 32));
        assert_eq!(LEADER.merged_count(&burst.each_ref()), 31);
    }

    #[test]
    fn idempotent_and_large_batches_pass_a_modeled_window() {
        let mut batches = [10, 10, SMALL_BYTES_MAX, 10].map(|bytes| batch(0, bytes));
        batches[1].header.producer_id = ProducerId(7);

        let [first, idempotent, large, last] = &batches;
        let appends = [&[first, last][..], &[idempotent], &[large]];
        let expected: usize =
            appends.iter().map(|parts| LEADER.encoded_bytes(parts).unwrap()).sum();
        assert_eq!(LEADER.stored_bytes(&batches).unwrap(), expected);
    }
}

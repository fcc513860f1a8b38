//! Compresses sampled batches in blocks, as a replica does with a closed segment.

use bytes::Bytes;
use millrace_blocks::block::{self, BLOCK_BYTES};
use millrace_cli_base::error::CliError;
use millrace_engine::batch::HEADER_BYTES;
use millrace_engine::{BatchSpec, ProducerStamp};

use super::model::encode;
use super::sample::{Batch, Sample};

/// Storing batches without their codec is offered only if it at most doubles the traffic.
const TRAFFIC_FACTOR_MAX: f64 = 2.0;

/// The form in which batches enter a segment that is compressed later.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Input {
    Unchanged,
    /// With `compression.type=uncompressed`. A codec hides what small batches have in common.
    Uncompressed,
}

/// Returns whether the topic's batches have a codec that gains little.
pub(super) fn has_weak_codec(sample: &Sample) -> bool {
    let plain = sample.total(|batch| HEADER_BYTES + batch.plain_bytes);
    sample.batches().any(|(batch, _)| batch.is_compressed())
        && plain <= sample.total(|batch| batch.bytes.len()) * TRAFFIC_FACTOR_MAX
}

/// Returns whether all partitions are too short to compress as well as they later will.
pub(super) fn lacks_full_block(sample: &Sample) -> bool {
    sample.blocks.iter().all(|partition| {
        partition.batches.iter().map(Batch::sampled_bytes).sum::<usize>() < BLOCK_BYTES as usize / 4
    })
}

/// Predicts the size of all batches that the sample represents, in compressed segments.
pub(super) fn stored_bytes(sample: &Sample, input: Input) -> Result<f64, CliError> {
    let mut before = 0.0;
    let mut after = 0.0;
    for partition in &sample.blocks {
        let mut segment = Vec::new();
        for batch in &partition.batches {
            before += batch.bytes.len() as f64 * partition.weight;
            segment.extend_from_slice(&appended(batch, input)?);
        }
        after += compressed_bytes(&segment) as f64 * partition.weight;
    }
    Ok(sample.total(|batch| batch.bytes.len()) * after / before)
}

fn appended(batch: &Batch, input: Input) -> Result<Bytes, CliError> {
    if input == Input::Unchanged || !batch.is_compressed() || batch.records() == 0 {
        return Ok(batch.bytes.clone());
    }

    let header = &batch.header;
    let producer = ProducerStamp {
        id: header.producer_id,
        epoch: header.producer_epoch,
        base_sequence: header.base_sequence,
    };
    encode(BatchSpec { base_offset: header.base_offset, producer, ..Default::default() }, &[batch])
}

/// A replica leaves a segment as it is if it hardly shrinks, or if no block can hold a batch.
fn compressed_bytes(segment: &[u8]) -> u64 {
    let original = segment.len() as u64;
    let mut stored = 0;
    let mut rest = segment;
    while !rest.is_empty() {
        let Ok((header, _)) = block::encode(rest) else { return original };
        stored += u64::from(header.stored_bytes());
        rest = &rest[header.original_bytes() as usize..];
    }
    if block::is_worthwhile(original, stored) { stored } else { original }
}

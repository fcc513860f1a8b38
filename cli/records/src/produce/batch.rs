//! A record batch, with the input line number of each record.
//!
//! A batch is built once and may be sent several times. Its producer id and sequence number are
//! written at each send, because the sequence number changes if an earlier batch is rejected.

use std::time::Instant;

use bytes::Bytes;
use millrace_cli_base::error::CliError;
use millrace_engine::batch::{ATTRIBUTES_AT, HEADER_BYTES};
use millrace_engine::crc::crc32c;
use millrace_engine::{
    BatchBuilder, BatchSpec, BatchView, Codec, Header, OpenBatch, ProducerStamp,
};

/// A batch that is still accepting records.
#[derive(Debug)]
pub(super) struct PendingBatch {
    builder: BatchBuilder,
    lines: Vec<u64>,
    /// When the first record was added.
    pub(super) since: Instant,
}

/// A finished batch.
#[derive(Debug)]
pub(super) struct Batch {
    bytes: Bytes,
    /// The line number of each record, starting at 1.
    pub(super) lines: Vec<u64>,
    /// When the first record was added.
    pub(super) since: Instant,
    /// The producer id and sequence number with which it was sent, or `None` if the broker cannot
    /// have it.
    pub(super) stamp: Option<ProducerStamp>,
}

impl PendingBatch {
    pub(super) fn new(codec: Codec, since: Instant) -> Self {
        let spec = BatchSpec { codec, ..BatchSpec::default() };
        Self { builder: BatchBuilder::new(spec), lines: Vec::new(), since }
    }

    /// Adds the record of a line, with the timestamp `at_ms`.
    pub(super) fn add(
        &mut self,
        line: u64,
        at_ms: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[Header<'_>],
    ) {
        self.builder.append(at_ms, key, value, headers);
        self.lines.push(line);
    }

    /// Returns the uncompressed size so far.
    pub(super) const fn bytes(&self) -> usize {
        self.builder.uncompressed_bytes()
    }

    /// Returns the line number of the first record.
    pub(super) fn first_line(&self) -> Option<u64> {
        self.lines.first().copied()
    }

    /// Finishes and compresses the batch.
    pub(super) fn seal(self) -> Result<Batch, CliError> {
        let bytes = self
            .builder
            .build()
            .map_err(|error| CliError::refused(format!("--compression: {error}")))?;
        Ok(Batch { bytes, lines: self.lines, since: self.since, stamp: None })
    }
}

impl Batch {
    /// Returns the size on the wire.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn records(&self) -> u64 {
        self.lines.len() as u64
    }

    /// Returns the bytes to send, with the producer id and sequence number in the header if there
    /// are any.
    pub(super) fn stamped(&self) -> Bytes {
        let Some(stamp) = self.stamp.filter(|stamp| stamp.id.is_some()) else {
            return self.bytes.clone();
        };

        let mut header = self.view().header;
        header.producer_id = stamp.id;
        header.producer_epoch = stamp.epoch;
        header.base_sequence = stamp.base_sequence;

        // The CRC covers the changed fields, so the header is written before and after computing it.
        let mut bytes = self.bytes.to_vec();
        bytes[..HEADER_BYTES].copy_from_slice(&header.encode());
        header.crc = crc32c(&bytes[ATTRIBUTES_AT..]);
        bytes[..HEADER_BYTES].copy_from_slice(&header.encode());
        bytes.into()
    }

    /// Returns the combined key and value size of each record.
    pub(super) fn sizes(&self) -> Vec<usize> {
        let mut sizes = Vec::new();
        self.for_each_record(|_, record| {
            sizes.push(record.key.map_or(0, <[u8]>::len) + record.value.map_or(0, <[u8]>::len));
        });
        sizes
    }

    /// Builds a batch of the records whose index satisfies `keep`. Returns `None` if there are
    /// none.
    pub(super) fn subset(&self, keep: impl Fn(usize) -> bool) -> Result<Option<Self>, CliError> {
        let codec = self.view().header.codec().unwrap_or(Codec::None);
        let mut subset = PendingBatch::new(codec, self.since);
        let base = self.view().header.base_timestamp;
        self.for_each_record(|index, record| {
            if keep(index) {
                let headers: Vec<Header<'_>> = record.headers.iter().collect();
                let timestamp = base.wrapping_add(record.timestamp_delta);
                subset.add(self.lines[index], timestamp, record.key, record.value, &headers);
            }
        });
        if subset.lines.is_empty() { Ok(None) } else { subset.seal().map(Some) }
    }

    fn view(&self) -> BatchView<'_> {
        BatchView::first(&self.bytes).expect("this process built the batch")
    }

    fn for_each_record(&self, mut visit: impl FnMut(usize, millrace_engine::Record<'_>)) {
        let open = OpenBatch::open(&self.view(), usize::MAX).expect("this process built the batch");
        for (index, record) in open.records().enumerate() {
            visit(index, record.expect("this process built the batch").record);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use millrace_engine::ProducerId;

    /// Builds lines 1 to 5. Line N has a one-byte key, a value of N bytes and timestamp 1000 + N.
    fn batch(codec: Codec) -> Batch {
        let mut pending = PendingBatch::new(codec, Instant::now());
        let headers = [Header { key: b"h", value: None }];
        for line in 1..=5 {
            let value = vec![b'x'; usize::try_from(line).expect("small")];
            pending.add(line, 1_000 + line as i64, Some(b"k"), Some(&value), &headers);
        }
        pending.seal().expect("all codecs are in")
    }

    #[test]
    fn subset_keeps_its_records_and_line_numbers() {
        for codec in [Codec::None, Codec::Zstd] {
            let subset = batch(codec).subset(|index| index % 2 == 1).expect("built").expect("two");
            assert_eq!(subset.lines, [2, 4]);
            assert_eq!(subset.sizes(), [3, 5]);
            assert_eq!(subset.view().header.codec(), Ok(codec));
            assert_eq!(subset.view().header.max_timestamp, 1_004);
            assert!(subset.subset(|_| false).expect("built").is_none());
        }
    }

    #[test]
    fn stamping_updates_the_header_and_the_crc() {
        let mut batch = batch(Codec::None);
        assert!(BatchView::first(&batch.stamped()).expect("a batch").header.base_sequence < 0);

        batch.stamp = Some(ProducerStamp { id: ProducerId(7), epoch: 1, base_sequence: 9 });
        let bytes = batch.stamped();
        let view = BatchView::first(&bytes).expect("a batch");
        assert!(view.has_valid_crc());
        // The five records have the sequence numbers 9 to 13.
        assert_eq!((view.header.producer_id, view.header.last_sequence()), (ProducerId(7), 13));
    }
}

//! The records of one request, and which lines they were.
//!
//! A batch is built once and sent as often as it takes. What stands in its header about the
//! producer is written at each sending, for a batch moves up when one before it is refused.

use std::time::Instant;

use bytes::Bytes;
use millrace_engine::batch::{ATTRIBUTES_AT, HEADER_BYTES};
use millrace_engine::crc::crc32c;
use millrace_engine::{
    BatchBuilder, BatchSpec, BatchView, Codec, Header, OpenBatch, ProducerStamp,
};

use crate::error::CliError;

/// Records that gather.
#[derive(Debug)]
pub(super) struct Gathering {
    builder: BatchBuilder,
    lines: Vec<u64>,
    /// Since when the first one waits.
    pub(super) since: Instant,
}

/// See the file's head.
#[derive(Debug)]
pub(super) struct Batch {
    bytes: Bytes,
    /// Each record's line, from 1.
    pub(super) lines: Vec<u64>,
    /// Since when its oldest record waits.
    pub(super) since: Instant,
    /// As what it was sent; none if the broker certainly does not have it.
    pub(super) stamp: Option<ProducerStamp>,
}

impl Gathering {
    /// Nothing yet.
    pub(super) fn new(codec: Codec, since: Instant) -> Self {
        let spec = BatchSpec { codec, ..BatchSpec::default() };
        Self { builder: BatchBuilder::new(spec), lines: Vec::new(), since }
    }

    /// Adds the record of a line.
    ///
    /// - `at_ms`: its time, ms since 1970.
    pub(super) fn add(
        &mut self,
        line: u64,
        at_ms: i64,
        (key, value): (Option<&[u8]>, Option<&[u8]>),
        headers: &[Header<'_>],
    ) {
        self.builder.append(at_ms, key, value, headers);
        self.lines.push(line);
    }

    /// Bytes so far, not packed.
    pub(super) const fn bytes(&self) -> usize {
        self.builder.bytes_plain()
    }

    /// The line of its first record.
    pub(super) fn first_line(&self) -> Option<u64> {
        self.lines.first().copied()
    }

    /// Makes it a batch.
    pub(super) fn seal(self) -> Result<Batch, CliError> {
        let bytes = self
            .builder
            .build()
            .map_err(|error| CliError::refused(format!("--compression: {error}")))?;
        Ok(Batch { bytes, lines: self.lines, since: self.since, stamp: None })
    }
}

impl Batch {
    /// Its length as it is sent.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// How many records it has.
    pub(super) fn records(&self) -> u64 {
        self.lines.len() as u64
    }

    /// The batch with its producer in the header, if it has one.
    pub(super) fn stamped(&self) -> Bytes {
        let Some(stamp) = self.stamp.filter(|stamp| stamp.id.is_some()) else {
            return self.bytes.clone();
        };
        let mut header = self.view().header;
        header.producer_id = stamp.id;
        header.producer_epoch = stamp.epoch;
        header.base_sequence = stamp.base_sequence;
        let mut bytes = self.bytes.to_vec();
        bytes[..HEADER_BYTES].copy_from_slice(&header.encode());
        header.crc = crc32c(&bytes[ATTRIBUTES_AT..]);
        bytes[..HEADER_BYTES].copy_from_slice(&header.encode());
        bytes.into()
    }

    /// Bytes of each record's key and value.
    pub(super) fn sizes(&self) -> Vec<usize> {
        let mut sizes = Vec::new();
        self.each(|_, record| {
            sizes.push(record.key.map_or(0, <[u8]>::len) + record.value.map_or(0, <[u8]>::len));
        });
        sizes
    }

    /// A batch of those records that `keep` says yes to, by their index; none without any.
    pub(super) fn part(&self, keep: impl Fn(usize) -> bool) -> Result<Option<Self>, CliError> {
        let codec = self.view().header.codec().unwrap_or(Codec::None);
        let mut part = Gathering::new(codec, self.since);
        let base = self.view().header.base_timestamp;
        self.each(|index, record| {
            if keep(index) {
                let headers: Vec<Header<'_>> = record.headers.iter().collect();
                let pair = (record.key, record.value);
                part.add(self.lines[index], base + record.timestamp_delta, pair, &headers);
            }
        });
        if part.lines.is_empty() { Ok(None) } else { part.seal().map(Some) }
    }

    fn view(&self) -> BatchView<'_> {
        BatchView::first(&self.bytes).expect("built here")
    }

    fn each(&self, mut see: impl FnMut(usize, millrace_engine::Record<'_>)) {
        let open = OpenBatch::open(&self.view(), usize::MAX).expect("packed here");
        for (index, record) in open.records().enumerate() {
            see(index, record.expect("built here").record);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use millrace_engine::ProducerId;

    fn batch(codec: Codec) -> Batch {
        let mut gathering = Gathering::new(codec, Instant::now());
        let headers = [Header { key: b"h", value: None }];
        for line in 1..=5 {
            let value = vec![b'x'; usize::try_from(line).expect("small")];
            gathering.add(line, 1_000 + line as i64, (Some(b"k"), Some(&value)), &headers);
        }
        gathering.seal().expect("all codecs are in")
    }

    #[test]
    fn a_part_has_the_records_that_were_kept_and_knows_their_lines() {
        for codec in [Codec::None, Codec::Zstd] {
            let part = batch(codec).part(|index| index % 2 == 1).expect("built").expect("two");
            assert_eq!(part.lines, [2, 4]);
            assert_eq!(part.sizes(), [3, 5]);
            assert_eq!(part.view().header.codec(), Ok(codec));
            assert_eq!(part.view().header.max_timestamp, 1_004);
            assert!(part.part(|_| false).expect("built").is_none());
        }
    }

    #[test]
    fn a_stamp_changes_the_header_and_keeps_the_checksum_right() {
        let mut batch = batch(Codec::None);
        assert!(BatchView::first(&batch.stamped()).expect("a batch").header.base_sequence < 0);
        batch.stamp = Some(ProducerStamp { id: ProducerId(7), epoch: 1, base_sequence: 9 });
        let bytes = batch.stamped();
        let view = BatchView::first(&bytes).expect("a batch");
        assert!(view.is_crc_right());
        assert_eq!((view.header.producer_id, view.header.last_sequence()), (ProducerId(7), 13));
    }
}

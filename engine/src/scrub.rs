//! Finds corrupt batches in a segment, and computes a repair from another replica's batches.
//!
//! Both are pure functions over chunks of the file, and the caller does the I/O. A repair
//! overwrites the corrupt bytes in place, so every batch keeps its position and the indexes stay
//! valid. A crash during a repair leaves the same range corrupt, and the next scrub finds it again.

use bytes::Bytes;

use crate::Offset;
use crate::batch::HEADER_BYTES;
use crate::batch::walk::{BatchEnd, BatchIter, BatchView};
use crate::legacy::{is_message, stored_header};

/// The size of each read in bytes, unless a batch is larger.
const CHUNK_BYTES: u32 = 512 << 10;
/// A batch length above this is treated as corrupt and not read.
const BATCH_BYTES_MAX: u32 = 256 << 20;

/// The reason for a batch whose header is intact, so that clients can detect and skip it.
pub const CRC_MISMATCH: &str = "a CRC mismatch";

/// The written part of a segment. Compaction and truncation change this description.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentExtent {
    /// The segment's base offset.
    pub base: Offset,
    /// The base offset of the next segment, or the written end of the log.
    pub end: Offset,
    /// The segment's length in bytes.
    pub bytes: u64,
    /// Whether the log appends to the segment.
    pub is_active: bool,
    pub(crate) generation: u32,
}

/// A boundary between batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Boundary {
    /// The byte position in the segment file.
    pub position: u64,
    /// The offset after the preceding batch.
    pub offset: Offset,
}

/// Corrupt bytes in a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Damage {
    /// Everything before this boundary is intact.
    pub from: Boundary,
    /// A description of the corruption.
    pub reason: &'static str,
}

/// The progress of verifying one segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scrub {
    segment: SegmentExtent,
    next: Boundary,
    /// The start of the last batch, if it skipped offsets. No checksum covers a base offset, so
    /// only the following batch shows whether compaction left the gap.
    gap: Option<Boundary>,
    chunk_bytes: u32,
}

impl Scrub {
    /// Starts at the segment's first byte.
    pub const fn new(segment: SegmentExtent) -> Self {
        Self::at(segment, Boundary { position: 0, offset: segment.base })
    }

    /// Starts at a boundary within the segment.
    pub const fn at(segment: SegmentExtent, next: Boundary) -> Self {
        Self { segment, next, gap: None, chunk_bytes: CHUNK_BYTES }
    }

    /// The segment that is verified.
    pub const fn segment(&self) -> SegmentExtent {
        self.segment
    }

    /// Everything before this boundary is verified.
    pub const fn boundary(&self) -> Boundary {
        self.next
    }

    /// The length of the next read, at [`Self::boundary`]; 0 once the whole segment is verified.
    pub fn read_bytes(&self) -> u32 {
        u32::try_from(self.left()).unwrap_or(u32::MAX).min(self.chunk_bytes)
    }

    const fn left(&self) -> u64 {
        self.segment.bytes.saturating_sub(self.next.position)
    }

    /// Verifies the whole batches in the bytes that were read.
    pub fn verify(mut self, chunk: &[u8]) -> Result<Self, Damage> {
        let mut batches = BatchIter::new(chunk);
        for view in &mut batches {
            let header = &view.header;
            if !view.has_valid_crc() {
                return Err(Damage { from: self.next, reason: CRC_MISMATCH });
            }
            let is_in_order = header.base_offset >= self.next.offset
                && header.base_offset < self.segment.end
                && header.next_offset() <= self.segment.end;
            if !is_in_order && !is_message(view.bytes) {
                // No CRC covers a base offset, so a previous batch that skipped offsets is suspect
                // too.
                let from = self.gap.unwrap_or(self.next);
                return Err(Damage { from, reason: "an invalid offset" });
            }

            self.gap = (header.base_offset > self.next.offset).then_some(self.next);
            let position = self.next.position + view.bytes.len() as u64;
            self.next = Boundary { position, offset: header.next_offset() };
        }

        if batches.position() > 0 {
            // If the rest is corrupt, the next chunk starts with it.
            return Ok(Self { chunk_bytes: CHUNK_BYTES, ..self });
        }

        // The chunk has no whole batch, so the next one is either corrupt or larger than the chunk.
        if chunk.is_empty() {
            return Err(Damage { from: self.next, reason: "the file ends early" });
        }
        let Some(BatchEnd::Torn { batch_bytes: Some(bytes), .. }) = batches.end() else {
            return Err(Damage { from: self.next, reason: "an invalid batch header" });
        };
        let is_plausible = |bytes: &u32| {
            (self.chunk_bytes + 1..=BATCH_BYTES_MAX).contains(bytes)
                && u64::from(*bytes) <= self.left()
        };
        match u32::try_from(bytes) {
            Ok(chunk_bytes) if is_plausible(&chunk_bytes) => Ok(Self { chunk_bytes, ..self }),
            Ok(_) | Err(_) => {
                Err(Damage { from: self.next, reason: "a batch that exceeds the file" })
            }
        }
    }
}

/// Another replica's batches, and the local bytes that they may replace.
#[derive(Debug)]
pub struct Repair {
    /// The corrupt segment.
    pub segment: SegmentExtent,
    /// Where the corruption starts.
    pub from: Boundary,
    /// What a fetch at `from.offset` returned.
    pub fetched: Bytes,
    /// The local file from `from.position` on. It is one header longer than `fetched`, if the
    /// segment has that much data.
    pub local: Bytes,
    /// The local high watermark. Replicas may differ above it.
    pub high_watermark: Offset,
    /// Whether the log was never compacted, so that its batches are identical on all replicas.
    pub is_uncompacted: bool,
}

impl Repair {
    /// The bytes to write at `from.position`, or `None` if the fetched batches do not fit there.
    ///
    /// Replicas compact independently. So the result must end exactly where the next local batch
    /// starts or where the segment ends, unless the log was never compacted.
    pub fn patch(self) -> Option<Bytes> {
        let room = self.segment.bytes.saturating_sub(self.from.position);
        let limit = self.segment.end.min(self.high_watermark);
        let mut batches =
            BatchIter::new(&self.fetched).take_while(BatchView::has_valid_crc).peekable();

        let mut length = 0;
        let mut offset = self.from.offset;
        let mut is_identical = self.is_uncompacted;
        while let Some(view) = batches.next() {
            let header = view.header;
            let end = view.position + view.bytes.len();
            if header.base_offset < offset || header.next_offset() > limit || end as u64 > room {
                return None;
            }

            is_identical &= header.base_offset == offset;
            length = end;
            offset = header.next_offset();

            let next_base = batches.peek().map_or(offset, |next| next.header.base_offset);
            // The patch may end here if the segment ends, or continues with the replica's next
            // batch.
            let is_aligned = if length as u64 == room {
                next_base >= self.segment.end
            } else {
                let local = self.local.get(length..).and_then(|rest| stored_header(rest).ok());
                local.is_some_and(|local| local.base_offset == next_base)
            };
            if is_aligned && self.differs(length) {
                return Some(self.fetched.slice(..length));
            }
        }

        if is_identical && self.differs(length) { Some(self.fetched.slice(..length)) } else { None }
    }

    fn differs(&self, length: usize) -> bool {
        self.local.get(..length) != self.fetched.get(..length)
    }

    /// Returns how many local bytes [`Self::patch`] needs for `fetched` bytes from the replica.
    pub fn local_bytes(fetched: usize) -> u32 {
        u32::try_from(fetched + HEADER_BYTES).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builder::{BatchBuilder, BatchSpec};

    /// One batch of one record for each offset and value length.
    fn batches(specs: &[(i64, usize)]) -> Vec<u8> {
        let build = |(base, bytes): &(i64, usize)| {
            let spec = BatchSpec { base_offset: Offset(*base), ..BatchSpec::default() };
            let mut builder = BatchBuilder::new(spec);
            builder.append(1, None, Some(&vec![7; *bytes]), &[]);
            builder.build().unwrap()
        };
        specs.iter().flat_map(build).collect()
    }

    fn segment_of(file: &[u8]) -> SegmentExtent {
        SegmentExtent {
            base: Offset(0),
            end: Offset(4),
            bytes: file.len() as u64,
            is_active: false,
            generation: 0,
        }
    }

    fn scrub(file: &[u8]) -> Result<(), Damage> {
        let mut scrub = Scrub::new(segment_of(file));
        while scrub.read_bytes() > 0 {
            let position = usize::try_from(scrub.boundary().position).unwrap();
            scrub = scrub.verify(&file[position..][..scrub.read_bytes() as usize])?;
        }
        Ok(())
    }

    /// Repairs the first damage from a replica. False if it does not fit.
    fn repair(file: &mut [u8], replica: &[u8], is_uncompacted: bool) -> bool {
        let from = scrub(file).expect_err("it is corrupt").from;
        let position = usize::try_from(from.position).unwrap();
        let first = BatchIter::new(replica).find(|batch| batch.header.next_offset() > from.offset);

        let repair = Repair {
            segment: segment_of(file),
            from,
            fetched: Bytes::copy_from_slice(
                &replica[first.map_or(replica.len(), |batch| batch.position)..],
            ),
            local: Bytes::copy_from_slice(&file[position..]),
            high_watermark: Offset(9),
            is_uncompacted,
        };

        let Some(patch) = repair.patch() else { return false };
        file[position..][..patch.len()].copy_from_slice(&patch);
        true
    }

    #[test]
    fn every_flipped_bit_outside_the_leader_epoch_is_found_and_repaired() {
        let intact = batches(&[(0, 10), (1, 10), (2, 10), (3, 10)]);
        assert_eq!(scrub(&intact), Ok(()));

        let batch_bytes = intact.len() / 4;
        for at in (0..intact.len()).filter(|at| !(12..16).contains(&(at % batch_bytes))) {
            for bit in 0..8 {
                let mut file = intact.clone();
                file[at] ^= 1 << bit;
                assert!(repair(&mut file, &intact, false), "byte {at}, bit {bit}");
                assert_eq!(file, intact, "byte {at}, bit {bit}");
            }
        }
    }

    #[test]
    fn batches_larger_than_a_chunk_and_gaps_are_intact() {
        assert_eq!(scrub(&batches(&[(0, 10), (2, 600 << 10), (3, 10)])), Ok(()));
    }

    #[test]
    fn a_replica_that_is_compacted_differently_or_corrupt_too_changes_nothing() {
        let mut file = batches(&[(0, 10), (1, 10), (2, 10), (3, 10)]);
        // Byte 70 is in the first batch's record.
        file[70] ^= 1;
        let corrupt = file.clone();

        for replica in [batches(&[(1, 10), (2, 10), (3, 10)]), batches(&[(0, 5), (1, 10)]), corrupt]
        {
            assert!(!repair(&mut file, &replica, false));
        }
    }

    #[test]
    fn damage_that_is_longer_than_one_fetch_is_repaired_in_steps() {
        let intact = batches(&[(0, 10), (1, 10), (2, 10), (3, 10)]);
        let mut file = vec![0; intact.len()];

        assert!(repair(&mut file, &intact[..intact.len() / 2], true));
        assert!(repair(&mut file, &intact, true));
        assert_eq!(file, intact);
    }
}

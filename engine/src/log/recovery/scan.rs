//! Scans a segment batch by batch in chunks of limited size, and verifies every CRC.
//!
//! The scanner does no I/O: it requests byte ranges, is fed the data, and reports the batches that
//! it finds. A batch larger than a chunk is checksummed incrementally, so a corrupt length field
//! cannot increase memory use.
//!
//! - A batch with a CRC mismatch is reported as damaged if a valid batch follows. Otherwise the
//!   scan ends at it.
//! - A hole or an incomplete batch ends the scan.
//! - An invalid header ends the scan, which may then search for the next valid batch.
//!
//! A torn write or a power loss ends the log, but later corruption does not (see `search.rs`).

use super::search::{Hit, Holes, find_batch};
use crate::Offset;
use crate::batch::{ATTRIBUTES_AT, BatchError, BatchHeader, HEADER_BYTES, MAGIC_AT};
use crate::crc;
use crate::legacy::{checksum, is_header_truncated, is_message, later_format, stored_header};

/// The size in bytes of each read during a scan.
pub const SCAN_BYTES: u32 = 1 << 20;
/// A batch up to this size that crosses the end of a chunk is read again as a whole.
const REREAD_BYTES_MAX: u64 = SCAN_BYTES as u64 / 4;

/// Why a scan stopped before the end of the segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TruncationReason {
    /// The last batch is incomplete, which indicates a torn write.
    Torn,
    /// The data is all zeros, which indicates space that was allocated but never written.
    Blank,
    /// A batch's CRC does not match its data.
    Crc,
    /// The data is not a valid batch header.
    Header,
    /// A batch has an unknown format version.
    Format(i8),
    /// A batch's offset does not follow the previous batch.
    Order,
    /// The next segment starts at a later offset, so the records in between never became durable.
    Gap,
    /// The caller requested the truncation, because the partition leader lacks the following
    /// records.
    Requested,
}

/// A batch or legacy message that a scan found.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScannedBatch<'a> {
    pub(crate) header: BatchHeader,
    /// The batch's byte position in the file.
    pub(crate) position: u64,
    /// The batch's bytes, if it fit in one chunk. Small batches always do.
    pub(crate) bytes: Option<&'a [u8]>,
    /// Whether the batch has a CRC mismatch but is followed by valid batches.
    pub(crate) is_damaged: bool,
    /// The start of a range of invalid data that directly precedes the batch.
    pub(crate) gap_from: Option<u64>,
}

/// The data that a scan needs next, or its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScanStep {
    /// The scan needs this byte range.
    Read { position: u64, length: u32 },
    /// The scan ended at `position`, which is the end of the last complete batch.
    End { position: u64, truncation: Option<TruncationReason> },
}

/// A scan over one segment's file.
#[derive(Debug)]
pub(crate) struct Scanner {
    /// The next position to process. It is a batch boundary unless `large_batch` is set.
    position: u64,
    /// The length of the file in bytes.
    end: u64,
    /// The end offset of the last valid batch.
    next_offset: Offset,
    /// The lowest offset at which the next batch may start.
    expected: Offset,
    /// The next segment's base offset, which no batch may extend beyond.
    limit: Offset,
    /// The scan ends at the first batch that extends beyond this offset.
    truncated_at: Offset,
    large_batch: Option<LargeBatch>,
    truncation: Option<(u64, TruncationReason)>,
    /// The positions and headers of the trailing batches that have a CRC mismatch.
    crc_mismatches: Vec<(u64, BatchHeader)>,
    /// Whether the data at which the scan stopped was never completely written.
    is_torn: bool,
    /// The header of the most recent invalid batch.
    torn: Option<BatchHeader>,
    search: Option<Search>,
    /// Where the last search began.
    searched_from: Option<u64>,
    gap_from: Option<u64>,
    /// If the last batch skipped offsets, its position and the offset that was expected.
    jump: Option<(u64, Offset)>,
    /// Whether the next offset is known. It is not when a scan starts inside a segment.
    knows_next_offset: bool,
    /// The first offset of the batch that was out of order.
    out_of_order: Offset,
}

/// A large batch that is being checksummed chunk by chunk.
#[derive(Clone, Copy, Debug)]
struct LargeBatch {
    header: BatchHeader,
    start: u64,
    crc: u32,
    left: u64,
    is_message: bool,
    holes: Holes,
}

/// A search for the next valid batch after invalid data.
#[derive(Clone, Copy, Debug)]
struct Search {
    from: u64,
    reason: TruncationReason,
    /// The hole detector. A hole ends the search, unless the missing data was reported durable.
    holes: Option<Holes>,
    /// The expected CRC and the CRC of the data passed so far, if the first batch's length is
    /// suspect. They must match where the next batch starts.
    crcs: Option<(u32, u32)>,
}

impl Scanner {
    /// Creates a scan from `position`, which is a batch boundary, to `end`.
    ///
    /// `expected` is the lowest offset that the first batch may have.
    pub(crate) const fn new(position: u64, end: u64, expected: Offset) -> Self {
        Self {
            position,
            end,
            next_offset: expected,
            expected,
            limit: Offset(i64::MAX),
            truncated_at: Offset(i64::MAX),
            large_batch: None,
            truncation: None,
            crc_mismatches: Vec::new(),
            is_torn: false,
            torn: None,
            search: None,
            searched_from: None,
            gap_from: None,
            jump: None,
            knows_next_offset: position == 0,
            out_of_order: Offset(0),
        }
    }

    /// Limits the scan to offsets below `limit`, the base offset of the next segment.
    pub(crate) fn until(self, limit: Offset) -> Self {
        Self { limit, ..self }
    }

    /// Ends the scan at `truncated_at`, where the log is to be truncated.
    pub(crate) fn truncated_at(self, truncated_at: Offset) -> Self {
        Self { truncated_at, ..self }
    }

    /// Returns the offset after the last batch found.
    pub(crate) const fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// Returns whether the data at which the scan stopped appears to be a torn write.
    pub(crate) const fn is_torn(&self) -> bool {
        self.is_torn
    }

    /// Returns the end offset of the invalid batch at which the scan stopped, or 0 if it is
    /// unknown.
    pub(crate) fn torn_end(&self) -> Offset {
        self.torn.map_or(Offset(0), |header| header.next_offset())
    }

    /// Returns whether the scan has reached the end of the file.
    pub(crate) const fn is_at_end(&self) -> bool {
        self.position == self.end
    }

    /// Returns whether the header of an invalid batch was parsed.
    pub(crate) const fn has_torn_header(&self) -> bool {
        self.torn.is_some()
    }

    /// Returns whether a search has already started where the scan stopped.
    pub(crate) fn is_searched(&self) -> bool {
        self.truncation.is_some_and(|(position, _)| self.searched_from == Some(position))
    }

    /// Returns the length of the file.
    pub(crate) const fn end(&self) -> u64 {
        self.end
    }

    /// Returns the length of the next read, or 0 if the scan has ended.
    pub(crate) fn read_length(&self) -> u32 {
        match self.want() {
            ScanStep::Read { length, .. } => length,
            ScanStep::End { .. } => 0,
        }
    }

    /// Resumes a stopped scan at the invalid data, as if that had never been read.
    pub(crate) fn rewind(&mut self) {
        let (position, _) = self.truncation.take().expect("the scan has stopped");
        self.position = position;
        self.expected = self.next_offset;
        self.large_batch = None;
        self.is_torn = false;
        self.crc_mismatches.clear();
    }

    /// Returns the byte range that the scan needs next, or its result.
    pub(crate) fn want(&self) -> ScanStep {
        if let Some((position, reason)) = self.truncation {
            return ScanStep::End { position, truncation: Some(reason) };
        }

        let left = self.end - self.position;
        if left == 0 {
            return ScanStep::End { position: self.position, truncation: None };
        }
        let length = u32::try_from(left).unwrap_or(u32::MAX).min(SCAN_BYTES);
        ScanStep::Read { position: self.position, length }
    }

    /// Returns the position and header of the batch whose CRC mismatch stopped the scan, if it ends
    /// at or below `recovery_point`.
    pub(crate) fn bad_batch(&self, recovery_point: Offset) -> Option<(u64, BatchHeader)> {
        let Some((_, TruncationReason::Crc)) = self.truncation else { return None };
        let (position, header) = *self.crc_mismatches.first()?;
        let is_whole = position + header.bytes_total() as u64 <= self.end;
        (is_whole && header.next_offset() <= recovery_point.min(self.limit))
            .then_some((position, header))
    }

    /// Skips and returns the result of [`Self::bad_batch`].
    pub(crate) fn skip_bad_batch(&mut self, recovery_point: Offset) -> Option<(u64, BatchHeader)> {
        let (position, header) = self.bad_batch(recovery_point)?;

        self.crc_mismatches.clear();
        self.truncation = None;
        self.is_torn = false;
        self.position = position + header.bytes_total() as u64;
        self.next_offset = header.next_offset();
        self.expected = self.next_offset;
        Some((position, header))
    }

    /// Detects a batch that is out of order because the previous batch has a corrupt base offset,
    /// which no CRC covers. Returns the position of the corrupt batch and its expected offset.
    pub(crate) fn offset_jump(&self) -> Option<(u64, Offset)> {
        let Some((_, TruncationReason::Order)) = self.truncation else { return None };
        self.jump.filter(|(_, expected)| self.out_of_order >= *expected)
    }

    /// Returns the result of [`Self::offset_jump`], and resumes the scan with the expected offset.
    pub(crate) fn undo_offset_jump(&mut self) -> Option<(u64, Offset)> {
        let (corrupt_position, expected) = self.offset_jump()?;
        let (position, _) = self.truncation?;

        self.jump = None;
        self.truncation = None;
        self.position = position;
        self.next_offset = expected;
        self.expected = expected;
        Some((corrupt_position, expected))
    }

    /// Starts a search for the next valid batch after the point where the scan stopped.
    pub(crate) fn search(&mut self, scope: Scope) {
        let (from, reason) = self.truncation.expect("the scan has stopped");
        self.rewind();
        self.searched_from = Some(from);

        let holes = if scope == Scope::All { None } else { Some(Holes::from(from)) };
        // A seemingly torn batch really ends where a running CRC, from 0, matches its stored one.
        let crcs = self.torn.filter(|_| scope == Scope::WholeBatch).map(|torn| (torn.crc, 0));

        self.search = Some(Search { from, reason, holes, crcs });
    }

    /// Extends the scan to `end` because the file has grown.
    pub(crate) fn extend(&mut self, end: u64) {
        self.end = self.end.max(end);
    }

    /// Processes the bytes that the scan requested, and calls `on_batch` for each batch in order.
    ///
    /// If `bytes` is shorter than requested, the file is taken to end there. The caller must have
    /// confirmed that by another read.
    pub(crate) fn feed(&mut self, bytes: &[u8], on_batch: &mut impl FnMut(ScannedBatch<'_>)) {
        let ScanStep::Read { length, .. } = self.want() else {
            return;
        };
        if bytes.len() < length as usize {
            self.end = self.position + bytes.len() as u64;
        }

        if let Some(search) = self.search {
            self.continue_search(search, bytes);
            return;
        }

        let mut rest = bytes;
        while !rest.is_empty() && self.truncation.is_none() {
            let used = match self.large_batch {
                Some(large_batch) => self.continue_large_batch(large_batch, rest, on_batch),
                None => self.step(rest, on_batch),
            };
            if used == 0 {
                break;
            }
            self.position += used as u64;
            rest = &rest[used..];
        }

        if self.position == self.end && self.truncation.is_none() {
            if let Some(large_batch) = self.large_batch {
                self.is_torn = true;
                self.stop(large_batch.start, TruncationReason::Torn);
            } else if let Some((position, _)) = self.crc_mismatches.first() {
                self.truncation = Some((*position, TruncationReason::Crc));
            }
        }
    }

    /// Ends the scan here, or at the first batch with a CRC mismatch that no valid batch followed.
    fn stop(&mut self, position: u64, reason: TruncationReason) {
        let first =
            self.crc_mismatches.first().map(|(position, _)| (*position, TruncationReason::Crc));
        self.truncation = Some(first.unwrap_or((position, reason)));
    }

    /// Processes the batch at the start of `rest`. Returns the bytes consumed, or 0 to read again
    /// from this position.
    fn step(&mut self, rest: &[u8], on_batch: &mut impl FnMut(ScannedBatch<'_>)) -> usize {
        let left = self.end - self.position;
        let reaches_end = rest.len() as u64 == left;
        if is_header_truncated(rest) && !reaches_end {
            return 0;
        }

        let header = match stored_header(rest) {
            Ok(header) => header,
            Err(error) => {
                let reason = reason_of(rest, error);
                self.is_torn = matches!(reason, TruncationReason::Torn | TruncationReason::Blank);
                self.stop(self.position, reason);
                return 0;
            }
        };

        if header.next_offset() > self.truncated_at {
            self.torn = Some(header);
            self.stop(self.position, TruncationReason::Requested);
            return 0;
        }
        let is_beyond = header.next_offset() > self.limit;
        if header.base_offset < self.expected || header.last_offset_delta < 0 || is_beyond {
            self.out_of_order = header.base_offset;
            self.stop(self.position, TruncationReason::Order);
            return 0;
        }

        let batch_bytes = header.bytes_total();
        if batch_bytes as u64 > left {
            self.is_torn = true;
            self.torn = Some(header);
            self.stop(self.position, TruncationReason::Torn);
            return 0;
        }

        if let Some(batch) = rest.get(..batch_bytes) {
            if checksum(batch) == header.crc {
                self.accept(header, Some(batch), self.position, on_batch);
            } else {
                let mut holes = Holes::from(self.position);
                holes.feed(batch);
                self.on_crc_mismatch(header, self.position, holes);
            }
            return batch_bytes;
        }

        // A small batch is read again from its start, so that its bytes can be reported.
        if batch_bytes as u64 <= REREAD_BYTES_MAX {
            return 0;
        }
        self.begin_large_batch(header, rest);
        rest.len()
    }

    /// Starts checksumming a batch of which `rest` is only the first part.
    fn begin_large_batch(&mut self, header: BatchHeader, rest: &[u8]) {
        let is_message = is_message(rest);
        let mut holes = Holes::from(self.position);
        holes.feed(rest);

        self.large_batch = Some(LargeBatch {
            header,
            start: self.position,
            crc: if is_message {
                crc::crc32(&rest[MAGIC_AT..])
            } else {
                crc::crc32c(&rest[ATTRIBUTES_AT..])
            },
            left: (header.bytes_total() - rest.len()) as u64,
            is_message,
            holes,
        });
    }

    /// Processes the next part of a large batch. Returns the bytes consumed.
    fn continue_large_batch(
        &mut self,
        large_batch: LargeBatch,
        rest: &[u8],
        on_batch: &mut impl FnMut(ScannedBatch<'_>),
    ) -> usize {
        let used = usize::try_from(large_batch.left).unwrap_or(usize::MAX).min(rest.len());
        let more = &rest[..used];
        let crc = if large_batch.is_message {
            crc::combine_crc32(large_batch.crc, crc::crc32(more), used as u64)
        } else {
            crc::combine(large_batch.crc, crc::crc32c(more), used as u64)
        };

        let left = large_batch.left - used as u64;
        let mut holes = large_batch.holes;
        holes.feed(more);
        if left > 0 {
            self.large_batch = Some(LargeBatch { crc, left, holes, ..large_batch });
            return used;
        }

        self.large_batch = None;
        if crc == large_batch.header.crc {
            self.accept(large_batch.header, None, large_batch.start, on_batch);
        } else {
            self.on_crc_mismatch(large_batch.header, large_batch.start, holes);
        }
        used
    }

    /// Accepts a valid batch. Preceding batches with a CRC mismatch now lie between valid ones, so
    /// they are kept.
    fn accept(
        &mut self,
        header: BatchHeader,
        bytes: Option<&[u8]>,
        position: u64,
        on_batch: &mut impl FnMut(ScannedBatch<'_>),
    ) {
        self.report_crc_mismatches(header.base_offset, on_batch);

        // Skipped offsets may mean a corrupt base offset, which only the next batch can reveal.
        let previous_end = self.next_offset;
        let is_jump = self.knows_next_offset && header.base_offset > previous_end;
        self.jump = is_jump.then_some((position, previous_end));

        // The following batch is checked against the end of this one.
        self.knows_next_offset = true;
        self.next_offset = header.next_offset();
        self.expected = self.next_offset;

        let gap_from = self.gap_from.take();
        on_batch(ScannedBatch { header, position, bytes, is_damaged: false, gap_from });
    }

    /// Reports the pending batches with a CRC mismatch as damaged, given that the next batch starts
    /// at `next`. Their offset ranges are clamped, because those may be the corrupt part.
    pub(crate) fn report_crc_mismatches(
        &mut self,
        next: Offset,
        on_batch: &mut impl FnMut(ScannedBatch<'_>),
    ) {
        let crc_mismatches = std::mem::take(&mut self.crc_mismatches);
        let nexts =
            crc_mismatches.iter().skip(1).map(|(_, header)| header.base_offset).chain([next]);
        for ((position, mut header), next) in crc_mismatches.iter().copied().zip(nexts) {
            if header.next_offset() > next {
                let delta = next.0 - header.base_offset.0 - 1;
                header.last_offset_delta = i32::try_from(delta).unwrap_or(0);
            }
            self.next_offset = header.next_offset();
            on_batch(ScannedBatch {
                header,
                position,
                bytes: None,
                is_damaged: true,
                gap_from: None,
            });
        }
    }

    /// Records a batch with a CRC mismatch. If it contains a hole, it is a torn write.
    fn on_crc_mismatch(&mut self, header: BatchHeader, position: u64, holes: Holes) {
        self.crc_mismatches.push((position, header));
        // The batch's offset delta may be the corrupt part, so only its base offset is used.
        self.expected = header.base_offset.next();
        self.torn = Some(header);

        let is_last = position + header.bytes_total() as u64 == self.end;
        if holes.has_any_before_batch() || is_last && holes.is_last_sector_blank() {
            self.is_torn = true;
            self.stop(position, TruncationReason::Crc);
        }
    }

    /// Continues a search with more data.
    fn continue_search(&mut self, mut search: Search, bytes: &[u8]) {
        let reaches_end = self.position + bytes.len() as u64 == self.end;
        // The invalid batch at the start of the search is no candidate.
        let mut skip = usize::from(self.position == search.from);
        let mut used = 0;
        // A valid batch is skipped if the data before it lacks the CRC that is expected.
        let hit = loop {
            let hit = find_batch(bytes, skip, self.expected..self.limit, reaches_end);
            let to = match hit {
                Hit::None => bytes.len(),
                Hit::NeedsMoreData(at) | Hit::Batch(at) => at,
            };
            search.pass(self.position + used as u64, &bytes[used..to]);
            used = to;
            if !matches!(hit, Hit::Batch(_)) || search.is_matched() {
                break hit;
            }
            skip = used + 1;
        };
        self.position += used as u64;

        let has_hole = match hit {
            Hit::Batch(_) => Holes::has_any_before_batch,
            Hit::None => Holes::has_any_before_end,
            Hit::NeedsMoreData(_) => Holes::has_any,
        };
        self.is_torn = search.holes.as_ref().is_some_and(has_hole);
        if self.is_torn || hit == Hit::None {
            // If no end matches the batch's CRC, its length was right and the write was torn.
            self.is_torn |= search.crcs.is_some() && !search.is_matched();
            self.search = None;
            self.truncation = Some((search.from, search.reason));
        } else if let Hit::Batch(_) = hit {
            self.search = None;
            self.gap_from = Some(search.from);
        } else {
            self.search = Some(search);
        }
    }
}

impl Search {
    /// Processes the data between the start of the search and a candidate batch boundary.
    fn pass(&mut self, position: u64, bytes: &[u8]) {
        if let Some(holes) = &mut self.holes {
            holes.feed(bytes);
        }
        if let Some((_, crc)) = &mut self.crcs {
            // The CRC does not cover the bytes before the batch's attributes.
            let uncovered = (self.from + ATTRIBUTES_AT as u64).saturating_sub(position);
            let uncovered = usize::try_from(uncovered).unwrap_or(usize::MAX).min(bytes.len());
            let bytes = &bytes[uncovered..];
            *crc = crc::combine(*crc, crc::crc32c(bytes), bytes.len() as u64);
        }
    }

    /// Returns whether a batch ending here has the expected CRC, or true if no CRC is expected.
    fn is_matched(&self) -> bool {
        self.crcs.is_none_or(|(wanted, crc)| wanted == crc)
    }
}

/// How far a search for the next valid batch extends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The search ends at the first hole, because the same power loss may affect the data after it.
    UntilHole,
    /// The search extends to the end of the file, because the data was reported durable.
    All,
    /// The search looks for the real end of a batch that only seems torn because of a corrupt
    /// length.
    WholeBatch,
}

/// Classifies the data at the start of `rest`, whose header failed to parse with `error`.
fn reason_of(rest: &[u8], error: BatchError) -> TruncationReason {
    // A batch at offset 0 also starts with zeros, so only an all-zero header counts as blank.
    if rest.len() >= HEADER_BYTES && rest[..HEADER_BYTES].iter().all(|byte| *byte == 0) {
        return TruncationReason::Blank;
    }
    match error {
        BatchError::Short { .. } => TruncationReason::Torn,
        BatchError::Magic { .. } => {
            later_format(rest).map_or(TruncationReason::Header, TruncationReason::Format)
        }
        BatchError::Length { .. } => TruncationReason::Header,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builder::{BatchBuilder, BatchSpec};

    fn batch(base: i64, value_bytes: usize) -> Vec<u8> {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(1000, None, Some(&vec![7; value_bytes]), &[]);
        let mut bytes = builder.build().expect("not packed").to_vec();
        bytes[..8].copy_from_slice(&base.to_be_bytes());
        bytes
    }

    fn scan(file: &[u8]) -> (Vec<i64>, ScanStep) {
        let mut scanner = Scanner::new(0, file.len() as u64, Offset(0));
        let mut offsets = Vec::new();
        loop {
            let ScanStep::Read { position, length } = scanner.want() else {
                return (offsets, scanner.want());
            };
            let at = usize::try_from(position).unwrap();
            let bytes = &file[at..at + length as usize];
            scanner.feed(bytes, &mut |batch| offsets.push(batch.header.base_offset.0));
        }
    }

    #[test]
    fn batches_that_span_chunks_are_found() {
        let mut file = Vec::new();
        // A chunk has 1 MiB. Batch 2 crosses its end and is read again, and batch 3 is streamed.
        for (base, bytes) in [(0, 10), (1, 900_000), (2, 200_000), (3, 3_000_000), (4, 5)] {
            file.extend_from_slice(&batch(base, bytes));
        }

        let end = ScanStep::End { position: file.len() as u64, truncation: None };
        assert_eq!(scan(&file), (vec![0, 1, 2, 3, 4], end));
    }

    #[test]
    fn a_flipped_bit_anywhere_under_the_crc_is_found() {
        for bytes in [10, 900_000, 3_000_000] {
            let first = batch(0, 10);
            let second = batch(1, bytes);
            for at in [ATTRIBUTES_AT, second.len() / 2, second.len() - 1] {
                let mut file = [first.clone(), second.clone()].concat();
                file[first.len() + at] ^= 1;
                let end = ScanStep::End {
                    position: first.len() as u64,
                    truncation: Some(TruncationReason::Crc),
                };
                assert_eq!(scan(&file), (vec![0], end));
            }
        }
    }

    #[test]
    fn a_truncated_file_ends_at_the_last_whole_batch() {
        let first = batch(0, 30);
        let file = [first.clone(), batch(1, 40)].concat();
        for length in 0..file.len() {
            let (offsets, want) = scan(&file[..length]);
            let whole = usize::from(length >= first.len());
            assert_eq!(offsets.len(), whole, "truncated at {length}");
            let position = (whole * first.len()) as u64;
            let truncation = (length != whole * first.len()).then_some(TruncationReason::Torn);
            assert_eq!(want, ScanStep::End { position, truncation }, "truncated at {length}");
        }
    }

    #[test]
    fn zeros_and_older_offsets_are_no_batches() {
        let mut file = batch(5, 10);
        let end = file.len() as u64;
        file.extend_from_slice(&batch(4, 10));
        let truncation = Some(TruncationReason::Order);
        assert_eq!(scan(&file), (vec![5], ScanStep::End { position: end, truncation }));

        file.truncate(usize::try_from(end).unwrap());
        file.resize(file.len() + 5000, 0);
        let truncation = Some(TruncationReason::Blank);
        assert_eq!(scan(&file), (vec![5], ScanStep::End { position: end, truncation }));
    }
}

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
pub(crate) struct Found<'a> {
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
pub(crate) enum Want {
    /// The scan needs this byte range.
    Read { position: u64, length: u32 },
    /// The scan ended at `position`, which is the end of the last complete batch.
    End { position: u64, truncation: Option<TruncationReason> },
}

/// A scan over one segment's file.
#[derive(Debug)]
pub(crate) struct Scanner {
    /// The next position to process. It is a batch boundary unless `body` is set.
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
    body: Option<Body>,
    truncation: Option<(u64, TruncationReason)>,
    /// The positions and headers of the trailing batches that have a CRC mismatch.
    doubted: Vec<(u64, BatchHeader)>,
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
    is_in_step: bool,
    /// The first offset of the batch that was out of order.
    out_of_order: Offset,
}

/// A large batch that is being checksummed chunk by chunk.
#[derive(Clone, Copy, Debug)]
struct Body {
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
            body: None,
            truncation: None,
            doubted: Vec::new(),
            is_torn: false,
            torn: None,
            search: None,
            searched_from: None,
            gap_from: None,
            jump: None,
            is_in_step: position == 0,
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

    /// Returns the byte range that the scan needs next, or its result.
    pub(crate) fn want(&self) -> Want {
        if let Some((position, reason)) = self.truncation {
            return Want::End { position, truncation: Some(reason) };
        }
        let left = self.end - self.position;
        if left == 0 {
            return Want::End { position: self.position, truncation: None };
        }
        let length = u32::try_from(left).unwrap_or(u32::MAX).min(SCAN_BYTES);
        Want::Read { position: self.position, length }
    }

    /// Skips the batch whose CRC mismatch stopped the scan, if it ends at or below `point`.
    ///
    /// Returns its position and header, or `None` if the scan did not stop for that reason.
    pub(crate) fn skip_bad_batch(&mut self, point: Offset) -> Option<(u64, BatchHeader)> {
        let Some((_, TruncationReason::Crc)) = self.truncation else { return None };
        let (position, header) = *self.doubted.first()?;
        let end = position + header.bytes_total() as u64;
        if header.next_offset() > point.min(self.limit) || end > self.end {
            return None;
        }
        self.doubted.clear();
        (self.truncation, self.is_torn) = (None, false);
        self.position = end;
        self.next_offset = header.next_offset();
        self.expected = self.next_offset;
        Some((position, header))
    }

    /// Handles a batch that is out of order because the previous batch has a corrupt base offset,
    /// which no CRC covers. The scan resumes with the offset that was expected before that batch.
    ///
    /// Returns the position of the corrupt batch and the expected offset.
    pub(crate) fn take_jump_back(&mut self) -> Option<(u64, Offset)> {
        let Some((position, TruncationReason::Order)) = self.truncation else { return None };
        let (wrong, expected) = self.jump.filter(|(_, it)| self.out_of_order >= *it)?;
        self.jump = None;
        self.truncation = None;
        self.position = position;
        (self.next_offset, self.expected) = (expected, expected);
        Some((wrong, expected))
    }

    /// Starts a search for the next valid batch after the point where the scan stopped. Returns
    /// false if that point was already searched or `scope` does not apply.
    pub(crate) fn search(&mut self, scope: Scope) -> bool {
        let Some((from, reason)) = self.truncation else { return false };
        if self.searched_from.replace(from) == Some(from) {
            return false;
        }
        let holes = (scope != Scope::All).then(|| Holes::from(from));
        let crcs = self.torn.filter(|_| scope == Scope::WholeBatch).map(|torn| (torn.crc, 0));
        if scope == Scope::WholeBatch && (crcs.is_none() || reason != TruncationReason::Torn) {
            return false;
        }
        self.search = Some(Search { from, reason, holes, crcs });
        (self.truncation, self.body, self.position) = (None, None, from);
        (self.expected, self.is_torn) = (self.next_offset, false);
        self.doubted.clear();
        true
    }

    /// Extends the scan to `end` because the file has grown.
    pub(crate) fn extend(&mut self, end: u64) {
        self.end = self.end.max(end);
    }

    /// Processes the bytes that the scan requested, and calls `found` for each batch in order.
    ///
    /// If `bytes` is shorter than requested, the file is taken to end there.
    pub(crate) fn feed(&mut self, bytes: &[u8], found: &mut impl FnMut(Found<'_>)) {
        let Want::Read { length, .. } = self.want() else {
            return;
        };
        if bytes.len() < length as usize {
            self.end = self.position + bytes.len() as u64;
        }
        if let Some(search) = self.search {
            self.search_on(search, bytes);
            return;
        }
        let mut rest = bytes;
        while !rest.is_empty() && self.truncation.is_none() {
            let used = match self.body {
                Some(body) => self.stream(body, rest, found),
                None => self.step(rest, found),
            };
            if used == 0 {
                break;
            }
            self.position += used as u64;
            rest = &rest[used..];
        }
        if self.position == self.end && self.truncation.is_none() {
            if let Some(body) = self.body {
                self.is_torn = true;
                self.stop(body.start, TruncationReason::Torn);
            } else if let Some((position, _)) = self.doubted.first() {
                self.truncation = Some((*position, TruncationReason::Crc));
            }
        }
    }

    /// Ends the scan here, or at the first batch with a CRC mismatch that no valid batch followed.
    fn stop(&mut self, position: u64, reason: TruncationReason) {
        let first = self.doubted.first().map(|(position, _)| (*position, TruncationReason::Crc));
        self.truncation = Some(first.unwrap_or((position, reason)));
    }

    /// Processes the batch at the start of `rest`. Returns the bytes consumed, or 0 to read again
    /// from this position.
    fn step(&mut self, rest: &[u8], found: &mut impl FnMut(Found<'_>)) -> usize {
        let left = self.end - self.position;
        let is_rest_all = rest.len() as u64 == left;
        if is_header_truncated(rest) && !is_rest_all {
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
        let total = header.bytes_total();
        if total as u64 > left {
            self.is_torn = true;
            self.torn = Some(header);
            self.stop(self.position, TruncationReason::Torn);
            return 0;
        }
        if let Some(batch) = rest.get(..total) {
            if checksum(batch) == header.crc {
                self.take(header, Some(batch), self.position, found);
            } else {
                let mut holes = Holes::from(self.position);
                holes.feed(batch);
                self.doubt(header, self.position, holes);
            }
            return total;
        }
        if total as u64 <= REREAD_BYTES_MAX {
            return 0;
        }
        let is_message = is_message(rest);
        let mut holes = Holes::from(self.position);
        holes.feed(rest);
        self.body = Some(Body {
            header,
            start: self.position,
            crc: if is_message {
                crc::crc32(&rest[MAGIC_AT..])
            } else {
                crc::crc32c(&rest[ATTRIBUTES_AT..])
            },
            left: (total - rest.len()) as u64,
            is_message,
            holes,
        });
        rest.len()
    }

    /// Processes the next part of a large batch. Returns the bytes consumed.
    fn stream(&mut self, body: Body, rest: &[u8], found: &mut impl FnMut(Found<'_>)) -> usize {
        let used = usize::try_from(body.left).unwrap_or(usize::MAX).min(rest.len());
        let more = &rest[..used];
        let crc = if body.is_message {
            crc::combine_crc32(body.crc, crc::crc32(more), used as u64)
        } else {
            crc::combine(body.crc, crc::crc32c(more), used as u64)
        };
        let left = body.left - used as u64;
        let mut holes = body.holes;
        holes.feed(more);
        if left > 0 {
            self.body = Some(Body { crc, left, holes, ..body });
            return used;
        }
        self.body = None;
        if crc == body.header.crc {
            self.take(body.header, None, body.start, found);
        } else {
            self.doubt(body.header, body.start, holes);
        }
        used
    }

    /// Accepts a valid batch. Preceding batches with a CRC mismatch now lie between valid ones, so
    /// they are kept.
    fn take(
        &mut self,
        header: BatchHeader,
        bytes: Option<&[u8]>,
        position: u64,
        found: &mut impl FnMut(Found<'_>),
    ) {
        let next = header.base_offset;
        self.report_doubted(next, found);
        let is_jump = self.is_in_step && next > self.next_offset;
        self.jump = is_jump.then_some((position, self.next_offset));
        self.is_in_step = true;
        self.next_offset = header.next_offset();
        self.expected = self.next_offset;
        let gap_from = self.gap_from.take();
        found(Found { header, position, bytes, is_damaged: false, gap_from });
    }

    /// Reports the pending batches with a CRC mismatch as damaged, given that the next batch starts
    /// at `next`. Their offset ranges are clamped, because those may be the corrupt part.
    pub(crate) fn report_doubted(&mut self, next: Offset, found: &mut impl FnMut(Found<'_>)) {
        let doubted = std::mem::take(&mut self.doubted);
        let nexts = doubted.iter().skip(1).map(|(_, header)| header.base_offset).chain([next]);
        for ((position, mut header), next) in doubted.iter().copied().zip(nexts) {
            if header.next_offset() > next {
                let delta = next.0 - header.base_offset.0 - 1;
                header.last_offset_delta = i32::try_from(delta).unwrap_or(0);
            }
            self.next_offset = header.next_offset();
            found(Found { header, position, bytes: None, is_damaged: true, gap_from: None });
        }
    }

    /// Records a batch with a CRC mismatch. If it contains a hole, it is a torn write.
    fn doubt(&mut self, header: BatchHeader, position: u64, holes: Holes) {
        self.doubted.push((position, header));
        self.expected = header.base_offset.next();
        self.torn = Some(header);
        let is_last = position + header.bytes_total() as u64 == self.end;
        if holes.has_any_before_batch() || is_last && holes.is_last_sector_blank() {
            self.is_torn = true;
            self.stop(position, TruncationReason::Crc);
        }
    }

    /// Continues a search with more data.
    fn search_on(&mut self, mut search: Search, bytes: &[u8]) {
        let is_all = self.position + bytes.len() as u64 == self.end;
        let mut skip = usize::from(self.position == search.from);
        let mut used = 0;
        let hit = loop {
            let hit = find_batch(bytes, skip, (self.expected, self.limit), is_all);
            let to = match hit {
                Hit::None => bytes.len(),
                Hit::Perhaps(at) | Hit::Batch(at) => at,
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
            Hit::Perhaps(_) => Holes::has_any,
        };
        self.is_torn = search.holes.as_ref().is_some_and(has_hole);
        if self.is_torn || hit == Hit::None {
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
            let covered = (self.from + ATTRIBUTES_AT as u64).saturating_sub(position);
            let covered = usize::try_from(covered).unwrap_or(usize::MAX).min(bytes.len());
            let bytes = &bytes[covered..];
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

    fn scan(file: &[u8]) -> (Vec<i64>, Want) {
        let mut scanner = Scanner::new(0, file.len() as u64, Offset(0));
        let mut found = Vec::new();
        loop {
            let Want::Read { position, length } = scanner.want() else {
                return (found, scanner.want());
            };
            let at = usize::try_from(position).unwrap();
            let bytes = &file[at..at + length as usize];
            scanner.feed(bytes, &mut |batch| found.push(batch.header.base_offset.0));
        }
    }

    #[test]
    fn batches_across_pieces_and_larger_than_pieces_are_found() {
        let mut file = Vec::new();
        for (base, bytes) in [(0, 10), (1, 900_000), (2, 200_000), (3, 3_000_000), (4, 5)] {
            file.extend_from_slice(&batch(base, bytes));
        }
        let end = Want::End { position: file.len() as u64, truncation: None };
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
                let end = Want::End {
                    position: first.len() as u64,
                    truncation: Some(TruncationReason::Crc),
                };
                assert_eq!(scan(&file), (vec![0], end));
            }
        }
    }

    #[test]
    fn a_file_cut_at_any_byte_ends_at_the_last_whole_batch() {
        let first = batch(0, 30);
        let file = [first.clone(), batch(1, 40)].concat();
        for length in 0..file.len() {
            let (found, want) = scan(&file[..length]);
            let whole = usize::from(length >= first.len());
            assert_eq!(found.len(), whole, "cut at {length}");
            let position = (whole * first.len()) as u64;
            let truncation = (length != whole * first.len()).then_some(TruncationReason::Torn);
            assert_eq!(want, Want::End { position, truncation }, "cut at {length}");
        }
    }

    #[test]
    fn zeros_and_older_offsets_are_no_batches() {
        let mut file = batch(5, 10);
        let end = file.len() as u64;
        file.extend_from_slice(&batch(4, 10));
        let truncation = Some(TruncationReason::Order);
        assert_eq!(scan(&file), (vec![5], Want::End { position: end, truncation }));
        file.truncate(usize::try_from(end).unwrap());
        file.resize(file.len() + 5000, 0);
        let truncation = Some(TruncationReason::Blank);
        assert_eq!(scan(&file), (vec![5], Want::End { position: end, truncation }));
    }
}

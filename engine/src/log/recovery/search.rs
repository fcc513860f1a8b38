//! Analyzes invalid segment data: whether it ever reached the disk, and where the next batch
//! starts.
//!
//! Segments are append-only, so data lost in a power failure reads as zeros. Such a *hole* starts
//! at a batch or sector boundary, and ends at a sector boundary, at the start of the next write or
//! at the end of the file. Later corruption leaves no hole, and the data after it is still intact.

use std::ops::Range;

use crate::batch::{ATTRIBUTES_AT, BatchHeader, HEADER_BYTES, MAGIC, MAGIC_AT, STAMP_BYTES};
use crate::{Offset, crc};

/// The size in bytes of the unit that a disk writes atomically.
const SECTOR_BYTES: u64 = 512;
/// This many zeros at the end of a sector count as a hole. Real records rarely have that many.
const HOLE_BYTES: u64 = 16;
/// The attribute bits that are defined in format 2.
const ATTRIBUTES: i16 = 0b0111_1111;

/// Detects holes in a stream of segment data.
#[derive(Clone, Copy, Debug)]
pub(super) struct Holes {
    from: u64,
    at: u64,
    /// The number of consecutive zeros directly before `at`.
    zeros: u64,
    has_any: bool,
}

impl Holes {
    /// Creates a detector that starts at this file position.
    pub(super) const fn from(position: u64) -> Self {
        Self { from: position, at: position, zeros: 0, has_any: false }
    }

    /// Processes the next bytes, and checks for a hole at the end of each sector.
    pub(super) fn feed(&mut self, bytes: &[u8]) {
        let mut rest = bytes;
        while !rest.is_empty() && !self.has_any {
            let left =
                usize::try_from(SECTOR_BYTES - self.at % SECTOR_BYTES).expect("a sector is small");
            let (part, tail) = rest.split_at(left.min(rest.len()));
            let zeros = part.iter().rev().take_while(|byte| **byte == 0).count();
            // The earlier run of trailing zeros continues only if this part has nothing else.
            let before = if zeros == part.len() { self.zeros } else { 0 };
            self.zeros = before + zeros as u64;
            self.at += part.len() as u64;
            let is_sector_end = self.at.is_multiple_of(SECTOR_BYTES);
            self.has_any = is_sector_end && self.zeros >= self.hole_bytes();
            rest = tail;
        }
    }

    /// Returns how many zeros before `at` count as a hole. Fewer are enough directly after the
    /// start of a batch or after the leader's stamp, which is written as a separate chunk, because
    /// valid data is not zero there.
    fn hole_bytes(&self) -> u64 {
        HOLE_BYTES.min(self.unstamped_bytes())
    }

    /// Returns the number of bytes seen, excluding the leader's stamp.
    fn unstamped_bytes(&self) -> u64 {
        let passed = self.at - self.from;
        let stamp = STAMP_BYTES as u64;
        if passed > stamp { passed - stamp } else { passed }
    }

    pub(super) const fn has_any(&self) -> bool {
        self.has_any
    }

    /// Returns whether there is a hole if the file ends here, inside a sector. The whole range must
    /// then be zeros, because a valid last record may end in zeros.
    pub(super) fn has_any_before_end(&self) -> bool {
        self.has_any || self.zeros >= self.unstamped_bytes()
    }

    /// Returns whether the current partial sector is all zeros. One zero does not count, because
    /// most records end with one.
    pub(super) const fn is_last_sector_blank(&self) -> bool {
        let begun = self.at % SECTOR_BYTES;
        begun > 1 && self.zeros >= begun
    }

    /// Returns whether there is a hole if the next batch starts here. After a failed fsync, the
    /// next write may have gone into a page that had lost its unsynced data.
    pub(super) const fn has_any_before_batch(&self) -> bool {
        self.has_any || self.zeros >= HOLE_BYTES
    }
}

/// The result of searching a buffer for a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hit {
    /// No batch starts in the buffer.
    None,
    /// A batch may start at this position, but more data is needed to verify it.
    NeedsMoreData(usize),
    /// A valid batch starts at this position.
    Batch(usize),
}

/// Finds the first valid batch in `bytes`, starting at position `skip`.
///
/// - `offsets` is the range within which the batch must lie.
/// - `reaches_end` is true if no data follows `bytes`.
/// - A batch larger than one read is not found, but the batch after it is.
pub fn find_batch(bytes: &[u8], skip: usize, offsets: Range<Offset>, reaches_end: bool) -> Hit {
    let Range { start: from, end: limit } = offsets;
    let magic = MAGIC.to_be_bytes()[0];
    let mut at = skip;
    // Only a position whose header would have the right magic byte is a candidate.
    while let Some(distance) = bytes.get(at + MAGIC_AT..).and_then(|rest| find(rest, magic)) {
        at += distance;
        let rest = &bytes[at..];
        if rest.len() < HEADER_BYTES {
            break;
        }

        if let Ok(header) = BatchHeader::parse(rest)
            && is_plausible(&header, from, limit)
        {
            match rest.get(..header.bytes_total()) {
                Some(batch) if crc::crc32c(&batch[ATTRIBUTES_AT..]) == header.crc => {
                    return Hit::Batch(at);
                }
                // Reading again from position 0 would return the same bytes.
                None if !reaches_end && at > 0 => return Hit::NeedsMoreData(at),
                Some(_) | None => {}
            }
        }
        at += 1;
    }

    // A header that is cut off by the end of `bytes` needs more data.
    let unsearched = bytes.len().saturating_sub(HEADER_BYTES - 1).max(skip);
    if reaches_end || unsearched == 0 { Hit::None } else { Hit::NeedsMoreData(unsearched) }
}

fn find(bytes: &[u8], wanted: u8) -> Option<usize> {
    bytes.iter().position(|byte| *byte == wanted)
}

/// Returns whether a header is consistent, and its offsets lie between `from` and `limit`.
fn is_plausible(header: &BatchHeader, from: Offset, limit: Offset) -> bool {
    let count = i64::from(header.last_offset_delta) + 1;
    header.base_offset >= from
        && header.base_offset.0 - from.0 <= i64::from(i32::MAX)
        && header.last_offset_delta >= 0
        && header.next_offset() <= limit
        && (0..=count).contains(&i64::from(header.record_count))
        && header.attributes & !ATTRIBUTES == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has_hole(from: u64, bytes: &[u8], chunk: usize) -> bool {
        let mut holes = Holes::from(from);
        bytes.chunks(chunk).for_each(|chunk| holes.feed(chunk));
        holes.has_any()
    }

    #[test]
    fn a_last_sector_of_zeros_is_blank_however_short() {
        let is_blank = |tail: &[u8]| {
            let mut holes = Holes::from(0);
            holes.feed(&[&[7; 512], tail].concat());
            holes.is_last_sector_blank()
        };
        assert!(is_blank(&[0; 2]) && is_blank(&[0; 11]));
        assert!(!is_blank(&[]) && !is_blank(&[0]) && !is_blank(&[7, 0, 0, 0]));
    }

    #[test]
    fn zeros_up_to_the_end_of_a_sector_are_a_hole_and_others_are_not() {
        for chunk in [1, 7, 512, 4000] {
            let mut bytes = vec![7; 2000];
            assert!(!has_hole(100, &bytes, chunk));
            bytes[600..700].fill(0);
            assert!(!has_hole(100, &bytes, chunk), "within a sector");
            // The second sector ends at byte 1024 of the file.
            bytes[900..924].fill(0);
            assert!(has_hole(100, &bytes, chunk));
            assert!(has_hole(1020, &[0, 0, 0, 0, 7, 7], chunk), "the rest of a sector");
            let stamped = [&[7; 16][..], &[0; 3], &[7; 9]].concat();
            assert!(has_hole(1024 - 19, &stamped, chunk), "all behind the stamp");
        }
    }
}

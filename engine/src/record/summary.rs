//! Checks the structure of a batch's records without building them or their errors.
//!
//! This is the fast path of validation. It accepts only what [`RecordIter`] accepts, and the caller
//! uses that parser to find out what is wrong with anything else.

use super::RecordIter;

/// The number of bytes at the start of a record that are read with one bounds check. They cover the
/// attributes, a null key and four varints of up to three bytes.
const HEAD_BYTES: usize = 14;
/// The zig-zag encoding of the length -1.
const NULL: u8 = 1;
/// After this many records in a row that differ from the next one, [`count_alike`] is not tried
/// again.
const MISSES_MAX: u32 = 3;

/// The facts about a batch's records that validation needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Summary {
    /// The smallest timestamp delta, or 0 if none is negative.
    pub(crate) timestamp_delta_min: i64,
    pub(crate) timestamp_delta_max: i64,
    pub(crate) has_null_key: bool,
}

impl Summary {
    const EMPTY: Self =
        Self { timestamp_delta_min: 0, timestamp_delta_max: i64::MIN, has_null_key: false };

    /// Returns `None` unless `body` consists of `count` well-formed records, at least one, whose
    /// offset deltas count from 0.
    #[inline(always)]
    pub(crate) fn of(body: &[u8], count: i32) -> Option<Self> {
        let mut summary = Self::EMPTY;
        if count == 1 && matches!(summary.add_common(body, 0), Some([])) {
            return Some(summary);
        }
        Self::of_many(body, count)
    }

    #[inline(never)]
    fn of_many(mut body: &[u8], count: i32) -> Option<Self> {
        let mut summary = Self::EMPTY;
        let mut index = 0;
        let mut misses = 0;
        // The first loop skips runs of alike records, and the second parses all that remain.
        while misses < MISSES_MAX
            && let Some(rest) = summary.add_common(body, index)
        {
            let record = &body[..body.len() - rest.len()];
            let alike = count_alike(record, rest).unwrap_or(0);
            misses = if alike == 0 { misses + 1 } else { 0 };
            body = &rest[alike * record.len()..];
            index += 1 + alike;
        }

        while !body.is_empty() {
            while let Some(rest) = summary.add_common(body, index) {
                body = rest;
                index += 1;
            }
            if !body.is_empty() {
                (summary, body) = summary.with_any(body, index)?;
                index += 1;
            }
        }
        (count > 0 && usize::try_from(count) == Ok(index)).then_some(summary)
    }

    /// Adds the first record of `body` if all its varints are short, and returns the other records.
    /// A record that is declined may have been added in part, which [`Self::with_any`] repeats.
    /// `index` is the offset delta that the record must have.
    #[inline(always)]
    fn add_common<'a>(&mut self, body: &'a [u8], index: usize) -> Option<&'a [u8]> {
        let head = body.first_chunk::<HEAD_BYTES>()?;
        let (length, at) = varint(head, 0)?;
        let (record, rest) = body.split_at_checked(at + non_negative(length)?)?;

        // One byte of attributes precedes the timestamp.
        let (timestamp_delta, at) = varint(head, at + 1)?;
        match non_negative(timestamp_delta) {
            Some(delta) => self.timestamp_delta_max = self.timestamp_delta_max.max(delta as i64),
            None => {
                std::hint::cold_path();
                // This decodes a negative zig-zag value.
                self.add_timestamp(!(timestamp_delta as i64 >> 1));
            }
        }

        let (offset_delta, at) = varint(head, at)?;
        // The delta is still zig-zag encoded, which doubles it.
        if offset_delta != 2 * index {
            return None;
        }

        // The key and the value are skipped.
        let at = if *head.get(at)? == NULL {
            self.has_null_key = true;
            skip_nullable(head, at + 1)?
        } else {
            skip_nullable(record, skip(head, at)?)?
        };

        let headers = record.get(at..)?;
        (headers == [0] || headers_end(headers)? == headers.len()).then_some(rest)
    }

    /// Adds the first record of `body` with the general parser, and returns the other records.
    #[cold]
    #[inline(never)]
    fn with_any(mut self, body: &[u8], index: usize) -> Option<(Self, &[u8])> {
        let mut records = RecordIter::new(body, 1);
        let record = records.next()?.ok()?;
        self.add_timestamp(record.timestamp_delta);
        self.has_null_key |= record.key.is_none();
        if usize::try_from(record.offset_delta) != Ok(index) {
            return None;
        }
        Some((self, records.reader.rest()))
    }

    #[inline(always)]
    fn add_timestamp(&mut self, delta: i64) {
        self.timestamp_delta_min = self.timestamp_delta_min.min(delta);
        self.timestamp_delta_max = self.timestamp_delta_max.max(delta);
    }
}

/// Counts the records at the start of `rest` that continue the offsets of the valid `record`, and
/// have its timestamp, its field lengths and no headers. Such records are compared instead of
/// parsed, and the CPU can load several at once, because their positions are known. Returns `None`
/// if `record` does not allow that comparison.
#[inline(never)]
fn count_alike(record: &[u8], mut rest: &[u8]) -> Option<usize> {
    let word = |bytes: &[u8], at: usize| Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
    let mask = |bytes: usize| Some(u64::MAX >> (8 * 8_usize.checked_sub(bytes)?));

    let (_, attributes_at) = varint(record, 0)?;
    let (_, offset_at) = varint(record, attributes_at + 1)?;
    let (offset_delta, key_at) = varint(record, offset_at)?;
    let value_at = skip_nullable(record, key_at)?;
    // A record without headers has only its header count after the value.
    if skip_nullable(record, value_at)? + 1 != record.len() {
        return None;
    }

    // `head` has the fields up to the key length, and `value` has the value length.
    let mut head = word(record, 0)?;
    let (_, key_length_end) = varint(record, key_at)?;
    let head_mask = mask(key_length_end)?;
    let value = word(record, value_at)?;
    let (_, value_length_end) = varint(record, value_at)?;
    let value_mask = mask(value_length_end - value_at)?;

    // The run ends before the first byte of the offset delta overflows.
    let count_max = (0x7f - (offset_delta & 0x7f)) / 2;
    let mut count = 0;
    while count < count_max
        && let Some((next, later)) = rest.split_at_checked(record.len())
    {
        // The next offset delta is one higher, which is two in the zig-zag encoding.
        head += 2 << (8 * offset_at);
        let is_alike = (word(next, 0)? ^ head) & head_mask == 0
            && (word(next, value_at)? ^ value) & value_mask == 0
            && matches!(next, [.., 0]);
        if !is_alike {
            break;
        }

        rest = later;
        count += 1;
    }
    Some(count)
}

/// Returns the position after a header count and its headers.
#[inline(never)]
fn headers_end(bytes: &[u8]) -> Option<usize> {
    let (count, at) = varint(bytes, 0)?;
    (0..non_negative(count)?).try_fold(at, |at, _| skip_nullable(bytes, skip(bytes, at)?))
}

/// Returns the position after the length-prefixed field at `at`, which may lie beyond `bytes`.
#[inline(always)]
fn skip(bytes: &[u8], at: usize) -> Option<usize> {
    let (length, at) = varint(bytes, at)?;
    Some(at + non_negative(length)?)
}

/// Like [`skip`], for a field that may be null.
#[inline(always)]
fn skip_nullable(bytes: &[u8], at: usize) -> Option<usize> {
    let (length, at) = varint(bytes, at)?;
    let Some(length) = non_negative(length) else {
        std::hint::cold_path();
        return Some(at);
    };
    Some(at + length)
}

/// Decodes a zig-zag value unless it is negative.
#[inline(always)]
fn non_negative(zigzag: usize) -> Option<usize> {
    (zigzag & 1 == 0).then_some(zigzag >> 1)
}

/// Reads an unsigned varint of at most three bytes, and returns it with the position after it.
#[inline(always)]
fn varint(bytes: &[u8], at: usize) -> Option<(usize, usize)> {
    let first = usize::from(*bytes.get(at)?);
    if first < 0x80 {
        return Some((first, at + 1));
    }
    let second = usize::from(*bytes.get(at + 1)?);
    // Each subtraction removes the continuation bit of the previous byte.
    let value = first + (second << 7) - 0x80;
    if second < 0x80 {
        return Some((value, at + 2));
    }
    std::hint::cold_path();
    let third = usize::from(*bytes.get(at + 2)?);
    (third < 0x80).then_some((value + (third << 14) - 0x4000, at + 3))
}

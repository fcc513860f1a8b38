//! The bounds-checked reader over one frame, record or file.

#![expect(clippy::inline_always, reason = "a call and its `Result` cost more than these reads")]

use crate::Uuid;

/// A decoding error, which always means that the input is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WireError {
    /// The input ends at `at`, but `needed` more bytes were expected.
    Short {
        /// The byte position at which the input ends.
        at: usize,
        /// The number of missing bytes.
        needed: usize,
    },
    /// A length or count is negative or too large for the remaining input.
    Length {
        /// The position directly after the length field.
        at: usize,
        /// The length as read.
        length: i64,
    },
    /// A varint at `at` does not end within its type's width.
    Varint {
        /// Position where the varint starts.
        at: usize,
    },
    /// A string is not UTF-8.
    Utf8 {
        /// Position where the string starts.
        at: usize,
    },
    /// A value is well formed but not allowed, for the given reason.
    Invalid(&'static str),
}

impl std::fmt::Display for WireError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Short { at, needed } => {
                write!(f, "the input ends at byte {at}, but {needed} more bytes were expected")
            }
            Self::Length { at, length } => {
                write!(f, "length {length} at byte {at} exceeds the remaining input")
            }
            Self::Varint { at } => write!(f, "varint at {at} is too long"),
            Self::Utf8 { at } => write!(f, "string at {at} is not UTF-8"),
            Self::Invalid(reason) => f.write_str(reason),
        }
    }
}

impl std::error::Error for WireError {}

/// Reads Kafka's primitive types sequentially from a byte slice, without copying.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    /// The unread bytes. Unlike a position, they need only one bounds check for each read.
    rest: &'a [u8],
    /// The size of the whole input.
    input_bytes: usize,
    /// The size of the long strings in the structs that enclose the position.
    pub(crate) enclosing_text_bytes: u32,
    pub(crate) repeated_text_bytes: u32,
}

macro_rules! fixed {
    ($($(#[$doc:meta])* $name:ident -> $type:ty;)*) => {$(
        $(#[$doc])*
        #[inline(always)]
        pub fn $name(&mut self) -> Result<$type, WireError> {
            let raw = self.raw(size_of::<$type>())?;
            let mut array = [0; size_of::<$type>()];
            array.copy_from_slice(raw);
            Ok(<$type>::from_be_bytes(array))
        }
    )*};
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of `bytes`.
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self {
            rest: bytes,
            input_bytes: bytes.len(),
            enclosing_text_bytes: 0,
            repeated_text_bytes: 0,
        }
    }

    /// Returns the size of the long strings in the decoded messages, each counted once for every
    /// array element that it applies to.
    ///
    /// A topic name applies to each of its partitions, for example. Keys, records and error
    /// messages repeat it, so a message can cost this much memory however small it is.
    pub const fn repeated_text_bytes(&self) -> u32 {
        self.repeated_text_bytes
    }

    /// Returns the position of the next byte in the input.
    #[inline]
    pub const fn position(&self) -> usize {
        self.input_bytes - self.rest.len()
    }

    /// Returns the number of unread bytes.
    #[inline]
    pub const fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Returns the unread bytes without consuming them.
    #[inline]
    pub const fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Reads the next `length` bytes.
    #[inline(always)]
    pub fn raw(&mut self, length: usize) -> Result<&'a [u8], WireError> {
        let Some((bytes, rest)) = self.rest.split_at_checked(length) else {
            let needed = length - self.remaining();
            return Err(WireError::Short { at: self.input_bytes, needed });
        };
        self.rest = rest;
        Ok(bytes)
    }

    fixed! {
        /// Reads a signed byte.
        i8 -> i8;
        /// Reads an unsigned byte.
        u8 -> u8;
        /// Reads a big-endian 16-bit integer.
        i16 -> i16;
        /// Reads a big-endian unsigned 16-bit integer.
        u16 -> u16;
        /// Reads a big-endian 32-bit integer.
        i32 -> i32;
        /// Reads a big-endian unsigned 32-bit integer.
        u32 -> u32;
        /// Reads a big-endian 64-bit integer.
        i64 -> i64;
        /// Reads a big-endian IEEE 754 double.
        f64 -> f64;
    }

    /// Reads a boolean. Any non-zero byte is true.
    #[inline]
    pub fn bool(&mut self) -> Result<bool, WireError> {
        Ok(self.u8()? != 0)
    }

    /// Reads a 16-byte UUID.
    #[inline]
    pub fn uuid(&mut self) -> Result<Uuid, WireError> {
        let mut array = [0; 16];
        array.copy_from_slice(self.raw(16)?);
        Ok(Uuid(u128::from_be_bytes(array)))
    }

    /// Reads an unsigned varint of at most 5 bytes.
    #[inline(always)]
    pub fn uvarint(&mut self) -> Result<u32, WireError> {
        if let Some(value) = self.short_varint() {
            return Ok(value);
        }
        let start = self.position();
        let wide = self.varint_bits(5)?;
        u32::try_from(wide).map_err(|_| WireError::Varint { at: start })
    }

    /// Reads a zig-zag varint of at most 5 bytes, as used in record fields.
    #[inline(always)]
    pub fn varint(&mut self) -> Result<i32, WireError> {
        let raw = self.uvarint()?;
        Ok((raw >> 1).cast_signed() ^ -((raw & 1).cast_signed()))
    }

    /// Reads a zig-zag varint of at most 10 bytes, as used in record timestamps.
    #[inline(always)]
    pub fn varlong(&mut self) -> Result<i64, WireError> {
        let raw = match self.short_varint() {
            Some(value) => value.into(),
            None => self.varint_bits(10)?,
        };
        Ok((raw >> 1).cast_signed() ^ -((raw & 1).cast_signed()))
    }

    /// Reads a varint of at most `width_max` bytes, without zig-zag decoding.
    #[inline(always)]
    fn varint_bits(&mut self, width_max: usize) -> Result<u64, WireError> {
        // The call gets a copy of the reader, so that this one can stay in registers.
        let mut copy = self.clone();
        let value = copy.long_varint(width_max);
        self.rest = copy.rest;
        value
    }

    #[inline(never)]
    fn long_varint(&mut self, width_max: usize) -> Result<u64, WireError> {
        let start = self.position();
        let mut value = 0_u64;
        for index in 0..width_max {
            let byte = self.u8()?;
            let bits = u64::from(byte & 0x7f);
            // The tenth byte of a 64-bit value holds one bit; more would be lost silently.
            if index == 9 && bits > 1 {
                return Err(WireError::Varint { at: start });
            }
            value |= bits << (7 * index);
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(WireError::Varint { at: start })
    }

    /// Reads a varint of one or two bytes, as nearly all are. Otherwise it consumes nothing.
    #[inline(always)]
    fn short_varint(&mut self) -> Option<u32> {
        let (value, rest) = match self.rest {
            [low, rest @ ..] if *low < 0x80 => (u32::from(*low), rest),
            [low, high, rest @ ..] if *high < 0x80 => {
                (u32::from(low & 0x7f) | u32::from(*high) << 7, rest)
            }
            _ => return None,
        };
        self.rest = rest;
        Some(value)
    }

    /// Checks that a decoded length fits the remaining input.
    #[inline(always)]
    fn length(&self, length: i64) -> Result<usize, WireError> {
        usize::try_from(length)
            .ok()
            .filter(|length| *length <= self.remaining())
            .ok_or(WireError::Length { at: self.position(), length })
    }

    #[inline(always)]
    fn text(&mut self, length: i64) -> Result<&'a str, WireError> {
        let length = self.length(length)?;
        let at = self.position();
        std::str::from_utf8(self.raw(length)?).map_err(|_| WireError::Utf8 { at })
    }

    /// Reads a STRING or NULLABLE_STRING, which has a 16-bit length that is -1 for null.
    #[inline(always)]
    pub fn nullable_string(&mut self) -> Result<Option<&'a str>, WireError> {
        match self.i16()? {
            -1 => Ok(None),
            length => self.text(length.into()).map(Some),
        }
    }

    /// Reads a COMPACT_STRING or COMPACT_NULLABLE_STRING. The varint prefix is the length plus 1,
    /// or 0 for null.
    #[inline]
    pub fn compact_nullable_string(&mut self) -> Result<Option<&'a str>, WireError> {
        match self.uvarint()? {
            0 => Ok(None),
            plus_one => self.text(i64::from(plus_one) - 1).map(Some),
        }
    }

    /// Reads BYTES or NULLABLE_BYTES, which have a 32-bit length that is -1 for null.
    #[inline]
    pub fn nullable_bytes(&mut self) -> Result<Option<&'a [u8]>, WireError> {
        match self.i32()? {
            -1 => Ok(None),
            length => {
                let length = self.length(length.into())?;
                self.raw(length).map(Some)
            }
        }
    }

    /// Reads COMPACT_BYTES or COMPACT_NULLABLE_BYTES. The varint prefix is the length plus 1, or 0
    /// for null.
    #[inline]
    pub fn compact_nullable_bytes(&mut self) -> Result<Option<&'a [u8]>, WireError> {
        match self.uvarint()? {
            0 => Ok(None),
            plus_one => {
                let length = self.length(i64::from(plus_one) - 1)?;
                self.raw(length).map(Some)
            }
        }
    }

    /// Reads a 32-bit array count, which is -1 for null.
    ///
    /// `element_bytes_min` is the minimum encoded size of an element, at least 1. It allows an
    /// impossible count to be rejected before any memory is allocated.
    #[inline]
    pub fn array_count(&mut self, element_bytes_min: usize) -> Result<Option<usize>, WireError> {
        match self.i32()? {
            -1 => Ok(None),
            count => self.count(count.into(), element_bytes_min).map(Some),
        }
    }

    /// Reads a compact array count. The varint is the count plus 1, or 0 for null.
    #[inline]
    pub fn compact_array_count(
        &mut self,
        element_bytes_min: usize,
    ) -> Result<Option<usize>, WireError> {
        // Nearly all counts take one byte.
        if let [plus_one @ 1..0x80, rest @ ..] = self.rest
            && usize::from(plus_one - 1).saturating_mul(element_bytes_min.max(1)) <= rest.len()
        {
            self.rest = rest;
            return Ok(Some(usize::from(plus_one - 1)));
        }
        self.any_compact_array_count(element_bytes_min)
    }

    #[inline(never)]
    fn any_compact_array_count(
        &mut self,
        element_bytes_min: usize,
    ) -> Result<Option<usize>, WireError> {
        match self.uvarint()? {
            0 => Ok(None),
            plus_one => self.count(i64::from(plus_one) - 1, element_bytes_min).map(Some),
        }
    }

    /// Checks that the remaining input can hold `count` elements.
    #[inline]
    fn count(&self, count: i64, element_bytes_min: usize) -> Result<usize, WireError> {
        let count_max = self.remaining() / element_bytes_min.max(1);
        usize::try_from(count)
            .ok()
            .filter(|count| *count <= count_max)
            .ok_or(WireError::Length { at: self.position(), length: count })
    }

    /// Skips a tagged-field section.
    #[inline]
    pub fn skip_tagged_fields(&mut self) -> Result<(), WireError> {
        if let [0, rest @ ..] = self.rest {
            self.rest = rest;
            return Ok(());
        }
        self.rest = self.clone().after_tagged_fields()?;
        Ok(())
    }

    /// This takes a copy of the reader, so that the caller's can stay in registers.
    #[cold]
    fn after_tagged_fields(mut self) -> Result<&'a [u8], WireError> {
        self.tagged_fields(|_, _| Ok(()))?;
        Ok(self.rest)
    }

    /// Reads a tagged-field section, and calls `field` with each tag and a reader over its bytes.
    pub fn tagged_fields(
        &mut self,
        mut field: impl FnMut(u32, &mut Reader<'a>) -> Result<(), WireError>,
    ) -> Result<(), WireError> {
        let count = self.uvarint()?;
        // Each field takes at least two bytes, for its tag and size.
        let count = self.count(count.into(), 2)?;
        for _ in 0..count {
            let tag = self.uvarint()?;
            let size = i64::from(self.uvarint()?);
            let size = self.length(size)?;
            let mut inner = Reader::new(self.raw(size)?);
            field(tag, &mut inner)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Covers CVE-2026-111108 and CVE-2026-111115, in which a few bytes declared two billion
    /// elements or tagged fields and memory was allocated for them.
    #[test]
    fn a_count_larger_than_the_bytes_left_is_refused() {
        let bytes = [0x7f, 0xff, 0xff, 0xff, 1, 2, 3];
        let length_error = |at, length| WireError::Length { at, length };
        assert_eq!(Reader::new(&bytes).array_count(1), Err(length_error(4, 0x7fff_ffff)));
        let bytes = [0xff, 0xff, 0xff, 0xff, 0x07, 1, 1, 1, 1];
        assert_eq!(Reader::new(&bytes).compact_array_count(1), Err(length_error(5, 0x7fff_fffe)));
        assert_eq!(Reader::new(&bytes).skip_tagged_fields(), Err(length_error(5, 0x7fff_ffff)));
        // The four remaining bytes can hold two fields, but not three.
        assert_eq!(Reader::new(&[2, 0, 0, 1, 0]).skip_tagged_fields(), Ok(()));
        assert_eq!(Reader::new(&[3, 0, 0, 1, 0]).skip_tagged_fields(), Err(length_error(1, 3)));
    }

    #[test]
    fn short_array_counts_are_read_like_all_others() {
        for first in 0..=u8::MAX {
            for (rest_bytes, element_bytes_min) in [(0, 0), (5, 0), (5, 1), (8, 4), (9, usize::MAX)]
            {
                let input = [vec![first], vec![0; rest_bytes]].concat();
                let mut fast = Reader::new(&input);
                let mut general = fast.clone();

                let count = fast.compact_array_count(element_bytes_min);

                assert_eq!(count, general.any_compact_array_count(element_bytes_min));
                assert_eq!(fast.position(), general.position());
            }
        }
    }

    #[test]
    fn varints_longer_than_their_type_are_refused() {
        assert!(Reader::new(&[0xff; 5]).uvarint().is_err());
        assert!(Reader::new(&[0xff, 0xff, 0xff, 0xff, 0x7f]).uvarint().is_err());
        assert!(Reader::new(&[0xff; 11]).varlong().is_err());
        assert_eq!(Reader::new(&[0xff, 0xff, 0xff, 0xff, 0x0f]).uvarint(), Ok(u32::MAX));
    }

    #[test]
    fn short_read_reports_where_the_input_ends() {
        assert_eq!(Reader::new(&[0, 1]).i32(), Err(WireError::Short { at: 2, needed: 2 }));
    }
}

//! The writer: appends Kafka's primitive types to one growing buffer.

use crate::Uuid;
use crate::field::STRING_BYTES_MAX;

/// A string, an array or a frame is longer than the protocol can represent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooLong;

impl std::fmt::Display for TooLong {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a value exceeds the protocol's limit, which is 32767 bytes for a string")
    }
}

impl std::error::Error for TooLong {}

/// Appends Kafka's primitive types to a byte vector.
///
/// Writing never panics. The writer remembers a value that is too long, so a caller whose values
/// come from outside calls [`Self::check`] once, before it sends or stores the bytes.
#[derive(Clone, Debug, Default)]
pub struct Writer {
    bytes: Vec<u8>,
    is_too_long: bool,
}

macro_rules! fixed {
    ($($(#[$doc:meta])* $name:ident($type:ty);)*) => {$(
        $(#[$doc])*
        #[inline]
        pub fn $name(&mut self, value: $type) {
            self.bytes.extend_from_slice(&value.to_be_bytes());
        }
    )*};
}

impl Writer {
    /// Creates a writer with an empty buffer.
    pub const fn new() -> Self {
        Self::over(Vec::new())
    }

    /// Creates a writer that appends to `bytes`.
    pub const fn over(bytes: Vec<u8>) -> Self {
        Self { bytes, is_too_long: false }
    }

    /// Fails if a value that was written since the previous check is too long.
    #[inline]
    pub const fn check(&mut self) -> Result<(), TooLong> {
        if self.is_too_long {
            self.is_too_long = false;
            return Err(TooLong);
        }
        Ok(())
    }

    /// Returns the buffer if [`Self::check`] succeeds.
    pub fn finish(mut self) -> Result<Vec<u8>, TooLong> {
        self.check()?;
        Ok(self.bytes)
    }

    /// Makes the next check fail.
    #[cold]
    pub(crate) const fn set_too_long(&mut self) {
        self.is_too_long = true;
    }

    /// Converts a length to the type of its prefix. On overflow, it returns 0 and `check` fails.
    #[inline]
    pub(crate) fn prefix<T: TryFrom<usize> + Default>(&mut self, length: usize) -> T {
        T::try_from(length).unwrap_or_else(|_| {
            self.set_too_long();
            T::default()
        })
    }

    /// Returns the number of bytes written.
    pub const fn len(&self) -> usize {
        self.bytes.len()
    }

    /// True when nothing is written yet.
    pub const fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns the bytes written so far.
    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the written bytes mutably, for patching a length or checksum in place.
    #[inline]
    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.bytes
    }

    /// Consumes the writer and returns its buffer.
    #[inline]
    pub fn into_vec(self) -> Vec<u8> {
        self.bytes
    }

    /// Discards everything after the first `length` bytes.
    #[inline]
    pub fn truncate(&mut self, length: usize) {
        self.bytes.truncate(length);
    }

    /// Writes bytes without a length prefix.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    fixed! {
        /// Writes a signed byte.
        i8(i8);
        /// Writes an unsigned byte.
        u8(u8);
        /// Writes a big-endian 16-bit integer.
        i16(i16);
        /// Writes a big-endian unsigned 16-bit integer.
        u16(u16);
        /// Writes a big-endian 32-bit integer.
        i32(i32);
        /// Writes a big-endian unsigned 32-bit integer.
        u32(u32);
        /// Writes a big-endian 64-bit integer.
        i64(i64);
        /// Writes a big-endian IEEE 754 double.
        f64(f64);
    }

    /// Writes a boolean as one byte.
    #[inline]
    pub fn bool(&mut self, value: bool) {
        self.bytes.push(u8::from(value));
    }

    /// Writes a 16-byte UUID.
    #[inline]
    pub fn uuid(&mut self, value: Uuid) {
        self.bytes.extend_from_slice(&value.0.to_be_bytes());
    }

    /// Writes an unsigned varint.
    #[inline]
    pub fn uvarint(&mut self, value: u32) {
        self.varint_bits(value.into());
    }

    /// Writes a zig-zag varint, as used in record fields.
    #[inline]
    pub fn varint(&mut self, value: i32) {
        self.varint_bits(((value << 1) ^ (value >> 31)).cast_unsigned().into());
    }

    /// Writes a zig-zag varint of up to 10 bytes, as used in record timestamps.
    #[inline]
    pub fn varlong(&mut self, value: i64) {
        self.varint_bits(((value << 1) ^ (value >> 63)).cast_unsigned());
    }

    #[inline]
    fn varint_bits(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.bytes.push((value & 0x7f) as u8 | 0x80);
            value >>= 7;
        }
        self.bytes.push((value & 0x7f) as u8);
    }

    /// Writes a STRING or NULLABLE_STRING. A string that is too long is written as an empty one.
    pub fn nullable_string(&mut self, value: Option<&str>) {
        let Some(text) = value else { return self.i16(-1) };
        let length: i16 = self.prefix(text.len());
        self.i16(length);
        self.raw(&text.as_bytes()[..length as usize]);
    }

    /// Writes a COMPACT_STRING or COMPACT_NULLABLE_STRING. A string that is too long is written in
    /// full, so that a snapshot keeps the metadata that earlier versions accepted.
    pub fn compact_nullable_string(&mut self, value: Option<&str>) {
        if value.is_some_and(|text| text.len() > STRING_BYTES_MAX) {
            self.set_too_long();
        }
        self.compact_nullable_bytes(value.map(str::as_bytes));
    }

    /// Writes BYTES or NULLABLE_BYTES.
    pub fn nullable_bytes(&mut self, value: Option<&[u8]>) {
        match value {
            None => self.i32(-1),
            Some(bytes) => {
                self.array_count(Some(bytes.len()));
                self.raw(bytes);
            }
        }
    }

    /// Writes COMPACT_BYTES or COMPACT_NULLABLE_BYTES.
    pub fn compact_nullable_bytes(&mut self, value: Option<&[u8]>) {
        self.compact_array_count(value.map(<[u8]>::len));
        if let Some(bytes) = value {
            self.raw(bytes);
        }
    }

    /// Writes a 32-bit array count, or -1 for null.
    #[inline]
    pub fn array_count(&mut self, count: Option<usize>) {
        let count = count.map_or(-1, |count| self.prefix(count));
        self.i32(count);
    }

    /// Writes a compact array count, which is the count plus 1 as a varint, or 0 for null.
    #[inline]
    pub fn compact_array_count(&mut self, count: Option<usize>) {
        let count = count.map_or(0, |count| self.prefix(count.saturating_add(1)));
        self.uvarint(count);
    }

    /// Fills in the four-byte placeholder at `start` with the number of bytes after it.
    #[inline]
    pub fn end_frame(&mut self, start: usize) {
        let content = start + size_of::<i32>();
        let length: i32 = self.prefix(self.len() - content);
        self.bytes[start..content].copy_from_slice(&length.to_be_bytes());
    }

    /// Writes an empty tagged-field section.
    #[inline]
    pub fn no_tagged_fields(&mut self) {
        self.bytes.push(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Reader;

    #[test]
    fn varints_read_back_at_every_width() {
        for shift in 0..64 {
            for value in
                [1_i64 << shift, (1_i64 << shift).wrapping_neg(), (1_i64 << shift).wrapping_sub(1)]
            {
                let mut writer = Writer::new();
                writer.varlong(value);
                if let Ok(narrow) = i32::try_from(value) {
                    writer.varint(narrow);
                }

                let mut reader = Reader::new(writer.as_slice());
                assert_eq!(reader.varlong(), Ok(value));
                if let Ok(narrow) = i32::try_from(value) {
                    assert_eq!(reader.varint(), Ok(narrow));
                }
                assert_eq!(reader.remaining(), 0);
            }
        }
    }

    #[test]
    fn a_value_that_is_too_long_fails_one_check() {
        let mut writer = Writer::new();
        for write in [Writer::nullable_string, Writer::compact_nullable_string] {
            write(&mut writer, Some(&"x".repeat(STRING_BYTES_MAX + 1)));
            assert_eq!(writer.check(), Err(TooLong));

            write(&mut writer, Some(&"x".repeat(STRING_BYTES_MAX)));
            assert_eq!(writer.check(), Ok(()));
        }

        for write in [Writer::array_count, Writer::compact_array_count] {
            write(&mut writer, Some(usize::MAX));
            assert_eq!(writer.check(), Err(TooLong));
        }
    }
}

//! Encodes and decodes the records in a batch's uncompressed body.
//!
//! ```text
//! length varint │ attributes i8 │ timestamp delta varlong │ offset delta varint
//!   │ key length varint (-1 null), key │ value length varint (-1 null), value
//!   │ header count varint │ { key length varint, key │ value length varint (-1 null), value }*
//! ```
//!
//! All varints are zig-zag encoded. Deltas are relative to the batch's `base_timestamp` and
//! `base_offset`. Decoding copies nothing, never panics and checks every length before using it. As
//! in Kafka, the record count in the header must match the data exactly. Source: Kafka's "Record"
//! and "Record Header" documentation.

#![expect(
    clippy::inline_always,
    reason = "validation parses every record, and ignores most fields"
)]

mod summary;

use millrace_wire::{Reader, WireError, Writer};

pub(crate) use summary::Summary;

/// The maximum size in bytes of a record's length prefix.
const VARINT_BYTES_MAX: usize = 5;

/// The reason that a batch's records are malformed. Kafka: 87 INVALID_RECORD.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordError {
    /// A field of the record cannot be read.
    Wire {
        /// The zero-based index of the record in its batch.
        index: i32,
        /// The decoding error, whose position is relative to the start of the record.
        error: WireError,
    },
    /// The record's fields do not match its declared length.
    Length {
        /// The zero-based index of the record in its batch.
        index: i32,
        /// The record's declared length in bytes.
        declared: usize,
        /// The actual length of the record's fields in bytes.
        read: usize,
    },
    /// The batch has data after the last declared record.
    Remaining {
        /// The number of extra bytes.
        bytes: usize,
    },
    /// The bytes end before the last declared record.
    Missing {
        /// The index of the first missing record.
        index: i32,
    },
}

impl std::fmt::Display for RecordError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Wire { index, error } => write!(f, "record {index}: {error}"),
            Self::Length { index, declared, read } => {
                write!(f, "record {index} declares {declared} bytes but has {read}")
            }
            Self::Remaining { bytes } => {
                write!(f, "there are {bytes} extra bytes after the last declared record")
            }
            Self::Missing { index } => write!(f, "the batch ends before record {index}"),
        }
    }
}

impl std::error::Error for RecordError {}

/// One record, borrowed from the batch's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The record's attributes, which Kafka does not use and sets to 0.
    pub attributes: i8,
    /// The record's timestamp minus the batch's `base_timestamp`, in milliseconds.
    pub timestamp_delta: i64,
    /// The record's offset minus the batch's `base_offset`.
    pub offset_delta: i32,
    /// The key. `None` is a null key, which differs from an empty one.
    pub key: Option<&'a [u8]>,
    /// The value. `None` is a null value, which is a tombstone in a compacted topic.
    pub value: Option<&'a [u8]>,
    /// The headers, still encoded.
    pub headers: Headers<'a>,
}

/// A record's headers, checked but still encoded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Headers<'a> {
    /// The number of headers.
    pub count: usize,
    bytes: &'a [u8],
}

/// One header of a record. Keys are text by convention and may repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header<'a> {
    /// The header's key, which is never null.
    pub key: &'a [u8],
    /// The header's value, or `None` if it is null.
    pub value: Option<&'a [u8]>,
}

impl<'a> Headers<'a> {
    /// The headers in the order they were written.
    pub fn iter(&self) -> impl Iterator<Item = Header<'a>> + use<'a> {
        let mut reader = Reader::new(self.bytes);
        // The headers were validated when the record was read, so this cannot fail.
        (0..self.count).map_while(move |_| read_header(&mut reader).ok())
    }

    /// Validates the headers, so that [`Self::iter`] cannot fail.
    #[inline(always)]
    fn read(reader: &mut Reader<'a>) -> Result<Self, WireError> {
        let count = reader.varint()?;
        // Each header takes at least two length bytes.
        let count = usize::try_from(count)
            .ok()
            .filter(|count| *count <= reader.remaining() / 2)
            .ok_or(WireError::Length { at: reader.position(), length: count.into() })?;

        let bytes = reader.rest();
        let start = reader.position();
        for _ in 0..count {
            read_header(reader)?;
        }
        let length = reader.position() - start;
        Ok(Self { count, bytes: bytes.get(..length).unwrap_or_default() })
    }
}

fn read_header<'a>(reader: &mut Reader<'a>) -> Result<Header<'a>, WireError> {
    let at = reader.position();
    let key = read_bytes(reader)?.ok_or(WireError::Length { at, length: -1 })?;
    Ok(Header { key, value: read_bytes(reader)? })
}

/// Reads bytes with a varint length prefix. As in Kafka, any negative length means null.
#[inline(always)]
fn read_bytes<'a>(reader: &mut Reader<'a>) -> Result<Option<&'a [u8]>, WireError> {
    let length = reader.varint()?;
    usize::try_from(length).map_or(Ok(None), |length| reader.raw(length).map(Some))
}

impl<'a> Record<'a> {
    /// Reads the fields that follow the length prefix.
    #[inline(always)]
    fn read_body(reader: &mut Reader<'a>) -> Result<Self, WireError> {
        Ok(Self {
            attributes: reader.i8()?,
            timestamp_delta: reader.varlong()?,
            offset_delta: reader.varint()?,
            key: read_bytes(reader)?,
            value: read_bytes(reader)?,
            headers: Headers::read(reader)?,
        })
    }
}

/// Iterates over the records of an uncompressed body, and verifies the record count at the end.
#[derive(Clone, Debug)]
pub struct RecordIter<'a> {
    reader: Reader<'a>,
    record_bytes: usize,
    index: i32,
    count: i32,
    is_done: bool,
}

impl<'a> RecordIter<'a> {
    /// Creates an iterator over `body`, which must hold exactly `count` records.
    pub const fn new(body: &'a [u8], count: i32) -> Self {
        Self { reader: Reader::new(body), record_bytes: 0, index: 0, count, is_done: false }
    }

    /// Returns the size in bytes of the last record read, excluding its length prefix.
    pub const fn record_bytes(&self) -> usize {
        self.record_bytes
    }

    #[inline(always)]
    fn step(&mut self) -> Result<Option<Record<'a>>, RecordError> {
        let index = self.index;
        if index >= self.count {
            return match self.reader.remaining() {
                0 => Ok(None),
                bytes => Err(RecordError::Remaining { bytes }),
            };
        }
        if self.reader.remaining() == 0 {
            return Err(RecordError::Missing { index });
        }

        let wire_error = |error| RecordError::Wire { index, error };
        let at = self.reader.position();
        let length = self.reader.varint().map_err(wire_error)?;
        let declared = usize::try_from(length)
            .map_err(|_| wire_error(WireError::Length { at, length: length.into() }))?;

        let mut fields = Reader::new(self.reader.raw(declared).map_err(wire_error)?);
        let record = Record::read_body(&mut fields).map_err(wire_error)?;
        if fields.remaining() > 0 {
            let read = fields.position();
            return Err(RecordError::Length { index, declared, read });
        }

        self.index += 1;
        self.record_bytes = declared;
        Ok(Some(record))
    }
}

impl<'a> Iterator for RecordIter<'a> {
    type Item = Result<Record<'a>, RecordError>;

    /// Returns the next record. Iteration ends after an error.
    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if self.is_done {
            return None;
        }
        let item = self.step().transpose();
        self.is_done = !matches!(item, Some(Ok(_)));
        item
    }
}

/// A record's timestamp and offset, relative to its batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordDeltas {
    /// The record's timestamp minus the batch's `base_timestamp`, in milliseconds.
    pub timestamp_delta: i64,
    /// The record's offset minus the batch's `base_offset`.
    pub offset_delta: i32,
}

/// Appends one record to a batch body.
///
/// `headers` is iterated twice. A key, value or header longer than 2^31 - 1 bytes causes a panic.
pub fn write_record<'a>(
    body: &mut Writer,
    deltas: RecordDeltas,
    key: Option<&[u8]>,
    value: Option<&[u8]>,
    headers: impl Iterator<Item = Header<'a>> + Clone,
) {
    // The length prefix is known only after the fields are written. Space is reserved for it, and
    // the fields are then moved by at most five bytes.
    let start = body.len();
    body.raw(&[0; VARINT_BYTES_MAX]);

    let attributes = 0;
    body.i8(attributes);
    body.varlong(deltas.timestamp_delta);
    body.varint(deltas.offset_delta);
    write_bytes(body, key);
    write_bytes(body, value);
    body.varint(length_i32(headers.clone().count()));
    for header in headers {
        write_bytes(body, Some(header.key));
        write_bytes(body, header.value);
    }

    let fields_at = start + VARINT_BYTES_MAX;
    let mut prefix = Writer::new();
    prefix.varint(length_i32(body.len() - fields_at));
    let mut bytes = std::mem::take(body).into_vec();
    bytes.copy_within(fields_at.., start + prefix.len());
    bytes.truncate(bytes.len() - (VARINT_BYTES_MAX - prefix.len()));
    bytes[start..start + prefix.len()].copy_from_slice(prefix.as_slice());
    *body = Writer::over(bytes);
}

/// Appends one record whose key, value and headers are already encoded in `content`.
#[inline]
pub(crate) fn write_encoded_record(
    body: &mut Writer,
    attributes: i8,
    deltas: RecordDeltas,
    content: &[u8],
) {
    let deltas_bytes =
        varint_bytes(deltas.timestamp_delta) + varint_bytes(deltas.offset_delta.into());
    body.varint(length_i32(size_of::<i8>() + deltas_bytes + content.len()));
    body.i8(attributes);
    body.varlong(deltas.timestamp_delta);
    body.varint(deltas.offset_delta);
    body.raw(content);
}

/// Returns the size of a zig-zag varint, which has seven bits in each byte.
const fn varint_bytes(value: i64) -> usize {
    let zigzag = ((value << 1) ^ (value >> 63)).cast_unsigned();
    (zigzag | 1).ilog2() as usize / 7 + 1
}

fn write_bytes(body: &mut Writer, bytes: Option<&[u8]>) {
    match bytes {
        None => body.varint(-1),
        Some(bytes) => {
            body.varint(length_i32(bytes.len()));
            body.raw(bytes);
        }
    }
}

fn length_i32(length: usize) -> i32 {
    i32::try_from(length).expect("a field of a record exceeds 2^31 - 1 bytes")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_record_has_kafkas_bytes() {
        // Zig-zag: length 22 is 0x2c, delta 5 is 0x0a, offset 1 is 0x02, null is 0x01.
        let mut body = Writer::new();
        let deltas = RecordDeltas { timestamp_delta: 5, offset_delta: 1 };
        let headers = [Header { key: b"h", value: Some(b"xy") }, Header { key: b"n", value: None }];
        write_record(&mut body, deltas, Some(b"key"), Some(b"value"), headers.iter().copied());
        let golden = b"\x2c\x00\x0a\x02\x06key\x0avalue\x04\x02h\x04xy\x02n\x01";
        assert_eq!(body.as_slice(), golden);

        let mut body = Writer::new();
        write_record(&mut body, RecordDeltas::default(), None, None, [].into_iter());
        assert_eq!(body.as_slice(), b"\x0c\x00\x00\x00\x01\x01\x00");
    }

    #[test]
    fn a_count_that_disagrees_with_the_bytes_is_an_error() {
        let mut body = Writer::new();
        for offset_delta in 0..3 {
            let deltas = RecordDeltas { timestamp_delta: 0, offset_delta };
            write_record(&mut body, deltas, Some(b"k"), None, [].into_iter());
        }

        // Each of the three records takes 8 bytes.
        let walk = |count| RecordIter::new(body.as_slice(), count).last();
        assert_matches!(walk(3), Some(Ok(Record { offset_delta: 2, .. })));
        assert_eq!(walk(4), Some(Err(RecordError::Missing { index: 3 })));
        assert_eq!(walk(2), Some(Err(RecordError::Remaining { bytes: 8 })));
        assert_eq!(walk(-1), Some(Err(RecordError::Remaining { bytes: 24 })));
    }

    #[test]
    fn a_record_that_is_longer_than_its_fields_is_an_error() {
        // A length of 7 over fields of 6 bytes.
        let bytes = b"\x0e\x00\x00\x00\x01\x01\x00\x00";
        assert_eq!(
            RecordIter::new(bytes, 1).next(),
            Some(Err(RecordError::Length { index: 0, declared: 7, read: 6 }))
        );
        // A header without a key.
        let bytes = b"\x10\x00\x00\x00\x01\x01\x02\x01\x01";
        assert_matches!(
            RecordIter::new(bytes, 1).next(),
            Some(Err(RecordError::Wire { index: 0, error: WireError::Length { length: -1, .. } }))
        );
    }

    type Parts = (i64, i32, Option<Vec<u8>>, Option<Vec<u8>>, Vec<(Vec<u8>, Option<Vec<u8>>)>);

    fn any_record() -> impl Strategy<Value = Parts> {
        let bytes = || proptest::collection::vec(any::<u8>(), 0..200);
        let nullable = move || proptest::option::of(bytes());
        let headers = proptest::collection::vec((bytes(), nullable()), 0..4);
        (any::<i64>(), any::<i32>(), nullable(), nullable(), headers)
    }

    proptest! {
        #[test]
        fn records_round_trip(records in proptest::collection::vec(any_record(), 0..20)) {
            let mut body = Writer::new();
            for (timestamp_delta, offset_delta, key, value, headers) in &records {
                let deltas =
                    RecordDeltas { timestamp_delta: *timestamp_delta, offset_delta: *offset_delta };
                let headers = headers
                    .iter()
                    .map(|(key, value)| Header { key, value: value.as_deref() });
                write_record(&mut body, deltas, key.as_deref(), value.as_deref(), headers);
            }

            let count = i32::try_from(records.len()).expect("few");
            let mut walk = RecordIter::new(body.as_slice(), count);
            for (timestamp_delta, offset_delta, key, value, headers) in &records {
                let record = walk.next().expect("there").expect("readable");
                prop_assert_eq!(record.timestamp_delta, *timestamp_delta);
                prop_assert_eq!(record.offset_delta, *offset_delta);
                prop_assert_eq!(record.key, key.as_deref());
                prop_assert_eq!(record.value, value.as_deref());
                let read: Vec<_> = record
                    .headers
                    .iter()
                    .map(|header| (header.key.to_vec(), header.value.map(<[u8]>::to_vec)))
                    .collect();
                prop_assert_eq!(&read, headers);
            }
            prop_assert_eq!(walk.next(), None);
        }

        #[test]
        fn reading_arbitrary_bytes_never_panics(
            bytes in proptest::collection::vec(any::<u8>(), 0..300),
            count in any::<i32>(),
        ) {
            for record in RecordIter::new(&bytes, count).flatten() {
                let _ = record.headers.iter().count();
            }
        }
    }
}

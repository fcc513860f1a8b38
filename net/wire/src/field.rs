//! Helpers for the generated codecs: strings, bytes, arrays, nullable structs and tagged fields, in
//! their classic and compact encodings.
//!
//! Decoding never preallocates more memory than the remaining input, whatever a count claims. An
//! array grows only as its elements are decoded. Encoding never panics; see [`Writer::check`].

use crate::{Reader, WireError, Writer};
use bytes::Bytes;

/// How lengths and counts are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// Fixed-width lengths, before a message's first flexible version.
    Classic,
    /// Varint lengths and tagged fields. Source: KIP-482.
    Compact,
}

/// The maximum string length in bytes. Kafka applies the classic limit to both encodings.
pub const STRING_BYTES_MAX: usize = 0x7fff;
/// A string of up to this many bytes, such as any valid topic name, does not count as long.
const SHORT_TEXT_BYTES_MAX: usize = 255;

/// Returns the encoding of `version`, given the first flexible version.
pub const fn form(version: i16, flexible: i16) -> Form {
    if version >= flexible { Form::Compact } else { Form::Classic }
}

/// Reads a nullable string into an owned `String`.
pub fn read_nullable_string(
    reader: &mut Reader<'_>,
    form: Form,
) -> Result<Option<String>, WireError> {
    let Some(text) = read_nullable_str(reader, form)? else { return Ok(None) };
    // Long strings are counted for `Reader::repeated_text_bytes`.
    if text.len() > SHORT_TEXT_BYTES_MAX {
        add_saturating(&mut reader.enclosing_text_bytes, text.len());
    }
    Ok(Some(text.to_owned()))
}

#[cold]
fn add_saturating(total: &mut u32, bytes: usize) {
    *total = total.saturating_add(u32::try_from(bytes).unwrap_or(u32::MAX));
}

/// Reads a nullable string, borrowed from the input.
#[inline]
pub fn read_nullable_str<'a>(
    reader: &mut Reader<'a>,
    form: Form,
) -> Result<Option<&'a str>, WireError> {
    let text = match form {
        Form::Classic => reader.nullable_string()?,
        Form::Compact => reader.compact_nullable_string()?,
    };
    if text.is_some_and(|text| text.len() > STRING_BYTES_MAX) {
        return Err(WireError::Invalid("a string is longer than 32767 bytes"));
    }
    Ok(text)
}

/// Reads a nullable string as bytes. Unlike [`read_nullable_str`], it checks ASCII a word at a time.
#[inline(always)]
#[expect(clippy::inline_always, reason = "the reader stays in the caller's registers")]
pub fn read_utf8<'a>(reader: &mut Reader<'a>, form: Form) -> Result<Option<&'a [u8]>, WireError> {
    let mut start = reader.clone();
    let length = match form {
        Form::Classic => reader.i16()?.into(),
        Form::Compact => i64::from(reader.uvarint()?) - 1,
    };
    if length == -1 {
        return Ok(None);
    }

    if let Ok(length @ ..=STRING_BYTES_MAX) = usize::try_from(length)
        && let Ok(text) = reader.raw(length)
        && is_ascii(text)
    {
        return Ok(Some(text));
    }

    // Anything else is read again by the general function, which also reports the errors.
    let text = read_nullable_str(&mut start, form)?;
    *reader = start;
    Ok(text.map(str::as_bytes))
}

/// Checks for ASCII four bytes at a time. The standard library checks short strings bytewise.
#[inline]
fn is_ascii(text: &[u8]) -> bool {
    let Some(last) = text.last_chunk() else { return text.iter().all(u8::is_ascii) };
    let is_ascii = |word: &[u8; 4]| u32::from_ne_bytes(*word) & 0x8080_8080 == 0;
    // The last four bytes include those that do not fill a whole word.
    is_ascii(last) && text.as_chunks().0.iter().all(is_ascii)
}

/// Reads a string and rejects null.
pub fn read_string(reader: &mut Reader<'_>, form: Form) -> Result<String, WireError> {
    not_null(read_nullable_string(reader, form)?)
}

/// Reads nullable bytes and copies them from the input.
pub fn read_nullable_bytes(
    reader: &mut Reader<'_>,
    form: Form,
) -> Result<Option<Bytes>, WireError> {
    let bytes = match form {
        Form::Classic => reader.nullable_bytes()?,
        Form::Compact => reader.compact_nullable_bytes()?,
    };
    Ok(bytes.map(Bytes::copy_from_slice))
}

/// Reads bytes, copies them from the input and rejects null.
pub fn read_bytes(reader: &mut Reader<'_>, form: Form) -> Result<Bytes, WireError> {
    not_null(read_nullable_bytes(reader, form)?)
}

/// Reads an array count, or `None` for null. It rejects a count that the input cannot hold.
#[inline]
pub fn read_count(
    reader: &mut Reader<'_>,
    form: Form,
    element_bytes_min: usize,
) -> Result<Option<usize>, WireError> {
    match form {
        Form::Classic => reader.array_count(element_bytes_min),
        Form::Compact => reader.compact_array_count(element_bytes_min),
    }
}

/// Reads a nullable array. `element_bytes_min` is the minimum encoded size of an element.
pub fn read_nullable_array<'a, T>(
    reader: &mut Reader<'a>,
    form: Form,
    element_bytes_min: usize,
    mut element: impl FnMut(&mut Reader<'a>) -> Result<T, WireError>,
) -> Result<Option<Vec<T>>, WireError> {
    let Some(count) = read_count(reader, form, element_bytes_min)? else {
        return Ok(None);
    };

    // Handlers may copy an enclosing string, such as a topic name, once for each element.
    let enclosing = reader.enclosing_text_bytes;
    if enclosing > 0 {
        add_saturating(&mut reader.repeated_text_bytes, count.saturating_mul(enclosing as usize));
    }

    // A decoded element may be far larger than its minimum encoding, so the initial capacity is
    // limited by the remaining input rather than by the count.
    let reserved = reader.remaining() / size_of::<T>().max(1);
    let mut list = Vec::with_capacity(count.min(reserved));
    for _ in 0..count {
        list.push(element(reader)?);
        // An element's own strings do not enclose the next element.
        reader.enclosing_text_bytes = enclosing;
    }
    Ok(Some(list))
}

/// Reads an array and rejects null.
pub fn read_array<'a, T>(
    reader: &mut Reader<'a>,
    form: Form,
    element_bytes_min: usize,
    element: impl FnMut(&mut Reader<'a>) -> Result<T, WireError>,
) -> Result<Vec<T>, WireError> {
    not_null(read_nullable_array(reader, form, element_bytes_min, element)?)
}

/// Reads a nullable struct. The prefix is 1 if it is present. Null is -1 in a regular field and 0
/// in a tagged one.
pub fn read_nullable_struct<'a, T>(
    reader: &mut Reader<'a>,
    inner: impl FnOnce(&mut Reader<'a>) -> Result<T, WireError>,
) -> Result<Option<T>, WireError> {
    if reader.i8()? <= 0 {
        return Ok(None);
    }
    inner(reader).map(Some)
}

/// Unwraps a value, or returns an error if it is null.
#[inline]
pub fn not_null<T>(value: Option<T>) -> Result<T, WireError> {
    value.ok_or(WireError::Invalid("a non-nullable field is null"))
}

/// Rejects null unless it is `allowed` in this version.
pub fn null_only_if<T>(value: Option<T>, allowed: bool) -> Result<Option<T>, WireError> {
    if value.is_none() && !allowed {
        return Err(WireError::Invalid("a non-nullable field is null"));
    }
    Ok(value)
}

/// Replaces null with the empty value unless null is `allowed` in this version.
pub fn null_or_empty<T: Default>(value: Option<T>, allowed: bool) -> Option<T> {
    if allowed { value } else { Some(value.unwrap_or_default()) }
}

/// Writes a nullable string in the given encoding.
#[inline]
pub fn write_nullable_string(writer: &mut Writer, form: Form, value: Option<&str>) {
    match form {
        Form::Classic => writer.nullable_string(value),
        Form::Compact => writer.compact_nullable_string(value),
    }
}

/// Writes a non-null string in the given encoding.
#[inline]
pub fn write_string(writer: &mut Writer, form: Form, value: &str) {
    write_nullable_string(writer, form, Some(value));
}

/// Writes a nullable message for people. One that is too long loses its middle, which is usually
/// a quoted value, and keeps the subject and the reason.
pub fn write_nullable_message(writer: &mut Writer, form: Form, value: Option<&str>) {
    const KEPT_BYTES: usize = 500;
    let Some(text) = value.filter(|text| text.len() > STRING_BYTES_MAX) else {
        return write_nullable_string(writer, form, value);
    };

    let head = &text[..text.floor_char_boundary(KEPT_BYTES)];
    let tail = &text[text.ceil_char_boundary(text.len() - KEPT_BYTES)..];
    write_string(writer, form, &format!("{head}...{tail}"));
}

/// Like [`write_nullable_message`], for a message that cannot be null.
pub fn write_message(writer: &mut Writer, form: Form, value: &str) {
    write_nullable_message(writer, form, Some(value));
}

/// Writes nullable bytes in the given encoding.
pub fn write_nullable_bytes(writer: &mut Writer, form: Form, value: Option<&[u8]>) {
    match form {
        Form::Classic => writer.nullable_bytes(value),
        Form::Compact => writer.compact_nullable_bytes(value),
    }
}

/// Writes non-null bytes in the given encoding.
pub fn write_bytes(writer: &mut Writer, form: Form, value: &[u8]) {
    write_nullable_bytes(writer, form, Some(value));
}

/// Writes an array count, or null for `None`.
#[inline]
pub fn write_count(writer: &mut Writer, form: Form, count: Option<usize>) {
    match form {
        Form::Classic => writer.array_count(count),
        Form::Compact => writer.compact_array_count(count),
    }
}

/// Writes a nullable array, calling `element` for each item.
pub fn write_nullable_array<T>(
    writer: &mut Writer,
    form: Form,
    list: Option<&[T]>,
    element: impl Fn(&mut Writer, &T),
) {
    write_count(writer, form, list.map(<[T]>::len));
    for item in list.unwrap_or_default() {
        element(writer, item);
    }
}

/// Writes a non-null array, calling `element` for each item.
pub fn write_array<T>(
    writer: &mut Writer,
    form: Form,
    list: &[T],
    element: impl Fn(&mut Writer, &T),
) {
    write_nullable_array(writer, form, Some(list), element);
}

/// Writes a nullable struct, with the prefix 1 if it is present and -1 if it is null.
pub fn write_nullable_struct<T>(
    writer: &mut Writer,
    value: Option<&T>,
    inner: impl FnOnce(&mut Writer, &T),
) {
    match value {
        None => writer.i8(-1),
        Some(value) => {
            writer.i8(1);
            inner(writer, value);
        }
    }
}

/// Builds a tagged-field section. An empty one allocates nothing and encodes as one byte.
#[derive(Debug, Default)]
pub struct TaggedFields {
    count: u32,
    section: Writer,
}

thread_local! {
    /// The buffer of the last small section. Every fetch of a follower has a tagged field.
    static SPARE_SECTION: std::cell::Cell<Vec<u8>> = const { std::cell::Cell::new(Vec::new()) };
}
const SPARE_SECTION_BYTES_MAX: usize = 4096;

impl TaggedFields {
    /// Creates an empty section.
    pub const fn new() -> Self {
        Self { count: 0, section: Writer::new() }
    }

    /// Adds a field. Tags must be added in increasing order.
    pub fn add(&mut self, tag: u32, value: impl FnOnce(&mut Writer)) {
        // The first field takes the buffer that an earlier section on this thread has left.
        if self.count == 0 {
            self.section = Writer::over(SPARE_SECTION.take());
        }
        let start = self.section.len();
        value(&mut self.section);
        let length = self.section.len() - start;
        let size = self.section.prefix(length);

        self.count += 1;
        self.section.uvarint(tag);
        self.section.uvarint(size);
        // The tag and the size belong before the value.
        self.section.as_mut_slice()[start..].rotate_left(length);
    }

    /// Writes the field count, followed by the fields.
    #[inline]
    pub fn finish(self, writer: &mut Writer) {
        if self.count == 0 {
            writer.no_tagged_fields();
        } else {
            self.write_fields(writer);
        }
    }

    fn write_fields(mut self, writer: &mut Writer) {
        if self.section.check().is_err() {
            writer.set_too_long();
        }

        writer.uvarint(self.count);
        let mut section = self.section.into_vec();
        writer.raw(&section);
        // A small buffer is kept for this thread's next section.
        if (1..=SPARE_SECTION_BYTES_MAX).contains(&section.len()) {
            section.clear();
            SPARE_SECTION.set(section);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Covers CVE-2026-111108: a count that fits the input can still describe elements that are a
    /// thousand times larger in memory.
    #[test]
    fn an_array_grows_as_its_elements_are_read() {
        let bytes = [&5_i32.to_be_bytes()[..], &[7; 5]].concat();
        let element = |reader: &mut Reader<'_>| Ok([reader.u8()?; 1000]);
        let list = read_array(&mut Reader::new(&bytes), Form::Classic, 1, element).unwrap();
        assert_eq!(list.len(), 5);
        // Preallocating for the declared count would give a capacity of exactly five.
        assert!(list.capacity() > 5, "{}", list.capacity());
    }

    #[test]
    fn a_long_message_keeps_both_ends() {
        let message = format!("Value {} is wrong.", "€".repeat(STRING_BYTES_MAX));
        for form in [Form::Classic, Form::Compact] {
            let mut writer = Writer::new();
            write_message(&mut writer, form, &message);
            assert_eq!(writer.check(), Ok(()));

            let decoded = read_string(&mut Reader::new(writer.as_slice()), form).unwrap();
            assert!(
                decoded.starts_with("Value €") && decoded.ends_with("€ is wrong."),
                "{decoded}"
            );
        }
    }

    #[test]
    fn a_long_string_in_a_tagged_field_fails_the_check_of_its_message() {
        let mut tagged = TaggedFields::new();
        tagged.add(0, |writer| write_string(writer, Form::Compact, &"x".repeat(40_000)));

        let mut writer = Writer::new();
        tagged.finish(&mut writer);
        assert!(writer.check().is_err());
    }

    #[test]
    fn a_long_string_counts_once_for_each_element_that_it_encloses() {
        let mut writer = Writer::new();
        write_array(&mut writer, Form::Classic, &[1_000, 249, 300], |writer, length| {
            write_string(writer, Form::Classic, &"x".repeat(*length));
            write_array(writer, Form::Classic, &[0; 10], |writer, index| writer.i32(*index));
        });

        let mut reader = Reader::new(writer.as_slice());
        let topic = |reader: &mut Reader<'_>| {
            read_string(reader, Form::Classic)?;
            read_array(reader, Form::Classic, 4, Reader::i32)
        };
        read_array(&mut reader, Form::Classic, 1, topic).unwrap();
        // The names of 1,000 and 300 bytes count ten times each. One of 249 bytes is not long.
        assert_eq!(reader.repeated_text_bytes(), 13_000);
    }
}

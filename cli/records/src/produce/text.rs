//! Detects the input's line endings and splits lines into keys and values. The bytes within a line
//! are never changed.

use millrace_cli_base::error::CliError;

/// The format of the input, detected from its first line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct InputFormat {
    line_end: LineEnd,
    /// The first line holds a CR that does not end it.
    has_inner_cr: bool,
}

/// The line ending of the input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LineEnd {
    /// The first line ends in LF alone. A CR is an ordinary byte.
    #[default]
    Lf,
    /// The first line ends in CR LF. A CR before an LF is not part of the line.
    CrLf,
    /// The input is text with CR and without any LF.
    Cr,
}

const BZIP2_MAGIC: &[u8] = b"BZh";

/// The magic bytes of compressed formats, each with its name and the command that decompresses it.
const COMPRESSED_FORMATS: [(&[u8], &str, &str); 6] = [
    (b"\x1f\x8b", "gzip", "zcat"),
    (b"\x28\xb5\x2f\xfd", "zstd", "zstdcat"),
    (b"\xfd7zXZ\0", "xz", "xzcat"),
    (BZIP2_MAGIC, "bzip2", "bzcat"),
    (b"\x04\x22\x4d\x18", "lz4", "lz4cat"),
    (b"PK\x03\x04", "zip", "unzip -p"),
];

impl InputFormat {
    /// Detects the format from the first block, and returns it with the length of the byte order
    /// mark. Fails if the input is not lines of text.
    pub(super) fn detect(first: &[u8]) -> Result<(Self, usize), CliError> {
        if let Some((_, name, program)) =
            COMPRESSED_FORMATS.iter().find(|(magic, ..)| has_header(first, magic))
        {
            let hint = format!("decompress it first: {program} FILE | millrace produce TOPIC");
            return Err(
                CliError::refused(format!("the input is compressed with {name}")).hint(hint)
            );
        }
        // This matches a byte order mark followed by a Latin-1 character in two bytes.
        if let [0xff, 0xfe, _, 0, ..] | [0xfe, 0xff, 0, _, ..] = first {
            return Err(CliError::refused("the input is UTF-16, which cannot be split into lines")
                .hint("convert it first: iconv -f UTF-16 -t UTF-8 FILE | millrace produce TOPIC"));
        }

        let bom_bytes = if first.starts_with(b"\xef\xbb\xbf") { 3 } else { 0 };
        let end = first.iter().position(|byte| *byte == b'\n');
        let line = &first[..end.unwrap_or(first.len())];
        let line_end = match end {
            Some(_) if line.ends_with(b"\r") => LineEnd::CrLf,
            // Only the last block can lack an LF, so this is the whole input.
            None if line.contains(&b'\r') && !line.contains(&0) => LineEnd::Cr,
            Some(_) | None => LineEnd::Lf,
        };
        let has_inner_cr = line.strip_suffix(b"\r").unwrap_or(line).contains(&b'\r');
        Ok((Self { line_end, has_inner_cr }, bom_bytes))
    }

    /// Returns a warning if CR characters may produce other records than the user expects.
    pub(super) const fn warning(self) -> Option<&'static str> {
        match (self.line_end, self.has_inner_cr) {
            (LineEnd::Cr, _) => {
                Some("the input has no LF, so each carriage return (CR) ends a line")
            }
            (_, true) => Some(
                "line 1 contains carriage returns (CR) and is sent as one record; if they are \
                 line ends, convert the input with: tr '\\r' '\\n'",
            ),
            (_, false) => None,
        }
    }

    /// Returns the lines of a block without their line endings.
    pub(super) fn lines(self, block: &[u8]) -> impl Iterator<Item = &[u8]> {
        let end = if self.line_end == LineEnd::Cr { b'\r' } else { b'\n' };
        let is_crlf = self.line_end == LineEnd::CrLf;
        block.split_inclusive(move |byte| *byte == end).map(move |line| {
            let Some(line) = line.strip_suffix(&[end]) else { return line };
            if is_crlf { line.strip_suffix(b"\r").unwrap_or(line) } else { line }
        })
    }
}

/// Returns whether the input starts with the header of the format that has these magic bytes.
fn has_header(input: &[u8], magic: &[u8]) -> bool {
    let Some(rest) = input.strip_prefix(magic) else { return false };
    if magic != BZIP2_MAGIC {
        return true;
    }

    // Text can start with these letters too. In bzip2, the block size follows them, and then the
    // marker of a block or of the stream's end.
    let [b'1'..=b'9', marker @ ..] = rest else { return false };
    marker.starts_with(b"1AY&SY") || marker.starts_with(b"\x17\x72\x45\x38\x50\x90")
}

/// Splits a line into key and value. A line without the separator has no key.
pub(super) fn split_key<'l>(line: &'l [u8], separator: &[u8]) -> (Option<&'l [u8]>, &'l [u8]) {
    if separator.is_empty() {
        return (None, line);
    }
    match line.windows(separator.len()).position(|window| window == separator) {
        Some(key_end) => (Some(&line[..key_end]), &line[key_end + separator.len()..]),
        None => (None, line),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &[u8]) -> Vec<&[u8]> {
        let (format, bom_bytes) = InputFormat::detect(text).expect("lines");
        format.lines(&text[bom_bytes..]).collect()
    }

    #[test]
    fn line_endings_and_bom_do_not_change_the_lines() {
        let plain: [&[u8]; 3] = [b"a", b"", b"b"];
        for text in [&b"a\n\nb"[..], b"a\n\nb\n", b"a\r\n\r\nb\r\n", b"\xef\xbb\xbfa\r\n\r\nb"] {
            assert_eq!(lines(text), plain, "{text:?}");
        }
        assert!(lines(b"\xef\xbb\xbf").is_empty());
    }

    #[test]
    fn text_may_start_like_bzip2() {
        assert_eq!(lines(b"BZh9 is text"), [b"BZh9 is text".as_slice()]);
    }

    #[test]
    fn bytes_within_lines_stay() {
        assert_eq!(lines(b"\xff\0\n\rb\r\n"), [&b"\xff\0"[..], b"\rb\r"]);
        assert_eq!(lines(b"a\nb\xef\xbb\xbf"), [&b"a"[..], b"b\xef\xbb\xbf"]);
    }

    #[test]
    fn compressed_and_utf16_input_is_refused_with_a_hint() {
        for (text, word) in [
            (&b"\x1f\x8b\x08"[..], "zcat"),
            (b"BZh91AY&SY", "bzcat"),
            (b"\xff\xfea\0\n\0", "iconv"),
            (b"\xfe\xff\0a", "iconv"),
        ] {
            assert!(InputFormat::detect(text).expect_err("no lines").to_string().contains(word));
        }
    }

    #[test]
    fn a_line_is_split_at_the_first_separator() {
        assert_eq!(split_key(b"k::v::w", b"::"), (Some(b"k".as_slice()), b"v::w".as_slice()));
        assert_eq!(split_key(b"::v", b"::"), (Some(b"".as_slice()), b"v".as_slice()));
        assert_eq!(split_key(b"plain", b"::"), (None, b"plain".as_slice()));
        assert_eq!(split_key(b"a:b", b""), (None, b"a:b".as_slice()));
    }

    #[test]
    fn cr_ends_lines_only_in_text_without_lf_and_either_case_is_reported() {
        let warning = |text: &[u8]| InputFormat::detect(text).expect("lines").0.warning();
        for text in [b"a\r\rb".as_slice(), b"a\r\rb\r"] {
            assert_eq!(lines(text), [&b"a"[..], b"", b"b"]);
            assert!(warning(text).is_some_and(|message| message.contains("ends a line")));
        }

        for (text, line) in
            [(&b"a\rb\n"[..], &b"a\rb"[..]), (b"a\rb\r\n", b"a\rb"), (b"\0\rb", b"\0\rb")]
        {
            assert_eq!(lines(text), [line]);
            assert!(warning(text).is_some_and(|message| message.contains("one record")));
        }
        assert_eq!(warning(b"a\r\nb\r\n"), None);
    }
}

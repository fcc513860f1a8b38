//! The names of compressed segments. Only the name of a file decides its format.

use std::fmt;

use millrace_engine::Offset;

/// Kafka takes a file with this suffix for a segment, cannot parse its name, and refuses to start.
const SUFFIX: &str = ".zstd.log";

/// The suffix of an unfinished compressed file. Recovery removes it, and a move does not copy it.
pub const COMPRESSING_SUFFIX: &str = ".zstd.cleaned.tmp";
/// The suffix of an unfinished `.log` file, which is treated likewise.
pub const RESTORING_SUFFIX: &str = ".restored.cleaned.tmp";

/// The name of a compressed segment. It has all that a listing shows about the original file, so
/// that startup opens no file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompressedName {
    /// The segment's base offset.
    pub base: Offset,
    /// The length of the original file.
    pub original_bytes: u32,
    /// The modification time of the original file, in Unix milliseconds.
    pub modified_ms: i64,
}

impl CompressedName {
    /// Names the compressed form of a segment.
    pub const fn new(base: Offset, original_bytes: u32, modified_ms: i64) -> Self {
        Self { base, original_bytes, modified_ms }
    }

    /// Parses a file name, exactly as [`fmt::Display`] writes it.
    pub fn parse(text: &str) -> Option<Self> {
        let (base, rest) = text.strip_suffix(SUFFIX)?.split_once('-')?;
        let (bytes, ms) = rest.split_once('-')?;

        let name = Self::new(Offset(base.parse().ok()?), bytes.parse().ok()?, ms.parse().ok()?);
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for CompressedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}-{}-{}{SUFFIX}", self.base.0, self.original_bytes, self.modified_ms)
    }
}

//! Iteration over the batches in a byte slice, including legacy messages of formats 0 and 1.

use crate::batch::{BatchError, BatchHeader, HEADER_BYTES};
use crate::legacy;

/// One whole batch in a slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchView<'a> {
    /// The decoded batch header.
    pub header: BatchHeader,
    /// The bytes of exactly this batch, including its header.
    pub bytes: &'a [u8],
    /// The byte position of the batch in the slice being iterated.
    pub position: usize,
}

impl<'a> BatchView<'a> {
    /// Parses the batch at the start of `bytes` and ignores any data after it.
    #[inline]
    pub fn first(bytes: &'a [u8]) -> Result<Self, BatchError> {
        let header = BatchHeader::parse(bytes)?;
        Self::with_header(header, bytes)
    }

    /// Like [`Self::first`], but for segment data, which may also be a message of format 0 or 1.
    pub fn stored(bytes: &'a [u8]) -> Result<Self, BatchError> {
        let header = legacy::stored_header(bytes)?;
        Self::with_header(header, bytes)
    }

    #[inline]
    fn with_header(header: BatchHeader, bytes: &'a [u8]) -> Result<Self, BatchError> {
        match bytes.get(..header.bytes_total()) {
            Some(bytes) => Ok(Self { header, bytes, position: 0 }),
            None => Err(BatchError::Short { bytes: bytes.len() }),
        }
    }

    /// Returns the records as stored, which may be compressed.
    pub fn records(&self) -> &'a [u8] {
        self.bytes.get(HEADER_BYTES..).unwrap_or_default()
    }

    /// Returns whether the stored checksum matches the data. This reads the whole batch.
    pub fn has_valid_crc(&self) -> bool {
        self.crc_computed() == self.header.crc
    }

    /// Computes the checksum from the data. This reads the whole batch.
    pub fn crc_computed(&self) -> u32 {
        legacy::checksum(self.bytes)
    }
}

/// The reason that iteration over batches ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchEnd {
    /// The slice ends where a batch ends.
    Clean,
    /// The slice ends inside a batch, because of a torn write or a short read.
    Torn {
        /// The byte position of the incomplete batch.
        position: usize,
        /// The batch's full length in bytes, if its header is complete.
        batch_bytes: Option<usize>,
    },
    /// Zeros were found in place of a whole header, which indicates preallocated, unwritten space.
    Blank {
        /// The byte position of the zeros.
        position: usize,
    },
    /// The data is not a valid batch header.
    Corrupt {
        /// The byte position of the invalid data.
        position: usize,
        /// The error from parsing the header.
        error: BatchError,
    },
}

/// Iterates over the complete batches in a slice, including messages of formats 0 and 1. It checks
/// only headers, so the caller must verify CRCs.
#[derive(Clone, Debug)]
pub struct BatchIter<'a> {
    bytes: &'a [u8],
    position: usize,
    end: Option<BatchEnd>,
}

impl<'a> BatchIter<'a> {
    /// Creates an iterator that starts at the beginning of `bytes`.
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, position: 0, end: None }
    }

    /// Returns the byte position after the last batch that was returned.
    pub const fn position(&self) -> usize {
        self.position
    }

    /// Returns why iteration ended, or `None` if it has not ended.
    pub const fn end(&self) -> Option<BatchEnd> {
        self.end
    }

    /// Parses the next batch, or returns why there is none.
    fn step(&self) -> Result<BatchView<'a>, BatchEnd> {
        let position = self.position;
        let rest = self.bytes.get(position..).unwrap_or_default();
        if rest.is_empty() {
            return Err(BatchEnd::Clean);
        }
        if rest.iter().take(HEADER_BYTES).all(|byte| *byte == 0) {
            // A partial header can be all zeros, because a base offset starts with zero bytes.
            return Err(if rest.len() < HEADER_BYTES {
                BatchEnd::Torn { position, batch_bytes: None }
            } else {
                BatchEnd::Blank { position }
            });
        }

        let header = match legacy::stored_header(rest) {
            Ok(header) => header,
            Err(BatchError::Short { .. }) => {
                return Err(BatchEnd::Torn { position, batch_bytes: None });
            }
            Err(error) => return Err(BatchEnd::Corrupt { position, error }),
        };

        let total = header.bytes_total();
        match rest.get(..total) {
            Some(bytes) => Ok(BatchView { header, bytes, position }),
            None => Err(BatchEnd::Torn { position, batch_bytes: Some(total) }),
        }
    }
}

impl<'a> Iterator for BatchIter<'a> {
    type Item = BatchView<'a>;

    fn next(&mut self) -> Option<BatchView<'a>> {
        if self.end.is_some() {
            return None;
        }

        match self.step() {
            Ok(view) => {
                self.position += view.bytes.len();
                Some(view)
            }
            Err(end) => {
                self.end = Some(end);
                None
            }
        }
    }
}

//! The state of an index rebuild.

use crate::Offset;
use crate::log::recovery::scan::Scanner;
use crate::segment::Segment;

/// A scan that rebuilds one segment's indexes.
#[derive(Debug)]
pub(crate) struct Rebuild {
    /// The base offset of the segment.
    pub(crate) base: Offset,
    pub(crate) scanner: Scanner,
    /// A scratch segment that collects the index entries and timestamps for the real one.
    pub(crate) built: Segment,
}

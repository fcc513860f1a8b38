//! The state of a lookup in an index file. `log/index_lookup.rs` has its steps.

use millrace_io::FileRef;

use crate::Offset;
use crate::index::search::{Entry, FileSearch, Query};

/// A lookup that is opening or reading its file.
#[derive(Clone, Debug)]
pub(crate) struct Lookup {
    /// The base offset of the segment.
    pub(crate) base: Offset,
    pub(crate) requester: Requester,
    pub(crate) search: FileSearch,
    pub(crate) file: Option<FileRef>,
    /// Whether compaction or a rebuild has replaced the index since the lookup began.
    pub(crate) is_stale: bool,
}

/// What the result of a lookup is needed for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requester {
    /// The read job with this id.
    Job(u32),
    /// An upload to the tier that starts at this relative offset.
    Upload(u32),
    /// The segment's largest timestamp. The segment counts as loading meanwhile.
    MaxTimestamp,
}

/// The results of a read job's latest lookups, with the base offsets of their segments.
#[derive(Debug, Default)]
pub(crate) struct FoundEntries(Vec<(Offset, Query, Entry)>);

impl FoundEntries {
    /// A read needs at most four: its start, its limit, its end and the end of corrupt data.
    const COUNT_MAX: usize = 4;

    pub(crate) fn get(&self, base: Offset, query: Query) -> Option<Entry> {
        self.0.iter().find(|found| (found.0, found.1) == (base, query)).map(|found| found.2)
    }

    pub(crate) fn insert(&mut self, base: Offset, query: Query, entry: Entry) {
        self.0.truncate(Self::COUNT_MAX - 1);
        self.0.insert(0, (base, query, entry));
    }

    pub(crate) fn forget(&mut self, base: Offset) {
        self.0.retain(|found| found.0 != base);
    }
}

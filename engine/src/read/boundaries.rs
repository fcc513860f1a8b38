//! Lists the boundaries of recent batches without I/O, for readers that divide a range by offsets.

use std::ops::Range;

use millrace_io::FileRef;

use crate::Offset;
use crate::log::Log;

impl Log {
    /// Returns the offsets and the size of each batch from `position` in `file` to the written end,
    /// or `None` unless a recent batch starts there. The offsets include any gap after the batch.
    pub fn recent_boundaries(
        &self,
        file: &FileRef,
        position: u64,
    ) -> Option<impl Iterator<Item = (Range<Offset>, u64)> + use<'_>> {
        let active = self.segments.last().filter(|it| it.file.get() == Some(file))?;
        let recent = &self.reader.recent;
        let first = recent.binary_search_by_key(&position, |(_, at)| u64::from(*at)).ok()?;
        let starts = recent
            .range(first..)
            .map(|(base, at)| (active.base_offset.plus(i64::from(*base)), u64::from(*at)));
        let ends = starts.clone().skip(1).chain([(self.written, active.bytes)]);
        Some(starts.zip(ends).map(|(start, end)| (start.0..end.0, end.1 - start.1)))
    }
}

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
        let active = self.segments.last().filter(|active| active.file.get() == Some(file))?;
        let starts = self.reader.recent_starts(active, position)?;
        let ends = starts.clone().skip(1).chain([(self.offsets.written(), active.bytes)]);

        Some(starts.zip(ends).map(|((base_offset, start), (next_offset, end))| {
            (base_offset..next_offset, end - start)
        }))
    }
}

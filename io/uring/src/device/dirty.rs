//! The part of a file that counts towards its device's backlog.
//!
//! This is exact for a file that is only appended to, and an estimate for others. It paces writes,
//! and durability never depends on it.

/// A number of written bytes, and a range that contains them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DirtyRange {
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) bytes: u64,
}

impl DirtyRange {
    #[inline]
    pub(crate) fn add(&mut self, position: u64, bytes: u64) {
        if self.bytes == 0 {
            self.start = position;
            self.end = position;
        }
        self.start = self.start.min(position);
        self.end = self.end.max(position + bytes);
        self.bytes += bytes;
    }

    /// Removes and returns the part before `end`.
    pub(crate) fn take_until(&mut self, end: u64) -> Self {
        if end >= self.end {
            return std::mem::take(self);
        }

        let end = end.max(self.start);
        let taken = Self { start: self.start, end, bytes: self.bytes.min(end - self.start) };
        self.start = end;
        self.bytes -= taken.bytes;
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_written_byte_is_taken_once() {
        let appended = [(100, 50), (150, 50)];
        let overwritten = [(100, 50), (100, 50)];
        let wrapped = [(900, 50), (0, 50)];

        for writes in [appended, overwritten, wrapped] {
            let mut dirty = DirtyRange::default();
            for (position, bytes) in writes {
                dirty.add(position, bytes);
            }
            let taken = [0, 120, 110, 1000, 1000].map(|end| dirty.take_until(end).bytes);
            assert_eq!(taken.iter().sum::<u64>(), 100, "{writes:?}: {taken:?}");
        }
    }
}

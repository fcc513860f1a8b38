//! Creates and discards the file of the segment that will follow the active one.

use std::path::Path;

use millrace_io::{FileRef, IoError, Op, OpenMode};

use crate::Offset;
use crate::in_flight::{InFlightOps, Pending};
use crate::segment::log_name;

/// The state of the next segment's file.
#[derive(Debug)]
pub(crate) enum NextSegment {
    /// No roll is in progress.
    None,
    /// The file is being created.
    Creating { base: Offset },
    /// The file is ready for the roll.
    Open { base: Offset, file: FileRef },
    /// Creating the file failed.
    Failed { base: Offset, error: IoError },
    /// The roll was abandoned, and the file could not be removed yet.
    Abandoned { base: Offset },
}

impl NextSegment {
    /// Returns whether a roll is in progress or has left a file to remove.
    pub(crate) const fn is_pending(&self) -> bool {
        !matches!(self, Self::None)
    }

    pub(crate) const fn is_open(&self) -> bool {
        matches!(self, Self::Open { .. })
    }

    pub(crate) fn is_creating(&self, segment: Offset) -> bool {
        matches!(self, Self::Creating { base } if *base == segment)
    }

    /// Starts creating the file of the segment at `base`.
    pub(crate) fn create<M>(
        &mut self,
        base: Offset,
        dir: &Path,
        in_flight_ops: &mut InFlightOps,
        ops: &mut Vec<Op<M>>,
    ) {
        debug_assert!(!self.is_pending(), "another roll is in progress: {self:?}");

        *self = Self::Creating { base };
        let token = in_flight_ops.register(Pending::NextOpened { base });
        ops.push(Op::Open { token, path: dir.join(log_name(base)), mode: OpenMode::Create });
    }

    /// Ends the roll if the file is open, and returns it with its base offset.
    pub(crate) fn take_open(&mut self) -> Option<(Offset, FileRef)> {
        let Self::Open { base, file } = self else { return None };
        let segment = (*base, file.clone());
        self.forget();
        Some(segment)
    }

    /// Removes the file of an abandoned roll once it is no longer being created. The file is named
    /// after a base offset that no batch will have.
    pub(crate) fn maybe_remove<M>(
        &mut self,
        dir: &Path,
        in_flight_ops: &mut InFlightOps,
        ops: &mut Vec<Op<M>>,
    ) {
        let base = match *self {
            Self::None | Self::Creating { .. } => return,
            Self::Open { base, .. } | Self::Failed { base, .. } | Self::Abandoned { base } => base,
        };

        self.forget();
        let token = in_flight_ops.register(Pending::NextRemoved { base });
        ops.push(Op::Remove { token, path: dir.join(log_name(base)) });
    }

    /// Ends the roll without removing its file.
    pub(crate) fn forget(&mut self) {
        *self = Self::None;
    }
}

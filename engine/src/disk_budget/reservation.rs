//! The part of a disk's space that background work may use.
//!
//! | Work | It may take |
//! | --- | --- |
//! | [`SpaceUse::Growth`]: copies, moves, repairs | All but twice the headroom, less what other jobs have reserved |
//! | [`SpaceUse::Temporary`]: compression, compaction | Half of the free space |
//!
//! The second kind frees space, so the reservations of the first never delay it. Producers do not see the
//! half of the headroom that it borrows, so they keep half of what they had left.

use std::sync::Arc;

use millrace_io::ShardId;

use super::{DiskBudget, DiskUsage, SpaceLevel, State};

/// What a background job does with the bytes that it writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpaceUse {
    /// They stay on the disk.
    Growth,
    /// They replace at least as many other bytes.
    Temporary,
}

/// Why a background job must wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it needs {needed_bytes} bytes, and {available_bytes} are available")]
pub struct Shortfall {
    /// The space that the job has requested.
    pub needed_bytes: u64,
    /// The space that it could have had.
    pub available_bytes: u64,
}

impl Shortfall {
    /// Returns the shortfall, unless `needed_bytes` are available.
    pub const fn check(needed_bytes: u64, available_bytes: u64) -> Result<(), Self> {
        if needed_bytes <= available_bytes {
            Ok(())
        } else {
            Err(Self { needed_bytes, available_bytes })
        }
    }
}

/// The sums of all reservations on a disk, in bytes.
#[derive(Debug, Default)]
pub(super) struct Reserved {
    pub(super) growth: u64,
    temporary: u64,
    /// The temporary files that exist, which are no longer part of `temporary`.
    temporary_files: u64,
}

impl DiskUsage {
    /// Returns the most that the temporary files of all jobs may take.
    pub fn temporary_bytes_max(&self) -> u64 {
        let usable = self.free_bytes.saturating_sub(self.headroom_bytes() / 4);
        if self.total_bytes == 0 {
            u64::MAX
        } else if self.level == SpaceLevel::Full {
            usable
        } else {
            (self.free_bytes / 2).min(usable)
        }
    }

    /// Returns the most that background work may add for good.
    pub fn growth_bytes_max(&self) -> u64 {
        if self.total_bytes == 0 {
            u64::MAX
        } else {
            self.free_bytes.saturating_sub(2 * self.headroom_bytes())
        }
    }
}

impl State {
    /// Returns the part of the headroom that temporary files have borrowed.
    pub(super) fn borrowed_bytes(&self) -> u64 {
        if self.usage.level == SpaceLevel::Full {
            0
        } else {
            self.reserved.temporary_files.min(self.usage.headroom_bytes() / 2)
        }
    }
}

impl DiskBudget {
    /// Returns the latest measurement, less what has been admitted since.
    pub fn expected_usage(&self) -> DiskUsage {
        self.expected(&self.lock())
    }

    fn expected(&self, state: &State) -> DiskUsage {
        DiskUsage { free_bytes: self.estimate_free(state), ..state.usage }
    }

    /// Returns what the jobs that add data have reserved, and not written yet.
    pub fn reserved_growth_bytes(&self) -> u64 {
        self.lock().reserved.growth
    }

    fn temporary_bytes_max(&self, state: &State) -> u64 {
        let free_bytes = self.estimate_free(state).saturating_add(state.reserved.temporary_files);
        DiskUsage { free_bytes, ..state.usage }.temporary_bytes_max()
    }

    /// Returns the space that no job has reserved.
    pub(super) fn available_bytes(&self, state: &State, usage: SpaceUse) -> u64 {
        let Reserved { growth, temporary, temporary_files } = state.reserved;
        match usage {
            SpaceUse::Growth => self.expected(state).growth_bytes_max().saturating_sub(growth),
            SpaceUse::Temporary => {
                self.temporary_bytes_max(state).saturating_sub(temporary + temporary_files)
            }
        }
    }

    /// Reserves the worst case of a job.
    ///
    /// Temporary output is usually a fraction of that, so such a job starts with at most half of the
    /// limit. It ends if it can get no more.
    pub fn reserve(
        self: &Arc<Self>,
        shard: ShardId,
        usage: SpaceUse,
        bytes: u64,
    ) -> Result<SpaceReservation, Shortfall> {
        let mut state = self.lock();
        let bytes = match usage {
            SpaceUse::Growth => bytes,
            SpaceUse::Temporary => bytes.min(self.temporary_bytes_max(&state) / 2),
        };
        Shortfall::check(bytes, self.available_bytes(&state, usage))?;
        *state.reserved.of(usage) += bytes;
        drop(state);

        Ok(SpaceReservation {
            budget: Some((Arc::clone(self), shard)),
            usage,
            unwritten_bytes: bytes,
            written_bytes: 0,
        })
    }
}

impl Reserved {
    const fn of(&mut self, usage: SpaceUse) -> &mut u64 {
        match usage {
            SpaceUse::Growth => &mut self.growth,
            SpaceUse::Temporary => &mut self.temporary,
        }
    }
}

/// The space of one job, until it is dropped.
#[derive(Debug)]
pub struct SpaceReservation {
    budget: Option<(Arc<DiskBudget>, ShardId)>,
    usage: SpaceUse,
    unwritten_bytes: u64,
    written_bytes: u64,
}

impl SpaceReservation {
    /// The reservation on a disk without a budget.
    pub const UNLIMITED: Self =
        Self { budget: None, usage: SpaceUse::Growth, unwritten_bytes: 0, written_bytes: 0 };

    /// Returns the size of the job's current output.
    pub const fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    /// Checks that the job may write `bytes` more. Producers and other files may have taken its space.
    pub fn check(&self, bytes: u64) -> Result<(), Shortfall> {
        let Some((budget, _)) = &self.budget else { return Ok(()) };

        let state = budget.lock();
        let expected = budget.expected(&state);
        let granted =
            self.unwritten_bytes.saturating_add(budget.available_bytes(&state, self.usage));
        drop(state);

        let present = match self.usage {
            SpaceUse::Growth => expected.growth_bytes_max(),
            SpaceUse::Temporary => {
                expected.free_bytes.saturating_sub(expected.headroom_bytes() / 4)
            }
        };
        let available = granted.min(present).saturating_add(self.written_bytes);
        Shortfall::check(self.written_bytes + bytes, available)
    }

    /// Counts bytes that the job has written, or is about to write.
    pub fn record_written(&mut self, bytes: u64) {
        let reserved = bytes.min(self.unwritten_bytes);
        self.unwritten_bytes -= reserved;
        self.written_bytes += bytes;
        let Some((budget, shard)) = &self.budget else { return };

        let mut state = budget.lock();
        *state.reserved.of(self.usage) -= reserved;
        if self.usage == SpaceUse::Temporary {
            state.reserved.temporary_files += bytes;
        }
        drop(state);
        budget.record_written(*shard, bytes);
    }

    /// Records that the output so far has replaced other files or has been removed, and reserves
    /// `bytes` for the rest of the job, as far as they are available.
    pub fn renew(&mut self, bytes: u64) {
        let written_bytes = std::mem::take(&mut self.written_bytes);
        let Some((budget, _)) = &self.budget else { return };

        let mut state = budget.lock();
        *state.reserved.of(self.usage) -= self.unwritten_bytes;
        let mut bytes = bytes;
        if self.usage == SpaceUse::Temporary {
            state.reserved.temporary_files -= written_bytes;
            bytes = bytes.min(budget.temporary_bytes_max(&state) / 2);
        }
        self.unwritten_bytes = bytes.min(budget.available_bytes(&state, self.usage));
        *state.reserved.of(self.usage) += self.unwritten_bytes;
        drop(state);

        // Only a measurement shows what the replaced files have freed.
        if written_bytes > 0 {
            budget.request_measurement();
        }
    }
}

impl Drop for SpaceReservation {
    fn drop(&mut self) {
        self.renew(0);
    }
}

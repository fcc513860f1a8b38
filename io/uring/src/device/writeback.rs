//! The threads that write a device's backlog to the disk.
//!
//! Each thread starts the writeback of a batch and waits for it. Together they keep only a short
//! time's worth of data in flight, so an fsync or a read finds a short queue on a saturated disk.

use std::cmp::Reverse;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{PoisonError, Weak};
use std::thread;
use std::time::Duration;

use super::dirty::DirtyRange;
use super::{Device, State};
use crate::files::{self, FileHandle, slices};
use crate::{clock, sys};

/// The threads have as much in flight as the disk writes in this time.
const WINDOW_MS: u64 = 160;
const BATCH_BYTES_MIN: u64 = 256 << 10;
const BATCH_BYTES_MAX: u64 = 32 << 20;
/// The window consists of this many batches, or of one for each thread if there are fewer.
const BATCHES_MAX: u64 = 4;
/// A batch keeps its files open, so the number of files in the window is limited too.
const WINDOW_FILES_MAX: u64 = 512;
/// A file is split at multiples of this size, so that the disk gets large requests.
const ALIGNMENT_BYTES: u64 = 256 << 10;
/// The maximum range of one system call. A shard that wakes on the same CPU may have to wait for it.
const CALL_BYTES: u64 = 1 << 20;
/// Further requests are dropped. They are hints, and the backlog still counts their data.
const REQUESTS_MAX: usize = 4096;
/// The interval at which a thread checks for the end of a writeback doubles between these bounds.
const POLL_MIN: Duration = Duration::from_millis(2);
const POLL_MAX: Duration = Duration::from_millis(8);

/// The dirty data of a file before the position `end`.
#[derive(Debug)]
pub(super) struct WritebackRequest {
    file: Weak<FileHandle>,
    end: u64,
}

impl State {
    fn window_bytes(&self) -> u64 {
        let rate = self.rate.bytes_per_second().unwrap_or(0);
        (rate / 1000 * WINDOW_MS).max(2 * BATCH_BYTES_MIN)
    }

    /// Returns the size of a batch. The window has at least two, so the disk is never idle.
    fn batch_bytes(&self) -> u64 {
        (self.window_bytes() / self.threads.clamp(2, BATCHES_MAX))
            .clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX)
    }
}

impl Device {
    /// Queues the writeback of a file's data before `end`.
    pub(crate) fn request_writeback(&self, id: u64, end: u64) {
        let mut state = self.lock();
        // A file that was opened for reading has nothing to write.
        let Some(file) = state.files.get(&id).cloned() else { return };

        if state.requested.len() < REQUESTS_MAX {
            state.requested.push_back(WritebackRequest { file, end });
            drop(state);
            self.writeback_due.notify_one();
        }
    }

    /// Writes a file's dirty data back on the calling thread, until less than a batch of it is
    /// left. Data that is written meanwhile does not count.
    pub(crate) fn drain(&self, file: &FileHandle) {
        let end = file.dirty().end;
        loop {
            let batch_bytes = self.lock().batch_bytes();
            let dirty = *file.dirty();
            if dirty.bytes < batch_bytes || dirty.start + batch_bytes > end {
                return;
            }

            let piece = take_piece(file, end, batch_bytes);
            start(file.as_fd(), piece);
            wait(file.as_fd(), piece);
            self.on_stored(piece.bytes);
        }
    }

    /// Writes batches on the calling thread until the device is closed.
    pub(crate) fn run_writeback(&self) {
        let mut state = self.lock();
        state.threads += 1;
        while !state.is_closed {
            if !self.can_start_batch(&state) {
                state = self.writeback_due.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            }
            if state.requested.is_empty() && state.planned.is_empty() {
                state.is_planning = true;
                drop(state);
                self.plan();
                state = self.lock();
                continue;
            }

            if state.writing_bytes == 0 {
                state.rate.resume(clock::mono());
            }
            let batch_bytes = state.batch_bytes();
            state.writing_bytes += batch_bytes;
            drop(state);

            self.write_batch(batch_bytes);
            state = self.lock();
            state.writing_bytes -= batch_bytes;
        }
    }

    pub(super) fn can_start_batch(&self, state: &State) -> bool {
        let has_work = !state.requested.is_empty() || self.is_backlog_large() && !state.is_planning;
        has_work && state.writing_bytes + state.batch_bytes() / 2 < state.window_bytes()
    }

    fn is_backlog_large(&self) -> bool {
        self.backlog_bytes.load(Relaxed) > self.writeback_from_bytes.load(Relaxed)
    }

    /// Selects the files with at least the average amount of dirty data, largest first. Thousands
    /// of nearly idle logs would otherwise use up the disk's IOPS.
    fn plan(&self) {
        let files: Vec<_> = self.lock().files.values().cloned().collect();
        let with_dirty_range = |file: Weak<FileHandle>| {
            let dirty = *file.upgrade()?.dirty();
            (dirty.bytes > 0).then_some((file, dirty))
        };
        let mut files: Vec<_> = files.into_iter().filter_map(with_dirty_range).collect();
        if files.is_empty() {
            // The backlog consists of writes and writeback that are still in flight.
            thread::sleep(POLL_MAX);
        }

        let count = files.len() as u64;
        let total_bytes: u64 = files.iter().map(|(_, dirty)| dirty.bytes).sum();
        files.retain(|(_, dirty)| dirty.bytes >= total_bytes / count);
        files.sort_unstable_by_key(|(_, dirty)| Reverse(dirty.bytes));
        let requests = files
            .into_iter()
            .map(|(file, dirty)| WritebackRequest { file, end: planned_end(dirty) });

        let mut state = self.lock();
        state.planned.extend(requests);
        state.dirty_files = count;
        state.is_planning = false;
    }

    fn write_batch(&self, batch_bytes: u64) {
        // The files outlive the lock, because dropping one takes it.
        let mut pieces = Vec::new();
        let mut missing_bytes = batch_bytes;
        let mut state = self.lock();
        let files_max = WINDOW_FILES_MAX / state.threads.max(2);

        while missing_bytes > 0 && (pieces.len() as u64) < files_max {
            let is_planned = state.requested.is_empty() && self.is_backlog_large();
            let queue = if is_planned { &mut state.planned } else { &mut state.requested };
            let Some(request) = queue.pop_front() else { break };
            let Some(file) = request.file.upgrade() else { continue };

            // A planned file may have grown since, which allows a larger request.
            let end = if is_planned { planned_end(*file.dirty()) } else { request.end };
            let piece = take_piece(&file, end, missing_bytes);
            if piece.bytes > 0 && piece.end < request.end {
                queue.push_front(request);
            }
            missing_bytes = missing_bytes.saturating_sub(piece.bytes);
            pieces.push((file, piece));
        }

        if self.can_start_batch(&state) {
            self.writeback_due.notify_one();
        }
        drop(state);

        pieces.retain(|(_, piece)| piece.bytes > 0);
        let started_at = clock::mono();
        for (file, piece) in &pieces {
            start(file.as_fd(), *piece);
        }
        for (file, piece) in pieces {
            wait(file.as_fd(), piece);
            self.on_stored(piece.bytes);
        }
        // A journal commit takes at least as long, and a direct write can wait for one.
        self.record_latency(clock::mono().since(started_at));
    }
}

/// Returns where the writeback of a growing file stops. The disk would get its last page twice, and
/// on some disks an append waits while that page is being written.
const fn planned_end(dirty: DirtyRange) -> u64 {
    const TAIL_BYTES: u64 = 64 << 10;
    let aligned = dirty.end / TAIL_BYTES * TAIL_BYTES;
    if aligned >= dirty.start + TAIL_BYTES { aligned } else { dirty.end }
}

/// Takes about `bytes` of a file's oldest dirty data before `end`.
fn take_piece(file: &FileHandle, end: u64, bytes: u64) -> DirtyRange {
    let mut dirty = file.dirty();
    let split = (dirty.start + bytes.max(ALIGNMENT_BYTES)).next_multiple_of(ALIGNMENT_BYTES);
    dirty.take_until(end.min(split))
}

/// Starts the writeback of a piece. The file's next fsync reports any error.
fn start(fd: BorrowedFd<'_>, piece: DirtyRange) {
    for (position, length) in slices(piece.start, piece.end, CALL_BYTES) {
        if position > piece.start {
            files::yield_unless_saturated();
        }
        drop(sys::start_writeback(fd, position, length));
    }
}

/// Waits until the disk has written a piece.
///
/// The wait flags of `sync_file_range` must not be used for this. They consume a write error, and
/// the log's next fsync would then succeed although its data is lost.
fn wait(fd: BorrowedFd<'_>, piece: DirtyRange) {
    let mut pause = POLL_MIN;
    for (position, length) in slices(piece.start, piece.end, CALL_BYTES) {
        loop {
            match sys::page_counts(fd, position, length) {
                Ok(pages) if pages.in_writeback > 0 => thread::sleep(pause),
                Ok(pages) if pages.cached > 0 || position > piece.start => break,
                // The kernel lacks `cachestat`, or an overlay hides the pages. If this fails too,
                // only the disk's request queue paces the thread.
                Ok(_) | Err(_) => return drop(sys::write_back_whole_file(fd)),
            }
            pause = POLL_MAX.min(pause * 2);
        }
    }
}

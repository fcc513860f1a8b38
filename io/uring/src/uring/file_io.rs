//! Reads, writes and fsyncs through io_uring.
//!
//! The kernel cancels an operation for which it cannot start a worker, as at `RLIMIT_NPROC` or
//! `pids.max`. That says nothing about the file, so a helper thread, which already exists, repeats it.

use std::io;

use bytes::Bytes;
use millrace_io::{Completion, FileRef, Token};

use super::Uring;
use super::flight::{Flight, Reading, Writing};
use crate::file_pool::Task;
use crate::files::{Cursor, SyncStart, bytes_of, handle};
use crate::{clock, sys};

/// All disks share a ring's workers, so the reads from one must not occupy all of them.
const READS_MAX: usize = 2;

impl Uring {
    pub(crate) const fn can_read(&self) -> bool {
        self.reads < READS_MAX
    }

    /// Reads uncached data asynchronously.
    pub(crate) fn read(&mut self, token: Token, file: FileRef, position: u64, length: u32) {
        self.counters.read_ring.bump();
        self.reads += 1;
        let buffer = self.pool.take(length as usize);
        self.ring.launch(Flight::Read(Reading { token, file, position, length, buffer }));
    }

    pub(crate) fn write(&mut self, token: Token, file: FileRef, position: u64, chunks: Vec<Bytes>) {
        self.counters.write_ring.bump();
        let mut cursor = Cursor::default();
        // This skips leading empty chunks.
        cursor.advance(&chunks, 0);

        let vectors = self.spare_vectors.pop().unwrap_or_default();
        let started_at = clock::mono();
        let writing =
            Writing { token, file, chunks, cursor, position, written: 0, started_at, vectors };
        self.ring.launch(Flight::Write(writing));
    }

    pub(crate) fn sync(&mut self, token: Token, file: FileRef) {
        let start = handle(&file).begin_sync();
        self.ring.launch(Flight::Sync { token, file, start });
    }

    /// Completes a read. Only a blocking read may report an error or the end of the file.
    pub(super) fn on_read<M>(
        &mut self,
        reading: Reading,
        result: io::Result<usize>,
        completions: &mut Vec<Completion<M>>,
    ) {
        self.reads -= 1;
        let Reading { token, file, position, length, mut buffer } = reading;
        if result.ok() != Some(length as usize) {
            let task = Task::Read { file: file.clone(), position, length };
            return self.repeat_on_helper(&file, token, task);
        }

        // SAFETY: the flight gave the spare capacity to the kernel, which has written `length`
        // bytes to it.
        unsafe { sys::grow(buffer.as_mut_vec(), length as usize) };
        self.counters.read_bytes.add(length.into());
        completions.push(Completion::Read { token, result: Ok(buffer.freeze()) });
    }

    /// Completes a write, or continues it if it was short.
    pub(super) fn on_wrote<M>(
        &mut self,
        mut writing: Writing,
        mut result: io::Result<usize>,
        completions: &mut Vec<Completion<M>>,
    ) {
        if let Ok(count) = result {
            writing.cursor.advance(&writing.chunks, count);
            writing.written += count as u64;
            let is_short = writing.cursor.chunk < writing.chunks.len();
            if is_short && count > 0 {
                self.ring.launch(Flight::Write(writing));
                return;
            }
            if is_short {
                result = Err(io::ErrorKind::WriteZero.into());
            }
        }

        let Writing { token, file, chunks, position, started_at, vectors, .. } = writing;
        self.spare_vectors.push(vectors);
        if matches!(errno_of(&result), Some(libc::ECANCELED | libc::EAGAIN | libc::EINTR)) {
            let task = Task::Write { file: file.clone(), position, chunks };
            return self.repeat_on_helper(&file, token, task);
        }

        handle(&file).end_offloaded_write(position, bytes_of(&chunks), started_at);
        let result = result.map(drop).map_err(|error| sys::io_error(&error));
        completions.push(Completion::Wrote { token, chunks, result });
    }

    pub(super) fn on_synced<M>(
        &self,
        token: Token,
        file: &FileRef,
        start: SyncStart,
        result: io::Result<usize>,
        completions: &mut Vec<Completion<M>>,
    ) {
        // A cancelled fsync has not run. After any other error, a second one would prove nothing.
        if errno_of(&result) == Some(libc::ECANCELED) {
            return self.repeat_on_helper(file, token, Task::Sync(file.clone()));
        }

        handle(file).end_sync(start);
        let result = result.map(drop).map_err(|error| sys::io_error(&error));
        completions.push(Completion::Done { token, result });
    }

    fn repeat_on_helper(&self, file: &FileRef, token: Token, task: Task) {
        self.counters.helper_jobs.bump();
        handle(file).pool().submit_one(&self.inbox, token, task);
    }
}

fn errno_of(result: &io::Result<usize>) -> Option<i32> {
    result.as_ref().err()?.raw_os_error()
}

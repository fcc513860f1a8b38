//! The folder of a new log: made, or another log's that is still there.

use bytes::Bytes;
use millrace_io::{IoError, IoErrorKind, Now, Op};

use crate::event::AppendError;
use crate::log::{Log, Phase};
use crate::partition_metadata::{PARTITION_METADATA_FILE, read_partition_metadata};
use crate::wires::{Pending, is_exhausted, may_pass};

/// After this time it is looked again whether another topic's folder is gone, ms.
const DIRECTORY_RETRY_MS: u64 = 50;

/// A folder without a word of whose it is belongs to nobody when that has been so for this time, ms.
const DIRECTORY_TIMEOUT_MS: u64 = 30_000;

/// The largest `partition.metadata` that is read, bytes.
const METADATA_BYTES_MAX: u32 = 4096;

impl Log {
    /// Makes the log's folder, unless that is under way.
    pub(crate) fn make_directory<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let is_of_it = |pending: &Pending| {
            matches!(pending, Pending::DirectoryMade | Pending::DirectoryLookedAt)
        };
        if !self.wires.has(is_of_it) {
            let token = self.wires.token(Pending::DirectoryMade);
            ops.push(Op::MakeDir { token, path: self.spec.dir.clone(), is_new: true });
        }
    }

    /// The folder of a new log is there: the first file and `partition.metadata` follow. If it was
    /// there before, it is another topic's: one that was deleted and made anew has the folder's name
    /// while the old one is still being renamed, here or on another shard, and what is made in it now
    /// would be made of the old one's records, and go with it.
    pub(crate) fn on_directory_made<M>(
        &mut self,
        now: Now,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        match (result, &self.phase) {
            (Ok(()), _) => self.on_directory_there(ops),
            (Err(error), Phase::Running | Phase::Closing) if error.kind == IoErrorKind::Exists => {
                let path = self.spec.dir.join(PARTITION_METADATA_FILE);
                let token = self.wires.token(Pending::DirectoryLookedAt);
                ops.push(Op::ReadWhole { token, path, length_max: METADATA_BYTES_MAX });
            }
            // The next append tries again.
            (Err(error), Phase::Running) => {
                self.on_storage_error(now, error, "making the folder", ops);
            }
            (Err(error), Phase::Opening(_)) if may_pass(error) => {
                self.sync.is_directory_dirty = false;
            }
            (Err(error), Phase::Closing) if may_pass(error) => {
                self.abandon_appends(AppendError::NoSpace);
            }
            (
                Err(error),
                Phase::Opening(_)
                | Phase::Closing
                | Phase::Closed
                | Phase::Failed
                | Phase::Deleting
                | Phase::Deleted,
            ) => {
                let dir = self.spec.dir.display();
                self.fail(format!("making folder {dir} failed: {error}"));
            }
        }
    }

    fn on_directory_there<M>(&mut self, ops: &mut Vec<Op<M>>) {
        self.appender.is_directory_missing = false;
        self.sync.is_directory_dirty = true;
        if matches!(self.phase, Phase::Deleting) {
            return;
        }
        self.write_partition_metadata(ops);
        if self.phase_takes_writes() {
            self.open_segment(self.segments.len() - 1, ops);
        }
    }

    /// Whose the folder is that is there. Until another log's is gone appends are refused, and come
    /// again. One that does not say whose it is may be another log's as well, which is just being
    /// made: it is taken over when that has been so for long.
    pub(crate) fn on_directory_looked_at<M>(
        &mut self,
        now: Now,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        if !self.phase_takes_writes() {
            return;
        }
        if let Err(error) = result
            && is_exhausted(error)
        {
            self.on_directory_made(now, Err(error), ops);
            return;
        }
        let owner = result.ok().and_then(|bytes| read_partition_metadata(&bytes).ok());
        let is_ours = if let Some(topic_id) = owner {
            self.appender.directory_unclaimed_since = None;
            topic_id == self.spec.topic_id
        } else {
            let since = *self.appender.directory_unclaimed_since.get_or_insert(now.mono);
            now.mono >= since.plus_ms(DIRECTORY_TIMEOUT_MS)
        };
        if is_ours {
            self.on_directory_there(ops);
            return;
        }
        self.abandon_appends(AppendError::NoSpace);
        if self.is_running() {
            self.begin_cutting(now.mono.plus_ms(DIRECTORY_RETRY_MS), ops);
        }
    }
}

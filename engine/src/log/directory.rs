//! Creates the directory of a new log, and handles one that another topic left behind.

pub(crate) mod claim;

use bytes::Bytes;
use millrace_io::{IoError, IoErrorKind, Now, Op};

use crate::event::AppendError;
use crate::in_flight::{Pending, is_exhausted, is_transient};
use crate::log::{Log, Phase};
use crate::partition_metadata::{PARTITION_METADATA_FILE, read_partition_metadata};

/// The interval, in milliseconds, for checking whether another topic's directory is gone.
const DIRECTORY_RETRY_MS: u64 = 50;

/// The maximum size in bytes of a `partition.metadata` file.
const METADATA_BYTES_MAX: u32 = 4096;

impl Log {
    /// Postpones the `partition.metadata` of a log that was just created until
    /// [`Self::store_topic_id`]. Until then no other topic may get the same name, because after a
    /// crash it would adopt the directory.
    pub const fn defer_topic_id(&mut self) {
        self.directory.defer_topic_id();
    }

    /// Starts writing a postponed `partition.metadata`. Returns false while that is in flight.
    pub fn store_topic_id<M>(&mut self, ops: &mut Vec<Op<M>>) -> bool {
        if self.directory.end_deferral() {
            self.write_partition_metadata(ops);
        }
        !self.in_flight_ops.any(|pending| matches!(pending, Pending::MetadataWritten))
    }

    /// Creates the log's directory, unless that is already in progress.
    pub(super) fn create_directory<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let is_directory_op = |pending: &Pending| {
            matches!(pending, Pending::DirectoryCreated | Pending::DirectoryOwnerRead)
        };
        if !self.in_flight_ops.any(is_directory_op) {
            let token = self.in_flight_ops.register(Pending::DirectoryCreated);
            ops.push(Op::MakeDir { token, path: self.spec.dir.clone(), is_new: true });
        }
    }

    /// Handles the creation of a new log's directory. The first segment and `partition.metadata`
    /// are created next.
    ///
    /// An existing directory may belong to a deleted topic of the same name that this or another
    /// shard has not renamed yet. Using it would mix in the old records, and new files would be
    /// deleted with it.
    pub(super) fn on_directory_created<M>(
        &mut self,
        now: Now,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        match (result, &self.phase) {
            (Ok(()), _) => self.adopt_directory(ops),
            (Err(error), Phase::Running | Phase::Closing { .. })
                if error.kind == IoErrorKind::Exists =>
            {
                let path = self.spec.dir.join(PARTITION_METADATA_FILE);
                let token = self.in_flight_ops.register(Pending::DirectoryOwnerRead);
                ops.push(Op::ReadWhole { token, path, length_max: METADATA_BYTES_MAX });
            }
            // The next append retries the creation.
            (Err(error), Phase::Running) => {
                self.on_storage_error(now, error, "creating the directory", ops);
            }
            // The log opens without a directory, so there is none to sync.
            (Err(error), Phase::Opening(_)) if is_transient(error) => {
                self.sync.take_directory_dirty();
            }
            (Err(error), Phase::Closing { .. }) if is_transient(error) => {
                self.abandon_appends(AppendError::NoSpace);
            }
            (
                Err(error),
                Phase::Opening(_)
                | Phase::Closing { .. }
                | Phase::Closed
                | Phase::Failed
                | Phase::Deleting
                | Phase::Deleted,
            ) => {
                let dir = self.spec.dir.display();
                self.fail(format!("creating directory {dir} failed: {error}"));
            }
        }
    }

    /// Takes the directory as this log's own, and creates its first files.
    fn adopt_directory<M>(&mut self, ops: &mut Vec<Op<M>>) {
        self.directory.adopt();
        self.sync.mark_directory_dirty();
        if matches!(self.phase, Phase::Deleting) {
            return;
        }

        if !self.directory.is_topic_id_deferred() {
            self.write_partition_metadata(ops);
        }
        if self.accepts_writes() {
            self.open_segment(self.segments.active_index(), ops);
        }
    }

    /// Determines which topic owns an existing directory. Appends are rejected with a retriable
    /// error until another log's directory is gone. A directory that names no topic may still be
    /// under creation by another log, so it is adopted only after a timeout.
    pub(super) fn on_directory_owner_read<M>(
        &mut self,
        now: Now,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        if !self.accepts_writes() {
            return;
        }
        // A lack of file descriptors shows nothing about the owner, so the creation fails.
        if let Err(error) = result
            && is_exhausted(error)
        {
            self.on_directory_created(now, Err(error), ops);
            return;
        }

        let owner = result.ok().and_then(|bytes| read_partition_metadata(&bytes).ok());
        let is_ours = if let Some(topic_id) = owner {
            self.directory.on_owner_found();
            topic_id == self.spec.topic_id
        } else {
            self.directory.on_owner_absent(now.mono)
        };
        if is_ours {
            self.adopt_directory(ops);
            return;
        }

        // The wait reuses the handling of a full disk, which rejects appends until the retry.
        self.abandon_appends(AppendError::NoSpace);
        if self.is_running() {
            self.begin_space_recovery(now.mono.plus_ms(DIRECTORY_RETRY_MS), ops);
        }
    }
}

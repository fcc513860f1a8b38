//! The first task of startup: it lists the node's directories and reads their small files.
//!
//! An unreadable log directory is marked offline and skipped from then on.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use millrace_collections::CollectTree as _;
use millrace_engine::checkpoint_file::{
    CLEANER_FILE, HIGH_WATERMARK_FILE, LOG_START_FILE, RECOVERY_POINT_FILE,
};
use millrace_engine::partition_metadata::{
    CLEAN_SHUTDOWN_FILE, META_PROPERTIES_FILE, read_clean_shutdown, read_meta_properties,
};
use millrace_io::task::{Io, Pending};
use millrace_io::{Details, DirEntry, IoError, IoErrorKind};
use millrace_quorum::METADATA_DIRECTORY;

use crate::context::{StartupState, add_offsets};
use crate::lifecycle::dirs::DirScan;
use crate::lifecycle::errors::{StartError, advice_for, describe, optional};
use crate::lifecycle::load::TEXT_BYTES_MAX;
use crate::lifecycle::strays::{holds_partition, partition_of};
use crate::metadata::snapshot;
use crate::setup::Setup;

/// What the node's directories contain.
pub(super) struct Scan {
    setup: Arc<Setup>,
    /// The node's directories, in the order of [`Setup::dirs`].
    pub(super) dirs: Vec<DirScan>,
    pub(super) on_disk: StartupState,
    /// The subdirectories of the usable log directories.
    pub(super) subdirectories: Vec<(usize, String)>,
}

/// The reads of the files that a log directory has and a separate metadata directory lacks.
struct LogDirReads {
    marker: Pending<Bytes>,
    recovery_points: Pending<Bytes>,
    log_starts: Pending<Bytes>,
    high_watermarks: Pending<Bytes>,
    cleaned: Pending<Bytes>,
}

/// Scans all directories concurrently.
pub(super) async fn scan_dirs(io: Io, setup: Arc<Setup>) -> Result<Box<Scan>, StartError> {
    let mut scan = Box::new(Scan::new(setup));
    scan.create_dirs(&io).await?;
    scan.read_dirs(&io).await?;
    scan.find_metadata_logs(&io).await?;

    let has_metadata_log = scan.dirs.iter().any(|dir| dir.has_metadata_log);
    // The node would create a new cluster, which is refused if a directory has partitions.
    if !has_metadata_log && scan.setup.membership().is_none() {
        scan.find_partitions(&io).await;
    }
    Ok(scan)
}

impl Scan {
    fn new(setup: Arc<Setup>) -> Self {
        let dirs = setup
            .dirs()
            .map(|dir| DirScan { failure: dir.failure.clone(), ..DirScan::default() })
            .collect();

        let log_dirs = setup.log_dirs.len();
        let mut scan =
            Self { setup, dirs, on_disk: StartupState::default(), subdirectories: Vec::new() };
        scan.on_disk.names = vec![BTreeSet::new(); log_dirs];
        scan.on_disk.clean = vec![None; log_dirs];
        scan
    }

    /// Returns the indexes of the usable directories.
    pub(super) fn usable(&self) -> Vec<usize> {
        (0..self.dirs.len()).filter(|dir| self.dirs[*dir].failure.is_none()).collect()
    }

    async fn create_dirs(&mut self, io: &Io) -> Result<(), StartError> {
        let mut creations = Vec::new();
        for dir in self.usable() {
            creations.push((dir, io.make_dir(self.setup.dir(dir).path.clone())));
        }

        for (dir, creation) in creations {
            if let Err(error) = creation.await {
                self.mark_offline(dir, "Directory", error)?;
            }
        }
        Ok(())
    }

    /// Lists each usable directory and reads its small files.
    async fn read_dirs(&mut self, io: &Io) -> Result<(), StartError> {
        let mut reads = Vec::new();
        for dir in self.usable() {
            let path = &self.setup.dir(dir).path;
            let read = |name: &str| io.read_whole(path.join(name), TEXT_BYTES_MAX);
            let properties = read(META_PROPERTIES_FILE);
            let log_dir_reads = (dir < self.setup.log_dirs.len()).then(|| LogDirReads {
                marker: read(CLEAN_SHUTDOWN_FILE),
                recovery_points: read(RECOVERY_POINT_FILE),
                log_starts: read(LOG_START_FILE),
                high_watermarks: read(HIGH_WATERMARK_FILE),
                cleaned: read(CLEANER_FILE),
            });
            let listing = io.list(path.clone(), Details::None);
            reads.push((dir, properties, log_dir_reads, listing));
        }

        for (dir, properties, log_dir_reads, listing) in reads {
            if let Some(bytes) = self.content(dir, "Properties", properties.await)? {
                let path = self.setup.dir(dir).path.display().to_string();
                let properties = read_meta_properties(&bytes)
                    .map_err(|error| StartError::Properties { path, error })?;
                self.dirs[dir].properties = Some(properties);
            }
            if let Some(reads) = log_dir_reads {
                self.record_log_dir_files(dir, reads).await?;
            }
            match listing.await {
                Ok(entries) => self.record_entries(dir, entries),
                Err(error) => self.mark_offline(dir, "Entries", error)?,
            }
        }

        self.subdirectories.retain(|(dir, _)| self.dirs[*dir].failure.is_none());
        Ok(())
    }

    /// Records a log directory's clean shutdown marker and Kafka's offset checkpoint files.
    async fn record_log_dir_files(
        &mut self,
        dir: usize,
        reads: LogDirReads,
    ) -> Result<(), StartError> {
        if let Some(bytes) = self.content(dir, "Marker", reads.marker.await)? {
            self.on_disk.clean[dir] = Some(read_clean_shutdown(&bytes).unwrap_or(-1));
        }

        if let Some(bytes) = self.content(dir, "RecoveryPoints", reads.recovery_points.await)? {
            add_offsets(&mut self.on_disk.recovery_points, dir, &bytes);
        }
        if let Some(bytes) = self.content(dir, "LogStarts", reads.log_starts.await)? {
            add_offsets(&mut self.on_disk.log_starts, dir, &bytes);
        }
        if let Some(bytes) = self.content(dir, "HighWatermarks", reads.high_watermarks.await)? {
            add_offsets(&mut self.on_disk.high_watermarks, dir, &bytes);
        }
        if let Some(bytes) = self.content(dir, "Cleaned", reads.cleaned.await)? {
            add_offsets(&mut self.on_disk.cleaned, dir, &bytes);
        }
        Ok(())
    }

    fn record_entries(&mut self, dir: usize, entries: Vec<DirEntry>) {
        // A separate metadata directory is not among the log directories.
        if let Some(names) = self.on_disk.names.get_mut(dir) {
            let directories = entries.iter().filter(|entry| entry.is_dir);
            self.subdirectories.extend(directories.map(|entry| (dir, entry.name.clone())));
            *names = entries.iter().map(|entry| entry.name.clone()).collect_tree();
        }
        self.dirs[dir].names = entries.into_iter().map(|entry| entry.name).collect_tree();
    }

    /// Returns the content of an optional file. An unreadable one takes its directory offline.
    fn content(
        &mut self,
        dir: usize,
        operation: &str,
        result: Result<Bytes, IoError>,
    ) -> Result<Option<Bytes>, StartError> {
        match result {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind == IoErrorKind::NotFound => Ok(None),
            Err(error) => self.mark_offline(dir, operation, error).map(|()| None),
        }
    }

    /// Marks a directory offline. A shortage of resources is not its fault, and ends startup.
    fn mark_offline(
        &mut self,
        dir: usize,
        operation: &str,
        error: IoError,
    ) -> Result<(), StartError> {
        let is_shortage = advice_for(error).is_some();
        if is_shortage {
            return Err(StartError::io(self.setup.dir(dir), operation, error));
        }

        self.dirs[dir].failure.get_or_insert_with(|| describe(error));
        Ok(())
    }

    async fn find_metadata_logs(&mut self, io: &Io) -> Result<(), StartError> {
        let mut listings = Vec::new();
        for dir in self.usable() {
            if self.dirs[dir].names.contains(METADATA_DIRECTORY) {
                let path = self.setup.dir(dir).path.join(METADATA_DIRECTORY);
                listings.push((dir, io.list(path, Details::All)));
            }
        }

        for (dir, listing) in listings {
            if let Some(entries) = optional(listing.await, self.setup.dir(dir), "MetadataEntries")?
            {
                self.record_metadata_entries(dir, entries);
            }
        }
        Ok(())
    }

    /// Records whether a metadata directory's listing shows a log, and its newest snapshot.
    fn record_metadata_entries(&mut self, dir: usize, entries: Vec<DirEntry>) {
        let mut files = entries.iter().filter(|file| {
            file.length > 0 && matches!(file.name.rsplit_once('.'), Some((_, "log" | "checkpoint")))
        });
        self.dirs[dir].has_metadata_log = files.clone().next().is_some();
        // The snapshot at offset 0 is the one that formatting writes.
        self.dirs[dir].has_metadata_records =
            files.any(|file| snapshot::parse_name(&file.name) != Some(0));

        let parse = |entry: DirEntry| Some((snapshot::parse_name(&entry.name)?, entry.name));
        self.dirs[dir].snapshot = entries.into_iter().filter_map(parse).max();
    }

    /// Finds a partition in each directory, which shows `dirs.rs` that the directory was in use.
    async fn find_partitions(&mut self, io: &Io) {
        let mut listings = Vec::new();
        for (dir, name) in &self.subdirectories {
            if partition_of(name).is_some() {
                let path = self.setup.dir(*dir).path.join(name);
                listings.push((*dir, name.clone(), io.list(path, Details::All)));
            }
        }

        for (dir, name, listing) in listings {
            if holds_partition(listing.await) {
                self.dirs[dir].partition.get_or_insert(name);
            }
        }
    }
}

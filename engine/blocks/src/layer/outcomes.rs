//! Applies the results of lookups and changes.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use millrace_io::{Completion, DirEntry, FileRef, IoError, IoErrorKind, Op, Token};

use super::intent::Change;
use super::{Event, SegmentFiles};
use crate::changes::{self, ChangeError};
use crate::compress::Compressed;
use crate::file::{CompressedFile, StoredFile};
use crate::readers::Load;
use crate::{CompressedName, listing};

/// An operation that waits for a change of its segment.
pub(super) struct Waiting<M> {
    pub(super) op: Op<M>,
    pub(super) change: Change,
}

/// The result of a task. Each path is that of a segment's `.log` file.
pub(super) enum Outcome<M> {
    Loaded(Load, Result<Bytes, IoError>),
    /// The paths here are those of the duplicates that were set aside.
    Listed(Token, Result<Vec<DirEntry>, IoError>, Vec<PathBuf>),
    Opened(Token, PathBuf, CompressedName, Result<StoredFile, IoError>),
    OpenedOriginal(Token, PathBuf, Result<(FileRef, u64), IoError>),
    Replaced(PathBuf, Compressed, Result<(), ChangeError>),
    Deleted {
        waiting: Waiting<M>,
        segment: PathBuf,
        is_renamed: bool,
        result: Result<(), ChangeError>,
    },
    /// The result is false if the write needs the `.log` file.
    Written(Waiting<M>, Arc<CompressedFile>, Result<bool, IoError>),
    Restored(Waiting<M>, PathBuf, CompressedName, Result<FileRef, ChangeError>),
}

impl<M: Send + 'static> SegmentFiles<M> {
    pub(super) fn on_outcome(&mut self, outcome: Outcome<M>) {
        match outcome {
            Outcome::Loaded(load, result) => {
                self.decoded_bytes += u64::from(load.entry.header.original_bytes());
                self.readers.on_loaded(&load, result, &mut self.output);
            }
            Outcome::Listed(token, result, duplicates) => {
                self.events.extend(duplicates.into_iter().map(Event::SetAside));
                self.end_lookup(token, Completion::Listed { token, result });
            }
            Outcome::Opened(token, segment, name, result) => {
                let length = name.original_bytes.into();
                let result = result.map(|stored| (self.new_handle(segment, name, stored), length));
                self.end_lookup(token, Completion::Opened { token, result });
            }
            Outcome::OpenedOriginal(token, segment, result) => {
                if result.is_ok()
                    && let Some(name) = self.catalog.find(&segment)
                {
                    self.on_restored(&segment, name);
                }
                self.end_lookup(token, Completion::Opened { token, result });
            }
            Outcome::Replaced(segment, compressed, result) => {
                let result = self.end_change(&segment, result);
                if result.is_ok() {
                    self.catalog.insert(dir_of(&segment), compressed.name, compressed.stored_bytes);
                }
                self.events.push_back(Event::Replaced(result));
                self.release_held();
            }
            Outcome::Deleted { waiting, segment, is_renamed, result } => {
                let result = self.end_change(&segment, result);
                if result.err().is_none_or(|error| error.kind == IoErrorKind::NotFound) {
                    self.catalog.remove(&segment);
                }

                // The operator may have put the `.log` file back, which must go too.
                match result {
                    Ok(()) if !is_renamed => self.dispatch(waiting.op),
                    Err(error) if error.kind == IoErrorKind::NotFound => self.dispatch(waiting.op),
                    Ok(()) | Err(_) => self.complete(&waiting, result),
                }
                self.release_held();
            }
            Outcome::Written(waiting, file, Ok(false)) => {
                self.restore(waiting, file.segment.clone(), file.name);
            }
            Outcome::Written(waiting, file, result) => {
                // The cache may hold the placeholders of the repaired blocks.
                for handle in self.handles(&file.segment, file.name) {
                    self.cache.remove_file(handle.id());
                }
                self.changing.retain(|other| *other != file.segment);
                self.complete(&waiting, result.map(drop));
                self.release_held();
            }
            Outcome::Restored(waiting, segment, name, result) => {
                match self.end_change(&segment, result) {
                    Ok(file) => {
                        // All handles of the segment must see the changes to its restored file.
                        for handle in self.handles(&segment, name) {
                            handle.restored.get_or_init(|| file.clone());
                        }
                        self.on_restored(&segment, name);
                        self.dispatch(waiting.op);
                    }
                    Err(error) => self.complete(&waiting, Err(error)),
                }
                self.release_held();
            }
        }
    }

    /// Translates a log's listing. If it has lengths, the catalog adopts it.
    pub(super) fn on_listed(&mut self, token: Token, mut result: Result<Vec<DirEntry>, IoError>) {
        let hidden = result.as_mut().map_or_default(listing::translate);
        let lookup = &self.lookups[&token];
        let has_failed = result.as_ref().is_err_and(|error| error.kind != IoErrorKind::NotFound);
        if has_failed || !lookup.has_lengths {
            return self.end_lookup(token, Completion::Listed { token, result });
        }

        let dir = lookup.path.clone();
        self.catalog.remove_directory(&dir);
        for &(name, stored_bytes) in &hidden.compressed {
            self.catalog.insert(&dir, name, stored_bytes);
        }

        self.tasks.spawn(async move |io| {
            let mut duplicates = Vec::new();
            for name in &hidden.obsolete {
                match changes::remove_obsolete(&io, dir.join(name), hidden.compared_for(name)).await
                {
                    Ok(duplicate) => duplicates.extend(duplicate),
                    Err(error) => return Outcome::Listed(token, Err(error), duplicates),
                }
            }
            Outcome::Listed(token, result, duplicates)
        });
    }

    pub(super) fn end_lookup(&mut self, token: Token, completion: Completion<M>) {
        self.lookups.remove(&token);
        self.output.completions.push_back(completion);
        self.release_held();
    }

    fn end_change<T>(
        &mut self,
        segment: &Path,
        result: Result<T, ChangeError>,
    ) -> Result<T, IoError> {
        self.changing.retain(|other| other != segment);
        result.map_err(|error| match error {
            ChangeError::Unchanged(error) => error,
            ChangeError::Undecided(error) => {
                self.events.push_back(Event::Undecided { dir: dir_of(segment).to_owned(), error });
                IoError { kind: IoErrorKind::Device, ..error }
            }
        })
    }

    fn release_held(&mut self) {
        for op in std::mem::take(&mut self.held) {
            self.dispatch(op);
        }
    }

    fn new_handle(
        &mut self,
        segment: PathBuf,
        name: CompressedName,
        stored: StoredFile,
    ) -> FileRef {
        let cache = Arc::clone(&self.cache);
        let file =
            Arc::new(CompressedFile { segment, name, stored, restored: OnceLock::new(), cache });

        if self.open_files.len() == self.open_files.capacity() {
            self.open_files.retain(|file| file.strong_count() > 0);
        }
        self.open_files.push(Arc::downgrade(&file));
        file.into_ref()
    }

    fn handles(
        &self,
        segment: &Path,
        name: CompressedName,
    ) -> impl Iterator<Item = Arc<CompressedFile>> {
        let open = self.open_files.iter().filter_map(Weak::upgrade);
        open.filter(move |file| file.name == name && file.segment == segment)
    }

    fn on_restored(&mut self, segment: &Path, name: CompressedName) {
        self.catalog.remove(segment);
        self.events.push_back(Event::Restored { dir: dir_of(segment).to_owned(), base: name.base });
    }
}

pub(super) fn dir_of(segment: &Path) -> &Path {
    segment.parent().expect("a segment is in a directory")
}

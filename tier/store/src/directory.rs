//! An object store in a directory, which several processes may share.
//!
//! An object is written as `<key>~<upload id>`, synced and renamed. Conditions are checked under a
//! lock on the file `.lock`, so a network file system must support `flock`.

use std::fs::{self, File};
use std::hash::{BuildHasher as _, DefaultHasher, Hasher as _, RandomState};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use millrace_io::StoreErrorKind::{ConditionFailed, NotFound, Rejected, Unavailable};
use millrace_io::{Condition, StoreAction, StoreRequest, StoreResponse, StoreResult};

pub(crate) struct Directory {
    root: PathBuf,
}

impl Directory {
    pub(crate) const fn new(root: PathBuf) -> Self {
        Self { root }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "any other error may be transient")]
    pub(crate) fn execute(&self, StoreRequest { key, action }: StoreRequest) -> StoreResult {
        let is_put = matches!(action, StoreAction::Put(..) | StoreAction::BeginUpload);
        self.perform(&key, action).map_err(|error| {
            let kind = match error.kind() {
                // A write finds its directory missing if a deletion has just removed it.
                io::ErrorKind::NotFound if !is_put => NotFound,
                io::ErrorKind::AlreadyExists => ConditionFailed,
                io::ErrorKind::PermissionDenied | io::ErrorKind::NotADirectory => Rejected,
                _ => Unavailable,
            };
            kind.because(format!("{error} in {}", self.root.display()))
        })
    }

    /// Performs a request on the files. An unfinished object is named `<key>~<upload id>`.
    fn perform(&self, key: &str, action: StoreAction) -> io::Result<StoreResponse> {
        let path = self.root.join(key);
        let upload_path = |upload: &str| self.root.join(format!("{key}~{upload}"));
        // The hasher has a random key, so this id is random.
        let new_upload = format!("{:016x}", RandomState::new().hash_one(key));

        match action {
            StoreAction::Get(Some(range)) => return read_range(&path, range),
            StoreAction::Get(None) => return self.read(&path),
            StoreAction::Put(body, condition) => {
                let temporary = upload_path(&new_upload);
                let result = create(&temporary)
                    .and_then(|()| write(&temporary, 0, &body))
                    .and_then(|()| self.publish(&temporary, &path, &condition));
                if result.is_err() {
                    // A file that stays is listed as an unfinished upload, and aborted later.
                    let _ = self.remove(&temporary);
                }
                return result.map(|()| StoreResponse::Tag(version(&body)));
            }
            StoreAction::Delete => self.remove(&path)?,
            StoreAction::DeleteMany(keys) => {
                keys.iter().try_for_each(|key| self.remove(&self.root.join(key)))?;
            }
            StoreAction::List(_) => {
                let keys = self.files(key)?.into_iter().filter(|file| !file.contains('~'));
                return Ok(StoreResponse::Keys(keys.collect(), None));
            }
            StoreAction::BeginUpload => {
                return create(&upload_path(&new_upload)).map(|()| StoreResponse::Tag(new_upload));
            }
            StoreAction::PutPart { upload, position, body, .. } => {
                return write(&upload_path(&upload), position, &body)
                    .map(|()| StoreResponse::Tag(upload));
            }
            StoreAction::CompleteUpload(upload, _) => {
                self.publish(&upload_path(&upload), &path, &Condition::None)?;
            }
            StoreAction::AbortUpload(upload) => self.remove(&upload_path(&upload))?,
            StoreAction::ListUploads => {
                let files = self.files(key)?;
                let uploads = files.iter().filter_map(|file| file.split_once('~'));
                return Ok(StoreResponse::Uploads(
                    uploads.map(|(key, id)| (key.to_owned(), id.to_owned())).collect(),
                ));
            }
        }
        Ok(StoreResponse::Done)
    }

    /// Gives a synced file its final name, durably. An unmet condition fails with `AlreadyExists`.
    fn publish(&self, temporary: &Path, path: &Path, condition: &Condition) -> io::Result<()> {
        let lock = File::create(self.root.join(".lock"))?;
        if *condition != Condition::None {
            lock.lock()?;
            let current = unless_missing(fs::read(path))?.map(|bytes| version(&[bytes.into()]));
            let actual = current.map_or(Condition::Absent, Condition::Version);
            if *condition != actual {
                return Err(io::Error::new(
                    io::ErrorKind::AlreadyExists,
                    "another writer came first",
                ));
            }
        }

        fs::rename(temporary, path)?;
        drop(lock);
        self.sync_name(path)
    }

    /// Reads an object whose name is durable. Its writer may not have synced the name yet, and the
    /// reader may delete local data because of what it has read.
    fn read(&self, path: &Path) -> io::Result<StoreResponse> {
        let body = Bytes::from(fs::read(path)?);
        match self.sync_name(path) {
            // A file system without fsync, such as a mounted image, has no writer either.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
            result => result?,
        }
        Ok(StoreResponse::Object(body.clone(), version(&[body])))
    }

    /// Syncs the directories from a file's own up to the root.
    fn sync_name(&self, path: &Path) -> io::Result<()> {
        let mut directories =
            path.ancestors().skip(1).take_while(|parent| parent.starts_with(&self.root));
        directories.try_for_each(|directory| File::open(directory)?.sync_all())
    }

    /// Removes a file, and the directories that this leaves empty.
    fn remove(&self, path: &Path) -> io::Result<()> {
        unless_missing(fs::remove_file(path))?;

        for directory in path.ancestors().skip(1).take_while(|parent| *parent != self.root) {
            // The removal fails at the first directory that is not empty.
            if fs::remove_dir(directory).is_err() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the sorted paths of all files below a prefix, relative to the root.
    fn files(&self, prefix: &str) -> io::Result<Vec<String>> {
        let mut files = Vec::new();
        let mut directories = vec![prefix.to_owned()];
        while let Some(directory) = directories.pop() {
            let Some(entries) = unless_missing(fs::read_dir(self.root.join(&directory)))? else {
                continue;
            };
            for entry in entries {
                let entry = entry?;
                let name = format!("{directory}{}", entry.file_name().display());
                if entry.file_type()?.is_dir() {
                    directories.push(name + "/");
                } else {
                    files.push(name);
                }
            }
        }

        files.sort();
        Ok(files)
    }
}

/// Reads a range of an object. Such a response has no version.
fn read_range(path: &Path, Range { start, end }: Range<u64>) -> io::Result<StoreResponse> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(start))?;
    let mut body = Vec::with_capacity(usize::try_from(end - start).unwrap_or(0));
    file.take(end - start).read_to_end(&mut body)?;
    Ok(StoreResponse::Object(body.into(), String::new()))
}

fn create(path: &Path) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    File::create(path).map(drop)
}

fn write(path: &Path, position: u64, body: &[Bytes]) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    file.seek(SeekFrom::Start(position))?;
    body.iter().try_for_each(|bytes| file.write_all(bytes))?;
    file.sync_data()
}

/// Returns a hash of the content. Only the process that computed it compares it.
fn version(body: &[Bytes]) -> String {
    let mut hasher = DefaultHasher::new();
    for bytes in body {
        hasher.write(bytes);
    }
    format!("{:016x}", hasher.finish())
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

//! Stores the journal so that no other user can forge it or redirect its writes.
//!
//! A journal is written only where no other user can replace it. It is read from any directory,
//! because earlier versions kept it in that of the service user, who cannot create a file that
//! belongs to root.

use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Mode, OFlags, fsync, open, openat, renameat, unlinkat};
use rustix::io::Errno;
use rustix::process::geteuid;

use super::{Journal, JournalError};

/// The group's bit also shows whether an access control list lets another user write.
const WRITABLE_BY_OTHERS: u32 = 0o022;
/// In a directory with this bit, users cannot remove or rename the files of others.
const STICKY: u32 = 0o1000;

/// The place of a journal. The directory stays open, so that all steps use the same one.
pub(super) struct JournalFile {
    directory: OwnedFd,
    name: PathBuf,
}

impl JournalFile {
    /// Returns the place of the journal at `path`, or `None` if there is no journal.
    pub(super) fn locate(path: &Path) -> io::Result<Option<Self>> {
        match fs::symlink_metadata(path) {
            Ok(_) => Self::at(path).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Creates the directory of a journal that will be written, unless other users can change it.
    pub(super) fn prepare(path: &Path) -> Result<Self, JournalError> {
        let path = std::path::absolute(path)?;
        let directories: Vec<_> = path.ancestors().skip(1).collect();

        // Each directory is checked before anything is created in it.
        for directory in directories.into_iter().rev() {
            if !directory.exists() {
                DirBuilder::new().mode(0o755).create(directory)?;
            }
            // Other users have no privileges that a journal could borrow.
            if geteuid().is_root() {
                check_protected(directory)?;
                directory.canonicalize()?.ancestors().try_for_each(check_protected)?;
            }
        }
        Ok(Self::at(&path)?)
    }

    fn at(path: &Path) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        let (directory, name) = path.parent().zip(path.file_name()).ok_or(Errno::ISDIR)?;
        let directory = open(directory, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { directory, name: name.into() })
    }

    /// Reads the journal, which is empty if the file does not exist.
    pub(super) fn read(&self) -> Result<Journal, JournalError> {
        // Without NONBLOCK, the open of a FIFO would wait for a writer.
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let mut file = match openat(&self.directory, &self.name, flags, Mode::empty()) {
            Ok(file) => File::from(file),
            Err(Errno::NOENT) => return Ok(Journal::default()),
            Err(Errno::LOOP) => return Err(JournalError::Untrusted),
            Err(errno) => return Err(JournalError::Io(errno.into())),
        };

        let metadata = file.metadata()?;
        let is_trusted = metadata.is_file()
            && metadata.nlink() == 1
            && metadata.mode() & WRITABLE_BY_OTHERS == 0
            && has_trusted_owner(&metadata);
        if !is_trusted {
            return Err(JournalError::Untrusted);
        }

        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        serde_json::from_slice(&bytes).map_err(|error| JournalError::Damaged(error.to_string()))
    }

    /// Replaces the journal atomically and durably.
    pub(super) fn write(&self, journal: &Journal) -> io::Result<()> {
        // A leftover is never reused, because it could be a link or belong to another user.
        let temporary = self.name.with_extension("new");
        self.unlink(&temporary)?;

        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mode = Mode::RUSR | Mode::WUSR;
        let mut file = File::from(openat(&self.directory, &temporary, flags, mode)?);
        file.write_all(&serde_json::to_vec_pretty(journal)?)?;
        file.sync_all()?;

        renameat(&self.directory, &temporary, &self.directory, &self.name)?;
        Ok(fsync(&self.directory)?)
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        self.unlink(&self.name)
    }

    fn unlink(&self, name: &Path) -> io::Result<()> {
        match unlinkat(&self.directory, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}

/// Checks that no other user can replace the entries of a directory, or a link to one.
fn check_protected(path: &Path) -> Result<(), JournalError> {
    let metadata = fs::symlink_metadata(path)?;
    let mode = metadata.mode();
    let is_shared = metadata.is_dir() && mode & WRITABLE_BY_OTHERS != 0 && mode & STICKY == 0;
    // In a user namespace, the host's root appears under another id, as the owner of `/`.
    let is_of_system = metadata.uid() == fs::metadata("/")?.uid();
    if is_shared || !(has_trusted_owner(&metadata) || is_of_system) {
        return Err(JournalError::Exposed(path.to_owned()));
    }
    Ok(())
}

fn has_trusted_owner(metadata: &Metadata) -> bool {
    [0, geteuid().as_raw()].contains(&metadata.uid())
}

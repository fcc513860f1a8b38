//! The files that a sink writes to.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use millrace_uring::sys;

/// How a sink reuses its files, which determines the cost of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Files {
    /// Overwrites one file of fixed length repeatedly, so its pages stay cached.
    Recycled,
    /// Creates segment-sized files and deletes old ones, so every page is new.
    Fresh,
    /// Like `fresh`, but renames the oldest file and overwrites it, as a log with short retention
    /// could.
    Renamed,
    /// Writes nothing.
    Nowhere,
}

/// The size of the recycled file, and the total size of the fresh files that are kept. A few runs
/// fill it, so that recycled pages have been written before.
const KEPT_BYTES: u64 = 256 << 20;
/// The size of each fresh file.
const SEGMENT_BYTES: u64 = 64 << 20;

/// An append-only store in one directory.
#[derive(Debug)]
pub(super) struct Store {
    dir: PathBuf,
    files: Files,
    file: File,
    position: u64,
    segment: u64,
}

impl Store {
    pub(super) fn open(dir: &Path, files: Files) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let file = segment_file(dir, 0)?;
        Ok(Self { dir: dir.to_owned(), files, file, position: 0, segment: 0 })
    }

    /// Appends one frame: one system call unless the kernel writes less.
    pub(super) fn append(&mut self, frame: &[u8]) -> io::Result<()> {
        self.append_all(&mut [IoSlice::new(frame)])
    }

    /// Appends frames with as few calls as the kernel allows.
    pub(super) fn append_all(&mut self, frames: &mut [IoSlice<'_>]) -> io::Result<()> {
        if self.files == Files::Nowhere {
            return Ok(());
        }

        let limit = match self.files {
            Files::Recycled | Files::Nowhere => KEPT_BYTES,
            Files::Fresh | Files::Renamed => SEGMENT_BYTES,
        };
        if self.position >= limit {
            self.roll()?;
        }

        let mut left = frames;
        while !left.is_empty() {
            let written = sys::write_vectored_at(self.file.as_fd(), left, self.position)?;
            self.position += written as u64;
            IoSlice::advance_slices(&mut left, written);
        }
        Ok(())
    }

    /// Makes the last append durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Continues at the start of the recycled file, or of a new segment that displaces the oldest.
    fn roll(&mut self) -> io::Result<()> {
        self.position = 0;
        if matches!(self.files, Files::Recycled | Files::Nowhere) {
            return Ok(());
        }

        self.segment += 1;
        // No segment is displaced until the segments hold `KEPT_BYTES`.
        let old = self.segment.checked_sub(KEPT_BYTES / SEGMENT_BYTES);
        let old = old.map(|old| segment_path(&self.dir, old));
        match (old, self.files) {
            (Some(old), Files::Renamed) => {
                std::fs::rename(old, segment_path(&self.dir, self.segment))?;
                self.file = segment_file(&self.dir, self.segment)?;
            }
            (old, _) => {
                self.file = segment_file(&self.dir, self.segment)?;
                if let Some(old) = old {
                    std::fs::remove_file(old)?;
                }
            }
        }
        Ok(())
    }
}

fn segment_path(dir: &Path, segment: u64) -> PathBuf {
    dir.join(format!("{segment:020}.log"))
}

fn segment_file(dir: &Path, segment: u64) -> io::Result<File> {
    let path = segment_path(dir, segment);
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)
}

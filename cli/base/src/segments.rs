//! Lists and reads the segments of a partition directory as a broker does, compressed or not.

mod compressed;

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use millrace_blocks::CompressedName;
use millrace_blocks::listing::{Hidden, translate};
use millrace_engine::Offset;
use millrace_engine::segment::{LOG_SUFFIX, log_name, parse_file_name};
use millrace_io::DirEntry;

pub use self::compressed::{CompressedFile, CorruptBlocks};

/// Each read of a `.log` file requests this many bytes.
pub const READ_BYTES: usize = 1 << 20;

/// The files of a partition directory.
#[derive(Debug)]
pub struct Listing {
    /// The path of the directory.
    pub directory: PathBuf,
    /// The sorted names and lengths. A compressed segment has those of its `.log` file.
    pub entries: Vec<DirEntry>,
    /// The files that the layer of compressed segments hides.
    pub hidden: Hidden,
}

impl Listing {
    /// Lists a directory.
    pub fn read(directory: &Path) -> io::Result<Self> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else { continue };

            let length = match entry.path().metadata() {
                Ok(metadata) => metadata.len(),
                // A running broker has just replaced or deleted the file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
                Err(error) => return Err(error),
            };
            entries.push(DirEntry { name, length, modified_ms: 0, is_dir: false });
        }

        entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        let hidden = translate(&mut entries);
        Ok(Self { directory: directory.to_owned(), entries, hidden })
    }

    /// Lists the directory that contains `file`.
    fn around(file: &Path) -> io::Result<Self> {
        let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty());
        Self::read(parent.unwrap_or(Path::new(".")))
    }

    /// Returns the base offsets of the segments, in ascending order.
    pub fn bases(&self) -> impl Iterator<Item = Offset> {
        let files = self.entries.iter().filter_map(|entry| parse_file_name(&entry.name));
        files.filter(|(_, suffix)| *suffix == LOG_SUFFIX).map(|(base, _)| base)
    }

    /// Returns the file that holds a segment.
    pub fn path_of(&self, base: Offset) -> PathBuf {
        let compressed = &self.hidden.compressed;
        let found = compressed.binary_search_by_key(&base, |(name, _)| name.base);
        let name = found.map_or_else(|_| log_name(base), |index| compressed[index].0.to_string());
        self.directory.join(name)
    }
}

/// Parses the name of a compressed segment's file.
pub fn compressed_name(path: &Path) -> Option<CompressedName> {
    CompressedName::parse(path.file_name()?.to_str()?)
}

/// Returns the base offset in the name of a segment's file.
pub fn base_of(path: &Path) -> Option<Offset> {
    match compressed_name(path) {
        Some(name) => Some(name.base),
        None => Some(parse_file_name(path.file_name()?.to_str()?)?.0),
    }
}

/// Returns `path` if it is a file, or else the file that has replaced this form of a segment.
pub fn locate(path: &Path) -> Option<PathBuf> {
    if path.is_file() {
        return Some(path.to_owned());
    }
    if path.extension()? != "log" {
        return None;
    }

    let replacement = Listing::around(path).ok()?.path_of(base_of(path)?);
    replacement.is_file().then_some(replacement)
}

/// An open segment. Positions and bytes are those of its `.log` file.
#[derive(Debug)]
pub enum SegmentFile {
    /// An ordinary segment file.
    Plain(BufReader<File>),
    /// A compressed segment, which reads as its original file.
    Compressed(CompressedFile),
}

impl SegmentFile {
    /// Opens a segment, and returns it with its original length.
    pub fn open(path: &Path) -> io::Result<(Self, u64)> {
        // A running broker may have compressed the segment since it was listed.
        let path = locate(path).unwrap_or_else(|| path.to_owned());
        if let Some(name) = compressed_name(&path) {
            let file = CompressedFile::open(&path, name)?;
            return Ok((Self::Compressed(file), name.original_bytes.into()));
        }

        let file = File::open(path)?;
        let length = file.metadata()?.len();
        Ok((Self::Plain(BufReader::with_capacity(READ_BYTES, file)), length))
    }

    /// Moves to a position in the original file.
    pub fn seek_to(&mut self, position: u64) -> io::Result<()> {
        match self {
            Self::Plain(file) => file.seek(SeekFrom::Start(position)).map(drop)?,
            Self::Compressed(file) => file.position = position,
        }
        Ok(())
    }
}

impl Read for SegmentFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(file) => file.read(buffer),
            Self::Compressed(file) => {
                let count = file.rest_of_block()?.read(buffer)?;
                file.position += count as u64;
                Ok(count)
            }
        }
    }
}

//! `millrace log decompress` gives a stopped node the files that Kafka and earlier versions read.
//!
//! It locks all directories, checks the space, replaces one segment at a time, and resets the
//! version in `meta.properties` last. Those programs refuse the directories until then, and this
//! version reads every state in between.

mod replace;
mod space;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use indicatif::HumanBytes;
use millrace_blocks::marker::dependent_dirs;
use millrace_cli_base::error::CliError;
use millrace_cli_base::files::{failed, lock};
use millrace_cli_base::output::{self, Output};
use millrace_cli_base::progress::Progress;
use millrace_cli_base::segments::{CorruptBlocks, Listing};
use millrace_collections::SharedSort as _;
use millrace_engine::partition_metadata::{
    CLEAN_SHUTDOWN_FILE, COMPRESSED_VERSION, META_PROPERTIES_FILE, read_meta_properties,
    write_meta_properties,
};
use millrace_quorum::METADATA_DIRECTORY;
use millrace_uring::DirectoryLock;
use serde_json::{Value, json};

use super::files::entries;

#[derive(Debug, Args)]
pub struct Decompress {
    /// All directories of the node (log.dirs and metadata.log.dir), separated by spaces or commas.
    #[arg(required = true, value_name = "DIR", value_delimiter = ',')]
    directories: Vec<PathBuf>,
    /// Give up the records of corrupt blocks, and keep the rest of their segments.
    #[arg(long)]
    skip_corrupt: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// A locked log directory.
struct LogDir {
    path: PathBuf,
    /// The new content of `meta.properties`, if its version must be reset.
    properties: Option<String>,
    /// All subdirectories. Kafka also opens those of deleted and future replicas.
    partitions: Vec<Listing>,
    _lock: DirectoryLock,
}

/// The work that is done so far.
#[derive(Default)]
struct Outcome {
    segments: u64,
    stored_bytes: u64,
    original_bytes: u64,
    corrupt: Vec<(PathBuf, CorruptBlocks)>,
}

impl Decompress {
    pub(super) fn run(self) -> Result<(), CliError> {
        let mut paths = BTreeSet::new();
        for path in &self.directories {
            paths.insert(path.canonicalize().map_err(|error| failed(path, &error))?);
        }
        let mut log_dirs = paths.into_iter().map(LogDir::open).collect::<Result<Vec<_>, _>>()?;

        check_none_omitted(&log_dirs)?;

        // Kafka starts as soon as the metadata directory is reset, so that one comes last.
        log_dirs.sort_shared_by_key(LogDir::has_metadata);
        if !log_dirs.iter().any(LogDir::has_metadata) {
            output::warn(&format!(
                "other programs refuse the node until the command has also run on its directory \
                 with {METADATA_DIRECTORY}"
            ));
        }
        let partitions: Vec<_> = log_dirs.iter().flat_map(|dir| &dir.partitions).collect();

        // An interrupted run may have left a file that takes the space which this one needs.
        for partition in &partitions {
            replace::remove_leftovers(partition)
                .map_err(|error| failed(&partition.directory, &error))?;
        }
        space::check(&partitions)?;

        let outcome = self.replace_segments(&partitions)?;
        let is_complete = outcome.corrupt.is_empty() || self.skip_corrupt;
        if is_complete {
            log_dirs.iter().try_for_each(LogDir::reset_version)?;
        }

        outcome.print(Output::new(self.json))?;
        if !is_complete {
            return Err(CliError::damaged(
                "segments with corrupt blocks stay compressed, so only this version can start",
            )
            .hint("start the node, let it repair them from a replica, and repeat the command")
            .hint("if no replica has those offsets, give them up with --skip-corrupt"));
        }
        output::warn(
            "this version compresses the segments again when it starts, unless \
             millrace.segment.compression is off for their topics and the broker; compressed \
             uploads in an object store stay unreadable for earlier versions",
        );
        Ok(())
    }

    fn replace_segments(&self, partitions: &[&Listing]) -> Result<Outcome, CliError> {
        let segments = partitions.iter().flat_map(|partition| &partition.hidden.compressed);
        let total = HumanBytes(segments.map(|(name, _)| u64::from(name.original_bytes)).sum());
        let mut progress = Progress::default();
        let mut outcome = Outcome::default();

        for partition in partitions {
            for &(name, stored_bytes) in &partition.hidden.compressed {
                let done = HumanBytes(outcome.original_bytes);
                progress.show(&format!("decompressed {done} of {total}"));

                let path = partition.path_of(name.base);
                let corrupt = replace::segment(&partition.directory, name, self.skip_corrupt)
                    .map_err(|error| failed(&path, &error).hint("the command can be repeated"))?;
                if corrupt.is_empty() || self.skip_corrupt {
                    outcome.segments += 1;
                    outcome.stored_bytes += stored_bytes;
                    outcome.original_bytes += u64::from(name.original_bytes);
                }

                // A loss is reported at once, because a later run would not find it again.
                for blocks in corrupt {
                    output::warn(&format!("{}: {blocks}", path.display()));
                    outcome.corrupt.push((path.clone(), blocks));
                }
            }
        }
        Ok(outcome)
    }
}

impl LogDir {
    fn open(path: PathBuf) -> Result<Self, CliError> {
        // The first read keeps the lock file out of other directories.
        unmarked_properties(&path)?;
        let lock = lock(&path)?;
        let properties = unmarked_properties(&path)?;

        let mut partitions = Vec::new();
        for child in entries(&path)? {
            if child.is_dir() && !child.ends_with("lost+found") {
                partitions.push(Listing::read(&child).map_err(|error| failed(&child, &error))?);
            }
        }

        let has_topics =
            partitions.iter().any(|partition| !partition.directory.ends_with(METADATA_DIRECTORY));
        if properties.is_some() && has_topics && !path.join(CLEAN_SHUTDOWN_FILE).exists() {
            output::warn(&format!(
                "{} was not shut down cleanly: start and stop this version once before another \
                 program uses it, so that its write-ahead log is replayed",
                path.display()
            ));
        }

        Ok(Self { path, properties, partitions, _lock: lock })
    }

    fn has_metadata(&self) -> bool {
        self.path.join(METADATA_DIRECTORY).is_dir()
    }

    fn reset_version(&self) -> Result<(), CliError> {
        let Some(content) = &self.properties else { return Ok(()) };
        replace::properties(&self.path, content)
            .map_err(|error| failed(&self.path.join(META_PROPERTIES_FILE), &error))
    }
}

/// Refuses to let Kafka start while another directory of the node is still marked. Kafka would take
/// that one for a failed disk, and create empty logs for its partitions.
fn check_none_omitted(log_dirs: &[LogDir]) -> Result<(), CliError> {
    for log_dir in log_dirs {
        let path = log_dir.path.join(META_PROPERTIES_FILE);
        let content = fs::read(&path).map_err(|error| failed(&path, &error))?;

        for other in dependent_dirs(&content) {
            // The properties have the directory's id, so a copy of it counts too.
            if let Ok(properties @ Some(_)) = unmarked_properties(&other)
                && log_dirs.iter().all(|given| given.properties != properties)
            {
                let problem =
                    format!("{} has compressed segments of this node too", other.display());
                return Err(CliError::usage(problem).hint("give all directories of the node"));
            }
        }
    }
    Ok(())
}

/// Returns a directory's `meta.properties` with Kafka's version, unless it has that already.
fn unmarked_properties(log_dir: &Path) -> Result<Option<String>, CliError> {
    let path = log_dir.join(META_PROPERTIES_FILE);
    let content = fs::read(&path)
        .map_err(|error| failed(&path, &error).hint("give the data directories (log.dirs)"))?;
    let properties = read_meta_properties(&content)
        .map_err(|error| CliError::damaged(format!("{}: {error}", path.display())))?;

    let is_marked = String::from_utf8_lossy(&content).contains(COMPRESSED_VERSION);
    Ok(is_marked.then(|| write_meta_properties(&properties)))
}

impl Outcome {
    fn print(&self, output: Output) -> Result<(), CliError> {
        let corrupt = self.corrupt.iter().map(|(path, blocks)| {
            json!({
                "file": path.display().to_string(),
                "start_offset": blocks.start.0,
                "end_offset": blocks.end.map(|end| end.0),
            })
        });
        let value = json!({
            "segments": self.segments,
            "stored_bytes": self.stored_bytes,
            "original_bytes": self.original_bytes,
            "corrupt": corrupt.collect::<Value>(),
        });

        let text = format!(
            "decompressed {} segment(s) from {} to {}",
            output::grouped(self.segments),
            HumanBytes(self.stored_bytes),
            HumanBytes(self.original_bytes)
        );
        output.json_or_text(&value, &text)
    }
}

//! `millrace tier`: inspects the object store and builds data directories from it. The commands
//! need no running broker.

mod repair;
mod restore;
mod session;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use millrace_engine::Offset;
use millrace_engine::partition_metadata::{
    CLEAN_SHUTDOWN_FILE, META_PROPERTIES_FILE, PARTITION_METADATA_FILE, read_meta_properties,
    read_partition_metadata,
};
use millrace_engine::segment::{LOG_SUFFIX, parse_file_name};
use millrace_replication::controller::tier::{COPY_DISABLE, is_set};
use millrace_tier::backup::BackupId;
use millrace_tier::format::{Manifest, Prefix};
use millrace_tier::inspect::{self, Catalog};
use millrace_uring::{DirectoryLock, lock_directory};
use serde_json::{Value, json};

use self::restore::Restore;
use self::session::Session;
use crate::error::CliError;
use crate::key_value;
use crate::output::{self, Output};

/// The subcommands of `millrace tier`.
#[derive(Debug, Subcommand)]
pub enum Tier {
    /// Show what the store holds of each partition.
    #[command(after_help = examples!["tier status --url s3://bucket/prefix"])]
    Status(Selection),
    /// Download everything in the store and verify its checksums.
    #[command(after_help = examples!["tier verify orders --url s3://bucket/prefix"])]
    Verify(Selection),
    /// List the backups of the metadata.
    #[command(after_help = examples!["tier backups --url s3://bucket/prefix"])]
    Backups(Store),
    /// Make damaged partitions readable again, after listing what that loses.
    #[command(after_help = examples!["tier repair orders --url s3://bucket/prefix"])]
    Repair(repair::Repair),
    /// Create the first node of a new cluster from the store alone.
    #[command(after_help = examples!["tier restore --data-dir data --url s3://bucket/prefix --take-over"])]
    Restore(Restore),
    /// Copy the offloaded segments back into the data directory of a stopped node.
    #[command(after_help = examples!["tier download --data-dir data --url s3://bucket/prefix"])]
    Download {
        /// One of the node's log directories.
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        #[command(flatten)]
        selection: Selection,
    },
}

/// The options that name the store.
#[derive(Debug, Args)]
pub struct Store {
    /// The store: `s3://BUCKET/PREFIX` or `file:///PATH` (millrace.tier.url).
    #[arg(long, env = "MILLRACE_TIER_URL", hide_env_values = true)]
    url: Option<String>,
    /// Read the millrace.tier.* settings from a broker's configuration file.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Set one millrace.tier.* setting; may be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value)]
    set: Vec<(String, String)>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// A store and some of its topics.
#[derive(Debug, Args)]
pub struct Selection {
    /// The topics [default: all].
    topics: Vec<String>,
    #[command(flatten)]
    store: Store,
}

/// An open store.
struct Opened {
    session: Session,
    catalog: Catalog,
    output: Output,
}

type Named<T> = (Arc<str>, T);

const COLUMNS: [&str; 8] = [
    "topic",
    "partition",
    "kind",
    "start_offset",
    "end_offset",
    "segments",
    "bytes",
    "last_upload",
];

impl Tier {
    pub(crate) fn run(self) -> Result<(), CliError> {
        match self {
            Self::Status(selection) => {
                let (mut opened, partitions) = selection.open()?;
                let manifests = opened.manifests(partitions)?;
                opened.print(
                    &[],
                    manifests.iter().filter_map(|(topic, it)| row(topic, it)).collect(),
                    json!({}),
                )
            }
            Self::Repair(repair) => repair.run(),
            Self::Verify(selection) => verify(&selection),
            Self::Backups(store) => restore::list_backups(&store),
            Self::Restore(restore) => restore.run(),
            Self::Download { data_dir, selection } => download(&selection, &data_dir),
        }
    }
}

impl Store {
    fn connect(&self) -> Result<Session, CliError> {
        let mut settings = BTreeMap::new();
        if let Some(path) = &self.config {
            let invalid = |why: &dyn std::fmt::Display| {
                CliError::usage(format!("--config {}: {why}", path.display()))
            };
            let bytes = std::fs::read(path).map_err(|why| invalid(&why))?;
            let text = millrace_properties::decode::decode(&bytes).map_err(|why| invalid(&why))?;
            let properties = millrace_properties::parse(&text)
                .map_err(|bad| invalid(&format!("line {} has a malformed escape", bad.line)))?;
            settings.extend(properties.into_iter().map(|it| (it.key, it.value)));
        }
        settings.extend(self.url.clone().map(|url| (millrace_store::URL.to_owned(), url)));
        settings.extend(self.set.iter().cloned());
        if !settings.contains_key(millrace_store::URL) {
            return Err(CliError::usage("no store is given")
                .hint("use --url, or --config with the broker's file"));
        }
        Session::open(&settings)
    }

    /// Opens the store, and checks that it has the topics that the user has named.
    fn open(&self, named: &[String]) -> Result<Opened, CliError> {
        self.open_backup(named, None)
    }

    fn open_backup(&self, named: &[String], backup: Option<BackupId>) -> Result<Opened, CliError> {
        let mut session = self.connect()?;
        let catalog = session.run(|io| async move { Catalog::read_backup(&io, backup).await })?;
        if let Some(name) = named.iter().find(|name| catalog.image.topic(name).is_none()) {
            return Err(CliError::refused(format!("the store has no topic {name}")));
        }
        Ok(Opened { session, catalog, output: Output::new(self.json) })
    }
}

impl Selection {
    fn open(&self) -> Result<(Opened, Vec<Named<Prefix>>), CliError> {
        let opened = self.store.open(&self.topics)?;
        let mut partitions = opened.catalog.partitions();
        partitions.retain(|(topic, _)| {
            self.topics.is_empty() || self.topics.iter().any(|it| **it == **topic)
        });
        Ok((opened, partitions))
    }
}

impl Opened {
    fn manifests(
        &mut self,
        partitions: Vec<Named<Prefix>>,
    ) -> Result<Vec<Named<Manifest>>, CliError> {
        self.session.each(0, partitions, |io, (topic, prefix)| {
            let catalog = self.catalog.clone();
            async move { Ok((topic, catalog.manifest(&io, prefix).await?)) }
        })
    }

    /// Prints rows with [`COLUMNS`] and `more` columns. With `--json`, they are added to `object`.
    fn print(
        &self,
        more: &[&str],
        rows: Vec<Vec<Value>>,
        mut object: Value,
    ) -> Result<(), CliError> {
        let (names, identity) = ([&COLUMNS, more].concat(), &self.catalog.identity);
        if self.output.is_json() {
            object["cluster_id"] = json!(identity.cluster_id);
            object["generation"] = json!(identity.generation);
            object["partitions"] = output::objects(&names, rows);
            return output::json(&object);
        }
        output::line(&format!(
            "cluster {}, generation {}",
            identity.cluster_id, identity.generation
        ))?;
        self.output.rows(&names, rows, "there are no such partitions")
    }
}

/// Describes a partition, unless it is an empty one of an internal topic.
fn row(topic: &str, manifest: &Manifest) -> Option<Vec<Value>> {
    // A restore may have rebuilt a manifest that is not stored.
    let is_stored = manifest.version.is_some() || manifest.sequence > 0;
    let kind = match (manifest.prefix.tier, is_stored) {
        (Some(_), _) => "tiered",
        (None, true) => "backup",
        (None, false) if topic.starts_with("__") => return None,
        (None, false) => "settings only",
    };
    let (segments, bytes) = manifest.size();
    let uploaded =
        manifest.entries().next_back().map(|it| millrace_text::format_timestamp(it.uploaded_ms));
    let (index, start, end) = (manifest.prefix.partition.1, manifest.start.0, manifest.end.0);
    Some(vec![
        json!(topic),
        json!(index),
        json!(kind),
        json!(start),
        json!(end),
        json!(segments),
        json!(bytes),
        json!(uploaded),
    ])
}

fn verify(selection: &Selection) -> Result<(), CliError> {
    let (mut opened, partitions) = selection.open()?;
    let manifests = opened.manifests(partitions)?;
    let bytes = manifests.iter().map(|(_, it)| it.size().1).sum();
    let verified = opened.session.each(bytes, manifests, |io, (topic, manifest)| async move {
        let lost = manifest.entries().filter(|entry| entry.is_lost());
        let lost: i64 = lost.map(|entry| entry.end.0 - entry.id.base.max(manifest.start).0).sum();
        Ok((row(&topic, &manifest), lost, inspect::verify(&io, &manifest).await?))
    })?;
    let (mut rows, mut damage, mut orphans) = (Vec::new(), Vec::new(), Vec::new());
    for (row, lost, found) in verified {
        rows.extend(row.map(|row| {
            [row, vec![json!(found.damage.len()), json!(found.orphans.len()), json!(lost)]].concat()
        }));
        damage.extend(found.damage);
        orphans.extend(found.orphans);
    }
    opened.print(
        &["damaged", "orphans", "lost_offsets"],
        rows,
        json!({ "damage": damage, "orphans": orphans }),
    )?;
    if damage.is_empty() {
        return Ok(());
    }
    Err(damage
        .into_iter()
        .fold(CliError::damaged("the store has corrupt or missing objects"), CliError::hint)
        .hint("see `millrace tier repair`"))
}

fn download(selection: &Selection, root: &Path) -> Result<(), CliError> {
    let (mut opened, mut partitions) = selection.open()?;
    let read = |path: PathBuf| std::fs::read(path).unwrap_or_default();
    let cluster_id = &opened.catalog.identity.cluster_id;
    if !read_meta_properties(&read(root.join(META_PROPERTIES_FILE)))
        .is_ok_and(|it| it.cluster_id == *cluster_id)
    {
        return Err(CliError::refused(format!(
            "{} is not a log directory of cluster {cluster_id}",
            root.display()
        )));
    }
    let _lock = lock(root)?;
    if !root.join(CLEAN_SHUTDOWN_FILE).exists() {
        return Err(CliError::refused("the node was not shut down cleanly")
            .hint("start it, and stop it with SIGTERM"));
    }
    let directory_of =
        |topic: &str, prefix: Prefix| root.join(format!("{topic}-{}", prefix.partition.1));
    partitions.retain(|(topic, prefix)| {
        let id = read_partition_metadata(&read(
            directory_of(topic, *prefix).join(PARTITION_METADATA_FILE),
        ));
        prefix.tier.is_some() && id.is_ok_and(|id| id == prefix.partition.0)
    });
    let (mut jobs, mut rows, mut total) = (Vec::new(), Vec::new(), 0);
    for (topic, manifest) in opened.manifests(partitions)? {
        if !opened.catalog.image.topic_config(&topic).is_some_and(|it| is_set(it, COPY_DISABLE)) {
            return Err(CliError::refused(format!(
                "the node would delete the segments of {topic} again"
            ))
            .hint(format!(
                "set {COPY_DISABLE}=true on the topic a few seconds before you stop the node"
            )));
        }
        let directory = directory_of(&topic, manifest.prefix);
        let names = names_in(&directory)?;
        let segments =
            names.iter().filter_map(|it| parse_file_name(it)).filter(|it| it.1 == LOG_SUFFIX);
        let local_start = segments.map(|(base, _)| base).min().unwrap_or(Offset(0));
        let missing = manifest.entries().filter(|it| it.id.base.max(manifest.start) < local_start);
        let bytes: u64 = missing.map(|it| u64::from(it.bytes)).sum();
        total += bytes;
        rows.extend(row(&topic, &manifest).map(|row| [row, vec![json!(bytes)]].concat()));
        jobs.push((manifest, local_start, directory));
    }
    if let Ok(disk) = millrace_uring::sys::fs_info_at(root)
        && disk.bytes_total > 0
        && disk.bytes_free < total
    {
        return Err(CliError::refused(format!(
            "{} needs {total} free bytes, but has {}",
            root.display(),
            disk.bytes_free
        )));
    }
    opened.session.each(total, jobs, |io, (manifest, local_start, directory)| async move {
        millrace_tier::restore::download(&io, &manifest, local_start, &directory).await
    })?;
    opened.print(&["downloaded_bytes"], rows, json!({}))
}

fn lock(directory: &Path) -> Result<DirectoryLock, CliError> {
    let refused = |why: String| CliError::refused(format!("{}: {why}", directory.display()));
    let lock =
        lock_directory(directory, Duration::ZERO).map_err(|error| refused(error.to_string()))?;
    lock.ok_or_else(|| refused("a broker is using the directory; stop it first".to_owned()))
}

fn names_in(directory: &Path) -> Result<Vec<String>, CliError> {
    let names = std::fs::read_dir(directory)
        .and_then(|entries| entries.map(|it| Ok(it?.file_name().display().to_string())).collect());
    names.map_err(|error| CliError::refused(format!("{}: {error}", directory.display())))
}

//! `millrace tier`: inspects the object store and builds data directories from it. The commands
//! need no running broker.

mod repair;
mod restore;
mod session;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Args, Subcommand};
use millrace_cli_base::error::CliError;
use millrace_cli_base::files::{failed, lock};
use millrace_cli_base::output::{self, Output};
use millrace_cli_base::segments::Listing;
use millrace_cli_base::{examples, key_value};
use millrace_engine::Offset;
use millrace_engine::partition_metadata::{
    CLEAN_SHUTDOWN_FILE, META_PROPERTIES_FILE, PARTITION_METADATA_FILE, read_meta_properties,
    read_partition_metadata,
};
use millrace_replication::ResourceType;
use millrace_replication::config_key::ConfigTables;
use millrace_replication::controller::tier::{COPY_DISABLE, is_set};
use millrace_tier::backup::BackupId;
use millrace_tier::format::{Manifest, Prefix};
use millrace_tier::inspect::{self, Catalog};
use serde_json::{Value, json};

use self::restore::Restore;
use self::session::Session;
use crate::settings::KnownSettings;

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
struct OpenStore {
    session: Session,
    catalog: Catalog,
    output: Output,
}

/// A value with the name of its topic.
type WithTopic<T> = (Arc<str>, T);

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
    pub(crate) fn run(self, tables: &ConfigTables) -> Result<(), CliError> {
        let store = match &self {
            Self::Status(selection)
            | Self::Verify(selection)
            | Self::Download { selection, .. } => &selection.store,
            Self::Repair(repair) => &repair.selection.store,
            Self::Backups(store) => store,
            Self::Restore(restore) => &restore.store,
        };
        let names = store.set.iter().map(|(name, _)| name);
        KnownSettings::of(tables, ResourceType::Broker).check_names(names);

        match self {
            Self::Status(selection) => {
                let (mut opened, partitions) = selection.open()?;
                let manifests = opened.manifests(partitions)?;
                let rows = manifests.iter().filter_map(|(topic, manifest)| row(topic, manifest));
                opened.print(&[], rows.collect(), json!({}))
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
    /// Opens the store. `--set` overrides `--url`, which overrides `--config`.
    fn connect(&self) -> Result<Session, CliError> {
        let mut settings = BTreeMap::new();
        if let Some(path) = &self.config {
            let invalid = |error: &dyn std::fmt::Display| {
                CliError::usage(format!("--config {}: {error}", path.display()))
            };
            let bytes = std::fs::read(path).map_err(|error| invalid(&error))?;
            let text = millrace_text::decode::decode_properties(&bytes)
                .map_err(|error| invalid(&error))?;
            let properties = millrace_properties::parse(&text)
                .map_err(|error| invalid(&format!("line {} has a malformed escape", error.line)))?;
            settings.extend(properties.into_iter().map(|property| (property.key, property.value)));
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
    fn open(&self, named: &[String]) -> Result<OpenStore, CliError> {
        self.open_backup(named, None)
    }

    /// Like `open`, but with the metadata of `backup` instead of the newest, if one is given.
    fn open_backup(
        &self,
        named: &[String],
        backup: Option<BackupId>,
    ) -> Result<OpenStore, CliError> {
        let mut session = self.connect()?;
        let catalog = session.run(|io| async move { Catalog::read_backup(&io, backup).await })?;
        if let Some(name) = named.iter().find(|name| catalog.image.topic(name).is_none()) {
            return Err(CliError::refused(format!("the store has no topic {name}")));
        }
        Ok(OpenStore { session, catalog, output: Output::new(self.json) })
    }
}

impl Selection {
    /// Opens the store, and returns the key prefix of each partition of the selected topics.
    fn open(&self) -> Result<(OpenStore, Vec<WithTopic<Prefix>>), CliError> {
        let opened = self.store.open(&self.topics)?;
        let mut partitions = opened.catalog.partitions();
        partitions.retain(|(topic, _)| {
            self.topics.is_empty() || self.topics.iter().any(|name| **name == **topic)
        });
        Ok((opened, partitions))
    }
}

impl OpenStore {
    fn manifests(
        &mut self,
        partitions: Vec<WithTopic<Prefix>>,
    ) -> Result<Vec<WithTopic<Manifest>>, CliError> {
        self.session.run_each(Session::COUNT_ITEMS, partitions, |io, (topic, prefix)| {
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
        let names = [&COLUMNS, more].concat();
        let identity = &self.catalog.identity;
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
    let uploaded = manifest
        .entries()
        .next_back()
        .map(|entry| millrace_text::format_timestamp(entry.uploaded_ms));
    let index = manifest.prefix.partition.index;
    let start = manifest.start.0;
    let end = manifest.end.0;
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

/// Verifies the objects of the selected partitions, prints the results, and fails on corruption.
fn verify(selection: &Selection) -> Result<(), CliError> {
    let (mut opened, partitions) = selection.open()?;
    let manifests = opened.manifests(partitions)?;
    let bytes = manifests.iter().map(|(_, manifest)| manifest.size().1).sum();
    let verified =
        opened.session.run_each(bytes, manifests, |io, (topic, manifest)| async move {
            let lost = manifest.entries().filter(|entry| entry.is_lost());
            let lost: i64 =
                lost.map(|entry| entry.end.0 - entry.id.base.max(manifest.start).0).sum();
            Ok((row(&topic, &manifest), lost, inspect::verify(&io, &manifest).await?))
        })?;

    let mut rows = Vec::new();
    let mut damage = Vec::new();
    let mut orphans = Vec::new();
    for (row, lost, report) in verified {
        if let Some(mut row) = row {
            row.extend([json!(report.damage.len()), json!(report.orphans.len()), json!(lost)]);
            rows.push(row);
        }
        damage.extend(report.damage);
        orphans.extend(report.orphans);
    }
    opened.print(
        &["damaged", "orphans", "lost_offsets"],
        rows,
        json!({ "damage": damage, "orphans": orphans }),
    )?;

    if damage.is_empty() {
        return Ok(());
    }
    let mut error = CliError::damaged("the store has corrupt or missing objects");
    for problem in damage {
        error = error.hint(problem);
    }
    Err(error.hint("see `millrace tier repair`"))
}

/// Copies the offloaded segments of the selected partitions into the log directory `root`.
fn download(selection: &Selection, root: &Path) -> Result<(), CliError> {
    let (mut opened, mut partitions) = selection.open()?;
    let read = |path: PathBuf| std::fs::read(path).unwrap_or_default();
    let cluster_id = &opened.catalog.identity.cluster_id;
    let properties = read_meta_properties(&read(root.join(META_PROPERTIES_FILE)));
    if !properties.is_ok_and(|properties| properties.cluster_id == *cluster_id) {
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

    // Only the tiered partitions that have a replica in this directory are downloaded.
    let directory_of =
        |topic: &str, prefix: Prefix| root.join(format!("{topic}-{}", prefix.partition.index));
    partitions.retain(|(topic, prefix)| {
        let id = read_partition_metadata(&read(
            directory_of(topic, *prefix).join(PARTITION_METADATA_FILE),
        ));
        prefix.tier.is_some() && id.is_ok_and(|id| id == prefix.partition.topic)
    });
    let is_absent = |name: &&String| !partitions.iter().any(|(topic, _)| **topic == ***name);
    if let Some(name) = selection.topics.iter().find(is_absent) {
        let root = root.display();
        return Err(CliError::refused(format!("{root} has no tiered partition of {name}")));
    }

    let mut jobs = Vec::new();
    let mut rows = Vec::new();
    let mut total = 0;
    for (topic, manifest) in opened.manifests(partitions)? {
        // Unless uploads are disabled, local retention would remove the downloaded segments.
        if !opened
            .catalog
            .image
            .topic_config(&topic)
            .is_some_and(|config| is_set(config, COPY_DISABLE))
        {
            return Err(CliError::refused(format!(
                "the node would delete the segments of {topic} again"
            ))
            .hint(format!(
                "set {COPY_DISABLE}=true on the topic a few seconds before you stop the node"
            )));
        }

        let directory = directory_of(&topic, manifest.prefix);
        let local_start = first_segment_base(&directory)?;
        let missing =
            manifest.entries().filter(|entry| entry.id.base.max(manifest.start) < local_start);
        let bytes: u64 = missing.map(|entry| u64::from(entry.bytes)).sum();
        total += bytes;
        if let Some(mut row) = row(&topic, &manifest) {
            row.push(json!(bytes));
            rows.push(row);
        }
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

    opened.session.run_each(total, jobs, |io, (manifest, local_start, directory)| async move {
        millrace_tier::restore::download(&io, &manifest, local_start, &directory).await
    })?;
    opened.print(&["downloaded_bytes"], rows, json!({}))
}

/// Returns the base offset of a partition directory's first segment, or 0 if it has none.
fn first_segment_base(directory: &Path) -> Result<Offset, CliError> {
    let listing = Listing::read(directory).map_err(|error| failed(directory, &error))?;
    Ok(listing.bases().next().unwrap_or(Offset(0)))
}

fn names_in(directory: &Path) -> Result<Vec<String>, CliError> {
    let names = std::fs::read_dir(directory).and_then(|entries| {
        entries.map(|entry| Ok(entry?.file_name().display().to_string())).collect()
    });
    names.map_err(|error| failed(directory, &error))
}

//! `millrace cluster recover`: makes a stopped node the only voter of its cluster.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use millrace_cli_base::error::CliError;
use millrace_cli_base::output::{self, Output};
use millrace_engine::partition_metadata::{META_PROPERTIES_FILE, read_meta_properties};
use millrace_quorum::METADATA_DIRECTORY;
use millrace_quorum::recover::{self, Loss, Plan, RecoverError};
use millrace_replication::BrokerId;
use millrace_uring::lock_directory;
use serde_json::json;
use tempfile::NamedTempFile;

#[derive(Debug, Args)]
pub(super) struct Recover {
    /// The surviving node's log directory that contains __cluster_metadata-0.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Comma-separated ids of the lost brokers [default: all other voters].
    #[arg(long, value_name = "IDS", value_delimiter = ',')]
    lost: Vec<i32>,
    /// Modify the directory instead of only showing what may be lost.
    #[arg(long)]
    execute: bool,
}

impl Recover {
    pub(super) fn run(self) -> Result<(), CliError> {
        let failed =
            |error: String| CliError::damaged(format!("{}: {error}", self.data_dir.display()));
        let properties = fs::read(self.data_dir.join(META_PROPERTIES_FILE)).map_err(|error| {
            CliError::usage(format!("{}: {META_PROPERTIES_FILE}: {error}", self.data_dir.display()))
        })?;
        let properties =
            read_meta_properties(&properties).map_err(|error| failed(error.to_string()))?;
        let lock = lock_directory(&self.data_dir, Duration::ZERO)
            .map_err(|error| failed(error.to_string()))?;
        let _lock =
            lock.ok_or_else(|| CliError::refused("the node is running").hint("stop it first"))?;

        let directory = self.data_dir.join(METADATA_DIRECTORY);
        let files = read_files(&directory)
            .map_err(|error| failed(format!("{METADATA_DIRECTORY}: {error}")))?;
        let lost: Vec<_> = self.lost.iter().copied().map(BrokerId).collect();
        let now = millrace_uring::sys::now().wall;
        let plan = recover::plan(&properties, &files, &lost, now).map_err(|error| match error {
            RecoverError::SurvivorIsLost(_) => CliError::usage(error.to_string()),
            RecoverError::OnlyVoter(_) => CliError::refused(error.to_string()).hint("start it"),
            RecoverError::Unregistered(_) | RecoverError::Corrupt(_) => failed(error.to_string()),
        })?;

        let node_id = properties.node_id;
        output::line(&format!(
            "node {node_id} has the metadata of cluster {} up to offset {}; later changes to topics, settings, users \
             and ACLs are lost",
            properties.cluster_id, plan.end_offset
        ))?;
        show_losses(&plan)?;
        if !self.execute {
            return output::line(
                "nothing was changed. If several nodes survive, choose the one with the highest \
                 offset; then add --execute",
            );
        }

        for (name, content) in &plan.files {
            write_file(&directory, name, content)
                .map_err(|error| failed(format!("{name}: {error}")))?;
        }
        output::line(&format!(
            "node {node_id} is now the only voter. Start it, then start the replacements on empty directories. A topic \
             whose min.insync.replicas is above 1, as by default with three replicas, takes no writes with acks=all until \
             they are in sync"
        ))
    }
}

fn show_losses(plan: &Plan) -> Result<(), CliError> {
    let ids: Vec<_> = plan.lost.iter().map(|id| id.0).collect();
    output::line(&format!("these brokers are treated as lost: {ids:?}"))?;

    let rows = plan.losses.iter().filter_map(|partition| {
        let loss = match partition.loss {
            Loss::All => "all records: no replica survives, and the partition stays offline",
            Loss::Latest => "the latest records: no surviving replica was in sync",
            Loss::Unknown => return None,
        };
        Some(vec![json!(*partition.topic), json!(partition.index), json!(loss)])
    });
    let none = "every partition has a surviving replica that was in sync at that offset";
    Output::TEXT.rows(&["topic", "partition", "loss"], rows.collect(), none)?;

    let unknown = plan.losses.iter().filter(|partition| partition.loss == Loss::Unknown).count();
    if unknown > 0 {
        output::line(&format!(
            "not checked: {unknown} partition(s) with a survivor that was in sync at that offset \
             lose their latest records if it fell behind later"
        ))?;
    }
    if plan.has_store {
        output::line(
            "not checked: if the object store has newer metadata, the cluster only reads from it \
             until millrace.tier.superseded.backup is set",
        )?;
    }

    output::line(
        "not checked: a transaction whose marker or state is lost stays open, even if it was \
         committed. Once the node runs, find it with `millrace doctor`, and give up its records \
         with `millrace transaction abort-hanging`",
    )?;
    output::line(
        "restart the idempotent and transactional producers afterwards: one whose acknowledged \
         records are lost gets OUT_OF_ORDER_SEQUENCE_NUMBER, which is fatal in librdkafka",
    )?;
    output::line("a group that is beyond the end of a shortened log continues at that end")
}

fn read_files(directory: &Path) -> io::Result<BTreeMap<String, Bytes>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if let Ok(name) = entry.file_name().into_string()
            && !entry.path().is_dir()
        {
            files.insert(name, fs::read(entry.path())?.into());
        }
    }
    Ok(files)
}

/// Replaces a file atomically with one that only the directory's owner can read.
fn write_file(directory: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let mut file = NamedTempFile::new_in(directory)?;
    file.write_all(content)?;
    inherit_owner(file.path(), directory)?;
    file.as_file().sync_all()?;

    file.persist(directory.join(name))?;
    File::open(directory)?.sync_all()
}

/// Gives a file the owner of its directory. An operator may run the command as root, and the
/// broker must be able to replace the file later.
fn inherit_owner(file: &Path, directory: &Path) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, chown};
    let owner = fs::metadata(directory)?;
    if fs::metadata(file)?.uid() == owner.uid() {
        Ok(())
    } else {
        chown(file, Some(owner.uid()), Some(owner.gid()))
    }
}

//! Validates that the node's directories belong together, and finds the one with the metadata log.
//! The decision depends on their contents, never on their order or paths.
//!
//! An inconsistency aborts startup before anything is modified. This module does no I/O: `start.rs`
//! scans the directories. `locations.rs` locates the partitions after the metadata log is read.
//!
//! Source: Kafka's `MetaPropertiesEnsemble.verify` and `KafkaRaftServer.initializeLogDirs`.

use std::collections::{BTreeMap, BTreeSet};

use millrace_engine::checkpoint_file::{HIGH_WATERMARK_FILE, RECOVERY_POINT_FILE};
use millrace_engine::partition_metadata::{
    META_PROPERTIES_FILE, MetaProperties, PARTITION_METADATA_FILE,
};

use crate::setup::{METADATA_DIRECTORY, Setup};
use crate::shard::context::checkpointed_shard;
use crate::shard::metadata::BOOTSTRAP_FILE;

/// The result of scanning one of the node's directories.
#[derive(Clone, Debug, Default)]
pub(super) struct DirScan {
    /// The contents of `meta.properties`.
    pub properties: Option<MetaProperties>,
    /// The names of the directory's entries.
    pub names: BTreeSet<String>,
    /// Whether it holds a non-empty metadata log.
    pub has_metadata_log: bool,
    /// Whether that log has more than what formatting writes.
    pub has_metadata_records: bool,
    /// One of its partition directories. This is searched for only if there is no metadata log.
    pub partition: Option<String>,
    /// Why the directory is unusable.
    pub failure: Option<String>,
}

impl DirScan {
    /// Returns the name of an entry that shows that a broker has used the directory.
    fn sign_of_use(&self) -> Option<&str> {
        let shows_use = |name: &&String| {
            matches!(name.as_str(), RECOVERY_POINT_FILE | HIGH_WATERMARK_FILE)
                || checkpointed_shard(name).is_some()
        };
        self.partition.as_deref().or_else(|| self.names.iter().find(shows_use).map(String::as_str))
    }
}

/// The result of validating the directories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DirLayout {
    /// The cluster id, or `None` for a new cluster without a configured id.
    pub cluster_id: Option<String>,
    /// The index of the directory that holds or will hold the metadata log.
    pub metadata_dir: usize,
}

/// Validates the directories, which are in the order of [`Setup::dirs`]. The error names the most
/// likely cause and a remedy.
pub(super) fn validate(setup: &Setup, scans: &[DirScan]) -> Result<DirLayout, String> {
    let log_dirs = &scans[..setup.log_dirs.len()];
    if log_dirs.iter().all(|dir| dir.failure.is_some()) {
        return Err(format!("no log directory is usable: {}", failures(setup, scans)));
    }

    let cluster_id = cluster_id(setup, scans)?;
    check_directory_ids(setup, scans)?;
    let is_controller = setup.controller_role().is_some();
    if is_controller && cluster_id.is_none() {
        return Err(
            "a controller must know its cluster ID before it votes: format its directories with \
                    kafka-storage.sh, or give all nodes the same CLUSTER_ID=… in the environment"
                .to_owned(),
        );
    }

    let with_log: Vec<usize> =
        (0..scans.len()).filter(|index| scans[*index].has_metadata_log).collect();
    let metadata_dir = match with_log[..] {
        [only] => only,
        // The controllers hold the log. Any local one is a copy that Apache Kafka left.
        _ if setup.membership().is_some() && !is_controller => {
            with_log.first().copied().unwrap_or(0)
        }
        // This controller fetches the log from the others.
        [] if is_controller => planned_metadata_dir(setup, scans),
        [] => new_metadata_dir(setup, scans)?,
        [first, second, ..] => {
            return Err(format!(
                "{0} and {1} both have a metadata log ({METADATA_DIRECTORY}), and only one can be \
                 this cluster's; check which of them has the topics (millrace log dump), move the \
                 other {METADATA_DIRECTORY} away and restart",
                path(setup, first),
                path(setup, second),
            ));
        }
    };

    if !with_log.is_empty() && cluster_id.is_none() && setup.membership().is_none() {
        return Err(format!(
            "{} has a metadata log, but no log directory has a {META_PROPERTIES_FILE} with the \
             cluster ID; restore that file, or start once with CLUSTER_ID=… in the environment",
            path(setup, metadata_dir),
        ));
    }
    Ok(DirLayout { cluster_id, metadata_dir })
}

fn path(setup: &Setup, index: usize) -> String {
    setup.dir(index).path.display().to_string()
}

fn failures(setup: &Setup, scans: &[DirScan]) -> String {
    let failed = scans.iter().enumerate().filter_map(|(index, dir)| {
        dir.failure.as_ref().map(|failure| format!("{}: {failure}", path(setup, index)))
    });
    failed.collect::<Vec<_>>().join("; ")
}

/// Checks that all directories belong to one cluster and this node, and returns the cluster id.
fn cluster_id(setup: &Setup, scans: &[DirScan]) -> Result<Option<String>, String> {
    let formatted = || {
        scans.iter().enumerate().filter_map(|(index, dir)| Some((index, dir.properties.as_ref()?)))
    };
    let Some((first, expected)) = formatted().next() else { return Ok(setup.cluster_id.clone()) };

    for (index, properties) in formatted() {
        if properties.cluster_id != expected.cluster_id {
            return Err(format!(
                "{} belongs to cluster {} and {} to cluster {}; remove the one that is not this \
                 broker's from log.dirs",
                path(setup, first),
                expected.cluster_id,
                path(setup, index),
                properties.cluster_id,
            ));
        }
        if properties.node_id != setup.node_id {
            let has_joined =
                setup.membership().is_none() && !scans.iter().any(|dir| dir.has_metadata_log);
            let join_advice = "; a member of a cluster that has no metadata log must be started with --join HOST:PORT";
            return Err(format!(
                "{}: belongs to node {} of cluster {}, this is node {}; set node.id={}, or remove \
                 the directory from log.dirs{}",
                path(setup, index),
                properties.node_id,
                properties.cluster_id,
                setup.node_id,
                properties.node_id,
                if has_joined { join_advice } else { "" },
            ));
        }
    }

    match &setup.cluster_id {
        Some(configured) if *configured != expected.cluster_id => Err(format!(
            "the log directories belong to cluster {}, but CLUSTER_ID={configured}; point log.dirs to \
             an empty directory or unset CLUSTER_ID",
            expected.cluster_id,
        )),
        Some(_) | None => Ok(Some(expected.cluster_id.clone())),
    }
}

/// Checks that no directory is a copy of another.
fn check_directory_ids(setup: &Setup, scans: &[DirScan]) -> Result<(), String> {
    let mut seen = BTreeMap::new();
    for (index, dir) in scans.iter().enumerate() {
        let id = dir.properties.as_ref().and_then(|properties| properties.directory_id);
        if let Some(id) = id
            && let Some(other) = seen.insert(id, index)
        {
            return Err(format!(
                "{} and {} have the same directory.id, {id}: one is a copy of the other; remove \
                 the older one from log.dirs",
                path(setup, other),
                path(setup, index),
            ));
        }
    }
    Ok(())
}

/// Chooses the directory for a new cluster's metadata log. It fails if any directory has been used
/// before, because a new metadata log would not know the existing partitions.
fn new_metadata_dir(setup: &Setup, scans: &[DirScan]) -> Result<usize, String> {
    if scans.iter().any(|dir| dir.failure.is_some()) {
        return Err(format!(
            "there is no metadata log ({METADATA_DIRECTORY}) in the readable log directories; it \
             may be in an unreadable one: {}",
            failures(setup, scans)
        ));
    }

    let used = scans.iter().enumerate().find_map(|(index, dir)| Some((index, dir.sign_of_use()?)));
    if let Some((index, entry)) = used {
        let dirs: Vec<String> = (0..scans.len()).map(|index| path(setup, index)).collect();
        return Err(format!(
            "{0} was in use (there is {entry}), but the metadata log, {METADATA_DIRECTORY}, is \
             not in {1}. Check that all disks are mounted and that log.dirs and metadata.log.dir \
             list every directory, then restart. To create a new cluster, use other directories",
            path(setup, index),
            dirs.join(" or "),
        ));
    }

    Ok(planned_metadata_dir(setup, scans))
}

fn planned_metadata_dir(setup: &Setup, scans: &[DirScan]) -> usize {
    // `kafka-storage format` writes this file to the metadata directory.
    let formatted = scans.iter().position(|dir| dir.names.contains(BOOTSTRAP_FILE));
    setup.metadata_dir_index.or(formatted).unwrap_or(0)
}

/// Whether a directory with these entries holds a partition.
pub(super) fn is_partition<'a>(names: impl IntoIterator<Item = &'a str>) -> bool {
    let is_segment = |name: &str| {
        let base = name.strip_suffix(".log");
        base.is_some_and(|base| base.len() == 20 && base.bytes().all(|byte| byte.is_ascii_digit()))
    };
    names.into_iter().any(|name| name == PARTITION_METADATA_FILE || is_segment(name))
}

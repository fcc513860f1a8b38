//! Validates that the node's directories belong together, and finds the one with the metadata log.
//! The decision depends on their contents, never on their order or paths.
//!
//! An inconsistency aborts startup before anything is modified. This module does no I/O: `scan.rs`
//! scans the directories. `locations.rs` locates the partitions after the metadata log is read.
//!
//! Source: Kafka's `MetaPropertiesEnsemble.verify` and `KafkaRaftServer.initializeLogDirs`.

use std::collections::{BTreeMap, BTreeSet};

use millrace_engine::checkpoint_file::{HIGH_WATERMARK_FILE, RECOVERY_POINT_FILE};
use millrace_engine::partition_metadata::{
    META_PROPERTIES_FILE, MetaProperties, PARTITION_METADATA_FILE,
};
use millrace_quorum::METADATA_DIRECTORY;
use millrace_wire::Uuid;

use crate::context::checkpointed_shard;
use crate::metadata::BOOTSTRAP_FILE;
use crate::setup::Setup;

/// The number of digits of the base offset in a segment's file name.
const SEGMENT_NAME_DIGITS: usize = 20;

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
    /// The end offset and file name of its newest metadata snapshot.
    pub snapshot: Option<(i64, String)>,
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

/// The reason why the node cannot start on its directories.
#[derive(Debug, thiserror::Error)]
pub(super) enum LayoutError {
    #[error("no log directory is usable: {failures}")]
    NoUsableDir { failures: String },
    #[error(
        "a controller must know its cluster ID before it votes: format its directories with \
         kafka-storage.sh, or give all nodes the same CLUSTER_ID=… in the environment"
    )]
    ControllerWithoutClusterId,
    #[error(
        "{first} and {second} both have a metadata log ({METADATA_DIRECTORY}), and only one can be \
         this cluster's; check which of them has the topics (millrace log dump), move the \
         other {METADATA_DIRECTORY} away and restart"
    )]
    TwoMetadataLogs { first: String, second: String },
    #[error(
        "{path} has a metadata log, but no log directory has a {META_PROPERTIES_FILE} with the \
         cluster ID; restore that file, or start once with CLUSTER_ID=… in the environment"
    )]
    MissingClusterId { path: String },
    #[error(
        "{first} belongs to cluster {first_id} and {second} to cluster {second_id}; remove the one \
         that is not this broker's from log.dirs"
    )]
    MixedClusters { first: String, first_id: String, second: String, second_id: String },
    #[error(
        "{path}: belongs to node {stored} of cluster {cluster_id}, this is node {configured}; set \
         node.id={stored}, or remove the directory from log.dirs{advice}"
    )]
    OtherNode {
        path: String,
        stored: i32,
        cluster_id: String,
        configured: i32,
        advice: &'static str,
    },
    #[error(
        "the log directories belong to cluster {stored}, but CLUSTER_ID={configured}; point log.dirs to \
         an empty directory or unset CLUSTER_ID"
    )]
    OtherCluster { stored: String, configured: String },
    #[error(
        "{first} and {second} have the same directory.id, {id}: one is a copy of the other; remove \
         the older one from log.dirs"
    )]
    CopiedDir { first: String, second: String, id: Uuid },
    #[error(
        "there is no metadata log ({METADATA_DIRECTORY}) in the readable log directories; it \
         may be in an unreadable one: {failures}"
    )]
    UnreadableMetadataLog { failures: String },
    #[error(
        "{path} was in use (there is {entry}), but the metadata log, {METADATA_DIRECTORY}, is \
         not in {dirs}. Check that all disks are mounted and that log.dirs and metadata.log.dir \
         list every directory, then restart. To create a new cluster, use other directories"
    )]
    MissingMetadataLog { path: String, entry: String, dirs: String },
}

/// Validates the directories, which are in the order of [`Setup::dirs`]. The error names the most
/// likely cause and a remedy.
pub(super) fn validate(setup: &Setup, scans: &[DirScan]) -> Result<DirLayout, LayoutError> {
    let log_dirs = &scans[..setup.log_dirs.len()];
    if log_dirs.iter().all(|dir| dir.failure.is_some()) {
        return Err(LayoutError::NoUsableDir { failures: failures(setup, scans) });
    }

    let cluster_id = cluster_id(setup, scans)?;
    check_directory_ids(setup, scans)?;
    let is_controller = setup.controller_role().is_some();
    if is_controller && cluster_id.is_none() {
        return Err(LayoutError::ControllerWithoutClusterId);
    }

    let with_log: Vec<usize> =
        (0..scans.len()).filter(|index| scans[*index].has_metadata_log).collect();
    let metadata_dir = match with_log[..] {
        [only] => only,
        // A node that uses `--join` is about to copy the log.
        [] if setup.membership().is_some_and(|member| member.is_joining) => {
            setup.metadata_dir_index.unwrap_or(0)
        }
        // The controllers hold the log. Any local one is a copy that Apache Kafka left.
        _ if setup.membership().is_some() && !is_controller => {
            with_log.first().copied().unwrap_or(0)
        }
        // This controller fetches the log from the others.
        [] if is_controller => planned_metadata_dir(setup, scans),
        [] => new_metadata_dir(setup, scans)?,
        [first, second, ..] => {
            return Err(LayoutError::TwoMetadataLogs {
                first: path(setup, first),
                second: path(setup, second),
            });
        }
    };

    if !with_log.is_empty() && cluster_id.is_none() && setup.membership().is_none() {
        return Err(LayoutError::MissingClusterId { path: path(setup, metadata_dir) });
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
fn cluster_id(setup: &Setup, scans: &[DirScan]) -> Result<Option<String>, LayoutError> {
    let formatted = || {
        scans.iter().enumerate().filter_map(|(index, dir)| Some((index, dir.properties.as_ref()?)))
    };
    let Some((first, expected)) = formatted().next() else { return Ok(setup.cluster_id.clone()) };

    for (index, properties) in formatted() {
        if properties.cluster_id != expected.cluster_id {
            return Err(LayoutError::MixedClusters {
                first: path(setup, first),
                first_id: expected.cluster_id.clone(),
                second: path(setup, index),
                second_id: properties.cluster_id.clone(),
            });
        }
        if properties.node_id != setup.node_id {
            let has_joined =
                setup.membership().is_none() && !scans.iter().any(|dir| dir.has_metadata_log);
            let join_advice = "; a member of a cluster that has no metadata log must be started with --join HOST:PORT";
            return Err(LayoutError::OtherNode {
                path: path(setup, index),
                stored: properties.node_id,
                cluster_id: properties.cluster_id.clone(),
                configured: setup.node_id,
                advice: if has_joined { join_advice } else { "" },
            });
        }
    }

    match &setup.cluster_id {
        Some(configured) if *configured != expected.cluster_id => Err(LayoutError::OtherCluster {
            stored: expected.cluster_id.clone(),
            configured: configured.clone(),
        }),
        Some(_) | None => Ok(Some(expected.cluster_id.clone())),
    }
}

/// Checks that no directory is a copy of another.
fn check_directory_ids(setup: &Setup, scans: &[DirScan]) -> Result<(), LayoutError> {
    let mut seen = BTreeMap::new();
    for (index, dir) in scans.iter().enumerate() {
        let id = dir.properties.as_ref().and_then(|properties| properties.directory_id);
        if let Some(id) = id
            && let Some(other) = seen.insert(id, index)
        {
            return Err(LayoutError::CopiedDir {
                first: path(setup, other),
                second: path(setup, index),
                id,
            });
        }
    }
    Ok(())
}

/// Chooses the directory for a new cluster's metadata log. It fails if any directory has been used
/// before, because a new metadata log would not know the existing partitions.
fn new_metadata_dir(setup: &Setup, scans: &[DirScan]) -> Result<usize, LayoutError> {
    if scans.iter().any(|dir| dir.failure.is_some()) {
        return Err(LayoutError::UnreadableMetadataLog { failures: failures(setup, scans) });
    }

    let used = scans.iter().enumerate().find_map(|(index, dir)| Some((index, dir.sign_of_use()?)));
    if let Some((index, entry)) = used {
        let dirs: Vec<String> = (0..scans.len()).map(|index| path(setup, index)).collect();
        return Err(LayoutError::MissingMetadataLog {
            path: path(setup, index),
            entry: entry.to_owned(),
            dirs: dirs.join(" or "),
        });
    }

    Ok(planned_metadata_dir(setup, scans))
}

/// Returns the directory for a metadata log that does not exist yet: the configured one, else the
/// formatted one, else the first.
fn planned_metadata_dir(setup: &Setup, scans: &[DirScan]) -> usize {
    // `kafka-storage format` writes this file to the metadata directory.
    let formatted = scans.iter().position(|dir| dir.names.contains(BOOTSTRAP_FILE));
    setup.metadata_dir_index.or(formatted).unwrap_or(0)
}

/// Whether a directory with these entries holds a partition.
pub(super) fn is_partition<'a>(names: impl IntoIterator<Item = &'a str>) -> bool {
    let is_segment = |name: &str| {
        let base = name.strip_suffix(".log");
        base.is_some_and(|base| {
            base.len() == SEGMENT_NAME_DIGITS && base.bytes().all(|byte| byte.is_ascii_digit())
        })
    };
    names.into_iter().any(|name| name == PARTITION_METADATA_FILE || is_segment(name))
}

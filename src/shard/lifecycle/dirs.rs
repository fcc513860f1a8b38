//! What the node's folders are to each other: whether they belong together, and which has the metadata
//! log. Decided from what they hold, never from their order or paths.
//!
//! What does not fit ends the start and leaves everything as it is. Pure: who looked into the folders is
//! `start.rs`. Where partitions lie is decided once the metadata log is read, in `locations.rs`.
//!
//! Source: Kafka's `MetaPropertiesEnsemble.verify` and `KafkaRaftServer.initializeLogDirs`.

use std::collections::{BTreeMap, BTreeSet};

use millrace_engine::checkpoint_file::{HIGH_WATERMARK_FILE, RECOVERY_POINT_FILE};
use millrace_engine::partition_metadata::{
    META_PROPERTIES_FILE, MetaProperties, PARTITION_METADATA_FILE,
};

use crate::setup::{METADATA_DIRECTORY, Setup};
use crate::shard::lifecycle::files::checkpointed_shard;
use crate::shard::metadata::controller::snapshot::BOOTSTRAP_FILE;

/// One of the node's folders, as it was found.
#[derive(Clone, Debug, Default)]
pub(super) struct Found {
    /// Its `meta.properties`.
    pub properties: Option<MetaProperties>,
    /// The names in it.
    pub names: BTreeSet<String>,
    /// It has a metadata log, and there is something in that.
    pub has_metadata_log: bool,
    /// A folder in it that holds a partition. Looked for only where there is no metadata log.
    pub partition: Option<String>,
    /// Why it cannot be used.
    pub failure: Option<String>,
}

impl Found {
    /// What tells that a broker has served from it.
    fn trace(&self) -> Option<&str> {
        let is_trace = |name: &&String| {
            matches!(name.as_str(), RECOVERY_POINT_FILE | HIGH_WATERMARK_FILE)
                || checkpointed_shard(name).is_some()
        };
        self.partition.as_deref().or_else(|| self.names.iter().find(is_trace).map(String::as_str))
    }
}

/// What the folders are to each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Belonging {
    /// The cluster's id; none for a new cluster for which nobody chose one.
    pub cluster_id: Option<String>,
    /// Which has the metadata log, or is to have it.
    pub metadata: usize,
}

/// Judges the folders, in the order of [`Setup::dirs`].
///
/// The error names the plainest cause and says what to do.
pub(super) fn judge(setup: &Setup, found: &[Found]) -> Result<Belonging, String> {
    let log_dirs = &found[..setup.log_dirs.len()];
    if log_dirs.iter().all(|dir| dir.failure.is_some()) {
        return Err(format!("no log dir can be used: {}", failures(setup, found)));
    }
    let cluster_id = cluster_id(setup, found)?;
    check_directory_ids(setup, found)?;
    let is_controller = setup.controller_role().is_some();
    if is_controller && cluster_id.is_none() {
        return Err(
            "a controller has to know its cluster before it votes: format its folders with \
                    kafka-storage.sh, or give all nodes the same CLUSTER_ID=… in the environment"
                .to_owned(),
        );
    }
    let with_log: Vec<usize> =
        (0..found.len()).filter(|index| found[*index].has_metadata_log).collect();
    let metadata = match with_log[..] {
        [only] => only,
        // The controllers have it; what is here of it is Apache Kafka's own copy.
        _ if setup.membership.is_some() && !is_controller => with_log.first().copied().unwrap_or(0),
        // The other controllers have it.
        [] if is_controller => planned_metadata_dir(setup, found),
        [] => new_metadata_dir(setup, found)?,
        [first, second, ..] => {
            return Err(format!(
                "{0} and {1} both have a metadata log ({METADATA_DIRECTORY}), and only one can be this \
                 cluster's; look which of them has the topics (millrace log dump), move the other \
                 one's {METADATA_DIRECTORY} away and start again",
                path(setup, first),
                path(setup, second),
            ));
        }
    };
    if !with_log.is_empty() && cluster_id.is_none() && setup.membership.is_none() {
        return Err(format!(
            "{} has a metadata log, but no log dir has a {META_PROPERTIES_FILE}, which says of which \
             cluster it is; restore that file, or start once with CLUSTER_ID=… in the environment",
            path(setup, metadata),
        ));
    }
    Ok(Belonging { cluster_id, metadata })
}

fn path(setup: &Setup, index: usize) -> String {
    setup.dir(index).path.display().to_string()
}

fn failures(setup: &Setup, found: &[Found]) -> String {
    let failed = found.iter().enumerate().filter_map(|(index, dir)| {
        dir.failure.as_ref().map(|failure| format!("{}: {failure}", path(setup, index)))
    });
    failed.collect::<Vec<_>>().join("; ")
}

/// The one cluster that all folders belong to, and all to this node.
fn cluster_id(setup: &Setup, found: &[Found]) -> Result<Option<String>, String> {
    let formatted =
        || found.iter().enumerate().filter_map(|(at, dir)| Some((at, dir.properties.as_ref()?)));
    let Some((first, known)) = formatted().next() else { return Ok(setup.cluster_id.clone()) };
    for (index, properties) in formatted() {
        if properties.cluster_id != known.cluster_id {
            return Err(format!(
                "{} belongs to cluster {} and {} to cluster {}; take the one that is not this \
                 broker's out of log.dirs",
                path(setup, first),
                known.cluster_id,
                path(setup, index),
                properties.cluster_id,
            ));
        }
        if properties.node_id != setup.node_id {
            let has_joined =
                setup.membership.is_none() && !found.iter().any(|dir| dir.has_metadata_log);
            let joined = "; one that has joined others is started with --join HOST:PORT each time";
            return Err(format!(
                "{}: belongs to node {} of cluster {}, this is node {}; set node.id={}, or take the \
                 folder out of log.dirs{}",
                path(setup, index),
                properties.node_id,
                properties.cluster_id,
                setup.node_id,
                properties.node_id,
                if has_joined { joined } else { "" },
            ));
        }
    }
    match &setup.cluster_id {
        Some(chosen) if *chosen != known.cluster_id => Err(format!(
            "the log dirs belong to cluster {}, but CLUSTER_ID={chosen}; point log.dirs to an empty \
             folder or leave CLUSTER_ID out",
            known.cluster_id,
        )),
        Some(_) | None => Ok(Some(known.cluster_id.clone())),
    }
}

/// No two folders are copies of one.
fn check_directory_ids(setup: &Setup, found: &[Found]) -> Result<(), String> {
    let mut seen = BTreeMap::new();
    for (index, dir) in found.iter().enumerate() {
        let id = dir.properties.as_ref().and_then(|properties| properties.directory_id);
        if let Some(id) = id
            && let Some(other) = seen.insert(id, index)
        {
            return Err(format!(
                "{} and {} have the same directory.id, {id}: one is a copy of the other; take the \
                 older one out of log.dirs",
                path(setup, other),
                path(setup, index),
            ));
        }
    }
    Ok(())
}

/// Where a new cluster's metadata log is to be. There may be none only where nothing was served yet:
/// one that was made beside partitions would know none of them.
fn new_metadata_dir(setup: &Setup, found: &[Found]) -> Result<usize, String> {
    if found.iter().any(|dir| dir.failure.is_some()) {
        return Err(format!(
            "there is no metadata log ({METADATA_DIRECTORY}) in the log dirs that can be read; it may be \
             in one that cannot: {}",
            failures(setup, found)
        ));
    }
    let served = found.iter().enumerate().find_map(|(at, dir)| Some((at, dir.trace()?)));
    if let Some((index, trace)) = served {
        let dirs: Vec<String> = (0..found.len()).map(|index| path(setup, index)).collect();
        return Err(format!(
            "{0} was in use (there is {trace}), but the metadata log, {METADATA_DIRECTORY}, is not in {1}. \
             Is a disk not mounted, or a folder missing in log.dirs or metadata.log.dir? Start again \
             with it. To begin a new cluster, take other folders",
            path(setup, index),
            dirs.join(" or "),
        ));
    }
    Ok(planned_metadata_dir(setup, found))
}

fn planned_metadata_dir(setup: &Setup, found: &[Found]) -> usize {
    // Kafka's formatter writes this one where the metadata log is to be.
    let formatted = found.iter().position(|dir| dir.names.contains(BOOTSTRAP_FILE));
    setup.metadata_dir_index.or(formatted).unwrap_or(0)
}

/// Whether names are those of a partition's files.
pub(super) fn is_partition<'a>(names: impl IntoIterator<Item = &'a str>) -> bool {
    let is_segment = |name: &str| {
        let base = name.strip_suffix(".log");
        base.is_some_and(|base| base.len() == 20 && base.bytes().all(|byte| byte.is_ascii_digit()))
    };
    names.into_iter().any(|name| name == PARTITION_METADATA_FILE || is_segment(name))
}

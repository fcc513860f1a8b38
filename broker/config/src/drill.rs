//! `millrace.drill.nodes`, which confines restored copies of a cluster's nodes to each other.
//!
//! A copy has its original's ids, and its metadata has the original's addresses. It therefore dials
//! only the listed addresses, and never writes to the object store. A file in each of its
//! directories keeps it from starting without the setting.

use std::path::Path;

use super::broker::BrokerConfig;
use super::key::ListKey;
use super::layers::{ConfigError, ReadFile};
use super::membership::{CONTROLLER_SETTINGS, address};
use super::view::View;
use crate::setting;

/// The addresses of all nodes of a drill.
pub const NODES: ListKey = setting!("millrace.drill.nodes");

/// The empty file that marks a directory as a drill's copy. Only the operator removes it.
pub const MARKER_FILE: &str = "millrace.drill";

/// The reason why a node does not dial an address that [`permits`] rejects.
pub const NOT_LISTED: &str = "the address is not in millrace.drill.nodes";

/// Whether this node takes part in a restore drill.
pub fn is_enabled(view: &View<'_>) -> bool {
    !view.list(NODES).is_empty()
}

/// Whether this node may connect to a node of its cluster at `target`, which is `host:port`.
pub fn permits(view: &View<'_>, target: &str) -> bool {
    let nodes = view.list(NODES);
    let parse = |entry: &str| address(&entry.to_ascii_lowercase());
    nodes.is_empty() || nodes.iter().any(|entry| parse(entry) == parse(target))
}

/// Rejects a malformed list, and settings that still name the original's nodes.
pub fn check(view: &View<'_>) -> Result<(), ConfigError> {
    if view.list(NODES).iter().any(|entry| address(entry).is_none()) {
        return Err(view.statics.refuse(NODES.name(), "comma-separated host:port pairs"));
    }

    for key in CONTROLLER_SETTINGS {
        if !view.list(key).iter().all(|entry| permits(view, entry)) {
            let expected = format!("a list of addresses that are also in {NODES}");
            return Err(view.statics.refuse(key.name(), &expected));
        }
    }
    Ok(())
}

/// Rejects a drill's directories if the setting is missing. The node would otherwise take itself
/// for one that has moved, and contact the original cluster.
pub(super) fn check_directories(
    view: &View<'_>,
    config: &BrokerConfig,
    read: ReadFile,
) -> Result<(), ConfigError> {
    if is_enabled(view) {
        return Ok(());
    }

    let directories = config.log_dirs.iter().chain([&config.metadata_log_dir]);
    let mut markers = directories.map(|dir| Path::new(dir).join(MARKER_FILE));
    let Some(marker) = markers.find(|path| read(path).is_ok()) else { return Ok(()) };
    Err(ConfigError::Invalid(format!(
        "this node is the copy of a restore drill, so it needs {NODES}. To let it replace an \
         original that is gone for good, delete {}",
        marker.display()
    )))
}

//! Decides whether a shard may write to the store.
//!
//! ```text
//! Unchecked ── the metadata includes the newest backup ──▶ Included ── probe ──▶ Writable
//!     ▲                                                                              │
//!     └────────── another history or generation appears, or a restore ───────────────┘
//! ```
//!
//! Reading needs only the store's identity.

use millrace_replication::Image;
use millrace_replication::controller::tier::{REHEARSAL, SUPERSEDED, is_set};

use crate::backup::{self, Backup};
use crate::cluster::Identity;
use crate::task::Io;
use crate::{Error, Result};

/// The most topics that a message names.
const NAMED_MAX: usize = 10;

/// What a shard has established about the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Access {
    /// The cluster's history is not known to include what the store has.
    #[default]
    Unchecked,
    /// It is known to, and the store has yet to pass the probe.
    Included,
    Writable,
    /// The node serves a rehearsal, and never writes.
    Rehearsal,
    /// Another cluster was restored from the store.
    Replaced,
}

/// Returns whether `millrace tier restore --rehearse` has created this cluster.
pub(crate) fn is_rehearsal(image: &Image) -> bool {
    image.cluster_config().is_some_and(|settings| is_set(settings, REHEARSAL))
}

/// Returns whether the operator has chosen the cluster's metadata over this backup.
pub(crate) fn supersedes(image: &Image, backup: &Backup) -> bool {
    let chosen = image.cluster_config().and_then(|settings| settings.get(SUPERSEDED));
    chosen.is_some_and(|id| id.parse() == Ok(backup.id))
}

/// Reads the backup that the cluster must include. Earlier generations were superseded on purpose.
pub(crate) async fn binding_backup(io: &Io, identity: &Identity) -> Result<Option<Backup>> {
    let mut ids = backup::list(io).await?;
    ids.retain(|id| id.generation == identity.generation);
    Backup::newest(io, &ids).await
}

/// Fails with the operator's choices unless the cluster's history includes `newest`.
pub(crate) fn check_history(image: &Image, newest: Option<&Backup>) -> Result<()> {
    let Some(backup) = newest.filter(|backup| !backup.is_included_in(image)) else { return Ok(()) };
    Err(Error::conflict(format!(
        "backup {id} has changes that this node's metadata lacks, so the node writes nothing to the \
         store. Missing topics: {}. Topics with other settings: {}. If the cluster has started from \
         an empty or old disk, stop it and run `millrace tier restore`. To continue without those \
         changes, run `millrace config set --broker all {SUPERSEDED}={id}`",
        enumerate(&backup.topics_unknown_to(image)),
        enumerate(&backup.topics_changed_in(image)),
        id = backup.id,
    )))
}

fn enumerate(names: &[&str]) -> String {
    match names.len() {
        0 => "none".to_owned(),
        1..=NAMED_MAX => names.join(", "),
        count => format!("{} and {} more", names[..NAMED_MAX].join(", "), count - NAMED_MAX),
    }
}

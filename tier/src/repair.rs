//! Makes a damaged tier readable again, and loses as little as possible.
//!
//! [`plan`] only reads, and lists the offsets that cannot be saved. [`execute`] then replaces the
//! damaged entries in one commit, and fails if it would lose anything else. The cluster may be
//! running: its leader finds the new manifest, and uploads the lost offsets again if it has them.

mod rebuild;
mod salvage;

use std::collections::BTreeSet;
use std::ops::Range;

use millrace_engine::Offset;
use millrace_io::StoreErrorKind;
use millrace_replication::controller::tier::store_id;

use crate::backup::{self, Backup};
use crate::cluster::Identity;
use crate::format::{Entry, Manifest, ObjectId, Prefix};
use crate::inspect::{self, Catalog};
use crate::task::Io;
use crate::{Error, PAGE_ENTRIES, Result, manifest, upload};

/// A repair gives up after the leader has replaced the manifest this many times.
const ATTEMPTS_MAX: usize = 20;

/// The repair of one partition.
#[derive(Clone, Debug)]
pub struct Plan {
    /// What is missing or corrupt. If it is empty, there is nothing to do.
    pub damage: Vec<String>,
    /// The offsets that consumers will skip.
    pub losses: Vec<Range<Offset>>,
    /// The offsets of the manifest, if it was rebuilt. Whether there were others is unknown.
    pub rebuilt: Option<Range<Offset>>,
    manifest: Manifest,
    damaged: BTreeSet<ObjectId>,
}

/// Writes a missing or corrupt `cluster` object again, from the newest backup of the metadata.
pub async fn recreate_identity(io: &Io, cluster_id: String) -> Result<()> {
    let stored = io.find(Identity::KEY).await?;
    match stored.as_ref().map(|(bytes, _)| Identity::decode(bytes)) {
        Some(Ok(intact)) => return intact.check(&cluster_id, None),
        Some(Err(error)) if !error.is_damage() => return Err(error),
        _ => {}
    }

    let unused = || Error::conflict("the store has no backup of a cluster's metadata");
    let backup = Backup::newest(io, &backup::list(io).await?).await?.ok_or_else(unused)?;
    let store_id = store_id(&backup.image).ok_or_else(unused)?;
    let identity = Identity { store_id, cluster_id, generation: backup.id.generation };
    identity.write(io, stored.map(|(_, version)| version)).await
}

/// Downloads and checks a partition. With `skip_to`, the offsets from the end of the tier up to
/// that one are given up too. An object that the store refuses to return is an error and no loss.
pub async fn plan(
    io: &Io,
    catalog: &Catalog,
    prefix: Prefix,
    skip_to: Option<Offset>,
) -> Result<Plan> {
    let mut plan = read_manifest(io, catalog, prefix).await?;
    if let Some(end) = skip_to.filter(|end| *end > plan.manifest.end) {
        rebuild::push_gap(&mut plan.manifest, end);
    }

    let entries: Vec<Entry> = plan.manifest.entries().copied().collect();
    for entry in entries {
        let error = match inspect::verify_entry(io, prefix, entry).await {
            Ok(()) => continue,
            Err(error) if error.is_damage() => error,
            Err(error) => return Err(error),
        };
        // A running leader may have replaced or expired the entry meanwhile.
        if plan.rebuilt.is_none()
            && entry.bytes > 0
            && !manifest::load(io, prefix, &plan.manifest.pages).await?.names(entry.id)
        {
            continue;
        }

        plan.damage.push(error.message);
        plan.damaged.insert(entry.id);
        for lost in salvage::read(io, &plan.manifest, entry).await?.losses() {
            match plan.losses.last_mut() {
                Some(previous) if previous.end == lost.start => previous.end = lost.end,
                _ => plan.losses.push(lost),
            }
        }
    }
    Ok(plan)
}

/// Starts a plan with the stored manifest, or with a rebuilt one if that is unusable.
async fn read_manifest(io: &Io, catalog: &Catalog, prefix: Prefix) -> Result<Plan> {
    let version = io.find(&prefix.manifest()).await?.map(|(_, version)| version);
    let keys = io.list(&prefix.to_string()).await?;
    let stored = match manifest::load(io, prefix, &[]).await {
        Ok(stored) => manifest::check_current(&stored, &keys).map(|()| stored),
        Err(error) if error.is_damage() => Err(error),
        Err(error) => return Err(error),
    };

    let damage = Vec::from_iter(stored.as_ref().err().map(Error::to_string));
    let mut manifest = match stored {
        Ok(stored) => stored,
        Err(_) => Manifest { version, ..rebuild::manifest(io, prefix, &keys).await? },
    };
    manifest.generation = manifest.generation.max(catalog.identity.generation);
    let rebuilt = (!damage.is_empty()).then_some(manifest.start..manifest.end);
    Ok(Plan { damage, losses: Vec::new(), rebuilt, manifest, damaged: BTreeSet::new() })
}

/// Carries out a plan. It deletes nothing: the leader later sweeps the replaced objects.
pub async fn execute(io: &Io, plan: &Plan) -> Result<()> {
    if plan.damage.is_empty() {
        return Ok(());
    }
    crate::probe::run(io).await?;

    let mut current = plan.manifest.clone();
    for _ in 0..ATTEMPTS_MAX {
        let error = match replace_entries(io, plan, &current).await {
            Err(error) if error.is(StoreErrorKind::ConditionFailed) || error.is_damage() => error,
            result => return result,
        };

        let latest = manifest::load(io, current.prefix, &current.pages).await?;
        // Another attempt is made only if the leader has committed without truncating the tier.
        if latest.version == current.version || latest.end < current.end {
            return Err(error);
        }
        current = latest;
    }

    Err(Error::conflict(format!(
        "{} keeps changing; set remote.log.copy.disable=true during the repair",
        current.prefix.manifest()
    )))
}

/// Commits a manifest in which copies of their intact parts replace the damaged entries.
async fn replace_entries(io: &Io, plan: &Plan, current: &Manifest) -> Result<()> {
    let entries: Vec<Entry> = current.entries().copied().collect();
    let mut draft = current.clone();
    draft.reset(current.start);

    // No ordinary entry may follow a provisional one, so those before a replacement are copied too.
    let is_damaged = |entry: &Entry| plan.damaged.contains(&entry.id);
    let last_ordinary =
        entries.iter().rposition(|entry| is_damaged(entry) || !entry.is_provisional);

    for (number, entry) in entries.into_iter().enumerate() {
        let precedes_ordinary = Some(number) < last_ordinary;
        let is_copied = is_damaged(&entry) || (entry.is_provisional && precedes_ordinary);
        if !is_copied {
            draft.recent.push(entry);
            draft.end = entry.end;
            continue;
        }

        let saved = salvage::read(io, current, entry).await?;
        let is_listed = |lost: Range<Offset>| {
            plan.losses.iter().any(|listed| listed.start <= lost.start && lost.end <= listed.end)
        };
        if !saved.losses().all(is_listed) {
            let cause = "more is lost than was listed; run the command again";
            return Err(Error::corrupt(&entry.batches_key(current.prefix), cause));
        }

        for piece in saved.pieces {
            let end = piece.offsets.end;
            let producers = if end == entry.end { saved.producers.clone() } else { None };
            upload::copy(io, &mut draft, end, piece.batches, saved.aborted.clone(), producers)
                .await?;
            if let Some(copy) = draft.recent.last_mut() {
                copy.uploaded_ms = entry.uploaded_ms;
            }
        }
    }

    manifest::commit(io, current, draft, PAGE_ENTRIES).await.map(drop)
}

//! Reads and replaces a partition's manifest, and deletes the objects that it no longer names.

use millrace_engine::Offset;
use millrace_io::{Condition, StoreAction};

use crate::format::{Manifest, ObjectId, PAGE, Page, Prefix};
use crate::store::{Call, PARALLEL_MAX};
use crate::task::Io;
use crate::{Error, Result};

/// Reads a manifest with its pages, except for the `cached` ones.
pub async fn load(io: &Io, prefix: Prefix, cached: &[Page]) -> Result<Manifest> {
    let Some((bytes, version)) = io.find(&prefix.manifest()).await? else {
        return Ok(Manifest::absent(prefix));
    };
    let mut manifest = Manifest::decode(prefix, &bytes, version)?;

    let mut missing = Vec::new();
    for page in &mut manifest.pages {
        match cached.binary_search_by_key(&page.id, |page| page.id) {
            Ok(index) => *page = cached[index].clone(),
            Err(_) => missing.push((prefix.object(page.id, PAGE), page)),
        }
    }

    for group in missing.chunks_mut(PARALLEL_MAX) {
        let calls: Vec<Call> =
            group.iter().map(|(key, _)| io.call(key, StoreAction::Get(None))).collect();
        for ((key, page), call) in group.iter_mut().zip(calls) {
            let (bytes, _) = call.object().await?;
            **page = Page::decode(page.id, key, &bytes)?;
        }
    }

    if !manifest.is_ordered() {
        return Err(Error::corrupt(&prefix.manifest(), "its offsets are out of order"));
    }
    if !manifest.is_contiguous() {
        return Err(Error::corrupt(&prefix.manifest(), "its entries have a gap"));
    }
    Ok(manifest)
}

/// Returns the id for an object that the next commit of `draft` will add.
pub(crate) fn new_id(io: &Io, draft: &Manifest, base: Offset) -> ObjectId {
    ObjectId { base, sequence: draft.sequence + 1, nonce: io.random() }
}

/// Replaces `current` by `draft`, which is a changed copy of it. It fails if any other commit came
/// first. After an error, the commit may or may not have happened.
pub(crate) async fn commit(
    io: &Io,
    current: &Manifest,
    mut draft: Manifest,
    page_entries: usize,
) -> Result<Manifest> {
    debug_assert!(draft.is_contiguous(), "{draft:?} has a gap");
    debug_assert!(draft.recent.is_sorted_by_key(|entry| entry.is_provisional));

    // The oldest entries move into pages, which are stored before the manifest names them.
    while let Some(count) = next_page(&draft, page_entries) {
        let id = new_id(io, &draft, draft.recent[0].id.base);
        let page = Page::new(id, draft.recent.drain(..count).collect());
        let key = draft.prefix.object(id, PAGE);
        io.put(&key, page.encode(&key), Condition::None).await?;
        draft.pages.push(page);
    }

    draft.recent.shrink_to_fit();
    draft.epochs.truncate_from_end(draft.end);
    draft.sequence += 1;

    let version =
        io.swap(&draft.prefix.manifest(), current.version.clone(), draft.encode()).await?;
    draft.version = Some(version);
    Ok(draft)
}

/// Returns the number of entries that move into a new page, if enough are waiting. Provisional
/// uploads rewrite the manifest many times for each ordinary entry, so their pages start small.
fn next_page(draft: &Manifest, page_entries: usize) -> Option<usize> {
    let provisional = draft.provisional().len();
    // The sizes are 4, 16, 64, 256 and then 1,024 entries.
    let growing = 4 << (2 * draft.pages.len().min(4));
    let count = if provisional > 0 { page_entries.min(growing) } else { page_entries };
    (draft.recent.len() - provisional >= count).then_some(count)
}

/// Lists a partition's objects. It fails if one of them proves that `manifest` is outdated, because
/// building on a manifest that was deleted or rolled back would turn good objects into garbage.
pub(crate) async fn list_current(io: &Io, manifest: &Manifest) -> Result<Vec<String>> {
    let keys = io.list(&manifest.prefix.to_string()).await?;
    check_current(manifest, &keys).map(|()| keys)
}

/// Fails if one of the partition's `keys` was written for a later manifest.
pub(crate) fn check_current(manifest: &Manifest, keys: &[String]) -> Result<()> {
    // An upload for the next commit already has the next sequence number.
    let is_later =
        |key: &&String| ObjectId::of_key(key).is_some_and(|id| id.sequence > manifest.sequence + 1);
    if let Some(key) = keys.iter().find(is_later) {
        return Err(Error::conflict(format!(
            "{} is missing or older than {key}; if this persists, restore its latest version or \
             run `millrace tier repair`",
            manifest.prefix.manifest()
        )));
    }
    Ok(())
}

/// Deletes the garbage among `keys`, and aborts the uploads that can no longer be committed.
pub(crate) async fn sweep(io: &Io, manifest: &Manifest, mut keys: Vec<String>) -> Result<()> {
    keys.retain(|key| manifest.is_garbage(key));
    io.delete(&keys).await?;

    // A directory store lists an interrupted write of the manifest too. A live writer just retries.
    let is_dead = |key: &str| {
        ObjectId::of_key(key).is_some_and(|id| id.sequence <= manifest.sequence)
            || key == manifest.prefix.manifest()
    };
    io.abort_uploads(&manifest.prefix.to_string(), is_dead).await
}

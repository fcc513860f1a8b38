//! The objects of the whole cluster: the store's identity and the backups of the metadata.

use std::sync::Arc;

use bytes::Bytes;
use millrace_io::{Condition, WallMs};
use millrace_quorum::snapshot;
use millrace_replication::{Image, Record, ResourceType};
use millrace_wire::Uuid;

use crate::format::{decode, encode};
use crate::task::Io;
use crate::{Error, Result};

const IDENTITY: &str = "cluster";
const BACKUPS: &str = "metadata/";
/// The number of backups that are kept.
const BACKUPS_MAX: usize = 3;

/// The `cluster` object, which says whom the store belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The store's id, which the cluster's metadata records too.
    pub store_id: Uuid,
    /// The id of the cluster that may write.
    pub cluster_id: String,
    /// The number of restores so far.
    pub generation: i32,
}

impl Identity {
    /// Reads the object and its version.
    pub async fn read(io: &Io) -> Result<(Self, String)> {
        let Some((bytes, version)) = io.find(IDENTITY).await? else {
            return Err(Error::conflict(
                "the store has no `cluster` object; check the bucket and the prefix in \
                 millrace.tier.url, and that all nodes share the store",
            ));
        };
        decode(IDENTITY, &bytes, |it| {
            let (store_id, generation) = (it.uuid()?, it.i32()?);
            let cluster_id = it.nullable_string()?.unwrap_or_default().to_owned();
            Ok((Self { store_id, cluster_id, generation }, version))
        })
    }

    pub(crate) async fn write(&self, io: &Io, expected: Option<String>) -> Result<()> {
        let body = encode(IDENTITY, |writer| {
            writer.uuid(self.store_id);
            writer.i32(self.generation);
            writer.nullable_string(Some(&self.cluster_id));
        });
        io.swap(IDENTITY, expected, body).await.map(drop)
    }

    /// Reads the object, and checks it against the ids in the cluster's metadata.
    pub(crate) async fn expect(io: &Io, cluster_id: &str, store_id: Option<Uuid>) -> Result<Self> {
        let (found, _) = Self::read(io).await?;
        let (owner, is_same_store) = (&found.cluster_id, store_id == Some(found.store_id));
        Err(Error::conflict(if owner != cluster_id && is_same_store {
            format!("cluster {owner} was restored from this store and has taken it over")
        } else if owner != cluster_id {
            format!(
                "the store belongs to cluster {owner}, not to {cluster_id}; use another prefix in \
                 millrace.tier.url, or take the store over with `millrace tier restore`"
            )
        } else if store_id.is_some() && !is_same_store {
            "the cluster uses another store than this node's millrace.tier.url".to_owned()
        } else {
            return Ok(found);
        }))
    }

    /// Checks that the store has not been replaced or taken over since this identity was read.
    pub(crate) async fn confirm(&self, io: &Io) -> Result<()> {
        Self::expect(io, &self.cluster_id, Some(self.store_id)).await.map(drop)
    }

    /// Makes an unused store this cluster's.
    pub(crate) async fn initialize(io: &Io, cluster_id: &str) -> Result<Self> {
        if io.find(IDENTITY).await?.is_none() {
            if !io.list(BACKUPS).await?.is_empty() {
                return Err(Error::conflict(
                    "the store has a cluster's data, but no `cluster` object",
                ));
            }
            crate::probe::run(io).await?;
            let identity =
                Self { store_id: io.uuid(), cluster_id: cluster_id.to_owned(), generation: 0 };
            identity.write(io, None).await?;
        }
        Self::expect(io, cluster_id, None).await
    }
}

/// Stores a snapshot of `image`, unless a newer one exists. Any node may do this at any time,
/// because keys sort by age. `is_secret` selects the broker settings to leave out.
pub(crate) async fn back_up(
    io: &Io,
    identity: &Identity,
    image: Arc<Image>,
    is_secret: fn(&str) -> bool,
) -> Result<()> {
    identity.confirm(io).await?;
    let key = format!("{BACKUPS}{:010}-{:020}.checkpoint", identity.generation, image.offset() + 1);
    let mut keys = backups(io).await?;
    if keys.last().is_none_or(|newest| *newest < key) {
        let input = (image, io.now().wall, is_secret);
        let body = io
            .compute(input, |(image, now, is_secret)| without_secrets(&image, now, is_secret))
            .await?;
        let body = body.ok_or_else(|| Error::conflict("a metadata transaction is open"))?;
        io.put(&key, body, Condition::None).await?;
        keys.push(key);
    }
    io.delete(&keys[..keys.len().saturating_sub(BACKUPS_MAX)]).await
}

fn without_secrets(image: &Image, now: WallMs, is_secret: fn(&str) -> bool) -> Option<Bytes> {
    let mut records = image.snapshot().ok()?;
    records.retain(|record| {
        let is_password = matches!(record, Record::Config(it) if it.resource_type == ResourceType::Broker.id() && is_secret(&it.name));
        !is_password && !matches!(record, Record::UserScramCredential(_) | Record::DelegationToken(_))
    });
    snapshot::write(&*Image::restore(image.offset(), &records).ok()?, now)
}

/// Returns the keys of the backups, oldest first.
async fn backups(io: &Io) -> Result<Vec<String>> {
    let mut keys = io.list(BACKUPS).await?;
    keys.retain(|key| {
        let name = key.strip_prefix(BACKUPS).and_then(|it| it.strip_suffix(".checkpoint"));
        name.is_some_and(|it| it.split('-').map(str::len).eq([10, 20]))
    });
    keys.sort();
    Ok(keys)
}

/// Reads the newest backup of the metadata.
pub async fn read_backup(io: &Io) -> Result<Arc<Image>> {
    let key = backups(io)
        .await?
        .pop()
        .ok_or_else(|| Error::conflict("the store has no backup of the metadata yet"))?;
    let corrupt =
        |why| Error::corrupt(&key, format!("{why}; remove it to use the previous backup"));
    snapshot::read(1, &io.get(&key).await?).map_err(corrupt)
}

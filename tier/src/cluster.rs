//! The store's identity, which says which cluster may write to it.

use millrace_wire::Uuid;

use crate::format::{decode, encode};
use crate::task::Io;
use crate::{Error, ErrorKind, Result, backup};

/// The `cluster` object, which says whom the store belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The store's id, which the cluster's metadata records too.
    pub store_id: Uuid,
    /// The id of the cluster that may write.
    pub cluster_id: String,
    /// The number of restores and superseded histories so far.
    pub generation: i32,
}

impl Identity {
    /// The object's key.
    pub const KEY: &str = "cluster";

    /// Reads the object and its version.
    pub async fn read(io: &Io) -> Result<(Self, String)> {
        let Some((bytes, version)) = io.find(Self::KEY).await? else {
            return Err(Error::conflict(
                "the store has no `cluster` object; check the bucket and the prefix in \
                 millrace.tier.url, and that all nodes share the store",
            ));
        };
        Ok((Self::decode(&bytes)?, version))
    }

    /// Verifies and decodes the object.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        decode(Self::KEY, bytes, |reader| {
            Ok(Self {
                store_id: reader.uuid()?,
                generation: reader.i32()?,
                cluster_id: reader.nullable_string()?.unwrap_or_default().to_owned(),
            })
        })
    }

    /// Replaces the object that has the version `expected`, or creates it if that is `None`.
    pub(crate) async fn write(&self, io: &Io, expected: Option<String>) -> Result<()> {
        let body = encode(Self::KEY, |writer| {
            writer.uuid(self.store_id);
            writer.i32(self.generation);
            writer.nullable_string(Some(&self.cluster_id));
        });
        io.swap(Self::KEY, expected, body).await.map(drop)
    }

    /// Reads the object, and checks it against the ids in the cluster's metadata.
    pub(crate) async fn expect(io: &Io, cluster_id: &str, store_id: Option<Uuid>) -> Result<Self> {
        let (identity, _) = Self::read(io).await?;
        identity.check(cluster_id, store_id)?;
        Ok(identity)
    }

    /// Fails unless the store belongs to `cluster_id`, and has `store_id` if that is given.
    pub(crate) fn check(&self, cluster_id: &str, store_id: Option<Uuid>) -> Result<()> {
        let owner = &self.cluster_id;
        let is_same_store = store_id == Some(self.store_id);
        if owner != cluster_id && is_same_store {
            let message = format!(
                "this cluster was replaced: cluster {owner} was restored from this store and has \
                 taken it over"
            );
            Err(Error { kind: ErrorKind::Replaced, message })
        } else if owner != cluster_id {
            Err(Error::conflict(format!(
                "the store belongs to cluster {owner}, not to {cluster_id}; use another prefix in \
                 millrace.tier.url, or take the store over with `millrace tier restore`"
            )))
        } else if store_id.is_some() && !is_same_store {
            Err(Error::conflict(
                "the cluster uses another store than this node's millrace.tier.url",
            ))
        } else {
            Ok(())
        }
    }

    /// Begins the next generation for the same cluster, unless the identity has changed meanwhile.
    /// Returns the current identity.
    pub(crate) async fn begin_generation(&self, io: &Io) -> Result<Self> {
        let (mut current, version) = Self::read(io).await?;
        if current == *self {
            current.generation += 1;
            current.write(io, Some(version)).await?;
        }
        Ok(current)
    }

    /// Checks that the store has not been replaced or taken over since this identity was read.
    pub(crate) async fn confirm(&self, io: &Io) -> Result<()> {
        Self::expect(io, &self.cluster_id, Some(self.store_id)).await.map(drop)
    }

    /// Makes an unused store this cluster's.
    pub(crate) async fn initialize(io: &Io, cluster_id: &str) -> Result<Self> {
        if io.find(Self::KEY).await?.is_none() {
            if !backup::list(io).await?.is_empty() {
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

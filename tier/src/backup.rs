//! The backups of the metadata: writing, listing, comparing and expiring them.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_io::{Condition, StoreAction, StoreErrorKind, WallMs};
use millrace_quorum::snapshot;
use millrace_replication::controller::history::History;
use millrace_replication::controller::tier::{Deletion, tier_id};
use millrace_replication::{Image, Record, ResourceType};

use crate::task::Io;
use crate::{Error, Result};

const PREFIX: &str = "metadata/";
/// This many of the newest backups are always kept.
const RECENT: usize = 10;
const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;
/// Where a snapshot has the timestamp of its first batch.
const TIMESTAMP_BYTES: std::ops::Range<u64> = 27..35;

/// Identifies a backup. A later backup has a greater id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupId {
    /// The store's generation when the backup was written.
    pub generation: i32,
    /// The end offset of the metadata, or more if an earlier backup had reached that.
    pub number: i64,
}

impl BackupId {
    fn key(self) -> String {
        format!("{PREFIX}{:010}-{:020}.checkpoint", self.generation, self.number)
    }

    fn of_key(key: &str) -> Option<Self> {
        let id: Self = key.strip_prefix(PREFIX)?.strip_suffix(".checkpoint")?.parse().ok()?;
        (id.key() == key).then_some(id)
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.generation, self.number)
    }
}

impl FromStr for BackupId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let id = text.trim().split_once('-').and_then(|(generation, number)| {
            Some(Self { generation: generation.parse().ok()?, number: number.parse().ok()? })
        });
        id.ok_or_else(|| {
            Error::conflict("expected an id from `millrace tier backups`, such as 0-52")
        })
    }
}

/// A downloaded backup.
#[derive(Clone, Debug)]
pub struct Backup {
    /// The backup's id.
    pub id: BackupId,
    /// The metadata.
    pub image: Arc<Image>,
}

impl Backup {
    /// Downloads a backup.
    pub async fn read(io: &Io, id: BackupId) -> Result<Self> {
        Self::parse(io, id, io.get(&id.key()).await?).await
    }

    async fn parse(io: &Io, id: BackupId, bytes: Bytes) -> Result<Self> {
        let image = io.compute(bytes, |bytes| snapshot::read(1, &bytes)).await?;
        image.map(|image| Self { id, image }).map_err(|error| Error::corrupt(&id.key(), error))
    }

    /// Downloads the last intact one of `ids`. A corrupt backup must not prevent all later ones.
    pub(crate) async fn newest(io: &Io, ids: &[BackupId]) -> Result<Option<Self>> {
        for id in ids.iter().rev() {
            let bytes = io.get(&id.key()).await?;
            match Self::parse(io, *id, bytes.clone()).await {
                // The second read distinguishes a corrupt object from a corrupt transfer.
                Err(error) if error.is_damage() && io.get(&id.key()).await? == bytes => {}
                result => return result.map(Some),
            }
        }
        Ok(None)
    }

    /// Returns the topics of which this backup has partitions that `image` neither has nor deletes.
    pub(crate) fn topics_unknown_to(&self, image: &Image) -> Vec<&str> {
        let is_recorded = |deletion: Deletion| {
            image
                .cluster_config()
                .is_some_and(|settings| settings.contains_key(&deletion.setting()))
        };

        let unknown = self.image.topics().filter(|topic| {
            let Some(current) = image.topic_by_id(topic.id) else {
                return !is_recorded(Deletion { topic: topic.id, tier: None });
            };

            let tier = tier_id(&self.image, &topic.name);
            let has_tier = tier.is_none()
                || tier == tier_id(image, &topic.name)
                || is_recorded(Deletion { topic: topic.id, tier });
            !has_tier || current.partitions().count() < topic.partitions().count()
        });
        unknown.map(|topic| &*topic.name).collect()
    }

    /// Returns the topics that `image` has with other settings.
    pub(crate) fn topics_changed_in(&self, image: &Image) -> Vec<&str> {
        let common = self.image.topics().filter(|topic| image.topic_by_id(topic.id).is_some());
        let names = common.map(|topic| &*topic.name);
        names.filter(|name| image.topic_config(name) != self.image.topic_config(name)).collect()
    }

    /// Returns whether the history of `image` includes this backup. The topics are compared too,
    /// because a controller of an earlier version records no history.
    pub(crate) fn is_included_in(&self, image: &Image) -> bool {
        History::of(image).includes(&History::of(&self.image))
            && self.topics_unknown_to(image).is_empty()
    }
}

/// Returns the ids of the backups, oldest first.
pub async fn list(io: &Io) -> Result<Vec<BackupId>> {
    let keys = io.list(PREFIX).await?;
    let mut ids: Vec<BackupId> = keys.iter().filter_map(|key| BackupId::of_key(key)).collect();
    ids.sort_shared();
    Ok(ids)
}

/// Reads when a backup was written.
pub async fn written_at(io: &Io, id: BackupId) -> Result<WallMs> {
    let (bytes, _) = io.call(&id.key(), StoreAction::Get(Some(TIMESTAMP_BYTES))).object().await?;
    let timestamp = bytes.first_chunk().ok_or_else(|| Error::corrupt(&id.key(), "it is empty"))?;
    Ok(WallMs(i64::from_be_bytes(*timestamp)))
}

/// Writes a shard's backups, and remembers what it need not read again.
#[derive(Clone, Debug, Default)]
pub(crate) struct BackupWriter {
    /// A backup that the shard's metadata includes.
    included: Option<(BackupId, History)>,
    times: BTreeMap<BackupId, WallMs>,
}

impl BackupWriter {
    /// Stores a snapshot of `image`, unless the newest backup is as recent. Any node may do this at
    /// any time. `is_secret` selects the broker settings to leave out.
    ///
    /// If `image` does not include the newest backup, it writes nothing and returns that backup.
    pub(crate) async fn write(
        &mut self,
        io: &Io,
        generation: i32,
        image: &Arc<Image>,
        is_secret: fn(&str) -> bool,
    ) -> Result<Option<Backup>> {
        const ATTEMPTS: usize = 3;

        let history = History::of(image);
        let mut id = BackupId { generation, number: image.offset() + 1 };

        // An attempt fails if another node takes the id first.
        for _ in 0..ATTEMPTS {
            let mut ids = list(io).await?;
            ids.retain(|other| other.generation == id.generation);
            // The newest backup is downloaded only if it has not been compared yet.
            if ids.last() != self.included.as_ref().map(|(included, _)| included) {
                self.included = match Backup::newest(io, &ids).await? {
                    Some(newest) if !newest.is_included_in(image) => return Ok(Some(newest)),
                    newest => newest.map(|backup| (backup.id, History::of(&backup.image))),
                };
            }

            if let Some(&last) = ids.last().filter(|last| **last >= id) {
                if self.included == Some((last, history.clone())) {
                    return Ok(None);
                }
                // A node on an old disk assigns offsets again.
                id.number = last.number.saturating_add(1);
            }

            let now = io.now().wall;
            let input = (Arc::clone(image), now, is_secret);
            let body = io
                .compute(input, |(image, now, is_secret)| encode(&image, now, is_secret))
                .await?
                .ok_or_else(|| Error::conflict("a metadata transaction is open"))?;
            match io.put(&id.key(), body, Condition::Absent).await {
                Err(error) if error.is(StoreErrorKind::ConditionFailed) => continue,
                result => result?,
            };

            self.times.insert(id, now);
            self.included = Some((id, history));
            return Ok(None);
        }
        Err(Error::conflict("other nodes keep writing backups of the metadata; retrying"))
    }

    /// Deletes the backups that are no longer kept.
    pub(crate) async fn expire(&mut self, io: &Io, retention_ms: u64) -> Result<()> {
        let ids = list(io).await?;
        if ids.len() <= RECENT {
            return Ok(());
        }

        let mut backups = Vec::new();
        for id in ids {
            let time = match self.times.get(&id) {
                Some(time) => Ok(*time),
                None => written_at(io, id).await,
            };
            // A backup of unknown age is kept.
            if let Ok(time) = time {
                backups.push((id, time));
            }
        }

        let keys: Vec<String> =
            expired(&backups, io.now().wall, retention_ms).map(BackupId::key).collect();
        self.times = backups.into_iter().collect_tree();
        io.delete(&keys).await
    }
}

/// Selects the backups to delete. What stays is the last backup of each generation, and the state
/// at every fifth minute of the last hour, every hour of the last day, and every day.
fn expired(
    backups: &[(BackupId, WallMs)],
    now: WallMs,
    retention_ms: u64,
) -> impl Iterator<Item = BackupId> {
    let pairs = backups.windows(2).take(backups.len().saturating_sub(RECENT));
    pairs.filter_map(move |pair| {
        let (id, written) = pair[0];
        let (successor, replaced) = pair[1];

        let age_ms = now.0.saturating_sub(replaced.0).max(0);
        let step_ms = match age_ms {
            ..HOUR_MS => HOUR_MS / 12,
            HOUR_MS..DAY_MS => HOUR_MS,
            _ => DAY_MS,
        };
        // A backup is needed if it was the newest one at a multiple of the step.
        let is_needed =
            age_ms.unsigned_abs() < retention_ms && written.0 / step_ms != replaced.0 / step_ms;
        (!is_needed && successor.generation == id.generation).then_some(id)
    })
}

/// Encodes a snapshot without secrets. Returns `None` while a metadata transaction is open.
fn encode(image: &Image, now: WallMs, is_secret: fn(&str) -> bool) -> Option<Bytes> {
    let mut records = image.snapshot().ok()?;
    records.retain(|record| {
        if let Record::Config(setting) = record {
            return setting.resource_type != ResourceType::Broker.id() || !is_secret(&setting.name);
        }
        !matches!(record, Record::UserScramCredential(_) | Record::DelegationToken(_))
    });
    snapshot::write(&*Image::restore(image.offset(), &records).ok()?, now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_are_kept_by_age_and_generation() {
        const MINUTE_MS: i64 = 60_000;
        const MINUTES: i64 = 10 * 24 * 60;

        // One backup is written per minute, and backup 7 is the last of generation 0.
        let mut backups = Vec::new();
        for number in 0..=MINUTES {
            let now = WallMs(number * MINUTE_MS);
            backups.push((BackupId { generation: i32::from(number > 7), number }, now));
            let deleted: Vec<_> = expired(&backups, now, 5 * DAY_MS.unsigned_abs()).collect();
            backups.retain(|(id, _)| !deleted.contains(id));
        }

        let ages: Vec<i64> = backups.iter().map(|(id, _)| MINUTES - id.number).collect();
        // The second one has the state at the start of the retention time.
        assert_eq!(ages[..2], [MINUTES - 7, 5 * 24 * 60 + 1]);
        // The last ten stay, and the last one before each fifth minute, hour and day.
        for minutes in [0, 9, 31, 5 * 60 + 1, 2 * 24 * 60 + 1] {
            assert!(ages.contains(&minutes), "{minutes}: {ages:?}");
        }
        assert!(ages.len() < 60, "{ages:?}");
    }
}

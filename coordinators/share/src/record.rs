//! The records of `__share_group_state`, in Kafka's format, and their effect on the stored state.

use millrace_io::WallMs;
use millrace_replication::loss::Losses;
use millrace_wire::{Reader, WireError, Writer};

use crate::records::share_snapshot_value::ShareSnapshotValue;
use crate::records::share_state_key::ShareStateKey;
use crate::records::share_update_value::ShareUpdateValue;
use crate::wire::convert;
use crate::{ShareKey, ShareState};

const SNAPSHOT: i16 = 0;
const UPDATE: i16 = 1;
/// The schema version of every key, and of the values that are written.
const VERSION: i16 = 0;

#[derive(Debug)]
pub(crate) enum Record {
    Snapshot(ShareSnapshotValue),
    Update(ShareUpdateValue),
    Tombstone,
}

impl Record {
    /// Decodes a record. Returns `None` for a type that a later version of Kafka has added.
    pub(crate) fn decode(
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<Option<(ShareKey, Self)>, WireError> {
        let mut key = Reader::new(key);
        let record = match (key.i16()?, value.map(Reader::new)) {
            (SNAPSHOT, None) => Self::Tombstone,
            (SNAPSHOT, Some(mut value)) => {
                let version = value.i16()?;
                Self::Snapshot(ShareSnapshotValue::decode(&mut value, version)?)
            }
            (UPDATE, Some(mut value)) => {
                let version = value.i16()?;
                Self::Update(ShareUpdateValue::decode(&mut value, version)?)
            }
            _ => return Ok(None),
        };

        let ShareStateKey { group_id, topic_id, partition } =
            ShareStateKey::decode(&mut key, VERSION)?;
        Ok(Some((ShareKey { group: group_id.into(), topic: topic_id, partition }, record)))
    }

    /// Returns the record's key and value.
    pub(crate) fn encode(&self, share: &ShareKey) -> (Vec<u8>, Option<Vec<u8>>) {
        let mut key = Writer::over(Vec::with_capacity(96));
        let mut value = Writer::over(Vec::with_capacity(96));

        key.i16(if matches!(self, Self::Update(_)) { UPDATE } else { SNAPSHOT });
        let group_id = share.group.to_string();
        ShareStateKey { group_id, topic_id: share.topic, partition: share.partition }
            .encode(&mut key, VERSION);

        // The value begins with its schema version.
        value.i16(VERSION);
        match self {
            Self::Snapshot(snapshot) => snapshot.encode(&mut value, VERSION),
            Self::Update(update) => update.encode(&mut value, VERSION),
            Self::Tombstone => return (key.into_vec(), None),
        }
        (key.into_vec(), Some(value.into_vec()))
    }
}

/// The result of replaying a share partition's records.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stored {
    pub(crate) state: ShareState,
    pub(crate) snapshot_epoch: i32,
    pub(crate) created: WallMs,
    /// The number of updates since the last snapshot.
    pub(crate) updates: u64,
}

impl Stored {
    pub(crate) fn from_snapshot(snapshot: &ShareSnapshotValue) -> Self {
        let mut state = ShareState {
            state_epoch: snapshot.state_epoch,
            leader_epoch: snapshot.leader_epoch,
            start_offset: snapshot.start_offset,
            delivery_complete_count: snapshot.delivery_complete_count,
            batches: Vec::new(),
        };
        state.merge(&convert(&snapshot.state_batches));

        Self {
            state,
            snapshot_epoch: snapshot.snapshot_epoch,
            created: WallMs(snapshot.create_timestamp),
            updates: 0,
        }
    }

    /// Applies an update. A start offset or leader epoch of -1 means that the field is unchanged.
    pub(crate) fn update(&mut self, update: &ShareUpdateValue) {
        if update.start_offset != -1 {
            self.state.start_offset = update.start_offset;
        }
        if update.leader_epoch != -1 {
            self.state.leader_epoch = update.leader_epoch;
        }

        self.state.delivery_complete_count = update.delivery_complete_count;
        self.state.merge(&convert(&update.state_batches));
        self.updates += 1;
    }

    /// Returns the state without the offsets that the log has lost, if a loss is newer than it.
    pub(crate) fn after_losses(&self, losses: &Losses, now: WallMs) -> Option<Self> {
        let end = losses.limit(self.created.0)?;
        let mut state = self.state.clone();
        state.truncate(end);
        Some(Self { state, created: WallMs(losses.stamp(now.0)), ..*self })
    }

    pub(crate) fn next_snapshot(&self, now: WallMs) -> Record {
        Record::Snapshot(ShareSnapshotValue {
            snapshot_epoch: self.snapshot_epoch.wrapping_add(1),
            state_epoch: self.state.state_epoch,
            leader_epoch: self.state.leader_epoch,
            start_offset: self.state.start_offset,
            delivery_complete_count: self.state.delivery_complete_count,
            create_timestamp: self.created.0,
            write_timestamp: now.0,
            state_batches: convert(&self.state.batches),
        })
    }
}

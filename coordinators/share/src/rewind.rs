//! Moves the state in a restored partition of `__share_group_state` back to the restored data.

use std::collections::BTreeMap;
use std::ops::Range;

use millrace_io::WallMs;

use crate::ShareKey;
use crate::record::{Record, Stored};

#[derive(Clone, Debug, Default)]
struct Versions {
    latest: Stored,
    /// The state after the last record that may be restored.
    kept: Stored,
}

/// The replayed state of the share partitions.
#[derive(Clone, Debug, Default)]
pub struct Rewind(BTreeMap<ShareKey, Versions>);

/// A record that moves one share partition back.
#[derive(Clone, Debug)]
pub struct Rewound {
    /// The share partition.
    pub share: ShareKey,
    /// The start offset before the record.
    pub from: i64,
    /// The start offset after it.
    pub to: i64,
    /// The record's key.
    pub key: Vec<u8>,
    /// The record's value.
    pub value: Option<Vec<u8>>,
}

impl Rewind {
    /// Applies the next record of the log. Unless it `is_kept`, [`Self::finish`] undoes it.
    pub fn replay(&mut self, key: &[u8], value: Option<&[u8]>, is_kept: bool) {
        // The coordinator reports a record that cannot be decoded.
        let Ok(Some((share, record))) = Record::decode(key, value) else { return };

        let mut versions = self.0.remove(&share).unwrap_or_default();
        match record {
            Record::Snapshot(snapshot) => versions.latest = Stored::from_snapshot(&snapshot),
            Record::Update(update) => versions.latest.update(&update),
            Record::Tombstone => return,
        }

        // A reset to an earlier offset is kept in any case, because it cannot skip records.
        let latest = &versions.latest;
        if is_kept {
            versions.kept = latest.clone();
        } else if latest.state.start_offset < versions.kept.state.start_offset {
            versions.kept = Stored { state: latest.state.summary(), ..*latest };
        }
        self.0.insert(share, versions);
    }

    /// Returns the records to append. `offsets` gives the offsets of a partition that is restored.
    pub fn finish(
        self,
        offsets: impl Fn(&ShareKey) -> Option<Range<i64>>,
        now: WallMs,
    ) -> Vec<Rewound> {
        let rewound = self.0.into_iter().filter_map(|(share, Versions { mut latest, kept })| {
            let log = offsets(&share)?;
            let from = latest.state.start_offset;
            // A state without a start offset resumes at the start of the restored log.
            let start =
                if kept.state.start_offset < 0 { log.start } else { kept.state.start_offset };

            let replaced_batches = std::mem::replace(&mut latest.state.batches, kept.state.batches);
            latest.state.start_offset = start.min(from);
            // `truncate` lowers the count to that of the remaining batches.
            latest.state.delivery_complete_count = i32::MAX;
            latest.state.truncate(log.end);

            let to = latest.state.start_offset;
            if to == from && replaced_batches == latest.state.batches {
                return None;
            }

            // This time decides which losses of the log the coordinator applies to the state.
            latest.created = kept.created;
            let (key, value) = latest.next_snapshot(now).encode(&share);
            Some(Rewound { share, from, to, key, value })
        });
        rewound.collect()
    }
}

#[cfg(test)]
mod tests {
    use millrace_wire::Uuid;

    use super::*;
    use crate::{DeliveryState, StateBatch};

    /// Replays start offsets, above each of which the next five offsets are acknowledged. Returns
    /// the new start offset and number of finished offsets for a log with the offsets 3 to 49.
    /// Only the first `kept` records are old enough to be restored.
    fn rewind(starts: &[i64], kept: usize) -> Option<(i64, i32)> {
        let share = ShareKey { group: "workers".into(), topic: Uuid(7), partition: 0 };
        let mut rewind = Rewind::default();
        for (number, start) in starts.iter().enumerate() {
            let mut stored = Stored::default();
            stored.state.start_offset = *start;
            stored.state.batches = vec![StateBatch {
                first_offset: start + 1,
                last_offset: start + 5,
                delivery_state: DeliveryState::Acknowledged as i8,
                delivery_count: 1,
            }];
            let (key, value) = stored.next_snapshot(WallMs(0)).encode(&share);
            rewind.replay(&key, value.as_deref(), number < kept);
        }

        let record = rewind.clone().finish(|_| Some(3..50), WallMs(0)).pop()?;
        rewind.replay(&record.key, record.value.as_deref(), true);
        let state = &rewind.0[&share].latest.state;
        Some((state.start_offset, state.delivery_complete_count))
    }

    #[test]
    fn restored_state_is_neither_newer_than_the_data_nor_beyond_the_log() {
        assert_eq!(rewind(&[10, 20], 2), None);
        assert_eq!(rewind(&[10, 20], 1), Some((10, 5)));
        assert_eq!(rewind(&[10, 20], 0), Some((3, 0)));
        assert_eq!(rewind(&[30, 5, 20], 1), Some((5, 0)));
        assert_eq!(rewind(&[47], 1), Some((47, 2)));
        assert_eq!(rewind(&[60], 1), Some((50, 0)));
    }
}

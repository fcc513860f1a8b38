//! Writes the coordinator's state as a snapshot: the records that a fully compacted log would have.
//!
//! A walk visits the groups in pieces while the coordinator keeps running, and each piece has the
//! state that is committed at that moment. The snapshot therefore does not represent a single
//! offset, and does not need to. Every record has the complete value of its key, so loading the
//! snapshot and then replaying the log from the start of the walk gives the same state as replaying
//! the whole log:
//!
//! ```text
//!   log      ───────────────┬───────────────────────┬──────────▶
//!                          from                   until
//!   walk                    ├── a ─── b ─── c ─── d ┤     each piece is from a moment in between
//!   loading  snapshot, then ├──────────────────────────────────▶
//! ```
//!
//! A snapshot must not contain changes that the log lacks. For example, a group that is being
//! deleted leaves the map before its tombstones are committed. A snapshot is therefore valid only
//! once all appends that were in flight at its end have completed and none has failed
//! ([`GroupCoordinator::has_finished_appends`]).
//!
//! A classic group's in-memory state is ahead of the log, so the walk writes the group's last
//! committed record instead.

use std::ops::Bound;
use std::sync::Arc;

use super::GroupCoordinator;
use super::group::Group;
use super::record::{GroupRecord, OffsetKey, encode_offset_key, encode_offset_value};

/// The position of a snapshot walk. The default value is the start.
#[derive(Clone, Debug, Default)]
pub struct SnapshotWalk {
    /// The group that is being written.
    group: Option<Arc<str>>,
    /// The last offset of that group that was written, if any.
    offset: Option<(Arc<str>, i32)>,
    has_more_offsets: bool,
    /// Whether only the groups of unsupported types remain.
    is_at_foreign: bool,
    /// The last group of an unsupported type that was written.
    foreign: Option<Arc<str>>,
}

impl GroupCoordinator {
    /// Passes the next records of a walk to `write` as keys and values. Returns `false` when the
    /// walk is complete.
    ///
    /// A piece has about `records_max` records, but a group's membership is never split.
    pub fn snapshot_piece(
        &self,
        walk: &mut SnapshotWalk,
        records_max: usize,
        mut write: impl FnMut(&[u8], &[u8]),
    ) -> bool {
        let mut left = records_max.max(1);
        while left > 0 {
            // The raw records of unsupported types come last, after all other groups.
            if walk.is_at_foreign {
                let Some((name, records)) = self.foreign.next_after(walk.foreign.as_ref()) else {
                    return false;
                };
                for (key, value) in records {
                    write(key, value);
                }
                left = left.saturating_sub(records.len());
                walk.foreign = Some(Arc::clone(name));
                continue;
            }

            let group = walk.group.as_ref().and_then(|name| self.groups.get(name));
            if walk.has_more_offsets
                && let Some(group) = group
            {
                write_offsets(group, walk, &mut left, &mut write);
                continue;
            }

            // The current group is finished or deleted, so the next one's membership follows.
            let start = walk.group.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            let Some((name, group)) =
                self.groups.range::<Arc<str>, _>((start, Bound::Unbounded)).next()
            else {
                walk.is_at_foreign = true;
                continue;
            };

            *walk = SnapshotWalk {
                group: Some(Arc::clone(name)),
                offset: None,
                has_more_offsets: true,
                ..SnapshotWalk::default()
            };
            left = left.saturating_sub(write_membership(group, &mut write));
        }
        true
    }

    /// Returns the number of appends requested so far, for use with [`Self::has_finished_appends`].
    pub const fn appends_begun(&self) -> u64 {
        self.cx.appends_begun()
    }

    /// True once the first `count` appends are committed or have failed.
    pub fn has_finished_appends(&self, count: u64) -> bool {
        self.cx.appends.first_key_value().is_none_or(|(id, _)| id.0 >= count)
    }

    /// Returns the number of appends that have failed.
    pub const fn appends_failed(&self) -> u64 {
        self.cx.appends_failed
    }
}

/// Writes a group's records other than its offsets, and returns their count.
fn write_membership(group: &Group, write: &mut impl FnMut(&[u8], &[u8])) -> usize {
    let mut count = 0;
    if let Some(value) = &group.logged {
        write(&GroupRecord::Group(group.name.to_string(), None).encode_key(), value);
        count += 1;
    }

    for record in group.membership_records() {
        if let Some(value) = record.encode_value() {
            write(&record.encode_key(), &value);
            count += 1;
        }
    }
    count
}

/// Writes the group's next offsets, at most `left` of them.
fn write_offsets(
    group: &Group,
    walk: &mut SnapshotWalk,
    left: &mut usize,
    write: &mut impl FnMut(&[u8], &[u8]),
) {
    let after = walk.offset.take();
    let after = after.as_ref().map(|(topic, partition)| (&**topic, *partition));
    let mut key = OffsetKey { group: group.name.to_string(), ..OffsetKey::default() };

    for (topic, partition, value) in group.offsets.committed_after(after) {
        if *left == 0 {
            return;
        }

        if key.topic != **topic {
            topic.as_ref().clone_into(&mut key.topic);
        }
        key.partition = partition;
        write(encode_offset_key(&key).as_slice(), encode_offset_value(value).as_slice());

        walk.offset = Some((Arc::clone(topic), partition));
        *left -= 1;
    }

    walk.has_more_offsets = false;
}

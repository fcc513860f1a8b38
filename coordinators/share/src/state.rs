//! The stored state of a share partition, and the requests that read and change it.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use millrace_net::ErrorCode;
use millrace_wire::Uuid;

/// Identifies a share partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShareKey {
    /// The group's id.
    pub group: Arc<str>,
    /// The topic's id.
    pub topic: Uuid,
    /// The partition's index.
    pub partition: i32,
}

impl ShareKey {
    /// Parses a key of FindCoordinator. The group's id may contain colons.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.rsplitn(3, ':');
        let partition = parts.next()?.parse().ok()?;
        let topic = parts.next()?.parse().ok()?;
        let group = parts.next().filter(|group| !group.trim().is_empty())?;
        Some(Self { group: group.into(), topic, partition })
    }
}

/// The text whose hash selects the coordinator.
impl fmt::Display for ShareKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.group, self.topic, self.partition)
    }
}

/// The state of an in-flight record. The discriminants are the stored values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub(crate) enum DeliveryState {
    /// The record can be delivered.
    Available = 0,
    /// A member holds the record's lock. This state is never stored.
    Acquired = 1,
    /// The record was accepted.
    Acknowledged = 2,
    /// The record is being written to a dead-letter topic.
    Archiving = 3,
    /// The record was rejected, has reached the delivery limit, or does not exist.
    Archived = 4,
}

impl DeliveryState {
    const ALL: [Self; 5] =
        [Self::Available, Self::Acquired, Self::Acknowledged, Self::Archiving, Self::Archived];

    pub(crate) fn from_code(code: i8) -> Option<Self> {
        Self::ALL.into_iter().find(|state| *state as i8 == code)
    }

    pub(crate) const fn is_final(self) -> bool {
        matches!(self, Self::Acknowledged | Self::Archived)
    }
}

/// The stored state of a range of offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateBatch {
    /// The first offset.
    pub first_offset: i64,
    /// The last offset, inclusive.
    pub last_offset: i64,
    /// The code of a [`DeliveryState`].
    pub delivery_state: i8,
    /// The number of deliveries so far.
    pub delivery_count: i16,
}

impl StateBatch {
    /// Where batches overlap, the one with the higher rank applies.
    const fn rank(&self) -> (i16, i8) {
        (self.delivery_count, self.delivery_state)
    }
}

/// The state of a share partition, or a change of it. A field is -1 if it is unknown or unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShareState {
    /// Increases when the group coordinator resets the state.
    pub state_epoch: i32,
    /// The epoch of the partition leader that last read the state.
    pub leader_epoch: i32,
    /// All lower offsets are finished.
    pub start_offset: i64,
    /// The number of finished offsets above the start offset.
    pub delivery_complete_count: i32,
    /// Offsets that no batch covers count as never delivered.
    pub batches: Vec<StateBatch>,
}

impl Default for ShareState {
    fn default() -> Self {
        Self {
            state_epoch: 0,
            leader_epoch: 0,
            start_offset: -1,
            delivery_complete_count: -1,
            batches: Vec::new(),
        }
    }
}

impl ShareState {
    /// Returns the state without its batches.
    pub(crate) const fn summary(&self) -> Self {
        Self { batches: Vec::new(), ..*self }
    }

    /// Returns the start offset plus the number of finished offsets above it, if both are known.
    /// The lag is the distance from there to the end of the log. Source: KIP-1226.
    pub fn lag_offset(&self) -> Option<i64> {
        let start = self.start_offset;
        let count = i64::from(self.delivery_complete_count);
        if start >= 0 && count >= 0 { Some(start.saturating_add(count)) } else { None }
    }

    /// Makes the offsets from `end` on count as never delivered.
    pub(crate) fn truncate(&mut self, end: i64) {
        self.start_offset = self.start_offset.min(end);
        self.batches.retain(|batch| batch.first_offset < end);
        if let Some(last) = self.batches.last_mut() {
            last.last_offset = last.last_offset.min(end - 1);
        }

        let final_states = [DeliveryState::Acknowledged as i8, DeliveryState::Archived as i8];
        let finished =
            self.batches.iter().filter(|batch| final_states.contains(&batch.delivery_state));
        let count: i64 = finished.map(|batch| batch.last_offset - batch.first_offset + 1).sum();
        if let Ok(count) = i32::try_from(count) {
            self.delivery_complete_count = self.delivery_complete_count.min(count);
        }
    }

    /// Merges batches in any order. The result is sorted, disjoint and not below the start offset.
    pub fn merge(&mut self, batches: &[StateBatch]) {
        let start = self.start_offset.max(0);
        self.batches.drain(..self.batches.partition_point(|batch| batch.last_offset < start));
        if let Some(first) = self.batches.first_mut() {
            first.first_offset = first.first_offset.max(start);
        }

        for batch in batches {
            let first_offset = batch.first_offset.max(start);
            // `insert` adds 1 to the last offset, which must not overflow.
            let last_offset = batch.last_offset.min(i64::MAX - 1);
            if first_offset <= last_offset {
                self.insert(StateBatch { first_offset, last_offset, ..*batch });
            }
        }
    }

    /// Inserts a batch. Where it overlaps others, the higher rank applies.
    fn insert(&mut self, new: StateBatch) {
        // Adjacent batches are replaced too, because they may have to be joined.
        let from = self.batches.partition_point(|old| old.last_offset + 1 < new.first_offset);
        let to = self.batches.partition_point(|old| old.first_offset <= new.last_offset + 1);

        // `push` skips an empty range, and joins a range to the previous one if their ranks are
        // equal.
        let mut merged: Vec<StateBatch> = Vec::new();
        let mut push = |first_offset, last_offset, source: &StateBatch| match merged.last_mut() {
            _ if first_offset > last_offset => {}
            Some(last) if last.rank() == source.rank() => last.last_offset = last_offset,
            _ => merged.push(StateBatch { first_offset, last_offset, ..*source }),
        };

        // Each old batch yields up to four ranges: its part below `new`, the part of `new` in the
        // gap before it, their overlap, and its part above `new`.
        let mut next = new.first_offset;
        for old in &self.batches[from..to] {
            let winner = if old.rank() > new.rank() { old } else { &new };
            push(old.first_offset, new.first_offset - 1, old);
            push(next, old.first_offset - 1, &new);
            push(old.first_offset.max(next), old.last_offset.min(new.last_offset), winner);
            push(new.last_offset + 1, old.last_offset, old);
            next = old.last_offset + 1;
        }
        push(next, new.last_offset, &new);

        self.batches.splice(from..to, merged);
    }
}

/// A request to the coordinator of one share partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateRequest {
    /// The share partition.
    pub key: ShareKey,
    /// What to do with its state.
    pub operation: StateOperation,
}

/// An operation on the stored state of a share partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateOperation {
    /// Creates the state, or replaces it with one that has no in-flight records.
    Initialize {
        /// The new state epoch, which must not be lower than the stored one.
        state_epoch: i32,
        /// The new start offset, or -1 to let `share.auto.offset.reset` decide.
        start_offset: i64,
    },
    /// Returns the state, and fences the leaders of lower epochs.
    Read {
        /// The reader's leader epoch.
        leader_epoch: i32,
    },
    /// Merges a change into the state.
    Write(ShareState),
    /// Deletes the state if it exists.
    Delete,
    /// Returns the state without batches. The start offset is -1 if there is no state.
    ReadSummary,
}

/// The result of a [`StateRequest`]. Only the reads return a meaningful state.
pub type StateResult = Result<ShareState, ShareError>;

/// An error for a client or another broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShareError {
    /// The error code.
    pub code: ErrorCode,
    /// The explanation.
    pub message: Cow<'static, str>,
}

impl ShareError {
    /// Creates an error with a fixed message.
    pub const fn new(code: ErrorCode, message: &'static str) -> Self {
        Self { code, message: Cow::Borrowed(message) }
    }

    /// Converts the error fields of a response.
    pub fn check(code: i16, message: Option<String>) -> Result<(), Self> {
        match (ErrorCode::from_code(code).unwrap_or(ErrorCode::UnknownServerError), message) {
            (ErrorCode::None, _) => Ok(()),
            (code, None) => Err(code.into()),
            (code, Some(message)) => Err(Self { code, message: message.into() }),
        }
    }

    /// Returns the error code and the error message of a response.
    pub fn into_fields(self) -> (i16, Option<String>) {
        (self.code.code(), Some(self.message.into_owned()))
    }
}

impl From<ErrorCode> for ShareError {
    fn from(code: ErrorCode) -> Self {
        Self::new(code, code.name())
    }
}

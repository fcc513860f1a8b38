//! The in-flight records of a share partition: all offsets from the start offset to the highest one
//! that was delivered, as spans of offsets with equal state.
//!
//! ```text
//! Available ── fetch ──▶ Acquired ── accept ──▶ Acknowledged
//!     ▲                   │    └── reject, or the last attempt fails ──▶ (Archiving) ──▶ Archived
//!     └───────────────────┘ release, lock timeout, end of the session
//! ```
//!
//! A change applies at once, and [`Window::take_change`] returns what has to be stored. There is no
//! rollback: if a write fails, the leader discards the window and loads it again.

mod acknowledge;
mod acquire;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use millrace_io::Mono;
use millrace_io::deadlines::earliest;

pub use self::acknowledge::check_acknowledgements;
pub use self::acquire::{Demand, LogBatch};
use crate::{DeliveryState, ShareState, StateBatch};

/// The group's settings that a window applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowConfig {
    /// `share.record.lock.duration.ms`.
    pub lock_ms: u64,
    /// `share.delivery.count.limit`.
    pub delivery_limit: i16,
    /// `share.partition.max.record.locks`. The window can exceed it by one batch of the log.
    pub width_max: i64,
    /// `share.renew.acknowledge.enable`.
    pub allows_renewal: bool,
    /// Whether the group has a dead-letter topic.
    pub has_dead_letters: bool,
}

/// The number of offsets that had each outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutcomeCounts {
    /// They were delivered.
    pub acquired: u64,
    /// A member accepted them.
    pub accepted: u64,
    /// A member released them, or its session ended.
    pub released: u64,
    /// A member rejected them.
    pub rejected: u64,
    /// Their lock timed out.
    pub expired: u64,
    /// Their last attempt failed.
    pub exhausted: u64,
}

/// Records that must be written to the dead-letter topic, and then passed to [`Window::archive`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    /// The records' offsets.
    pub offsets: Range<i64>,
    /// How often they were delivered.
    pub delivery_count: i16,
    /// A member rejected them. Otherwise they have reached the delivery limit.
    pub is_rejected: bool,
}

/// A member's lock on the span that it has acquired.
#[derive(Clone, Debug)]
struct Lock {
    owner: Arc<str>,
    until: Mono,
}

/// Consecutive offsets with the same state.
#[derive(Clone, Debug)]
struct Span {
    offsets: Range<i64>,
    /// The offsets that were first acquired together with these, and are redelivered together.
    /// It is empty if no delivery of them is known.
    unit: Range<i64>,
    state: DeliveryState,
    delivery_count: i16,
    lock: Option<Lock>,
}

impl Span {
    const fn undelivered(offsets: Range<i64>) -> Self {
        Self { offsets, unit: 0..0, state: DeliveryState::Available, delivery_count: 0, lock: None }
    }

    const fn width(&self) -> i64 {
        self.offsets.end - self.offsets.start
    }

    fn is_available(&self) -> bool {
        self.state == DeliveryState::Available
    }
}

/// The in-flight records of one share partition.
#[derive(Debug)]
pub struct Window {
    /// The settings, which may change at any time.
    pub config: WindowConfig,
    /// The outcomes since the host last took them.
    pub tally: OutcomeCounts,
    /// The dead letters since the host last took them.
    pub dead_letters: Vec<DeadLetter>,
    start: i64,
    /// Contiguous spans from `start` on. The first is not final.
    spans: VecDeque<Span>,
    /// The lowest available offset, or the end of the window.
    next: i64,
    /// The number of offsets in final spans.
    complete: i64,
    /// No lock times out before this.
    expiry: Option<Mono>,
    unstored: Vec<StateBatch>,
    is_changed: bool,
}

impl Window {
    /// Creates a window from a stored state with a known start offset.
    pub fn new(config: WindowConfig, stored: &ShareState) -> Self {
        let mut sorted = stored.summary();
        sorted.merge(&stored.batches);
        let mut window = Self {
            config,
            tally: OutcomeCounts::default(),
            dead_letters: Vec::new(),
            start: stored.start_offset,
            spans: VecDeque::new(),
            next: stored.start_offset,
            complete: 0,
            expiry: None,
            unstored: Vec::new(),
            is_changed: false,
        };

        for batch in sorted.batches {
            let offsets = batch.first_offset..batch.last_offset + 1;
            let delivery_count = batch.delivery_count;
            window.extend_to(offsets.start);
            let index = window.spans.len();
            window.spans.push_back(Span {
                unit: offsets.clone(),
                delivery_count,
                ..Span::undelivered(offsets)
            });

            match DeliveryState::from_code(batch.delivery_state) {
                Some(state @ (DeliveryState::Acknowledged | DeliveryState::Archived)) => {
                    window.set(index, state);
                }
                Some(DeliveryState::Archiving) => {
                    // The cause is not stored. Below the limit, it must have been a rejection.
                    let is_rejected = delivery_count < config.delivery_limit;
                    window.discard(index, is_rejected);
                }
                Some(DeliveryState::Available | DeliveryState::Acquired) | None => {}
            }
        }

        window.settle();
        // These states came from the stored state, so they need no write.
        window.unstored = Vec::new();
        window.is_changed = false;
        window
    }

    /// The offset below which all records are finished.
    pub const fn start_offset(&self) -> i64 {
        self.start
    }

    fn end(&self) -> i64 {
        self.spans.back().map_or(self.start, |span| span.offsets.end)
    }

    /// The number of offsets by which the window may still grow.
    fn room(&self) -> i64 {
        self.config.width_max - (self.end() - self.start)
    }

    /// The offset that is delivered next, or `None` if the window is full and has none available.
    pub fn next_offset(&self) -> Option<i64> {
        if self.next < self.end() || self.room() > 0 { Some(self.next) } else { None }
    }

    /// The time at which [`Self::expire`] must be called.
    pub const fn next_deadline(&self) -> Option<Mono> {
        self.expiry
    }

    /// Whether [`Self::take_change`] has anything new.
    pub const fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// Returns all changes since the last call as one write, without its epochs.
    pub fn take_change(&mut self) -> ShareState {
        let mut change = ShareState {
            start_offset: self.start,
            // A gap that compaction has left can exceed the range of the field.
            delivery_complete_count: i32::try_from(self.complete).unwrap_or(i32::MAX),
            ..ShareState::default()
        };
        change.merge(&self.unstored);

        self.unstored.clear();
        self.is_changed = false;
        change
    }

    /// Ends the delivery attempts whose locks have timed out.
    pub fn expire(&mut self, now: Mono) {
        if self.expiry.is_some_and(|at| at <= now) {
            self.tally.expired += self.unlock(|_, until| until <= now);
        }
    }

    /// Releases the records of one member, or of all.
    pub fn release(&mut self, member: Option<&str>) {
        self.tally.released += self.unlock(|owner, _| member.is_none_or(|member| member == owner));
    }

    /// Fails the attempts whose lock owner and timeout are selected. Returns their number of
    /// offsets.
    fn unlock(&mut self, is_selected: impl Fn(&str, Mono) -> bool) -> u64 {
        let mut count = 0;
        self.expiry = None;
        for index in 0..self.spans.len() {
            let Some(Lock { owner, until }) = &self.spans[index].lock else { continue };
            if is_selected(owner, *until) {
                count += self.spans[index].width() as u64;
                self.fail_attempt(index);
            } else {
                self.expiry = earliest([self.expiry, Some(*until)]);
            }
        }

        self.settle();
        count
    }

    /// Drops the offsets that retention or DeleteRecords has removed from the log.
    pub fn skip_to(&mut self, log_start: i64) {
        if log_start > self.start {
            self.extend_to(log_start);
            self.archive_if(self.start..log_start, |state| !state.is_final());
            self.settle();
        }
    }

    /// Finishes the offsets of a [`DeadLetter`].
    pub fn archive(&mut self, offsets: Range<i64>) {
        self.archive_if(offsets, |state| state == DeliveryState::Archiving);
        self.settle();
    }

    fn archive_if(&mut self, offsets: Range<i64>, is_selected: fn(DeliveryState) -> bool) {
        for index in self.isolate(offsets) {
            if is_selected(self.spans[index].state) {
                self.set(index, DeliveryState::Archived);
            }
        }
    }

    fn extend_to(&mut self, end: i64) {
        if end > self.end() {
            self.spans.push_back(Span::undelivered(self.end()..end));
        }
    }

    /// The index of the first span that ends after `offset`.
    fn index_of(&self, offset: i64) -> usize {
        self.spans.partition_point(|span| span.offsets.end <= offset)
    }

    /// Splits spans at both ends of `offsets`, and returns the indexes of those in between.
    fn isolate(&mut self, offsets: Range<i64>) -> Range<usize> {
        self.split(offsets.start)..self.split(offsets.end)
    }

    /// Splits the span that contains `offset`, and returns the index of the first span from there
    /// on.
    fn split(&mut self, offset: i64) -> usize {
        let index = self.index_of(offset);
        let Some(span) = self.spans.get_mut(index).filter(|span| span.offsets.start < offset)
        else {
            return index;
        };

        let upper = Span { offsets: offset..span.offsets.end, ..span.clone() };
        span.offsets.end = offset;
        self.spans.insert(index + 1, upper);
        index + 1
    }

    fn lock(&mut self, index: usize, member: &Arc<str>, now: Mono) {
        let until = now.plus_ms(self.config.lock_ms);
        self.spans[index].lock = Some(Lock { owner: Arc::clone(member), until });
        self.expiry = earliest([self.expiry, Some(until)]);
    }

    /// Makes a span available again, or discards it if it has reached the delivery limit.
    fn fail_attempt(&mut self, index: usize) {
        if self.spans[index].delivery_count < self.config.delivery_limit {
            return self.set(index, DeliveryState::Available);
        }

        self.tally.exhausted += self.spans[index].width() as u64;
        let is_rejected = false;
        self.discard(index, is_rejected);
    }

    /// Archives a span, after writing it to the dead-letter topic if the group has one.
    fn discard(&mut self, index: usize, is_rejected: bool) {
        if !self.config.has_dead_letters {
            return self.set(index, DeliveryState::Archived);
        }

        let offsets = self.spans[index].offsets.clone();
        let delivery_count = self.spans[index].delivery_count;
        self.dead_letters.push(DeadLetter { offsets, delivery_count, is_rejected });
        self.set(index, DeliveryState::Archiving);
    }

    /// Gives a span that is not final a state that must be stored.
    fn set(&mut self, index: usize, state: DeliveryState) {
        let span = &mut self.spans[index];
        span.state = state;
        span.lock = None;
        if state.is_final() {
            self.complete += span.width();
        } else if span.is_available() {
            self.next = self.next.min(span.offsets.start);
        }

        self.is_changed = true;
        self.unstored.push(StateBatch {
            first_offset: span.offsets.start,
            last_offset: span.offsets.end - 1,
            delivery_state: state as i8,
            delivery_count: span.delivery_count,
        });
    }

    /// Advances the start offset and the next offset after a change.
    fn settle(&mut self) {
        while let Some(span) = self.spans.pop_front_if(|span| span.state.is_final()) {
            self.complete -= span.width();
            self.start = span.offsets.end;
        }

        // A write does not need the batches that the start offset has passed.
        while self.unstored.pop_if(|batch| batch.last_offset < self.start).is_some() {}

        let available =
            self.spans.range(self.index_of(self.next)..).find(|span| span.is_available());
        self.next = available.map_or(self.end(), |span| span.offsets.start);
    }

    /// Checks the window's invariants in debug builds. It visits every span.
    pub fn check_invariants(&self) {
        let mut end = self.start;
        for span in &self.spans {
            debug_assert!(span.offsets.start == end && span.width() > 0, "{span:?} after {end}");
            debug_assert_eq!(span.lock.is_some(), span.state == DeliveryState::Acquired);
            if let Some(lock) = &span.lock {
                debug_assert!(self.expiry.is_some_and(|expiry| expiry <= lock.until));
            }
            end = span.offsets.end;
        }

        let finished = self.spans.iter().filter(|span| span.state.is_final());
        debug_assert_eq!(self.complete, finished.map(Span::width).sum::<i64>());
        debug_assert!(self.spans.front().is_none_or(|first| !first.state.is_final()));

        let available = self.spans.iter().find(|span| span.is_available());
        debug_assert_eq!(self.next, available.map_or(end, |span| span.offsets.start));
    }
}

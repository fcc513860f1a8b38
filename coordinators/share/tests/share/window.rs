//! Acquisition, acknowledgements and locks.

use std::collections::BTreeMap;

use millrace_io::Mono;
use millrace_net::ErrorCode;
use millrace_net::messages::share_fetch::AcknowledgementBatch;
use millrace_net::share_fetch::Acknowledgement::{self, Accept, Reject, Release, Renew};
use millrace_share::{DeadLetter, Demand, LogBatch, ShareState, Window, WindowConfig};
use proptest::prelude::*;

use crate::state;

const CONFIG: WindowConfig = WindowConfig {
    lock_ms: 1000,
    delivery_limit: 5,
    width_max: 100,
    allows_renewal: true,
    has_dead_letters: false,
};
const ALL: Demand = Demand { records: 500, unit_size: 500, is_strict: false };

const fn exactly(records: i64) -> Demand {
    Demand { records, is_strict: true, ..ALL }
}

struct Rig {
    window: Window,
    log: Vec<LogBatch>,
    now: Mono,
}

impl Rig {
    /// `log` has the first and the last offset of each batch.
    fn new(stored: &ShareState, log: &[(i64, i64)]) -> Self {
        let batch = |(first, last): &(i64, i64)| LogBatch {
            offsets: *first..last + 1,
            bytes: 0..0,
            is_aborted: false,
        };
        Self {
            window: Window::new(CONFIG, stored),
            log: log.iter().map(batch).collect(),
            now: Mono(0),
        }
    }

    /// Returns the first offset, last offset and delivery count of each acquired range.
    fn fetch(&mut self, member: &str, demand: Demand) -> Vec<(i64, i64, i16)> {
        let acquired = self.window.acquire(self.now, &member.into(), demand, &self.log);
        self.window.check_invariants();
        acquired
            .iter()
            .map(|range| (range.first_offset, range.last_offset, range.delivery_count))
            .collect()
    }

    fn ack(
        &mut self,
        member: &str,
        first_offset: i64,
        last_offset: i64,
        kind: Acknowledgement,
    ) -> Result<(), ErrorCode> {
        let batch =
            AcknowledgementBatch { first_offset, last_offset, acknowledge_types: vec![kind as i8] };
        self.window.acknowledge(self.now, &member.into(), &[batch]).map_err(|error| error.code)
    }

    fn pass(&mut self, ms: u64) {
        self.now = self.now.plus_ms(ms);
        self.window.expire(self.now);
    }
}

#[test]
fn a_lock_times_out_unless_it_is_renewed() {
    let mut rig = Rig::new(&state(0, &[]), &[(0, 3)]);
    rig.fetch("a", ALL);

    // A lock lasts 1,000 ms.
    rig.pass(999);
    rig.ack("a", 1, 2, Renew).unwrap();
    assert!(rig.fetch("b", ALL).is_empty() && !rig.window.is_changed());

    rig.pass(1);
    assert_eq!(rig.ack("a", 0, 0, Accept), Err(ErrorCode::InvalidRecordState));
    assert_eq!(rig.fetch("b", ALL), [(0, 0, 2), (3, 3, 2)]);

    rig.pass(999);
    assert_eq!(rig.fetch("c", ALL), [(1, 2, 2)]);
}

/// #18696.
#[test]
fn holes_in_the_stored_state_are_delivered_and_hold_the_start_offset() {
    let mut rig = Rig::new(&state(0, &[(3, 4, 2, 1), (7, 8, 0, 2)]), &[(0, 9)]);
    assert_eq!(rig.window.start_offset(), 0);
    assert_eq!(rig.fetch("a", ALL), [(0, 2, 1), (5, 6, 1), (7, 8, 3), (9, 9, 1)]);

    rig.ack("a", 0, 2, Accept).unwrap();
    assert_eq!(rig.window.start_offset(), 5);
}

/// #21051.
#[test]
fn a_start_offset_inside_a_batch_is_respected_by_every_fetch() {
    let mut rig = Rig::new(&state(5, &[]), &[(0, 99)]);
    for first in [5, 10, 15] {
        assert_eq!(rig.fetch("a", exactly(5)), [(first, first + 4, 1)]);
        rig.ack("a", first, first + 4, Accept).unwrap();
    }
}

/// #20738.
#[test]
fn a_full_window_redelivers_only_what_the_read_returned() {
    let mut rig = Rig::new(&state(0, &[]), &[(0, 49), (50, 119), (120, 129)]);
    // The window's limit of 100 offsets is rounded up to the end of the second batch.
    assert_eq!(rig.fetch("a", ALL), [(0, 119, 1)]);
    assert_eq!(rig.window.next_offset(), None);

    rig.pass(1000);
    rig.log.truncate(1);
    assert_eq!(rig.fetch("b", ALL), [(0, 49, 2)]);
}

/// #21050.
#[test]
fn a_closing_session_releases_its_records_around_those_of_others() {
    let mut rig = Rig::new(&state(0, &[]), &[(0, 5)]);
    for member in ["a", "b", "a"] {
        rig.fetch(member, exactly(2));
    }

    rig.window.release(Some("a"));
    assert_eq!(rig.fetch("c", ALL), [(0, 1, 2), (4, 5, 2)]);
}

#[test]
fn compacted_and_aborted_offsets_do_not_fill_the_window() {
    let mut rig = Rig::new(&state(0, &[(0, 4, 0, 1)]), &[(1000, 1299), (1300, 1301), (9000, 9000)]);
    rig.log[0].is_aborted = true;

    assert_eq!(rig.fetch("a", ALL), [(1300, 1301, 1)]);
    rig.ack("a", 1300, 1301, Accept).unwrap();
    assert_eq!(rig.fetch("a", ALL), [(9000, 9000, 1)]);
}

#[test]
fn the_next_leader_resumes_an_unwritten_dead_letter() {
    let mut rig = Rig::new(&state(0, &[]), &[(0, 1)]);
    rig.window.config.has_dead_letters = true;
    rig.fetch("a", ALL);
    rig.ack("a", 0, 1, Reject).unwrap();

    let mut next = Window::new(rig.window.config, &rig.window.take_change());
    assert_eq!(
        next.dead_letters,
        [DeadLetter { offsets: 0..2, delivery_count: 1, is_rejected: true }]
    );
    assert_eq!((next.start_offset(), next.next_offset()), (0, Some(2)));

    next.archive(0..2);
    assert_eq!(next.start_offset(), 2);
}

proptest! {
    /// The window is compared with a model that tracks each offset, and is reloaded from its
    /// writes.
    #[test]
    fn each_record_is_delivered_until_it_is_finished(steps in prop::collection::vec((0..8, 1..40_i64), 0..80)) {
        let log: Vec<_> = (0..30).map(|batch| (batch * 7, batch * 7 + 6)).collect();
        let mut stored = state(0, &[]);
        let mut rig = Rig::new(&stored, &log);

        // The delivery counts of the offsets that are available, and of those that are held.
        let mut available: BTreeMap<i64, i16> = (0..210).map(|offset| (offset, 0)).collect();
        let mut held = BTreeMap::new();

        // Actions 0 to 2 fetch, 3 accepts, 4 to 6 release, and 7 reloads the window.
        for (action, number) in steps {
            if action < 3 {
                let demand = Demand { records: number, unit_size: 10, is_strict: action == 0 };
                let start = rig.window.start_offset();
                let acquired = rig.fetch("a", demand);
                prop_assert!(!acquired.is_empty() || available.range(..start + 100).next().is_none());
                for (first, last, count) in acquired {
                    for offset in first..=last {
                        prop_assert_eq!(available.pop_first(), Some((offset, count - 1)));
                        // The window can exceed its width of 100 by one batch of 7.
                        prop_assert!(offset < start + 107);
                        held.insert(offset, count);
                    }
                }
            } else if action < 7 {
                let kind = if action == 3 { Accept } else { Release };
                for (offset, count) in held.extract_if(.., |offset, _| offset % number < 9) {
                    rig.ack("a", offset, offset, kind).unwrap();
                    if kind == Release && count < 5 {
                        available.insert(offset, count);
                    }
                }
            } else {
                rig.window = Window::new(CONFIG, &stored);
                for (offset, count) in std::mem::take(&mut held) {
                    available.insert(offset, count - 1);
                }
            }

            rig.window.check_invariants();
            let change = rig.window.take_change();
            let lag = 210 - change.start_offset - i64::from(change.delivery_complete_count);
            prop_assert_eq!(lag, (available.len() + held.len()) as i64);
            stored.start_offset = change.start_offset;
            stored.merge(&change.batches);
        }
    }
}

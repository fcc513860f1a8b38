//! Runs the detector and an exclusion against two followers with given delays or rates.

use super::*;
use crate::image::{Image, Partition};
use crate::isr::FollowerFetch;

const DELAY_MS_MIN: u64 = 250;
const LAG_MS_MAX: u64 = 30_000;

fn partition(isr: &[i32]) -> Partition {
    Partition {
        index: 0,
        replicas: [1, 2, 3].map(BrokerId).to_vec(),
        directories: Vec::new(),
        isr: isr.iter().copied().map(BrokerId).collect(),
        removing_replicas: Vec::new(),
        adding_replicas: Vec::new(),
        eligible_leader_replicas: Vec::new(),
        last_known_elr: Vec::new(),
        leader: BrokerId(1),
        leader_recovery_state: 0,
        leader_epoch: 0,
        partition_epoch: 0,
    }
}

fn fetch(leading: &mut Leading, id: i32, offset: i64, end: i64, now_ms: u64) {
    let fetch = FollowerFetch { broker: BrokerId(id), broker_epoch: 1, offset, log_start: 0 };
    leading.on_fetch(fetch, end, now_ms);
}

/// Returns the reports of one minute with their times. The leader writes one record in each ms, and
/// `delays_ms` returns the delays of followers 2 and 3 at a time.
fn reports(isr: &[i32], delays_ms: impl Fn(u64) -> [u64; 2]) -> Vec<(u64, Late)> {
    let mut leading = Leading::new(BrokerId(1), &partition(isr), 0, 1);
    let mut detector = Detector::new(DELAY_MS_MIN);

    let mut reports = Vec::new();
    for now_ms in (1..=1_200).map(|tick| tick * TICK_MS) {
        let end = now_ms.cast_signed();
        for (id, delay_ms) in (2..).zip(delays_ms(now_ms)) {
            fetch(&mut leading, id, now_ms.saturating_sub(delay_ms).cast_signed(), end, now_ms);
        }

        let mut late = Vec::new();
        detector.observe(&mut leading, end, &[], &mut late);
        reports.extend(late.into_iter().map(|late| (now_ms, late)));
    }
    reports
}

/// Returns the first time at which a follower is late, and that follower.
fn first_late(delays_ms: impl Fn(u64) -> [u64; 2]) -> Option<(u64, i32)> {
    reports(&[1, 2, 3], delays_ms).first().map(|(now_ms, late)| (*now_ms, late.follower.0))
}

/// Returns the delay of a follower that stops for `length_ms` at `from_ms`.
fn stop(now_ms: u64, from_ms: u64, length_ms: u64) -> u64 {
    if (from_ms..from_ms + length_ms).contains(&now_ms) { now_ms - from_ms } else { 0 }
}

#[test]
fn follower_that_stops_is_late_after_the_minimum_delay() {
    assert_eq!(first_late(|now| [0, stop(now, 10_000, 600)]), Some((10_300, 3)));
    assert_eq!(first_late(|now| [0, stop(now, 10_000, 250)]), None);
}

#[test]
fn one_long_pause_is_one_delay() {
    let reports = reports(&[1, 2, 3], |now| [0, stop(now, 10_000, 8_000)]);
    let ends: Vec<_> = reports.iter().filter(|(_, late)| late.has_ended).collect();
    assert!(matches!(ends[..], [(18_000, _)]), "{ends:?}");
}

#[test]
fn follower_that_has_always_stuttered_is_late_once_its_usual_delay_is_known() {
    assert_eq!(first_late(|now| [stop(now % 2_000, 0, 600), 0]), Some((2_300, 2)));
}

#[test]
fn distant_follower_is_late_only_far_above_its_own_delay() {
    assert_eq!(first_late(|now| [0, 120 + stop(now, 10_000, 300)]), None);
    assert_eq!(first_late(|_| [0, 700]), None);
    assert!(first_late(|now| [0, 120 + stop(now, 10_000, 1_000)]).is_some());
}

#[test]
fn followers_that_are_slow_together_are_not_late() {
    assert_eq!(first_late(|now| [stop(now, 10_000, 600), stop(now, 10_000, 1_200)]), None);
}

#[test]
fn earlier_delays_and_a_steady_load_do_not_hide_a_pause() {
    let shared = |now| stop(now, 5_000, 2_000);
    let late = first_late(|now| [20 + shared(now), 20 + shared(now) + stop(now, 10_000, 600)]);
    assert_eq!(late, Some((10_250, 3)));
}

#[test]
fn only_follower_in_the_isr_is_never_late() {
    assert_eq!(reports(&[1, 3], |now| [0, stop(now, 10_000, 600)]), []);
}

/// What a minute of writes with an excluded follower has shown.
#[derive(Debug, Default)]
struct Paced {
    /// The longest time for which the high watermark has not moved.
    wait_ms: u64,
    /// The most committed records that the follower has lacked in the second half.
    lacking: i64,
}

/// Runs a producer that writes ten records in each ms while it has at most `window` unacknowledged ones.
/// Follower 3 fetches up to 5,000 records in a round, and `rate` returns its records per ms at a time.
fn paced(window: i64, rate: impl Fn(u64) -> i64) -> Paced {
    let mut leading = Leading::new(BrokerId(1), &partition(&[1, 2]), 0, 1);
    assert!(leading.exclude(&[SlowFollower { id: BrokerId(3), delays: 0 }], 2, 1));

    let image = Image::empty();
    let mut end = 0;
    let mut committed = 0;
    let mut moved_ms = 1;
    let mut reached = 0;
    let mut received = 0;
    let mut requested = 0;
    let mut paced = Paced::default();
    for now_ms in 2..60_000 {
        end = (end + 10).min(committed + window);
        fetch(&mut leading, 2, end, end, now_ms);
        received = (received + rate(now_ms)).min(requested);
        if received == requested && rate(now_ms) > 0 {
            reached = received;
            requested = end.min(reached + 5_000);
            fetch(&mut leading, 3, reached, end, now_ms);
        }

        let lag = LagCheck { now_ms, lag_ms_max: LAG_MS_MAX };
        leading.pace_excluded(end, lag);
        let high_watermark = leading.high_watermark(&image, end, 2, lag).unwrap();
        if high_watermark > committed {
            committed = high_watermark;
            moved_ms = now_ms;
        }
        paced.wait_ms = paced.wait_ms.max(now_ms - moved_ms);
        if now_ms > 30_000 {
            paced.lacking = paced.lacking.max(committed - reached);
        }
    }
    paced
}

#[test]
fn follower_that_stutters_or_stops_delays_no_producer() {
    assert_eq!(paced(100, |now| if now % 2_000 < 600 { 0 } else { 100 }).wait_ms, 0);
    assert_eq!(paced(100, |now| if now < 5_000 { 100 } else { 0 }).wait_ms, 0);
}

#[test]
fn follower_that_stays_too_slow_lacks_only_what_it_copies_in_a_few_seconds() {
    for rate in [1, 2, 5, 9] {
        let paced = paced(100, |now| if now < 5_000 { 100 } else { rate });
        assert!(paced.lacking <= 3_000 * rate && paced.wait_ms <= 3_000, "{rate}: {paced:?}");
    }
}

#[test]
fn follower_that_producers_without_a_window_outrun_stops_delaying_consumers() {
    assert!(paced(i64::MAX / 2, |_| 1).lacking > 500_000);
}

//! Runs the detector against two followers, each of which has a given delay at a given time.

use super::*;
use crate::image::Partition;
use crate::isr::FollowerFetch;

const DELAY_MS_MIN: u64 = 250;

/// What happens at one moment. The leader writes one record in each ms.
#[derive(Clone, Copy, Default)]
struct Moment {
    /// The delays of followers 2 and 3.
    delays_ms: [u64; 2],
    own_delay_ms: u64,
    bytes: u64,
}

/// Returns the first time within a minute at which a follower is late, and that follower.
fn first_late(moment_at: impl Fn(u64) -> Moment) -> Option<(u64, i32)> {
    first_late_among(&[1, 2, 3], &[], moment_at)
}

/// Like [`first_late`], with this ISR and these followers that are already slow.
fn first_late_among(
    isr: &[i32],
    slow: &[BrokerId],
    moment_at: impl Fn(u64) -> Moment,
) -> Option<(u64, i32)> {
    let partition = Partition {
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
    };
    let mut leading = Leading::new(BrokerId(1), &partition, 0, 1);
    let mut detector = Detector::default();

    (1..=1_200).map(|tick| tick * TICK_MS).find_map(|now_ms| {
        let moment = moment_at(now_ms);
        let end = i64::try_from(now_ms).unwrap();
        for (id, delay_ms) in (2..).zip(moment.delays_ms) {
            let offset = i64::try_from(now_ms.saturating_sub(delay_ms)).unwrap();
            let fetch =
                FollowerFetch { broker: BrokerId(id), broker_epoch: 1, offset, log_start: 0 };
            leading.on_fetch(fetch, end, now_ms);
        }

        detector.begin_tick(now_ms, moment.own_delay_ms, moment.bytes);
        detector.observe(&mut leading, end, DELAY_MS_MIN);
        detector.end_tick(slow, DELAY_MS_MIN).first().map(|late| (now_ms, late.follower.0))
    })
}

/// Returns the delay of a follower that stops for `length_ms` at `from_ms`.
fn stop(now_ms: u64, from_ms: u64, length_ms: u64) -> u64 {
    if (from_ms..from_ms + length_ms).contains(&now_ms) { now_ms - from_ms } else { 0 }
}

fn delays(delays_ms: [u64; 2]) -> Moment {
    Moment { delays_ms, ..Moment::default() }
}

#[test]
fn follower_that_stops_is_late_after_the_minimum_delay() {
    assert_eq!(first_late(|now| delays([0, stop(now, 10_000, 600)])), Some((10_300, 3)));
    assert_eq!(first_late(|now| delays([0, stop(now, 10_000, 250)])), None);
}

#[test]
fn follower_that_has_always_stuttered_is_late_once_its_usual_delay_is_known() {
    assert_eq!(first_late(|now| delays([stop(now % 2_000, 0, 600), 0])), Some((4_300, 2)));
}

#[test]
fn follower_that_has_just_started_is_not_late() {
    assert_eq!(first_late(|now| delays([0, stop(now, 1_000, 900)])), None);
}

#[test]
fn distant_follower_is_late_only_far_above_its_own_delay() {
    assert_eq!(first_late(|now| delays([0, 80 + stop(now, 10_000, 450)])), None);
    assert_eq!(first_late(|_| delays([0, 700])), None);
    assert!(first_late(|now| delays([0, 80 + stop(now, 10_000, 1_000)])).is_some());
}

#[test]
fn followers_that_are_slow_together_are_not_late() {
    assert_eq!(first_late(|now| delays([stop(now, 10_000, 600), stop(now, 10_000, 1_200)])), None);
    assert_eq!(first_late(|now| delays([stop(now, 8_000, 240), stop(now, 10_000, 500)])), None);
}

#[test]
fn follower_on_a_host_that_delays_every_round_may_pause_for_longer() {
    assert_eq!(first_late(|now| delays([20, 20 + stop(now, 10_000, 800)])), None);
    assert!(first_late(|now| delays([20, 20 + stop(now, 10_000, 1_500)])).is_some());
}

#[test]
fn busy_host_explains_no_series_of_pauses_of_one_follower() {
    let every = |period_ms, now: u64| 20 + stop(now % period_ms, 1_000, 600);

    let (late_ms, follower) = first_late(|now| delays([20, every(4_000, now)])).unwrap();
    assert_eq!((late_ms / 4_000, follower), (3, 3), "the fourth pause is one too many");
    assert_eq!(first_late(|now| delays([20, every(12_000, now)])), None);
    assert_eq!(first_late(|now| delays([every(4_000, now + 2_000), every(4_000, now)])), None);
}

#[test]
fn leader_that_was_paused_blames_no_follower() {
    let moment = |now| Moment {
        own_delay_ms: if now == 10_000 { 600 } else { 0 },
        ..delays([0, stop(now, 10_000, 1_200)])
    };
    assert_eq!(first_late(moment), None);
}

#[test]
fn slow_follower_must_stay_well_below_its_limit() {
    // The leader's own delay raises the limit to 600 ms.
    let is_late = |slow: &[BrokerId], length_ms| {
        let moment =
            |now| Moment { own_delay_ms: 200, ..delays([0, stop(now, 10_000, length_ms)]) };
        first_late_among(&[1, 2, 3], slow, moment).is_some()
    };

    assert!(!is_late(&[], 500));
    assert!(is_late(&[BrokerId(3)], 500));
    assert!(!is_late(&[BrokerId(3)], 300));
}

#[test]
fn delay_that_all_followers_share_keeps_none_slow() {
    let moment = |now| delays([stop(now, 10_000, 600); 2]);
    assert_eq!(first_late_among(&[1, 2, 3], &[BrokerId(3)], moment), None);
}

#[test]
fn follower_has_time_to_copy_a_burst() {
    let moment = |now| Moment {
        bytes: if now == 10_000 { 10_000_000 } else { 0 },
        ..delays([0, stop(now, 10_000, 1_200)])
    };
    assert_eq!(first_late(moment), None);
}

#[test]
fn only_follower_in_the_isr_stays_slow_but_does_not_become_slow() {
    let moment = |now| delays([0, stop(now, 10_000, 600)]);
    assert_eq!(first_late_among(&[1, 3], &[BrokerId(3)], moment), Some((10_300, 3)));
    assert_eq!(first_late_among(&[1, 3], &[], moment), None);
}

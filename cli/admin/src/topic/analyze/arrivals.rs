//! Estimates when each sampled batch arrived.

use std::collections::BTreeMap;

use millrace_replication::random::Random;

/// Timestamps are not arrival times if they span this many times the duration of the arrivals.
const SPAN_FACTOR_MAX: f64 = 1.25;
/// Some senders round to seconds if one of this many timestamps is whole. By chance, one of 1,000 is.
const ROUNDED_PARTS: usize = 20;

/// Returns the ascending arrival times of a partition's batches, in ms from an arbitrary origin.
/// `observed_ms` is the time that the batches took at the observed rate.
///
/// Timestamps are preferred, because they show bursts. They are sorted, because the producers'
/// clocks differ. If they contradict the observation, as those of a backlog do, the batches are
/// spread evenly.
pub(super) fn estimate(timestamps: &[i64], observed_ms: Option<f64>) -> Option<Vec<f64>> {
    let first = *timestamps.iter().min()?;
    let last = *timestamps.iter().max()?;
    let count = timestamps.len();

    let (whole, exact): (Vec<i64>, Vec<i64>) = timestamps.iter().partition(|ms| *ms % 1_000 == 0);
    let is_rounded = whole.len() > (count / ROUNDED_PARTS).max(1);
    let rounding_ms = if is_rounded { 1e3 } else { 0.0 };
    let is_plausible = first > 0
        && observed_ms.is_none_or(|ms| (last - first) as f64 <= ms * SPAN_FACTOR_MAX + rounding_ms);
    if !is_plausible {
        let step_ms = observed_ms? / count as f64;
        return Some((0..count).map(|position| step_ms * position as f64).collect());
    }

    let mut arrivals = timestamps.to_vec();
    if is_rounded {
        arrivals = [exact, spread(&whole, observed_ms)].concat();
    }
    arrivals.sort_unstable();
    Some(arrivals.iter().map(|ms| (ms - first) as f64).collect())
}

/// Gives each whole second, such as rsyslog's, a random fraction, as independent senders would have.
#[expect(clippy::cast_possible_truncation, reason = "a width is at most 1,000 ms")]
fn spread(timestamps: &[i64], observed_ms: Option<f64>) -> Vec<i64> {
    let mut counts: BTreeMap<i64, usize> = BTreeMap::new();
    for second in timestamps {
        *counts.entry(*second).or_default() += 1;
    }
    let observed_per_ms = observed_ms.map_or(0.0, |ms| timestamps.len() as f64 / ms);
    let per_ms = counts.values().map(|count| *count as f64 / 1e3).fold(observed_per_ms, f64::max);

    let mut random = Random::new(timestamps.len() as u64);
    let mut arrivals = Vec::with_capacity(timestamps.len());
    for (position, (&second, &count)) in counts.iter().enumerate() {
        // The sample has only the end of its first second, and the start of its last one.
        let is_partial = position == 0 || position + 1 == counts.len();
        let width_ms = if is_partial { (count as f64 / per_ms).max(1.0) as u64 } else { 1_000 };
        let start_ms = if position == 0 { 1_000 - width_ms } else { 0 };

        let fractions = (0..count).map(|_| start_ms + random.u64() % width_ms);
        arrivals.extend(fractions.map(|ms| second.saturating_add_unsigned(ms)));
    }
    arrivals
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_give_the_arrivals_unless_the_observation_contradicts_them() {
        let even = Some(vec![0.0, 30.0, 60.0]);
        assert_eq!(estimate(&[12, 10, 90], Some(90.0)), Some(vec![0.0, 2.0, 80.0]));
        assert_eq!(estimate(&[10, 5_000, 9_000], Some(90.0)), even);
        assert_eq!(estimate(&[i64::MIN, -1, i64::MAX], Some(90.0)), even);
        assert_eq!(estimate(&[-1; 3], None), None);
    }

    #[test]
    fn whole_seconds_are_spread_over_the_time_that_the_sample_covers() {
        for (real, observed_ms) in
            [(1_800..4_300, None), (1_900..2_200, Some(300.0)), (1_100..1_400, Some(300.0))]
        {
            let rounded: Vec<_> = real.map(|ms: i64| ms - ms % 1_000).collect();
            let arrivals = estimate(&rounded, observed_ms).unwrap();
            for (position, ms) in arrivals.iter().enumerate() {
                assert!((ms - arrivals[0] - position as f64).abs() < 60.0, "{position}: {ms}");
            }
        }
    }
}

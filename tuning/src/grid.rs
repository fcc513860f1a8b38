//! Evaluates a search by measuring all combinations and comparing the best one with the search's
//! result.
//!
//! A single measurement of each would select the luckiest. The better half is therefore measured
//! again repeatedly until one combination is left. That one and the search's result are then
//! measured again in pairs.

use anyhow::Result;
use millrace_load::rng::Rng;
use millrace_load::stats::{Estimate, estimate};

use crate::search::{Knob, SearchResult, combinations, settings, shuffle};

/// The comparison of a search with an exhaustive one.
#[derive(Clone, Debug)]
pub struct Graded {
    /// The best combination, as `name=value` settings.
    pub best: Vec<String>,
    /// The number of combinations.
    pub combinations: usize,
    /// The number of measurements needed to find the best one.
    pub measured: usize,
    /// The cost of the best combination relative to the search's result. A value of 1 means that
    /// they are equally good.
    pub reached: Estimate,
    /// The cost of the search's result relative to the defaults.
    pub over_defaults: Estimate,
}

/// The final comparison has this many pairs of measurements.
const PAIRS: usize = 60;

/// Compares a search's result with the best of all combinations. `measure` is as for
/// [`crate::search`].
pub fn grade(
    knobs: &[Knob],
    result: &SearchResult,
    mut measure: impl FnMut(&[String]) -> Result<f64>,
) -> Result<Graded> {
    // Each candidate has the sum of the logarithms of its costs.
    let mut candidates: Vec<_> =
        combinations(knobs).iter().map(|levels| (settings(knobs, levels), 0.0)).collect();
    let combinations = candidates.len();
    let mut measured = 0;
    let mut rng = Rng::new(2);
    // A single measurement would select the luckiest candidate, so the better half is measured
    // again until one is left.
    while candidates.len() > 1 {
        shuffle(&mut candidates, &mut rng);
        for (settings, sum) in &mut candidates {
            *sum += measure(settings)?.ln();
        }
        measured += candidates.len();
        candidates.sort_by(|(_, one), (_, other)| f64::total_cmp(one, other));
        candidates.truncate(candidates.len().div_ceil(2));
    }
    let (best, _) = candidates.swap_remove(0);

    // Costs are relative to the defaults, so those need no measurement.
    let mut cost =
        |settings: &[String]| if settings.is_empty() { Ok(1.0) } else { measure(settings) };
    // `reached` has the cost of the best combination, relative to that of the search's result.
    let mut reached = Vec::new();
    let mut over_defaults = Vec::new();
    for _ in 0..PAIRS {
        let result_cost = cost(&result.settings)?;
        reached.push(if best == result.settings { 1.0 } else { cost(&best)? / result_cost });
        over_defaults.push(result_cost);
    }

    let reached = estimate(&reached);
    let over_defaults = estimate(&over_defaults);
    Ok(Graded { best, combinations, measured, reached, over_defaults })
}

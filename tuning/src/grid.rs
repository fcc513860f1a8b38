//! Evaluates a search by measuring all combinations and comparing the best one with the search's
//! result.
//!
//! A single measurement of each would select the luckiest. The better half is therefore measured
//! again repeatedly until one combination is left. That one and the search's result are then
//! measured again in pairs.

use anyhow::Result;
use millrace_bench::load::Noise;
use millrace_bench::stats::{Estimate, estimate};

use crate::search::{Found, Knob, combinations, settings, shuffle};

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

/// Pairs of the last comparison.
const PAIRS: usize = 60;

/// Compares a search's result with the best of all combinations. `measure` is as for
/// [`crate::search`].
pub fn grade(
    knobs: &[Knob],
    found: &Found,
    mut measure: impl FnMut(&[String]) -> Result<f64>,
) -> Result<Graded> {
    // Each with the sum of the logarithms of its costs.
    let mut left: Vec<_> =
        combinations(knobs).iter().map(|it| (settings(knobs, it), 0.0)).collect();
    let (combinations, mut measured, mut noise) = (left.len(), 0, Noise::new(2));
    while left.len() > 1 {
        shuffle(&mut left, &mut noise);
        for (settings, sum) in &mut left {
            *sum += measure(settings)?.ln();
        }
        measured += left.len();
        left.sort_by(|(_, one), (_, other)| f64::total_cmp(one, other));
        left.truncate(left.len().div_ceil(2));
    }
    let (best, _) = left.swap_remove(0);
    let mut cost =
        |settings: &[String]| if settings.is_empty() { Ok(1.0) } else { measure(settings) };
    let (mut reached, mut over_defaults) = (Vec::new(), Vec::new());
    for _ in 0..PAIRS {
        let of_found = cost(&found.settings)?;
        reached.push(if best == found.settings { 1.0 } else { cost(&best)? / of_found });
        over_defaults.push(of_found);
    }
    let (reached, over_defaults) = (estimate(&reached), estimate(&over_defaults));
    Ok(Graded { best, combinations, measured, reached, over_defaults })
}

//! How good a search was: all combinations are measured, and the best of them is held against what it found.
//!
//! One measurement of each would name the luckiest. So the better half is measured again, and so on until one is left;
//! that one and what was found are then measured anew, in pairs.

use anyhow::Result;
use millrace_bench::load::Noise;
use millrace_bench::stats::{Estimate, estimate};

use crate::search::{Found, Knob, combinations, settings, shuffle};

/// A search beside all combinations.
#[derive(Clone, Debug)]
pub struct Graded {
    /// The best of them, as `name=value`.
    pub best: Vec<String>,
    /// How many there are.
    pub combinations: usize,
    /// Measurements until the best was known.
    pub measured: usize,
    /// Its cost over that of what the search found: 1 where that is as good.
    pub reached: Estimate,
    /// The cost of what the search found over that of the defaults.
    pub over_defaults: Estimate,
}

/// Pairs of the last comparison.
const PAIRS: usize = 60;

/// See the file's head.
///
/// - `measure`: as for [`crate::search`].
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

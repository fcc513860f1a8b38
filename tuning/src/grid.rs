//! How good a search was: all combinations are measured, and the best of them is held against what it found.
//!
//! One measurement of each would name the luckiest. So the better half is measured again, and so on until one is left;
//! that one and what was found are then measured anew, in pairs.

use anyhow::Result;
use millrace_bench::load::Noise;
use millrace_bench::stats::{Estimate, median};

use crate::search::{Found, Knob, cost_ratio, settings, shuffle};
use crate::verify::Cost;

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

/// Measurements to each side of one that say how fast the machine was then.
const NEIGHBOURS: usize = 12;
/// Pairs of the last two comparisons.
const PAIRS: usize = 60;

/// See the file's head.
///
/// - `measure`: as for [`crate::search`].
pub fn grade(
    knobs: &[Knob],
    found: &Found,
    mut measure: impl FnMut(&[String]) -> Result<Cost>,
) -> Result<Graded> {
    // Each with the sum of what it has cost more than its neighbours, as logarithms.
    let mut left: Vec<(Vec<usize>, f64)> = vec![(Vec::new(), 0.0)];
    for knob in knobs {
        let with = |(levels, _): &(Vec<usize>, f64)| {
            (0..=knob.values.len())
                .map(|level| ([&levels[..], &[level]].concat(), 0.0))
                .collect::<Vec<_>>()
        };
        left = left.iter().flat_map(with).collect();
    }
    let (combinations, mut measured, mut noise) = (left.len(), 0, Noise::new(2));
    while left.len() > 1 {
        shuffle(&mut left, &mut noise);
        let costs =
            left.iter().map(|(levels, _)| Ok(measure(&settings(knobs, levels))?.of_both().ln()));
        let costs = costs.collect::<Result<Vec<f64>>>()?;
        for (at, (_, sum)) in left.iter_mut().enumerate() {
            let around = at.saturating_sub(NEIGHBOURS)..costs.len().min(at + NEIGHBOURS + 1);
            *sum += costs[at] - median(&costs[around]);
        }
        measured += left.len();
        left.sort_by(|(_, one), (_, other)| one.total_cmp(other));
        left.truncate(left.len().div_ceil(2));
    }
    let best = settings(knobs, &left[0].0);
    let mut ratio = |with: &[String], over: &[String]| {
        let same = Estimate { median: 1.0, low: 1.0, high: 1.0 };
        if with == over { Ok(same) } else { cost_ratio(with, over, PAIRS, &mut measure) }
    };
    let (reached, over_defaults) = (ratio(&best, &found.settings)?, ratio(&found.settings, &[])?);
    Ok(Graded { best, combinations, measured, reached, over_defaults })
}

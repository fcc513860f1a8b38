//! Finds cheaper settings for a workload without trying every combination.
//!
//! The first measurements use random values for all settings. Each later one uses the most
//! promising combination according to the model in `surface.rs`: one that looks good, or one that
//! is still uncertain. The final choice is measured again and must beat the defaults, or the
//! defaults are kept.

use anyhow::Result;
use millrace_load::rng::Rng;
use millrace_load::stats::{Estimate, estimate};

use crate::surface::{Levels, Prediction, Surface};

/// A setting and its candidate values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Knob {
    /// The name in `server.properties`.
    pub name: &'static str,
    /// The candidates other than the default.
    pub values: Vec<String>,
}

/// The best value of a setting, compared with its default.
#[derive(Clone, Debug)]
pub struct Step {
    /// The name of the setting.
    pub name: &'static str,
    /// The best value.
    pub value: String,
    /// The cost with this value relative to the default, with the other chosen settings applied.
    pub ratio: Estimate,
    /// Whether the value was chosen.
    pub is_kept: bool,
}

/// The result of a search.
#[derive(Clone, Debug)]
pub struct SearchResult {
    /// The settings that help, as `name=value`. The list is empty if the defaults are as good.
    pub settings: Vec<String>,
    /// The result for each setting.
    pub steps: Vec<Step>,
    /// The cost with all chosen settings, relative to the defaults.
    pub ratio: Estimate,
    /// The number of measurements.
    pub measured: usize,
}

/// The number of random combinations. It is a multiple of 2 and 3, the usual numbers of values.
const RANDOM_RUNS: usize = 18;
/// The number of measurements that the model chooses.
const GUIDED_RUNS: usize = 70;
/// The number of measurements of the final choice.
const CONFIRMING_RUNS: usize = 8;
/// The search assumes that a combination may be this many standard errors better than predicted.
const OPTIMISM_ERRORS: f64 = 2.0;
/// A value must save this share of the cost to be worth setting.
const SHARE_MIN: f64 = 0.005;

/// Searches for the cheapest settings. `measure` runs the workload once with the given `name=value`
/// settings and returns its cost relative to the defaults.
pub fn search(
    knobs: &[Knob],
    mut measure: impl FnMut(&[String]) -> Result<f64>,
) -> Result<SearchResult> {
    let counts: Vec<usize> = knobs.iter().map(|knob| knob.values.len()).collect();
    // Random combinations initialize the cost model, which then guides the further runs.
    let mut surface = Surface::new(&counts);
    let candidates = combinations(knobs);
    for levels in random_combinations(&counts) {
        surface.add(&levels, measure(&settings(knobs, &levels))?);
    }

    for round in 0..GUIDED_RUNS {
        // The uncertainty is relative to the best combination so far, so that is measured too.
        let best = predicted_best(&surface, &candidates);
        let optimistic_cost = |levels: &Levels| {
            let Prediction { mean, error } = surface.predict(levels, best);
            mean - OPTIMISM_ERRORS * error
        };
        let repeats_best = round % 4 == 3;
        let levels = if repeats_best { best } else { min_by_score(&candidates, optimistic_cost) };
        surface.add(levels, measure(&settings(knobs, levels))?);
    }

    let best = predicted_best(&surface, &candidates);
    let steps =
        knobs.iter().enumerate().filter_map(|(index, knob)| step(&surface, best, index, knob));
    let mut result = SearchResult {
        settings: settings(knobs, best),
        steps: steps.collect(),
        ratio: Estimate { median: 1.0, low: 1.0, high: 1.0 },
        measured: RANDOM_RUNS + GUIDED_RUNS,
    };

    if !result.settings.is_empty() {
        let ratios = (0..CONFIRMING_RUNS).map(|_| measure(&result.settings));
        result.ratio = estimate(&ratios.collect::<Result<Vec<f64>>>()?);
        result.measured += CONFIRMING_RUNS;
        // The search has already shown a gain. Requiring significance from these few
        // measurements would discard small gains.
        if result.ratio.median >= 1.0 {
            result.settings.clear();
        }
    }
    Ok(result)
}

/// Returns all combinations, starting with the defaults.
pub(crate) fn combinations(knobs: &[Knob]) -> Vec<Levels> {
    let mut prefixes: Vec<Levels> = vec![Vec::new()];
    for knob in knobs {
        let mut longer = Vec::new();
        for prefix in &prefixes {
            longer.extend((0..=knob.values.len()).map(|level| [&prefix[..], &[level]].concat()));
        }
        prefixes = longer;
    }
    prefixes
}

/// Returns random combinations in which each value of a setting occurs equally often.
/// `counts` has the number of non-default values of each setting.
fn random_combinations(counts: &[usize]) -> Vec<Levels> {
    let mut rows = vec![Vec::new(); RANDOM_RUNS];
    let mut rng = Rng::new(1);
    for count in counts {
        for (row, level) in rows.iter_mut().zip((0..=*count).cycle()) {
            row.push(level);
        }
        // Shuffling the rows makes the next setting's values independent of those so far.
        shuffle(&mut rows, &mut rng);
    }
    rows
}

/// Returns the best combination according to the model, with a penalty for each changed setting.
fn predicted_best<'a>(surface: &Surface, candidates: &'a [Levels]) -> &'a Levels {
    min_by_score(candidates, |levels| {
        let changed = levels.iter().filter(|level| **level > 0).count();
        let defaults = &[];
        surface.predict(levels, defaults).mean + SHARE_MIN * changed as f64
    })
}

fn min_by_score(candidates: &[Levels], score: impl Fn(&Levels) -> f64) -> &Levels {
    let scores = candidates.iter().map(|levels| (score(levels), levels));
    let lowest = scores.min_by(|(a, _), (b, _)| a.total_cmp(b));
    let (_, levels) = lowest.expect("there are the defaults");
    levels
}

/// Estimates the effect of the best value of the knob at `index`, with the other knobs as `chosen`.
/// Returns `None` for a knob without values.
fn step(surface: &Surface, chosen: &[usize], index: usize, knob: &Knob) -> Option<Step> {
    // Level 0 is the default, and the model predicts the logarithm of the cost ratio.
    let with = |level: usize| [&chosen[..index], &[level], &chosen[index + 1..]].concat();
    let predictions = (1..).map(|level| surface.predict(&with(level), &with(0)));
    let values = knob.values.iter().zip(predictions);
    let (value, Prediction { mean, error }) =
        values.min_by(|(_, a), (_, b)| a.mean.total_cmp(&b.mean))?;

    // These are the bounds of the 95 % confidence interval.
    let margin = 1.96 * error;
    let ratio =
        Estimate { median: mean.exp(), low: (mean - margin).exp(), high: (mean + margin).exp() };
    Some(Step { name: knob.name, value: value.clone(), ratio, is_kept: chosen[index] > 0 })
}

/// Returns `name=value` for each knob that is not at its default.
pub(crate) fn settings(knobs: &[Knob], levels: &[usize]) -> Vec<String> {
    let set = |(knob, level): (&Knob, &usize)| {
        Some(format!("{}={}", knob.name, knob.values[level.checked_sub(1)?]))
    };
    knobs.iter().zip(levels).filter_map(set).collect()
}

/// Shuffles with the Fisher-Yates algorithm.
pub(crate) fn shuffle<T>(items: &mut [T], rng: &mut Rng) {
    for index in (1..items.len()).rev() {
        let other = usize::try_from(rng.below(index as u64 + 1)).expect("below a length");
        items.swap(index, other);
    }
}

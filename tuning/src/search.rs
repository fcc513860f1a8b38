//! Finds settings that cost less for some work, without trying all of them together.
//!
//! Each measurement sets all settings at once, drawn so that within a block every value comes equally often. What a
//! value brings is then worked out from all measurements, as a factor by itself. So each value is measured dozens of times
//! by few runs, and a drift of the machine goes with the block. Halfway, values that are plainly bad are dropped. A
//! setting may have looked good only because it makes one of those harmless, so where the halves disagree the second
//! counts. In the end the whole choice has to beat the defaults, or these stay.

use anyhow::Result;
use millrace_bench::load::Noise;
use millrace_bench::stats::{Estimate, estimate, median};

use crate::verify::Cost;

/// A setting and what it may be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Knob {
    /// Its name in `server.properties`.
    pub name: &'static str,
    /// Values beside the default.
    pub values: Vec<String>,
}

/// The best value of a setting beside its default.
#[derive(Clone, Debug)]
pub struct Step {
    /// The setting.
    pub name: &'static str,
    /// The value.
    pub value: String,
    /// The cost with it over that without.
    pub ratio: Estimate,
    /// Whether it was chosen.
    pub is_kept: bool,
}

/// What a search has found.
#[derive(Clone, Debug)]
pub struct Found {
    /// The settings that help, as `name=value`. None if the defaults are as good.
    pub settings: Vec<String>,
    /// One for each setting.
    pub steps: Vec<Step>,
    /// The cost with all of them over that of the defaults.
    pub ratio: Estimate,
    /// How often the work was done.
    pub measured: usize,
}

/// One measurement.
struct Trial {
    /// Of each knob: 0 for the default, else the number of a value from 1.
    levels: Vec<usize>,
    log_cost: f64,
}

/// What a level adds to the logarithm of the cost, beside the default, and the standard error of that.
#[derive(Clone, Copy, Default)]
struct Effect {
    mean: f64,
    error: f64,
}

impl Effect {
    /// Together with a later measurement of it, each by how exact it is; the later one alone if they disagree.
    fn then(self, later: Self) -> Self {
        let error = self.error.hypot(later.error);
        if (self.mean - later.mean).abs() >= DISAGREEING_ERRORS * error {
            return later;
        }
        let mean = self.mean + (later.mean - self.mean) * (self.error / error).powi(2);
        Self { mean, error: self.error * later.error / error }
    }
}

/// Measurements of a block: a multiple of two and three, as most settings have so many values.
const BLOCK: usize = 6;
/// Blocks before values are dropped, and as many behind that.
const BLOCKS: usize = 6;
/// Pairs in which the choice is held against the defaults.
const PAIRS: usize = 12;
/// A value has to bring so much to be worth a line in a file.
const SHARE_MIN: f64 = 0.01;
/// Standard errors by which a value has to be better to be kept, and worse than the best to be dropped.
const KEPT_ERRORS: f64 = 1.0;
const DROPPED_ERRORS: f64 = 2.0;
/// Standard errors from which on two measurements of one effect are not of the same thing.
const DISAGREEING_ERRORS: f64 = 2.0;
/// Passes over the measurements until the effects have settled.
const PASSES: usize = 30;

/// Searches.
///
/// - `measure`: does the work once with some settings, `name=value`, and tells what that cost.
pub fn search(knobs: &[Knob], mut measure: impl FnMut(&[String]) -> Result<Cost>) -> Result<Found> {
    let mut noise = Noise::new(1);
    let mut alive: Vec<Vec<usize>> =
        knobs.iter().map(|knob| (0..=knob.values.len()).collect()).collect();
    let mut effects = fit(knobs, &half(knobs, &alive, &mut noise, &mut measure)?);
    for (levels, effects) in alive.iter_mut().zip(&effects) {
        let least = effects.iter().map(|it| it.mean).fold(0.0, f64::min);
        let error = effects.iter().map(|it| it.error).fold(0.0, f64::max);
        // The default stays: all others are told by it.
        levels.retain(|at| *at == 0 || effects[*at].mean <= least + DROPPED_ERRORS * error);
    }
    let later = fit(knobs, &half(knobs, &alive, &mut noise, &mut measure)?);
    for ((levels, effects), later) in alive.iter().zip(&mut effects).zip(later) {
        for level in levels {
            effects[*level] = effects[*level].then(later[*level]);
        }
    }
    let steps: Vec<Step> =
        knobs.iter().zip(&effects).filter_map(|(knob, it)| step(knob, it)).collect();
    let kept = steps.iter().filter(|step| step.is_kept);
    let mut chosen: Vec<String> =
        kept.map(|step| format!("{}={}", step.name, step.value)).collect();
    let mut ratio = Estimate { median: 1.0, low: 1.0, high: 1.0 };
    let mut measured = 2 * BLOCKS * BLOCK;
    if !chosen.is_empty() {
        ratio = cost_ratio(&chosen, &[], PAIRS, &mut measure)?;
        measured += 2 * PAIRS;
        // Each has shown its gain already. Asking these few pairs for a proof would throw gains of a tenth away.
        if ratio.median >= 1.0 {
            chosen.clear();
        }
    }
    Ok(Found { settings: chosen, steps, ratio, measured })
}

/// Half of the measurements, with each knob's levels drawn from `alive`.
fn half(
    knobs: &[Knob],
    alive: &[Vec<usize>],
    noise: &mut Noise,
    measure: &mut impl FnMut(&[String]) -> Result<Cost>,
) -> Result<Vec<Trial>> {
    let mut trials = Vec::new();
    for _ in 0..BLOCKS {
        let columns: Vec<Vec<usize>> = alive.iter().map(|levels| column(levels, noise)).collect();
        for row in 0..BLOCK {
            let levels: Vec<usize> = columns.iter().map(|column| column[row]).collect();
            let log_cost = measure(&settings(knobs, &levels))?.of_both().ln();
            trials.push(Trial { levels, log_cost });
        }
    }
    Ok(trials)
}

/// The cost with some settings over that with others; each pair in another order than the one before.
pub(crate) fn cost_ratio(
    with: &[String],
    over: &[String],
    pairs: usize,
    measure: &mut impl FnMut(&[String]) -> Result<Cost>,
) -> Result<Estimate> {
    let mut ratios = Vec::new();
    for pair in 0..pairs {
        let mut costs = [0.0; 2];
        for side in if pair % 2 == 0 { [0, 1] } else { [1, 0] } {
            costs[side] = measure([over, with][side])?.of_both();
        }
        ratios.push(costs[1] / costs[0]);
    }
    Ok(estimate(&ratios))
}

/// `name=value` of each knob that is not at its default.
pub(crate) fn settings(knobs: &[Knob], levels: &[usize]) -> Vec<String> {
    let set = |(knob, level): (&Knob, &usize)| {
        Some(format!("{}={}", knob.name, knob.values[level.checked_sub(1)?]))
    };
    knobs.iter().zip(levels).filter_map(set).collect()
}

/// Puts things into an order by chance.
pub(crate) fn shuffle<T>(things: &mut [T], noise: &mut Noise) {
    for at in (1..things.len()).rev() {
        let other = usize::try_from(noise.below(at as u64 + 1)).expect("below a length");
        things.swap(at, other);
    }
}

/// A knob's levels over one block.
fn column(levels: &[usize], noise: &mut Noise) -> Vec<usize> {
    let mut levels = levels.to_vec();
    // Where they do not come out even, others are left over each time.
    shuffle(&mut levels, noise);
    let mut column: Vec<usize> = levels.into_iter().cycle().take(BLOCK).collect();
    shuffle(&mut column, noise);
    column
}

/// The effects of each knob's levels. In turn each block and each level takes over the mean of what is not explained
/// yet; a measurement that the machine has spoiled counts no more than one that is a little off.
fn fit(knobs: &[Knob], trials: &[Trial]) -> Vec<Vec<Effect>> {
    let mut rest: Vec<f64> = trials.iter().map(|trial| trial.log_cost).collect();
    for block in rest.chunks_mut(BLOCK) {
        let middle = median(block);
        for it in block {
            *it -= middle;
        }
    }
    let members = |knob: usize, level: usize| {
        (0..trials.len()).filter(move |at| trials[*at].levels[knob] == level)
    };
    let mut means: Vec<Vec<f64>> =
        knobs.iter().map(|knob| vec![0.0; knob.values.len() + 1]).collect();
    let mut spread = 0.0;
    for _ in 0..PASSES {
        // Of a normal distribution this is the standard deviation.
        spread = 1.48 * median(&rest.iter().map(|it| it.abs()).collect::<Vec<f64>>());
        let mut take_over = |members: Vec<usize>| {
            let sum: f64 =
                members.iter().map(|at| rest[*at].clamp(-2.0 * spread, 2.0 * spread)).sum();
            let mean = sum / members.len().max(1) as f64;
            for at in members {
                rest[at] -= mean;
            }
            mean
        };
        for first in (0..trials.len()).step_by(BLOCK) {
            take_over((first..first + BLOCK).collect());
        }
        for (knob, means) in means.iter_mut().enumerate() {
            for (level, mean) in means.iter_mut().enumerate() {
                *mean += take_over(members(knob, level).collect());
            }
        }
    }
    // What was fitted has taken a part of the noise with it.
    let tried =
        |knob: usize| (1..means[knob].len()).filter(move |it| members(knob, *it).count() > 0);
    let fitted = trials.len() / BLOCK + (0..knobs.len()).flat_map(tried).count();
    spread *= (trials.len() as f64 / trials.len().saturating_sub(fitted).max(1) as f64).sqrt();
    let effects = means.iter().enumerate().map(|(knob, means)| {
        let share = |level| 1.0 / members(knob, level).count() as f64;
        let effect = |(level, mean): (usize, &f64)| Effect {
            mean: mean - means[0],
            error: spread * (share(0) + share(level)).sqrt(),
        };
        means.iter().enumerate().map(effect).collect()
    });
    effects.collect()
}

fn step(knob: &Knob, effects: &[Effect]) -> Option<Step> {
    let values = knob.values.iter().zip(&effects[1..]);
    let (value, Effect { mean, error }) =
        values.min_by(|(_, a), (_, b)| a.mean.total_cmp(&b.mean))?;
    let [low, median, high] = [-1.96, 0.0, 1.96].map(|errors| (mean + errors * error).exp());
    let is_kept = median < 1.0 - SHARE_MIN && mean + KEPT_ERRORS * error < 0.0;
    Some(Step {
        name: knob.name,
        value: value.clone(),
        ratio: Estimate { median, low, high },
        is_kept,
    })
}

//! Finds cheaper settings for a workload without trying every combination.
//!
//! The first measurements use random values for all settings. Each later one uses the most
//! promising combination according to the model in `surface.rs`: one that looks good, or one that
//! is still uncertain. The final choice is measured again and must beat the defaults, or the
//! defaults are kept.

use anyhow::Result;
use millrace_bench::load::Noise;
use millrace_bench::stats::{Estimate, estimate};

use crate::surface::{Belief, Levels, Surface};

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
pub struct Found {
    /// The settings that help, as `name=value`. The list is empty if the defaults are as good.
    pub settings: Vec<String>,
    /// The result for each setting.
    pub steps: Vec<Step>,
    /// The cost with all chosen settings, relative to the defaults.
    pub ratio: Estimate,
    /// The number of measurements.
    pub measured: usize,
}

/// Measurements by chance: a multiple of two and three, as most settings have so many values.
const SCATTERED: usize = 18;
/// Measurements of what may be the best.
const AIMED: usize = 70;
/// Measurements of the choice.
const CONFIRMING: usize = 8;
/// A combination may be so many standard errors better than it looks.
const HOPE_ERRORS: f64 = 2.0;
/// A value has to bring so much to be worth a line in a file.
const SHARE_MIN: f64 = 0.005;

/// Searches for the cheapest settings. `measure` runs the workload once with the given `name=value`
/// settings and returns its cost relative to the defaults.
pub fn search(knobs: &[Knob], mut measure: impl FnMut(&[String]) -> Result<f64>) -> Result<Found> {
    let counts: Vec<usize> = knobs.iter().map(|knob| knob.values.len()).collect();
    let (mut surface, all) = (Surface::new(&counts), combinations(knobs));
    for levels in scattered(&counts) {
        surface.add(&levels, measure(&settings(knobs, &levels))?);
    }
    for turn in 0..AIMED {
        // What is unknown is its distance from the best so far, so that one has its turns too.
        let best = choice(&surface, &all);
        let hope = |levels: &Levels| {
            let Belief { mean, error } = surface.belief(levels, best);
            mean - HOPE_ERRORS * error
        };
        let levels = if turn % 4 == 3 { best } else { least(&all, hope) };
        surface.add(levels, measure(&settings(knobs, levels))?);
    }
    let best = choice(&surface, &all);
    let steps = knobs.iter().enumerate().filter_map(|(at, knob)| step(&surface, best, at, knob));
    let mut found = Found {
        settings: settings(knobs, best),
        steps: steps.collect(),
        ratio: Estimate { median: 1.0, low: 1.0, high: 1.0 },
        measured: SCATTERED + AIMED,
    };
    if !found.settings.is_empty() {
        let ratios = (0..CONFIRMING).map(|_| measure(&found.settings));
        found.ratio = estimate(&ratios.collect::<Result<Vec<f64>>>()?);
        found.measured += CONFIRMING;
        // It has shown its gain already. Asking these few for a proof would throw small gains away.
        if found.ratio.median >= 1.0 {
            found.settings.clear();
        }
    }
    Ok(found)
}

/// All that there are, the defaults first.
pub(crate) fn combinations(knobs: &[Knob]) -> Vec<Levels> {
    knobs.iter().fold(vec![Vec::new()], |all, knob| {
        let with = |levels: Levels| {
            (0..=knob.values.len()).map(move |level| [&levels[..], &[level]].concat())
        };
        all.into_iter().flat_map(with).collect()
    })
}

/// Combinations by chance, among which each value of a setting comes equally often.
fn scattered(counts: &[usize]) -> Vec<Levels> {
    let (mut rows, mut noise) = (vec![Vec::new(); SCATTERED], Noise::new(1));
    for count in counts {
        for (row, level) in rows.iter_mut().zip((0..=*count).cycle()) {
            row.push(level);
        }
        shuffle(&mut rows, &mut noise);
    }
    rows
}

/// The best by what is known.
fn choice<'a>(surface: &Surface, all: &'a [Levels]) -> &'a Levels {
    least(all, |levels| {
        let lines = levels.iter().filter(|level| **level > 0).count();
        surface.belief(levels, &[]).mean + SHARE_MIN * lines as f64
    })
}

fn least(all: &[Levels], figure: impl Fn(&Levels) -> f64) -> &Levels {
    let figures = all.iter().map(|levels| (figure(levels), levels));
    figures.min_by(|(one, _), (other, _)| one.total_cmp(other)).expect("there are the defaults").1
}

/// What setting number `at` brings beside the others of `chosen`.
fn step(surface: &Surface, chosen: &[usize], at: usize, knob: &Knob) -> Option<Step> {
    let with = |level: usize| [&chosen[..at], &[level], &chosen[at + 1..]].concat();
    let beliefs = (1..).map(|level| surface.belief(&with(level), &with(0)));
    let values = knob.values.iter().zip(beliefs);
    let (value, Belief { mean, error }) =
        values.min_by(|(_, a), (_, b)| a.mean.total_cmp(&b.mean))?;
    let [low, median, high] = [-1.96, 0.0, 1.96].map(|errors| (mean + errors * error).exp());
    let ratio = Estimate { median, low, high };
    Some(Step { name: knob.name, value: value.clone(), ratio, is_kept: chosen[at] > 0 })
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

//! A model that predicts the cost of every combination of settings from a few measurements.
//!
//! The logarithm of the relative cost is modelled as a sum with one term for each value and one for
//! each pair of values. A measurement therefore informs every combination that shares a value with
//! it. The terms are normally distributed, and each measurement narrows them (Bayesian linear
//! regression, implemented as a Kalman filter).
//!
//! Two values are expected to interact in proportion to their individual effects. For example, a
//! bad buffer size may be harmless with the other driver.

use millrace_bench::stats::median;

/// Of each setting: 0 for the default, else the number of a value from 1.
pub(crate) type Levels = Vec<usize>;

/// A logarithm of a ratio of costs, and its standard error.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Belief {
    pub(crate) mean: f64,
    pub(crate) error: f64,
}

/// See the file's head.
pub(crate) struct Surface {
    /// Where each setting's values begin among all values.
    firsts: Vec<usize>,
    values: usize,
    /// The terms of each measurement, and the logarithm of what it gave.
    measured: Vec<(Vec<usize>, f64)>,
    means: Vec<f64>,
    covariances: Vec<Vec<f64>>,
    /// The standard deviation of a measurement.
    noise: f64,
}

impl Surface {
    /// - `counts`: of each setting, how many values it has beside the default.
    pub(crate) fn new(counts: &[usize]) -> Self {
        let firsts = (0..counts.len()).map(|at| counts[..at].iter().sum()).collect();
        let values: usize = counts.iter().sum();
        let means = vec![0.0; term(values, 0)];
        let (measured, covariances) = (Vec::new(), Vec::new());
        let mut surface = Self { firsts, values, measured, means, covariances, noise: NOISE };
        surface.fit();
        surface
    }

    /// Takes a measurement: the cost with these settings over that without.
    pub(crate) fn add(&mut self, levels: &[usize], ratio: f64) {
        self.measured.push((self.terms(levels), ratio.ln()));
        self.fit();
    }

    /// Of one combination over another.
    pub(crate) fn belief(&self, with: &[usize], over: &[usize]) -> Belief {
        let (with, over) = (self.terms(with), self.terms(over));
        let together = |one: &[usize], other: &[usize]| -> f64 {
            one.iter().map(|row| sum(&self.covariances[*row], other)).sum()
        };
        let variance =
            together(&with, &with) + together(&over, &over) - 2.0 * together(&with, &over);
        let mean = sum(&self.means, &with) - sum(&self.means, &over);
        Belief { mean, error: variance.max(0.0).sqrt() }
    }

    fn terms(&self, levels: &[usize]) -> Vec<usize> {
        let value = |(first, level): (&usize, &usize)| Some(first + level.checked_sub(1)?);
        let set: Vec<usize> = self.firsts.iter().zip(levels).filter_map(value).collect();
        let pairs = (0..set.len()).flat_map(|one| (0..=one).map(move |other| (one, other)));
        pairs.map(|(one, other)| term(set[one], set[other])).collect()
    }

    /// Goes over all measurements again: what is expected of pairs, the noise, and which measurements the machine has
    /// disturbed all follow from the last fit.
    fn fit(&mut self) {
        let (last, spreads) = (self.means.clone(), self.spreads());
        self.means.fill(0.0);
        self.covariances = vec![vec![0.0; spreads.len()]; spreads.len()];
        for (at, spread) in spreads.into_iter().enumerate() {
            self.covariances[at][at] = spread * spread;
        }
        let mut surprises = Vec::new();
        for (at, (terms, found)) in self.measured.iter().enumerate() {
            let is_new = at + 1 == self.measured.len();
            let off = if is_new { 0.0 } else { (found - sum(&last, terms)).abs() };
            let noise = self.noise.max(off / CORRUPTED_ERRORS).hypot(MISFIT * found.max(0.0));
            let gains: Vec<f64> = self.covariances.iter().map(|row| sum(row, terms)).collect();
            let variance = sum(&gains, terms) + noise * noise;
            let surprise = found - sum(&self.means, terms);
            // Where little else is unknown, a surprise tells of the noise.
            if variance < 3.0 * noise * noise {
                surprises.push(surprise.abs() / variance.sqrt());
            }
            for ((mean, row), gain) in self.means.iter_mut().zip(&mut self.covariances).zip(&gains)
            {
                let share = gain / variance;
                *mean += share * surprise;
                for (covariance, other) in row.iter_mut().zip(&gains) {
                    *covariance -= share * other;
                }
            }
        }
        if surprises.len() >= SURPRISES_MIN {
            // Of a normal distribution this is the standard deviation; half the step keeps it from swinging.
            self.noise = (self.noise * (1.48 * median(&surprises)).sqrt()).max(NOISE_MIN);
        }
    }

    /// The standard deviation of each term before any measurement.
    fn spreads(&self) -> Vec<f64> {
        let alone = |value: usize| self.means[term(value, value)].abs();
        let spread = |one: usize, other: usize| {
            let pair = PAIR_SPREAD.hypot(PAIR_SHARE * alone(one).max(alone(other)));
            if one == other { VALUE_SPREAD } else { pair }
        };
        (0..self.values).flat_map(|one| (0..=one).map(move |other| spread(one, other))).collect()
    }
}

/// The number of the term of two values, the later one first; of one value if they are the same.
const fn term(one: usize, other: usize) -> usize {
    one * (one + 1) / 2 + other
}

fn sum(numbers: &[f64], terms: &[usize]) -> f64 {
    terms.iter().map(|term| numbers[*term]).sum()
}

/// What a value is expected to bring or to cost, as a standard deviation; what two are that do nothing alone; and how
/// much of what one of them does alone comes on top.
const VALUE_SPREAD: f64 = 0.2;
const PAIR_SPREAD: f64 = 0.015;
const PAIR_SHARE: f64 = 0.25;
/// The noise until it is known, the least that is believed, and how many measurements it takes to know it.
const NOISE: f64 = 0.04;
const NOISE_MIN: f64 = 0.01;
const SURPRISES_MIN: usize = 8;
/// A measurement that is further off counts no more than one at so many standard errors.
const CORRUPTED_ERRORS: f64 = 2.0;
/// So much of what a bad combination costs more is not believed: its sum of terms must not bend those of the good ones.
const MISFIT: f64 = 0.15;

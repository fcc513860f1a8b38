//! A model that predicts the cost of every combination of settings from a few measurements.
//!
//! The logarithm of the relative cost is modelled as a sum with one term for each value and one for
//! each pair of values. A measurement therefore informs every combination that shares a value with
//! it. The terms are normally distributed, and each measurement narrows them (Bayesian linear
//! regression, implemented as a Kalman filter).
//!
//! Two values are expected to interact in proportion to their individual effects. For example, a
//! bad buffer size may be harmless with the other driver.

use millrace_load::stats::median;

/// The prior standard deviation of a value's effect.
const VALUE_SPREAD: f64 = 0.2;
/// The prior standard deviation of the interaction of two values that have no effect alone.
const PAIR_SPREAD: f64 = 0.015;
/// This share of the larger individual effect widens the prior of an interaction.
const PAIR_SHARE: f64 = 0.25;
/// The initial estimate of the noise, and its lower bound.
const NOISE: f64 = 0.04;
const NOISE_MIN: f64 = 0.01;
/// Estimating the noise takes this many residuals.
const RESIDUALS_MIN: usize = 8;
/// An outlier has no more influence than a measurement that is this many standard errors off.
const OUTLIER_ERRORS: f64 = 2.0;
/// This share of a bad combination's extra cost counts as noise, so that fitting it does not
/// distort the predictions for good ones.
const MISFIT: f64 = 0.15;

/// A combination. For each setting, it has 0 for the default or the 1-based number of a value.
pub(crate) type Levels = Vec<usize>;

/// A logarithm of a ratio of costs, and its standard error.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prediction {
    pub(crate) mean: f64,
    pub(crate) error: f64,
}

/// The measurements and the posterior distribution of the model's terms.
pub(crate) struct Surface {
    /// The index of each setting's first value among all values.
    first_values: Vec<usize>,
    /// The number of non-default values of all settings together.
    values: usize,
    /// The terms of each measurement, and the logarithm of its result.
    measured: Vec<(Vec<usize>, f64)>,
    means: Vec<f64>,
    covariances: Vec<Vec<f64>>,
    /// The standard deviation of a measurement.
    noise: f64,
}

impl Surface {
    /// Creates the model. `counts` has the number of non-default values of each setting.
    pub(crate) fn new(counts: &[usize]) -> Self {
        let first_values = (0..counts.len()).map(|index| counts[..index].iter().sum()).collect();
        let values: usize = counts.iter().sum();
        // The index of the first term beyond the last value is the number of terms.
        let means = vec![0.0; term(values, 0)];
        let measured = Vec::new();
        let covariances = Vec::new();
        let mut surface = Self { first_values, values, measured, means, covariances, noise: NOISE };
        surface.fit();
        surface
    }

    /// Adds a measured cost, relative to that of the defaults.
    pub(crate) fn add(&mut self, levels: &[usize], ratio: f64) {
        self.measured.push((self.terms(levels), ratio.ln()));
        self.fit();
    }

    /// Predicts the cost of the combination `with`, relative to the combination `over`.
    pub(crate) fn predict(&self, with: &[usize], over: &[usize]) -> Prediction {
        let with = self.terms(with);
        let over = self.terms(over);
        let covariance = |one: &[usize], other: &[usize]| -> f64 {
            one.iter().map(|row| sum(&self.covariances[*row], other)).sum()
        };

        let variance =
            covariance(&with, &with) + covariance(&over, &over) - 2.0 * covariance(&with, &over);
        let mean = sum(&self.means, &with) - sum(&self.means, &over);
        Prediction { mean, error: variance.max(0.0).sqrt() }
    }

    /// Returns the terms of a combination: one for each non-default value and each pair of them.
    fn terms(&self, levels: &[usize]) -> Vec<usize> {
        let value = |(first, level): (&usize, &usize)| Some(first + level.checked_sub(1)?);
        let set: Vec<usize> = self.first_values.iter().zip(levels).filter_map(value).collect();
        let pairs = (0..set.len()).flat_map(|one| (0..=one).map(move |other| (one, other)));
        pairs.map(|(one, other)| term(set[one], set[other])).collect()
    }

    /// Recomputes the means and covariances of the terms, and the estimate of the noise.
    ///
    /// Replays all measurements, because the priors of the pairs, the noise and the outliers all
    /// depend on the previous fit.
    fn fit(&mut self) {
        let previous_means = self.means.clone();
        let spreads = self.spreads();
        self.means.fill(0.0);
        self.covariances = vec![vec![0.0; spreads.len()]; spreads.len()];
        for (index, spread) in spreads.into_iter().enumerate() {
            self.covariances[index][index] = spread * spread;
        }

        let mut residuals = Vec::new();
        for (index, (terms, observed)) in self.measured.iter().enumerate() {
            // An outlier counts as noisier. The newest measurement has no previous fit to deviate
            // from.
            let is_new = index + 1 == self.measured.len();
            let deviation =
                if is_new { 0.0 } else { (observed - sum(&previous_means, terms)).abs() };
            // `MISFIT` adds noise in proportion to how much worse than the defaults the result is.
            let noise =
                self.noise.max(deviation / OUTLIER_ERRORS).hypot(MISFIT * observed.max(0.0));

            // This is the update step of the Kalman filter. `with_prediction` has each term's
            // covariance with the prediction of this measurement.
            let with_prediction: Vec<f64> =
                self.covariances.iter().map(|row| sum(row, terms)).collect();
            let variance = sum(&with_prediction, terms) + noise * noise;
            let residual = observed - sum(&self.means, terms);
            // If the prediction is fairly certain, the residual is a sample of the noise.
            if variance < 3.0 * noise * noise {
                residuals.push(residual.abs() / variance.sqrt());
            }

            for ((mean, row), own) in
                self.means.iter_mut().zip(&mut self.covariances).zip(&with_prediction)
            {
                let gain = own / variance;
                *mean += gain * residual;
                for (covariance, other) in row.iter_mut().zip(&with_prediction) {
                    *covariance -= gain * other;
                }
            }
        }

        if residuals.len() >= RESIDUALS_MIN {
            // For a normal distribution, 1.48 times the median is the standard deviation. The
            // square root halves the correction, which prevents oscillation.
            self.noise = (self.noise * (1.48 * median(&residuals)).sqrt()).max(NOISE_MIN);
        }
    }

    /// Returns the standard deviation of each term before any measurement.
    fn spreads(&self) -> Vec<f64> {
        let alone = |value: usize| self.means[term(value, value)].abs();
        let spread = |one: usize, other: usize| {
            let pair = PAIR_SPREAD.hypot(PAIR_SHARE * alone(one).max(alone(other)));
            if one == other { VALUE_SPREAD } else { pair }
        };
        (0..self.values).flat_map(|one| (0..=one).map(move |other| spread(one, other))).collect()
    }
}

/// Returns the index of the term for two values, with `one >= other`. Equal arguments give the term
/// of that value alone.
const fn term(one: usize, other: usize) -> usize {
    one * (one + 1) / 2 + other
}

/// Adds up the `numbers` at the indices `terms`.
fn sum(numbers: &[f64], terms: &[usize]) -> f64 {
    terms.iter().map(|term| numbers[*term]).sum()
}

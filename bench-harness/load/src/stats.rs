//! Medians and bootstrap intervals.

/// An estimate with its confidence interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct Estimate {
    /// The median, or the statistic passed to [`estimate_by`].
    pub median: f64,
    /// The lower end of the 95 % bootstrap interval.
    pub low: f64,
    /// The upper end of the interval.
    pub high: f64,
}

/// Shows `MEDIAN (LOW - HIGH)`, by default with two decimals.
impl std::fmt::Display for Estimate {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { median, low, high } = *self;
        let digits = out.precision().unwrap_or(2);
        write!(out, "{median:.digits$} ({low:.digits$} - {high:.digits$})")
    }
}

/// The median and the range of some samples.
#[derive(Clone, Copy, Debug)]
pub struct Spread {
    /// The median.
    pub median: f64,
    /// The lowest sample.
    pub min: f64,
    /// The highest sample.
    pub max: f64,
}

impl Spread {
    /// Returns `None` without samples.
    pub fn of(samples: &[f64]) -> Option<Self> {
        let min = samples.iter().copied().reduce(f64::min)?;
        let max = samples.iter().copied().reduce(f64::max)?;
        Some(Self { median: median(samples), min, max })
    }
}

impl std::fmt::Display for Spread {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { median, min, max } = *self;
        // Small figures get one or two decimals, for about three significant digits.
        let digits = usize::from(median < 100.0) + usize::from(median < 10.0);
        write!(out, "{median:.digits$} ({min:.digits$}-{max:.digits$})")
    }
}

/// The number of resamples for a bootstrap interval.
const RESAMPLES: usize = 2_000;

/// Returns the median and its 95 % bootstrap interval. The result is deterministic, and is zero
/// without samples.
pub fn estimate(samples: &[f64]) -> Estimate {
    estimate_by(samples, |drawn| median_by(drawn, |sample| **sample))
}

/// Like [`estimate`], for the statistic `figure` instead of the median.
pub fn estimate_by<T>(samples: &[T], figure: impl Fn(&[&T]) -> f64) -> Estimate {
    if samples.is_empty() {
        return Estimate::default();
    }

    // This is xorshift64 with a fixed seed.
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut draw = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        &samples[usize::try_from(state % samples.len() as u64).unwrap_or(0)]
    };

    let mut figures: Vec<f64> = (0..RESAMPLES)
        .map(|_| figure(&samples.iter().map(|_| draw()).collect::<Vec<&T>>()))
        .collect();
    figures.sort_by(f64::total_cmp);

    let quantile = |per_mille: usize| figures[(RESAMPLES * per_mille / 1000).min(RESAMPLES - 1)];
    let all: Vec<&T> = samples.iter().collect();
    Estimate { median: figure(&all), low: quantile(25), high: quantile(975) }
}

/// Estimates the ratio of a figure between two arms whose samples are in the order of their rounds.
pub fn paired_ratio<T>(
    numerators: &[T],
    denominators: &[T],
    figure: impl Fn(&T) -> f64,
) -> Estimate {
    let pairs = numerators.iter().zip(denominators);
    let ratios: Vec<f64> =
        pairs.map(|(numerator, denominator)| figure(numerator) / figure(denominator)).collect();
    estimate(&ratios)
}

/// Returns the median of one figure of the samples, or 0 without samples.
pub fn median_by<T>(samples: &[T], figure: impl Fn(&T) -> f64) -> f64 {
    median(&samples.iter().map(figure).collect::<Vec<f64>>())
}

/// Returns the median, or 0 without samples.
pub fn median(samples: &[f64]) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.sort_by(f64::total_cmp);
    let half = sorted.len() / 2;
    match sorted.len() {
        0 => 0.0,
        count if count % 2 == 1 => sorted[half],
        _ => f64::midpoint(sorted[half - 1], sorted[half]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_holds_its_median_and_shrinks_to_a_point_for_equal_samples() {
        let spread = estimate(&[1.0, 2.0, 3.0, 4.0, 100.0]);
        assert!((spread.median - 3.0).abs() < 1e-9);
        assert!(spread.low <= spread.median && spread.median <= spread.high);

        let equal = estimate(&[2.0; 9]);
        assert_eq!(equal, Estimate { median: 2.0, low: 2.0, high: 2.0 });
        assert!((median(&[1.0, 2.0]) - 1.5).abs() < 1e-9);
    }
}

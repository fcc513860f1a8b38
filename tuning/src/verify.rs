//! Measures whether a change helps, by running the same work with and without it alternately.
//!
//! Pairs run in both orders equally often and without a regular period, so machine drift affects
//! both sides equally. Each ratio is taken within a pair. An apparent gain is measured a second
//! time, because among many useless changes one will be lucky. A change that does not help is
//! reverted.

use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use millrace_host::Host;
use millrace_host_checks::Change;
use millrace_load::stats::{Estimate, estimate, median};

use crate::journal::{Applied, apply};

/// The cost of a workload, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Cost {
    /// The CPU time of the broker.
    pub cpu: f64,
    /// The elapsed time.
    pub wall: f64,
}

impl Cost {
    /// Combines both times into one figure that gives their relative changes equal weight.
    pub fn combined(self) -> f64 {
        (self.cpu * self.wall).sqrt()
    }
}

/// The effect of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The change reduces CPU time or elapsed time, and is kept.
    Helps,
    /// The effect is indistinguishable from noise.
    Nothing,
    /// The change increases CPU time or elapsed time.
    Harms,
}

impl Verdict {
    /// Returns the text shown to users.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Helps => "improvement: kept",
            Self::Nothing => "no effect: reverted",
            Self::Harms => "regression: reverted",
        }
    }
}

/// The measured effect of one change.
#[derive(Clone, Debug)]
pub struct Verified {
    /// The path of the kernel file.
    pub path: String,
    /// The old value.
    pub from: String,
    /// The value that was tested.
    pub to: String,
    /// The CPU time with the change, relative to that without it.
    pub cpu: Estimate,
    /// The elapsed time with the change, relative to that without it.
    pub wall: Estimate,
    /// The conclusion.
    pub verdict: Verdict,
}

/// A smaller relative effect is not worth changing a setting for.
const SHARE_MIN: f64 = 0.03;
/// Fewer pairs give no confidence interval.
const PAIRS_MIN: usize = 5;

/// Tests each change on top of the earlier ones that helped. It also returns the changes that the
/// kernel rejected.
///
/// - `journal` is as for [`apply`]. [`crate::rollback`] reverts the kept changes, or all changes
///   after a crash.
/// - `measure` runs the workload once.
/// - `on_progress` is called after each run.
pub fn verify(
    host: &Host,
    changes: &[Change],
    journal: &Path,
    pairs: usize,
    mut measure: impl FnMut() -> Result<Cost>,
    mut on_progress: impl FnMut(),
) -> Result<(Vec<Verified>, Vec<Applied>)> {
    ensure!(pairs >= PAIRS_MIN, "{pairs} pairs are too few: use at least {PAIRS_MIN}");

    let mut verified = Vec::new();
    let mut refused = Vec::new();
    for change in changes {
        let Change::Write { path, value, twin } = change else { continue };
        let from = host.choice(path).ok_or_else(|| anyhow!("cannot read {path}"))?;
        // If the file holds 0, the setting is active in its twin's unit, and is reverted there.
        let (revert_path, revert_value) = if from == "0"
            && let Some(twin) = twin
            && let Some(twin_value) = host.choice(twin)
        {
            (twin, twin_value)
        } else {
            (path, from.clone())
        };

        let applied = apply(host, std::slice::from_ref(change), journal)?;
        if applied.iter().any(|change| change.refused.is_some()) {
            refused.extend(applied);
            continue;
        }

        // The first run warms up the machine and is discarded.
        measure()?;
        on_progress();
        let (cpu, wall) = measure_pairs(pairs, |is_changed| {
            if is_changed {
                host.write(path, value)?;
            } else {
                host.write(revert_path, &revert_value)?;
            }
            let cost = measure()?;
            on_progress();
            Ok(cost)
        })?;

        let verdict = evaluate(cpu, wall);
        if verdict == Verdict::Helps {
            host.write(path, value)?;
        } else {
            host.write(revert_path, &revert_value)?;
        }

        verified.push(Verified { path: path.clone(), from, to: value.clone(), cpu, wall, verdict });
    }
    Ok((verified, refused))
}

/// Returns the CPU time and the elapsed time with a change, relative to those without it.
///
/// `run(is_changed)` runs the workload once. The number of pairs is doubled for an apparent gain.
fn measure_pairs(
    pairs: usize,
    mut run: impl FnMut(bool) -> Result<Cost>,
) -> Result<(Estimate, Estimate)> {
    let mut cpu = Vec::new();
    let mut wall = Vec::new();
    for pair in 0..2 * pairs {
        // The second half runs only if the first suggests a gain in either time.
        if pair == pairs && median(&cpu).min(median(&wall)) >= 1.0 - SHARE_MIN {
            break;
        }

        // The order follows the Thue-Morse sequence, which is balanced and has no period, so
        // machine drift affects both sides equally.
        let is_changed_first = pair.count_ones() % 2 == 1;
        let first = run(is_changed_first)?;
        let second = run(!is_changed_first)?;
        let (with, without) = if is_changed_first { (first, second) } else { (second, first) };
        cpu.push(with.cpu / without.cpu);
        wall.push(with.wall / without.wall);
    }
    Ok((estimate(&cpu), estimate(&wall)))
}

/// A regression in either time outweighs a gain in the other.
fn evaluate(cpu: Estimate, wall: Estimate) -> Verdict {
    let both = [cpu, wall];
    if both.iter().any(|ratio| ratio.low > 1.0 + SHARE_MIN) {
        Verdict::Harms
    } else if both.iter().any(|ratio| ratio.high < 1.0 - SHARE_MIN) {
        Verdict::Helps
    } else {
        Verdict::Nothing
    }
}

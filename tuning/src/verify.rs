//! Measures whether a change helps, by running the same work with and without it alternately.
//!
//! Pairs run in both orders equally often and without a regular period, so machine drift affects
//! both sides equally. Each ratio is taken within a pair. An apparent gain is measured a second
//! time, because among many useless changes one will be lucky. A change that does not help is
//! reverted.

use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use millrace_bench::stats::{Estimate, estimate, median};

use crate::finding::Change;
use crate::host::Host;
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
    pub fn of_both(self) -> f64 {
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

/// A change counts from this share on: what is smaller is not worth a setting of its own.
const SHARE_MIN: f64 = 0.03;
/// Fewer pairs make no interval.
const PAIRS_MIN: usize = 5;

/// Tests each change on top of the earlier ones that helped. It also returns the changes that the
/// kernel rejected.
///
/// - `journal` is as for [`apply`]. [`crate::rollback`] reverts the kept changes, or all changes
///   after a crash.
/// - `measure` runs the workload once.
/// - `reported` is called after each run.
pub fn verify(
    host: &Host,
    changes: &[Change],
    journal: &Path,
    pairs: usize,
    mut measure: impl FnMut() -> Result<Cost>,
    mut reported: impl FnMut(),
) -> Result<(Vec<Verified>, Vec<Applied>)> {
    ensure!(pairs >= PAIRS_MIN, "{pairs} pairs are too few: use at least {PAIRS_MIN}");
    let (mut all, mut refused) = (Vec::new(), Vec::new());
    for change in changes {
        let Change::Write { path, value, twin } = change else { continue };
        let from = host.choice(path).ok_or_else(|| anyhow!("cannot read {path}"))?;
        // One that says the same in another unit counts now, and has to count again.
        let twin = twin.as_ref().filter(|_| from == "0");
        let (back_path, back) = match twin.and_then(|twin| Some((twin, host.choice(twin)?))) {
            Some((twin, value)) => (twin, value),
            None => (path, from.clone()),
        };
        let applied = apply(host, std::slice::from_ref(change), journal)?;
        if applied.iter().any(|it| it.refused.is_some()) {
            refused.extend(applied);
            continue;
        }
        // The first piece of work finds the machine as nobody else does.
        measure()?;
        reported();
        let (mut cpu, mut wall) = (Vec::new(), Vec::new());
        for pair in 0..2 * pairs {
            if pair == pairs && median(&cpu).min(median(&wall)) >= 1.0 - SHARE_MIN {
                break;
            }
            let mut costs = [Cost { cpu: 0.0, wall: 0.0 }; 2];
            // The Thue-Morse sequence.
            let order = if pair.count_ones() % 2 == 0 { [0, 1] } else { [1, 0] };
            for side in order {
                let (path, value) = if side == 1 { (path, value) } else { (back_path, &back) };
                host.write(path, value)?;
                costs[side] = measure()?;
                reported();
            }
            let [without, with] = costs;
            cpu.push(with.cpu / without.cpu);
            wall.push(with.wall / without.wall);
        }
        let (cpu, wall) = (estimate(&cpu), estimate(&wall));
        let verdict = judge(cpu, wall);
        if verdict == Verdict::Helps {
            host.write(path, value)?;
        } else {
            host.write(back_path, &back)?;
        }
        let (path, to) = (path.clone(), value.clone());
        all.push(Verified { path, from, to, cpu, wall, verdict });
    }
    Ok((all, refused))
}

/// Harm in one does not pay for help in the other.
fn judge(cpu: Estimate, wall: Estimate) -> Verdict {
    let both = [cpu, wall];
    if both.iter().any(|it| it.low > 1.0 + SHARE_MIN) {
        Verdict::Harms
    } else if both.iter().any(|it| it.high < 1.0 - SHARE_MIN) {
        Verdict::Helps
    } else {
        Verdict::Nothing
    }
}

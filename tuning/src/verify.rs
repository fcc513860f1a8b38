//! Whether a change brings anything: the same work with and without it, in turn.
//!
//! Pairs run in both orders equally often, so that a drift of the machine meets both sides alike, and by no period
//! that the machine could share; a ratio is taken within a pair. What looks like a gain is measured as often again:
//! among many useless changes one is lucky. What does not help is taken back.

use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use millrace_bench::stats::{Estimate, estimate, median};

use crate::finding::Change;
use crate::host::Host;
use crate::journal::{Applied, apply};

/// What some work cost, ms.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Cost {
    /// CPU time of the broker.
    pub cpu: f64,
    /// Time on the wall.
    pub wall: f64,
}

impl Cost {
    /// Both in one figure, in which a share of one weighs as much as the same share of the other.
    pub fn of_both(self) -> f64 {
        (self.cpu * self.wall).sqrt()
    }
}

/// What a change brought.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Less CPU time, or less time. It stays.
    Helps,
    /// Nothing that can be told from the machine's noise.
    Nothing,
    /// More of either.
    Harms,
}

impl Verdict {
    /// As it is shown.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Helps => "helps: kept",
            Self::Nothing => "brings nothing: taken back",
            Self::Harms => "harms: taken back",
        }
    }
}

/// One change, measured.
#[derive(Clone, Debug)]
pub struct Verified {
    /// The file.
    pub path: String,
    /// What it said.
    pub from: String,
    /// What was tried.
    pub to: String,
    /// CPU time with the change over that without.
    pub cpu: Estimate,
    /// The same of the time on the wall.
    pub wall: Estimate,
    /// What follows.
    pub verdict: Verdict,
}

/// A change counts from this share on: what is smaller is not worth a setting of its own.
const SHARE_MIN: f64 = 0.03;
/// Fewer pairs make no interval.
const PAIRS_MIN: usize = 5;

/// Tries each change beside those before it that have helped. Beside them it tells those that the kernel did not take.
///
/// - `journal`: as for [`apply`]; [`crate::rollback`] takes back what was kept, and all of it if this dies.
/// - `measure`: does the work once.
/// - `reported`: hears of each piece of work that is done.
pub fn verify(
    host: &Host,
    changes: &[Change],
    journal: &Path,
    pairs: usize,
    mut measure: impl FnMut() -> Result<Cost>,
    mut reported: impl FnMut(),
) -> Result<(Vec<Verified>, Vec<Applied>)> {
    ensure!(pairs >= PAIRS_MIN, "{pairs} pairs say nothing: {PAIRS_MIN} at least");
    let (mut all, mut refused) = (Vec::new(), Vec::new());
    for change in changes {
        let Change::Write { path, value, twin } = change else { continue };
        let from = host.choice(path).ok_or_else(|| anyhow!("{path} cannot be read"))?;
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

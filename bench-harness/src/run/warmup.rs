//! Warms up until the target reaches a steady state, which a JVM does only after it has finished
//! compiling.
//!
//! A run's schedule is fixed in advance, so this warm-up consists of separate short runs.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use millrace_load::plan::Plan;

use super::result::{RunResult, State, Verdict};

/// The length of a trial in seconds.
const TRIAL_S: f64 = 2.0;
/// The number of consecutive trials that must agree.
const AGREEING: usize = 3;
/// The factor within which those trials must agree.
const SPREAD_MAX: f64 = 1.15;

/// Runs trials until they agree in the target's CPU time per record, or in the median latency if
/// that is unknown. Returns the warm-up check, or `None` if the plan has no such warm-up.
pub(super) fn until_stable(
    plan: &Plan,
    stop: &AtomicBool,
    mut run: impl FnMut(&Plan) -> Result<RunResult>,
) -> Result<Option<Verdict>> {
    if plan.until_stable_s <= 0.0 || plan.producers == 0 {
        return Ok(None);
    }

    let trial = trial_of(plan, TRIAL_S);
    let mut costs = Vec::new();
    let seconds = |costs: &[f64]| costs.len() as f64 * TRIAL_S;
    while !is_stable(&costs)
        && seconds(&costs) < plan.until_stable_s
        && !stop.load(Ordering::Relaxed)
    {
        let result = run(&trial)?;
        let records = result.totals.acknowledged.max(1) as f64;
        costs.push(result.process.map_or(result.publish.p50, |process| process.cpu_s / records));
    }

    let (state, explanation) = if is_stable(&costs) {
        (State::Passed, "the target reached a steady state")
    } else {
        (State::Failed, "the target had not reached a steady state")
    };
    let explanation = format!("{explanation} after {:.0} s", seconds(&costs));
    Ok(Some(Verdict { check: "warm-up".to_owned(), state, explanation }))
}

/// Returns a short, undisturbed run of the same load.
pub(super) fn trial_of(plan: &Plan, duration_s: f64) -> Plan {
    Plan {
        warmup_s: 0.0,
        duration_s,
        until_stable_s: 0.0,
        late: 0.0,
        fault: None,
        cpu_quota: None,
        counts_calls: false,
        ..plan.clone()
    }
}

fn is_stable(costs: &[f64]) -> bool {
    costs.last_chunk::<AGREEING>().is_some_and(|last| {
        last.iter().all(|cost| last.iter().all(|other| *cost <= other * SPREAD_MAX))
    })
}

#[cfg(test)]
mod tests {
    use super::is_stable;

    #[test]
    fn a_target_that_still_gets_cheaper_is_not_stable() {
        // The last three costs must be within 15 % of each other.
        assert!(!is_stable(&[1.0, 1.0]));
        assert!(!is_stable(&[9.0, 1.3, 1.2, 1.1]));
        assert!(is_stable(&[9.0, 1.3, 1.2, 1.1, 1.15]));
    }
}

//! Warms up a JVM until its CPU time per GB has stopped falling.
//!
//! The cost can also stay level while the JIT compilers still have a backlog, so the warm-up waits
//! for them too.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Result, ensure};
use millrace_load::meter::{compiler_threads, tree_of};
use millrace_load::plan::Plan;

use super::result::{Progress, Verdict};
use super::target::Target;
use super::verdict::{state, verdict};

/// The share of a warm JVM's CPU time that its compilers may take.
pub(crate) const COMPILER_SHARE_MAX: f64 = 0.1;
/// Above this share, a level cost only shows that the compilers have a backlog.
const COMPILER_BACKLOG_SHARE: f64 = 0.25;
/// The cost has stopped falling after this many trials without a new low.
const LEVEL_TRIALS: usize = 3;
/// A cost is a new low if it is below this share of all earlier ones.
const NEW_LOW: f64 = 0.97;
/// The length of a trial in seconds.
const TRIAL_S: f64 = 5.0;

/// The result of one warm-up run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Trial {
    /// The CPU seconds per GB, including compilation.
    pub(crate) cost: f64,
    pub(crate) compiler_share: f64,
}

/// Warms up `target` with `plan` if it is a JVM on this machine, and returns the warm-up check.
///
/// A plan with a named topic has no warm-up, because the user has not asked for those records.
pub fn warm_up(
    target: &Target,
    plan: &Plan,
    stop: &AtomicBool,
    mut on_second: impl FnMut(Progress<'_>),
) -> Result<Option<Verdict>> {
    if plan.jvm_warmup_s <= 0.0 || plan.topic.is_some() || target.lacks(plan).is_some() {
        return Ok(None);
    }
    // A process is recognized as a JVM by its compiler threads.
    let jvm = target.watch(&target.bootstrap).filter(|watch| compiler_ns(watch.pid()) > 0);
    let Some(mut jvm) = jvm else { return Ok(None) };

    let trial = super::warmup::trial_of(plan, TRIAL_S);
    let verdict = repeat_until_warm(plan.jvm_warmup_s, stop, || {
        let compiler_before_ns = compiler_ns(jvm.pid());
        let cpu_before_s = jvm.read().cpu_s;
        let result = super::run(target, &trial, stop, |progress| {
            on_second(Progress { is_warmup: true, ..progress });
        })?;
        ensure!(result.integrity.is_intact(), "the warm-up failed the integrity check");

        let cpu_s = jvm.read().cpu_s - cpu_before_s;
        let compiler_s = compiler_ns(jvm.pid()).saturating_sub(compiler_before_ns) as f64 / 1e9;
        let gb = result.totals.acknowledged_bytes.max(1) as f64 / 1e9;
        Ok(Trial { cost: cpu_s / gb, compiler_share: compiler_s / cpu_s.max(1e-9) })
    })?;
    Ok(Some(verdict))
}

/// Runs trials until the JVM is warm or `limit_s` has passed. The check passes if the cost has
/// stopped falling by then.
pub(crate) fn repeat_until_warm(
    limit_s: f64,
    stop: &AtomicBool,
    mut run_trial: impl FnMut() -> Result<Trial>,
) -> Result<Verdict> {
    let started = Instant::now();
    let mut costs = Vec::new();
    let mut shares = Vec::new();
    loop {
        let trial = run_trial()?;
        costs.push(trial.cost);
        shares.push(trial.compiler_share);

        // The compilers work in bursts, so their share is averaged over the latest trials.
        let latest = &shares[shares.len().saturating_sub(LEVEL_TRIALS)..];
        let compiler_share = latest.iter().sum::<f64>() / latest.len() as f64;

        let is_level = has_stopped_falling(&costs) && compiler_share <= COMPILER_BACKLOG_SHARE;
        let is_warm = is_level && compiler_share <= COMPILER_SHARE_MAX;
        let elapsed_s = started.elapsed().as_secs_f64();
        if is_warm || elapsed_s >= limit_s || stop.load(Ordering::Relaxed) {
            let outcome =
                if is_level { "has stopped falling" } else { "may still fall; raise --jvm-warmup" };
            let explanation = format!(
                "the JVM's CPU time went from {:.1} to {:.1} s/GB in {elapsed_s:.0} s, with {:.0} % \
                 in JIT compilers at the end, and {outcome}",
                costs[0],
                trial.cost,
                compiler_share * 100.0
            );
            return Ok(verdict("warm-up", state(is_level), explanation));
        }
    }
}

/// Returns whether the last [`LEVEL_TRIALS`] costs have no new low. That needs an earlier cost.
fn has_stopped_falling(costs: &[f64]) -> bool {
    let lowest = |costs: &[f64]| costs.iter().copied().fold(f64::INFINITY, f64::min);
    let split = costs.split_last_chunk::<LEVEL_TRIALS>();
    split.is_some_and(|(earlier, latest)| lowest(latest) >= lowest(earlier) * NEW_LOW)
}

/// Returns the CPU time of HotSpot's compiler threads in a process and its descendants.
pub(super) fn compiler_ns(pid: u32) -> u64 {
    tree_of(pid).into_iter().flat_map(compiler_threads).map(|(_, cpu_ns)| cpu_ns).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::result::State;

    #[test]
    fn a_slow_decline_is_still_a_decline_but_noise_is_not() {
        // The last three costs need an earlier one, and must not fall below 97 % of the lowest.
        assert!(!has_stopped_falling(&[30.0, 30.0, 30.0]));
        assert!(!has_stopped_falling(&[90.0, 30.0, 29.5, 29.0, 28.5]));
        assert!(has_stopped_falling(&[90.0, 30.0, 38.0, 29.5, 33.0]));
    }

    #[test]
    fn the_warm_up_waits_for_the_compilers_and_fails_without_enough_time() {
        // The compilers' share is averaged over three trials, so it is first low in the ninth.
        for (limit_s, expected) in [(f64::INFINITY, (State::Passed, 9)), (0.0, (State::Failed, 1))]
        {
            let mut trials = 0;
            let verdict = repeat_until_warm(limit_s, &AtomicBool::new(false), || {
                trials += 1;
                Ok(Trial { cost: 50.0, compiler_share: if trials < 7 { 0.5 } else { 0.01 } })
            });
            assert_eq!((verdict.unwrap().state, trials), expected);
        }
    }
}

//! Finds the highest sustainable rate. It runs the rates that [`Search`] selects, and confirms the
//! result with a longer run.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, bail, ensure};
use millrace_load::plan::{Pace, Plan};
use serde::{Deserialize, Serialize};

use super::protocol::without_login;
use super::result::{Progress, RunResult, Second, Verdict};
use super::search::{Bound, Limit, Next, Search};
use super::target::Target;
use super::{jvm, run};

/// The parameters of a search.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct MaxOptions {
    /// The limits that a sustainable rate must meet.
    pub bound: Bound,
    /// The first rate, in records per second.
    pub start: f64,
    /// The relative precision of the result.
    pub precision: f64,
    /// The duration of the confirmation run.
    pub confirm_s: f64,
}

/// The result for one tested rate.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RateTrial {
    /// The scheduled rate in records per second.
    pub rate: f64,
    /// Whether this was a confirmation run.
    pub is_confirmation: bool,
    /// The reason why the rate was not sustained, if any.
    pub limit: Option<Limit>,
    /// The results of one run.
    #[serde(rename = "found")]
    pub result: RunResult,
}

/// The result of a search.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Maximum {
    /// The parameters of a search.
    pub options: MaxOptions,
    /// The highest sustained rate in records per second, or `None` if there was none or the search
    /// was stopped.
    pub rate: Option<f64>,
    /// All tested rates, in order.
    pub tried: Vec<RateTrial>,
    /// The rate that the generator could not offer, if that ended the search.
    #[serde(default)]
    pub generator_limit: Option<f64>,
    /// Whether the search was stopped before it had a result.
    #[serde(default)]
    pub is_interrupted: bool,
}

impl Maximum {
    /// Returns the highest rate that passed, unless it or a lower one failed afterwards.
    pub(crate) fn unconfirmed_rate(&self) -> Option<f64> {
        let mut passed = Vec::new();
        for trial in &self.tried {
            if trial.limit.is_none() {
                passed.push(trial.rate);
            } else {
                passed.retain(|rate| *rate < trial.rate);
            }
        }
        passed.into_iter().reduce(f64::max)
    }

    /// Returns the run that confirmed the highest rate.
    pub(crate) fn confirmation(&self) -> Option<&RateTrial> {
        // A search without a result has no confirmation.
        self.rate?;
        self.tried.iter().rev().find(|trial| trial.is_confirmation && trial.limit.is_none())
    }

    /// Returns the run that a report shows in detail: the confirmation, or else the last one.
    pub fn reported(&self) -> Option<&RunResult> {
        self.confirmation().or(self.tried.last()).map(|trial| &trial.result)
    }

    /// Returns the reason for the most recent failure.
    pub fn limit(&self) -> Option<&Limit> {
        self.tried.iter().rev().find_map(|trial| trial.limit.as_ref())
    }
}

/// The results of the searches on several targets.
#[derive(Debug)]
pub struct Searched {
    /// One result for each target. That of a target that has failed counts as interrupted.
    pub maxima: Vec<Maximum>,
    /// The errors that have ended searches. Each names its target.
    pub failures: Vec<anyhow::Error>,
}

/// The progress of a search.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// One second of a run at this rate has passed.
    Second(f64, Progress<'a>),
    /// The test of a rate has finished.
    RateTrial(&'a RateTrial),
}

/// The limit on tested rates, which ends the search on a target with erratic results.
const TRIES_MAX: usize = 60;
/// A rate whose p99 misses the limit by less than this factor is tested again, in case of noise.
const RETRY_FACTOR: f64 = 3.0;

/// Finds the highest rate at which each target meets the limits. The tested rates replace the pace
/// of `plan`. Setting `stop` ends the search early with the rates tested so far.
///
/// The targets take turns after each run, in the order A-B-B-A, so a change of the machine affects
/// all alike. Their rates are equal until the first one fails. An error of one target ends only its
/// own search.
pub fn find(
    targets: &[Target],
    plan: &Plan,
    options: MaxOptions,
    stop: &AtomicBool,
    mut report: impl FnMut(&Target, Event<'_>),
) -> Result<Searched> {
    ensure!(plan.producers > 0, "the search needs at least one producer");
    ensure!(
        options.start > 0.0 && options.precision > 0.0,
        "the starting rate and the precision must be above 0"
    );
    for target in targets {
        if let Some(feature) = target.lacks(plan) {
            bail!("{} does not support {feature}", name_of(target));
        }
    }

    let mut searches = Vec::new();
    for target in targets {
        let warmup = jvm::warm_up(target, plan, stop, |progress| {
            report(target, Event::Second(options.start, progress));
        })?;
        searches.push(TargetSearch::new(target, options, warmup));
    }

    let mut unfinished: Vec<&mut TargetSearch<'_>> = searches.iter_mut().collect();
    while !unfinished.is_empty() {
        for search in &mut unfinished {
            let target = search.target;
            search.failure = search.test_next_rate(plan, stop, |event| report(target, event)).err();
        }
        unfinished.retain(|search| !search.is_finished() && !stop.load(Ordering::Relaxed));
        unfinished.reverse();
    }

    let failures = searches.iter_mut().filter_map(TargetSearch::take_failure).collect();
    let maxima = searches.into_iter().map(TargetSearch::into_maximum).collect();
    Ok(Searched { maxima, failures })
}

fn name_of(target: &Target) -> String {
    if target.name.is_empty() { without_login(&target.bootstrap) } else { target.name.clone() }
}

/// The search on one target.
struct TargetSearch<'a> {
    target: &'a Target,
    options: MaxOptions,
    /// The check of a JVM's warm-up, which each result repeats.
    warmup: Option<Verdict>,
    search: Search,
    tried: Vec<RateTrial>,
    generator_limit: Option<f64>,
    failure: Option<anyhow::Error>,
}

impl<'a> TargetSearch<'a> {
    const fn new(target: &'a Target, options: MaxOptions, warmup: Option<Verdict>) -> Self {
        let search = Search::new(options.start, options.precision);
        Self {
            target,
            options,
            warmup,
            search,
            tried: Vec::new(),
            generator_limit: None,
            failure: None,
        }
    }

    fn is_finished(&self) -> bool {
        self.failure.is_some()
            || matches!(self.search.next(), Next::Done(_))
            || self.tried.len() >= TRIES_MAX
    }

    fn take_failure(&mut self) -> Option<anyhow::Error> {
        let failure = self.failure.take()?;
        Some(failure.context(format!("the search on {} has failed", name_of(self.target))))
    }

    /// Runs the rate that the search selects, and records the outcome unless `stop` is set.
    fn test_next_rate(
        &mut self,
        plan: &Plan,
        stop: &AtomicBool,
        mut report: impl FnMut(Event<'_>),
    ) -> Result<()> {
        let MaxOptions { bound, confirm_s, .. } = self.options;
        let next = self.search.next();
        let (rate, duration_s) = match next {
            Next::Probe(rate) => (rate, plan.duration_s),
            Next::Confirm(rate) => (rate, confirm_s.max(plan.duration_s)),
            Next::Done(_) => return Ok(()),
        };
        let plan = Plan { pace: Pace::constant(rate), duration_s, ..plan.clone() };

        let mut result = run_at_rate(self.target, &plan, bound, stop, |progress| {
            report(Event::Second(rate, progress));
        })?;
        if stop.load(Ordering::Relaxed) {
            return Ok(());
        }
        result.add_warmup(self.warmup.clone());

        let limit = bound.limit_of(&result);
        ensure!(
            limit.is_some() || !is_burst(&plan, rate, bound),
            "--records ends a run at {rate:.0} records/s too soon to test that rate; raise or omit it"
        );

        let is_confirmation = matches!(next, Next::Confirm(_));
        let trial = RateTrial { rate, is_confirmation, limit, result };
        self.advance(&trial);
        report(Event::RateTrial(&trial));
        self.tried.push(trial);
        Ok(())
    }

    /// Passes the outcome of a trial to the search, unless the rate must be tested again.
    fn advance(&mut self, trial: &RateTrial) {
        let RateTrial { rate, limit, result, .. } = trial;
        let bound = self.options.bound;

        // A narrow miss may be noise. It is not recorded, so the search repeats the rate once.
        let is_close = result.publish.p99 < RETRY_FACTOR * bound.p99_us && !result.is_interrupted;
        let is_retry = self.tried.last().is_some_and(|last| last.rate.to_bits() == rate.to_bits());
        let is_conclusive = limit.is_none() || !is_close || is_retry;

        if limit.as_ref().is_some_and(|limit| bound.is_generator_limit(limit, result)) {
            // One disturbed run must not end the search, so the rate is tested twice.
            if is_retry {
                self.search.cap();
                self.generator_limit = Some(*rate);
            }
        } else if is_conclusive {
            self.search.record(limit.is_none());
        }
    }

    fn into_maximum(self) -> Maximum {
        let Self { options, search, tried, generator_limit, .. } = self;
        let (rate, is_interrupted) = match search.next() {
            Next::Done(rate) => (rate, false),
            Next::Probe(_) | Next::Confirm(_) => (None, true),
        };
        Maximum { options, rate, tried, generator_limit, is_interrupted }
    }
}

/// Returns whether the record limit ends a run so soon that a broker could be a tenth slower than
/// `rate` and still meet the latency bound.
fn is_burst(plan: &Plan, rate: f64, bound: Bound) -> bool {
    plan.records_max.is_some_and(|records| {
        let scheduled_us = records as f64 / rate * 1e6;
        scheduled_us / 10.0 < bound.p99_us
    })
}

/// Runs `plan` once, and stops early if its rate is clearly too high.
fn run_at_rate(
    target: &Target,
    plan: &Plan,
    bound: Bound,
    stop: &AtomicBool,
    mut on_second: impl FnMut(Progress<'_>),
) -> Result<RunResult> {
    let is_over = AtomicBool::new(stop.load(Ordering::Relaxed));
    let mut seconds: Vec<Second> = Vec::new();
    run(target, plan, &is_over, |progress| {
        // The first second includes the cost of connecting and of cold caches.
        if progress.second.second > 0 {
            seconds.push(progress.second.clone());
        }
        if stop.load(Ordering::Relaxed) || bound.is_hopeless(&seconds) {
            is_over.store(true, Ordering::Relaxed);
        }
        on_second(progress);
    })
}

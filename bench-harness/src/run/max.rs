//! How much a target takes: runs at one rate after the other, as [`Search`] says, until the highest one that holds
//! has held for longer.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use super::found::{Found, Progress, Second};
use super::run;
use super::schedule::Step;
use super::search::{Bound, Limit, Next, Search};
use super::setup::{Pace, Plan};
use super::target::Target;

/// How a search goes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct MaxOptions {
    /// What a rate has to keep to.
    pub bound: Bound,
    /// The first rate, records a second.
    pub start: f64,
    /// How exactly the highest rate is found, as a share of it.
    pub precision: f64,
    /// Seconds that the highest rate has to hold in the end.
    pub confirm_s: f64,
}

/// One rate that was tried.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Tried {
    /// Records a second that were due.
    pub rate: f64,
    /// Whether it was the long run.
    pub is_confirmation: bool,
    /// Why it did not hold, if it did not.
    pub limit: Option<Limit>,
    /// What was measured.
    pub found: Found,
}

/// What a search found.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Maximum {
    /// What was asked for.
    pub options: MaxOptions,
    /// The highest rate that held, records a second; `None` if none did, or the search was ended early.
    pub rate: Option<f64>,
    /// All rates in the order they were tried.
    pub tried: Vec<Tried>,
}

impl Maximum {
    /// The run that confirmed the highest rate.
    pub fn confirmation(&self) -> Option<&Tried> {
        self.rate?;
        self.tried.iter().rev().find(|one| one.is_confirmation && one.limit.is_none())
    }

    /// What the last rate failed by that did not hold.
    pub fn limit(&self) -> Option<&Limit> {
        self.tried.iter().rev().find_map(|one| one.limit.as_ref())
    }
}

/// What a search tells while it goes on.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// A second of a run at this rate.
    Second(f64, Progress<'a>),
    /// A rate was tried.
    Tried(&'a Tried),
}

/// Rates that are tried, at most: a target that does something else each time ends the search, too.
const TRIES_MAX: usize = 60;
/// A rate whose p99 is less than so many times too long gets a second chance: the machine may have had a hiccup.
const CLOSE: f64 = 3.0;

/// Searches the highest rate at which `target` keeps to the bound.
///
/// - `plan`: its pace is replaced by the rates that are tried.
/// - When `stop` is set, the search ends early, and tells what was tried until then.
pub fn find(
    target: &Target,
    plan: &Plan,
    options: MaxOptions,
    stop: &AtomicBool,
    mut report: impl FnMut(Event<'_>),
) -> Result<Maximum> {
    ensure!(plan.producers > 0, "without producers there is no rate to search");
    ensure!(
        options.start > 0.0 && options.precision > 0.0,
        "the start and the precision are above 0"
    );
    let mut search = Search::new(options.start, options.precision);
    let mut tried: Vec<Tried> = Vec::new();
    let rate = loop {
        let (rate, seconds) = match search.next() {
            Next::Probe(rate) => (rate, plan.duration_s),
            Next::Confirm(rate) => (rate, options.confirm_s.max(plan.duration_s)),
            Next::Done(rate) => break rate,
        };
        let is_confirmation = matches!(search.next(), Next::Confirm(_));
        let pace = Pace::Open(vec![Step { rate, seconds: f64::INFINITY }]);
        let plan = Plan { pace, duration_s: seconds, ..plan.clone() };
        let found = keep(target, &plan, options.bound, stop, |progress| {
            report(Event::Second(rate, progress));
        })?;
        if stop.load(Ordering::Relaxed) || tried.len() >= TRIES_MAX {
            break None;
        }
        let limit = options.bound.limit_of(&found);
        let is_close = found.publish.p99 < CLOSE * options.bound.p99_us && !found.is_interrupted;
        let had_a_chance = tried.last().is_some_and(|last| last.rate.to_bits() == rate.to_bits());
        let is_known = limit.is_none() || !is_close || had_a_chance;
        if is_known {
            search.take(limit.is_none());
        }
        tried.push(Tried { rate, is_confirmation, limit, found });
        report(Event::Tried(&tried[tried.len() - 1]));
    };
    Ok(Maximum { options, rate, tried })
}

/// One run, which ends early once it is clear that the rate is far too high.
fn keep(
    target: &Target,
    plan: &Plan,
    bound: Bound,
    stop: &AtomicBool,
    mut on_second: impl FnMut(Progress<'_>),
) -> Result<Found> {
    let is_over = AtomicBool::new(stop.load(Ordering::Relaxed));
    let mut seconds: Vec<Second> = Vec::new();
    run(target, plan, &is_over, |progress| {
        // The first second has what connecting and the first touch of everything cost.
        if progress.second.second > 0 {
            seconds.push(progress.second.clone());
        }
        if stop.load(Ordering::Relaxed) || bound.is_hopeless(&seconds) {
            is_over.store(true, Ordering::Relaxed);
        }
        on_second(progress);
    })
}

//! Divides a run among several generator processes, and merges their measurements.
//!
//! Each part has its own topics, producers and consumers, so a record returns to the machine that
//! sent it and no clocks are compared. The parts connect first, and then start together. They send
//! their histograms every second, so the percentiles are those of all records.

mod generator;
mod split;

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
pub(super) use generator::await_start;
pub use generator::serve;
use generator::{Report, Request};
use millrace_load::plan::Plan;
pub(crate) use split::split;

use super::bottleneck::{Bottleneck, Load};
use super::collector::Collector;
use super::outcome::RunStart;
use super::result::{Integrity, Progress, RunResult};
use super::shared::{HEAD_START_NS, spawn};
use super::target::Target;
use crate::machine::hardware::Hardware;
use crate::machine::remote::Generators;

/// The reports that may wait for this process before the generators are blocked.
const REPORTS_MAX: usize = 256;
/// The interval at which a request to stop is noticed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A generator process. Closing its input stops it.
struct Part {
    child: Child,
    /// The seconds before this one have been reported.
    reported: u64,
    outcome: Option<Result<Box<RunResult>, String>>,
}

impl Part {
    /// Starts the process with this number, whose reports go to `reports`.
    fn start(
        generators: &Generators,
        index: usize,
        request: &Request,
        reports: SyncSender<(usize, Report)>,
    ) -> Result<Self> {
        let mut command = generators.command(index)?;
        // The process has its own group, so that Ctrl-C does not prevent its cleanup.
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0).spawn()?;
        let output = BufReader::new(child.stdout.take().context("the generator has no output")?);

        spawn("part", move || {
            // Other lines, such as a login shell's greeting, are skipped.
            let lines = output.split(b'\n').map_while(Result::ok);
            let received = lines.filter_map(|line| serde_json::from_slice(&line).ok());
            let lost = Report::Done(Err("the connection was lost".to_owned()));
            for report in received.chain([lost]) {
                // The receiver is gone if the run has failed.
                let _sent = reports.send((index, report));
            }
        })?;

        let mut part = Self { child, reported: 0, outcome: None };
        part.send(&serde_json::to_string(request)?);
        Ok(part)
    }

    fn send(&mut self, line: &str) {
        if let Some(input) = &mut self.child.stdin {
            // If the process has exited, the end of its output reports that.
            let _sent = writeln!(input, "{line}");
        }
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        // `wait` closes the input first.
        let _reaped = self.child.wait();
    }
}

/// Returns the hardware of each generator's machine, with its link to `broker`.
pub(crate) fn describe(generators: &Generators, broker: Ipv4Addr) -> Result<Vec<Hardware>> {
    let mut machines = Vec::new();
    for (index, host) in generators.hosts.iter().enumerate() {
        let (sender, reports) = sync_channel(REPORTS_MAX);
        let _part = Part::start(generators, index, &Request::Describe(broker), sender)?;
        let (_, Report::Hardware(hardware)) = reports.recv()? else {
            bail!("cannot start the generator on {host}");
        };
        machines.push(hardware);
    }
    Ok(machines)
}

/// Runs each of `plans` in its own process. They are the parts of `plan`.
pub(super) fn run(
    target: &Target,
    generators: &Generators,
    plan: &Plan,
    plans: &[Plan],
    stop: &AtomicBool,
    on_second: &mut dyn FnMut(Progress<'_>),
) -> Result<RunResult> {
    let started = RunStart::now();
    let mut parts = Vec::new();
    // The receiver is dropped before the parts, which could otherwise be blocked while they exit.
    let (sender, reports) = sync_channel(REPORTS_MAX);
    for (index, plan) in plans.iter().enumerate() {
        let request =
            Request::Run { bootstrap: target.bootstrap.clone(), plan: Box::new(plan.clone()) };
        parts.push(Part::start(generators, index, &request, sender.clone())?);
    }

    let (collector, first_failure) = follow(&mut parts, &reports, plan, stop, on_second);
    if let Some((index, error)) = first_failure {
        bail!("generator on {}: {error}", generators.host(index).unwrap_or("this machine"));
    }
    let results = parts.iter_mut().filter_map(|part| Some(*part.outcome.take()?.ok()?));
    let mut results: Vec<RunResult> = results.collect();

    let plan = Plan {
        topics: plans.iter().map(|plan| plan.topics).sum(),
        consumers: plans.iter().map(|plan| plan.consumers).sum(),
        ..plan.clone()
    };
    let mut merged = collector.context("interrupted")?.finish(&plan, None, None);
    let integrity = merge(&mut merged, &results);
    let is_local = false;
    merged.limit = Some(Bottleneck::of(Load::of(&merged, is_local), &[]));
    if plan.has_stock_clients() {
        // Stock clients run as one part, and report their latency only at the end.
        merged.publish = std::mem::take(&mut results[0].publish);
        merged.errors = std::mem::take(&mut results[0].errors);
    }

    let mut merged = started.evaluate(merged, target, integrity, stop);
    for (host, result) in generators.hosts.iter().zip(&results) {
        let machine = result.host.0.first().map(|(_, machine)| machine.clone());
        merged.host.0.push((format!("generator {host}"), machine.unwrap_or_default()));
    }
    Ok(merged)
}

/// Starts the parts together, and collects their reports until all have ended. Returns the
/// measurements, if the load has started, and the first part that failed with its error.
fn follow(
    parts: &mut [Part],
    reports: &Receiver<(usize, Report)>,
    plan: &Plan,
    stop: &AtomicBool,
    mut on_second: &mut dyn FnMut(Progress<'_>),
) -> (Option<Collector>, Option<(usize, String)>) {
    let mut collector: Option<Collector> = None;
    let mut first_failure = None;
    let mut ready = 0;

    while parts.iter().any(|part| part.outcome.is_none()) {
        if stop.load(Ordering::Relaxed) || first_failure.is_some() {
            for part in parts.iter_mut() {
                part.child.stdin = None;
            }
            if let Some(collector) = &mut collector {
                collector.mark_stopped();
            }
        }

        let Ok((index, report)) = reports.recv_timeout(POLL_INTERVAL) else { continue };
        match report {
            Report::Ready if ready + 1 < parts.len() => ready += 1,
            Report::Ready => {
                for part in parts.iter_mut() {
                    part.send("start");
                }
                collector =
                    Some(Collector::new(plan, millrace_uring::sys::mono().0 + HEAD_START_NS));
            }
            Report::Second(second) => {
                let bucket = second.into_bucket();
                parts[index].reported = bucket.second + 1;
                if let Some(collector) = &mut collector {
                    collector.merge(bucket);
                }
            }
            Report::Done(outcome) if parts[index].outcome.is_none() => {
                if let Err(error) = &outcome {
                    first_failure.get_or_insert((index, error.clone()));
                }
                parts[index].reported = u64::MAX;
                parts[index].outcome = Some(outcome);
            }
            // The end of a part's output follows its result.
            Report::Done(_) | Report::Hardware(_) => {}
        }

        if let Some(collector) = &mut collector {
            let complete = parts.iter().map(|part| part.reported).min().unwrap_or(0);
            collector.close(complete, &mut on_second);
        }
    }
    (collector, first_failure)
}

/// Gives `merged` the load of the busiest generator, and returns the integrity of all parts.
fn merge(merged: &mut RunResult, parts: &[RunResult]) -> Integrity {
    let highest = |figure: fn(&RunResult) -> f64| parts.iter().map(figure).fold(0.0, f64::max);
    merged.generator_busy = highest(|part| part.generator_busy);
    merged.generator_waited = highest(|part| part.generator_waited);
    merged.contract = parts.iter().find_map(|part| part.contract.clone());

    let mut integrity = Integrity::default();
    for part in parts {
        for own in &part.seconds {
            let position = merged.seconds.partition_point(|second| second.second < own.second);
            if let Some(second) = merged.seconds.get_mut(position) {
                second.busy = second.busy.max(own.busy);
                second.steal = second.steal.max(own.steal);
            }
        }
        merged
            .verdicts
            .extend(part.verdicts.iter().filter(|verdict| verdict.check == "cleanup").cloned());

        let Integrity {
            checked,
            lost,
            duplicated,
            reordered,
            corrupted,
            foreign,
            unread,
            examples,
        } = &part.integrity;
        integrity.checked += checked;
        integrity.lost += lost;
        integrity.duplicated += duplicated;
        integrity.reordered += reordered;
        integrity.corrupted += corrupted;
        integrity.foreign += foreign;
        integrity.unread += unread;
        integrity.examples.extend_from_slice(examples);
    }
    integrity
}

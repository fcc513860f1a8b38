//! Counts user-space instructions, allocations and system calls per request, and compares them with
//! recorded budgets.
//!
//! The broker runs under callgrind with one shard and the epoll driver, because Valgrind does not
//! fully support io_uring. The client waits until the broker sleeps before each step, so every step
//! takes the same turns. The broker's clocks stand still during a step, and advance equally between
//! steps. Timers and occasional work, such as writing an index, add to some steps, so each count is
//! the third lowest of all steps.

mod callgrind;
mod traffic;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use indicatif::ProgressBar;
use millrace_client::Security;
use millrace_io::{Now, WallMs};
use serde::{Deserialize, Serialize};

use self::callgrind::{Profiled, Totals, await_idle};
use self::traffic::Traffic;
use super::returning::with_tls;
use super::trio::wait_for;
use crate::figures::Figures;
use crate::run::broker::Broker;
use crate::server::{Placement, Spec, value_name};

/// A kind of traffic that has a budget. Records have 200 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Case {
    /// Produce requests with one record, 16 in flight.
    #[value(name = "produce-1")]
    Produce1,
    /// Produce requests with 1,000 records.
    #[value(name = "produce-1000")]
    Produce1000,
    /// Like produce-1, over TLS.
    ProduceTls,
    /// Fetch requests in a session that return one record at once.
    Fetch,
    /// A Produce request with one record, and the long poll that it completes.
    Tail,
    /// OffsetCommit requests for one partition.
    Commit,
    /// A Produce request with one record and the follower's fetches for it, counted on each node.
    Replicate,
}

/// The cost of one request.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cost {
    /// The user-space instructions of all threads.
    pub instructions: f64,
    /// The calls that allocate or reallocate heap memory.
    pub allocations: f64,
    /// The system calls of all threads.
    pub system_calls: f64,
}

/// Costs by the name of their case.
pub type Costs = BTreeMap<String, Cost>;

/// The number of requests in a step of the cases that pipeline them.
const PIPELINED: u32 = 16;
const STEPS: u32 = 60;
/// The brokers' time between two steps, in milliseconds.
const STEP_MS: u32 = 10;
/// The brokers' clocks stop this many milliseconds ahead, so that they do not go backwards.
const LEAD_MS: u32 = 1_000;
/// The rank of the reported step. The lowest may lack a turn that was attributed to the next step.
const TYPICAL: usize = 2;
/// A count may exceed its budget by this factor.
const TOLERANCE: f64 = 1.03;
const TOPIC: &str = "budgets";

/// Measures the cases. If `profiles` is set, those of a typical step are saved in that directory.
pub fn costs(
    spec: &Spec,
    cases: &[Case],
    placement: &Placement,
    profiles: Option<&Path>,
) -> Result<Costs> {
    let progress = ProgressBar::new(cases.len() as u64);
    let mut costs = Costs::new();
    for case in progress.wrap_iter(cases.iter()) {
        costs.extend(measure(spec, *case, placement, profiles).with_context(|| value_name(case))?);
    }
    progress.finish_and_clear();
    Ok(costs)
}

/// Runs the steps of one case, and returns the typical cost of a request on each of its brokers.
fn measure(
    spec: &Spec,
    case: Case,
    placement: &Placement,
    profiles: Option<&Path>,
) -> Result<Costs> {
    let certificates = tempfile::tempdir_in(&placement.dir)?;
    let (mut brokers, mut traffic) = start(spec, case, placement, certificates.path())?;
    let requests = if matches!(case, Case::Produce1 | Case::ProduceTls) { PIPELINED } else { 1 };

    for broker in &brokers {
        broker.start_counting()?;
    }

    let mut steps = vec![Vec::new(); brokers.len()];
    let start = millrace_uring::sys::now();
    for step in 0..STEPS {
        let elapsed_ms = LEAD_MS + step * STEP_MS;
        let mono = start.mono.plus_ms(elapsed_ms.into());
        let wall = WallMs(start.wall.0 + i64::from(elapsed_ms));
        for broker in &brokers {
            broker.set_time(Now { mono, wall })?;
        }

        match case {
            Case::Produce1 | Case::ProduceTls | Case::Replicate => traffic.produce(requests, 1),
            Case::Produce1000 => traffic.produce(1, 1000),
            Case::Fetch => traffic.fetch(),
            Case::Tail => traffic.tail(&brokers),
            Case::Commit => traffic.commit(),
        }?;

        await_idle(&brokers)?;
        for (broker, steps) in brokers.iter_mut().zip(&mut steps) {
            steps.push(broker.take()?);
        }
    }

    let roles: &[&str] = if case == Case::Replicate { &["-leader", "-follower"] } else { &[""] };
    let mut costs = Costs::new();
    for (role, mut steps) in roles.iter().zip(steps) {
        let name = value_name(&case) + role;
        // The typical step is among the cheapest. The very cheapest may lack a turn that was
        // attributed to the next step.
        let mut typical = |count: fn(&Totals) -> u64| {
            steps.sort_by_key(|step| count(&step.totals));
            count(&steps[TYPICAL].totals) as f64 / f64::from(requests)
        };
        let system_calls = typical(|totals| totals.system_calls);
        let allocations = typical(|totals| totals.allocations);
        // The last sort decides which step's profiles are saved.
        let instructions = typical(|totals| totals.instructions);
        ensure!(instructions > 0.0, "callgrind wrote no profiles");

        if let Some(dir) = profiles {
            save(dir, &name, &steps[TYPICAL].profiles)
                .with_context(|| format!("cannot save the profiles in {}", dir.display()))?;
        }
        costs.insert(name, Cost { instructions: instructions.round(), allocations, system_calls });
    }
    Ok(costs)
}

fn save(dir: &Path, name: &str, profiles: &[String]) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    profiles.iter().zip(1..).try_for_each(|(profile, part)| {
        std::fs::write(dir.join(format!("callgrind.out.{name}.{part}")), profile)
    })
}

/// Starts the brokers of a case and connects to the partition's leader, which is returned first.
fn start(
    spec: &Spec,
    case: Case,
    placement: &Placement,
    certificates: &Path,
) -> Result<(Vec<Profiled>, Traffic)> {
    let (spec, security) = if case == Case::ProduceTls {
        with_tls(spec, certificates, "SSL")?
    } else {
        (spec.clone(), Security::default())
    };

    let one_coordinator = ["--set=offsets.topic.num.partitions=1".to_owned()];
    let mut brokers = vec![Profiled::launch(&spec, placement, &one_coordinator)?];
    let first = brokers[0].server.addr().to_string();
    if case == Case::Replicate {
        let join = ["--set=node.id=2".to_owned(), format!("--join={first}")];
        brokers.push(Profiled::launch(&spec, placement, &join)?);
    }

    for broker in &mut brokers {
        broker.await_start(&security)?;
    }

    let mut admin = Broker::connect(&first, &security)?;
    let replicas = brokers.len().try_into()?;
    wait_for("the topic", || admin.create_topic(TOPIC, 1, replicas, &[]).map(|()| true))?;
    let leader = admin.await_topic(TOPIC)?.leaders.pop().flatten().context("there is no leader")?;
    if leader != first {
        brokers.reverse();
    }

    wait_for("the leader", || {
        Ok(Broker::connect(&leader, &security)?.fetch(TOPIC, 0, 0)?.is_empty())
    })?;
    let mut traffic = Traffic::open(&leader, &security, TOPIC)?;
    if case == Case::Commit {
        traffic.find_coordinator()?;
        wait_for("the group coordinator", || traffic.commit().map(|()| true))?;
    }
    Ok((brokers, traffic))
}

impl Cost {
    const fn counts(self) -> [(&'static str, f64); 3] {
        [
            ("instructions", self.instructions),
            ("allocations", self.allocations),
            ("system calls", self.system_calls),
        ]
    }
}

/// Returns a message for each count that is more than 3% above its budget, or has no budget.
pub fn over_budget(costs: &Costs, budgets: &Costs) -> Vec<String> {
    let mut messages = Vec::new();
    for (name, cost) in costs {
        let Some(budget) = budgets.get(name) else {
            messages.push(format!("{name} has no budget"));
            continue;
        };
        for ((unit, count), (_, budget)) in cost.counts().into_iter().zip(budget.counts()) {
            if count > budget * TOLERANCE {
                messages.push(format!("{name} takes {count} {unit}, but its budget is {budget}"));
            }
        }
    }
    messages
}

/// Formats the costs as a table.
pub fn cost_figures(costs: &Costs) -> Figures {
    let rows = costs.iter().map(|(name, Cost { instructions, allocations, system_calls })| {
        let counts = [allocations, system_calls].map(|count| format!("{count:.2}"));
        [[name.clone(), instructions.to_string()], counts].concat()
    });
    Figures {
        title: "Cost per request (callgrind, epoll, one shard)".to_owned(),
        columns: ["case", "instructions", "allocations", "system calls"].map(str::to_owned).into(),
        rows: rows.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fetch(instructions: f64, allocations: f64, system_calls: f64) -> Costs {
        [("fetch".to_owned(), Cost { instructions, allocations, system_calls })].into()
    }

    #[test]
    fn each_count_may_rise_by_three_percent_and_no_more() {
        let budgets = fetch(1000.0, 0.0, 4.0);
        assert!(over_budget(&fetch(1030.0, 0.0, 3.0), &budgets).is_empty());
        assert_eq!(
            over_budget(&fetch(1031.0, 0.0625, 4.25), &budgets),
            [
                "fetch takes 1031 instructions, but its budget is 1000",
                "fetch takes 0.0625 allocations, but its budget is 0",
                "fetch takes 4.25 system calls, but its budget is 4",
            ]
        );
        assert_eq!(over_budget(&budgets, &Costs::new()), ["fetch has no budget"]);
    }
}

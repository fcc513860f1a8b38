//! The figures and the validity checks of one measurement.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use anyhow::{Result, ensure};
use millrace_load::plan::{Pace, Plan};
use serde::{Deserialize, Serialize};

use crate::cgroup::PERIOD_US;
use crate::hosts::Cluster;
use crate::machine::usage::Usage;
use crate::run::bottleneck::{Bottleneck, Load};
use crate::run::jvm::COMPILER_SHARE_MAX;
use crate::run::result::{RunResult, State, Verdict};
use crate::run::verdict::{
    BUSY_MAX, STEAL_MAX, state, steady_mean, steady_seconds, throughput_noise, verdict,
};
use crate::run::{Target, run};
use crate::units::time;

/// The share of the CPU time that a JVM may spend on compiling, if that time is subtracted.
const SUBTRACTED_MAX: f64 = 0.25;
/// The limit on CPU steal for figures per CPU second, in percent. A loss of 1 % of the time decides
/// a p99, but changes these figures only in proportion, if the kernel charges it to tasks at all.
const CPU_STEAL_MAX: f64 = 10.0;
/// How far the CPU use of the busiest node may be from its quota, as a share.
const QUOTA_TOLERANCE: f64 = 0.1;
/// How far the acknowledged rate may be from the fixed rate, as a share.
const RATE_TOLERANCE: f64 = 0.03;
/// The tolerance for stock clients, which send faster until they have made up for their slow start.
const STOCK_RATE_TOLERANCE: f64 = 0.1;
/// The share of periods in which a node must be throttled.
const THROTTLED_MIN: f64 = 0.5;
/// The share of the acknowledged bytes that the consumers must receive in the same time.
const CONSUMED_MIN: f64 = 0.97;
/// The share that each node must store. Files are buffered and grow in steps.
const STORED_MIN: f64 = 0.8;

/// One measured run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Attempt {
    /// The quota of each node, in cores.
    pub(crate) quota: Option<f64>,
    /// The acknowledged record bytes, on average and in each second.
    pub(crate) mb_per_s: f64,
    pub(crate) mb_by_second: Vec<f64>,
    /// The acknowledged records per second.
    #[serde(default)]
    pub(crate) records_per_s: f64,
    /// The size of the fetched batches, divided by their records.
    #[serde(default)]
    pub(crate) fetched_per_record: f64,
    pub(crate) publish_p99_us: f64,
    pub(crate) end_to_end_p50_us: f64,
    pub(crate) end_to_end_p99_us: f64,
    /// The memory of all nodes after the run, in bytes.
    pub(crate) memory: u64,
    pub(crate) nodes: Vec<Usage>,
    pub(crate) verdicts: Vec<Verdict>,
    /// The unmeasured seconds at the start, and the bytes that every node has written in them.
    #[serde(default)]
    pub(crate) warmup_s: f64,
    #[serde(default)]
    pub(crate) warmup_bytes: u64,
    #[serde(default)]
    pub(crate) limit: Option<Bottleneck>,
}

impl Attempt {
    /// Runs `plan` on a cluster. A run that fails is an invalid attempt, but a node that exits is an error.
    pub(crate) fn measure(
        cluster: &mut Cluster,
        target: &Target,
        plan: &Plan,
        quota: Option<f64>,
        stop: &AtomicBool,
    ) -> Result<Self> {
        // A run reports its progress on every whole second, which includes both ends of its
        // measured time. The second reading therefore covers that time.
        let ends = [plan.warmup_s, plan.load_s()];
        let mut readings = Vec::new();
        let result = run(target, plan, stop, |progress| {
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            let second = now.saturating_sub(progress.began).as_secs_f64().round();
            if ends.get(readings.len()).is_some_and(|end| second >= *end) {
                readings.push(cluster.usage());
            }
        });

        // If a node has exited, this error explains more than that of the run.
        let memory = cluster.memory()?;
        ensure!(!stop.load(Ordering::Relaxed), "interrupted");
        let result = match result {
            Ok(result) => result,
            Err(error) => return Ok(Self::failed(quota, &error)),
        };

        ensure!(readings.len() == ends.len(), "the run ended early");
        let measured_usage = readings.remove(1)?;
        let warmup_bytes = readings.remove(0)?.iter().map(Usage::written).min().unwrap_or(0);
        let attempt = Self { warmup_bytes, ..Self::new(&result, quota, measured_usage, memory) };
        Ok(Self { limit: Some(attempt.limit_of(&result, cluster.is_local)), ..attempt })
    }

    fn limit_of(&self, result: &RunResult, is_local: bool) -> Bottleneck {
        let states = |check: &'static str| {
            self.verdicts
                .iter()
                .filter(move |verdict| verdict.check == check)
                .map(|verdict| verdict.state)
        };
        let load = Load {
            is_on_schedule: result.plan.pace != Pace::Closed
                && states("rate").all(|state| state != State::Failed),
            has_used_quota: states("quota").any(|state| state == State::Passed),
            ..Load::of(result, is_local)
        };
        Bottleneck::of(load, &self.nodes)
    }

    /// Returns the bytes per second that every node has written.
    pub(super) fn written_per_s(&self) -> Option<f64> {
        let rates = self.nodes.iter().map(|node| node.written() as f64 / node.seconds);
        rates.reduce(f64::min).filter(|rate| *rate > 0.0)
    }

    /// Derives the figures of a run, and adapts its general checks to the quota and the cluster.
    fn new(result: &RunResult, quota: Option<f64>, nodes: Vec<Usage>, memory: u64) -> Self {
        let seconds = steady_seconds(result);
        let written = || seconds.iter().map(|second| second.counts.acknowledged_bytes as f64);
        let read: f64 = seconds.iter().map(|second| second.counts.received_bytes as f64).sum();
        let bytes = written().sum::<f64>().max(1.0);

        let mut verdicts = result.verdicts.clone();
        if let Some(quota) = quota {
            // A closed loop has no schedule to keep, and throttling determines its latency.
            verdicts.retain(|verdict| verdict.check != "rate" || verdict.state == State::Failed);
            verdicts.retain(|verdict| verdict.check != "noise");
            verdicts.extend([throughput_noise(result), quota_check(&nodes, quota)]);
        } else {
            verdicts.push(compiler_check("compiler", &nodes, COMPILER_SHARE_MAX));
            verdicts.push(steal_check("noise", &nodes, STEAL_MAX));
            if result.plan.pace == Pace::Closed {
                verdicts.push(machine_check(result));
            }
        }

        let records: u64 = seconds.iter().map(|second| second.counts.acknowledged).sum();
        let achieved = records as f64 / result.plan.duration_s;
        let tolerance =
            if result.plan.has_stock_clients() { STOCK_RATE_TOLERANCE } else { RATE_TOLERANCE };
        verdicts.extend(
            result.plan.constant_rate().map(|rate| schedule_check(achieved, rate, tolerance)),
        );

        verdicts.extend(cluster_checks(&nodes, bytes, read / result.plan.groups as f64));
        // The acknowledged bytes are counted before compression, so they are no measure of the
        // files.
        let has_topic_codec =
            result.plan.topic_configs.iter().any(|(key, _)| key == "compression.type");
        if result.plan.codec != "none" || has_topic_codec {
            verdicts.retain(|verdict| verdict.check != "replicas");
            verdicts.push(compressed_replicas_check(&nodes));
        }
        if result.plan.consumers == 0 {
            verdicts.retain(|verdict| verdict.check != "backlog" && verdict.check != "integrity");
        }

        Self {
            quota,
            mb_per_s: bytes / 1e6 / result.plan.duration_s,
            mb_by_second: written().map(|bytes| bytes / 1e6).collect(),
            records_per_s: achieved,
            fetched_per_record: result.totals.fetched_bytes as f64
                / result.totals.received.max(1) as f64,
            publish_p99_us: result.publish.p99,
            end_to_end_p50_us: result.end_to_end.p50,
            end_to_end_p99_us: result.end_to_end.p99,
            memory,
            nodes,
            verdicts,
            warmup_s: result.plan.warmup_s,
            ..Self::default()
        }
    }

    /// Records a run that ended with an error.
    pub(crate) fn failed(quota: Option<f64>, error: &anyhow::Error) -> Self {
        let verdicts = vec![verdict("run", State::Failed, format!("{error:#}"))];
        Self { quota, verdicts, ..Self::default() }
    }

    /// Returns the CPU use of all nodes without JIT compilation, which a long-running JVM has finished.
    pub(crate) fn cores(&self) -> f64 {
        self.nodes.iter().map(|node| node.cores() - node.compiler_s / node.seconds).sum()
    }

    pub(crate) fn mb_per_core_s(&self) -> f64 {
        self.mb_per_s / self.cores().max(1e-9)
    }

    pub(crate) fn cpu_s_per_gb(&self) -> f64 {
        1e3 / self.mb_per_core_s()
    }

    /// Returns whether records were lost, duplicated, reordered or changed.
    pub(crate) fn is_damaged(&self) -> bool {
        self.has_failed("integrity")
    }

    pub(crate) fn has_failed(&self, check: &str) -> bool {
        self.verdicts.iter().any(|verdict| verdict.check == check && verdict.state == State::Failed)
    }

    /// Returns the checks that did not pass, except for the `irrelevant` ones.
    pub(crate) fn failed_checks(&self, irrelevant: &[&str]) -> impl Iterator<Item = &Verdict> {
        let relevant =
            self.verdicts.iter().filter(|verdict| !irrelevant.contains(&verdict.check.as_str()));
        relevant.filter(|verdict| verdict.state != State::Passed)
    }

    /// Describes each of [`Self::failed_checks`].
    pub(crate) fn failures(&self, irrelevant: &[&str]) -> Vec<String> {
        let failed = self.failed_checks(irrelevant);
        failed.map(|verdict| format!("{} ({})", verdict.check, verdict.explanation)).collect()
    }

    /// Describes the attempt in a line of progress.
    pub(crate) fn summary(&self) -> String {
        let result = match self.quota {
            Some(quota) => format!("quota {quota}: {:.1} MB/s per core", self.mb_per_core_s()),
            None => format!("fixed rate: p99 {}", time(self.end_to_end_p99_us)),
        };
        let failures = self.failures(&[]).join(", ");
        let outcome = if failures.is_empty() { "valid" } else { "invalid: " };
        format!("{result}, {:.2} cores, {outcome}{failures}", self.cores())
    }
}

/// Returns the share of the nodes' CPU time that JIT compilers used.
pub(crate) fn compiler_share(nodes: &[Usage]) -> f64 {
    let total_s: f64 = nodes.iter().map(|node| node.cpu.cpu_s).sum();
    nodes.iter().map(|node| node.compiler_s).sum::<f64>() / total_s.max(1e-9)
}

/// Checks the rate within the measured time, more strictly than the general rate check.
fn schedule_check(achieved: f64, rate: f64, tolerance: f64) -> Verdict {
    let explanation =
        format!("{achieved:.0} of {rate:.0} records/s were acknowledged during the run");
    verdict("rate", state((achieved / rate - 1.0).abs() <= tolerance), explanation)
}

/// Checks that the generator's machine had CPU time to spare in a closed loop.
fn machine_check(result: &RunResult) -> Verdict {
    let busy = steady_mean(result, |second| second.busy).unwrap_or(0.0);
    verdict("generator", state(busy <= BUSY_MAX), format!("its machine was {busy:.0} % busy"))
}

fn steal_check(check: &str, nodes: &[Usage], limit: f64) -> Verdict {
    let steal = nodes.iter().map(|node| node.steal).fold(0.0, f64::max);
    verdict(check, state(steal <= limit), format!("CPU steal was {steal:.1} % on a broker's host"))
}

fn compiler_check(check: &str, nodes: &[Usage], limit: f64) -> Verdict {
    let share = compiler_share(nodes);
    let explanation = format!("JIT compilers used {:.1} % of the CPU time", share * 100.0);
    verdict(check, state(share <= limit), explanation)
}

/// Checks that the quota was the bottleneck. Throttling alone does not show that, because short
/// bursts are throttled too, and the kernel does not count the periods in which a group is idle.
fn quota_check(nodes: &[Usage], quota: f64) -> Verdict {
    let used = nodes.iter().map(Usage::cores).fold(0.0, f64::max) / quota;
    // Replicas wait for each other, so they can take turns at being throttled.
    let throttled_periods_per_s: f64 =
        nodes.iter().map(|node| node.cpu.throttled_periods as f64 / node.seconds).sum();
    let throttled = throttled_periods_per_s * f64::from(PERIOD_US) / 1e6;
    let explanation = format!(
        "the busiest node used {:.0} % of its quota, and {throttled:.2} nodes were throttled per period",
        used * 100.0
    );
    verdict(
        "quota",
        state((used - 1.0).abs() <= QUOTA_TOLERANCE && throttled >= THROTTLED_MIN),
        explanation,
    )
}

/// Compares the nodes with each other, because stock clients do not report compressed sizes.
fn compressed_replicas_check(nodes: &[Usage]) -> Verdict {
    // Segment lengths exclude reserved blocks, but another broker may have no such files.
    let has_segments = nodes.iter().any(|node| node.appended > 0);
    let stored = || nodes.iter().map(|node| if has_segments { node.appended } else { node.stored });
    let share = stored().min().unwrap_or(0) as f64 / stored().max().unwrap_or(0).max(1) as f64;
    let explanation =
        format!("each node stored at least {:.1} % of what any other did", share * 100.0);
    verdict("replicas", state(share >= STORED_MIN), explanation)
}

/// Checks that the nodes were warm and undisturbed, and left none of their work for later.
/// `written` and `read` are the acknowledged bytes and those that each group received.
fn cluster_checks(nodes: &[Usage], written: f64, read: f64) -> [Verdict; 4] {
    let share_verdict = |check, is_good, subject: &str, share: f64, whole: &str| {
        verdict(check, state(is_good), format!("{subject} {:.1} % of {whole}", share * 100.0))
    };
    let consumed = read / written;
    let stored = nodes.iter().map(|node| node.stored).min().unwrap_or(0) as f64 / written;
    let bytes = "the acknowledged bytes";
    [
        compiler_check("warm-up", nodes, SUBTRACTED_MAX),
        share_verdict("backlog", consumed >= CONSUMED_MIN, "consumers received", consumed, bytes),
        share_verdict("replicas", stored >= STORED_MIN, "each node stored at least", stored, bytes),
        steal_check("steal", nodes, CPU_STEAL_MAX),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cgroup::CpuUsage;

    /// Returns the usage of a node that stored 1,000 bytes in 10 s, which is 100 quota periods.
    fn node(cpu_s: f64, throttled_periods: u64) -> Usage {
        let cpu = CpuUsage { cpu_s, periods: throttled_periods, throttled_periods };
        Usage { seconds: 10.0, cpu, stored: 1000, ..Usage::default() }
    }

    #[test]
    fn a_quota_is_the_bottleneck_only_if_it_is_both_used_up_and_enforced() {
        // The quota allows 2.5 CPU-seconds in the 10 s of a node's usage.
        let passes = |nodes: &[Usage]| quota_check(nodes, 0.25).state == State::Passed;
        assert!(passes(&[node(2.5, 100)]));
        assert!(passes(&[node(2.4, 40), node(2.3, 30), node(1.0, 0)]));
        assert!(!passes(&[node(1.5, 60)]), "bursts are throttled below the quota");
        assert!(!passes(&[node(2.4, 3)]));
        assert!(!passes(&[node(4.0, 100)]));
    }

    #[test]
    fn a_broker_that_falls_behind_or_catches_up_is_not_at_the_fixed_rate() {
        let states = [900.0, 995.0, 1100.0]
            .map(|achieved| schedule_check(achieved, 1000.0, RATE_TOLERANCE).state);
        assert_eq!(states, [State::Failed, State::Passed, State::Failed]);
    }

    #[test]
    fn each_distortion_fails_its_own_check() {
        let good = node(2.5, 100);
        for (other, read, check) in [
            (Usage { compiler_s: 2.0, ..good }, 1000.0, "warm-up"),
            (good, 900.0, "backlog"),
            (Usage { stored: 0, ..good }, 1000.0, "replicas"),
            (Usage { steal: 15.0, ..good }, 1000.0, "steal"),
        ] {
            for verdict in cluster_checks(&[good, other], 1000.0, read) {
                assert_eq!(verdict.state == State::Failed, verdict.check == check, "{verdict:?}");
            }
        }
    }
}

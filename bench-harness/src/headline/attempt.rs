//! The figures and the validity checks of one measurement.

use serde::{Deserialize, Serialize};

use crate::cgroup::PERIOD_US;
use crate::hosts::agent::Usage;
use crate::run::found::{Found, State, Verdict};
use crate::run::verdict::{STEAL_MAX, state, steady_seconds, throughput_noise, verdict};
use crate::units::time;

/// The share of the CPU time that a JVM may spend on compiling while latency is measured.
pub(super) const COMPILER_MAX: f64 = 0.1;
/// The same share for figures from which the time for compiling is subtracted.
const SUBTRACTED_MAX: f64 = 0.25;
/// The limit on CPU steal for figures per CPU second, in percent. A loss of 1 % of the time decides
/// a p99, but changes these figures only in proportion, if the kernel charges it to tasks at all.
const CPU_STEAL_MAX: f64 = 10.0;
/// How far the CPU use of the busiest node may be from its quota, as a share.
const QUOTA_TOLERANCE: f64 = 0.1;
/// How far the acknowledged rate may be from the fixed rate, as a share.
const RATE_TOLERANCE: f64 = 0.03;
/// The share of periods in which a node must be throttled.
const THROTTLED_MIN: f64 = 0.5;
/// The share of the acknowledged bytes that the consumers must receive in the same time.
const CONSUMED_MIN: f64 = 0.97;
/// The share that each node must store. Files are buffered and grow in steps.
const STORED_MIN: f64 = 0.8;

/// One measured run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Attempt {
    /// The quota of each node, in cores.
    pub(super) quota: Option<f64>,
    /// The acknowledged record bytes, on average and in each second.
    pub(super) mb_per_s: f64,
    pub(super) mb_by_second: Vec<f64>,
    pub(super) publish_p99_us: f64,
    pub(super) end_to_end_p50_us: f64,
    pub(super) end_to_end_p99_us: f64,
    /// The memory of all nodes after the run, in bytes.
    pub(super) memory: u64,
    pub(super) nodes: Vec<Usage>,
    pub(super) verdicts: Vec<Verdict>,
}

impl Attempt {
    pub(super) fn new(found: &Found, quota: Option<f64>, nodes: Vec<Usage>, memory: u64) -> Self {
        let seconds = steady_seconds(found);
        let written = || seconds.iter().map(|it| it.counts.acknowledged_bytes as f64);
        let read: f64 = seconds.iter().map(|it| it.counts.received_bytes as f64).sum();
        let bytes = written().sum::<f64>().max(1.0);
        let mut verdicts = found.verdicts.clone();
        if let Some(quota) = quota {
            // A closed loop has no schedule to keep, and throttling determines its latency.
            verdicts.retain(|it| it.about != "rate" || it.state == State::Failed);
            verdicts.retain(|it| it.about != "noise");
            verdicts.extend([throughput_noise(found), quota_check(&nodes, quota)]);
        } else {
            verdicts.push(compiler_check("compiler", &nodes, COMPILER_MAX));
            verdicts.push(steal_check("noise", &nodes, STEAL_MAX));
        }
        let records: u64 = seconds.iter().map(|it| it.counts.acknowledged).sum();
        let achieved = records as f64 / found.plan.duration_s;
        verdicts.extend(found.plan.constant_rate().map(|rate| schedule_check(achieved, rate)));
        verdicts.extend(cluster_checks(&nodes, bytes, read));
        Self {
            quota,
            mb_per_s: bytes / 1e6 / found.plan.duration_s,
            mb_by_second: written().map(|bytes| bytes / 1e6).collect(),
            publish_p99_us: found.publish.p99,
            end_to_end_p50_us: found.end_to_end.p50,
            end_to_end_p99_us: found.end_to_end.p99,
            memory,
            nodes,
            verdicts,
        }
    }

    /// Records a run that ended with an error.
    pub(super) fn failed(quota: Option<f64>, error: &anyhow::Error) -> Self {
        let verdicts = vec![verdict("run", State::Failed, format!("{error:#}"))];
        Self { quota, verdicts, ..Self::default() }
    }

    /// Returns the CPU use of all nodes without JIT compilation, which a long-running JVM has finished.
    pub(super) fn cores(&self) -> f64 {
        self.nodes.iter().map(|it| it.cores() - it.compiler_s / it.seconds).sum()
    }

    pub(super) fn mb_per_core_s(&self) -> f64 {
        self.mb_per_s / self.cores().max(1e-9)
    }

    /// Returns whether records were lost, duplicated, reordered or changed.
    pub(super) fn is_damaged(&self) -> bool {
        self.verdicts.iter().any(|it| it.about == "integrity" && it.state == State::Failed)
    }

    /// Describes the checks that did not pass, except for the `irrelevant` ones.
    pub(super) fn failures(&self, irrelevant: &[&str]) -> Vec<String> {
        let relevant = self.verdicts.iter().filter(|it| !irrelevant.contains(&it.about.as_str()));
        let failed = relevant.filter(|it| it.state != State::Passed);
        failed.map(|it| format!("{} ({})", it.about, it.says)).collect()
    }

    /// Describes the attempt in a line of progress.
    pub(super) fn summary(&self) -> String {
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
pub(super) fn compiler_share(nodes: &[Usage]) -> f64 {
    let all: f64 = nodes.iter().map(|it| it.cpu.cpu_s).sum();
    nodes.iter().map(|it| it.compiler_s).sum::<f64>() / all.max(1e-9)
}

/// Checks the rate within the measured time. The general rate check also accepts records that a
/// broker acknowledges after the load has ended.
fn schedule_check(achieved: f64, rate: f64) -> Verdict {
    let says = format!("{achieved:.0} of {rate:.0} records/s were acknowledged during the run");
    verdict("rate", state((achieved / rate - 1.0).abs() <= RATE_TOLERANCE), says)
}

fn steal_check(about: &str, nodes: &[Usage], limit: f64) -> Verdict {
    let steal = nodes.iter().map(|it| it.steal).fold(0.0, f64::max);
    verdict(about, state(steal <= limit), format!("CPU steal was {steal:.1} % on a broker's host"))
}

fn compiler_check(about: &str, nodes: &[Usage], limit: f64) -> Verdict {
    let share = compiler_share(nodes);
    let says = format!("JIT compilers used {:.1} % of the CPU time", share * 100.0);
    verdict(about, state(share <= limit), says)
}

/// Checks that the quota was the bottleneck. Throttling alone does not show that, because short
/// bursts are throttled too, and the kernel does not count the periods in which a group is idle.
fn quota_check(nodes: &[Usage], quota: f64) -> Verdict {
    let used = nodes.iter().map(Usage::cores).fold(0.0, f64::max) / quota;
    // Replicas wait for each other, so they can take turns at being throttled.
    let per_s: f64 = nodes.iter().map(|it| it.cpu.throttled_periods as f64 / it.seconds).sum();
    let throttled = per_s * f64::from(PERIOD_US) / 1e6;
    let says = format!(
        "the busiest node used {:.0} % of its quota, and {throttled:.2} nodes were throttled per period",
        used * 100.0
    );
    verdict(
        "quota",
        state((used - 1.0).abs() <= QUOTA_TOLERANCE && throttled >= THROTTLED_MIN),
        says,
    )
}

/// Checks that the nodes were warm and undisturbed, and left none of their work for later.
fn cluster_checks(nodes: &[Usage], written: f64, read: f64) -> [Verdict; 4] {
    let check = |about, is_good, subject: &str, share: f64, whole: &str| {
        verdict(about, state(is_good), format!("{subject} {:.1} % of {whole}", share * 100.0))
    };
    let consumed = read / written;
    let stored = nodes.iter().map(|it| it.stored).min().unwrap_or(0) as f64 / written;
    let bytes = "the acknowledged bytes";
    [
        compiler_check("warm-up", nodes, SUBTRACTED_MAX),
        check("backlog", consumed >= CONSUMED_MIN, "consumers received", consumed, bytes),
        check("replicas", stored >= STORED_MIN, "each node stored at least", stored, bytes),
        steal_check("steal", nodes, CPU_STEAL_MAX),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cgroup::CpuUsage;

    fn node(cpu_s: f64, throttled_periods: u64) -> Usage {
        let cpu = CpuUsage { cpu_s, periods: throttled_periods, throttled_periods };
        Usage { seconds: 10.0, cpu, stored: 1000, ..Usage::default() }
    }

    #[test]
    fn a_quota_is_the_bottleneck_only_if_it_is_both_used_up_and_enforced() {
        let passes = |nodes: &[Usage]| quota_check(nodes, 0.25).state == State::Passed;
        assert!(passes(&[node(2.5, 100)]));
        assert!(passes(&[node(2.4, 40), node(2.3, 30), node(1.0, 0)]));
        assert!(!passes(&[node(1.5, 60)]), "bursts are throttled below the quota");
        assert!(!passes(&[node(2.4, 3)]));
        assert!(!passes(&[node(4.0, 100)]));
    }

    #[test]
    fn a_broker_that_falls_behind_or_catches_up_is_not_at_the_fixed_rate() {
        let states = [900.0, 995.0, 1100.0].map(|it| schedule_check(it, 1000.0).state);
        assert_eq!(states, [State::Failed, State::Passed, State::Failed]);
    }

    #[test]
    fn each_distortion_fails_its_own_check() {
        let good = node(2.5, 100);
        for (other, read, about) in [
            (Usage { compiler_s: 2.0, ..good }, 1000.0, "warm-up"),
            (good, 900.0, "backlog"),
            (Usage { stored: 0, ..good }, 1000.0, "replicas"),
            (Usage { steal: 15.0, ..good }, 1000.0, "steal"),
        ] {
            for check in cluster_checks(&[good, other], 1000.0, read) {
                assert_eq!(check.state == State::Failed, check.about == about, "{check:?}");
            }
        }
    }
}

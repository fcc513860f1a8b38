//! Measures the lines per second that pass through limited disks or links.
//!
//! A closed loop of thousands of shippers would only fill queues and the page cache. The shippers
//! therefore offer somewhat more than the limit allows, and the time counts until the backlog is gone.

use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, anyhow};
use millrace_load::plan::{Pace, Plan};

use super::NODES;
use super::results::{Figure, Run};
use crate::hosts::Cluster;
use crate::machine::usage::Usage;
use crate::run::broker::Broker;
use crate::run::result::Verdict;
use crate::run::verdict::{state, verdict};
use crate::run::{TOPIC_PREFIX, Target, run};

/// The offered rate, relative to the one that would just use the limit.
const OVERLOAD: f64 = 1.4;
/// A longer load would leave a backlog that outlasts the producers' wait for responses.
const DURATION_MAX_S: f64 = 12.0;
/// The shortest time between two samples. Each sync rewrites a segment's last page.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// What the nodes have used since the previous sample.
struct Sample {
    nodes: Vec<Usage>,
    /// When it was read or, with a disk limit, when its bytes were synced. It is a Unix time.
    ended: Duration,
}

/// A limit of each node, in bytes per second.
#[derive(Clone, Copy)]
pub(super) enum Limit {
    Disk(u32),
    Link(u32),
}

impl Limit {
    /// Returns `plan` at a rate above the limit, if a line takes `stored_bytes` in a segment.
    pub(super) fn overload(self, plan: Plan, stored_bytes: f64) -> Result<Plan> {
        let log_bytes_per_s = match self {
            Self::Disk(rate) => f64::from(rate),
            // A node sends its share of the partitions to each of the others.
            Self::Link(rate) => f64::from(rate) * f64::from(NODES) / f64::from(NODES - 1),
        };
        Ok(Plan {
            // A named topic outlasts its run, and can be synced afterwards.
            topic: Some(format!("{TOPIC_PREFIX}{}", SystemTime::UNIX_EPOCH.elapsed()?.as_millis())),
            pace: Pace::constant(OVERLOAD * log_bytes_per_s / stored_bytes),
            warmup_s: 0.0,
            duration_s: plan.duration_s.min(DURATION_MAX_S),
            ..plan
        })
    }

    /// Runs a plan from [`Self::overload`] under this limit.
    pub(super) fn measure(
        self,
        cluster: &mut Cluster,
        target: &Target,
        plan: &Plan,
        stop: &AtomicBool,
    ) -> Result<Run> {
        match self {
            Self::Disk(rate) => cluster.set_disk_limit(Some(rate))?,
            Self::Link(rate) => cluster.set_link_limit(Some(rate))?,
        }
        let measured = self.run_until_drained(cluster, target, plan, stop);
        cluster.set_disk_limit(None)?;
        cluster.set_link_limit(None)?;

        let measured = measured?;
        if let Some(topic) = &plan.topic {
            Broker::connect(&target.bootstrap, &target.security)?.delete_topic(topic)?;
        }
        Ok(measured)
    }

    fn run_until_drained(
        self,
        cluster: &mut Cluster,
        target: &Target,
        plan: &Plan,
        stop: &AtomicBool,
    ) -> Result<Run> {
        let is_disk = matches!(self, Self::Disk(_));
        let mut began = Duration::ZERO;
        let mut last_record_ns = 0;
        let mut samples: Vec<Sample> = Vec::new();
        cluster.usage()?;

        let result = std::thread::scope(|scope| {
            let load = scope.spawn(|| {
                run(target, plan, stop, |progress| {
                    began = progress.began;
                    last_record_ns = progress.bucket.last_ns.max(last_record_ns);
                })
            });
            loop {
                let is_last = load.is_finished();
                let started = Instant::now();
                let nodes = cluster.usage()?;
                if is_disk {
                    // The kernel would leave the disks idle for longer than the run takes.
                    cluster.sync_segments()?;
                }
                samples.push(Sample { nodes, ended: SystemTime::UNIX_EPOCH.elapsed()? });

                if is_last {
                    break load.join().map_err(|_| anyhow!("the load thread panicked"))?;
                }
                std::thread::sleep(SAMPLE_INTERVAL.saturating_sub(started.elapsed()));
            }
        })?;

        let mut ended = began + Duration::from_nanos(last_record_ns);
        let has_grown = |sample: &&Sample| sample.nodes.iter().any(|node| node.appended > 0);
        if is_disk && let Some(last_sync) = samples.iter().rfind(has_grown) {
            ended = ended.max(last_sync.ended);
        }
        let seconds = ended.saturating_sub(began).as_secs_f64().max(plan.duration_s);

        // The nodes also exchange requests while the shippers connect, and after the load.
        samples.retain(|sample| (began..=ended).contains(&sample.ended));
        let nodes = samples.iter().flat_map(|sample| &sample.nodes);
        let bytes: u64 =
            nodes.map(|node| if is_disk { node.appended } else { node.link_bytes }).sum();
        let (Self::Disk(rate) | Self::Link(rate)) = self;
        let used = bytes as f64 / f64::from(NODES) / seconds / f64::from(rate);

        // The other checks expect a broker that keeps up.
        let mut verdicts = result.verdicts;
        verdicts.retain(|verdict| verdict.check == "integrity");
        verdicts.push(verdict(
            "errors",
            state(result.errors.is_empty()),
            format!("{:?}", result.errors),
        ));
        verdicts.push(limit_check(used));
        Ok(Run {
            figures: [(Figure::Rate, result.totals.acknowledged as f64 / seconds)].into(),
            verdicts,
        })
    }
}

/// Checks that the limit was the bottleneck, and that nothing bypassed it.
fn limit_check(used: f64) -> Verdict {
    let explanation = format!("the nodes used {:.0} % of the limit", used * 100.0);
    verdict("limit", state((0.85..=1.05).contains(&used)), explanation)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::result::State;

    #[test]
    fn a_limit_must_be_both_reached_and_enforced() {
        let states = [0.6, 0.95, OVERLOAD].map(|used| limit_check(used).state);
        assert_eq!(states, [State::Failed, State::Passed, State::Failed]);
    }
}

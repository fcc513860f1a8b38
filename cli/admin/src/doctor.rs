//! `millrace doctor` takes a snapshot of a cluster and checks it. It changes nothing.

mod data;
mod failover;
mod faults;
mod nodes;
pub(crate) mod probe;
mod problems;
mod report;
pub(crate) mod snapshot;
mod view;

use std::time::Duration;

use clap::Args;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::CliError;
use millrace_cli_base::outage::{every, retry_while};
use millrace_cli_base::progress::Progress;
use millrace_cli_base::{examples, now_ms};
use millrace_text::units;
use probe::{Probe, ProbeOptions};
use report::Report;
use snapshot::{ClusterState, Snapshot};

/// With `--wait`, the checks are repeated after this pause.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
#[command(after_help = concat!(
    examples![
        "doctor",
        "doctor --wait 600    wait for a restarted node to catch up",
        "doctor --admin node1:9095,node2:9095,node3:9095 --strict --json",
    ],
    "\n\nThe exit status is 0 without errors, 5 with errors, and 3 if no bootstrap address returns metadata."
))]
pub struct Doctor {
    /// Treat warnings as errors.
    #[arg(long)]
    strict: bool,
    /// Repeat the checks until they pass, for at most this long.
    #[arg(long, value_name = "SECONDS", default_value_t = 0, value_parser = units::seconds::<u64>)]
    wait: u64,
    #[command(flatten)]
    probe: ProbeOptions,
    #[command(flatten)]
    common: Common,
}

impl Doctor {
    pub(super) fn run(self) -> Result<(), CliError> {
        let probe = Probe::new(&self.probe, &self.common, &self.common.properties()?)?;
        let mut progress = Progress::default();
        progress.show("checking the cluster");

        let attempt = || {
            let snapshot = Snapshot::take(&probe);
            Ok((check(&probe, &snapshot), snapshot.cluster.is_some()))
        };
        let pauses = every(RETRY_PAUSE, Duration::from_secs(self.wait));
        let (report, is_checked) = retry_while(pauses, attempt, |result| {
            let failed = result.as_ref().map_or_default(|(report, _)| report.failed(self.strict));
            if self.wait > 0 && !failed.is_empty() {
                progress.show(&format!("waiting for these problems to end: {}", failed.join(", ")));
            }
            !failed.is_empty()
        })?;
        drop(progress);

        // A closed pipe must not turn the status into success.
        let printed = report.print(self.common.output());
        let failed = report.failed(self.strict).join(", ");
        if !is_checked {
            Err(CliError::unreachable("the cluster could not be checked"))
        } else if failed.is_empty() {
            printed
        } else {
            Err(CliError::unhealthy(format!("the cluster has problems: {failed}")))
        }
    }
}

/// Runs all checks.
pub(crate) fn check(probe: &Probe, snapshot: &Snapshot) -> Report {
    let mut report = Report::default();
    match &snapshot.cluster {
        Some(cluster) => report = check_cluster(cluster, probe.transaction_age_ms),
        None => report.evidence.mark_incomplete(),
    }

    nodes::seeds(&mut report, snapshot);
    faults::metrics(&mut report, snapshot);
    report
}

/// Adds to the shared diagnosis what only a client can check, and what could not be checked.
fn check_cluster(cluster: &ClusterState, transaction_age_ms: i64) -> Report {
    let mut report = problems::diagnosed(cluster, now_ms());
    report.cluster_id.clone_from(&cluster.id);
    report.brokers = cluster.brokers.len();
    report.partitions = cluster.partitions.len();
    report.has_trimmable_topic = cluster.has_trimmable_topic();

    nodes::addresses(&mut report, cluster);
    nodes::require_queries(&mut report, cluster);
    faults::require_reports(&mut report, cluster);
    failover::require_reports(&mut report, cluster);
    failover::defaults(&mut report, cluster);
    data::require_queries(&mut report, cluster);
    data::disk_limits(&mut report, cluster);
    data::transactions(&mut report, cluster, now_ms() - transaction_age_ms);
    report
}

//! `millrace doctor` takes a snapshot of a cluster and checks it. It changes nothing.

mod data;
mod failover;
mod faults;
mod nodes;
pub(crate) mod probe;
mod report;
pub(crate) mod snapshot;

use std::time::{Duration, Instant};

use clap::Args;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::CliError;
use millrace_cli_base::progress::Progress;
use millrace_cli_base::{examples, now_ms};
use millrace_status::racks::Racks;
use millrace_text::units;
use probe::{Probe, ProbeOptions};
use report::Report;
use snapshot::Snapshot;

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
        let started = Instant::now();
        let mut progress = Progress::new();
        progress.show("checking the cluster");

        loop {
            let snapshot = Snapshot::take(&probe);
            let report = check(&probe, &snapshot);
            let failed = report.failed(self.strict).join(", ");
            if failed.is_empty() || started.elapsed().as_secs() >= self.wait {
                drop(progress);
                // A closed pipe must not turn the status into success.
                let printed = report.print(self.common.output());
                return match snapshot.cluster {
                    None => Err(CliError::unreachable("the cluster could not be checked")),
                    Some(_) if failed.is_empty() => printed,
                    Some(_) => {
                        Err(CliError::unhealthy(format!("the cluster has problems: {failed}")))
                    }
                };
            }

            progress.show(&format!("waiting for these problems to end: {failed}"));
            std::thread::sleep(RETRY_PAUSE);
        }
    }
}

/// Runs all checks.
pub(crate) fn check(probe: &Probe, snapshot: &Snapshot) -> Report {
    let mut report = Report::default();
    nodes::seeds(&mut report, snapshot);
    faults::metrics(&mut report, snapshot);
    if let Some(cluster) = &snapshot.cluster {
        report.cluster_id.clone_from(&cluster.id);
        report.brokers = cluster.brokers.len();
        report.partitions = cluster.partitions.len();
        report.has_trimmable_topic = cluster.has_trimmable_topic();
        report.racks =
            Racks::new(cluster.brokers.iter().map(|(id, broker)| (*id, broker.rack.as_deref())));
        nodes::brokers(&mut report, cluster, now_ms());
        nodes::quorum(&mut report, cluster);
        faults::nodes(&mut report, cluster, now_ms());
        failover::nodes(&mut report, cluster);
        failover::defaults(&mut report, cluster);
        data::partitions(&mut report, cluster);
        nodes::racks(&mut report);
        data::disk_limits(&mut report, cluster);
        data::moves(&mut report, cluster);
        data::transactions(&mut report, cluster, now_ms() - probe.transaction_age_ms);
        data::groups(&mut report, cluster);
        data::overtaken_groups(&mut report, cluster);
    } else {
        report.evidence.mark_incomplete();
    }
    report
}

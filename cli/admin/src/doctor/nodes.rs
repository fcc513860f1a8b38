//! Checks the addresses of the nodes, and names the queries about them that have failed.

use millrace_cli_base::selector::group_by;
use millrace_status::Check;

use super::report::Report;
use super::snapshot::{ClusterState, Snapshot};

const DISK_CHECKS: &[Check] = &[Check::LogDirOffline, Check::DiskFull, Check::DiskLow];
const QUORUM_CHECKS: &[Check] = &[Check::VoterDown, Check::FewVoters];

/// Reports the bootstrap addresses that return no metadata or belong to another cluster.
pub(super) fn seeds(report: &mut Report, snapshot: &Snapshot) {
    for seed in &snapshot.seeds {
        match (&seed.metadata, &snapshot.cluster) {
            (Err(error), _) if seed.is_connected && !error.is_inconclusive => {
                report.add(Check::NotServing, error.message());
            }
            (Err(error), None) => report.add(Check::Unreachable, error.message()),
            (Err(error), Some(_)) => report.add(Check::BootstrapUnreachable, error.message()),
            (Ok(metadata), Some(cluster)) if metadata.cluster_id != cluster.id => {
                report.add(
                    Check::SeveralClusters,
                    format_args!("{} and {}", cluster.address, seed.address),
                );
            }
            (Ok(_), _) => {}
        }
    }
}

/// Reports the brokers that advertise the same address.
pub(super) fn addresses(report: &mut Report, cluster: &ClusterState) {
    let addresses = cluster.brokers.iter().map(|(id, broker)| (&broker.address, id));
    for (address, ids) in group_by(addresses) {
        if ids.len() > 1 {
            report.add(
                Check::AdvertisedAddress,
                format_args!("the brokers {ids:?} all advertise {address}"),
            );
        }
    }
}

/// Reports the queries about the brokers and the quorum that have failed.
pub(super) fn require_queries(report: &mut Report, cluster: &ClusterState) {
    report.require("registered brokers", &[Check::BrokerDown], &cluster.registered);

    for (id, broker) in &cluster.brokers {
        if cluster.reaches(broker) {
            report.require(&format!("disks of broker {id}"), DISK_CHECKS, &broker.log_dirs);
        } else if let Err(error) = &broker.identity
            && cluster.is_inconclusive(error)
        {
            report.add(Check::Incomplete, format_args!("broker {id}: {}", error.message()));
        }
    }

    if cluster.missing_controller().is_some() {
        report.skip("metadata quorum", QUORUM_CHECKS, "no controller responds");
    } else {
        report.require("metadata quorum", QUORUM_CHECKS, &cluster.quorum);
    }
}

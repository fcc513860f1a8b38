//! Checks the nodes: their addresses, the metadata quorum, racks, disks and certificates.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use indicatif::HumanBytes;
use millrace_cli_base::selector::group_by;
use millrace_net::messages::describe_log_dirs::DescribeLogDirsResult;
use millrace_status::{Check, rules};
use millrace_text::{format_timestamp, host_and_port};

use super::report::Report;
use super::snapshot::{ClusterState, Identity, Snapshot};
use crate::brokers::status::silence_ms;
use crate::placement::usage::current_replicas;

const DISK_CHECKS: &[Check] = &[Check::LogDirOffline, Check::DiskFull, Check::DiskLow];
const QUORUM_CHECKS: &[Check] = &[Check::VoterDown, Check::FewVoters];
/// A voter that has not fetched for this long counts as down.
const VOTER_SILENCE_MS: i64 = 10_000;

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

fn is_local(address: &str) -> bool {
    address.starts_with("localhost:")
        || address
            .parse::<SocketAddr>()
            .is_ok_and(|socket| socket.ip().is_loopback() || socket.ip().is_unspecified())
}

/// Reports brokers that are down or advertise a wrong address, and checks certificates and disks.
pub(super) fn brokers(report: &mut Report, cluster: &ClusterState, now_ms: i64) {
    // Before Kafka 4.0, a fenced broker appears only in the lists of replicas.
    let holders = cluster.partitions.values().flat_map(|partition| &partition.replica_nodes);
    let mut locations: BTreeMap<_, _> = holders.map(|id| (*id, String::new())).collect();
    for broker in report
        .require("registered brokers", &[Check::BrokerDown], &cluster.registered)
        .into_iter()
        .flatten()
    {
        locations
            .insert(broker.broker_id, format!(" at {}", host_and_port(&broker.host, broker.port)));
    }
    for (id, location) in locations.iter().filter(|(id, _)| !cluster.brokers.contains_key(id)) {
        report.add(Check::BrokerDown, format_args!("broker {id}{location}"));
    }

    let addresses = cluster.brokers.iter().map(|(id, broker)| (&broker.address, id));
    for (address, ids) in group_by(addresses) {
        if ids.len() > 1 {
            report.add(
                Check::AdvertisedAddress,
                format_args!("the brokers {ids:?} all advertise {address}"),
            );
        }
    }

    // One of the brokers has just responded at the bootstrap address. If none responds at its
    // advertised address, those addresses are wrong.
    let reaches_none = !cluster
        .brokers
        .values()
        .any(|broker| cluster.reaches(broker) || broker.address == cluster.address);
    for (id, broker) in &cluster.brokers {
        let address = &broker.address;
        match &broker.identity {
            Err(error) if error.is_inconclusive && !cluster.has_fast_link => {
                report.add(Check::Incomplete, format_args!("broker {id}: {}", error.message()));
            }
            Err(error) => {
                let is_wrong = reaches_none || is_local(address) && !is_local(&cluster.address);
                let check =
                    if is_wrong { Check::AdvertisedAddress } else { Check::BrokerUnreachable };
                report.add(check, format_args!("broker {id}: {}", error.message()));
            }
            Ok(_) if !cluster.reaches(broker) => {
                report.add(
                    Check::AdvertisedAddress,
                    format_args!("broker {id}: {address} belongs to another cluster"),
                );
            }
            Ok(Identity { certificates, .. }) => {
                for certificate in certificates {
                    let Some(check) = rules::certificate(certificate.not_after.0, now_ms) else {
                        continue;
                    };
                    let end = format_timestamp(certificate.not_after.0);
                    report.add(
                        check,
                        format_args!("broker {id}: {} is valid until {end}", certificate.subject),
                    );
                }

                let dirs =
                    report.require(format!("disks of broker {id}"), DISK_CHECKS, &broker.log_dirs);
                for dir in dirs.into_iter().flatten() {
                    disk(report, *id, dir);
                }
            }
        }
    }
}

/// Reports a log directory that is offline or short of space.
fn disk(report: &mut Report, broker: i32, dir: &DescribeLogDirsResult) {
    let subject = format!("{} of broker {broker}", dir.log_dir);
    if dir.error_code != 0 {
        return report.add(Check::LogDirOffline, subject);
    }

    let Some(check) = rules::disk(dir.usable_bytes, dir.total_bytes) else { return };

    let topics =
        group_by(current_replicas(dir).into_iter().map(|(replica, bytes)| (replica.topic, bytes)));
    let largest = topics.map(|(topic, sizes)| (sizes.iter().sum(), topic)).max();
    let largest = largest
        .map(|(bytes, topic)| format!("; its largest topic is {topic} with {}", HumanBytes(bytes)));

    let free = HumanBytes(dir.usable_bytes as u64);
    let total = HumanBytes(dir.total_bytes as u64);
    report.add(
        check,
        format_args!("{subject} has {free} of {total} free{}", largest.unwrap_or_default()),
    );
}

/// Reports a missing controller, voters that have stopped fetching, and too few voters.
pub(super) fn quorum(report: &mut Report, cluster: &ClusterState) {
    if let Some(error) = cluster.missing_controller() {
        report.skip("metadata quorum", QUORUM_CHECKS, "no controller responds");
        return report.add(Check::NoController, error.message());
    }

    let Some(quorum) = report.require("metadata quorum", QUORUM_CHECKS, &cluster.quorum) else {
        return;
    };
    let voters = &quorum.current_voters;
    let (down, running): (Vec<_>, Vec<_>) = voters
        .iter()
        .partition(|voter| silence_ms(quorum, voter).is_none_or(|ms| ms > VOTER_SILENCE_MS));
    let running: Vec<_> = running.iter().map(|voter| voter.replica_id).collect();
    report.racks.add_voters(&running, voters.len());
    report.evidence.add_voters(running.len(), voters.len());
    for voter in down {
        report.add(
            Check::VoterDown,
            format_args!("node {}, one of {} voters", voter.replica_id, voters.len()),
        );
    }

    if rules::has_few_voters(voters.len(), cluster.has_several_nodes()) {
        report.add(
            Check::FewVoters,
            format_args!(
                "voters {:?}",
                voters.iter().map(|voter| voter.replica_id).collect::<Vec<_>>()
            ),
        );
    }
}

/// Reports brokers without a rack, and racks whose loss would stop anything. The quorum and the
/// partitions must have been checked.
pub(super) fn racks(report: &mut Report) {
    let racks = report.racks.clone();
    for id in racks.missing {
        report.add(Check::MissingRack, format_args!("broker {id}"));
    }
    for loss in racks.losses.iter().filter(|loss| loss.stops_anything()) {
        report.add(Check::RackLoss, loss);
    }
}

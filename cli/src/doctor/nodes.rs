//! Checks the nodes: their addresses, the metadata quorum, disks, certificates and metrics.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use indicatif::HumanBytes;
use millrace_net::messages::describe_log_dirs::DescribeLogDirsResult;
use millrace_text::{format_timestamp, host_and_port};

use super::report::{Check, Report, error, warning};
use super::snapshot::{ClusterState, Identity, Snapshot};
use crate::brokers::disk::current_replicas;
use crate::brokers::status::silence_ms;
use crate::selector::group_by;

const UNREACHABLE: Check = error(
    "unreachable",
    "No connection to the cluster works.",
    "Check that a node runs at this address, and that no firewall blocks it. If it accepts the connection, check \
     security.protocol, the trust store and the credentials, and read the node's log.",
);
const NOT_SERVING: Check = error(
    "not-serving",
    "A node is running but returns no metadata.",
    "A starting node waits for a majority of the voters, so start the other nodes. It may also be recovering \
     its logs after a crash; its log says which.",
);
const SEED_DOWN: Check = warning(
    "bootstrap-unreachable",
    "A bootstrap address does not work.",
    "Start that node, or remove the address from the clients' settings.",
);
const SEVERAL_CLUSTERS: Check = error(
    "several-clusters",
    "The bootstrap addresses belong to different clusters.",
    "Correct the addresses. A node that started with an empty disk and without --join may have created its own cluster.",
);
const BROKER_DOWN: Check = error(
    "broker-down",
    "A broker is down, stalled or cut off from the other nodes.",
    "Start it, or read its log. If it is gone for good, run `millrace cluster drain ID --execute` and \
     `millrace cluster leave ID`.",
);
const BROKER_UNREACHABLE: Check = error(
    "broker-unreachable",
    "A broker does not respond at its advertised address.",
    "If it is down or hangs, restart it. If it runs, set --advertise (advertised.listeners) to an address \
     that clients can reach, and check firewalls and port mappings.",
);
const WRONG_ADDRESS: Check = error(
    "advertised-address",
    "A broker advertises an address that does not lead to it, so clients can list topics but not use them.",
    "Restart it with --advertise HOST:PORT (advertised.listeners) set to an address of its own that clients can reach.",
);
const NO_CONTROLLER: Check = error(
    "no-controller",
    "No active controller responds, so failed leaders are not replaced and the metadata may be outdated.",
    "Start a majority of the voters, and check that they can reach each other. If they are permanently lost, see \
     `millrace cluster recover --help`.",
);
const VOTER_DOWN: Check = error(
    "voter-down",
    "A voter of the metadata quorum does not replicate.",
    "Start it, or check its disk and network, before you stop another voter. See `millrace cluster quorum`.",
);
const FEW_VOTERS: Check = warning(
    "few-voters",
    "The loss of one voter would leave the cluster without a controller.",
    "Run three voters. With --join, a third node makes all three vote.",
);
const DIR_OFFLINE: Check = error(
    "log-dir-offline",
    "A log directory is offline.",
    "Read the broker's log, repair or replace the disk, and restart the broker.",
);
const FREE_SPACE: &str = "Enlarge the disk, lower retention.bytes or retention.ms, or use `millrace topic trim` or \
    `millrace partition move`. Do not delete segment files by hand.";
const DISK_FULL: Check =
    error("disk-full", "A disk is full or about to be, so writes fail.", FREE_SPACE);
const DISK_LOW: Check = warning("disk-low", "A disk has less than 10% free.", FREE_SPACE);
const CERTIFICATE: Check = warning(
    "certificate-expiring",
    "A certificate expires within 30 days.",
    "Replace the listener's key store before then.",
);
const MIRROR_REMEDY: &str = "Run `millrace mirror status NAME` for the cause.";
/// Each of these metrics of the admin port shows a problem if it is above zero.
const METRICS: [(&str, Check); 13] = [
    (
        "millrace_log_dirs_stalled",
        error(
            "disk-stalled",
            "A disk does not complete writes, so its node has given up its leaderships.",
            "The node's log names the directory. Check the device, and whether its file system is frozen.",
        ),
    ),
    (
        "millrace_shards_stalled",
        error(
            "shard-stalled",
            "A shard's thread does not run, so its node has given up its leaderships.",
            "If no disk is stalled, check the kernel's log for blocked tasks, and restart the node.",
        ),
    ),
    ("millrace_broker_unreachable", BROKER_UNREACHABLE),
    ("millrace_disk_full", DISK_FULL),
    (
        "millrace_logs_failed_total",
        error(
            "log-failed",
            "A partition's log has failed.",
            "Fix the I/O error in the node's log, and restart the node.",
        ),
    ),
    (
        "millrace_segments_corrupt",
        error(
            "segment-corrupt",
            "A segment is corrupt and has not been repaired.",
            "Find it with `millrace log verify`, and follow the runbook \"Replace a corrupt replica\".",
        ),
    ),
    (
        "millrace_compaction_uncleanable_partitions",
        error(
            "compaction-failed",
            "The compaction of a partition has failed, so it keeps growing.",
            "Fix the cause in the node's log, and restart the node.",
        ),
    ),
    (
        "millrace_tier_replaced",
        error(
            "cluster-replaced",
            "Another cluster was restored from this cluster's object store.",
            "Move the clients to the restored cluster, and stop this one.",
        ),
    ),
    (
        "millrace_tier_unreadable_partitions",
        error(
            "tiered-records-unreadable",
            "Some records cannot be read from the object store.",
            "The node's log names the cause. Put back the objects, or run `millrace tier repair`.",
        ),
    ),
    (
        "millrace_tier_failing",
        error(
            "object-store-failing",
            "Requests to the object store fail.",
            "Check the endpoint, the bucket and the credentials. The node's log has the store's response.",
        ),
    ),
    (
        "millrace_mirror_partitions_failed",
        error(
            "mirror-failed",
            "A mirrored partition has stopped, because its source has other records now.",
            MIRROR_REMEDY,
        ),
    ),
    (
        "millrace_mirror_partitions_stalled",
        warning(
            "mirror-stalled",
            "A mirrored partition cannot be copied at present.",
            MIRROR_REMEDY,
        ),
    ),
    (
        "millrace_mirror_sync_errors",
        warning(
            "mirror-incomplete",
            "A mirror cannot copy a topic or the group offsets.",
            MIRROR_REMEDY,
        ),
    ),
];

/// A voter that has not fetched for this long counts as down.
const VOTER_SILENCE_MS: i64 = 10_000;
const CERTIFICATE_NOTICE_MS: i64 = 30 * 86_400_000;

/// Reports the bootstrap addresses that return no metadata or belong to another cluster.
pub(super) fn seeds(report: &mut Report, snapshot: &Snapshot) {
    for seed in &snapshot.seeds {
        match (&seed.metadata, &snapshot.cluster) {
            (Err(error), _) if seed.is_connected => report.add(NOT_SERVING, error.message()),
            (Err(error), None) => report.add(UNREACHABLE, error.message()),
            (Err(error), Some(_)) => report.add(SEED_DOWN, error.message()),
            (Ok(metadata), Some(cluster)) if metadata.cluster_id != cluster.id => {
                report.add(
                    SEVERAL_CLUSTERS,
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
    for broker in report.require("registered brokers", &cluster.registered).into_iter().flatten() {
        locations
            .insert(broker.broker_id, format!(" at {}", host_and_port(&broker.host, broker.port)));
    }
    for (id, location) in locations.iter().filter(|(id, _)| !cluster.brokers.contains_key(id)) {
        report.add(BROKER_DOWN, format_args!("broker {id}{location}"));
    }

    let addresses = cluster.brokers.iter().map(|(id, broker)| (&broker.address, id));
    for (address, ids) in group_by(addresses) {
        if ids.len() > 1 {
            report.add(WRONG_ADDRESS, format_args!("the brokers {ids:?} all advertise {address}"));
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
            Err(error) => {
                let is_wrong = reaches_none || is_local(address) && !is_local(&cluster.address);
                let check = if is_wrong { WRONG_ADDRESS } else { BROKER_UNREACHABLE };
                report.add(check, format_args!("broker {id}: {}", error.message()));
            }
            Ok(_) if !cluster.reaches(broker) => {
                report.add(
                    WRONG_ADDRESS,
                    format_args!("broker {id}: {address} belongs to another cluster"),
                );
            }
            Ok(Identity { certificates, .. }) => {
                for certificate in certificates
                    .iter()
                    .filter(|certificate| certificate.not_after.0 < now_ms + CERTIFICATE_NOTICE_MS)
                {
                    let end = format_timestamp(certificate.not_after.0);
                    report.add(
                        CERTIFICATE,
                        format_args!("broker {id}: {} is valid until {end}", certificate.subject),
                    );
                }

                let dirs = report.require(format!("disks of broker {id}"), &broker.log_dirs);
                for dir in dirs.into_iter().flatten() {
                    disk(report, *id, dir);
                }
            }
        }
    }
}

fn disk(report: &mut Report, broker: i32, dir: &DescribeLogDirsResult) {
    let subject = format!("{} of broker {broker}", dir.log_dir);
    if dir.error_code != 0 {
        return report.add(DIR_OFFLINE, subject);
    }

    // The sizes are negative if the broker does not report them.
    let Ok(free) = u64::try_from(dir.usable_bytes) else { return };
    let Ok(total) = u64::try_from(dir.total_bytes) else { return };
    if free >= total / 10 {
        return;
    }

    let topics =
        group_by(current_replicas(dir).into_iter().map(|((topic, _), bytes)| (topic, bytes)));
    let largest = topics.map(|(topic, sizes)| (sizes.iter().sum(), topic)).max();
    let largest = largest
        .map(|(bytes, topic)| format!("; its largest topic is {topic} with {}", HumanBytes(bytes)));

    // A disk counts as full below 1% of its size, a threshold kept between 16 MiB and 1 GiB.
    let check = if free < (total / 100).clamp(16 << 20, 1 << 30) { DISK_FULL } else { DISK_LOW };
    let free = HumanBytes(free);
    let total = HumanBytes(total);
    report.add(
        check,
        format_args!("{subject} has {free} of {total} free{}", largest.unwrap_or_default()),
    );
}

pub(super) fn quorum(report: &mut Report, cluster: &ClusterState) {
    // A controller that lists its reassignments is active, even if the cluster hides its quorum.
    if let (Err(error), Err(_)) = (&cluster.quorum, &cluster.moves)
        && error.is_retriable()
    {
        return report.add(NO_CONTROLLER, error.message());
    }

    let Some(quorum) = report.require("metadata quorum", &cluster.quorum) else { return };
    let voters = &quorum.current_voters;
    for voter in voters
        .iter()
        .filter(|voter| silence_ms(quorum, voter).is_none_or(|ms| ms > VOTER_SILENCE_MS))
    {
        report.add(
            VOTER_DOWN,
            format_args!("node {}, one of {} voters", voter.replica_id, voters.len()),
        );
    }

    if voters.len() < 3 && cluster.has_several_nodes() {
        report.add(
            FEW_VOTERS,
            format_args!(
                "voters {:?}",
                voters.iter().map(|voter| voter.replica_id).collect::<Vec<_>>()
            ),
        );
    }
}

pub(super) fn metrics(report: &mut Report, snapshot: &Snapshot) {
    for (address, text) in &snapshot.metrics {
        for line in report.require("admin port", text).into_iter().flat_map(|text| text.lines()) {
            let name = line.split(['{', ' ']).next();
            let Some((_, check)) = METRICS.iter().find(|(metric, _)| Some(*metric) == name) else {
                continue;
            };
            let value = line.rsplit(' ').next().and_then(|value| value.parse::<f64>().ok());
            if value.is_some_and(|value| value > 0.0) {
                report.add(*check, format_args!("{address} reports {line}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_metric_above_zero_is_a_problem() {
        let text = "# HELP millrace_disk_full 1\nmillrace_disk_full 0\nmillrace_segments_corrupt{shard=\"1\"} 2\n";
        let snapshot = Snapshot {
            seeds: vec![],
            cluster: None,
            metrics: vec![(String::new(), Ok(text.to_owned()))],
        };

        let mut report = Report::default();
        metrics(&mut report, &snapshot);
        assert_eq!(report.failed(true), ["segment-corrupt"]);
    }
}

//! Exchanges the state of the disks with the other brokers (shard 0 only).
//!
//! A broker with retention by disk sends a report in a tagged field of ApiVersions, each second and
//! after each change. A flood can fill a disk between two heartbeats, so the controller is not involved.

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::CollectTree as _;
use millrace_engine::Offset;
use millrace_io::Mono;
use millrace_net::messages::api_versions::{
    ApiVersionsRequest, ArrivingReplica, DiskDeletion, DiskReport, DiskShortage,
};
use millrace_replication::BrokerId;
use millrace_replication::image::Partition;

use super::decision::PeerRoom;
use super::room::Shortages;
use crate::context::{Context, PartitionId};
use crate::network::{Channel, Network, greeting};

/// The interval between two reports without a change, in milliseconds.
pub(super) const REPORT_MS: u64 = 1_000;
/// The same interval while both brokers lack room, each time after a new measurement.
pub(super) const CONFIRM_MS: u64 = 100;
/// The measurement in such a report is at most this old.
const MEASUREMENT_AGE_NS: u64 = 250_000_000;
/// A report counts for this many milliseconds.
pub(super) const VALID_MS: u64 = 3 * REPORT_MS;
/// The timeout of a report, in milliseconds.
const TIMEOUT_MS: u64 = 5_000;

#[derive(Debug, Default)]
struct Received {
    at: Mono,
    /// When the report before this one arrived. The broker sent this one after the response to that.
    previous_at: Mono,
    disks: Vec<DiskShortage>,
    /// The replicas that have not been in sync on their disk.
    arriving: BTreeSet<PartitionId>,
}

impl Received {
    fn is_valid(&self, now: Mono) -> bool {
        now < self.at.plus_ms(VALID_MS)
    }

    fn lacks_room(&self, now: Mono) -> bool {
        self.is_valid(now) && self.disks.iter().any(|disk| disk.lacking_bytes > 0)
    }
}

#[derive(Debug, Default)]
struct Recipient {
    sent_disks: Vec<DiskShortage>,
    /// When the next report with the arriving replicas is due.
    complete_at: Mono,
    /// The starts that this broker requests for partitions that the recipient leads.
    deletions: BTreeMap<PartitionId, DiskDeletion>,
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    received: BTreeMap<BrokerId, Received>,
    recipients: BTreeMap<BrokerId, Recipient>,
}

impl Peers {
    /// Stores another broker's report. Returns whether its disks have changed.
    pub(super) fn on_report(&mut self, cx: &Context, report: DiskReport) -> bool {
        let broker = BrokerId(report.broker_id);
        if cx.image.broker(broker).is_none() {
            return false;
        }

        let received = self.received.entry(broker).or_default();
        received.previous_at = received.at;
        received.at = cx.now.mono;
        if let Some(arriving) = report.arriving {
            let id = |replica: &ArrivingReplica| PartitionId::new(replica.topic_id, replica.index);
            received.arriving = arriving.iter().map(id).collect_tree();
        }
        std::mem::replace(&mut received.disks, report.disks) != received.disks
    }

    /// Whether a broker uses retention by disk and can be reached, so that it would follow a request.
    pub(super) fn is_reporting(&self, now: Mono, broker: BrokerId) -> bool {
        self.received.get(&broker).is_some_and(|received| received.is_valid(now))
    }

    /// Whether all replicas of a broker have been in sync on their disks.
    pub(super) fn is_complete(&self, broker: BrokerId) -> bool {
        self.received.get(&broker).is_some_and(|received| received.arriving.is_empty())
    }

    pub(super) fn is_any_lacking(&self, now: Mono) -> bool {
        self.received.values().any(|received| received.lacks_room(now))
    }

    /// Returns whether a broker's replica still lacks room after `freed` bytes are gone.
    ///
    /// A shortage counts only as far as the local disk has had it too, since before that broker
    /// measured its own. One file that moves between the nodes therefore makes no majority.
    pub(super) fn room(
        &self,
        cx: &Context,
        id: PartitionId,
        broker: BrokerId,
        freed: u64,
        capacity: u64,
        shortages: &Shortages,
    ) -> PeerRoom {
        let partition = cx.partition_metadata(id).expect("the caller has found it");
        let Some(received) = self.received.get(&broker) else { return PeerRoom::Enough };
        // The metadata may not name the directory of a broker that has only one.
        let directory = partition.directory(broker);
        let is_used =
            |disk: &&DiskShortage| received.disks.len() == 1 || disk.directory_id == directory;
        let Some(disk) = received.disks.iter().find(is_used) else { return PeerRoom::Enough };

        let unsigned = |bytes: i64| u64::try_from(bytes).unwrap_or(0);
        let other_capacity = unsigned(disk.capacity_bytes);
        let is_no_larger = other_capacity / 10 * 9 <= capacity;
        if received.arriving.contains(&id) {
            // A smaller disk may be the wrong one.
            let is_equal = is_no_larger && capacity / 10 * 9 <= other_capacity;
            return if is_equal { PeerRoom::AbsentAndNoLarger } else { PeerRoom::Enough };
        }

        let measured_after = Mono(received.previous_at.0.saturating_sub(MEASUREMENT_AGE_NS));
        let lacking_bytes = unsigned(disk.lacking_bytes).min(shortages.least_since(measured_after));
        if received.is_valid(cx.now.mono) && lacking_bytes > freed {
            PeerRoom::Lacking
        } else if is_no_larger && cx.image.broker(broker).is_none_or(|broker| broker.fenced) {
            PeerRoom::AbsentAndNoLarger
        } else {
            PeerRoom::Enough
        }
    }

    /// Requests that the leader moves a partition's start. If that is lost, the next round repeats it.
    pub(super) fn request_start(&mut self, partition: &Partition, id: PartitionId, start: Offset) {
        if let Some(leader) = self.recipients.get_mut(&partition.leader) {
            let deletion = DiskDeletion {
                topic_id: id.topic,
                index: id.index,
                leader_epoch: partition.leader_epoch,
                end_offset: start.0,
            };
            leader.deletions.insert(id, deletion);
        }
    }

    /// Makes the next report due to each broker that lacks room.
    pub(super) fn confirm_shortage(&mut self, now: Mono) {
        for (broker, recipient) in &mut self.recipients {
            if self.received.get(broker).is_some_and(|received| received.lacks_room(now)) {
                recipient.sent_disks.clear();
            }
        }
    }

    /// Keeps a channel open to each other unfenced broker while `is_reporting`.
    pub(super) fn connect(&mut self, cx: &mut Context, network: &mut Network, is_reporting: bool) {
        let mut wanted = BTreeSet::new();
        if is_reporting {
            let others = cx.image.brokers().filter(|broker| broker.id.0 != cx.setup.node_id);
            wanted.extend(others.filter(|broker| !broker.fenced).map(|broker| broker.id));
        }

        self.received.retain(|broker, _| cx.image.broker(*broker).is_some());
        for (broker, _) in self.recipients.extract_if(.., |broker, _| !wanted.contains(broker)) {
            network.close_channel(cx, Channel::Disks(broker));
        }
        for broker in wanted {
            self.recipients.entry(broker).or_default();
            network.open_channel(cx, Channel::Disks(broker));
        }
    }

    /// Sends a report on each idle channel for which one is due.
    pub(super) fn send(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        disks: &[DiskShortage],
        arriving: impl Iterator<Item = PartitionId> + Clone,
    ) {
        for (broker, recipient) in &mut self.recipients {
            let channel = Channel::Disks(*broker);
            let is_complete = recipient.complete_at <= cx.now.mono;
            let is_due =
                is_complete || recipient.sent_disks != disks || !recipient.deletions.is_empty();
            if !is_due || !network.peers().is_ready(channel) || !network.peers().is_idle(channel) {
                continue;
            }

            if is_complete {
                recipient.complete_at = cx.now.mono.plus_ms(REPORT_MS);
            }
            recipient.sent_disks = disks.to_vec();

            let replica = |id: PartitionId| ArrivingReplica { topic_id: id.topic, index: id.index };
            let disk_report = DiskReport {
                broker_id: cx.setup.node_id,
                disks: disks.to_vec(),
                arriving: is_complete.then(|| arriving.clone().map(replica).collect()),
                deletions: std::mem::take(&mut recipient.deletions).into_values().collect(),
            };
            // The greeting of a channel has request number 0.
            network.call(
                cx,
                channel,
                &ApiVersionsRequest { disk_report, ..greeting() },
                1,
                TIMEOUT_MS,
            );
        }
    }
}

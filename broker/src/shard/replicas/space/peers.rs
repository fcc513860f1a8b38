//! Exchanges the state of the disks with the other brokers (shard 0 only).
//!
//! A broker with retention by disk sends a report in a tagged field of ApiVersions, each second and
//! after each change. A flood can fill a disk between two heartbeats, so the controller is not involved.

use std::collections::{BTreeMap, BTreeSet};

use millrace_engine::Offset;
use millrace_io::Mono;
use millrace_net::messages::api_versions::{
    ApiVersionsRequest, ApiVersionsResponse, DiskDeletion, DiskReport, DiskShortage,
    ShortenedReplica,
};
use millrace_replication::BrokerId;
use millrace_replication::image::Partition;

use super::decision::PeerRoom;
use super::room::Room;
use crate::shard::context::{Context, PartitionId};
use crate::shard::network::{Channel, Network, greeting};

/// The interval between two reports without a change, in milliseconds.
pub(super) const REPORT_MS: u64 = 1_000;
/// A reported shortage counts for this many milliseconds.
const VALID_MS: u64 = 3 * REPORT_MS;
/// The timeout of a report, and the wait for a broker's first one, in milliseconds.
const TIMEOUT_MS: u64 = 5_000;

#[derive(Debug, Default)]
struct Received {
    at: Mono,
    disks: Vec<DiskShortage>,
    shortened: BTreeSet<PartitionId>,
}

#[derive(Debug, Default)]
struct Recipient {
    /// Whether it is Apache Kafka or an earlier version, which send no reports.
    is_legacy: bool,
    sent_disks: Vec<DiskShortage>,
    /// When the next report with the shortened replicas is due.
    complete_at: Mono,
    /// What this broker has deleted from partitions that the recipient leads.
    deletions: BTreeMap<PartitionId, DiskDeletion>,
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    received: BTreeMap<BrokerId, Received>,
    recipients: BTreeMap<BrokerId, Recipient>,
    /// When this broker began to report.
    since: Option<Mono>,
}

impl Peers {
    /// Stores another broker's report. Returns whether its disks have changed.
    pub(super) fn on_report(&mut self, cx: &Context, report: DiskReport) -> bool {
        let broker = BrokerId(report.broker_id);
        if cx.image.broker(broker).is_none() {
            return false;
        }

        let received = self.received.entry(broker).or_default();
        received.at = cx.now.mono;
        if let Some(shortened) = report.shortened {
            let id = |replica: &ShortenedReplica| PartitionId::new(replica.topic_id, replica.index);
            received.shortened = shortened.iter().map(id).collect();
        }
        std::mem::replace(&mut received.disks, report.disks) != received.disks
    }

    /// Handles the response to a report. Every version that knows reports also sends its time.
    pub(super) fn on_response(&mut self, broker: BrokerId, response: &ApiVersionsResponse) {
        let Some(recipient) = self.recipients.get_mut(&broker) else { return };
        recipient.is_legacy = response.error_code == 0 && response.clock_ms == 0;
        if recipient.is_legacy {
            self.received.remove(&broker);
        }
    }

    /// Returns whether a broker's replica still lacks room after `freed` bytes are gone.
    pub(super) fn room(
        &self,
        cx: &Context,
        partition: &Partition,
        broker: BrokerId,
        freed: u64,
        local: Room,
    ) -> PeerRoom {
        let is_down = cx.image.broker(broker).is_none_or(|broker| broker.fenced);
        let Some(Received { at, disks, .. }) = self.received.get(&broker) else {
            // A broker that cannot report is taken to have an equal disk without other files.
            let is_legacy =
                self.recipients.get(&broker).is_some_and(|recipient| recipient.is_legacy);
            return if local.is_dedicated && is_down {
                PeerRoom::DownAndNoLarger
            } else if local.is_dedicated && is_legacy {
                PeerRoom::Lacking
            } else {
                PeerRoom::Enough
            };
        };
        // The metadata may not name the directory of a broker that has only one.
        let directory = partition.directory(broker);
        let Some(disk) =
            disks.iter().find(|disk| disks.len() == 1 || disk.directory_id == directory)
        else {
            return PeerRoom::Enough;
        };

        let unsigned = |bytes: i64| u64::try_from(bytes).unwrap_or(0);
        if at.plus_ms(VALID_MS) > cx.now.mono && unsigned(disk.lacking_bytes) > freed {
            PeerRoom::Lacking
        } else if is_down && unsigned(disk.capacity_bytes) / 10 * 9 <= local.capacity {
            PeerRoom::DownAndNoLarger
        } else {
            PeerRoom::Enough
        }
    }

    /// Whether a broker's replica has the partition's oldest records. A broker that never reports,
    /// such as Apache Kafka, shortens nothing.
    pub(super) fn is_complete(&self, now: Mono, broker: BrokerId, id: PartitionId) -> bool {
        match self.received.get(&broker) {
            Some(received) => !received.shortened.contains(&id),
            None => self.since.is_some_and(|since| since.plus_ms(TIMEOUT_MS) <= now),
        }
    }

    /// Has the leader repeat a follower's deletion, so that all replicas gain the room. If that is
    /// lost, a later deletion covers it.
    pub(super) fn notify_leader(&mut self, partition: &Partition, id: PartitionId, end: Offset) {
        if let Some(leader) = self.recipients.get_mut(&partition.leader) {
            let deletion = DiskDeletion {
                topic_id: id.topic,
                index: id.index,
                leader_epoch: partition.leader_epoch,
                end_offset: end.0,
            };
            leader.deletions.insert(id, deletion);
        }
    }

    /// Keeps a channel open to each other unfenced broker while `is_reporting`.
    pub(super) fn connect(&mut self, cx: &mut Context, network: &mut Network, is_reporting: bool) {
        let mut wanted = BTreeSet::new();
        if is_reporting {
            self.since.get_or_insert(cx.now.mono);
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
        shortened: impl Iterator<Item = PartitionId> + Clone,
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

            let replica =
                |id: PartitionId| ShortenedReplica { topic_id: id.topic, index: id.index };
            let disk_report = DiskReport {
                broker_id: cx.setup.node_id,
                disks: disks.to_vec(),
                shortened: is_complete.then(|| shortened.clone().map(replica).collect()),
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

//! Reports the groups that had not read the records that have been deleted.
//!
//! Only a group's coordinator knows its offsets. It learns of a deletion from the node's own
//! replica. If the node has none and retention by disk is on, it polls the leader's log start offset
//! with each lag computation.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use millrace_collections::CollectTree as _;
use millrace_engine::{DeletedRecords, DeletionCause, LeaderEpoch};
use millrace_groups::GroupReport;
use millrace_io::ticket::REQUESTS_MAX;
use millrace_logging::target;
use tracing::warn;

use crate::context::{OffsetSpec, OwnerRequest, OwnerResponse, PartitionId, Recipient};
use crate::coordinators::{CoordinatorMessage, CoordinatorsMut, Pending};

/// The last known log start offsets of the polled partitions.
#[derive(Debug, Default)]
pub(super) struct RemoteStarts(BTreeMap<PartitionId, i64>);

impl CoordinatorsMut<'_> {
    /// Notifies the coordinators of all shards that a replica of this shard has deleted records.
    pub(crate) fn on_records_deleted(&mut self, id: PartitionId, deleted: DeletedRecords) {
        let DeletedRecords { from, to, cause } = deleted;
        self.cx.send_all(|| CoordinatorMessage::RecordsDeleted(id, from.0..to.0, cause));
    }

    /// Logs and counts each of this shard's groups whose offset is below the end of `deleted`.
    pub(super) fn report_unread(
        &self,
        id: PartitionId,
        deleted: &Range<i64>,
        cause: DeletionCause,
    ) {
        // The topic may have been deleted meanwhile.
        let Some(topic) = self.cx.image.topic_by_id(id.topic) else { return };
        let consumers =
            self.state.groups.all().flat_map(|groups| groups.positions(&topic.name, id.index));

        // A follower does not learn why its leader has deleted records.
        let is_for_disk = cause == DeletionCause::RetentionDisk
            || cause == DeletionCause::Leader && self.cx.settings.retention_disk_percent.is_some();

        for (group, position) in consumers.chain(self.state.shares.progress.positions(id)) {
            let first_offset = position.max(deleted.start);
            // A negative offset means that the group has committed none.
            if position < 0 || first_offset >= deleted.end {
                continue;
            }

            let records = deleted.end.abs_diff(first_offset);
            self.cx.counters.records_deleted_unread.add(records);
            if is_for_disk {
                self.cx.counters.retention_disk_unread_records.add(records);
            }
            warn!(
                target: target::STORAGE,
                partition = format!("{}-{}", topic.name, id.index),
                event = "records_deleted_unread",
                first_offset,
                last_offset = deleted.end - 1,
                "records were deleted before group {group} had read them"
            );
        }
    }

    /// Requests the log start offsets of the consumed partitions that have no replica on this node.
    pub(super) fn poll_remote_starts(&mut self, reports: &[GroupReport]) {
        if self.cx.settings.retention_disk_percent.is_none() {
            return self.state.remote_starts.0.clear();
        }

        let offsets = reports.iter().flat_map(|report| &report.offsets);
        let ids = offsets.filter_map(|(topic, index, _)| self.cx.partition_id(topic, *index).ok());
        let remote: BTreeSet<_> = ids.filter(|id| self.cx.owners.get(*id).is_none()).collect_tree();
        self.state.remote_starts.0.retain(|id, _| remote.contains(id));

        // Most requests stay available to the coordinators.
        let room = (REQUESTS_MAX as usize / 4).saturating_sub(self.state.requests.len());
        for id in remote.into_iter().take(room) {
            let key = self.state.requests.insert(Pending::RemoteStart(id));
            let ticket = self.cx.ticket(key, Recipient::Coordinators.item());
            let request = OwnerRequest::Offset {
                spec: OffsetSpec::Earliest,
                read_committed: false,
                current_leader_epoch: LeaderEpoch::NONE.0,
                is_debugging: false,
            };
            // A partition without a leader is polled again in the next round.
            if self.forward_to_leader(id, ticket, request).is_some() {
                self.state.requests.remove(key);
            }
        }
    }

    pub(super) fn on_remote_start(&mut self, id: PartitionId, response: &OwnerResponse) {
        let OwnerResponse::Offset(Ok(start)) = response else { return };

        let previous = self.state.remote_starts.0.insert(id, start.offset).unwrap_or(0);
        if previous < start.offset {
            self.report_unread(id, &(previous..start.offset), DeletionCause::Leader);
        }
    }
}

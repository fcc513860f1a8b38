//! The one worker of a share group. It must receive every record of the tiered topic.

use std::collections::BTreeSet;

use millrace_engine::BatchIter;
use millrace_net::messages::share_fetch::{
    AcknowledgementBatch, AcquiredRecords, FetchPartition, FetchTopic, PartitionData,
    ShareFetchRequest,
};
use millrace_net::messages::share_group_heartbeat::ShareGroupHeartbeatRequest;
use millrace_net::share_fetch::{Acknowledgement, CLOSING_EPOCH};
use millrace_replication::ResourceType;

use super::admin::OFFSETS;
use super::ledger::Ledger;
use super::reader::records_of;
use super::site::{Side, Site};
use super::{Checked, TIERED};
use crate::cluster::Plant;
use crate::cluster::script::Script as _;

const GROUP: &str = "Share";
const MEMBER: &str = "worker";

#[derive(Debug, Default)]
pub(super) struct ShareWorker {
    has_joined: bool,
    /// The ids of the records that were delivered.
    delivered: BTreeSet<u32>,
    /// The offsets that were delivered, for [`Plant::ShareGroupAhead`].
    finished_offsets: BTreeSet<i64>,
}

impl ShareWorker {
    pub(super) fn configure(site: &mut Site) -> Checked {
        site.configure(ResourceType::Group, GROUP, &[("share.auto.offset.reset", "earliest")])
    }

    pub(super) fn delivered_count(&self) -> u64 {
        self.delivered.len() as u64
    }

    pub(super) const fn restart(&mut self) {
        self.has_joined = false;
    }

    /// Fetches and accepts records until it has had all of them.
    pub(super) fn consume(&mut self, site: &mut Site, ledger: &Ledger) -> Checked {
        for record in ledger.required(TIERED) {
            if self.delivered.contains(&record.id) {
                continue;
            }
            site.until(&format!("the share group gets {record:?}"), |site| {
                self.poll(site)?;
                Ok(self.delivered.contains(&record.id).then_some(()))
            })?;
        }
        Ok(())
    }

    /// Opens a session, and closes it with the acknowledgement of what it has acquired.
    fn poll(&mut self, site: &mut Site) -> Checked {
        if !self.has_joined {
            join(site)?;
        }

        let data = fetch(site, 0, Vec::new())?.unwrap_or_default();
        site.trace(format_args!(
            "share fetch: error {}, {:?}",
            data.error_code, data.acquired_records
        ));
        // After an empty fetch, the next poll joins again, in case the membership was lost.
        self.has_joined = !data.acquired_records.is_empty();

        for batch in BatchIter::new(data.records.as_deref().unwrap_or_default()) {
            for record in records_of(&batch)? {
                let mut ranges = data.acquired_records.iter();
                if !ranges
                    .any(|range| (range.first_offset..=range.last_offset).contains(&record.offset))
                {
                    continue;
                }

                // The planted bug skips a new record whose offset was delivered before a loss.
                let is_new_offset = self.finished_offsets.insert(record.offset);
                if is_new_offset || !site.has_plant(Plant::ShareGroupAhead) {
                    self.delivered.insert(record.id);
                }
            }
        }

        accept(site, &data.acquired_records).map(drop)
    }
}

/// Accepts records and closes the session. Returns whether the acknowledgement was confirmed.
pub(super) fn accept(site: &mut Site, acquired: &[AcquiredRecords]) -> Checked<bool> {
    let accepted = acquired.iter().map(|range| AcknowledgementBatch {
        first_offset: range.first_offset,
        last_offset: range.last_offset,
        acknowledge_types: vec![Acknowledgement::Accept as i8],
    });
    let data = fetch(site, CLOSING_EPOCH, accepted.collect())?;
    Ok(data.is_some_and(|data| data.acknowledge_error_code == 0))
}

pub(super) fn join(site: &mut Site) -> Checked {
    let request = ShareGroupHeartbeatRequest {
        group_id: GROUP.to_owned(),
        member_id: MEMBER.to_owned(),
        subscribed_topic_names: Some(vec![TIERED.to_owned()]),
        ..Default::default()
    };
    site.find_coordinator(Side::Main, OFFSETS)?;
    site.retry(Side::Main.leader(OFFSETS), &request, 1, |response| response.error_code).map(drop)
}

pub(super) fn fetch(
    site: &mut Site,
    share_session_epoch: i32,
    acknowledgement_batches: Vec<AcknowledgementBatch>,
) -> Checked<Option<PartitionData>> {
    let topic_id = site.cluster.image().topic(TIERED).ok_or("the tiered topic is gone")?.id;
    let partitions = vec![FetchPartition { partition_index: 0, acknowledgement_batches }];
    let request = ShareFetchRequest {
        group_id: Some(GROUP.to_owned()),
        member_id: Some(MEMBER.to_owned()),
        share_session_epoch,
        max_wait_ms: 200,
        min_bytes: 1,
        max_records: 500,
        batch_size: 500,
        topics: vec![FetchTopic { topic_id, partitions }],
        ..Default::default()
    };

    let response = site.call(Side::Main.leader(TIERED), &request, 2)?;
    Ok(response.and_then(|mut response| response.responses.pop()?.partitions.pop()))
}

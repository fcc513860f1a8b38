//! Reads topics as a `read_committed` consumer does.

use std::collections::{BTreeMap, BTreeSet};

use millrace_engine::{BatchIter, BatchView, OpenBatch};
use millrace_net::messages::fetch::{FetchRequest, PartitionData};
use millrace_requests as requests;

use super::ledger::{Ledger, Record};
use super::producer::value_of;
use super::site::{Side, Site};
use super::{COMPACTED, Checked, Topic};
use crate::cluster::node::leader_index;
use crate::cluster::script::Script as _;
use crate::cluster::tier::EARLY_MS;
use crate::consumer::{EARLIEST, LATEST};

/// An offset for each topic.
pub(super) type Offsets = BTreeMap<Topic, i64>;

/// Decodes and verifies the records of a batch. A control batch has none.
pub(super) fn records_of(batch: &BatchView<'_>) -> Checked<Vec<Record>> {
    let corrupt = || format!("the batch at offset {} is corrupt", batch.header.base_offset);
    if !batch.has_valid_crc() {
        return Err(corrupt());
    }
    if batch.header.is_control() {
        return Ok(Vec::new());
    }

    let open = OpenBatch::open(batch, usize::MAX).map_err(|_| corrupt())?;
    let records = open.records().map(|stored| {
        let stored = stored.ok()?;
        // The producer encodes the record's id in its timestamp.
        let id = u32::try_from(stored.timestamp - EARLY_MS).ok()?;
        let key = *stored.record.key?.first()?;
        let value = stored.record.value;
        let record = Record { id, offset: stored.offset.0, key, is_tombstone: value.is_none() };
        value.is_none_or(|value| value == value_of(id)).then_some(record)
    });
    records.collect::<Option<_>>().ok_or_else(corrupt)
}

/// Adds the committed records of a response to `records`. Returns the next offset to fetch.
fn collect_committed(
    data: PartitionData,
    mut offset: i64,
    records: &mut Vec<Record>,
) -> Checked<i64> {
    let mut listed = data.aborted_transactions.unwrap_or_default();
    let mut aborted = BTreeSet::new();

    for batch in BatchIter::new(data.records.as_deref().unwrap_or_default()) {
        let header = batch.header;
        let begun =
            listed.extract_if(.., |transaction| transaction.first_offset < header.next_offset().0);
        aborted.extend(begun.map(|transaction| transaction.producer_id));

        if header.is_control() {
            aborted.remove(&header.producer_id.0);
        } else if !header.is_transactional() || !aborted.contains(&header.producer_id.0) {
            records
                .extend(records_of(&batch)?.into_iter().filter(|record| record.offset >= offset));
        }
        offset = header.next_offset().0;
    }
    Ok(offset)
}

impl Site {
    /// Returns the high watermarks of the main cluster.
    pub(super) fn latest_offsets(&mut self, ledger: &Ledger) -> Checked<Offsets> {
        let topics = ledger.topics().into_iter();
        topics.map(|topic| Ok((topic, self.latest_offset(Side::Main, topic)?))).collect()
    }

    /// Reads the topics up to `ends`, and compares them with the ledger.
    pub(super) fn audit(&mut self, ledger: &mut Ledger, ends: &Offsets) -> Checked {
        for (&topic, &end) in ends {
            let records = self.read_consistently(topic, end)?;
            self.trace(format_args!("{topic} ends at {end} and serves {records:?}"));
            ledger.audit(topic, &records)?;
        }
        Ok(())
    }

    /// Reads a compacted topic again if its leader changes meanwhile. As in Kafka, one replica may
    /// still have a value whose tombstone has expired on the next.
    fn read_consistently(&mut self, topic: Topic, end: i64) -> Checked<Vec<Record>> {
        loop {
            let leader = leader_index(self.cluster.image(), topic, 0);
            let records = self.read(topic, end)?;
            if topic != COMPACTED || leader == leader_index(self.cluster.image(), topic, 0) {
                return Ok(records);
            }
        }
    }

    /// Returns the committed records up to `end`. It waits for open transactions.
    fn read(&mut self, topic: Topic, end: i64) -> Checked<Vec<Record>> {
        let mut records = Vec::new();
        // The start moves if a segment that compaction has emptied is removed. No record is lost then.
        let mut offset = self.list_offset(Side::Main, topic, EARLIEST)?;
        while offset < end {
            let mut last_state = None;
            let result = self.until("a consumer gets further", |site| {
                let Some(data) = site.fetch(Side::Main, topic, offset)? else { return Ok(None) };
                last_state = Some([data.error_code.into(), data.last_stable_offset]);
                let next = collect_committed(data, offset, &mut records)?;
                Ok((next > offset).then_some(next))
            });
            offset = result.map_err(|violation| {
                format!(
                    "{topic} at {offset} has the error and stable offset {last_state:?}: {violation}"
                )
            })?;
        }
        Ok(records)
    }

    /// Fetches once. Returns `None` if the leader is down.
    pub(super) fn fetch(
        &mut self,
        side: Side,
        topic: Topic,
        fetch_offset: i64,
    ) -> Checked<Option<PartitionData>> {
        let request = FetchRequest {
            max_wait_ms: 50,
            min_bytes: 1,
            isolation_level: 1,
            ..requests::fetch(topic, 0, fetch_offset, 1 << 20)
        };

        let response = self.call(side.leader(topic), &request, 12)?;
        Ok(response.and_then(|mut response| response.responses.pop()?.partitions.pop()))
    }

    /// Returns a topic's high watermark.
    pub(super) fn latest_offset(&mut self, side: Side, topic: Topic) -> Checked<i64> {
        self.list_offset(side, topic, LATEST)
    }

    fn list_offset(&mut self, side: Side, topic: Topic, timestamp: i64) -> Checked<i64> {
        let request = requests::list_offsets(topic, 0, timestamp);
        Ok(self.execute(side.leader(topic), &request, 5)?.topics[0].partitions[0].offset)
    }
}

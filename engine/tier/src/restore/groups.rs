//! Moves committed offsets back to the end of their restored log. The lost offsets are assigned
//! again, and a group that is past them would skip the new records.

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_coordinator::{GroupRecord, OffsetKey, OffsetValue};
use millrace_engine::{AbortedTxn, BatchBuilder, BatchIter, BatchSpec, Offset, OpenBatch};
use millrace_io::WallMs;

/// The largest decompressed batch that is read.
const BATCH_BYTES_MAX: usize = 256 << 20;

/// The last commit for each group and partition in one partition of `__consumer_offsets`.
#[derive(Clone, Debug, Default)]
pub(super) struct Commits(BTreeMap<(String, (String, i32)), Option<OffsetValue>>);

impl Commits {
    /// Applies the next batches of a log. Those of other topics are ignored.
    pub(super) fn replay(&mut self, topic: &str, batches: &[u8], aborted: &[AbortedTxn]) {
        for batch in BatchIter::new(batches).take_while(|_| topic == "__consumer_offsets") {
            let header = batch.header;
            let is_aborted = |txn: &AbortedTxn| {
                txn.producer_id == header.producer_id
                    && (txn.first_offset..txn.last_offset).contains(&header.base_offset)
            };
            if header.is_control() || aborted.iter().any(is_aborted) {
                continue;
            }
            let Ok(open) = OpenBatch::open(&batch, BATCH_BYTES_MAX) else { continue };
            for it in open.records().map_while(Result::ok) {
                let record =
                    GroupRecord::decode(it.record.key.unwrap_or_default(), it.record.value);
                if let Ok(Some(GroupRecord::Offset(key, value))) = record {
                    self.0.insert((key.group, (key.topic, key.partition)), value);
                }
            }
        }
    }

    /// Returns a batch with a new commit for each one that lies beyond its log's end.
    pub(super) fn clamp(self, ends: &BTreeMap<(String, i32), Offset>, now: WallMs) -> Vec<Bytes> {
        let batches = self.0.into_iter().filter_map(|((group, partition), value)| {
            let end = ends.get(&partition)?.0;
            let value = OffsetValue {
                offset: end,
                leader_epoch: -1,
                ..value.filter(|it| it.offset > end)?
            };
            let key = OffsetKey { group, topic: partition.0, partition: partition.1 };
            let record = GroupRecord::Offset(key, Some(value));
            let mut builder = BatchBuilder::new(BatchSpec::default());
            builder.append(
                now.0,
                Some(&record.encode_key()),
                record.encode_value().as_deref(),
                &[],
            );
            builder.build().ok()
        });
        batches.collect()
    }
}

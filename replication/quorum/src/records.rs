//! Reads and writes the quorum's control records in log batches.

use bytes::Bytes;
use millrace_engine::{
    BatchBuilder, BatchFlags, BatchIter, BatchSpec, ProducerRules, RecordIter, ValidatedBatch,
};
use millrace_io::WallMs;
use millrace_replication::control::{self, ControlRecord, ControlType};

use crate::message::{Batch, Control};

/// Returns the leading batches of `bytes` that are complete and have valid checksums.
pub fn read(bytes: &Bytes) -> Vec<Batch> {
    let whole = BatchIter::new(bytes).take_while(millrace_engine::BatchView::has_valid_crc);
    let batch = |view: millrace_engine::BatchView<'_>| {
        let header = view.header;
        let controls = if header.is_control() {
            read_controls(view.records(), header.record_count)
        } else {
            Vec::new()
        };
        Batch {
            base_offset: header.base_offset.0,
            next_offset: header.next_offset().0,
            epoch: header.leader_epoch.0,
            controls,
            bytes: bytes.slice(view.position..view.position + header.bytes_total()),
        }
    };
    whole.map(batch).collect()
}

/// Returns the KRaft version and voters records in the valid batches of `bytes`.
pub(crate) fn controls(bytes: &Bytes) -> Vec<Control> {
    read(bytes).into_iter().flat_map(|batch| batch.controls).collect()
}

/// Returns the KRaft version and voters records of a control batch. Other records and malformed
/// ones are skipped.
fn read_controls(records: &[u8], count: i32) -> Vec<Control> {
    let read = |key: &[u8], value: &[u8]| match control::control_type(key).ok()?? {
        ControlType::KraftVersion => {
            control::read_kraft_version(value).ok().map(Control::KraftVersion)
        }
        ControlType::KraftVoters => control::read_kraft_voters(value).ok().map(Control::Voters),
        ControlType::LeaderChange | ControlType::SnapshotHeader | ControlType::SnapshotFooter => {
            None
        }
    };
    let records = RecordIter::new(records, count).flatten();
    records
        .filter_map(|record| read(record.key.unwrap_or_default(), record.value.unwrap_or_default()))
        .collect()
}

/// Encodes control records as one batch that is ready to append.
pub fn write(now: WallMs, controls: &[Control]) -> ValidatedBatch {
    let flags = BatchFlags { control: true, ..BatchFlags::default() };
    let mut builder = BatchBuilder::new(BatchSpec { flags, ..BatchSpec::default() });
    for control in controls {
        let ControlRecord { key, value } = match control {
            Control::LeaderChange { leader, voters, granting } => {
                control::leader_change(*leader, voters, granting)
            }
            Control::KraftVersion(level) => control::kraft_version(*level),
            Control::Voters(all) => control::kraft_voters(all),
        };
        builder.append(now.0, Some(&key), Some(&value), &[]);
    }

    let bytes = builder.build().expect("packing without a codec cannot fail");
    ValidatedBatch::trusted(bytes, ProducerRules::Sequenced)
}

#[cfg(test)]
mod tests {
    use millrace_replication::BrokerId;
    use millrace_replication::control::Voter;
    use millrace_wire::Uuid;

    use super::*;

    #[test]
    fn control_records_round_trip_and_a_corrupt_batch_is_dropped() {
        let voter = |id| Voter {
            id: BrokerId(id),
            directory_id: Uuid(9),
            endpoints: vec![("CONTROLLER".to_owned(), "here".to_owned(), 9093)],
            kraft_versions: (0, 1),
        };
        let all = vec![voter(1), voter(2)];
        let ids = vec![BrokerId(1), BrokerId(2)];
        let change =
            Control::LeaderChange { leader: BrokerId(2), voters: ids, granting: vec![BrokerId(2)] };
        let controls = [Control::KraftVersion(1), Control::Voters(all)];

        let written = write(WallMs(5), &[&[change][..], &controls].concat());
        let mut two_batches = written.bytes.to_vec();
        two_batches.extend_from_slice(&written.bytes);
        let batches = read(&Bytes::from(two_batches.clone()));
        assert_eq!(batches.len(), 2);
        assert_eq!((batches[0].base_offset, batches[0].next_offset), (0, 3));
        assert_eq!(batches[0].controls, controls);

        let last = two_batches.len() - 1;
        two_batches[last] ^= 1;
        assert_eq!(read(&Bytes::from(two_batches)).len(), 1);
    }
}

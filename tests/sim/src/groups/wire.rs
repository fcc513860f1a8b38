//! Encodes and decodes classic subscriptions and assignments, and checks the contents of fetched
//! records.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use millrace_engine::{BatchIter, OpenBatch};
use millrace_wire::{Reader, WireError, Writer};

/// The largest decompressed size of a batch.
const BODY_BYTES_MAX: usize = 1 << 20;

/// Partitions by topic name.
pub(super) type PartitionsByName = BTreeMap<String, BTreeSet<i32>>;

/// Encodes a consumer's subscription, with the partitions that it keeps while it joins.
pub(crate) fn subscription(topics: &[String], owned: &PartitionsByName) -> Bytes {
    let mut writer = Writer::new();
    // Version 1: topics, user data, owned partitions.
    writer.i16(1);
    writer.array_count(Some(topics.len()));
    for topic in topics {
        writer.nullable_string(Some(topic));
    }
    writer.nullable_bytes(None);
    write_named(&mut writer, owned);
    Bytes::from(writer.into_vec())
}

fn write_named(writer: &mut Writer, named: &PartitionsByName) {
    writer.array_count(Some(named.len()));
    for (topic, partitions) in named {
        writer.nullable_string(Some(topic));
        writer.array_count(Some(partitions.len()));
        for &partition in partitions {
            writer.i32(partition);
        }
    }
}

/// Decodes the topics of a subscription.
pub(super) fn subscribed(metadata: &[u8]) -> Result<Vec<String>, WireError> {
    let mut reader = Reader::new(metadata);
    // This skips the version.
    reader.i16()?;
    let name_bytes_min = 2;
    let count = reader.array_count(name_bytes_min)?.unwrap_or(0);

    let mut topics = Vec::new();
    for _ in 0..count {
        topics.push(reader.nullable_string()?.unwrap_or_default().to_owned());
    }
    Ok(topics)
}

/// Encodes a consumer's assignment.
pub(super) fn assignment(named: &PartitionsByName) -> Bytes {
    let mut writer = Writer::new();
    // The version is followed by the partitions and the user data.
    writer.i16(1);
    write_named(&mut writer, named);
    writer.nullable_bytes(None);
    Bytes::from(writer.into_vec())
}

/// Decodes an assignment. An empty buffer assigns nothing.
pub(super) fn assigned(bytes: &[u8]) -> Result<PartitionsByName, WireError> {
    let mut named = PartitionsByName::new();
    if bytes.is_empty() {
        return Ok(named);
    }

    let mut reader = Reader::new(bytes);
    // This skips the version.
    reader.i16()?;
    let topic_bytes_min = 6;
    for _ in 0..reader.array_count(topic_bytes_min)?.unwrap_or(0) {
        let topic = reader.nullable_string()?.unwrap_or_default().to_owned();
        let mut partitions = BTreeSet::new();
        for _ in 0..reader.array_count(size_of::<i32>())?.unwrap_or(0) {
            partitions.insert(reader.i32()?);
        }
        named.insert(topic, partitions);
    }
    Ok(named)
}

/// Checks fetched records from an offset on, and returns the offset after them. Each record's value
/// must be its offset.
pub(super) fn read(bytes: &[u8], from: i64) -> Result<i64, String> {
    let mut next = from;
    for batch in BatchIter::new(bytes) {
        let base_offset = batch.header.base_offset;
        if !batch.has_valid_crc() {
            return Err(format!("the CRC of the batch at {base_offset:?} is wrong"));
        }

        let open = OpenBatch::open(&batch, BODY_BYTES_MAX);
        let open = open.map_err(|error| format!("the batch at {base_offset:?}: {error:?}"))?;
        for record in open.records() {
            let record =
                record.map_err(|error| format!("the batch at {base_offset:?}: {error}"))?;
            let offset = record.offset.0;
            let value = record.record.value.unwrap_or_default();
            let stored_offset = value.try_into().map(i64::from_be_bytes).ok();
            if stored_offset != Some(offset) {
                return Err(format!("the record at {offset} says {value:?}"));
            }

            if offset < next {
                continue;
            }
            if offset > next {
                return Err(format!("{offset} follows {}", next - 1));
            }
            next += 1;
        }
    }
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscriptions_and_assignments_round_trip() {
        let topics = ["a".to_owned(), "b".to_owned()];
        let named = PartitionsByName::from([("a".to_owned(), BTreeSet::from([0, 3]))]);

        assert_eq!(subscribed(&subscription(&topics, &named)), Ok(topics.to_vec()));
        assert_eq!(assigned(&assignment(&named)), Ok(named));
        assert_eq!(assigned(&[]), Ok(PartitionsByName::new()));
    }
}

//! Encodes and decodes the keys and values of `__consumer_offsets`.
//!
//! A key starts with the record type (i16), and a value starts with its version. Millrace writes
//! the same versions as Kafka 4.3: version 4 for offsets (version 1 if the client set a retention
//! time) and version 3 for groups. It reads all older versions. Source: KIP-211, KIP-345, KIP-848.

use millrace_wire::{Reader, TooLong, WireError, Writer, field};

pub use super::records::group_metadata_value::{
    GroupMetadataValue as GroupValue, MemberMetadata as MemberValue,
};
pub use super::records::offset_commit_key::OffsetCommitKey as OffsetKey;
pub use super::records::offset_commit_value::OffsetCommitValue as OffsetValue;

pub use super::consumer::record::ConsumerRecord;

use super::records::group_metadata_key::GroupMetadataKey;
use super::share::Share;
use super::stored::{Schema, StoredRecord};
use super::streams::Streams;

/// The offset key type of Kafka before 0.9. Its layout is the same as the current one.
const OFFSET_TYPE_OLD: i16 = 0;
/// Keys have only one version, because a new layout gets a new record type.
const KEY_VERSION: i16 = 0;
const OFFSET_VALUE_VERSION: i16 = 4;
/// The only offset value version that has an expiry time.
const OFFSET_VALUE_VERSION_EXPIRING: i16 = 1;
const GROUP_VALUE_VERSION: i16 = 3;
/// The [`OffsetValue::expire_timestamp`] value that selects the broker's retention time.
pub(super) const NEVER: i64 = -1;

/// A record of `__consumer_offsets`. A value of `None` is a tombstone.
#[derive(Clone, Debug, PartialEq)]
pub enum GroupRecord {
    /// A group's committed offset for one partition.
    Offset(OffsetKey, Option<OffsetValue>),
    /// The metadata of a classic group, with its group id.
    Group(String, Option<GroupValue>),
    /// A record of a consumer group, with its group id.
    Consumer(String, ConsumerRecord),
    /// A record of a share group, with its group id.
    Share(String, Box<StoredRecord<Share>>),
    /// A record of a streams group, with its group id.
    Streams(String, Box<StoredRecord<Streams>>),
}

impl GroupRecord {
    /// Encodes the key and the value of a new record. It fails if they could not be decoded again.
    pub fn encode(&self) -> Result<(Vec<u8>, Option<Vec<u8>>), TooLong> {
        Ok((self.write_key().finish()?, self.write_value().map(Writer::finish).transpose()?))
    }

    /// Encodes the key of a record that has been stored before.
    pub fn encode_key(&self) -> Vec<u8> {
        self.write_key().into_vec()
    }

    /// Encodes the value of a record that has been stored before, or returns `None` for a
    /// tombstone.
    pub fn encode_value(&self) -> Option<Vec<u8>> {
        self.write_value().map(Writer::into_vec)
    }

    fn write_key(&self) -> Writer {
        let mut writer = Writer::new();
        match self {
            Self::Offset(key, _) => return encode_offset_key(key),
            Self::Group(group, _) => {
                writer.i16(GroupMetadataKey::TYPE);
                GroupMetadataKey { group: group.clone() }.encode(&mut writer, KEY_VERSION);
            }
            Self::Consumer(group, record) => return record.encode_key(group),
            Self::Share(group, record) => return record.encode_key(group),
            Self::Streams(group, record) => return record.encode_key(group),
        }
        writer
    }

    fn write_value(&self) -> Option<Writer> {
        let mut writer = Writer::new();
        match self {
            Self::Offset(_, value) => return value.as_ref().map(encode_offset_value),
            Self::Group(_, value) => {
                writer.i16(GROUP_VALUE_VERSION);
                value.as_ref()?.encode(&mut writer, GROUP_VALUE_VERSION);
            }
            Self::Consumer(_, record) => return record.encode_value(),
            Self::Share(_, record) => return record.encode_value(),
            Self::Streams(_, record) => return record.encode_value(),
        }
        Some(writer)
    }

    /// Decodes a record. Returns `Ok(None)` for an unknown type, which a newer broker may have
    /// written.
    pub fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Option<Self>, WireError> {
        let mut reader = Reader::new(key);
        match reader.i16()? {
            OFFSET_TYPE_OLD | OffsetKey::TYPE => {
                let key = OffsetKey::decode(&mut reader, KEY_VERSION)?;
                Ok(Some(Self::Offset(key, value.map(decode_offset).transpose()?)))
            }
            GroupMetadataKey::TYPE => {
                let key = GroupMetadataKey::decode(&mut reader, KEY_VERSION)?;
                Ok(Some(Self::Group(key.group, value.map(decode_group).transpose()?)))
            }
            kind if Share::TYPES.contains(kind) => {
                StoredRecord::<Share>::decode(kind, &mut reader, value).map(Some)
            }
            kind if Streams::TYPES.contains(kind) => {
                StoredRecord::<Streams>::decode(kind, &mut reader, value).map(Some)
            }
            kind => {
                let record = ConsumerRecord::decode(kind, &mut reader, value)?;
                Ok(record.map(|(group, record)| Self::Consumer(group, record)))
            }
        }
    }
}

/// An offset key that borrows from the bytes it was decoded from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OffsetKeyRef<'a> {
    pub group: &'a str,
    pub topic: &'a str,
    pub partition: i32,
}

impl<'a> OffsetKeyRef<'a> {
    /// Decodes an offset key, or returns `None` if the key has another type.
    pub(super) fn decode(key: &'a [u8]) -> Result<Option<Self>, WireError> {
        let mut reader = Reader::new(key);
        if !matches!(reader.i16()?, OFFSET_TYPE_OLD | OffsetKey::TYPE) {
            return Ok(None);
        }

        let group = field::not_null(reader.nullable_string()?)?;
        let topic = field::not_null(reader.nullable_string()?)?;
        Ok(Some(Self { group, topic, partition: reader.i32()? }))
    }

    pub(super) fn to_owned(self) -> OffsetKey {
        let group = self.group.to_owned();
        let topic = self.topic.to_owned();
        OffsetKey { group, topic, partition: self.partition }
    }
}

/// Room for the fields of an offset's key or value other than its strings, so that no buffer grows.
const OFFSET_FIXED_BYTES: usize = 48;

pub(super) fn encode_offset_key(key: &OffsetKey) -> Writer {
    let mut writer =
        Writer::over(Vec::with_capacity(OFFSET_FIXED_BYTES + key.group.len() + key.topic.len()));
    writer.i16(OffsetKey::TYPE);
    key.encode(&mut writer, KEY_VERSION);
    writer
}

pub(super) fn encode_offset_value(value: &OffsetValue) -> Writer {
    let mut writer = Writer::over(Vec::with_capacity(OFFSET_FIXED_BYTES + value.metadata.len()));
    let version = if value.expire_timestamp == NEVER {
        OFFSET_VALUE_VERSION
    } else {
        OFFSET_VALUE_VERSION_EXPIRING
    };
    writer.i16(version);
    value.encode(&mut writer, version);
    writer
}

pub(super) fn decode_offset(bytes: &[u8]) -> Result<OffsetValue, WireError> {
    let mut reader = Reader::new(bytes);
    let version = reader.i16()?;
    OffsetValue::decode(&mut reader, version)
}

fn decode_group(bytes: &[u8]) -> Result<GroupValue, WireError> {
    let mut reader = Reader::new(bytes);
    let version = reader.i16()?;
    let mut group = GroupValue::decode(&mut reader, version)?;

    if version == 0 {
        // Version 0 has no rebalance timeout and uses the session timeout instead.
        for member in &mut group.members {
            member.rebalance_timeout = member.session_timeout;
        }
    }
    Ok(group)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records that Apache Kafka 4.3.1 wrote for kafka-python consumers, as key and value.
    const GOLDEN: &str = include_str!("../testdata/kafka_records.txt");

    fn from_hex(text: &str) -> Vec<u8> {
        let byte = |at: usize| u8::from_str_radix(&text[at..at + 2], 16).expect("hex");
        (0..text.len()).step_by(2).map(byte).collect()
    }

    fn golden() -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        let lines = GOLDEN.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
        lines
            .map(|line| {
                let (key, value) = line.split_once(' ').expect("a key and a value");
                (from_hex(key), (value != "None").then(|| from_hex(value)))
            })
            .collect()
    }

    #[test]
    fn kafkas_own_records_are_read_and_written_to_the_byte() {
        let golden = golden();
        assert_eq!(golden.len(), 9, "the fixture has lost records");

        for (key, value) in golden {
            let record = GroupRecord::decode(&key, value.as_deref()).expect("reads");
            let record = record.expect("a known kind");
            assert_eq!(record.encode_key(), key, "{record:?}");
            assert_eq!(record.encode_value(), value, "{record:?}");
        }
    }

    #[test]
    fn kafkas_records_decode_to_the_clients_values() {
        let records: Vec<_> = golden()
            .iter()
            .filter_map(|(key, value)| GroupRecord::decode(key, value.as_deref()).expect("reads"))
            .collect();

        let GroupRecord::Group(_, Some(group)) = &records[2] else { panic!("{:?}", records[2]) };
        assert_eq!((group.generation, group.members.len()), (2, 1));
        assert_eq!(group.members[0].group_instance_id.as_deref(), Some("gold-static"));
        assert_eq!(group.members[0].client_host, "/127.0.0.1");

        let GroupRecord::Offset(key, Some(value)) = &records[3] else { panic!("{:?}", records[3]) };
        assert_eq!((key.topic.as_str(), key.partition, value.offset), ("gold-topic", 0, 20));
        assert_eq!(value.metadata, "méta");
        assert!(!value.topic_id.is_zero());
    }

    #[test]
    fn an_expiring_offset_survives_writing_and_reading() {
        let key = OffsetKey { group: "g".to_owned(), topic: "t".to_owned(), partition: 3 };
        let value = OffsetValue {
            offset: 9,
            leader_epoch: -1,
            commit_timestamp: 5,
            expire_timestamp: 77,
            ..OffsetValue::default()
        };
        let record = GroupRecord::Offset(key, Some(value));

        let read = GroupRecord::decode(&record.encode_key(), record.encode_value().as_deref());
        assert_eq!(read, Ok(Some(record)));
    }

    #[test]
    fn unknown_types_are_skipped_and_corrupt_records_are_errors() {
        // The inputs have the unknown type 99, a truncated group id and the unknown version 9.
        assert_eq!(GroupRecord::decode(&[0, 99], None), Ok(None));
        assert!(GroupRecord::decode(&[0, 2, 0, 9], None).is_err());
        let key = GroupRecord::Group("g".to_owned(), None).encode_key();
        assert!(GroupRecord::decode(&key, Some(&[0, 9])).is_err());
    }

    #[test]
    fn a_record_that_could_not_be_decoded_again_is_not_encoded() {
        let long = "x".repeat(field::STRING_BYTES_MAX + 1);
        assert_eq!(GroupRecord::Group(long.clone(), None).encode(), Err(TooLong));

        let value = OffsetValue { metadata: long, ..OffsetValue::default() };
        assert_eq!(GroupRecord::Offset(OffsetKey::default(), Some(value)).encode(), Err(TooLong));
    }
}

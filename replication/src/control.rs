//! Encodes and decodes the control records of the metadata log and its snapshots.
//!
//! This module handles keys and values only. The caller puts them into control batches (attribute
//! bit 5). A snapshot file consists of a control batch with the header (and, for a dynamic quorum,
//! the KRaft version and the voters), batches of metadata records, and a control batch with the
//! footer. Every value begins with its 16-bit schema version, which is written as 0.
//!
//! Source: KIP-630 (snapshots), KIP-853 (voters), KIP-595 (leader change).

use millrace_wire::field::{self, Form};
use millrace_wire::{Reader, Uuid, WireError, Writer};

use crate::types::BrokerId;

/// The minimum encoded sizes of a voter and an endpoint, used to reject impossible array lengths.
const VOTER_BYTES_MIN: usize = 27;
const ENDPOINT_BYTES_MIN: usize = 5;
/// The schema version with which every key and value begins.
const SCHEMA_VERSION: i16 = 0;

/// The type of a control record. The discriminants are the type ids in the record's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i16)]
pub enum ControlType {
    /// Marks the start of a leader's epoch.
    LeaderChange = 2,
    /// Marks the start of a snapshot.
    SnapshotHeader = 3,
    /// Marks the end of a snapshot.
    SnapshotFooter = 4,
    /// Sets the KRaft protocol version.
    KraftVersion = 5,
    /// Sets the voter set.
    KraftVoters = 6,
}

/// An encoded control record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlRecord {
    /// The record's key.
    pub key: Vec<u8>,
    /// The record's value.
    pub value: Vec<u8>,
}

/// Encodes the key of a control record: version 0, followed by the type.
fn key(control: ControlType) -> Vec<u8> {
    let mut writer = Writer::new();
    writer.i16(SCHEMA_VERSION);
    writer.i16(control as i16);
    writer.into_vec()
}

/// Reads the type from a control record's key. Returns `None` for a type that the metadata log does
/// not use.
pub fn control_type(key: &[u8]) -> Result<Option<ControlType>, WireError> {
    let mut reader = Reader::new(key);
    let _version = reader.i16()?;
    Ok(match reader.i16()? {
        2 => Some(ControlType::LeaderChange),
        3 => Some(ControlType::SnapshotHeader),
        4 => Some(ControlType::SnapshotFooter),
        5 => Some(ControlType::KraftVersion),
        6 => Some(ControlType::KraftVoters),
        _ => None,
    })
}

/// Builds the first record of a snapshot.
///
/// `last_log_timestamp_ms` is the append time of the last record in the snapshot, in ms since the
/// Unix epoch, or 0 if there is none.
pub fn snapshot_header(last_log_timestamp_ms: i64) -> ControlRecord {
    let mut value = Writer::new();
    value.i16(SCHEMA_VERSION);
    value.i64(last_log_timestamp_ms);
    value.no_tagged_fields();
    ControlRecord { key: key(ControlType::SnapshotHeader), value: value.into_vec() }
}

/// Builds the last record of a snapshot. A snapshot file without it is incomplete.
pub fn snapshot_footer() -> ControlRecord {
    let mut value = Writer::new();
    value.i16(SCHEMA_VERSION);
    value.no_tagged_fields();
    ControlRecord { key: key(ControlType::SnapshotFooter), value: value.into_vec() }
}

/// Builds the record that sets the KRaft version. Version 0 has static voters and version 1 has
/// dynamic voters.
pub fn kraft_version(version: i16) -> ControlRecord {
    let mut value = Writer::new();
    value.i16(SCHEMA_VERSION);
    value.i16(version);
    value.no_tagged_fields();
    ControlRecord { key: key(ControlType::KraftVersion), value: value.into_vec() }
}

/// Reads the KRaft version from a record's value.
pub fn read_kraft_version(value: &[u8]) -> Result<i16, WireError> {
    let mut reader = Reader::new(value);
    let _version = reader.i16()?;
    reader.i16()
}

/// A voter of the metadata quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voter {
    /// The voter's `node.id`.
    pub id: BrokerId,
    /// The id of the directory that holds the voter's metadata log, or zero if it is unknown.
    pub directory_id: Uuid,
    /// The voter's endpoints, each as listener name, host and port.
    pub endpoints: Vec<(String, String, u16)>,
    /// The lowest and highest KRaft version that the voter supports.
    pub kraft_versions: (i16, i16),
}

/// Builds the record that sets the voter set.
pub fn kraft_voters(voters: &[Voter]) -> ControlRecord {
    let mut value = Writer::new();
    value.i16(SCHEMA_VERSION);

    value.compact_array_count(Some(voters.len()));
    for voter in voters {
        value.i32(voter.id.0);
        value.uuid(voter.directory_id);

        value.compact_array_count(Some(voter.endpoints.len()));
        for (name, host, port) in &voter.endpoints {
            value.compact_nullable_string(Some(name));
            value.compact_nullable_string(Some(host));
            value.u16(*port);
            value.no_tagged_fields();
        }

        let (version_min, version_max) = voter.kraft_versions;
        value.i16(version_min);
        value.i16(version_max);
        value.no_tagged_fields(); // These end the version range.
        value.no_tagged_fields(); // These end the voter.
    }

    value.no_tagged_fields();
    ControlRecord { key: key(ControlType::KraftVoters), value: value.into_vec() }
}

/// Reads the voter set from a record's value.
pub fn read_kraft_voters(value: &[u8]) -> Result<Vec<Voter>, WireError> {
    let mut reader = Reader::new(value);
    let reader = &mut reader;
    let _version = reader.i16()?;

    let voters = field::read_array(reader, Form::Compact, VOTER_BYTES_MIN, |reader| {
        let id = BrokerId(reader.i32()?);
        let directory_id = reader.uuid()?;
        let endpoints = field::read_array(reader, Form::Compact, ENDPOINT_BYTES_MIN, |reader| {
            let name = field::read_string(reader, Form::Compact)?;
            let host = field::read_string(reader, Form::Compact)?;
            let port = reader.u16()?;
            reader.skip_tagged_fields()?;
            Ok((name, host, port))
        })?;

        let kraft_versions = (reader.i16()?, reader.i16()?);
        reader.skip_tagged_fields()?; // These end the version range.
        reader.skip_tagged_fields()?; // These end the voter.
        Ok(Voter { id, directory_id, endpoints, kraft_versions })
    })?;

    reader.skip_tagged_fields()?;
    Ok(voters)
}

/// Builds a voters record from the already encoded value of another voters record.
pub(crate) fn kraft_voters_as(value: &[u8]) -> ControlRecord {
    ControlRecord { key: key(ControlType::KraftVoters), value: value.to_vec() }
}

/// Builds the first record of a leader's epoch, in the version without directory ids.
///
/// `granting` lists the voters that voted for the leader.
pub fn leader_change(
    leader: BrokerId,
    voters: &[BrokerId],
    granting: &[BrokerId],
) -> ControlRecord {
    let mut value = Writer::new();
    value.i16(SCHEMA_VERSION);
    value.i32(leader.0);

    for ids in [voters, granting] {
        value.compact_array_count(Some(ids.len()));
        for voter in ids {
            value.i32(voter.0);
            value.no_tagged_fields();
        }
    }

    value.no_tagged_fields();
    ControlRecord { key: key(ControlType::LeaderChange), value: value.into_vec() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(bytes: &[u8]) -> String {
        let digit = |nibble: u8| char::from_digit(nibble.into(), 16).unwrap();
        bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect()
    }

    #[test]
    fn control_records_are_the_bytes_kafka_writes() {
        // These bytes come from a log and a snapshot of Apache Kafka 4.3.1.
        let header = snapshot_header(0x01a2_00ac_f322);
        assert_eq!(hex(&header.key), "00000003");
        assert_eq!(hex(&header.value), "0000000001a200acf32200");

        let footer = snapshot_footer();
        assert_eq!(hex(&footer.key), "00000004");
        assert_eq!(hex(&footer.value), "000000");

        let version = kraft_version(1);
        assert_eq!(
            (hex(&version.key), hex(&version.value)),
            ("00000005".into(), "0000000100".into())
        );
        assert_eq!(read_kraft_version(&version.value), Ok(1));

        let voter = Voter {
            id: BrokerId(1),
            directory_id: Uuid(0xcee9_4e23_ab8a_4419_8172_b5bc_4090_8a69),
            endpoints: vec![("CONTROLLER".into(), "127.0.0.1".into(), 29093)],
            kraft_versions: (0, 1),
        };
        let voters = kraft_voters(std::slice::from_ref(&voter));
        assert_eq!(read_kraft_voters(&voters.value), Ok(vec![voter]));
        assert_eq!(
            hex(&voters.value),
            "00000200000001cee94e23ab8a44198172b5bc40908a69020b434f4e54524f4c4c45520a3132372e302e30\
             2e3171a50000000001000000"
        );

        let leader = leader_change(BrokerId(1), &[BrokerId(1)], &[BrokerId(1)]);
        assert_eq!(hex(&leader.key), "00000002");
        assert_eq!(hex(&leader.value), "00000000000102000000010002000000010000");
    }

    #[test]
    fn a_controls_type_reads_back_from_its_key() {
        assert_eq!(control_type(&snapshot_footer().key), Ok(Some(ControlType::SnapshotFooter)));
        assert_eq!(control_type(&[0, 0, 0, 99]), Ok(None));
        assert!(control_type(&[0, 0]).is_err());
    }
}

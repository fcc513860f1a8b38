//! Entry points to this crate's parsers of untrusted input, for `tests/fuzz`. Each function accepts
//! arbitrary bytes and returns whether they parsed.
//!
//! The fuzz targets call the parsers of other crates directly.

use bytes::Bytes;
use millrace_groups::snapshot_file as offsets_snapshot;
use millrace_groups::{GroupRecord, is_valid_pattern};
use millrace_net::subscription as consumer;
use millrace_replication::{Image, Record};

use crate::admin;
use crate::config::{self, Inputs};
use crate::shard::coordinators::offsets_topic::{self, Entry};
use crate::shard::metadata::controller::snapshot as metadata_snapshot;

/// Parses the key and value of an offsets topic record, and checks that they survive a round trip.
pub fn group_record(key: &[u8], value: Option<&[u8]>) -> bool {
    let Ok(Some(record)) = GroupRecord::decode(key, value) else { return false };
    let key = record.encode_key();
    let value = record.encode_value();
    let decoded = GroupRecord::decode(&key, value.as_deref());
    let decoded = decoded.ok().flatten().expect("what was written is a record of the same kind");
    assert_eq!((decoded.encode_key(), decoded.encode_value()), (key, value), "{record:?}");
    true
}

/// Parses record batches of the offsets topic.
pub fn offsets_topic(bytes: &Bytes) -> bool {
    let offsets_topic::Decoded { unreadable: unread, .. } =
        offsets_topic::decode(bytes, 0, |entry| match entry {
            Entry::Record { key, value, .. } => GroupRecord::decode(key, value).map(drop),
            Entry::End { .. } => Ok(()),
        });
    unread == 0
}

/// Parses a coordinator snapshot: its batches and the trailer at its end. Checks that the trailer
/// encodes to the same bytes.
pub fn group_snapshot(bytes: &[u8]) -> bool {
    let trailer_start = bytes.len().saturating_sub(offsets_snapshot::TRAILER_BYTES as usize);
    let (batches, trailer) = bytes.split_at(trailer_start);
    let decode_record = |key: &[u8], value: &[u8]| GroupRecord::decode(key, Some(value)).map(drop);
    let first_record = 0;
    let piece = offsets_snapshot::read_batches(batches, first_record, decode_record);
    if let Ok(read) = &piece {
        assert!(read.consumed_bytes <= batches.len(), "{read:?}");
    }

    let end = offsets_snapshot::Trailer::decode(trailer);
    if let Ok(end) = &end {
        assert_eq!(offsets_snapshot::Trailer::decode(&end.encode()).as_ref(), Ok(end));
    }
    piece.is_ok() && end.is_ok()
}

/// Parses a consumer subscription of the classic protocol, and tries the same bytes as an
/// assignment.
pub fn subscription(bytes: &[u8]) -> bool {
    let topics = consumer::topics(bytes);
    let whole = consumer::parse(bytes);
    let assigned = consumer::assigned(bytes);
    if let Some(whole) = &whole {
        assert_eq!(topics.as_ref(), Some(&whole.topics), "its topics are read alone, too");
    }

    if let Some(named) = &assigned {
        let named: Vec<_> =
            named.iter().map(|(name, partitions)| (name.as_str(), partitions.clone())).collect();
        let decoded = consumer::assigned(&consumer::write_assignment(0, &named));
        assert_eq!(decoded, assigned, "what is read is written and read alike");
    }
    whole.is_some() || assigned.is_some()
}

/// Parses a member's subscription regular expression.
pub fn pattern(expression: &str) -> bool {
    is_valid_pattern(expression)
}

/// Parses the file name and the contents of a metadata snapshot, and checks that the image survives
/// a round trip.
pub fn metadata_snapshot(name: &str, bytes: &Bytes) -> bool {
    // The contents are parsed even if the name has no valid end offset.
    let end = metadata_snapshot::parse_name(name).unwrap_or(1);
    let Ok(image) = metadata_snapshot::read(end, bytes) else { return false };

    if let Ok(records) = image.snapshot() {
        let restored = Image::restore(image.offset(), &records).expect("an image's own records");
        let restored = restored.snapshot().expect("an image that was restored");
        // The encoded bytes are compared, because a NaN quota is not equal to itself.
        let newest = |record: &Record| record.encode_as(record.version_max());
        let written = |records: &[Record]| records.iter().map(newest).collect::<Vec<_>>();
        assert_eq!(written(&restored), written(&records));
    }
    true
}

/// Loads a `server.properties` file as the broker does at startup.
pub fn server_properties(text: &str) -> bool {
    config::load(&Inputs { file: Some(text), ..Inputs::default() }).is_ok()
}

/// Parses the head of an HTTP request to the admin port.
pub fn http_head(bytes: &[u8]) -> bool {
    admin::is_request(bytes)
}

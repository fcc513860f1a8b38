//! Parsers of the group coordinator's input, with the checks that their results encode again. Each
//! function accepts arbitrary bytes and returns whether they parsed.

use millrace_groups::{GroupRecord, snapshot_file as offsets_snapshot};
use millrace_net::subscription as consumer;

/// Parses the key and value of an offsets topic record, and checks that they survive a round trip.
pub(crate) fn group_record(key: &[u8], value: Option<&[u8]>) -> bool {
    let Ok(Some(record)) = GroupRecord::decode(key, value) else { return false };
    let key = record.encode_key();
    let value = record.encode_value();
    let decoded = GroupRecord::decode(&key, value.as_deref());
    let decoded = decoded.ok().flatten().expect("what was written is a record of the same kind");
    assert_eq!((decoded.encode_key(), decoded.encode_value()), (key, value), "{record:?}");
    true
}

/// Parses a coordinator snapshot: its batches and the trailer at its end. Checks that the trailer
/// encodes to the same bytes.
pub(crate) fn group_snapshot(bytes: &[u8]) -> bool {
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
pub(crate) fn subscription(bytes: &[u8]) -> bool {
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

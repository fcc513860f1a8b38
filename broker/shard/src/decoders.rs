//! Entry points to this crate's parsers of untrusted input, for `tests/fuzz`. Each function accepts
//! arbitrary bytes and returns whether they parsed.
//!
//! The fuzz targets call the parsers of other crates directly.

use bytes::Bytes;
use millrace_groups::GroupRecord;
use millrace_replication::{Image, Record};

use crate::coordinators::offsets_topic::{self, Entry};
use crate::metadata::controller::snapshot as metadata_snapshot;

/// Parses record batches of the offsets topic.
pub fn offsets_topic(bytes: &Bytes) -> bool {
    let offsets_topic::Decoded { unreadable: unread, .. } =
        offsets_topic::decode(bytes, 0, |entry| match entry {
            Entry::Record { key, value, .. } => GroupRecord::decode(key, value).map(drop),
            Entry::End { .. } => Ok(()),
        });
    unread == 0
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

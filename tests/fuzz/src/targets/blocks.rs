//! Fuzzes the blocks, the table and the name of a compressed segment.

use millrace_blocks::CompressedName;
use millrace_blocks::block::{self, Header};
use millrace_blocks::table::Table;
use millrace_engine::batch::HEADER_BYTES;
use millrace_engine::crc::crc32c;
use millrace_engine::{Codec, compression};

use super::split_prefixed;

/// Fuzzes a file as its readers find its blocks. `data` starts with the original length.
pub(crate) fn file(data: &[u8]) {
    let _ = CompressedName::parse(&String::from_utf8_lossy(data));
    let Some((length, stored)) = data.split_first_chunk() else { return };
    let original_bytes = u32::from_be_bytes(*length);
    let rest = |position: u64| {
        usize::try_from(position).ok().and_then(|start| stored.get(start..)).unwrap_or_default()
    };

    let mut scanned = Table::default();
    while scanned.try_push(rest(scanned.stored_bytes()), original_bytes) {}
    scanned.fill_missing(original_bytes);

    for table in Table::parse(stored, original_bytes).into_iter().chain([scanned]) {
        assert_covers(&table, original_bytes);
        for entry in table.entries().iter().take(8) {
            if let Ok(original) = block::decode(entry.header, rest(entry.stored_position)) {
                assert_eq!(entry.range_of(&(0..u64::MAX)), 0..original.len());
            }
        }
    }
}

/// Fuzzes a table whose checksum, count and original length fit its headers.
pub(crate) fn table(data: &[u8]) {
    let (headers, _) = data.as_chunks::<{ Header::BYTES as usize }>();
    let lengths = headers.iter().map(|&[a, b, c, d, ..]| u32::from_be_bytes([a, b, c, d]));
    let original_bytes = lengths.fold(0, u32::wrapping_add);
    let body = headers.as_flattened();
    let stored = [body, &crc32c(body).to_be_bytes(), &length_field(headers.len())].concat();

    if let Some(table) = Table::parse(&stored, original_bytes) {
        assert_covers(&table, original_bytes);
        assert_eq!(table.encode(), stored);
        assert!(stored.len() <= Table::bytes_max(original_bytes) as usize);
    }
}

/// Fuzzes the content of valid zstd frames: the columns, with a 16-bit length, and then the records.
pub(crate) fn columns(data: &[u8]) {
    let Some((columns, records)) = split_prefixed(data) else { return };
    let frames = [columns, records]
        .map(|plain| compression::compress(Codec::Zstd, plain, None).expect("zstd is included"));

    let crc = 0;
    let batch_count = columns.len().div_ceil(HEADER_BYTES);
    let fields =
        [columns.len() + records.len(), crc, batch_count, frames[0].len(), frames[1].len()];
    let stored = [fields.map(length_field).concat(), frames.concat()].concat();
    let _ = Header::parse(&stored).and_then(|header| block::decode(header, &stored));
}

/// Fuzzes the encoder. The batches that it accepts must decode to the same bytes.
pub(crate) fn round_trip(data: &[u8]) {
    if let Ok((header, stored)) = block::encode(data) {
        let original = &data[..header.original_bytes() as usize];
        assert_eq!(Header::parse(&stored), Ok(header));
        assert_eq!(block::decode(header, &stored).as_deref(), Ok(original));
    }
}

fn assert_covers(table: &Table, original_bytes: u32) {
    assert_eq!(table.original_bytes(), u64::from(original_bytes));
    assert_eq!(table.find(original_bytes.into()), None);
    for entry in table.entries() {
        assert_eq!(table.find(entry.original_position), Some(*entry));
    }
}

fn length_field(length: usize) -> [u8; 4] {
    u32::try_from(length).expect("an input is small").to_be_bytes()
}

//! Properties of the format and of its readers.

use std::assert_matches;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use millrace_engine::crc::crc32c;
use millrace_engine::{BatchEnd, BatchIter, Offset};
use millrace_io::task::Priority;
use millrace_io::{Chunk, Completion, FileRef, Op, SocketId, Token};
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::{Config, RngSeed};

use crate::block::{self, EncodeError, Header};
use crate::file::{CompressedFile, StoredFile};
use crate::readers::{Output, Read, Readers};
use crate::table::Table;
use crate::{BlockCache, CompressedName};

const SOCKET: SocketId = SocketId { slot: 1, generation: 1 };

/// Builds a batch in which only the length, the format, the codec and the CRC are meaningful.
fn batch(header: &[u8], records: &[u8]) -> Vec<u8> {
    let mut batch = [header, records].concat();
    batch[8..12].copy_from_slice(&u32::try_from(49 + records.len()).unwrap().to_be_bytes());
    batch[16] = 2;
    batch[22] &= !7;
    let crc = crc32c(&batch[21..]);
    batch[17..21].copy_from_slice(&crc.to_be_bytes());
    batch
}

fn segments() -> impl Strategy<Value = Vec<u8>> {
    let byte = prop_oneof![4 => Just(0), 1 => Just(255), 1 => any::<u8>()];
    let repeats = prop_oneof![20 => 0..3_usize, 1 => 0..40_000_usize];
    let parts = (prop::collection::vec(byte, 61), any::<Vec<u8>>(), repeats);
    let batches = parts.prop_map(|(header, text, count)| batch(&header, &text.repeat(count)));
    prop::collection::vec(batches, 1..40).prop_map(|batches| batches.concat())
}

fn compress(mut segment: &[u8]) -> (Table, Vec<u8>) {
    let mut table = Table::default();
    let mut stored = Vec::new();
    while !segment.is_empty() {
        let (header, block) = block::encode(segment).unwrap();
        table.push(header);
        stored.extend_from_slice(&block);
        segment = &segment[header.original_bytes() as usize..];
    }
    stored.extend(table.encode());
    (table, stored)
}

/// Returns what a read and a send of the same range deliver at the same time.
fn read_and_send(segment: &[u8], position: u64, length: u32, cache_bytes: usize) -> [Vec<u8>; 2] {
    let (_, stored) = compress(segment);
    let original_bytes = u32::try_from(segment.len()).unwrap();
    let tail = &stored[stored.len().saturating_sub(Table::bytes_max(original_bytes) as usize)..];
    let table = Table::parse(tail, original_bytes).unwrap();
    let file = Arc::new(CompressedFile {
        segment: "/logs/topic-0/0.log".into(),
        name: CompressedName::new(Offset(0), original_bytes, 0),
        stored: StoredFile { file: FileRef::new(1, Arc::new(())), table },
        restored: OnceLock::new(),
        cache: Arc::new(BlockCache::new(cache_bytes)),
    });

    let mut readers = Readers::default();
    let mut output = Output::<()> { ops: Vec::new(), completions: VecDeque::new() };
    let chunk = Chunk::File { file: Arc::clone(&file).into_ref(), position, length };
    readers.send(
        SOCKET,
        vec![Chunk::Bytes("<".into()), chunk, Chunk::Bytes(">".into())],
        &mut output,
    );
    let token = Token { owner: 0, seq: 0 };
    let range = position..position + u64::from(length);
    let read = Read { token, file, priority: Priority::Foreground, range, bytes: Vec::new() };
    readers.read(read, None, &mut output);

    let mut sent = Vec::new();
    loop {
        if let Some(Op::Send { chunks, .. }) = output.ops.pop() {
            for chunk in chunks {
                let Chunk::Bytes(bytes) = chunk else { panic!("{chunk:?} reaches the driver") };
                sent.extend_from_slice(&bytes);
            }
            readers.continue_send(SOCKET, None, &mut output);
        } else if let Some(load) = readers.next_load() {
            let block = &stored[usize::try_from(load.entry.stored_position).unwrap()..];
            let decoded = block::decode(load.entry.header, block).unwrap();
            readers.on_loaded(&load, Ok(Bytes::from(decoded)), &mut output);
        } else {
            break;
        }
    }

    let Some(Completion::Read { result, .. }) = output.completions.pop_front() else { panic!() };
    [result.unwrap().into(), sent]
}

proptest! {
    #![proptest_config(Config { cases: 128, rng_seed: RngSeed::Fixed(88), ..Config::default() })]

    #[test]
    fn any_range_of_any_segment_has_the_original_bytes(
        segment in segments(),
        (start, length) in any::<(Index, Index)>(),
        cache_bytes in prop_oneof![Just(0), Just(64 << 20)],
    ) {
        let start = start.index(segment.len());
        let wanted = &segment[start..=start + length.index(segment.len() - start)];

        let length = u32::try_from(wanted.len()).unwrap();
        let [read, sent] = read_and_send(&segment, start as u64, length, cache_bytes);
        prop_assert!(read == wanted);
        prop_assert!(sent == [b"<", wanted, b">"].concat());
    }

    #[test]
    fn a_flipped_bit_never_decodes_to_other_bytes(segment in segments(), bit in any::<Index>()) {
        let (header, mut stored) = block::encode(&segment).unwrap();
        let bit = bit.index(stored.len() * 8);
        stored[bit / 8] ^= 1 << (bit % 8);

        if let Ok(decoded) = Header::parse(&stored).and_then(|header| block::decode(header, &stored)) {
            prop_assert!(decoded == segment[..header.original_bytes() as usize]);
        }
    }

    #[test]
    fn the_block_headers_replace_a_lost_table(segment in segments()) {
        let (table, stored) = compress(&segment);
        let original_bytes = u32::try_from(segment.len()).unwrap();
        prop_assert_eq!(Table::parse(&stored[..stored.len() - 1], original_bytes), None);

        let mut found = Table::default();
        while found.try_push(&stored[usize::try_from(found.stored_bytes()).unwrap()..], original_bytes) {}
        prop_assert_eq!(found, table);
    }
}

#[test]
fn a_corrupt_batch_is_not_compressed() {
    let mut segment = batch(&[0; 61], b"line").repeat(3);
    segment[127] ^= 1;
    assert_eq!(block::encode(&segment), Err(EncodeError::Corrupt));
}

#[test]
fn a_header_that_claims_a_huge_block_is_refused() {
    let (_, stored) = block::encode(&batch(&[0; 61], b"line")).unwrap();
    for size_field in [0, 8, 12, 16] {
        let mut stored = stored.clone();
        stored[size_field] = 1;
        assert!(Header::parse(&stored).is_err(), "{size_field}");
    }
}

#[test]
fn a_missing_block_reads_as_an_incomplete_batch() {
    let header = Header::missing(100);
    assert!(block::decode(header, &[0; 100]).is_err());

    let placeholder = block::placeholder(header);
    let mut batches = BatchIter::new(&placeholder);
    assert_eq!(batches.next(), None);
    assert_matches!(batches.end(), Some(BatchEnd::Torn { .. }));
}

#[test]
fn only_an_exact_name_is_that_of_a_compressed_segment() {
    let name = CompressedName::new(Offset(7), 100, -5);
    assert_eq!(CompressedName::parse("00000000000000000007-100--5.zstd.log"), Some(name));
    assert_eq!(CompressedName::parse("7-100-5.zstd.log"), None);
    assert_eq!(CompressedName::parse("00000000000000000007.log"), None);
}

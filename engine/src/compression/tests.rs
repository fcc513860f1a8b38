//! Tests of round trips, size limits, malformed input, and frames from other implementations.

use super::*;
use proptest::prelude::*;

const CODECS: [Codec; 5] = [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd];

#[test]
fn a_bomb_is_stopped_at_the_limit() {
    let plain = vec![0; 4 << 20];
    for codec in CODECS {
        let compressed = compress(codec, &plain, None).expect("compresses");
        assert_eq!(decompress(codec, &compressed, plain.len()).expect("fits").len(), plain.len());
        assert_eq!(
            decompress(codec, &compressed, plain.len() - 1),
            Err(CompressionError::TooLarge { limit_bytes: plain.len() - 1 }),
            "{codec:?}"
        );
        assert_eq!(
            decompress(codec, &compressed, 1000),
            Err(CompressionError::TooLarge { limit_bytes: 1000 })
        );
    }
}

#[test]
fn a_truncated_frame_is_corrupt() {
    let plain: Vec<u8> = (0..100_000_u32).flat_map(|i| (i / 7).to_be_bytes()).collect();
    for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        let compressed = compress(codec, &plain, None).expect("compresses");
        for length in [1, 5, 13, compressed.len() / 2, compressed.len() - 9] {
            let result = decompress(codec, &compressed[..length], usize::MAX);
            assert!(
                matches!(result, Err(CompressionError::Corrupt { .. })),
                "{codec:?} truncated at {length} gave {:?} bytes",
                result.map(|plain| plain.len())
            );
        }
    }
}

#[test]
fn raw_snappy_and_concatenated_streams_are_read() {
    let raw = snap::raw::Encoder::new().compress_vec(b"raw snappy").expect("compresses");
    assert_eq!(decompress(Codec::Snappy, &raw, 100).as_deref(), Ok(&b"raw snappy"[..]));

    let one = compress(Codec::Snappy, b"stream ", None).expect("compresses");
    assert_eq!(&one[..16], b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01");
    let two = [one.clone(), one].concat();
    assert_eq!(decompress(Codec::Snappy, &two, 100).as_deref(), Ok(&b"stream stream "[..]));
}

// The reference tools (gzip 1.12, lz4 1.9.4, zstd 1.5) produced these frames.
#[test]
fn frames_of_the_reference_tools_are_read() {
    let plain = b"millrace millrace millrace\n";
    assert_eq!(decompress(Codec::Gzip, GOLDEN_GZIP, 100).as_deref(), Ok(&plain[..]));
    for frame in [GOLDEN_LZ4, GOLDEN_LZ4_UNCHECKED] {
        assert_eq!(decompress(Codec::Lz4, frame, 100).as_deref(), Ok(&plain[..]));
    }
    assert_eq!(decompress(Codec::Zstd, GOLDEN_ZSTD, 100).as_deref(), Ok(&plain[..]));
}

#[test]
fn a_producer_may_not_send_lz4_frames_that_java_consumers_cannot_read() {
    for frame in [GOLDEN_LZ4, GOLDEN_LZ4_UNCHECKED] {
        assert!(decompress_produced(Codec::Lz4, frame, 100).is_ok());
        for length in 0..frame.len() {
            assert!(
                decompress_produced(Codec::Lz4, &frame[..length], 100).is_err(),
                "truncated at {length}"
            );
        }
    }

    let info = lz4_flex::frame::FrameInfo::new().block_mode(lz4_flex::frame::BlockMode::Linked);
    let mut encoder = lz4_flex::frame::FrameEncoder::with_frame_info(info, Vec::new());
    encoder.write_all(b"linked").expect("in memory");
    let linked = encoder.finish().expect("in memory");
    assert!(decompress(Codec::Lz4, &linked, 100).is_ok());
    assert!(decompress_produced(Codec::Lz4, &linked, 100).is_err());
}

// Kafka 4.3.1 decodes this frame to the same bytes.
#[test]
fn an_lz4_match_at_offset_zero_reveals_nothing_of_an_earlier_batch() {
    let earlier = compress(Codec::Lz4, &[0xff; 1000], None).expect("compresses");
    assert_eq!(with_decompressed(Codec::Lz4, &earlier, 1000, <[u8]>::len), Ok(1000));

    let literals = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12];
    // The block has 17 bytes: the literal `a`, a match of 8 bytes at offset 0, and 12 literals.
    let block_start = [17, 0, 0, 0, 0x14, b'a', 0, 0, 0xc0];
    let frame = [&GOLDEN_LZ4_UNCHECKED[..7], &block_start, &literals, &[0; 4]].concat();
    let expected = Ok([&b"a"[..], &[0; 8], &literals].concat());
    assert_eq!(with_decompressed(Codec::Lz4, &frame, 100, <[u8]>::to_vec), expected);
    assert_eq!(decompress(Codec::Lz4, &frame, 100), expected);
    let too_large = Err(CompressionError::TooLarge { limit_bytes: 20 });
    assert_eq!(decompress(Codec::Lz4, &frame, 20), too_large);
}

const GOLDEN_GZIP: &[u8] = &[
    0x1f, 0x8b, 0x08, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x03, 0xcb, 0xcd, 0xcc, 0xc9, 0x29, 0x4a,
    0x4c, 0x4e, 0x55, 0xc8, 0x45, 0x67, 0x70, 0x01, 0x00, 0xb7, 0x57, 0xfc, 0x9e, 0x1b, 0x00, 0x00,
    0x00,
];
const GOLDEN_LZ4: &[u8] = &[
    0x04, 0x22, 0x4d, 0x18, 0x64, 0x40, 0xa7, 0x12, 0x00, 0x00, 0x00, 0x99, 0x6d, 0x69, 0x6c, 0x6c,
    0x72, 0x61, 0x63, 0x65, 0x20, 0x09, 0x00, 0x50, 0x72, 0x61, 0x63, 0x65, 0x0a, 0x00, 0x00, 0x00,
    0x00, 0x1f, 0x0f, 0xc4, 0x5e,
];
const GOLDEN_LZ4_UNCHECKED: &[u8] = &[
    0x04, 0x22, 0x4d, 0x18, 0x60, 0x40, 0x82, 0x12, 0x00, 0x00, 0x00, 0x99, 0x6d, 0x69, 0x6c, 0x6c,
    0x72, 0x61, 0x63, 0x65, 0x20, 0x09, 0x00, 0x50, 0x72, 0x61, 0x63, 0x65, 0x0a, 0x00, 0x00, 0x00,
    0x00,
];
const GOLDEN_ZSTD: &[u8] = &[
    0x28, 0xb5, 0x2f, 0xfd, 0x04, 0x58, 0x85, 0x00, 0x00, 0x50, 0x6d, 0x69, 0x6c, 0x6c, 0x72, 0x61,
    0x63, 0x65, 0x20, 0x0a, 0x01, 0x00, 0x9c, 0xcb, 0x11, 0x54, 0x13, 0xcf, 0x15,
];

proptest! {
    #[test]
    fn every_codec_round_trips(
        plain in proptest::collection::vec(0_u8..8, 0..100_000),
        level in proptest::option::of(-10_i32..30),
    ) {
        for codec in CODECS {
            // The slowest zstd levels take seconds, and are tested separately.
            let level = level.filter(|level| codec != Codec::Zstd || *level < 6);
            let compressed = compress(codec, &plain, level).expect("compresses");
            let decompressed = decompress(codec, &compressed, plain.len());
            prop_assert_eq!(decompressed.as_deref(), Ok(&plain[..]), "{:?}", codec);
        }
    }

    #[test]
    fn decompressing_arbitrary_bytes_never_panics(
        mut bytes in proptest::collection::vec(any::<u8>(), 0..300),
        magic_index in 0_usize..5,
    ) {
        // Give each codec inputs that get past its magic.
        let magic: &[u8] = [
            &b""[..],
            &[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 3],
            &b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01\0\0"[..],
            &[0x04, 0x22, 0x4d, 0x18, 0x60, 0x40, 0x82],
            &[0x28, 0xb5, 0x2f, 0xfd],
        ][magic_index];
        bytes.splice(0..0, magic.iter().copied());

        for codec in CODECS {
            let _ = decompress(codec, &bytes, 1 << 16);
        }
    }
}

/// Returns frames of `plain` with the options that clients use. Sarama declares LZ4 blocks of 4 MiB
/// for batches of any size (<https://github.com/IBM/sarama/issues/3252>).
fn client_frames(plain: &[u8]) -> Vec<(Codec, Vec<u8>)> {
    use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};

    let own_frame = |codec: &Codec| (*codec, compress(*codec, plain, None).expect("compresses"));
    let mut frames: Vec<_> = CODECS[1..].iter().map(own_frame).collect();

    for info in [
        FrameInfo::new().block_size(BlockSize::Max4MB).content_checksum(true),
        FrameInfo::new().block_checksums(true).content_size(Some(plain.len() as u64)),
    ] {
        let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
        encoder.write_all(plain).expect("in memory");
        frames.push((Codec::Lz4, encoder.finish().expect("in memory")));
    }

    frames.push((Codec::Zstd, zstd::bulk::compress(plain, 1).expect("compresses")));
    frames
        .push((Codec::Snappy, snap::raw::Encoder::new().compress_vec(plain).expect("compresses")));
    frames
}

#[test]
fn the_frames_of_clients_are_decoded_into_one_reused_buffer() {
    let plain: Vec<u8> = (0..50_000_u32).flat_map(|i| (i / 7).to_be_bytes()).collect();
    let frames = [plain.len(), 1, 300].map(|bytes| (bytes, client_frames(&plain[..bytes])));
    let mut decompressor = reuse::Decompressor::default();
    let mut addresses = Vec::new();

    for (bytes, frames) in &frames {
        for (codec, frame) in frames {
            let decoded = decompressor.decompress(*codec, frame, usize::MAX);
            assert_eq!(decoded, Some(&plain[..*bytes]), "{codec:?}");
            // The buffer may move while it grows for the large frames, which come first.
            if *bytes < plain.len() {
                addresses.extend(decoded.map(<[u8]>::as_ptr));
            }
        }
    }

    addresses.dedup();
    assert_eq!(addresses.len(), 1);
}

#[test]
fn reused_decoders_agree_with_new_ones_on_damaged_frames() {
    let plain: Vec<u8> = (0..400_u32).flat_map(|i| (i % 350 / 40).to_be_bytes()).collect();
    for (codec, frame) in [0, 9, plain.len()].iter().flat_map(|end| client_frames(&plain[..*end])) {
        let check = |frame: &[u8], limit_bytes| {
            let reused = with_decompressed(codec, frame, limit_bytes, <[u8]>::to_vec);
            assert_eq!(reused, decompress_produced(codec, frame, limit_bytes), "{frame:x?}");
        };

        for limit_bytes in [0, plain.len() - 1, plain.len()] {
            check(&frame, limit_bytes);
        }

        let twice = frame.repeat(2);
        for end in 0..=twice.len() {
            check(&twice[..end], 1 << 16);
        }

        for bit in 0..8 * frame.len() {
            let mut damaged = frame.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            check(&damaged, 1 << 16);
        }
    }
}

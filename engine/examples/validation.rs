//! Measures record validation: `cargo run --release -p millrace-engine --example validation`.
//!
//! Each row compares full validation with header validation, which includes the checksum, and with
//! the codec's library alone, which reuses its context and writes into an existing buffer. The three
//! take turns over many different batches of log lines, and the median round counts.

#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]

use std::hint::black_box;
use std::time::Instant;

use bytes::Bytes;
use millrace_engine::batch::HEADER_BYTES;
use millrace_engine::builder::{BatchBuilder, BatchSpec};
use millrace_engine::compression::{Codec, decompress};
use millrace_engine::{Origin, Strictness, ValidationRules, validate};
use millrace_io::WallMs;

const NOW: WallMs = WallMs(1_700_000_000_000);
const ROUNDS: usize = 41;
/// The size of the records of one round. They fit in the CPU cache, as a received request does.
const ROUND_BYTES: u32 = 400_000;
const SHAPES: [Shape; 6] = [
    Shape { records: 1, bytes: 200, spread: 0 },
    Shape { records: 16, bytes: 1000, spread: 0 },
    Shape { records: 80, bytes: 200, spread: 50 },
    Shape { records: 1000, bytes: 200, spread: 0 },
    Shape { records: 1000, bytes: 100, spread: 0 },
    Shape { records: 1000, bytes: 100, spread: 25 },
];

/// The content of the batches in one measurement.
#[derive(Clone, Copy)]
struct Shape {
    /// The number of records per batch.
    records: u32,
    /// The mean size of a record.
    bytes: u32,
    /// The most that a record differs from the mean size.
    spread: u32,
}

/// The nanoseconds per record of header validation, full validation and bare decompression.
struct Costs {
    header: f64,
    full: f64,
    bare: f64,
}

fn main() {
    println!(
        "codec  records bytes spread | ns per record: header     full     bare | added / bare"
    );

    for codec in [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        for shape @ Shape { records, bytes, spread } in SHAPES {
            let Costs { header, full, bare } = measure(codec, shape);
            print!(
                "{:6} {records:7} {bytes:5} {spread:6} | {header:21.1} {full:8.1}",
                codec.name()
            );
            if codec != Codec::None {
                print!(" {bare:8.1} | {:.2}", (full - header) / bare);
            }
            println!();
        }
    }
}

fn measure(codec: Codec, shape: Shape) -> Costs {
    let count = ROUND_BYTES / (shape.records * shape.bytes);
    let batches: Vec<_> = (0..count).map(|seed| batch(codec, shape, seed)).collect();
    let blocks: Vec<_> =
        batches.iter().flat_map(|batch| blocks(codec, &batch[HEADER_BYTES..])).collect();
    let validate_all = |strictness| {
        let rules = ValidationRules { strictness, ..ValidationRules::default() };
        for batch in &batches {
            let origin = Origin::Client { produce_version: 11 };
            black_box(validate(batch, origin, &rules, NOW)).expect("the batch is valid");
        }
    };
    let mut decode = bare_decoder(codec);

    let mut header = Vec::new();
    let mut full = Vec::new();
    let mut bare = Vec::new();
    for _ in 0..ROUNDS {
        header.push(seconds(|| validate_all(Strictness::Header)));
        full.push(seconds(|| validate_all(Strictness::Full)));
        bare.push(seconds(|| assert!(blocks.iter().all(|block| decode(block)))));
    }

    let median_ns = |mut times: Vec<f64>| {
        times.sort_by(f64::total_cmp);
        times[ROUNDS / 2] * 1e9 / f64::from(count * shape.records)
    };
    Costs { header: median_ns(header), full: median_ns(full), bare: median_ns(bare) }
}

fn seconds(work: impl FnOnce()) -> f64 {
    let start = Instant::now();
    work();
    start.elapsed().as_secs_f64()
}

/// Builds a batch of pseudo-random log lines, whose lengths vary by up to `shape.spread` bytes.
fn batch(codec: Codec, shape: Shape, seed: u32) -> Bytes {
    let Shape { records, bytes, spread } = shape;
    let mut state = u64::from(seed);
    let mut field = || {
        // This is a linear congruential generator, whose high bits are the most random.
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let names = ["host=web-", "GET /orders/", "status=ok ms=", "user agent=client/"];
        format!("{}{} ", names[(state >> 62) as usize], (state >> 32) % 1000).into_bytes()
    };

    let mut builder = BatchBuilder::new(BatchSpec { codec, ..BatchSpec::default() });
    for index in 0..records {
        let bytes = bytes - spread + index * 37 % (2 * spread + 1);
        let line: Vec<u8> =
            std::iter::repeat_with(&mut field).flatten().take(bytes as usize).collect();
        builder.append(NOW.0 + i64::from(index / 100), None, Some(&line), &[]);
    }
    builder.build().expect("the build includes the codec")
}

/// Returns the compressed data of a batch's body without the framing that the library does not need.
fn blocks(codec: Codec, body: &[u8]) -> Vec<Vec<u8>> {
    let plain = decompress(codec, body, usize::MAX).expect("the body is valid");
    let snappy = |block| snap::raw::Encoder::new().compress_vec(block).expect("the block is small");
    match codec {
        Codec::None => Vec::new(),
        Codec::Gzip => vec![body[10..].to_vec()],
        Codec::Snappy => plain.chunks(32 << 10).map(snappy).collect(),
        Codec::Lz4 => plain.chunks(64 << 10).map(lz4_flex::block::compress).collect(),
        Codec::Zstd => vec![body.to_vec()],
    }
}

/// Returns a function that decompresses one block and reports whether it succeeded.
fn bare_decoder(codec: Codec) -> impl FnMut(&[u8]) -> bool {
    let mut output = vec![0; ROUND_BYTES as usize];
    let has_zlib_header = false;
    let mut inflate = flate2::Decompress::new(has_zlib_header);
    let mut zstd = zstd::zstd_safe::DCtx::create();

    move |block| match codec {
        Codec::None => true,
        Codec::Gzip => {
            inflate.reset(has_zlib_header);
            inflate.decompress(block, &mut output, flate2::FlushDecompress::Finish).is_ok()
        }
        Codec::Snappy => snap::raw::Decoder::new().decompress(block, &mut output).is_ok(),
        Codec::Lz4 => lz4::block::decompress_to_buffer(block, Some(64 << 10), &mut output).is_ok(),
        Codec::Zstd => zstd.decompress(&mut output[..], block).is_ok(),
    }
}

//! The fuzz targets. Each must return for any input, and a panic is a finding.
//!
//! `tests/fuzz.rs` runs all of them on mutated seeds, as an ordinary test. `libfuzzer/` runs one
//! with coverage guidance, and is not part of the workspace.

#![forbid(unsafe_code)]

// The broker keeps this module private, and it imports nothing from there.
#[expect(dead_code, reason = "the target only counts the data points")]
#[path = "../../../broker/shard/src/telemetry/otlp.rs"]
mod otlp;
mod round_trips;
mod seeds;
mod targets;
#[path = "../../../net/tls/tests/tls/differential/script.rs"]
mod tls_script;

use millrace_net::ApiKey;

/// The maximum decompressed size of a batch during fuzzing, in bytes.
const DECOMPRESSED_BYTES_MAX: usize = 64 * 1024;

/// The fixed memory of a parser without much state, or of a TLS handshake.
const SMALL: usize = 64 << 10;
/// The fixed memory for decompression: the output limit and the codecs' state. An LZ4 decoder holds
/// two blocks of up to 4 MiB.
const CODEC: usize = 4 * DECOMPRESSED_BYTES_MAX + (9 << 20);
/// The fixed memory for the largest block of a compressed segment, in columns and joined, and a table.
const BLOCK: usize = 2 * millrace_blocks::block::BATCH_BYTES_MAX as usize + (1 << 20);
/// The fixed memory for compiling a regular expression or resolving a configuration.
const REGEX: usize = 8 << 20;
/// The fixed memory for a TLS script, each step of which may send 64 KiB.
const TLS_SCRIPT: usize = 32 << 20;

/// A parser under test.
#[derive(Debug)]
pub struct Target {
    /// The name by which `FUZZ_TARGET` selects it.
    pub name: &'static str,
    /// Runs the parser and its checks on one input.
    pub run: fn(&[u8]),
    /// Returns the inputs from which mutation starts.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// The bytes that a run may allocate however small its input is.
    pub fixed_memory: usize,
}

impl Target {
    /// Returns the target with this name, or panics with the list of names.
    pub fn named(name: &str) -> &'static Self {
        TARGETS.iter().find(|target| target.name == name).unwrap_or_else(|| {
            let names: Vec<_> = TARGETS.iter().map(|target| target.name).collect();
            panic!("FUZZ_TARGET is '{name}', but must be one of: {}", names.join(", "))
        })
    }
}

const fn target(
    name: &'static str,
    run: fn(&[u8]),
    seeds: fn() -> Vec<Vec<u8>>,
    fixed_memory: usize,
) -> Target {
    Target { name, run, seeds, fixed_memory }
}

/// All fuzz targets.
pub const TARGETS: &[Target] = &[
    target("request", targets::request, seeds::messages, SMALL),
    target("response", targets::response, seeds::messages, SMALL),
    target("header", targets::header, seeds::frames, SMALL),
    target("produce", targets::produce, || seeds::messages_of(ApiKey::Produce), SMALL),
    target("fetch", targets::fetch, || seeds::messages_of(ApiKey::Fetch), SMALL),
    target("batch", targets::batch, seeds::batches, CODEC),
    target("decompress", targets::decompress, seeds::compressed_records, CODEC),
    target("records", targets::records, seeds::plain_records, SMALL),
    target("control_record", targets::control_record, seeds::plain_records, SMALL),
    target("metadata_record", targets::metadata_record, seeds::metadata_records, SMALL),
    target("metadata_log", targets::metadata_log, seeds::metadata_logs, SMALL),
    target("metadata_snapshot", targets::metadata_snapshot, seeds::metadata_snapshots, SMALL),
    target("log_files", targets::log_files, seeds::log_files, SMALL),
    target("block_file", targets::blocks::file, seeds::block_files, BLOCK),
    target("block_table", targets::blocks::table, seeds::block_tables, SMALL),
    target("block_columns", targets::blocks::columns, seeds::block_columns, CODEC),
    target("block_round_trip", targets::blocks::round_trip, seeds::batches, SMALL),
    target("group_record", targets::group_record, seeds::group_records, CODEC),
    target("group_snapshot", targets::group_snapshot, seeds::group_snapshots, SMALL),
    target("subscription", targets::subscription, seeds::subscriptions, SMALL),
    target("pattern", targets::pattern, || seeds::copied(seeds::PATTERNS), REGEX),
    target(
        "server_properties",
        targets::server_properties,
        || seeds::copied(seeds::PROPERTIES),
        REGEX,
    ),
    target("http", targets::http, || seeds::copied(seeds::REQUESTS), SMALL),
    target("keystore", targets::keystore, || seeds::copied(&seeds::KEYSTORES), SMALL),
    target("mapping_rules", targets::mapping_rules, || seeds::copied(seeds::RULES), REGEX),
    target("jaas", targets::jaas, || seeds::copied(seeds::MODULES), SMALL),
    target("sasl", targets::sasl, || seeds::copied(seeds::LOGINS), SMALL),
    target("token", targets::token, || seeds::copied(seeds::TOKENS), SMALL),
    target("handshake", targets::handshake, || seeds::copied(&seeds::HELLOS), SMALL),
    target("tls_records", targets::tls_records, seeds::tls_scripts, TLS_SCRIPT),
    target("otlp", targets::otlp, seeds::otlp_metrics, SMALL),
    target("tier_objects", targets::tier::objects, seeds::tier_objects, SMALL),
    target("tier_manifest", targets::tier::manifest, seeds::tier_manifests, SMALL),
];

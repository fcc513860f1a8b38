//! The well-formed inputs from which mutation starts.

use std::path::{Path, PathBuf};

use millrace_blocks::block;
use millrace_blocks::table::Table;
use millrace_codegen::sample::Sampler;
use millrace_engine::{BatchBuilder, BatchSpec, Codec, Header, ShardCheckpoint};
use millrace_net::ApiKey;
use millrace_net::header::RequestHeader;
use millrace_net::messages::CATALOGUE;
use millrace_wire::{Uuid, Writer};

use crate::targets::{CODECS, select_message, tier};
use crate::tls_script::{CONFIGURATIONS, opcode};

/// The length of a metadata snapshot's file name.
pub(crate) const SNAPSHOT_NAME_BYTES: usize = 42;

/// Returns those of [`messages`] that belong to one API.
pub(crate) fn messages_of(key: ApiKey) -> Vec<Vec<u8>> {
    let mut seeds = messages();
    seeds.retain(|seed| select_message(seed).is_some_and(|(entry, ..)| entry.key == key));
    seeds
}

/// Returns the bodies of [`messages`], each after a request header.
pub(crate) fn frames() -> Vec<Vec<u8>> {
    let messages = messages();
    let mut seeds = Vec::new();
    for (entry, version, body) in messages.iter().filter_map(|seed| select_message(seed)) {
        let header =
            RequestHeader { key: entry.key, version, correlation_id: 1, client_id: Some("me") };
        let mut writer = Writer::new();
        header.encode(&mut writer);
        writer.raw(body);
        seeds.push(writer.into_vec());
    }
    seeds
}

/// Returns message bodies, prefixed with the two bytes that select the API and version.
pub(crate) fn messages() -> Vec<Vec<u8>> {
    let root = repository_root();
    let schemas = millrace_codegen::load(&root.join("net/schema")).expect("the schemas are here");
    let mut seeds = Vec::new();
    let index = |name: &str| CATALOGUE.iter().position(|entry| entry.key.name() == name);

    for schema in schemas.values() {
        let Some(api) = index(&schema.name) else { continue };
        for version in schema.versions.min..=schema.versions.max {
            for (side, message) in schema.messages.iter().enumerate() {
                let mut sampler = Sampler::new(schema, version, side as u64).with_unknown_tags();
                for _ in 0..3 {
                    seeds.push(message_seed(
                        api,
                        version - schema.versions.min,
                        &sampler.body(message),
                    ));
                }
            }
        }
    }

    let golden = std::fs::read_to_string(root.join("net/testdata/kafka_python.txt"));
    for line in golden.expect("the golden bytes are here").lines() {
        // The first word is the API, the third its version and the fourth the body.
        let words: Vec<&str> = line.split(' ').collect();
        let Some(api) = index(words[0]) else { continue };
        let version: i16 = words[2].parse().expect("a version");
        seeds.push(message_seed(api, version - CATALOGUE[api].version_min, &unhex(words[3])));
    }
    seeds
}

/// Prefixes a body with its API's index in the catalogue and its version above the API's minimum.
fn message_seed(api: usize, version: i16, body: &[u8]) -> Vec<u8> {
    let mut seed = vec![
        u8::try_from(api).expect("the number is small"),
        u8::try_from(version).expect("the number is small"),
    ];
    seed.extend(body);
    seed
}

/// Returns batches of each codec, both single and concatenated.
pub(crate) fn batches() -> Vec<Vec<u8>> {
    let codecs = [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd];
    let mut seeds: Vec<Vec<u8>> = Vec::new();
    for codec in codecs {
        for count in [1_i64, 20] {
            let mut builder = BatchBuilder::new(BatchSpec { codec, ..BatchSpec::default() });
            for index in 0..count {
                let header = Header { key: b"h", value: Some(b"1") };
                builder.append(1000 + index, Some(b"key"), Some(&[7; 30]), &[header]);
            }
            seeds.push(builder.build().expect("a small batch can be encoded").to_vec());
        }
    }

    seeds.push(seeds.concat());
    seeds
}

fn blocks() -> impl Iterator<Item = (block::Header, Vec<u8>)> {
    batches().into_iter().map(|batches| block::encode(&batches).expect("the batches are valid"))
}

/// Returns compressed segments, prefixed with their original length, and the name of one.
pub(crate) fn block_files() -> Vec<Vec<u8>> {
    let files = blocks().map(|(header, stored)| {
        let mut table = Table::default();
        table.push(header);
        [header.original_bytes().to_be_bytes().to_vec(), stored, table.encode()].concat()
    });
    files.chain([b"00000000000000000007-100-5.zstd.log".to_vec()]).collect()
}

/// Returns the headers of one and of several full blocks.
pub(crate) fn block_tables() -> Vec<Vec<u8>> {
    let header = [block::BLOCK_BYTES, 7, 100, 500, 9_000].map(u32::to_be_bytes).concat();
    vec![header.repeat(5), header]
}

/// Returns the two decompressed frames of blocks, prefixed with the length of the first.
pub(crate) fn block_columns() -> Vec<Vec<u8>> {
    let decompress = |frame: &[u8]| {
        millrace_engine::compression::decompress(Codec::Zstd, frame, 1 << 16).expect("it is valid")
    };
    let seeds = blocks().map(|(_, stored)| {
        // These are the low bytes of the header's fourth field, which is the first frame's length.
        let frame_bytes = u16::from_be_bytes([stored[14], stored[15]]);
        let (columns, records) =
            stored[block::Header::BYTES as usize..].split_at(frame_bytes.into());
        let columns = decompress(columns);
        let length = u16::try_from(columns.len()).expect("there are few batches");
        [length.to_be_bytes().to_vec(), columns, decompress(records)].concat()
    });
    seeds.collect()
}

/// Returns compressed batch bodies, prefixed with the byte that selects the codec.
pub(crate) fn compressed_records() -> Vec<Vec<u8>> {
    let plain = plain_records();
    let mut seeds = Vec::new();
    for (number, codec) in (0_u8..).zip(CODECS) {
        for body in &plain {
            // The first two bytes are the record count, which is not compressed.
            let compressed = millrace_engine::compression::compress(codec, &body[2..], None);
            let mut seed = vec![number];
            seed.extend(compressed.expect("a small body can be encoded"));
            seeds.push(seed);
        }
    }
    seeds
}

/// Returns uncompressed batch bodies, prefixed with their record count.
pub(crate) fn plain_records() -> Vec<Vec<u8>> {
    let batches = [1_i64, 20].map(|count| {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        for index in 0..count {
            let header = Header { key: b"h", value: Some(b"1") };
            builder.append(1000 + index, Some(&[0, 0, 0, 4]), Some(&[7; 30]), &[header]);
        }
        builder.build().expect("a small batch can be encoded")
    });

    let seed = |batch: &bytes::Bytes| {
        let view = millrace_engine::BatchIter::new(batch).next().expect("one batch");
        let count = u16::try_from(view.header.record_count).expect("the number is small");
        [&count.to_be_bytes()[..], view.records()].concat()
    };
    batches.iter().map(seed).collect()
}

/// Returns metadata records that Kafka wrote, in the length-prefixed form of the target.
pub(crate) fn metadata_logs() -> Vec<Vec<u8>> {
    let log = |records: &[Vec<u8>]| {
        records.iter().flat_map(|record| prefixed(record)).collect::<Vec<u8>>()
    };
    let records = metadata_records();
    let mut seeds: Vec<Vec<u8>> = records.chunks(8).map(log).collect();
    seeds.extend(records.chunks(1).map(log));
    seeds
}

/// Returns two named snapshots: an empty one, and one of Kafka's records.
pub(crate) fn metadata_snapshots() -> Vec<Vec<u8>> {
    let mut builder = BatchBuilder::new(BatchSpec::default());
    for record in metadata_records() {
        builder.append(1000, None, Some(&record), &[]);
    }
    let records = builder.build().expect("a small batch can be encoded");

    let flags = millrace_engine::BatchFlags { control: true, ..Default::default() };
    let mut footer = BatchBuilder::new(BatchSpec { flags, ..BatchSpec::default() });
    // The key marks a control record of type 4, a snapshot footer.
    footer.append(1000, Some(&[0, 0, 0, 4]), Some(&[0, 0, 0]), &[]);
    let footer = footer.build().expect("a small batch can be encoded");

    let name = format!("{:020}-{:010}.checkpoint", 5, 1);
    let name = name.as_bytes();
    vec![[name, &footer].concat(), [name, &records, &footer].concat()]
}

/// Returns records of the offsets topic that Kafka wrote.
pub(crate) fn group_records() -> Vec<Vec<u8>> {
    let path = repository_root().join("coordinators/groups/testdata/kafka_records.txt");
    let text = std::fs::read_to_string(path).expect("the golden records are here");
    let lines = text.lines().filter(|line| !line.starts_with('#'));

    let mut seeds: Vec<Vec<u8>> = Vec::new();
    let mut builder = BatchBuilder::new(BatchSpec::default());
    for (key, value) in lines.filter_map(|line| line.split_once(' ')) {
        let key = unhex(key);
        let value = if value == "None" { None } else { Some(unhex(value)) };
        builder.append(1000, Some(&key), value.as_deref(), &[]);
        seeds.push([prefixed(&key), value.unwrap_or_default()].concat());
    }

    seeds.push(builder.build().expect("a small batch can be encoded").to_vec());
    seeds
}

/// Returns a group snapshot of the offsets topic records. The target fills in the checksum.
pub(crate) fn group_snapshots() -> Vec<Vec<u8>> {
    let mut batch = group_records().pop().expect("a batch of all records");
    // The trailer has 64 bytes: the magic, version 1, and zeros for the other fields.
    batch.extend(b"MILLRGRP\0\0\0\x01");
    batch.extend([0; 52]);
    vec![batch]
}

/// Returns a version 3 subscription and an assignment.
pub(crate) fn subscriptions() -> Vec<Vec<u8>> {
    let subscription =
        "00030000000100016100000001090000000100016100000002000000000000000200000007000172";
    let assignment = "000100000001000161000000020000000300000004ffffffff";
    vec![unhex(subscription), unhex(assignment)]
}

pub(crate) const PATTERNS: &[&str] =
    &["orders-.*", "(a|b)+c{2,5}", "[^a-z&&[aeiou]]", "\\Qx\\E\\p{L}?", "(?i)x**", "(?P<n>x)"];
pub(crate) const PROPERTIES: &[&str] = &[
    "process.roles=broker,controller\nnode.id=1\nlisteners=PLAINTEXT://:9092,CONTROLLER://:9093\n\
     controller.listener.names=CONTROLLER\nlog.dirs=/tmp/a,/tmp/b\n",
    "# one\n! two\nlog.retention.\\\n  hours : 5\nnum.partitions 3\nmillrace.shards=\\u0031\n",
    "max.connections.per.ip.overrides=127.0.0.1:5,a:6\nadvertised.listeners=A://h:1\n",
];
/// Small stores of each format.
pub(crate) const KEYSTORES: [&[u8]; 5] = [
    include_bytes!("../../../net/tls/testdata/keypass.jks"),
    include_bytes!("../../../net/tls/testdata/trust.jks"),
    include_bytes!("../../../net/tls/testdata/trust.p12"),
    include_bytes!("../../../net/tls/testdata/openssl-trust.p12"),
    include_bytes!("../../../net/tls/testdata/v1-client.pem"),
];

pub(crate) const RULES: &[&str] =
    &["RULE:^CN=(.*?),OU=.*$/$1/L,DEFAULT\nCN=a,OU=b", "RULE:(.)\\/,x*/$1\\$0/U , DEFAULT\nx"];

pub(crate) const MODULES: &[&str] = &[
    "a.PlainLoginModule required username=\"b\" user_a='c\\'d' \"user_b@x\"=e;",
    "a.ScramLoginModule sufficient; /* b */ c.Module optional d=e // f\n;",
];

pub(crate) const LOGINS: &[&str] = &[
    "\0alice\0secret",
    "n,a=b,\u{1}auth=Bearer a.b.c\u{1}k=v\u{1}\u{1}",
    "n,a=a=2Cb,n=a=2Cb,r=nonce,tokenauth=true\nc=biws,r=noncemore,p=AAAA",
];

pub(crate) const TOKENS: &[&str] = &[
    // {"alg":"none"} and {"sub":"a","aud":"kafka","exp":9}
    "{\"keys\":[]}\neyJhbGciOiJub25lIn0.eyJzdWIiOiJhIiwiYXVkIjoia2Fma2EiLCJleHAiOjl9.",
    // {"alg":"RS256"}
    "{\"keys\":[{\"kty\":\"RSA\",\"kid\":\"a\",\"n\":\"AQAB\",\"e\":\"AQAB\"},{\"kty\":\"EC\",\"crv\":\"P-256\",\"x\":\"AQ\",\"y\":\"AQ\"}]}\n\
     eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJhIn0.AQAB",
];

pub(crate) const HELLOS: [&[u8]; 2] =
    [include_bytes!("../seeds/hello-12"), include_bytes!("../seeds/hello-13")];

pub(crate) const REQUESTS: &[&str] = &[
    "GET /metrics?x HTTP/1.1\r\nHost: a\r\n\r\n",
    "POST / HTTP/1.1\r\nContent-Length: 5\r\n\r\nhello",
];

pub(crate) fn copied(seeds: &[impl AsRef<[u8]>]) -> Vec<Vec<u8>> {
    seeds.iter().map(|seed| seed.as_ref().to_vec()).collect()
}

/// Returns values of metadata records that Kafka wrote.
pub(crate) fn metadata_records() -> Vec<Vec<u8>> {
    let text = std::fs::read_to_string(
        repository_root().join("replication/testdata/kafka-4.3.1-records.txt"),
    );
    let text = text.expect("the golden records are here");
    // The minimum length excludes the offset that precedes each value.
    let is_hex = |word: &&str| {
        word.len() >= 6
            && word.len().is_multiple_of(2)
            && word.bytes().all(|byte| byte.is_ascii_hexdigit())
    };
    text.split_whitespace().filter(is_hex).map(unhex).collect()
}

/// Returns metadata files of a log directory, in Millrace's and Kafka's formats.
pub(crate) fn log_files() -> Vec<Vec<u8>> {
    let texts = [
        "0\n2\norders 0 5\norders 1 70\n",
        "0\n2\n0 0\n3 90\n",
        "version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAAQ",
        "#\nversion=1\ncluster.id=AAAAAAAAAAAAAAAAAAAAAQ\nnode.id=1\ndirectory.id=AAAAAAAAAAAAAAAAAAAAAQ\n",
        "{\"version\":0,\"brokerEpoch\":5}",
    ];

    let mut seeds = copied(&texts);
    // This is a producer snapshot of version 1 with one entry. The target fills in the checksum.
    seeds.push([[0_u8, 1, 0, 0, 0, 0, 0, 0, 0, 1].as_slice(), [0; 46].as_slice()].concat());
    seeds.push(ShardCheckpoint::default().encode());
    seeds.push(millrace_engine::wal::format::encode(&[].into()).to_vec());
    seeds
}

/// Returns a script for each cipher suite and role: data, a key update, a reply and the end.
pub(crate) fn tls_scripts() -> Vec<Vec<u8>> {
    let steps = [
        [opcode::COUNT - 1, 0, 6],
        [opcode::UPDATE_KEYS.start, 0, 0],
        [opcode::REPLY.start, 0, 99],
        [opcode::CLOSE, 0, 0],
    ];
    (0..CONFIGURATIONS)
        .map(|configuration| [&[configuration, 0], steps.as_flattened()].concat())
        .collect()
}

/// Returns a `MetricsData` message for each type of metric. The field numbers are those of
/// `opentelemetry/proto/metrics/v1/metrics.proto`.
pub(crate) fn otlp_metrics() -> Vec<Vec<u8>> {
    // A Protobuf tag is the field's number above three bits of wire type: 0 for a varint, 1 for
    // eight bytes and 2 for a value with a length.
    let nested = |number: u8, fields: &[&[u8]]| {
        let content = fields.concat();
        let mut writer = Writer::new();
        writer.u8(number << 3 | 2);
        writer.uvarint(u32::try_from(content.len()).expect("a seed is small"));
        writer.raw(&content);
        writer.into_vec()
    };
    let value = 1.5_f64.to_le_bytes();
    let fixed = |number: u8| [&[number << 3 | 1], &value[..]].concat();
    let attribute =
        |number| nested(number, &[&nested(1, &[b"key"]), &nested(2, &[&nested(1, &[b"value"])])]);
    let point = |fields: &[&[u8]]| nested(1, fields);

    let gauge = nested(5, &[&point(&[&attribute(7), &fixed(4)])]);
    let monotonic_delta = [2 << 3, 1, 3 << 3, 1];
    let sum = nested(7, &[&point(&[&fixed(6)]), &monotonic_delta]);
    let buckets = [nested(6, &[&value, &value]), nested(7, &[&value])].concat();
    let histogram = nested(9, &[&point(&[&attribute(9), &fixed(4), &fixed(5), &buckets])]);
    let exponential_histogram = nested(10, &[&point(&[&attribute(1), &fixed(4)])]);
    let quantile = nested(6, &[&fixed(1), &fixed(2)]);
    let summary = nested(11, &[&point(&[&fixed(4), &quantile])]);

    let message = |data: Vec<u8>| {
        let resource = nested(1, &[&attribute(1)]);
        let metric = nested(2, &[&nested(1, &[b"name"]), &data]);
        let scope = nested(2, &[&metric]);
        nested(1, &[&resource, &scope])
    };
    [gauge, sum, histogram, exponential_histogram, summary].map(message).into()
}

/// Returns the bodies of an index, an identity and a layout, and an object's key.
pub(crate) fn tier_objects() -> Vec<Vec<u8>> {
    let mut index = Writer::new();
    index.array_count(Some(1)); // chunks
    index.u32(0); // position
    index.u32(100); // length
    index.u32(0); // crc
    index.i64(10); // end
    index.i64(1000); // max_timestamp
    index.array_count(Some(1)); // aborted
    index.raw(&[0; millrace_engine::txn_index::ENTRY_BYTES]);

    let mut identity = Writer::new();
    identity.uuid(Uuid(1)); // store_id
    identity.i32(0); // generation
    identity.nullable_string(Some("cluster"));

    let mut layout = Writer::new();
    layout.i8(0); // contents
    layout.i64(1); // nodes
    layout.bool(true); // are_ids_fixed
    layout.array_count(Some(1)); // ids
    layout.i32(1);
    layout.raw(&metadata_snapshots()[0][SNAPSHOT_NAME_BYTES..]);

    let key = b"topics/a/0/00000000000000000010-1-00000000000000ff.log".to_vec();
    vec![index.into_vec(), identity.into_vec(), layout.into_vec(), key]
}

/// Returns a manifest with an entry in a page, a recent entry and a provisional one.
pub(crate) fn tier_manifests() -> Vec<Vec<u8>> {
    // Each of these writes an array of one element.
    let object_ids = |writer: &mut Writer, base: i64| {
        writer.array_count(Some(1));
        writer.i64(base);
        writer.i64(1); // sequence
        writer.i64(7); // nonce
    };
    let entries = |writer: &mut Writer, base: i64| {
        object_ids(writer, base);
        writer.i64(base + 10); // end
        writer.u32(100); // bytes
        writer.i64(1000); // max_timestamp
        writer.i64(1000); // uploaded_ms
    };
    let epochs = |writer: &mut Writer| {
        writer.array_count(Some(1));
        writer.i32(0); // epoch
        writer.i64(0); // start_offset
    };

    let mut page = Writer::new();
    entries(&mut page, 0);

    let mut manifest = Writer::over(prefixed(page.as_slice()));
    manifest.i64(1); // sequence
    manifest.i32(0); // generation
    manifest.i32(0); // leader_epoch
    manifest.i64(7); // writer
    manifest.i64(0); // start
    manifest.i64(20); // end
    epochs(&mut manifest);
    object_ids(&mut manifest, 0); // pages
    entries(&mut manifest, 10);
    manifest.i64(30); // end of the provisional entries
    epochs(&mut manifest);
    entries(&mut manifest, 20);

    assert!(tier::load_manifest(manifest.as_slice()).is_some(), "the format has changed");
    vec![manifest.into_vec()]
}

/// Returns `bytes` after their 16-bit length.
fn prefixed(bytes: &[u8]) -> Vec<u8> {
    let length = u16::try_from(bytes.len()).expect("a seed is small");
    [&length.to_be_bytes(), bytes].concat()
}

fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn unhex(text: &str) -> Vec<u8> {
    let digits = text.as_bytes().chunks(2);
    let bytes = digits.map(|two| u8::from_str_radix(std::str::from_utf8(two).unwrap_or(""), 16));
    bytes.collect::<Result<_, _>>().expect("hex")
}

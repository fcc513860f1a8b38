//! Tests the codec with golden bytes from other clients, and with malicious mutations of them.

use millrace_codegen::sample::{Random, Sampler};
use millrace_net::ApiKey;
use millrace_net::header::RequestHeader;
use millrace_net::message::{Entry, Rewrite};
use millrace_net::messages::CATALOGUE;
use millrace_net::messages::metadata::MetadataResponse;
use millrace_net::produce::ProduceRequestView;
use millrace_wire::Reader;
use std::collections::BTreeSet;
use std::path::Path;

/// A golden body.
struct Golden {
    entry: &'static Entry,
    is_request: bool,
    version: i16,
    body: Vec<u8>,
}

impl Golden {
    /// Returns the function that decodes this kind of body and encodes it again.
    fn rewrite(&self) -> Rewrite {
        if self.is_request { self.entry.request } else { self.entry.response }
    }

    fn label(&self) -> String {
        let side = if self.is_request { "request" } else { "response" };
        format!("{} {side} version {}", self.entry.key.name(), self.version)
    }
}

/// Reads the recorded bodies. A line is `API request|response VERSION HEX`.
fn golden() -> Vec<Golden> {
    let texts = [
        include_str!("../../testdata/kafka_python.txt"),
        include_str!("../../testdata/kafka_clients.txt"),
    ];
    let lines = texts.into_iter().flat_map(str::lines).filter(|line| !line.starts_with('#'));
    lines
        .map(|line| {
            let words: Vec<&str> = line.split(' ').collect();
            let entry = CATALOGUE.iter().find(|entry| entry.key.name() == words[0]);
            Golden {
                entry: entry.expect("golden bytes are of an API of ours"),
                is_request: words[1] == "request",
                version: words[2].parse().expect("a version"),
                body: unhex(words[3]),
            }
        })
        .collect()
}

fn unhex(text: &str) -> Vec<u8> {
    let byte_at = |index: usize| {
        text.get(index..index + 2).and_then(|digits| u8::from_str_radix(digits, 16).ok())
    };
    (0..text.len() / 2).map(|index| byte_at(2 * index).expect("hex")).collect()
}

#[test]
fn golden_bodies_round_trip() {
    for golden in golden() {
        let written = (golden.rewrite())(&golden.body, golden.version);
        assert_eq!(written.as_deref(), Ok(&golden.body[..]), "{}", golden.label());
    }
}

#[test]
fn every_version_of_every_api_has_a_golden_body() {
    let covered: BTreeSet<(ApiKey, bool, i16)> =
        golden().iter().map(|case| (case.entry.key, case.is_request, case.version)).collect();

    // Kafka has no bytes for Millrace's own API.
    for entry in CATALOGUE.iter().filter(|entry| entry.key != ApiKey::NodeStatus) {
        for version in entry.version_min..=entry.version_max {
            for is_request in [true, false] {
                assert!(covered.contains(&(entry.key, is_request, version)), "{entry:?} {version}");
            }
        }
    }
}

#[test]
fn golden_metadata_response_decodes_to_the_expected_fields() {
    let golden = golden();
    let metadata = golden
        .iter()
        .find(|case| case.entry.key == ApiKey::Metadata && !case.is_request && case.version == 13);
    let body = &metadata.expect("Metadata response 13").body;
    let response = MetadataResponse::decode(&mut Reader::new(body), 13).expect("golden bytes");

    // These are the arbitrary values that were encoded into the test data.
    assert_eq!((response.throttle_time_ms, response.brokers[0].node_id), (2, 3));
    assert_eq!((response.brokers[0].host.as_str(), response.brokers[0].port), ("s3", 5));
    assert_eq!(response.brokers[0].rack.as_deref(), Some("s5"));
}

#[test]
fn truncated_body_is_rejected_or_decodes_as_a_prefix() {
    for golden in golden() {
        for length in 0..golden.body.len() {
            let truncated = &golden.body[..length];
            // If a truncated body decodes, it must not encode to more than that prefix.
            if let Ok(written) = (golden.rewrite())(truncated, golden.version) {
                assert!(written.len() <= length, "{} cut at {length}", golden.label());
            }
        }
    }
}

#[test]
fn mutated_bodies_never_panic() {
    let mut random = Random(7);
    for golden in golden() {
        for _ in 0..300 {
            let mut body = golden.body.clone();
            for _ in 0..=random.below(3) {
                mutate(&mut body, &mut random);
            }

            let version = golden.version + i16::from(random.one_in(10));
            let _ = (golden.rewrite())(&body, version);
            let _ = ProduceRequestView::decode(&mut Reader::new(&body), version);
            let _ = RequestHeader::decode(&mut Reader::new(&body));
        }
    }
}

/// Changes, inserts or removes a byte, or plants a length that is too large or negative.
fn mutate(body: &mut Vec<u8>, random: &mut Random) {
    let position = random.below(body.len() + 1);
    let byte = random.bits().to_be_bytes()[0];
    match random.below(4) {
        0 if position < body.len() => body[position] = byte,
        1 if position < body.len() => drop(body.remove(position)),
        2 => body.insert(position, byte),
        _ => {
            let lengths: [&[u8]; 4] =
                [&[0x7f, 0xff, 0xff, 0xff], &[0x80, 0, 0, 0], &[0xff; 5], &[0xff, 0xff, 0x03]];
            let planted = lengths[random.below(4)];
            let end = (position + planted.len()).min(body.len());
            body.splice(position..end, planted.iter().copied());
        }
    }
}

#[test]
fn unknown_tagged_fields_are_skipped() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("schema");
    let schemas = millrace_codegen::load(&directory).expect("the schemas are well formed");

    let mut shortened = 0;
    for schema in schemas.values() {
        let entry = CATALOGUE.iter().find(|entry| entry.key.name() == schema.name);
        let entry = entry.expect("each schema has an entry");
        for version in entry.version_min..=entry.version_max {
            for seed in 0..20 {
                let mut sampler = Sampler::new(schema, version, seed).with_unknown_tags();
                let bodies =
                    [&schema.messages[0], &schema.messages[1]].map(|message| sampler.body(message));
                for (body, rewrite) in bodies.iter().zip([entry.request, entry.response]) {
                    let written = rewrite(body, version);
                    let written = written.unwrap_or_else(|error| {
                        panic!("{} version {version} seed {seed}: {error}", schema.name)
                    });
                    // Unknown tags are dropped on re-encoding, and nothing else changes.
                    assert!(written.len() <= body.len());
                    assert_eq!(rewrite(&written, version).as_ref(), Ok(&written));
                    shortened += usize::from(written.len() < body.len());
                }
            }
        }
    }

    assert!(shortened > 100, "{shortened} bodies held unknown tags");
}

//! The bodies of the fuzz targets. Besides the absence of panics, many check that decoding and
//! re-encoding is stable.

pub(crate) mod blocks;
pub(crate) mod tier;

use std::sync::OnceLock;

use bytes::Bytes;
use millrace_config::Inputs;
use millrace_engine::crc::crc32c;
use millrace_engine::{BatchIter, Codec, OpenBatch, checkpoint_file, partition_metadata};
use millrace_net::fetch_request::FetchRequestView;
use millrace_net::header::RequestHeader;
use millrace_net::message::{Entry, Rewrite};
use millrace_net::messages::CATALOGUE;
use millrace_net::messages::fetch::FetchRequest;
use millrace_net::produce::ProduceRequestView;
use millrace_replication::{Image, ImageDraft};
use millrace_sasl::bearer::Bearer;
use millrace_sasl::jwt::{self, Rules};
use millrace_sasl::scram::{ClientFirst, Hash};
use millrace_sasl::{jaas, plain};
use millrace_shard::decoders;
use millrace_tls::keystore::{Passwords, read_key, read_trusted};
use millrace_tls::{Acceptor, Certificate, ClientAuth, Clock, Settings};
use millrace_wire::Reader;
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};

use crate::seeds::SNAPSHOT_NAME_BYTES;
use crate::{DECOMPRESSED_BYTES_MAX, otlp, round_trips, tls_script};

/// The codecs among which the first byte of an input of [`decompress`] selects.
pub(crate) const CODECS: [Codec; 4] = [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd];

/// Fuzzes every request decoder. The first byte selects the API, and the second the version.
pub(crate) fn request(data: &[u8]) {
    if let Some((entry, version, body)) = select_message(data) {
        check_round_trip(entry.request, version, body);
    }
}

/// Fuzzes every response decoder. The first byte selects the API, and the second the version.
pub(crate) fn response(data: &[u8]) {
    if let Some((entry, version, body)) = select_message(data) {
        check_round_trip(entry.response, version, body);
    }
}

/// Fuzzes a request header and the body that it announces, as a frame without its length.
pub(crate) fn header(data: &[u8]) {
    let mut reader = Reader::new(data);
    let Ok(header) = RequestHeader::decode(&mut reader) else {
        return;
    };

    let entry = CATALOGUE.iter().find(|entry| entry.key == header.key);
    if let Some(entry) = entry {
        let is_supported = (entry.version_min..=entry.version_max).contains(&header.version);
        let decoded = (entry.request)(reader.rest(), header.version);
        assert!(is_supported || decoded.is_err(), "{:?} in version {}", header.key, header.version);
    }
}

/// Fuzzes the Produce request view. The second byte selects the version. The view must accept the
/// same input as the generated struct, and its ranges must lie within the input.
pub(crate) fn produce(data: &[u8]) {
    let [_, version, body @ ..] = data else { return };
    // The supported versions are 3 to 13.
    let version = 3 + i16::from(*version % 11);

    let entry = CATALOGUE.iter().find(|entry| entry.key == millrace_net::ApiKey::Produce);
    let generated = entry.map(|entry| (entry.request)(body, version));
    let view = ProduceRequestView::decode(&mut Reader::new(body), version);
    assert_eq!(generated.map(|result| result.is_ok()), Some(view.is_ok()));

    let Ok(view) = view else {
        return;
    };
    let mut partitions = 0;
    for topic in view.topics() {
        for partition in topic.partitions() {
            partitions += 1;
            if let Some(records) = partition.records {
                assert!(body.get(records).is_some());
            }
        }
    }
    assert_eq!(partitions, view.partition_count);
}

/// Fuzzes the Fetch request view. The second byte selects the version. The view must agree with the
/// generated struct.
pub(crate) fn fetch(data: &[u8]) {
    let [_, version, body @ ..] = data else { return };
    // The supported versions are 4 to 18.
    let version = 4 + i16::from(*version % 15);

    let generated = FetchRequest::decode(&mut Reader::new(body), version);
    let view = FetchRequestView::decode(&mut Reader::new(body), version);
    assert_eq!(generated.ok(), view.ok().map(|view| view.to_request()));
}

/// Fuzzes batch iteration and the records of uncompressed batches. Decompression would dominate the
/// run time, so `decompress` and `records` cover compressed data.
pub(crate) fn batch(data: &[u8]) {
    for view in BatchIter::new(data) {
        assert!(data[view.position..].starts_with(view.bytes));
        let _ = (view.has_valid_crc(), millrace_engine::control::end_txn_of(&view));
        if view.header.codec() != Ok(Codec::None) {
            continue;
        }

        if let Ok(open) = OpenBatch::open(&view, DECOMPRESSED_BYTES_MAX) {
            assert!(open.body().len() <= data.len());
            for record in open.records().flatten() {
                let _ = record.record.headers.iter().count();
            }
        }
    }
}

/// Fuzzes decompression. The first byte selects the codec.
pub(crate) fn decompress(data: &[u8]) {
    if let Some((codec, compressed)) = data.split_first() {
        let codec = CODECS[usize::from(*codec) % CODECS.len()];
        if let Ok(plain) =
            millrace_engine::compression::decompress(codec, compressed, DECOMPRESSED_BYTES_MAX)
        {
            assert!(plain.len() <= DECOMPRESSED_BYTES_MAX);
        }
    }
}

/// Fuzzes uncompressed records. The first two bytes are the record count.
pub(crate) fn records(data: &[u8]) {
    let Some((count, body)) = data.split_first_chunk::<2>() else { return };
    let count = i32::from(u16::from_be_bytes(*count));
    for record in millrace_engine::RecordIter::new(body, count).flatten() {
        let within = |part: Option<&[u8]>| part.is_none_or(|part| part.len() <= body.len());
        assert!(within(record.key) && within(record.value));
        let _ = record.headers.iter().count();
    }
}

/// Fuzzes the key of transaction, snapshot and quorum control records.
pub(crate) fn control_record(data: &[u8]) {
    const KEY_BYTES: usize = 4;

    let key = &data[..data.len().min(KEY_BYTES)];
    let _ = millrace_engine::ControlType::of_key(Some(key));
    let _ = millrace_replication::control::control_type(key);
}

/// Fuzzes a metadata record's value, and checks that re-encoding is stable.
pub(crate) fn metadata_record(data: &[u8]) {
    if let Ok(record) = millrace_replication::Record::decode(data) {
        // Bytes are compared instead of records, because a NaN quota is not equal to itself.
        let written = record.encode(i16::MAX);
        let again = millrace_replication::Record::decode(&written);
        assert_eq!(again.map(|again| again.encode(i16::MAX)), Ok(written));
    }
}

/// Fuzzes the replay of metadata records, each with a 16-bit length prefix. The result must be an
/// image or an error.
pub(crate) fn metadata_log(data: &[u8]) {
    let mut draft = ImageDraft::new(&Image::empty());
    let mut rest = data;
    let mut offset = 0;
    while let Some((value, next)) = split_prefixed(rest) {
        rest = next;
        let Ok(record) = millrace_replication::Record::decode(value) else { return };
        if draft.replay(offset, &record).is_err() {
            return;
        }
        offset += 1;
    }

    // Any image that can be written as a snapshot must also be restored from it.
    let (image, _) = draft.finish();
    if let Ok(records) = image.snapshot() {
        Image::restore(image.offset(), &records).expect("an image's own records make an image");
    }
}

/// Fuzzes a metadata snapshot. The input is the file name followed by the content.
pub(crate) fn metadata_snapshot(data: &[u8]) {
    let (name, content) = data.split_at(data.len().min(SNAPSHOT_NAME_BYTES));
    let name = String::from_utf8_lossy(name);
    decoders::metadata_snapshot(&name, &Bytes::copy_from_slice(content));
    decoders::metadata_snapshot(&name, &Bytes::from(with_valid_checksums(content)));
}

/// Fuzzes a group coordinator's snapshot.
pub(crate) fn group_snapshot(data: &[u8]) {
    round_trips::group_snapshot(data);

    // The trailer's last four bytes are the checksum of the rest of the trailer.
    let mut repaired = with_valid_checksums(data);
    if let Some(trailer) = repaired.last_chunk_mut::<64>() {
        let (fields, crc) = trailer.split_at_mut(60);
        crc.copy_from_slice(&crc32c(fields).to_be_bytes());
    }
    round_trips::group_snapshot(&repaired);
}

/// Returns the data with valid batch checksums, which mutations would almost never produce.
fn with_valid_checksums(data: &[u8]) -> Vec<u8> {
    const CRC_AT: usize = 17;
    let mut repaired = data.to_vec();
    for view in BatchIter::new(data) {
        let at = view.position + CRC_AT;
        repaired[at..at + 4].copy_from_slice(&view.crc_computed().to_be_bytes());
    }
    repaired
}

/// Fuzzes the offsets topic, both as batches and as one record with a 16-bit key length prefix.
pub(crate) fn group_record(data: &[u8]) {
    decoders::offsets_topic(&Bytes::copy_from_slice(data));

    let Some((key, value)) = split_prefixed(data) else { return };
    round_trips::group_record(key, if value.is_empty() { None } else { Some(value) });
}

/// Fuzzes the consumer subscriptions and assignments of the classic protocol.
pub(crate) fn subscription(data: &[u8]) {
    round_trips::subscription(data);
}

/// Fuzzes the regular expressions that group members subscribe with.
pub(crate) fn pattern(data: &[u8]) {
    millrace_groups::is_valid_pattern(&String::from_utf8_lossy(data));
}

/// Fuzzes the parsing of `server.properties`.
pub(crate) fn server_properties(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    drop(millrace_config::load(&Inputs { file: Some(&text), ..Inputs::default() }));
}

/// Fuzzes HTTP requests to the admin port.
pub(crate) fn http(data: &[u8]) {
    millrace_server::admin::is_request(data);
}

/// Fuzzes keystores and truststores of all formats. A JKS store's hash is corrected, because
/// mutations would almost never produce it.
pub(crate) fn keystore(data: &[u8]) {
    const HASH_BYTES: usize = 20;
    let passwords = Passwords { store: Some("changeit"), key: None };
    let mut repaired = data.to_vec();
    let is_jks = data.starts_with(&[0xfe]);
    if is_jks && let Some(hash_start) = data.len().checked_sub(HASH_BYTES) {
        let mut hash = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
        "changeit".encode_utf16().for_each(|unit| hash.update(&unit.to_be_bytes()));
        // The JKS format prescribes this fixed text.
        hash.update(b"Mighty Aphrodite");
        hash.update(&data[..hash_start]);
        repaired[hash_start..].copy_from_slice(hash.finish().as_ref());
    }

    let _ = read_key(&repaired, passwords);
    for certificate in read_trusted(&repaired, passwords).unwrap_or_default() {
        let _ = Certificate::read(&certificate);
    }
}

/// Fuzzes principal mapping rules. The first line holds the rules, and the rest is the subject.
pub(crate) fn mapping_rules(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let (rules, subject) = text.split_once('\n').unwrap_or((&text, "CN=a,OU=b"));
    if let Ok(rules) = millrace_tls::Rules::parse(rules) {
        rules.name(subject);
    }
}

/// Fuzzes the JAAS configuration parser.
pub(crate) fn jaas(data: &[u8]) {
    for entry in jaas::parse(&String::from_utf8_lossy(data)).unwrap_or_default() {
        assert!(!entry.module.is_empty());
    }
}

/// Fuzzes the client messages of each SASL mechanism. A newline separates the first and second
/// message.
pub(crate) fn sasl(data: &[u8]) {
    let (first, last) = data
        .iter()
        .position(|byte| *byte == b'\n')
        .map_or((data, &[][..]), |end| (&data[..end], &data[end + 1..]));

    if let Ok(login) = plain::Login::read(first) {
        // No user exists, so no login may succeed.
        assert!(login.check(None).is_err());
    }
    if let Some(bearer) = Bearer::read(first) {
        assert!(!bearer.token.is_empty());
    }
    if let Ok(first) = ClientFirst::read(first) {
        let (_, challenge) = first.challenge(Hash::Sha256, None, "more", b"secret");
        assert!(challenge.finish(last).is_err(), "no user exists");
    }
}

/// Fuzzes JWT validation. The first line is the provider's key set, and the rest is the token.
pub(crate) fn token(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let (keys, token) = text.split_once('\n').unwrap_or(("", &text));
    let rules = Rules {
        audiences: vec!["kafka".to_owned()],
        issuer: None,
        subject_claim: "sub".to_owned(),
        scope_claim: "scope".to_owned(),
        scopes: Vec::new(),
        skew_ms: 0,
    };

    let keys = jwt::Keys::parse(keys.as_bytes()).unwrap_or_default();
    let _ = jwt::check(token, &keys, &rules, 0);
    if let Ok(proven) = jwt::check_unsecured(token, &rules, 0) {
        assert!(!proven.user.is_empty());
    }
}

/// Fuzzes the first bytes of a TLS connection.
pub(crate) fn handshake(data: &[u8]) {
    static ACCEPTOR: OnceLock<Acceptor> = OnceLock::new();
    let acceptor = ACCEPTOR.get_or_init(|| {
        let stored = include_bytes!("../../../net/tls/testdata/all.pem");
        let material = read_key(stored, Passwords::default()).expect("a keystore");
        let settings = Settings::new(&["TLSv1.2", "TLSv1.3"], &[]).expect("the defaults");
        let clock = Clock::default();
        Acceptor::new(&material, &[], ClientAuth::None, &settings, &clock).expect("an acceptor")
    });

    let mut session = acceptor.session().expect("a session");
    let _ = session.process(
        &mut data.to_vec(),
        &mut |_| panic!("plaintext arrived without a handshake"),
        &mut Vec::new(),
    );
}

/// Fuzzes the metadata files of a log directory, and segment file names.
pub(crate) fn log_files(data: &[u8]) {
    let _ = millrace_engine::wal::scan::decode(&data.to_vec().into());
    let _ = checkpoint_file::read_offsets(data);
    let _ = checkpoint_file::read_epochs(data);
    let _ = partition_metadata::read_partition_metadata(data);
    let _ = partition_metadata::read_meta_properties(data);
    let _ = partition_metadata::read_clean_shutdown(data);
    let _ = millrace_engine::producer_snapshot::decode(data);
    let _ = millrace_engine::ShardCheckpoint::decode(data);
    let _ = std::str::from_utf8(data).map(millrace_engine::segment::parse_file_name);

    // A producer snapshot has a two-byte version, and then the checksum of all that follows.
    if let Some(body) = data.get(6..) {
        let mut repaired = data.to_vec();
        repaired[2..6].copy_from_slice(&crc32c(body).to_be_bytes());
        let _ = millrace_engine::producer_snapshot::decode(&repaired);
    }
}

/// Fuzzes the record layer of an established TLS connection against that of rustls.
pub(crate) fn tls_records(script: &[u8]) {
    tls_script::compare(script);
}

/// Fuzzes the OpenTelemetry metrics that clients push.
pub(crate) fn otlp(data: &[u8]) {
    let mut values = 0;
    let _ = otlp::read(data, |_| values += 1);
    assert!(values <= data.len(), "{values} values came from {} bytes", data.len());
}

/// Splits off a part with a 16-bit length prefix. A length that is too large takes all the data.
fn split_prefixed(data: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = data.split_first_chunk()?;
    Some(rest.split_at(usize::from(u16::from_be_bytes(*length)).min(rest.len())))
}

/// Returns the API, version and body that `data` selects.
pub(crate) fn select_message(data: &[u8]) -> Option<(&'static Entry, i16, &[u8])> {
    let &[api, version, ref body @ ..] = data else { return None };
    let entry = &CATALOGUE[usize::from(api) % CATALOGUE.len()];
    let versions = entry.version_max - entry.version_min + 1;
    Some((entry, entry.version_min + i16::from(version) % versions, body))
}

/// Checks that an accepted body encodes to bytes which decode and encode to themselves.
fn check_round_trip(rewrite: Rewrite, version: i16, body: &[u8]) {
    if let Ok(written) = rewrite(body, version) {
        assert!(rewrite(&written, version).as_ref() == Ok(&written));
    }
}

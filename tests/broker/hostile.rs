//! Malformed input: the broker stays up, keeps serving other clients and bounds its memory.
//!
//! A well-behaved client produces and consumes throughout, and each of its requests must get a response. Each case
//! ends with a Metadata request on a new connection.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use millrace_engine::compression::compress;
use millrace_engine::{Codec, ProducerStamp};
use millrace_net::messages::CATALOGUE;
use millrace_net::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use millrace_replication::random::Random;

use crate::support::{
    Broker, Connection, HEADER_BYTES, SetOnDrop, backends, batch, batch_with_body, wait_until,
};

/// The allowed memory growth in bytes. It is far above normal growth and far below 500 frames of 100 MiB.
const GROWTH_BYTES_MAX: u64 = 512 << 20;

/// The API key of Metadata.
const METADATA_KEY: i16 = 3;
/// Kafka's MESSAGE_TOO_LARGE.
const MESSAGE_TOO_LARGE: i16 = 10;
/// Kafka's INVALID_RECORD.
const INVALID_RECORD: i16 = 87;

/// Connections that stop in the middle of a frame.
const HALF_OPEN: usize = 500;

/// A frame of these bytes.
fn frame(body: &[u8]) -> Vec<u8> {
    let length = i32::try_from(body.len()).unwrap();
    [&length.to_be_bytes()[..], body].concat()
}

/// A request header followed by an arbitrary body.
fn request(key: i16, version: i16, is_flexible: bool, body: &[u8]) -> Vec<u8> {
    let mut bytes = [key.to_be_bytes(), version.to_be_bytes()].concat();
    // The correlation id, a null client id and an empty list of tagged fields follow.
    bytes.extend(7_i32.to_be_bytes());
    bytes.extend((-1_i16).to_be_bytes());
    if is_flexible {
        bytes.push(0);
    }
    bytes.extend(body);
    bytes
}

fn random_bytes(random: &mut Random, bytes: usize) -> Vec<u8> {
    (0..bytes.div_ceil(8)).flat_map(|_| random.u64().to_le_bytes()).take(bytes).collect()
}

/// Sends as much as possible, and reads responses until the broker closes the connection or goes silent.
fn send_and_drain(address: SocketAddr, bytes: &[u8]) {
    let Ok(mut stream) = TcpStream::connect(address) else { return };
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    stream.set_write_timeout(Some(Duration::from_secs(10))).unwrap();

    // The broker may close the connection early.
    let _ = stream.write_all(bytes);
    let _ = stream.shutdown(Shutdown::Write);
    let _ = std::io::copy(&mut stream, &mut std::io::sink());
}

fn assert_serves(broker: &mut Broker, after: &str) {
    assert!(broker.is_up(), "the broker ended after {after}: {:?}", broker.log_lines());
    let mut connection = Connection::open(broker.address).expect(after);
    let metadata = connection.metadata().expect(after);
    assert_eq!(metadata.brokers.len(), 1, "{after}");
}

/// Random bytes in frames of the right length, and without frames at all.
fn random_frames(address: SocketAddr, random: &mut Random) {
    for _ in 0..200 {
        let bytes = usize::try_from(random.u64() % 600).unwrap();
        let body = random_bytes(random, bytes);
        send_and_drain(address, &frame(&body));
        send_and_drain(address, &body);
    }
}

/// Invalid frame lengths, and lengths that exceed the data.
fn wrong_lengths(address: SocketAddr) {
    // The broker's limit for a frame is 100 MiB.
    for length in [i32::MIN, -1, 0, 1, 3, 7, 9, 100 << 20, (100 << 20) + 1, i32::MAX] {
        let bytes = [&length.to_be_bytes()[..], &request(METADATA_KEY, 1, false, &[])].concat();
        send_and_drain(address, &bytes);
    }
}

/// Every API and version, including unknown ones, with bodies of random bytes or a single count.
fn every_api(address: SocketAddr, random: &mut Random) {
    for key in -1_i16..=100 {
        for version in -1_i16..=20 {
            for is_flexible in [false, true] {
                let noise = random_bytes(random, 64);
                for body in [&[0xff; 64][..], &[0x7f; 64], &[0; 64], &noise, &[]] {
                    // A shared connection would be closed at the first rejected request.
                    send_and_drain(address, &frame(&request(key, version, is_flexible, body)));
                }
            }
        }
    }
}

/// Valid requests that are truncated.
fn truncated(address: SocketAddr) {
    for entry in CATALOGUE {
        for version in entry.version_min..=entry.version_max {
            // Zeros decode as something in most APIs: nulls, empty strings, empty arrays.
            let Ok(body) = (entry.request)(&[0; 256], version) else { continue };
            let is_flexible = entry.key.is_flexible(version);
            for end in [0, 1, body.len() / 2, body.len().saturating_sub(1)] {
                let body = &body[..end.min(body.len())];
                send_and_drain(
                    address,
                    &frame(&request(entry.key.code(), version, is_flexible, body)),
                );
            }
        }
    }
}

/// A frame of millions of empty names would take tens of times its size once it is decoded.
fn decoding_bombs(address: SocketAddr) {
    // The body is a four-byte count, and then a two-byte length of zero for each topic name.
    let count = 30 << 20;
    let mut body = i32::to_be_bytes(count).to_vec();
    body.resize(4 + 2 * usize::try_from(count).unwrap(), 0);
    for _ in 0..3 {
        send_and_drain(address, &frame(&request(METADATA_KEY, 1, false, &body)));
    }

    // A smaller frame may get a response, but its memory must be released.
    let names = |count| MetadataRequest {
        topics: Some(vec![
            MetadataRequestTopic { name: Some(String::new()), ..Default::default() };
            count
        ]),
        ..MetadataRequest::default()
    };
    let mut connection = Connection::open(address).unwrap();
    let _ = connection.request(&names(200_000), 4);
}

/// Requests whose responses are never read.
fn unread_requests(address: SocketAddr) -> Vec<TcpStream> {
    let all_topics = frame(&request(METADATA_KEY, 1, false, &(-1_i32).to_be_bytes()));
    let requests = all_topics.repeat(10_000);
    let connect = |_| {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_nonblocking(true).unwrap();
        // Writes until the broker stops reading.
        let _ = stream.write(&requests);
        stream
    };
    (0..50).map(connect).collect()
}

/// Connections that stop within a frame that claims to be large.
fn half_open(address: SocketAddr) -> Vec<TcpStream> {
    let connect = |number: usize| {
        let mut stream = TcpStream::connect(address).unwrap();
        let declared_length: i32 = if number.is_multiple_of(2) { 100 << 20 } else { 1 << 20 };
        let sent = [2, 4, 5, 64, 20_000][number % 5];
        let mut bytes = declared_length.to_be_bytes().to_vec();
        // The header starts like that of Produce v9.
        bytes.extend([0, 0, 0, 9]);
        bytes.resize(sent, 0);
        stream.write_all(&bytes).expect("the broker reads");
        stream
    };
    (0..HALF_OPEN).map(connect).collect()
}

/// A well-behaved client.
#[derive(Default)]
struct Bystander {
    served: AtomicU64,
    slowest_ms: AtomicU64,
    stop: AtomicBool,
}

impl Bystander {
    /// Produces and fetches one record at a time until `stop` is set, and records the slowest
    /// round.
    fn run(&self, address: SocketAddr) {
        let mut connection = Connection::open(address).unwrap();
        let mut expected = 0;
        while !self.stop.load(Ordering::Relaxed) {
            let started = Instant::now();
            let records = batch(ProducerStamp::default(), [[7; 100]]);
            let produced = connection.produce("quiet", 0, records).unwrap();
            assert_eq!((produced.error_code, produced.base_offset), (0, expected));
            let fetched = connection.fetch("quiet", 0, expected).unwrap();
            assert_eq!((fetched.error_code, fetched.high_watermark), (0, expected + 1));
            expected += 1;

            let ms = u64::try_from(started.elapsed().as_millis()).unwrap();
            self.slowest_ms.fetch_max(ms, Ordering::Relaxed);
            self.served.fetch_add(1, Ordering::Relaxed);

            // Without a pause, this client would use most of the CPU time of the test.
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

fn send_malformed_requests(backend: &str) {
    let mut broker = Broker::temporary(&["--io-backend", backend]);
    let address = broker.address;
    let mut connection = Connection::open(address).unwrap();
    connection.create_topic("quiet", 1, &[]);

    let before = broker.memory_bytes();
    let bystander = Bystander::default();
    let mut random = Random::new(0x6576_696c);
    let mut peak = before;

    std::thread::scope(|scope| {
        let _stop_bystander = SetOnDrop(&bystander.stop);
        scope.spawn(|| bystander.run(address));

        let attacks: [(&str, &mut dyn FnMut()); 5] = [
            ("random frames", &mut || random_frames(address, &mut random)),
            ("wrong lengths", &mut || wrong_lengths(address)),
            ("truncated requests", &mut || truncated(address)),
            ("every API", &mut || every_api(address, &mut Random::new(1))),
            ("bombs", &mut || decoding_bombs(address)),
        ];
        for (name, attack) in attacks {
            let started = Instant::now();
            attack();
            assert_serves(&mut broker, name);
            peak = peak.max(broker.memory_bytes());
            println!(
                "{backend}: {name}: {:?}, {} MiB",
                started.elapsed(),
                broker.memory_bytes() >> 20
            );
        }

        let mut held = half_open(address);
        held.extend(unread_requests(address));
        let served = bystander.served.load(Ordering::Relaxed);
        wait_until("the bystander is still served", || {
            bystander.served.load(Ordering::Relaxed) > served + 20
        });
        assert_serves(&mut broker, "half-open and unread connections");
        peak = peak.max(broker.memory_bytes());
        println!("{backend}: {} connections held: {} MiB", held.len(), broker.memory_bytes() >> 20);
    });

    let served = bystander.served.into_inner();
    let slowest = bystander.slowest_ms.into_inner();
    let after = broker.memory_bytes();
    println!(
        "{backend}: bystander served {served} times, slowest {slowest} ms; \
         memory {} MiB before, {} MiB at most, {} MiB after",
        before >> 20,
        peak >> 20,
        after >> 20
    );
    assert!(peak < before + GROWTH_BYTES_MAX, "{peak} bytes at most, {before} before");
    assert!(broker.stop(), "it stops cleanly after all that");
}

#[test]
fn malformed_requests_do_not_affect_other_clients_on_each_driver() {
    for backend in backends() {
        send_malformed_requests(backend);
    }
}

/// CVE-2023-34455: the declared length of a Snappy chunk was allocated unchecked.
#[test]
fn the_declared_snappy_length_is_checked_before_allocation_on_each_driver() {
    // Three bytes that declare 1 GiB, raw and as a chunk of a stream. A broker that allocated first would report
    // them as corrupt instead of too large.
    let block = [&[0x80, 0x80, 0x80, 0x80, 0x04][..], b"abc"].concat();
    let stream = |length: i32| {
        let head = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
        [&head[..], &length.to_be_bytes(), &block].concat()
    };
    // The block has eight bytes, so all other chunk lengths are invalid.
    let false_lengths = [
        (block.clone(), MESSAGE_TOO_LARGE),
        (stream(8), MESSAGE_TOO_LARGE),
        (stream(9), INVALID_RECORD),
        (stream(i32::MAX), INVALID_RECORD),
        (stream(-1), INVALID_RECORD),
    ];

    for backend in backends() {
        let mut broker = Broker::temporary(&["--io-backend", backend]);
        let mut connection = broker.connect();
        // Recompression must decompress first.
        connection.create_topic("gzip", 1, &[("compression.type", "gzip")]);

        for (body, refusal) in &false_lengths {
            let records = batch_with_body(Codec::Snappy, body);
            let produced = connection.produce("gzip", 0, records).unwrap();
            assert_eq!(produced.error_code, *refusal, "{backend}: {body:?}");
        }

        let valid =
            compress(Codec::Snappy, &batch(ProducerStamp::default(), ["x"])[HEADER_BYTES..], None);
        let records = batch_with_body(Codec::Snappy, &valid.unwrap());
        connection.append("gzip", 0, records);
        assert_serves(&mut broker, "false Snappy lengths");
    }
}

#[test]
fn a_large_request_is_refused_before_it_is_decoded_unless_it_is_produce() {
    let broker = Broker::temporary(&[]);
    let mut stream = TcpStream::connect(broker.address).unwrap();
    stream.set_read_timeout(Some(Duration::from_mins(1))).unwrap();

    // This is a Metadata request of 20 MiB that declares millions of empty topic names.
    let mut body = vec![0; 20 << 20];
    body[..4].copy_from_slice(&(8_i32 << 20).to_be_bytes());
    let bytes = frame(&request(METADATA_KEY, 1, false, &body));
    // The broker may close before it has read all of it.
    let _ = stream.write_all(&bytes);

    let mut response = Vec::new();
    if let Err(error) = stream.read_to_end(&mut response) {
        assert_eq!(
            error.kind(),
            std::io::ErrorKind::ConnectionReset,
            "the connection is not closed"
        );
    }
    assert!(response.is_empty(), "answered with {} bytes", response.len());

    // Produce has its own limit, max.message.bytes, and returns an error for it.
    let mut connection = broker.connect();
    connection.create_topic("large", 1, &[("max.message.bytes", "33554432")]);
    let records = batch(ProducerStamp::default(), [vec![7; 20 << 20]]);
    let produced = connection.produce("large", 0, records).unwrap();
    assert_eq!((produced.error_code, produced.base_offset), (0, 0));
}

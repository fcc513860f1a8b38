//! Tests a TLS channel between a connection and a mock driver. The connection must see the same
//! events as on a plaintext socket, and only one window of a response may be in memory.

use std::assert_matches;
use std::io::{Read as _, Write as _};
use std::sync::Arc;

use bytes::Bytes;
use millrace_io::{
    BufferPool, Chunk, Completion, FileRef, IoError, IoErrorKind, Op, PooledBuffer, SocketId,
    WallMs,
};
use millrace_net::Connection;
use millrace_tls::keystore::{Passwords, read_key, read_trusted};
use millrace_tls::{
    Acceptor, Channel, ChannelOps, ClientAuth, Clock, Event, KernelSealer, Settings,
};
use rustls::{AlertDescription, ClientConfig, ClientConnection, RootCertStore};

/// 2027-06-01.
const NOW: WallMs = WallMs(1_811_808_000_000);
const SOCKET: SocketId = SocketId { slot: 3, generation: 1 };
const OWNER: u32 = 6;

fn client() -> ClientConnection {
    let mut roots = RootCertStore::empty();
    let trusted = read_trusted(include_bytes!("../../testdata/root.pem"), Passwords::default());
    roots.add_parsable_certificates(trusted.expect("a truststore"));
    let provider = millrace_tls::crypto_provider();
    let config = ClientConfig::builder_with_details(provider, Arc::new(Clock::at(NOW)))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    ClientConnection::new(Arc::new(config), "localhost".try_into().expect("a name"))
        .expect("a client")
}

fn channel() -> Channel {
    channel_of("TLSv1.3", &[])
}

fn channel_of(version: &str, suites: &[&str]) -> Channel {
    let material = read_key(include_bytes!("../../testdata/all.pem"), Passwords::default());
    let settings = Settings::new(&[version], suites).expect("the settings are supported");
    let acceptor =
        Acceptor::new(&material.expect("a key"), &[], ClientAuth::None, &settings, &Clock::at(NOW));
    Channel::new(SOCKET, acceptor.expect("an acceptor").session().expect("a session"))
}

/// A mock shard and driver with one connection.
struct Harness {
    pool: BufferPool,
    channel_ops: ChannelOps,
    channel: Channel,
    kernel: KernelSealer,
    connection: Connection,
    client: ClientConnection,
    /// The content of every file.
    file: Bytes,
    frames: Vec<Bytes>,
    received: Vec<u8>,
    /// Whether the mock driver delivers data.
    is_receiving: bool,
    /// The buffer that the mock driver is filling, with its minimum and maximum length.
    filling: Option<(PooledBuffer, usize, usize)>,
    /// The number of deliveries to the channel.
    deliveries: usize,
    /// The size of each send in bytes.
    sends: Vec<usize>,
    /// The alert that the client received, if any.
    alert: Option<AlertDescription>,
    /// The error that ended the connection, if any.
    end: Option<String>,
}

impl Harness {
    fn new() -> Self {
        Self::with(channel())
    }

    fn with(channel: Channel) -> Self {
        let mut harness = Self {
            pool: BufferPool::new(1 << 24),
            channel_ops: ChannelOps::new(OWNER),
            channel,
            kernel: KernelSealer::default(),
            connection: Connection::new(SOCKET, 100 << 20),
            client: client(),
            file: (0..3_000_000_u32).map(|index| (index % 253) as u8).collect::<Vec<_>>().into(),
            frames: Vec::new(),
            received: Vec::new(),
            is_receiving: false,
            filling: None,
            deliveries: 0,
            sends: Vec::new(),
            alert: None,
            end: None,
        };
        harness.with_connection(Connection::start);
        harness
    }

    /// Runs an action on the connection and passes its operations through the channel.
    fn with_connection<T>(
        &mut self,
        action: impl FnOnce(&mut Connection, &mut Vec<Op<()>>) -> T,
    ) -> T {
        let mut plain_ops = Vec::new();
        let mut ops = Vec::new();
        let result = action(&mut self.connection, &mut plain_ops);
        for op in plain_ops {
            self.channel.submit(op, &mut ops);
        }
        self.run(ops);
        result
    }

    /// Passes the channel's events to the connection, and then performs the resulting operations.
    fn run(&mut self, mut ops: Vec<Op<()>>) {
        while let Some(event) = self.channel.next(&self.pool, &mut self.channel_ops, &mut ops) {
            let mut plain_ops = Vec::new();
            let pool = &self.pool;
            match event {
                Event::Opened => {}
                Event::Received(data) => {
                    self.connection
                        .on_received(data, pool, &mut self.frames, &mut plain_ops)
                        .expect("frames");
                }
                Event::Filled(buffer) => {
                    self.connection
                        .on_filled(buffer, pool, &mut self.frames, &mut plain_ops)
                        .expect("frames");
                }
                Event::Sent => self.connection.on_sent(),
                Event::Closed => self.end = Some("closed".to_owned()),
                Event::Failed(failure) => self.end = Some(failure.to_string()),
            }
            for op in plain_ops {
                self.channel.submit(op, &mut ops);
            }
        }
        self.channel.check_invariants();
        self.connection.check_invariants();

        for op in ops {
            self.perform(op);
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "a channel has no others")]
    fn perform(&mut self, op: Op<()>) {
        match op {
            Op::Receive { .. } => self.is_receiving = true,
            Op::ReceiveStop { .. } => self.is_receiving = false,
            Op::ReceiveInto { buffer, bytes_min, bytes_max, .. } => {
                assert!(0 < bytes_min && bytes_min <= bytes_max, "{bytes_min} to {bytes_max}");
                let length_min = buffer.len() + bytes_min;
                let length_max = buffer.len() + bytes_max;
                self.filling = Some((buffer, length_min, length_max));
                self.is_receiving = false;
            }
            Op::Send { chunks, .. } => {
                self.sends.push(chunks.iter().map(Chunk::len).sum());
                for chunk in chunks {
                    let bytes = match chunk {
                        Chunk::Bytes(bytes) => self.kernel.data(bytes),
                        Chunk::Tls(step) => self.kernel.step(&step),
                        Chunk::File { position, length, .. } => {
                            let from = usize::try_from(position).expect("the number fits");
                            self.kernel.data(self.file.slice(from..from + length as usize))
                        }
                    };
                    self.send_to_client(&bytes);
                }
                self.channel.on_sent();
                self.run(Vec::new());
            }
            Op::ComputeOffloaded { token, work } => {
                self.complete(Completion::Computed { token, result: Ok(work.run()) });
            }
            Op::Read { token, position, length, .. } => {
                let from = usize::try_from(position).expect("the number fits").min(self.file.len());
                let until = (from + length as usize).min(self.file.len());
                self.complete(Completion::Read { token, result: Ok(self.file.slice(from..until)) });
            }
            other => panic!("{other:?}"),
        }
    }

    fn send_to_client(&mut self, mut records: &[u8]) {
        while !records.is_empty() {
            self.client.read_tls(&mut records).expect("the client has room");
            match self.client.process_new_packets() {
                Err(rustls::Error::AlertReceived(alert)) => self.alert = Some(alert),
                state => drop(state.expect("the records are valid")),
            }
            // The reader returns `WouldBlock` once it has no more data.
            let _ = self.client.reader().read_to_end(&mut self.received);
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "a channel's operations have no others")]
    fn complete(&mut self, completion: Completion<()>) {
        match completion {
            Completion::Computed { token, result } => {
                self.channel_ops.complete(token).expect("the operation is in flight");
                self.channel.on_computed(result, &self.pool);
            }
            Completion::Read { token, result } => {
                let ended = self.channel_ops.complete(token).expect("the operation is in flight");
                self.channel.on_read(ended, result);
            }
            other => panic!("{other:?}"),
        }
        self.run(Vec::new());
    }

    /// Delivers the client's output in pieces, for as long as the driver is receiving.
    fn deliver(&mut self, piece: usize) {
        while self.client.wants_write() && self.end.is_none() {
            let mut sent = Vec::new();
            self.client.write_tls(&mut sent).expect("writing to a vector succeeds");
            for mut piece in sent.chunks(piece) {
                while !piece.is_empty() {
                    piece = self.arrive(piece);
                }
            }
        }
    }

    /// Delivers bytes to the channel and returns those that did not fit the buffer.
    fn arrive<'a>(&mut self, bytes: &'a [u8]) -> &'a [u8] {
        let mut rest = &[][..];
        if let Some((mut buffer, length_min, length_max)) = self.filling.take() {
            let taken;
            (taken, rest) = bytes.split_at(bytes.len().min(length_max - buffer.len()));
            buffer.as_mut_vec().extend_from_slice(taken);
            if buffer.len() < length_min {
                self.filling = Some((buffer, length_min, length_max));
                return rest;
            }
            self.channel.on_filled(buffer, &self.pool);
        } else {
            assert!(self.is_receiving, "the channel has stopped receiving");
            self.channel.on_received(bytes, &self.pool);
        }

        self.deliveries += 1;
        self.run(Vec::new());
        rest
    }

    /// Makes the client send a request frame of `bytes` bytes.
    fn request(&mut self, bytes: usize, fill: u8) {
        let length = u32::try_from(bytes).expect("the number fits");
        self.client.writer().write_all(&length.to_be_bytes()).expect("the client buffers the data");
        self.client.writer().write_all(&vec![fill; bytes]).expect("the client buffers the data");
    }
}

#[test]
fn frames_arrive_complete_however_the_records_are_split() {
    let lengths = [0, 1, 200, 70_000, 5, 17_000, 20_000, 3_000_000, 100_000, 100_000, 4];
    for piece in [1000, 16_384, 65_536, 1 << 20] {
        let mut harness = Harness::new();
        harness.client.set_buffer_limit(None);
        // This completes the handshake.
        harness.deliver(piece);

        for (length, fill) in lengths.into_iter().zip(0..) {
            harness.request(length, fill);
        }
        harness.deliver(piece);

        assert_eq!(harness.frames.iter().map(Bytes::len).collect::<Vec<_>>(), lengths, "{piece}");
        for (frame, fill) in harness.frames.iter().zip(0_u8..) {
            assert!(frame.iter().all(|byte| *byte == fill), "piece {piece}, frame {fill}");
        }

        harness.client.send_close_notify();
        harness.deliver(piece);
        assert_eq!(harness.end.as_deref(), Some("closed"));
    }
}

#[test]
fn large_frame_needs_few_deliveries_and_no_following_bytes() {
    // The sizes lie around a record (16 KiB), a piece of a bulk receive (256 KiB) and their sum.
    for bytes in [16_385, 40_000, 262_140, 262_145, 278_528, 1_000_000] {
        let mut harness = Harness::new();
        harness.client.set_buffer_limit(None);
        harness.deliver(1 << 20);
        harness.deliveries = 0;

        harness.request(bytes, 7);
        // Each arrival is one full TLS 1.3 record.
        harness.deliver(16_406);

        assert_eq!(harness.frames.iter().map(Bytes::len).collect::<Vec<_>>(), [bytes]);
        assert!(harness.deliveries <= 6 + bytes / 128_000, "{bytes}: {}", harness.deliveries);
    }
}

#[test]
fn large_frame_survives_a_key_update_but_not_a_corrupt_record() {
    let body: Vec<u8> = (0..900_000_u32).map(|index| (index % 251) as u8).collect();
    for is_corrupted in [false, true] {
        let mut harness = Harness::new();
        harness.client.set_buffer_limit(None);
        harness.deliver(1 << 20);

        let first = [&900_000_u32.to_be_bytes(), &body[..400_000]].concat();
        harness.client.writer().write_all(&first).expect("the client buffers the data");
        // Each arrival is one full TLS 1.3 record.
        harness.deliver(16_406);

        harness.client.refresh_traffic_keys().expect("TLS 1.3");
        harness.client.writer().write_all(&body[400_000..]).expect("the client buffers the data");
        let mut sent = Vec::new();
        while harness.client.wants_write() {
            harness.client.write_tls(&mut sent).expect("writing to a vector succeeds");
        }
        sent[200_000] ^= u8::from(is_corrupted);

        let mut rest = &sent[..];
        while !rest.is_empty() && harness.end.is_none() {
            rest = harness.arrive(rest);
        }

        assert_eq!(harness.end.is_some(), is_corrupted, "{:?}", harness.end);
        assert_eq!(harness.alert, is_corrupted.then_some(AlertDescription::BadRecordMac));
        assert!(if is_corrupted {
            harness.frames.is_empty()
        } else {
            harness.frames == [&body[..]]
        });
    }
}

#[test]
fn ranges_of_files_are_encrypted_a_piece_at_a_time() {
    let mut harness = Harness::new();
    harness.deliver(1 << 20);
    harness.sends.clear();

    let file = FileRef::new(1, Arc::new(()));
    let of_file = |position, length| Chunk::File { file: file.clone(), position, length };
    let head = Bytes::from_static(b"head");
    let slot = harness.connection.expect_reply();
    harness.connection.reply(
        slot,
        vec![
            Chunk::Bytes(head.clone()),
            of_file(7, 2_500_000),
            of_file(0, 0),
            Chunk::Bytes(head.clone()),
            of_file(100, 10),
        ],
    );
    harness.with_connection(|connection, ops| assert!(connection.flush(ops)));

    let expected =
        [&head[..], &harness.file[7..2_500_007], &head, &harness.file[100..110]].concat();
    assert!(harness.received == expected);
    assert!(!harness.connection.is_sending());
    assert!(harness.sends.len() > 10, "{:?}", harness.sends);
    // No send exceeds one window of 128 KiB with the overhead of its records.
    assert!(harness.sends.iter().all(|bytes| *bytes < 140_000), "{:?}", harness.sends);
}

#[test]
fn a_file_that_is_too_short_or_cannot_be_read_ends_the_connection() {
    let file = FileRef::new(1, Arc::new(()));
    for (position, error) in
        [(2_999_999, None), (0, Some(IoError { kind: IoErrorKind::Device, errno: 5 }))]
    {
        let mut harness = Harness::new();
        harness.deliver(1 << 20);
        let slot = harness.connection.expect_reply();
        let chunk = Chunk::File { file: file.clone(), position, length: 10 };
        harness.connection.reply(slot, vec![chunk]);

        let mut plain_ops: Vec<Op<()>> = Vec::new();
        let mut ops: Vec<Op<()>> = Vec::new();
        assert!(harness.connection.flush(&mut plain_ops));
        for op in plain_ops {
            harness.channel.submit(op, &mut ops);
        }
        assert!(harness.channel.next(&harness.pool, &mut harness.channel_ops, &mut ops).is_none());
        let Some(Op::Read { token, .. }) = ops.pop() else { panic!("nothing is read") };

        let result = error.map_or(Ok(Bytes::from_static(b"x")), Err);
        harness.complete(Completion::Read { token, result });
        assert!(harness.end.is_some());
        assert_eq!(harness.received, b"");
    }
}

/// The handshake variant of CVE-2022-34917: a client that keeps sending must not be buffered
/// without limit.
#[test]
fn a_client_that_floods_its_handshake_is_stopped() {
    let mut harness = Harness::new();
    let mut hello = Vec::new();
    harness.client.write_tls(&mut hello).expect("writing to a vector succeeds");
    let mut ops: Vec<Op<()>> = Vec::new();
    harness.channel.on_received(&hello, &harness.pool);
    assert!(harness.channel.next(&harness.pool, &mut harness.channel_ops, &mut ops).is_none());
    assert_matches!(ops.pop(), Some(Op::ComputeOffloaded { .. }));

    let mut bytes = 0;
    while !matches!(ops.pop(), Some(Op::ReceiveStop { .. })) {
        harness.channel.on_received(&[0; 10_000], &harness.pool);
        bytes += 10_000;
        assert!(bytes < 100_000, "the channel buffers without limit");
        assert!(harness.channel.next(&harness.pool, &mut harness.channel_ops, &mut ops).is_none());
    }
}

#[test]
fn plaintext_request_gets_an_alert_and_a_helpful_error() {
    let mut harness = Harness::new();
    let mut ops = Vec::new();
    // This is the start of an ApiVersions request.
    let frame = [0, 0, 0, 20, 0, 18, 0, 3, 0, 0, 0, 1];
    harness.channel.on_received(&frame, &harness.pool);
    assert!(harness.channel.next(&harness.pool, &mut harness.channel_ops, &mut ops).is_none());
    let Some(Op::<()>::ComputeOffloaded { token, work }) = ops.pop() else {
        panic!("no handshake")
    };
    harness.channel_ops.complete(token).expect("the operation is in flight");
    harness.channel.on_computed(Ok(work.run()), &harness.pool);

    assert!(
        harness.channel.next(&harness.pool, &mut harness.channel_ops, &mut ops).is_none(),
        "first the alert"
    );
    let Some(Op::Send { chunks, .. }) = ops.first() else { panic!("no alert") };
    // A record of type 21 is an alert.
    assert_matches!(&chunks[0], Chunk::Bytes(bytes) if bytes.starts_with(&[21, 3]));

    harness.channel.on_sent();
    harness.run(Vec::new());
    assert!(harness.end.is_some_and(|end| end.contains("security.protocol")));
}

#[test]
fn kernel_tls_starts_at_the_first_large_response_and_follows_key_updates() {
    for (version, suites, is_offloaded) in [
        ("TLSv1.3", &["TLS_AES_128_GCM_SHA256"][..], true),
        ("TLSv1.3", &["TLS_AES_256_GCM_SHA384"], true),
        ("TLSv1.3", &["TLS_CHACHA20_POLY1305_SHA256"], false),
        ("TLSv1.2", &[], true),
    ] {
        let mut harness = Harness::with(channel_of(version, suites).offloading(Some(1000)));
        harness.deliver(1 << 20);

        for length in [10, 1_000_000, 20, 1_000_000] {
            let file = Chunk::File { file: FileRef::new(1, Arc::new(())), position: 0, length };
            let slot = harness.connection.expect_reply();
            harness.connection.reply(slot, vec![file]);
            harness.with_connection(|connection, ops| assert!(connection.flush(ops)));
            assert!(std::mem::take(&mut harness.received) == harness.file[..length as usize]);
            assert_eq!(harness.client.refresh_traffic_keys().is_ok(), version == "TLSv1.3");
            harness.deliver(1 << 20);
        }

        // Only kernel TLS takes a whole range in one send. The channel encrypts it in windows.
        assert_eq!(
            harness.sends.contains(&1_000_000),
            is_offloaded,
            "{suites:?}: {:?}",
            harness.sends
        );
    }
}

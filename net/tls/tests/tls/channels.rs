//! Tests a TLS channel between a connection and a mock driver. The connection must see the same
//! events as on a plaintext socket, and only one window of a response may be in memory.

use std::io::{Read as _, Write as _};
use std::sync::Arc;

use bytes::Bytes;
use millrace_io::{
    BufferPool, Chunk, Completion, FileRef, IoError, IoErrorKind, Op, PooledBuffer, SocketId,
    WallMs,
};
use millrace_net::Connection;
use millrace_tls::keystore::{Passwords, read_key, read_trusted};
use millrace_tls::{Acceptor, Channel, ClientAuth, Clock, Event, KernelSealer, Names, Settings};
use rustls::{AlertDescription, ClientConfig, ClientConnection, RootCertStore};

/// 2027-06-01.
const NOW: WallMs = WallMs(1_811_808_000_000);
const SOCKET: SocketId = SocketId { slot: 3, generation: 1 };
const OWNER: u32 = 6;

fn client() -> ClientConnection {
    let mut roots = RootCertStore::empty();
    let trusted = read_trusted(include_bytes!("../../testdata/root.pem"), Passwords::default());
    roots.add_parsable_certificates(trusted.expect("a truststore"));
    #[expect(deprecated, reason = "the server has the same")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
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
    let settings = Settings::new(&[version], suites).expect("it is served");
    let acceptor =
        Acceptor::new(&material.expect("a key"), &[], ClientAuth::None, &settings, &Clock::at(NOW));
    Channel::new(SOCKET, acceptor.expect("an acceptor").session().expect("a session"))
}

/// A mock shard and driver with one connection.
struct Played {
    pool: BufferPool,
    names: Names,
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

impl Played {
    fn new() -> Self {
        Self::with(channel())
    }

    fn with(channel: Channel) -> Self {
        let mut played = Self {
            pool: BufferPool::new(1 << 24),
            names: Names::new(OWNER),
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
        played.connected(Connection::start);
        played
    }

    /// Runs an action on the connection and passes its operations through the channel.
    fn connected<T>(&mut self, act: impl FnOnce(&mut Connection, &mut Vec<Op<()>>) -> T) -> T {
        let (mut own, mut ops) = (Vec::new(), Vec::new());
        let result = act(&mut self.connection, &mut own);
        for op in own {
            self.channel.request(op, &mut ops);
        }
        self.run(ops);
        result
    }

    fn run(&mut self, mut ops: Vec<Op<()>>) {
        while let Some(event) = self.channel.next(&self.pool, &mut self.names, &mut ops) {
            let (mut own, pool) = (Vec::new(), &self.pool);
            match event {
                Event::Opened => {}
                Event::Received(data) => {
                    self.connection
                        .on_received(data, pool, &mut self.frames, &mut own)
                        .expect("frames");
                }
                Event::Filled(buffer) => {
                    self.connection
                        .on_filled(buffer, pool, &mut self.frames, &mut own)
                        .expect("frames");
                }
                Event::Sent => self.connection.on_sent(),
                Event::Closed => self.end = Some("closed".to_owned()),
                Event::Failed(failure) => self.end = Some(failure.to_string()),
            }
            for op in own {
                self.channel.request(op, &mut ops);
            }
        }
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
                let (full, full_max) = (buffer.len() + bytes_min, buffer.len() + bytes_max);
                (self.filling, self.is_receiving) = (Some((buffer, full, full_max)), false);
            }
            Op::Send { chunks, .. } => {
                self.sends.push(chunks.iter().map(Chunk::len).sum());
                for chunk in chunks {
                    let bytes = match chunk {
                        Chunk::Bytes(bytes) => self.kernel.data(bytes),
                        Chunk::Tls(step) => self.kernel.step(&step),
                        Chunk::File { position, length, .. } => {
                            let from = usize::try_from(position).expect("it is small");
                            self.kernel.data(self.file.slice(from..from + length as usize))
                        }
                    };
                    let mut records = &bytes[..];
                    while !records.is_empty() {
                        self.client.read_tls(&mut records).expect("it reads");
                        match self.client.process_new_packets() {
                            Err(rustls::Error::AlertReceived(alert)) => self.alert = Some(alert),
                            state => drop(state.expect("good records")),
                        }
                        // The reader returns `WouldBlock` once it has no more data.
                        let _ = self.client.reader().read_to_end(&mut self.received);
                    }
                }
                self.channel.on_sent();
                self.run(Vec::new());
            }
            Op::ComputeAside { token, work } => {
                self.ended(Completion::Computed { token, result: Ok(work.run()) });
            }
            Op::Read { token, position, length, .. } => {
                let from = usize::try_from(position).expect("it is small").min(self.file.len());
                let until = (from + length as usize).min(self.file.len());
                self.ended(Completion::Read { token, result: Ok(self.file.slice(from..until)) });
            }
            other => panic!("{other:?}"),
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "no others are given to it")]
    fn ended(&mut self, completion: Completion<()>) {
        match completion {
            Completion::Computed { token, result } => {
                self.names.ended(token).expect("it was under way");
                self.channel.on_computed(result, &self.pool);
            }
            Completion::Read { token, result } => {
                let ended = self.names.ended(token).expect("it was under way");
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
            self.client.write_tls(&mut sent).expect("a vector takes all");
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
        if let Some((mut buffer, full, full_max)) = self.filling.take() {
            let taken;
            (taken, rest) = bytes.split_at(bytes.len().min(full_max - buffer.len()));
            buffer.as_mut_vec().extend_from_slice(taken);
            if buffer.len() < full {
                self.filling = Some((buffer, full, full_max));
                return rest;
            }
            self.channel.on_filled(buffer, &self.pool);
        } else {
            assert!(self.is_receiving, "nothing stopped it");
            self.channel.on_received(bytes, &self.pool);
        }
        self.deliveries += 1;
        self.run(Vec::new());
        rest
    }

    /// Makes the client send a request frame of `bytes` bytes.
    fn request(&mut self, bytes: usize, fill: u8) {
        let length = u32::try_from(bytes).expect("it is small");
        self.client.writer().write_all(&length.to_be_bytes()).expect("it takes all");
        self.client.writer().write_all(&vec![fill; bytes]).expect("it takes all");
    }
}

#[test]
fn frames_come_out_whole_however_the_records_are_cut() {
    let lengths = [0, 1, 200, 70_000, 5, 17_000, 20_000, 3_000_000, 100_000, 100_000, 4];
    for piece in [1000, 16_384, 65_536, 1 << 20] {
        let mut played = Played::new();
        played.client.set_buffer_limit(None);
        played.deliver(piece);
        for (length, fill) in lengths.into_iter().zip(0..) {
            played.request(length, fill);
        }
        played.deliver(piece);
        assert_eq!(played.frames.iter().map(Bytes::len).collect::<Vec<_>>(), lengths, "{piece}");
        for (frame, fill) in played.frames.iter().zip(0_u8..) {
            assert!(frame.iter().all(|byte| *byte == fill), "piece {piece}, frame {fill}");
        }
        played.client.send_close_notify();
        played.deliver(piece);
        assert_eq!(played.end.as_deref(), Some("closed"));
    }
}

#[test]
fn a_large_frame_comes_in_few_pieces_and_waits_for_no_byte_behind_it() {
    for bytes in [16_385, 40_000, 262_140, 262_145, 278_528, 1_000_000] {
        let mut played = Played::new();
        played.client.set_buffer_limit(None);
        played.deliver(1 << 20);
        played.deliveries = 0;
        played.request(bytes, 7);
        played.deliver(16_406);
        assert_eq!(played.frames.iter().map(Bytes::len).collect::<Vec<_>>(), [bytes]);
        assert!(played.deliveries <= 6 + bytes / 128_000, "{bytes}: {}", played.deliveries);
    }
}

#[test]
fn in_the_middle_of_a_large_frame_a_new_key_is_taken_and_a_changed_record_is_not() {
    let body: Vec<u8> = (0..900_000_u32).map(|at| (at % 251) as u8).collect();
    for is_changed in [false, true] {
        let mut played = Played::new();
        played.client.set_buffer_limit(None);
        played.deliver(1 << 20);
        let first = [&900_000_u32.to_be_bytes(), &body[..400_000]].concat();
        played.client.writer().write_all(&first).expect("it takes all");
        played.deliver(16_406);
        played.client.refresh_traffic_keys().expect("TLS 1.3");
        played.client.writer().write_all(&body[400_000..]).expect("it takes all");
        let mut sent = Vec::new();
        while played.client.wants_write() {
            played.client.write_tls(&mut sent).expect("a vector takes all");
        }
        sent[200_000] ^= u8::from(is_changed);
        let mut rest = &sent[..];
        while !rest.is_empty() && played.end.is_none() {
            rest = played.arrive(rest);
        }
        assert_eq!(played.end.is_some(), is_changed, "{:?}", played.end);
        assert_eq!(played.alert, is_changed.then_some(AlertDescription::BadRecordMac));
        assert!(if is_changed { played.frames.is_empty() } else { played.frames == [&body[..]] });
    }
}

#[test]
fn ranges_of_files_are_encrypted_a_piece_at_a_time() {
    let mut played = Played::new();
    played.deliver(1 << 20);
    played.sends.clear();
    let file = FileRef::new(1, Arc::new(()));
    let of_file = |position, length| Chunk::File { file: file.clone(), position, length };
    let head = Bytes::from_static(b"head");
    let slot = played.connection.expect_reply();
    played.connection.reply(
        slot,
        vec![
            Chunk::Bytes(head.clone()),
            of_file(7, 2_500_000),
            of_file(0, 0),
            Chunk::Bytes(head.clone()),
            of_file(100, 10),
        ],
    );
    played.connected(|connection, ops| assert!(connection.flush(ops)));
    let expected = [&head[..], &played.file[7..2_500_007], &head, &played.file[100..110]].concat();
    assert!(played.received == expected);
    assert!(!played.connection.is_sending());
    assert!(played.sends.len() > 10, "{:?}", played.sends);
    assert!(played.sends.iter().all(|bytes| *bytes < 140_000), "{:?}", played.sends);
}

#[test]
fn a_file_that_is_too_short_or_cannot_be_read_ends_the_connection() {
    let file = FileRef::new(1, Arc::new(()));
    for (position, error) in
        [(2_999_999, None), (0, Some(IoError { kind: IoErrorKind::Device, errno: 5 }))]
    {
        let mut played = Played::new();
        played.deliver(1 << 20);
        let slot = played.connection.expect_reply();
        let chunk = Chunk::File { file: file.clone(), position, length: 10 };
        played.connection.reply(slot, vec![chunk]);
        let (mut own, mut ops): (Vec<Op<()>>, Vec<Op<()>>) = (Vec::new(), Vec::new());
        assert!(played.connection.flush(&mut own));
        for op in own {
            played.channel.request(op, &mut ops);
        }
        assert!(played.channel.next(&played.pool, &mut played.names, &mut ops).is_none());
        let Some(Op::Read { token, .. }) = ops.pop() else { panic!("nothing is read") };
        let result = error.map_or(Ok(Bytes::from_static(b"x")), Err);
        played.ended(Completion::Read { token, result });
        assert!(played.end.is_some());
        assert_eq!(played.received, b"");
    }
}

/// The handshake variant of CVE-2022-34917: a client that keeps sending must not be buffered
/// without limit.
#[test]
fn a_client_that_floods_its_handshake_is_stopped() {
    let mut played = Played::new();
    let mut hello = Vec::new();
    played.client.write_tls(&mut hello).expect("a vector takes all");
    let mut ops: Vec<Op<()>> = Vec::new();
    played.channel.on_received(&hello, &played.pool);
    assert!(played.channel.next(&played.pool, &mut played.names, &mut ops).is_none());
    assert!(matches!(ops.pop(), Some(Op::ComputeAside { .. })));
    let mut bytes = 0;
    while !matches!(ops.pop(), Some(Op::ReceiveStop { .. })) {
        played.channel.on_received(&[0; 10_000], &played.pool);
        bytes += 10_000;
        assert!(bytes < 100_000, "it takes all");
        assert!(played.channel.next(&played.pool, &mut played.names, &mut ops).is_none());
    }
}

#[test]
fn what_is_no_handshake_is_told_and_answered_with_an_alert() {
    let mut played = Played::new();
    let (mut ops, frame) = (Vec::new(), [0, 0, 0, 20, 0, 18, 0, 3, 0, 0, 0, 1]);
    played.channel.on_received(&frame, &played.pool);
    assert!(played.channel.next(&played.pool, &mut played.names, &mut ops).is_none());
    let Some(Op::<()>::ComputeAside { token, work }) = ops.pop() else { panic!("no handshake") };
    played.names.ended(token).expect("it was under way");
    played.channel.on_computed(Ok(work.run()), &played.pool);
    assert!(
        played.channel.next(&played.pool, &mut played.names, &mut ops).is_none(),
        "first the alert"
    );
    let Some(Op::Send { chunks, .. }) = ops.first() else { panic!("no alert") };
    assert!(matches!(&chunks[0], Chunk::Bytes(bytes) if bytes.starts_with(&[21, 3])));
    played.channel.on_sent();
    played.run(Vec::new());
    assert!(played.end.is_some_and(|end| end.contains("security.protocol")));
}

#[test]
fn a_kernel_with_tls_takes_over_at_the_first_large_answer_and_is_given_each_new_key() {
    for (version, suites, is_taken) in [
        ("TLSv1.3", &["TLS_AES_128_GCM_SHA256"][..], true),
        ("TLSv1.3", &["TLS_AES_256_GCM_SHA384"], true),
        ("TLSv1.3", &["TLS_CHACHA20_POLY1305_SHA256"], false),
        ("TLSv1.2", &[], true),
    ] {
        let mut played = Played::with(channel_of(version, suites).offloading(Some(1000)));
        played.deliver(1 << 20);
        for length in [10, 1_000_000, 20, 1_000_000] {
            let file = Chunk::File { file: FileRef::new(1, Arc::new(())), position: 0, length };
            let slot = played.connection.expect_reply();
            played.connection.reply(slot, vec![file]);
            played.connected(|connection, ops| assert!(connection.flush(ops)));
            assert!(std::mem::take(&mut played.received) == played.file[..length as usize]);
            assert_eq!(played.client.refresh_traffic_keys().is_ok(), version == "TLSv1.3");
            played.deliver(1 << 20);
        }
        assert_eq!(played.sends.contains(&1_000_000), is_taken, "{suites:?}: {:?}", played.sends);
    }
}

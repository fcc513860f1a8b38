//! Measures the system calls and CPU time of a driver alone, per message or byte. The client runs
//! in a separate process.
//!
//! Usage: `drive MODE BACKEND [key=value …]`. The modes are:
//!
//! - `echo connections=N rounds=N bytes=N`: in each round, every connection sends one message and
//!   receives it back.
//! - `sink frame=N frames=N dir=PATH`: the server writes length-prefixed frames to a circular file
//!   of 256 MiB, or discards them without `dir`, and acknowledges each.
//! - `source frame=N frames=N dir=PATH`: the server responds to each 4-byte request with a file
//!   range.
//! - `message rounds=N`: two shards send a message back and forth.
//!
//! The other keys are `inline` (the largest inline write, in bytes), `buffer` (the size of a pooled
//! receive buffer), `wait` and `batch` (the minimum wait in µs and completions), `sndbuf` and
//! `rcvbuf` (SO_SNDBUF and SO_RCVBUF), `deadline` (the timeout of each turn, in ms) and `policy`
//! (auto, inline or ring).

#![allow(clippy::cast_precision_loss, reason = "figures for people to read")]
#![allow(clippy::wildcard_enum_match_arm, reason = "what does not belong to the mode is a bug")]

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use bytes::Bytes;
use millrace_io::{BufferPool, Chunk, Completion, FileRef, Op, OpenMode, ShardId, SocketId, Token};
use millrace_uring::{AppendPolicy, Backend, Driver, DriverConfig, Mesh, start_shards, sys};

type Options = BTreeMap<String, String>;

fn number(options: &Options, key: &str, default: u64) -> u64 {
    options.get(key).map_or(default, |text| text.parse().expect("a number"))
}

fn main() {
    let mut args = std::env::args().skip(1);
    let mode = args.next().expect("a mode: echo, sink, source, message");
    let backend_or_address = args.next().expect("a backend: auto, uring, epoll");
    let options: Options = args
        .filter_map(|arg| {
            arg.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned()))
        })
        .collect();

    // The server starts this program again as its client, and passes its address.
    if let Some(mode) = mode.strip_prefix("client-") {
        client(mode, backend_or_address.parse().expect("an address"), &options);
        return;
    }

    let backend: Backend = backend_or_address.parse().expect("a backend");
    let mut config = DriverConfig {
        backend,
        pin_cpus: vec![0, 1],
        inline_write_bytes_max: usize::try_from(number(&options, "inline", 1 << 20)).expect("fits"),
        receive_buffer_bytes: u32::try_from(number(&options, "buffer", 65536)).expect("fits"),
        batch_wait_us: u32::try_from(number(&options, "wait", 0)).expect("fits"),
        send_buffer_bytes: options.get("sndbuf").map(|text| text.parse().expect("a number")),
        socket_receive_buffer_bytes: options
            .get("rcvbuf")
            .map(|text| text.parse().expect("a number")),
        batch_completions: u16::try_from(number(&options, "batch", 16)).expect("fits"),
        ..DriverConfig::default()
    };
    config.append_policy = match options.get("policy").map(String::as_str) {
        Some("inline") => AppendPolicy::Inline,
        Some("ring") => AppendPolicy::Ring,
        _ => AppendPolicy::Auto,
    };

    if mode == "message" {
        exchange_messages(config, number(&options, "rounds", 200_000));
        return;
    }
    serve(&mode, &config, &options);
}

/// One connection of the server.
struct Peer {
    /// The part of the current frame that arrived in pooled buffers.
    partial: Vec<u8>,
    frame_bytes: usize,
    /// The number of frames to acknowledge once the send in flight has completed.
    owed: usize,
    sending: bool,
}

struct Server<'a> {
    mode: &'a str,
    ops: Vec<Op<u64>>,
    peers: BTreeMap<SocketId, Peer>,
    pool: BufferPool,
    file: Option<FileRef>,
    position: u64,
    seq: u32,
    writing: BTreeMap<u32, SocketId>,
    frame: u32,
    messages: u64,
}

const CIRCLE_BYTES: u64 = 256 << 20;
/// The bytes that precede each file range in `source` mode.
const RESPONSE_HEADER_BYTES: usize = 64;

/// Serves a client in a child process until it disconnects, and prints the cost per message.
fn serve(mode: &str, config: &DriverConfig, options: &Options) {
    let mut mesh = Mesh::new(config).expect("a mesh");
    println!("{}", mesh.report().reason);
    let resources = mesh.take_shard_resources().remove(0);
    let mut driver: Driver<u64> = resources.into_driver().expect("a driver");
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let (_, addr) = driver.listen(any).expect("listens");

    let mut server = Server {
        mode,
        ops: Vec::new(),
        peers: BTreeMap::new(),
        pool: BufferPool::new(64 << 20),
        file: options.get("dir").map(|dir| fill_file(&mut driver, dir)),
        position: 0,
        seq: 0,
        writing: BTreeMap::new(),
        frame: u32::try_from(number(options, "frame", 65536)).expect("fits"),
        messages: 0,
    };

    let mut child = Command::new(std::env::current_exe().expect("a path"))
        .arg(format!("client-{mode}"))
        .arg(addr.to_string())
        .args(options.iter().map(|(key, value)| format!("{key}={value}")))
        .stdin(Stdio::null())
        .spawn()
        .expect("a client");

    let connections = number(options, "connections", 1);
    let deadline_ms = number(options, "deadline", 0);
    let mut closed = 0;
    let mut completions = Vec::new();
    let mut start = None;
    while closed < connections {
        let deadline = (deadline_ms > 0).then(|| sys::mono().plus_ms(deadline_ms));
        driver.turn(&mut server.ops, deadline, &mut completions);
        if start.is_none() && server.messages > 0 {
            start = Some((sys::mono(), sys::usage(), driver.counters().values()));
        }
        for completion in completions.drain(..) {
            closed += u64::from(server.on_completion(completion));
        }
    }

    let (started, usage_before, counters_before) = start.expect("something came");
    let end = sys::mono();
    let usage_after = sys::usage();
    child.wait().expect("the client ends");
    let spent = driver.counters().values().since(&counters_before);
    let cpu_ns =
        usage_after.user_ns + usage_after.system_ns - usage_before.user_ns - usage_before.system_ns;
    let bytes = (spent.recv_bytes + spent.send_bytes + spent.sendfile_bytes).max(1);
    let messages = server.messages;
    let wall = end.since(started);

    println!(
        "{mode} {} {options:?}: {messages} messages, {:.3} calls, {:.3} enters, {:.2} CPU µs per \
         message; {:.3} CPU-s/GB; {:.0} messages/s, {:.2} GB/s",
        driver.backend_name(),
        spent.syscalls() as f64 / messages as f64,
        spent.enters as f64 / messages as f64,
        cpu_ns as f64 / 1e3 / messages as f64,
        cpu_ns as f64 / bytes as f64,
        messages as f64 / wall as f64 * 1e9,
        bytes as f64 / wall as f64,
    );
    let counts: Vec<_> = spent.iter().filter(|(_, value)| *value > 0).collect();
    println!("  {counts:?}");
}

/// Creates the circular file, with 8 MiB more for the ranges that begin near its end.
fn fill_file(driver: &mut Driver<u64>, dir: &str) -> FileRef {
    let path = PathBuf::from(dir).join("drive.log");
    let token = Token { owner: 0, seq: 0 };
    let mut ops = vec![Op::Open { token, path, mode: OpenMode::Create }];
    let mut completions = Vec::new();
    let file = loop {
        driver.turn(&mut ops, None, &mut completions);
        if let Some(Completion::Opened { result, .. }) = completions.pop() {
            break result.expect("opens").0;
        }
    };

    let chunk = Bytes::from(vec![7; 1 << 20]);
    for position in (0..CIRCLE_BYTES + (8 << 20)).step_by(1 << 20) {
        let file = file.clone();
        let chunks = vec![chunk.clone()];
        ops.push(Op::Write { token, file, position, chunks });
        while completions.is_empty() {
            driver.turn(&mut ops, None, &mut completions);
        }
        completions.clear();
    }
    file
}

impl Server<'_> {
    /// Handles a completion. Returns whether a connection was closed.
    fn on_completion(&mut self, completion: Completion<u64>) -> bool {
        match completion {
            Completion::Accepted { socket, .. } => {
                let peer = Peer { partial: Vec::new(), frame_bytes: 0, owed: 0, sending: false };
                self.peers.insert(socket, peer);
                self.ops.push(Op::Receive { socket });
            }
            Completion::Received { socket, data } => self.on_received(socket, data),
            Completion::Filled { socket, buffer } => {
                let frame_bytes = self.peers[&socket].frame_bytes;
                let whole = buffer.freeze();
                self.on_frame(socket, whole.slice(..frame_bytes));
                self.parse_frames(socket, &whole.slice(frame_bytes..));
            }
            Completion::Wrote { token, result, .. } => {
                result.expect("writes");
                let socket = self.writing.remove(&token.seq).expect("was written");
                self.respond(socket);
            }
            Completion::Sent { socket } => {
                if let Some(peer) = self.peers.get_mut(&socket) {
                    peer.sending = false;
                }
                self.flush(socket);
            }
            Completion::Closed { socket, .. } => {
                self.peers.remove(&socket);
                self.ops.push(Op::Close { socket });
                return true;
            }
            other => panic!("unexpected {other:?}"),
        }
        false
    }

    fn on_received(&mut self, socket: SocketId, data: Bytes) {
        match self.mode {
            "echo" => {
                self.messages += 1;
                self.ops.push(Op::Send { socket, chunks: vec![Chunk::Bytes(data)] });
            }
            "source" => {
                // Each request has four bytes, whose content is ignored.
                for _ in 0..data.len() / 4 {
                    self.messages += 1;
                    self.respond(socket);
                }
            }
            _ => {
                let peer = self.peers.get_mut(&socket).expect("accepted");
                // The sink continues the frame that the previous receive left incomplete.
                let mut stream = std::mem::take(&mut peer.partial);
                stream.extend_from_slice(&data);
                self.parse_frames(socket, &stream);
            }
        }
    }

    /// Parses the start of a frame, and any frames after it, in `sink` mode.
    fn parse_frames(&mut self, socket: SocketId, mut stream: &[u8]) {
        while stream.len() >= 4 {
            let frame_bytes = u32::from_be_bytes(stream[..4].try_into().expect("four")) as usize;
            let head = &stream[4..];
            if head.len() >= frame_bytes {
                self.on_frame(socket, Bytes::copy_from_slice(&head[..frame_bytes]));
                stream = &head[frame_bytes..];
                continue;
            }

            // The four extra bytes let the same read take the next frame's length.
            let mut buffer = self.pool.take(frame_bytes + 4);
            buffer.as_mut_vec().extend_from_slice(head);
            let bytes_min = frame_bytes - head.len();
            self.peers.get_mut(&socket).expect("accepted").frame_bytes = frame_bytes;
            let bytes_max = bytes_min + 4;
            self.ops.push(Op::ReceiveInto { socket, buffer, bytes_min, bytes_max });
            return;
        }

        self.peers.get_mut(&socket).expect("accepted").partial = stream.to_vec();
        self.ops.push(Op::Receive { socket });
    }

    /// Acknowledges a frame, after writing it to the circular file if there is one.
    fn on_frame(&mut self, socket: SocketId, frame: Bytes) {
        self.messages += 1;
        let Some(file) = &self.file else {
            self.respond(socket);
            return;
        };

        let length = frame.len() as u64;
        if self.position + length > CIRCLE_BYTES {
            self.position = 0;
        }

        self.seq = self.seq.wrapping_add(1);
        self.writing.insert(self.seq, socket);
        let token = Token { owner: 0, seq: self.seq };
        let file = file.clone();
        let position = self.position;
        let chunks = vec![frame];
        self.ops.push(Op::Write { token, file, position, chunks });
        self.position += length;
    }

    fn respond(&mut self, socket: SocketId) {
        if let Some(peer) = self.peers.get_mut(&socket) {
            peer.owed += 1;
        }
        self.flush(socket);
    }

    /// Sends the responses that a connection is owed, unless a send is in flight.
    fn flush(&mut self, socket: SocketId) {
        let Some(peer) = self.peers.get_mut(&socket) else { return };
        if peer.sending || peer.owed == 0 {
            return;
        }

        peer.sending = true;
        let owed = std::mem::take(&mut peer.owed);
        let mut chunks = Vec::new();
        if self.mode == "source" {
            for _ in 0..owed {
                let position = self.position;
                self.position = (self.position + u64::from(self.frame)) % CIRCLE_BYTES;
                let file = self.file.clone().expect("source needs dir=");
                chunks.push(Chunk::Bytes(Bytes::from_static(&[0; RESPONSE_HEADER_BYTES])));
                chunks.push(Chunk::File { file, position, length: self.frame });
            }
        } else {
            // Each acknowledgement has four bytes.
            chunks.push(Chunk::Bytes(Bytes::from(vec![0; 4 * owed])));
        }
        self.ops.push(Op::Send { socket, chunks });
    }
}

/// The number of frames that a client keeps in flight.
const WINDOW: u64 = 5;

fn client(mode: &str, addr: SocketAddr, options: &Options) {
    // The client uses a separate CPU if there is one.
    let _ = sys::pin_thread(1);
    let connections = number(options, "connections", 1);
    let mut streams: Vec<TcpStream> =
        (0..connections).map(|_| TcpStream::connect(addr).expect("connects")).collect();
    for stream in &streams {
        stream.set_nodelay(true).expect("a TCP socket");
    }

    let frame = number(options, "frame", 65536);
    let frames = number(options, "frames", 20_000);
    match mode {
        "echo" => {
            let bytes = usize::try_from(number(options, "bytes", 100)).expect("fits");
            let mut message = vec![1; bytes];
            for _ in 0..number(options, "rounds", 20_000) {
                for stream in &mut streams {
                    stream.write_all(&message).expect("sends");
                }
                for stream in &mut streams {
                    stream.read_exact(&mut message).expect("is answered");
                }
            }
        }
        "sink" => {
            let length = u32::try_from(frame).expect("fits").to_be_bytes();
            let mut wire = length.to_vec();
            wire.resize(4 + usize::try_from(frame).expect("fits"), 7);

            let stream = &mut streams[0];
            let mut ack = [0; 4];
            for sent in 0..frames {
                if sent >= WINDOW {
                    stream.read_exact(&mut ack).expect("is answered");
                }
                stream.write_all(&wire).expect("sends");
            }
            for _ in 0..WINDOW.min(frames) {
                stream.read_exact(&mut ack).expect("is answered");
            }
        }
        // In `source` mode, each response is followed by another 4-byte request.
        _ => {
            let stream = &mut streams[0];
            let reply = usize::try_from(frame).expect("fits") + RESPONSE_HEADER_BYTES;
            for _ in 0..WINDOW {
                stream.write_all(&[0; 4]).expect("sends");
            }

            for _ in 0..frames {
                let mut rest = reply;
                while rest > 0 {
                    let count = sys::receive_discard(stream.as_fd(), rest).expect("is answered");
                    assert!(count > 0, "the server closed");
                    rest -= count;
                }
                stream.write_all(&[0; 4]).expect("sends");
            }
        }
    }
}

/// Passes one message back and forth between two shards, and prints the cost per hop.
fn exchange_messages(config: DriverConfig, rounds: u64) {
    let config = DriverConfig { shards: 2, ..config };
    let start = sys::mono();
    let running = start_shards(&config, |shard| {
        move |mut driver: Driver<u64>| {
            let mut ops = Vec::new();
            let mut completions = Vec::new();
            if shard == ShardId(0) {
                ops.push(Op::MessageBatch { to: ShardId(1), message_batch: 0 });
            }

            let mut count = 0;
            while count < rounds {
                driver.turn(&mut ops, None, &mut completions);
                for completion in completions.drain(..) {
                    let Completion::MessageBatch { from, message_batch } = completion else {
                        panic!("unexpected {completion:?}");
                    };
                    count += 1;
                    ops.push(Op::MessageBatch { to: from, message_batch: message_batch + 1 });
                }
            }
            // This turn sends the last message without waiting.
            driver.turn(&mut ops, Some(sys::mono()), &mut completions);
        }
    })
    .expect("starts");

    println!("{}", running.report().reason);
    let counters = running.counters().to_vec();
    running.join().expect("ends");

    let spent = counters[0].values().plus(&counters[1].values());
    let hops = rounds * 2;
    let wall = sys::mono().since(start);
    println!(
        "message: {:.2} µs, {:.2} calls, {:.2} wake-ups per hop",
        wall as f64 / 1e3 / hops as f64,
        spent.syscalls() as f64 / hops as f64,
        spent.wakes_sent as f64 / hops as f64,
    );
}

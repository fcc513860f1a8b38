//! A stress test. Many clients send, stall, disconnect and reset at random, while the server
//! pauses, resumes and closes at random. Every client that stays connected must receive every byte,
//! and nothing may leak.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::OnceLock;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use millrace_io::{Chunk, Completion, FileRef, Op, OpenMode, SocketId};
use millrace_uring::{Backend, DriverConfig};

use super::rig::{Rig, TIMEOUT_MS, config, pattern};
use super::sockets::{Framer, framed};

const CLIENTS: u64 = 24;
const FILE_BYTES: usize = 700_000;

/// Returns the contents of the server's file.
fn content() -> &'static [u8] {
    static CONTENT: OnceLock<Vec<u8>> = OnceLock::new();
    CONTENT.get_or_init(|| pattern(FILE_BYTES, 42))
}

struct Rng(u64);

impl Rng {
    /// Advances the xorshift generator, and returns a number below `below`.
    fn next_below(&mut self, below: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % below
    }
}

/// Returns a request and its expected response. Nine bytes that start with 1 request a file range,
/// and anything else is echoed.
fn request(rng: &mut Rng) -> (Vec<u8>, Vec<u8>) {
    let length =
        [0, 1, 100, 3_000, 20_000, 150_000][usize::try_from(rng.next_below(6)).expect("small")];
    if rng.next_below(3) == 0 {
        let position = u32::try_from(rng.next_below(200_000)).expect("small");
        let length = u32::try_from(length * 3).expect("small");
        let mut request = vec![1];
        request.extend_from_slice(&position.to_be_bytes());
        request.extend_from_slice(&length.to_be_bytes());
        let range = position as usize..(position + length) as usize;
        let response = content()[range].to_vec();
        return (request, response);
    }

    let mut echo = pattern(length, rng.next_below(1000) + 1);
    // The leading zero keeps the frame from being taken for a request of a file range.
    echo.insert(0, 0);
    (echo.clone(), echo)
}

/// Returns whether the client stayed connected to the end with correct responses.
fn client(addr: SocketAddr, seed: u64) -> bool {
    let mut rng = Rng(seed | 1);
    let leaves = rng.next_below(3) == 0;
    let mut stream = TcpStream::connect(addr).expect("connects");
    stream.set_nodelay(true).expect("a TCP socket");
    stream.set_read_timeout(Some(Duration::from_millis(TIMEOUT_MS))).expect("not zero");

    let rounds = 4 + rng.next_below(12);
    for round in 0..rounds {
        let requests: Vec<_> = (0..=rng.next_below(4)).map(|_| request(&mut rng)).collect();
        let wire = framed(&requests.iter().map(|(query, _)| query.clone()).collect::<Vec<_>>());
        let mut rest = &wire[..];
        let mut reader = stream.try_clone().expect("clones");
        let responses: Vec<_> = requests.into_iter().map(|(_, response)| response).collect();

        let read = thread::spawn(move || {
            for response in framed(&responses).chunks(50_000) {
                let mut actual = vec![0; response.len()];
                if reader.read_exact(&mut actual).is_err() {
                    return false;
                }
                assert!(actual == response, "wrong bytes");
            }
            true
        });

        while !rest.is_empty() {
            let length = usize::try_from(1 + rng.next_below(rest.len() as u64)).expect("small");
            if stream.write_all(&rest[..length]).is_err() {
                break;
            }
            rest = &rest[length..];
            if leaves && round > 2 && rng.next_below(4) == 0 {
                if rng.next_below(2) == 0 {
                    // With a linger time of zero, closing sends a reset.
                    let linger = Some(Duration::ZERO);
                    socket2::SockRef::from(&stream).set_linger(linger).expect("sets");
                }
                let _ = stream.shutdown(std::net::Shutdown::Both);
                let _ = read.join();
                return false;
            }
        }

        if !read.join().expect("right bytes") {
            return false;
        }
    }
    true
}

struct Conn {
    framer: Framer,
    sending: bool,
    outbox: Vec<Chunk>,
    /// The server closes the connection after this many frames.
    frames_max: usize,
}

impl Conn {
    /// Queues a response to each frame. A frame that starts with 1 has the position and the length
    /// of a file range, and any other is echoed.
    fn respond(&mut self, file: &FileRef) {
        for frame in std::mem::take(&mut self.framer.frames) {
            self.frames_max = self.frames_max.saturating_sub(1);
            if frame.first() == Some(&1) {
                let field = |at: usize| {
                    u32::from_be_bytes(frame[at..at + 4].try_into().expect("four bytes"))
                };
                let position = u64::from(field(1));
                let length = field(5);
                self.outbox.push(Chunk::Bytes(Bytes::copy_from_slice(&length.to_be_bytes())));
                self.outbox.push(Chunk::File { file: file.clone(), position, length });
            } else {
                self.outbox.push(Chunk::Bytes(framed(&[frame]).into()));
            }
        }
    }
}

pub(crate) fn connection_storm_leaks_no_socket(backend: Backend) {
    for seed in 1..=4 {
        storm(backend, seed);
    }
}

/// Serves concurrent clients while both sides close connections, and receives pause, at random.
fn storm(backend: Backend, seed: u64) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut rig = Rig::with(&DriverConfig {
        receive_buffer_bytes: 8192,
        receive_buffer_count: 16,
        send_buffer_bytes: Some(32 * 1024),
        ..config(backend)
    });
    let (file, _) = rig.open(dir.path().join("log"), OpenMode::Create);
    assert_eq!(rig.write(&file, 0, vec![Bytes::from_static(content())]), Ok(()));

    let addr = rig.listen();
    let clients: Vec<_> = (0..CLIENTS)
        .map(|index| thread::spawn(move || client(addr, seed * 1000 + index * 7919)))
        .collect();

    let mut rng = Rng(seed);
    let mut conns: BTreeMap<SocketId, Conn> = BTreeMap::new();
    let mut paused: Vec<SocketId> = Vec::new();
    let mut ended = 0;
    let mut closed_by_server = 0;
    while ended < CLIENTS {
        for socket in paused.drain(..) {
            rig.ops.push(Op::Receive { socket });
        }
        match rig.next() {
            Completion::Accepted { socket, .. } => {
                let frames_max = if rng.next_below(6) == 0 { 5 } else { usize::MAX };
                let framer = Framer::new(socket, 4000);
                let conn = Conn { framer, sending: false, outbox: Vec::new(), frames_max };
                conns.insert(socket, conn);
                rig.ops.push(Op::Receive { socket });
            }
            Completion::Sent { socket } => {
                conns.get_mut(&socket).expect("not after Close").sending = false;
                send(&mut rig, &mut conns, socket);
            }
            Completion::Closed { socket, .. } => {
                conns.remove(&socket).expect("not after Close");
                rig.ops.push(Op::Close { socket });
                // The end of the stream and a failed send may be reported in the same turn.
                rig.inbox.retain(|other| socket_of(other) != Some(socket));
                ended += 1;
            }
            completion @ (Completion::Received { socket, .. }
            | Completion::Filled { socket, .. }) => {
                let conn = conns.get_mut(&socket).expect("not after Close");
                let op = conn.framer.on_completion(completion);
                if op.is_none() && rng.next_below(4) == 0 {
                    rig.ops.push(Op::ReceiveStop { socket });
                    paused.push(socket);
                }
                rig.ops.extend(op);

                conn.respond(&file);
                if conn.frames_max == 0 {
                    conns.remove(&socket);
                    rig.ops.push(Op::Close { socket });
                    // Completions from the current turn may still refer to the socket.
                    rig.inbox.retain(|other| socket_of(other) != Some(socket));
                    ended += 1;
                    closed_by_server += 1;
                    continue;
                }
                send(&mut rig, &mut conns, socket);
            }
            other => panic!("unexpected {other:?}"),
        }
    }

    let stayed =
        clients.into_iter().map(|client| client.join().expect("right bytes")).filter(|ok| *ok);
    let stayed = stayed.count() as u64;
    assert!(
        stayed > 0 && stayed + closed_by_server <= CLIENTS,
        "{stayed} stayed, {closed_by_server} cut off"
    );

    rig.await_no_sockets();
}

fn socket_of(completion: &Completion<u64>) -> Option<SocketId> {
    match completion {
        Completion::Received { socket, .. }
        | Completion::Filled { socket, .. }
        | Completion::Sent { socket }
        | Completion::Closed { socket, .. } => Some(*socket),
        _ => None,
    }
}

fn send(rig: &mut Rig, conns: &mut BTreeMap<SocketId, Conn>, socket: SocketId) {
    let conn = conns.get_mut(&socket).expect("it is open");
    if !conn.sending && !conn.outbox.is_empty() {
        conn.sending = true;
        rig.ops.push(Op::Send { socket, chunks: std::mem::take(&mut conn.outbox) });
    }
}

//! Counts what common traffic costs: allocations, system calls and buffered bytes.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::io::{Read as _, Write as _};

use bytes::Bytes;
use millrace_io::{Chunk, Completion, Op, OpenMode};
use millrace_uring::{Backend, DriverConfig, sys};

use super::rig::{Rig, TIMEOUT_MS, config, pattern};

thread_local! {
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: the system's allocator does all the work.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: the caller upholds the same requirements.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, address: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the same requirements.
        unsafe { System.dealloc(address, layout) }
    }
}

pub(crate) fn steady_traffic_does_not_allocate(backend: Backend) {
    for (connections, length) in [(1, 300), (1, 16_000), (3, 300)] {
        let mut rig = Rig::new(backend);
        let addr = rig.listen();
        let mut clients: Vec<_> = (0..connections).map(|_| rig.connect(addr)).collect();
        rig.ops.extend(clients.iter().map(|(_, socket)| Op::Receive { socket: *socket }));

        let mut message = vec![0; length];
        let mut completions = Vec::new();
        let deadline = sys::mono().plus_ms(TIMEOUT_MS);
        let mut allocations = 0;
        for _ in 0..1000 {
            for (client, _) in &mut clients {
                client.write_all(&message).expect("sends");
            }

            let mut sent = 0;
            while sent < connections {
                let before = ALLOCATIONS.get();
                assert!(
                    rig.driver.turn(&mut rig.ops, Some(deadline), &mut completions).mono < deadline
                );
                allocations += ALLOCATIONS.get() - before;
                for completion in completions.drain(..) {
                    if let Completion::Received { socket, data } = completion {
                        rig.ops.push(Op::Send { socket, chunks: vec![Chunk::Bytes(data)] });
                    } else {
                        sent += 1;
                    }
                }
            }

            for (client, _) in &mut clients {
                client.read_exact(&mut message).expect("reads");
            }
        }

        assert!(allocations < 50, "{allocations} allocations are too many for the first buffers");
    }
}

pub(crate) fn small_file_ranges_leave_in_one_send(backend: Backend) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut rig = Rig::with(&DriverConfig { send_buffer_bytes: Some(8192), ..config(backend) });
    let (file, _) = rig.open(dir.path().join("log"), OpenMode::Create);
    let content = Bytes::from(pattern(120_000, 1));
    assert_eq!(rig.write(&file, 0, vec![content.clone()]), Ok(()));

    let addr = rig.listen();
    let (mut client, socket) = rig.connect(addr);
    let expected = [&content[..1200], &content[..]].concat();
    let mut received = vec![0; expected.len()];
    let reader = std::thread::spawn(move || client.read_exact(&mut received).map(|()| received));

    // This sends the first 12 * `step` bytes, as 12 file ranges with three bytes after each.
    let mut send = |step: u32| {
        let part = |index: u32| {
            let end = ((index + 1) * step) as usize;
            let file = file.clone();
            let position = u64::from(index * step);
            [
                Chunk::File { file, position, length: step - 3 },
                Chunk::Bytes(content.slice(end - 3..end)),
            ]
        };
        rig.ops.push(Op::Send { socket, chunks: (0..12).flat_map(part).collect() });
        rig.sent(socket);
        rig.driver.counters().values()
    };

    let counters = send(100);
    assert_eq!((counters.send_calls, counters.sendfile_calls), (1, 0));

    // This exceeds the socket's buffer, so the send resumes in the middle of a range.
    send(10_000);
    assert!(reader.join().expect("the reader does not panic").expect("reads") == expected);
}

/// A multishot receive reads for as long as there are buffers, which starves other connections
/// (<https://github.com/axboe/liburing/issues/1043>).
pub(crate) fn a_flooding_connection_is_read_only_as_fast_as_it_is_delivered(backend: Backend) {
    const BUFFER_BYTES: u32 = 4096;
    let mut rig =
        Rig::with(&DriverConfig { receive_buffer_bytes: BUFFER_BYTES, ..config(backend) });
    let addr = rig.listen();
    let (mut client, socket) = rig.connect(addr);
    client.set_nonblocking(true).expect("a socket");
    rig.ops.push(Op::Receive { socket });

    let flood = vec![0; 1 << 16];
    let mut delivered = 0;
    for _ in 0..500 {
        while client.write(&flood).is_ok() {}
        let Completion::Received { data, .. } = rig.next() else { panic!("data was expected") };
        delivered += data.len() as u64;
        let buffered = rig.driver.counters().recv_bytes.value() - delivered;
        assert!(buffered <= 32 * u64::from(BUFFER_BYTES), "{buffered} bytes are buffered");
    }
}

pub(crate) fn every_distant_deadline_ends_its_wait(backend: Backend) {
    let mut rig = Rig::new(backend);
    for _ in 0..3 {
        let deadline = sys::mono().plus_ms(30);
        while rig.driver.turn(&mut rig.ops, Some(deadline), &mut Vec::new()).mono < deadline {}
    }
    assert!(rig.driver.counters().turns.value() <= 12, "an expired alarm makes the shard spin");
}

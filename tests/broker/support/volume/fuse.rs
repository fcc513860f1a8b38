//! Serves a disk as a FUSE filesystem whose root is a single file. See fuse(4) and `linux/fuse.h`.

use std::fs::File;
use std::io::{IoSlice, Write};
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use bytes::{Buf, BufMut};
use rustix::io::{Errno, Result};

use super::disk::Disk;
use crate::support::run;

pub(super) const REQUEST_BYTES_MAX: u32 = 128 << 10;
const IN_FLIGHT_MAX: u16 = 256;
/// The mode of a regular file that only its owner can use.
const MODE: u32 = 0o100_600;

const REQUEST_HEADER_BYTES: usize = 40;
const RESPONSE_HEADER_BYTES: usize = 16;
const WRITE_HEADER_BYTES: usize = 40;

const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const FSYNC: u32 = 20;
const INIT: u32 = 26;

struct Response {
    request_id: u64,
    due: Instant,
    result: Result<Vec<u8>>,
}

/// Mounts `disk` at the new file `path`, and serves it in the background until it is unmounted.
pub(super) fn serve(disk: Arc<Mutex<Disk>>, path: &Path) {
    let kernel = File::options().read(true).write(true).open("/dev/fuse").unwrap();
    let options = format!("fd=0,rootmode={MODE:o},user_id=0,group_id=0");
    File::create_new(path).unwrap();
    run(Command::new("mount")
        .args(["--internal-only", "--no-mtab", "--no-canonicalize", "-t", "fuse", "-o", &options])
        .arg("disk")
        .arg(path)
        .stdin(kernel.try_clone().unwrap()));

    let (sender, responses) = sync_channel(IN_FLIGHT_MAX.into());
    let requests = kernel.try_clone().unwrap();
    std::thread::spawn(move || receive(&requests, &disk, &sender));
    std::thread::spawn(move || {
        for response in responses {
            respond(&kernel, response);
        }
    });
}

fn receive(kernel: &File, disk: &Mutex<Disk>, responses: &SyncSender<Response>) {
    let mut buffer = vec![0; 2 * REQUEST_BYTES_MAX as usize];
    while let Ok(length) = rustix::io::retry_on_intr(|| rustix::io::read(kernel, &mut buffer[..])) {
        let (mut header, body) = buffer[..length].split_at(REQUEST_HEADER_BYTES);
        let _length = header.get_u32_ne();
        let opcode = header.get_u32_ne();
        let request_id = header.get_u64_ne();

        let mut disk = disk.lock().unwrap();
        let result = execute(&mut disk, opcode, body);
        let due = disk.completion_time();
        drop(disk);
        responses.send(Response { request_id, due, result }).unwrap();
    }
}

fn respond(mut kernel: &File, response: Response) {
    let (error, body) = match response.result {
        Ok(body) => (0, body),
        Err(errno) => (-errno.raw_os_error(), Vec::new()),
    };
    let mut header = Vec::new();
    header.put_u32_ne(u32::try_from(RESPONSE_HEADER_BYTES + body.len()).unwrap());
    header.put_i32_ne(error);
    header.put_u64_ne(response.request_id);

    std::thread::sleep(response.due.saturating_duration_since(Instant::now()));
    // The kernel rejects the response to a request that was aborted or that expects none.
    let _ = kernel.write_vectored(&[IoSlice::new(&header), IoSlice::new(&body)]);
}

fn execute(disk: &mut Disk, opcode: u32, body: &[u8]) -> Result<Vec<u8>> {
    match opcode {
        INIT => Ok(init_response()),
        GETATTR => Ok(attributes_response(disk.size())),
        OPEN => Ok(open_response()),
        READ => {
            let (position, length) = requested_range(body);
            disk.read(position, length as usize)
        }
        WRITE => {
            let (position, length) = requested_range(body);
            disk.write(position, &body[WRITE_HEADER_BYTES..])?;
            Ok([length.to_ne_bytes(), [0; 4]].concat())
        }
        FSYNC => disk.flush().map(|()| Vec::new()),
        _ => Err(Errno::NOSYS),
    }
}

/// Decodes the position and the length in `fuse_read_in` or `fuse_write_in`.
fn requested_range(mut body: &[u8]) -> (u64, u32) {
    let _handle = body.get_u64_ne();
    (body.get_u64_ne(), body.get_u32_ne())
}

/// Encodes `fuse_init_out` of version 7.22, the first with concurrent direct I/O.
fn init_response() -> Vec<u8> {
    const ASYNC_DIO: u32 = 1 << 15;
    let mut body = Vec::new();
    body.put_u32_ne(7);
    body.put_u32_ne(22);
    body.put_u32_ne(0); // max_readahead
    body.put_u32_ne(ASYNC_DIO);
    body.put_u16_ne(IN_FLIGHT_MAX); // max_background
    body.put_u16_ne(IN_FLIGHT_MAX); // congestion_threshold
    body.put_u32_ne(REQUEST_BYTES_MAX);
    body
}

/// Encodes `fuse_attr_out`.
fn attributes_response(size: u64) -> Vec<u8> {
    let mut body = Vec::new();
    body.put_u64_ne(86_400); // attr_valid
    body.put_bytes(0, 8); // attr_valid_nsec, dummy
    body.put_u64_ne(1); // ino
    body.put_u64_ne(size);
    body.put_bytes(0, 44); // blocks, atime, mtime, ctime
    body.put_u32_ne(MODE);
    body.put_u32_ne(1); // nlink
    body.put_bytes(0, 20); // uid, gid, rdev, blksize, flags
    body
}

/// Encodes `fuse_open_out`. The file bypasses the page cache, which would survive a power loss.
fn open_response() -> Vec<u8> {
    const DIRECT_IO: u32 = 1;
    let mut body = Vec::new();
    body.put_u64_ne(0); // fh
    body.put_u32_ne(DIRECT_IO);
    body.put_u32_ne(0); // padding
    body
}

//! Measures the work between a socket and a disk: page allocation, copies, checksums and wake-ups.

use std::hint::black_box;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::time::Instant;

use crc_fast::CrcAlgorithm::Crc32Iscsi;
use millrace_host_checks::MachineSpeed;
use millrace_load::stats::median;

/// The size of the memory to allocate, copy and checksum. It exceeds the CPU's caches.
const BYTES: usize = 64 << 20;
const ROUNDS: usize = 5;
const WAKE_UPS: usize = 2_000;

/// Measures page faults, copying and CRC-32C in bytes per second, and the time to wake a thread.
pub(super) fn measure() -> MachineSpeed {
    let rate = |step: &mut dyn FnMut()| {
        let rates = (0..ROUNDS).map(|_| {
            let started = Instant::now();
            step();
            BYTES as f64 / started.elapsed().as_secs_f64()
        });
        median(&rates.collect::<Vec<_>>())
    };

    let new_pages = rate(&mut || {
        let mut memory = vec![0_u8; BYTES];
        for page_start in (0..BYTES).step_by(millrace_uring::sys::page_bytes()) {
            memory[page_start] = 1;
        }
        black_box(&memory);
    });

    let from = vec![1_u8; BYTES];
    let mut to = vec![2_u8; BYTES];
    let copy = rate(&mut || black_box(&mut to).copy_from_slice(black_box(&from)));
    let checksum = rate(&mut || {
        black_box(crc_fast::checksum(Crc32Iscsi, black_box(&from)));
    });
    MachineSpeed { new_pages, copy, checksum, wake_up_us: wake_up_us().unwrap_or_default() }
}

/// Returns half the median round trip of a byte between two threads that sleep until it arrives.
fn wake_up_us() -> std::io::Result<f64> {
    let (mut near, mut far) = UnixStream::pair()?;
    let echo = std::thread::spawn(move || {
        let mut byte = [0];
        while far.read_exact(&mut byte).is_ok() && far.write_all(&byte).is_ok() {}
    });

    let mut times = Vec::new();
    let mut byte = [0];
    for _ in 0..WAKE_UPS {
        let started = Instant::now();
        near.write_all(&byte)?;
        near.read_exact(&mut byte)?;
        times.push(started.elapsed().as_secs_f64() * 1e6 / 2.0);
    }

    // Closing the socket ends the echo thread.
    drop(near);
    let _ = echo.join();
    Ok(median(&times))
}

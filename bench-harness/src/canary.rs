//! Measures the current speed of the machine itself. These canaries are printed with every result,
//! because a change in them also changes the result.

use std::fs::File;
use std::io::IoSlice;
use std::os::fd::AsFd as _;
use std::path::Path;

use anyhow::Result;
use millrace_load::generator::{self, BatchShape, Pace, ProducePlan, ProduceShape, RunOptions};
use millrace_uring::sys;
use serde::{Deserialize, Serialize};

use crate::baseline::{Files, Kind};
use crate::server::{Placement, Server, Spec};

/// The canary measurements.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Canaries {
    /// The cost of touching new anonymous memory, in CPU-s per GB.
    pub fresh_memory: f64,
    /// The cost of touching the same memory again.
    pub warm_memory: f64,
    /// The cost of writing a new file in 256 KiB calls.
    pub fresh_file: f64,
    /// The cost of overwriting the same file.
    pub warm_file: f64,
    /// The cost of copying 64 MiB in memory.
    pub memcpy: f64,
    /// The median time of a 300-byte round trip with one request in flight.
    pub echo_us: f64,
}

/// The number of bytes that each memory or file canary touches.
const BYTES: usize = 256 << 20;
/// The size of one write.
const WRITE_BYTES: usize = 256 << 10;
/// The size of the copy.
const COPY_BYTES: usize = 64 << 20;
/// The number of round trips.
const ECHOES: u64 = 5_000;

/// Measures all canaries, which takes about a second.
pub fn measure(placement: &Placement) -> Result<Canaries> {
    // One ns per byte equals one second per GB.
    let per_gb = |ns: u64, bytes: usize| ns as f64 / bytes as f64;
    // The memory and the file are each written twice. Only the first pass allocates pages.
    let mut memory: Vec<u8> = Vec::new();
    let fresh_memory = timed(|| {
        memory = vec![0; BYTES];
        touch(&mut memory, 1);
    });
    let warm_memory = timed(|| touch(&mut memory, 2));
    let (from, to) = memory.split_at_mut(BYTES / 2);
    let memcpy = timed(|| to[..COPY_BYTES].copy_from_slice(&from[..COPY_BYTES]));

    let file = tempfile::tempfile_in(&placement.dir)?;
    let fresh_file = write_all(&file, &memory[..WRITE_BYTES])?;
    let warm_file = write_all(&file, &memory[..WRITE_BYTES])?;

    Ok(Canaries {
        fresh_memory: per_gb(fresh_memory, BYTES),
        warm_memory: per_gb(warm_memory, BYTES),
        fresh_file: per_gb(fresh_file, BYTES),
        warm_file: per_gb(warm_file, BYTES),
        memcpy: per_gb(memcpy, COPY_BYTES),
        echo_us: echo_us(placement)?,
    })
}

/// Touches memory in advance, so that the hypervisor has already backed the pages that a run will
/// use.
pub fn warm_up(dir: &Path, bytes: usize) -> Result<()> {
    let file = tempfile::tempfile_in(dir)?;
    let chunk = vec![1; WRITE_BYTES];
    for position in (0..bytes).step_by(WRITE_BYTES) {
        sys::write_vectored_at(file.as_fd(), &[IoSlice::new(&chunk)], position as u64)?;
    }
    Ok(())
}

fn cpu_ns() -> u64 {
    sys::process_cpu_ns(std::process::id()).unwrap_or(0)
}

/// Returns the CPU time of this process during `work`, in ns.
fn timed(work: impl FnOnce()) -> u64 {
    let before = cpu_ns();
    work();
    cpu_ns() - before
}

/// Writes one byte to each page.
fn touch(memory: &mut [u8], value: u8) {
    for byte in memory.iter_mut().step_by(sys::page_bytes()) {
        *byte = std::hint::black_box(value);
    }
}

/// Writes `BYTES` bytes from the start of the file, and returns the CPU time in ns.
fn write_all(file: &File, chunk: &[u8]) -> Result<u64> {
    let before = cpu_ns();
    for position in (0..BYTES).step_by(WRITE_BYTES) {
        sys::write_vectored_at(file.as_fd(), &[IoSlice::new(chunk)], position as u64)?;
    }
    Ok(cpu_ns() - before)
}

/// Returns the median round trip of a small request to a sink that stores nothing.
fn echo_us(placement: &Placement) -> Result<f64> {
    let spec = Spec::epoll_baseline(Kind::Sink, Files::Nowhere);
    let server = Server::start(&spec, placement)?;

    let batch = BatchShape { batch_bytes: 0, record_bytes: 200, records_max: 1 };
    let shape = ProduceShape { topic: "echo".to_owned(), partitions: 1, batch, acks: 1 };
    let mut plan = ProducePlan::new(&shape)?;
    let options = RunOptions { connections: 1, depth: 1, requests: ECHOES, pace: Pace::Closed };

    let outcome = generator::run(server.addr(), &mut plan, options)?;
    Ok(outcome.latency.value_at_quantile(0.5) as f64 / 1000.0)
}

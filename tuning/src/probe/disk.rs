//! Measures the disk without the page cache, using direct I/O from an executor that is pinned to
//! one CPU.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use glommio::io::{DmaFile, OpenOptions};
use glommio::{ExecutorJoinHandle, GlommioError, LocalExecutorBuilder, Placement, spawn_local};
use millrace_host_checks::DiskSpeed;
use millrace_load::rng::Rng;
use millrace_load::stats::median;

/// Streams write and read pieces of this size.
const PIECE_BYTES: u64 = 1 << 20;
const PIECE: usize = 1 << 20;
/// The number of pieces in flight.
const PIECES: u64 = 8;
/// Random reads and synced writes have this size.
const BLOCK_BYTES: u64 = 4096;
const BLOCK: usize = 4096;
/// The number of reads in flight.
const DEPTHS: [u64; 3] = [1, 8, 64];
/// These bound the size of the file. A smaller one gives no useful result.
const FILE_BYTES_MAX: u64 = 512 << 20;
const FILE_BYTES_MIN: u64 = 16 << 20;
/// The steps are the sequential write and read, the random reads at each depth, and the syncs.
pub(super) const STEPS: u64 = 2 + DEPTHS.len() as u64 + 1;
/// A measurement of at least this duration uses the largest file.
const FULL_FILE_MS: u64 = 5_000;

/// Measures the disk with a temporary file in `directory`.
pub(super) fn measure(
    directory: &Path,
    time: Duration,
    on_progress: &mut dyn FnMut(),
) -> Result<DiskSpeed> {
    let free = millrace_uring::sys::fs_info_at(directory)?.bytes_free;
    // The file takes at most a quarter of the free space.
    ensure!(free / 4 >= FILE_BYTES_MIN, "not enough disk space: only {free} bytes are free");
    // The size depends on the time, because a slow disk could not fill a large file.
    let wanted = u64::try_from(time.as_millis())? * FILE_BYTES_MAX / FULL_FILE_MS;
    let bytes = wanted.clamp(FILE_BYTES_MIN, (free / 4).min(FILE_BYTES_MAX));
    let bytes = bytes / PIECE_BYTES * PIECE_BYTES;

    let dir = tempfile::Builder::new().prefix(".millrace-probe-").tempdir_in(directory)?;
    let path = dir.path().join("file");
    // glommio tests whether a disk can be polled by reading a file's first block. With an empty
    // file, that succeeds on any disk, and newer kernels then refuse the first write.
    std::fs::write(&path, noise())?;

    let time = time / u32::try_from(STEPS)?;
    let mut step = |work: Work| {
        let speed = on_executor(&path, bytes, time, work);
        on_progress();
        speed
    };
    let write = step(Work::Write)?;
    let read = step(Work::Read)?;
    let mut reads = Vec::new();
    for depth in DEPTHS {
        reads.push((depth, step(Work::Blocks(depth))?));
    }
    let sync_us = step(Work::Syncs)?;
    Ok(DiskSpeed { write, read, reads, sync_us })
}

/// One step of the measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    Write,
    Read,
    /// Random reads, with this many in flight.
    Blocks(u64),
    Syncs,
}

/// Runs one step on a new executor that is pinned to the last allowed CPU, and returns its figure.
fn on_executor(path: &Path, bytes: u64, time: Duration, work: Work) -> Result<f64> {
    let cpu = millrace_uring::sys::allowed_cpus().last().copied().unwrap_or(0);
    let path = path.to_owned();
    // glommio's errors may not be `Send`, so only their text leaves the executor's thread.
    let run = move || async move {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).dma_open(&path).await;
        let file = Rc::new(file.map_err(|error| error.to_string())?);
        let speed = run_step(&file, bytes, time, work).await.map_err(|error| error.to_string());
        let _ = file.close_rc().await;
        speed
    };

    let builder = LocalExecutorBuilder::new(Placement::Fixed(cpu)).name("probe");
    // The outer error is the executor's, and the inner one is the step's.
    let joined = builder.spawn(run).and_then(ExecutorJoinHandle::join);
    let speed = joined
        .map_err(|error| anyhow!("{error}"))
        .context("direct I/O requires io_uring and 512 KiB of locked memory (see `ulimit -l`)")?;
    speed.map_err(|error| anyhow!(error))
}

type IoResult<T> = std::result::Result<T, GlommioError<()>>;

/// Runs one step on a file of `bytes` bytes, and returns its figure for [`DiskSpeed`].
async fn run_step(file: &Rc<DmaFile>, bytes: u64, time: Duration, work: Work) -> IoResult<f64> {
    match work {
        Work::Write => {
            let noise = Rc::new(noise());
            let started = Instant::now();
            let stream = in_parallel(PIECES, time, |number| {
                let file = Rc::clone(file);
                let noise = Rc::clone(&noise);
                async move {
                    let mut piece = file.alloc_dma_buffer(noise.len());
                    piece.as_bytes_mut().copy_from_slice(&noise);
                    file.write_at(piece, number * PIECE_BYTES % bytes).await.map(drop)
                }
            });
            let pieces = stream.await?;

            // The rest of the file is written too, so that the later steps can read all of it.
            for number in pieces..bytes / PIECE_BYTES {
                let mut piece = file.alloc_dma_buffer(noise.len());
                piece.as_bytes_mut().copy_from_slice(&noise);
                file.write_at(piece, number * PIECE_BYTES).await?;
            }
            file.fdatasync().await?;
            let written = pieces.max(bytes / PIECE_BYTES) * PIECE_BYTES;
            Ok(written as f64 / started.elapsed().as_secs_f64())
        }
        Work::Read => {
            reads(file, PIECES, time, move |number| (number * PIECE_BYTES % bytes, PIECE))
                .await
                .map(|rate| rate * PIECE_BYTES as f64)
        }
        Work::Blocks(depth) => {
            let blocks = bytes / BLOCK_BYTES;
            // A prime stride visits all blocks, each far from the previous one.
            let range_of = move |number: u64| (number * 48_271 % blocks * BLOCK_BYTES, BLOCK);
            reads(file, depth, time, range_of).await
        }
        Work::Syncs => syncs(file, bytes, time).await,
    }
}

/// Returns one piece of incompressible bytes.
fn noise() -> Vec<u8> {
    let mut rng = Rng::new(1);
    (0..PIECE).map(|_| u8::try_from(rng.below(256)).unwrap_or(0)).collect()
}

/// Returns the reads per second. `range_of` gives the position and the length of each read.
async fn reads(
    file: &Rc<DmaFile>,
    depth: u64,
    time: Duration,
    range_of: impl Fn(u64) -> (u64, usize),
) -> IoResult<f64> {
    let started = Instant::now();
    let count = in_parallel(depth, time, |number| {
        let file = Rc::clone(file);
        let (position, length) = range_of(number);
        async move { file.read_at_aligned(position, length).await.map(drop) }
    });
    Ok(count.await? as f64 / started.elapsed().as_secs_f64())
}

/// Returns the median time of a small write and its fsync, in µs.
async fn syncs(file: &Rc<DmaFile>, bytes: u64, time: Duration) -> IoResult<f64> {
    let times = Rc::new(RefCell::new(Vec::new()));
    let all = in_parallel(1, time, |number| {
        let file = Rc::clone(file);
        let times = Rc::clone(&times);
        async move {
            let mut block = file.alloc_dma_buffer(BLOCK);
            block.as_bytes_mut().fill(1);
            let started = Instant::now();
            file.write_at(block, number * BLOCK_BYTES % bytes).await?;
            file.fdatasync().await?;
            times.borrow_mut().push(started.elapsed().as_secs_f64() * 1e6);
            Ok(())
        }
    });
    all.await?;

    let times = times.borrow();
    Ok(median(&times))
}

/// Runs numbered steps for `time`, with `depth` of them in flight. Returns how many it ran.
async fn in_parallel<F>(depth: u64, time: Duration, step: impl Fn(u64) -> F) -> IoResult<u64>
where
    F: Future<Output = IoResult<()>> + 'static,
{
    let started = Instant::now();
    let next = Cell::new(0);
    let start = || {
        let number = next.get();
        next.set(number + 1);
        spawn_local(step(number))
    };

    let mut in_flight: std::collections::VecDeque<_> = (0..depth).map(|_| start()).collect();
    while let Some(first) = in_flight.pop_front() {
        first.await?;
        if started.elapsed() < time {
            in_flight.push_back(start());
        }
    }
    Ok(next.get())
}

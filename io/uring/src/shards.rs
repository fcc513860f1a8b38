//! Creates the mesh, starts the shard threads and stops them.

use std::sync::Arc;
use std::{io, thread};

use millrace_io::{BufferPool, ShardId};

use crate::config::{Backend, DriverConfig};
use crate::counters::{CounterValues, Counters};
use crate::driver::Driver;
use crate::file_pool::FilePool;
use crate::handoff::HandoffSlot;
use crate::helpers::Helpers;
use crate::mesh::MeshEnd;
use crate::monitor::ShardMonitor;
use crate::probe::{ProbeReport, probe};
use crate::read_buffers::ReadBuffers;
use crate::waker::Inbox;
use crate::{clock, sys};

/// The state that the shards of a process share. Create one, take the resources of its shards and
/// pass each to a thread.
#[derive(Debug)]
pub struct Mesh<M> {
    resources: Vec<ShardResources<M>>,
    stop: StopHandle,
    counters: Vec<Arc<Counters>>,
    report: ProbeReport,
    file_pools: Vec<Arc<FilePool>>,
}

/// The resources of one shard, to be moved to its thread.
#[derive(Debug)]
pub struct ShardResources<M> {
    mesh: MeshEnd<M>,
    handoffs: Arc<[HandoffSlot<M>]>,
    config: DriverConfig,
    counters: Arc<Counters>,
    helpers: Arc<Helpers>,
    pool: ReadBuffers,
}

/// Requests all shards of a mesh to stop. Any thread may use it.
#[derive(Clone, Debug)]
pub struct StopHandle {
    inboxes: Arc<[Arc<Inbox>]>,
}

impl StopHandle {
    /// Delivers a [`millrace_io::Completion::Stop`] to every shard.
    pub fn stop(&self) {
        for inbox in self.inboxes.iter() {
            inbox.stop();
        }
    }
}

impl<M: Send> Mesh<M> {
    /// Prepares `config.shards` shards and makes the process ignore SIGPIPE. With
    /// `config.stop_on_signals`, it blocks SIGTERM and SIGINT in this thread and its future
    /// children, so call it before starting other threads.
    ///
    /// It fails if file descriptors or threads are exhausted, or if the requested backend is
    /// unavailable.
    pub fn new(config: &DriverConfig) -> io::Result<Self> {
        assert!(config.shards > 0, "a mesh of no shards");
        sys::ignore_broken_pipes();
        let report = probe(config.backend);
        if !report.is_available {
            return Err(io::Error::other(report.reason));
        }

        let mut config = config.clone();
        let inboxes: Arc<[Arc<Inbox>]> =
            (0..config.shards).map(|_| Inbox::new().map(Arc::new)).collect::<io::Result<_>>()?;
        let stop = StopHandle { inboxes: Arc::clone(&inboxes) };
        if config.stop_on_signals {
            stop_on_signals(stop.clone())?;
        }
        // This starts a thread, so it must come after the signals are blocked.
        if !sys::external_clock::attach()? {
            clock::calibrate_in_background();
        }

        let pool = BufferPool::new(config.read_pool_class_bytes);
        let helpers = Arc::new(Helpers::start(&config, &pool)?);
        let file_pools =
            config.log_dirs.iter().map(|dir| Arc::clone(helpers.pool_at(dir))).collect();

        // `Auto` is kept when it selects io_uring, so that a shard whose own ring fails can still
        // fall back to epoll.
        if report.backend == Backend::Epoll {
            config.backend = Backend::Epoll;
        }

        let counters: Vec<Arc<Counters>> = (0..config.shards).map(|_| Arc::default()).collect();
        let ends = MeshEnd::connect(&inboxes, config.ring_capacity);
        let handoffs: Arc<[HandoffSlot<M>]> =
            (0..config.shards).map(|_| HandoffSlot::new()).collect();
        let resources = ends.into_iter().zip(&counters).map(|(mesh, counters)| ShardResources {
            mesh,
            handoffs: Arc::clone(&handoffs),
            config: config.clone(),
            counters: Arc::clone(counters),
            helpers: Arc::clone(&helpers),
            pool: ReadBuffers::new(&pool, config.read_pool_class_bytes, config.shards),
        });
        Ok(Self { resources: resources.collect(), stop, counters, report, file_pools })
    }

    /// Takes the resources of all shards, in order. A second call returns none.
    pub fn take_shard_resources(&mut self) -> Vec<ShardResources<M>> {
        std::mem::take(&mut self.resources)
    }

    /// Returns a handle that stops the shards.
    pub fn stop_handle(&self) -> StopHandle {
        self.stop.clone()
    }

    /// Returns the counters of each shard.
    pub fn counters(&self) -> &[Arc<Counters>] {
        &self.counters
    }

    /// Returns the selected backend and the reason for it.
    pub const fn report(&self) -> &ProbeReport {
        &self.report
    }
}

impl<M: Send> ShardResources<M> {
    /// Returns the ID of the shard that these resources belong to.
    pub const fn shard(&self) -> ShardId {
        self.mesh.shard
    }

    /// Creates the driver for the calling thread, and pins the thread if that is configured.
    pub fn into_driver(self) -> io::Result<Driver<M>> {
        let cpu = self.config.pin_cpus.get(usize::from(self.shard().0));
        if let Some(&cpu) = cpu {
            // The shard runs unpinned if the CPU is not permitted.
            let _ = sys::pin_thread(cpu);
        }

        Driver::new(self.mesh, self.handoffs, self.config, self.counters, self.helpers, self.pool)
    }
}

/// The running shard threads.
#[derive(Debug)]
pub struct Shards<R> {
    threads: Vec<thread::JoinHandle<io::Result<R>>>,
    stop: StopHandle,
    counters: Vec<Arc<Counters>>,
    report: ProbeReport,
    file_pools: Vec<Arc<FilePool>>,
}

impl<R> Shards<R> {
    /// Returns a handle that stops the shards.
    pub fn stop_handle(&self) -> StopHandle {
        self.stop.clone()
    }

    /// Returns the counters of each shard.
    pub fn counters(&self) -> &[Arc<Counters>] {
        &self.counters
    }

    /// Returns a monitor of each shard's thread.
    pub fn monitors(&self) -> Vec<ShardMonitor> {
        let monitor = |(shard, thread)| ShardMonitor {
            counters: Arc::clone(&self.counters[shard]),
            inbox: Arc::clone(&self.stop.inboxes[shard]),
            clock: sys::ThreadClock::of(thread),
        };
        self.threads.iter().enumerate().map(monitor).collect()
    }

    /// Returns the pool of each of [`DriverConfig::log_dirs`].
    pub fn file_pools(&self) -> &[Arc<FilePool>] {
        &self.file_pools
    }

    /// Returns the sum of the counters of all shards.
    pub fn counters_sum(&self) -> CounterValues {
        let values = self.counters.iter().map(|counters| counters.values());
        values.fold(CounterValues::default(), |sum, shard| sum.plus(&shard))
    }

    /// Returns the selected backend and the reason for it.
    pub const fn report(&self) -> &ProbeReport {
        &self.report
    }

    /// Waits for all shards and returns their results in order, or the first error from creating a
    /// driver.
    pub fn join(self) -> io::Result<Vec<R>> {
        let join = |thread: thread::JoinHandle<io::Result<R>>| {
            let panicked = |_| io::Error::other("a shard panicked");
            thread.join().map_err(panicked)?
        };
        self.threads.into_iter().map(join).collect()
    }
}

/// Starts one thread per shard. `body` is called on this thread for each shard in order. The
/// closure that it returns runs on the shard's thread with the shard's driver.
pub fn start_shards<M, R, F>(
    config: &DriverConfig,
    mut body: impl FnMut(ShardId) -> F,
) -> io::Result<Shards<R>>
where
    M: Send + 'static,
    R: Send + 'static,
    F: FnOnce(Driver<M>) -> R + Send + 'static,
{
    let mut mesh = Mesh::new(config)?;
    let mut threads = Vec::new();
    for resources in mesh.take_shard_resources() {
        let shard = resources.shard();
        let body = body(shard);
        let thread = thread::Builder::new().name(format!("millrace-shard-{}", shard.0));
        threads.push(thread.spawn(move || resources.into_driver().map(body))?);
    }

    Ok(Shards {
        threads,
        stop: mesh.stop.clone(),
        counters: mesh.counters.clone(),
        report: mesh.report.clone(),
        file_pools: mesh.file_pools,
    })
}

/// Starts a thread that stops all shards on the first SIGTERM or SIGINT, and exits the process
/// immediately on the second.
fn stop_on_signals(stop: StopHandle) -> io::Result<()> {
    sys::block_stop_signals()?;
    let wait = move || {
        if sys::wait_stop_signal().is_ok() {
            stop.stop();
        }
        if let Ok(signal) = sys::wait_stop_signal() {
            // Shells report this status for a process that the signal has killed.
            std::process::exit(128 + signal);
        }
    };
    let thread = thread::Builder::new().name("millrace-signals".to_owned());
    thread.spawn(wait).map(drop)
}

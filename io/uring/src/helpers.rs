//! The helper threads of a process, and the choice of the threads that run a job.
//!
//! Each log directory has its own [`FilePool`], so a stalled disk holds only its own threads. The
//! metadata log has another, so the quorum never waits in a queue with the files of clients.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{io, mem, thread};

use millrace_io::spare::Spare as _;
use millrace_io::{BufferPool, FileRef, Token, Work, WorkClass};

use crate::background::{Background, BackgroundTask};
use crate::config::DriverConfig;
use crate::device::{Device, KernelLimit};
use crate::file_pool::{FilePool, Job, Task};
use crate::files::{self, handle};
use crate::sys::{self, FsKind};
use crate::waker::Inbox;

/// The size of the pool for the metadata log, and of the pool for all remaining paths.
const SMALL_POOL_THREADS: usize = 3;
/// The most threads that start writeback on one disk.
const WRITEBACK_THREADS_MAX: usize = 16;

/// Stops the threads when dropped, after they have finished the queued jobs.
#[derive(Debug)]
pub(crate) struct Helpers {
    /// The first pool takes the paths that no route covers.
    pools: Vec<Arc<FilePool>>,
    /// Directories with their pools. A directory precedes those that contain it.
    routes: Vec<(PathBuf, Arc<FilePool>)>,
    /// The disks of the log directories, by their device numbers.
    devices: BTreeMap<u64, Arc<Device>>,
    threads: Vec<thread::JoinHandle<()>>,
    background: Background,
    /// Runs the computations that requests wait for.
    requests: Background,
    handshakes: Background,
}

impl Helpers {
    pub(crate) fn start(config: &DriverConfig, buffers: &BufferPool) -> io::Result<Self> {
        files::keep_spare();
        let mut helpers = Self {
            pools: Vec::new(),
            routes: Vec::new(),
            devices: BTreeMap::new(),
            threads: Vec::new(),
            background: Background::start(buffers.clone(), config.background_jobs)?,
            requests: Background::start_awaited(buffers.clone(), config.request_jobs)?,
            handshakes: Background::start_awaited(buffers.clone(), config.handshake_jobs)?,
        };
        // The first pool has no route, and takes all remaining paths.
        helpers.start_pool(SMALL_POOL_THREADS, buffers, None)?;

        helpers.start_devices(config)?;
        for dir in &config.log_dirs {
            let device =
                device_number(dir).and_then(|number| helpers.devices.get(&number).cloned());
            let pool = helpers.start_pool(config.helper_threads, buffers, device)?;
            helpers.routes.push((dir.clone(), pool));
        }
        if !config.metadata_dirs.is_empty() {
            let pool = helpers.start_pool(SMALL_POOL_THREADS, buffers, None)?;
            pool.set_isolated(true);
            let routes = config.metadata_dirs.iter().map(|dir| (dir.clone(), Arc::clone(&pool)));
            helpers.routes.extend(routes);
        }

        // In descending order, a directory precedes those that contain it.
        helpers.routes.sort_by(|(left, _), (right, _)| right.cmp(left));
        Ok(helpers)
    }

    fn start_devices(&mut self, config: &DriverConfig) -> io::Result<()> {
        let numbers: BTreeSet<u64> =
            config.log_dirs.iter().filter_map(|dir| device_number(dir)).collect();
        for &number in &numbers {
            let device = Arc::new(Device::new(KernelLimit::new(number, numbers.len() as u64)));
            self.devices.insert(number, Arc::clone(&device));

            for _ in 0..(config.helper_threads / 2).clamp(2, WRITEBACK_THREADS_MAX) {
                let device = Arc::clone(&device);
                let thread = thread::Builder::new().name("millrace-flush".to_owned());
                self.threads.push(thread.spawn(move || device.run_writeback())?);
            }
        }
        Ok(())
    }

    fn start_pool(
        &mut self,
        threads: usize,
        buffers: &BufferPool,
        device: Option<Arc<Device>>,
    ) -> io::Result<Arc<FilePool>> {
        let pool = Arc::new(FilePool::new(threads, buffers.clone(), device));
        self.pools.push(Arc::clone(&pool));

        // The additional thread is for urgent jobs.
        for _ in 0..=threads {
            let pool = Arc::clone(&pool);
            let name = format!("millrace-file-{}", self.threads.len());
            self.threads.push(thread::Builder::new().name(name).spawn(move || pool.run())?);
        }
        Ok(pool)
    }

    pub(crate) fn pool_at(&self, path: &Path) -> &Arc<FilePool> {
        let route = self.routes.iter().find(|(dir, _)| path.starts_with(dir));
        route.map_or(&self.pools[0], |(_, pool)| pool)
    }

    fn pool_of<'a>(&'a self, task: &'a Task) -> &'a Arc<FilePool> {
        match task {
            Task::Read { file, .. }
            | Task::Write { file, .. }
            | Task::Sync(file)
            | Task::Prefetch { file, .. }
            | Task::Load { file, .. }
            | Task::Allocate { file, .. }
            | Task::Truncate { file, .. } => handle(file).pool(),
            Task::Open(path, _)
            | Task::ReadWhole(path, _)
            | Task::WriteWhole(path, _)
            | Task::Rename { from: path, .. }
            | Task::Remove(path)
            | Task::Touch(path)
            | Task::MakeDir { path, .. }
            | Task::SyncDir(path)
            | Task::List(path, _) => self.pool_at(path),
        }
    }

    /// Queues the jobs of one turn.
    pub(crate) fn submit(&self, jobs: &mut Vec<Job>) {
        while let Some(first) = jobs.first() {
            let pool = Arc::clone(self.pool_of(&first.task));
            pool.submit(jobs.extract_if(.., |job| Arc::ptr_eq(self.pool_of(&job.task), &pool)));
        }
        jobs.release_spare();
    }

    /// Queues a low-priority task.
    pub(crate) fn in_background(&self, inbox: &Arc<Inbox>, token: Token, task: BackgroundTask) {
        self.background.submit(inbox, token, task);
    }

    /// Queues a computation that a client or another node waits for.
    pub(crate) fn offload(&self, inbox: &Arc<Inbox>, token: Token, work: Work) {
        let class = work.class();
        let task = BackgroundTask::Compute(work);
        match class {
            WorkClass::Request => self.requests.submit(inbox, token, task),
            WorkClass::IncomingHandshake => self.handshakes.submit(inbox, token, task),
            WorkClass::OutgoingHandshake => self.handshakes.submit_first(inbox, token, task),
        }
    }

    /// Evicts a range from the page cache after the queued background tasks have started.
    pub(crate) fn evict(&self, file: FileRef, position: u64, length: u64) {
        self.background.evict(file, position, length);
    }
}

/// Returns the device number of a directory, or `None` if it is on tmpfs or unavailable.
fn device_number(dir: &Path) -> Option<u64> {
    if sys::fs_info_at(dir).ok()?.kind == FsKind::Tmpfs {
        return None;
    }
    Some(dir.metadata().ok()?.dev())
}

impl Drop for Helpers {
    fn drop(&mut self) {
        for device in self.devices.values() {
            device.close();
        }
        for pool in &self.pools {
            pool.close();
        }
        self.background.close();
        self.requests.close();
        self.handshakes.close();

        for thread in mem::take(&mut self.threads) {
            // A helper's panic has already been reported, and the other threads must still be
            // joined.
            let _ = thread.join();
        }
    }
}

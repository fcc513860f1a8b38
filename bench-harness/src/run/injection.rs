//! Injects a [`Fault`] into a server that this program has started, or into the consumer groups.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use millrace_uring::sys;

use super::fault::{Event, Fault, Happened};
use super::shared::Shared;
use crate::leash::Leash;
use crate::server::{DIRECTORY_PREFIX, Server};

/// A server that this program has started, shared by the monitoring and fault injection threads.
#[derive(Debug)]
pub struct Own {
    server: Mutex<Server>,
    /// Known while the server is busy with a start.
    pid: AtomicU32,
    leash: Mutex<Option<Leash>>,
}

/// A disk is filled to within about twice this.
const FILLED_BYTES_MIN: u64 = 128 << 10;
/// How often it is looked at whether something has come.
const LOOK: Duration = Duration::from_millis(1);

impl Own {
    /// Takes ownership of a running server.
    pub fn new(server: Server) -> Self {
        let leash = Mutex::new(server.leash().ok());
        Self { pid: AtomicU32::new(server.pid()), server: Mutex::new(server), leash }
    }

    /// Returns the process ID, or the previous one during a restart.
    pub fn pid(&self) -> u32 {
        self.pid.load(Ordering::Relaxed)
    }

    pub(super) fn is_baseline(&self) -> bool {
        self.server().spec().is_baseline()
    }

    /// Stops the server gracefully and waits for it to exit.
    pub fn stop(&self) -> Result<()> {
        let mut server = self.server();
        if server.has_ended()? { Ok(()) } else { server.terminate().map(drop) }
    }

    /// Refuses a fault that would hit others, and starts the server if another one's full disk has ended it.
    pub(super) fn prepare_for(&self, fault: Option<Fault>) -> Result<()> {
        if matches!(fault, Some(Fault::Full { .. })) {
            ensure_apart(&self.server().place().dir)?;
        }
        let has_ended = self.server().has_ended()?;
        if has_ended && fault.is_some() { self.restart() } else { Ok(()) }
    }

    fn restart(&self) -> Result<()> {
        let mut server = self.server();
        server.restart()?;
        self.pid.store(server.pid(), Ordering::Relaxed);
        *self.leash.lock().unwrap_or_else(PoisonError::into_inner) = server.leash().ok();
        Ok(())
    }

    fn server(&self) -> MutexGuard<'_, Server> {
        self.server.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Fault {
    /// Waits for its time, does it, and tells what happened. Nothing, if the load ends before.
    ///
    /// - `start_ns`: when the load starts, by the monotonic clock.
    pub(super) fn play(
        self,
        own: Option<&Own>,
        shared: &Shared,
        start_ns: u64,
    ) -> Result<Vec<Event>> {
        let now_s = || sys::mono().0.saturating_sub(start_ns) as f64 / 1e9;
        // False if the load has ended first.
        let wait = |is_there: &dyn Fn() -> bool| {
            while !is_there() && shared.producing.load(Ordering::Acquire) > 0 {
                std::thread::sleep(LOOK);
            }
            is_there()
        };
        let after = |thirds: f64| shared.plan.warmup_s + shared.plan.duration_s * thirds / 3.0;
        let mut events = Vec::new();
        let mut note = |what| events.push(Event { at_s: now_s(), what });
        if !wait(&|| now_s() >= after(1.0)) {
            return Ok(Vec::new());
        }
        let own = || own.context("this fault needs a broker that this program has started");
        match self {
            Self::Rebalance => {
                let set_absent = |is_absent| {
                    for group in &shared.groups {
                        group.is_first_absent.store(is_absent, Ordering::Relaxed);
                    }
                };
                set_absent(true);
                note(Happened::ConsumerLeft);
                wait(&|| now_s() >= after(2.0));
                set_absent(false);
                note(Happened::ConsumerReturned);
                return Ok(events);
            }
            Self::Halt { ms } => {
                note(Happened::Halted);
                own()?.server().halt(Duration::from_millis(ms.into()))?;
                note(Happened::GoesOn);
                return Ok(events);
            }
            Self::Cold => {
                evict(&own()?.server().log_dir())?;
                note(Happened::Evicted);
                return Ok(events);
            }
            Self::Kill => {
                note(Happened::Killed);
                own()?.server().kill()?;
            }
            Self::Full { left_mb } => {
                let ballast = fill(&own()?.server().place().dir, u64::from(left_mb) * 1_000_000)?;
                note(Happened::Filled);
                wait(&|| now_s() >= after(2.0));
                drop(ballast);
                note(Happened::Freed);
            }
        }
        let has_ended = own()?.server().has_ended()?;
        if has_ended {
            if self != Self::Kill {
                note(Happened::FoundEnded);
            }
            own()?.restart()?;
            note(Happened::Answers);
        }
        let before = shared.acknowledged.load(Ordering::Relaxed);
        if wait(&|| shared.acknowledged.load(Ordering::Relaxed) > before) {
            note(Happened::Acknowledges);
        }
        Ok(events)
    }
}

/// Fails unless `dir` is the mount point of a file system with only this program's directories.
fn ensure_apart(dir: &Path) -> Result<()> {
    let is_mounted = fs::metadata(dir)?.dev() != fs::metadata(dir.join(".."))?.dev();
    let is_ours = |name: &str| name.starts_with(DIRECTORY_PREFIX) || name == "lost+found";
    let mut names = fs::read_dir(dir)?.flatten().map(|entry| entry.file_name());
    ensure!(
        is_mounted && names.all(|name| name.to_str().is_some_and(is_ours)),
        "this fault requires --dir to be a dedicated, otherwise empty filesystem; {} is not",
        dir.display()
    );
    Ok(())
}

/// Takes all but `left_bytes` of a filesystem with a file that has no name: it goes with this process at the latest.
fn fill(dir: &Path, left_bytes: u64) -> Result<File> {
    let ballast = tempfile::tempfile_in(dir)?;
    // By halves: the target takes its part meanwhile, and the filesystem some for itself.
    let mut taken = 0;
    while let half @ FILLED_BYTES_MIN.. =
        sys::fs_info_at(dir)?.bytes_free.saturating_sub(left_bytes) / 2
    {
        match sys::allocate(ballast.as_fd(), taken, half) {
            Err(error) if error.kind() == ErrorKind::StorageFull => break,
            allocated => allocated.context("cannot fill the disk")?,
        }
        taken += half;
    }
    Ok(ballast)
}

/// Writes all files below `dir` out, and lets the page cache forget them. Files may come and go meanwhile.
fn evict(dir: &Path) -> Result<()> {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            evict(&entry.path())?;
        } else if let Ok(file) = File::open(entry.path()) {
            file.sync_data()?;
            sys::advise(file.as_fd(), 0, 0, sys::Advice::Drop)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_others_use_is_not_filled() {
        assert!(ensure_apart(tempfile::tempdir().unwrap().path()).is_err());
    }
}

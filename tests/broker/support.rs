//! Shared test support: the broker as a child process, its volumes and hosts, a blocking client, and
//! waits for conditions.

mod batches;
mod broker;
mod client;
mod network;
mod ports;
mod process;
pub(crate) mod replicas;
mod sandbox;
mod volume;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

pub(crate) use self::batches::{HEADER_BYTES, batch, batch_with_body, single_record, update_crc};
pub(crate) use self::broker::{Broker, admin_get, metrics, read_addresses, with_settings};
pub(crate) use self::client::{
    Connection, FETCH_VERSION, PRODUCE_VERSION, Resource, fetch_request, produce_request,
    read_frame,
};
pub(crate) use self::network::{Link, Network};
pub(crate) use self::ports::{ANY_PORT, reserve_address, start_closing_server};
pub(crate) use self::process::{MILLRACE, Process};
pub(crate) use self::sandbox::{new_boot, require_programs, run};
pub(crate) use self::volume::{Filesystem, Speed, Volume};

/// How long a test waits for something that must happen. Only a failing test waits this long.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `poll` until it returns a value. Panics with `description` after [`TIMEOUT`].
#[track_caller]
pub(crate) fn wait_for<T>(description: &str, poll: impl FnMut() -> Option<T>) -> T {
    poll_with_pauses(description, |_| POLL_INTERVAL, poll)
}

/// Like [`wait_until`], with growing pauses. It suits a condition that gives the broker more work at
/// each poll, which a slow broker would otherwise never finish.
#[track_caller]
pub(crate) fn wait_with_backoff(description: &str, mut condition: impl FnMut() -> bool) {
    poll_with_pauses(
        description,
        |elapsed| POLL_INTERVAL + elapsed / 8,
        || condition().then_some(()),
    );
}

#[track_caller]
fn poll_with_pauses<T>(
    description: &str,
    pause_after: fn(Duration) -> Duration,
    mut poll: impl FnMut() -> Option<T>,
) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(started.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {description}");
        std::thread::sleep(pause_after(started.elapsed()));
    }
}

/// Polls until `condition` holds. Panics with `description` after [`TIMEOUT`].
#[track_caller]
pub(crate) fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    wait_for(description, || condition().then_some(()));
}

/// Sets a stop flag when dropped, so that a failed assertion does not leave a test waiting for its threads.
pub(crate) struct SetOnDrop<'a>(pub(crate) &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the wall-clock time in milliseconds.
pub(crate) fn now_ms() -> i64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    i64::try_from(since_epoch.as_millis()).unwrap()
}

/// Returns the sorted names of a directory's entries. A missing directory has none.
pub(crate) fn file_names(directory: &Path) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(directory) else { return Vec::new() };
    let mut names: Vec<String> =
        entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect();
    names.sort();
    names
}

/// Inverts many bytes in the middle of a file, because some bits of a zstd frame do not affect its content.
pub(crate) fn corrupt_middle(file: &Path) {
    let mut bytes = std::fs::read(file).unwrap();
    let middle = bytes.len() / 2;
    for byte in &mut bytes[middle..middle + 64] {
        *byte = !*byte;
    }
    std::fs::write(file, bytes).unwrap();
}

/// Returns the number in an environment variable, with which a test can be scaled up.
pub(crate) fn env_or(variable: &str, default: u64) -> u64 {
    std::env::var(variable).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Returns the available drivers, or only epoll if the environment selects it. A test that loops over them has a
/// name that ends in `_on_each_driver`.
pub(crate) fn backends() -> Vec<&'static str> {
    if std::env::var("KAFKA_MILLRACE_IO_BACKEND").is_ok_and(|backend| backend == "epoll") {
        return vec!["epoll"];
    }
    if has_io_uring() { vec!["uring", "epoll"] } else { vec!["epoll"] }
}

/// Returns whether io_uring is available. In CI, its absence fails the test.
pub(crate) fn has_io_uring() -> bool {
    let is_available = millrace_uring::probe(millrace_uring::Backend::Uring).is_available;
    if !is_available {
        millrace_skip::skip("the test needs io_uring");
    }
    is_available
}

/// Reports why a test cannot run here, and returns `None`. In CI, it fails the test.
fn skip<T>(reason: &str) -> Option<T> {
    millrace_skip::skip(reason);
    None
}

//! Shared test support: the broker as a child process, clusters, volumes and hosts, a blocking client,
//! and waits for conditions.

mod batches;
mod broker;
mod client;
mod cluster;
mod network;
mod ports;
mod process;
mod sandbox;
mod volume;
mod wait;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

pub(crate) use self::batches::{HEADER_BYTES, batch, batch_with_body};
pub(crate) use self::broker::{Broker, admin_get, read_addresses, with_settings};
pub(crate) use self::client::{
    Connection, FETCH_VERSION, PRODUCE_VERSION, Resource, fetch_request, produce_request,
    read_frame,
};
pub(crate) use self::cluster::{
    Client, Cluster, Node, NodeConfig, PLACED, PartitionState, await_formed, concurrently,
    has_open_replica,
};
pub(crate) use self::network::{Link, Network, PacketFilter};
pub(crate) use self::ports::{ANY_PORT, reserve_address};
use self::process::BACKEND_VARIABLE;
pub(crate) use self::process::{MILLRACE, Process, isolated, millrace};
pub(crate) use self::sandbox::{new_boot, require_programs, run};
pub(crate) use self::volume::{Filesystem, Speed, Volume};
pub(crate) use self::wait::{
    TIMEOUT, wait_for, wait_for_value, wait_until, wait_until_eq, wait_with_backoff,
};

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
    if std::env::var(BACKEND_VARIABLE).is_ok_and(|backend| backend == "epoll") {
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

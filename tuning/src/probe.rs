//! Measures the machine for a few seconds.

mod disk;
mod machine;

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use millrace_host::Host;
use millrace_host_checks::Probe;
use millrace_uring::{AppendMethod, probe_append};

/// The number of progress calls that [`take_probe`] makes.
pub const PROBE_STEPS: u64 = disk::STEPS + 2;
/// The append methods are compared this many times, because other load can distort one comparison.
const APPENDS_COMPARED: usize = 7;

/// Measures the machine for about `time`. Other load on the machine affects the result.
///
/// It writes a temporary file of up to 512 MiB in `directory`, and calls `on_progress` after each
/// of the [`PROBE_STEPS`] steps.
pub fn take_probe(
    directory: &Path,
    time: Duration,
    mut on_progress: impl FnMut(),
) -> Result<Probe> {
    let disk = disk::measure(directory, time, &mut on_progress)?;
    let machine = machine::measure();
    on_progress();
    let appends = best_method(directory).context("cannot measure appends")?;
    on_progress();

    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(Probe {
        taken_at: since.as_secs(),
        kernel: Host::here().kernel_release().unwrap_or_default(),
        device: fs::metadata(directory)?.dev(),
        appends: appends.map(|method| method.name().to_owned()),
        disk,
        machine,
    })
}

/// Returns the append method that wins the most comparisons.
/// It is `None` if io_uring is unavailable.
fn best_method(directory: &Path) -> io::Result<Option<AppendMethod>> {
    let mut winners = Vec::new();
    for _ in 0..APPENDS_COMPARED {
        winners.push(probe_append(directory)?.method());
    }
    let count =
        |method: &Option<AppendMethod>| winners.iter().filter(|winner| *winner == method).count();
    Ok(winners.iter().max_by_key(|method| count(method)).copied().flatten())
}

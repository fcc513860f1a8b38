//! Measures the machine for a few seconds and stores the result in the log directory.
//!
//! A broker takes its append method ([`Probe::appends`]) from the result if the device and the
//! kernel are unchanged. Otherwise it runs a shorter and noisier measurement itself. `millrace tune
//! check` uses the result to evaluate fsync times.

mod disk;
mod machine;

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use millrace_uring::{AppendMethod, probe_append};
use serde::{Deserialize, Serialize};

pub use disk::DiskSpeed;
pub use machine::MachineSpeed;

use crate::host::Host;

/// The name of the result file in a log directory.
pub const PROBE_FILE: &str = "millrace-probe.json";
/// The number of progress calls that [`Probe::take`] makes.
pub const PROBE_STEPS: u64 = disk::STEPS + 2;
/// The append methods are compared this many times, because other load can distort one comparison.
const APPENDS_COMPARED: usize = 7;

/// The measured performance of a machine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Probe {
    /// The time of the measurement, in seconds since the Unix epoch.
    pub taken_at: u64,
    /// The kernel release.
    pub kernel: String,
    /// The device of the directory, as reported by stat(2).
    pub device: u64,
    /// The name of the cheapest [`AppendMethod`], or `None` if io_uring is unavailable.
    pub appends: Option<String>,
    /// The performance of the directory's disk.
    pub disk: DiskSpeed,
    /// The performance of memory and CPUs.
    pub machine: MachineSpeed,
}

impl Probe {
    /// Measures the machine for about `time`. Other load on the machine affects the result.
    ///
    /// It writes a temporary file of up to 512 MiB in `directory`, and calls `on_progress` after each
    /// of the [`PROBE_STEPS`] steps.
    pub fn take(directory: &Path, time: Duration, mut on_progress: impl FnMut()) -> Result<Self> {
        let disk = disk::measure(directory, time, &mut on_progress)?;
        let machine = machine::measure();
        on_progress();
        let appends = best_method(directory).context("cannot measure appends")?;
        on_progress();

        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(Self {
            taken_at: since.as_secs(),
            kernel: kernel(),
            device: fs::metadata(directory)?.dev(),
            appends: appends.map(|method| method.name().to_owned()),
            disk,
            machine,
        })
    }

    /// Reads the result stored in `directory`. Returns `None` if there is none, or if the disk or
    /// kernel has changed.
    pub fn read(directory: &Path) -> io::Result<Option<Self>> {
        let text = match fs::read(directory.join(PROBE_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text?,
        };

        let probe: Self = serde_json::from_slice(&text)?;
        let is_current = probe.kernel == kernel() && probe.device == fs::metadata(directory)?.dev();
        Ok(is_current.then_some(probe))
    }

    /// Stores the result atomically for [`Self::read`].
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        let temporary = directory.join(format!("{PROBE_FILE}.new"));
        let mut file = fs::File::create(&temporary)?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.write_all(b"\n")?;
        file.sync_all()?;
        fs::rename(&temporary, directory.join(PROBE_FILE))
    }

    /// Returns the cheapest append method.
    pub fn append_method(&self) -> Option<AppendMethod> {
        self.appends.as_deref().and_then(AppendMethod::from_name)
    }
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

fn kernel() -> String {
    Host::here().text("/proc/sys/kernel/osrelease").unwrap_or_default()
}

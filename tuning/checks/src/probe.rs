//! The result of `millrace tune probe`, which is stored in the log directory.
//!
//! A broker takes its append method ([`Probe::appends`]) from the result if the device and the
//! kernel are unchanged. Otherwise it runs a shorter and noisier measurement itself. The checks use
//! the result to evaluate fsync times.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use millrace_host::Host;
use millrace_uring::AppendMethod;
use serde::{Deserialize, Serialize};

/// The name of the result file in a log directory.
pub const PROBE_FILE: &str = "millrace-probe.json";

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

/// The measured performance of a disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DiskSpeed {
    /// The sequential write rate in bytes per second, including the final fsync.
    pub write: f64,
    /// The sequential read rate in bytes per second.
    pub read: f64,
    /// The random 4 KiB reads per second at each queue depth.
    pub reads: Vec<(u64, f64)>,
    /// The time of a 4 KiB write and its fsync, in µs.
    pub sync_us: f64,
}

/// The measured performance of memory and CPUs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MachineSpeed {
    /// The rate at which the kernel allocates and zeroes memory, in bytes per second.
    pub new_pages: f64,
    /// The memory copy rate in bytes per second.
    pub copy: f64,
    /// The CRC-32C rate in bytes per second.
    pub checksum: f64,
    /// The time from sending a byte to another thread until that thread runs, in µs.
    pub wake_up_us: f64,
}

impl Probe {
    /// Reads the result stored in `directory`. Returns `None` if there is none, or if the disk or
    /// kernel has changed.
    pub fn read(directory: &Path) -> io::Result<Option<Self>> {
        let text = match fs::read(directory.join(PROBE_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text?,
        };

        let probe: Self = serde_json::from_slice(&text)?;
        let kernel = Host::here().kernel_release().unwrap_or_default();
        let is_current = probe.kernel == kernel && probe.device == fs::metadata(directory)?.dev();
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

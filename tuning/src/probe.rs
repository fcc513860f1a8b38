//! What a machine can do, measured in a few seconds, and told to the broker that starts there.
//!
//! The result lies in the data folder. A broker takes from it by which way it appends ([`Probe::appends`]), as long as
//! the folder is on the same device and the kernel the same, and else finds that out itself, shorter and with more
//! noise. `millrace tune check` judges the syncs by it.

mod disk;
mod machine;

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use millrace_uring::{AppendWay, probe_append};
use serde::{Deserialize, Serialize};

pub use disk::DiskSpeed;
pub use machine::MachineSpeed;

use crate::host::Host;

/// Where the result lies in a data folder.
pub const PROBE_FILE: &str = "millrace-probe.json";
/// How often `reported` is called in the course of [`Probe::take`].
pub const PROBE_STEPS: u64 = disk::STEPS + 2;
/// How often the ways to append are compared: one comparison may meet a busy moment.
const APPENDS_COMPARED: usize = 7;

/// See the file's head.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Probe {
    /// When it was taken, seconds since 1970.
    pub taken_at: u64,
    /// The kernel's release.
    pub kernel: String,
    /// The folder's device, as stat(2) has it.
    pub device: u64,
    /// By which way appends cost least: a name of [`AppendWay`]; none where there is no ring.
    pub appends: Option<String>,
    /// The disk below the folder.
    pub disk: DiskSpeed,
    /// Everything but the disk.
    pub machine: MachineSpeed,
}

impl Probe {
    /// Measures. Other work on the machine shows in the result.
    ///
    /// - `directory`: where a file of up to 512 MiB may lie meanwhile.
    /// - `time`: about how long it may take.
    /// - `reported`: hears of each piece of work that is done, [`PROBE_STEPS`] times.
    pub fn take(directory: &Path, time: Duration, mut reported: impl FnMut()) -> Result<Self> {
        let disk = disk::measure(directory, time, &mut reported)?;
        let machine = machine::measure();
        reported();
        let appends = best_way(directory).context("appends could not be measured")?;
        reported();
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(Self {
            taken_at: since.as_secs(),
            kernel: kernel(),
            device: fs::metadata(directory)?.dev(),
            appends: appends.map(|way| way.name().to_owned()),
            disk,
            machine,
        })
    }

    /// What was measured for a folder; none if nothing was, or on another disk or kernel.
    pub fn read(directory: &Path) -> io::Result<Option<Self>> {
        let text = match fs::read(directory.join(PROBE_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        let probe: Self = serde_json::from_slice(&text)?;
        let is_here = probe.kernel == kernel() && probe.device == fs::metadata(directory)?.dev();
        Ok(is_here.then_some(probe))
    }

    /// Leaves it where [`Self::read`] finds it: the new one whole, or the one before.
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        let new = directory.join(format!("{PROBE_FILE}.new"));
        let mut file = fs::File::create(&new)?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.write_all(b"\n")?;
        file.sync_all()?;
        fs::rename(&new, directory.join(PROBE_FILE))
    }

    /// The way to append that was found to cost least.
    pub fn append_way(&self) -> Option<AppendWay> {
        self.appends.as_deref().and_then(AppendWay::named)
    }
}

/// The way that most comparisons find.
fn best_way(directory: &Path) -> io::Result<Option<AppendWay>> {
    let mut found = Vec::new();
    for _ in 0..APPENDS_COMPARED {
        found.push(probe_append(directory)?.way());
    }
    let count = |way: &Option<AppendWay>| found.iter().filter(|it| *it == way).count();
    Ok(found.iter().max_by_key(|way| count(way)).copied().flatten())
}

fn kernel() -> String {
    Host::here().text("/proc/sys/kernel/osrelease").unwrap_or_default()
}

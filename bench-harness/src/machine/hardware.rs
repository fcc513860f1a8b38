//! Describes a machine with its disk and network, and measures how busy these are.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use millrace_host::{Disk, DiskActivity, Host};
use millrace_load::meter::{Machine, machine_line};
use serde::{Deserialize, Serialize};

use crate::units::bytes;

/// The unit of the sizes in `/sys/block`.
const SECTOR_BYTES: u64 = 512;

/// The properties of a machine that bound a result.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Hardware {
    pub(crate) cores: usize,
    /// The memory in bytes.
    pub(crate) memory: u64,
    /// Whether the data directory is in memory, so that it has no page cache to fill.
    pub(crate) stores_in_memory: bool,
    pub(crate) description: String,
}

/// The disk and the network interface that a node or a generator uses.
#[derive(Debug, Default)]
pub(crate) struct Devices {
    /// The type of the data directory's filesystem.
    filesystem: Option<String>,
    /// The directory of its block device in `/sys`.
    disk: Option<PathBuf>,
    /// The name of the interface, unless it is the loopback.
    interface: Option<String>,
    link_bytes_per_s: Option<u64>,
}

/// The counters of a machine and its devices at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeviceCounters {
    machine: Machine,
    disk_busy_ms: u64,
    disk_bytes: u64,
    io_stall_us: u64,
    received: u64,
    sent: u64,
}

/// How busy a node's machine was during an interval. Shares are in percent.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct HostUse {
    pub(crate) cpu_busy: f64,
    /// The share of the time in which the disk had a request.
    pub(crate) disk_busy: f64,
    /// The share of the time in which a task waited for I/O.
    pub(crate) io_stall: f64,
    /// The bytes that were read and written.
    pub(crate) disk_bytes_per_s: f64,
    /// The traffic of the link's busier direction.
    pub(crate) network_bytes_per_s: f64,
    /// That traffic as a share of the link's speed, if the speed is known.
    pub(crate) network_busy: Option<f64>,
}

impl Devices {
    /// Finds the disk that holds `dir`, and the interface on the way to `ip`. `link_bytes_per_s`
    /// replaces the speed that the interface reports.
    pub(crate) fn find(dir: Option<&Path>, ip: Ipv4Addr, link_bytes_per_s: Option<u64>) -> Self {
        let host = Host::here();
        let mount = dir.and_then(|dir| Disk::of(&host, &dir.canonicalize().ok()?));
        // Btrfs gives its files a device number that belongs to no disk, unlike the mount's source.
        let source = mount
            .as_ref()
            .and_then(|mount| Some(fs::metadata(mount.source.as_ref()?).ok()?.rdev()));
        let own = dir.and_then(|dir| Some(dir.metadata().ok()?.dev()));
        let mut disks = own.into_iter().chain(source).map(block_directory);

        let interface = if ip.is_loopback() { None } else { host.interface_to(ip) };
        // A virtual interface reports a speed of -1, or none.
        let mbit_per_s = interface
            .as_ref()
            .and_then(|name| host.number(&format!("/sys/class/net/{name}/speed")));
        Self {
            filesystem: mount.map(|mount| mount.filesystem),
            disk: disks.find(|disk| disk.exists()),
            interface,
            link_bytes_per_s: link_bytes_per_s
                .or(mbit_per_s.map(|mbit| mbit * 125_000))
                .filter(|speed| *speed > 0),
        }
    }

    pub(crate) fn hardware(&self) -> Hardware {
        let parts = [Some(machine_line()), self.describe_disk(), Some(self.describe_network())];
        Hardware {
            cores: std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
            memory: Host::here().usable_memory().unwrap_or(0),
            stores_in_memory: matches!(self.filesystem.as_deref(), Some("tmpfs" | "ramfs")),
            description: parts.into_iter().flatten().collect::<Vec<_>>().join("; "),
        }
    }

    fn describe_disk(&self) -> Option<String> {
        let filesystem = self.filesystem.as_ref()?;
        let Some(disk) = self.disk.as_ref().and_then(|disk| disk.canonicalize().ok()) else {
            return Some(format!("disk: {filesystem}"));
        };

        let files = Host::at(&disk);
        let size = bytes((files.number("size").unwrap_or(0) * SECTOR_BYTES) as f64);
        // The model belongs to the whole disk, which is the parent of a partition.
        let model = files.text("device/model").or_else(|| files.text("../device/model"));
        let model = model.as_deref().filter(|model| !model.is_empty()).unwrap_or("unknown model");
        Some(format!("disk: {filesystem} on {}, {model}, {size}", disk.file_name()?.display()))
    }

    fn describe_network(&self) -> String {
        let Some(name) = &self.interface else { return "network: loopback".to_owned() };
        let speed = self
            .link_bytes_per_s
            .map_or("unknown speed".to_owned(), |speed| format!("{} Gbit/s", speed as f64 / 125e6));
        let mtu = Host::here().number(&format!("/sys/class/net/{name}/mtu"));
        let mtu = mtu.map_or(String::new(), |mtu| format!(", MTU {mtu}"));
        format!("network: {name}, {speed}{mtu}")
    }

    /// Reads the counters. Those that the kernel does not offer are 0.
    pub(crate) fn counters(&self) -> anyhow::Result<DeviceCounters> {
        let host = Host::here();
        let disk = self.disk.as_ref().and_then(|disk| DiskActivity::read(&host, disk.to_str()?));
        let disk = disk.unwrap_or_default();
        let traffic = self.interface.as_ref().and_then(|name| host.traffic(name));

        Ok(DeviceCounters {
            machine: Machine::read()?,
            disk_busy_ms: disk.busy_ms,
            disk_bytes: disk.bytes,
            io_stall_us: host.io_stall_us().unwrap_or(0),
            received: traffic.as_ref().map_or(0, |traffic| traffic.recv_bytes),
            sent: traffic.as_ref().map_or(0, |traffic| traffic.sent_bytes),
        })
    }

    /// Returns the use during the `seconds` between two readings, and the CPU steal in percent.
    pub(crate) fn use_between(
        &self,
        earlier: &DeviceCounters,
        now: &DeviceCounters,
        seconds: f64,
    ) -> (HostUse, f64) {
        let per_s = |counter: fn(&DeviceCounters) -> u64| {
            counter(now).saturating_sub(counter(earlier)) as f64 / seconds
        };
        let network_bytes_per_s = per_s(|read| read.received).max(per_s(|read| read.sent));

        let used = HostUse {
            cpu_busy: now.machine.busy_percent_since(earlier.machine),
            disk_busy: (per_s(|read| read.disk_busy_ms) / 10.0).min(100.0),
            io_stall: per_s(|read| read.io_stall_us) / 1e4,
            disk_bytes_per_s: per_s(|read| read.disk_bytes),
            network_bytes_per_s,
            network_busy: self
                .link_bytes_per_s
                .map(|speed| network_bytes_per_s / speed as f64 * 100.0),
        };
        (used, now.machine.steal_percent_since(earlier.machine))
    }
}

/// Returns the directory in `/sys` that the block device with this number would have.
pub(crate) fn block_directory(device: u64) -> PathBuf {
    // Linux stores the 12 bits of the major number between the two parts of the minor number.
    let major = (device >> 8) & 0xfff;
    let minor = (device & 0xff) | ((device >> 12) & 0xf_ff00);
    format!("/sys/dev/block/{major}:{minor}").into()
}

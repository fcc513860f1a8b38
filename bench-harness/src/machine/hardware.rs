//! Describes a machine with its disk and network, and measures how busy these are.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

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
        let mount =
            dir.and_then(|dir| mount_of(&read("/proc/self/mounts"), &dir.canonicalize().ok()?));
        // Btrfs gives its files a device number that belongs to no disk, unlike the mount's source.
        let source = mount.as_ref().and_then(|(source, _)| Some(fs::metadata(source).ok()?.rdev()));
        let own = dir.and_then(|dir| Some(dir.metadata().ok()?.dev()));
        let mut disks = own.into_iter().chain(source).map(block_directory);

        let interface =
            if ip.is_loopback() { None } else { interface_to(&read("/proc/self/net/route"), ip) };
        // A virtual interface reports a speed of -1, or none.
        let mbit_per_s =
            interface.as_ref().and_then(|name| number(format!("/sys/class/net/{name}/speed")));
        Self {
            filesystem: mount.map(|(_, filesystem)| filesystem),
            disk: disks.find(|disk| disk.exists()),
            interface,
            link_bytes_per_s: link_bytes_per_s
                .or(mbit_per_s.map(|mbit| mbit * 125_000))
                .filter(|speed| *speed > 0),
        }
    }

    pub(crate) fn hardware(&self) -> Hardware {
        let meminfo = read("/proc/meminfo");
        let kib = meminfo.split_whitespace().skip_while(|word| *word != "MemTotal:").nth(1);
        let memory = 1024 * kib.and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0);

        let parts = [Some(machine_line()), self.describe_disk(), Some(self.describe_network())];
        Hardware {
            cores: std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
            memory: memory.min(millrace_uring::cgroup::memory_limit().unwrap_or(u64::MAX)),
            stores_in_memory: matches!(self.filesystem.as_deref(), Some("tmpfs" | "ramfs")),
            description: parts.into_iter().flatten().collect::<Vec<_>>().join("; "),
        }
    }

    fn describe_disk(&self) -> Option<String> {
        let filesystem = self.filesystem.as_ref()?;
        let Some(disk) = self.disk.as_ref().and_then(|disk| disk.canonicalize().ok()) else {
            return Some(format!("disk: {filesystem}"));
        };

        let size = bytes((number(disk.join("size")).unwrap_or(0) * SECTOR_BYTES) as f64);
        // The model belongs to the whole disk, which is the parent of a partition.
        let model = read(disk.join("device/model")) + &read(disk.join("../device/model"));
        let model = if model.trim().is_empty() { "unknown model" } else { model.trim() };
        Some(format!("disk: {filesystem} on {}, {model}, {size}", disk.file_name()?.display()))
    }

    fn describe_network(&self) -> String {
        let Some(name) = &self.interface else { return "network: loopback".to_owned() };
        let speed = self
            .link_bytes_per_s
            .map_or("unknown speed".to_owned(), |speed| format!("{} Gbit/s", speed as f64 / 125e6));
        let mtu = number(format!("/sys/class/net/{name}/mtu"));
        let mtu = mtu.map_or(String::new(), |mtu| format!(", MTU {mtu}"));
        format!("network: {name}, {speed}{mtu}")
    }

    /// Reads the counters. Those that the kernel does not offer are 0.
    pub(crate) fn counters(&self) -> anyhow::Result<DeviceCounters> {
        let field = |text: &str, index: usize| -> u64 {
            text.split_whitespace().nth(index).and_then(|word| word.parse().ok()).unwrap_or(0)
        };
        // The fields are those of the kernel's Documentation/block/stat.rst.
        let disk = self.disk.as_ref().map_or_default(|disk| read(disk.join("stat")));
        // The first total is the time in which at least one task was stalled.
        let pressure = read("/proc/pressure/io");
        let interfaces = read("/proc/self/net/dev");
        let mut lines = interfaces.lines().filter_map(|line| line.trim().split_once(':'));
        let (_, traffic) =
            lines.find(|(name, _)| Some(*name) == self.interface.as_deref()).unwrap_or_default();

        Ok(DeviceCounters {
            machine: Machine::read()?,
            disk_busy_ms: field(&disk, 9),
            disk_bytes: (field(&disk, 2) + field(&disk, 6)) * SECTOR_BYTES,
            io_stall_us: field(pressure.split_once("total=").unwrap_or_default().1, 0),
            received: field(traffic, 0),
            sent: field(traffic, 8),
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

/// Returns the text of a file, which is empty if the file cannot be read.
fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn number(path: impl AsRef<Path>) -> Option<u64> {
    read(path).trim().parse().ok()
}

/// Returns the directory in `/sys` that the block device with this number would have.
pub(crate) fn block_directory(device: u64) -> PathBuf {
    // Linux stores the 12 bits of the major number between the two parts of the minor number.
    let major = (device >> 8) & 0xfff;
    let minor = (device & 0xff) | ((device >> 12) & 0xf_ff00);
    format!("/sys/dev/block/{major}:{minor}").into()
}

/// Returns the source and the type of the filesystem that holds `path`.
fn mount_of(mounts: &str, path: &Path) -> Option<(String, String)> {
    let candidates = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        let source = fields.next()?;
        let mount_point = fields.next()?.replace("\\040", " ");
        let filesystem = fields.next()?;
        path.starts_with(&mount_point).then_some((mount_point.len(), source, filesystem))
    });
    // Of equal mount points, this takes the last, which hides the others.
    let (_, source, filesystem) = candidates.max_by_key(|(length, ..)| *length)?;
    Some((source.to_owned(), filesystem.to_owned()))
}

/// Returns the interface of the most specific route to `ip`.
fn interface_to(routes: &str, ip: Ipv4Addr) -> Option<String> {
    let address = u32::from_ne_bytes(ip.octets());
    let candidates = routes.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let hex = |index: usize| u32::from_str_radix(fields.get(index)?, 16).ok();
        let mask = hex(7)?;
        (address & mask == hex(1)?).then(|| (mask.count_ones(), fields[0]))
    });
    Some(candidates.max_by_key(|(prefix, _)| *prefix)?.1.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_mount_and_route_are_chosen() {
        let mounts = "/dev/a / ext4 rw 0 0\n/dev/b /my\\040data xfs rw 0 0\nnone /my tmpfs rw 0 0";
        let filesystem = |path: &str| mount_of(mounts, Path::new(path)).unwrap().1;
        assert_eq!(["/my data/x", "/my/x", "/myself"].map(filesystem), ["xfs", "tmpfs", "ext4"]);

        let word = |octets| u32::from_ne_bytes(octets);
        let routes = format!(
            "Iface Destination\nfast {:08X} 0 1 0 0 0 {:08X}\nslow 00000000 1 3 0 0 0 00000000",
            word([10, 0, 1, 0]),
            word([255, 255, 255, 0])
        );
        let interface = |ip: [u8; 4]| interface_to(&routes, ip.into()).unwrap();
        assert_eq!([[10, 0, 1, 7], [10, 0, 2, 7]].map(interface), ["fast", "slow"]);
    }
}

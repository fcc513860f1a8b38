//! Finds the mount and the block device of a directory. See proc_pid_mountinfo(5).

use std::path::{Path, PathBuf};

use procfs_core::process::MountInfo;

use crate::Host;

/// The mount that holds a directory.
#[derive(Clone, Debug)]
pub struct Disk {
    /// Where it is mounted.
    pub mount_point: PathBuf,
    /// The type of the filesystem.
    pub filesystem: String,
    /// What is mounted, such as the file of a block device.
    pub source: Option<String>,
    /// The directory below `/sys` with the device's queue, if there is a device.
    pub queue: Option<String>,
    /// Options of the mount and of the filesystem, each as `name` or `name=value`.
    options: Vec<String>,
}

/// The work of a block device since boot. Source: the kernel's Documentation/block/stat.rst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskActivity {
    /// The time in which it had any request.
    pub busy_ms: u64,
    /// The completed reads and writes.
    pub operations: u64,
    /// The sum of their durations.
    pub operation_ms: u64,
    /// The sum of their sizes.
    pub bytes: u64,
    /// The completed writes alone.
    pub writes: u64,
}

impl DiskActivity {
    /// Reads the counters of the device that has this directory below `/sys`.
    pub fn read(host: &Host, device: &str) -> Option<Self> {
        const SECTOR_BYTES: u64 = 512;

        let numbers = host.numbers(&format!("{device}/stat"));
        let &[reads, _, read, read_ms, writes, _, written, write_ms, _, busy_ms] =
            numbers.first_chunk()?;
        Some(Self {
            busy_ms,
            operations: reads + writes,
            operation_ms: read_ms + write_ms,
            bytes: (read + written) * SECTOR_BYTES,
            writes,
        })
    }
}

impl Host {
    pub(crate) fn mounts(&self) -> Vec<MountInfo> {
        let text = self.text("/proc/self/mountinfo").unwrap_or_default();
        let mounts = text.lines().filter_map(|line| MountInfo::from_line(line).ok());
        mounts
            .map(|mount| MountInfo { mount_point: unescaped(&mount.mount_point), ..mount })
            .collect()
    }
}

impl Disk {
    /// Returns the mount of an absolute path.
    pub fn of(host: &Host, directory: &Path) -> Option<Self> {
        // A later mount hides an earlier one at the same path, and `max_by_key` returns the last.
        let mounts = host.mounts().into_iter();
        let holding = mounts.filter(|mount| directory.starts_with(&mount.mount_point));
        let mount = holding.max_by_key(|mount| mount.mount_point.as_os_str().len())?;

        let options = mount.mount_options.into_iter().chain(mount.super_options);
        let options = options.map(|(name, value)| match value {
            Some(value) => format!("{name}={value}"),
            None => name,
        });

        Some(Self {
            mount_point: mount.mount_point,
            filesystem: mount.fs_type,
            source: mount.mount_source,
            queue: queue_of(host, &format!("/sys/dev/block/{}", mount.majmin)),
            options: options.collect(),
        })
    }

    /// Returns the activity of the whole device, or `None` if there is no device.
    pub fn activity(&self, host: &Host) -> Option<DiskActivity> {
        DiskActivity::read(host, &format!("{}/..", self.queue.as_ref()?))
    }

    /// Returns the queues of the disks below the device (LVM, RAID, encryption), or a plain device's own.
    pub fn lowest_queues(&self, host: &Host) -> Vec<String> {
        self.queue.as_ref().map_or_default(|queue| lowest_queues(host, queue))
    }

    /// Returns the shortest time in µs in which a write and its fsync can reach stable storage, or 0
    /// if there is no bound.
    ///
    /// A rotating disk needs half a revolution at 15,000 rpm. Virtual disks claim to rotate whatever
    /// their hardware is. Flash needs at least two commands. Without a volatile cache, there is
    /// nothing to wait for.
    pub fn sync_us_min(&self, host: &Host) -> f64 {
        let Some(queue) = &self.queue else { return 0.0 };
        if host.text(&format!("{queue}/write_cache")).as_deref() != Some("write back") {
            return 0.0;
        }

        let may_be_virtual = host.has_hypervisor() != Some(false);
        let is_rotational =
            !may_be_virtual && host.number(&format!("{queue}/rotational")) == Some(1);
        if is_rotational { 2_000.0 } else { 10.0 }
    }

    /// Returns the first of `names` that is an option of the mount.
    pub fn option<'a>(&self, names: &[&'a str]) -> Option<&'a str> {
        names.iter().copied().find(|name| self.options.iter().any(|option| option == name))
    }
}

/// Returns a device's queue directory. A partition uses that of its disk.
fn queue_of(host: &Host, device: &str) -> Option<String> {
    [format!("{device}/queue"), format!("{device}/../queue")]
        .into_iter()
        .find(|path| host.has(path))
}

fn lowest_queues(host: &Host, queue: &str) -> Vec<String> {
    let names = host.names(&format!("{queue}/../slaves"));
    if names.is_empty() {
        return vec![queue.to_owned()];
    }
    let below = names.iter().filter_map(|name| queue_of(host, &format!("/sys/class/block/{name}")));
    below.flat_map(|queue| lowest_queues(host, &queue)).collect()
}

/// Decodes the octal escapes of `mountinfo`, which the parser leaves in place.
fn unescaped(path: &Path) -> PathBuf {
    [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")]
        .iter()
        .fold(path.display().to_string(), |text, (code, plain)| text.replace(code, plain))
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::tests::host_with;

    #[test]
    fn most_specific_mount_is_chosen() {
        let mounts = "1 0 8:1 / / rw - ext4 /dev/a rw\n\
                      2 1 8:2 / /my\\040data rw - xfs /dev/b rw\n\
                      3 1 0:9 / /my rw - tmpfs none rw";
        let (_root, host) = host_with(&[("/proc/self/mountinfo", mounts)]);

        let filesystem = |path| Disk::of(&host, Path::new(path)).unwrap().filesystem;
        assert_eq!(["/my data/x", "/my/x", "/myself"].map(filesystem), ["xfs", "tmpfs", "ext4"]);
    }

    #[test]
    fn minimum_sync_time_depends_on_the_disk_type() {
        let minimum = |cache: &str, cpu: &str| {
            let (_root, host) = host_with(&[
                ("/proc/self/mountinfo", "1 0 8:0 / / rw - ext4 /dev/sda rw"),
                ("/sys/dev/block/8:0/queue/write_cache", cache),
                ("/sys/dev/block/8:0/queue/rotational", "1"),
                ("/proc/cpuinfo", &format!("processor: 0\n{cpu}")),
            ]);
            Disk::of(&host, Path::new("/")).unwrap().sync_us_min(&host)
        };

        assert!(minimum("write back", "flags: sse2") > 1_000.0);
        assert!(minimum("write back", "flags: hypervisor") < 100.0);
        assert!(minimum("write back", "CPU implementer: 0x41") < 100.0);
        assert!(minimum("write through", "flags: sse2") < 1.0);
    }
}

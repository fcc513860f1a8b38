//! Finds the mount and the block device of a directory. See proc_pid_mountinfo(5).

use std::path::Path;

use crate::host::Host;

/// The mount that holds a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Disk {
    /// Where it is mounted.
    pub(crate) mount_point: String,
    /// The type of the filesystem.
    pub(crate) filesystem: String,
    /// Options of the mount and of the filesystem.
    pub(crate) options: Vec<String>,
    /// The directory below `/sys` with the device's queue, if there is a device.
    pub(crate) queue: Option<String>,
}

impl Disk {
    /// Returns the mount of an absolute path.
    pub(crate) fn of(host: &Host, directory: &Path) -> Option<Self> {
        let mounts = host.text("/proc/self/mountinfo")?;
        // A later mount hides an earlier one at the same path, and `max_by_key` returns the last.
        let holding = mounts.lines().filter_map(|line| Self::read(host, line));
        let holding = holding.filter(|disk| directory.starts_with(&disk.mount_point));
        holding.max_by_key(|disk| disk.mount_point.len())
    }

    /// Parses a line of `mountinfo`, which has these fields:
    ///
    /// ```text
    /// id parent major:minor root mount_point options [tags] - filesystem source super_options
    /// ```
    fn read(host: &Host, line: &str) -> Option<Self> {
        let (mount, superblock) = line.split_once(" - ")?;
        let mount: Vec<&str> = mount.split(' ').collect();
        let &[_, _, device, _, mount_point, options, ..] = &mount[..] else { return None };

        let mut superblock = superblock.split(' ');
        let filesystem = superblock.next()?.to_owned();
        let super_options = superblock.nth(1).unwrap_or_default();
        let options =
            options.split(',').chain(super_options.split(',')).map(str::to_owned).collect();
        let queue = queue_of(host, &format!("/sys/dev/block/{device}"));
        Some(Self { mount_point: unescaped(mount_point), filesystem, options, queue })
    }

    /// Returns the shortest time in µs in which a write and its fsync can reach stable storage, or 0
    /// if there is no bound.
    ///
    /// A rotating disk needs half a revolution at 15,000 rpm. Virtual disks claim to rotate whatever
    /// their hardware is. Flash needs at least two commands. Without a volatile cache, there is
    /// nothing to wait for.
    pub(crate) fn sync_us_min(&self, host: &Host) -> f64 {
        let Some(queue) = &self.queue else { return 0.0 };
        if host.text(&format!("{queue}/write_cache")).as_deref() != Some("write back") {
            return 0.0;
        }

        // Only ARM64 lists a CPU implementer, and it has no CPU flag for a hypervisor.
        let cpuinfo = host.text("/proc/cpuinfo").unwrap_or_default();
        let may_be_virtual = cpuinfo.contains("hypervisor") || cpuinfo.contains("CPU implementer");
        let is_rotational =
            !may_be_virtual && host.number(&format!("{queue}/rotational")) == Some(1);
        if is_rotational { 2_000.0 } else { 10.0 }
    }

    /// Returns the first of the mount's options that is among `names`.
    pub(crate) fn option(&self, names: &[&str]) -> Option<&str> {
        self.options.iter().map(String::as_str).find(|option| names.contains(option))
    }
}

/// Returns a device's queue directory. A partition uses that of its disk.
fn queue_of(host: &Host, device: &str) -> Option<String> {
    [format!("{device}/queue"), format!("{device}/../queue")]
        .into_iter()
        .find(|path| host.has(path))
}

/// Returns the queues of the disks below a device (LVM, RAID, encryption), or a plain device's own.
pub(crate) fn lowest_queues(host: &Host, queue: &str) -> Vec<String> {
    let names = host.names(&format!("{queue}/../slaves"));
    if names.is_empty() {
        return vec![queue.to_owned()];
    }
    let below = names.iter().filter_map(|name| queue_of(host, &format!("/sys/class/block/{name}")));
    below.flat_map(|queue| lowest_queues(host, &queue)).collect()
}

/// Decodes the octal escapes of `mountinfo`.
fn unescaped(text: &str) -> String {
    [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")]
        .iter()
        .fold(text.to_owned(), |text, (code, plain)| text.replace(code, plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimum_sync_time_depends_on_the_disk_type() {
        let root = tempfile::tempdir().expect("a directory");
        let host = Host::at(root.path());
        let disk = Disk {
            mount_point: "/".to_owned(),
            filesystem: "ext4".to_owned(),
            options: Vec::new(),
            queue: Some("/queue".to_owned()),
        };

        let minimum = |cache: &str, rotational: &str, cpu: &str| {
            let files = [
                ("queue/write_cache", cache),
                ("queue/rotational", rotational),
                ("proc/cpuinfo", cpu),
            ];
            for (path, text) in files {
                let path = root.path().join(path);
                std::fs::create_dir_all(path.parent().expect("a directory")).expect("a directory");
                std::fs::write(path, text).expect("a file");
            }
            disk.sync_us_min(&host)
        };

        assert!(minimum("write back", "1", "flags: sse2") > 1_000.0);
        assert!(minimum("write back", "1", "flags: hypervisor") < 100.0);
        assert!(minimum("write back", "1", "CPU implementer: 0x41") < 100.0);
        assert!(minimum("write through", "1", "flags: sse2") < 1.0);
    }
}

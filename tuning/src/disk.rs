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
    /// The mount of an absolute path.
    pub(crate) fn of(host: &Host, directory: &Path) -> Option<Self> {
        let mounts = host.text("/proc/self/mountinfo")?;
        // Of two mounts at one place the later one is seen.
        let holding = mounts.lines().filter_map(|line| Self::read(host, line));
        let holding = holding.filter(|disk| directory.starts_with(&disk.mount_point));
        holding.max_by_key(|disk| disk.mount_point.len())
    }

    fn read(host: &Host, line: &str) -> Option<Self> {
        let (mount, of_filesystem) = line.split_once(" - ")?;
        let mount: Vec<&str> = mount.split(' ').collect();
        let &[_, _, device, _, mount_point, options, ..] = &mount[..] else { return None };
        let mut of_filesystem = of_filesystem.split(' ');
        let filesystem = of_filesystem.next()?.to_owned();
        let own = of_filesystem.nth(1).unwrap_or_default();
        let options = options.split(',').chain(own.split(',')).map(str::to_owned).collect();
        let queue = queue_of(host, &format!("/sys/dev/block/{device}"));
        Some(Self { mount_point: unescaped(mount_point), filesystem, options, queue })
    }

    /// The shortest time in which a write and its fsync can reach stable storage, µs; 0 if unknown.
    ///
    /// A disk that turns has to wait for its place: half a turn at 15,000 a minute. Those of virtual machines say that
    /// they turn, whatever is below them. Flash behind a cache is asked twice at least. Without a cache that loses
    /// anything there is nothing to wait for.
    pub(crate) fn sync_us_min(&self, host: &Host) -> f64 {
        let Some(queue) = &self.queue else { return 0.0 };
        if host.text(&format!("{queue}/write_cache")).as_deref() != Some("write back") {
            return 0.0;
        }
        let is_virtual = host.text("/proc/cpuinfo").is_some_and(|it| it.contains("hypervisor"));
        let turns = !is_virtual && host.number(&format!("{queue}/rotational")) == Some(1);
        if turns { 2_000.0 } else { 10.0 }
    }

    /// Whether one of these options is set.
    pub(crate) fn option(&self, names: &[&str]) -> Option<&str> {
        self.options.iter().map(String::as_str).find(|option| names.contains(option))
    }
}

/// A partition has no queue of its own: that of the disk serves it.
fn queue_of(host: &Host, device: &str) -> Option<String> {
    ["queue", "../queue"].map(|it| format!("{device}/{it}")).into_iter().find(|it| host.has(it))
}

/// The queues of the disks that a device is made of (LVM, RAID, encryption); of a plain one, its own.
pub(crate) fn lowest_queues(host: &Host, queue: &str) -> Vec<String> {
    let names = host.names(&format!("{queue}/../slaves"));
    if names.is_empty() {
        return vec![queue.to_owned()];
    }
    let below = names.iter().filter_map(|name| queue_of(host, &format!("/sys/class/block/{name}")));
    below.flat_map(|queue| lowest_queues(host, &queue)).collect()
}

/// Spaces and the like stand in octal.
fn unescaped(text: &str) -> String {
    [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")]
        .iter()
        .fold(text.to_owned(), |text, (code, plain)| text.replace(code, plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn how_fast_a_sync_can_be_depends_on_what_the_disk_is() {
        let root = tempfile::tempdir().expect("a folder");
        let host = Host::at(root.path());
        let disk = Disk {
            mount_point: "/".to_owned(),
            filesystem: "ext4".to_owned(),
            options: Vec::new(),
            queue: Some("/queue".to_owned()),
        };
        let least = |cache: &str, turns: &str, cpu: &str| {
            let files =
                [("queue/write_cache", cache), ("queue/rotational", turns), ("proc/cpuinfo", cpu)];
            for (path, text) in files {
                let path = root.path().join(path);
                std::fs::create_dir_all(path.parent().expect("a folder")).expect("a folder");
                std::fs::write(path, text).expect("a file");
            }
            disk.sync_us_min(&host)
        };
        assert!(least("write back", "1", "flags: sse2") > 1_000.0);
        assert!(least("write back", "1", "flags: hypervisor") < 100.0);
        assert!(least("write through", "1", "flags: sse2") < 1.0);
    }
}

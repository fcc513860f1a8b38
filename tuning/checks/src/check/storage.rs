//! Checks the filesystem and the disk of the log directory.

use millrace_host::{Disk, Host};
use millrace_text::units::format_binary_bytes;

use crate::finding::{Change, Finding, Grade, Recommendation, Role};
use crate::probe::Probe;

/// The usage of a filesystem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// The total size in bytes.
    pub total: u64,
    /// The available space in bytes.
    pub free: u64,
    /// The number of free inodes, if the filesystem has a fixed limit.
    pub files_free: Option<u64>,
}

/// Below this a busy topic's next segments may not fit.
const FREE_MIN: u64 = 1 << 30;
/// A new partition needs five inodes, and each further segment four.
const FILES_FREE_MIN: u64 = 50_000;
/// The acceptable read-ahead for a log that is not cached.
const READ_AHEAD_KIB: std::ops::RangeInclusive<u64> = 128..=4096;
/// This is the first kernel with `cachestat`.
const RELEASE_CACHESTAT: (u32, u32) = (6, 5);

pub(super) fn check(host: &Host, disk: &Disk, findings: &mut Vec<Finding>) {
    const FILESYSTEM: Recommendation = Recommendation {
        name: "filesystem",
        recommended: "xfs or ext4 on a dedicated disk",
        reason: "copy-on-write, network and in-memory filesystems make appends and fsync slow or unsafe",
        role: Role::User,
    };
    const OPTIONS: Recommendation = Recommendation {
        name: "mount options",
        recommended: "no option that weakens fsync or makes all writes synchronous",
        reason: "durability depends on fsync, and throughput depends on not syncing every write",
        role: Role::Root,
    };

    let grade = match disk.filesystem.as_str() {
        "ext4" | "xfs" | "ext3" | "f2fs" => Grade::Good,
        "tmpfs" | "ramfs" => Grade::Fault,
        "btrfs" | "zfs" | "bcachefs" => Grade::Advice,
        _ => Grade::Warning,
    };
    let current = format!("{} at {}", disk.filesystem, disk.mount_point.display());
    findings.push(FILESYSTEM.finding(current, grade, Vec::new()));

    let harmful = disk.option(&["nobarrier", "barrier=0", "ro"]);
    let slow = disk.option(&["sync", "dirsync", "data=journal", "strictatime"]);
    let (current, grade) = match (harmful, slow) {
        (Some(option), _) => (option, Grade::Fault),
        (None, Some(option)) => (option, Grade::Warning),
        (None, None) => ("no such option", Grade::Good),
    };
    findings.push(OPTIONS.finding(current, grade, Vec::new()));

    findings.extend(check_backlog(host, disk));
    if disk.filesystem == "xfs" {
        findings.push(check_timestamps(disk));
    }
    if let Some(queue) = &disk.queue {
        check_queue(host, disk, queue, findings);
    }
}

/// Warns if the broker cannot observe the end of a writeback, for which it needs `cachestat` or
/// FIEMAP. Neither ZFS nor NFS has FIEMAP, and ZFS keeps its dirty data outside the page cache.
fn check_backlog(host: &Host, disk: &Disk) -> Option<Finding> {
    const BACKLOG: Recommendation = Recommendation {
        name: "disk backlog",
        recommended: "xfs or ext4",
        reason: "the broker cannot limit its unwritten data here, so a saturated disk can block all \
            clients of a shard",
        role: Role::User,
    };

    let lacks_cachestat = host.kernel_version().is_some_and(|version| version < RELEASE_CACHESTAT);
    let current = match disk.filesystem.as_str() {
        "zfs" => "unbounded on ZFS",
        "nfs" | "nfs4" if lacks_cachestat => "unbounded on NFS before Linux 6.5",
        _ => return None,
    };
    Some(BACKLOG.finding(current, Grade::Warning, Vec::new()))
}

fn check_timestamps(disk: &Disk) -> Finding {
    const TIMESTAMPS: Recommendation = Recommendation {
        name: "file timestamps",
        recommended: "the mount option lazytime",
        reason: "without it, XFS logs each new modification time, for which io_uring passes the \
            append to a kernel worker",
        role: Role::Root,
    };

    if disk.option(&["lazytime"]).is_some() {
        return TIMESTAMPS.finding("lazytime", Grade::Good, Vec::new());
    }
    let current = format!("xfs at {} without lazytime", disk.mount_point.display());
    TIMESTAMPS.finding(current, Grade::Advice, Vec::new())
}

/// Checks the scheduler, read-ahead and write cache of the device with the sysfs directory `queue`.
fn check_queue(host: &Host, disk: &Disk, queue: &str, findings: &mut Vec<Finding>) {
    const SCHEDULER: Recommendation = Recommendation {
        name: "I/O scheduler",
        recommended: "none, or mq-deadline",
        reason: "a fair-share scheduler delays the fsyncs of a log",
        role: Role::Root,
    };
    const READ_AHEAD: Recommendation = Recommendation {
        name: "read-ahead",
        recommended: "128 to 4096 KiB",
        reason: "too little slows lagging consumers, and too much lets a few of them saturate memory and disk",
        role: Role::Root,
    };

    // Scheduling and caching happen at the physical disks, but read-ahead at the mounted device.
    let disks = disk.lowest_queues(host);
    for scheduler in disks.iter().map(|queue| format!("{queue}/scheduler")) {
        let Some(chosen) = host.choice(&scheduler) else { continue };
        let is_fair = ["bfq", "cfq"].contains(&chosen.as_str());
        let grade = if is_fair { Grade::Warning } else { Grade::Good };
        findings.push(SCHEDULER.finding(chosen, grade, vec![Change::file(scheduler, "none")]));
    }

    let read_ahead = format!("{queue}/read_ahead_kb");
    if let Some(kib) = host.number(&read_ahead) {
        let grade = if READ_AHEAD_KIB.contains(&kib) { Grade::Good } else { Grade::Advice };
        let change = Change::file(read_ahead, 1024);
        findings.push(READ_AHEAD.finding(format!("{kib} KiB"), grade, vec![change]));
    }

    for queue in &disks {
        check_write_cache(host, queue, findings);
    }
}

/// Checks that the kernel flushes the disk's write cache when a file is synced.
fn check_write_cache(host: &Host, queue: &str, findings: &mut Vec<Finding>) {
    const CACHE: Recommendation = Recommendation {
        name: "write cache",
        recommended: "the mode that the disk reports",
        reason: "the kernel does not flush a cache that it believes to be write-through, so a power \
            failure loses data",
        role: Role::Root,
    };

    let path = format!("{queue}/write_cache");
    let Some(assumed) = host.text(&path) else { return };
    // Only SCSI and SATA disks report their cache mode separately from the kernel's assumption.
    let disks = format!("{queue}/../device/scsi_disk");
    let mut reported = host.names(&disks).into_iter();
    let reported = reported.find_map(|disk| host.text(&format!("{disks}/{disk}/cache_type")));

    let is_hidden = assumed == "write through"
        && reported.as_ref().is_some_and(|reported| reported.starts_with("write back"));
    let (current, grade) = match reported {
        Some(reported) if is_hidden => {
            (format!("the kernel assumes {assumed}, but the disk reports {reported}"), Grade::Fault)
        }
        _ => (assumed, Grade::Good),
    };
    findings.push(CACHE.finding(current, grade, vec![Change::file(path, "write back")]));
}

/// Checks that the measured fsync took long enough to have reached stable storage.
pub(super) fn check_syncs(host: &Host, disk: &Disk, probe: &Probe, findings: &mut Vec<Finding>) {
    const SYNCS: Recommendation = Recommendation {
        name: "syncs",
        recommended: "an fsync time that is plausible for the disk",
        reason: "a disk or hypervisor that ignores flushes loses acknowledged records in a power failure",
        role: Role::Machine,
    };

    let least_us = disk.sync_us_min(host);
    let current = format!("{:.0} µs, measured", probe.disk.sync_us);
    let grade = if probe.disk.sync_us < least_us { Grade::Fault } else { Grade::Good };
    findings.push(SYNCS.finding(current, grade, Vec::new()));
}

pub(super) fn check_space(space: Space, findings: &mut Vec<Finding>) {
    const SPACE: Recommendation = Recommendation {
        name: "free space",
        recommended: "at least 1 GiB and 10 % of the disk",
        reason: "on a full disk, produce requests fail until space is freed",
        role: Role::User,
    };

    let grade = match space.free {
        free if free < FREE_MIN => Grade::Fault,
        free if free < space.total / 10 => Grade::Warning,
        _ => Grade::Good,
    };
    let current =
        format!("{} of {}", format_binary_bytes(space.free), format_binary_bytes(space.total));
    findings.push(SPACE.finding(current, grade, Vec::new()));

    const INODES: Recommendation = Recommendation {
        name: "free inodes",
        recommended: "50000 or more",
        reason: "without free inodes no segment can be created, even if the disk has space",
        role: Role::User,
    };
    if let Some(files) = space.files_free {
        let grade = match files {
            0..100 => Grade::Fault,
            100..FILES_FREE_MIN => Grade::Warning,
            FILES_FREE_MIN.. => Grade::Good,
        };
        findings.push(INODES.finding(files, grade, Vec::new()));
    }
}

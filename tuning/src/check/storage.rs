//! Checks the filesystem and the disk of the log directory.

use crate::disk::{Disk, lowest_queues};
use crate::finding::{Change, Finding, Grade, Recommendation, Who, bytes_text};
use crate::host::Host;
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
/// A partition begins with five, and each segment takes four more.
const FILES_FREE_MIN: u64 = 50_000;
/// What one read of a cold log brings beside what was asked for, KiB.
const READ_AHEAD_KIB: std::ops::RangeInclusive<u64> = 128..=4096;

pub(super) fn look(host: &Host, disk: &Disk, findings: &mut Vec<Finding>) {
    const FILESYSTEM: Recommendation = Recommendation {
        name: "filesystem",
        wanted: "xfs or ext4 on a dedicated disk",
        why: "copy-on-write, network and in-memory filesystems make appends and fsync slow or unsafe",
        who: Who::User,
    };
    const OPTIONS: Recommendation = Recommendation {
        name: "mount options",
        wanted: "no option that weakens fsync or makes all writes synchronous",
        why: "durability depends on fsync, and throughput depends on not syncing every write",
        who: Who::Root,
    };
    let grade = match disk.filesystem.as_str() {
        "ext4" | "xfs" | "ext3" | "f2fs" => Grade::Good,
        "tmpfs" | "ramfs" => Grade::Fault,
        "btrfs" | "zfs" | "bcachefs" => Grade::Advice,
        _ => Grade::Warning,
    };
    let found = format!("{} at {}", disk.filesystem, disk.mount_point);
    findings.push(FILESYSTEM.found(found, grade, Vec::new()));
    let untrue = disk.option(&["nobarrier", "barrier=0", "ro"]);
    let slow = disk.option(&["sync", "dirsync", "data=journal", "strictatime"]);
    let (found, grade) = match (untrue, slow) {
        (Some(option), _) => (option, Grade::Fault),
        (None, Some(option)) => (option, Grade::Warning),
        (None, None) => ("no such option", Grade::Good),
    };
    findings.push(OPTIONS.found(found, grade, Vec::new()));
    if let Some(queue) = &disk.queue {
        look_at_queue(host, queue, findings);
    }
}

fn look_at_queue(host: &Host, queue: &str, findings: &mut Vec<Finding>) {
    const SCHEDULER: Recommendation = Recommendation {
        name: "I/O scheduler",
        wanted: "none, or mq-deadline",
        why: "a fair-share scheduler delays the fsyncs of a log",
        who: Who::Root,
    };
    const READ_AHEAD: Recommendation = Recommendation {
        name: "read-ahead",
        wanted: "128 to 4096 KiB",
        why: "too little slows lagging consumers, and too much lets a few of them saturate memory and disk",
        who: Who::Root,
    };
    // Requests are ordered and cached at the disks; the device that is mounted reads ahead.
    let disks = lowest_queues(host, queue);
    for scheduler in disks.iter().map(|queue| format!("{queue}/scheduler")) {
        let Some(chosen) = host.choice(&scheduler) else { continue };
        let is_fair = ["bfq", "cfq"].contains(&chosen.as_str());
        let grade = if is_fair { Grade::Warning } else { Grade::Good };
        findings.push(SCHEDULER.found(chosen, grade, vec![Change::file(scheduler, "none")]));
    }
    let read_ahead = format!("{queue}/read_ahead_kb");
    if let Some(kib) = host.number(&read_ahead) {
        let grade = if READ_AHEAD_KIB.contains(&kib) { Grade::Good } else { Grade::Advice };
        let change = Change::file(read_ahead, 1024);
        findings.push(READ_AHEAD.found(format!("{kib} KiB"), grade, vec![change]));
    }
    for queue in &disks {
        look_at_cache(host, queue, findings);
    }
}

/// Whether the kernel empties the disk's own cache when a file is synced.
fn look_at_cache(host: &Host, queue: &str, findings: &mut Vec<Finding>) {
    const CACHE: Recommendation = Recommendation {
        name: "write cache",
        wanted: "the mode that the disk reports",
        why: "the kernel does not flush a cache that it believes to be write-through, so a power \
            failure loses data",
        who: Who::Root,
    };
    let path = format!("{queue}/write_cache");
    let Some(taken_for) = host.text(&path) else { return };
    // A SCSI or SATA disk tells whether it has one; others are asked by the kernel alone.
    let disks = format!("{queue}/../device/scsi_disk");
    let mut reported = host.names(&disks).into_iter();
    let reported = reported.find_map(|disk| host.text(&format!("{disks}/{disk}/cache_type")));
    let is_hidden = taken_for == "write through"
        && reported.as_ref().is_some_and(|reported| reported.starts_with("write back"));
    let (found, grade) = match reported {
        Some(reported) if is_hidden => (
            format!("the kernel assumes {taken_for}, but the disk reports {reported}"),
            Grade::Fault,
        ),
        _ => (taken_for, Grade::Good),
    };
    findings.push(CACHE.found(found, grade, vec![Change::file(path, "write back")]));
}

/// Whether a sync can have done what it said, by the time that it took.
pub(super) fn look_at_syncs(host: &Host, disk: &Disk, probe: &Probe, findings: &mut Vec<Finding>) {
    const SYNCS: Recommendation = Recommendation {
        name: "syncs",
        wanted: "an fsync time that is plausible for the disk",
        why: "a disk or hypervisor that ignores flushes loses acknowledged records in a power failure",
        who: Who::Machine,
    };
    let least_us = disk.sync_us_min(host);
    let found = format!("{:.0} µs, measured", probe.disk.sync_us);
    let grade = if probe.disk.sync_us < least_us { Grade::Fault } else { Grade::Good };
    findings.push(SYNCS.found(found, grade, Vec::new()));
}

pub(super) fn look_at_space(space: Space, findings: &mut Vec<Finding>) {
    const SPACE: Recommendation = Recommendation {
        name: "free space",
        wanted: "at least 1 GiB and 10 % of the disk",
        why: "on a full disk, produce requests fail until space is freed",
        who: Who::User,
    };
    let grade = match space.free {
        free if free < FREE_MIN => Grade::Fault,
        free if free < space.total / 10 => Grade::Warning,
        _ => Grade::Good,
    };
    let found = format!("{} of {}", bytes_text(space.free), bytes_text(space.total));
    findings.push(SPACE.found(found, grade, Vec::new()));
    const INODES: Recommendation = Recommendation {
        name: "free inodes",
        wanted: "50000 or more",
        why: "without free inodes no segment can be created, even if the disk has space",
        who: Who::User,
    };
    if let Some(files) = space.files_free {
        let grade = match files {
            0..100 => Grade::Fault,
            100..FILES_FREE_MIN => Grade::Warning,
            FILES_FREE_MIN.. => Grade::Good,
        };
        findings.push(INODES.found(files, grade, Vec::new()));
    }
}

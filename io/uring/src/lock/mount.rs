//! Identifies the mounted filesystem that holds a file, and with it the file's page cache.
//!
//! Device numbers and the mount ids of `/proc/self/mountinfo` are reused, so they cannot show that
//! a volume was attached again. Decision 7 compares the sources that can.

use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{AtFlags, StatxFlags, major, minor, statx};

use crate::sys::{self, FsKind};

/// `STATX_MNT_ID_UNIQUE`, which Linux has since 6.8.
const UNIQUE_MOUNT_ID: u32 = 0x4000;

/// Returns a value that differs after the filesystem has been unmounted during this boot, or `None`
/// if the kernel offers none. The upper half names the source.
pub(super) fn identity(file: &File) -> Option<u128> {
    let device = file.metadata().ok()?.dev();
    let sysfs = Path::new("/sys");
    let superblock = match sys::fs_info(file.as_fd()).ok()?.kind {
        FsKind::Ext4 => superblock_id(sysfs, "ext4", device),
        FsKind::Xfs => superblock_id(sysfs, "xfs", device),
        // The files do not outlive their cache.
        FsKind::Tmpfs => return Some(0),
        FsKind::Btrfs | FsKind::Other(_) => None,
    };

    match superblock {
        Some(id) => Some((1 << 64) | u128::from(id)),
        None => unique_mount_id(file).map(|id| (2 << 64) | u128::from(id)),
    }
}

/// Returns the inode number of `/sys/fs/<driver>/<device>`. That directory exists from the first
/// mount to the last unmount, and sysfs does not reuse its number. Bind mounts share it.
fn superblock_id(sysfs: &Path, driver: &str, device: u64) -> Option<u64> {
    // Some container runtimes hide `/sys/dev/block`, which would give the name directly.
    let number = format!("{}:{}", major(device), minor(device));
    let mut entries = fs::read_dir(sysfs.join("fs").join(driver)).ok()?.flatten();
    let entry = entries.find(|entry| {
        let path = sysfs.join("class/block").join(entry.file_name()).join("dev");
        fs::read_to_string(path).is_ok_and(|content| content.trim_end() == number)
    })?;
    Some(entry.metadata().ok()?.ino())
}

/// Returns the mount's id that is never reused. Each bind mount and each container has its own.
fn unique_mount_id(file: &File) -> Option<u64> {
    let mask = StatxFlags::from_bits_retain(UNIQUE_MOUNT_ID);
    let status = statx(file, "", AtFlags::EMPTY_PATH, mask).ok()?;
    // An older kernel returns the reusable id in the same field.
    (status.stx_mask & UNIQUE_MOUNT_ID != 0).then_some(status.stx_mnt_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn superblock_id_changes_when_the_same_device_is_mounted_again() {
        let dir = tempfile::tempdir().unwrap();
        let sysfs = dir.path();
        for (name, number) in [("sda1", "8:1\n"), ("sdb1", "8:17\n")] {
            let block = sysfs.join("class/block").join(name);
            fs::create_dir_all(&block).unwrap();
            fs::write(block.join("dev"), number).unwrap();
            fs::create_dir_all(sysfs.join("fs/xfs").join(name)).unwrap();
        }
        let id = |minor| superblock_id(sysfs, "xfs", rustix::fs::makedev(8, minor));
        let [first, other] = [1, 17].map(|minor| id(minor).unwrap());

        fs::rename(sysfs.join("fs/xfs/sda1"), sysfs.join("unmounted")).unwrap();
        assert_eq!(id(1), None);

        fs::create_dir(sysfs.join("fs/xfs/sda1")).unwrap();
        assert_ne!(id(1).unwrap(), first);
        assert_eq!(id(17), Some(other));
    }
}

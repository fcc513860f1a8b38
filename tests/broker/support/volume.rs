//! A real ext4 or XFS filesystem on a disk that can be small or slow, and that can lose power.
//!
//! The filesystem is on a loop device, whose backing file the test process serves through FUSE.
//! Only the test's thread sees it, with the threads and processes that it starts afterwards.

mod disk;
mod fuse;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use self::disk::Disk;
pub(crate) use self::disk::{Counters, Speed};
use super::sandbox::{self, Cleanup, run, succeeds};
use super::wait_until;

/// Attaches `$1/disk` to a loop device and prints its name. Detaching a device that is open only
/// takes effect at its last close, so the kernel frees it whatever happens to this shell.
const ATTACH: &str = r#"
    device=$(losetup --find --show --direct-io=on "$1/disk") &&
        exec 3<"$device" && losetup --detach "$device" && cd "/sys/block/${device##*/}" &&
        settings=$(grep -s . queue/{max_sectors_kb,nr_requests,read_ahead_kb} bdi/{max_ratio,strict_limit} || :) &&
        echo "${device##*/}""#;

/// The forced unmount fails all requests to the disk, which unblocks any process that waits for it.
/// A loop device keeps its settings for its next user, so they are restored.
const REMOVE: &str = r#"
    umount --force --lazy --no-canonicalize "$1/disk"
    fsfreeze --unfreeze "$1/mount"
    for setting in $settings; do echo "${setting#*:}" >"${setting%:*}"; done
    umount --lazy "$1"
    rmdir "$1""#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Filesystem {
    Ext4,
    /// It needs at least 300 MiB, of which its journal takes 64.
    Xfs,
}

impl Filesystem {
    pub(crate) const ALL: [Self; 2] = [Self::Ext4, Self::Xfs];

    fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }

    fn mkfs_options(self) -> &'static [&'static str] {
        match self {
            // A small volume gets the block size of a large one, and no background initialization.
            Self::Ext4 => &["-q", "-b", "4096", "-m", "0", "-E", "lazy_itable_init=0"],
            Self::Xfs => &["-q"],
        }
    }
}

/// A mounted filesystem, which is removed when dropped. Its contents are kept in memory.
pub(crate) struct Volume {
    filesystem: Filesystem,
    path: PathBuf,
    /// The name of the loop device.
    device: String,
    disk: Arc<Mutex<Disk>>,
    _cleanup: Cleanup,
}

impl Volume {
    /// Creates a volume of unlimited speed. Returns `None` if the test must be skipped.
    pub(crate) fn create(filesystem: Filesystem, size_mib: u64) -> Option<Self> {
        let mkfs = format!("mkfs.{}", filesystem.name());
        let programs = [&mkfs, "losetup", "blockdev", "fsfreeze"];
        sandbox::enter(&["/dev/fuse", "/dev/loop-control"], &programs)?;

        let root = tempfile::tempdir().unwrap().keep();
        run(Command::new("mount").args(["-t", "tmpfs", "-o", "size=0", "tmpfs"]).arg(&root));
        let image = File::create_new(root.join("image")).unwrap();
        image.set_len(size_mib << 20).unwrap();
        run(Command::new(mkfs).args(filesystem.mkfs_options()).arg(root.join("image")));

        let disk = Arc::new(Mutex::new(Disk::new(image)));
        fuse::serve(Arc::clone(&disk), &root.join("disk"));
        // On Linux 6.12 and older, a loop device takes the cached size, which is 0 before this call.
        assert_eq!(root.join("disk").metadata().unwrap().len(), size_mib << 20);

        let (cleanup, device) = Cleanup::start(ATTACH, REMOVE, root.to_str().unwrap());
        let volume = Self { filesystem, path: root.join("mount"), device, disk, _cleanup: cleanup };

        // With the default queue, a slow disk would have many seconds of requests in flight.
        volume.set("queue/max_sectors_kb", fuse::REQUEST_BYTES_MAX >> 10).unwrap();
        volume.set("queue/nr_requests", 32).unwrap();
        volume.set("queue/read_ahead_kb", 128).unwrap();

        std::fs::create_dir(&volume.path).unwrap();
        volume.mount();
        Some(volume)
    }

    /// Returns the mount point.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn set_speed(&self, speed: Speed) {
        self.disk.lock().unwrap().speed = speed;
    }

    /// Makes the kernel throttle writers as the volume's dirty pages approach this size. Returns `None`
    /// if the test must be skipped, because the kernel is older than Linux 6.2.
    #[must_use]
    pub(crate) fn limit_dirty_pages(&self, mib: u32) -> Option<()> {
        match self.set("bdi/max_bytes", mib << 20).and_then(|()| self.set("bdi/strict_limit", 1)) {
            Ok(()) => Some(()),
            Err(error) => super::skip(&format!("a device's dirty limit cannot be set: {error}")),
        }
    }

    pub(crate) fn counters(&self) -> Counters {
        self.disk.lock().unwrap().counters
    }

    /// Makes all files durable.
    pub(crate) fn sync(&self) {
        rustix::fs::syncfs(File::open(&self.path).unwrap()).unwrap();
    }

    /// Blocks all writes until the result is dropped.
    pub(crate) fn freeze(&self) -> Freeze<'_> {
        run(Command::new("fsfreeze").arg("--freeze").arg(&self.path));
        Freeze(self)
    }

    /// Loses the dirty pages, and a random half of the blocks that the disk has not flushed. The disk
    /// then fails every request until [`Self::reattach`].
    pub(crate) fn lose_power(&self) {
        self.disk.lock().unwrap().lose_power();
    }

    /// Mounts the filesystem again, with the same device and path and an empty page cache. The
    /// processes that use it must have been killed. The boot id only changes with `new_boot`.
    pub(crate) fn reattach(&self) {
        // The ring of a killed broker closes its files asynchronously.
        wait_until("the volume is unmounted", || {
            succeeds(Command::new("umount").arg("--no-canonicalize").arg(&self.path))
        });
        run(Command::new("blockdev").arg("--flushbufs").arg(self.device_path()));

        self.disk.lock().unwrap().restore_power();
        self.mount();
    }

    fn mount(&self) {
        let name = self.filesystem.name();
        run(Command::new("mount").args(["-t", name]).arg(self.device_path()).arg(&self.path));
    }

    fn device_path(&self) -> PathBuf {
        Path::new("/dev").join(&self.device)
    }

    fn set(&self, setting: &str, value: u32) -> std::io::Result<()> {
        std::fs::write(format!("/sys/block/{}/{setting}", self.device), value.to_string())
    }
}

/// Keeps a volume frozen.
#[must_use]
pub(crate) struct Freeze<'a>(&'a Volume);

impl Drop for Freeze<'_> {
    fn drop(&mut self) {
        succeeds(Command::new("fsfreeze").arg("--unfreeze").arg(self.0.path()));
    }
}

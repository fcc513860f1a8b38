//! The append path of each device: io_uring or a direct system call.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use crate::sys::{self, FsKind};

/// How appends are performed when io_uring is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendWay {
    /// All appends use io_uring, which completes them within the call that submits them.
    Ring,
    /// Small appends use direct system calls. Large ones use io_uring, whose worker runs in
    /// parallel with the shard.
    SmallByCall,
    /// All appends use direct system calls, because the kernel worker costs more than it saves.
    Call,
}

impl AppendWay {
    const ALL: [Self; 3] = [Self::Ring, Self::SmallByCall, Self::Call];

    /// Returns the name that is stored on disk.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ring => "ring",
            Self::SmallByCall => "small-by-call",
            Self::Call => "call",
        }
    }

    /// Parses a name returned by [`Self::name`].
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|way| way.name() == name)
    }
}

/// Sets the append path of every file on the device of `dir` that this process opens afterwards.
pub fn set_append_way(dir: &Path, way: AppendWay) -> io::Result<()> {
    found().insert(std::fs::metadata(dir)?.dev(), way);
    Ok(())
}

/// Returns whether a write into preallocated blocks in `dir` succeeds on a full disk. Copy-on-write
/// filesystems do not guarantee this, and ext4 without extents cannot preallocate.
pub fn keeps_reservations(dir: &Path) -> bool {
    let nameless = OpenOptions::new().write(true).custom_flags(libc::O_TMPFILE).open(dir);
    nameless.is_ok_and(|file| {
        let kind = sys::fs_info(file.as_fd()).map(|info| info.kind);
        matches!(kind, Ok(FsKind::Ext4 | FsKind::Xfs | FsKind::Tmpfs))
            && sys::allocate(file.as_fd(), 0, 1)
                .map_or_else(|error| error.kind() == io::ErrorKind::StorageFull, |()| true)
    })
}

/// The append path of each measured device.
static FOUND: Mutex<BTreeMap<u64, AppendWay>> = Mutex::new(BTreeMap::new());

fn found() -> std::sync::MutexGuard<'static, BTreeMap<u64, AppendWay>> {
    FOUND.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the measured append path of a device, or the default for its filesystem.
pub(crate) fn append_way(device: u64, fs: FsKind) -> AppendWay {
    let known = match fs {
        FsKind::Xfs | FsKind::Btrfs => AppendWay::Ring,
        FsKind::Ext4 | FsKind::Tmpfs | FsKind::Other(_) => AppendWay::SmallByCall,
    };
    found().get(&device).copied().unwrap_or(known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_found_before_counts_and_has_a_name() {
        // No other test writes to this device.
        let dir = Path::new("/proc");
        for way in AppendWay::ALL {
            assert_eq!(AppendWay::named(way.name()), Some(way));
        }
        assert_eq!(AppendWay::named("by hand"), None);
        set_append_way(dir, AppendWay::Call).expect("a directory");
        let device = std::fs::metadata(dir).expect("a directory").dev();
        assert_eq!(append_way(device, FsKind::Xfs), AppendWay::Call);
    }

    #[test]
    fn an_unmeasured_device_goes_by_its_filesystem() {
        assert_eq!(append_way(u64::MAX, FsKind::Xfs), AppendWay::Ring);
        assert_eq!(append_way(u64::MAX, FsKind::Ext4), AppendWay::SmallByCall);
    }
}

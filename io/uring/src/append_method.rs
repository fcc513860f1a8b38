//! The append path of each device: io_uring or a direct system call.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use crate::sys::{self, FsKind};

/// How appends are performed when io_uring is in use and the disk has room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendMethod {
    /// All appends use io_uring, which completes them within the call that submits them.
    Ring,
    /// Small appends use direct system calls. Large ones use io_uring, whose worker runs in
    /// parallel with the shard.
    SmallByCall,
    /// All appends use direct system calls, because the kernel worker costs more than it saves.
    Call,
}

impl AppendMethod {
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
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|method| method.name() == name)
    }
}

/// Sets the append path of every file on the device of `dir` that this process opens afterwards.
pub fn set_append_method(dir: &Path, method: AppendMethod) -> io::Result<()> {
    measured_methods().insert(std::fs::metadata(dir)?.dev(), method);
    Ok(())
}

/// Returns whether a write into preallocated blocks in `dir` succeeds on a full disk. Copy-on-write
/// filesystems do not guarantee this, and ext4 without extents cannot preallocate.
pub fn keeps_reservations(dir: &Path) -> bool {
    let Ok(file) = OpenOptions::new().write(true).custom_flags(libc::O_TMPFILE).open(dir) else {
        return false;
    };
    let kind = sys::fs_info(file.as_fd()).map(|info| info.kind);
    if !matches!(kind, Ok(FsKind::Ext4 | FsKind::Xfs | FsKind::Tmpfs)) {
        return false;
    }

    // One byte tests the support. A full disk also shows that the call is supported.
    match sys::allocate(file.as_fd(), 0, 1) {
        Ok(()) => true,
        Err(error) => error.kind() == io::ErrorKind::StorageFull,
    }
}

/// The append path of each measured device.
static MEASURED_METHODS: Mutex<BTreeMap<u64, AppendMethod>> = Mutex::new(BTreeMap::new());

fn measured_methods() -> std::sync::MutexGuard<'static, BTreeMap<u64, AppendMethod>> {
    MEASURED_METHODS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the measured append path of a device, or the default for its filesystem.
pub(crate) fn append_method(device: u64, fs: FsKind) -> AppendMethod {
    let default = match fs {
        FsKind::Xfs | FsKind::Btrfs => AppendMethod::Ring,
        FsKind::Ext4 | FsKind::Tmpfs | FsKind::Other(_) => AppendMethod::SmallByCall,
    };
    measured_methods().get(&device).copied().unwrap_or(default)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_append_way_overrides_filesystem_default() {
        // No other test writes to this device.
        let dir = Path::new("/proc");
        for method in AppendMethod::ALL {
            assert_eq!(AppendMethod::from_name(method.name()), Some(method));
        }
        assert_eq!(AppendMethod::from_name("by hand"), None);

        set_append_method(dir, AppendMethod::Call).expect("a directory");
        let device = std::fs::metadata(dir).expect("a directory").dev();
        assert_eq!(append_method(device, FsKind::Xfs), AppendMethod::Call);
    }

    #[test]
    fn unmeasured_device_uses_filesystem_default() {
        assert_eq!(append_method(u64::MAX, FsKind::Xfs), AppendMethod::Ring);
        assert_eq!(append_method(u64::MAX, FsKind::Ext4), AppendMethod::SmallByCall);
    }
}

//! Reads the kernel's files in `/proc` and `/sys`.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use procfs_core::{ExplicitSystemInfo, FromRead, FromReadSI, IoPressure};

use crate::{Process, TICK_NS};

/// The root directory that contains `/proc` and `/sys`.
#[derive(Clone, Debug)]
pub struct Host {
    root: PathBuf,
    /// The process whose limits are checked, if it is not this one.
    process: Option<u32>,
}

impl Host {
    /// Returns the machine that this process runs on.
    pub fn here() -> Self {
        Self::at("/")
    }

    /// Returns a host whose files are under `root`.
    pub fn at(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into(), process: None }
    }

    /// Returns the same host, but with the limits and the cgroups of another process.
    #[must_use]
    pub fn for_process(self, pid: u32) -> Self {
        Self { process: Some(pid), ..self }
    }

    /// Returns the checked process.
    pub fn process(&self) -> Process {
        let name = self.process.map_or("self".to_owned(), |pid| pid.to_string());
        Process::at(self.path(&format!("/proc/{name}")))
    }

    /// Returns the ids of all processes, in ascending order.
    pub fn process_ids(&self) -> Vec<u32> {
        self.ids("/proc")
    }

    /// Returns a process that has a file open. Only root sees those of other users.
    pub fn opener_of(&self, file: &Path) -> Option<u32> {
        let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        let wanted = identity(file)?;

        // The names are compared first, so that no unrelated file system is touched.
        self.owner_of(|link| {
            fs::read_link(link).is_ok_and(|target| target.file_name() == file.file_name())
                && identity(link) == Some(wanted)
        })
    }

    /// Returns the kernel's release, such as `6.12.9-amd64`.
    pub fn kernel_release(&self) -> Option<String> {
        self.text("/proc/sys/kernel/osrelease")
    }

    /// Returns the major and the minor number of the kernel's release.
    pub fn kernel_version(&self) -> Option<(u32, u32)> {
        let release = self.kernel_release()?;
        let mut numbers = release.split(|character: char| !character.is_ascii_digit());
        Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
    }

    /// Returns the machine's name.
    pub fn name(&self) -> Option<String> {
        self.text("/proc/sys/kernel/hostname")
    }

    /// Returns one size of `/proc/meminfo` in bytes, such as `Cached`. The library's parser would
    /// fail as a whole in a sandbox that omits some lines.
    pub fn memory_bytes(&self, name: &str) -> Option<u64> {
        self.field("/proc/meminfo", &format!("{name}:")).map(|kib| kib << 10)
    }

    /// Returns the machine's memory in bytes.
    pub fn installed_memory(&self) -> Option<u64> {
        self.memory_bytes("MemTotal")
    }

    /// Returns the time since boot in which at least one task waited for I/O.
    pub fn io_stall_us(&self) -> Option<u64> {
        Some(self.parse::<IoPressure>("/proc/pressure/io")?.some.total)
    }

    /// Returns the id that all processes and containers of this machine share until it reboots.
    pub fn boot_id(&self) -> Option<String> {
        self.text("/proc/sys/kernel/random/boot_id")
    }

    /// Resolves an absolute path against the host's root.
    pub fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// Returns the trimmed contents of a file, or `None` if it does not exist.
    pub fn text(&self, path: &str) -> Option<String> {
        let bytes = fs::read(self.path(path)).ok()?;
        Some(String::from_utf8_lossy(&bytes).trim().to_owned())
    }

    /// Returns the first number in a file.
    pub fn number(&self, path: &str) -> Option<u64> {
        self.numbers(path).first().copied()
    }

    /// Returns the numbers that a file starts with.
    pub fn numbers(&self, path: &str) -> Vec<u64> {
        let text = self.text(path).unwrap_or_default();
        text.split_whitespace().map_while(|word| word.parse().ok()).collect()
    }

    /// Returns a number from a file whose lines each have a name and a value.
    pub fn field(&self, path: &str, name: &str) -> Option<u64> {
        let text = self.text(path)?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
        value.split_whitespace().next()?.parse().ok()
    }

    pub(crate) fn parse<T: FromRead>(&self, path: &str) -> Option<T> {
        T::from_read(self.text(path)?.as_bytes()).ok()
    }

    /// Like [`Self::parse`], for a file that depends on the length of a tick or on the byte order.
    pub(crate) fn parse_native<T: FromReadSI>(&self, path: &str) -> Option<T> {
        // No file that is read here depends on the time of the boot or on the size of a page.
        let system = ExplicitSystemInfo {
            boot_time_secs: 0,
            ticks_per_second: 1_000_000_000 / TICK_NS,
            page_size: 0,
            is_little_endian: cfg!(target_endian = "little"),
        };
        T::from_read(self.text(path)?.as_bytes(), &system).ok()
    }

    /// Returns the bracketed item of a file that lists choices, or else the whole text.
    pub fn choice(&self, path: &str) -> Option<String> {
        let text = self.text(path)?;
        let chosen = text.split_once('[').and_then(|(_, rest)| rest.split_once(']'));
        Some(chosen.map_or(text.as_str(), |(chosen, _)| chosen).to_owned())
    }

    /// Returns the sorted names in a directory.
    pub fn names(&self, path: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(path)).into_iter().flatten().flatten();
        let mut names: Vec<String> =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.sort_unstable();
        names
    }

    /// Returns the names in a directory that are numbers, in ascending order.
    pub(crate) fn ids(&self, path: &str) -> Vec<u32> {
        let mut ids: Vec<u32> =
            self.names(path).iter().filter_map(|name| name.parse().ok()).collect();
        ids.sort_unstable();
        ids
    }

    /// Writes a value with a single system call, as the kernel requires.
    pub fn write(&self, path: &str, value: &str) -> io::Result<()> {
        fs::write(self.path(path), value)
    }

    /// Returns whether a path exists.
    pub fn has(&self, path: &str) -> bool {
        Path::exists(&self.path(path))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Builds a host with these files in a temporary directory.
    pub(crate) fn host_with(files: &[(&str, &str)]) -> (tempfile::TempDir, Host) {
        let root = tempfile::tempdir().unwrap();
        let host = Host::at(root.path());
        for (path, text) in files {
            fs::create_dir_all(host.path(path).parent().unwrap()).unwrap();
            host.write(path, text).unwrap();
        }
        (root, host)
    }

    #[test]
    fn kernel_version_needs_no_patch_number() {
        let version =
            |release| host_with(&[("/proc/sys/kernel/osrelease", release)]).1.kernel_version();

        assert_eq!(version("4.18.0-553.el8_10.x86_64"), Some((4, 18)));
        assert_eq!(version("7.3-amd64\n"), Some((7, 3)));
        assert_eq!(version(""), None);
    }

    #[test]
    fn files_of_this_machine_are_parsed() {
        let host = Host::here();

        assert!(host.installed_memory() > host.memory_bytes("Cached"));
        assert!(host.boot_time_s() > Some(0));
        assert!(host.machine_times().is_some_and(|times| times.total >= times.busy));
    }
}

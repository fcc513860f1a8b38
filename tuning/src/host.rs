//! Reads the kernel's files in `/proc` and `/sys`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The file that selects the default TCP congestion control.
pub(crate) const CONGESTION_CONTROL: &str = "/proc/sys/net/ipv4/tcp_congestion_control";

/// The root directory that contains `/proc` and `/sys`.
#[derive(Clone, Debug)]
pub struct Host {
    root: PathBuf,
}

impl Host {
    /// Returns the machine that this process runs on.
    pub fn here() -> Self {
        Self::at("/")
    }

    /// Returns a host whose files are under `root`.
    pub fn at(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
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
        self.text(path)?.split_whitespace().next()?.parse().ok()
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
        names.sort();
        names
    }

    /// Returns the number of CPUs.
    pub(crate) fn cpus(&self) -> usize {
        let is_cpu = |name: &String| {
            name.strip_prefix("cpu").is_some_and(|number| number.parse::<u32>().is_ok())
        };
        self.names("/sys/devices/system/cpu").iter().filter(|name| is_cpu(name)).count()
    }

    /// Writes a value with a single system call, as the kernel requires.
    pub(crate) fn write(&self, path: &str, value: &str) -> io::Result<()> {
        fs::write(self.path(path), value)
    }

    /// Returns whether a path exists.
    pub fn has(&self, path: &str) -> bool {
        Path::exists(&self.path(path))
    }
}

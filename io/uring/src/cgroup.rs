//! Finds the control group of this process and its memory limit, with cgroup v1 or v2.

use std::fs;
use std::path::{Path, PathBuf};

/// A mounted hierarchy, and the group of this process in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hierarchy {
    /// Whether this is the unified hierarchy of cgroup v2.
    pub is_v2: bool,
    /// The mount point.
    pub mount: PathBuf,
    /// The directory of this process's group.
    pub own: PathBuf,
}

impl Hierarchy {
    /// Returns the hierarchy that has a controller, if one is mounted.
    pub fn of(controller: &str) -> Option<Self> {
        let mounts = fs::read("/proc/self/mountinfo").ok()?;
        let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
        Self::find(controller, &String::from_utf8_lossy(&mounts), &groups)
    }

    /// Like [`Self::of`], for the given contents of `/proc/self/mountinfo` and `/proc/self/cgroup`.
    /// It prefers v1, because a controller that is bound to a v1 hierarchy is absent from v2.
    pub fn find(controller: &str, mountinfo: &str, groups: &str) -> Option<Self> {
        let has_controller = |list: &str| list.split(',').any(|name| name == controller);
        // A line is `id:controllers:path`, and that of v2 has no controllers.
        let groups = || groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let (controllers, path) = groups()
            .find(|(controllers, _)| has_controller(controllers))
            .or_else(|| groups().find(|(controllers, _)| controllers.is_empty()))?;
        let is_v2 = controllers.is_empty();

        // A line is `id parent device root mount_point ... - filesystem source options`. The options
        // of a v1 hierarchy include its controllers.
        mountinfo.lines().find_map(|line| {
            let (mount_fields, filesystem_fields) = line.split_once(" - ")?;
            let mut mount_fields = mount_fields.split(' ');
            let root = mount_fields.nth(3)?;
            let mount = PathBuf::from(mount_fields.next()?);
            let own = mount.join(Path::new(path).strip_prefix(root).ok()?);

            let mut filesystem_fields = filesystem_fields.split(' ');
            let matches = match filesystem_fields.next()? {
                "cgroup2" => is_v2,
                "cgroup" => !is_v2 && has_controller(filesystem_fields.nth(1)?),
                _ => false,
            };
            matches.then_some(Self { is_v2, mount, own })
        })
    }

    /// Returns the directories of this process's group and of its visible ancestors.
    pub fn groups(&self) -> impl Iterator<Item = &Path> {
        self.own.ancestors().take_while(|group| group.starts_with(&self.mount))
    }

    /// Returns the lowest memory limit of the group and its ancestors. A v1 group without a limit
    /// reports a number near 2^63.
    fn memory_limit(&self) -> Option<u64> {
        // The kernel throttles a v2 group above `memory.high`, which stalls a broker.
        let names: &[&str] =
            if self.is_v2 { &["memory.max", "memory.high"] } else { &["memory.limit_in_bytes"] };
        let files = self.groups().flat_map(|group| names.iter().map(|name| group.join(name)));
        let limits = files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok());

        // In v1, this includes the ancestors that a container cannot see.
        let inherited = number_after(&self.own.join("memory.stat"), "hierarchical_memory_limit");
        limits.chain(inherited).min()
    }
}

/// Returns the memory that this process may use, in bytes: the limit of its control group, or else
/// the machine's memory.
pub fn memory_limit() -> Option<u64> {
    let limit = Hierarchy::of("memory").and_then(|hierarchy| hierarchy.memory_limit());
    installed_memory().into_iter().chain(limit).min()
}

/// Returns the machine's memory in bytes.
pub(crate) fn installed_memory() -> Option<u64> {
    number_after(Path::new("/proc/meminfo"), "MemTotal:").map(|kib| kib * 1024)
}

/// Reads the number that follows `name` at the start of a line.
pub(crate) fn number_after(file: &Path, name: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_v1_controller_is_found_in_a_container_with_both_versions() {
        let mounts = "1 0 0:1 / /c/unified rw - cgroup2 cgroup2 rw\n\
            2 0 0:2 /box /c/cpuset rw - cgroup cgroup rw,cpuset\n\
            3 0 0:3 /box /c/cpu,cpuacct rw shared:9 - cgroup cgroup rw,cpu,cpuacct\n";
        let groups = "3:cpuset:/box\n2:cpu,cpuacct:/box/job\n0::/\n";
        let cpu = Hierarchy::find("cpu", mounts, groups).unwrap();
        assert_eq!((cpu.is_v2, cpu.own.to_str()), (false, Some("/c/cpu,cpuacct/job")));
        assert_eq!(Hierarchy::find("cpuacct", mounts, groups), Some(cpu));
        assert_eq!(Hierarchy::find("cpu", "", groups), None);
    }

    /// Returns the memory limit of the group `pod/box` in a hierarchy with these files.
    fn limit_with(is_v2: bool, files: &[(&str, &str)]) -> Option<u64> {
        let mount = tempfile::tempdir().unwrap();
        let own = mount.path().join("pod/box");
        fs::create_dir_all(&own).unwrap();
        for (name, content) in files {
            fs::write(mount.path().join(name), content).unwrap();
        }
        Hierarchy { is_v2, mount: mount.path().to_owned(), own }.memory_limit()
    }

    #[test]
    fn the_lowest_memory_limit_of_a_group_and_its_ancestors_applies() {
        let unlimited = ("pod/box/memory.max", "max\n");
        let parent = ("pod/memory.max", "500\n");
        assert_eq!(limit_with(true, &[unlimited]), None);
        assert_eq!(limit_with(true, &[unlimited, parent]), Some(500));
        assert_eq!(limit_with(true, &[parent, ("pod/box/memory.high", "400\n")]), Some(400));

        let own = ("pod/box/memory.limit_in_bytes", "300\n");
        let inherited = ("pod/box/memory.stat", "rss 1\nhierarchical_memory_limit 200\n");
        assert_eq!(limit_with(false, &[own]), Some(300));
        assert_eq!(limit_with(false, &[own, inherited]), Some(200));
    }
}

//! Finds the control groups of a process and their limits, with cgroup v1 or v2.
//!
//! The effective limit is the lowest among the process's group and its ancestors.

use std::path::{Path, PathBuf};

use crate::Host;

/// In cgroup v1, a memory limit of this size or more means that there is none.
const UNLIMITED_BYTES: u64 = 1 << 60;

/// A mounted hierarchy, and the group of a process in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hierarchy {
    /// Whether this is the unified hierarchy of cgroup v2.
    pub is_v2: bool,
    /// The mount point.
    pub mount: PathBuf,
    /// The directory of the process's group.
    pub own: PathBuf,
}

impl Hierarchy {
    /// Returns the directories of the process's group and of its visible ancestors.
    pub fn groups(&self) -> impl Iterator<Item = &Path> {
        self.own.ancestors().take_while(|group| group.starts_with(&self.mount))
    }

    /// Returns the contents of a file in each of those groups that has it.
    fn texts(&self, name: &str) -> impl Iterator<Item = String> {
        self.groups().filter_map(move |group| Host::at(group).text(name))
    }
}

impl Host {
    /// Returns the hierarchy that has a controller, if one is mounted. It prefers v1, because a
    /// controller that is bound to a v1 hierarchy is absent from v2.
    pub fn hierarchy(&self, controller: &str) -> Option<Hierarchy> {
        let groups = self.process().cgroups()?.0;
        let v1 =
            groups.iter().find(|group| group.controllers.iter().any(|name| name == controller));
        let group = v1.or_else(|| groups.iter().find(|group| group.controllers.is_empty()))?;
        let is_v2 = v1.is_none();

        self.mounts().into_iter().find_map(|mount| {
            let has_controller = match mount.fs_type.as_str() {
                "cgroup2" => is_v2,
                "cgroup" => !is_v2 && mount.super_options.contains_key(controller),
                _ => false,
            };
            let below_root = Path::new(&group.pathname).strip_prefix(&mount.root).ok()?;
            let mount = self.path(mount.mount_point.to_str()?);
            has_controller.then(|| Hierarchy { is_v2, own: mount.join(below_root), mount })
        })
    }

    /// Returns the number of CPUs whose time the control groups allow, which may be a fraction.
    pub fn cpu_quota(&self) -> Option<f64> {
        let hierarchy = self.hierarchy("cpu")?;
        let quotas = hierarchy.groups().map(Self::at).filter_map(|group| {
            let text = if hierarchy.is_v2 {
                group.text("cpu.max")?
            } else {
                format!("{} {}", group.text("cpu.cfs_quota_us")?, group.text("cpu.cfs_period_us")?)
            };

            // Without a limit, the quota is `max` in v2 and -1 in v1.
            let (quota, period) = text.split_once(' ')?;
            let quota = quota.parse::<f64>().ok().filter(|quota| *quota > 0.0)?;
            Some(quota / period.parse::<f64>().ok()?)
        });
        quotas.min_by(f64::total_cmp)
    }

    /// Returns the memory limit of the control groups, in bytes.
    pub fn memory_limit(&self) -> Option<u64> {
        let hierarchy = self.hierarchy("memory")?;
        // The kernel throttles a v2 group above `memory.high`, which stalls a broker.
        let names: &[&str] = if hierarchy.is_v2 {
            &["memory.max", "memory.high"]
        } else {
            &["memory.limit_in_bytes"]
        };
        let texts = names.iter().flat_map(|name| hierarchy.texts(name));
        let limits = texts.filter_map(|text| text.parse().ok());

        // In v1, this includes the ancestors that a container cannot see.
        let inherited = Self::at(&hierarchy.own).field("memory.stat", "hierarchical_memory_limit");
        limits.chain(inherited).filter(|bytes| *bytes < UNLIMITED_BYTES).min()
    }

    /// Returns the memory that the process may use: the lower of its limit and the machine's memory.
    pub fn usable_memory(&self) -> Option<u64> {
        self.installed_memory().into_iter().chain(self.memory_limit()).min()
    }

    /// Returns one line of the control groups' limits for disks, if there is any.
    pub fn disk_limit(&self) -> Option<String> {
        const V1_NAMES: &[&str] = &[
            "blkio.throttle.read_bps_device",
            "blkio.throttle.read_iops_device",
            "blkio.throttle.write_bps_device",
            "blkio.throttle.write_iops_device",
        ];

        let hierarchy = self.hierarchy("blkio")?;
        let names = if hierarchy.is_v2 { &["io.max"] } else { V1_NAMES };
        let texts = names.iter().flat_map(|name| hierarchy.texts(name));
        texts.filter_map(|text| Some(text.lines().next()?.to_owned())).last()
    }
}

#[cfg(test)]
mod tests {
    use crate::host::tests::host_with;

    const MOUNTS: (&str, &str) = (
        "/proc/self/mountinfo",
        "1 0 0:1 / /c/unified rw - cgroup2 cgroup2 rw\n\
         2 0 0:2 /box /c/cpuset rw - cgroup cgroup rw,cpuset\n\
         3 0 0:3 /box /c/cpu,cpuacct rw shared:9 - cgroup cgroup rw,cpu,cpuacct\n\
         4 0 0:4 / /c/memory rw - cgroup cgroup rw,memory\n",
    );

    #[test]
    fn v1_controller_is_found_in_a_container_with_both_versions() {
        let groups = ("/proc/self/cgroup", "3:cpuset:/box\n2:cpu,cpuacct:/box/job\n0::/\n");
        let (_root, host) = host_with(&[MOUNTS, groups]);

        let cpu = host.hierarchy("cpu").unwrap();
        assert_eq!((cpu.is_v2, &cpu.own), (false, &host.path("/c/cpu,cpuacct/job")));
        assert_eq!(host.hierarchy("cpuacct"), Some(cpu));
        assert_eq!(host_with(&[groups]).1.hierarchy("cpu"), None);
    }

    fn limit_with(groups: &str, files: &[(&str, &str)]) -> Option<u64> {
        let (_root, host) = host_with(&[&[MOUNTS, ("/proc/self/cgroup", groups)], files].concat());
        host.memory_limit()
    }

    #[test]
    fn lowest_memory_limit_of_a_group_and_its_ancestors_applies() {
        let unlimited = ("/c/unified/pod/box/memory.max", "max\n");
        let parent = ("/c/unified/pod/memory.max", "500\n");
        let high = ("/c/unified/pod/box/memory.high", "400\n");
        assert_eq!(limit_with("0::/pod/box", &[unlimited]), None);
        assert_eq!(limit_with("0::/pod/box", &[unlimited, parent]), Some(500));
        assert_eq!(limit_with("0::/pod/box", &[parent, high]), Some(400));

        let own = ("/c/memory/pod/box/memory.limit_in_bytes", "300\n");
        let inherited = ("/c/memory/pod/box/memory.stat", "rss 1\nhierarchical_memory_limit 200\n");
        assert_eq!(limit_with("4:memory:/pod/box", &[own]), Some(300));
        assert_eq!(limit_with("4:memory:/pod/box", &[own, inherited]), Some(200));
    }
}

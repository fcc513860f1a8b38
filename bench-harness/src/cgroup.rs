//! Limits and measures a broker through a control group, with cgroup v1 or v2.
//!
//! A group covers all threads of its processes, including io_uring's workers, and the processes that
//! they start. It does not cover the kernel's own threads, such as writeback and `ksoftirqd`.

mod disk;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
pub(crate) use disk::DiskLimit;
use millrace_host::{Hierarchy, Host};
use millrace_load::meter::tree_of;
use serde::{Deserialize, Serialize};

/// The period in which a quota is granted, in µs. It is the default of the kernel and of Kubernetes.
pub(crate) const PERIOD_US: u32 = 100_000;
/// The smallest quota that the kernel accepts, in cores.
pub(crate) const QUOTA_MIN: f64 = 0.01;
const PERMISSION: &str = "cgroup limits need root, or a delegated cgroup v2 subtree";

/// A control group. Dropping it releases its processes from the limits and removes the group.
#[derive(Debug)]
pub struct Cgroup {
    /// The first member has the limits. The last one has the CPU accounting.
    members: Vec<Member>,
}

/// The CPU counters of a group since its creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CpuUsage {
    /// The user and system time, including that of processes that have exited.
    pub cpu_s: f64,
    /// The number of periods in which the group ran under a quota.
    pub periods: u64,
    /// The number of periods in which the group exhausted its quota.
    pub throttled_periods: u64,
}

impl CpuUsage {
    /// Returns the increase since `earlier`.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        Self {
            cpu_s: self.cpu_s - earlier.cpu_s,
            periods: self.periods.saturating_sub(earlier.periods),
            throttled_periods: self.throttled_periods.saturating_sub(earlier.throttled_periods),
        }
    }
}

impl Cgroup {
    /// Creates an empty group that measures CPU time and has no quota yet.
    pub fn cpu() -> Result<Self> {
        let cpu = hierarchy_of("cpu")?;
        let accounting = if cpu.is_v2 { cpu.clone() } else { hierarchy_of("cpuacct")? };
        let mut members = vec![Member::create(&cpu, "cpu")?];
        // In v1, the two controllers may be mounted together or separately.
        if accounting != cpu {
            members.push(Member::create(&accounting, "cpuacct")?);
        }
        Ok(Self { members })
    }

    /// Creates an empty group whose memory, including the page cache, is limited to `bytes`. Pages
    /// that a process has touched before it is added are not charged to the group.
    pub(crate) fn memory(bytes: u64) -> Result<Self> {
        let member = Member::create(&hierarchy_of("memory")?, "memory")?;
        let file = if member.hierarchy.is_v2 { "memory.max" } else { "memory.limit_in_bytes" };
        member.write(file, &bytes.to_string())?;
        Ok(Self { members: vec![member] })
    }

    /// Limits the memory of a [`Self::cpu`] group, including the page cache. With cgroup v1, it
    /// returns a separate group that has the limit.
    pub(crate) fn limit_memory(&self, bytes: u64) -> Result<Option<Self>> {
        // Swap would extend the limit. Its files are missing if the kernel has none.
        let member = &self.members[0];
        if member.hierarchy.is_v2 {
            member
                .write("memory.max", &bytes.to_string())
                .context("a memory limit needs the memory controller")?;
            let _disabled = member.write("memory.swap.max", "0");
            return Ok(None);
        }

        let group = Self::memory(bytes)?;
        let _disabled = group.members[0].write("memory.swappiness", "0");
        Ok(Some(group))
    }

    /// Returns a command that runs `command` in the group from its start. A broker reads its
    /// memory limit only then.
    pub(crate) fn enclose(&self, command: &Command) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", "echo $$ >\"$0\" && exec \"$@\""]);
        shell.arg(self.members[0].path.join("cgroup.procs"));
        shell.arg(command.get_program()).args(command.get_args());
        shell.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        shell
    }

    /// Moves a process and its descendants into the group.
    pub fn add(&self, pid: u32) -> Result<()> {
        for member in &self.members {
            member.write("cgroup.procs", &pid.to_string())?;
            for child in tree_of(pid).into_iter().skip(1) {
                let moved = member.write("cgroup.procs", &child.to_string());
                // The failure to move a child that has exited meanwhile is ignored.
                if Path::new(&format!("/proc/{child}")).exists() {
                    moved?;
                }
            }
        }
        Ok(())
    }

    /// Limits a [`Self::cpu`] group to this many cores. `None` removes the quota.
    pub fn set_quota(&self, cores: Option<f64>) -> Result<()> {
        cores.map(check_quota).transpose()?;
        let quota = cores.map(|cores| format!("{:.0}", cores * f64::from(PERIOD_US)));
        let member = &self.members[0];

        if member.hierarchy.is_v2 {
            return member
                .write("cpu.max", &format!("{} {PERIOD_US}", quota.as_deref().unwrap_or("max")));
        }
        member.write("cpu.cfs_period_us", &PERIOD_US.to_string())?;
        member.write("cpu.cfs_quota_us", quota.as_deref().unwrap_or("-1"))
    }

    /// Reads the counters of a [`Self::cpu`] group.
    pub(crate) fn usage(&self) -> Result<CpuUsage> {
        let group = Host::at(&self.members[0].path);
        let field =
            |name| group.field("cpu.stat", name).with_context(|| format!("cpu.stat has no {name}"));

        // In v1, the CPU time may be in a separate `cpuacct` hierarchy, which is the last member.
        let accounting = &self.members[self.members.len() - 1];
        let cpu_s = if accounting.hierarchy.is_v2 {
            field("usage_usec")? as f64 / 1e6
        } else {
            accounting.read("cpuacct.usage")?.trim().parse::<f64>()? / 1e9
        };
        let periods = field("nr_periods")?;
        let throttled_periods = field("nr_throttled")?;
        Ok(CpuUsage { cpu_s, periods, throttled_periods })
    }

    /// Returns the IDs of the processes in the group.
    pub(crate) fn processes(&self) -> Result<Vec<u32>> {
        self.members[0].read("cgroup.procs")?.lines().map(|line| Ok(line.parse()?)).collect()
    }
}

/// Returns `cores` if it is a valid quota.
pub fn check_quota(cores: f64) -> Result<f64> {
    ensure!(
        (QUOTA_MIN..=4096.0).contains(&cores),
        "a CPU quota must be between {QUOTA_MIN} and 4096 cores, got {cores}"
    );
    Ok(cores)
}

fn hierarchy_of(controller: &str) -> Result<Hierarchy> {
    Host::here()
        .hierarchy(controller)
        .with_context(|| format!("no cgroup filesystem has the {controller} controller"))
}

/// The directory of a group in one hierarchy.
#[derive(Debug)]
struct Member {
    hierarchy: Hierarchy,
    path: PathBuf,
}

impl Member {
    /// Creates a group below that of this process. In v2, a group with processes cannot give
    /// controllers to its children, so the parent is the nearest ancestor that does.
    fn create(hierarchy: &Hierarchy, controller: &str) -> Result<Self> {
        let delegates = |group: &Path| {
            let enabled = fs::read_to_string(group.join("cgroup.subtree_control"));
            enabled.is_ok_and(|list| list.split_whitespace().any(|name| name == controller))
        };

        let parent = hierarchy
            .groups()
            .find(|group| !hierarchy.is_v2 || delegates(group))
            .with_context(|| {
                format!(
                    "the {controller} controller is not enabled; as root, run `echo +{controller} \
                 >{}/cgroup.subtree_control`",
                    hierarchy.mount.display()
                )
            })?;

        // The name is random, because containers can share a hierarchy and have equal process IDs.
        let created = tempfile::Builder::new().prefix("millrace-bench-").tempdir_in(parent);
        let path = created.with_context(|| format!("cannot create a cgroup; {PERMISSION}"))?.keep();
        Ok(Self { hierarchy: hierarchy.clone(), path })
    }

    fn read(&self, file: &str) -> Result<String> {
        let path = self.path.join(file);
        fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
    }

    fn write(&self, file: &str, value: &str) -> Result<()> {
        let path = self.path.join(file);
        fs::write(&path, value)
            .with_context(|| format!("cannot write {value} to {}", path.display()))
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // A process that is exiting cannot be moved, and keeps the group busy until it is gone.
        for _ in 0..500 {
            let Ok(processes) = self.read("cgroup.procs") else { return };
            // Only an empty group can be removed, so its processes join this program's group.
            for pid in processes.lines() {
                let _moved = fs::write(self.hierarchy.own.join("cgroup.procs"), pid);
            }
            if fs::remove_dir(&self.path).is_ok() {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_v2_group_is_created_below_the_nearest_ancestor_with_the_controller() {
        let root = tempfile::tempdir().unwrap();
        let slice = root.path().join("slice");
        fs::create_dir_all(slice.join("scope")).unwrap();
        fs::write(slice.join("cgroup.subtree_control"), "cpuset cpu\n").unwrap();
        let mount = root.path().to_owned();
        let hierarchy = Hierarchy { is_v2: true, mount, own: slice.join("scope") };
        assert!(
            Member::create(&hierarchy, "memory").unwrap_err().to_string().contains("echo +memory")
        );

        let group = Cgroup { members: vec![Member::create(&hierarchy, "cpu").unwrap()] };
        let member = &group.members[0];
        assert_eq!(member.path.parent(), Some(slice.as_path()));

        for (cores, text) in [(Some(0.25), "25000 100000"), (None, "max 100000")] {
            group.set_quota(cores).unwrap();
            assert_eq!(member.read("cpu.max").unwrap(), text);
        }
        assert!([0.0, f64::NAN].iter().all(|cores| group.set_quota(Some(*cores)).is_err()));

        member.write("cpu.stat", "usage_usec 1500000\nnr_periods 8\nnr_throttled 6\n").unwrap();
        let expected = CpuUsage { cpu_s: 1.5, periods: 8, throttled_periods: 6 };
        assert_eq!(group.usage().unwrap(), expected);
    }
}

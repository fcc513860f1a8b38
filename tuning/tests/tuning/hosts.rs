//! Tests the checks on hosts built as directory trees: a healthy host, one fault at a time, and
//! rollback.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use millrace_host::Host;
use millrace_host_checks::{Change, Finding, Grade, Kernel, Space, check};
use millrace_tuning::{Form, Plan, apply, rollback};
use tempfile::TempDir;

const GOOD: &[(&str, &str)] = &[
    ("/proc/sys/kernel/osrelease", "6.12.9-amd64\n"),
    ("/proc/self/status", "Name:\tmillrace\nSeccomp:\t0\n"),
    (
        "/proc/self/limits",
        "Max open files  1024 1048576 files\nMax locked memory  8388608 8388608 bytes\n",
    ),
    (
        "/proc/self/mountinfo",
        "22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
         30 22 259:3 / /var/lib/millrace rw,noatime - xfs /dev/nvme0n1p3 rw,lazytime,attr2\n\
         31 22 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n",
    ),
    ("/sys/dev/block/259:3/queue/scheduler", "[none] mq-deadline bfq\n"),
    ("/sys/dev/block/259:3/queue/read_ahead_kb", "128\n"),
    ("/sys/dev/block/259:3/queue/write_cache", "write back\n"),
    ("/sys/dev/block/259:3/device/scsi_disk/0:0:0:0/cache_type", "write back\n"),
    ("/proc/meminfo", "MemTotal:       32768000 kB\nMemFree: 1 kB\nSwapTotal:             0 kB\n"),
    ("/proc/sys/vm/swappiness", "60\n"),
    ("/proc/sys/vm/dirty_bytes", "0\n"),
    ("/proc/sys/vm/dirty_ratio", "20\n"),
    ("/proc/sys/vm/dirty_background_bytes", "0\n"),
    ("/proc/sys/vm/dirty_background_ratio", "10\n"),
    ("/proc/sys/vm/dirty_writeback_centisecs", "500\n"),
    ("/proc/sys/vm/min_free_kbytes", "67584\n"),
    ("/sys/kernel/mm/transparent_hugepage/enabled", "always [madvise] never\n"),
    ("/sys/devices/system/clocksource/clocksource0/current_clocksource", "tsc\n"),
    ("/sys/devices/system/clocksource/clocksource0/available_clocksource", "tsc hpet acpi_pm\n"),
    ("/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor", "performance\n"),
    ("/proc/sys/net/ipv4/tcp_congestion_control", "cubic\n"),
    ("/proc/sys/net/core/somaxconn", "4096\n"),
    ("/proc/sys/net/core/wmem_max", "4194304\n"),
    ("/proc/sys/net/ipv4/tcp_max_syn_backlog", "4096\n"),
    ("/proc/sys/net/ipv4/tcp_rmem", "4096\t131072\t6291456\n"),
    ("/proc/sys/net/ipv4/tcp_wmem", "4096\t16384\t4194304\n"),
    ("/proc/self/cgroup", "0::/system.slice/millrace.service\n"),
    ("/sys/fs/cgroup/system.slice/cpu.max", "max 100000\n"),
    ("/sys/fs/cgroup/system.slice/millrace.service/memory.max", "max\n"),
];

/// These files need all their lines. They start as this machine's, and a test replaces some lines.
const TABLES: [&str; 2] = ["/proc/self/limits", "/proc/self/status"];

/// Returns the name at the start of a line of such a file.
fn name_of(line: &str) -> &str {
    let end = line.find(':').map(|colon| colon + 1).or_else(|| line.find("  "));
    &line[..end.unwrap_or(line.len())]
}

/// Builds a healthy host in a temporary directory, with the files in `changed` added or replaced.
pub(crate) fn host(changed: &[(&str, &str)]) -> (TempDir, Host) {
    let root = tempfile::tempdir().expect("a directory");
    let host = Host::at(root.path());
    let mut files: BTreeMap<&str, String> = BTreeMap::new();
    for &(path, text) in GOOD.iter().chain(changed) {
        if TABLES.contains(&path) {
            let real = || fs::read_to_string(path).expect("a file of the kernel");
            let earlier = files.remove(path).unwrap_or_else(real);
            let kept = earlier.lines().filter(|line| !text.contains(name_of(line)));
            files.insert(path, kept.chain(text.lines()).collect::<Vec<_>>().join("\n"));
        } else {
            files.insert(path, text.to_owned());
        }
    }

    for (path, text) in files {
        fs::create_dir_all(host.path(path).parent().expect("below the root")).expect("a directory");
        host.write(path, &text).expect("a file");
    }
    (root, host)
}

const SPACE: Space = Space { total: 1 << 40, free: 1 << 39, files_free: Some(1 << 26) };

fn problems_with(host: &Host, has_uring: bool, space: Space) -> Vec<Finding> {
    let kernel = Kernel { has_uring, reason: "as it was tried".to_owned() };
    let findings = check(host, Path::new("/var/lib/millrace/data"), &kernel, Some(space));
    findings.into_iter().filter(|finding| finding.grade > Grade::Good).collect()
}

fn problems(host: &Host) -> Vec<Finding> {
    problems_with(host, true, SPACE)
}

#[test]
fn healthy_host_passes_all_checks() {
    let (_root, host) = host(&[]);
    assert_eq!(problems(&host), []);

    let kernel = Kernel { has_uring: true, reason: String::new() };
    let all = check(&host, Path::new("/var/lib/millrace/data"), &kernel, Some(SPACE));
    assert!(all.len() >= 20, "{} things were looked at", all.len());
}

#[test]
fn unbounded_disk_backlog_is_a_warning() {
    for (filesystem, release, expected) in [
        ("zfs", "6.12.9-amd64", Some(Grade::Warning)),
        ("nfs", "5.15.0", Some(Grade::Warning)),
        ("nfs4", "6.4.16", Some(Grade::Warning)),
        ("nfs4", "6.5.0", None),
        ("ext4", "5.15.0", None),
    ] {
        let mount = format!("30 22 0:40 / /var/lib/millrace rw - {filesystem} source rw\n");
        let (_root, host) =
            host(&[("/proc/self/mountinfo", &mount), ("/proc/sys/kernel/osrelease", release)]);

        let finding = problems(&host).into_iter().find(|finding| finding.name == "disk backlog");
        assert_eq!(finding.map(|finding| finding.grade), expected, "{filesystem} on {release}");
    }
}

#[test]
fn each_fault_causes_exactly_its_finding() {
    const CPU: &str = "/sys/fs/cgroup/system.slice/cpu.max";
    const MEMORY: &str = "/sys/fs/cgroup/system.slice/millrace.service/memory.max";
    const THROTTLE: &str = "/sys/fs/cgroup/system.slice/io.max";
    const CLOCK: &str = "/sys/devices/system/clocksource/clocksource0/current_clocksource";
    let mount = |options: &str| format!("30 22 259:3 / /var/lib/millrace rw - {options}\n");
    let unsafe_mount = mount("ext4 /dev/nvme0n1p3 rw,barrier=0");
    let default_xfs = mount("xfs /dev/nvme0n1p3 rw,attr2");
    let in_memory = mount("tmpfs tmpfs rw");
    let shared = mount("nfs4 store:/ rw");
    let faults: &[(&str, Grade, &str, &str)] = &[
        ("dirty limit", Grade::Warning, "/proc/sys/vm/dirty_bytes", "33554432"),
        ("background writing", Grade::Warning, "/proc/sys/vm/dirty_writeback_centisecs", "0"),
        ("congestion control", Grade::Warning, "/proc/sys/net/ipv4/tcp_congestion_control", "bbr"),
        ("connection backlog", Grade::Warning, "/proc/sys/net/core/somaxconn", "128"),
        ("socket buffers", Grade::Advice, "/proc/sys/net/ipv4/tcp_wmem", "4096\t16384\t212992"),
        ("send buffers", Grade::Advice, "/proc/sys/net/core/wmem_max", "212992"),
        ("open files", Grade::Warning, "/proc/self/limits", "Max open files 1024 4096 files"),
        (
            "locked memory",
            Grade::Advice,
            "/proc/self/limits",
            "Max locked memory 65536 unlimited bytes",
        ),
        ("disk limit", Grade::Warning, THROTTLE, "259:0 wbps=1048576"),
        ("I/O scheduler", Grade::Warning, "/sys/dev/block/259:3/queue/scheduler", "none [bfq]"),
        ("read-ahead", Grade::Advice, "/sys/dev/block/259:3/queue/read_ahead_kb", "8192"),
        ("write cache", Grade::Fault, "/sys/dev/block/259:3/queue/write_cache", "write through"),
        ("mount options", Grade::Fault, "/proc/self/mountinfo", &unsafe_mount),
        ("file timestamps", Grade::Advice, "/proc/self/mountinfo", &default_xfs),
        ("filesystem", Grade::Fault, "/proc/self/mountinfo", &in_memory),
        ("filesystem", Grade::Warning, "/proc/self/mountinfo", &shared),
        ("clock source", Grade::Warning, CLOCK, "hpet"),
        ("CPU quota", Grade::Warning, CPU, "150000 100000"),
        ("memory limit", Grade::Warning, MEMORY, "536870912"),
        ("kernel", Grade::Warning, "/proc/sys/kernel/osrelease", "5.4.0-150-generic"),
        (
            "huge pages",
            Grade::Advice,
            "/sys/kernel/mm/transparent_hugepage/enabled",
            "[always] never",
        ),
        ("swap", Grade::Advice, "/proc/meminfo", "MemTotal: 32768000 kB\nSwapTotal: 999 kB\n"),
    ];

    for (name, grade, path, text) in faults {
        let (_root, host) = host(&[(path, text)]);
        let problems: Vec<_> =
            problems(&host).iter().map(|finding| (finding.name, finding.grade)).collect();
        assert_eq!(problems, [(*name, *grade)], "{path}: {text}");
    }
}

#[test]
fn cgroup_v1_limits_are_reported() {
    let groups = [
        (
            "/proc/self/mountinfo",
            "31 22 0:26 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu,cpuacct\n\
             32 22 0:27 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
             33 22 0:28 / /sys/fs/cgroup/blkio rw - cgroup cgroup rw,blkio\n",
        ),
        ("/proc/self/cgroup", "5:blkio:/\n4:memory:/docker/1f\n1:cpu,cpuacct:/docker/1f\n0::/\n"),
        ("/sys/fs/cgroup/cpu/cpu.cfs_quota_us", "-1"),
        ("/sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000"),
        ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712"),
    ];
    assert_eq!(problems(&host(&groups).1), []);

    let limits = [
        ("/sys/fs/cgroup/cpu/docker/1f/cpu.cfs_quota_us", "50000"),
        ("/sys/fs/cgroup/cpu/docker/1f/cpu.cfs_period_us", "100000"),
        ("/sys/fs/cgroup/memory/docker/1f/memory.limit_in_bytes", "536870912"),
        ("/sys/fs/cgroup/blkio/blkio.throttle.write_bps_device", "259:0 1048576"),
    ];
    let (_root, limited) = host(&[&groups[..], &limits[..]].concat());
    let problems: Vec<_> =
        problems(&limited).into_iter().map(|finding| (finding.name, finding.current)).collect();
    let expected =
        [("CPU quota", "0.50 CPUs"), ("memory limit", "512 MiB"), ("disk limit", "259:0 1048576")];
    assert_eq!(problems, expected.map(|(name, current)| (name, current.to_owned())));
}

#[test]
fn interrupts_on_a_single_cpu_are_reported() {
    let card: Vec<(String, String)> = (0..4)
        .flat_map(|index| {
            [
                (format!("/sys/devices/system/cpu/cpu{index}/online"), "1".to_owned()),
                (format!("/sys/class/net/eth0/device/msi_irqs/{}", 40 + index), "msix".to_owned()),
                (format!("/proc/irq/{}/effective_affinity_list", 40 + index), "2".to_owned()),
            ]
        })
        .collect();
    let card: Vec<(&str, &str)> = card.iter().map(|(path, text)| (&**path, &**text)).collect();

    let (_root, lone) = host(&card);
    let findings = problems(&lone);
    assert_eq!((findings.len(), findings[0].name), (1, "interrupts"));
    assert_eq!(findings[0].changes[3], Change::file("/proc/irq/43/smp_affinity_list", 3));

    let spread = [card, vec![("/proc/irq/41/effective_affinity_list", "1")]].concat();
    assert_eq!(problems(&host(&spread).1), []);
}

#[test]
fn probed_problems_are_reported_with_their_cause() {
    let (_root, filtered) = host(&[("/proc/self/status", "Seccomp:\t2\n")]);
    let findings = problems_with(&filtered, false, SPACE);
    assert_eq!((findings.len(), findings[0].name), (1, "io_uring"));
    assert!(findings[0].current.contains("seccomp") && findings[0].changes.is_empty());

    let (_root, off) = host(&[("/proc/sys/kernel/io_uring_disabled", "2\n")]);
    let findings = problems_with(&off, false, SPACE);
    assert_eq!(findings[0].changes, [Change::sysctl("kernel.io_uring_disabled", 0)]);

    let full = Space { free: 100 << 20, ..SPACE };
    let findings = problems_with(&host(&[]).1, true, full);
    assert!(
        findings
            .iter()
            .any(|finding| finding.name == "free space" && finding.grade == Grade::Fault)
    );
}

/// Returns the value of each kernel file.
fn state(host: &Host) -> BTreeMap<String, Option<String>> {
    GOOD.iter().map(|(path, _)| ((*path).to_owned(), host.choice(path))).collect()
}

/// Four faults: a low dirty limit, BBR, the bfq scheduler, and a file limit that only the unit
/// fixes.
const POOR: &[(&str, &str)] = &[
    ("/proc/sys/vm/dirty_bytes", "33554432\n"),
    ("/proc/sys/vm/dirty_ratio", "0\n"),
    ("/proc/sys/net/ipv4/tcp_congestion_control", "bbr\n"),
    ("/sys/dev/block/259:3/queue/scheduler", "none [bfq]\n"),
    ("/proc/self/limits", "Max open files 1024 4096 files\n"),
];

#[test]
fn apply_fixes_findings_and_rolls_back_after_any_crash() {
    let (root, host) = host(POOR);
    let journal = root.path().join("lib/tuning.json");
    let before = state(&host);
    let plan = Plan::of(&problems(&host));
    let changes: Vec<Change> = plan.changes.iter().map(|(change, _)| change.clone()).collect();
    assert_eq!(changes.len(), 4, "{changes:?}");
    let writes = changes.iter().filter(|change| matches!(change, Change::Write { .. })).count();

    // The process may crash before the first write, or after any of them.
    for done in 0..=writes {
        let applied = apply(&host, &changes, &journal).expect("a journal");
        assert!(applied.len() == writes && applied.iter().all(|change| change.refused.is_none()));
        let names: Vec<_> = problems(&host).iter().map(|finding| finding.name).collect();
        assert_eq!(names, ["open files"], "that is for the unit");

        // Undoing the later writes gives the state after a crash at that point.
        for change in &applied[done..] {
            let original = before[&change.path].as_deref().expect("it was there");
            fs::write(host.path(&change.path), original).expect("written");
        }
        rollback(&host, &journal).expect("taken back");
        assert_eq!(state(&host), before, "after {done} writes");
        assert!(!journal.exists());
    }

    assert_eq!(rollback(&host, &journal).expect("nothing to do"), []);
}

#[test]
fn second_apply_keeps_the_original_values() {
    let (root, host) = host(POOR);
    let journal = root.path().join("tuning.json");
    let before = state(&host);

    for value in [100, 200] {
        let change = Change::sysctl("net.core.somaxconn", value);
        apply(&host, &[change], &journal).expect("a journal");
    }
    rollback(&host, &journal).expect("taken back");
    assert_eq!(state(&host), before);

    fs::write(&journal, "{").expect("written");
    let change = Change::sysctl("net.core.somaxconn", 1);
    assert!(apply(&host, &[change], &journal).is_err(), "nothing is changed without a journal");
    assert_eq!(state(&host), before);
}

#[test]
fn plan_renders_in_every_form() {
    let (_root, host) = host(POOR);
    let plan = Plan::of(&problems(&host));
    let lines = |form| {
        let text = plan.render(form);
        let lines = text.lines().filter(|line| !line.starts_with('#')).map(str::to_owned);
        lines.collect::<Vec<_>>()
    };

    let sysctl = lines(Form::Sysctl);
    assert_eq!(sysctl, ["vm.dirty_bytes = 4294967296", "net.ipv4.tcp_congestion_control = cubic"]);
    assert_eq!(lines(Form::Tmpfiles), ["w /sys/dev/block/259:3/queue/scheduler - - - - none"]);
    assert_eq!(lines(Form::Systemd), ["[Service]", "LimitNOFILE=1048576"]);
    assert_eq!(lines(Form::Script).len(), 1 + 3, "set -e and three values");
}

#[test]
fn later_change_of_a_setting_replaces_an_earlier_one() {
    let (_root, host) = host(&[("/proc/sys/vm/dirty_background_bytes", "40000000000")]);
    let general = problems(&host).remove(0);
    let change = Change::sysctl("vm.dirty_background_bytes", 200_000_000);
    let measured = Finding { reason: "measured", changes: vec![change.clone()], ..general.clone() };

    assert_eq!(general.changes.len(), 1);
    assert_eq!(Plan::of(&[general, measured]).changes, [(change, "measured")]);
}

#[test]
fn disks_below_a_volume_are_checked_and_rollback_skips_removed_ones() {
    const SCHEDULER: &str = "/sys/class/block/sdb/queue/scheduler";
    let (root, host) = host(&[
        ("/sys/dev/block/259:3/slaves/md0", ""),
        ("/sys/class/block/md0/queue/scheduler", "none"),
        ("/sys/class/block/md0/slaves/sda", ""),
        ("/sys/class/block/md0/slaves/sdb", ""),
        ("/sys/class/block/sda/queue/scheduler", "[none] bfq"),
        (SCHEDULER, "none [bfq]"),
    ]);
    let changes: Vec<Change> =
        problems(&host).into_iter().flat_map(|finding| finding.changes).collect();
    assert_eq!(changes, [Change::file(SCHEDULER, "none")]);

    let journal = root.path().join("journal");
    apply(&host, &changes, &journal).expect("applied");
    fs::remove_dir_all(host.path("/sys/class/block/sdb")).expect("removed");
    assert_eq!(rollback(&host, &journal).expect("rolled back"), []);
    assert!(!journal.exists());
}

#[test]
fn rollback_restores_the_allowed_congestion_controls() {
    const ALLOWED: &str = "/proc/sys/net/ipv4/tcp_allowed_congestion_control";
    let (root, host) =
        host(&[("/proc/sys/net/ipv4/tcp_congestion_control", "bbr"), (ALLOWED, "reno bbr")]);
    let changes: Vec<Change> =
        problems(&host).into_iter().flat_map(|finding| finding.changes).collect();

    let journal = root.path().join("journal");
    apply(&host, &changes, &journal).expect("applied");
    // The kernel adds the new default to the list.
    fs::write(host.path(ALLOWED), "reno bbr cubic").expect("written");
    rollback(&host, &journal).expect("rolled back");
    assert_eq!(host.text(ALLOWED).as_deref(), Some("reno bbr"));
}

/// These hosts are from bug reports in which another tuner failed or missed a problem.
mod reported {
    use super::*;

    const CLOCK: &str = "/sys/devices/system/clocksource/clocksource0/current_clocksource";
    const CLOCKS: &str = "/sys/devices/system/clocksource/clocksource0/available_clocksource";
    const FOUR_CPUS: [(&str, &str); 3] = [
        ("/sys/devices/system/cpu/cpu1/online", "1"),
        ("/sys/devices/system/cpu/cpu2/online", "1"),
        ("/sys/devices/system/cpu/cpu3/online", "1"),
    ];

    fn problems_on_four_cpus(changed: &[(&str, &str)]) -> Vec<(&'static str, Vec<Change>)> {
        let (_root, host) = host(&[&FOUR_CPUS[..], changed].concat());
        problems(&host).into_iter().map(|finding| (finding.name, finding.changes)).collect()
    }

    /// <https://github.com/redpanda-data/redpanda/issues/10838>
    #[test]
    fn device_without_interrupts_is_ignored() {
        let (_root, host) = host(&FOUR_CPUS);
        fs::create_dir_all(host.path("/sys/class/net/eth0/device/msi_irqs")).expect("a directory");
        assert_eq!(problems(&host), []);
    }

    /// <https://github.com/redpanda-data/redpanda/issues/22856>
    #[test]
    fn bridges_and_veth_devices_are_ignored() {
        let card = "/sys/class/net/eth0/queues/rx-0/rps_cpus";
        let problems = problems_on_four_cpus(&[
            ("/sys/class/net/bonding_masters", ""),
            ("/sys/class/net/veth5421a81/queues/rx-0/rps_cpus", "0"),
            ("/sys/class/net/br-5ce485394f2d/queues/rx-0/rps_cpus", "0"),
            ("/sys/class/net/eth0/device/vendor", "0x1414"),
            (card, "0"),
        ]);
        assert_eq!(problems, [("receive queues", vec![Change::file(card, "f")])]);
    }

    /// <https://github.com/redpanda-data/redpanda/issues/6809>
    #[test]
    fn xen_partition_uses_the_queue_of_its_disk() {
        let (_root, host) = host(&[
            ("/proc/self/mountinfo", "22 1 202:1 / / rw - ext4 /dev/xvda1 rw"),
            ("/sys/devices/vbd-768/block/xvda/xvda1/partition", "1"),
            ("/sys/devices/vbd-768/block/xvda/queue/scheduler", "none [bfq]"),
        ]);
        let partition = host.path("/sys/devices/vbd-768/block/xvda/xvda1");
        std::os::unix::fs::symlink(partition, host.path("/sys/dev/block/202:1")).expect("a link");

        let changes: Vec<Change> =
            problems(&host).into_iter().flat_map(|finding| finding.changes).collect();
        assert_eq!(changes, [Change::file("/sys/dev/block/202:1/../queue/scheduler", "none")]);
    }

    /// <https://github.com/redpanda-data/redpanda/issues/308>
    #[test]
    fn volume_with_a_hidden_device_causes_no_finding() {
        let mounts = "900 800 0:90 / / rw - overlay overlay rw\n\
                      901 900 259:9 /pvc-1 /var/lib/millrace/data rw - ext4 /dev/nvme1n1 rw";
        assert_eq!(problems_on_four_cpus(&[("/proc/self/mountinfo", mounts)]), []);
    }

    /// <https://github.com/redpanda-data/redpanda/issues/6446>
    #[test]
    fn the_clocks_of_arm_and_of_azure_are_good() {
        for clock in ["arch_sys_counter", "hyperv_clocksource_tsc_page"] {
            assert_eq!(problems_on_four_cpus(&[(CLOCK, clock), (CLOCKS, clock)]), [], "{clock}");
        }
    }

    /// <https://github.com/redpanda-data/redpanda/issues/7403>
    #[test]
    fn unavailable_clock_is_not_recommended() {
        assert_eq!(
            problems_on_four_cpus(&[(CLOCK, "xen"), (CLOCKS, "xen hpet acpi_pm")]),
            [("clock source", vec![])]
        );
    }

    /// <https://github.com/camunda/camunda/issues/6038>: no space left on a disk that is a fifth full.
    #[test]
    fn lack_of_inodes_is_reported() {
        let (_root, host) = host(&[]);
        let grades = |files_free| {
            let problems = problems_with(&host, true, Space { files_free, ..SPACE });
            problems.iter().map(|finding| (finding.name, finding.grade)).collect::<Vec<_>>()
        };

        assert_eq!(grades(Some(3)), [("free inodes", Grade::Fault)]);
        assert_eq!(grades(Some(9_000)), [("free inodes", Grade::Warning)]);
        assert_eq!(grades(None), []);
    }

    /// KAFKA-9648: a connection without window scaling stays slow until it is closed.
    #[test]
    fn disabled_window_scaling_is_reported() {
        let problems = problems_on_four_cpus(&[("/proc/sys/net/ipv4/tcp_window_scaling", "0")]);
        assert_eq!(
            problems,
            [("window scaling", vec![Change::sysctl("net.ipv4.tcp_window_scaling", 1)])]
        );
    }
}

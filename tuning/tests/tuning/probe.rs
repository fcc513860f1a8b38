//! Tests what a probe measures and when its result is used.

use std::fs;
use std::time::Duration;

use millrace_tuning::{DiskSpeed, Kernel, MachineSpeed, PROBE_FILE, PROBE_STEPS, Probe};

#[test]
fn a_probe_measures_all_there_is_and_leaves_nothing_but_its_result() {
    if !Kernel::here().has_uring {
        println!("io_uring is not to be had here, and direct I/O goes by it");
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let mut steps = 0;
    let probe = Probe::take(dir.path(), Duration::from_millis(200), || steps += 1);
    let probe = probe.expect("a folder on a disk");
    assert_eq!(steps, PROBE_STEPS);
    assert_eq!(fs::read_dir(dir.path()).expect("a folder").count(), 0);
    let DiskSpeed { write, read, reads, sync_us } = &probe.disk;
    let MachineSpeed { new_pages, copy, checksum, wake_up_us } = &probe.machine;
    let all = [write, read, sync_us, new_pages, copy, checksum, wake_up_us];
    assert!(all.into_iter().chain(reads.iter().map(|it| &it.1)).all(|it| *it > 0.0), "{probe:?}");
    assert!(probe.append_way().is_some());
    probe.write(dir.path()).expect("a folder");
    let read = Probe::read(dir.path()).expect("whole").expect("of this machine");
    assert_eq!((read.taken_at, read.appends), (probe.taken_at, probe.appends));
}

#[test]
fn a_result_counts_on_its_own_disk_and_kernel_alone() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join(PROBE_FILE);
    assert_eq!(Probe::read(dir.path()).expect("nothing there"), None);
    let disk = DiskSpeed { write: 1.0, read: 1.0, reads: vec![(1, 1.0)], sync_us: 1.0 };
    let machine = MachineSpeed { new_pages: 1.0, copy: 1.0, checksum: 1.0, wake_up_us: 1.0 };
    let (kernel, appends) = ("2.6.32".to_owned(), Some("ring".to_owned()));
    let probe = Probe { taken_at: 0, kernel, device: 0, appends, disk, machine };
    probe.write(dir.path()).expect("a folder");
    assert_eq!(Probe::read(dir.path()).expect("whole"), None);
    fs::write(&path, "{").expect("a file");
    assert!(Probe::read(dir.path()).is_err());
}

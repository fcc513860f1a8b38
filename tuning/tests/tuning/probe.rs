//! Tests what a probe measures and when its result is used.

use std::fs;
use std::time::Duration;

use millrace_host_checks::{DiskSpeed, Kernel, MachineSpeed, PROBE_FILE, Probe};
use millrace_tuning::{PROBE_STEPS, take_probe};

#[test]
fn probe_measures_everything_and_removes_its_files() {
    if !Kernel::here().has_uring {
        millrace_skip::skip("the test needs io_uring");
        return;
    }

    let dir = tempfile::tempdir().expect("a directory");
    let mut steps = 0;
    let probe = take_probe(dir.path(), Duration::from_millis(200), || steps += 1);
    let probe = probe.expect("a directory on a disk");
    assert_eq!(steps, PROBE_STEPS);
    assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 0);

    let DiskSpeed { write, read, reads, sync_us } = &probe.disk;
    let MachineSpeed { new_pages, copy, checksum, wake_up_us } = &probe.machine;
    let all = [write, read, sync_us, new_pages, copy, checksum, wake_up_us];
    let read_rates = reads.iter().map(|(_, rate)| rate);
    assert!(all.into_iter().chain(read_rates).all(|figure| *figure > 0.0), "{probe:?}");
    assert!(probe.append_method().is_some());

    probe.write(dir.path()).expect("a directory");
    let read = Probe::read(dir.path()).expect("whole").expect("of this machine");
    assert_eq!((read.taken_at, read.appends), (probe.taken_at, probe.appends));
}

#[test]
fn result_of_another_disk_or_kernel_is_ignored() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join(PROBE_FILE);
    assert_eq!(Probe::read(dir.path()).expect("nothing there"), None);

    let disk = DiskSpeed { write: 1.0, read: 1.0, reads: vec![(1, 1.0)], sync_us: 1.0 };
    let machine = MachineSpeed { new_pages: 1.0, copy: 1.0, checksum: 1.0, wake_up_us: 1.0 };
    let kernel = "2.6.32".to_owned();
    let appends = Some("ring".to_owned());
    let probe = Probe { taken_at: 0, kernel, device: 0, appends, disk, machine };
    probe.write(dir.path()).expect("a directory");
    assert_eq!(Probe::read(dir.path()).expect("whole"), None);

    fs::write(&path, "{").expect("a file");
    assert!(Probe::read(dir.path()).is_err());
}

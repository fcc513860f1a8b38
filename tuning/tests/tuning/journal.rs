//! Tests which journals the tuner accepts, and which files they can change.

use std::assert_matches;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown, symlink};
use std::path::Path;

use millrace_host_checks::Change;
use millrace_tuning::{JournalError, apply, rollback};
use rustix::process::geteuid;
use serde_json::json;

use crate::hosts::host;

const BACKLOG: &str = "/proc/sys/net/core/somaxconn";
const SERVICE_USER: Option<u32> = Some(4242);

/// Writes a journal with the format and the mode that earlier versions used.
fn write_journal(journal: &Path, target: &str, value: &str) {
    let text = json!({"before": [{"files": [[target, value]]}]}).to_string();
    fs::write(journal, text).expect("a file");
    set_mode(journal, 0o644);
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("the path exists");
}

#[test]
fn rollback_writes_only_tunable_files() {
    for (target, current, is_tunable) in [
        ("/etc/limit", "1", false),
        ("/proc/sys/net/../../../etc/limit", "1", false),
        ("/proc/self/root/etc/limit", "1", false),
        ("/proc/sys/kernel/core_pattern", "core", false),
        ("/sys/kernel/uevent_helper", "", false),
        ("/sys/dev/block/../../queue/scheduler", "none", false),
        ("/sys/dev/block/259:3/../queue/read_ahead_kb", "1", true),
        ("/sys/class/net/eth0/queues/rx-0/rps_cpus", "f", true),
        ("/proc/irq/24/smp_affinity_list", "0-3", true),
        ("/proc/sys/kernel/numa_balancing", "1", true),
    ] {
        let (root, host) = host(&[(target, current)]);
        let journal = root.path().join("journal");
        write_journal(&journal, target, "2");

        let undone = rollback(&host, &journal).unwrap();
        assert_eq!(undone[0].refused.is_none(), is_tunable, "{target}");
        assert_eq!(host.text(target).unwrap(), if is_tunable { "2" } else { current });
    }
}

#[test]
fn a_journal_that_another_user_could_have_supplied_is_refused() {
    let (root, host) = host(&[]);
    let journal = root.path().join("journal");
    let link = root.path().join("link");
    let assert_refused = |path: &Path| {
        assert_matches!(rollback(&host, path), Err(JournalError::Untrusted));
        assert_matches!(apply(&host, &[], path), Err(JournalError::Untrusted));
        assert_eq!(host.number(BACKLOG), Some(4096));
        fs::remove_file(path).unwrap();
    };

    write_journal(&journal, BACKLOG, "1");
    symlink(&journal, &link).unwrap();
    assert_refused(&link);

    fs::hard_link(&journal, &link).unwrap();
    assert_refused(&link);

    set_mode(&journal, 0o664);
    assert_refused(&journal);

    if geteuid().is_root() {
        write_journal(&journal, BACKLOG, "1");
        chown(&journal, SERVICE_USER, None).unwrap();
        assert_refused(&journal);
    } else {
        millrace_skip::skip("the test needs root to change the owner of a file");
    }
}

#[test]
fn apply_does_not_write_through_a_link_at_the_temporary_name() {
    let (root, host) = host(&[("/etc/limit", "1")]);
    symlink(host.path("/etc/limit"), root.path().join("journal.new")).unwrap();

    apply(&host, &[Change::file(BACKLOG, 1)], &root.path().join("journal")).unwrap();
    assert_eq!(host.number("/etc/limit"), Some(1));
}

#[test]
fn root_rolls_back_but_writes_no_journal_in_the_directory_of_the_service_user() {
    if !geteuid().is_root() {
        millrace_skip::skip("the test needs root to change the owner of a file");
        return;
    }

    let (root, host) = host(&[]);
    let state = root.path().join("state");
    fs::create_dir(&state).unwrap();
    chown(&state, SERVICE_USER, None).unwrap();
    symlink(&state, root.path().join("link")).unwrap();

    for path in ["state/journal", "state/below/journal", "link/journal"] {
        let result = apply(&host, &[Change::file(BACKLOG, 1)], &root.path().join(path));
        assert!(matches!(result, Err(JournalError::Exposed(_))), "{path}");
    }

    write_journal(&state.join("journal"), BACKLOG, "128");
    rollback(&host, &state.join("journal")).unwrap();
    assert_eq!(host.number(BACKLOG), Some(128));
    assert_eq!(fs::read_dir(&state).unwrap().count(), 0);
}

//! The namespaces in which a test mounts volumes and builds networks, and their cleanup.
//!
//! Only the test's thread enters them, so concurrent tests in one process do not affect each other.
//! The threads and processes that it starts afterwards inherit them.

use std::cell::OnceCell;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use nix::sched::{CloneFlags, unshare};

use super::skip;

/// Kills the test's remaining children, which would keep its namespaces alive. They are the members
/// of its process group, `$1`, that are in its mount namespace.
const KILL_CHILDREN: &str = r#"
    for process in /proc/[0-9]*; do
        [ "$process/ns/mnt" -ef /proc/self/ns/mnt ] && read -r pid stat <"$process/stat" || continue
        read -r _ _ group _ <<<"${stat##*)}"
        [ "$group" = "$1" ] && [ "$pid" != "$PPID" ] && kill -KILL "$pid"
    done"#;

/// Waits for the end of the input, or for the death of the test's main thread. The input of a killed
/// test stays open while one of its other threads is blocked on a volume.
const AWAIT_END: &str = "while read -rt 1; (($? > 128)) && [ -e /proc/$PPID/exe ]; do :; done";

thread_local! {
    static SANDBOX: OnceCell<Cleanup> = const { OnceCell::new() };
}

/// Gives this thread a private mount namespace. Skips the test and returns `None` if that is not
/// allowed, or if one of the devices or programs is missing.
pub(super) fn enter(devices: &[&str], programs: &[&str]) -> Option<()> {
    for device in devices {
        if let Err(error) = std::fs::File::options().write(true).open(device) {
            return skip(&format!("the test needs root and {device}: {error}"));
        }
    }
    if is_in_user_namespace() {
        return skip("the test needs the machine's root, not that of a user namespace");
    }
    require_programs(&["bash", "mount", "umount"])?;
    require_programs(programs)?;

    SANDBOX.with(|sandbox| {
        if sandbox.get().is_some() {
            return Some(());
        }
        if let Err(error) = unshare(CloneFlags::CLONE_NEWNS) {
            return skip(&format!("the test needs root to create a namespace: {error}"));
        }

        run(Command::new("mount").args(["--make-rprivate", "/"]));
        let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
        let group = stat.rsplit_once(')').unwrap().1.split_whitespace().nth(2).unwrap();
        sandbox.get_or_init(|| Cleanup::start("echo", KILL_CHILDREN, group).0);
        Some(())
    })
}

/// Only the initial user namespace maps all user ids. No other may mount a block device.
fn is_in_user_namespace() -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map");
    map.is_ok_and(|map| !map.split_whitespace().eq(["0", "0", "4294967295"]))
}

/// Skips the test and returns `None` unless all of these programs are installed.
pub(crate) fn require_programs(programs: &[&str]) -> Option<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    for program in programs {
        if !std::env::split_paths(&path).any(|directory| directory.join(program).exists()) {
            return skip(&format!("the test needs the program {program}"));
        }
    }
    Some(())
}

/// Changes the boot id for all brokers that this test starts afterwards.
pub(crate) fn new_boot() {
    const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
    replace_file(BOOT_ID, &std::fs::read(Path::new(BOOT_ID).with_file_name("uuid")).unwrap());
}

/// Replaces a file of the system for this test and its processes only.
pub(super) fn replace_file(path: &str, content: &[u8]) {
    assert!(SANDBOX.with(|sandbox| sandbox.get().is_some()), "the test has a volume or a network");

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, content).unwrap();

    // There may be nothing to unmount at the first call.
    succeeds(Command::new("umount").args(["--lazy", path]));
    run(Command::new("mount").arg("--bind").arg(file.path()).arg(path));
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
pub(crate) fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

pub(super) fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

/// A shell that releases a resource when this value is dropped or the test is killed.
pub(super) struct Cleanup(Child);

impl Cleanup {
    /// Runs the script `acquire` and returns the line that it prints. The script `release` runs later
    /// in the same shell. Both receive `argument` as `$1`.
    pub(super) fn start(acquire: &str, release: &str, argument: &str) -> (Self, String) {
        let script = ["trap '' HUP INT PIPE TERM", acquire, "exec &>/dev/null", AWAIT_END, release];
        // A test runner kills the test's whole process group.
        let mut shell = Command::new("bash")
            .args(["-c", &script.join("\n"), "cleanup", argument])
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map(Self)
            .unwrap();

        let line = BufReader::new(shell.0.stdout.take().unwrap()).lines().next();
        (shell, line.expect("the script succeeds").unwrap())
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        // Waiting closes the shell's input.
        let _ = self.0.wait();
    }
}

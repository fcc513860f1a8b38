//! A child process that inherits no settings from the shell, and does not outlive its test.

use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use super::wait_until;

/// The program under test.
pub(crate) const MILLRACE: &str = env!("CARGO_BIN_EXE_millrace");

/// The variable that selects the driver of every broker whose test does not choose one.
pub(super) const BACKEND_VARIABLE: &str = "TEST_IO_BACKEND";

/// Returns a command that runs the program under test.
pub(crate) fn millrace() -> Command {
    isolated(MILLRACE)
}

/// Returns a command without the variables from which Millrace would take settings. A variable that the test
/// adds afterwards applies.
pub(crate) fn isolated(program: &str) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("KAFKA_") || text.starts_with("MILLRACE_") || text == "CLUSTER_ID" {
            command.env_remove(&name);
        }
    }

    if let Some(backend) = std::env::var_os(BACKEND_VARIABLE) {
        command.env("KAFKA_MILLRACE_IO_BACKEND", backend);
    }
    command
}

/// Returns a command that runs `program` through a launcher such as `nsenter`, which may be empty.
pub(super) fn launched_by(launcher: &[String], program: &str) -> Command {
    let mut words = launcher.iter().map(String::as_str).chain([program]);
    let mut command = isolated(words.next().unwrap());
    command.args(words);
    command
}

/// Returns a launcher that limits the open files.
pub(super) fn file_limiter(files_max: u32) -> Vec<String> {
    let script = format!("ulimit -n {files_max}; exec \"$0\" \"$@\"");
    vec!["sh".to_owned(), "-c".to_owned(), script]
}

/// A child process that is killed when dropped.
pub(crate) struct Process {
    pub(crate) child: Child,
}

impl Process {
    pub(crate) fn spawn(command: &mut Command) -> Self {
        Self { child: command.spawn().unwrap() }
    }

    /// Sends the named signal. For `STOP`, it also waits until the signal has taken effect.
    pub(crate) fn signal(&self, name: &str) {
        let pid = self.child.id().to_string();
        let status = Command::new("kill").args(["-s", name, &pid]).status().unwrap();
        assert!(status.success(), "the process exited before SIG{name}");

        if name == "STOP" {
            // The other threads keep running until the one that receives the signal is scheduled.
            wait_until("all threads have stopped", || self.all_threads_are_stopped());
        }
    }

    fn all_threads_are_stopped(&self) -> bool {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.child.id())).unwrap();
        threads
            .filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("status")).ok())
            .all(|status| status.contains("State:\tT"))
    }

    /// Waits for the process to exit.
    pub(crate) fn wait(&mut self) -> ExitStatus {
        self.child.wait().unwrap()
    }

    pub(crate) fn is_up(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Returns the resident anonymous memory.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.status_bytes("RssAnon:")
    }

    /// Returns the peak resident memory.
    pub(crate) fn peak_bytes(&self) -> u64 {
        self.status_bytes("VmHWM:")
    }

    /// Returns a memory size from `/proc/PID/status`.
    fn status_bytes(&self, field: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find(|line| line.starts_with(field)).expect(field);
        let kib: u64 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
        kib * 1024
    }

    /// Returns the sum of user and system time.
    pub(crate) fn cpu_time(&self) -> Duration {
        const TICK_MS: u64 = 10;
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id())).unwrap();

        // The second field is the name in parentheses; utime and stime are the 14th and the 15th.
        let (_, after_name) = stat.rsplit_once(')').unwrap();
        let times = after_name.split_whitespace().skip(11).take(2);
        let ticks: u64 = times.map(|field| field.parse::<u64>().unwrap()).sum();
        Duration::from_millis(ticks * TICK_MS)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

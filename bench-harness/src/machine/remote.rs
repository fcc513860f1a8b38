//! Copies this program to other machines, and starts it there through a remote shell.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

/// A shell expression for the directory that receives the programs on a host.
const PROGRAMS: &str = "\"${XDG_CACHE_HOME:-$HOME/.cache}\"/millrace-bench/bin";

/// The machines that share the generation of a run's load.
#[derive(Clone, Debug)]
pub struct Generators {
    /// The arguments for the remote shell. Without any, processes on this machine share the load.
    pub hosts: Vec<String>,
    /// A shell command that takes a host and a command line, as `ssh` does.
    pub remote_shell: String,
}

impl Generators {
    /// Copies this program to every machine.
    pub fn upload(&self) -> Result<()> {
        let program = std::env::current_exe()?;
        self.hosts
            .iter()
            .try_for_each(|host| copy(&self.remote_shell, &program, host, "millrace-bench"))
    }

    /// Returns the machine of the generator process with this number, unless it is this one.
    pub(crate) fn host(&self, index: usize) -> Option<&str> {
        self.hosts.iter().cycle().nth(index).map(String::as_str)
    }

    /// Returns the command that starts the generator process with this number.
    pub(crate) fn command(&self, index: usize) -> Result<Command> {
        own_program(&self.remote_shell, self.host(index), "generate")
    }
}

/// Returns the command that runs a subcommand of this program on `host`, or on this machine.
pub(crate) fn own_program(shell: &str, host: Option<&str>, subcommand: &str) -> Result<Command> {
    if let Some(host) = host {
        return Ok(remote(shell, host, &format!("{PROGRAMS}/millrace-bench {subcommand}")));
    }
    let mut command = Command::new(std::env::current_exe()?);
    command.arg(subcommand);
    Ok(command)
}

/// Uploads `program` through the remote `shell`, as the executable `name` in [`PROGRAMS`].
pub(crate) fn copy(shell: &str, program: &Path, host: &str, name: &str) -> Result<()> {
    let file = File::open(program).with_context(|| program.display().to_string())?;
    // The rename replaces the program atomically, even while it is running.
    let line = format!(
        "mkdir -p {PROGRAMS} && cd {PROGRAMS} && cat >part$$ && chmod +x part$$ && mv part$$ {name}"
    );
    let status = remote(shell, host, &line).stdin(file).stdout(Stdio::null()).status()?;
    ensure!(status.success(), "cannot copy {name} to {host}: `{shell}` ended with {status}");
    Ok(())
}

/// Returns the command that runs the shell command `line` on `host`.
fn remote(shell: &str, host: &str, line: &str) -> Command {
    // A local shell splits the remote one into words. The second "sh" is its `$0`.
    let mut command = Command::new("sh");
    command.args(["-c", &format!("{shell} \"$@\""), "sh", host, line]);
    command
}

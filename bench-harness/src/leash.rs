//! Stops a child process when this program exits, even if this program is killed.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use anyhow::Result;

/// A watchdog that sends SIGTERM to a broker if this program dies. Dropping it sends nothing.
#[derive(Debug)]
pub(crate) struct Leash(Child);

impl Leash {
    /// Starts a shell that waits for the end of its input, which closes when this process exits.
    pub(crate) fn on(broker: &Child) -> Result<Self> {
        let mut command = Command::new("sh");
        // A paused broker handles the signal only once it continues.
        command
            .args(["-c", "read -r _; kill \"$0\"; kill -CONT \"$0\"", &broker.id().to_string()])
            .process_group(0);
        Ok(Self(command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?))
    }
}

impl Drop for Leash {
    fn drop(&mut self) {
        // An error means that the shell has already exited.
        let _ended = self.0.kill();
        let _reaped = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    #[test]
    fn broker_is_stopped_when_the_input_closes_but_not_on_drop() {
        let mut broker = Command::new("sleep").arg("600").spawn().unwrap();
        drop(Leash::on(&broker).unwrap());
        assert!(broker.try_wait().unwrap().is_none());

        let mut leash = Leash::on(&broker).unwrap();
        drop(leash.0.stdin.take());
        assert_eq!(broker.wait().unwrap().signal(), Some(15));
    }
}

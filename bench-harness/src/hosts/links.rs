//! Counts and limits the traffic between nodes on the loopback interface, with `tc`.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// The rate of a link without a limit, in bytes per second.
const UNLIMITED: u32 = 4_000_000_000;

/// The loopback interface with Ethernet's packet size and a queue for [`Link`]s. Dropping it
/// restores the defaults.
pub(crate) struct Loopback(());

impl Loopback {
    /// Fails if another interface is up, because other programs may then share this network.
    pub(crate) fn prepare() -> Result<Self> {
        ensure!(
            execute("ip", "-oneline link show up")?.lines().count() == 1,
            "this command needs its own network namespace; start it with bench-harness/fleet.sh"
        );

        // Traffic without a class, which is that of the clients, passes without a limit.
        execute("tc", "qdisc add dev lo root handle 1: htb direct_qlen 100000")?;
        let loopback = Self(());
        execute("ip", "link set lo mtu 1500")?;
        Ok(loopback)
    }
}

impl Drop for Loopback {
    fn drop(&mut self) {
        let _removed = execute("tc", "qdisc delete dev lo root");
        let _restored = execute("ip", "link set lo mtu 65536");
    }
}

/// The packets to and from a node's inter-broker listener. Its port is also its class number.
#[derive(Clone, Copy)]
pub(super) struct Link {
    port: u16,
}

impl Link {
    /// Creates an unlimited link, which lasts as long as the [`Loopback`].
    pub(super) fn create(port: u16) -> Result<Self> {
        let link = Self { port };
        link.set_limit(None)?;
        for field in ["sport", "dport"] {
            let rule = format!("u32 match ip {field} {port} 0xffff flowid 1:{port:x}");
            execute("tc", &format!("filter add dev lo parent 1: protocol ip prio 1 {rule}"))?;
        }
        Ok(link)
    }

    pub(super) fn set_limit(self, bytes_per_s: Option<u32>) -> Result<()> {
        let rate = bytes_per_s.unwrap_or(UNLIMITED);
        // A burst of 10 ms makes up for late timers.
        let burst = (rate / 100).max(1600);
        let shape = format!("htb rate {rate}bps burst {burst} cburst {burst} quantum 65536");
        execute("tc", &format!("class replace dev lo parent 1: classid 1:{:x} {shape}", self.port))
            .map(drop)
    }

    /// Returns the bytes that have passed, including packet headers.
    pub(super) fn bytes(self) -> Result<u64> {
        let text = execute("tc", &format!("-s class show dev lo classid 1:{:x}", self.port))?;
        let count = text.split_whitespace().skip_while(|word| *word != "Sent").nth(1);
        Ok(count.context("tc printed no byte count")?.parse()?)
    }
}

fn execute(program: &str, arguments: &str) -> Result<String> {
    let output = Command::new(program)
        .args(arguments.split(' '))
        .output()
        .with_context(|| format!("cannot start {program}; install iproute2"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{program} {arguments}` failed: {}", errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

//! Measures the system calls and CPU time of a small round trip on each event loop.
//!
//! Counting system calls slows a server down, so the time is measured in separate runs.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Result, ensure};
use millrace_load::meter::{self, SyscallCounter};
use millrace_load::stats::{median, paired_ratio};

use crate::baseline::{Files, Kind, Loop};
use crate::figures::Figures;
use crate::rounds::{Rounds, Slot};
use crate::server::{Placement, Server, Spec};

/// The parameters of the round-trip benchmark.
#[derive(Clone, Copy, Debug)]
pub struct RoundTripsOptions {
    /// The number of connections, each with one message in flight.
    pub connections: usize,
    /// The number of messages per connection and run.
    pub messages: usize,
    /// The number of measured rounds.
    pub rounds: usize,
}

/// The size of a message, including its length prefix.
const MESSAGE_BYTES: u8 = 100;

/// Measures `echo` on each of `loops`, relative to the first.
pub fn round_trips(
    loops: &[Loop],
    options: RoundTripsOptions,
    placement: &Placement,
) -> Result<Figures> {
    let RoundTripsOptions { connections, messages, rounds } = options;
    ensure!(
        connections > 0 && messages > 0 && rounds > 0,
        "nothing to measure: check the servers and the number of rounds"
    );

    let trips = (connections * messages) as f64;
    let start = |serve: &Loop| {
        let spec = Spec::Baseline {
            kind: Kind::Echo,
            serve: *serve,
            files: Files::Nowhere,
            fetch_bytes: 0,
        };
        Server::start(&spec, placement)
    };
    let servers = loops.iter().map(start).collect::<Result<Vec<Server>>>()?;

    let mut cpu_us = vec![Vec::new(); servers.len()];
    let rounds = Rounds { warmup: 0, measured: rounds };
    for Slot { arm, .. } in rounds.slots(servers.len()) {
        let before = meter::read(servers[arm].pid())?;
        exchange_messages(&servers[arm], options)?;
        let used = meter::read(servers[arm].pid())?.since(before);
        cpu_us[arm].push(used.cpu_ns as f64 / 1e3 / trips);
    }

    // Counting system calls slows a server down, so it has a run of its own.
    let mut rows = Vec::new();
    for (server, costs) in servers.iter().zip(&cpu_us) {
        let counter = SyscallCounter::start(&[server.pid()]);
        exchange_messages(server, options)?;
        let calls = counter.finish().map(|calls| format!("{:.2}", calls as f64 / trips));
        let ratio = paired_ratio(costs, &cpu_us[0], |cost| *cost);
        rows.push(vec![
            server.spec().name(),
            calls.unwrap_or_else(|| "needs perf".to_owned()),
            format!("{:.2}", median(costs)),
            ratio.to_string(),
        ]);
    }

    let title = format!("a round trip of {MESSAGE_BYTES} B, {connections} connections");
    let columns = ["loop", "system calls", "CPU-us", "relative to first"];
    Ok(Figures { title, columns: columns.map(str::to_owned).to_vec(), rows })
}

/// Sends each connection's next message once the previous one has been echoed unchanged.
fn exchange_messages(server: &Server, options: RoundTripsOptions) -> Result<()> {
    let mut message = [b'm'; MESSAGE_BYTES as usize];
    // A message is a frame, which starts with the length of its remainder.
    message[..4].copy_from_slice(&u32::from(MESSAGE_BYTES - 4).to_be_bytes());
    let mut streams = Vec::new();
    for _ in 0..options.connections {
        let stream = streams.push_mut(TcpStream::connect(server.addr())?);
        stream.set_nodelay(true)?;
        stream.write_all(&message)?;
    }

    let mut echoed = [0; MESSAGE_BYTES as usize];
    for left in (0..options.messages).rev() {
        for stream in &mut streams {
            stream.read_exact(&mut echoed)?;
            ensure!(echoed == message, "{} echoed different bytes", server.spec().name());
            if left > 0 {
                stream.write_all(&message)?;
            }
        }
    }
    Ok(())
}

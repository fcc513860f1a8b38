//! Measures the system calls and CPU time of a small round trip on each event loop.
//!
//! Counting system calls slows a server down, so the time is measured in separate runs.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Result, ensure};

use crate::baseline::{Files, Kind, Loop};
use crate::compare::round_order;
use crate::figures::Figures;
use crate::meter::{self, SyscallCounter};
use crate::server::{Place, Server, Spec};
use crate::stats::{estimate, median};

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

/// Of a message, its length in front included.
const MESSAGE_BYTES: u8 = 100;

/// Measures `echo` on each of `loops`, relative to the first.
pub fn round_trips(loops: &[Loop], options: RoundTripsOptions, place: &Place) -> Result<Figures> {
    let RoundTripsOptions { connections, messages, rounds } = options;
    ensure!(
        connections > 0 && messages > 0 && rounds > 0,
        "nothing to measure: check the servers and the number of rounds"
    );
    let trips = (connections * messages) as f64;
    let start = |serve: &Loop| {
        let (kind, files) = (Kind::Echo, Files::Nowhere);
        Server::start(&Spec::Baseline { kind, serve: *serve, files, fetch_bytes: 0 }, place)
    };
    let servers = loops.iter().map(start).collect::<Result<Vec<Server>>>()?;
    let mut cpu_us = vec![Vec::new(); servers.len()];
    for round in 0..rounds {
        for arm in round_order(round, servers.len()) {
            let before = meter::read(servers[arm].pid())?;
            play(&servers[arm], options)?;
            let used = meter::read(servers[arm].pid())?.since(before);
            cpu_us[arm].push(used.cpu_ns as f64 / 1e3 / trips);
        }
    }
    let mut rows = Vec::new();
    for (server, own) in servers.iter().zip(&cpu_us) {
        let counter = SyscallCounter::start(&[server.pid()]);
        play(server, options)?;
        let calls = counter.finish().map(|calls| format!("{:.2}", calls as f64 / trips));
        let ratios: Vec<f64> = own.iter().zip(&cpu_us[0]).map(|(own, first)| own / first).collect();
        let ratio = estimate(&ratios);
        rows.push(vec![
            server.spec().name(),
            calls.unwrap_or_else(|| "needs perf".to_owned()),
            format!("{:.2}", median(own)),
            format!("{:.2} ({:.2} - {:.2})", ratio.median, ratio.low, ratio.high),
        ]);
    }
    let title = format!("a round trip of {MESSAGE_BYTES} B, {connections} connections");
    let columns = ["loop", "system calls", "CPU-us", "relative to first"];
    Ok(Figures { title, columns: columns.map(str::to_owned).to_vec(), rows })
}

/// Each connection sends its next message when the last one is back, unchanged.
fn play(server: &Server, options: RoundTripsOptions) -> Result<()> {
    let mut message = [b'm'; MESSAGE_BYTES as usize];
    message[..4].copy_from_slice(&u32::from(MESSAGE_BYTES - 4).to_be_bytes());
    let mut streams = Vec::new();
    for _ in 0..options.connections {
        let stream = streams.push_mut(TcpStream::connect(server.addr())?);
        stream.set_nodelay(true)?;
        stream.write_all(&message)?;
    }
    let mut back = [0; MESSAGE_BYTES as usize];
    for left in (0..options.messages).rev() {
        for stream in &mut streams {
            stream.read_exact(&mut back)?;
            ensure!(back == message, "{} echoed different bytes", server.spec().name());
            if left > 0 {
                stream.write_all(&message)?;
            }
        }
    }
    Ok(())
}

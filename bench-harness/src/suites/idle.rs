//! Measures the cost of thousands of idle long polls.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use millrace_load::client::Client;
use millrace_load::meter;
use millrace_net::header::request_frame;
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};

use crate::figures::Figures;
use crate::server::{Placement, Server, Spec};

/// The parameters of the idle benchmark.
#[derive(Clone, Copy, Debug)]
pub struct IdleOptions {
    /// The number of connections, each with one waiting fetch.
    pub connections: usize,
    /// The number of partitions that the fetches are spread over.
    pub partitions: i32,
    /// The duration of each measurement.
    pub window: Duration,
}

/// This exceeds any window, so that no fetch times out during the measurement.
const MAX_WAIT_MS: i32 = 600_000;
/// A server is nearly idle if it uses less CPU time than this in 200 ms, which is 2 % of a CPU.
const SETTLED_CPU_NS: u64 = 4_000_000;

/// Encodes a long poll at offset 0, which a broker parks while the partition is empty.
fn parked_fetch(topic: &str, partition: i32) -> Vec<u8> {
    let request = FetchRequest {
        replica_id: -1,
        max_wait_ms: MAX_WAIT_MS,
        min_bytes: 1,
        max_bytes: 1 << 20,
        session_id: 0,
        session_epoch: -1,
        topics: vec![FetchTopic {
            topic: topic.to_owned(),
            partitions: vec![FetchPartition {
                partition,
                current_leader_epoch: -1,
                last_fetched_epoch: -1,
                log_start_offset: -1,
                partition_max_bytes: 1 << 20,
                ..FetchPartition::default()
            }],
            ..FetchTopic::default()
        }],
        ..FetchRequest::default()
    };
    request_frame(&request, 12, 1, Some("idle"))
}

/// Parks the fetches on one broker and measures its resource use.
pub fn idle(spec: &Spec, options: IdleOptions, placement: &Placement) -> Result<Figures> {
    let server = Server::start(spec, placement)?;
    let megabytes = |bytes: u64| format!("{:.1}", bytes as f64 / 1e6);
    let mut rows = Vec::new();
    let mut row = |state: &str, cpu: Option<f64>, server: &Server| -> Result<()> {
        let memory = meter::memory(server.pid())?;
        let cpu = cpu.map_or("-".to_owned(), |percent| format!("{percent:.3}"));
        let rss = megabytes(memory.resident);
        let anonymous = megabytes(memory.anonymous);
        rows.push(vec![state.to_owned(), cpu, rss, anonymous, memory.threads.to_string()]);
        Ok(())
    };
    row("empty", Some(cpu_percent(&server, options.window)?), &server)?;

    let topic = "idle";
    Client::connect(server.addr())?.create_topic(topic, options.partitions, &[])?;
    let partitions = options.partitions;
    row(&format!("{partitions} partitions"), Some(cpu_percent(&server, options.window)?), &server)?;

    let before = meter::read(server.pid())?;
    let mut waiting = Vec::with_capacity(options.connections);
    for index in 0..options.connections {
        let partition = i32::try_from(index % usize::try_from(partitions)?)?;
        let mut stream = TcpStream::connect(server.addr())
            .with_context(|| format!("connection {index} of {}", options.connections))?;
        stream.write_all(&parked_fetch(topic, partition))?;
        waiting.push(stream);
    }
    settle(&server)?;
    let used = meter::read(server.pid())?.since(before);
    let cpu_us_each = used.cpu_ns as f64 / 1000.0 / options.connections as f64;
    let percent = cpu_percent(&server, options.window)?;
    row(&format!("{} fetches waiting", options.connections), Some(percent), &server)?;

    // The measurement is valid only if every fetch is still waiting.
    for stream in &waiting {
        stream.set_nonblocking(true)?;
        let mut byte = [0];
        let responded = (&*stream).read(&mut byte);
        ensure!(
            responded.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock),
            "a long poll returned early"
        );
    }

    drop(waiting);
    settle(&server)?;
    row("after disconnecting", None, &server)?;

    let title = format!(
        "{}: idle long polls; connecting and parking cost {cpu_us_each:.1} CPU-us each",
        spec.name()
    );
    let columns = ["state", "CPU %", "RSS MB", "anonymous MB", "threads"];
    Ok(Figures { title, columns: columns.map(str::to_owned).to_vec(), rows })
}

/// Waits until the server is nearly idle, for at most 20 s.
fn settle(server: &Server) -> Result<()> {
    for _ in 0..100 {
        let before = meter::read(server.pid())?;
        std::thread::sleep(Duration::from_millis(200));
        if meter::read(server.pid())?.since(before).cpu_ns < SETTLED_CPU_NS {
            return Ok(());
        }
    }
    Ok(())
}

/// Returns the server's CPU use during a `window` without requests, in percent of one CPU.
fn cpu_percent(server: &Server, window: Duration) -> Result<f64> {
    settle(server)?;
    let before = meter::read(server.pid())?;
    std::thread::sleep(window);
    let used = meter::read(server.pid())?.since(before);
    Ok(used.cpu_ns as f64 / window.as_secs_f64() / 1e7)
}

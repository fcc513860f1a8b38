//! `millrace tune probe` measures the machine and saves the result for the broker.

use std::path::PathBuf;
use std::time::Duration;

use indicatif::ProgressBar;
use millrace_cli_base::cluster::CLIENT_ID;
use millrace_cli_base::error::CliError;
use millrace_cli_base::output::Output;
use millrace_client::{Client, Security};
use millrace_host_checks::{DiskSpeed, MachineSpeed, PROBE_FILE, Probe};
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_tuning::{PROBE_STEPS, take_probe};
use millrace_uring::sys::mono;
use serde_json::{Value, json};

/// This many requests are sent to `--peer`.
const ROUND_TRIPS: usize = 100;

/// Measures the disk of each directory, the machine and any round trip to `peer`. It prints the
/// results, and saves those of the disk and the machine for the broker.
pub(super) fn run(
    directories: &[PathBuf],
    seconds: u64,
    peer: Option<&str>,
    output: Output,
) -> Result<(), CliError> {
    if let Some(missing) = directories.iter().find(|directory| !directory.is_dir()) {
        return Err(CliError::refused(format!("{}: no such directory", missing.display())).hint(
            "give the broker's data directory with --data-dir, and create it first if necessary",
        ));
    }

    let mut peer_times = peer.map(round_trips).transpose()?;
    let mut names = vec!["what", "measured", "unit"];
    names.extend((directories.len() > 1).then_some("directory"));

    let mut all_rows = Vec::new();
    for directory in directories {
        let path = directory.display();
        let bar = ProgressBar::new(PROBE_STEPS);
        let taken = take_probe(directory, Duration::from_secs(seconds), || bar.inc(1));
        bar.finish_and_clear();
        let probe = taken.map_err(|error| CliError::refused(format!("{path}: {error:#}")))?;

        let written = probe.write(directory);
        written.map_err(|error| CliError::refused(format!("{path}/{PROBE_FILE}: {error}")))?;

        for mut row in rows(&probe, peer_times.take(), output.is_json()) {
            row.resize(names.len(), json!(path.to_string()));
            all_rows.push(row);
        }
    }

    output.rows(&names, all_rows, "nothing was measured")?;
    directories.iter().try_for_each(|directory| {
        let path = directory.display();
        output
            .note(&format!("saved to {path}/{PROBE_FILE}; the broker uses it from its next start"))
    })
}

struct RoundTrips {
    median_us: f64,
    longest_us: f64,
}

/// Measures the round-trip time of ApiVersions requests.
fn round_trips(peer: &str) -> Result<RoundTrips, CliError> {
    let mut client = Client::connect(peer, &Security::default(), CLIENT_ID)?;
    let request = ApiVersionsRequest {
        client_software_name: "millrace-tune".to_owned(),
        client_software_version: env!("CARGO_PKG_VERSION").to_owned(),
        ..ApiVersionsRequest::default()
    };

    let mut times = Vec::new();
    for _ in 0..ROUND_TRIPS {
        let started = mono();
        client.call(&request)?;
        times.push(Duration::from_nanos(mono().since(started)));
    }

    times.sort_unstable();
    let micros = |rank: usize| times[rank].as_secs_f64() * 1e6;
    Ok(RoundTrips { median_us: micros(ROUND_TRIPS / 2), longest_us: micros(ROUND_TRIPS - 1) })
}

fn rows(probe: &Probe, peer: Option<RoundTrips>, is_json: bool) -> Vec<Vec<Value>> {
    let DiskSpeed { write, read, reads, sync_us } = &probe.disk;
    let MachineSpeed { new_pages, copy, checksum, wake_up_us } = &probe.machine;
    let row = |name: &str, value: f64, unit: &str| {
        let decimals = usize::from(value < 100.0);
        let text = format!("{value:.decimals$}");
        vec![json!(name), if is_json { json!(value) } else { json!(text) }, json!(unit)]
    };

    let mut rows =
        vec![row("disk: write", write / 1e6, "MB/s"), row("disk: read", read / 1e6, "MB/s")];
    rows.extend(reads.iter().map(|(depth, rate)| {
        row(&format!("disk: reads of 4 KiB, {depth} at a time"), *rate, "a second")
    }));
    rows.extend([
        row("disk: a write of 4 KiB and its sync", *sync_us, "µs"),
        row("memory: new pages", new_pages / 1e6, "MB/s"),
        row("memory: copies", copy / 1e6, "MB/s"),
        row("checksums (CRC-32C)", checksum / 1e6, "MB/s"),
        row("waking a thread", *wake_up_us, "µs"),
    ]);
    if let Some(RoundTrips { median_us, longest_us }) = peer {
        rows.extend([
            row("peer: there and back", median_us, "µs"),
            row("peer: the longest of 100", longest_us, "µs"),
        ]);
    }

    let append_path = probe.appends.as_deref().unwrap_or("call");
    rows.push(vec![json!("appends cost least by"), json!(append_path), json!("")]);
    rows
}

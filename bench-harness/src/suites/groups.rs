//! Measures how long a group coordinator takes to load an `__consumer_offsets` partition with a
//! long history: from the whole log, from a snapshot, and from the compacted log.
//!
//! OffsetCommit requests create the history, and each load follows a kill. The CPU time runs from
//! process start until no partition is loading, so it includes startup.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use millrace_load::client::{Client, ConfigOf};
use millrace_load::meter;
use millrace_net::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};

use crate::figures::Figures;
use crate::server::{Placement, Server, Spec};

/// The commit history to create.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupLoadOptions {
    /// The total number of partition offsets committed.
    pub commits: u64,
    /// The number of groups, which commit in rotation.
    pub groups: u64,
    /// The number of partitions that each group commits offsets for.
    pub partitions: i32,
    /// The number of partitions per OffsetCommit request.
    pub per_request: usize,
}

const TOPIC: &str = "bench-committed";
const SNAPSHOT: &str = "coordinator.state";
const OFFSETS: &str = "__consumer_offsets-0";
/// A version of OffsetCommit that names topics instead of using their IDs.
const COMMIT_VERSION: i16 = 8;
/// The number of requests in flight.
const DEPTH: usize = 64;
/// How long one step may take.
const TIMEOUT: Duration = Duration::from_mins(10);

/// The broker settings that this benchmark requires.
pub const GROUP_LOAD_SETTINGS: [&str; 4] = [
    "offsets.topic.num.partitions=1",
    "log.flush.interval.ms=500",
    // This postpones compaction until the benchmark lowers it.
    "log.cleaner.min.compaction.lag.ms=86400000",
    "log.cleaner.backoff.ms=100",
];

/// Measures how long a restarted broker takes to load committed offsets from the whole log, from
/// a snapshot, and from the compacted log.
pub fn group_load(
    spec: &Spec,
    options: GroupLoadOptions,
    placement: &Placement,
) -> Result<Figures> {
    let mut server = Server::start(spec, placement)?;
    let mut client = Client::connect(server.addr())?;
    client.create_topic(TOPIC, options.partitions, &[])?;
    client.await_coordinator("g0")?;

    let started = Instant::now();
    commit(&mut client, options)?;
    let rate = options.commits as f64 / started.elapsed().as_secs_f64();
    std::thread::sleep(Duration::from_secs(2));

    let mut rows = Vec::new();
    remove_snapshot(&server);
    rows.push(load(&mut server, "whole log")?);
    // A log of this length gets a snapshot as soon as it is loaded.
    if await_snapshot(&server)? {
        rows.push(load(&mut server, "snapshot and log tail")?);
    }

    let mut client = Client::connect(server.addr())?;
    client.set_configs(ConfigOf::Broker(""), &[("log.cleaner.min.compaction.lag.ms", "0")])?;
    server.await_compacted("__consumer_offsets", TIMEOUT)?;
    remove_snapshot(&server);
    rows.push(load(&mut server, "compacted log")?);

    let title = format!(
        "{}: loading {} commits of {} groups, {} partitions each, {} per request ({rate:.0} committed/s)",
        spec.name(),
        options.commits,
        options.groups,
        options.partitions,
        options.per_request
    );
    let columns = ["from", "log MB", "records read", "s", "CPU-s", "million records/CPU-s"];
    Ok(Figures { title, columns: columns.map(str::to_owned).to_vec(), rows })
}

/// Creates the history of offset commits, in bursts of up to [`DEPTH`] requests.
fn commit(client: &mut Client, options: GroupLoadOptions) -> Result<()> {
    let partitions = u64::try_from(options.partitions)?;
    let per_request = options.per_request as u64;
    let mut commits_sent = 0;
    let mut sent = Vec::new();
    while commits_sent < options.commits {
        while sent.len() < DEPTH && commits_sent < options.commits {
            // The groups take turns, and each turn of a group covers its next partitions.
            let request_number = commits_sent / per_request;
            let first_partition = request_number / options.groups * per_request;
            let offsets = (first_partition..first_partition + per_request).map(|index| {
                OffsetCommitRequestPartition {
                    partition_index: i32::try_from(index % partitions).unwrap_or(0),
                    committed_offset: i64::try_from(commits_sent).unwrap_or(0),
                    ..OffsetCommitRequestPartition::default()
                }
            });
            let request = OffsetCommitRequest {
                group_id: format!("bench-group-{}", request_number % options.groups),
                generation_id_or_member_epoch: -1,
                topics: vec![OffsetCommitRequestTopic {
                    name: TOPIC.to_owned(),
                    partitions: offsets.collect(),
                    ..OffsetCommitRequestTopic::default()
                }],
                ..OffsetCommitRequest::default()
            };
            commits_sent += per_request;
            sent.push(client.send(&request, COMMIT_VERSION)?);
        }

        for sent in sent.drain(..) {
            let response = client.receive::<OffsetCommitRequest>(sent)?;
            let mut parts = response.topics.iter().flat_map(|topic| &topic.partitions);
            ensure!(parts.all(|part| part.error_code == 0), "an offset commit failed");
        }
    }
    Ok(())
}

fn remove_snapshot(server: &Server) {
    // The file is missing if the broker takes no snapshots.
    let _gone = std::fs::remove_file(server.log_dir().join(OFFSETS).join(SNAPSHOT));
}

/// Kills the broker, starts it, and waits until its groups are loaded.
/// Returns a table row with the label `from`.
fn load(server: &mut Server, from: &str) -> Result<Vec<String>> {
    server.kill()?;
    let directory = server.log_dir().join(OFFSETS);
    let files = std::fs::read_dir(directory)?.flatten();
    let logs =
        files.filter(|file| file.path().extension().is_some_and(|extension| extension == "log"));
    let bytes: u64 = logs.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum();

    let started = Instant::now();
    server.restart()?;
    while server.metric("millrace_serving") < 1.0
        || server.metric("millrace_group_partitions_loading") > 0.0
        || server.metric("millrace_group_records_loaded_total") < 1.0
    {
        ensure!(started.elapsed() < TIMEOUT, "the coordinator did not finish loading");
        std::thread::sleep(Duration::from_millis(2));
    }

    let seconds = started.elapsed().as_secs_f64();
    let cpu = meter::read(server.pid())?.cpu_ns as f64 / 1e9;
    let records = server.metric("millrace_group_records_loaded_total");
    Ok(vec![
        from.to_owned(),
        format!("{:.0}", bytes as f64 / 1e6),
        format!("{records:.0}"),
        format!("{seconds:.2}"),
        format!("{cpu:.2}"),
        format!("{:.2}", records / cpu / 1e6),
    ])
}

/// Waits for a snapshot. Returns `false` if the broker takes none.
fn await_snapshot(server: &Server) -> Result<bool> {
    let started = Instant::now();
    loop {
        match server.metrics().get("millrace_group_snapshots_total") {
            None => return Ok(false),
            Some(count) if *count > 0.0 => return Ok(true),
            Some(_) => {}
        }
        ensure!(started.elapsed() < TIMEOUT, "the coordinator took no snapshot");
        std::thread::sleep(Duration::from_millis(50));
    }
}

//! Measures how the cost of a fetch depends on the number of idle partitions in its session.

use std::time::Duration;

use anyhow::{Result, ensure};
use indicatif::ProgressBar;
use millrace_load::client::Client;
use millrace_load::generator::{BatchShape, build_batch};
use millrace_load::meter;
use millrace_load::stats::{median, paired_ratio};
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

use super::trio::{Trio, wait_for};
use crate::figures::Figures;
use crate::rounds::round_order;
use crate::server::{Placement, Server, Spec};

/// The parameters of the fetch session benchmark.
#[derive(Clone, Copy, Debug)]
pub struct SessionsOptions {
    /// The number of partitions in the large session.
    pub partitions: u16,
    /// The number of fetches per run.
    pub fetches: u32,
    /// The number of measured pairs of runs, after one warm-up pair.
    pub pairs: usize,
}

const TOPIC: &str = "sessions";
/// The number of partitions in the small session.
const FEW: u16 = 10;
/// How long an idle fetch waits.
const WAIT_MS: u8 = 10;
/// The pause before each record, in which the fetch is parked.
const PAUSE: Duration = Duration::from_millis(1);

/// Measures consumers on one node, and then a leader and its follower.
pub fn sessions(spec: &Spec, options: SessionsOptions, placement: &Placement) -> Result<Figures> {
    let mut rows = consumers(spec, options, placement)?;
    rows.extend(followers(spec, options, placement)?);
    let title = format!(
        "{}: CPU-us per idle wait of {WAIT_MS} ms, or per record produced and fetched",
        spec.name()
    );
    let [few, many] = [FEW, options.partitions].map(|count| format!("{count} partitions"));
    Ok(Figures { title, columns: vec!["case".to_owned(), few, many, "ratio".to_owned()], rows })
}

/// Returns the table rows for a consumer's session. Both sessions use the same broker and topic.
fn consumers(
    spec: &Spec,
    options: SessionsOptions,
    placement: &Placement,
) -> Result<Vec<Vec<String>>> {
    let server = Server::start(spec, placement)?;
    let mut producer = Client::connect(server.addr())?;
    producer.create_topic(TOPIC, options.partitions.max(FEW).into(), &[])?;
    await_directories(&server, options.partitions)?;

    // One connection carries both sessions, so that they are on the same shard.
    let mut consumer = Client::connect(server.addr())?;
    let mut requests = [FEW, options.partitions].map(|count| FetchRequest {
        min_bytes: 1,
        session_epoch: 0,
        topics: listing(count, 0),
        ..FetchRequest::default()
    });

    let mut end_offset = 0;
    compare(options, &["consumer"], [&[server.pid()]; 2], |arm, is_busy| {
        let request = &mut requests[arm];
        request.max_wait_ms = if is_busy { 10_000 } else { WAIT_MS.into() };
        // An incremental fetch lists only the partition that has advanced.
        if request.session_epoch > 0 {
            request.topics = if is_busy { listing(1, end_offset) } else { Vec::new() };
        }

        let sent = consumer.send(request, 12)?;
        if is_busy {
            end_offset = produce(&mut producer)?;
        }
        let response = consumer.receive::<FetchRequest>(sent)?;

        ensure!(response.session_id != 0, "no fetch session: error code {}", response.error_code);
        let mut partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
        let has_records =
            partitions.any(|data| data.records.as_ref().is_some_and(|records| !records.is_empty()));
        ensure!(has_records == is_busy, "the fetch did not return what was produced");

        request.session_id = response.session_id;
        request.session_epoch += 1;
        Ok(())
    })
}

/// Returns the table rows for replication, or none for a broker other than Millrace.
///
/// Each session has a cluster of its own, so the costs include the periodic work for partitions.
fn followers(
    spec: &Spec,
    options: SessionsOptions,
    placement: &Placement,
) -> Result<Vec<Vec<String>>> {
    let mut spec = spec.clone();
    let Spec::Millrace { set, .. } = &mut spec else { return Ok(Vec::new()) };
    set.push(format!("replica.fetch.wait.max.ms={WAIT_MS}"));

    let start = |count: u16| -> Result<(Trio, Client)> {
        let trio = Trio::start(&spec, placement)?;
        // Node 2 leads every partition and node 3 follows. They have the indices 1 and 2.
        trio.create(&[TOPIC.to_owned()], &vec![vec![2, 3]; count.into()])?;
        let mut producer = Client::connect(trio.nodes[1].addr())?;
        wait_for("replication", || Ok(produce(&mut producer)? > 0))?;
        await_directories(&trio.nodes[1], count)?;
        await_directories(&trio.nodes[2], count)?;
        Ok((trio, producer))
    };

    let mut arms = [start(FEW)?, start(options.partitions)?];
    let [few, many] = arms.each_ref().map(|(trio, _)| [trio.nodes[1].pid(), trio.nodes[2].pid()]);
    compare(options, &["leader", "follower"], [&few, &many], |arm, is_busy| {
        if is_busy {
            let (_, producer) = &mut arms[arm];
            produce(producer)?;
        } else {
            std::thread::sleep(Duration::from_millis(WAIT_MS.into()));
        }
        Ok(())
    })
}

/// Waits for the directories of new partitions, which a broker creates in the background.
fn await_directories(server: &Server, count: u16) -> Result<()> {
    (0..count).try_for_each(|index| {
        let path = server.log_dir().join(format!("{TOPIC}-{index}/partition.metadata"));
        wait_for("the directories of the partitions", || Ok(path.exists()))
    })
}

/// Runs `step` for the small and the large arm in alternating order, first idle and then busy.
/// `pids` has each arm's process for each role.
/// `step` receives the arm (0 is the small one) and whether to produce a record.
fn compare(
    options: SessionsOptions,
    roles: &[&str],
    pids: [&[u32]; 2],
    mut step: impl FnMut(usize, bool) -> Result<()>,
) -> Result<Vec<Vec<String>>> {
    let progress = ProgressBar::new(2 * (options.pairs as u64 + 1));
    let mut rows = Vec::new();
    for (case, is_busy) in [("all idle", false), ("one busy", true)] {
        let mut costs = vec![[Vec::new(), Vec::new()]; roles.len()];
        for pair in 0..=options.pairs {
            for arm in round_order(pair, 2) {
                let read =
                    || pids[arm].iter().map(|pid| meter::read(*pid)).collect::<Result<Vec<_>>>();
                let before = read()?;
                (0..options.fetches).try_for_each(|_| step(arm, is_busy))?;
                for ((costs, after), before) in costs.iter_mut().zip(read()?).zip(before) {
                    let us = after.since(before).cpu_ns as f64 / 1e3 / f64::from(options.fetches);
                    // The first pair is the warm-up.
                    if pair > 0 {
                        costs[arm].push(us);
                    }
                }
            }
            progress.inc(1);
        }

        for (role, [few, many]) in roles.iter().zip(costs) {
            let ratio = paired_ratio(&many, &few, |cost| *cost);
            rows.push(vec![
                format!("{role}, {case}"),
                format!("{:.1}", median(&few)),
                format!("{:.1}", median(&many)),
                ratio.to_string(),
            ]);
        }
    }

    progress.finish_and_clear();
    Ok(rows)
}

/// Lists the first `count` partitions of the topic for a Fetch request.
fn listing(count: u16, fetch_offset: i64) -> Vec<FetchTopic> {
    let partitions = (0..count.into()).map(|partition| FetchPartition {
        partition,
        fetch_offset,
        partition_max_bytes: 1 << 20,
        ..FetchPartition::default()
    });
    vec![FetchTopic {
        topic: TOPIC.to_owned(),
        partitions: partitions.collect(),
        ..Default::default()
    }]
}

/// Appends a record to partition 0 after a pause, and returns the log end offset.
fn produce(client: &mut Client) -> Result<i64> {
    std::thread::sleep(PAUSE);
    let shape = BatchShape { batch_bytes: 0, record_bytes: 200, records_max: 1 };
    let records = Some(build_batch(shape, 1).0.into());
    let partition_data = vec![PartitionProduceData { index: 0, records }];
    let topic = TopicProduceData { name: TOPIC.to_owned(), partition_data, ..Default::default() };
    let request = ProduceRequest {
        acks: -1,
        timeout_ms: 30_000,
        topic_data: vec![topic],
        ..Default::default()
    };

    let response = client.call(&request, 9)?;
    let mut partitions = response.responses.iter().flat_map(|topic| &topic.partition_responses);
    let end = partitions
        .find(|partition| partition.error_code == 0)
        .map(|partition| partition.base_offset + 1);
    end.ok_or_else(|| anyhow::anyhow!("the record was rejected: {response:?}"))
}

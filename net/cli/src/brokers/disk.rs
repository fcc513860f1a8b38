//! `millrace cluster drain --log-dir` moves all replicas of one log directory to the broker's others.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use millrace_client::Client;
use millrace_net::messages::alter_replica_log_dirs::{
    AlterReplicaLogDir, AlterReplicaLogDirTopic, AlterReplicaLogDirsRequest,
};
use millrace_net::messages::describe_log_dirs::{DescribeLogDirsRequest, DescribeLogDirsResult};
use serde_json::json;

use super::drained::set_list;
use crate::error::{CliError, check};
use crate::{Common, output};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Without a terminal, the progress is printed at this interval.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// One request moves at most this many partitions.
const MOVES_MAX: usize = 1_000;

/// A topic and a partition index.
type Replica = (String, i32);

struct Move {
    replica: Replica,
    bytes: u64,
    to: String,
}

/// The log directories of a broker.
struct Disks {
    source: DescribeLogDirsResult,
    others: Vec<DescribeLogDirsResult>,
}

pub(super) fn drain(
    common: &Common,
    broker: i32,
    path: &str,
    execute: bool,
) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    cluster.metadata(Some(&[]))?;
    let client = cluster.node(broker)?;
    let say = |text: &str| if common.output().is_json() { Ok(()) } else { output::line(text) };
    let mut disks = Disks::describe(client, path)?;
    let mut moves = disks.plan()?;
    let row =
        |it: &Move| vec![json!(it.replica.0), json!(it.replica.1), json!(it.bytes), json!(it.to)];
    let names = ["topic", "partition", "bytes", "new log dir"];
    common.output().rows(&names, moves.iter().map(row).collect(), "nothing to move")?;
    if !execute {
        return say(
            "nothing was changed; add --execute to cordon the directory and apply this plan",
        );
    }
    let cordoned = disks.others.iter().filter(|it| it.is_cordoned).chain([&disks.source]);
    let cordoned: Vec<_> = cordoned.map(|it| it.log_dir.clone()).collect();
    if let Err(error) = set_list(client, Some(broker), "cordoned.log.dirs", &cordoned) {
        output::warn(&format!("{path} is not cordoned and may get new replicas: {}", error.what()));
    }
    // Replicas may have arrived before the directory was cordoned.
    loop {
        moves.chunks(MOVES_MAX).try_for_each(|part| request(client, part))?;
        disks = await_moves(client, path, &moves, say)?;
        moves = disks.plan()?;
        if moves.is_empty() {
            return say(&format!(
                "{path} has no replicas; before you remove it from log.dirs, check that it does \
                 not hold __cluster_metadata-0"
            ));
        }
    }
}

/// Returns the sizes of a directory's current or future replicas.
fn replicas(dir: &DescribeLogDirsResult, is_future: bool) -> BTreeMap<Replica, u64> {
    let all =
        dir.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it)));
    all.filter(|(_, it)| it.is_future_key == is_future)
        .map(|(topic, it)| {
            ((topic.name.clone(), it.partition_index), it.partition_size.max(0) as u64)
        })
        .collect()
}

impl Disks {
    fn describe(client: &mut Client, path: &str) -> Result<Self, CliError> {
        let response = client.call(&DescribeLogDirsRequest { topics: None })?;
        check(client.address(), response.error_code, None)?;
        let mut others = response.results;
        let Some(at) = others.iter().position(|it| Path::new(&it.log_dir) == Path::new(path))
        else {
            let names: Vec<_> = others.iter().map(|it| it.log_dir.as_str()).collect();
            return Err(CliError::refused(format!("the broker has no log directory {path}"))
                .hint(format!("its log directories are {}", names.join(", "))));
        };
        let source = others.remove(at);
        check(path, source.error_code, Some("the log directory is offline"))?;
        Ok(Self { source, others })
    }

    /// Assigns each replica, largest first, to the directory with the most free space. Moves out of
    /// the source keep their destination, and moves into it are cancelled.
    fn plan(&self) -> Result<Vec<Move>, CliError> {
        let (mut left, arriving) = (replicas(&self.source, false), replicas(&self.source, true));
        let (mut moves, mut targets) = (Vec::new(), Vec::new());
        for dir in self.others.iter().filter(|it| it.error_code == 0 && !it.is_cordoned) {
            let mut free = u64::try_from(dir.usable_bytes).unwrap_or(u64::MAX);
            for (replica, copied) in replicas(dir, true) {
                let Some(bytes) = left.remove(&replica) else { continue };
                free = free.saturating_sub(bytes.saturating_sub(copied));
                moves.push(Move { replica, bytes, to: dir.log_dir.clone() });
            }
            let staying = replicas(dir, false).into_keys().filter(|it| arriving.contains_key(it));
            moves.extend(staying.map(|replica| Move {
                replica,
                bytes: 0,
                to: dir.log_dir.clone(),
            }));
            targets.push((free, &dir.log_dir));
        }
        let mut left: Vec<_> = left.into_iter().collect();
        left.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        let refuse = |why: &str| {
            CliError::refused(format!("cannot drain {}: {why}", self.source.log_dir))
                .hint("add a log directory, or move replicas to other brokers")
        };
        if targets.is_empty() {
            return Err(refuse(
                "the broker has no other log directory that is online and not cordoned",
            ));
        }
        for (replica, bytes) in left {
            let Some((free, to)) = targets.iter_mut().max().filter(|it| it.0 >= bytes) else {
                let (topic, index) = replica;
                return Err(refuse(&format!(
                    "no other log directory has room for {topic}-{index}"
                )));
            };
            // An empty partition counts too, so that those are spread.
            *free = free.saturating_sub(bytes.max(1));
            moves.push(Move { replica, bytes, to: (*to).clone() });
        }
        moves.sort_by(|a, b| a.replica.cmp(&b.replica));
        Ok(moves)
    }
}

fn request(client: &mut Client, moves: &[Move]) -> Result<(), CliError> {
    let mut dirs: BTreeMap<String, BTreeMap<String, Vec<i32>>> = BTreeMap::new();
    for Move { replica: (topic, index), to, .. } in moves {
        dirs.entry(to.clone()).or_default().entry(topic.clone()).or_default().push(*index);
    }
    let dirs = dirs.into_iter().map(|(path, topics)| {
        let topics = topics
            .into_iter()
            .map(|(name, partitions)| AlterReplicaLogDirTopic { name, partitions });
        AlterReplicaLogDir { path, topics: topics.collect() }
    });
    for topic in client.call(&AlterReplicaLogDirsRequest { dirs: dirs.collect() })?.results {
        for it in topic.partitions {
            check(
                format_args!("{}-{}", topic.topic_name, it.partition_index),
                it.error_code,
                None,
            )?;
        }
    }
    Ok(())
}

/// Shows the progress until the replicas have left the directory.
fn await_moves(
    client: &mut Client,
    path: &str,
    moves: &[Move],
    say: impl Fn(&str) -> Result<(), CliError>,
) -> Result<Disks, CliError> {
    let style = ProgressStyle::with_template("{wide_bar} {msg} {bytes_per_sec} {eta}");
    let bar =
        ProgressBar::new(0).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    let mut report_at = Instant::now();
    loop {
        let disks = Disks::describe(client, path)?;
        let present = replicas(&disks.source, false);
        let copies: BTreeMap<_, _> =
            disks.others.iter().flat_map(|it| replicas(it, true)).collect();
        let (mut moved, mut copied, mut total) = (0, 0, 0);
        for Move { replica, bytes, to } in moves {
            let size = present.get(replica);
            let Some(done) = size.map_or(Some(bytes), |_| copies.get(replica)) else {
                let (topic, index) = replica;
                return Err(CliError::refused(format!(
                    "the move of {topic}-{index} to {to} failed or was cancelled"
                ))
                .hint("the broker's log has the reason; run this command again to retry"));
            };
            moved += usize::from(size.is_none());
            (copied, total) = (copied + done, total + size.unwrap_or(bytes));
        }
        let count = moves.len();
        let text = format!(
            "{moved} of {count} partitions moved, {} of {}",
            HumanBytes(copied),
            HumanBytes(total)
        );
        if moved == count {
            bar.finish_and_clear();
            return if count > 0 { say(&text).map(|()| disks) } else { Ok(disks) };
        }
        if bar.is_hidden() && report_at <= Instant::now() {
            report_at += REPORT_INTERVAL;
            say(&text)?;
        }
        bar.set_length(total);
        bar.set_position(copied);
        bar.set_message(text);
        std::thread::sleep(POLL_INTERVAL);
    }
}

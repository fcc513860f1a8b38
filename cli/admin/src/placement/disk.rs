//! Moves replicas between the log directories of a broker, for `cluster drain` and `partition move`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use indicatif::HumanBytes;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::output::{self, Output};
use millrace_cli_base::progress::Progress;
use millrace_cli_base::selector::group_by;
use millrace_client::Client;
use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_net::messages::alter_replica_log_dirs::{
    AlterReplicaLogDir, AlterReplicaLogDirTopic, AlterReplicaLogDirsRequest,
};
use millrace_net::messages::describe_log_dirs::DescribeLogDirsResult;
use millrace_wire::TopicPartition;
use serde_json::json;

use super::drained::set_list;
use super::usage::{current_replicas, future_replicas, log_dirs};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// One request moves at most this many partitions.
const MOVES_MAX: usize = 1_000;

pub(crate) struct Move {
    pub replica: TopicPartition,
    pub bytes: u64,
    pub to: String,
}

/// The log directories of a broker.
struct Disks {
    /// The directory that the command names.
    source: DescribeLogDirsResult,
    others: Vec<DescribeLogDirsResult>,
}

/// Plans to empty the log directory `path`. With `execute`, it cordons and empties it.
pub(crate) fn drain(
    common: &Common,
    broker: i32,
    path: &str,
    execute: bool,
) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    // This loads the broker addresses, which `node` needs.
    cluster.metadata(Some(&[]))?;
    let client = cluster.node(broker)?;
    let output = common.output();

    let mut disks = Disks::describe(client, path)?;
    let mut moves = disks.plan()?;
    show(output, moves.iter())?;
    if !execute {
        return output.note(
            "nothing was changed; add --execute to cordon the directory and apply this plan",
        );
    }

    let cordoned = disks.others.iter().filter(|dir| dir.is_cordoned).chain([&disks.source]);
    let cordoned: Vec<_> = cordoned.map(|dir| dir.log_dir.clone()).collect();
    if let Err(error) = set_list(client, Some(broker), "cordoned.log.dirs", &cordoned) {
        output::warn(&format!(
            "{path} is not cordoned and may get new replicas: {}",
            error.message()
        ));
    }

    // Replicas may have arrived before the directory was cordoned.
    loop {
        moves.chunks(MOVES_MAX).try_for_each(|chunk| request(client, chunk))?;
        disks = await_moves(client, path, &moves, output)?;
        moves = disks.plan()?;
        if moves.is_empty() {
            return output.note(&format!(
                "{path} has no replicas; before you remove it from log.dirs, check that it does \
                 not hold __cluster_metadata-0"
            ));
        }
    }
}

fn show<'a>(output: Output, moves: impl Iterator<Item = &'a Move>) -> Result<(), CliError> {
    let row = |Move { replica: TopicPartition { topic, index }, bytes, to }: &Move| {
        vec![json!(topic), json!(index), json!(bytes), json!(to)]
    };
    let names = ["topic", "partition", "bytes", "new log dir"];
    output.rows(&names, moves.map(row).collect(), "nothing to move")
}

/// Moves some replicas of a broker into its log directory `path`.
pub(crate) fn move_into(
    output: Output,
    client: &mut Client,
    chosen: impl Iterator<Item = TopicPartition>,
    path: &str,
    execute: bool,
) -> Result<(), CliError> {
    let Disks { source: target, others } = Disks::describe(client, path)?;
    let sizes_by_dir: Vec<_> =
        others.iter().chain([&target]).map(|dir| (&dir.log_dir, current_replicas(dir))).collect();

    let mut moves = Vec::new();
    for replica in chosen {
        let Some((from, bytes)) =
            sizes_by_dir.iter().find_map(|(dir, sizes)| Some((*dir, *sizes.get(&replica)?)))
        else {
            return Err(CliError::refused(format!(
                "the broker has no replica of {}-{}",
                replica.topic, replica.index
            )));
        };
        if *from != target.log_dir {
            moves.push((from, Move { replica, bytes, to: target.log_dir.clone() }));
        }
    }

    // The free space is negative if the broker does not report it.
    let needed_bytes: u64 = moves.iter().map(|(_, planned)| planned.bytes).sum();
    if u64::try_from(target.usable_bytes).is_ok_and(|free| free < needed_bytes) {
        return Err(CliError::refused(format!("{path} has too little free space")));
    }

    show(output, moves.iter().map(|(_, planned)| planned))?;
    if !execute {
        return output.not_executed();
    }

    group_by(moves).try_for_each(|(from, moves)| carry_out(output, client, from, &moves))
}

/// Requests moves out of the log directory `from`, and waits until they have ended.
pub(crate) fn carry_out(
    output: Output,
    client: &mut Client,
    from: &str,
    moves: &[Move],
) -> Result<(), CliError> {
    moves.chunks(MOVES_MAX).try_for_each(|chunk| request(client, chunk))?;
    await_moves(client, from, moves, output).map(drop)
}

impl Disks {
    /// Reads the broker's log directories, with `path` as the source. That one must be online.
    fn describe(client: &mut Client, path: &str) -> Result<Self, CliError> {
        let mut others = log_dirs(client, None)?;
        let Some(position) =
            others.iter().position(|dir| Path::new(&dir.log_dir) == Path::new(path))
        else {
            let names: Vec<_> = others.iter().map(|dir| dir.log_dir.as_str()).collect();
            return Err(CliError::refused(format!("the broker has no log directory {path}"))
                .hint(format!("its log directories are {}", names.join(", "))));
        };

        let source = others.remove(position);
        check(path, source.error_code, Some("the log directory is offline"))?;
        Ok(Self { source, others })
    }

    /// Assigns each replica, largest first, to the directory with the most free space. Moves out of
    /// the source keep their destination, and moves into it are cancelled.
    fn plan(&self) -> Result<Vec<Move>, CliError> {
        let mut unassigned = current_replicas(&self.source);
        let arriving = future_replicas(&self.source);
        let mut moves = Vec::new();
        let mut targets = Vec::new();
        for dir in self.others.iter().filter(|dir| dir.error_code == 0 && !dir.is_cordoned) {
            // The free space is negative if the broker does not report it.
            let mut free = u64::try_from(dir.usable_bytes).unwrap_or(u64::MAX);
            for (replica, copied) in future_replicas(dir) {
                let Some(bytes) = unassigned.remove(&replica) else { continue };
                free = free.saturating_sub(bytes.saturating_sub(copied));
                moves.push(Move { replica, bytes, to: dir.log_dir.clone() });
            }

            // Requesting a replica's current directory cancels its move into the source.
            let staying =
                current_replicas(dir).into_keys().filter(|replica| arriving.contains_key(replica));
            moves.extend(staying.map(|replica| Move {
                replica,
                bytes: 0,
                to: dir.log_dir.clone(),
            }));
            targets.push((free, &dir.log_dir));
        }

        let mut unassigned: Vec<_> = unassigned.into_iter().collect();
        unassigned.sort_shared_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        let refuse = |reason: &str| {
            CliError::refused(format!("cannot drain {}: {reason}", self.source.log_dir))
                .hint("add a log directory, or move replicas to other brokers")
        };
        if targets.is_empty() {
            return Err(refuse(
                "the broker has no other log directory that is online and not cordoned",
            ));
        }

        for (replica, bytes) in unassigned {
            let emptiest = targets.iter_mut().max();
            let Some((free, to)) = emptiest.filter(|(free, _)| *free >= bytes) else {
                let TopicPartition { topic, index } = replica;
                return Err(refuse(&format!(
                    "no other log directory has room for {topic}-{index}"
                )));
            };
            // An empty partition counts too, so that those are spread.
            *free = free.saturating_sub(bytes.max(1));
            moves.push(Move { replica, bytes, to: (*to).clone() });
        }

        moves.sort_shared_by(|a, b| a.replica.cmp(&b.replica));
        Ok(moves)
    }
}

/// Asks the broker to start the moves, and does not wait for them.
fn request(client: &mut Client, moves: &[Move]) -> Result<(), CliError> {
    let mut dirs: BTreeMap<String, BTreeMap<String, Vec<i32>>> = BTreeMap::new();
    for Move { replica: TopicPartition { topic, index }, to, .. } in moves {
        dirs.entry(to.clone()).or_default().entry(topic.clone()).or_default().push(*index);
    }

    let dirs = dirs.into_iter().map(|(path, topics)| {
        let topics = topics
            .into_iter()
            .map(|(name, partitions)| AlterReplicaLogDirTopic { name, partitions });
        AlterReplicaLogDir { path, topics: topics.collect() }
    });

    for topic in client.call(&AlterReplicaLogDirsRequest { dirs: dirs.collect() })?.results {
        for partition in topic.partitions {
            check(
                format_args!("{}-{}", topic.topic_name, partition.partition_index),
                partition.error_code,
                None,
            )?;
        }
    }
    Ok(())
}

/// Shows the progress until the replicas have left the directory `path`. Returns the state of the
/// broker's directories at that time.
fn await_moves(
    client: &mut Client,
    path: &str,
    moves: &[Move],
    output: Output,
) -> Result<Disks, CliError> {
    let mut progress = Progress::default();
    loop {
        let disks = Disks::describe(client, path)?;
        let remaining = current_replicas(&disks.source);
        let copies: BTreeMap<_, _> = disks.others.iter().flat_map(future_replicas).collect_tree();

        let mut moved = 0;
        let mut copied = 0;
        let mut total = 0;
        for Move { replica, bytes, to } in moves {
            let Some(size) = remaining.get(replica) else {
                moved += 1;
                copied += bytes;
                total += bytes;
                continue;
            };
            // The replica is still in the source, so a missing copy means that its move has ended.
            let Some(copy_size) = copies.get(replica) else {
                let TopicPartition { topic, index } = replica;
                return Err(CliError::refused(format!(
                    "the move of {topic}-{index} to {to} failed or was cancelled"
                ))
                .hint("the broker's log has the reason; run this command again to retry"));
            };
            copied += copy_size;
            total += size;
        }

        let count = moves.len();
        let text = format!(
            "{moved} of {count} partitions moved, {} of {}",
            HumanBytes(copied),
            HumanBytes(total)
        );
        if moved == count {
            drop(progress);
            if count > 0 {
                output.note(&text)?;
            }
            return Ok(disks);
        }
        progress.show(&text);
        std::thread::sleep(POLL_INTERVAL);
    }
}

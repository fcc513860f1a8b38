//! `millrace consume --share GROUP` works as one member of a share group.
//!
//! A record is accepted after it was written to standard output. If the command dies before that,
//! the broker delivers the record to another member.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::config::{self, Resource};
use millrace_cli_base::coordinator::coordinator;
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::outage::Outage;
use millrace_cli_base::output;
use millrace_client::share::{Delivery, ShareMember, ShareSession};
use millrace_engine::{BatchEnd, BatchIter, OpenBatch};
use millrace_net::ErrorCode;
use millrace_net::share_fetch::Acknowledgement;
use millrace_wire::{PartitionId, Uuid};

use super::format::{format_record, record_json};
use super::{Consume, DECOMPRESSED_BYTES_MAX, WAIT_MS, watch_signals};

/// The most records that the command holds at a time.
const RECORDS_MAX: i32 = 500;
/// The interval of heartbeats while the member has no partitions.
const JOIN_INTERVAL: Duration = Duration::from_millis(200);

struct Worker<'a> {
    options: &'a Consume,
    group: &'a str,
    cluster: Cluster,
    member: ShareMember,
    /// The topic names by id.
    names: BTreeMap<Uuid, String>,
    heartbeat_at: Instant,
    /// The session at each leader of an assigned partition.
    sessions: BTreeMap<i32, ShareSession>,
    /// The number of consecutive fetches without records.
    empty_fetches: usize,
    /// The number of records that may still be printed.
    remaining: u64,
    /// The warning for the first batch of a transaction.
    isolation_warning: Option<String>,
}

/// Consumes until `--max` is reached or a signal arrives.
pub(super) fn run(options: &Consume, group: &str, mut cluster: Cluster) -> Result<(), CliError> {
    // This fails early if a topic does not exist.
    options.topics.iter().try_for_each(|name| cluster.topic(name, Cluster::NO_CREATE).map(drop))?;
    let isolation_warning = isolation_warning(&mut cluster, group);
    let is_stopped = watch_signals()?;
    let mut worker = Worker {
        options,
        group,
        cluster,
        member: ShareMember::new(group, options.topics.clone()),
        names: BTreeMap::new(),
        heartbeat_at: Instant::now(),
        sessions: BTreeMap::new(),
        empty_fetches: 0,
        remaining: options.max.unwrap_or(u64::MAX),
        isolation_warning,
    };

    let mut outage = Outage::default();
    let mut result = Ok(());
    while result.is_ok() && worker.remaining > 0 && !is_stopped.load(Ordering::Relaxed) {
        match worker.round() {
            Ok(()) => outage.end(),
            Err(error) if error.is_retriable() => {
                outage.pause(&error);
                worker.heartbeat_at = Instant::now();
            }
            Err(error) => result = Err(error),
        }
    }

    // The sessions end with their connections. If this request fails, the membership times out.
    if let Ok(client) =
        coordinator(&mut worker.cluster, group).and_then(|id| worker.cluster.node(id))
    {
        let _ = client.call(&worker.member.leave_request());
    }
    result
}

/// Returns a warning unless the group is known to omit aborted records. A member cannot omit them
/// itself, because a share fetch does not list the aborted transactions.
fn isolation_warning(cluster: &mut Cluster, group: &str) -> Option<String> {
    const LEVEL: &str = "share.isolation.level";
    let settings = config::describe(cluster, &Resource::group(group), Some(vec![LEVEL.to_owned()]));
    let mut values = settings.iter().flatten().filter_map(|setting| setting.value.as_deref());
    if values.any(|value| value.eq_ignore_ascii_case("read_committed")) {
        return None;
    }

    Some(format!(
        "records of aborted transactions may be printed; to omit them, run `millrace config set \
         --group {group} {LEVEL}=read_committed`"
    ))
}

impl Worker<'_> {
    /// Sends a heartbeat if one is due, and fetches once from every leader that can be reached.
    fn round(&mut self) -> Result<(), CliError> {
        let mut result =
            if self.heartbeat_at <= Instant::now() { self.heartbeat() } else { Ok(()) };
        if result.is_ok() && self.sessions.is_empty() {
            // Nothing is assigned yet. An early heartbeat checks for an assignment again.
            std::thread::sleep(JOIN_INTERVAL);
            self.heartbeat_at = Instant::now();
        }

        let mut sessions = std::mem::take(&mut self.sessions);
        let count = sessions.len();
        for (leader, session) in &mut sessions {
            if self.remaining > 0 && result.as_ref().err().is_none_or(CliError::is_retriable) {
                // A leader without records must not hold up one that has some.
                let is_idle = self.empty_fetches >= count;
                session.max_wait_ms =
                    if is_idle { WAIT_MS / i32::try_from(count).unwrap_or(1) } else { 0 };
                result = self.fetch(*leader, session).and(result);
            }
        }
        self.sessions = sessions;
        result
    }

    /// Renews the membership, and divides the assigned partitions among their leaders.
    fn heartbeat(&mut self) -> Result<(), CliError> {
        let node = coordinator(&mut self.cluster, self.group)?;
        let response = self.cluster.node(node)?.call(&self.member.heartbeat_request())?;
        let message = response.error_message.clone();
        if let Err(error) = self.member.on_heartbeat(response) {
            return check(
                format_args!("share group {}", self.group),
                error.code(),
                message.as_deref(),
            );
        }
        self.heartbeat_at = Instant::now() + self.member.interval;

        let mut by_leader: BTreeMap<i32, Vec<PartitionId>> = BTreeMap::new();
        for topic in self.cluster.metadata(Some(&self.options.topics))?.topics {
            self.names.insert(topic.topic_id, topic.name.unwrap_or_default());
            for partition in &topic.partitions {
                let key = PartitionId::new(topic.topic_id, partition.partition_index);
                if self.member.assignment.contains(&key) {
                    by_leader.entry(partition.leader_id).or_default().push(key);
                }
            }
        }

        self.sessions.retain(|leader, _| by_leader.contains_key(leader));
        for (leader, partitions) in by_leader {
            self.sessions
                .entry(leader)
                .or_insert_with(|| ShareSession::new(self.group, &self.member.id))
                .assign(partitions);
        }
        Ok(())
    }

    /// Fetches records from one leader, prints them, and then acknowledges them.
    fn fetch(&mut self, leader: i32, session: &mut ShareSession) -> Result<(), CliError> {
        session.is_record_limit = true;
        session.max_records = i32::try_from(self.remaining).unwrap_or(i32::MAX).min(RECORDS_MAX);
        let response = self.cluster.node(leader)?.call(&session.fetch_request())?;
        let outcome = session.on_fetch(response);

        self.empty_fetches += 1;
        if !outcome.deliveries.is_empty() {
            self.empty_fetches = 0;
            let mut out = Vec::new();
            for delivery in &outcome.deliveries {
                self.print(&mut out, session, delivery)?;
            }
            output::data(&out)?;

            let closes_session = false;
            let response =
                self.cluster.node(leader)?.call(&session.acknowledge_request(closes_session));
            let errors = match response {
                Ok(response) => session.on_acknowledge(response).errors,
                Err(_) => vec![ErrorCode::NetworkException],
            };
            if let Some(error) = errors.first() {
                output::warn(&format!(
                    "printed records may be delivered again, because their acknowledgement failed: {}",
                    error.name()
                ));
            }
        }

        let code = outcome.errors.first().map_or(0, |error| error.code());
        check(format_args!("share fetch from broker {leader}"), code, None)
    }

    /// Formats the acquired records, and queues an acknowledgement for each acquired offset.
    fn print(
        &mut self,
        out: &mut Vec<u8>,
        session: &mut ShareSession,
        delivery: &Delivery,
    ) -> Result<(), CliError> {
        let partition = delivery.partition;
        let PartitionId { topic: topic_id, index } = partition;
        let topic = self.names.get(&topic_id).map_or("", String::as_str);
        let damaged = |reason: &dyn std::fmt::Display| {
            let first = delivery.acquired.first().map_or(0, |range| range.first_offset);
            CliError::damaged(format!("{topic} partition {index} from offset {first}: {reason}"))
        };

        let ranges = delivery.acquired.iter();
        let mut acquired = ranges
            .flat_map(|range| {
                (range.first_offset..=range.last_offset)
                    .map(|offset| (offset, range.delivery_count))
            })
            .peekable();
        let mut batches = BatchIter::new(&delivery.records);
        for view in batches.by_ref() {
            if !view.has_valid_crc() {
                return Err(damaged(&"CRC mismatch"));
            }
            let open =
                OpenBatch::open(&view, DECOMPRESSED_BYTES_MAX).map_err(|error| damaged(&error))?;
            if view.header.is_control() {
                continue;
            }
            if view.header.is_transactional()
                && let Some(warning) = self.isolation_warning.take()
            {
                output::warn(&warning);
            }

            for record in open.records() {
                let record = record.map_err(|error| damaged(&error))?;

                // An acquired offset without a record, such as a compacted one, is a gap.
                while let Some((gap, _)) = acquired.next_if(|(offset, _)| *offset < record.offset.0)
                {
                    session.acknowledge(partition, gap..=gap, Acknowledgement::Gap);
                }
                let Some((offset, count)) =
                    acquired.next_if(|(offset, _)| *offset == record.offset.0)
                else {
                    continue;
                };
                // A broker that has only version 1 of ShareFetch exceeds the limit.
                if self.remaining == 0 {
                    return Ok(());
                }
                self.remaining -= 1;

                if self.options.common.json {
                    let mut value = record_json(topic, index, &record);
                    value["delivery_count"] = count.into();
                    out.extend_from_slice(output::json_line(&value).as_bytes());
                } else {
                    format_record(out, &self.options.format, topic, index, &record);
                }
                session.acknowledge(partition, offset..=offset, Acknowledgement::Accept);
            }
        }

        if batches.end() != Some(BatchEnd::Clean) {
            return Err(damaged(&"a batch is incomplete or has an invalid header"));
        }
        acquired
            .for_each(|(gap, _)| session.acknowledge(partition, gap..=gap, Acknowledgement::Gap));
        Ok(())
    }
}

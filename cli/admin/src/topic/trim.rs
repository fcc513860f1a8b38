//! `millrace topic trim` deletes the oldest records of partitions.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::config::{self, Resource};
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, Failures, check};
use millrace_cli_base::examples;
use millrace_cli_base::offsets::{EARLIEST, LATEST, available_offsets, offsets};
use millrace_cli_base::outage::retry_while;
use millrace_cli_base::selector::{SELECTOR, Selector, group_by, indexes};
use millrace_cli_base::start::Start;
use millrace_collections::CollectTree as _;
use millrace_net::ErrorCode;
use millrace_net::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic,
};
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use millrace_net::messages::metadata::MetadataResponseTopic;
use serde_json::json;

use super::TIMEOUT_MS;

/// How often a partition's leader is looked up. Each pause is longer than the last by [`RETRY_PAUSE`].
const ATTEMPTS: u32 = 6;
const RETRY_PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
#[command(after_help = examples![
    "topic trim logs --before 2026-01-31T12:00:00Z    only print the plan",
    "topic trim logs:0 --before 5000 --execute",
    "topic trim logs --before end --execute           delete all records",
])]
pub struct Trim {
    /// The topic, or some of its partitions.
    #[arg(value_name = SELECTOR)]
    partitions: Selector,
    /// The first position to keep: OFFSET, end, -N for the last N offsets, -7d for a week ago,
    /// @MILLISECONDS since 1970, or 2026-01-31T12:00:00Z.
    #[arg(long, value_name = "WHERE", allow_hyphen_values = true)]
    before: Start,
    /// Delete the records instead of only printing the plan.
    #[arg(long)]
    execute: bool,
    #[command(flatten)]
    common: Common,
}

impl Trim {
    /// Plans to delete the records before `--before`, and does so with `--execute`.
    pub(super) fn run(self) -> Result<(), CliError> {
        let mut cluster = self.common.connect()?;
        let name = &self.partitions.topic;
        let topic = self.partitions.resolve(&mut cluster)?;
        // A user may be allowed to delete records, but not to describe the settings.
        let settings =
            config::describe(&mut cluster, &Resource::topic(name), None).unwrap_or_default();
        if !config::allows_deletion(&settings) {
            return Err(CliError::refused(format!(
                "{name} is only compacted, so it cannot be trimmed"
            ))
            .hint("the topic's cleanup.policy must include delete"));
        }

        let ends = high_watermarks(&mut cluster, &topic)?;
        let starts = Start::Beginning.resolve(&mut cluster, &topic, &ends)?;
        let mut targets = self.before.resolve(&mut cluster, &topic, &ends)?;

        for (index, target) in &mut targets {
            let end = ends[index];
            if *target > end && matches!(self.before, Start::Offset(_)) {
                return Err(CliError::refused(format!(
                    "{name} partition {index} ends at offset {end}, before {target}"
                ))
                .hint("nothing was deleted; --before end deletes all records"));
            }
            *target = starts[index].max(end.min(*target));
        }

        crate::irreversible::warn_if_internal(name, "trimming it");
        for (index, target) in &targets {
            let start = starts[index];
            if self.execute && *target > start {
                millrace_cli_base::output::warn(&format!(
                    "{name}-{index} loses the offsets {start} to {}",
                    target - 1
                ));
            }
        }

        let mut failures = Failures::default();
        if self.execute {
            for (index, code) in self.delete(&mut cluster, &targets)? {
                let message = (code == ErrorCode::PolicyViolation.code()).then_some(
                    "the topic's cleanup.policy must include delete, and it must not be mirrored",
                );
                if let Err(error) = check(format_args!("{name} partition {index}"), code, message) {
                    targets.remove(&index);
                    failures.record(error)?;
                }
            }
        }

        let rows = targets.iter().map(|(index, target)| {
            json!({
                "topic": name,
                "partition": index,
                "old_start_offset": starts[index],
                "new_start_offset": target,
                "high_watermark": ends[index],
            })
        });
        self.common.output().list(rows.collect(), "no deletion was confirmed")?;
        if self.execute { failures.into_result() } else { self.common.output().not_executed() }
    }

    /// Deletes the records before `targets`, and returns each partition's error code. It follows
    /// leaderships, which move to the first node on which the trim has freed a full disk.
    fn delete(
        &self,
        cluster: &mut Cluster,
        targets: &BTreeMap<i32, i64>,
    ) -> Result<BTreeMap<i32, i16>, CliError> {
        let not_leader = ErrorCode::NotLeaderOrFollower.code();
        let mut codes: BTreeMap<_, _> =
            targets.keys().map(|index| (*index, not_leader)).collect_tree();

        let attempt = || {
            let topic = self.partitions.resolve(cluster)?;
            let requests = topic.partitions.iter().filter_map(|partition| {
                let partition_index = partition.partition_index;
                let offset = *targets.get(&partition_index)?;
                let is_due = codes[&partition_index] == not_leader && partition.leader_id >= 0;
                is_due.then_some((
                    partition.leader_id,
                    DeleteRecordsPartition { partition_index, offset },
                ))
            });

            for (leader, partitions) in group_by(requests.collect::<Vec<_>>()) {
                let topics =
                    vec![DeleteRecordsTopic { name: self.partitions.topic.clone(), partitions }];
                let response = cluster
                    .node(leader)?
                    .call(&DeleteRecordsRequest { topics, timeout_ms: TIMEOUT_MS })?;
                let results = response.topics.iter().flat_map(|topic| &topic.partitions);
                codes.extend(results.map(|result| (result.partition_index, result.error_code)));
            }
            Ok(codes.values().all(|code| *code != not_leader))
        };
        retry_until_complete(attempt)?;
        Ok(codes)
    }
}

/// Repeats an attempt, which returns whether all partitions have responded, up to [`ATTEMPTS`] times.
fn retry_until_complete(attempt: impl FnMut() -> Result<bool, CliError>) -> Result<(), CliError> {
    let pauses = (1..ATTEMPTS).map(|count| RETRY_PAUSE * count);
    retry_while(pauses, attempt, |result| matches!(result, Ok(false))).map(drop)
}

/// Returns the offsets up to which records can be deleted.
///
/// A new leader lists no latest offset until its followers have caught up, which on full disks they
/// may do only after the trim. A fetch still returns its high watermark, which can be lower.
fn high_watermarks(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
) -> Result<BTreeMap<i32, i64>, CliError> {
    let name = topic.name.clone().unwrap_or_default();
    let mut ends = BTreeMap::new();
    retry_until_complete(|| {
        ends.extend(available_offsets(cluster, topic, &indexes(topic), LATEST)?.0);
        Ok(ends.len() == topic.partitions.len())
    })?;

    for partition in &topic.partitions {
        let index = partition.partition_index;
        if ends.contains_key(&index) {
            continue;
        }

        // This reports every other reason for a missing offset.
        let start = offsets(cluster, topic, &[index], EARLIEST)?[&index];
        let partitions = vec![FetchPartition {
            partition: index,
            fetch_offset: start,
            ..FetchPartition::default()
        }];
        let topics = vec![FetchTopic { topic: name.clone(), topic_id: topic.topic_id, partitions }];
        let response = cluster
            .node(partition.leader_id)?
            .call(&FetchRequest { topics, ..FetchRequest::default() })?;

        let Some(data) = response.responses.first().and_then(|topic| topic.partitions.first())
        else {
            return Err(CliError::refused(format!(
                "the broker returned no offset for partition {index}"
            )));
        };
        check(format_args!("offsets of {name} partition {index}"), data.error_code, None)?;
        millrace_cli_base::output::warn(&format!(
            "{name}-{index} can be trimmed only up to offset {} until its replicas are in sync; \
             repeat the command then",
            data.high_watermark
        ));
        ends.insert(index, data.high_watermark);
    }
    Ok(ends)
}

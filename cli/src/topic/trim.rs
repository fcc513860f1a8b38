//! `millrace topic trim` deletes the oldest records of partitions.

use clap::Args;
use millrace_net::ErrorCode;
use millrace_net::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic,
};
use serde_json::json;

use super::TIMEOUT_MS;
use crate::Common;
use crate::error::{CliError, Failures, check};
use crate::offsets::{LATEST, offsets};
use crate::selector::{SELECTOR, Selector, group_by, indexes};
use crate::start::Start;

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
        let ends = offsets(&mut cluster, &topic, &indexes(&topic), LATEST)?;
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
                crate::output::warn(&format!(
                    "{name}-{index} loses the offsets {start} to {}",
                    target - 1
                ));
            }
        }

        let mut requests = Vec::new();
        for partition in &topic.partitions {
            let partition_index = partition.partition_index;
            if self.execute
                && let Some(&offset) = targets.get(&partition_index)
            {
                requests.push((
                    partition.leader_id,
                    DeleteRecordsPartition { partition_index, offset },
                ));
            }
        }

        let mut failures = Failures::default();
        for (leader, partitions) in group_by(requests) {
            let topics = vec![DeleteRecordsTopic { name: name.clone(), partitions }];
            let response = cluster
                .node(leader)?
                .call(&DeleteRecordsRequest { topics, timeout_ms: TIMEOUT_MS })?;

            for partition in response.topics.iter().flat_map(|topic| &topic.partitions) {
                let is_forbidden = partition.error_code == ErrorCode::PolicyViolation.code();
                let message = is_forbidden.then_some(
                    "the topic's cleanup.policy must include delete, and it must not be mirrored",
                );
                if let Err(error) = check(
                    format_args!("{name} partition {}", partition.partition_index),
                    partition.error_code,
                    message,
                ) {
                    targets.remove(&partition.partition_index);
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
}

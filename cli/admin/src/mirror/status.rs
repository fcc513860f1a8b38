//! Prints the state, the lag and the errors of mirrors.

use millrace_cli_base::error::CliError;
use millrace_cli_base::output::{self, Output};
use millrace_mirror::protocol::{Stage, Status};
use serde_json::{Value, json};

pub(super) const FAILED_HINT: &str =
    "delete a failed topic here to copy it again, or keep it as it is with `promote --force`";
const SUMMARY: [&str; 8] =
    ["name", "state", "from", "topics", "lag", "bytes_per_second", "throttle", "error_count"];
const PARTITION: [&str; 6] = ["topic", "partition", "state", "end_offset", "lag", "error"];

/// Returns the lag of all partitions together, or `None` if a part of it is unknown.
pub(super) fn lag(status: &Status) -> Option<u64> {
    if status.partitions.is_empty() {
        return None;
    }
    let mut lags = status.partitions.iter().map(|(_, _, progress)| progress.lag);
    lags.try_fold(0, |sum: u64, lag| Some(sum.saturating_add(lag?)))
}

/// Returns the bytes copied per second, or `None` if a partition's leader has not reported.
fn rate(status: &Status) -> Option<u64> {
    let mut sum = 0_u64;
    for (_, _, progress) in &status.partitions {
        if progress.end < 0 {
            return None;
        }
        sum = sum.saturating_add(progress.rate);
    }
    Some(sum)
}

fn error_count(status: &Status) -> usize {
    let failing = status.partitions.iter().filter(|(_, _, progress)| progress.error.is_some());
    status.errors.len() + failing.count()
}

fn summary(status: &Status) -> Vec<Value> {
    let settings = &status.mirror.settings;
    vec![
        json!(status.mirror.name),
        json!(status.mirror.state),
        json!(settings.from),
        json!(settings.topics),
        json!(lag(status)),
        json!(rate(status)),
        json!((settings.throttle > 0).then_some(settings.throttle)),
        json!(error_count(status)),
    ]
}

pub(super) fn list(output: Output, mirrors: &[Status]) -> Result<(), CliError> {
    output.rows(&SUMMARY, mirrors.iter().map(summary).collect(), "there are no mirrors")
}

/// Prints one mirror, and fails if it has errors.
pub(super) fn show(output: Output, status: &Status) -> Result<(), CliError> {
    let rows = status.partitions.iter().map(|(topic, index, progress)| {
        let end = (progress.end >= 0).then_some(progress.end);
        vec![
            json!(topic),
            json!(index),
            json!(progress.stage),
            json!(end),
            json!(progress.lag),
            json!(progress.error),
        ]
    });

    if output.is_json() {
        let mut value = output::objects(&SUMMARY, vec![summary(status)])[0].take();
        let mirror = &status.mirror;
        // A count of zero is meaningful only once the groups were compared with the source's.
        let is_count_known = status.groups_copied > 0 || status.is_compared;
        for (name, field) in [
            ("exclude", json!(mirror.settings.exclude)),
            ("groups", json!(mirror.settings.groups)),
            ("replication_factor", json!(mirror.settings.replication_factor)),
            ("sync_interval_ms", json!(mirror.settings.sync_interval_ms)),
            ("source_cluster_id", json!(mirror.source_cluster_id)),
            ("groups_copied", json!(is_count_known.then_some(status.groups_copied))),
            ("groups_skipped", json!(status.groups_skipped)),
            ("waiting_for", json!(status.waiting_for)),
            ("warnings", json!(status.warnings)),
            ("errors", json!(status.errors)),
            ("partitions", output::objects(&PARTITION, rows.collect())),
        ] {
            value[name] = field;
        }
        output::json(&value)?;
    } else {
        output::line(&output::table(&SUMMARY, &[summary(status)]))?;
        output::line("")?;
        output.rows(&PARTITION, rows.collect(), "no topic is being mirrored")?;
        notes(status).iter().try_for_each(output::line)?;
    }

    let count = error_count(status);
    if count == 0 {
        return Ok(());
    }
    let error = CliError::refused(format!("mirror {} has {count} error(s)", status.mirror.name));
    let has_failed =
        status.partitions.iter().any(|(_, _, progress)| progress.stage == Stage::Failed);
    Err(if has_failed { error.hint(FAILED_HINT) } else { error })
}

/// Returns the lines below the table of partitions.
fn notes(status: &Status) -> Vec<String> {
    let mut notes = Vec::new();
    if status.groups_copied > 0 {
        notes.push(format!("groups with copied offsets: {}", status.groups_copied));
    }
    let skipped = status.groups_skipped.join(", ");
    if !skipped.is_empty() {
        notes.push(format!("groups that are in use here and keep their own offsets: {skipped}"));
    }
    if let Some(reason) = &status.waiting_for {
        notes.push(format!("the promotion waits: {reason}"));
    }

    notes.extend(status.warnings.iter().map(|warning| format!("warning: {warning}")));
    notes.extend(status.errors.iter().map(|error| format!("error: {error}")));
    notes
}

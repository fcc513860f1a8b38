//! Prints the state, the lag and the errors of mirrors.

use millrace_mirror::protocol::{Stage, Status};
use serde_json::{Value, json};

use crate::error::CliError;
use crate::output::{self, Output};

pub(super) const FAILED_HINT: &str =
    "delete a failed topic here to copy it again, or keep it as it is with `promote --force`";
const SUMMARY: [&str; 8] =
    ["name", "state", "from", "topics", "lag", "bytes_per_second", "throttle", "error_count"];
const PARTITION: [&str; 6] = ["topic", "partition", "state", "end_offset", "lag", "error"];

/// Returns the lag of all partitions together, or `None` if a part of it is unknown.
pub(super) fn lag(status: &Status) -> Option<u64> {
    let is_empty = status.partitions.is_empty();
    let mut lags = status.partitions.iter().map(|it| it.2.lag);
    lags.try_fold(0, |sum: u64, lag| Some(sum.saturating_add(lag?))).filter(|_| !is_empty)
}

/// Returns the bytes copied per second, or `None` if a partition's leader has not reported.
fn rate(status: &Status) -> Option<u64> {
    let mut all = status.partitions.iter().map(|(_, _, progress)| progress);
    all.try_fold(0, |sum: u64, it| (it.end >= 0).then(|| sum.saturating_add(it.rate)))
}

fn error_count(status: &Status) -> usize {
    status.errors.len() + status.partitions.iter().filter(|it| it.2.error.is_some()).count()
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

pub(super) fn list(output: Output, all: &[Status]) -> Result<(), CliError> {
    output.rows(&SUMMARY, all.iter().map(summary).collect(), "there are no mirrors")
}

/// Prints one mirror, and fails if it has errors.
pub(super) fn show(output: Output, status: &Status) -> Result<(), CliError> {
    let rows = status.partitions.iter().map(|(topic, index, it)| {
        let end = (it.end >= 0).then_some(it.end);
        vec![
            json!(topic),
            json!(index),
            json!(it.stage),
            json!(end),
            json!(it.lag),
            json!(it.error),
        ]
    });
    if output.is_json() {
        let (mut value, mirror) =
            (output::objects(&SUMMARY, vec![summary(status)])[0].take(), &status.mirror);
        for (name, field) in [
            ("exclude", json!(mirror.settings.exclude)),
            ("groups", json!(mirror.settings.groups)),
            ("replication_factor", json!(mirror.settings.replication_factor)),
            ("sync_interval_ms", json!(mirror.settings.sync_interval_ms)),
            ("source_cluster_id", json!(mirror.source_cluster_id)),
            (
                "groups_copied",
                json!(Some(status.groups_copied).filter(|it| *it > 0 || status.is_compared)),
            ),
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
        notes(status).try_for_each(|it| output::line(&it))?;
    }
    let error = CliError::refused(format!(
        "mirror {} has {} error(s)",
        status.mirror.name,
        error_count(status)
    ));
    match error_count(status) {
        0 => Ok(()),
        _ if status.partitions.iter().any(|it| it.2.stage == Stage::Failed) => {
            Err(error.hint(FAILED_HINT))
        }
        _ => Err(error),
    }
}

fn notes(status: &Status) -> impl Iterator<Item = String> {
    let skipped = status.groups_skipped.join(", ");
    let notes = [
        (status.groups_copied > 0)
            .then(|| format!("groups with copied offsets: {}", status.groups_copied)),
        (!skipped.is_empty())
            .then(|| format!("groups that are in use here and keep their own offsets: {skipped}")),
        status.waiting_for.as_ref().map(|it| format!("the promotion waits: {it}")),
    ];
    let warnings = status.warnings.iter().map(|it| format!("warning: {it}"));
    notes
        .into_iter()
        .flatten()
        .chain(warnings)
        .chain(status.errors.iter().map(|it| format!("error: {it}")))
}

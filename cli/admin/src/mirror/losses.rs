//! Lists what a promotion loses, and what it could not check.

use millrace_cli_base::output::grouped;
use millrace_mirror::offset_gate::STUCK_MS;
use millrace_mirror::protocol::Status;

use super::status;

/// Returns what any promotion leaves behind.
pub(super) fn of_promotion(status: &Status) -> impl Iterator<Item = String> {
    let skipped = status.groups_skipped.iter().map(|group| {
        format!("group {group} is in use here, and does not get the source's offsets")
    });
    let with_gaps = status.partitions.iter().filter(|(_, _, progress)| progress.gap > 0);
    let gaps = with_gaps.map(|(topic, index, progress)| {
        format!(
            "{topic}-{index}: the source returns no records for its last {} offsets, which count \
             as compacted",
            grouped(progress.gap)
        )
    });
    status.warnings.iter().cloned().chain(skipped).chain(gaps)
}

/// Returns what a promotion also loses if it does not wait for the source.
pub(super) fn of_forced_promotion(status: &Status) -> Vec<String> {
    let mut lines = status.errors.clone();
    for (topic, index, progress) in &status.partitions {
        let end = progress.end;
        let loss = match progress.lag {
            Some(0) => None,
            Some(lag) => Some(format!("at least {} offsets from {end} on are lost", grouped(lag))),
            None if end < 0 => {
                Some("its leader has not reported, so its loss is unknown".to_owned())
            }
            None => Some(format!(
                "the source's end is unknown; any records from offset {end} on are lost"
            )),
        };
        lines.extend(loss.map(|loss| format!("{topic}-{index}: {loss}")));
        if progress.in_transaction {
            lines.push(format!(
                "{topic}-{index}: its open transactions are aborted; if the source had just \
                 committed one, its group may skip that input"
            ));
        }
    }

    if let Some(lag @ 1..) = status::lag(status) {
        lines.push(format!("at least {} offsets were not copied", grouped(lag)));
    }
    lines.push("not checked: records, topics and group offsets that the source got since the last contact \
         are lost".to_owned());
    lines.push(format!(
        "not checked: a group skips input if it wrote the output to a topic outside this mirror, or \
         to a lagging partition that has failed or had errors for {} s",
        STUCK_MS / 1_000
    ));
    lines.push(
        "a group without copied offsets starts at its auto.offset.reset, and skips records unless \
         that is earliest"
            .to_owned(),
    );
    lines
}

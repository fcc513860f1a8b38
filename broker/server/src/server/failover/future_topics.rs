//! Checks whether the topics that do not exist yet would get a spare replica.

use millrace_config::{View, setting};
use millrace_replication::Image;
use millrace_shard::OFFSETS_TOPIC;
use millrace_share::SHARE_STATE_TOPIC;
use millrace_status::Check;
use millrace_transactions::TRANSACTION_TOPIC;

/// A smaller cluster cannot survive the loss of a node with any settings.
const NODES_MIN: i32 = 3;

/// Returns the failed checks with their summaries, for a cluster of this many brokers.
pub(super) fn check(view: &View<'_>, image: &Image, brokers: i32) -> Vec<(Check, String)> {
    let mut findings = Vec::new();
    if brokers < NODES_MIN {
        return findings;
    }

    let default_min_isr = setting!("min.insync.replicas");
    for (topic, factor, min_isr) in [
        (OFFSETS_TOPIC, setting!("offsets.topic.replication.factor"), default_min_isr),
        (
            TRANSACTION_TOPIC,
            setting!("transaction.state.log.replication.factor"),
            setting!("transaction.state.log.min.isr"),
        ),
        (
            SHARE_STATE_TOPIC,
            setting!("share.coordinator.state.topic.replication.factor"),
            setting!("share.coordinator.state.topic.min.isr"),
        ),
    ] {
        let replicas = view.int(factor).min(brokers);
        // Unless the minimum is set, only a single replica has no spare.
        let required = if view.is_set(min_isr) { view.int(min_isr) } else { 1 };
        if image.topic(topic).is_none() && replicas <= required {
            let summary = format!(
                "{topic} would have {replicas} replicas ({factor}), and {min_isr} is {required}"
            );
            findings.push((Check::InternalTopicNoSpare, summary));
        }
    }

    // `doctor` reports a single replica with a check of its own.
    let replicas = view.int(setting!("default.replication.factor"));
    let required = view.int(default_min_isr);
    if (2..=required).contains(&replicas) {
        let summary = format!(
            "default.replication.factor is {replicas}, and {default_min_isr} is {required}"
        );
        findings.push((Check::DefaultNoSpareReplica, summary));
    }
    findings
}

#[cfg(test)]
mod tests {
    use millrace_config::Statics;

    use super::*;

    #[test]
    fn a_factor_that_does_not_exceed_its_minimum_isr_is_reported_from_three_brokers() {
        let internal = Check::InternalTopicNoSpare;
        for (setting, brokers, expected) in [
            (("default.replication.factor", "3"), 3, None),
            (("default.replication.factor", "2"), 3, Some(Check::DefaultNoSpareReplica)),
            (("offsets.topic.replication.factor", "1"), 3, Some(internal)),
            (("offsets.topic.replication.factor", "1"), 2, None),
            (("transaction.state.log.min.isr", "3"), 5, Some(internal)),
        ] {
            let statics = Statics::of([("min.insync.replicas", "2"), setting]);
            let findings = check(&View::of(&statics), &Image::default(), brokers);
            assert_eq!(findings.first().map(|(check, _)| *check), expected, "{setting:?}");
        }
    }
}

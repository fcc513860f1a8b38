//! Lists on standard error what a command is about to remove for good, or that it could not check.
//!
//! The look-ups use connections of their own, and never fail the command: a topic must be deletable
//! while its leader is down, and a user may be allowed to delete what it may not describe.
//! Only the deletion of a read-only tier can be refused (`tier.rs`).

mod measure;
mod tier;

use std::sync::mpsc;
use std::time::Duration;

use millrace_cli_base::cluster::{Cluster, check_topic};
use millrace_cli_base::config::{self, Resource};
use millrace_cli_base::error::CliError;
use millrace_cli_base::offsets::{EARLIEST, LATEST, offsets};
use millrace_cli_base::output;
use millrace_cli_base::selector::{Partitions, Selector, indexes};
use millrace_net::ErrorCode;
use millrace_net::messages::metadata::MetadataResponseTopic;

use crate::{acl, group};

/// How long a command waits for its look-ups. A stalled broker must not hold it up.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(5);

/// Prints the lines that `look_up` returns, or that `subject` was not checked.
fn list(
    cluster: &Cluster,
    subject: &str,
    look_up: impl FnOnce(&mut Cluster) -> Result<Vec<String>, CliError> + Send + 'static,
) {
    let (sender, receiver) = mpsc::channel();
    let connected = cluster.connect_again();
    std::thread::spawn(move || {
        sender.send(connected.and_then(|mut cluster| look_up(&mut cluster)))
    });

    match receiver.recv_timeout(LOOKUP_TIME_MAX) {
        Ok(Ok(lines)) => lines.iter().for_each(|line| output::warn(line)),
        Ok(Err(error)) => output::warn(&format!("not checked: {subject}: {error}")),
        Err(_) => output::warn(&format!("not checked: {subject}: a broker does not respond")),
    }
}

/// Warns that `action` destroys a coordinator's state, if the topic holds such state.
pub(crate) fn warn_if_internal(topic: &str, action: &str) {
    let state = match topic {
        "__consumer_offsets" => "the committed offsets and the members of groups",
        "__transaction_state" => "the state of transactions, so open ones may never end",
        "__share_group_state" => "the progress of share groups",
        _ => return,
    };
    output::warn(&format!("{topic} is an internal topic: {action} loses {state}"));
}

/// Lists the records that the deletion of these topics removes.
pub(crate) fn list_topics(cluster: &Cluster, names: &[String]) {
    for name in names {
        warn_if_internal(name, "deleting it");
    }

    let names = names.to_vec();
    list(cluster, "the records to delete", move |cluster| {
        let mut topics = cluster.metadata(Some(&names))?.topics;
        topics.retain(|topic| topic.error_code != ErrorCode::UnknownTopicOrPartition.code());

        let lines = topics.iter().filter_map(|topic| {
            let name = topic.name.as_deref()?;
            match count_offsets(cluster, topic) {
                Ok(0) => None,
                Ok(count) => Some(format!(
                    "deleting topic {name} loses up to {} records",
                    output::grouped(count)
                )),
                Err(error) => Some(format!("not checked: the records of topic {name}: {error}")),
            }
        });
        Ok(lines.collect())
    });
}

/// Sums the offset ranges of a topic's partitions, which is an upper bound for its records.
fn count_offsets(cluster: &mut Cluster, topic: &MetadataResponseTopic) -> Result<u64, CliError> {
    check_topic(topic)?;
    let starts = offsets(cluster, topic, &indexes(topic), EARLIEST)?;
    let ends = offsets(cluster, topic, &indexes(topic), LATEST)?;

    let counts = starts.values().zip(ends.values()).map(|(start, end)| end.abs_diff(*start));
    Ok(counts.fold(0, u64::saturating_add))
}

/// Lists a group's offsets, or those for the selected partitions.
pub(crate) fn list_offsets(cluster: &Cluster, name: &str, selector: Option<Selector>) {
    let name = name.to_owned();
    list(cluster, &format!("the offsets of group {name}"), move |cluster| {
        let mut lines = Vec::new();
        for (topic, mut offsets) in group::stored_offsets(cluster, &name)? {
            if let Some(Selector { topic: selected, partitions }) = &selector {
                offsets.retain(|index, _| {
                    *selected == topic && (partitions.is_empty() || partitions.contains(index))
                });
            }
            if !offsets.is_empty() {
                lines
                    .push(format!("group {name} loses its offsets for topic {topic}: {offsets:?}"));
            }
        }
        Ok(lines)
    });
}

/// Lists a user's ACL entries, or only those that deny.
pub(crate) fn list_acls(cluster: &Cluster, user: &str, only_denying: bool) {
    let user = user.to_owned();
    list(cluster, "the ACL entries to remove", move |cluster| {
        let mut entries = acl::list(cluster, Some(&user))?;
        entries.retain(|entry| !only_denying || entry["permission"] == "deny");
        Ok(entries.iter().map(|entry| format!("this ACL entry is removed: {entry}")).collect())
    });
}

/// Lists where the replicas of partitions without a leader end, for an unclean election.
pub(crate) fn list_candidates(cluster: &Cluster, partitions: &Partitions) {
    let mut leaderless = partitions.clone();
    leaderless.retain(|_, partition| partition.leader_id < 0);
    if leaderless.is_empty() {
        return;
    }

    list(cluster, "the records that an unclean election loses", move |cluster| {
        // This loads the addresses of the brokers.
        cluster.metadata(Some(&[]))?;
        let lines = leaderless.iter().map(|(key, partition)| {
            let ends = partition.replica_nodes.iter().map(|id| {
                match measure::replica_end(cluster, *id, key) {
                    Some(end) => format!("broker {id} ends at offset {end}"),
                    None => format!("broker {id} is unavailable and may have more"),
                }
            });
            let ends = ends.collect::<Vec<_>>().join(", ");
            format!(
                "{}-{} loses the records that its new leader lacks: {ends}",
                key.topic, key.index
            )
        });
        Ok(lines.collect())
    });
}

/// Changes settings, after it has listed the records that the change deletes.
pub(crate) fn change_settings(
    cluster: &mut Cluster,
    resource: &Resource,
    set: &[(String, String)],
    unset: &[String],
) -> Result<(), CliError> {
    list_settings(cluster, resource, set, unset);
    match resource.topic_name() {
        Some(topic) if tier::is_disabled_by(set, unset) => {
            tier::disable(cluster, topic, set, unset)
        }
        Some(_) | None => config::change(cluster, resource, set, unset),
    }
}

/// Warns of the new and the reset settings that can make brokers delete records.
fn list_settings(
    cluster: &Cluster,
    resource: &Resource,
    set: &[(String, String)],
    unset: &[String],
) {
    let set = set.iter().map(|(name, value)| (name.clone(), Some(value.clone())));
    let mut changes: Vec<_> = set.chain(unset.iter().map(|name| (name.clone(), None))).collect();
    // No look-up is needed for a change that is harmless whatever the current value is.
    changes.retain(|(name, value)| setting_warning(name, None, value.as_deref()).is_some());
    if changes.is_empty() {
        return;
    }

    let resource = resource.clone();
    list(cluster, "whether the change deletes any records", move |cluster| {
        // Without the current values, each of these changes causes a warning.
        let entries = config::describe(cluster, &resource, None).unwrap_or_default();
        let keeps_all = !config::allows_deletion(&entries)
            && changes.iter().all(|(name, _)| name != config::CLEANUP_POLICY);
        changes.retain(|(name, _)| !(keeps_all && name.starts_with("retention.")));

        let lines = changes.iter().filter_map(|(name, value)| {
            let entry = entries.iter().find(|entry| entry.name == *name);
            let current = entry.and_then(|entry| entry.value.as_deref());
            let warning = setting_warning(name, current, value.as_deref())?;

            let excess = resource.topic_name().zip(value.as_deref());
            let excess =
                excess.and_then(|(topic, value)| measure::excess(cluster, topic, name, value));
            Some(match excess {
                Some(excess) => format!("{warning}; it now deletes {excess}"),
                None => format!("{warning}; their number was not checked"),
            })
        });
        Ok(lines.collect())
    });
}

/// Returns a warning if a change can delete records. `current` is `None` if it is unknown, and `new`
/// is `None` for a reset.
fn setting_warning(name: &str, current: Option<&str>, new: Option<&str>) -> Option<String> {
    let new = new.map(str::trim);
    let is_unchanged = new.is_some() && new == current;
    let limit = |value: Option<&str>| value?.parse::<u64>().ok();
    let is_raised = limit(current).zip(limit(new)).is_some_and(|(from, to)| from <= to);

    let lost = match name.trim_start_matches("log.") {
        "retention.ms" | "retention.bytes" if new != Some("-1") && !is_raised => {
            "records beyond that limit"
        }
        // The default is 0, which turns it off.
        "millrace.retention.disk.percent"
            if limit(new).is_some_and(|percent| percent > 0)
                && (!is_raised || current == Some("0")) =>
        {
            "records that take a disk beyond that limit"
        }
        "cleanup.policy" if !is_unchanged => "records that this policy does not keep",
        _ => return None,
    };

    let change = match new {
        Some(value) => format!("{name}={value}"),
        None => format!("the default {name}"),
    };
    Some(format!("{change} deletes any {lost}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resets_and_lower_limits_cause_warnings() {
        for (name, current, new, warns) in [
            ("retention.ms", Some("-1"), None, true),
            ("retention.ms", Some("-1"), Some("8"), true),
            ("retention.ms", Some("7"), Some("6"), true),
            ("retention.ms", Some("7"), Some("8"), false),
            ("retention.ms", None, Some("8"), true),
            ("retention.ms", None, Some("-1"), false),
            ("log.retention.bytes", None, None, true),
            ("cleanup.policy", Some("compact"), None, true),
            ("cleanup.policy", Some("compact"), Some("compact"), false),
            ("millrace.retention.disk.percent", Some("0"), Some("80"), true),
            ("millrace.retention.disk.percent", Some("70"), Some("80"), false),
            ("millrace.retention.disk.percent", Some("70"), Some("0"), false),
            ("segment.ms", Some("7"), None, false),
        ] {
            let warning = setting_warning(name, current, new);
            assert_eq!(warning.is_some(), warns, "{name}: {current:?} to {new:?}");
        }
    }
}

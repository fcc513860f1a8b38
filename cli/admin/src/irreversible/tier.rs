//! Disables the tiering of a topic, which deletes the records that only the tier has.
//!
//! A read-only tier is being downloaded, so its deletion must lose nothing. The controller of a
//! cluster checks every replica. This module checks the leaders, which covers a single node.

use std::iter;
use std::time::Duration;

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::config::{self, Resource};
use millrace_cli_base::error::CliError;
use millrace_cli_base::offsets::EARLIEST_LOCAL;
use millrace_cli_base::outage::retry_while;
use millrace_cli_base::output::grouped;
use millrace_net::ErrorCode;
use millrace_replication::config_key::parse_bool;
use millrace_replication::controller::tier::{COPY_DISABLE, ENABLE};

use super::{list, measure};

/// A refusal is retried for two heartbeats, because a new controller has no reports yet.
const RETRIES: usize = 4;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

fn new_value(set: &[(String, String)], setting: &str) -> Option<bool> {
    let (_, value) = set.iter().find(|(name, _)| name == setting)?;
    parse_bool(value.trim())
}

pub(super) fn is_disabled_by(set: &[(String, String)], unset: &[String]) -> bool {
    new_value(set, ENABLE) == Some(false) || unset.iter().any(|name| name == ENABLE)
}

pub(super) fn disable(
    cluster: &mut Cluster,
    topic: &str,
    set: &[(String, String)],
    unset: &[String],
) -> Result<(), CliError> {
    let resource = Resource::topic(topic);
    // A user may be allowed to change settings that it may not describe.
    let entries = config::describe(cluster, &resource, None).unwrap_or_default();
    let is_on = |name: &str| {
        entries.iter().any(|entry| entry.name == name && entry.value.as_deref() == Some("true"))
    };
    let is_read_only = new_value(set, COPY_DISABLE).unwrap_or_else(|| is_on(COPY_DISABLE));
    if !is_on(ENABLE) || !is_read_only {
        list_tiered(cluster, topic);
        return config::change(cluster, &resource, set, unset);
    }

    let attempt = || {
        check_leaders(cluster, topic)?;
        config::change(cluster, &resource, set, unset)
    };
    retry_while(iter::repeat_n(RETRY_PAUSE, RETRIES), attempt, |result| {
        let Err(error) = result else { return false };
        error.is_retriable() || error.code == Some(ErrorCode::PolicyViolation)
    })
}

fn list_tiered(cluster: &Cluster, topic: &str) {
    let topic = topic.to_owned();
    list(cluster, "the tiered records to delete", move |cluster| {
        let count = measure::offsets_before(cluster, &topic, EARLIEST_LOCAL)?;
        Ok(vec![format!(
            "deleting the tier of topic {topic} loses the {} offsets that its leaders have only there",
            grouped(count)
        )])
    });
}

fn check_leaders(cluster: &mut Cluster, topic: &str) -> Result<(), CliError> {
    let count = measure::offsets_before(cluster, topic, EARLIEST_LOCAL)?;
    if count == 0 {
        return Ok(());
    }

    let count = grouped(count);
    Err(CliError::refused(format!(
        "the leaders of topic {topic} have {count} offsets only in the tier"
    ))
    .hint("run `millrace tier download` for every log directory of every node")
    .hint(format!("to delete these records instead, also set {COPY_DISABLE}=false")))
}

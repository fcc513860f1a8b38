//! Request handlers: one file for each API or family of APIs.
//!
//! A handler responds immediately if the shard's metadata image suffices. Otherwise it parks the
//! request with a closure that completes it. It never blocks. Error codes and defaults are Kafka's;
//! `docs/PROTOCOL.md` explains the intentional differences.

pub(crate) mod acls;
pub(crate) mod add_partitions_to_txn;
pub(crate) mod admin;
pub(crate) mod alter_client_quotas;
pub(crate) mod alter_configs;
pub(crate) mod alter_partition;
mod amplification;
pub(crate) mod api_versions;
pub(crate) mod assign_replicas_to_dirs;
pub(crate) mod create_partitions;
pub(crate) mod create_topics;
pub(crate) mod delegation_tokens;
pub(crate) mod delete_records;
pub(crate) mod delete_topics;
pub(crate) mod describe_client_quotas;
pub(crate) mod describe_cluster;
pub(crate) mod describe_configs;
pub(crate) mod describe_producers;
pub(crate) mod describe_quorum;
pub(crate) mod describe_topic_partitions;
pub(crate) mod describe_transactions;
pub(crate) mod elect_leaders;
pub(crate) mod envelope;
mod failover_report;
pub(crate) mod fetch;
pub(crate) mod fetch_metadata;
pub(crate) mod fetch_snapshot;
pub(crate) mod find_coordinator;
pub(crate) mod gather;
pub(crate) mod group_admin;
pub(crate) mod group_describe;
pub(crate) mod group_members;
pub(crate) mod groups;
pub(crate) mod list_offsets;
pub(crate) mod list_transactions;
pub(crate) mod log_dirs;
mod login_report;
pub(crate) mod metadata;
mod mirror;
pub(crate) mod node_report;
pub(crate) mod nodes;
pub(crate) mod offset_commit;
pub(crate) mod offset_fetch;
pub(crate) mod produce;
pub(crate) mod quorum;
pub(crate) mod reassignments;
pub(crate) mod sasl;
pub(crate) mod scram_credentials;
pub(crate) mod share_fetch;
pub(crate) mod share_group_offsets;
pub(crate) mod share_state;
pub(crate) mod streams_heartbeat;
pub(crate) mod telemetry;
pub(crate) mod transactions;
pub(crate) mod txn_offset_commit;
pub(crate) mod unauthorized;
pub(crate) mod update_features;
pub(crate) mod write_txn_markers;

use std::collections::BTreeMap;

/// Counts how often each item occurs.
fn counts<T: Ord>(items: impl Iterator<Item = T>) -> BTreeMap<T, u32> {
    let mut counts = BTreeMap::new();
    for item in items {
        *counts.entry(item).or_default() += 1;
    }
    counts
}

/// Kafka's default error message for INVALID_REQUEST.
pub(crate) const MALFORMED: &str = "This most likely occurs because of a request being malformed by \
    the client library or the message was sent to an incompatible broker. See the broker logs for \
    more details.";

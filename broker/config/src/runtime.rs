//! The broker settings that a shard reads for requests and in periodic work, as plain values.

use millrace_balance::balancer::{self, Mode};

use super::View;
use crate::setting;

/// The effective values. A shard resolves them again when the broker's configuration changes.
#[derive(Debug)]
#[expect(missing_docs, reason = "`resolve` names the setting of each field")]
pub struct RuntimeSettings {
    pub has_consumer_protocol: bool,
    pub has_streams_protocol: bool,
    pub describe_partitions_max: i32,
    pub deletes_topics: bool,
    pub verifies_transactions: bool,
    pub coalesce_ms_max: u64,
    pub share_sessions_max: usize,
    pub telemetry_advertise: Option<String>,
    pub telemetry_bytes_max: i32,
    pub telemetry_series_max: usize,
    pub balancer: balancer::Settings,
    pub move_bytes_per_second: u64,
    pub retention_disk_percent: Option<u64>,
    /// `millrace.tier.backup.retention.ms`, if any node sets it.
    pub backup_retention_ms: Option<u64>,
    pub scrub_interval_ms: u64,
    pub scrub_bytes_per_second: u64,
    pub group_metrics_interval_ms: u64,
    pub group_metrics_max: u64,
    pub dead_letter_prefix: String,
    pub creates_dead_letter_topics: bool,
    pub drained_nodes: Vec<String>,
}

fn balancer_settings(view: &View<'_>) -> balancer::Settings {
    let mode = match view.text(setting!("millrace.balancer.mode")).as_deref() {
        Some("off") => Mode::Off,
        Some("on") => Mode::On,
        Some(_) | None => Mode::Report,
    };
    balancer::Settings {
        mode,
        interval_ms: view.unsigned(setting!("millrace.balancer.interval.ms")),
        down_timeout_ms: view.unsigned(setting!("millrace.balancer.down.timeout.ms")),
        bytes_per_second: view.unsigned(setting!("millrace.balancer.bytes.per.second")),
    }
}

impl RuntimeSettings {
    /// Reads the settings.
    pub fn resolve(view: &View<'_>) -> Self {
        let protocols = view.list(setting!("group.coordinator.rebalance.protocols"));
        let has_protocol =
            |name| protocols.iter().any(|protocol| protocol.eq_ignore_ascii_case(name));
        let backup_retention = setting!("millrace.tier.backup.retention.ms");

        Self {
            has_consumer_protocol: has_protocol("consumer"),
            has_streams_protocol: has_protocol("streams"),
            describe_partitions_max: view.int(setting!("max.request.partition.size.limit")),
            deletes_topics: view.flag(setting!("delete.topic.enable")),
            verifies_transactions: view.flag(setting!("transaction.partition.verification.enable")),
            coalesce_ms_max: view.unsigned(setting!("millrace.coalesce.max.ms")),
            share_sessions_max: usize::try_from(
                view.number(setting!("group.share.max.share.sessions")),
            )
            .unwrap_or(0),
            telemetry_advertise: view.text(setting!("millrace.telemetry.advertise")),
            telemetry_bytes_max: view.int(setting!("telemetry.max.bytes")),
            telemetry_series_max: view.int(setting!("millrace.telemetry.series.max")) as usize,
            balancer: balancer_settings(view),
            move_bytes_per_second: view
                .unsigned(setting!("replica.alter.log.dirs.io.max.bytes.per.second")),
            retention_disk_percent: Some(
                view.unsigned(setting!("millrace.retention.disk.percent")),
            )
            .filter(|percent| *percent > 0),
            backup_retention_ms: view
                .is_set(backup_retention)
                .then(|| view.unsigned(backup_retention)),
            scrub_interval_ms: view.number(setting!("millrace.scrub.interval.ms")).unsigned_abs(),
            scrub_bytes_per_second: view
                .number(setting!("millrace.scrub.bytes.per.second"))
                .unsigned_abs(),
            group_metrics_interval_ms: view
                .unsigned(setting!("millrace.group.metrics.interval.ms")),
            group_metrics_max: view.unsigned(setting!("millrace.group.metrics.max")),
            dead_letter_prefix: view
                .text(setting!("errors.deadletterqueue.topic.name.prefix"))
                .unwrap_or_default(),
            creates_dead_letter_topics: view
                .flag(setting!("errors.deadletterqueue.auto.create.topics.enable")),
            drained_nodes: view.list(setting!("millrace.drained.nodes")),
        }
    }
}

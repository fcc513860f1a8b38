//! Translates a workload of the OpenMessaging Benchmark to flags, and warns of each approximation.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde::Deserialize;

use crate::commands::PlanArgs;
use crate::warn;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Workload {
    name: Option<String>,
    topics: u32,
    partitions_per_topic: u32,
    producers_per_topic: u32,
    subscriptions_per_topic: u32,
    consumer_per_subscription: u32,
    producer_rate: f64,
    message_size: u32,
    payload_file: Option<PathBuf>,
    #[serde(default)]
    use_randomized_payloads: bool,
    #[serde(default)]
    random_bytes_ratio: f64,
    #[serde(default)]
    randomized_payload_pool_size: u32,
    key_distributor: Option<KeyDistributor>,
    #[serde(default, rename = "consumerBacklogSizeGB")]
    backlog_gb: f64,
    warmup_duration_minutes: Option<f64>,
    test_duration_minutes: f64,
    #[serde(flatten)]
    unsupported: BTreeMap<String, serde_norway::Value>,
}

#[derive(Clone, Copy, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum KeyDistributor {
    NoKey,
    KeyRoundRobin,
    RandomNano,
}

/// Returns the flags for the workload in `text`, whose file is in `directory`.
pub(super) fn flags(text: &str, directory: &Path, overrides: &PlanArgs) -> Result<Vec<String>> {
    let workload: Workload = serde_norway::from_str(text)?;
    for key in workload.unsupported.keys() {
        warn(&format!("{key} is not supported and is ignored"));
    }

    let total = |per_topic: u32| u64::from(per_topic) * u64::from(workload.topics);
    let groups = workload.subscriptions_per_topic;
    let consumers = if groups == 0 { 0 } else { total(workload.consumer_per_subscription) };
    let mut flags = vec![
        format!("--topics={}", workload.topics),
        format!("--partitions={}", total(workload.partitions_per_topic)),
        format!("--producers={}", total(workload.producers_per_topic)),
        format!("--groups={}", groups.max(1)),
        format!("--consumers={consumers}"),
        format!("--record-size={}", workload.message_size),
    ];
    if overrides.payload_file.is_none() && overrides.content.is_none() {
        flags.push(format!("--content={}", workload.content(directory)));
    }
    flags.extend(workload.name.iter().map(|name| format!("--name={name}")));

    if workload.key_distributor.is_some_and(|keys| keys != KeyDistributor::NoKey) {
        // Every key distributor becomes 10,000 keys without skew.
        flags.push("--keys=10000:0".to_owned());
    }
    if workload.producer_rate == 0.0 {
        warn(
            "producerRate 0 runs unthrottled, except in `max`, which searches for the highest rate",
        );
        flags.push("--rate=max".to_owned());
    } else {
        flags.push(format!("--rate={}", workload.producer_rate));
    }

    if workload.backlog_gb > 0.0 && (overrides.duration.is_some() || overrides.rate.is_some()) {
        warn("--duration and --rate change the backlog, so it differs from consumerBacklogSizeGB");
    }
    flags.extend(workload.timing()?);
    Ok(flags)
}

impl Workload {
    /// Returns the value of `--content`. The workload's file is in `directory`.
    fn content(&self, directory: &Path) -> String {
        if self.use_randomized_payloads {
            let count = self.randomized_payload_pool_size.max(1);
            return format!("random:{}:{count}", self.random_bytes_ratio);
        }
        let Some(file) = &self.payload_file else { return "random".to_owned() };

        // The path is relative to the benchmark's root, which is above its `workloads` directory.
        let directory = std::path::absolute(directory.join(".")).unwrap_or_default();
        let mut candidates = vec![file.clone()];
        candidates.extend(directory.ancestors().map(|root| root.join(file)));
        if let Some(path) = candidates.iter().find(|path| path.is_file()) {
            return format!("whole:{}", path.display());
        }
        warn(&format!("payloadFile {} was not found, so records are random bytes", file.display()));
        "random".to_owned()
    }

    /// Returns the flags for the warm-up, the duration and any backlog.
    fn timing(&self) -> Result<Vec<String>> {
        let mut warmup_s = self.warmup_duration_minutes.unwrap_or(1.0) * 60.0;
        let mut duration_s = self.test_duration_minutes * 60.0;
        let mut flags = Vec::new();

        // The consumers start late, once the backlog has built up. That time extends the run.
        if self.backlog_gb > 0.0 {
            let bytes_per_s = self.producer_rate * f64::from(self.message_size);
            ensure!(
                bytes_per_s > 0.0 && self.subscriptions_per_topic == 1,
                "consumerBacklogSizeGB needs a producerRate and one subscription per topic"
            );
            let fill_s = (self.backlog_gb * f64::from(1 << 30) / bytes_per_s).ceil();
            duration_s += fill_s;
            // The backlog builds up from the first record, and must not drain during the warm-up.
            warmup_s = warmup_s.min(fill_s);
            flags.push(format!("--late={}", fill_s / (warmup_s + duration_s)));
        }

        flags.extend([format!("--warmup={warmup_s}"), format!("--duration={duration_s}")]);
        Ok(flags)
    }
}

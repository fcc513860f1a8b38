//! What an acknowledgement promises in a run.
//!
//! Figures are comparable only under the same promise. Millrace's default waits for an fsync if a
//! partition has one replica, and Kafka's does not, so a temporary topic gets Kafka's contract unless
//! the workload or the cluster has chosen one.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use millrace_client::error_name;
use millrace_net::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult,
};
use millrace_net::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use millrace_net::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use serde::{Deserialize, Serialize};

use super::broker::{Broker, PARTITIONS_MAX};

/// The setting that selects Millrace's contract.
pub(crate) const DURABILITY: &str = "millrace.durability";
/// The contract in which no acknowledgement waits for an fsync.
pub(crate) const PAGE_CACHE: &str = "page-cache";
const AUTO: &str = "auto";
const GROUP_COMMIT: &str = "group-commit";
const FLUSH_MESSAGES: &str = "flush.messages";
const FLUSH_MS: &str = "flush.ms";

/// The resource type of a topic, the source of a built-in default, and the operation that sets a
/// value, as the configuration APIs number them.
const RESOURCE_TOPIC: i8 = 2;
const SOURCE_DEFAULT: i8 = 5;
const OPERATION_SET: i8 = 0;

/// A broker learns of a new topic or setting only after the controller has responded.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The durability contract and the replication factor of a run's topics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contract {
    /// The value of `millrace.durability` that gives the same guarantee.
    pub durability: String,
    /// The number of replicas of a partition.
    pub replicas: usize,
}

impl fmt::Display for Contract {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.replicas == 1 { "" } else { "s" };
        write!(f, "{} with {} replica{plural}", self.durability, self.replicas)
    }
}

/// Returns the contract of the topics, unless the broker does not describe it.
///
/// Temporary topics that have Millrace's built-in default get `page-cache` first. Any other topic
/// outlasts the run, so it keeps its contract.
pub(super) fn establish(
    broker: &mut Broker,
    names: &[String],
    are_temporary: bool,
) -> Option<Contract> {
    let name = names.last()?;
    let mut settings = describe(broker, name).ok()?;

    // If the broker refuses the change, the report names the contract that has stayed.
    if are_temporary && has_built_in_auto(&settings) && set_page_cache(broker, names).is_ok() {
        let started = Instant::now();
        while has_built_in_auto(&settings) && started.elapsed() < PROPAGATION_TIMEOUT {
            std::thread::sleep(POLL_INTERVAL);
            settings = describe(broker, name).ok()?;
        }
    }

    let durability = durability_of(&settings)?.to_owned();
    Some(Contract { durability, replicas: replicas(broker, name).ok()? })
}

fn has_built_in_auto(settings: &[DescribeConfigsResourceResult]) -> bool {
    let is_default = |entry: &DescribeConfigsResourceResult| {
        entry.name == DURABILITY && entry.config_source == SOURCE_DEFAULT
    };
    durability_of(settings) == Some(AUTO) && settings.iter().any(is_default)
}

/// Returns `None` for a broker that has neither Millrace's nor Kafka's settings, because it may fsync
/// by rules of its own.
fn durability_of(settings: &[DescribeConfigsResourceResult]) -> Option<&str> {
    let value = |name: &str| settings.iter().find(|entry| entry.name == name)?.value.as_deref();
    let configured = value(DURABILITY).or_else(|| value(FLUSH_MESSAGES).map(|_| PAGE_CACHE))?;

    let flushes_always = value(FLUSH_MESSAGES) == Some("1") || value(FLUSH_MS) == Some("0");
    if flushes_always && [PAGE_CACHE, AUTO].contains(&configured) {
        return Some(GROUP_COMMIT);
    }
    Some(configured)
}

fn describe(broker: &mut Broker, name: &str) -> Result<Vec<DescribeConfigsResourceResult>> {
    let resource = DescribeConfigsResource {
        resource_type: RESOURCE_TOPIC,
        resource_name: name.to_owned(),
        configuration_keys: Some([DURABILITY, FLUSH_MESSAGES, FLUSH_MS].map(str::to_owned).into()),
    };
    let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };

    let response = broker.call(&request, i16::MAX)?;
    let result = response.results.into_iter().next().context("the response has no result")?;
    ensure!(
        result.error_code == 0,
        "cannot describe topic {name}: {}",
        error_name(result.error_code)
    );
    Ok(result.configs)
}

fn set_page_cache(broker: &mut Broker, names: &[String]) -> Result<()> {
    let resource = |name: &String| AlterConfigsResource {
        resource_type: RESOURCE_TOPIC,
        resource_name: name.clone(),
        configs: vec![AlterableConfig {
            name: DURABILITY.to_owned(),
            config_operation: OPERATION_SET,
            value: Some(PAGE_CACHE.to_owned()),
        }],
    };

    for names in names.chunks(PARTITIONS_MAX as usize) {
        let request = IncrementalAlterConfigsRequest {
            resources: names.iter().map(resource).collect(),
            ..Default::default()
        };
        for result in broker.call(&request, i16::MAX)?.responses {
            ensure!(
                result.error_code == 0,
                "cannot set the contract: {}",
                error_name(result.error_code)
            );
        }
    }
    Ok(())
}

fn replicas(broker: &mut Broker, name: &str) -> Result<usize> {
    let topic = MetadataRequestTopic { name: Some(name.to_owned()), ..Default::default() };
    let request = MetadataRequest {
        topics: Some(vec![topic]),
        allow_auto_topic_creation: false,
        ..Default::default()
    };

    let response = broker.call(&request, 9)?;
    let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
    let counts = partitions.map(|partition| partition.replica_nodes.len());
    counts.max().context("the topic has no partitions")
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEVER: &str = "9223372036854775807";

    fn defaults(pairs: &[(&str, &str)]) -> Vec<DescribeConfigsResourceResult> {
        let entry = |(name, value): &(&str, &str)| DescribeConfigsResourceResult {
            name: (*name).to_owned(),
            value: Some((*value).to_owned()),
            config_source: SOURCE_DEFAULT,
            ..Default::default()
        };
        pairs.iter().map(entry).collect()
    }

    #[test]
    fn the_settings_of_millrace_and_of_kafka_give_the_contract() {
        let check = |pairs: &[(&str, &str)], expected: Option<&str>| {
            assert_eq!(durability_of(&defaults(pairs)), expected, "{pairs:?}");
        };

        check(&[(FLUSH_MESSAGES, NEVER)], Some(PAGE_CACHE));
        check(&[(FLUSH_MESSAGES, "1")], Some(GROUP_COMMIT));
        check(&[(DURABILITY, AUTO), (FLUSH_MESSAGES, NEVER)], Some(AUTO));
        check(&[(DURABILITY, PAGE_CACHE), (FLUSH_MS, "0")], Some(GROUP_COMMIT));
        check(&[(DURABILITY, "every-batch"), (FLUSH_MESSAGES, "1")], Some("every-batch"));
        check(&[(FLUSH_MS, "100")], None);
    }

    #[test]
    fn only_the_built_in_default_is_replaced() {
        let mut settings = defaults(&[(DURABILITY, AUTO)]);
        assert!(has_built_in_auto(&settings));

        settings[0].config_source = 1;
        assert!(!has_built_in_auto(&settings));
        assert!(!has_built_in_auto(&defaults(&[(DURABILITY, PAGE_CACHE)])));
    }
}

//! Masks the values that may differ between two correct responses, using rules on field names.

use serde_json::{Value, json};

enum Rule {
    /// The value is ignored.
    Hide,
    /// Only whether the value is null is compared.
    Presence,
    /// Zero and negative values are compared exactly, and all positive values are equal.
    Sign,
    /// Negative values are compared exactly, and all others are equal.
    NotNegative,
    /// Timestamps later than those that the cases write come from the broker's clock, and are
    /// equal.
    Clock,
    /// Only whether the text is empty is compared.
    Text,
    /// Only whether the UUID is zero is compared.
    Uuid,
}

/// The name of the throttle time field.
const WAIT: &str = "ThrottleTimeMs";

/// The attributes of a batch that ends a transaction.
const MARKER: i64 = 0x30;

/// Field name, API (`*`: any) and rule. Every other field is compared exactly.
const RULES: &[(&str, &str, Rule)] = &[
    (WAIT, "*", Rule::Hide),
    // The broker's address differs between runs.
    ("Host", "*", Rule::Hide),
    ("Port", "*", Rule::Hide),
    ("ClusterId", "*", Rule::Text),
    ("Documentation", "DescribeConfigs", Rule::Presence),
    ("TopicId", "*", Rule::Uuid),
    ("LogAppendTimeMs", "Produce", Rule::Sign),
    ("Timestamp", "ListOffsets", Rule::Clock),
    ("ProducerId", "InitProducerId", Rule::NotNegative),
    ("SessionId", "Fetch", Rule::Sign),
    ("LogDir", "DescribeLogDirs", Rule::Hide),
    ("TotalBytes", "DescribeLogDirs", Rule::Sign),
    ("UsableBytes", "DescribeLogDirs", Rule::Sign),
    ("LastTimestamp", "DescribeProducers", Rule::Sign),
    ("TransactionStartTimeMs", "DescribeTransactions", Rule::Sign),
    ("LeaderEpoch", "DescribeQuorum", Rule::Sign),
    ("HighWatermark", "DescribeQuorum", Rule::Sign),
    ("LogEndOffset", "DescribeQuorum", Rule::Sign),
    ("LastFetchTimestamp", "DescribeQuorum", Rule::Sign),
    ("LastCaughtUpTimestamp", "DescribeQuorum", Rule::Sign),
    ("ReplicaDirectoryId", "DescribeQuorum", Rule::Uuid),
    // The coordinator generates these IDs.
    ("MemberId", "*", Rule::Text),
    ("Leader", "JoinGroup", Rule::Text),
    ("FinalizedFeaturesEpoch", "ApiVersions", Rule::Sign),
];

/// Arrays whose order means nothing: Kafka fills them from hash maps.
const UNORDERED: &[(&str, &str)] = &[
    ("Topics", "*"),
    ("Responses", "Produce"),
    // Kafka answers topics that it does not know last.
    ("Responses", "Fetch"),
    ("Responses", "DeleteTopics"),
    ("Responses", "AlterConfigs"),
    ("Responses", "IncrementalAlterConfigs"),
    ("Results", "*"),
    ("Configs", "*"),
    ("Partitions", "*"),
    ("PartitionResult", "*"),
    ("ReplicaElectionResults", "*"),
    ("ConfigResources", "*"),
    ("UnknownStateFilters", "*"),
    ("PartitionResponses", "*"),
    ("ApiKeys", "*"),
    ("SupportedFeatures", "*"),
    ("FinalizedFeatures", "*"),
    ("Groups", "*"),
    ("Members", "*"),
    ("Entries", "*"),
    ("TransactionStates", "*"),
    ("TopicResults", "*"),
    ("ResultsByPartition", "*"),
    ("ResultsByTopicV3AndBelow", "*"),
    ("Entity", "*"),
    ("Values", "DescribeClientQuotas"),
];

/// The fields that name a topic, used to filter responses to the case's own topics.
const NAMES: &[&str] = &["Name", "TopicName", "Topic", "GroupId", "ResourceName"];

/// The broker settings that depend on the run, such as addresses, directories and sizes.
const OF_THE_RUN: &[&str] = &[
    "advertised.listeners",
    "broker.id",
    "controller.listener.names",
    "controller.quorum.voters",
    "group.initial.rebalance.delay.ms",
    "inter.broker.listener.name",
    "listener.security.protocol.map",
    "listeners",
    "log.dir",
    "log.dirs",
    "node.id",
    "offsets.topic.num.partitions",
    "offsets.topic.replication.factor",
    "process.roles",
    "share.coordinator.state.topic.min.isr",
    "share.coordinator.state.topic.replication.factor",
    "transaction.state.log.min.isr",
    "transaction.state.log.num.partitions",
    "transaction.state.log.replication.factor",
];

/// A case's options for masking its responses.
#[derive(Clone, Copy, Debug)]
pub struct Wanted<'a> {
    /// The topic prefix of the run, which is replaced by `%T`.
    pub prefix: &'a str,
    /// Whether to remove the entries of other cases' topics.
    pub only_own: bool,
    /// Whether to keep the fact that a response has a throttle time.
    pub reports_waits: bool,
}

/// Returns `reply` with the masking rules for `api` applied.
pub fn masked(api: &str, reply: &Value, wanted: Wanted<'_>) -> Value {
    let mut value = reply.clone();
    mask(api, &mut value, wanted);
    value
}

fn mask(api: &str, value: &mut Value, wanted: Wanted<'_>) {
    let Wanted { prefix, only_own, reports_waits } = wanted;
    match value {
        Value::String(text) if text.contains(prefix) => *text = text.replace(prefix, "%T"),
        Value::String(text) if text.contains(&in_hex(prefix)) => {
            // The name is embedded in opaque bytes, after its length.
            let parts: Vec<&str> = text.split(&in_hex(prefix)).collect();
            let last = parts.len() - 1;
            let cut = |(at, part): (usize, &&str)| {
                let end = if at < last { part.len().saturating_sub(4) } else { part.len() };
                part[..end].to_owned()
            };
            let parts: Vec<String> = parts.iter().enumerate().map(cut).collect();
            *text = parts.join("$%T$");
        }
        Value::Array(list) => {
            for item in list {
                mask(api, item, wanted);
            }
        }
        Value::Object(object) => {
            let of_the_run = api == "DescribeConfigs"
                && OF_THE_RUN.iter().any(|name| object.get("Name") == Some(&json!(name)));
            // The broker writes transaction markers, so their timestamps come from its clock.
            let is_marker = object.get("attributes").and_then(Value::as_i64) == Some(MARKER);
            for (name, item) in object.iter_mut() {
                if is_marker && name.ends_with("_timestamp") {
                    apply(&Rule::Clock, item);
                    continue;
                }
                if of_the_run && ["Value", "ConfigSource", "Synonyms"].contains(&name.as_str()) {
                    *item = json!("<any>");
                    continue;
                }
                if reports_waits && name == WAIT {
                    apply(&Rule::Sign, item);
                    continue;
                }
                if let Some(rule) = rule_of(api, name) {
                    apply(rule, item);
                    continue;
                }
                mask(api, item, wanted);
                let Value::Array(list) = item else { continue };
                if name == "Records" {
                    // Kafka truncates the last batch at the size limit, and clients drop partial
                    // batches.
                    list.retain(|batch| batch.get("partial").is_none());
                }
                if name == "Configs" {
                    list.retain(|config| config["Name"] != crate::broker::RETENTION_DELAY);
                }
                if only_own && list.iter().any(is_own) {
                    list.retain(is_own);
                } else if only_own {
                    list.retain(|entry| !is_of_another_case(entry));
                }
                if holds(UNORDERED, api, name) {
                    list.sort_by_cached_key(Value::to_string);
                }
            }
        }
        _ => {}
    }
}

fn in_hex(text: &str) -> String {
    crate::codec::to_hex(text.as_bytes())
}

fn is_own(entry: &Value) -> bool {
    NAMES.iter().any(|name| entry[*name].as_str().is_some_and(|text| text.contains("%T")))
}

/// Returns whether an entry's name has the prefix format of `check::run_name`.
fn is_of_another_case(entry: &Value) -> bool {
    let digits = |text: &str| text.bytes().take_while(u8::is_ascii_hexdigit).count();
    let is_prefix = |text: &str| text.strip_prefix("run").is_some_and(|rest| digits(rest) == 10);
    NAMES.iter().any(|name| entry[*name].as_str().is_some_and(is_prefix))
}

fn holds(table: &[(&str, &str)], api: &str, name: &str) -> bool {
    table.iter().any(|(field, of)| *field == name && (*of == "*" || *of == api))
}

fn rule_of(api: &str, name: &str) -> Option<&'static Rule> {
    RULES
        .iter()
        .find(|(field, of, _)| *field == name && (*of == "*" || *of == api))
        .map(|(_, _, rule)| rule)
}

fn apply(rule: &Rule, value: &mut Value) {
    let number = value.as_i64().unwrap_or(0);
    let replacement = match rule {
        Rule::Hide => "<any>",
        Rule::Presence if !value.is_null() => "<present>",
        Rule::Sign if number > 0 => "<positive>",
        Rule::NotNegative if value.is_number() && number >= 0 => "<not negative>",
        Rule::Clock if (1_750_000_000_000..8_000_000_000_000).contains(&number) => "<now>",
        Rule::Text if value.as_str().is_some_and(|text| !text.is_empty()) => "<text>",
        Rule::Uuid if value.as_str().is_some_and(|text| !text.trim_matches('0').is_empty()) => {
            "<uuid>"
        }
        Rule::Presence | Rule::Sign | Rule::NotNegative | Rule::Clock | Rule::Text | Rule::Uuid => {
            return;
        }
    };
    *value = json!(replacement);
}

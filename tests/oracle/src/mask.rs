//! Masks the values that may differ between two correct responses, using rules on field names.

use serde_json::{Map, Value, json};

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
const THROTTLE_TIME: &str = "ThrottleTimeMs";

/// The attributes of a batch that ends a transaction.
const MARKER: i64 = 0x30;

/// Field name, API (`*`: any) and rule. Every other field is compared exactly.
const RULES: &[(&str, &str, Rule)] = &[
    (THROTTLE_TIME, "*", Rule::Hide),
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
    // Kafka lists unknown topics last.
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
const RUN_SPECIFIC_SETTINGS: &[&str] = &[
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
pub struct MaskOptions<'a> {
    /// The topic prefix of the run, which is replaced by `%T`.
    pub prefix: &'a str,
    /// Whether to remove the entries of other cases' topics.
    pub only_own: bool,
    /// Whether to keep the fact that a response has a throttle time.
    pub records_throttling: bool,
}

/// Returns `reply` with the masking rules for `api` applied.
pub fn masked(api: &str, reply: &Value, options: MaskOptions<'_>) -> Value {
    let mut value = reply.clone();
    mask(api, &mut value, options);
    value
}

/// Recursively replaces the values that differ between runs, such as the case's name prefix.
fn mask(api: &str, value: &mut Value, options: MaskOptions<'_>) {
    let prefix = options.prefix;
    match value {
        Value::String(text) if text.contains(prefix) => *text = text.replace(prefix, "%T"),
        Value::String(text) if text.contains(&in_hex(prefix)) => {
            *text = mask_hex_prefix(text, &in_hex(prefix));
        }
        Value::Array(list) => {
            for item in list {
                mask(api, item, options);
            }
        }
        Value::Object(object) => mask_object(api, object, options),
        _ => {}
    }
}

/// Replaces the topic prefix in opaque bytes, along with the name's 16-bit length before it.
fn mask_hex_prefix(hex: &str, hex_prefix: &str) -> String {
    let mut masked = String::new();
    let mut rest = hex;
    while let Some((before, after)) = rest.split_once(hex_prefix) {
        masked.push_str(&before[..before.len().saturating_sub(4)]);
        masked.push_str("$%T$");
        rest = after;
    }
    masked + rest
}

/// Replaces each field that has a rule with its placeholder, and descends into the others.
fn mask_object(api: &str, object: &mut Map<String, Value>, options: MaskOptions<'_>) {
    let is_run_specific = api == "DescribeConfigs"
        && RUN_SPECIFIC_SETTINGS.iter().any(|name| object.get("Name") == Some(&json!(name)));
    // The broker writes transaction markers, so their timestamps come from its clock.
    let is_marker = object.get("attributes").and_then(Value::as_i64) == Some(MARKER);

    for (name, value) in object {
        if is_marker && name.ends_with("_timestamp") {
            apply(&Rule::Clock, value);
        } else if is_run_specific && ["Value", "ConfigSource", "Synonyms"].contains(&name.as_str())
        {
            apply(&Rule::Hide, value);
        } else if options.records_throttling && name == THROTTLE_TIME {
            apply(&Rule::Sign, value);
        } else if let Some(rule) = rule_of(api, name) {
            apply(rule, value);
        } else {
            mask(api, value, options);
            if let Value::Array(list) = value {
                normalize_list(api, name, list, options);
            }
        }
    }
}

/// Removes the entries of the field `name` that are not compared, and sorts an unordered list.
fn normalize_list(api: &str, name: &str, list: &mut Vec<Value>, options: MaskOptions<'_>) {
    if name == "Records" {
        // Kafka truncates the last batch at the size limit, and clients drop partial batches.
        list.retain(|batch| batch.get("partial").is_none());
    }
    if name == "Configs" {
        // Only the checked broker has this setting. See `check::SETTINGS`.
        list.retain(|config| config["Name"] != "log.initial.task.delay.ms");
    }

    if options.only_own {
        // A list without any entry of this case may hold something else, such as partitions. It
        // loses only the entries that clearly belong to another case.
        if list.iter().any(is_own) {
            list.retain(is_own);
        } else {
            list.retain(|entry| !is_of_another_case(entry));
        }
    }

    if is_unordered(api, name) {
        list.sort_by_cached_key(Value::to_string);
    }
}

fn in_hex(text: &str) -> String {
    crate::codec::to_hex(text.as_bytes())
}

/// Returns whether a masked entry names a topic or a group of this case.
fn is_own(entry: &Value) -> bool {
    NAMES.iter().any(|name| entry[*name].as_str().is_some_and(|text| text.contains("%T")))
}

/// Returns whether an entry's name has the prefix format of `check::run_name`.
fn is_of_another_case(entry: &Value) -> bool {
    let digits = |text: &str| text.bytes().take_while(u8::is_ascii_hexdigit).count();
    let is_prefix = |text: &str| text.strip_prefix("run").is_some_and(|rest| digits(rest) == 10);
    NAMES.iter().any(|name| entry[*name].as_str().is_some_and(is_prefix))
}

fn is_unordered(api: &str, name: &str) -> bool {
    UNORDERED.iter().any(|(field, scope)| *field == name && (*scope == "*" || *scope == api))
}

fn rule_of(api: &str, name: &str) -> Option<&'static Rule> {
    RULES
        .iter()
        .find(|(field, scope, _)| *field == name && (*scope == "*" || *scope == api))
        .map(|(_, _, rule)| rule)
}

/// Replaces `value` with a placeholder if the rule covers it. The range for `Clock` lies between
/// the past and the far-future timestamps that the cases write.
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

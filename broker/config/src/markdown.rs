//! Generates `docs/CONFIG.md`. A test checks that the file is up to date.

use std::fmt::Write;

use millrace_replication::config_key::{ConfigKey, ConfigKind, Rule, Status, UpdateMode};

use super::tables::{BROKER, CLIENT_METRICS, GROUP, TOPIC, group_synonym, topic_synonym};

const HEAD: &str = "# Configuration

Start with the [settings that matter most](guide/production.md#checklist).

This file is generated from the tables in `broker/config/src/tables/`, and a test fails if it is out of date.
To regenerate it, run `BLESS=1 cargo test --workspace --lib config_md`.

## Where values come from

Later sources override earlier ones: built-in defaults, the properties file (`--config FILE`), environment
variables, and flags (`--set key=value` and the named flags). At run time these are overridden by the cluster-wide
dynamic configuration, then by a broker's own dynamic configuration, then by a topic's overrides.

- The file uses Java properties syntax, in UTF-8 or ISO-8859-1. With a byte-order mark, it is UTF-8 or UTF-16.
  The `server.properties` of an Apache Kafka KRaft node works unchanged.
- Environment variables are named as in Kafka's container image: `KAFKA_` and the name in upper
  case, with `_` for `.`, `__` for `_` and `___` for `-`. Both `KAFKA_LOG_RETENTION_HOURS` and
  `KAFKA_CFG_LOG_RETENTION_HOURS` set `log.retention.hours`, and `MILLRACE_SHARDS` sets
  `millrace.shards`. `CLUSTER_ID`, `KAFKA_CLUSTER_ID` or `KAFKA_KRAFT_CLUSTER_ID` sets the cluster ID.
  `-Djava.security.auth.login.config=FILE` in `KAFKA_OPTS` names a JAAS file, whose section
  `LISTENER.KafkaServer` or `KafkaServer` applies to a listener without its own `sasl.jaas.config`.
- An invalid value is an error, and so are some [unknown names](#unknown-names).
  `millrace --check-config` [reports both without starting](CLI.md#check-a-configuration).
- Durations and sizes may have [units](CLI.md#durations-and-sizes), as in `log.retention.ms=7d`. Apache Kafka refuses such a file.
- As in Kafka, the prefix `listener.name.NAME.` applies a setting to one listener. It works for the `ssl.` and `sasl.`
  settings, `max.connections` and `max.connection.creation.rate`.

## Default listener and directory

Without `listeners`, the broker listens on port 9092 of `127.0.0.1` and `::1`. Without `log.dirs`, it stores its data in
`./data`. A file changes only what it names, with these exceptions, for which the broker logs a warning:

| Configuration | Listener | Directory |
| --- | --- | --- |
| The file of a Kafka node, which has `process.roles` or `zookeeper.connect` | All interfaces | `/tmp/kafka-logs`, unless only `./data` holds data |
| Any file, if `/tmp/kafka-logs` holds data | | `/tmp/kafka-logs` |
| A file with `advertised.listeners`, or any file in the container image | All interfaces | |

Variables that set the node's ID, roles or advertised listeners also open all interfaces.

## Unknown names

| Name | Result |
| --- | --- |
| Any unknown name in `--set`, and any unknown `millrace.*` name in the file | The broker does not start. |
| A near miss of a known name: one or two wrong characters, other punctuation, or another unit of time. In the file, also a lost word or `=`. | The broker does not start, and suggests the name. |
| Any other name, such as a setting of a vendor or of an older Kafka | The broker logs a warning and ignores it. |

A variable with a short name, such as `KAFKA_NODE_IP`, or with a final digit is never taken for a near miss.

An unknown name may be a line of a pasted key, so messages give only its line number or its variable, and DescribeConfigs omits it.
The broker also does not start if an ordinary value holds a private key, a login module or the line of a secret setting.

## Variables of Kafka's image

As in the images of Apache Kafka and Confluent, these variables name files in `/etc/kafka/secrets`:

| Variable | The file is |
| --- | --- |
| `KAFKA_SSL_KEYSTORE_FILENAME`, `KAFKA_SSL_TRUSTSTORE_FILENAME` | The store |
| `KAFKA_SSL_KEYSTORE_CREDENTIALS`, `KAFKA_SSL_KEY_CREDENTIALS`, `KAFKA_SSL_TRUSTSTORE_CREDENTIALS` | The password |

If the name of an advertised listener ends in `SSL`, the variables override the `ssl.` settings, and a missing file is an error.
For the truststore, that also needs `ssl.client.auth`. Otherwise they supply only missing settings.

`KAFKA_ADVERTISED_LISTENERS` without `listeners` binds the same ports on all interfaces. A single `PLAINTEXT` listener stays at
port 9092 unless `process.roles` or `zookeeper.connect` is set, so that a container can publish it at another port.

With the image's own file and without `CLUSTER_ID`, new controllers take the fixed cluster ID of Kafka's image. Set your own in
production, so that nodes of two clusters cannot join each other.

## Restated defaults

Kafka's default value counts as not set for the timeouts that Millrace [shortens](CLUSTER.md#slow-and-silent-nodes), the sizes of
[fetches](CLUSTER.md#distant-nodes-and-thin-links) and [socket buffers](OVERLOAD.md#socket-buffers), the listen backlog, and the segments of a
[compressed topic](COMPRESSION.md). If another value turns such a feature off, the log and `--check-config` report it.

## Config providers

With `config.providers=NAME`, a reference `${NAME:PATH:KEY}` in any value is resolved by one of Kafka's config providers.
`config.providers.NAME.class` selects the provider; the classes are in the package `org.apache.kafka.common.config.provider`.

| Class | Reference | Restriction (prefix `config.providers.NAME.param.`) |
| --- | --- | --- |
| `EnvVarConfigProvider` | `${NAME:VARIABLE}` | `allowlist.pattern`: a regular expression that must match the whole name |
| `FileConfigProvider` | `${NAME:FILE:PROPERTY}` | `allowed.paths`: comma-separated absolute paths of directories and files |
| `DirectoryConfigProvider` | `${NAME:DIRECTORY:FILE}` | `allowed.paths` |

With the parameter `millrace.quote=true`, a provider drops the final line break of a value and quotes the rest for
`sasl.jaas.config`, so that `user_alice=${NAME:/secrets:alice}` works with any password.

The broker does not start if a referenced value is missing or not allowed, or if any other class is named. A reference to
a provider that `config.providers` does not list is left unresolved, as in Kafka, and causes a warning. Providers are
read only at startup.

## Listeners

The broker binds `listeners` and advertises `advertised.listeners` to clients. Listener names are arbitrary, and
`listener.security.protocol.map` gives each its protocol: PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL. A listener
in `controller.listener.names` is bound by every node with the controller role; a single node does not
need to have one. If `advertised.listeners` is not set, a listener that is bound to one address advertises that address.
A listener that is bound to all interfaces advertises the host name or the address that the client connected to. If no
listener has the name in `security.inter.broker.protocol`, Millrace uses the first listener, whereas Kafka does not start.

## Status

| Status | Meaning |
| --- | --- |
| used | The setting takes effect. |
| accepted | The value is validated but has no effect. At startup, one log line lists all such settings that are set. |
| internal | Like accepted, but DescribeConfigs returns the setting only if it is set, as in Kafka. |
| used, internal | The setting takes effect, and DescribeConfigs returns it only if it is set. |
| refused | The setting enables a feature that Millrace lacks, such as a topic creation policy. A value other than empty or the default is rejected, both at startup and at run time. |
";

/// Settings with one of these statuses are only named, and get no row.
const WITHOUT_EFFECT: [Status; 2] = [Status::Accepted, Status::Internal];

/// Returns the contents of the file.
fn config_md() -> String {
    let mut out = HEAD.to_owned();
    section(&mut out, "Broker", BROKER, |_| None);
    section(&mut out, "Topic", TOPIC, topic_synonym);
    section(&mut out, "Group", GROUP, group_synonym);
    section(&mut out, "Client metrics", CLIENT_METRICS, |_| None);
    out
}

fn section(
    out: &mut String,
    title: &str,
    table: &[ConfigKey],
    synonym: impl Fn(&str) -> Option<&'static str>,
) {
    let head = "| Name | Type | Default | Valid values | Update mode | Status | Description |\n\
                | --- | --- | --- | --- | --- | --- | --- |\n";
    push(out, format_args!("\n## {title} configurations ({})\n\n{head}", table.len()));

    for key in table.iter().filter(|key| !WITHOUT_EFFECT.contains(&key.status)) {
        let default = match (synonym(key.name), key.default) {
            (Some(broker), _) => format!("`{broker}`"),
            (None, None) => "null".to_owned(),
            (None, Some("")) => "empty".to_owned(),
            (None, Some(default)) => format!("`{default}`"),
        };
        push(
            out,
            format_args!(
                "| `{}` | {} | {default} | {} | {} | {} | {} |\n",
                key.name,
                kind(key.kind),
                rule(key.rule),
                update(key.update),
                status(key.status),
                key.doc
            ),
        );
    }

    for listed in WITHOUT_EFFECT {
        let keys = table.iter().filter(|key| key.status == listed);
        let names: Vec<_> = keys.map(|key| format!("`{}`", key.name)).collect();
        if !names.is_empty() {
            let label = status(listed);
            let names = names.join(",\n");
            push(out, format_args!("\nThese settings have no effect ({label}):\n{names}.\n"));
        }
    }
}

fn push(out: &mut String, text: std::fmt::Arguments<'_>) {
    out.write_fmt(text).expect("writing to a String does not fail");
}

const fn kind(kind: ConfigKind) -> &'static str {
    match kind {
        ConfigKind::Boolean => "boolean",
        ConfigKind::String => "string",
        ConfigKind::Int => "int",
        ConfigKind::Short => "short",
        ConfigKind::Long => "long",
        ConfigKind::Double => "double",
        ConfigKind::List => "list",
        ConfigKind::Class => "class",
        ConfigKind::Password => "password",
    }
}

fn rule(rule: Rule) -> String {
    let set = |values: &[&str]| match values {
        [] => String::new(),
        values => format!("any of {}", values.join(", ")),
    };
    match rule {
        Rule::Any => String::new(),
        Rule::AtLeast(min) => format!("≥ {min}"),
        Rule::Between(min, max) => format!("{min} to {max}"),
        Rule::BetweenOr(min, max, or) => format!("{min} to {max}, or {or}"),
        Rule::Fraction(min, max) => format!("{min} to {max}"),
        Rule::OneOf(values) | Rule::OneOfAnyCase(values) => values.join(", "),
        Rule::NotEmpty => "not empty".to_owned(),
        Rule::Set(values) => set(values),
        Rule::SetNotEmpty(values) => {
            format!("not empty; {}", set(values)).trim_end_matches("; ").to_owned()
        }
        Rule::ThrottledReplicas => "partition:broker pairs, or *".to_owned(),
    }
}

const fn update(mode: UpdateMode) -> &'static str {
    match mode {
        UpdateMode::ReadOnly => "read-only",
        UpdateMode::PerBroker => "per-broker",
        UpdateMode::ClusterWide => "cluster-wide",
    }
}

const fn status(status: Status) -> &'static str {
    match status {
        Status::Used => "used",
        Status::Accepted => "accepted",
        Status::Internal => "internal",
        Status::InternalUsed => "used, internal",
        Status::Unsupported(_) => "refused",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_md_equals_the_tables() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/CONFIG.md");
        if std::env::var_os("BLESS").is_some() {
            std::fs::write(path, config_md()).unwrap();
        }

        let file = std::fs::read_to_string(path).unwrap();
        for (ours, theirs) in config_md().lines().zip(file.lines()) {
            assert_eq!(ours, theirs);
        }
        assert_eq!(config_md().len(), file.len());
    }
}

//! Tests the precedence of layers, the warnings and the errors.

mod image;
mod secrets;

use std::assert_matches;

use millrace_replication::config_key::ConfigKind;

use super::*;
use crate::tables::BROKER;
use crate::{AdvertisedHost, setting};

/// Loads a file with `text`, followed by settings for the log directory and the listeners.
fn file(text: &str) -> Result<Loaded, ConfigError> {
    let text = format!("{text}\nlog.dirs=/d\nlisteners=PLAINTEXT://:9092");
    load(&Inputs { file: Some(&text), ..Inputs::default() })
}

fn environment(variables: &[(&str, &str)]) -> Vec<(String, String)> {
    variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// What Apache Kafka 4.3 and 4.4 ship as `config/server.properties`, without its comments.
const QUICKSTART: &str = "
process.roles=broker,controller
node.id=1
controller.quorum.bootstrap.servers=localhost:9093
listeners=PLAINTEXT://:9092,CONTROLLER://:9093
inter.broker.listener.name=PLAINTEXT
advertised.listeners=PLAINTEXT://localhost:9092,CONTROLLER://localhost:9093
controller.listener.names=CONTROLLER
listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL,\
SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:SASL_SSL
num.network.threads=3
num.io.threads=8
socket.send.buffer.bytes=102400
socket.receive.buffer.bytes=102400
socket.request.max.bytes=104857600
log.dirs=/tmp/kraft-combined-logs
num.partitions=1
num.recovery.threads.per.data.dir=1
offsets.topic.replication.factor=1
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
log.retention.hours=168
log.segment.bytes=1073741824
log.retention.check.interval.ms=300000
";

/// The variables that the documentation of Kafka's container image sets for a single node.
const CONTAINER: [(&str, &str); 11] = [
    ("KAFKA_NODE_ID", "1"),
    ("KAFKA_PROCESS_ROLES", "broker,controller"),
    ("KAFKA_LISTENERS", "PLAINTEXT://localhost:9092,CONTROLLER://localhost:9093"),
    ("KAFKA_ADVERTISED_LISTENERS", "PLAINTEXT://localhost:9092"),
    ("KAFKA_CONTROLLER_LISTENER_NAMES", "CONTROLLER"),
    ("KAFKA_LISTENER_SECURITY_PROTOCOL_MAP", "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT"),
    ("KAFKA_CONTROLLER_QUORUM_VOTERS", "1@localhost:9093"),
    ("KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR", "1"),
    ("KAFKA_TRANSACTION_STATE_LOG_MIN_ISR", "1"),
    ("KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS", "0"),
    ("KAFKA_SSL_ENDPOINT_IDENTIFICATION_ALGORITHM", ""),
];

#[test]
fn kafkas_own_file_and_its_containers_environment_start_without_a_warning() {
    let variables = environment(&CONTAINER);
    for (file, environment) in [(Some(QUICKSTART), &[][..]), (None, &variables)] {
        let loaded = load(&Inputs { file, environment, ..Inputs::default() }).unwrap();
        assert_eq!(loaded.warnings, [""; 0]);
        assert_eq!(loaded.disabled_features, [""; 0]);
    }
}

/// The file of a combined node, modeled on those that Apache Kafka ships.
const KRAFT: &str = "
process.roles=broker,controller
node.id=0
controller.quorum.bootstrap.servers=localhost:9093
listeners=PLAINTEXT://:9092,CONTROLLER://:9093
inter.broker.listener.name=PLAINTEXT
advertised.listeners=PLAINTEXT://localhost:9092,CONTROLLER://localhost:9093
controller.listener.names=CONTROLLER
listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL
num.network.threads=3
socket.send.buffer.bytes=102400
log.dirs=/var/lib/one,/var/lib/two
num.partitions=4
num.recovery.threads.per.data.dir=1
offsets.topic.replication.factor=1
log.retention.hours=24
log.segment.bytes=1073741824
";

#[test]
fn a_kraft_nodes_file_starts_without_a_warning() {
    let loaded = load(&Inputs { file: Some(KRAFT), ..Inputs::default() }).unwrap();

    assert_eq!(loaded.warnings, [""; 0]);
    assert_eq!(loaded.config.node_id, 0);
    assert_eq!(loaded.config.log_dirs, ["/var/lib/one", "/var/lib/two"]);
    assert_eq!(loaded.config.metadata_log_dir, "/var/lib/one");
    assert_eq!(crate::View::of(&loaded.statics).int(setting!("num.partitions")), 4);
    assert_eq!(loaded.config.listeners.bound.len(), 2);
    assert_eq!(loaded.accepted, ["num.network.threads", "num.recovery.threads.per.data.dir"]);
}

#[test]
fn a_setting_is_reported_as_without_effect_only_where_it_has_none() {
    let settings = "min.insync.replicas=2\nlog.initial.task.delay.ms=1\nssl.allow.dn.changes=true\n\
                    leader.replication.throttled.rate=9\nmetadata.log.segment.bytes=9999999\n\
                    delete.topic.enable=false\nlog.retention.hours=1\n";
    let quorum = "controller.quorum.voters=1@a:9093\ncontroller.listener.names=C\n";

    for (node, of_other_role) in [
        ("listeners=PLAINTEXT://:9092".to_owned(), None),
        (
            format!("{quorum}process.roles=broker\nnode.id=2\nlisteners=PLAINTEXT://:9092"),
            Some("delete.topic.enable"),
        ),
        (
            format!("{quorum}process.roles=controller\nlisteners=C://:9093"),
            Some("log.retention.hours"),
        ),
    ] {
        let expected: Vec<_> =
            of_other_role.into_iter().chain(["metadata.log.segment.bytes"]).collect();
        let text = format!("{settings}{node}\nlog.dirs=/d");
        let loaded = load(&Inputs { file: Some(&text), ..Inputs::default() }).unwrap();
        assert_eq!(loaded.accepted, expected, "{node}");
    }
}

#[test]
fn without_any_file_the_broker_is_local() {
    let loaded = load(&Inputs::default()).unwrap();
    let listener = &loaded.config.listeners.bound[0];
    assert_eq!((listener.host.as_str(), listener.port), ("127.0.0.1", 9092));
    assert_eq!(loaded.config.log_dirs, ["data"]);
    assert_eq!(loaded.config.node_id, 1);
    assert!(loaded.accepted.is_empty());
}

#[test]
fn only_an_environment_that_describes_a_node_binds_all_interfaces() {
    let host = |variables: &[(&str, &str)]| {
        let variables = environment(variables);
        let loaded = load(&Inputs { environment: &variables, ..Inputs::default() }).unwrap();
        loaded.config.listeners.bound[0].host.clone()
    };
    assert_eq!(host(&[("KAFKA_NODE_ID", "1")]), "");
    assert_eq!(host(&[("KAFKA_LOG_RETENTION_HOURS", "1")]), "127.0.0.1");
}

#[test]
fn advertise_names_the_first_listener_that_clients_may_use() {
    let flags = Flags { advertise: Some("host:1".to_owned()), ..Flags::default() };
    let file = "listeners=CONTROLLER://:9093,OUT://:9092\ncontroller.listener.names=CONTROLLER\n\
                listener.security.protocol.map=OUT:PLAINTEXT,CONTROLLER:PLAINTEXT";
    let loaded = load(&Inputs { file: Some(file), flags, ..Inputs::default() }).unwrap();
    assert_eq!(loaded.config.listeners.advertised[0].name, "OUT");
}

#[test]
fn flags_override_the_environment_which_overrides_the_file() {
    let variables = environment(&[
        ("KAFKA_NUM_PARTITIONS", "5"),
        ("KAFKA_NODE_ID", "7"),
        ("KAFKA_HEAP_OPTS", "-Xmx1g"),
        ("CLUSTER_ID", "abc"),
        ("PATH", "/bin"),
    ]);
    let flags =
        Flags { set: vec![("num.partitions".to_owned(), "6".to_owned())], ..Flags::default() };

    // The file sets `num.partitions=4` and `node.id=0`.
    let loaded =
        load(&Inputs { file: Some(KRAFT), environment: &variables, flags, ..Inputs::default() })
            .unwrap();

    assert_eq!(crate::View::of(&loaded.statics).int(setting!("num.partitions")), 6);
    assert_eq!(loaded.config.node_id, 7);
    assert_eq!(loaded.cluster_id.as_deref(), Some("abc"));
    assert_eq!(loaded.warnings, [""; 0]);
}

#[test]
fn listen_flag_replaces_the_files_listeners() {
    let flags = Flags {
        listen: Some("127.0.0.1:0".to_owned()),
        advertise: Some("broker.example:1234".to_owned()),
        data_dir: Some("/tmp/x".to_owned()),
        ..Flags::default()
    };

    let loaded = load(&Inputs { file: Some(KRAFT), flags, ..Inputs::default() }).unwrap();

    let listeners = &loaded.config.listeners;
    assert_eq!(listeners.bound.len(), 1);
    let advertised = listeners.advertised("PLAINTEXT").unwrap();
    assert_eq!(advertised.host, AdvertisedHost::Fixed("broker.example".to_owned()));
    assert_eq!(advertised.port, Some(1234));
    assert_eq!(loaded.config.log_dirs, ["/tmp/x"]);
}

#[test]
fn listen_flag_accepts_named_listeners() {
    let bound = |listen: &str, file: Option<&str>| {
        let flags = Flags { listen: Some(listen.to_owned()), ..Flags::default() };
        let loaded = load(&Inputs { file, flags, ..Inputs::default() })?;
        let bound = loaded.config.listeners.bound.into_iter();
        Ok(bound
            .map(|listener| format!("{}://{}:{}", listener.name, listener.host, listener.port))
            .collect::<Vec<_>>())
    };
    let map = Some("log.dirs=d\nlistener.security.protocol.map=OUT:PLAINTEXT,PLAINTEXT:PLAINTEXT");

    for (listen, file, expected) in [
        ("127.0.0.1:1", map, &["PLAINTEXT://127.0.0.1:1"][..]),
        ("PLAINTEXT://0.0.0.0:9092", None, &["PLAINTEXT://0.0.0.0:9092"]),
        ("PLAINTEXT://:1, OUT://[::1]:2", map, &["PLAINTEXT://:1", "OUT://::1:2"]),
        ("[::1]:7", Some(KRAFT), &["PLAINTEXT://::1:7"]),
    ] {
        assert_eq!(bound(listen, file).unwrap(), expected, "{listen}");
    }

    let refused: Result<_, ConfigError> = bound("SSL://127.0.0.1:1", None);
    assert!(refused.unwrap_err().to_string().contains("SSL needs a certificate"));
}

/// Returns the log directories, the bound host and the warnings of a node with this file and data.
fn placement(
    file: &str,
    has_local_data: bool,
    has_default_data: bool,
) -> (String, String, Vec<String>) {
    let inputs = Inputs { file: Some(file), has_local_data, has_default_data, ..Inputs::default() };
    let Loaded { config, warnings, .. } = load(&inputs).unwrap();
    (config.log_dirs.join(","), config.listeners.bound[0].host.clone(), warnings)
}

#[test]
fn file_that_describes_no_kafka_node_changes_only_what_it_names() {
    for (file, dirs, host, warning_count) in [
        ("", "data", "127.0.0.1", 0),
        ("num.partitions=3", "data", "127.0.0.1", 0),
        ("log.dirs=/d", "/d", "127.0.0.1", 0),
        ("listeners=PLAINTEXT://h:1", "data", "h", 0),
        ("node.id=2", "data", "127.0.0.1", 1),
    ] {
        let (found_dirs, found_host, warnings) = placement(file, false, false);
        assert_eq!(
            (&*found_dirs, &*found_host, warnings.len()),
            (dirs, host, warning_count),
            "{file}"
        );
    }
}

#[test]
fn file_of_a_kafka_node_gets_kafkas_defaults_with_warnings() {
    for file in ["process.roles=broker", "zookeeper.connect=z:2181"] {
        let (dirs, host, warnings) = placement(file, false, false);
        assert_eq!((dirs.as_str(), host.as_str()), ("/tmp/kafka-logs", ""));
        let warnings = warnings.concat();
        assert!(warnings.contains("log.dirs is not set") && warnings.contains("every interface"));
    }
}

#[test]
fn existing_data_is_used_or_named() {
    assert_eq!(placement("process.roles=broker", true, false).0, "data");

    let (dirs, host, warnings) = placement("num.partitions=3", false, true);
    assert_eq!((dirs.as_str(), host.as_str()), ("/tmp/kafka-logs", "127.0.0.1"));
    assert!(warnings[0].contains("/tmp/kafka-logs") && warnings[1].contains("only this host"));

    let (dirs, _, warnings) = placement("num.partitions=3", true, true);
    assert_eq!(dirs, "/tmp/kafka-logs");
    assert!(warnings[0].contains("./data also holds"), "{warnings:?}");

    let without_file = load(&Inputs { has_default_data: true, ..Inputs::default() }).unwrap();
    assert!(without_file.warnings[0].contains("--data-dir /tmp/kafka-logs"));
}

#[test]
fn near_miss_in_a_file_stops_the_start_with_the_suggestion() {
    for (name, meant) in [
        ("log.retention.hour", "log.retention.hours"),
        ("log.retention.days", "log.retention.hours"),
        ("Log_Retention_Hours", "log.retention.hours"),
        ("KAFKA_LOG_RETENTION_HOURS", "log.retention.hours"),
        ("log.retention.hours720", "log.retention.hours"),
        ("\u{feff}log.dirs", "log.dirs"),
        ("retention.ms", "log.retention.ms"),
        ("super.user", "super.users"),
        ("authorizer.class", "authorizer.class.name"),
        ("authorizer.name", "authorizer.class.name"),
        ("millrace.admin.pasword", "millrace.admin.password"),
        ("milrace.durability", "millrace.durability"),
        ("admin.password", "millrace.admin.password"),
        ("listener.name.out.ssl.client.auht", "ssl.client.auth"),
        ("listener.name.out.plain.sasl.jass.config", "sasl.jaas.config"),
        ("listeners.name.out.ssl.client.auth", "listener.name.LISTENER.SETTING"),
        ("config.providers.file.param.allowed.path", "param.allowed.paths"),
    ] {
        let message = file(&format!("{name}=1")).unwrap_err().to_string();
        assert_eq!(message, format!("line 1 of the file: unknown setting; did you mean {meant}?"));
    }

    let message = file("millrace.turbo.mode.enable=1\nnum.partitons=3").unwrap_err().to_string();
    assert!(message.starts_with("line 1 of the file: unknown setting. line 2"), "{message}");
}

#[test]
fn settings_of_older_versions_vendors_and_clients_are_only_reported() {
    for name in [
        "auto.include.jmx.reporter",
        "broker.id.generation.enable",
        "confluent.balancer.enable",
        "confluent.metrics.reporter.bootstrap.servers",
        "controller.message.queue.size",
        "cruise.control.metrics.topic",
        "fetch.min.bytes",
        "group.coordinator.new.enable",
        "kafka.csv.metrics.dir",
        "listener.name.plaintext.oauthbearer.confluent.token.key",
        "log.cleanup.interval.mins",
        "log.delete.delay.ms",
        "log.message.timestamp.difference.max.ms",
        "max.message.bytes",
        "offsets.commit.required.acks",
        "remote.log.msk.disable.policy",
        "replica.lag.max.messages",
        "security.protocol",
        "session.timeout.ms",
        "ssl.keystore.filename",
        "zookeeper.ssl.keystore.password",
    ] {
        let loaded = file(&format!("{name}=1")).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_eq!(loaded.statics.get(name), None);
        assert!(loaded.warnings[0].contains("line 1 of the file"), "{:?}", loaded.warnings);
    }

    let warnings =
        file("zookeeper.connect=z:2181\nconsumer.session.timeout.ms=1").unwrap().warnings;
    assert!(warnings[0].starts_with("zookeeper.connect") && warnings[0].contains("no longer"));
    assert!(warnings[1].ends_with("did you mean group.consumer.session.timeout.ms?"));
}

#[test]
fn only_a_misspelled_variable_stops_the_start() {
    let start = |variable: &str| {
        let variables = environment(&[(variable, "1")]);
        load(&Inputs { environment: &variables, ..Inputs::default() }).map(drop)
    };

    for variable in [
        "KAFKA_LOG_RETENTION_HOUR",
        "KAFKA_CFG_AUTHORIZER_CLASS",
        "KAFKA_MILLRACE_TURBO",
        "MILLRACE_ADMIN_PASWORD",
        "MILLRACE_SHARD",
    ] {
        let message = start(variable).unwrap_err().to_string();
        assert!(message.starts_with(&format!("environment variable {variable}: unknown")));
    }

    for variable in [
        "KAFKA_ADVERTISED_LISTENERS_2",
        "KAFKA_BROKERS",
        "KAFKA_BROKER_IP",
        "KAFKA_CLIENT_USERS",
        "KAFKA_ENABLE_KRAFT",
        "KAFKA_HOME",
        "KAFKA_KEYSTORE_PASSWORD",
        "KAFKA_LOGS_DIR",
        "KAFKA_NODE_IP",
        "KAFKA_PORT_9092_TCP",
        "KAFKA_REPLICATION_FACTOR",
        "KAFKA_REQUEST_TIMEOUT",
        "KAFKA_SASL_MECHANISM",
        "KAFKA_SASL_PROTOCOL",
        "KAFKA_TLS_CLIENT_AUTH",
        "MILLRACE_ARGS",
        "MILLRACE_JOBS",
        "MILLRACE_PORT",
        "MILLRACE_SERVICE_HOST",
        "MILLRACE_VERSION",
    ] {
        assert_eq!(start(variable), Ok(()), "{variable}");
    }
}

#[test]
fn every_unknown_name_in_a_flag_stops_the_start() {
    for (name, expected) in [
        ("log.retention.hour", "--set: unknown setting; did you mean log.retention.hours?"),
        ("confluent.license", "--set confluent.license: unknown setting."),
    ] {
        let flags = Flags { set: vec![(name.to_owned(), "1".to_owned())], ..Flags::default() };
        assert_eq!(load(&Inputs { flags, ..Inputs::default() }).unwrap_err().to_string(), expected);
    }
}

#[test]
fn only_a_value_other_than_the_default_turns_a_feature_off() {
    for (name, default, other) in [
        ("replica.lag.time.max.ms", "30s", "10000"),
        ("broker.session.timeout.ms", "9000 ", "18000"),
        ("controller.quorum.fetch.timeout.ms", "02000", "5000"),
        ("replica.fetch.max.bytes", "1048576", "2097152"),
        ("replica.fetch.response.max.bytes", "10485760", "2097152"),
        ("socket.send.buffer.bytes", "102400", "1048576"),
        ("socket.receive.buffer.bytes", "102400", "1048576"),
        ("log.segment.bytes", "1073741824", "536870912"),
        ("log.roll.hours", "168", "24"),
    ] {
        let restated = file(&format!("{name}={default}")).unwrap();
        assert!(!restated.statics.differs_from_default(name), "{name}");
        assert_eq!(restated.disabled_features, [""; 0]);

        let lines = file(&format!("{name}={other}")).unwrap().disabled_features;
        let start = format!("{name}={other} (line 1 of the file) turns off");
        assert!(matches!(&lines[..], [line] if line.starts_with(&start)), "{lines:?}");
    }

    for text in [
        "socket.send.buffer.bytes=-1",
        "log.segment.bytes=10485760",
        "log.roll.ms=604800000\nlog.roll.hours=1",
        "replica.lag.time.max.ms=10000\nmillrace.slow.follower.ms=0",
    ] {
        assert_eq!(file(text).unwrap().disabled_features, [""; 0], "{text}");
    }
}

#[test]
fn error_names_the_setting_its_origin_and_the_valid_values() {
    let error = file("\nnum.partitions=none\n").unwrap_err();
    assert_eq!(
        error.to_string(),
        "num.partitions = 'none' (line 2 of the file): must be an integer of at least 1"
    );

    for (setting, expected) in [
        ("log.segment.bytes=3000000000", "an integer of at most 2147483647"),
        (
            "log.retention.ms=7GB",
            "an integer; expected a number of milliseconds, or a duration such as 90s, 1h30m or 7d",
        ),
    ] {
        let error = file(setting).unwrap_err().to_string();
        assert!(error.ends_with(&format!("must be {expected}")), "{error}");
    }

    let variables = environment(&[("KAFKA_LOG_CLEANUP_POLICY", "shred")]);
    let error = load(&Inputs { environment: &variables, ..Inputs::default() }).unwrap_err();
    assert_eq!(
        error.to_string(),
        "log.cleanup.policy = 'shred' (environment variable KAFKA_LOG_CLEANUP_POLICY): must be a \
         list of compact, delete"
    );

    // A setting is validated even if it has no effect.
    assert!(file("ssl.client.auth=maybe").is_err());
    assert_matches!(file("a=\\u12"), Err(ConfigError::Syntax { line: 1 }));
}

#[test]
fn comment_after_a_value_is_reported() {
    let refused = file("num.partitions=3 # per topic").unwrap_err().to_string();
    assert!(refused.ends_with("at least 1, without a comment on the same line"), "{refused}");

    let loaded = file("broker.rack=a\t#east").unwrap();
    assert!(loaded.warnings[0].contains("a line of its own"), "{:?}", loaded.warnings);
    assert_eq!(loaded.config.rack.as_deref(), Some("a\t#east"), "as in Kafka");

    let without_space = file("broker.rack=#a#1").unwrap();
    assert_eq!(without_space.warnings, file("broker.rack=a").unwrap().warnings);
}

#[test]
fn quoted_values_are_reported() {
    let refused = file("num.partitions=\"3\"").unwrap_err().to_string();
    assert!(refused.ends_with("at least 1, without the quotes"), "{refused}");

    let loaded = file("broker.rack='a'").unwrap();
    assert!(loaded.warnings[0].contains("remove them"), "{:?}", loaded.warnings);
    assert_eq!(loaded.config.rack.as_deref(), Some("'a'"), "as in Kafka");
}

#[test]
fn secrets_are_not_printed() {
    let flags = Flags {
        set: vec![("ssl.key.pasword".to_owned(), "hunter2".to_owned())],
        ..Flags::default()
    };

    let message = load(&Inputs { flags, ..Inputs::default() }).unwrap_err().to_string();
    assert!(!message.contains("hunter2"), "{message}");
}

#[test]
fn a_listeners_own_settings_are_known() {
    let loaded = file(
        "listener.name.plaintext.sasl.login.refresh.buffer.seconds=9\n\
         listener.name.plaintext.plain.connections.max.reauth.ms=0\nrsm.config.a=b\n\
         listener.name.plaintext.max.connections=5\n\
         listener.name.plaintext.max.connection.creation.rate=7",
    )
    .unwrap();
    assert_eq!(loaded.warnings, [""; 0]);
    // The login refresh setting and the plug-in's setting have no effect.
    assert_eq!(loaded.accepted.len(), 2, "{:?}", loaded.accepted);

    assert!(file("listener.name.plaintext.max.connections=many").is_err());

    let loaded = file("listener.name.external.max.connections=5").unwrap();
    assert!(loaded.warnings[0].contains("no listener 'external'; the listeners are plaintext"));
}

/// Returns a valid value of a setting that is neither empty nor the default.
fn another_value(key: &ConfigKey) -> &'static str {
    let fits = |value: &&str| key.check_form(value).is_ok() && Some(*value) != key.default;
    ["true", "false", "7", "required", "SSL", "ES256"].into_iter().find(fits).unwrap()
}

#[test]
fn unsupported_features_are_rejected_and_tuning_settings_are_accepted() {
    for key in BROKER.iter().chain(AUTHORIZER) {
        let Status::Unsupported(unsupported_feature) = key.status else { continue };
        let name = key.name;
        for prefix in ["", "listener.name.external."] {
            let setting = format!("{prefix}{name}");
            if any_key(&setting).is_none() {
                continue;
            }
            let text = format!("node.id=1\n{setting}={}", another_value(key));
            let message = file(&text).unwrap_err().to_string();
            let begin = format!("{setting} (line 2 of the file) would {unsupported_feature}");
            assert!(message.starts_with(&begin), "{message}");
            assert!(message.contains("remove it") && message.contains("keep Apache Kafka"));
        }

        let default = key.default.unwrap_or_default();
        assert_eq!(file(&format!("{name}= {default} ")).map(|_| ()), Ok(()), "{name}");
    }

    // An operator who sets one of these relies on it, so each new one must be supported or refused.
    let is_security_relevant = |key: &&ConfigKey| {
        let protects =
            ["ssl.", "sasl.", "security."].iter().any(|prefix| key.name.starts_with(prefix));
        let is_class = key.kind == ConfigKind::Class || key.name.contains("policy");
        // These configure a Java broker's own logins elsewhere and do not affect which clients are
        // admitted.
        let is_own_login = ["sasl.client.", "sasl.login.", "sasl.oauthbearer."];
        let is_own_login = is_own_login.iter().any(|prefix| key.name.starts_with(prefix));
        let is_secret = matches!(key.kind, ConfigKind::Password | ConfigKind::List);
        !is_own_login && (protects && is_secret || is_class)
    };
    for key in BROKER.iter().filter(is_security_relevant) {
        let is_decided = matches!(key.status, Status::Unsupported(_) | Status::Used);
        assert!(is_decided, "{} is {:?}", key.name, key.status);
    }

    for setting in ["num.io.threads=9", "sasl.kerberos.ticket.renew.jitter=0.1", "SSL.x=y"] {
        assert!(file(setting).is_ok(), "{setting}");
    }
}

#[test]
fn one_error_lists_all_unsupported_settings_without_their_values() {
    let message = file(
        "security.providers=x.Y\nssl.engine.factory.class=a.B\n\
         sasl.kerberos.service.name=hunter2\ncreate.topic.policy.class.name=x.Z",
    )
    .unwrap_err()
    .to_string();

    assert_eq!(
        message,
        "create.topic.policy.class.name (line 4 of the file) would reject topics that violate the policy; \
         sasl.kerberos.service.name (line 3 of the file) would admit only authenticated clients; \
         security.providers (line 1 of the file) would encrypt connections and check certificates; \
         ssl.engine.factory.class (line 2 of the file) would too. Millrace does not support that: \
         remove them if you do not need the feature, or keep Apache Kafka for this node"
    );
}

/// Loads the file of an Apache Kafka node with SASL and ACLs, and checks that the removal of each
/// line is noticed.
#[test]
fn each_line_of_a_file_with_sasl_and_acls_takes_effect() {
    const LINES: [&str; 9] = [
        "listeners=IN://:9091,APP://:9093",
        "listener.security.protocol.map=IN:SASL_PLAINTEXT,APP:SASL_PLAINTEXT",
        "inter.broker.listener.name=IN",
        "listener.name.in.sasl.enabled.mechanisms=SCRAM-SHA-512",
        "listener.name.in.scram-sha-512.sasl.jaas.config=org.apache.kafka.common.security.scram.\
         ScramLoginModule required username=\"b\" password=\"x\";",
        "listener.name.app.sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512",
        "listener.name.app.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.\
         PlainLoginModule required \\\n  user_app=\"a;b\\\\\"c\" user_ops='o';",
        "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users=User:b;User:ops",
    ];

    let loaded = |without: Option<usize>| {
        let lines = LINES.iter().enumerate().filter(|(index, _)| Some(*index) != without);
        let text = lines.map(|(_, line)| *line).collect::<Vec<_>>().join("\n");
        load(&Inputs { file: Some(&text), ..Inputs::default() })
    };

    let complete = loaded(None).unwrap().config;
    let app = complete.listeners.security["APP"].sasl.clone().unwrap();
    assert_eq!(app.users["app"].reveal(), "a;b\"c");

    for (index, line) in LINES.iter().enumerate() {
        // A standalone broker ignores the settings for connections to other nodes.
        let is_noticed = loaded(Some(index)).map_or(true, |reduced| reduced.config != complete);
        assert_eq!(is_noticed, ![2, 4].contains(&index), "{line}");
    }
}

#[test]
fn a_controller_listener_is_bound_however_many_controllers_are_named() {
    let both = "log.dirs=/d\nlisteners=PLAINTEXT://a:9092,CTL://:9093\n\
                controller.listener.names=CTL";
    let bound = |text: &str| {
        let loaded = load(&Inputs { file: Some(text), ..Inputs::default() });
        loaded.unwrap().config.listeners.bound.len()
    };

    assert_eq!(bound(&format!("{both}\ncontroller.quorum.voters=1@:9093")), 2);
    assert_eq!(bound(&format!("{both}\ncontroller.quorum.voters=1@a:9093,2@b:9093")), 2);
    assert_eq!(bound(&format!("{both}\ncontroller.quorum.bootstrap.servers=a:1,b:1")), 2);

    for (text, part) in [
        ("controller.quorum.voters=1@a:9093,2@b:9093", "controller.listener.names"),
        ("controller.quorum.voters=1@a:9093,1@b:9093", "unique IDs"),
        ("node.id=2\ncontroller.quorum.voters=1@a:9093", "node.id is 2"),
        ("controller.quorum.voters=a:9093", "id@host:port"),
        (
            "controller.quorum.voters=1@a:1,2@b:1\ncontroller.listener.names=CTL",
            "a list that includes CTL",
        ),
        ("process.roles=controller\ncontroller.listener.names=PLAINTEXT", "its quorum"),
    ] {
        let message = file(text).unwrap_err().to_string();
        assert!(message.contains(part), "{text}: {message}");
    }

    assert!(file("broker.id=4\ncontroller.quorum.voters= 4@a:9093 ").is_ok());
    assert!(file("process.roles=broker").is_ok());
}

#[test]
fn broker_only_node_needs_valid_controller_settings() {
    let member = |text: &str| {
        let text = format!("process.roles=broker\nnode.id=4\n{text}");
        file(&text).map(|loaded| loaded.config.membership).map_err(|error| error.to_string())
    };
    let names =
        "controller.listener.names=CTL\nlistener.security.protocol.map=PLAINTEXT:PLAINTEXT,CTL";

    let membership =
        member(&format!("{names}:PLAINTEXT\ncontroller.quorum.voters=1@a:9093, 2@[::1]:9094"));
    let expected = vec![("a".to_owned(), 9093), ("::1".to_owned(), 9094)];
    assert_eq!(membership.unwrap().unwrap().controllers, expected);

    let servers = "controller.quorum.bootstrap.servers=a:9093";
    for (text, part) in [
        (servers.to_owned(), "controller.listener.names"),
        (format!("{names}:SSL\n{servers}"), "listener CTL: SSL needs a certificate"),
        (
            format!(
                "sasl.enabled.mechanisms=SCRAM-SHA-256\n{servers}\n\
                 controller.listener.names=CTL\n\
                 listener.security.protocol.map=PLAINTEXT:SASL_PLAINTEXT,CTL:PLAINTEXT"
            ),
            "sasl.mechanism.inter.broker.protocol",
        ),
        (format!("{names}:PLAINTEXT\ncontroller.quorum.bootstrap.servers=a"), "host:port pairs"),
        (
            format!("{names}:PLAINTEXT\n{servers}\nmillrace.shard.listeners=PLAINTEXT://:9192"),
            "a standalone broker",
        ),
    ] {
        let message = member(&text).unwrap_err();
        assert!(message.contains(part), "{text}: {message}");
    }
}

#[test]
fn values_that_do_not_fit_together_are_refused() {
    for (text, part) in [
        ("node.id=1\nbroker.id=2", "must agree"),
        ("process.roles=controller", "broker"),
        ("log.retention.ms=0", "-1 for unlimited"),
        ("log.roll.ms=0", "at least 1"),
        ("max.connections.per.ip=0", "max.connections.per.ip.overrides"),
        ("max.connections.per.ip=0\nmax.connections.per.ip.overrides=::1:0", "no client could"),
        ("max.connections.per.ip.overrides=host", "host:count"),
        ("max.connections=0", "at least 1"),
        ("listener.name.plaintext.max.connections=0", "at least 1"),
        ("max.connection.creation.rate=0", "at least 1"),
        ("connections.max.idle.ms=0", "-1 for unlimited"),
        ("socket.request.max.bytes=100", "at least 1024"),
        ("group.min.session.timeout.ms=5\ngroup.max.session.timeout.ms=4", "must not exceed"),
        ("queued.max.request.bytes=5", "socket.request.max.bytes"),
        ("socket.send.buffer.bytes=0", "the OS default"),
        ("millrace.admin.allowed.hosts=https://ops.example", "host names"),
        ("millrace.admin.listener=here", "host:port"),
        ("millrace.drained.nodes=abc", "broker ids"),
        ("log.retention.bytes=10G", "10MB"),
        ("log.cleaner.min.compaction.lag.ms=9\nlog.cleaner.max.compaction.lag.ms=8", "exceed"),
    ] {
        let message = file(text).unwrap_err().to_string();
        assert!(message.contains(part), "{text}: {message}");
    }

    assert_eq!(file("broker.id=5").unwrap().config.node_id, 5);
    assert_eq!(file("node.id=5").unwrap().statics.get("broker.id"), Some("5"));

    // Templates leave trailing commas. Kafka 4.4.0 accepts them in lists of pairs, but not in other
    // lists.
    assert!(file("listener.security.protocol.map=PLAINTEXT:PLAINTEXT,").is_ok());
    assert!(file("log.cleanup.policy=delete,").is_err());
    let limits = file("max.connections.per.ip.overrides=::1:5,a:6,").unwrap().config.connections;
    assert_eq!(limits.per_ip_overrides["::1"], 5);
}

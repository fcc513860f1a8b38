//! How Millrace's own settings appear to programs that were written for Apache Kafka.

use millrace_net::messages::alter_configs::{
    AlterConfigsRequest, AlterConfigsResource, AlterableConfig,
};
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_net::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResourceResult,
};

use crate::support::{Broker, Connection, Resource};

const COMPRESSION: &str = "millrace.segment.compression";
const DYNAMIC_TOPIC_CONFIG: i8 = 1;
const JAVA_CLIENT: &str = "apache-kafka-java";

/// Opens a connection of the client library with this name.
fn connect_with(broker: &Broker, software: &str) -> Connection {
    let greeting = ApiVersionsRequest {
        client_software_name: software.to_owned(),
        client_software_version: "1".to_owned(),
        ..Default::default()
    };

    let mut connection = broker.connect();
    assert_eq!(connection.request(&greeting, 3).unwrap().error_code, 0);
    connection
}

/// Replaces the settings of a resource with one, by AlterConfigs.
fn replace(connection: &mut Connection, resource: Resource<'_>, name: &str, value: &str) {
    let (resource_type, resource_name) = resource.type_and_name();
    let configs = vec![AlterableConfig { name: name.to_owned(), value: Some(value.to_owned()) }];
    let resources = vec![AlterConfigsResource { resource_type, resource_name, configs }];

    let request = AlterConfigsRequest { resources, ..Default::default() };
    let response = connection.request(&request, 1).unwrap().responses.remove(0);
    assert_eq!(response.error_code, 0, "{:?}", response.error_message);
}

fn describe(
    connection: &mut Connection,
    resource: Resource<'_>,
    include_synonyms: bool,
) -> Vec<DescribeConfigsResourceResult> {
    let request = DescribeConfigsRequest { include_synonyms, ..resource.describe_request(None) };
    connection.request(&request, 4).unwrap().results.remove(0).configs
}

#[test]
fn replacing_the_clusters_defaults_keeps_millraces_own() {
    let broker = Broker::temporary(&[]);
    let mut connection = broker.connect();
    let own = [
        ("millrace.balancer.mode", Some("off")),
        ("millrace.drained.nodes", Some("4")),
        ("millrace.quorum.manual.nodes", Some("3")),
    ];
    connection.set_configs(Resource::AllBrokers, &own);
    connection.set_configs(Resource::AllBrokers, &[("log.retention.bytes", Some("1000000"))]);

    replace(&mut connection, Resource::AllBrokers, "log.retention.ms", "86400000");

    let defaults = describe(&mut connection, Resource::AllBrokers, false);
    let defaults: Vec<_> =
        defaults.iter().map(|entry| (entry.name.as_str(), entry.value.as_deref())).collect();
    assert_eq!(defaults, [&[("log.retention.ms", Some("86400000"))][..], &own].concat());

    let log = broker.wait_for_log("unset log.retention.bytes");
    assert!(!log.contains("unset millrace."), "{log}");
}

#[test]
fn replacing_a_topics_settings_removes_those_of_millrace_too() {
    let broker = Broker::temporary(&[]);
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[(COMPRESSION, "zstd")]);

    replace(&mut connection, Resource::Topic("t"), "retention.ms", "86400000");

    let compression = connection.config_value(Resource::Topic("t"), COMPRESSION);
    assert_eq!(compression.as_deref(), Some("none"));
}

#[test]
fn own_topic_settings_are_read_only_for_mirrormaker_and_keep_their_source() {
    let broker = Broker::temporary(&[]);
    let mut connection = connect_with(&broker, JAVA_CLIENT);
    connection.create_topic("t", 1, &[(COMPRESSION, "zstd")]);

    let entries = describe(&mut connection, Resource::Topic("t"), false);

    // MirrorMaker also copies inherited values, so every such entry needs the flag.
    for entry in &entries {
        assert_eq!(entry.read_only, entry.name.starts_with("millrace."), "{}", entry.name);
    }
    let set = entries.iter().filter(|entry| entry.config_source == DYNAMIC_TOPIC_CONFIG);
    let set: Vec<_> = set.map(|entry| (entry.name.as_str(), entry.value.as_deref())).collect();
    assert_eq!(set, [(COMPRESSION, Some("zstd"))]);
}

#[test]
fn own_topic_settings_are_writable_for_consoles_and_other_libraries() {
    let broker = Broker::temporary(&[]);
    broker.connect().create_topic("t", 1, &[(COMPRESSION, "zstd")]);

    for (software, include_synonyms) in [(JAVA_CLIENT, true), ("sarama", false)] {
        let mut connection = connect_with(&broker, software);
        let entries = describe(&mut connection, Resource::Topic("t"), include_synonyms);
        assert!(entries.iter().all(|entry| !entry.read_only), "{software}");
    }
}

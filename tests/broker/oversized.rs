//! Well-formed requests with long strings or many repetitions. At most that request fails.

use millrace_net::messages::create_topics::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
};
use millrace_net::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use millrace_net::messages::describe_groups::DescribeGroupsRequest;
use millrace_net::messages::elect_leaders::{ElectLeadersRequest, TopicPartitions};
use millrace_net::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use millrace_net::messages::list_groups::ListGroupsRequest;
use millrace_net::{ErrorCode, Request};
use millrace_wire::field::STRING_BYTES_MAX;

use crate::support::{Broker, Connection, Resource, wait_until};

fn longest() -> String {
    "x".repeat(STRING_BYTES_MAX)
}

/// Sends a request on a new connection.
fn call<R: Request>(broker: &Broker, request: &R, version: i16) -> std::io::Result<R::Response> {
    broker.connect().request(request, version)
}

/// Builds a request that names the same resource `count` times.
fn describe_configs(resource: Resource<'_>, count: usize) -> DescribeConfigsRequest {
    let (resource_type, resource_name) = resource.type_and_name();
    let resource = DescribeConfigsResource { resource_type, resource_name, ..Default::default() };
    DescribeConfigsRequest { resources: vec![resource; count], ..Default::default() }
}

#[test]
fn an_error_that_quotes_the_longest_string_is_returned() {
    let broker = Broker::temporary(&[]);
    let config = CreatableTopicConfig { name: "retention.ms".to_owned(), value: Some(longest()) };
    let topics = vec![
        CreatableTopic { name: longest(), ..Default::default() },
        CreatableTopic { name: "t".to_owned(), configs: vec![config], ..Default::default() },
    ];
    let request = CreateTopicsRequest { topics, ..Default::default() };

    // Version 4 has 16-bit string lengths, and version 7 has compact strings.
    for version in [4, 7] {
        let results = call(&broker, &request, version).unwrap().topics;
        assert_eq!(results[0].error_code, ErrorCode::InvalidTopicException.code());
        assert_eq!(results[1].error_code, ErrorCode::InvalidConfig.code());
        assert!(results[1].error_message.as_ref().unwrap().contains("retention.ms"));
    }

    let results =
        call(&broker, &describe_configs(Resource::Topic(&longest()), 1), 1).unwrap().results;
    assert_eq!(results[0].error_code, ErrorCode::InvalidTopicException.code());
}

#[test]
fn a_member_with_the_longest_client_id_joins_and_is_described_to_others() {
    let broker = Broker::temporary(&[]);
    let mut member = Connection::open_as(broker.address, longest().leak()).unwrap();
    let protocol = JoinGroupRequestProtocol { name: "range".to_owned(), ..Default::default() };
    let join = JoinGroupRequest {
        group_id: "g".to_owned(),
        session_timeout_ms: 600_000,
        protocol_type: "test".to_owned(),
        protocols: vec![protocol],
        ..Default::default()
    };
    wait_until("the member joins", || member.request(&join, 0).unwrap().error_code == 0);

    let describe = DescribeGroupsRequest { groups: vec![join.group_id], ..Default::default() };
    for version in [0, 6] {
        let groups = call(&broker, &describe, version).unwrap().groups;
        assert_eq!(groups[0].members[0].client_id, longest());
    }
}

#[test]
fn a_request_that_would_multiply_its_size_loses_only_its_connection() {
    let broker = Broker::temporary(&[]);

    let topic = TopicPartitions { topic: longest(), partitions: (0..1_000).collect() };
    let elect = ElectLeadersRequest { topic_partitions: Some(vec![topic]), ..Default::default() };
    assert!(call(&broker, &elect, 2).is_err());

    // The limit is 100 protocols.
    let protocols = vec![JoinGroupRequestProtocol::default(); 101];
    assert!(call(&broker, &JoinGroupRequest { protocols, ..Default::default() }, 0).is_err());

    let list =
        ListGroupsRequest { states_filter: vec![String::new(); 20_000], ..Default::default() };
    assert!(call(&broker, &list, 4).is_err());

    // An item may occur twice, and a request may have 100 further repetitions.
    let describe_group = |count| call(&broker, &describe_configs(Resource::Group("g"), count), 4);
    assert!(describe_group(103).is_err());
    assert_eq!(describe_group(102).unwrap().results.len(), 102);
}

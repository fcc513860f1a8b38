//! The work of a metadata change depends on the change, and a large request is spread over turns.
//!
//! Work is counted in allocations and in visited entries, inside the shards' turns only. These
//! tests are a program of their own, because they replace the allocator.

use std::cell::RefCell;
use std::ops::Range;

use millrace_net::messages::alter_client_quotas::{
    AlterClientQuotasRequest, EntityData, EntryData, OpData,
};
use millrace_net::messages::create_acls::{AclCreation, CreateAclsRequest};
use millrace_net::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use millrace_net::messages::create_topics::CreateTopicsRequest;
use millrace_net::messages::delete_acls::{DeleteAclsFilter, DeleteAclsRequest};
use millrace_net::messages::delete_topics::DeleteTopicsRequest;
use millrace_net::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use millrace_net::messages::describe_log_dirs::DescribeLogDirsRequest;
use millrace_net::messages::incremental_alter_configs::IncrementalAlterConfigsRequest;
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic,
};
use millrace_replication::visits;
use millrace_requests as requests;
use millrace_sim::cluster::cost::MeasuredCluster;

/// The number of topics, ACLs and quotas in large metadata.
const LARGE: usize = 2_000;
const TOPIC_RESOURCE: i8 = 2;

thread_local! {
    /// The work of each turn since it was last taken.
    static TURNS: RefCell<Vec<u64>> = RefCell::default();
}

fn meter(turn: &mut dyn FnMut()) {
    let visits_before = visits::total();
    let allocations = allocation_counter::measure(turn).count_total;
    TURNS.with_borrow_mut(|turns| turns.push(allocations + visits::total() - visits_before));
}

/// The dot makes the controller check the name for collisions.
fn name(number: usize) -> String {
    format!("logs.{number}")
}

fn create_topics(cluster: &mut MeasuredCluster, numbers: Range<usize>) {
    let topics =
        numbers.map(|number| requests::topic(&name(number), 1, -1, &[("retention.ms", "-1")]));
    let request = CreateTopicsRequest { topics: topics.collect(), ..Default::default() };
    assert!(cluster.call(&request, 4).topics.iter().all(|topic| topic.error_code == 0));
}

fn alter_topics(cluster: &mut MeasuredCluster, numbers: Range<usize>) {
    let resources = numbers.flat_map(|number| {
        requests::alter_topic(&name(number), &[("min.insync.replicas", "1")]).resources
    });
    let request =
        IncrementalAlterConfigsRequest { resources: resources.collect(), validate_only: false };
    assert!(cluster.call(&request, 1).responses.iter().all(|result| result.error_code == 0));
}

fn add_partitions(cluster: &mut MeasuredCluster, numbers: Range<usize>) {
    let topics = numbers.map(|number| CreatePartitionsTopic {
        name: name(number),
        count: 2,
        assignments: None,
    });
    let request = CreatePartitionsRequest { topics: topics.collect(), ..Default::default() };
    assert!(cluster.call(&request, 2).results.iter().all(|result| result.error_code == 0));
}

fn delete_topics(cluster: &mut MeasuredCluster, numbers: Range<usize>) {
    let request =
        DeleteTopicsRequest { topic_names: numbers.map(name).collect(), ..Default::default() };
    assert!(cluster.call(&request, 4).responses.iter().all(|result| result.error_code == 0));
}

fn create_acls(cluster: &mut MeasuredCluster, numbers: Range<usize>) {
    // In these fields, 3 means LITERAL, READ and ALLOW.
    let creations = numbers.map(|number| AclCreation {
        resource_type: TOPIC_RESOURCE,
        resource_name: name(number),
        resource_pattern_type: 3,
        principal: "User:reader".to_owned(),
        host: "*".to_owned(),
        operation: 3,
        permission_type: 3,
    });

    let request = CreateAclsRequest { creations: creations.collect() };
    assert!(cluster.call(&request, 2).results.iter().all(|result| result.error_code == 0));
}

fn delete_acls(cluster: &mut MeasuredCluster, numbers: Range<usize>) {
    // Pattern type 3 is LITERAL, and 1 matches any operation and permission.
    let filters = numbers.map(|number| DeleteAclsFilter {
        resource_type_filter: TOPIC_RESOURCE,
        resource_name_filter: Some(name(number)),
        pattern_type_filter: 3,
        principal_filter: None,
        host_filter: None,
        operation: 1,
        permission_type: 1,
    });

    let response = cluster.call(&DeleteAclsRequest { filters: filters.collect() }, 2);
    assert!(response.filter_results.iter().all(|result| result.matching_acls.len() == 1));
}

fn set_quotas(cluster: &mut MeasuredCluster, numbers: Range<usize>) {
    let entries = numbers.map(|number| EntryData {
        entity: vec![EntityData {
            entity_type: "user".to_owned(),
            entity_name: Some(name(number)),
        }],
        ops: vec![OpData { key: "producer_byte_rate".to_owned(), value: 1e6, remove: false }],
    });

    let request = AlterClientQuotasRequest { entries: entries.collect(), validate_only: false };
    assert!(cluster.call(&request, 1).entries.iter().all(|result| result.error_code == 0));
}

type Change = fn(&mut MeasuredCluster, Range<usize>);

const CHANGES: [(&str, Change); 7] = [
    ("CreateTopics", create_topics),
    ("IncrementalAlterConfigs", alter_topics),
    ("CreatePartitions", add_partitions),
    ("DeleteTopics", delete_topics),
    ("CreateAcls", create_acls),
    ("DeleteAcls", delete_acls),
    ("AlterClientQuotas", set_quotas),
];

/// Returns the median work of a change to one item. The median leaves out periodic work.
fn median_work(cluster: &mut MeasuredCluster, change: Change, first: usize) -> u64 {
    let mut samples: [u64; 9] = std::array::from_fn(|sample| {
        // This discards the work of earlier turns.
        TURNS.take();
        change(cluster, first + sample..first + sample + 1);
        cluster.pause(10);
        TURNS.take().iter().sum()
    });

    samples.sort_unstable();
    samples[samples.len() / 2]
}

/// Returns the changes whose work on large metadata is more than twice that on small metadata.
fn growing_changes(mut cluster: MeasuredCluster) -> Vec<&'static str> {
    // The samples use items from `LARGE` and `2 * LARGE` on, which the filling does not touch.
    let small = CHANGES.map(|(_, change)| median_work(&mut cluster, change, LARGE));
    for fill in [create_topics, create_acls, set_quotas] {
        fill(&mut cluster, 0..LARGE);
    }
    cluster.pause(2_000);

    let mut growing = Vec::new();
    for ((api, change), small) in CHANGES.into_iter().zip(small) {
        let large = median_work(&mut cluster, change, 2 * LARGE);
        println!("{api}: {small} at first, {large} with {LARGE} of each");
        if large > 2 * small {
            growing.push(api);
        }
    }
    growing
}

#[test]
fn the_cost_of_a_change_on_a_single_node_does_not_grow_with_the_metadata() {
    assert_eq!(growing_changes(MeasuredCluster::start(1, meter)), [""; 0]);
}

#[test]
fn the_cost_of_a_change_in_a_quorum_does_not_grow_with_the_metadata() {
    assert_eq!(growing_changes(MeasuredCluster::start(3, meter)), [""; 0]);
}

#[test]
#[cfg(debug_assertions)]
fn a_walk_over_all_topics_for_each_image_is_found() {
    let mut cluster = MeasuredCluster::start(1, meter);
    cluster.plant_walk_per_image();
    assert_eq!(growing_changes(cluster), CHANGES.map(|(api, _)| api));
}

/// Runs a request, and checks that no turn does more than `percent` of its work.
fn assert_sliced<T>(api: &str, percent: u64, request: impl FnOnce() -> T) -> T {
    // This discards the work of earlier turns.
    TURNS.take();
    let response = request();

    let turns = TURNS.take();
    let total: u64 = turns.iter().sum();
    let longest = turns.into_iter().max().expect("the request took a turn");
    println!("{api}: {longest} of {total} in one turn");
    assert!(longest * 100 <= total * percent, "{api} does {longest} of {total} in one turn");
    response
}

#[test]
fn a_request_for_all_topics_is_spread_over_turns_and_gets_a_complete_response() {
    let mut cluster = MeasuredCluster::start(1, meter);
    assert_sliced("CreateTopics", 15, || create_topics(&mut cluster, 0..LARGE));
    assert_sliced("IncrementalAlterConfigs", 25, || alter_topics(&mut cluster, 0..LARGE));
    add_partitions(&mut cluster, 0..LARGE);

    let resources = (0..LARGE).map(|number| DescribeConfigsResource {
        resource_type: TOPIC_RESOURCE,
        resource_name: name(number),
        configuration_keys: None,
    });
    let request = DescribeConfigsRequest { resources: resources.collect(), ..Default::default() };
    for version in [3, 4] {
        let response = assert_sliced("DescribeConfigs", 10, || cluster.call(&request, version));
        let described = response.results.into_iter().filter(|result| !result.configs.is_empty());
        assert!(described.map(|result| result.resource_name).eq((0..LARGE).map(name)));
    }

    let request = DescribeLogDirsRequest { topics: None };
    let response = assert_sliced("DescribeLogDirs", 60, || cluster.call(&request, 4));
    let topics = response.results.iter().flat_map(|directory| &directory.topics);
    assert_eq!(topics.flat_map(|topic| &topic.partitions).count(), 2 * LARGE);

    let partitions = [0, 1].map(|partition_index| ListOffsetsPartition {
        partition_index,
        timestamp: -1,
        current_leader_epoch: -1,
    });
    let topics = (0..LARGE)
        .map(|number| ListOffsetsTopic { name: name(number), partitions: partitions.to_vec() });
    let request = ListOffsetsRequest { topics: topics.collect(), ..Default::default() };
    let response = assert_sliced("ListOffsets", 75, || cluster.call(&request, 7));
    let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
    assert_eq!(partitions.filter(|partition| partition.offset == 0).count(), 2 * LARGE);

    assert_eq!(cluster.partitions(), 2 * LARGE as u64);
    delete_topics(&mut cluster, 0..LARGE);
    assert_eq!(cluster.partitions(), 0, "the response waits for the last slice");
}

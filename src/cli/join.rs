//! How a node comes to its id when it joins a cluster: it asks there for one that is free, and has it written
//! down as its own before another takes it. Once its data folder has an id, that is the one.

use std::path::Path;
use std::time::{Duration, Instant};

use millrace_engine::partition_metadata::{META_PROPERTIES_FILE, read_meta_properties};
use millrace_net::ErrorCode;
use millrace_net::messages::broker_registration::{BrokerRegistrationRequest, Feature};
use millrace_net::messages::describe_quorum::{
    DescribeQuorumRequest, PartitionData, ResponsePartitionData, TopicData,
};
use millrace_quorum::election::FILE_NAME;
use millrace_replication::controller::{CLUSTER_METADATA_TOPIC, supported_features};
use millrace_wire::Uuid;

use super::address::Addresses;
use super::brokers::describe;
use super::client::Client;
use super::cluster::Cluster;
use super::error::CliError;
use super::tls::Security;
use crate::config::Membership;
use crate::config::membership::host_and_port;
use crate::setup::METADATA_DIRECTORY;

/// How long the cluster may take to be there: all of it may be starting, and its names not be known yet.
pub(super) const WAIT_MAX: Duration = Duration::from_mins(5);
const PAUSE: Duration = Duration::from_millis(500);
/// Ids that are tried, should others join at the same time.
const IDS_MAX: i32 = 1_000;

/// The id that a data folder has, if a broker has been there.
pub fn id_of_directory(directory: &str) -> Option<i32> {
    let bytes = std::fs::read(Path::new(directory).join(META_PROPERTIES_FILE)).ok()?;
    read_meta_properties(&bytes).ok().map(|properties| properties.node_id)
}

/// The same if that broker was one of several that vote who controls them, or followed those.
pub fn id_of_joined(directory: &str) -> Option<i32> {
    let election = Path::new(directory).join(METADATA_DIRECTORY).join(FILE_NAME);
    // Where voters are configured, or there is only one, the file knows no directories.
    let is_joined = std::fs::read_to_string(election).ok()?.contains("votedDirectoryId");
    id_of_directory(directory).filter(|_| is_joined)
}

/// Asks a cluster for an id.
///
/// - `cluster`: where some of its nodes are, and how they are spoken to.
/// - `incarnation`: random; the process registers by it again, and whole, once it has started.
/// - `own`: the advertised address. A broker that is registered there is this node on its previous disk.
/// - `report`: is told why it waits.
/// - The error says why there is none.
#[expect(clippy::disallowed_methods, reason = "it waits before there is a shard")]
pub fn claim_id(
    cluster: &Membership,
    (incarnation, own): (Uuid, Option<&(String, u16)>),
    report: fn(&str),
) -> Result<i32, String> {
    let address = |(host, port): &(String, u16)| host_and_port(host, *port);
    let seeds = Addresses(cluster.controllers.iter().map(address).collect());
    let security = Security::of_node(&cluster.to_controllers)?;
    let (begun, mut is_reported) = (Instant::now(), false);
    loop {
        let error = match claim_at(&seeds, &security, incarnation, own) {
            Ok(id) => return Ok(id),
            Err(error) => error,
        };
        if !error.is_unconnected || begun.elapsed() > WAIT_MAX {
            return Err(format!("cannot join {}: {error}", seeds.0.join(", ")));
        }
        if !std::mem::replace(&mut is_reported, true) {
            // To begin one here would make a second cluster of one that is only down.
            let hint = "to create a new one, give every node the same --join list of all nodes, or start \
                        the first node without --join";
            report(&format!("waiting for the cluster: {}; {hint}", error.what()));
        }
        std::thread::sleep(PAUSE);
    }
}

fn claim_at(
    seeds: &Addresses,
    security: &Security,
    incarnation: Uuid,
    own: Option<&(String, u16)>,
) -> Result<i32, CliError> {
    let mut cluster = Cluster::connect(seeds, security.clone())?;
    let known = describe(&mut cluster)?;
    let at_own_address = known.brokers.iter().filter(|it| {
        own.is_some_and(|(host, port)| {
            it.host.eq_ignore_ascii_case(host) && it.port == i32::from(*port)
        })
    });
    if let Some(id) = at_own_address.map(|it| it.broker_id).max() {
        return Ok(id);
    }
    let first = known.brokers.iter().map(|broker| broker.broker_id).max().unwrap_or(0) + 1;
    let quorum = quorum_of(&mut cluster.bootstrap)?;
    let Some(controller) = quorum.map(|quorum| quorum.leader_id).filter(|id| *id >= 0) else {
        return Ok(first);
    };
    let place = known.brokers.iter().find(|broker| broker.broker_id == controller);
    // Controllers of Apache Kafka are no brokers as a rule; then the id is not claimed before the start.
    let Some(place) = place else { return Ok(first) };
    let address = host_and_port(&place.host, place.port);
    let mut client = Client::connect(&address, security)?;
    if !client.serves::<BrokerRegistrationRequest>() {
        return Ok(first);
    }
    for broker_id in first..first.saturating_add(IDS_MAX) {
        let features = supported_features().into_iter().map(|feature| Feature {
            name: feature.name,
            min_supported_version: feature.min_supported_version,
            max_supported_version: feature.max_supported_version,
        });
        let request = BrokerRegistrationRequest {
            broker_id,
            cluster_id: known.cluster_id.clone(),
            incarnation_id: incarnation,
            features: features.collect(),
            // Its folders have no ids yet: replicas that it gets meanwhile stay without a directory.
            ..BrokerRegistrationRequest::default()
        };
        let response = client.call(&request)?;
        if response.error_code != ErrorCode::DuplicateBrokerRegistration.code() {
            super::error::check(&client.address, response.error_code, None)?;
            return Ok(broker_id);
        }
    }
    Err(CliError::refused(format!("{} gives no id", client.address)))
}

/// Who votes and who leads, if that is known.
pub(super) fn quorum_of(client: &mut Client) -> Result<Option<ResponsePartitionData>, CliError> {
    let request = DescribeQuorumRequest {
        topics: vec![TopicData {
            topic_name: CLUSTER_METADATA_TOPIC.to_owned(),
            partitions: vec![PartitionData { partition_index: 0 }],
        }],
    };
    let response = client.call(&request)?;
    if response.error_code == ErrorCode::ClusterAuthorizationFailed.code() {
        super::error::check(&client.address, response.error_code, None)?;
    }
    let topic = response.topics.into_iter().next();
    Ok(topic.and_then(|topic| topic.partitions.into_iter().next()))
}

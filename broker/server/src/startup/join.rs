//! Obtains a node id when a node joins a cluster.
//!
//! The node picks a free id and registers it at once, so that no other node takes it. An id that is
//! already stored in the data directory always wins.

use std::path::Path;
use std::time::{Duration, Instant};

use millrace_client::{Client, Error, ErrorKind, Security};
use millrace_config::Membership;
use millrace_engine::partition_metadata::{META_PROPERTIES_FILE, read_meta_properties};
use millrace_net::ErrorCode;
use millrace_net::messages::broker_registration::{BrokerRegistrationRequest, Feature};
use millrace_quorum::METADATA_DIRECTORY;
use millrace_quorum::election::FILE_NAME;
use millrace_replication::controller::supported_features;
use millrace_text::host_and_port;
use millrace_uring::sys::block_stop_signals;
use millrace_wire::Uuid;

use super::{CLIENT_ID, StartupError, reload_security, security};

/// A joining node waits this long for the cluster, because all nodes may be starting and their
/// names may not resolve yet.
pub(super) const WAIT_MAX: Duration = Duration::from_mins(5);
const PAUSE: Duration = Duration::from_millis(500);
/// A closed connection is retried only for this long after the first attempt.
const RESTART_WAIT: Duration = Duration::from_secs(2);
/// At most this many ids are tried while other nodes join at the same time.
const IDS_MAX: i32 = 1_000;

/// Returns the node id stored in a data directory, if there is one.
pub fn id_of_directory(directory: &str) -> Option<i32> {
    let bytes = std::fs::read(Path::new(directory).join(META_PROPERTIES_FILE)).ok()?;
    read_meta_properties(&bytes).ok().map(|properties| properties.node_id)
}

/// Like [`id_of_directory`], but only if the node has been a voter or an observer of a dynamic
/// quorum.
pub fn id_of_joined(directory: &str) -> Option<i32> {
    let election = Path::new(directory).join(METADATA_DIRECTORY).join(FILE_NAME);
    // With static voters or a single node, the file has no directory ids.
    let is_joined = std::fs::read_to_string(election).ok()?.contains("votedDirectoryId");
    if is_joined { id_of_directory(directory) } else { None }
}

/// Claims a node id in the cluster, and calls `report` once if it has to wait.
///
/// The broker later completes its registration with the same random `incarnation`. `own` is the
/// advertised address: a broker that is registered there is this node with its previous disk, so
/// its id is reused.
#[expect(clippy::disallowed_methods, reason = "this runs before the shards start")]
pub fn claim_id(
    cluster: &Membership,
    incarnation: Uuid,
    own: Option<&(String, u16)>,
    report: fn(&str),
) -> Result<i32, StartupError> {
    let address = |(host, port): &(String, u16)| host_and_port(host, *port);
    let seeds = cluster.controllers.iter().map(address).collect::<Vec<_>>();
    let mut security = security(&cluster.to_controllers)?;

    let started = Instant::now();
    let mut has_reported = false;
    loop {
        let error = match claim_at(&seeds, &security, incarnation, own) {
            Ok(id) => return Ok(id),
            Err(error) => error,
        };

        // A founder closes its connections when it restarts to join a restored node.
        let is_restarting =
            matches!(error.kind, ErrorKind::Closed(_)) && started.elapsed() < RESTART_WAIT;
        let is_transient = matches!(error.kind, ErrorKind::Connect(_)) || is_restarting;
        if !is_transient || started.elapsed() > WAIT_MAX {
            return Err(StartupError::Join { seeds, error });
        }

        if !has_reported {
            has_reported = true;
            // Creating a cluster here would split one that is merely down.
            let hint = "to create a new one, give every node the same --join list of all nodes, or start \
                        the first node without --join";
            report(&format!("waiting for the cluster: {error}; {hint}"));
        }
        std::thread::sleep(PAUSE);
        reload_security(&cluster.to_controllers, &mut security);
    }
}

/// Makes one attempt of [`claim_id`].
fn claim_at(
    seeds: &[String],
    security: &Security,
    incarnation: Uuid,
    own: Option<&(String, u16)>,
) -> Result<i32, Error> {
    let mut seed = Client::bootstrap(seeds, security, CLIENT_ID, block_stop_signals)?;
    let cluster = seed.describe_cluster()?;

    let at_own_address = cluster.brokers.iter().filter(|broker| {
        own.is_some_and(|(host, port)| {
            broker.host.eq_ignore_ascii_case(host) && broker.port == i32::from(*port)
        })
    });
    if let Some(id) = at_own_address.map(|broker| broker.broker_id).max() {
        return Ok(id);
    }

    let first_free_id =
        cluster.brokers.iter().map(|broker| broker.broker_id).max().unwrap_or(0) + 1;
    let quorum = seed.describe_quorum()?;
    let Some(controller_id) = quorum.map(|quorum| quorum.leader_id).filter(|id| *id >= 0) else {
        return Ok(first_free_id);
    };

    let controller = cluster.brokers.iter().find(|broker| broker.broker_id == controller_id);
    // Apache Kafka's controllers are usually not brokers. The id is then not reserved before
    // startup.
    let Some(controller) = controller else { return Ok(first_free_id) };

    let address = host_and_port(&controller.host, controller.port);
    let mut client = Client::connect(&address, security, CLIENT_ID)?;
    if !client.supports::<BrokerRegistrationRequest>() {
        return Ok(first_free_id);
    }

    // A registration reserves its id. It is a duplicate if another joining node was faster.
    for broker_id in first_free_id..first_free_id.saturating_add(IDS_MAX) {
        let features = supported_features().into_iter().map(|feature| Feature {
            name: feature.name,
            min_supported_version: feature.min_supported_version,
            max_supported_version: feature.max_supported_version,
        });
        let request = BrokerRegistrationRequest {
            broker_id,
            cluster_id: cluster.cluster_id.clone(),
            incarnation_id: incarnation,
            features: features.collect(),
            // The log directories have no ids yet, so replicas assigned in the meantime have no
            // directory.
            ..BrokerRegistrationRequest::default()
        };

        let response = client.call(&request)?;
        if response.error_code != ErrorCode::DuplicateBrokerRegistration.code() {
            Error::check(client.address(), response.error_code, None)?;
            return Ok(broker_id);
        }
    }

    Err(Error::broker(
        client.address(),
        ErrorCode::DuplicateBrokerRegistration.code(),
        Some("no free node id was found"),
    ))
}

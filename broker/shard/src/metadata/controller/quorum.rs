//! Writes the voter set and epoch of a single-node quorum for Apache Kafka.
//!
//! A single node holds no elections and does not need them. Apache Kafka may take over the
//! directory later: at `kraft.version` 1 it reads the voters and the controller's address only from
//! these records. Source: KIP-853.

use bytes::Bytes;
use millrace_config::{View, setting};
use millrace_engine::LeaderEpoch;
use millrace_replication::BrokerId;
use millrace_replication::control::{ControlRecord, Voter, kraft_version, kraft_voters};
use millrace_replication::image::Quorum;
use millrace_wire::Uuid;

use crate::setup::Setup;

/// The controller listener in Kafka's default `config/server.properties`.
const LISTENER: (&str, &str, u16) = ("CONTROLLER", "localhost", 9093);

/// Returns the `kraft.version` 1 records with this node as the only voter. `directory` is the id of
/// the directory that holds the metadata log.
pub(super) fn own_voter(setup: &Setup, directory: Uuid) -> Vec<ControlRecord> {
    let configured = controller_listeners(setup);
    let endpoints = if configured.is_empty() {
        let (name, host, port) = LISTENER;
        vec![(name.to_owned(), host.to_owned(), port)]
    } else {
        configured
    };

    let voter = Voter {
        id: BrokerId(setup.node_id),
        directory_id: directory,
        endpoints,
        kraft_versions: (0, 1),
    };
    vec![kraft_version(1), kraft_voters(&[voter])]
}

/// Whether the node is configured for a dynamic quorum: it has a controller listener and no
/// `controller.quorum.voters`.
pub(super) fn has_voters_in_log(setup: &Setup) -> bool {
    let view = View::of(&setup.statics);
    let voters = view.text(setting!("controller.quorum.voters")).unwrap_or_default();
    voters.trim().is_empty() && !controller_listeners(setup).is_empty()
}

/// The file in the metadata log's directory in which Kafka's voters store the latest election.
pub(super) const STATE_FILE: &str = "quorum-state";

/// Returns the contents of [`STATE_FILE`] for a new log. Kafka reads the epoch to exceed from it.
pub(super) fn state(setup: &Setup, epoch: LeaderEpoch, quorum: &Quorum) -> Bytes {
    let node = setup.node_id;
    let text = if quorum.kraft_version == 0 && !has_voters_in_log(setup) {
        format!(
            r#"{{"clusterId":"","leaderId":{node},"leaderEpoch":{epoch},"votedId":-1,"appliedOffset":0,"currentVoters":[{{"voterId":{node}}}],"data_version":0}}"#
        )
    } else {
        let no_directory = Uuid::ZERO;
        format!(
            r#"{{"leaderId":{node},"leaderEpoch":{epoch},"votedId":-1,"votedDirectoryId":"{no_directory}","data_version":1}}"#
        )
    };
    Bytes::from(text)
}

/// Returns the name and the advertised host and port of each controller listener.
fn controller_listeners(setup: &Setup) -> Vec<(String, String, u16)> {
    setup
        .controller_endpoints
        .iter()
        .map(|endpoint| (endpoint.name.clone(), endpoint.host.clone(), endpoint.port))
        .collect()
}

//! Starts a cluster from a directory that `millrace tier restore` has written.
//!
//! The first node that starts on the directory adapts it to its own id and quorum. The new
//! `meta.properties` completes that, so an interrupted attempt is repeated.

#![expect(clippy::disallowed_types, reason = "it runs before there is a shard")]

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use millrace_config::{BrokerConfig, Loaded};
use millrace_engine::partition_metadata::{
    META_PROPERTIES_FILE, read_meta_properties, write_meta_properties,
};
use millrace_engine::segment::log_name;
use millrace_engine::{MetaProperties, Offset};
use millrace_io::{StoreAction, StoreRequest, StoreResponse};
use millrace_logging::target;
use millrace_quorum::{METADATA_DIRECTORY, snapshot};
use millrace_replication::BrokerId;
use millrace_replication::control::Voter;
use millrace_replication::random::Random;
use millrace_tier::cluster::Identity;
use millrace_tier::restore::{Contents, LAYOUT_FILE, Layout};
use millrace_wire::Uuid;
use tracing::{info, warn};

use super::founding::directories;
use crate::server::Machine;

/// Returns the node's directory that a restore has written, if it has one.
pub(super) fn directory(config: &BrokerConfig) -> Option<&Path> {
    directories(config).map(Path::new).find(|root| root.join(LAYOUT_FILE).exists())
}

pub(super) fn properties(root: &Path) -> Option<MetaProperties> {
    read_meta_properties(&fs::read(root.join(META_PROPERTIES_FILE)).ok()?).ok()
}

/// Adapts a restored directory to this node, unless a node has started on it before.
pub fn claim(loaded: &Loaded, machine: &Machine) -> io::Result<()> {
    let Some(root) = directory(&loaded.config) else { return Ok(()) };
    // A restored directory has no id until a node claims it. That is checked again under the lock.
    let unclaimed = || properties(root).filter(|properties| properties.directory_id.is_none());
    if unclaimed().is_none() {
        return Ok(());
    }

    let lock = millrace_uring::lock_directory(root, Duration::ZERO)?;
    let (Some(_lock), Some(mut properties)) = (lock, unclaimed()) else {
        return Err(io::Error::other("another process is using it"));
    };

    let layout = Layout::decode(&fs::read(root.join(LAYOUT_FILE))?).map_err(io::Error::other)?;
    let config = &loaded.config;
    let is_id_set = ["node.id", "broker.id"].iter().any(|name| loaded.statics.get(name).is_some());
    let brokers = layout.brokers(is_id_set.then_some(BrokerId(config.node_id)));
    if let Some(reason) = mismatch(config, &layout, brokers[0]) {
        return Err(io::Error::other(reason));
    }

    if loaded.cluster_id.as_ref().is_some_and(|id| *id != properties.cluster_id) {
        let id = &properties.cluster_id;
        return Err(io::Error::other(format!(
            "its cluster is a new one; give all nodes CLUSTER_ID={id}"
        )));
    }

    // The shards derive their ids from the same seed, so it is inverted to get a different one.
    let directory_id = Random::new(!machine.seed).uuid();
    // The metadata is rewritten, with the chosen broker ids and for this node's kind of quorum.
    if layout.contents != Contents::Partitions {
        let now = millrace_uring::sys::now().wall;
        let role = config.membership.as_ref().and_then(|member| member.controller_role.as_ref());
        let (name, content) = match role {
            None => (log_name(Offset(0)), layout.log(&brokers, now).into()),
            // Without static voters, the snapshot has to name the first one.
            Some(role) if role.voters.is_empty() => {
                layout.snapshot(&brokers, Some(own_voter(config, machine, directory_id)), now)
            }
            Some(_) => layout.snapshot(&brokers, None, now),
        };

        let metadata = root.join(METADATA_DIRECTORY);
        for entry in fs::read_dir(&metadata)? {
            fs::remove_file(entry?.path())?;
        }
        write_durably(&metadata, &name, &content)?;
    }

    properties.node_id = config.node_id;
    properties.directory_id = Some(directory_id);
    write_durably(root, META_PROPERTIES_FILE, write_meta_properties(&properties).as_ref())?;

    let ids: Vec<String> = brokers.iter().map(ToString::to_string).collect();
    info!(
        target: target::CLUSTER,
        "this node starts the restored cluster {}, whose replicas are assigned to brokers {}",
        properties.cluster_id,
        ids.join(", ")
    );
    Ok(())
}

/// Returns why this node cannot start on the directory, if it cannot.
fn mismatch(config: &BrokerConfig, layout: &Layout, first_broker: BrokerId) -> Option<String> {
    let needed = match &config.membership {
        Some(_) if layout.is_rehearsal() => {
            return Some(
                "a rehearsal is a single node; remove the settings that name others".into(),
            );
        }
        Some(member) if member.is_broker_only() => Contents::Partitions,
        Some(member) if member.controller_role.as_ref().is_some_and(|role| !role.has_broker) => {
            Contents::Metadata
        }
        _ => Contents::Everything,
    };

    if needed != layout.contents {
        let purpose = match layout.contents {
            Contents::Everything => {
                "a node with both roles; for dedicated controllers, restore again with --controller-dir"
            }
            Contents::Metadata => "a node with process.roles=controller",
            Contents::Partitions => "a node with process.roles=broker",
        };
        return Some(format!("it is meant for {purpose}"));
    }

    if needed != Contents::Metadata && first_broker.0 != config.node_id {
        return Some(format!(
            "it is meant for node.id={first_broker}; set that, or restore again with --node-ids"
        ));
    }
    None
}

/// Describes this node as the first voter. The node corrects the addresses when it is elected.
fn own_voter(config: &BrokerConfig, machine: &Machine, directory_id: Uuid) -> Voter {
    let endpoints = config.listeners.controller.iter().map(|listener| {
        let host = if listener.is_wildcard() { &machine.host_name } else { &listener.host };
        (listener.name.clone(), host.clone(), listener.port)
    });
    let id = BrokerId(config.node_id);
    Voter { id, directory_id, endpoints: endpoints.collect(), kraft_versions: (0, 1) }
}

fn write_durably(directory: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let temporary = directory.join(format!("{name}.part"));
    let mut file =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;

    fs::rename(&temporary, directory.join(name))?;
    File::open(directory)?.sync_all()
}

/// Returns whether this node is a voter without metadata, although the store shows that its cluster
/// exists. Such voters must not elect each other, because they would outvote the restored one.
///
/// If the store cannot be read, the node starts as usual. An empty cluster never writes to it.
pub fn must_await_metadata(loaded: &Loaded) -> bool {
    let config = &loaded.config;
    let is_voter =
        config.membership.as_ref().is_some_and(|member| member.controller_role.is_some());
    if !is_voter || has_metadata_records(config) {
        return false;
    }

    let formatted = directories(config).find_map(|root| properties(Path::new(root)));
    let cluster_id =
        formatted.map(|properties| properties.cluster_id).or_else(|| loaded.cluster_id.clone());
    let must_wait = store_owner(loaded).is_some_and(|owner| Some(owner.cluster_id) == cluster_id);
    if must_wait {
        warn!(
            target: target::QUORUM,
            "the object store has this cluster's data, so this empty voter waits for one that has \
             the metadata; if there is none, run `millrace tier restore`"
        );
    }
    must_wait
}

/// Formatting leaves a snapshot at offset 0, which does not count.
fn has_metadata_records(config: &BrokerConfig) -> bool {
    super::founding::metadata_files(config).any(|name| snapshot::parse_name(&name) != Some(0))
}

/// Returns the identity of the cluster that owns the object store, if it can be read.
fn store_owner(loaded: &Loaded) -> Option<Identity> {
    let setting = |name: &str| loaded.statics.get(name).map(str::to_owned);
    let client = millrace_store::open(&setting, &millrace_store::process_variable).ok()?;
    let request = StoreRequest { key: Identity::KEY.to_owned(), action: StoreAction::Get(None) };
    let StoreResponse::Object(bytes, _) = client(request).ok()? else {
        unreachable!("a read returns an object")
    };
    Identity::decode(&bytes).ok()
}

//! Tracks the brokers of a cluster and keeps a connection to each.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use millrace_client::{Client, Security};
use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_net::ErrorCode;
use millrace_net::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseTopic,
};
use millrace_text::host_and_port;
use millrace_uring::sys::block_stop_signals;

use crate::address::Addresses;
use crate::error::{CliError, check};

/// The `client.id` of all commands.
pub const CLIENT_ID: &str = "millrace-cli";

/// The connections of a command to the brokers of one cluster.
#[derive(Debug)]
pub struct Cluster {
    /// The bootstrap connection, used for requests that any broker can handle.
    pub bootstrap: Client,
    /// The addresses from `--bootstrap`.
    seeds: Addresses,
    security: Security,
    nodes: BTreeMap<i32, Client>,
    addresses: BTreeMap<i32, String>,
}

impl Cluster {
    /// Makes [`Self::topic`] ask the broker to create a missing topic.
    pub const AUTO_CREATE: bool = true;
    /// Makes [`Self::topic`] only look the topic up.
    pub const NO_CREATE: bool = false;

    /// Connects to the first address that responds. Waits briefly for a broker that is still
    /// starting.
    pub fn connect(seeds: &Addresses, security: Security) -> Result<Self, CliError> {
        Ok(Self::new(
            Client::bootstrap(&seeds.0, &security, CLIENT_ID, block_stop_signals)?,
            seeds.clone(),
            security,
        ))
    }

    /// Makes one attempt to connect to one address.
    pub fn connect_to(address: String, security: Security) -> Result<Self, CliError> {
        Ok(Self::new(
            Client::connect(&address, &security, CLIENT_ID)?,
            Addresses(vec![address]),
            security,
        ))
    }

    /// Returns the user as which this command logs in, if it does so with SCRAM.
    pub fn scram_user(&self) -> Option<&str> {
        let credentials = self.security.credentials.as_ref()?;
        let is_scram = matches!(credentials.mechanism, millrace_sasl::Mechanism::Scram(_));
        is_scram.then_some(credentials.user.as_str())
    }

    /// Opens separate connections to the same cluster.
    pub fn connect_again(&self) -> Result<Self, CliError> {
        // The address that has already responded goes first.
        let mut seeds = self.seeds.clone();
        seeds.0.sort_shared_by_key(|address| address != self.bootstrap.address());
        Self::connect(&seeds, self.security.clone())
    }

    const fn new(bootstrap: Client, seeds: Addresses, security: Security) -> Self {
        Self { bootstrap, seeds, security, nodes: BTreeMap::new(), addresses: BTreeMap::new() }
    }

    /// Discards lost connections and replaces the bootstrap connection if it is one of them.
    fn reconnect(&mut self) -> Result<(), CliError> {
        self.nodes.retain(|_, client| !client.is_lost());
        if self.bootstrap.is_lost() {
            let addresses = self.seeds.0.iter().chain(self.addresses.values());
            let connected =
                Client::connect_any(addresses, &self.security, CLIENT_ID, block_stop_signals);
            self.bootstrap = connected.map_err(|error| CliError::from(error).after_reconnect())?;
        }
        Ok(())
    }

    /// Returns the metadata of the given topics, or of all topics. Never creates a topic.
    ///
    /// Call this first after losing a connection: it reconnects and refreshes the broker addresses.
    pub fn metadata(&mut self, topics: Option<&[String]>) -> Result<MetadataResponse, CliError> {
        self.metadata_or_create(topics, Self::NO_CREATE)
    }

    /// Like [`Self::metadata`]. With `create`, the broker may auto-create missing topics.
    pub(crate) fn metadata_or_create(
        &mut self,
        topics: Option<&[String]>,
        create: bool,
    ) -> Result<MetadataResponse, CliError> {
        let request_topics = |names: &[String]| {
            names
                .iter()
                .map(|name| MetadataRequestTopic {
                    name: Some(name.clone()),
                    ..MetadataRequestTopic::default()
                })
                .collect()
        };
        let request = MetadataRequest {
            topics: topics.map(request_topics),
            allow_auto_topic_creation: create,
            ..MetadataRequest::default()
        };

        self.reconnect()?;
        let response = self.bootstrap.call(&request)?;
        check(self.bootstrap.address(), response.error_code, None)?;

        self.addresses = response
            .brokers
            .iter()
            .map(|broker| (broker.node_id, host_and_port(&broker.host, broker.port)))
            .collect_tree();
        Ok(response)
    }

    /// Returns the metadata of one topic. Fails if the topic does not exist.
    pub fn topic(&mut self, name: &str, create: bool) -> Result<MetadataResponseTopic, CliError> {
        let names = [name.to_owned()];
        let response = self.metadata_or_create(Some(&names), create)?;
        let topic = response.topics.into_iter().next().ok_or_else(|| {
            CliError::refused(format!(
                "{} returned no metadata for topic {name}",
                self.bootstrap.address()
            ))
        })?;
        check_topic(&topic)?;
        Ok(topic)
    }

    /// Returns the connection to a node from the latest metadata, and opens it if necessary.
    pub fn node(&mut self, id: i32) -> Result<&mut Client, CliError> {
        let entry = match self.nodes.entry(id) {
            Entry::Occupied(entry) => return Ok(entry.into_mut()),
            Entry::Vacant(entry) => entry,
        };

        let Some(address) = self.addresses.get(&id) else {
            return Err(CliError::broker(
                format_args!("node {id}"),
                ErrorCode::LeaderNotAvailable.code(),
                Some("the broker is not running"),
            ));
        };
        let client = Client::connect(address, &self.security, CLIENT_ID).map_err(|error| {
            let bootstrap = self.bootstrap.address();
            CliError::unreachable(format!("{bootstrap} advertises node {id} at {address}; {error}"))
                .hint(
                    "check that the node is running and that its advertised.listeners is \
                     reachable from here",
                )
        })?;
        Ok(entry.insert(client))
    }

    /// Returns a function with which another thread can connect to an address.
    pub fn connector(&self, address: String) -> impl FnOnce() -> Result<Client, CliError> + use<> {
        let security = self.security.clone();
        move || Ok(Client::connect(&address, &security, CLIENT_ID)?)
    }

    /// Refreshes the metadata and returns the ids of the running brokers.
    pub fn running(&mut self) -> Result<Vec<i32>, CliError> {
        self.metadata(Some(&[]))?;
        Ok(self.addresses.keys().copied().collect())
    }

    /// Fails unless the latest metadata lists the broker.
    pub fn check_running(&self, id: i32) -> Result<(), CliError> {
        if self.addresses.contains_key(&id) {
            return Ok(());
        }
        let ids: Vec<String> = self.addresses.keys().map(ToString::to_string).collect();
        Err(CliError::refused(format!("broker {id} is not running or does not exist"))
            .hint(format!("running brokers: {}", ids.join(", "))))
    }

    /// Returns the ids and addresses of all brokers in the latest metadata.
    pub const fn brokers(&self) -> &BTreeMap<i32, String> {
        &self.addresses
    }
}

/// Fails if the metadata of a topic has an error.
pub fn check_topic(topic: &MetadataResponseTopic) -> Result<(), CliError> {
    let name = topic.name.as_deref().unwrap_or_default();
    // The wording is that of Kafka's tool, which scripts may match.
    let missing = format!("Topic '{name}' does not exist as expected");
    let is_missing = topic.error_code == ErrorCode::UnknownTopicOrPartition.code();
    let message = is_missing.then_some(missing.as_str());
    check(format_args!("topic {name}"), topic.error_code, message)
}

/// Whether two broker ids may be of one node. With `millrace.shard.listeners`, node 1 also appears as 10001, 20001
/// and so on.
pub const fn is_same_node(a: i32, b: i32) -> bool {
    node_of(a) == node_of(b)
}

/// Returns the same number for all broker ids of a node.
pub const fn node_of(broker: i32) -> i32 {
    /// The difference between the broker ids of two consecutive shards.
    const SHARD_ID_STEP: i32 = 10_000;
    broker % SHARD_ID_STEP
}

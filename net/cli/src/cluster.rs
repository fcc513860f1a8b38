//! The brokers of a cluster: who leads what, and a connection to each.

use std::collections::BTreeMap;

use millrace_net::ErrorCode;
use millrace_net::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseTopic,
};

use super::address::Addresses;
use super::error::{CliError, check};
use millrace_client::Client;
use millrace_client::Security;
use millrace_text::host_and_port;

/// The `client.id` of all commands.
pub(crate) const CLIENT_ID: &str = "millrace-cli";

/// See the file's head.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// The broker that was asked first; it answers what any broker can.
    pub(crate) bootstrap: Client,
    /// Where to begin, as it was typed.
    seeds: Addresses,
    security: Security,
    nodes: BTreeMap<i32, Client>,
    addresses: BTreeMap<i32, String>,
}

impl Cluster {
    /// Connects to the first of the addresses that answers. Waits a little for a broker that was
    /// started a moment ago and does not listen yet.
    pub(crate) fn connect(seeds: &Addresses, security: Security) -> Result<Self, CliError> {
        Ok(Self {
            bootstrap: Client::bootstrap(&seeds.0, &security, CLIENT_ID)?,
            seeds: seeds.clone(),
            security,
            nodes: BTreeMap::new(),
            addresses: BTreeMap::new(),
        })
    }

    /// Makes way for new connections where one was lost. Answers that were awaited on it never
    /// come.
    fn reconnect(&mut self) -> Result<(), CliError> {
        self.nodes.retain(|_, client| !client.is_lost());
        if self.bootstrap.is_lost() {
            let known = self.seeds.0.iter().chain(self.addresses.values());
            let found = Client::connect_any(known, &self.security, CLIENT_ID);
            self.bootstrap = found.map_err(|error| CliError::from(error).of_known_user())?;
        }
        Ok(())
    }

    /// All topics' metadata, or that of some. Makes no topic.
    ///
    /// Whoever lost a connection asks this first: it makes new ones, and knows who leads.
    pub(crate) fn metadata(
        &mut self,
        topics: Option<&[String]>,
    ) -> Result<MetadataResponse, CliError> {
        self.metadata_or_create(topics, false)
    }

    /// As [`Self::metadata`]; `create` lets the broker make topics that are not there, if it does.
    pub(crate) fn metadata_or_create(
        &mut self,
        topics: Option<&[String]>,
        create: bool,
    ) -> Result<MetadataResponse, CliError> {
        let named = |names: &[String]| {
            names
                .iter()
                .map(|name| MetadataRequestTopic {
                    name: Some(name.clone()),
                    ..MetadataRequestTopic::default()
                })
                .collect()
        };
        let request = MetadataRequest {
            topics: topics.map(named),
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
            .collect();
        Ok(response)
    }

    /// One topic's metadata. Its absence is an error.
    pub(crate) fn topic(
        &mut self,
        name: &str,
        create: bool,
    ) -> Result<MetadataResponseTopic, CliError> {
        let names = [name.to_owned()];
        let response = self.metadata_or_create(Some(&names), create)?;
        let topic = response.topics.into_iter().next().ok_or_else(|| {
            CliError::refused(format!("{}: no answer for topic {name}", self.bootstrap.address()))
        })?;
        // In the words of Kafka's tool.
        let missing = format!("Topic '{name}' does not exist as expected");
        let is_missing = topic.error_code == ErrorCode::UnknownTopicOrPartition.code();
        let words = is_missing.then_some(missing.as_str());
        check(format_args!("topic {name}"), topic.error_code, words)?;
        Ok(topic)
    }

    /// The connection to a node that the last metadata named.
    pub(crate) fn node(&mut self, id: i32) -> Result<&mut Client, CliError> {
        if !self.nodes.contains_key(&id) {
            let Some(address) = self.addresses.get(&id) else {
                return Err(CliError::broker(
                    format_args!("node {id}"),
                    ErrorCode::LeaderNotAvailable.code(),
                    Some("no such broker is up"),
                ));
            };
            let client = Client::connect(address, &self.security, CLIENT_ID).map_err(|error| {
                let first = self.bootstrap.address();
                CliError::unreachable(format!("{first} names node {id} at {address}; {error}"))
                    .hint("what brokers are called is the broker's advertised.listeners")
            })?;
            self.nodes.insert(id, client);
        }
        Ok(self.nodes.get_mut(&id).unwrap_or(&mut self.bootstrap))
    }

    /// All brokers' ids and addresses, by the last metadata.
    pub(crate) const fn brokers(&self) -> &BTreeMap<i32, String> {
        &self.addresses
    }
}

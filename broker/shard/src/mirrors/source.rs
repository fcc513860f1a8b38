//! What a shard knows of a source: how to connect, its brokers, and the leaders of its partitions.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use millrace_client::{Properties, Security};
use millrace_collections::CollectTree as _;
use millrace_mirror::{Mirror, SourceSecurity, split_address};
use millrace_net::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseTopic,
};
use millrace_tls::Clock;

use crate::context::Context;
use crate::mirrors::env::Env;
use crate::network::{ClientSecurity, Route, SourceChannel};

/// Why a response about the source's topics is rejected. The message follows the broker's address.
#[derive(Debug, thiserror::Error)]
pub(super) enum MetadataError {
    #[error("its response is malformed")]
    Malformed,
    #[error("it has this cluster's id, and a cluster cannot mirror itself")]
    OwnCluster,
    #[error("it belongs to cluster {actual}, but the mirror follows {expected}")]
    OtherCluster { actual: String, expected: String },
    #[error("it knows no broker")]
    NoBrokers,
}

/// Why the stored connection settings of a source are unusable.
#[derive(Debug, thiserror::Error)]
enum SecurityError {
    #[error("the source's credentials were not restored from the backup")]
    NotRestored,
    #[error("{0}")]
    Invalid(millrace_client::ConfigError),
}

#[derive(Debug)]
pub(super) struct Source {
    /// The settings of connections, or `None` if they are invalid.
    security: Option<Arc<ClientSecurity>>,
    pub brokers: BTreeMap<i32, (String, u16)>,
    /// The topics of the latest metadata, with their partitions in order.
    pub topics: BTreeMap<String, MetadataResponseTopic>,
    /// Why there is no current metadata.
    pub error: Option<String>,
    /// The number of attempts to connect for metadata, each of which takes the next address.
    attempts: usize,
}

/// Returns a request for these topics, or for all. It creates none.
pub(super) fn metadata_request<'a>(
    names: Option<impl IntoIterator<Item = &'a str>>,
) -> MetadataRequest {
    let topic =
        |name: &str| MetadataRequestTopic { name: Some(name.to_owned()), ..Default::default() };
    MetadataRequest {
        topics: names.map(|names| names.into_iter().map(topic).collect()),
        allow_auto_topic_creation: false,
        ..Default::default()
    }
}

impl Source {
    pub(super) fn new(cx: &Context, mirror: &Mirror) -> Self {
        let security = security(cx, mirror).map(Arc::new);
        let error = security.as_ref().err().map(|reason| {
            format!("{reason}; run `millrace mirror alter {} --source-config FILE`", mirror.name)
        });
        let brokers = BTreeMap::new();
        let topics = BTreeMap::new();
        Self { security: security.ok(), brokers, topics, error, attempts: 0 }
    }

    pub(super) const fn can_connect(&self) -> bool {
        self.security.is_some()
    }

    /// Connects a channel. The metadata channel tries the seeds and the known brokers in turn.
    pub(super) fn dial(&mut self, env: &mut Env<'_>, mirror: &Mirror, channel: SourceChannel) {
        let address = match channel {
            SourceChannel::Fetch(node) | SourceChannel::Groups(node) => {
                self.brokers.get(&node).map(|(host, port)| (host.as_str(), *port))
            }
            SourceChannel::Metadata => {
                let seeds =
                    mirror.settings.from.iter().filter_map(|address| split_address(address));
                let brokers = self.brokers.values().map(|(host, port)| (host.as_str(), *port));
                let addresses: Vec<_> = seeds.chain(brokers).collect();
                self.attempts += 1;
                addresses.get((self.attempts - 1) % addresses.len().max(1)).copied()
            }
        };

        let listener = format!("of the source of mirror {}", mirror.name);
        let route = address.map(|(host, port)| Route { listener, host: host.to_owned(), port });
        let channel = env.channel(channel);
        env.network.dial_source(env.cx, channel, route.zip(self.security.clone()));
    }

    /// Takes a Metadata response, unless it comes from the wrong cluster.
    pub(super) fn update(
        &mut self,
        cx: &Context,
        mirror: &Mirror,
        response: MetadataResponse,
    ) -> Result<(), MetadataError> {
        let id = response.cluster_id.unwrap_or_default();
        if id == *cx.cluster_id {
            return Err(MetadataError::OwnCluster);
        }
        if let Some(expected) = &mirror.source_cluster_id
            && *expected != id
        {
            return Err(MetadataError::OtherCluster { actual: id, expected: expected.clone() });
        }
        if response.brokers.is_empty() {
            return Err(MetadataError::NoBrokers);
        }

        let brokers = response.brokers.into_iter();
        self.brokers = brokers
            .filter_map(|broker| {
                Some((broker.node_id, (broker.host, u16::try_from(broker.port).ok()?)))
            })
            .collect_tree();
        let topics = response.topics.into_iter().filter_map(|mut topic| {
            topic.partitions.sort_unstable_by_key(|partition| partition.partition_index);
            Some((topic.name.clone()?, topic))
        });
        self.topics = topics.collect_tree();
        self.error = None;
        Ok(())
    }
}

fn security(cx: &Context, mirror: &Mirror) -> Result<ClientSecurity, SecurityError> {
    let stored = SourceSecurity::of(&cx.image, &mirror.name);
    if mirror.has_security && stored.is_none() {
        return Err(SecurityError::NotRestored);
    }

    let stored = stored.unwrap_or_default();
    let pairs: Vec<_> =
        stored.properties.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let mut load = |path: &str| stored.file(path).ok_or(io::ErrorKind::NotFound.into());
    let clock = Clock::at(cx.now.wall);
    let security = Security::read_with(&Properties::of(&pairs), &mut load, &clock)
        .map_err(SecurityError::Invalid)?;
    Ok(ClientSecurity::new(security, clock))
}

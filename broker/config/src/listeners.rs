//! The bound and advertised listeners, and the rules between their settings.
//!
//! The settings are `listeners`, `advertised.listeners`, `listener.security.protocol.map`,
//! `inter.broker.listener.name`, `controller.listener.names` and Millrace's own
//! `millrace.shard.listeners`. The rules are Kafka's, and comments mark where this broker is more
//! lenient. As in Kafka, names are compared in upper case.

use std::collections::BTreeMap;

use millrace_collections::CollectTree as _;
use millrace_properties::split_list;
use millrace_wire::SecurityProtocol;

use super::key::{ListKey, SettingKey, TextKey};
use super::layers::ConfigError;
use super::membership::{has_role, own_static_voter};
use super::peers::PeerConfig;
use super::security::ListenerSecurity;
use super::view::View;
use crate::setting;

/// The distance between the broker ids that are advertised for the shards of one node.
pub const SHARD_ID_STEP: i32 = 10_000;

/// How a node finds the other nodes of its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Discovery {
    /// `millrace.discovery.ms`: how long a node with an empty disk listens before it creates a cluster.
    pub wait_ms: u64,
    /// How many other nodes must call with empty disks before this one creates a cluster.
    pub founding_peers: usize,
    /// Whether the object store shows that the cluster of this empty voter exists.
    pub awaits_metadata: bool,
    /// The settings for dialing each listener of other nodes, by the listener's name.
    pub listeners: BTreeMap<String, PeerConfig>,
}

/// A named address to listen on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listener {
    /// The name, in upper case.
    pub name: String,
    /// The security protocol.
    pub protocol: SecurityProtocol,
    /// The host name or address, without brackets. Empty means all interfaces.
    pub host: String,
    /// The port. 0 lets the kernel choose one.
    pub port: u16,
}

impl Listener {
    /// Whether the listener binds all interfaces.
    pub fn is_wildcard(&self) -> bool {
        matches!(self.host.as_str(), "" | "0.0.0.0" | "::" | "0:0:0:0:0:0:0:0")
    }
}

/// The host that is advertised to the clients of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdvertisedHost {
    /// A fixed host name or address.
    Fixed(String),
    /// The listener binds all interfaces and no address is configured. A client receives the
    /// address that it connected to if the response can depend on the client, and the host name
    /// otherwise.
    Derived,
}

/// The advertised address of one listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advertised {
    /// The listener's name.
    pub name: String,
    /// The security protocol.
    pub protocol: SecurityProtocol,
    /// The advertised host.
    pub host: AdvertisedHost,
    /// The advertised port. `None` means the port that was bound.
    pub port: Option<u16>,
}

impl Advertised {
    fn of(listener: &Listener) -> Self {
        Self {
            name: listener.name.clone(),
            protocol: listener.protocol,
            host: if listener.is_wildcard() {
                AdvertisedHost::Derived
            } else {
                AdvertisedHost::Fixed(listener.host.clone())
            },
            port: Some(listener.port).filter(|port| *port != 0),
        }
    }

    /// Returns the host and port to advertise.
    ///
    /// `fallback` replaces a derived host: it is the address that the client connected to, or the
    /// host name. `bound_port` is the port to which the listener is bound.
    pub fn address<'a>(&'a self, fallback: &'a str, bound_port: u16) -> (&'a str, u16) {
        let host = match &self.host {
            AdvertisedHost::Fixed(host) => host.as_str(),
            AdvertisedHost::Derived => fallback,
        };
        (host, self.port.unwrap_or(bound_port))
    }
}

/// The validated listeners of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listeners {
    /// The listeners to bind, in the configured order. There is at least one, and the names are
    /// distinct.
    pub bound: Vec<Listener>,
    /// The security settings of each bound listener, by name.
    pub security: BTreeMap<String, ListenerSecurity>,
    /// The advertised listeners. Each corresponds to one in `bound`.
    pub advertised: Vec<Advertised>,
    /// The controller listeners. They are also in `bound` if the node has the controller role.
    pub controller: Vec<Listener>,
    /// The name of the inter-broker listener.
    pub inter_broker: String,
    /// `millrace.shard.listeners`: the first shard's own address for each listener.
    pub per_shard: Vec<Listener>,
}

impl Listeners {
    /// Reads and validates the listener settings.
    pub fn resolve(view: &View<'_>) -> Result<Self, ConfigError> {
        let map = ProtocolMap::resolve(view)?;
        let all = endpoints(view, setting!("listeners"), &map)?;
        distinct_ports(&all)?;
        let controller_names = upper_list(view, setting!("controller.listener.names"));
        let (controller, mut bound): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|listener| controller_names.contains(&listener.name));

        let has_broker = has_role(view, "broker");
        if !has_broker && !bound.is_empty() {
            let expected = "only the listeners in controller.listener.names, because this node is not a broker";
            return Err(view.statics.refuse("listeners", expected));
        }
        if has_broker && bound.is_empty() {
            let expected = "at least one listener that is not a controller listener";
            return Err(view.statics.refuse("listeners", expected));
        }

        let mut advertised = Vec::new();
        let mut inter_broker = String::new();
        if has_broker {
            advertised = resolve_advertised(view, &map, &bound, &controller_names)?;
            inter_broker = resolve_inter_broker(view, &advertised)?;
        }
        let per_shard = resolve_shard_listeners(view, &map, &advertised)?;

        if has_role(view, "controller") {
            let configured = endpoints(view, setting!("advertised.listeners"), &map)?;
            for listener in &controller {
                let address = configured.iter().find(|address| address.name == listener.name);
                let mut address = address.unwrap_or(listener).clone();
                // Other nodes may not resolve the host's own name, and certificates may lack it.
                if address.is_wildcard()
                    && controller_names.first() == Some(&listener.name)
                    && let Some(voter) = own_static_voter(view)
                {
                    address.host = voter.host;
                    address.port = voter.port;
                }
                advertised.push(Advertised::of(&address));
            }
            bound.extend(controller.iter().cloned());
        }

        let mut security = BTreeMap::new();
        for Listener { name, protocol, .. } in &bound {
            security.insert(name.clone(), ListenerSecurity::resolve(view, name, *protocol)?);
        }

        Ok(Self { bound, security, advertised, controller, inter_broker, per_shard })
    }

    /// Returns the settings for connections to the controllers. The settings for connections to
    /// other brokers must be valid too.
    pub(super) fn to_controllers(&self, view: &View<'_>) -> Result<PeerConfig, ConfigError> {
        const NAME: ListKey = setting!("controller.listener.names");
        // With `--join`, the controllers are reached through the inter-broker listener.
        if !view.list(setting!("millrace.join")).is_empty() {
            return self.to_brokers(view);
        }

        let Some(name) = upper_list(view, NAME).into_iter().next() else {
            return Err(view.statics.refuse(NAME.name(), "the name of the controller listener"));
        };
        self.to_brokers(view)?;
        peer_config(view, &name, setting!("sasl.mechanism.controller.protocol"))
    }

    /// Returns the settings for connections to other brokers.
    pub(super) fn to_brokers(&self, view: &View<'_>) -> Result<PeerConfig, ConfigError> {
        peer_config(view, &self.inter_broker, setting!("sasl.mechanism.inter.broker.protocol"))
    }

    /// Returns the settings for discovering other nodes. A listener whose settings do not allow
    /// outgoing connections is omitted.
    pub(super) fn discovery(&self, view: &View<'_>) -> Discovery {
        let mut names: Vec<_> = self.bound.iter().map(|listener| listener.name.clone()).collect();
        // A controller-only node has no inter-broker listener, but its admin port calls the brokers.
        if self.inter_broker.is_empty() {
            let configured = view
                .text_not_empty(setting!("inter.broker.listener.name"))
                .or_else(|| view.text_not_empty(setting!("security.inter.broker.protocol")));
            names.extend(configured.map(|name| name.to_ascii_uppercase()));
        }

        let listeners = names.into_iter().filter_map(|name| {
            let config =
                peer_config(view, &name, setting!("sasl.mechanism.inter.broker.protocol")).ok()?;
            Some((name, config))
        });

        // No cluster can know a port that the kernel has yet to choose.
        let has_port =
            self.advertised(&self.inter_broker).is_some_and(|advertised| advertised.port.is_some());
        let wait_ms = view.unsigned(setting!("millrace.discovery.ms"));
        Discovery {
            wait_ms: if has_port { wait_ms } else { 0 },
            founding_peers: 0,
            awaits_metadata: false,
            listeners: listeners.collect_tree(),
        }
    }

    /// Returns the bound listeners other than the controller listeners.
    pub(super) fn broker_listeners(&self) -> impl Iterator<Item = &Listener> {
        self.bound.iter().filter(|listener| !self.controller.contains(listener))
    }

    /// Whether the settings alone show that an address is one of this node's controller listeners.
    pub(super) fn is_own_controller(&self, host: &str, port: u16) -> bool {
        self.controller.iter().any(|own| {
            let advertised = self
                .advertised(&own.name)
                .map(|advertised| advertised.address("localhost", own.port));
            advertised == Some((host, port)) || own.host == host && own.port == port
        })
    }

    /// Returns the advertised address of the bound listener `name`, if it has one.
    pub fn advertised(&self, name: &str) -> Option<&Advertised> {
        self.advertised.iter().find(|listener| listener.name == name)
    }
}

fn peer_config(
    view: &View<'_>,
    name: &str,
    mechanism_setting: TextKey,
) -> Result<PeerConfig, ConfigError> {
    let protocol =
        ProtocolMap::resolve(view)?.protocol(name).unwrap_or(SecurityProtocol::Plaintext);
    PeerConfig::resolve(view, name, protocol, mechanism_setting)
}

fn upper_list(view: &View<'_>, key: ListKey) -> Vec<String> {
    let text = view.text(key).unwrap_or_default();
    split_list(&text).into_iter().map(str::to_ascii_uppercase).collect()
}

/// Maps each listener name to its security protocol.
struct ProtocolMap {
    entries: Vec<(String, SecurityProtocol)>,
}

impl ProtocolMap {
    const NAME: TextKey = setting!("listener.security.protocol.map");

    fn resolve(view: &View<'_>) -> Result<Self, ConfigError> {
        let mut entries: Vec<(String, SecurityProtocol)> = Vec::new();
        for entry in view.pairs(Self::NAME) {
            let parsed = entry.split_once(':').and_then(|(name, protocol)| {
                let protocol = SecurityProtocol::from_name(protocol.trim())?;
                Some((name.trim().to_ascii_uppercase(), protocol))
            });
            let Some((name, protocol)) = parsed.filter(|(name, _)| !name.is_empty()) else {
                let expected = format!(
                    "NAME:PROTOCOL pairs, PROTOCOL one of PLAINTEXT, SSL, SASL_PLAINTEXT, \
                         SASL_SSL; not '{entry}'"
                );
                return Err(view.statics.refuse(Self::NAME.name(), &expected));
            };

            if entries.iter().any(|(other, _)| *other == name) {
                let expected = format!("free of duplicates, but repeats '{name}'");
                return Err(view.statics.refuse(Self::NAME.name(), &expected));
            }
            entries.push((name, protocol));
        }

        // As in Kafka on a combined node, a controller listener needs no entry in the default map.
        if view.statics.get(Self::NAME.name()).is_none() {
            for name in upper_list(view, setting!("controller.listener.names")) {
                if entries.iter().all(|(other, _)| *other != name) {
                    entries.push((name, SecurityProtocol::Plaintext));
                }
            }
        }
        Ok(Self { entries })
    }

    fn protocol(&self, name: &str) -> Option<SecurityProtocol> {
        self.entries.iter().find(|(other, _)| other == name).map(|(_, protocol)| *protocol)
    }
}

/// Splits `NAME://host:port`. The host may be in brackets.
fn split_endpoint(text: &str) -> Option<(&str, &str, u16)> {
    let (name, address) = text.split_once("://")?;
    let (host, port) = address.rsplit_once(':')?;
    let host = host.strip_prefix('[').unwrap_or(host);
    let host = host.strip_suffix(']').unwrap_or(host);

    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"-%._:".contains(&byte);
    if name.is_empty() || !host.bytes().all(is_legal) {
        return None;
    }
    Some((name, host, port.parse().ok()?))
}

/// Parses a setting that lists `NAME://host:port` entries.
fn endpoints<const TYPE: u8>(
    view: &View<'_>,
    setting: SettingKey<TYPE>,
    map: &ProtocolMap,
) -> Result<Vec<Listener>, ConfigError> {
    let mut listeners: Vec<Listener> = Vec::new();
    let text = view.text(setting).unwrap_or_default();
    for endpoint in split_list(&text) {
        let Some((name, host, port)) = split_endpoint(endpoint) else {
            let expected = format!(
                "comma-separated NAME://host:port entries with a port from 0 to 65535; not '{endpoint}'"
            );
            return Err(view.statics.refuse(setting.name(), &expected));
        };

        let name = name.to_ascii_uppercase();
        let Some(protocol) = map.protocol(&name) else {
            let expected =
                format!("names from listener.security.protocol.map; '{name}' is missing there");
            return Err(view.statics.refuse(setting.name(), &expected));
        };

        if listeners.iter().any(|other| other.name == name) {
            let expected = format!("a list of unique names; '{name}' appears twice");
            return Err(view.statics.refuse(setting.name(), &expected));
        }

        listeners.push(Listener { name, protocol, host: host.to_owned(), port });
    }
    Ok(listeners)
}

/// Checks that listeners have distinct ports. Only an IPv4 and an IPv6 address may share one.
fn distinct_ports(listeners: &[Listener]) -> Result<(), ConfigError> {
    for (index, later) in listeners.iter().enumerate() {
        for earlier in &listeners[..index] {
            let families =
                [later, earlier].map(|listener| listener.host.parse::<std::net::IpAddr>());
            let is_dual_stack = matches!(
                &families,
                [Ok(later), Ok(earlier)] if later.is_ipv4() != earlier.is_ipv4()
            );
            if later.port == earlier.port && later.port != 0 && !is_dual_stack {
                return Err(ConfigError::Invalid(format!(
                    "listeners {} and {} must not share port {}",
                    earlier.name, later.name, later.port
                )));
            }
        }
    }
    Ok(())
}

/// Returns the advertised broker listeners. Without the setting, they follow from the `bound` ones.
fn resolve_advertised(
    view: &View<'_>,
    map: &ProtocolMap,
    bound: &[Listener],
    controller_names: &[String],
) -> Result<Vec<Advertised>, ConfigError> {
    const NAME: ListKey = setting!("advertised.listeners");
    if view.text_not_empty(NAME).is_none() {
        return Ok(bound.iter().map(Advertised::of).collect());
    }

    let mut all = endpoints(view, NAME, map)?;
    all.retain(|listener| !controller_names.contains(&listener.name));

    let mut advertised = Vec::with_capacity(all.len());
    for listener in all {
        if bound.iter().all(|other| other.name != listener.name) {
            let expected = format!("names from listeners; '{}' is missing there", listener.name);
            return Err(view.statics.refuse(NAME.name(), &expected));
        }
        // An empty host is valid, because the advertised host is then derived.
        if listener.is_wildcard() && !listener.host.is_empty() {
            let expected =
                format!("addresses that clients can reach; {} is not routable", listener.host);
            return Err(view.statics.refuse(NAME.name(), &expected));
        }
        advertised.push(Advertised::of(&listener));
    }

    if advertised.is_empty() {
        return Err(view
            .statics
            .refuse(NAME.name(), "at least one listener that is not a controller listener"));
    }
    Ok(advertised)
}

fn resolve_shard_listeners(
    view: &View<'_>,
    map: &ProtocolMap,
    advertised: &[Advertised],
) -> Result<Vec<Listener>, ConfigError> {
    const NAME: TextKey = setting!("millrace.shard.listeners");
    let listeners = endpoints(view, NAME, map)?;

    for Listener { name, .. } in &listeners {
        if !advertised.iter().any(|listener| listener.name == *name) {
            let expected = format!("names that are advertised; '{name}' is not");
            return Err(view.statics.refuse(NAME.name(), &expected));
        }
    }
    Ok(listeners)
}

/// Returns the name of the listener on which brokers connect to each other.
fn resolve_inter_broker(view: &View<'_>, advertised: &[Advertised]) -> Result<String, ConfigError> {
    const NAME: TextKey = setting!("inter.broker.listener.name");
    const PROTOCOL: TextKey = setting!("security.inter.broker.protocol");

    let named = |name: &str| advertised.iter().find(|listener| listener.name == name);
    let Some(name) = view.text_not_empty(NAME) else {
        let protocol = view.text(PROTOCOL).unwrap_or_default();
        // Kafka does not start if no listener is named after the protocol. A single node does not
        // use this listener, so the first one is chosen unless the protocol is set explicitly.
        if view.statics.get(PROTOCOL.name()).is_some() && named(&protocol).is_none() {
            return Err(view.statics.refuse(PROTOCOL.name(), "the name of an advertised listener"));
        }
        let listener = named(&protocol).or(advertised.first());
        return Ok(listener.map_or_default(|listener| listener.name.clone()));
    };

    if view.statics.get(PROTOCOL.name()).is_some() {
        return Err(ConfigError::Invalid(format!("only one of {NAME} and {PROTOCOL} may be set")));
    }

    let name = name.to_ascii_uppercase();
    match named(&name) {
        Some(_) => Ok(name),
        None => Err(view.statics.refuse(NAME.name(), "the name of an advertised listener")),
    }
}

#[cfg(test)]
mod tests;

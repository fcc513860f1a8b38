//! Small types of the cluster metadata: ids and configuration resources.

use millrace_wire::Uuid;

/// The broker epoch that a request or record carries if it names no registration.
pub(crate) const NO_BROKER_EPOCH: i64 = -1;

/// A broker's or controller's `node.id`. Kafka allows 0 and up; -1 on the wire means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BrokerId(pub i32);

impl BrokerId {
    /// The protocol's value for "no broker".
    pub const NONE: Self = Self(-1);
}

impl std::fmt::Display for BrokerId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// The reserved directory ids, which do not identify a real log directory. Source: KIP-858.
pub mod directory {
    use super::Uuid;

    /// The record was written before directories were part of the metadata.
    pub const MIGRATING: Uuid = Uuid(0);
    /// The replica is not assigned to a directory yet.
    pub const UNASSIGNED: Uuid = Uuid(1);
    /// The replica's directory is lost.
    pub const LOST: Uuid = Uuid(2);
}

/// The type of resource that a configuration belongs to. The discriminants are the protocol ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(i8)]
pub enum ResourceType {
    /// A topic.
    Topic = 2,
    /// A broker; an empty name means the default of the whole cluster.
    Broker = 4,
    /// The log levels of one broker. Never stored in the metadata.
    BrokerLogger = 8,
    /// A client metrics subscription (KIP-714).
    ClientMetrics = 16,
    /// A group (KIP-848).
    Group = 32,
}

impl ResourceType {
    /// Returns the type's id in the Kafka protocol.
    pub const fn id(self) -> i8 {
        self as i8
    }

    /// Returns the type with this protocol id, if there is one.
    pub const fn from_id(id: i8) -> Option<Self> {
        match id {
            2 => Some(Self::Topic),
            4 => Some(Self::Broker),
            8 => Some(Self::BrokerLogger),
            16 => Some(Self::ClientMetrics),
            32 => Some(Self::Group),
            _ => None,
        }
    }
}

/// A resource that has configurations, such as a topic or a broker.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConfigResource {
    /// The resource's type.
    pub kind: ResourceType,
    /// The name of the topic, subscription or group, or the broker id in decimal. An empty broker
    /// name is the cluster-wide default.
    pub name: String,
}

impl ConfigResource {
    /// Returns the resource for a topic.
    pub fn topic(name: &str) -> Self {
        Self { kind: ResourceType::Topic, name: name.to_owned() }
    }

    /// Returns the resource for one broker.
    pub fn broker(id: BrokerId) -> Self {
        Self { kind: ResourceType::Broker, name: id.to_string() }
    }

    /// Returns the resource for the cluster-wide broker defaults.
    pub fn cluster_default() -> Self {
        Self { kind: ResourceType::Broker, name: String::new() }
    }
}

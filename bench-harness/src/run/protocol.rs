//! The addresses of brokers with other protocols, and the workload features that they do not
//! support.

use anyhow::{Context as _, Result, ensure};
use millrace_load::plan::content::Content;
use millrace_load::plan::{Pace, Plan};
use millrace_sasl::Secret;

/// The error for another protocol in a build without the `foreign` feature.
pub(crate) const WITHOUT_FOREIGN: &str = "this build has no RabbitMQ or Pulsar client; run cargo build --release -p millrace-bench \
    --features foreign";

/// A protocol other than Kafka's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The RabbitMQ stream protocol.
    Streams,
    /// AMQP 0-9-1 with RabbitMQ quorum queues.
    QuorumQueues,
    /// The Apache Pulsar protocol.
    Pulsar,
}

/// An address of the form `SCHEME://[USER:PASSWORD@]HOST:PORT`. It is displayed as `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The protocol that the scheme selects.
    pub protocol: Protocol,
    /// The host name or IP address.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// The user name and password.
    pub user: Option<(String, Secret)>,
}

/// The limit on producers times partitions. Each pair has its own connection, channel or producer.
const LANES_MAX: usize = 2_000;

impl Protocol {
    /// All supported protocols.
    pub const ALL: [Self; 3] = [Self::Streams, Self::QuorumQueues, Self::Pulsar];

    /// Returns the URL scheme, which is also the name of a locally started target.
    pub const fn scheme(self) -> &'static str {
        match self {
            Self::Streams => "rabbitmq-stream",
            Self::QuorumQueues => "rabbitmq-quorum",
            Self::Pulsar => "pulsar",
        }
    }

    /// Returns the protocol with this scheme.
    pub fn named(scheme: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|protocol| protocol.scheme() == scheme)
    }

    /// Returns the durability of this broker's acknowledgements, which does not depend on `acks`.
    pub const fn acknowledgement(self) -> &'static str {
        match self {
            Self::Streams => "page cache",
            Self::QuorumQueues => "synced",
            Self::Pulsar => "journal",
        }
    }

    /// Returns a feature of `plan` that this protocol lacks, if any. Running without it would
    /// measure a different workload.
    pub fn lacks(self, plan: &Plan) -> Option<&'static str> {
        let lanes = plan.producers * plan.partitions.unsigned_abs() as usize;
        let has_queues = self == Self::QuorumQueues;
        // A quorum queue always fsyncs before it acknowledges.
        let is_implied =
            |(key, value): &(String, String)| has_queues && key == "flush.messages" && value == "1";

        let lacking = [
            (plan.is_queue() && !has_queues, "competing consumers"),
            (plan.topic.is_some() || plan.replicas > 1, "a named topic or a replication factor"),
            (!plan.topic_configs.iter().all(is_implied), "topic settings"),
            (plan.codec != "none", "compression"),
            (plan.headers.count > 0, "headers"),
            (plan.fault.is_some(), "fault injection"),
            (plan.joins_groups(), "Kafka's clients or group protocol"),
            (plan.pins_producers, "--pin-producers"),
            (plan.acks == 0, "acks=0"),
            (plan.has_transactions(), "transactions"),
            (plan.threads > 1, "more than one thread"),
            (plan.content == Content::Numbers, "numbered records"),
            (matches!(plan.pace, Pace::Trace { .. }), "trace playback"),
            (lanes > LANES_MAX, "more than 2,000 producer-partition pairs"),
            (has_queues && plan.groups > 1, "more than one consumer group"),
        ];
        lacking.into_iter().find_map(|(is_requested, feature)| is_requested.then_some(feature))
    }
}

impl Address {
    /// Parses an address. Returns `None` if it has none of these schemes and is therefore a Kafka
    /// address.
    pub fn parse(text: &str) -> Result<Option<Self>> {
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let Some(protocol) = Protocol::named(scheme) else { return Ok(None) };

        let (login, endpoint) = rest.rsplit_once('@').unwrap_or(("", rest));
        let user =
            login.split_once(':').map(|(user, password)| (user.to_owned(), Secret::new(password)));
        let usage = || format!("expected {scheme}://[USER:PASSWORD@]HOST:PORT");
        ensure!(user.is_some() || login.is_empty(), usage());

        let (host, port) = endpoint.trim_end_matches('/').rsplit_once(':').with_context(usage)?;
        let port = port.parse().ok().with_context(usage)?;
        Ok(Some(Self { protocol, host: host.to_owned(), port, user }))
    }

    /// Returns the user name and password, by default RabbitMQ's local guest account.
    pub fn login(&self) -> (&str, &str) {
        self.user.as_ref().map_or(("guest", "guest"), |(user, password)| (user, password.reveal()))
    }
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// Removes any credentials from an argument, so that reports can show it.
pub fn without_login(text: &str) -> String {
    let parts =
        text.split_once("://").and_then(|(scheme, rest)| Some((scheme, rest.rsplit_once('@')?.1)));
    parts.map_or_else(|| text.to_owned(), |(scheme, endpoint)| format!("{scheme}://{endpoint}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_names_its_protocol_and_is_never_shown_with_its_password() {
        let text = "rabbitmq-quorum://me:p@s:s@host:5672";
        let address = Address::parse(text).expect("right").expect("foreign");
        assert_eq!((address.protocol, address.login()), (Protocol::QuorumQueues, ("me", "p@s:s")));
        assert_eq!(without_login(text), format!("rabbitmq-quorum://{address}"));
        assert_eq!(Address::parse("host:9092").expect("right"), None);
        assert!(
            Address::parse("pulsar://host").is_err() && Address::parse("pulsar://me@h:1").is_err()
        );
    }

    #[test]
    fn only_quorum_queues_lack_multiple_groups() {
        let plan = Plan { groups: 2, ..Plan::default() };
        assert_eq!(
            Protocol::ALL.map(|protocol| protocol.lacks(&plan).is_some()),
            [false, true, false]
        );
    }
}

//! Brokers that do not speak Kafka's protocol: how they are named, and which loads they cannot be given.

use anyhow::{Context as _, Result};
use millrace_sasl::Secret;

use super::content::Content;
use super::setup::{Pace, Plan};

/// What is spoken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// RabbitMQ's streams.
    Streams,
    /// AMQP 0-9-1, to RabbitMQ's quorum queues.
    QuorumQueues,
    /// Apache Pulsar's.
    Pulsar,
}

/// `SCHEME://[USER:PASSWORD@]HOST:PORT`; it is shown as `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// By the scheme.
    pub protocol: Protocol,
    /// Name or address.
    pub host: String,
    /// TCP port.
    pub port: u16,
    /// Who logs in, and the password.
    pub user: Option<(String, Secret)>,
}

/// Producers times partitions: each pair has a connection, a channel or a producer at the broker.
const LANES_MAX: usize = 2_000;

impl Protocol {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Streams, Self::QuorumQueues, Self::Pulsar];

    /// What stands before `://`, and what a target is called that is started here.
    pub const fn scheme(self) -> &'static str {
        match self {
            Self::Streams => "rabbitmq-stream",
            Self::QuorumQueues => "rabbitmq-quorum",
            Self::Pulsar => "pulsar",
        }
    }

    /// The one of this scheme.
    pub fn named(scheme: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.scheme() == scheme)
    }

    /// What an acknowledgement stands on there, whatever `acks` says.
    pub const fn acknowledgement(self) -> &'static str {
        match self {
            Self::Streams => "page cache",
            Self::QuorumQueues => "synced",
            Self::Pulsar => "journal",
        }
    }

    /// What of a load has no counterpart here, if anything: without it the figures would be of another load.
    pub fn lacks(self, plan: &Plan) -> Option<&'static str> {
        let lanes = plan.producers * plan.partitions.unsigned_abs() as usize;
        let lacking = [
            (plan.topic.is_some() || plan.replicas > 1, "a named topic or a number of replicas"),
            (!plan.topic_configs.is_empty(), "settings of a topic"),
            (plan.codec != "none", "compression"),
            (plan.headers.count > 0, "headers"),
            (plan.fault.is_some(), "a fault"),
            (plan.acks == 0, "records without acknowledgements"),
            (plan.has_transactions(), "transactions"),
            (plan.threads > 1, "more threads"),
            (plan.content == Content::Numbers, "numbers as content"),
            (matches!(plan.pace, Pace::Trace { .. }), "a recorded load"),
            (lanes > LANES_MAX, "more than 2,000 pairs of producer and partition"),
            (self == Self::QuorumQueues && plan.groups > 1, "a second reader of the same record"),
        ];
        lacking.into_iter().find_map(|(is_requested, what)| is_requested.then_some(what))
    }
}

impl Address {
    /// Reads one. `None`: it has none of these schemes, and so is of Kafka's protocol.
    pub fn parse(text: &str) -> Result<Option<Self>> {
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let Some(protocol) = Protocol::named(scheme) else { return Ok(None) };
        let (login, place) = rest.rsplit_once('@').unwrap_or(("", rest));
        let user =
            login.split_once(':').map(|(user, password)| (user.to_owned(), Secret::new(password)));
        let place = place.trim_end_matches('/').rsplit_once(':');
        let (host, port) = place
            .and_then(|(host, port)| Some((host.to_owned(), port.parse().ok()?)))
            .filter(|_| user.is_some() || login.is_empty())
            .with_context(|| format!("an address is {scheme}://[USER:PASSWORD@]HOST:PORT"))?;
        Ok(Some(Self { protocol, host, port, user }))
    }

    /// User and password; RabbitMQ's own for its machine where there are none.
    pub fn login(&self) -> (&str, &str) {
        self.user.as_ref().map_or(("guest", "guest"), |(user, password)| (user, password.reveal()))
    }
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// An argument as reports may show it.
pub fn without_login(text: &str) -> String {
    let parts =
        text.split_once("://").and_then(|(front, rest)| Some((front, rest.rsplit_once('@')?.1)));
    parts.map_or_else(|| text.to_owned(), |(front, place)| format!("{front}://{place}"))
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
    fn a_queue_is_not_given_a_load_with_two_readers() {
        let plan = Plan { groups: 2, ..Plan::default() };
        assert_eq!(Protocol::ALL.map(|it| it.lacks(&plan).is_some()), [false, true, false]);
    }
}

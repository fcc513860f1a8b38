//! Checks whether a few other brokers respond at their inter-broker listeners.
//!
//! Heartbeats leave on a connection that the broker opens, so they continue when a firewall or a
//! wrong address keeps everyone from connecting to it.

use std::collections::BTreeMap;

use millrace_io::Mono;
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_replication::BrokerId;
use millrace_replication::controller::witnesses;

use crate::context::Context;
use crate::health::StallTimeout;
use crate::network::{Channel, Network, NetworkMessage, PeerEvent, greeting};

/// The first version of ApiVersions that has tagged fields, such as the padding.
const TAGGED_VERSION: i16 = 3;

/// A connection that is silent for this long is replaced, because TCP may take much longer to notice
/// that the network works again.
pub(super) const REDIAL_MS: u64 = 4_000;

/// A request with padding, which the response repeats. The value is the request number, and the
/// greeting of a channel has number 0.
#[derive(Clone, Copy)]
enum Check {
    /// The first check on a connection, which shows the target that a witness is trying to reach it.
    Small = 1,
    /// A check that fills an Ethernet packet, as records do. Only its response counts.
    Large = 2,
}

impl Check {
    fn send(self, cx: &mut Context, network: &mut Network, broker: BrokerId) {
        let padding_bytes = match self {
            // Version 8395131f recognizes a witness only by its padding.
            Self::Small => 1,
            Self::Large => 1_500,
        };
        let padding = " ".repeat(padding_bytes);
        let request = ApiVersionsRequest { padding, is_witness: true, ..greeting() };
        let channel = Channel::Witness(broker);
        network.send_request(cx, channel, &request, TAGGED_VERSION, self as u64, REDIAL_MS);
    }
}

/// The brokers for which this one is a witness (shard 0 only).
#[derive(Debug, Default)]
pub(super) struct Witness {
    /// When each of them last responded.
    targets: BTreeMap<BrokerId, Mono>,
}

impl Witness {
    /// Sends the next requests, and returns the brokers that have not responded recently.
    pub(super) fn check(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        timeout: StallTimeout,
    ) -> Vec<BrokerId> {
        self.update_targets(cx, network);

        let now = cx.now.mono;
        let mut unreachable = Vec::new();
        for (&broker, responded_at) in &self.targets {
            let channel = Channel::Witness(broker);
            if network.peers().is_ready(channel) && network.peers().is_idle(channel) {
                Check::Large.send(cx, network, broker);
            }

            if responded_at.plus_ms(timeout.unresponsive_ms()) <= now {
                unreachable.push(broker);
            }
        }
        unreachable
    }

    /// Returns when a broker last responded to a large check.
    pub(super) fn responded_at(&self, broker: BrokerId) -> Option<Mono> {
        self.targets.get(&broker).copied()
    }

    /// Keeps a channel open to exactly the brokers for which this one is a witness.
    fn update_targets(&mut self, cx: &mut Context, network: &mut Network) {
        let own_id = BrokerId(cx.setup.node_id);
        // A broker lacks the listener while a rolling restart changes it.
        let dialable =
            cx.image.brokers().filter(|broker| broker.endpoint(&cx.setup.inter_broker).is_some());
        let wanted: Vec<BrokerId> = dialable
            .map(|broker| broker.id)
            .filter(|broker| witnesses(&cx.image, *broker).any(|witness| witness == own_id))
            .collect();

        for (broker, _) in self.targets.extract_if(.., |broker, _| !wanted.contains(broker)) {
            network.close_channel(cx, Channel::Witness(broker));
        }
        for broker in wanted {
            self.targets.entry(broker).or_insert(cx.now.mono);
            network.open_channel(cx, Channel::Witness(broker));
        }
    }

    /// Handles an event of the channel to `broker`. A connection starts with a small check, but
    /// only the response to a large one shows that the network can carry records.
    pub(super) fn on_event(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        broker: BrokerId,
        event: &PeerEvent,
    ) {
        let Some(responded_at) = self.targets.get_mut(&broker) else {
            debug_assert!(false, "the closed channel to broker {broker} has an event");
            return;
        };
        match event {
            PeerEvent::NeedsRoute => network.dial_broker(cx, Channel::Witness(broker), broker),
            PeerEvent::Ready => Check::Small.send(cx, network, broker),
            PeerEvent::Response(sent, _) if sent.number == Check::Small as u64 => {
                if responded_at.plus_ms(REDIAL_MS) <= cx.now.mono {
                    cx.send_all(|| NetworkMessage::OutageEnded);
                }
                Check::Large.send(cx, network, broker);
            }
            PeerEvent::Response(sent, frame) => {
                *responded_at = cx.now.mono;
                if let Some(response) = sent.response::<ApiVersionsRequest>(frame) {
                    cx.record_peer_clock(broker, response.clock_ms, sent.uploaded_at);
                }
            }
            PeerEvent::Lost => {}
        }
    }
}

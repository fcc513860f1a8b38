//! Looks for other nodes among the connections that exceed a limit.
//!
//! Nodes and clients may share a listener and an address, so such a connection is read up to its
//! first client id. With the id of a node, it is served for a short time, in which it must be
//! recognized as one (`node_traffic.rs`). Any other connection is paused or closed.

use bytes::Bytes;
use millrace_io::slab::Key;
use millrace_io::{Mono, ShardId};
use millrace_net::Connection;

use crate::context::Context;
use crate::network::limiter::ConnectionId;
use crate::network::{Network, NetworkMessage, Timer};
use crate::shared::restrictions::Restriction;

/// How long a rejected connection may take to send its client id.
const CLIENT_ID_MS: u64 = 1_000;
/// How long a connection with the client id of a node may take to log in and to be recognized.
const RECOGNITION_MS: u64 = 5_000;
/// A waiting connection is closed if more than this arrives before its pause takes effect.
const RECEIVED_BYTES_MAX: usize = 64 << 10;

/// What a connection's first client id indicates about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    Unknown,
    Client,
    Node,
}

/// A connection of this shard that is not admitted.
#[derive(Debug)]
pub(super) struct Screening {
    key: Key,
    claim: Claim,
    /// The bytes that have not been passed to the connection.
    received: Vec<u8>,
    closes_at: Option<Mono>,
}

impl Network {
    /// Starts screening a new connection unless it is admitted.
    pub(super) fn begin_screening(&mut self, cx: &mut Context, id: ConnectionId, key: Key) {
        if cx.setup.shared.restrictions.get(id).is_some() {
            let screening =
                Screening { key, claim: Claim::Unknown, received: Vec::new(), closes_at: None };
            self.screenings.insert(id, screening);
            self.apply_restriction(cx, id);
        } else {
            cx.counters.connections_accepted.add(1);
        }
    }

    /// Keeps the received bytes of a connection that may not be served. Returns false if the caller
    /// must handle them.
    #[cold]
    pub(super) fn screen(&mut self, cx: &mut Context, key: Key, data: &[u8]) -> bool {
        let Some(client) = self.clients.get_mut(key) else { return false };
        let id = client.connection_id();
        let Some(screening) = self.screenings.get_mut(&id) else { return false };
        if screening.claim == Claim::Node {
            return false;
        }
        if screening.received.len() + data.len() > RECEIVED_BYTES_MAX {
            self.close_client(cx, key);
            return true;
        }

        screening.received.extend_from_slice(data);
        screening.claim = claim_of(&screening.received);
        match screening.claim {
            Claim::Unknown => {}
            Claim::Client => {
                client.drive(key, &mut self.active_tls, &mut cx.ops, Connection::pause);
                self.apply_restriction(cx, id);
            }
            // The connection is served for a limited time, in which it must prove its claim.
            Claim::Node => {
                let closes_at = Some(cx.now.mono.plus_ms(RECOGNITION_MS));
                self.deadlines.reset(&mut screening.closes_at, closes_at, Timer::Screening(key));
                cx.send(ShardId(0), NetworkMessage::ClaimsToBeNode(id));

                let received = std::mem::take(&mut screening.received);
                self.on_plaintext(cx, key, Bytes::from(received));
            }
        }
        true
    }

    /// Acts on shard 0's latest decision about a connection.
    pub(super) fn apply_restriction(&mut self, cx: &mut Context, id: ConnectionId) {
        // The connection may have closed, or may not have reached this shard yet.
        let Some(screening) = self.screenings.get_mut(&id) else { return };
        let key = screening.key;

        match (cx.setup.shared.restrictions.get(id), screening.claim) {
            (None, _) => self.serve_screened(cx, id),
            (Some(Restriction::Waiting), _) => {}
            (Some(Restriction::Evicted), _) | (Some(Restriction::Refused), Claim::Client) => {
                self.close_client(cx, key);
            }
            // The connection is closed at its deadline, unless it is recognized as a node's first.
            (Some(Restriction::Refused | Restriction::Throttled), _) => {
                let closes_at = screening.closes_at.or(Some(cx.now.mono.plus_ms(CLIENT_ID_MS)));
                self.deadlines.reset(&mut screening.closes_at, closes_at, Timer::Screening(key));
            }
        }
    }

    fn serve_screened(&mut self, cx: &mut Context, id: ConnectionId) {
        let Screening { key, received, .. } =
            self.end_screening(id).expect("the caller has found the screening");
        cx.counters.connections_accepted.add(1);
        self.count_connections(cx);

        // This also resumes a paused connection.
        if !received.is_empty() {
            self.on_plaintext(cx, key, Bytes::from(received));
        }
    }

    pub(super) fn end_screening(&mut self, id: ConnectionId) -> Option<Screening> {
        let mut screening = self.screenings.remove(&id)?;
        self.deadlines.reset(&mut screening.closes_at, None, Timer::Screening(screening.key));
        Some(screening)
    }
}

/// Classifies a connection by the first bytes of its stream.
fn claim_of(received: &[u8]) -> Claim {
    // The frame's length, the API key, its version and the correlation id come first.
    const CLIENT_ID_AT: usize = 12;
    let Some((length, rest)) = received.get(CLIENT_ID_AT..).and_then(<[u8]>::split_first_chunk)
    else {
        return Claim::Unknown;
    };
    // A node's client id is neither null nor longer than 255 bytes.
    let Ok(length) = u8::try_from(i16::from_be_bytes(*length)) else { return Claim::Client };

    match rest.get(..usize::from(length)) {
        None => Claim::Unknown,
        Some(id) if str::from_utf8(id).is_ok_and(is_node_client_id) => Claim::Node,
        Some(_) => Claim::Client,
    }
}

/// Millrace sends `broker-1`. Apache Kafka sends `broker-1-fetcher-0`, `raft-client-1` or `1`.
fn is_node_client_id(client_id: &str) -> bool {
    let node_id = match client_id.strip_prefix("broker-") {
        Some(rest) => rest.split_once('-').map_or(rest, |(node_id, _)| node_id),
        None => client_id.strip_prefix("raft-client-").unwrap_or(client_id),
    };
    node_id.parse::<u32>().is_ok()
}

#[cfg(test)]
mod tests {
    use millrace_net::header::request_frame;

    use super::*;
    use crate::network::greeting;

    #[test]
    fn a_claim_depends_on_the_whole_client_id() {
        let frame = |client_id| request_frame(&greeting(), 3, 1, client_id);
        for id in ["broker-2", "broker-2-fetcher-0", "raft-client-3", "3"] {
            let frame = frame(Some(id));
            assert_eq!(claim_of(&frame), Claim::Node, "{id}");
            // The client id starts at byte 14, and no decision is made before its end.
            assert!((0..14 + id.len()).all(|end| claim_of(&frame[..end]) == Claim::Unknown));
        }
        for id in [None, Some(""), Some("rdkafka"), Some("broker-app"), Some("millrace-mirror")] {
            assert_eq!(claim_of(&frame(id)), Claim::Client, "{id:?}");
        }
    }
}

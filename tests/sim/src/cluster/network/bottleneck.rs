//! One direction of a link with a limited bandwidth. Its connections take turns, so each gets an
//! equal share, as with TCP.

use std::collections::VecDeque;

use bytes::BytesMut;

use super::Packet;
use crate::cluster::SECOND;
use crate::link::Socket;

/// A turn lasts at most this fraction of a second. Shorter turns would make runs slower.
const TURNS_PER_SECOND: usize = 10;
/// A sender blocks while this many of its bytes are queued.
const SEND_BUFFER_BYTES: usize = 64 << 10;

/// What one connection has yet to transmit.
struct Flow {
    to: Socket,
    bytes: BytesMut,
    is_closed: bool,
}

#[derive(Default)]
pub(super) struct Bottleneck {
    pub(super) bytes_per_second: usize,
    flows: VecDeque<Flow>,
    busy_until: u64,
}

impl Bottleneck {
    /// Queues bytes for a socket. If `is_last`, the end of the stream follows them.
    pub(super) fn push(&mut self, to: Socket, bytes: &[u8], is_last: bool) {
        if let Some(flow) = self.flows.iter_mut().find(|flow| flow.to == to) {
            flow.bytes.extend_from_slice(bytes);
            flow.is_closed |= is_last;
        } else if is_last || !bytes.is_empty() {
            // Real packets are far shorter than a turn, so a small message does not wait a round.
            let is_small = |length: usize| length < self.turn_bytes();
            let ahead = self
                .flows
                .iter()
                .take_while(|flow| !is_small(bytes.len()) || is_small(flow.bytes.len()));
            let position = ahead.count();
            self.flows.insert(position, Flow { to, bytes: bytes.into(), is_closed: is_last });
        }
    }

    /// Drops the bytes for a socket that has closed.
    pub(super) fn discard(&mut self, to: Socket) {
        self.flows.retain(|flow| flow.to != to);
    }

    pub(super) fn is_full(&self, to: Socket) -> bool {
        self.flows.iter().any(|flow| flow.to == to && flow.bytes.len() >= SEND_BUFFER_BYTES)
    }

    /// Returns when the next turn may start.
    pub(super) fn wake(&self) -> u64 {
        if self.flows.is_empty() { u64::MAX } else { self.busy_until }
    }

    /// Starts the next turn. Returns its packet, and when the last byte of that has left.
    pub(super) fn transmit(&mut self, now: u64) -> Option<(Packet, u64)> {
        let mut flow = self.flows.pop_front()?;
        if flow.bytes.is_empty() {
            return Some((Packet::End(flow.to), now));
        }

        let length = flow.bytes.len().min(self.turn_bytes());
        let packet = Packet::Bytes(flow.to, flow.bytes.split_to(length).freeze());
        self.busy_until = now + length as u64 * SECOND / self.bytes_per_second as u64;

        if flow.is_closed || !flow.bytes.is_empty() {
            self.flows.push_back(flow);
        }
        Some((packet, self.busy_until))
    }

    fn turn_bytes(&self) -> usize {
        (self.bytes_per_second / TURNS_PER_SECOND).clamp(1, SEND_BUFFER_BYTES / 2)
    }
}

#[cfg(test)]
mod tests {
    use millrace_world::ClientId;

    use super::*;

    #[test]
    fn connections_share_the_bandwidth_and_end_after_their_bytes() {
        let mut link = Bottleneck { bytes_per_second: 1_000, ..Bottleneck::default() };
        let is_last = true;
        for (client, length) in [(0, 3_000), (1, 1_000)] {
            link.push(Socket { node: 0, client: ClientId(client) }, &vec![0; length], is_last);
        }

        let mut ends = Vec::new();
        while let Some((packet, time)) = link.transmit(link.wake()) {
            if let Packet::End(socket) = packet {
                ends.push((socket.client.0, time / SECOND));
            }
        }
        assert_eq!(ends, [(1, 2), (0, 4)]);
    }
}

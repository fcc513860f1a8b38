//! Puts boundary values into the responses that a mirror receives from its source.

use std::collections::{BTreeMap, VecDeque};

use millrace_net::header::{RequestHeader, begin_response, decode_response_header, finish_frame};
use millrace_wire::{Reader, Writer};
use millrace_world::Rng;

use super::message::{Layout, Value};
use super::values::{mutate, pick};
use crate::link::Socket;

/// A proxy between the two clusters. It takes frames without a length, and returns them with one.
pub(in crate::cluster) struct SourceProxy {
    /// The share of the responses to change, per mille.
    rate: u32,
    pub changed_count: u64,
    /// The requests in flight, by the mirror's end of their connection.
    in_flight: BTreeMap<Socket, VecDeque<Layout>>,
    rng: Rng,
}

impl SourceProxy {
    pub(in crate::cluster) const fn new(rng: Rng, rate: u32) -> Self {
        Self { rate, changed_count: 0, in_flight: BTreeMap::new(), rng }
    }

    /// Records the request's API and version for decoding its response, and forwards it unchanged.
    pub(in crate::cluster) fn on_request(&mut self, socket: Socket, frame: &[u8]) -> Vec<u8> {
        let header = RequestHeader::decode(&mut Reader::new(frame)).expect("a node has sent it");
        self.in_flight
            .entry(socket)
            .or_default()
            .push_back(Layout::new(header.key, header.version));

        let mut writer = Writer::new();
        writer.nullable_bytes(Some(frame));
        writer.into_vec()
    }

    /// Returns the frame to forward to the mirror: the source's response, sometimes with boundary
    /// values in its fields.
    pub(in crate::cluster) fn on_response(&mut self, socket: Socket, frame: &[u8]) -> Vec<u8> {
        let layout = self.in_flight.get_mut(&socket).and_then(VecDeque::pop_front);
        let layout = layout.expect("a response follows its request");
        let mut reader = Reader::new(frame);
        let correlation_id = decode_response_header(&mut reader, layout.key, layout.version)
            .expect("a node has sent it");
        let mut response = layout.read(&mut reader, &layout.response()).expect("it is complete");

        if self.rng.chance_per_mille(self.rate) {
            self.changed_count += 1;
            let rng = &mut self.rng;
            let target = pick(rng, &layout.nested_fields(&layout.response()));
            response.visit(&mut |field, value| {
                let has_records = matches!(value, Value::Bytes(bytes) if !bytes.is_empty());
                let is_chosen = std::ptr::eq(field, target) || has_records;
                if rng.chance_per_mille(if is_chosen { 600 } else { 10 }) {
                    mutate(rng, layout, field, value);
                }
            });
        }

        let mut writer = begin_response(layout.key, layout.version, correlation_id);
        layout.write(&mut writer, &layout.response(), &response);
        finish_frame(writer)
    }
}

//! The requests of a scripted client, which lets the cluster run while it waits for each response.

use millrace_io::ListenerId;
use millrace_net::Request;

use super::node::id_of;
use super::{Cluster, MS};
use crate::link::{Link, Socket};

const RESPONSE_TIMEOUT_MS: u64 = 80_000;
/// A larger response is read without growing pauses, because a node disconnects a slow reader.
const LARGE_RESPONSE_BYTES: usize = 64 << 10;

pub(super) trait Script {
    fn cluster(&mut self) -> &mut Cluster;

    /// Lets time pass.
    fn pause(&mut self, ms: u64) -> Result<(), String>;

    /// Sends a request on a new connection. Returns `None` if the node dies first.
    ///
    /// It never abandons a request, because a marker that arrived late would end another
    /// transaction. It is a violation if no response arrives within about 80 s.
    fn call_node<R: Request>(
        &mut self,
        node: usize,
        request: &R,
        version: i16,
    ) -> Result<Option<R::Response>, String> {
        if !self.cluster().nodes[node].is_serving() {
            return Ok(None);
        }

        let mut link = Link::to(&mut self.cluster().nodes[node].world, ListenerId(0));
        let response = self.call_link(node, &mut link, request, version)?;
        self.cluster().nodes[node].world.client_close(link.client());
        Ok(response)
    }

    /// Like [`Self::call_node`], on a connection that stays open.
    fn call_link<R: Request>(
        &mut self,
        node: usize,
        link: &mut Link,
        request: &R,
        version: i16,
    ) -> Result<Option<R::Response>, String> {
        link.send(&mut self.cluster().nodes[node].world, request, version);
        self.cluster().scripted = Some(Socket { node, client: link.client() });

        let mut pause_ms = 0;
        let mut waited_ms = 0;
        while waited_ms < RESPONSE_TIMEOUT_MS {
            pause_ms = if link.arrived_bytes() > LARGE_RESPONSE_BYTES { 1 } else { pause_ms + 1 };
            waited_ms += pause_ms;
            self.pause(pause_ms)?;

            let world = &mut self.cluster().nodes[node].world;
            let frame = link.receive(world);
            if frame.is_some() || link.has_ended(world) {
                return frame.map(|frame| link.take::<R>(&frame)).transpose();
            }
        }
        Err(format!("node {} never responds to {:?}", id_of(node), R::KEY))
    }
}

impl Script for Cluster {
    fn cluster(&mut self) -> &mut Cluster {
        self
    }

    fn pause(&mut self, ms: u64) -> Result<(), String> {
        self.run(ms * MS)
    }
}

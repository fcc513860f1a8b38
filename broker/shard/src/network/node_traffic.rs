//! Recognizes the connections of other nodes, which are exempt from the limits of clients.
//!
//! Nodes and clients may share a listener and a principal, so neither identifies a node. A
//! connection counts as a node's if it is authorized as one and also acts as one: it sends the
//! greeting of a Millrace node or, as Apache Kafka does, a request that only nodes send.

use millrace_io::slab::Key;

use crate::context::Context;
use crate::network::Network;
use crate::network::channels::{MIRROR_CLIENT_ID, NODE_SOFTWARE};

impl Network {
    /// Recognizes a Millrace node. This is called after ApiVersions, and again after a login.
    pub(crate) fn recognize_greeting(&mut self, cx: &mut Context, key: Key) {
        let Some(client) = self.clients.get(key) else { return };
        let is_millrace = client.software.as_ref().is_some_and(|(name, _)| name == NODE_SOFTWARE);

        // A mirror belongs to another cluster, and is an ordinary consumer here.
        if is_millrace && client.client_id() != Some(MIRROR_CLIENT_ID) {
            self.recognize_node(cx, key);
        }
    }

    /// Marks a connection that acts as a node, if it is authorized to.
    pub(crate) fn recognize_node(&mut self, cx: &mut Context, key: Key) {
        let is_unmarked = self.clients.get(key).is_some_and(|client| !client.is_node);
        if is_unmarked
            && self.has_node_identity(cx, key)
            && let Some(client) = self.clients.get_mut(key)
        {
            client.is_node = true;
            self.exempt_connection(cx, key);
        }
    }

    /// Returns whether the connection has been recognized as another node's.
    pub(crate) fn is_node(&self, key: Key) -> bool {
        self.clients.get(key).is_some_and(|client| client.is_node)
    }
}

//! Sends any request to the node that is responsible for it, and checks the response.

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_io::ListenerId;
use millrace_net::api_versions::{Listeners, advertised};
use millrace_net::header::{RequestHeader, decode_response_header, finish_frame};
use millrace_net::{ApiKey, ErrorCode};
use millrace_wire::field::STRING_BYTES_MAX;
use millrace_wire::{Reader, Writer};

use super::message::{Layout, Value};
use crate::cluster::terms::Control;
use crate::cluster::tier::Checked;
use crate::cluster::{Cluster, MS, Plant};
use crate::link::{Link, Socket};

/// The client gives up after this long, because boundary values make some requests wait for weeks.
const TIMEOUT_NS: u64 = 500 * MS;
/// The errors after which the request goes to the next node.
const REDIRECTS: [ErrorCode; 3] =
    [ErrorCode::NotCoordinator, ErrorCode::NotLeaderOrFollower, ErrorCode::NotController];
/// The APIs that use the SASL listener.
const AUTHENTICATED: [ApiKey; 4] = [
    ApiKey::CreateDelegationToken,
    ApiKey::RenewDelegationToken,
    ApiKey::ExpireDelegationToken,
    ApiKey::DescribeDelegationToken,
];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Ordinary,
    /// The connection goes to the listener of a configured controller.
    Controller,
    /// The script sends the SASL requests.
    LoggingIn,
    LoggedIn,
}

/// The connections of one client.
#[derive(Default)]
pub(super) struct Connections {
    /// The node that gets the next request first.
    pub node: usize,
    links: BTreeMap<(usize, Purpose), Link>,
}

impl Connections {
    pub(super) fn close(&mut self, cluster: &mut Cluster) {
        for ((node, _), link) in std::mem::take(&mut self.links) {
            cluster.nodes[node].world.client_close(link.client());
        }
    }

    /// Returns the response, or `None` if the node closes the connection or the time is up.
    pub(super) fn call(
        &mut self,
        cluster: &mut Cluster,
        layout: Layout,
        client_id: &str,
        request: &Value,
    ) -> Checked<Option<Value>> {
        let Layout { key, version, .. } = layout;
        let mut writer = Writer::new();
        // `finish_frame` replaces this with the frame's length.
        writer.i32(0);
        RequestHeader { key, version, correlation_id: 0, client_id: Some(client_id) }
            .encode(&mut writer);
        layout.write(&mut writer, &layout.request(), request);
        let frame = finish_frame(writer);

        let mut response = None;
        // After an error that points to another node, the request goes to the next node.
        for _ in 0..cluster.nodes.len() {
            let Some(received) = self.exchange(cluster, key, &frame)? else { return Ok(None) };
            let decoded = decode(layout, &received, cluster.terms.plant).map_err(|error| {
                format!("a client cannot decode the response to {key:?} {version}: {error}")
            })?;
            let code = response.insert(decoded).error_code();
            if !REDIRECTS.map(ErrorCode::code).contains(&code) {
                break;
            }
            self.node = (self.node + 1) % cluster.nodes.len();
        }
        Ok(response)
    }

    /// Sends a frame to the current node, and runs the cluster until the response arrives.
    /// Returns `None` if the node is down, closes the connection or takes too long.
    fn exchange(
        &mut self,
        cluster: &mut Cluster,
        key: ApiKey,
        frame: &[u8],
    ) -> Checked<Option<Bytes>> {
        let node = self.node;
        if !cluster.nodes[node].is_up() {
            return Ok(None);
        }

        let has_controller_listener = cluster.terms.control == Control::Configured;
        let is_for_controller =
            advertised(key).is_some_and(|row| row.listeners == Listeners::Controller);
        let purpose = if has_controller_listener && is_for_controller {
            Purpose::Controller
        } else if AUTHENTICATED.contains(&key) {
            Purpose::LoggedIn
        } else if matches!(key, ApiKey::SaslHandshake | ApiKey::SaslAuthenticate) {
            Purpose::LoggingIn
        } else {
            Purpose::Ordinary
        };
        let listener = match purpose {
            Purpose::Ordinary => 0,
            Purpose::Controller => 1,
            Purpose::LoggingIn | Purpose::LoggedIn => 1 + u16::from(has_controller_listener),
        };

        let world = &mut cluster.nodes[node].world;
        let open = self.links.remove(&(node, purpose)).filter(|link| !link.has_ended(world));
        let mut link = open.unwrap_or_else(|| {
            let mut link = Link::to(world, ListenerId(listener));
            if purpose == Purpose::LoggedIn {
                link.log_in(world);
            }
            link
        });
        world.client_send(link.client(), frame);
        cluster.scripted = Some(Socket { node, client: link.client() });

        let start = cluster.now;
        while cluster.now < start + TIMEOUT_NS && !link.has_ended(&cluster.nodes[node].world) {
            // The polling interval grows with the time waited.
            cluster.run(MS + (cluster.now - start) / 16)?;
            if let Some(response) = link.receive(&mut cluster.nodes[node].world) {
                self.links.insert((node, purpose), link);
                return Ok(Some(response));
            }
        }
        cluster.nodes[node].world.client_close(link.client());
        Ok(None)
    }
}

/// Decodes a response. For `Plant::LongMemberId`, it also re-encodes it with an oversized id.
fn decode(layout: Layout, frame: &[u8], plant: Plant) -> Result<Value, millrace_wire::WireError> {
    let mut reader = Reader::new(frame);
    decode_response_header(&mut reader, layout.key, layout.version)?;
    let mut response = layout.read(&mut reader, &layout.response())?;
    if plant != Plant::LongMemberId || layout.key != ApiKey::JoinGroup {
        return Ok(response);
    }

    // An id of the maximum length was shortened, which a broker with this bug does not do.
    response.visit(&mut |field, value| {
        if let Value::Text(id) = value
            && field.name == "leader"
            && id.len() == STRING_BYTES_MAX
        {
            id.push('x');
        }
    });
    let mut writer = Writer::new();
    layout.write(&mut writer, &layout.response(), &response);
    layout.read(&mut Reader::new(writer.as_slice()), &layout.response())
}

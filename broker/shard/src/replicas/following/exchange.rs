//! The Fetch request and response on a follower's connection to a leader.

use bytes::Bytes;
use millrace_io::Mono;
use millrace_net::fetch_response::{ReplicaData, ReplicaResponse, TOPIC_IDS_FROM};
use millrace_net::fetch_session::ClientSession;
use millrace_net::messages::fetch::{FetchRequest, ReplicaState};

use crate::context::Context;
use crate::network::{Channel, FetchSize, InFlightRequest, Network, greeting};

/// The number of the request that ends a parked fetch. The greeting has 0.
pub(super) const INTERRUPTION: u64 = 1;

/// Why a response has nothing to apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unusable {
    /// The leader has lost the session, so the next fetch lists all partitions.
    SessionLost,
    /// The response is malformed or has an error, so the connection must be replaced.
    Invalid,
}

/// Completes and sends a fetch that waits no longer than `until`. Returns true on success.
#[inline]
pub(super) fn send_fetch(
    cx: &mut Context,
    network: &mut Network,
    channel: Channel,
    request: &mut FetchRequest,
    size: FetchSize,
    until: Option<Mono>,
) -> bool {
    let limits = cx.setup.replicas;
    let replica_id = cx.setup.node_id;
    let wait_ms =
        until.and_then(|until| i32::try_from(until.since(cx.now.mono) / 1_000_000 + 1).ok());
    request.replica_id = replica_id;
    request.replica_state = ReplicaState { replica_id, replica_epoch: cx.broker_epoch() };
    request.max_wait_ms = limits.wait_ms_max.min(wait_ms.unwrap_or(i32::MAX));
    request.min_bytes = limits.bytes_min;
    request.max_bytes = size.response_bytes;

    let timeout_ms = limits.timeout_ms + u64::try_from(request.max_wait_ms).unwrap_or(0);
    network.call(cx, channel, request, 0, timeout_ms)
}

/// Sends a further request, which makes a Millrace leader respond to the parked fetch at once.
pub(super) fn interrupt(cx: &mut Context, network: &mut Network, channel: Channel) {
    let timeout_ms = cx.setup.replicas.timeout_ms;
    network.call(cx, channel, &greeting(), INTERRUPTION, timeout_ms);
}

/// Decodes a response into the empty vector `spare`, and advances the session.
#[inline]
pub(super) fn read_response(
    session: &mut ClientSession,
    spare: Vec<ReplicaData>,
    sent: InFlightRequest,
    frame: &Bytes,
) -> Result<Vec<ReplicaData>, Unusable> {
    let version = sent.version.max(TOPIC_IDS_FROM);
    let response =
        ReplicaResponse::read_into(spare, frame, version).map_err(|_| Unusable::Invalid)?;

    if !session.on_response(response.error_code, response.session_id) {
        return Err(Unusable::SessionLost);
    }
    if response.error_code != 0 {
        return Err(Unusable::Invalid);
    }
    Ok(response.partitions)
}

//! GetTelemetrySubscriptions and PushTelemetry, version 0. Source: KIP-714.

use std::collections::BTreeMap;
use std::net::IpAddr;

use millrace_io::{Completion, Computed, Op, Token, Work};
use millrace_net::messages::get_telemetry_subscriptions::{
    GetTelemetrySubscriptionsRequest, GetTelemetrySubscriptionsResponse,
};
use millrace_net::messages::push_telemetry::{PushTelemetryRequest, PushTelemetryResponse};
use millrace_net::{ApiKey, ErrorCode};
use millrace_wire::Uuid;

use crate::api::Handler;
use crate::context::{MessageBatch, TokenOwner};
use crate::network::ReplyTo;
use crate::telemetry::series::{Decoded, Push};
use crate::telemetry::subscriptions::Identity;

/// zstd, LZ4, gzip and Snappy, in order of preference.
const CODECS: [i8; 4] = [4, 3, 1, 2];
/// A client's id, software and user name are truncated to this many bytes.
const FIELD_BYTES_MAX: usize = 256;
/// The most pushes that a shard has decoded at a time, because TLS handshakes share those threads.
const PUSHES_MAX: usize = 64;

/// The pushes that are being decoded on another thread, by token sequence number.
#[derive(Default)]
pub(crate) struct Pushes {
    waiting: BTreeMap<u32, (ReplyTo, Uuid)>,
    seq: u32,
}

impl Handler<'_> {
    /// Returns the APIs that ApiVersions omits. Clients call them whenever they are listed.
    pub(super) fn hidden_telemetry_apis(&self) -> &'static [ApiKey] {
        match self.cx.settings.telemetry_advertise.as_deref() {
            Some("always") => &[],
            Some("auto") if self.cx.setup.shared.telemetry.has_subscriptions() => &[],
            _ => &[ApiKey::GetTelemetrySubscriptions, ApiKey::PushTelemetry],
        }
    }

    pub(crate) fn get_telemetry_subscriptions(
        &mut self,
        to: &ReplyTo,
        body: GetTelemetrySubscriptionsRequest,
    ) {
        let given = body.client_instance_id;
        let id = if given == Uuid::ZERO { self.cx.random.uuid() } else { given };
        let identity = self.client_identity(to, id);

        let response = match self.cx.setup.shared.telemetry.subscribe(self.cx.now.mono, identity) {
            Ok(subscription) => GetTelemetrySubscriptionsResponse {
                client_instance_id: id,
                subscription_id: subscription.id,
                accepted_compression_types: CODECS.to_vec(),
                push_interval_ms: i32::try_from(subscription.interval_ms).unwrap_or(i32::MAX),
                telemetry_max_bytes: self.cx.settings.telemetry_bytes_max,
                delta_temporality: true,
                requested_metrics: subscription.metrics.iter().map(ToString::to_string).collect(),
                ..Default::default()
            },
            Err(error) => {
                GetTelemetrySubscriptionsResponse { error_code: error.code(), ..Default::default() }
            }
        };
        self.reply(to, &response);
    }

    /// Validates a push and decodes it on another thread. If it is empty, or no metrics were
    /// requested from the client, the response is immediate.
    pub(crate) fn push_telemetry(&mut self, to: &ReplyTo, body: PushTelemetryRequest) {
        let identity = self.client_identity(to, body.client_instance_id);
        let bytes_max = self.cx.settings.telemetry_bytes_max as usize;

        let pushes = &mut self.api.pushes;
        let error = match self.cx.setup.shared.telemetry.admit(self.cx.now.mono, identity, &body) {
            Err(error) => error,
            Ok(_) if body.metrics.len() > bytes_max => ErrorCode::TelemetryTooLarge,
            Ok(_) if pushes.waiting.len() >= PUSHES_MAX => ErrorCode::ThrottlingQuotaExceeded,
            Ok((codec, Some(previous))) if !body.metrics.is_empty() => {
                pushes.seq = pushes.seq.wrapping_add(1);
                pushes.waiting.insert(pushes.seq, (*to, body.client_instance_id));
                let token = TokenOwner::Telemetry.token(pushes.seq);
                let push = Push { codec, payload: body.metrics, bytes_max, previous };
                let work = Work::new(push, Push::decode);
                return self.cx.ops.push(Op::ComputeOffloaded { token, work });
            }
            Ok(_) => ErrorCode::None,
        };
        self.reply_to_push(to, error);
    }

    pub(crate) fn on_push_decoded(&mut self, token: Token, completion: Completion<MessageBatch>) {
        let Completion::Computed { result, .. } = completion else {
            debug_assert!(false, "a push only computes");
            return;
        };
        let Some((to, id)) = self.api.pushes.waiting.remove(&token.seq) else { return };

        let error = match result.ok().and_then(Computed::take::<Decoded>) {
            Some(Ok((series, dropped))) => {
                let series_max = self.cx.settings.telemetry_series_max;
                let dropped =
                    dropped + self.cx.setup.shared.telemetry.store(id, series, series_max);
                self.cx.counters.telemetry_points_dropped.add(dropped as u64);
                ErrorCode::None
            }
            Some(Err(error)) => error,
            // The decoder has panicked, which is not the fault of the client.
            None => ErrorCode::UnknownServerError,
        };
        self.reply_to_push(&to, error);
    }

    fn reply_to_push(&mut self, to: &ReplyTo, error: ErrorCode) {
        let counters = &self.cx.counters;
        let counter = if error.is_none() {
            &counters.telemetry_pushes
        } else {
            &counters.telemetry_pushes_rejected
        };
        counter.add(1);
        self.reply(to, &PushTelemetryResponse { error_code: error.code(), ..Default::default() });
    }

    /// Describes a client for the patterns of subscriptions, in the order of `CLIENT_FIELDS`.
    fn client_identity(&self, to: &ReplyTo, instance: Uuid) -> Identity {
        let Some(client) = self.network.client(to.client) else {
            return Identity { instance, ..Identity::default() };
        };

        let truncate = |text: &str| text[..text.floor_char_boundary(FIELD_BYTES_MAX)].to_owned();
        let software = client.software.as_ref().filter(|(name, _)| !name.is_empty());
        let (name, version) = software
            .map_or(("unknown", "unknown"), |(name, version)| (name.as_str(), version.as_str()));

        // Patterns are written for Java, which does not abbreviate IPv6 addresses.
        let address = match client.peer.ip().to_canonical() {
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => {
                address.segments().map(|segment| format!("{segment:x}")).join(":")
            }
        };

        let client_id = truncate(client.client_id().unwrap_or_default());
        let port = client.peer.port();
        let fields = [
            client_id,
            instance.to_string(),
            truncate(name),
            truncate(version),
            address,
            port.to_string(),
        ];
        Identity { instance, fields, user: truncate(client.principal.name()) }
    }
}

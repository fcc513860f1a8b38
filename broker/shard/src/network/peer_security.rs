//! TLS and SASL for outgoing connections to other nodes.
//!
//! ```text
//! connected ─▶ (TLS) ─▶ ApiVersions ─▶ SaslHandshake ─▶ SaslAuthenticate (repeated) ─▶ ready
//! ```
//!
//! A PLAINTEXT listener skips both. An expiring SASL session is renewed by reconnecting when no
//! request is in flight. Passwords are hashed off the shard's thread.

use bytes::Bytes;
use millrace_client::{Credentials, Security};
use millrace_config::{ConfigError, PeerConfig, PeerLogin};
use millrace_io::{Completion, Mono, Op, SocketId, Token, Work, WorkClass};
use millrace_net::header::read_response;
use millrace_net::messages::sasl_authenticate::SaslAuthenticateRequest;
use millrace_net::messages::sasl_handshake::SaslHandshakeRequest;
use millrace_net::{ApiKey, Connection};
use millrace_sasl::client::{Login, LoginError};
use millrace_tls::{Channel as TlsChannel, Clock, CompletedOp, Connector, Event};

use crate::context::{Context, MessageBatch, TokenOwner};
use crate::network::Network;
use crate::network::channels::{Channel, GREETING_MS, InFlightRequest, Link};

/// The number of a SASL request. Its response is recognized by the API key instead.
const UNNUMBERED: u64 = 0;

/// The SaslHandshake and SaslAuthenticate versions. Every broker with KIP-152 supports them.
const HANDSHAKE: i16 = 1;
const AUTHENTICATE: i16 = 1;
/// The percentage of its lifetime after which a session is renewed. This is the earliest point at
/// which Kafka's clients re-authenticate.
const RENEWAL_PERCENT: u64 = 85;

/// Why TLS or SASL failed on a connection. In the log, the message follows the peer's address.
#[derive(Debug, thiserror::Error)]
pub(super) enum PeerSecurityError {
    #[error("{0}")]
    Settings(ConfigError),
    #[error("its listener has no TLS")]
    NoTls,
    #[error("{0}")]
    TlsSession(String),
    #[error("its SASL response is malformed")]
    MalformedResponse,
    #[error("it supports only the SASL mechanisms {}", .0.join(", "))]
    UnsupportedMechanism(Vec<String>),
    #[error("it rejected this node's authentication: {0}")]
    Rejected(String),
    #[error("it sent a SASL response after authentication had ended")]
    UnexpectedResponse,
}

/// The TLS and SASL state of a connection to another node.
#[derive(Debug, Default)]
pub(crate) struct PeerSecurity {
    pub(super) tls: Option<Box<TlsChannel>>,
    /// The SASL exchange. It is `None` while its next step is being computed.
    login: Option<Login>,
    /// The session lifetime from the last response, in ms, or 0 if it is unlimited.
    lifetime_ms: u64,
    /// When the session must be renewed.
    pub(super) renews_at: Option<Mono>,
}

impl PeerSecurity {
    /// Schedules the renewal of a session that starts `now`, unless its lifetime is unlimited.
    fn schedule_renewal(&mut self, now: Mono) {
        let delay_ms = self.lifetime_ms.saturating_mul(RENEWAL_PERCENT) / 100;
        self.renews_at = if delay_ms > 0 { Some(now.plus_ms(delay_ms)) } else { None };
    }
}

/// The settings with which this node connects to another cluster as a client.
#[derive(Debug)]
pub(crate) struct ClientSecurity {
    tls: Option<Connector>,
    /// The clock against which `tls` checks certificates.
    clock: Clock,
    login: Option<PeerLogin>,
}

impl ClientSecurity {
    pub(crate) fn new(Security { tls, credentials }: Security, clock: Clock) -> Self {
        let login = credentials.map(|Credentials { mechanism, user, password }| PeerLogin {
            mechanism,
            user,
            password,
        });
        Self { tls, clock, login }
    }
}

/// A step of a SASL exchange, which is computed off the shard's thread.
struct Step {
    login: Login,
    server_message: Bytes,
    result: Result<Option<Vec<u8>>, LoginError>,
}

impl Link {
    /// Runs `act` on the connection. Its operations go to `ops`, or through the TLS layer if any.
    pub(super) fn drive<T>(
        &mut self,
        ops: &mut Vec<Op<MessageBatch>>,
        act: impl FnOnce(&mut Connection, &mut Vec<Op<MessageBatch>>) -> T,
    ) -> Option<T> {
        let connection = self.connection.as_mut()?;
        let Some(tls) = &mut self.security.tls else {
            let first = ops.len();
            let result = act(connection, ops);
            self.progress.limit_receive(&mut ops[first..]);
            return Some(result);
        };

        let mut plaintext_ops = Vec::new();
        let result = act(connection, &mut plaintext_ops);
        self.progress.limit_receive(&mut plaintext_ops);
        for op in plaintext_ops {
            tls.submit(op, ops);
        }
        Some(result)
    }
}

impl Network {
    /// Returns the settings for the listener that a channel dialed.
    /// Those for other brokers apply if that listener has none.
    fn peer_config<'a>(
        &self,
        cx: &'a Context,
        channel: Channel,
    ) -> Result<&'a PeerConfig, PeerSecurityError> {
        let listener = self.peers.links.get(&channel).map_or("", |link| &link.route.listener);
        if let Some(config) = cx.setup.peer_config(listener) {
            return Ok(config);
        }
        cx.setup.to_brokers.as_ref().map_err(|reason| PeerSecurityError::Settings(reason.clone()))
    }

    fn client_security(&self, channel: Channel) -> Option<&ClientSecurity> {
        self.peers.links.get(&channel)?.client.as_deref()
    }

    /// Returns the credentials for a channel, if it logs in.
    fn peer_login<'a>(&'a self, cx: &'a Context, channel: Channel) -> Option<&'a PeerLogin> {
        match self.client_security(channel) {
            Some(client) => client.login.as_ref(),
            None => self.peer_config(cx, channel).ok()?.login.as_ref(),
        }
    }

    /// Sets up TLS for a new connection if its listener requires it. The error is for the log.
    pub(super) fn new_peer_security(
        &self,
        cx: &Context,
        channel: Channel,
        socket: SocketId,
        host: &str,
    ) -> Result<PeerSecurity, PeerSecurityError> {
        let Some(connector) = self.connector(cx, channel)? else {
            return Ok(PeerSecurity::default());
        };

        let session = connector
            .session(host)
            .map_err(|failure| PeerSecurityError::TlsSession(failure.reason()))?;
        let tls = TlsChannel::dialing(socket, session, &cx.pool);
        Ok(PeerSecurity { tls: Some(Box::new(tls)), ..PeerSecurity::default() })
    }

    /// Returns the TLS connector for a channel, with its clock set, or `None` if it uses no TLS.
    fn connector(
        &self,
        cx: &Context,
        channel: Channel,
    ) -> Result<Option<Connector>, PeerSecurityError> {
        if let Some(client) = self.client_security(channel) {
            client.clock.set(cx.now.wall);
            return Ok(client.tls.clone());
        }

        let config = self.peer_config(cx, channel)?;
        if !config.protocol.has_tls() {
            return Ok(None);
        }

        let tls =
            cx.setup.listener_tls(&config.listener).or(cx.setup.shared.controller_tls.as_deref());
        Ok(Some(tls.ok_or(PeerSecurityError::NoTls)?.connector(cx.now.wall)))
    }

    /// Runs the TLS layers of peer connections until none has work left.
    pub(crate) fn run_peer_tls(&mut self, cx: &mut Context) {
        while let Some(channel) = self.peers.active_tls.pop() {
            while let Some(event) = self.peers.links.get_mut(&channel).and_then(|link| {
                let tls = link.security.tls.as_mut()?;
                tls.next(&cx.pool, &mut self.tls_tokens, &mut cx.ops)
            }) {
                match event {
                    Event::Opened => {}
                    Event::Received(data) => self.on_peer_plaintext(cx, channel, data),
                    Event::Filled(buffer) => self.on_peer_plaintext_filled(cx, channel, buffer),
                    Event::Sent => self.continue_sending(cx, channel),
                    Event::Closed => self.fail_channel(cx, channel),
                    Event::Failed(failure) => {
                        self.log_failure(channel, &failure.reason());
                        self.fail_channel(cx, channel);
                    }
                }
            }
        }
    }

    /// Handles the completion of a read or computation for a peer connection's TLS layer.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "TLS channels issue only reads and computations"
    )]
    pub(super) fn on_peer_tls_completion(
        &mut self,
        cx: &Context,
        ended: CompletedOp,
        completion: Completion<MessageBatch>,
    ) {
        let Some(channel) = self.peers.sockets.get(&ended.socket).copied() else { return };
        let link = self.peers.links.get_mut(&channel);
        let Some(tls) = link.and_then(|link| link.security.tls.as_mut()) else { return };

        match completion {
            Completion::Read { result, .. } => tls.on_read(ended, result),
            Completion::Computed { result, .. } => tls.on_computed(result, &cx.pool),
            _ => unreachable!("a TLS channel only reads and computes"),
        }
        self.peers.active_tls.push(channel);
    }

    /// Starts a SASL login if the peer requires one. Returns false if it does not.
    pub(super) fn log_in_to_peer(&mut self, cx: &mut Context, channel: Channel) -> bool {
        let login = self.peer_login(cx, channel);
        let Some(mechanism) = login.map(|login| login.mechanism.name().to_owned()) else {
            return false;
        };

        let handshake = SaslHandshakeRequest { mechanism };
        self.send_request(cx, channel, &handshake, HANDSHAKE, UNNUMBERED, GREETING_MS);
        true
    }

    /// Handles the peer's response to a SASL request.
    pub(super) fn on_login_response(
        &mut self,
        cx: &mut Context,
        channel: Channel,
        sent: InFlightRequest,
        frame: &Bytes,
    ) {
        let result = if sent.key == ApiKey::SaslHandshake {
            self.on_handshake_response(cx, channel, frame)
        } else {
            self.on_authenticate_response(cx, channel, frame)
        };
        if let Err(error) = result {
            self.log_failure(channel, &error.to_string());
            self.fail_channel(cx, channel);
        }
    }

    /// Sends the first message of the login, if the peer has accepted the mechanism.
    fn on_handshake_response(
        &mut self,
        cx: &mut Context,
        channel: Channel,
        frame: &[u8],
    ) -> Result<(), PeerSecurityError> {
        let response = read_response::<SaslHandshakeRequest>(frame, HANDSHAKE);
        let (_, response) = response.map_err(|_| PeerSecurityError::MalformedResponse)?;
        if response.error_code != 0 {
            return Err(PeerSecurityError::UnsupportedMechanism(response.mechanisms));
        }

        let input = format!("peer/{}/{}", cx.id.0, cx.now.mono.0);
        let nonce = millrace_sasl::scram::nonce(&cx.setup.host.secret, &input);
        let login = self.peer_login(cx, channel);
        let Some(credentials) = login else { return Ok(()) };
        let (message, login) = Login::begin(
            credentials.mechanism,
            &credentials.user,
            credentials.password.clone(),
            &nonce,
        );
        self.send_token(cx, channel, login, message);
        Ok(())
    }

    fn send_token(&mut self, cx: &mut Context, channel: Channel, login: Login, message: Vec<u8>) {
        if let Some(link) = self.peers.links.get_mut(&channel) {
            link.security.login = Some(login);
        }
        let request = SaslAuthenticateRequest { auth_bytes: message.into() };
        self.send_request(cx, channel, &request, AUTHENTICATE, UNNUMBERED, GREETING_MS);
    }

    /// Starts computing the next step of the login, which continues in [`Self::on_login_step`].
    fn on_authenticate_response(
        &mut self,
        cx: &mut Context,
        channel: Channel,
        frame: &[u8],
    ) -> Result<(), PeerSecurityError> {
        let response = read_response::<SaslAuthenticateRequest>(frame, AUTHENTICATE);
        let (_, response) = response.map_err(|_| PeerSecurityError::MalformedResponse)?;
        if response.error_code != 0 {
            return Err(PeerSecurityError::Rejected(response.error_message.unwrap_or_default()));
        }

        let Some(link) = self.peers.links.get_mut(&channel) else { return Ok(()) };
        // A negative lifetime counts as unlimited.
        link.security.lifetime_ms = u64::try_from(response.session_lifetime_ms).unwrap_or(0);
        let login = link.security.login.take().ok_or(PeerSecurityError::UnexpectedResponse)?;

        let token = TokenOwner::Peers.token(link.seq);
        let step = Step { login, server_message: response.auth_bytes, result: Ok(None) };
        let work = Work::new(step, Step::compute).with_class(WorkClass::OutgoingHandshake);
        cx.ops.push(Op::ComputeOffloaded { token, work });
        self.set_channel_deadline(channel, Some(cx.now.mono.plus_ms(GREETING_MS)));
        Ok(())
    }

    /// Continues a login after its next step has been computed. The connection may have closed.
    pub(crate) fn on_login_step(
        &mut self,
        cx: &mut Context,
        token: Token,
        completion: Completion<MessageBatch>,
    ) {
        let mut links = self.peers.links.iter();
        let link = links.find(|(_, link)| link.connection.is_some() && link.seq == token.seq);
        let Some(channel) = link.map(|(channel, _)| *channel) else { return };

        let Completion::Computed { result, .. } = completion else {
            unreachable!("a login computes")
        };
        let step = result.ok().and_then(millrace_io::Computed::take::<Step>);
        let Some(Step { login, result, .. }) = step else {
            return self.fail_channel(cx, channel);
        };

        match result {
            Ok(Some(message)) => self.send_token(cx, channel, login, message),
            Ok(None) => {
                if let Some(link) = self.peers.links.get_mut(&channel) {
                    link.security.schedule_renewal(cx.now.mono);
                }
                self.on_channel_open(channel);
            }
            Err(error) => {
                self.log_failure(channel, &error.to_string());
                self.fail_channel(cx, channel);
            }
        }
    }
}

impl Step {
    fn compute(mut self) -> Self {
        self.result = self.login.on_challenge(&self.server_message);
        self
    }
}

/// Whether this node has the settings to dial other nodes at a listener.
pub(crate) fn can_dial(cx: &Context, listener: &str) -> bool {
    cx.setup.peer_config(listener).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_accepts_any_session_lifetime_of_the_peer() {
        let renewal = |lifetime_ms| {
            let mut security = PeerSecurity { lifetime_ms, ..PeerSecurity::default() };
            security.schedule_renewal(Mono(0));
            security.renews_at
        };

        assert_eq!(renewal(0), None);
        // A session is renewed after 85% of its lifetime.
        assert_eq!(renewal(1_000), Some(Mono(0).plus_ms(850)));
        assert_eq!(renewal(i64::MAX.unsigned_abs()), Some(Mono(u64::MAX)));
    }
}

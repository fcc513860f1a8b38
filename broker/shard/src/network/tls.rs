//! TLS for client connections. A TLS channel sits between the I/O driver and the connection.
//!
//! Plaintext connections bypass this module. Channels with pending work are queued and run before
//! the turn ends, so that their results do not wait for the next turn.

use millrace_io::slab::Key;
use millrace_io::{Chunk, Completion, ListenerId, Op, SocketId, Token};
use millrace_logging::target;
use millrace_tls::{Channel, Event};
use millrace_wire::SecurityProtocol;
use tracing::{debug, warn};

use crate::context::{Context, MessageBatch};
use crate::network::audit::AuditKind;
use crate::network::{Network, Timer};

/// The combined timeout of the TLS handshake and the SASL login, in ms. Without it, a silent client
/// would hold a connection slot.
const HANDSHAKE_MS_MAX: u64 = 30_000;

/// How long to wait for the TLS close notification to be sent before closing the socket, in ms.
const TLS_SHUTDOWN_MS_MAX: u64 = 1_000;

/// The error returned when a TLS listener cannot create a session.
pub(crate) struct NoTlsSession;

impl Network {
    /// Starts the timeout for a connection's TLS handshake and SASL login.
    pub(super) fn expect_handshake(&mut self, cx: &Context, key: Key) {
        self.deadlines.add(cx.now.mono.plus_ms(HANDSHAKE_MS_MAX), Timer::Handshake(key));
    }

    pub(super) fn on_handshake_due(&mut self, cx: &mut Context, key: Key) {
        let Some(client) = self.clients.get(key) else { return };
        if client.tls.as_ref().is_some_and(|channel| channel.is_opening()) {
            cx.counters.handshakes_failed.add(1);
            self.close_client(cx, key);
        } else if client.login.as_ref().is_some_and(|login| !login.is_authenticated()) {
            self.record_failed_login(cx, cx.now.mono, key, None, "the handshake timed out");
            self.close_client(cx, key);
        }
    }

    /// Handles the completion of a TLS channel's operation. The connection may have closed.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "TLS channels issue only reads and computations"
    )]
    pub(crate) fn on_tls_completion(
        &mut self,
        cx: &Context,
        token: Token,
        completion: Completion<MessageBatch>,
    ) {
        let Some(ended) = self.tls_tokens.complete(token) else { return };
        let Some(key) = self.client_of(ended.socket) else {
            return self.on_peer_tls_completion(cx, ended, completion);
        };
        let client = self.clients.get_mut(key);
        let Some(channel) = client.and_then(|client| client.tls.as_mut()) else { return };

        match completion {
            Completion::Read { result, .. } => channel.on_read(ended, result),
            Completion::Computed { result, .. } => channel.on_computed(result, &cx.pool),
            _ => unreachable!("a TLS channel only reads and computes"),
        }
        self.active_tls.push(key);
    }

    /// Runs the TLS channels until none has work left.
    pub(crate) fn run_client_tls(&mut self, cx: &mut Context) {
        while let Some(key) = self.active_tls.pop() {
            while let Some(event) = self.clients.get_mut(key).and_then(|client| {
                let channel = client.tls.as_mut()?;
                channel.next(&cx.pool, &mut self.tls_tokens, &mut cx.ops)
            }) {
                self.on_channel_event(cx, key, event);
            }
        }
    }

    fn on_channel_event(&mut self, cx: &mut Context, key: Key, event: Event) {
        match event {
            Event::Opened => self.on_opened(cx, key),
            Event::Received(data) => self.on_plaintext(cx, key, data),
            Event::Filled(buffer) => self.on_plaintext_filled(cx, key, buffer),
            Event::Sent => self.on_client_sent(cx, key),
            // The connection stays until its queued Produce requests have started.
            Event::Closed if self.linger(key) => {}
            Event::Closed => self.close_client(cx, key),
            Event::Failed(failure) => {
                self.report_tls_failure(cx, key, &failure.to_string());
                self.close_client(cx, key);
            }
        }
    }

    /// Sends the TLS close notification for a removed client. The socket is closed afterwards.
    pub(super) fn begin_tls_shutdown(
        &mut self,
        cx: &mut Context,
        socket: SocketId,
        chunks: Vec<Chunk>,
    ) {
        cx.ops.push(Op::Send { socket, chunks });
        let until = cx.now.mono.plus_ms(TLS_SHUTDOWN_MS_MAX);
        self.tls_shutdowns.insert(socket, until);
        self.deadlines.add(until, Timer::TlsShutdown(socket));
    }

    /// Closes a socket that was passed to [`Self::begin_tls_shutdown`]. Returns false for any other socket.
    pub(super) fn end_tls_shutdown(&mut self, cx: &mut Context, socket: SocketId) -> bool {
        let Some(until) = self.tls_shutdowns.remove(&socket) else { return false };
        self.deadlines.remove(until, Timer::TlsShutdown(socket));
        cx.ops.push(Op::Close { socket });
        true
    }

    /// Completes the TLS handshake. Without SASL, the certificate determines the principal.
    fn on_opened(&mut self, cx: &mut Context, key: Key) {
        cx.counters.handshakes.add(1);

        let Some(client) = self.clients.get_mut(key) else { return };
        debug!(target: target::SECURITY, peer = %client.peer, "completed a TLS handshake");
        let listener = usize::from(client.listener);
        let Some(Some(tls)) = cx.setup.shared.tls.get(listener) else { return };
        if cx.setup.listeners[listener].security.protocol != SecurityProtocol::Ssl {
            return;
        }

        let session = client.tls.as_ref().and_then(|channel| channel.session());
        match session.and_then(|session| tls.principal(session)) {
            Some(principal) => client.principal = principal,
            None => {
                self.report_tls_failure(
                    cx,
                    key,
                    "no rule of ssl.principal.mapping.rules matches the client's certificate",
                );
                self.close_client(cx, key);
            }
        }
    }

    /// Logs a TLS failure. The client often sees only that its connection was closed.
    fn report_tls_failure(&mut self, cx: &mut Context, key: Key, reason: &str) {
        let Some(client) = self.clients.get(key) else { return };
        cx.counters.handshakes_failed.add(1);
        let index = usize::from(client.listener);
        let cause = format!("at listener {}: {reason}", cx.setup.listeners[index].name);
        cx.report_failed_handshake(client.peer.ip(), &cause);

        let listener = &cx.setup.listeners[index].name;
        if let Some(omitted) = self.audit.admit(cx.now.mono, AuditKind::Refusal) {
            warn!(
                target: target::SECURITY,
                listener,
                peer = %client.peer,
                omitted,
                "TLS connection failed: {reason}"
            );
        }
    }
}

/// Creates the TLS channel for a new connection if its listener uses TLS. On an error, the caller
/// closes the connection.
pub(super) fn new_tls_channel(
    cx: &Context,
    socket: SocketId,
    listener: ListenerId,
) -> Result<Option<Box<Channel>>, NoTlsSession> {
    let index = usize::from(listener.0);
    if !cx.setup.listeners[index].security.protocol.has_tls() {
        return Ok(None);
    }

    let tls = cx.setup.shared.tls.get(index).and_then(Option::as_ref);
    let session = tls.ok_or(NoTlsSession)?.session(cx.now.wall).map_err(|_| NoTlsSession)?;
    Ok(Some(Box::new(Channel::new(socket, session).offloading(cx.setup.security.kernel_tls_bytes))))
}

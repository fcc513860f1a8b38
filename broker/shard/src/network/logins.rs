//! SASL authentication of clients: checks credentials and handles failed logins.
//!
//! Connections on a listener without SASL have no [`Login`] and bypass this module. PLAIN users
//! come from the listener's settings, SCRAM users from the image, and OAUTHBEARER users from tokens
//! that their provider signed. `token_logins.rs` handles delegation tokens. No password is hashed
//! here: the client does that, and the server side of SCRAM takes a few microseconds.

use std::sync::Arc;

use bytes::Bytes;
use millrace_config::{BearerConfig, ListenerSecurity, SaslConfig};
use millrace_io::slab::Key;
use millrace_io::{Chunk, Mono, Now, WallMs};
use millrace_logging::target;
use millrace_net::ErrorCode;
use millrace_net::messages::sasl_authenticate::SaslAuthenticateResponse;
use millrace_replication::Principal;
use millrace_replication::record::UserScramCredentialRecord;
use millrace_sasl::bearer::{self, Bearer};
use millrace_sasl::scram::{Challenge, ClientFirst, Credential, Hash};
use millrace_sasl::{Mechanism, jwt, plain};
use tracing::{debug, warn};

use crate::context::{Context, Rejection};
use crate::network::audit::AuditKind;
use crate::network::login::{Exchange, FrameAction, Handshake};
use crate::network::reply::ReplyTo;
use crate::network::token_logins::token_holder;
use crate::network::{Network, PendingLogin, Timer};
use crate::settings::topic_config;
use crate::setup::Setup;
use crate::token_keys::TokenKeys;

/// The session lifetime in a message that does not complete a login.
pub(super) const NO_LIFETIME: u64 = 0;

/// The SASL configuration and nonce counter of one shard.
#[derive(Debug)]
pub(crate) struct Logins {
    /// The configuration of each listener, or `None` if it does not use SASL.
    configs: Vec<Option<Arc<SaslConfig>>>,
    /// The number of exchanges started, which makes each nonce unique.
    begun: u64,
}

impl Logins {
    pub(super) fn new(setup: &Setup) -> Self {
        let configs = setup.listeners.iter().map(|listener| listener.security.sasl.clone());
        Self { configs: configs.collect(), begun: 0 }
    }

    /// Returns a listener's SASL configuration, if it uses SASL.
    pub(crate) fn config(&self, listener: u16) -> Option<&Arc<SaslConfig>> {
        self.configs.get(usize::from(listener))?.as_ref()
    }
}

/// The outcome of processing one SASL token.
#[derive(Debug)]
pub(crate) enum Step {
    /// The exchange continues with this message to the client.
    More(Vec<u8>),
    /// The client has authenticated.
    Authenticated(Authenticated),
    /// The exchange continues after a delegation token's secret has been hashed.
    Hash(Box<ClientFirst>, Hash),
    /// Authentication failed. The client receives only this message.
    Refused(String),
}

/// A successful authentication.
#[derive(Debug)]
pub(crate) struct Authenticated {
    principal: Principal,
    /// The final message to the client.
    message: Vec<u8>,
    /// When the credential expires, or `None` if it never does.
    until: Option<WallMs>,
    /// The delegation token that the client used, if any.
    token_id: Option<String>,
}

impl Authenticated {
    fn as_user(user: &str, until: Option<WallMs>) -> Self {
        Self { principal: Principal::user(user), message: Vec::new(), until, token_id: None }
    }
}

/// A failed authentication.
pub(crate) struct LoginFailure {
    /// The user name that the client claimed, if it got that far.
    user: Option<String>,
    /// The reason for the failure, for the log.
    reason: String,
    step: Box<Step>,
}

impl LoginFailure {
    /// Builds a failure with Kafka's generic message, which reveals nothing to a password guesser.
    fn generic(mechanism: Mechanism, user: Option<String>, reason: &str) -> Self {
        let message = format!(
            "Authentication failed during authentication due to invalid credentials with SASL mechanism {}",
            mechanism.name()
        );
        Self { user, reason: reason.to_owned(), step: Box::new(Step::Refused(message)) }
    }
}

/// A client has re-authenticated as another principal. The message is Kafka's.
#[derive(Debug, thiserror::Error)]
#[error(
    "Cannot change principals during re-authentication from {}.{}: {}.{}",
    .old.kind(), .old.name(), .new.kind(), .new.name()
)]
struct PrincipalChanged {
    old: Principal,
    new: Principal,
}

/// A failure response that is delayed to slow down password guessing.
#[derive(Debug)]
pub(crate) struct Refusal {
    to: ReplyTo,
    message: String,
}

/// Returns the id of a SCRAM mechanism in metadata records and on the wire.
pub(crate) const fn scram_id(hash: Hash) -> i8 {
    match hash {
        Hash::Sha256 => 1,
        Hash::Sha512 => 2,
    }
}

fn credential(record: &UserScramCredentialRecord) -> Credential {
    Credential {
        salt: record.salt.to_vec(),
        iterations: u32::try_from(record.iterations).unwrap_or(0),
        stored_key: record.stored_key.to_vec(),
        server_key: record.server_key.to_vec(),
    }
}

/// Verifies a SASL/PLAIN message against the listener's users.
fn read_plain(config: &SaslConfig, token: &[u8]) -> Result<Step, LoginFailure> {
    let login = plain::Login::read(token);
    let user = login.as_ref().ok().map(|login| login.user.to_owned());
    match login.and_then(|login| login.check(config.users.get(login.user))) {
        Ok(()) => Ok(Step::Authenticated(Authenticated::as_user(&user.unwrap_or_default(), None))),
        Err(reason) => {
            let reason = reason.to_string();
            Err(LoginFailure {
                user,
                reason: reason.clone(),
                step: Box::new(Step::Refused(reason)),
            })
        }
    }
}

/// Verifies the final SCRAM message, and that the credential of the challenge is still valid.
fn read_proof(
    cx: &Context,
    exchange: &Exchange,
    hash: Hash,
    challenge: &Challenge,
    token: &[u8],
) -> Result<Step, LoginFailure> {
    let user = &challenge.user;
    let holder = if exchange.uses_delegation_token {
        token_holder(cx, user, cx.now.wall).map(|(principal, until)| (principal, Some(until)))
    } else {
        let stored = cx.image.scram_credential(user, scram_id(hash));
        let is_current = stored.map(|stored| &stored.stored_key) == exchange.stored_key.as_ref();
        is_current.then(|| (Principal::user(user), None))
    };

    match (challenge.finish(token), holder) {
        (Ok(message), Some((principal, until))) => {
            let token_id = exchange.uses_delegation_token.then(|| user.clone());
            Ok(Step::Authenticated(Authenticated { principal, message, until, token_id }))
        }
        _ => {
            let reason = "unknown user or wrong password";
            Err(LoginFailure::generic(Mechanism::Scram(hash), Some(user.clone()), reason))
        }
    }
}

/// Verifies an OAUTHBEARER message. `keys` are the signing keys of the listener's provider.
fn read_bearer(
    config: &SaslConfig,
    keys: Option<&TokenKeys>,
    exchange: &mut Exchange,
    token: &[u8],
    now: WallMs,
) -> Result<Step, LoginFailure> {
    // A rejection takes two steps: the broker sends an error, and the client acknowledges it.
    if exchange.is_refused {
        return Ok(Step::Refused(bearer::REFUSAL.to_owned()));
    }
    let Some(bearer) = Bearer::read(token) else {
        let reason = "malformed OAUTHBEARER message";
        return Err(LoginFailure::generic(Mechanism::Bearer, None, reason));
    };

    let verified = match &config.bearer {
        Some(BearerConfig { keys: None, rules }) => {
            jwt::check_unsecured(bearer.token, rules, now.0)
        }
        Some(BearerConfig { rules, .. }) => {
            let verified = keys.map_or(Err(jwt::TokenError::NoKey), |keys| {
                jwt::check(bearer.token, &keys.current(), rules, now.0)
            });
            // The provider may have rotated its keys.
            if let (Err(jwt::TokenError::NoKey), Some(keys)) = (&verified, keys) {
                keys.request_refresh();
            }
            verified
        }
        None => Err(jwt::TokenError::NoKey),
    };

    match verified {
        Ok(jwt::TokenIdentity { user, expires_at_ms }) if bearer.is_authorized_as(&user) => {
            Ok(Step::Authenticated(Authenticated::as_user(&user, Some(WallMs(expires_at_ms)))))
        }
        Ok(jwt::TokenIdentity { user, .. }) => {
            let reason = "the authorization ID does not match the token's subject";
            Err(LoginFailure::generic(Mechanism::Bearer, Some(user), reason))
        }
        Err(reason) => {
            exchange.is_refused = true;
            let step = Box::new(Step::More(bearer::REFUSAL.as_bytes().to_vec()));
            Err(LoginFailure { user: None, reason: reason.to_string(), step })
        }
    }
}

impl Network {
    /// Returns a listener's SASL configuration, if it uses SASL.
    pub(crate) fn sasl(&self, listener: u16) -> Option<&SaslConfig> {
        self.logins.config(listener).map(|config| &**config)
    }

    /// Applies dynamic changes to the listeners' SASL settings. If the new settings are invalid,
    /// the last valid ones stay in effect.
    pub(crate) fn update_logins(&mut self, cx: &Context) {
        let view = topic_config::view(&cx.setup, &cx.image);
        for (config, listener) in self.logins.configs.iter_mut().zip(&cx.setup.listeners) {
            let protocol = listener.security.protocol;
            if protocol.has_sasl()
                && let Ok(security) = ListenerSecurity::resolve(&view, &listener.name, protocol)
            {
                *config = security.sasl;
            }
        }
    }

    /// Handles a SaslHandshake request. `mechanism` is `None` if the requested one is not enabled.
    pub(crate) fn begin_sasl_exchange(
        &mut self,
        now: Mono,
        to: &ReplyTo,
        mechanism: Option<Mechanism>,
    ) -> Handshake {
        match self.clients.get_mut(to.client).and_then(|client| client.login.as_mut()) {
            Some(login) => login.on_handshake(to.version, mechanism, now),
            None => Handshake::Unexpected,
        }
    }

    /// Returns true if the connection is expected to send a SASL token.
    pub(crate) fn is_in_sasl_exchange(&self, key: Key) -> bool {
        let login = self.clients.get(key).and_then(|client| client.login.as_ref());
        login.is_some_and(|login| login.is_in_exchange())
    }

    /// Filters a frame on a SASL connection. Returns it if it is a request to dispatch, and `None`
    /// if it was handled here.
    pub(crate) fn filter_sasl_frame(
        &mut self,
        cx: &mut Context,
        key: Key,
        frame: Bytes,
    ) -> Option<Bytes> {
        let login = self.clients.get(key).and_then(|client| client.login.as_ref());
        match login.map_or(FrameAction::Serve, |login| login.classify(&frame, cx.now.mono)) {
            FrameAction::Serve => return Some(frame),
            FrameAction::Token => self.on_raw_token(cx, key, &frame),
            FrameAction::Close(reason) => {
                self.record_failed_login(cx, cx.now.mono, key, None, reason);
                self.close_client(cx, key);
                self.finish_request(key, frame.len());
            }
        }
        None
    }

    /// Handles a raw token from a client that predates SaslAuthenticate. The reply is also raw.
    fn on_raw_token(&mut self, cx: &mut Context, key: Key, frame: &Bytes) {
        let Some(client) = self.clients.get_mut(key) else { return };
        let slot = client.connection.expect_reply();
        let to = ReplyTo::for_raw_token(key, slot, frame.len(), cx.now.mono);
        self.on_sasl_token(cx, &to, frame);
    }

    /// Sends the next message of a login. The last one has the session's lifetime.
    pub(super) fn reply_token(
        &mut self,
        cx: &mut Context,
        to: &ReplyTo,
        token: Vec<u8>,
        lifetime_ms: u64,
    ) {
        if to.is_raw_token() {
            let length = u32::try_from(token.len()).unwrap_or(0).to_be_bytes();
            let frame = [&length[..], &token].concat();
            return self.reply_chunks(cx, to, vec![Chunk::Bytes(Bytes::from(frame))]);
        }

        let response = SaslAuthenticateResponse {
            auth_bytes: token.into(),
            session_lifetime_ms: i64::try_from(lifetime_ms).unwrap_or(i64::MAX),
            ..SaslAuthenticateResponse::default()
        };
        self.reply(cx, to, &response);
    }

    /// Handles a raw token or the token of a SaslAuthenticate request.
    pub(crate) fn on_sasl_token(&mut self, cx: &mut Context, to: &ReplyTo, token: &[u8]) {
        match self.read_token(cx, cx.now, to.client, token) {
            Step::More(message) => self.reply_token(cx, to, message, NO_LIFETIME),
            Step::Authenticated(login) => match self.accept_login(cx, to.client, &login) {
                Ok(lifetime_ms) => self.reply_token(cx, to, login.message, lifetime_ms),
                Err(error) => self.delay_refusal(cx, *to, error.to_string()),
            },
            Step::Hash(..) if self.pending_logins.is_full() => {
                self.delay_refusal(cx, *to, "the broker is overloaded".to_owned());
            }
            Step::Hash(first, hash) => {
                let nonce = self.login_nonce(cx, cx.now.mono);
                self.hash_token(cx, *to, *first, hash, nonce);
            }
            Step::Refused(message) => self.delay_refusal(cx, *to, message),
        }
    }

    /// Processes a token with the exchange's mechanism and logs a failure.
    fn read_token(&mut self, cx: &mut Context, now: Now, key: Key, token: &[u8]) -> Step {
        let Some(client) = self.clients.get_mut(key) else { return Step::More(Vec::new()) };
        let listener = usize::from(client.listener);
        let Some(Some(config)) = self.logins.configs.get(listener) else {
            return Step::Refused(String::new());
        };
        let Some(exchange) = client.login.as_mut().and_then(|login| login.exchange()) else {
            return Step::Refused(String::new());
        };

        let result = match exchange.mechanism {
            Mechanism::Plain => read_plain(config, token),
            Mechanism::Bearer => {
                let keys = cx.setup.shared.token_keys.get(listener).and_then(Option::as_deref);
                read_bearer(config, keys, exchange, token, now.wall)
            }
            Mechanism::Scram(hash) => match exchange.challenge.take() {
                Some(challenge) => read_proof(cx, exchange, hash, &challenge, token),
                None => self.read_scram(cx, now, key, hash, token),
            },
        };

        result.unwrap_or_else(|LoginFailure { user, reason, step }| {
            self.record_failed_login(cx, now.mono, key, user.as_deref(), &reason);
            *step
        })
    }

    /// Handles the first SCRAM message, which carries the user name.
    fn read_scram(
        &mut self,
        cx: &Context,
        now: Now,
        key: Key,
        hash: Hash,
        token: &[u8],
    ) -> Result<Step, LoginFailure> {
        let Ok(first) = ClientFirst::read(token) else {
            let reason = "malformed SCRAM message";
            return Err(LoginFailure::generic(Mechanism::Scram(hash), None, reason));
        };

        let uses_delegation_token = first.is_token;
        let has_holder = uses_delegation_token && token_holder(cx, &first.user, now.wall).is_some();
        let nonce = self.login_nonce(cx, now.mono);
        let login = self.clients.get_mut(key).and_then(|client| client.login.as_mut());
        let Some(exchange) = login.and_then(|login| login.exchange()) else {
            return Ok(Step::Refused(String::new()));
        };
        exchange.uses_delegation_token = uses_delegation_token;

        // A delegation token has no stored credential, so one is derived on another thread.
        if has_holder && cx.setup.security.delegation.is_some() {
            return Ok(Step::Hash(Box::new(first), hash));
        }

        // An unknown user also gets a challenge, so that the response does not reveal who exists.
        let stored = if uses_delegation_token {
            None
        } else {
            cx.image.scram_credential(&first.user, scram_id(hash))
        };
        exchange.stored_key = stored.map(|stored| stored.stored_key.clone());
        let stored = stored.map(credential);
        let (message, challenge) = first.challenge(hash, stored, &nonce, &cx.setup.host.secret);
        exchange.challenge = Some(challenge);
        Ok(Step::More(message))
    }

    /// Returns an unpredictable, unique nonce.
    fn login_nonce(&mut self, cx: &Context, now: Mono) -> String {
        self.logins.begun += 1;
        let input = format!("{}/{}/{}", cx.id.0, self.logins.begun, now.0);
        millrace_sasl::scram::nonce(&cx.setup.host.secret, &input)
    }

    /// Completes a login and returns the session lifetime in ms, or 0 if it is unlimited. Fails if
    /// a re-authentication would change the principal.
    fn accept_login(
        &mut self,
        cx: &mut Context,
        key: Key,
        authenticated: &Authenticated,
    ) -> Result<u64, PrincipalChanged> {
        let principal = authenticated.principal.clone();
        let Some(client) = self.clients.get_mut(key) else { return Ok(0) };
        let config = self.logins.configs.get(usize::from(client.listener));
        let Some(Some(config)) = config else { return Ok(0) };
        let Some(login) = client.login.as_mut() else { return Ok(0) };

        let is_renewal = login.is_authenticated();
        if is_renewal && client.principal != principal {
            let old = client.principal.clone();
            self.record_failed_login(
                cx,
                cx.now.mono,
                key,
                Some(principal.name()),
                "the client re-authenticated as another principal",
            );
            return Err(PrincipalChanged { old, new: principal });
        }

        let mechanism = login.exchange().map(|exchange| exchange.mechanism);
        login.token_id.clone_from(&authenticated.token_id);

        let configured =
            mechanism.and_then(|mechanism| config.lifetimes_ms.get(&mechanism)).copied();
        // The session ends with the credential at the latest, which may have expired already.
        let remaining_ms = authenticated.until.map(|until| until.0.saturating_sub(cx.now.wall.0));
        let remaining_ms =
            remaining_ms.map(|remaining_ms| u64::try_from(remaining_ms).unwrap_or(0));
        let lifetime_ms = configured.into_iter().chain(remaining_ms).min();
        login.on_authenticated(lifetime_ms.map(|lifetime| cx.now.mono.plus_ms(lifetime)));

        debug!(target: target::SECURITY, peer = %client.peer, user = %principal, is_renewal, "accepted a login");
        client.principal = principal;
        client.connection.set_frame_bytes_max(cx.setup.limits.request_bytes_max);

        let counter = if is_renewal { &cx.counters.logins_renewed } else { &cx.counters.logins };
        counter.add(1);
        self.recognize_greeting(cx, key);
        Ok(lifetime_ms.unwrap_or(0))
    }

    /// Schedules the delayed failure response, after which the connection is closed.
    fn delay_refusal(&mut self, cx: &mut Context, to: ReplyTo, message: String) {
        let listener = self.clients.get(to.client).map_or(0, |client| client.listener);
        let delay_ms = self.logins.config(listener).map_or(0, |config| config.failure_delay_ms);
        let refusal = Refusal { to, message };
        if self.pending_logins.is_full() {
            return self.on_refusal_due(cx, refusal);
        }

        let key = self.pending_logins.insert(PendingLogin::Refusal(Box::new(refusal)));
        self.deadlines.add(cx.now.mono.plus_ms(delay_ms), Timer::Refusal(key));
    }

    /// Sends the delayed failure response and closes the connection.
    pub(super) fn on_refusal_due(&mut self, cx: &mut Context, refusal: Refusal) {
        let Refusal { to, message } = refusal;
        if to.is_raw_token() {
            // The raw token format has no way to report a failure.
            self.close_client(cx, to.client);
            self.finish_request(to.client, to.frame_bytes);
            return;
        }

        let response = SaslAuthenticateResponse {
            error_code: ErrorCode::SaslAuthenticationFailed.code(),
            error_message: Some(message),
            ..SaslAuthenticateResponse::default()
        };
        self.reply(cx, &to.parked_until(cx.now.mono), &response);
        self.close_client_after_replies(to.client);
    }

    /// Counts a failed login and writes it to the rate-limited audit log.
    pub(super) fn record_failed_login(
        &mut self,
        cx: &mut Context,
        now: Mono,
        key: Key,
        user: Option<&str>,
        reason: &str,
    ) {
        cx.counters.logins_failed.add(1);

        let Some(client) = self.clients.get(key) else { return };
        // A connection without a client id, such as a port scan, has not spoken the protocol. The
        // user's name goes only to the log, because it may be a misplaced password.
        if let Some(client_id) = client.client_id() {
            cx.report_failed_login(Rejection {
                topic: "",
                sender: Some((client_id, client.peer.ip())),
                error: ErrorCode::SaslAuthenticationFailed,
                cause: reason,
            });
        }

        let listener = &cx.setup.listeners[usize::from(client.listener)].name;
        if let Some(omitted) = self.audit.admit(now, AuditKind::Refusal) {
            warn!(
                target: target::SECURITY,
                listener,
                peer = %client.peer,
                user,
                omitted,
                "SASL authentication failed: {reason}"
            );
        }
    }
}

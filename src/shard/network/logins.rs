//! SASL authentication of clients: checks credentials and handles failed logins.
//!
//! Connections on a listener without SASL have no [`Login`] and bypass this module. PLAIN users
//! come from the listener's settings, SCRAM users from the image, and OAUTHBEARER users from tokens
//! that their provider signed. `token_logins.rs` handles delegation tokens. No password is hashed
//! here: the client does that, and the server side of SCRAM takes a few microseconds.

use std::sync::Arc;

use bytes::Bytes;
use millrace_io::slab::Key;
use millrace_io::{Chunk, Mono, Now, WallMs};
use millrace_net::ErrorCode;
use millrace_net::messages::sasl_authenticate::SaslAuthenticateResponse;
use millrace_replication::Principal;
use millrace_replication::record::UserScramCredentialRecord;
use millrace_sasl::bearer::{self, Bearer};
use millrace_sasl::scram::{Challenge, ClientFirst, Credential, Hash};
use millrace_sasl::{Mechanism, jwt, plain};
use tracing::warn;

use crate::config::{BearerConfig, ListenerSecurity, SaslConfig, topic_config};
use crate::logging::target;
use crate::setup::Setup;
use crate::shard::context::Context;
use crate::shard::network::audit::Audited;
use crate::shard::network::login::{Exchange, Passage};
use crate::shard::network::reply::ReplyTo;
use crate::shard::network::token_logins::token_holder;
use crate::shard::network::{Network, Pending, Timer};
use crate::token_keys::TokenKeys;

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
    Proven(Proven),
    /// The exchange continues after a delegation token's secret has been hashed.
    Hash(Box<ClientFirst>, Hash),
    /// Authentication failed. The client receives only this message.
    Refused(String),
}

/// A successful authentication.
#[derive(Debug)]
pub(crate) struct Proven {
    principal: Principal,
    /// The final message to the client.
    message: Vec<u8>,
    /// When the credential expires, or `None` if it never does.
    until: Option<WallMs>,
}

/// A failed authentication.
pub(crate) struct Unproven {
    /// The user name that the client claimed, if it got that far.
    user: Option<String>,
    /// The reason for the failure, for the log.
    why: String,
    step: Step,
}

impl Unproven {
    /// Builds a failure with Kafka's generic message, which reveals nothing to a password guesser.
    fn by(mechanism: Mechanism, user: Option<String>, why: &str) -> Self {
        let reported = format!(
            "Authentication failed during authentication due to invalid credentials with SASL mechanism {}",
            mechanism.name()
        );
        Self { user, why: why.to_owned(), step: Step::Refused(reported) }
    }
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

fn read_plain(config: &SaslConfig, token: &[u8]) -> Result<Step, Unproven> {
    let login = plain::Login::read(token);
    let user = login.as_ref().ok().map(|login| login.user.to_owned());
    match login.and_then(|login| login.check(config.users.get(login.user))) {
        Ok(()) => {
            let user = user.unwrap_or_default();
            let principal = Principal::user(&user);
            Ok(Step::Proven(Proven { principal, message: Vec::new(), until: None }))
        }
        Err(why) => {
            let why = why.to_string();
            Err(Unproven { user, why: why.clone(), step: Step::Refused(why) })
        }
    }
}

/// Verifies the final SCRAM message. `holder` is the principal and its expiry time, or `None` if
/// the delegation token has expired.
fn read_proof(
    hash: Hash,
    challenge: &Challenge,
    token: &[u8],
    holder: Option<(Principal, Option<WallMs>)>,
) -> Result<Step, Unproven> {
    match (challenge.finish(token), holder) {
        (Ok(message), Some((principal, until))) => {
            Ok(Step::Proven(Proven { principal, message, until }))
        }
        _ => {
            let why = "unknown user or wrong password";
            Err(Unproven::by(Mechanism::Scram(hash), Some(challenge.user.clone()), why))
        }
    }
}

/// Verifies an OAUTHBEARER message. `keys` are the signing keys of the listener's provider.
fn read_bearer(
    (config, keys): (&SaslConfig, Option<&TokenKeys>),
    exchange: &mut Exchange,
    token: &[u8],
    now: WallMs,
) -> Result<Step, Unproven> {
    if exchange.is_refused {
        return Ok(Step::Refused(bearer::REFUSAL.to_owned()));
    }
    let Some(bearer) = Bearer::read(token) else {
        let why = "malformed OAUTHBEARER message";
        return Err(Unproven::by(Mechanism::Bearer, None, why));
    };
    let judged = match &config.bearer {
        Some(BearerConfig { keys: None, rules }) => {
            jwt::check_unsecured(bearer.token, rules, now.0)
        }
        Some(BearerConfig { rules, .. }) => {
            let judged = keys.map_or(Err(jwt::Refused::NoKey), |keys| {
                jwt::check(bearer.token, &keys.current(), rules, now.0)
            });
            if let (Err(jwt::Refused::NoKey), Some(keys)) = (&judged, keys) {
                keys.request();
            }
            judged
        }
        None => Err(jwt::Refused::NoKey),
    };
    match judged {
        Ok(jwt::Proven { user, until_ms }) if bearer.wants(&user) => {
            let until = Some(WallMs(until_ms));
            let principal = Principal::user(&user);
            Ok(Step::Proven(Proven { principal, message: Vec::new(), until }))
        }
        Ok(jwt::Proven { user, .. }) => {
            let why = "the authorization ID does not match the token's subject";
            Err(Unproven::by(Mechanism::Bearer, Some(user), why))
        }
        Err(why) => {
            exchange.is_refused = true;
            let step = Step::More(bearer::REFUSAL.as_bytes().to_vec());
            Err(Unproven { user: None, why: why.to_string(), step })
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

    /// Filters a frame on a SASL connection. Returns it if it is a request to dispatch, and `None`
    /// if it was handled here.
    pub(crate) fn pass(&mut self, cx: &mut Context, key: Key, frame: Bytes) -> Option<Bytes> {
        let login = self.clients.get(key).and_then(|client| client.login.as_ref());
        match login.map_or(Passage::Serve, |login| login.judge(&frame, cx.now.mono)) {
            Passage::Serve => return Some(frame),
            Passage::Token => self.take_bare_token(cx, key, &frame),
            Passage::Close(why) => {
                self.note_refused_login(cx, cx.now.mono, key, None, why);
                self.close_client(cx, key);
                self.finish_request(key, frame.len());
            }
        }
        None
    }

    /// Handles a raw token from a client that predates SaslAuthenticate. The reply is also raw.
    fn take_bare_token(&mut self, cx: &mut Context, key: Key, frame: &Bytes) {
        let Some(client) = self.clients.get_mut(key) else { return };
        let slot = client.connection.expect_reply();
        let to = ReplyTo::bare(key, slot, frame.len(), cx.now.mono);
        self.take_token(cx, &to, frame);
    }

    /// Sends the next message of a login. The last one has the session's lifetime.
    pub(super) fn reply_token(
        &mut self,
        cx: &mut Context,
        to: &ReplyTo,
        token: Vec<u8>,
        lifetime_ms: u64,
    ) {
        if to.is_bare() {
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
    pub(crate) fn take_token(&mut self, cx: &mut Context, to: &ReplyTo, token: &[u8]) {
        match self.read_token(cx, cx.now, to.client, token) {
            Step::More(message) => self.reply_token(cx, to, message, 0),
            Step::Proven(proven) => match self.accept_login(cx, to.client, &proven) {
                Ok(lifetime_ms) => self.reply_token(cx, to, proven.message, lifetime_ms),
                Err(message) => self.hold_refusal(cx, *to, message),
            },
            Step::Hash(..) if self.requests.is_full() => {
                self.hold_refusal(cx, *to, "the broker is overloaded".to_owned());
            }
            Step::Hash(first, hash) => {
                let nonce = self.login_nonce(cx, cx.now.mono);
                self.hash_token(cx, *to, (*first, hash), nonce);
            }
            Step::Refused(message) => self.hold_refusal(cx, *to, message),
        }
    }

    /// Processes a token with the exchange's mechanism and logs a failure.
    fn read_token(&mut self, cx: &mut Context, now: Now, key: Key, token: &[u8]) -> Step {
        let Some(client) = self.clients.get_mut(key) else { return Step::More(Vec::new()) };
        let listener = usize::from(client.listener);
        let (Some(Some(config)), Some(exchange)) = (
            self.logins.configs.get(listener),
            client.login.as_mut().and_then(|login| login.exchange()),
        ) else {
            return Step::Refused(String::new());
        };
        let read = match exchange.mechanism {
            Mechanism::Plain => read_plain(config, token),
            Mechanism::Bearer => {
                let keys = cx.setup.token_keys.get(listener).and_then(Option::as_deref);
                read_bearer((config, keys), exchange, token, now.wall)
            }
            Mechanism::Scram(hash) => match exchange.challenge.take() {
                Some(challenge) => {
                    let holder = if exchange.is_by_token {
                        let holder = token_holder(cx, &challenge.user, now.wall);
                        holder.map(|(principal, until)| (principal, Some(until)))
                    } else {
                        Some((Principal::user(&challenge.user), None))
                    };
                    read_proof(hash, &challenge, token, holder)
                }
                None => self.read_scram(cx, now, key, hash, token),
            },
        };
        read.unwrap_or_else(|Unproven { user, why, step }| {
            self.note_refused_login(cx, now.mono, key, user.as_deref(), &why);
            step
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
    ) -> Result<Step, Unproven> {
        let Ok(first) = ClientFirst::read(token) else {
            let why = "malformed SCRAM message";
            return Err(Unproven::by(Mechanism::Scram(hash), None, why));
        };
        let is_by_token = first.is_token;
        let has_holder = is_by_token && token_holder(cx, &first.user, now.wall).is_some();
        let nonce = self.login_nonce(cx, now.mono);
        let client = self.clients.get_mut(key).and_then(|client| client.login.as_mut());
        let Some(exchange) = client.and_then(|login| login.exchange()) else {
            return Ok(Step::Refused(String::new()));
        };
        exchange.is_by_token = is_by_token;
        if has_holder && cx.setup.delegation.is_some() {
            return Ok(Step::Hash(Box::new(first), hash));
        }
        let known = cx.image.scram_credential(&first.user, scram_id(hash));
        let known = known.filter(|_| !is_by_token).map(credential);
        let (message, challenge) = first.challenge(hash, known, &nonce, &cx.setup.secret);
        exchange.challenge = Some(challenge);
        Ok(Step::More(message))
    }

    /// Returns an unpredictable, unique nonce.
    fn login_nonce(&mut self, cx: &Context, now: Mono) -> String {
        self.logins.begun += 1;
        let input = format!("{}/{}/{}", cx.id.0, self.logins.begun, now.0);
        millrace_sasl::scram::nonce(&cx.setup.secret, &input)
    }

    /// Completes a login and returns the session lifetime in ms, or 0 if it is unlimited. Fails if
    /// a re-authentication would change the principal.
    fn accept_login(&mut self, cx: &mut Context, key: Key, proven: &Proven) -> Result<u64, String> {
        let principal = proven.principal.clone();
        let Some(client) = self.clients.get_mut(key) else { return Ok(0) };
        let config = self.logins.configs.get(usize::from(client.listener));
        let (Some(Some(config)), Some(login)) = (config, client.login.as_mut()) else {
            return Ok(0);
        };
        let is_renewal = login.is_in();
        if is_renewal && client.principal != principal {
            let show = |it: &Principal| format!("{}.{}", it.kind(), it.name());
            let message = format!(
                "Cannot change principals during re-authentication from {}: {}",
                show(&client.principal),
                show(&principal)
            );
            self.note_refused_login(
                cx,
                cx.now.mono,
                key,
                Some(principal.name()),
                "the client re-authenticated as another principal",
            );
            return Err(message);
        }
        let exchange = login.exchange().map(|exchange| (exchange.mechanism, exchange.is_by_token));
        let (mechanism, is_by_token) = exchange.unzip();
        login.is_by_token = is_by_token.unwrap_or(false);
        let configured = mechanism.and_then(|it| config.lifetimes_ms.get(&it)).copied();
        let rest = proven.until.map(|until| until.0.saturating_sub(cx.now.wall.0));
        let rest = rest.map(|rest| u64::try_from(rest).unwrap_or(0));
        let lifetime_ms = configured.into_iter().chain(rest).min();
        login.on_proven(lifetime_ms.map(|lifetime| cx.now.mono.plus_ms(lifetime)));
        client.principal = principal;
        client.connection.set_frame_bytes_max(cx.setup.request_bytes_max);
        if is_renewal { &cx.counters.logins_renewed } else { &cx.counters.logins }.add(1);
        self.recognize_greeting(cx, key);
        Ok(lifetime_ms.unwrap_or(0))
    }

    /// Schedules the delayed failure response, after which the connection is closed.
    fn hold_refusal(&mut self, cx: &mut Context, to: ReplyTo, message: String) {
        let listener = self.clients.get(to.client).map_or(0, |client| client.listener);
        let delay_ms = self.logins.config(listener).map_or(0, |config| config.failure_delay_ms);
        let refusal = Refusal { to, message };
        if self.requests.is_full() {
            return self.on_refusal_due(cx, refusal);
        }
        let key = self.requests.insert(Pending::Refusal(Box::new(refusal)));
        self.deadlines.add(cx.now.mono.plus_ms(delay_ms), Timer::Refusal(key));
    }

    /// Sends the delayed failure response and closes the connection.
    pub(super) fn on_refusal_due(&mut self, cx: &mut Context, refusal: Refusal) {
        let Refusal { to, message } = refusal;
        if to.is_bare() {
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
    pub(super) fn note_refused_login(
        &mut self,
        cx: &mut Context,
        now: Mono,
        key: Key,
        user: Option<&str>,
        why: &str,
    ) {
        cx.counters.logins_failed.add(1);
        let Some(client) = self.clients.get(key) else { return };
        let listener = &cx.setup.listeners[usize::from(client.listener)].name;
        if let Some(omitted) = self.audit.admit(now, Audited::Refusal) {
            warn!(
                target: target::SECURITY,
                listener,
                peer = %client.peer,
                user,
                omitted,
                "SASL authentication failed: {why}"
            );
        }
    }
}

//! The SASL state machine of one connection: which requests it allows and when its session expires.
//!
//! ```text
//! New ──ApiVersions──▶ Greeted ──SaslHandshake──▶ Exchange ──tokens──▶ In ──expiry──▶ closed
//!  └────────────────SaslHandshake───────────────────▲                   │
//!                                                   └───SaslHandshake───┘ re-authentication
//! ```
//!
//! Tokens arrive in SaslAuthenticate requests, or as raw frames after a version 0 handshake. Any
//! other request before authentication closes the connection. This module is pure; `logins.rs`
//! checks the credentials. Source: KIP-43, KIP-152, KIP-368.

use bytes::Bytes;
use millrace_io::Mono;
use millrace_net::ApiKey;
use millrace_sasl::Mechanism;
use millrace_sasl::scram::Challenge;

/// The minimum interval between re-authentications, in ms. Kafka uses the same value.
const RENEWAL_MS_MIN: u64 = 1_000;

/// The SASL state of a connection. The default is the state of a new connection.
#[derive(Debug, Default)]
pub(crate) struct Login {
    state: State,
    /// The mechanism that the client authenticated with, once it has.
    mechanism: Option<Mechanism>,
    /// When the session expires, or `None` if it never does.
    until: Option<Mono>,
    renewal_began: Option<Mono>,
    /// The delegation token that the client used, if any. Such a client may not make token requests.
    pub token_id: Option<String>,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    New,
    Greeted,
    Exchange(Box<Exchange>),
    In,
}

/// A SASL exchange in progress.
#[derive(Debug)]
pub(crate) struct Exchange {
    pub mechanism: Mechanism,
    /// True if tokens arrive as raw frames instead of in SaslAuthenticate requests.
    pub is_raw_token: bool,
    /// The SCRAM challenge, once the client has sent its user name.
    pub challenge: Option<Challenge>,
    /// The stored key of the user's credential at the time of the challenge.
    pub stored_key: Option<Bytes>,
    /// True if an OAUTHBEARER token was rejected and the client has yet to acknowledge that.
    pub is_refused: bool,
    /// True if the client uses a delegation token. The user name is then the token id.
    pub uses_delegation_token: bool,
}

/// How a received frame is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrameAction {
    /// The frame is a request that may be served.
    Serve,
    /// The frame is a raw SASL token.
    Token,
    /// The connection must be closed. Holds the reason for the log.
    Close(&'static str),
}

/// The outcome of a SaslHandshake request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handshake {
    Begun,
    /// No handshake is expected, so the response is ILLEGAL_SASL_STATE.
    Unexpected,
    /// The mechanism is not enabled. The client gets the enabled ones and is then disconnected.
    UnsupportedMechanism,
    /// The client tried to re-authenticate with another mechanism and is disconnected.
    OtherMechanism,
}

impl Login {
    /// Returns true once the client has authenticated, including while it re-authenticates.
    pub(crate) const fn is_authenticated(&self) -> bool {
        self.mechanism.is_some()
    }

    /// Returns the mechanism that the client authenticated with, once it has.
    pub(super) const fn mechanism(&self) -> Option<Mechanism> {
        self.mechanism
    }

    /// Ends the session at `until`, unless it ends earlier.
    pub(super) fn shorten(&mut self, until: Mono) {
        self.until = Some(self.until.map_or(until, |current| current.min(until)));
    }

    /// Returns true if the client has authenticated and no exchange is in progress.
    pub(crate) const fn is_established(&self) -> bool {
        matches!(self.state, State::In)
    }

    /// Classifies a frame before it is decoded.
    pub(crate) fn classify(&self, frame: &[u8], now: Mono) -> FrameAction {
        let key = frame.first_chunk().map(|key| i16::from_be_bytes(*key));
        let is = |api: ApiKey| key == Some(api.code());
        match &self.state {
            State::New if is(ApiKey::ApiVersions) || is(ApiKey::SaslHandshake) => {
                FrameAction::Serve
            }
            State::Greeted if is(ApiKey::SaslHandshake) => FrameAction::Serve,
            State::New | State::Greeted => FrameAction::Close(
                "the client sent a request before authenticating; it may lack SASL settings",
            ),
            State::Exchange(exchange) if exchange.is_raw_token => FrameAction::Token,
            State::Exchange(_) if is(ApiKey::SaslAuthenticate) => FrameAction::Serve,
            State::Exchange(_) => {
                FrameAction::Close("the client sent another request during authentication")
            }
            State::In if is(ApiKey::SaslHandshake) && self.may_renew(now) => FrameAction::Serve,
            State::In if self.until.is_some_and(|until| until <= now) => {
                FrameAction::Close("the session expired and the client did not re-authenticate")
            }
            State::In => FrameAction::Serve,
        }
    }

    /// Returns true if the client may re-authenticate, which requires a session that expires.
    fn may_renew(&self, now: Mono) -> bool {
        self.until.is_some()
            && self.renewal_began.is_none_or(|began| began.plus_ms(RENEWAL_MS_MIN) <= now)
    }

    /// Records the ApiVersions request, which the client may not repeat before it authenticates.
    pub(crate) fn on_greeted(&mut self) {
        if let State::New = self.state {
            self.state = State::Greeted;
        }
    }

    /// Handles a handshake. `mechanism` is `None` if the requested one is not enabled.
    pub(crate) fn on_handshake(
        &mut self,
        version: i16,
        mechanism: Option<Mechanism>,
        now: Mono,
    ) -> Handshake {
        let is_renewal = match &self.state {
            State::New | State::Greeted => false,
            State::In if self.may_renew(now) => true,
            State::In | State::Exchange(_) => return Handshake::Unexpected,
        };

        let Some(mechanism) = mechanism else { return Handshake::UnsupportedMechanism };
        if is_renewal {
            self.renewal_began = Some(now);
            if self.mechanism != Some(mechanism) {
                return Handshake::OtherMechanism;
            }
        }

        let exchange = Exchange {
            mechanism,
            is_raw_token: version == 0,
            challenge: None,
            stored_key: None,
            is_refused: false,
            uses_delegation_token: false,
        };
        self.state = State::Exchange(Box::new(exchange));
        Handshake::Begun
    }

    pub(crate) const fn is_in_exchange(&self) -> bool {
        matches!(self.state, State::Exchange(_))
    }

    /// Returns the exchange in progress, if there is one.
    pub(crate) const fn exchange(&mut self) -> Option<&mut Exchange> {
        match &mut self.state {
            State::Exchange(exchange) => Some(exchange),
            State::New | State::Greeted | State::In => None,
        }
    }

    /// Completes authentication. `until` is when the session expires, or `None` if it never does.
    pub(crate) fn on_authenticated(&mut self, until: Option<Mono>) {
        if let State::Exchange(exchange) = &self.state {
            self.mechanism = Some(exchange.mechanism);
            self.until = until;
            self.state = State::In;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(ms: u64) -> Mono {
        Mono(ms * 1_000_000)
    }

    const fn frame(key: ApiKey) -> [u8; 4] {
        let key = key.code().to_be_bytes();
        [key[0], key[1], 0, 1]
    }

    const VERSIONS: [u8; 4] = frame(ApiKey::ApiVersions);
    const HANDSHAKE: [u8; 4] = frame(ApiKey::SaslHandshake);
    const AUTHENTICATE: [u8; 4] = frame(ApiKey::SaslAuthenticate);
    const METADATA: [u8; 4] = frame(ApiKey::Metadata);

    /// Returns which of these requests are served: 0 is ApiVersions, 1 SaslHandshake,
    /// 2 SaslAuthenticate, 3 Metadata and 4 Produce.
    fn served(login: &Login, now: Mono) -> Vec<usize> {
        let frames = [VERSIONS, HANDSHAKE, AUTHENTICATE, METADATA, [0, 0, 0, 9]];
        let is_served = |frame: &[u8; 4]| login.classify(frame, now) == FrameAction::Serve;
        (0..frames.len()).filter(|index| is_served(&frames[*index])).collect()
    }

    #[test]
    fn only_login_requests_are_served_before_authentication() {
        let mut login = Login::default();
        // The requests are ApiVersions (0), SaslHandshake, SaslAuthenticate, Metadata, Produce (4).
        assert_eq!(served(&login, at(0)), [0, 1]);

        login.on_greeted();
        assert_eq!(served(&login, at(0)), [1], "the versions are told once");

        assert_eq!(login.on_handshake(1, None, at(0)), Handshake::UnsupportedMechanism);
        assert_eq!(login.on_handshake(1, Some(Mechanism::Plain), at(0)), Handshake::Begun);
        assert_eq!(served(&login, at(0)), [2]);
        assert!(!login.is_authenticated());

        login.on_authenticated(None);
        assert_eq!(served(&login, at(1 << 40)), [0, 1, 2, 3, 4]);
        assert_eq!(login.on_handshake(1, Some(Mechanism::Plain), at(5)), Handshake::Unexpected);
    }

    #[test]
    fn after_a_handshake_of_version_0_every_frame_is_a_token() {
        let mut login = Login::default();
        login.on_handshake(0, Some(Mechanism::Plain), at(0));
        assert_eq!(login.classify(&METADATA, at(0)), FrameAction::Token);
        assert_eq!(login.classify(&[], at(0)), FrameAction::Token);
    }

    #[test]
    fn expired_session_allows_only_reauthentication() {
        let mut login = Login::default();
        login.on_handshake(1, Some(Mechanism::Plain), at(0));
        login.on_authenticated(Some(at(3_000)));
        // Of the five kinds of request, number 1 is SaslHandshake.
        assert_eq!(served(&login, at(2_999)), [0, 1, 2, 3, 4]);
        assert_eq!(served(&login, at(3_000)), [1], "late, and still in time");
        let other = Mechanism::from_name("SCRAM-SHA-256");
        assert_eq!(login.on_handshake(1, other, at(3_000)), Handshake::OtherMechanism);

        let mut login = Login::default();
        login.on_handshake(1, Some(Mechanism::Plain), at(0));
        login.on_authenticated(Some(at(3_000)));
        assert_eq!(login.on_handshake(1, Some(Mechanism::Plain), at(100)), Handshake::Begun);
        assert!(login.is_authenticated(), "while it proves itself again");
        login.on_authenticated(Some(at(3_100)));
        // The next re-authentication may start one second after the previous one started.
        assert_eq!(login.on_handshake(1, Some(Mechanism::Plain), at(1_000)), Handshake::Unexpected);
        assert_eq!(login.on_handshake(1, Some(Mechanism::Plain), at(1_100)), Handshake::Begun);
    }
}

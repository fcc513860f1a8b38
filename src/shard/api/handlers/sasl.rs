//! SaslHandshake selects the mechanism, and SaslAuthenticate carries one step of its exchange.
//! Source: KIP-43, KIP-152.

use millrace_net::ErrorCode;
use millrace_net::messages::sasl_authenticate::{
    SaslAuthenticateRequest, SaslAuthenticateResponse,
};
use millrace_net::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use millrace_sasl::Mechanism;
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::table::Handled;
use crate::shard::network::{Handshake, ReplyTo, Request};

impl Handler<'_> {
    /// Starts a login if the mechanism is enabled, and returns the enabled mechanisms.
    pub(crate) fn handle_sasl_handshake(&mut self, request: &Request) -> Handled {
        let body: SaslHandshakeRequest = request.decode()?;
        let key = request.to.client;
        let listener = self.network.client(key).map_or(0, |client| client.listener);
        let served = self.network.sasl(listener).map(|config| config.mechanisms.clone());
        let served = served.unwrap_or_default();
        let wanted = Mechanism::from_name(&body.mechanism).filter(|it| served.contains(it));
        let login = self.network.client_mut(key).and_then(|client| client.login.as_mut());
        let handshake = login.map_or(Handshake::OutOfPlace, |login| {
            login.on_handshake(request.to.version, wanted, self.cx.now.mono)
        });
        let (error_code, is_reported) = match handshake {
            Handshake::Begun => (0, true),
            Handshake::OutOfPlace => (ErrorCode::IllegalSaslState.code(), false),
            Handshake::Unserved => (ErrorCode::UnsupportedSaslMechanism.code(), true),
            Handshake::OtherMechanism => {
                return Err(WireError::Invalid("re-authentication must keep the mechanism"));
            }
        };
        let mechanisms = served.iter().filter(|_| is_reported).map(|it| it.name().to_owned());
        let response = SaslHandshakeResponse { error_code, mechanisms: mechanisms.collect() };
        self.reply(&request.to, &response);
        if handshake == Handshake::Unserved {
            self.network.close_client_after_replies(key);
        }
        Ok(())
    }

    /// Passes the token to the SASL exchange, or returns ILLEGAL_SASL_STATE if none is in progress.
    pub(crate) fn sasl_authenticate(&mut self, to: &ReplyTo, body: SaslAuthenticateRequest) {
        let client = self.network.client_mut(to.client);
        let login = client.and_then(|client| client.login.as_mut());
        if login.is_some_and(|login| login.exchange().is_some()) {
            return self.network.take_token(self.cx, to, &body.auth_bytes);
        }
        let response = SaslAuthenticateResponse {
            error_code: ErrorCode::IllegalSaslState.code(),
            error_message: Some(
                "SaslAuthenticate request received after successful authentication".to_owned(),
            ),
            ..Default::default()
        };
        self.reply(to, &response);
    }
}

//! SaslHandshake selects the mechanism, and SaslAuthenticate carries one step of its exchange.
//! Source: KIP-43, KIP-152.

use millrace_net::ErrorCode;
use millrace_net::messages::sasl_authenticate::{
    SaslAuthenticateRequest, SaslAuthenticateResponse,
};
use millrace_net::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use millrace_sasl::Mechanism;
use millrace_wire::WireError;

use crate::api::Handler;
use crate::api::table::Handled;
use crate::network::{Handshake, ReplyTo, Request};

impl Handler<'_> {
    /// Starts a login if the mechanism is enabled, and returns the enabled mechanisms.
    pub(crate) fn handle_sasl_handshake(&mut self, request: &Request) -> Handled {
        let body: SaslHandshakeRequest = request.decode()?;
        let key = request.to.client;
        let listener = self.network.client(key).map_or(0, |client| client.listener);
        let enabled = self.network.sasl(listener).map(|config| config.mechanisms.clone());
        let enabled = enabled.unwrap_or_default();
        let wanted =
            Mechanism::from_name(&body.mechanism).filter(|mechanism| enabled.contains(mechanism));
        let handshake = self.network.begin_sasl_exchange(self.cx.now.mono, &request.to, wanted);

        let enabled_names =
            || enabled.iter().map(|mechanism| mechanism.name().to_owned()).collect();
        let (error, mechanisms) = match handshake {
            Handshake::Begun => (ErrorCode::None, enabled_names()),
            Handshake::Unexpected => (ErrorCode::IllegalSaslState, Vec::new()),
            Handshake::UnsupportedMechanism => {
                (ErrorCode::UnsupportedSaslMechanism, enabled_names())
            }
            Handshake::OtherMechanism => {
                return Err(WireError::Invalid("re-authentication must keep the mechanism"));
            }
        };
        let response = SaslHandshakeResponse { error_code: error.code(), mechanisms };

        self.reply(&request.to, &response);
        if handshake == Handshake::UnsupportedMechanism {
            self.network.close_client_after_replies(key);
        }
        Ok(())
    }

    /// Passes the token to the SASL exchange, or returns ILLEGAL_SASL_STATE if none is in progress.
    pub(crate) fn sasl_authenticate(&mut self, to: &ReplyTo, body: SaslAuthenticateRequest) {
        if self.network.is_in_sasl_exchange(to.client) {
            return self.network.on_sasl_token(self.cx, to, &body.auth_bytes);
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

//! SaslHandshake, versions 0 and 1: selects the SASL mechanism. Source: KIP-43.

use millrace_net::ErrorCode;
use millrace_net::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use millrace_sasl::Mechanism;
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::network::{Handshake, Request};

impl Handler<'_> {
    /// Starts a login if the mechanism is enabled, and returns the enabled mechanisms.
    pub(crate) fn handle_sasl_handshake(&mut self, request: &Request) -> Result<(), WireError> {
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
        self.network.reply(self.cx, &request.to, &response);
        if handshake == Handshake::Unserved {
            self.network.close_client_after_replies(key);
        }
        Ok(())
    }
}

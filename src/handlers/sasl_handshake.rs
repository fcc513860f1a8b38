//! SaslHandshake, versions 0 and 1: how a client will log in. Source: KIP-43.

use millrace_net::ErrorCode;
use millrace_net::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use millrace_sasl::Mechanism;
use millrace_wire::WireError;

use crate::shard::login::Handshake;
use crate::shard::{Request, Shard, Turn};

impl Shard {
    /// Begins a login if the client's mechanism is served, and tells it which are.
    pub(crate) fn handle_sasl_handshake(
        &mut self,
        turn: &mut Turn,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: SaslHandshakeRequest = request.decode()?;
        let key = request.to.client;
        let listener = self.clients.get(key).map_or(0, |client| client.listener);
        let served = self.sasl(listener).map(|config| config.mechanisms.clone());
        let served = served.unwrap_or_default();
        let wanted = Mechanism::from_name(&body.mechanism).filter(|it| served.contains(it));
        let login = self.clients.get_mut(key).and_then(|client| client.login.as_mut());
        let handshake = login.map_or(Handshake::OutOfPlace, |login| {
            login.on_handshake(request.to.version, wanted, turn.now.mono)
        });
        let (error_code, is_reported) = match handshake {
            Handshake::Begun => (0, true),
            Handshake::OutOfPlace => (ErrorCode::IllegalSaslState.code(), false),
            Handshake::Unserved => (ErrorCode::UnsupportedSaslMechanism.code(), true),
            Handshake::OtherMechanism => {
                return Err(WireError::Invalid("a login is renewed by its own mechanism"));
            }
        };
        let mechanisms = served.iter().filter(|_| is_reported).map(|it| it.name().to_owned());
        let response = SaslHandshakeResponse { error_code, mechanisms: mechanisms.collect() };
        self.reply(turn, &request.to, |writer, version| response.encode(writer, version));
        if handshake == Handshake::Unserved {
            self.close_client_after_replies(key);
        }
        Ok(())
    }
}

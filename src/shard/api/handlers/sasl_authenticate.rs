//! SaslAuthenticate, versions 0 to 2: carries one step of a SASL exchange. Source: KIP-152.

use millrace_net::ErrorCode;
use millrace_net::messages::sasl_authenticate::{
    SaslAuthenticateRequest, SaslAuthenticateResponse,
};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::network::Request;

impl Handler<'_> {
    /// Passes the token to the SASL exchange, or returns ILLEGAL_SASL_STATE if none is in progress.
    pub(crate) fn handle_sasl_authenticate(&mut self, request: &Request) -> Result<(), WireError> {
        let body: SaslAuthenticateRequest = request.decode()?;
        let client = self.network.client_mut(request.to.client);
        let login = client.and_then(|client| client.login.as_mut());
        if login.is_some_and(|login| login.exchange().is_some()) {
            self.network.take_token(self.cx, &request.to, &body.auth_bytes);
            return Ok(());
        }
        let response = SaslAuthenticateResponse {
            error_code: ErrorCode::IllegalSaslState.code(),
            error_message: Some(
                "SaslAuthenticate request received after successful authentication".to_owned(),
            ),
            ..SaslAuthenticateResponse::default()
        };
        self.network.reply(self.cx, &request.to, &response);
        Ok(())
    }
}

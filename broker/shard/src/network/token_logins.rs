//! Logins with delegation tokens, which use SCRAM with the token's HMAC as the password.
//!
//! No SCRAM credential is stored for a token, so each login must run the full key derivation. That
//! happens off the shard's thread while the client's first message waits. Source: KIP-48.

use millrace_io::{Completion, Computed, Op, Token, WallMs, Work};
use millrace_replication::Principal;
use millrace_replication::controller::is_token_expired;
use millrace_sasl::delegation;
use millrace_sasl::scram::{ClientFirst, Credential, Hash};

use crate::context::{Context, MessageBatch, TokenOwner};
use crate::network::reply::ReplyTo;
use crate::network::{Network, PendingLogin};

/// A first SCRAM message that is waiting for the token's secret to be hashed.
#[derive(Debug)]
pub(crate) struct TokenLogin {
    to: ReplyTo,
    first: ClientFirst,
    hash: Hash,
    nonce: String,
}

/// The input of the key derivation.
struct Hashing {
    hash: Hash,
    secret: Vec<u8>,
    salt: Vec<u8>,
    /// Identifies the login, because its slab slot may have been reused when the result arrives.
    nonce: String,
}

impl Hashing {
    fn run(self) -> (String, Credential) {
        (self.nonce, delegation::credential(self.hash, &self.secret, self.salt))
    }
}

impl Network {
    /// Starts hashing a token's secret. The login continues in [`Self::on_token_hashed`].
    pub(super) fn hash_token(
        &mut self,
        cx: &mut Context,
        to: ReplyTo,
        first: ClientFirst,
        hash: Hash,
        nonce: String,
    ) {
        let Some(config) = &cx.setup.security.delegation else {
            debug_assert!(false, "a token is hashed only if delegation tokens are enabled");
            return;
        };
        let secret = config.key.secret_of(&first.user);
        let salt = millrace_sasl::scram::nonce(&cx.setup.host.secret, &first.user).into_bytes();
        let hashing = Hashing { hash, secret, salt, nonce: nonce.clone() };

        let login = TokenLogin { to, first, hash, nonce };
        let key = self.pending_logins.insert(PendingLogin::TokenLogin(Box::new(login)));
        let token = TokenOwner::Logins.token(key.slot);
        cx.ops.push(Op::ComputeOffloaded { token, work: Work::new(hashing, Hashing::run) });
    }

    /// Continues a login after hashing. The client may have disconnected.
    pub(crate) fn on_token_hashed(
        &mut self,
        cx: &mut Context,
        token: Token,
        completion: Completion<MessageBatch>,
    ) {
        let Completion::Computed { result, .. } = completion else {
            unreachable!("a login computes")
        };

        let Some(key) = self.pending_logins.key_at(token.seq) else { return };
        let hashed = result.ok().and_then(Computed::take::<(String, Credential)>);
        let Some(PendingLogin::TokenLogin(login)) = self.pending_logins.get(key) else { return };
        // The slot may now hold another login.
        if hashed.as_ref().is_some_and(|(nonce, _)| *nonce != login.nonce) {
            return;
        }

        let Some(PendingLogin::TokenLogin(login)) = self.pending_logins.remove(key) else { return };
        let TokenLogin { to, first, hash, nonce } = *login;
        let credential = hashed.map(|(_, credential)| credential);
        let (message, challenge) = first.challenge(hash, credential, &nonce, &cx.setup.host.secret);

        let client = self.clients.get_mut(to.client);
        let login = client.and_then(|client| client.login.as_mut());
        if let Some(exchange) = login.and_then(|login| login.exchange()) {
            exchange.challenge = Some(challenge);
            self.reply_token(cx, &to, message, super::logins::NO_LIFETIME);
        } else {
            // The client has disconnected, but its request still counts as in flight.
            self.finish_request(to.client, to.frame_bytes);
        }
    }
}

/// Returns a token's owner and expiry time, or `None` if the token is unknown or has expired.
pub(super) fn token_holder(cx: &Context, id: &str, now: WallMs) -> Option<(Principal, WallMs)> {
    let token = cx.image.delegation_token(id).filter(|token| !is_token_expired(token, now.0))?;
    Some((Principal::parse(&token.owner)?, WallMs(token.expiration_timestamp)))
}

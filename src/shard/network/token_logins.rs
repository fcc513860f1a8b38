//! Logins with delegation tokens: SCRAM, of which the password is the token's secret.
//!
//! Nothing of it is stored, so it has to be hashed for each login, as often as a client does. That is worked out
//! beside the shard while the client's first message waits. Source: KIP-48.

use millrace_io::{Completion, Computed, Op, Token, WallMs, Work};
use millrace_replication::Principal;
use millrace_replication::controller::is_token_over;
use millrace_sasl::delegation;
use millrace_sasl::scram::{ClientFirst, Credential, Hash};

use crate::shard::context::Context;
use crate::shard::context::messages::MessageBatch;
use crate::shard::context::tokens::LOGINS_OWNER;
use crate::shard::network::reply::ReplyTo;
use crate::shard::network::{Network, Pending};

/// A first message that waits for what its token's secret is hashed to.
#[derive(Debug)]
pub(crate) struct TokenLogin {
    to: ReplyTo,
    first: ClientFirst,
    hash: Hash,
    nonce: String,
}

/// What is hashed, and what comes of it.
struct Hashing {
    hash: Hash,
    secret: Vec<u8>,
    salt: Vec<u8>,
    /// Tells whose it is: its place among the requests may have another one by then.
    nonce: String,
}

impl Hashing {
    fn run(self) -> (String, Credential) {
        (self.nonce, delegation::credential(self.hash, &self.secret, self.salt))
    }
}

impl Network {
    /// Has a token's secret hashed; the login goes on then.
    pub(super) fn hash_token(
        &mut self,
        cx: &mut Context,
        to: ReplyTo,
        (first, hash): (ClientFirst, Hash),
        nonce: String,
    ) {
        let Some(config) = &cx.setup.delegation else { return };
        let secret = config.key.secret_of(&first.user);
        let salt = millrace_sasl::scram::nonce(&cx.setup.secret, &first.user).into_bytes();
        let hashing = Hashing { hash, secret, salt, nonce: nonce.clone() };
        let login = TokenLogin { to, first, hash, nonce };
        let key = self.requests.insert(Pending::TokenLogin(Box::new(login)));
        let token = Token { owner: LOGINS_OWNER, seq: key.slot };
        cx.ops.push(Op::ComputeAside { token, work: Work::new(hashing, Hashing::run) });
    }

    /// It is hashed; the client may be gone.
    pub(crate) fn on_token_hashed(
        &mut self,
        cx: &mut Context,
        token: Token,
        completion: Completion<MessageBatch>,
    ) {
        let Completion::Computed { result, .. } = completion else {
            unreachable!("a login computes")
        };
        let Some(key) = self.requests.key_at(token.seq) else { return };
        let hashed = result.ok().and_then(Computed::take::<(String, Credential)>);
        let Some(Pending::TokenLogin(login)) = self.requests.get(key) else { return };
        if hashed.as_ref().is_some_and(|(nonce, _)| *nonce != login.nonce) {
            return;
        }
        let Some(Pending::TokenLogin(login)) = self.requests.remove(key) else { return };
        let TokenLogin { to, first, hash, nonce } = *login;
        let known = hashed.map(|(_, credential)| credential);
        let (message, challenge) = first.challenge(hash, known, &nonce, &cx.setup.secret);
        let client = self.clients.get_mut(to.client);
        let login = client.and_then(|client| client.login.as_mut());
        if let Some(exchange) = login.and_then(|login| login.exchange()) {
            exchange.challenge = Some(challenge);
            self.go_on_with_login(cx, &to, message);
        }
    }
}

/// Whom a token stands for, and until when; none if there is no such token, or it is over.
pub(super) fn token_holder(cx: &Context, id: &str, now: WallMs) -> Option<(Principal, WallMs)> {
    let token = cx.image.delegation_token(id).filter(|token| !is_token_over(token, now.0))?;
    Some((Principal::parse(&token.owner)?, WallMs(token.expiration_timestamp)))
}

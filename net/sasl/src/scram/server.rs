//! The server side of a SCRAM exchange.

use subtle::ConstantTimeEq;

use super::{Attributes, Credential, Hash, decode, encode, unescape, xor};

/// The exchange failed because of an unknown user, a wrong password or a malformed message. The
/// client does not learn which.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScramError;

/// A client's first message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientFirst {
    /// The user name that the client claims.
    pub user: String,
    /// Whether `user` is the ID of a delegation token.
    pub is_token: bool,
    /// The message without its GS2 header.
    bare: String,
    /// The GS2 header, which the final message repeats in base64.
    header: String,
    nonce: String,
}

impl ClientFirst {
    /// Parses the message. A client that requires or offers channel binding is rejected, because
    /// this server does not support it.
    pub fn read(message: &[u8]) -> Result<Self, ScramError> {
        Self::parse(message).ok_or(ScramError)
    }

    fn parse(message: &[u8]) -> Option<Self> {
        let message = str::from_utf8(message).ok()?;
        // The message is `n,[a=authorization ID],n=user,r=nonce[,extensions]`.
        let (authorization_id, bare) = message.strip_prefix("n,")?.split_once(',')?;
        let mut attributes = Attributes::new(bare);
        let user = unescape(attributes.take('n')?)?;
        let nonce = attributes.take('r').filter(|nonce| !nonce.is_empty())?;

        // The authorization ID, if given, must equal the user name.
        if !authorization_id.is_empty() && unescape(authorization_id.strip_prefix("a=")?)? != user {
            return None;
        }

        Some(Self {
            user,
            is_token: attributes.find("tokenauth") == Some("true"),
            nonce: nonce.to_owned(),
            header: message[..message.len() - bare.len()].to_owned(),
            bare: bare.to_owned(),
        })
    }

    /// Builds the server's first message, with the salt and iteration count.
    ///
    /// - `credential` is the user's. Without one, the exchange continues and fails at the end.
    /// - `server_nonce` is the server's part of the nonce, and must never repeat.
    /// - `secret` is used to derive fake credentials for unknown users.
    pub fn challenge(
        self,
        hash: Hash,
        credential: Option<Credential>,
        server_nonce: &str,
        secret: &[u8],
    ) -> (Vec<u8>, Challenge) {
        let user_exists = credential.is_some();
        let credential = credential.unwrap_or_else(|| Credential::fake(hash, &self.user, secret));

        let nonce = format!("{}{server_nonce}", self.nonce);
        let salt = encode(&credential.salt);
        let message = format!("r={nonce},s={salt},i={}", credential.iterations);

        let exchange = format!("{},{message}", self.bare);
        let header = encode(self.header.as_bytes());
        let challenge =
            Challenge { user: self.user, hash, credential, user_exists, nonce, header, exchange };
        (message.into_bytes(), challenge)
    }
}

/// An exchange that waits for the client's proof.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Challenge {
    /// The user name that the client claims.
    pub user: String,
    hash: Hash,
    credential: Credential,
    user_exists: bool,
    nonce: String,
    header: String,
    /// The first two messages, with which the signed text (`AuthMessage` in RFC 5802) starts.
    exchange: String,
}

impl Challenge {
    /// Verifies the client's proof and returns the final message with the server's signature.
    pub fn finish(&self, message: &[u8]) -> Result<Vec<u8>, ScramError> {
        self.check(message).ok_or(ScramError)
    }

    /// Verifies the client's final message. Returns the server's final message, or `None` if the
    /// login fails.
    fn check(&self, message: &[u8]) -> Option<Vec<u8>> {
        let message = str::from_utf8(message).ok()?;
        let (without_proof, proof) = message.rsplit_once(",p=")?;
        let mut attributes = Attributes::new(without_proof);
        let is_this_exchange =
            attributes.take('c')? == self.header && attributes.take('r')? == self.nonce;
        let proof = decode(proof).filter(|proof| proof.len() == self.hash.output_bytes())?;

        let exchange = format!("{},{without_proof}", self.exchange);
        let Credential { stored_key, server_key, .. } = &self.credential;
        // The proof is the client key XORed with this signature, and the stored key is the client
        // key's hash (RFC 5802, section 3).
        let client_key = xor(&proof, &self.hash.hmac(stored_key, exchange.as_bytes()));
        let is_proven: bool = self.hash.digest(&client_key).ct_eq(stored_key).into();
        if !(is_proven && is_this_exchange && self.user_exists) {
            return None;
        }

        let signature = self.hash.hmac(server_key, exchange.as_bytes());
        Some(format!("v={}", encode(&signature)).into_bytes())
    }
}

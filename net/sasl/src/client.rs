//! The client side of SASL authentication, including verification of the server.

use std::num::NonZeroU32;

use subtle::ConstantTimeEq;

use crate::scram::{Attributes, Hash, ITERATIONS_MIN, Proof, decode, encode, escape};
use crate::{Mechanism, Secret, bearer, plain};

/// The highest SCRAM iteration count accepted from a server, which could otherwise stall the
/// client.
const ITERATIONS_MAX: u32 = 10_000_000;

/// The client's state during a SASL exchange.
#[derive(Debug)]
pub struct Login {
    password: Secret,
    state: State,
}

#[derive(Debug)]
enum State {
    /// The PLAIN message was sent, and nothing follows.
    Plain,
    /// The token was sent. Any non-empty response is an error.
    Bearer,
    /// The client is waiting for the salt and iteration count.
    AwaitingChallenge {
        hash: Hash,
        /// The first message without its GS2 header.
        bare: String,
        nonce: String,
    },
    /// The client is waiting for the server's signature.
    AwaitingSignature {
        signature: Vec<u8>,
    },
    Done,
}

/// A description of why authentication failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoginError(pub &'static str);

impl std::fmt::Display for LoginError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for LoginError {}

const INVALID_MESSAGE: LoginError = LoginError("the server sent an invalid SASL message");

impl Login {
    /// Starts an exchange and returns the first message to send.
    ///
    /// - For OAUTHBEARER, `password` is the token, which also identifies the user.
    /// - `nonce` must be random, unique to this exchange and free of commas.
    pub fn begin(
        mechanism: Mechanism,
        user: &str,
        password: Secret,
        nonce: &str,
    ) -> (Vec<u8>, Self) {
        let hash = match mechanism {
            Mechanism::Plain => {
                return (plain::message(user, &password), Self { password, state: State::Plain });
            }
            Mechanism::Bearer => {
                return (bearer::message(&password), Self { password, state: State::Bearer });
            }
            Mechanism::Scram(hash) => hash,
        };

        let bare = format!("n={},r={nonce}", escape(user));
        let message = format!("n,,{bare}").into_bytes();
        let state = State::AwaitingChallenge { hash, bare, nonce: nonce.to_owned() };
        (message, Self { password, state })
    }

    /// Handles a server message. Returns the next message to send, or `None` if the exchange is
    /// over.
    pub fn on_challenge(&mut self, message: &[u8]) -> Result<Option<Vec<u8>>, LoginError> {
        let text = str::from_utf8(message).map_err(|_| INVALID_MESSAGE)?;
        match std::mem::replace(&mut self.state, State::Done) {
            State::Plain | State::Done => Ok(None),
            State::Bearer if text.is_empty() => Ok(None),
            // A non-empty message is an error, which the client must acknowledge.
            State::Bearer => Ok(Some(bearer::acknowledgement().to_vec())),
            State::AwaitingChallenge { hash, bare, nonce } => {
                let (message, signature) = final_message(hash, &self.password, &bare, &nonce, text)
                    .ok_or(INVALID_MESSAGE)?;
                self.state = State::AwaitingSignature { signature };
                Ok(Some(message))
            }
            State::AwaitingSignature { signature } => {
                let received = text.strip_prefix("v=").and_then(decode).ok_or(INVALID_MESSAGE)?;
                if bool::from(received.ct_eq(&signature)) {
                    Ok(None)
                } else {
                    Err(LoginError(
                        "the server's SCRAM signature is invalid: it may not be the expected \
                         server",
                    ))
                }
            }
        }
    }

    /// Returns whether the server has provided all the proof that the mechanism requires.
    pub const fn is_done(&self) -> bool {
        matches!(self.state, State::Plain | State::Bearer | State::Done)
    }
}

/// Builds the final SCRAM client message and the server signature to expect.
fn final_message(
    hash: Hash,
    password: &Secret,
    client_first_bare: &str,
    client_nonce: &str,
    challenge: &str,
) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut attributes = Attributes::new(challenge);
    let combined_nonce = attributes.take('r')?;
    let server_nonce = combined_nonce.strip_prefix(client_nonce)?;
    if server_nonce.is_empty() {
        return None;
    }

    let salt = decode(attributes.take('s')?)?;
    let iterations: u32 = attributes.take('i')?.parse().ok()?;
    if !(ITERATIONS_MIN..=ITERATIONS_MAX).contains(&iterations) {
        return None;
    }

    let salted = hash.salted(password, &salt, NonZeroU32::new(iterations)?);
    // `biws` is the GS2 header `n,,` in base64.
    let without_proof = format!("c=biws,r={combined_nonce}");
    let exchange = format!("{client_first_bare},{challenge},{without_proof}");
    let Proof { proof, signature } = Proof::new(hash, &salted, &exchange);
    Some((format!("{without_proof},p={}", encode(&proof)).into_bytes(), signature))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scram::{ClientFirst, Credential};

    const HASHES: [Hash; 2] = [Hash::Sha256, Hash::Sha512];
    const SECRET: &[u8] = b"of this server";

    fn credential(hash: Hash, password: &str) -> Credential {
        let salt = b"salt".to_vec();
        let iterations = ITERATIONS_MIN;
        let rounds = NonZeroU32::new(iterations).unwrap();
        let salted = hash.salted(&Secret::new(password), &salt, rounds);
        Credential::of_salted(hash, &salted, salt, iterations)
    }

    /// Runs a SCRAM exchange with the password `pencil`. An error names the step that failed.
    fn run_exchange(hash: Hash, stored: Option<Credential>) -> Result<(), &'static str> {
        let (first, mut client) =
            Login::begin(Mechanism::Scram(hash), "CN=a,O=b", Secret::new("pencil"), "abc");
        let first = ClientFirst::read(&first).map_err(|_| "first")?;
        assert_eq!(first.user, "CN=a,O=b");

        let (message, challenge) = first.challenge(hash, stored, "def", SECRET);
        let last = client.on_challenge(&message).map_err(|_| "challenge")?.ok_or("no proof")?;
        let signed = challenge.finish(&last).map_err(|_| "refused")?;
        assert_eq!(client.on_challenge(&signed), Ok(None));
        assert!(client.is_done());
        Ok(())
    }

    /// The exchange of RFC 7677, message by message.
    #[test]
    fn exchange_matches_the_example_of_rfc_7677() {
        let hash = Hash::Sha256;
        let (first, mut client) = Login::begin(
            Mechanism::Scram(hash),
            "user",
            Secret::new("pencil"),
            "rOprNGfwEbeRWgbNEkqO",
        );
        assert_eq!(first, b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO");

        let salt = decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        let rounds = NonZeroU32::new(4096).unwrap();
        let salted = hash.salted(&Secret::new("pencil"), &salt, rounds);
        let stored = Credential::of_salted(hash, &salted, salt, 4096);
        assert_eq!(encode(&stored.stored_key), "WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=");

        let first = ClientFirst::read(&first).unwrap();
        let server_nonce = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let (message, challenge) = first.challenge(hash, Some(stored), server_nonce, SECRET);
        let last = client.on_challenge(&message).unwrap().unwrap();
        let text = String::from_utf8(last.clone()).unwrap();
        assert!(text.ends_with(",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="), "{text}");

        let signed = challenge.finish(&last).unwrap();
        assert_eq!(signed, b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
        assert_eq!(client.on_challenge(&signed), Ok(None));
    }

    #[test]
    fn only_the_correct_password_is_accepted() {
        for hash in HASHES {
            assert_eq!(run_exchange(hash, Some(credential(hash, "pencil"))), Ok(()));
            let other = Some(credential(hash, "pencils"));
            assert_eq!(run_exchange(hash, other), Err("refused"));
        }
    }

    /// Covers CVE-2024-56128, in which the final message's nonce was not checked. The proof here is
    /// always valid for the message that is sent.
    #[test]
    fn final_message_of_another_exchange_is_rejected() {
        let hash = Hash::Sha256;
        let finish = |without_proof: &str| {
            let first = ClientFirst::read(b"n,,n=a,r=abc").unwrap();
            let stored = Some(credential(hash, "pencil"));
            let (message, challenge) = first.challenge(hash, stored, "def", SECRET);
            let salted =
                hash.salted(&Secret::new("pencil"), b"salt", NonZeroU32::new(4096).unwrap());
            let message = String::from_utf8(message).unwrap();
            let exchange = format!("n=a,r=abc,{message},{without_proof}");
            let Proof { proof, .. } = Proof::new(hash, &salted, &exchange);
            challenge.finish(format!("{without_proof},p={}", encode(&proof)).as_bytes()).is_ok()
        };

        assert!(finish("c=biws,r=abcdef"));
        assert!(!finish("c=biws,r=abcdeg"), "another nonce");
        assert!(!finish("c=eSws,r=abcdef"), "a client that could have bound the channel");
    }

    /// Only a client that knows the server's secret could match the fake credential, and even that
    /// client is rejected.
    #[test]
    fn unknown_user_is_rejected_only_at_the_end() {
        for hash in HASHES {
            assert_eq!(run_exchange(hash, None), Err("refused"));
        }

        let challenge = |user: &str| {
            let first = format!("n,,n={user},r=abc");
            let first = ClientFirst::read(first.as_bytes()).unwrap();
            first.challenge(Hash::Sha256, None, "def", SECRET).0
        };
        assert_eq!(
            challenge("alice"),
            challenge("alice"),
            "the salt is stable, as for a real user"
        );
        assert_ne!(challenge("alice"), challenge("bob"));
    }

    /// Covers CVE-2017-12610, in which a user could authenticate as another by requesting that ID.
    #[test]
    fn authorization_id_must_match_the_user() {
        assert!(ClientFirst::read(b"n,a=bob,n=alice,r=abc").is_err());
        assert!(ClientFirst::read(b"n,a=alice,n=alice,r=abc").is_ok());
    }

    #[test]
    fn malformed_and_channel_binding_first_messages_are_rejected() {
        for invalid in
            ["", "n,,", "y,,n=a,r=b", "p=tls-unique,,n=a,r=b", "n,,n=,r=b", "n,,n=a,r=", "n,,r=b"]
        {
            assert!(ClientFirst::read(invalid.as_bytes()).is_err(), "{invalid}");
        }

        let token = ClientFirst::read(b"n,,n=a,r=b,tokenauth=true").unwrap();
        assert!(token.is_token && !ClientFirst::read(b"n,,n=a,r=b").unwrap().is_token);
    }

    #[test]
    fn client_rejects_invalid_challenges_and_signatures() {
        // These have too few iterations, too many, another client's nonce, and no server nonce.
        for challenge in [
            "r=abcx,s=c2FsdA==,i=1",
            "r=abcx,s=c2FsdA==,i=4000000000",
            "r=abd,s=c2FsdA==,i=4096",
            "r=abc,s=c2FsdA==,i=4096",
        ] {
            let (_, mut client) =
                Login::begin(Mechanism::Scram(Hash::Sha256), "a", Secret::new("b"), "abc");
            assert!(client.on_challenge(challenge.as_bytes()).is_err(), "{challenge}");
        }

        let (_, mut client) =
            Login::begin(Mechanism::Scram(Hash::Sha256), "a", Secret::new("b"), "abc");
        assert!(client.on_challenge(b"r=abcx,s=c2FsdA==,i=4096").unwrap().is_some());
        assert!(client.on_challenge(b"v=c2FsdA==").is_err(), "the server proved nothing");
    }
}

//! SASL/OAUTHBEARER, in which the client sends one message with a bearer token. Source: RFC 7628.
//!
//! ```text
//!  client                                   server
//!  n,,^Aauth=Bearer TOKEN^A^A ────────────▶ an empty response: authenticated
//!                             ◀──────────── {"status":"invalid_token"}
//!  ^A ────────────────────────────────────▶ authentication fails
//! ```

use crate::Secret;
use crate::scram::unescape;

/// The separator that ends each part of a message. Alone, it acknowledges an error.
const END: char = '\u{1}';

/// The server's error message for an invalid token, sent before authentication fails.
pub const REFUSAL: &str = "{\"status\":\"invalid_token\"}";

/// A parsed OAUTHBEARER client message.
#[derive(Debug, PartialEq, Eq)]
pub struct Bearer<'a> {
    /// The bearer token, which has not been parsed or verified.
    pub token: &'a str,
    authorization_id: Option<String>,
}

impl<'a> Bearer<'a> {
    /// Parses a client message, or returns `None` if it is malformed.
    pub fn read(message: &'a [u8]) -> Option<Self> {
        let message = str::from_utf8(message).ok()?;
        // The message is `n,[a=authorization ID],`, then `END`, then `key=value` pairs that each
        // finish with `END`, and a final `END` (RFC 7628).
        let (authorization_id, pairs) = message.strip_prefix("n,")?.split_once(',')?;
        let authorization_id = match authorization_id {
            "" => None,
            authorization_id => Some(unescape(authorization_id.strip_prefix("a=")?)?),
        };

        let pairs = pairs.strip_prefix(END)?.strip_suffix(END)?.strip_suffix(END)?;
        let mut token = None;
        for pair in pairs.split(END) {
            let (key, value) = pair.split_once('=')?;
            if key.is_empty() || !key.bytes().all(|byte| byte.is_ascii_alphabetic()) {
                return None;
            }
            if key == "auth" {
                token = Some(value);
            }
        }

        let (scheme, token) = token?.split_once(' ')?;
        let token = token.trim_start_matches(' ');
        let is_token_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_~+/.=".contains(&byte);
        if !scheme.eq_ignore_ascii_case("bearer")
            || token.is_empty()
            || !token.bytes().all(is_token_byte)
        {
            return None;
        }
        Some(Self { token, authorization_id })
    }

    /// Returns whether the requested authorization ID, if any, matches `user`, the token's subject.
    pub fn is_authorized_as(&self, user: &str) -> bool {
        self.authorization_id.as_ref().is_none_or(|authorization_id| authorization_id == user)
    }
}

/// Builds the client's message for a token.
pub fn message(token: &Secret) -> Vec<u8> {
    format!("n,,{END}auth=Bearer {}{END}{END}", token.reveal()).into_bytes()
}

/// Returns the client's reply to the server's error message.
pub const fn acknowledgement() -> [u8; 1] {
    [END as u8]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_messages_are_parsed() {
        let own = message(&Secret::new("a.b.c"));
        assert_eq!(Bearer::read(&own).unwrap().token, "a.b.c");

        let java = b"n,a=CN=3Da=2CO=3Db,\x01auth=bearer  a.b-_c=\x01traceId=1 2\x01\x01";
        let bearer = Bearer::read(java).unwrap();
        assert_eq!(bearer.token, "a.b-_c=");
        assert!(bearer.is_authorized_as("CN=a,O=b") && !bearer.is_authorized_as("b"));
    }

    #[test]
    fn malformed_messages_are_rejected() {
        for malformed in [
            "",
            "n,,",
            "n,,\u{1}\u{1}",
            "y,,\u{1}auth=Bearer a\u{1}\u{1}",
            "n,,\u{1}auth=Basic a\u{1}\u{1}",
            "n,,\u{1}auth=Bearer \u{1}\u{1}",
            "n,,\u{1}auth=Bearer a\u{1}",
            "n,,\u{1}auth=Bearer a b\u{1}\u{1}",
            "n,,\u{1}a1=b\u{1}auth=Bearer a\u{1}\u{1}",
            "n,b=c,\u{1}auth=Bearer a\u{1}\u{1}",
        ] {
            assert_eq!(Bearer::read(malformed.as_bytes()), None, "{malformed:?}");
        }
    }
}

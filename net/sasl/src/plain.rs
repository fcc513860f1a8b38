//! SASL/PLAIN, in which the client sends one message with its user name and password. Source:
//! RFC 4616.

use subtle::ConstantTimeEq;

use crate::Secret;

/// A parsed PLAIN client message.
#[derive(Debug, PartialEq, Eq)]
pub struct Login<'a> {
    /// The user name that the client claims.
    pub user: &'a str,
    password: &'a str,
}

/// The reason that authentication failed, displayed with Kafka's messages. An unknown user is
/// indistinguishable from a wrong password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlainError {
    /// The message has this many NUL-separated parts instead of three.
    Parts(usize),
    /// The message is not valid UTF-8.
    NoText,
    /// The user is empty.
    NoUser,
    /// The password is empty.
    NoPassword,
    /// The authorization ID differs from the user name.
    OtherUser,
    /// The user is unknown or the password is wrong.
    Credentials,
}

impl std::fmt::Display for PlainError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Parts(count) => {
                write!(f, "Invalid SASL/PLAIN response: expected 3 tokens, got {count}")
            }
            Self::NoText => f.write_str("Authentication failed: the message is not UTF-8"),
            Self::NoUser => f.write_str("Authentication failed: username not specified"),
            Self::NoPassword => f.write_str("Authentication failed: password not specified"),
            Self::OtherUser => f.write_str(
                "Authentication failed: Client requested an authorization id that is different \
                 from username",
            ),
            Self::Credentials => f.write_str("Authentication failed: Invalid username or password"),
        }
    }
}

impl<'a> Login<'a> {
    /// Parses a client message, which holds the authorization ID, user name and password.
    pub fn read(message: &'a [u8]) -> Result<Self, PlainError> {
        let text = str::from_utf8(message).map_err(|_| PlainError::NoText)?;
        let parts: Vec<&str> = text.splitn(4, '\0').collect();
        let [authorization_id, user, password] = parts[..] else {
            return Err(PlainError::Parts(text.split('\0').count()));
        };

        if user.is_empty() {
            Err(PlainError::NoUser)
        } else if password.is_empty() {
            Err(PlainError::NoPassword)
        } else if !authorization_id.is_empty() && authorization_id != user {
            Err(PlainError::OtherUser)
        } else {
            Ok(Self { user, password })
        }
    }

    /// Compares the password in constant time.
    ///
    /// `stored` is the user's password, or `None` for an unknown user, which takes the same time.
    pub fn check(&self, stored: Option<&Secret>) -> Result<(), PlainError> {
        let expected = stored.map_or(self.password, Secret::reveal);
        let is_equal: bool = expected.as_bytes().ct_eq(self.password.as_bytes()).into();
        if is_equal && stored.is_some() { Ok(()) } else { Err(PlainError::Credentials) }
    }
}

/// Builds the client's message for a user and password.
pub fn message(user: &str, password: &Secret) -> Vec<u8> {
    format!("\0{user}\0{}", password.reveal()).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_correct_password_is_accepted() {
        let secret = Secret::new("a;b\"c");
        let message = message("alice", &secret);
        let login = Login::read(&message).unwrap();

        assert_eq!(login.user, "alice");
        assert_eq!(login.check(Some(&secret)), Ok(()));
        assert_eq!(login.check(Some(&Secret::new("a;b\"d"))), Err(PlainError::Credentials));
        assert_eq!(login.check(None), Err(PlainError::Credentials));
    }

    /// Covers CVE-2017-12610, in which a user could authenticate as another by requesting that ID.
    #[test]
    fn authorization_id_must_match_the_user() {
        assert_eq!(Login::read(b"bob\0alice\0pw"), Err(PlainError::OtherUser));
        assert!(Login::read(b"alice\0alice\0pw").is_ok());
    }

    #[test]
    fn malformed_messages_are_rejected() {
        for (message, error) in [
            (&b"alice\0pw"[..], PlainError::Parts(2)),
            (b"", PlainError::Parts(1)),
            (b"\0alice\0pw\0more", PlainError::Parts(4)),
            (b"\0\0pw", PlainError::NoUser),
            (b"\0alice\0", PlainError::NoPassword),
            (b"\0\xff\0pw", PlainError::NoText),
        ] {
            assert_eq!(Login::read(message), Err(error), "{message:?}");
        }
    }
}

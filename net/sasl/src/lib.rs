//! The SASL mechanisms, as message parsing and verification without I/O.
//!
//! - [`plain`] implements PLAIN, which sends the user and password unprotected.
//! - [`scram`] implements both sides of SCRAM-SHA-256 and SCRAM-SHA-512, and derives credentials.
//! - [`bearer`] implements OAUTHBEARER, and [`jwt`] validates its tokens.
//! - [`delegation`] implements the temporary tokens that the cluster issues itself.
//! - [`client`] implements the client side of each mechanism.
//! - [`jaas`] parses the configuration strings of Java login modules.
//!
//! The caller stores users, transports messages, handles failures, and supplies nonces and secrets.
//! Passwords and keys are compared in constant time and never printed. Sources: RFC 4616, 5802,
//! 7628, 7677.

#![forbid(unsafe_code)]

pub mod bearer;
pub mod client;
pub mod delegation;
pub mod jaas;
pub mod jwt;
pub mod plain;
pub mod scram;
mod secret;

pub use secret::Secret;

/// A SASL mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mechanism {
    /// PLAIN: the client sends its user name and password.
    Plain,
    /// SCRAM: the client proves that it knows the password without sending it.
    Scram(scram::Hash),
    /// OAUTHBEARER: the client sends a token signed by a provider that the server trusts.
    Bearer,
}

impl Mechanism {
    /// All supported mechanisms.
    pub const ALL: [Self; 4] = [
        Self::Plain,
        Self::Scram(scram::Hash::Sha256),
        Self::Scram(scram::Hash::Sha512),
        Self::Bearer,
    ];

    /// Returns the mechanism's name as used in Kafka's protocol and settings.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::Scram(scram::Hash::Sha256) => "SCRAM-SHA-256",
            Self::Scram(scram::Hash::Sha512) => "SCRAM-SHA-512",
            Self::Bearer => "OAUTHBEARER",
        }
    }

    /// Looks up a mechanism by its upper-case protocol name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mechanism| mechanism.name() == name)
    }
}

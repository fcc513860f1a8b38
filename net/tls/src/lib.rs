//! TLS for the broker's connections: keystores, handshakes and record encryption.
//!
//! This crate turns received bytes into plaintext and records to send. It uses no sockets, files,
//! clocks or threads. rustls implements the protocol, and this crate adapts it to Kafka's settings
//! and to the operations of `millrace_io`, its only Millrace dependency.
//!
//! An `Acceptor` is built from a keystore's `KeyMaterial` and a truststore's certificates. It
//! creates a `Session` for each connection's handshake and records. A `Channel` runs that session
//! between the connection and the driver.

#![forbid(unsafe_code)]

mod acceptor;
mod certificate;
mod channel;
mod clock;
mod connector;
mod host;
pub mod keystore;
pub mod make;
mod name;
mod records;
mod refusal;
mod rules;
mod session;
mod verifier;

pub use acceptor::{Acceptor, AcceptorError, ClientAuth, Settings};
pub use certificate::{Certificate, CertificateError};
pub use channel::{Channel, ChannelOps, CompletedOp, Event};
pub use clock::Clock;
pub use connector::{Connector, HostCheck};
pub use records::KernelSealer;
pub use rules::{RuleError, Rules};
pub use rustls::{ClientConnection, StreamOwned};
pub use session::{Failure, Phase, Session};

/// Returns this crate's cryptography provider, for code that uses rustls directly.
pub fn crypto_provider() -> std::sync::Arc<rustls::crypto::CryptoProvider> {
    std::sync::Arc::new(acceptor::provider())
}

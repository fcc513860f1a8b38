//! Reads keystores and truststores in the PEM, PKCS12 and JKS formats.
//!
//! The format is detected from the first bytes, because Java also reads a PKCS12 file that is
//! configured as JKS. The caller reads the file, and the verifier decides what to trust.

mod ec;
mod encrypted;
mod jks;
mod pem;
mod pkcs12;

use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::certificate::{Certificate, chain_of};

/// The CA bundles of common Linux distributions. A client without a truststore uses the first that exists.
pub const SYSTEM_STORES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// The private key and certificate chain with which a server or client authenticates.
#[derive(Debug)]
pub struct KeyMaterial {
    /// The private key, which `Debug` does not print.
    pub key: PrivateKeyDer<'static>,
    /// The key's certificate, followed by each issuer in turn.
    pub chain: Vec<CertificateDer<'static>>,
}

impl Clone for KeyMaterial {
    fn clone(&self) -> Self {
        Self { key: self.key.clone_key(), chain: self.chain.clone() }
    }
}

/// The reason that a keystore or truststore cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeystoreError {
    /// The store needs a password, but none was given.
    NoPassword,
    /// The store password is wrong.
    WrongPassword,
    /// The password of the private key is wrong.
    WrongKeyPassword,
    /// The store has no private key.
    NoKey,
    /// The store has no certificate.
    NoCertificate,
    /// None of the certificates matches the private key.
    KeyMismatch,
    /// The store has this many certificates, but none has Java's trusted-entry attribute.
    NotMarked(usize),
    /// The key's type or encryption is not supported.
    Unusable(String),
    /// The store has an unknown format or is corrupt.
    Damaged(&'static str),
}

impl std::fmt::Display for KeystoreError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NoPassword => f.write_str("a password is required"),
            Self::WrongPassword => f.write_str("the password is wrong"),
            Self::WrongKeyPassword => f.write_str(
                "the password of the private key is wrong; check ssl.key.password, which \
                 defaults to the keystore password",
            ),
            Self::NoKey => f.write_str("it contains no private key"),
            Self::NoCertificate => f.write_str("it contains no certificate"),
            Self::KeyMismatch => f.write_str("none of its certificates matches its private key"),
            Self::NotMarked(count) => write!(
                f,
                "none of its {count} certificates is marked as trusted, which Java also \
                 requires; create it with keytool -importcert, or use the PEM file"
            ),
            Self::Unusable(reason) => write!(f, "its private key cannot be used: {reason}"),
            Self::Damaged(reason) => write!(f, "it cannot be read: {reason}"),
        }
    }
}

impl std::error::Error for KeystoreError {}

/// The entries of a store, before they are validated.
#[derive(Debug, Default)]
struct Contents {
    key: Option<PrivateKeyDer<'static>>,
    /// The certificates that belong to a key entry.
    certificates: Vec<CertificateDer<'static>>,
    /// Those that Java trusts if the store is a truststore: the trusted entries, and the
    /// certificate of each key, but not the rest of its chain.
    trusted: Vec<CertificateDer<'static>>,
}

/// The passwords of a store and of its private key.
#[derive(Clone, Copy, Default)]
pub struct Passwords<'a> {
    /// The value of `ssl.keystore.password` or `ssl.truststore.password`.
    pub store: Option<&'a str>,
    /// The value of `ssl.key.password`.
    pub key: Option<&'a str>,
}

/// What a store is opened for. The keys in a truststore are not decrypted, because no setting holds
/// their password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Key,
    Trust,
}

/// The first byte of PKCS12 data, which is the DER tag of a sequence.
const DER_SEQUENCE: u8 = 0x30;

/// Detects a store's format and reads its entries.
fn open(
    bytes: &[u8],
    passwords: Passwords<'_>,
    purpose: Purpose,
) -> Result<Contents, KeystoreError> {
    if bytes.is_empty() {
        return Err(KeystoreError::Damaged("it is empty"));
    }

    if bytes.starts_with(&jks::MAGIC) {
        jks::read(bytes, passwords, purpose)
    } else if bytes.starts_with(&[DER_SEQUENCE]) {
        pkcs12::read(bytes, passwords)
    } else if matches!(bytes, [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..] | [b'-', 0, ..] | [0, b'-', ..]) {
        Err(KeystoreError::Damaged("it is UTF-16 text; save it as UTF-8"))
    } else if let Ok(text) = std::str::from_utf8(bytes) {
        pem::read(text, passwords, purpose)
    } else {
        Err(KeystoreError::Damaged("the format is not PEM, PKCS12 or JKS"))
    }
}

/// Reads a keystore's private key and its certificate chain, which may be stored in any order.
pub fn read_key(bytes: &[u8], passwords: Passwords<'_>) -> Result<KeyMaterial, KeystoreError> {
    let contents = open(bytes, passwords, Purpose::Key)?;
    let mut key = contents.key.ok_or(KeystoreError::NoKey)?;
    if contents.certificates.is_empty() {
        return Err(KeystoreError::NoCertificate);
    }

    if any_supported_type(&key).is_err() {
        key = ec::with_public_key(&key, &contents.certificates).unwrap_or(key);
    }
    let signing = any_supported_type(&key).map_err(|_| {
        let reason = "it is not a valid RSA key of 2048 to 4096 bits, P-256 or P-384 key of a \
                      certificate in the store, or Ed25519 key";
        KeystoreError::Unusable(reason.to_owned())
    })?;
    let public = signing.public_key().ok_or(KeystoreError::KeyMismatch)?;
    let chain = chain_of(&public, &contents.certificates).ok_or(KeystoreError::KeyMismatch)?;
    Ok(KeyMaterial { key, chain })
}

/// Reads the trusted certificates of a truststore.
pub fn read_trusted(
    bytes: &[u8],
    passwords: Passwords<'_>,
) -> Result<Vec<CertificateDer<'static>>, KeystoreError> {
    let contents = open(bytes, passwords, Purpose::Trust)?;
    if contents.trusted.is_empty() {
        return Err(match contents.certificates.len() {
            0 => KeystoreError::NoCertificate,
            count => KeystoreError::NotMarked(count),
        });
    }
    if contents.trusted.iter().any(|der| Certificate::read(der).is_err()) {
        return Err(KeystoreError::Damaged("it contains an invalid certificate"));
    }
    Ok(contents.trusted)
}

//! Instructions for kernel TLS (kTLS), which encrypts a connection's outgoing data.

use bytes::Bytes;

/// A kernel TLS instruction that is queued in order with the data of a send.
#[derive(Clone, Debug)]
pub enum TlsStep {
    /// Installs the key with which the kernel encrypts all following data. If the kernel rejects
    /// the key, the connection is closed, so that no plaintext is sent.
    Key(TlsKey),
    /// Sends a TLS record other than application data. A key must already be installed.
    Record {
        /// The TLS content type of the record.
        kind: u8,
        /// The record's plaintext, which must not be empty.
        body: Bytes,
    },
}

/// An AES-GCM sending key and the sequence number at which the kernel continues.
#[derive(Clone)]
pub struct TlsKey {
    /// True for TLS 1.3 and false for TLS 1.2.
    pub is_tls13: bool,
    /// The AES key, 16 or 32 bytes long.
    pub key: Vec<u8>,
    /// The IV. In TLS 1.2 it is the salt followed by the explicit nonce that the kernel increments.
    pub iv: [u8; 12],
    /// The sequence number of the next record.
    pub sequence: u64,
}

impl TlsStep {
    /// Returns the number of bytes that are passed to the kernel.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Key(key) => key.key.len(),
            Self::Record { body, .. } => body.len(),
        }
    }
}

impl std::fmt::Debug for TlsKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "TlsKey(from record {})", self.sequence)
    }
}

//! What a kernel is told that encrypts a connection's sends (kernel TLS).

use bytes::Bytes;

/// A part of a send that is no data.
#[derive(Clone, Debug)]
pub enum TlsStep {
    /// All that follows is cut into records and encrypted with this key. A kernel that does not take it ends the
    /// connection: nothing goes out in plain.
    Key(TlsKey),
    /// A record of another kind than data, once there is a key.
    Record {
        /// TLS's content type.
        kind: u8,
        /// Its plain bytes; not empty.
        body: Bytes,
    },
}

/// An AES-GCM key for sending, and where it goes on.
#[derive(Clone)]
pub struct TlsKey {
    /// Else TLS 1.2.
    pub is_tls13: bool,
    /// 16 or 32 bytes.
    pub key: Vec<u8>,
    /// In TLS 1.2: the salt, and the explicit nonce from which the kernel counts up.
    pub iv: [u8; 12],
    /// Of the next record.
    pub number: u64,
}

impl TlsStep {
    /// What the kernel is given, bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Key(key) => key.key.len(),
            Self::Record { body, .. } => body.len(),
        }
    }
}

impl std::fmt::Debug for TlsKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "TlsKey(from record {})", self.number)
    }
}

//! Offloads sending to kernel TLS, so that file ranges can use `sendfile`. Decryption stays in user
//! space.
//!
//! Once the kernel has the key, this crate never encrypts with it again, because only the kernel
//! knows the sequence number.

use bytes::Bytes;
use millrace_io::{Chunk, TlsKey, TlsStep};
use ring::aead::{AES_128_GCM, AES_256_GCM, LessSafeKey, UnboundKey};
use rustls::Error;

use super::{Cipher, DATA, Form, PLAIN_BYTES_MAX, RECORDS_MAX, Records};

/// The chunks queued for the kernel, and the usage of its key.
pub(super) struct Offload {
    chunks: Vec<Chunk>,
    /// The bytes counted against the key's usage limit, which the kernel does not enforce.
    bytes: u64,
}

impl Offload {
    /// Queues a step. A key restarts the usage count, in which its earlier records count as full.
    pub(super) fn push(&mut self, step: TlsStep) {
        if let TlsStep::Key(key) = &step {
            self.bytes = key.sequence * PLAIN_BYTES_MAX as u64;
        }
        self.chunks.push(Chunk::Tls(Box::new(step)));
    }
}

impl Cipher {
    /// Returns the key in the kernel's format, or `None` for ChaCha20, which many kernels lack.
    pub(super) fn for_kernel(&self) -> Option<TlsKey> {
        let is_tls13 = self.form == Form::Tls13;
        let mut iv = self.iv;
        if !is_tls13 {
            // Earlier nonces were the IV XOR a small number. The kernel increments instead, so
            // flipping the top bit keeps it from repeating one.
            iv[4] ^= 0x80;
        }
        Some(TlsKey { is_tls13, key: self.aes_key.clone()?, iv, sequence: self.sequence_number })
    }
}

impl Records {
    /// Switches sending to kernel TLS if the cipher allows it. Returns whether kernel TLS is
    /// active.
    pub(crate) fn offload(&mut self) -> bool {
        if self.offload.is_none()
            && let Some(key) = self.sending.for_kernel()
        {
            self.offload.insert(Offload { chunks: Vec::new(), bytes: 0 }).push(TlsStep::Key(key));
        }
        self.offload.is_some()
    }

    /// Returns whether [`Self::offload`] has switched sending to the kernel.
    pub(crate) const fn is_offloaded(&self) -> bool {
        self.offload.is_some()
    }

    /// Queues plaintext for the kernel, after a key update if one is due.
    pub(crate) fn queue_for_kernel(&mut self, chunk: Chunk) -> Result<(), Error> {
        let is_key_exhausted =
            |offload: &Offload| offload.bytes >= RECORDS_MAX * PLAIN_BYTES_MAX as u64;
        if self.offload.as_ref().is_some_and(is_key_exhausted) {
            // The KeyUpdate is queued for the kernel, so the vector stays empty.
            self.update_sending_key(&mut Vec::new())?;
        }

        let offload = self.offload.as_mut().ok_or(Error::EncryptError)?;
        offload.bytes += chunk.len() as u64;
        offload.chunks.push(chunk);
        Ok(())
    }

    /// Takes the chunks queued for the kernel, which must be sent after all records encrypted here.
    pub(crate) fn take_offloaded(&mut self) -> Vec<Chunk> {
        self.offload.as_mut().map_or_default(|offload| std::mem::take(&mut offload.chunks))
    }
}

/// Emulates kernel TLS encryption for the simulator.
#[derive(Default)]
pub struct KernelSealer(Option<Cipher>);

impl KernelSealer {
    /// Returns the bytes that go on the wire for some data, which are plaintext until a key is set.
    pub fn data(&mut self, plain: Bytes) -> Bytes {
        if self.0.is_some() { self.seal(DATA, &plain) } else { plain }
    }

    /// Applies a kernel TLS instruction and returns its wire bytes. It panics where a kernel would
    /// fail.
    pub fn step(&mut self, step: &TlsStep) -> Bytes {
        let TlsKey { is_tls13, key, iv, sequence } = match step {
            TlsStep::Record { kind, body } => return self.seal(*kind, body),
            TlsStep::Key(key) => key.clone(),
        };

        let algorithm = if key.len() == 16 { &AES_128_GCM } else { &AES_256_GCM };
        let key = LessSafeKey::new(UnboundKey::new(algorithm, &key).expect("a key of AES"));
        let form = if is_tls13 { Form::Tls13 } else { Form::Tls12Aes };
        self.0 = Some(Cipher { key, aes_key: None, iv, sequence_number: sequence, form });
        Bytes::new()
    }

    fn seal(&mut self, kind: u8, plain: &[u8]) -> Bytes {
        let cipher = self.0.as_mut().expect("a key comes first");
        let mut out = Vec::new();
        for part in plain.chunks(PLAIN_BYTES_MAX) {
            cipher.seal(kind, part, &mut out).expect("a record is short");
        }
        out.into()
    }
}

impl std::fmt::Debug for KernelSealer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "KernelSealer(has a key: {})", self.0.is_some())
    }
}

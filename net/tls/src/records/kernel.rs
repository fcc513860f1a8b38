//! The sending direction in the kernel's hands, so that ranges of files leave by `sendfile`. Receiving stays here.
//!
//! Once the kernel has the key, nothing is sealed with it here: the kernel alone counts its records.

use bytes::Bytes;
use millrace_io::{Chunk, TlsKey, TlsStep};
use ring::aead::{AES_128_GCM, AES_256_GCM, LessSafeKey, UnboundKey};
use rustls::Error;

use super::{DATA, Form, Half, PLAIN_BYTES_MAX, RECORDS_MAX, Records};

/// What has to go to the kernel, and how much its key has been used.
pub(super) struct Offload {
    chunks: Vec<Chunk>,
    /// As far as the key's limit goes: the kernel does not watch that.
    bytes: u64,
}

impl Offload {
    pub(super) fn push(&mut self, step: TlsStep) {
        if let TlsStep::Key(key) = &step {
            self.bytes = key.number * PLAIN_BYTES_MAX as u64;
        }
        self.chunks.push(Chunk::Tls(Box::new(step)));
    }
}

impl Half {
    /// The key as a kernel takes it; none for ChaCha20, which many do not have.
    pub(super) fn for_kernel(&self) -> Option<TlsKey> {
        let (is_tls13, mut iv) = (self.form == Form::Tls13, self.iv);
        if !is_tls13 {
            // Nonces so far were the IV xor small numbers. The kernel adds instead, and must never come upon one.
            iv[4] ^= 0x80;
        }
        Some(TlsKey { is_tls13, key: self.aes_key.clone()?, iv, number: self.number })
    }
}

impl Records {
    /// Leaves sending to the kernel from now on, if the cipher allows. True if it is the kernel's.
    pub(crate) fn offload(&mut self) -> bool {
        if self.offload.is_none()
            && let Some(key) = self.sending.for_kernel()
        {
            self.offload.insert(Offload { chunks: Vec::new(), bytes: 0 }).push(TlsStep::Key(key));
        }
        self.offload.is_some()
    }

    /// Whether [`Self::offload`] has done so.
    pub(crate) const fn is_offloaded(&self) -> bool {
        self.offload.is_some()
    }

    /// Queues plain bytes for the kernel, behind the key that they need.
    pub(crate) fn pass(&mut self, chunk: Chunk) -> Result<(), Error> {
        let is_worn = |it: &Offload| it.bytes >= RECORDS_MAX * PLAIN_BYTES_MAX as u64;
        if self.offload.as_ref().is_some_and(is_worn) {
            self.renew_key(&mut Vec::new())?;
        }
        let offload = self.offload.as_mut().ok_or(Error::EncryptError)?;
        offload.bytes += chunk.len() as u64;
        offload.chunks.push(chunk);
        Ok(())
    }

    /// What is queued for the kernel. It follows all that was sealed here.
    pub(crate) fn take_offloaded(&mut self) -> Vec<Chunk> {
        self.offload.as_mut().map(|it| std::mem::take(&mut it.chunks)).unwrap_or_default()
    }
}

/// What a kernel makes of a connection's sends, for kernels that are simulated.
#[derive(Default)]
pub struct KernelSealer(Option<Half>);

impl KernelSealer {
    /// What goes on the wire for some data: as it is, until there is a key.
    pub fn data(&mut self, plain: Bytes) -> Bytes {
        if self.0.is_some() { self.seal(DATA, &plain) } else { plain }
    }

    /// The same for what is no data. Panics where a kernel would refuse it.
    pub fn step(&mut self, step: &TlsStep) -> Bytes {
        let TlsKey { is_tls13, key, iv, number } = match step {
            TlsStep::Record { kind, body } => return self.seal(*kind, body),
            TlsStep::Key(key) => key.clone(),
        };
        let algorithm = if key.len() == 16 { &AES_128_GCM } else { &AES_256_GCM };
        let key = LessSafeKey::new(UnboundKey::new(algorithm, &key).expect("a key of AES"));
        let form = if is_tls13 { Form::Tls13 } else { Form::Tls12Aes };
        self.0 = Some(Half { key, aes_key: None, iv, number, form });
        Bytes::new()
    }

    fn seal(&mut self, kind: u8, plain: &[u8]) -> Bytes {
        let (half, mut out) = (self.0.as_mut().expect("a key comes first"), Vec::new());
        for part in plain.chunks(PLAIN_BYTES_MAX) {
            half.seal(kind, part, &mut out).expect("a record is short");
        }
        out.into()
    }
}

impl std::fmt::Debug for KernelSealer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "KernelSealer(has a key: {})", self.0.is_some())
    }
}

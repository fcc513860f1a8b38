//! The buffer into which decoders write.

/// A buffer doubles up to this size, and then grows to [`LARGE_BYTES`] at once. Each doubling needs
/// both buffers for a copy, whereas capacity that is never written costs no memory.
pub(super) const DOUBLED_BYTES_MAX: usize = 24 << 20;
/// This holds the largest valid batch and the LZ4 block that exceeds it.
pub(super) const LARGE_BYTES: usize = crate::validate::UNPACKED_BYTES_MAX + (5 << 20);

/// An output buffer that stays initialized between uses, so that it is zeroed only when it grows.
#[derive(Default)]
pub(super) struct Output {
    bytes: Vec<u8>,
    /// The number of bytes that the decoder has written.
    pub(super) length: usize,
}

impl Output {
    /// Returns space for the next `bytes` bytes.
    pub(super) fn room(&mut self, bytes: usize) -> &mut [u8] {
        let end = self.length + bytes;
        if self.bytes.len() < end {
            if end > DOUBLED_BYTES_MAX {
                self.bytes.reserve_exact(LARGE_BYTES.saturating_sub(self.bytes.len()));
            }
            self.bytes.resize(end, 0);
        }
        &mut self.bytes[self.length..end]
    }

    pub(super) const fn capacity(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn written(&self) -> &[u8] {
        &self.bytes[..self.length]
    }

    pub(super) fn into_vec(mut self) -> Vec<u8> {
        self.bytes.truncate(self.length);
        self.bytes
    }

    /// Returns space for a streaming decoder, or `None` if the output has reached `limit_bytes`.
    pub(super) fn next_room(&mut self, limit_bytes: usize) -> Option<&mut [u8]> {
        let bytes = (self.bytes.len() - self.length).max(64 << 10).min(limit_bytes - self.length);
        (bytes > 0).then(|| self.room(bytes))
    }
}

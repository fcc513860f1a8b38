//! The buffer into which decoders write.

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
        const GROWTH_BYTES: usize = 64 << 10;

        let unused = self.bytes.len() - self.length;
        let bytes = unused.max(GROWTH_BYTES).min(limit_bytes - self.length);
        if bytes == 0 {
            return None;
        }
        Some(self.room(bytes))
    }
}

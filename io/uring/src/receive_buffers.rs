//! The buffers for received data, which are reused without allocating.
//!
//! The driver keeps an empty handle to each buffer that it delivers, and reclaims the buffer when
//! that handle is the last one. The most recently used buffer, which is still in the CPU cache, is
//! reused first.

use bytes::{Bytes, BytesMut};

use crate::counters::Counters;

/// Data that fits one of these sizes is copied, so that it does not hold a whole receive buffer.
const COPY_BYTES: [usize; 3] = [256, 2048, 8192];
/// [`ReceiveBuffers::fit`] makes no buffer smaller than this.
const BYTES_MIN: usize = 4096;
/// A buffer that is still in use after this many checks is left to its last user to free.
const CHECKS_MAX: u8 = 64;

#[derive(Debug)]
pub(crate) struct ReceiveBuffers {
    /// The configured size of a buffer.
    bytes_max: usize,
    whole: SizeClass,
    copies: [SizeClass; COPY_BYTES.len()],
}

#[derive(Debug)]
struct SizeClass {
    bytes: usize,
    free_max: usize,
    free: Vec<BytesMut>,
    /// The handles of delivered buffers, and how often each has been checked.
    delivered: Vec<(BytesMut, u8)>,
}

impl ReceiveBuffers {
    /// Creates a pool that retains at most `count` free buffers of `bytes` each.
    pub(crate) fn new(count: u16, bytes: usize) -> Self {
        let free_max = usize::from(count);
        let class = |bytes| SizeClass { bytes, free_max, free: Vec::new(), delivered: Vec::new() };
        Self { bytes_max: bytes, whole: class(bytes), copies: COPY_BYTES.map(class) }
    }

    /// Sizes new buffers so that a paused connection, which holds one, stays within `share` bytes.
    pub(crate) fn fit(&mut self, share: usize) {
        // The share is rounded down to a power of two, so that the size rarely changes.
        let bytes = self.bytes_max.min(1 << share.max(BYTES_MIN).ilog2());
        if bytes != self.whole.bytes {
            self.whole.bytes = bytes;
            self.whole.free.clear();
        }
    }

    /// Returns an empty buffer for one receive.
    #[inline]
    pub(crate) fn take(&mut self) -> BytesMut {
        self.whole.take()
    }

    /// Takes a buffer back after a receive, and returns its data unless it is empty.
    pub(crate) fn deliver(&mut self, mut buffer: BytesMut, counters: &Counters) -> Option<Bytes> {
        counters.recv_bytes.add(buffer.len() as u64);
        // Short data is copied to a smaller buffer, so that the large one is free at once.
        let smallest = self.copies.iter_mut().find(|class| buffer.len() <= class.bytes);
        let Some(class) = smallest.filter(|class| class.bytes < buffer.capacity()) else {
            return Some(self.whole.deliver(buffer));
        };

        counters.copied_bytes.add(buffer.len() as u64);
        let data = if buffer.is_empty() {
            None
        } else {
            let mut copy = class.take();
            copy.extend_from_slice(&buffer);
            Some(class.deliver(copy))
        };

        buffer.clear();
        self.whole.keep(buffer);
        data
    }

    /// Reclaims the buffers whose data has been dropped.
    pub(crate) fn reclaim(&mut self) {
        for class in &mut self.copies {
            class.reclaim();
        }
        self.whole.reclaim();
    }
}

impl SizeClass {
    fn take(&mut self) -> BytesMut {
        self.free.pop().unwrap_or_else(|| BytesMut::with_capacity(self.bytes))
    }

    /// Returns the buffer's data, and keeps an empty handle with which to reclaim the buffer.
    #[inline]
    fn deliver(&mut self, mut buffer: BytesMut) -> Bytes {
        let data = buffer.split().freeze();
        self.delivered.push((buffer, 0));
        data
    }

    /// Keeps an empty buffer for reuse, unless it has an earlier size.
    #[inline]
    fn keep(&mut self, buffer: BytesMut) {
        if buffer.capacity() == self.bytes && self.free.len() < self.free_max {
            self.free.push(buffer);
        }
    }

    #[inline]
    fn reclaim(&mut self) {
        for index in (0..self.delivered.len()).rev() {
            let (buffer, checks) = &mut self.delivered[index];
            *checks += 1;
            // A buffer is free once all its slices are dropped. One that stays in use for too many
            // checks is forgotten, and its last user frees it.
            let is_free = buffer.try_reclaim(self.bytes);
            if is_free || *checks == CHECKS_MAX {
                let (buffer, _) = self.delivered.swap_remove(index);
                if is_free {
                    self.keep(buffer);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_follow_the_share_of_a_connection() {
        let mut buffers = ReceiveBuffers::new(4, 65_536);
        for (share, expected) in [(20_000, 16_384), (0, BYTES_MIN), (usize::MAX, 65_536)] {
            let earlier = buffers.take();
            buffers.fit(share);
            // A buffer of the earlier size is returned to the pool, which must not reuse it.
            buffers.deliver(earlier, &Counters::default());
            assert_eq!(buffers.take().capacity(), expected);
        }
    }

    #[test]
    fn a_buffer_is_reused_only_after_its_data_is_dropped() {
        // Up to 2,048 bytes are copied to a smaller buffer, and more are delivered in place.
        for length in [1, 2048, 2049, 4096] {
            let mut buffers = ReceiveBuffers::new(4, 4096);
            let mut receive = |byte| {
                buffers.reclaim();
                let mut buffer = buffers.take();
                assert_eq!((buffer.len(), buffer.capacity()), (0, 4096));
                buffer.resize(length, byte);
                buffers.deliver(buffer, &Counters::default()).expect("the data is not empty")
            };

            let held = receive(1);
            let address = receive(2).as_ptr();
            assert!(!held.is_unique());
            assert!((0..CHECKS_MAX).all(|_| receive(3).as_ptr() == address));
            assert!(held.is_unique(), "the pool gives up a buffer that is held for long");
            assert_eq!(held, vec![1; length]);
        }
    }
}

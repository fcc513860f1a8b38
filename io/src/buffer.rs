//! Pools of receive buffers. A buffer returns to its pool when its last slice is dropped.
//!
//! Touching memory for the first time costs more than a copy (a page fault, plus one in the
//! hypervisor on a virtual machine), so buffers are reused last in, first out. A buffer may be
//! dropped on a different shard than the one that filled it, so each free list has a lock, held
//! only for a push or a pop.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;

/// A pool of byte buffers, sorted into power-of-two classes from 4 KiB to 128 MiB.
#[derive(Clone, Debug)]
pub struct BufferPool {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    classes: [Mutex<Vec<Vec<u8>>>; CLASS_COUNT],
    /// The most free bytes that each class retains. Buffers returned beyond this are freed.
    class_bytes_max: usize,
    bytes_in_use: AtomicUsize,
}

impl BufferPool {
    /// Creates an empty pool that retains at most `class_bytes_max` free bytes per size class.
    pub fn new(class_bytes_max: usize) -> Self {
        let classes = std::array::from_fn(|_| Mutex::new(Vec::new()));
        Self {
            inner: Arc::new(Inner { classes, class_bytes_max, bytes_in_use: AtomicUsize::new(0) }),
        }
    }

    /// Returns the total capacity of the buffers that have been taken and not dropped.
    pub fn bytes_in_use(&self) -> usize {
        self.inner.bytes_in_use.load(Ordering::Relaxed)
    }

    /// Returns an empty buffer with a capacity of at least `bytes`. Buffers larger than the largest
    /// class come from the allocator and are freed after use.
    pub fn take(&self, bytes: usize) -> PooledBuffer {
        let class = class_of(bytes);
        let reused = self
            .inner
            .classes
            .get(class)
            .and_then(|free| free.lock().unwrap_or_else(PoisonError::into_inner).pop());
        let capacity = if class < CLASS_COUNT { CLASS_BYTES_MIN << class } else { bytes };

        let bytes = reused.unwrap_or_else(|| Vec::with_capacity(capacity));
        debug_assert!(bytes.is_empty(), "a pooled buffer comes back empty");

        self.inner.bytes_in_use.fetch_add(capacity, Ordering::Relaxed);
        PooledBuffer { bytes, capacity, pool: Arc::clone(&self.inner) }
    }
}

/// A buffer from a [`BufferPool`]. It returns to the pool when it, or the last [`Bytes`] made from
/// it, is dropped.
#[derive(Debug)]
pub struct PooledBuffer {
    bytes: Vec<u8>,
    /// The capacity with which the buffer was taken.
    capacity: usize,
    pool: Arc<Inner>,
}

impl PooledBuffer {
    /// Returns the underlying vector, whose capacity is at least the requested size.
    pub const fn as_mut_vec(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    /// Converts the buffer into shared bytes. Any slice of them keeps the buffer alive.
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl std::ops::Deref for PooledBuffer {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl AsRef<[u8]> for PooledBuffer {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        self.pool.bytes_in_use.fetch_sub(self.capacity, Ordering::Relaxed);
        let mut bytes = std::mem::take(&mut self.bytes);
        bytes.clear();

        let class = class_of(bytes.capacity());
        // Only buffers of an exact class size are kept, so a class never returns a smaller one.
        if class >= CLASS_COUNT || bytes.capacity() != CLASS_BYTES_MIN << class {
            return;
        }

        let mut free = self.pool.classes[class].lock().unwrap_or_else(PoisonError::into_inner);
        if (free.len() + 1) * bytes.capacity() <= self.pool.class_bytes_max {
            free.push(bytes);
        }
    }
}

/// Returns the smallest size class whose buffers hold `bytes`.
const fn class_of(bytes: usize) -> usize {
    let rounded =
        if bytes <= CLASS_BYTES_MIN { CLASS_BYTES_MIN } else { bytes.next_power_of_two() };
    (rounded.trailing_zeros() - CLASS_BYTES_MIN.trailing_zeros()) as usize
}

const CLASS_BYTES_MIN: usize = 4096;
/// The largest class is 4 KiB << 15 = 128 MiB, above the default frame limit of 100 MiB.
const CLASS_COUNT: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_returns_to_pool_when_last_slice_is_dropped() {
        let pool = BufferPool::new(1 << 20);
        let mut buffer = pool.take(5000);
        assert_eq!(buffer.as_mut_vec().capacity(), 8192);
        buffer.as_mut_vec().extend_from_slice(b"abc");
        let address = buffer.as_ptr();
        let bytes = buffer.freeze();
        let slice = bytes.slice(1..);

        drop(bytes);
        assert_ne!(pool.take(8192).as_mut_vec().as_ptr(), address, "still held by a slice");

        drop(slice);
        assert_eq!(pool.take(8000).as_mut_vec().as_ptr(), address, "reused, last in first out");
    }

    #[test]
    fn size_class_retains_at_most_its_limit() {
        let pool = BufferPool::new(8192);
        drop([pool.take(4096), pool.take(4096), pool.take(4096)]);
        assert_eq!(pool.inner.classes[0].lock().map(|free| free.len()).ok(), Some(2));
    }
}

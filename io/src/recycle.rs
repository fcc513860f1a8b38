//! Memory for short-lived buffers that is reused instead of allocated.
//!
//! A response or a write is built by a state machine and dropped by the driver moments later. Like
//! an allocator's caches, the free memory belongs to the thread, so that idle connections and logs
//! hold none of it. It has no effect on any result.

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};

use crate::Chunk;

/// The size of the blocks that [`share`] copies into.
const BLOCK_BYTES: usize = 32 * 1024;
/// The most bytes that [`share`] copies, and the largest vector that is kept.
pub const SMALL_BYTES_MAX: usize = 16 * 1024;
/// The most free vectors of each type.
const FREE_MAX: usize = 256;

thread_local! {
    static BYTES: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
    static CHUNKS: RefCell<Vec<Vec<Chunk>>> = const { RefCell::new(Vec::new()) };
    /// The block that is being filled, and the previous one, whose last slices may still be in use.
    static BLOCKS: RefCell<[BytesMut; 2]> = RefCell::default();
}

/// An element type whose vectors are reused.
pub trait Element: Sized {
    /// Calls `action` with the thread's free vectors.
    fn with_free<R>(action: impl FnOnce(&mut Vec<Vec<Self>>) -> R) -> R;
}

impl Element for u8 {
    #[inline]
    fn with_free<R>(action: impl FnOnce(&mut Vec<Vec<Self>>) -> R) -> R {
        BYTES.with_borrow_mut(action)
    }
}

impl Element for Chunk {
    #[inline]
    fn with_free<R>(action: impl FnOnce(&mut Vec<Vec<Self>>) -> R) -> R {
        CHUNKS.with_borrow_mut(action)
    }
}

/// Returns an empty vector, which has the capacity of a recycled one if there is any.
#[inline]
pub fn take<T: Element>() -> Vec<T> {
    T::with_free(Vec::pop).unwrap_or_default()
}

/// Drops the elements of a vector, and keeps its memory for [`take`] if it is small.
#[inline]
pub fn put<T: Element>(mut vector: Vec<T>) {
    vector.clear();
    if (1..=SMALL_BYTES_MAX / size_of::<T>()).contains(&vector.capacity()) {
        T::with_free(|free| {
            if free.len() < FREE_MAX {
                free.push(vector);
            }
        });
    }
}

/// Converts a vector into shared bytes. A small one is copied and recycled, because `Bytes::from`
/// allocates. The result keeps a block of 32 KiB alive, so it must not be stored for long.
pub fn share(bytes: Vec<u8>) -> Bytes {
    if bytes.len() > SMALL_BYTES_MAX {
        return bytes.into();
    }

    let shared = BLOCKS.with_borrow_mut(|[block, previous]| {
        // A full block is reused if no slice of it is alive. Otherwise `reserve` reclaims the
        // previous block, or allocates if that is in use too.
        if block.capacity() < bytes.len() && !block.try_reclaim(BLOCK_BYTES) {
            std::mem::swap(block, previous);
            block.reserve(BLOCK_BYTES);
        }
        block.extend_from_slice(&bytes);
        block.split().freeze()
    });

    put(bytes);
    shared
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn blocks_are_reused_but_not_while_a_slice_is_held() {
        let held = share(vec![255; 1024]);
        let mut last = share(vec![0; 1024]);
        let mut addresses = BTreeSet::new();

        for byte in 1..=250 {
            let next = share(vec![byte; 1024]);
            assert_eq!(last, vec![byte - 1; 1024]);
            addresses.insert(next.as_ptr());
            last = next;
        }

        assert_eq!(held, vec![255; 1024]);
        // `held` keeps one block alive, and two others alternate.
        assert!(addresses.len() <= 3 * BLOCK_BYTES / 1024, "{}", addresses.len());
    }

    #[test]
    fn only_small_vectors_are_kept_and_they_come_back_empty() {
        put(vec![1_u8; 100]);
        put(vec![1_u8; SMALL_BYTES_MAX + 1]);
        let vector = take::<u8>();
        assert_eq!((vector.len(), vector.capacity()), (0, 100));
    }
}

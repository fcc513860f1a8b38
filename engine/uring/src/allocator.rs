//! An allocator that returns very large blocks to the kernel as soon as they are freed.
//!
//! mimalloc keeps freed pages for a while and copies a block to enlarge it. A thread that
//! decompresses one large batch after another would then occupy several times what it uses.

use std::alloc::{GlobalAlloc, Layout};
use std::ptr;

use rustix::mm::{MremapFlags, mremap, munmap};

use crate::sys;

/// Larger blocks are mapped. The buffers of ordinary requests and of followers' fetches are not.
const INNER_BYTES_MAX: usize = 16 << 20;
/// The alignment that every mapping has.
const PAGE_BYTES_MIN: usize = 4096;

/// Gives each very large block a mapping of its own, and passes all others to the inner allocator.
#[derive(Debug)]
pub struct MapLargeBlocks<A>(pub A);

#[inline]
const fn is_mapped(bytes: usize, alignment: usize) -> bool {
    bytes > INNER_BYTES_MAX && alignment <= PAGE_BYTES_MIN
}

#[cold]
fn map(bytes: usize) -> *mut u8 {
    null_if_failed(sys::map_anonymous(bytes))
}

fn null_if_failed(mapping: rustix::io::Result<*mut libc::c_void>) -> *mut u8 {
    mapping.unwrap_or(ptr::null_mut()).cast()
}

// SAFETY: a block's layout decides where it comes from, and callers pass that layout back. An
// anonymous mapping is zeroed and aligned to a page.
unsafe impl<A: GlobalAlloc> GlobalAlloc for MapLargeBlocks<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if is_mapped(layout.size(), layout.align()) {
            return map(layout.size());
        }
        // SAFETY: the inner allocator has the same contract.
        unsafe { self.0.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if is_mapped(layout.size(), layout.align()) {
            return map(layout.size());
        }
        // SAFETY: the inner allocator has the same contract.
        unsafe { self.0.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if is_mapped(layout.size(), layout.align()) {
            // SAFETY: the block is a whole mapping, which the caller no longer uses.
            let _leaks_on_error = unsafe { munmap(block.cast(), layout.size()) };
        } else {
            // SAFETY: the block came from the inner allocator.
            unsafe { self.0.dealloc(block, layout) };
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        if !is_mapped(layout.size().max(bytes), layout.align()) {
            // SAFETY: the block came from the inner allocator, and it stays there.
            return unsafe { self.0.realloc(block, layout, bytes) };
        }

        let kept_bytes = layout.size().min(bytes);
        if is_mapped(kept_bytes, layout.align()) {
            let flags = MremapFlags::MAYMOVE;
            // SAFETY: the block is a whole mapping. It remains valid if the call fails.
            let moved = unsafe { mremap(block.cast(), layout.size(), bytes, flags) };
            return null_if_failed(moved);
        }

        let Ok(new_layout) = Layout::from_size_align(bytes, layout.align()) else {
            return ptr::null_mut();
        };
        // SAFETY: the caller guarantees that the new size is not zero.
        let moved = unsafe { self.alloc(new_layout) };
        if !moved.is_null() {
            // SAFETY: the blocks are distinct, and both have at least `kept_bytes`.
            unsafe { ptr::copy_nonoverlapping(block, moved, kept_bytes) };
            // SAFETY: the caller gives up the old block, which has this layout.
            unsafe { self.dealloc(block, layout) };
        }
        moved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_keeps_its_content_while_it_grows_and_shrinks_across_the_threshold() {
        let allocator = MapLargeBlocks(std::alloc::System);
        let mut layout = Layout::array::<u8>(1).unwrap();
        // SAFETY: the size is not zero.
        let mut block = unsafe { allocator.alloc(layout) };
        // SAFETY: the block has one byte.
        unsafe { block.write(7) };

        for bytes in [INNER_BYTES_MAX, INNER_BYTES_MAX + 1, 40 << 20, 20 << 20, 9] {
            // SAFETY: the block has this layout.
            block = unsafe { allocator.realloc(block, layout, bytes) };
            // SAFETY: the bytes that are kept were initialized.
            let kept = unsafe { std::slice::from_raw_parts(block, layout.size().min(bytes)) };
            assert_eq!((kept.first(), kept.last()), (Some(&7), Some(&7)));

            // SAFETY: the block has this size.
            unsafe { block.write_bytes(7, bytes) };
            layout = Layout::array::<u8>(bytes).unwrap();
        }
        // SAFETY: the block has this layout.
        unsafe { allocator.dealloc(block, layout) };
    }
}

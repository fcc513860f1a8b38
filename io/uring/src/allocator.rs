//! An allocator that returns very large blocks to the kernel as soon as they are freed.
//!
//! mimalloc keeps freed pages for a while and copies a block to enlarge it. A thread that
//! decompresses one large batch after another would then occupy several times what it uses.
//!
//! mimalloc also divides freed memory into runs of up to 4 MiB for other sizes, which one live block
//! keeps resident. The listings and checkpoints of long logs would stay in memory that way. At startup
//! and after a long listing, a limited amount of medium blocks is therefore *discarded*: their pages
//! return to the kernel before mimalloc gets them back.

use std::alloc::{GlobalAlloc, Layout};
use std::ptr;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::mm::{Advice, MremapFlags, madvise, mremap, munmap};

use crate::sys;

/// Larger blocks are mapped. The buffers of ordinary requests and of followers' fetches are not.
const INNER_BYTES_MAX: usize = 16 << 20;
/// The alignment that every mapping has.
const PAGE_BYTES_MIN: usize = 4096;
/// Smaller blocks are never discarded.
const DISCARDED_BYTES_MIN: usize = 32 << 10;
/// A listing of at least this many files allows one page for each to be discarded. The later page
/// faults then cost about as much as the listing did.
const LONG_LISTING_FILES: usize = 256;
const DISCARD_CREDIT_BYTES_MAX: usize = 256 << 20;

/// The bytes that may still be discarded. The initial amount is for reading the checkpoints.
static DISCARD_CREDIT_BYTES: AtomicUsize = AtomicUsize::new(16 << 20);

/// Must be called with the length of a growing listing, for each file.
pub(crate) fn on_file_listed(file_count: usize) {
    if file_count >= LONG_LISTING_FILES
        && DISCARD_CREDIT_BYTES.load(Ordering::Relaxed) < DISCARD_CREDIT_BYTES_MAX
    {
        DISCARD_CREDIT_BYTES.fetch_add(PAGE_BYTES_MIN, Ordering::Relaxed);
    }
}

#[inline]
fn may_discard(bytes: usize) -> bool {
    bytes >= DISCARDED_BYTES_MIN && bytes <= DISCARD_CREDIT_BYTES.load(Ordering::Relaxed)
}

/// Returns the pages that lie wholly within a block to the kernel, if the credit covers it.
///
/// # Safety
///
/// The caller must own the block, and must not need its content.
unsafe fn maybe_discard(block: *mut u8, bytes: usize) {
    let spend = |credit: usize| credit.checked_sub(bytes);
    if DISCARD_CREDIT_BYTES.try_update(Ordering::Relaxed, Ordering::Relaxed, spend).is_err() {
        return;
    }

    let page_bytes = sys::page_bytes();
    let start = block.addr().next_multiple_of(page_bytes);
    let end = (block.addr() + bytes) / page_bytes * page_bytes;
    if start < end {
        // SAFETY: the range is within the block, and the call only replaces its content with zeros.
        let _stays_resident_on_error =
            unsafe { madvise(block.with_addr(start).cast(), end - start, Advice::LinuxDontNeed) };
    }
}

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

impl<A: GlobalAlloc> MapLargeBlocks<A> {
    /// Frees a block that may be mapped or discarded.
    ///
    /// # Safety
    ///
    /// The contract is that of [`GlobalAlloc::dealloc`].
    #[cold]
    #[inline(never)]
    unsafe fn dealloc_large(&self, block: *mut u8, layout: Layout) {
        if is_mapped(layout.size(), layout.align()) {
            // SAFETY: the block is a whole mapping, which the caller no longer uses.
            let _leaks_on_error = unsafe { munmap(block.cast(), layout.size()) };
            return;
        }

        // SAFETY: the caller no longer uses the block.
        unsafe { maybe_discard(block, layout.size()) };
        // SAFETY: the block came from the inner allocator.
        unsafe { self.0.dealloc(block, layout) };
    }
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
        if layout.size() >= DISCARDED_BYTES_MIN {
            // SAFETY: the function has the same contract.
            unsafe { self.dealloc_large(block, layout) };
        } else {
            // SAFETY: the block came from the inner allocator.
            unsafe { self.0.dealloc(block, layout) };
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        if !is_mapped(layout.size().max(bytes), layout.align()) && !may_discard(layout.size()) {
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
    fn discarding_clears_only_whole_pages_of_the_block_and_ends_with_the_credit() {
        let page_bytes = sys::page_bytes();
        let mut memory = vec![7_u8; 12 * page_bytes];
        let first = memory.as_ptr().align_offset(page_bytes);
        let discard = |memory: &mut [u8]| {
            memory.fill(7);
            let block = &mut memory[first + 1..first + 10 * page_bytes - 1];
            // SAFETY: the block is borrowed exclusively, and any content is valid for it.
            unsafe { maybe_discard(block.as_mut_ptr(), block.len()) };
            let is_cleared = |byte: &u8| *byte == 0;
            Some(memory.iter().position(is_cleared)?..memory.iter().rposition(is_cleared)? + 1)
        };

        (0..10_000).for_each(on_file_listed);
        assert_eq!(discard(&mut memory), Some(first + page_bytes..first + 9 * page_bytes));
        assert!((0..10_000).any(|_| discard(&mut memory).is_none()));
    }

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

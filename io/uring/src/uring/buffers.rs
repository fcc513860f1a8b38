//! Provided receive buffers. The kernel selects one when data arrives, so idle connections hold
//! none.
//!
//! The kernel's ring holds only as many buffers as recent bursts have required. The kernel uses them
//! in rotation, so each extra buffer is memory that drops out of the CPU cache between uses.

use std::io;
use std::sync::atomic::{AtomicU16, Ordering};

use bytes::{Bytes, BytesMut};
use io_uring::types::BufRingEntry;
use io_uring::{IoUring, cqueue};

use crate::counters::Counters;
use crate::receive_buffers::ReceiveBuffers;
use crate::sys::Pages;

/// One shard's provided buffers.
#[derive(Debug)]
pub(crate) struct ProvidedBuffers {
    /// The ring of `count` entries from which the kernel takes buffers.
    ring: Pages,
    count: u16,
    pool: ReceiveBuffers,
    /// The buffers that the kernel may write to, indexed by buffer ID.
    provided: Vec<Option<BytesMut>>,
    /// The unused buffer IDs.
    free: Vec<u16>,
    tail: u16,
    /// The number of buffers in the kernel's ring.
    in_ring: u16,
    /// The number of buffers to keep in the kernel's ring.
    in_ring_target: u16,
    /// The number of refills since the ring could last shrink, and the largest of them.
    refills: u16,
    refill_max: u16,
}

/// The buffer group ID. Each ring has only one group.
pub(crate) const GROUP: u16 = 0;

/// The smallest number of buffers in the kernel's ring.
const IN_RING_MIN: u16 = 4;
/// The ring shrinks if this many refills in a row have needed less than half of it.
const SHRINK_REFILLS: u16 = 256;

impl ProvidedBuffers {
    /// Registers a ring for up to `count` buffers of `buffer_bytes` each. `count` must be a power of
    /// two.
    pub(crate) fn new(io: &IoUring, count: u16, buffer_bytes: usize) -> io::Result<Self> {
        assert!(count.is_power_of_two(), "{count} buffers cannot be indexed by a mask");
        let ring = Pages::new(usize::from(count) * size_of::<BufRingEntry>())?;
        // SAFETY: `ring` is page-aligned, holds `count` entries, and is unmapped only after the
        // ring is closed: the driver drops it last.
        unsafe {
            let address = ring.address().expose_provenance() as u64;
            io.submitter().register_buf_ring_with_flags(address, count, GROUP, 0)?;
        }

        let mut buffers = Self {
            ring,
            count,
            pool: ReceiveBuffers::new(count, buffer_bytes),
            provided: vec![None; usize::from(count)],
            refills: 0,
            refill_max: 0,
            free: (0..count).rev().collect(),
            tail: 0,
            in_ring: 0,
            in_ring_target: IN_RING_MIN.min(count),
        };
        buffers.provide();
        Ok(buffers)
    }

    /// Reclaims released buffers and refills the kernel's ring.
    pub(crate) fn replenish(&mut self) {
        self.pool.reclaim();
        self.refill();
    }

    /// Refills the kernel's ring, which shrinks to twice the largest recent refill.
    #[inline]
    pub(crate) fn refill(&mut self) {
        if self.in_ring >= self.in_ring_target {
            return;
        }

        self.refill_max = self.refill_max.max(self.in_ring_target - self.in_ring);
        self.refills += 1;
        if self.refills == SHRINK_REFILLS {
            let needed = self.refill_max.saturating_mul(2).max(IN_RING_MIN);
            self.in_ring_target = self.in_ring_target.min(needed);
            self.refills = 0;
            self.refill_max = 0;
        }

        self.provide();
    }

    /// See [`ReceiveBuffers::fit`].
    pub(crate) fn fit(&mut self, share: usize) {
        self.pool.fit(share);
    }

    /// Enlarges the kernel's ring after a receive has found it empty.
    pub(crate) fn on_starved(&mut self) {
        debug_assert_eq!(usize::from(self.in_ring) + self.free.len(), usize::from(self.count));
        self.in_ring_target = (self.in_ring_target + 1).min(self.count);
    }

    /// Adds buffers to the kernel's ring until it has the target number, and publishes them.
    fn provide(&mut self) {
        let mask = self.count - 1;
        while self.in_ring < self.in_ring_target
            && let Some(index) = self.free.pop()
        {
            let position = usize::from(self.tail & mask);
            // SAFETY: `position` is below the number of entries the mapping was made for.
            let entry = unsafe { self.ring.address().cast::<BufRingEntry>().add(position) };
            // SAFETY: the entry is in this mapping, which holds zeroed integers, and only this
            // thread writes entries that it has not yet published. The fields are set individually,
            // because the last field of the first entry is the ring's tail.
            let entry = unsafe { &mut *entry };

            let spare =
                self.provided[usize::from(index)].insert(self.pool.take()).spare_capacity_mut();
            entry.set_addr(spare.as_mut_ptr().expose_provenance() as u64);
            entry.set_len(u32::try_from(spare.len()).unwrap_or(u32::MAX));
            entry.set_bid(index);
            self.tail = self.tail.wrapping_add(1);
            self.in_ring += 1;
        }

        let base = self.ring.address().cast::<BufRingEntry>();
        // SAFETY: `base` is the first entry of the registered ring, whose reserved field is the
        // tail.
        let tail = unsafe { BufRingEntry::tail(base) };
        // SAFETY: the field is an aligned u16 in this mapping, and this thread is its only writer.
        let tail = unsafe { AtomicU16::from_ptr(tail.cast_mut()) };
        // Release ordering makes the entries visible to the kernel before the new tail.
        tail.store(self.tail, Ordering::Release);
    }

    /// Returns the data of a completed receive, if there is any.
    pub(crate) fn received(&mut self, entry: &cqueue::Entry, counters: &Counters) -> Option<Bytes> {
        let index = cqueue::buffer_select(entry.flags())?;
        // A failed receive may have consumed a buffer too, which is then empty.
        let length = usize::try_from(entry.result()).unwrap_or(0);
        let buffer =
            self.provided[usize::from(index)].take().filter(|buffer| length <= buffer.capacity());
        let mut buffer = buffer.expect("the kernel fills only buffers that were provided");
        // SAFETY: the kernel has initialized `length` bytes, which is within the capacity.
        unsafe { buffer.set_len(length) };

        self.in_ring -= 1;
        self.free.push(index);
        self.pool.deliver(buffer, counters)
    }
}

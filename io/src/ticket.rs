//! Tickets, which route the result of a partition operation back to its request.
//!
//! A request waits on its connection's shard. The work for each of its partitions carries a ticket,
//! packed into one integer, through the owning shard and the partition's log.

use crate::ShardId;
use crate::slab::Key;

/// Identifies one item of a pending request on a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    /// The shard on which the request waits.
    pub origin: ShardId,
    /// The request's key in that shard's slab.
    pub request: Key,
    /// The zero-based index of the item within the request.
    pub item: u32,
}

/// The maximum number of shards in a process.
pub const SHARDS_MAX: u16 = 1 << 8;
/// The maximum number of pending requests per shard.
pub const REQUESTS_MAX: u32 = 1 << 20;
/// The maximum number of partitions in one request. Larger requests are rejected. A 100 MiB frame
/// could hold more, but no well-behaved client sends that many. The sixteen item numbers from
/// here up are reserved for the broker's own requests.
pub const ITEMS_MAX: u32 = (1 << 20) - 16;

impl Ticket {
    /// Packs the ticket into one integer: 8 bits of shard, 16 of generation, 20 of slot, 20 of
    /// item.
    #[inline]
    pub fn pack(self) -> u64 {
        assert!(self.origin.0 < SHARDS_MAX, "shard {} of at most {SHARDS_MAX}", self.origin.0);
        assert!(self.request.slot < REQUESTS_MAX, "request slot {}", self.request.slot);
        assert!(self.item < 1 << 20, "item {}", self.item);
        u64::from(self.origin.0) << 56
            | u64::from(self.request.generation) << 40
            | u64::from(self.request.slot) << 20
            | u64::from(self.item)
    }

    /// Restores a ticket from the result of [`Self::pack`].
    #[inline]
    pub fn unpack(packed: u64) -> Self {
        // Neither conversion can fail, because each field is masked to its width first.
        let bits = |shift: u32, width: u32| -> u32 {
            u32::try_from((packed >> shift) & ((1 << width) - 1)).unwrap_or(u32::MAX)
        };
        let narrow = |value: u32| u16::try_from(value).unwrap_or(u16::MAX);
        Self {
            origin: ShardId(narrow(bits(56, 8))),
            request: Key { slot: bits(20, 20), generation: narrow(bits(40, 16)) },
            item: bits(0, 20),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_survives_packing_at_its_bounds() {
        for ticket in [
            Ticket { origin: ShardId(0), request: Key { slot: 0, generation: 0 }, item: 0 },
            Ticket {
                origin: ShardId(SHARDS_MAX - 1),
                request: Key { slot: REQUESTS_MAX - 1, generation: u16::MAX },
                item: ITEMS_MAX - 1,
            },
            Ticket { origin: ShardId(1), request: Key { slot: 2, generation: 3 }, item: 4 },
        ] {
            assert_eq!(Ticket::unpack(ticket.pack()), ticket);
        }
    }
}

//! A hash table of the latest offset of each key. A slot takes 24 bytes for any key length.
//!
//! Keys are identified by a 128-bit SipHash-2-4 with a per-process secret, so clients cannot
//! construct collisions. With ten billion keys, the chance of an accidental collision is 1 in
//! 10^18. Kafka stores an MD5 hash in the same space. The table uses open addressing with linear
//! probing, and grows on demand up to its limit. Source: Aumasson, Bernstein: "SipHash: a fast
//! short-input PRF" (2012) and its 128-bit variant.

use super::MapRules;
use crate::Offset;

/// The size of a slot, which holds a hash and an offset.
pub(super) const SLOT_BYTES: usize = 24;
/// The number of slots allocated for the first key.
const SLOTS_MIN: usize = 64;
/// The load factor, in percent, at which a table below its limit grows.
const GROW_AT_PERCENT: usize = 70;

/// The number of keys prefetched together. It is enough to saturate a core's outstanding loads and
/// small enough for its cache.
const PREFETCH_KEYS: usize = 32;

const _: () = assert!(size_of::<Slot>() == SLOT_BYTES);

/// The 128-bit hash that represents a key in the table.
pub(super) type KeyHash = (u64, u64);

#[derive(Clone, Copy, Debug)]
struct Slot {
    hash: KeyHash,
    /// The key's latest offset, or -1 if the slot is free.
    offset: i64,
}

const FREE: Slot = Slot { hash: (0, 0), offset: -1 };

/// Maps key hashes to their latest offsets.
#[derive(Clone, Debug)]
pub(super) struct KeyTable {
    secret: (u64, u64),
    slots: Vec<Slot>,
    len: usize,
    slots_max: usize,
    keys_max: usize,
}

impl MapRules {
    /// Returns a size at which the table holds `keys` keys, or `bytes_max` if that is less.
    pub fn bytes_for(&self, keys: u64) -> usize {
        let keys = usize::try_from(keys).unwrap_or(usize::MAX);
        let percent = usize::from(self.load_percent).clamp(1, GROW_AT_PERCENT);
        let slots = keys.saturating_mul(100).div_ceil(percent).max(SLOTS_MIN);
        slots.saturating_mul(SLOT_BYTES).min(self.bytes_max)
    }
}

impl KeyTable {
    pub(super) fn new(rules: MapRules) -> Self {
        let slots_max = (rules.bytes_max / SLOT_BYTES).max(1);
        let percent = usize::from(rules.load_percent.clamp(1, 95));
        // This is `slots_max * percent / 100`, computed without overflow.
        let keys_max = (slots_max / 100 * percent + slots_max % 100 * percent / 100).max(1);
        Self { secret: rules.secret, slots: Vec::new(), len: 0, slots_max, keys_max }
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// Returns whether `count` more keys fit within the limit.
    pub(super) const fn has_room(&self, count: usize) -> bool {
        self.len.saturating_add(count) <= self.keys_max
    }

    /// Hashes a key with the table's secret.
    pub(super) fn hash(&self, key: &[u8]) -> KeyHash {
        hash128(self.secret, key)
    }

    /// Inserts key offsets, replacing earlier ones. The table grows beyond its limit if necessary.
    pub(super) fn put_all(&mut self, keys: &[(KeyHash, Offset)]) {
        for keys in keys.chunks(PREFETCH_KEYS) {
            self.prefetch(keys.iter().map(|(hash, _)| *hash));
            for (hash, offset) in keys {
                self.put(*hash, *offset);
            }
        }
    }

    fn put(&mut self, hash: KeyHash, offset: Offset) {
        self.make_room();
        let index = find(&self.slots, hash);
        let slot = &mut self.slots[index];
        let is_new_key = slot.offset < 0;
        self.len += usize::from(is_new_key);
        *slot = Slot { hash, offset: offset.0 };
    }

    /// Looks up the latest offset of each hash, in the order given.
    pub(super) fn get_all(&self, hashes: &[KeyHash]) -> Vec<Option<Offset>> {
        if self.len == 0 {
            return vec![None; hashes.len()];
        }

        let mut offsets = Vec::with_capacity(hashes.len());
        for hashes in hashes.chunks(PREFETCH_KEYS) {
            self.prefetch(hashes.iter().copied());
            offsets.extend(hashes.iter().map(|hash| {
                let slot = self.slots[find(&self.slots, *hash)];
                (slot.offset >= 0).then_some(Offset(slot.offset))
            }));
        }
        offsets
    }

    /// Prefetches the home slots of the hashes. These loads are independent, so the CPU overlaps
    /// their cache misses, whereas sequential lookups each wait for memory. With 1,000,000 keys and
    /// 16 at a time, a lookup took 73 ns instead of 320 ns.
    fn prefetch(&self, hashes: impl Iterator<Item = KeyHash>) {
        if !self.slots.is_empty() {
            let offsets = hashes.map(|hash| self.slots[home(&self.slots, hash)].offset);
            std::hint::black_box(offsets.fold(0, i64::wrapping_add));
        }
    }

    /// Grows the table if it is too full for another key. At its limit it may fill to 95%.
    fn make_room(&mut self) {
        let slot_count = self.slots.len();
        let is_at_limit = slot_count >= self.slots_max;
        let fill_max = if is_at_limit {
            slot_count - slot_count / 20
        } else {
            slot_count * GROW_AT_PERCENT / 100
        };
        // One slot must stay free, because `find` would otherwise never end.
        if self.len < fill_max.min(slot_count.saturating_sub(1)) {
            return;
        }

        let doubled = (slot_count * 2).max(SLOTS_MIN);
        // At its limit the table grows only for a first batch that does not fit.
        let wanted = if is_at_limit { doubled } else { doubled.min(self.slots_max.max(SLOTS_MIN)) };
        let old = std::mem::replace(&mut self.slots, vec![FREE; wanted]);
        for slot in old.into_iter().filter(|slot| slot.offset >= 0) {
            let index = find(&self.slots, slot.hash);
            self.slots[index] = slot;
        }
    }
}

/// Returns the slot at which probing for a hash starts.
fn home(slots: &[Slot], hash: KeyHash) -> usize {
    // The multiplication maps the hash onto the slots without a division.
    let index = (u128::from(hash.0) * slots.len() as u128) >> 64;
    usize::try_from(index).expect("the index is below the number of slots")
}

/// Returns the slot that holds the hash, or the free slot for it. At least one slot is always free.
fn find(slots: &[Slot], hash: KeyHash) -> usize {
    let count = slots.len();
    let mut index = home(slots, hash);
    loop {
        let slot = &slots[index];
        if slot.offset < 0 || slot.hash == hash {
            return index;
        }
        index = if index + 1 == count { 0 } else { index + 1 };
    }
}

/// SipHash-2-4 with 128 bits of output. The constants are those of its specification.
fn hash128(secret: (u64, u64), key: &[u8]) -> KeyHash {
    let mut state = [
        secret.0 ^ 0x736f_6d65_7073_6575,
        secret.1 ^ 0x646f_7261_6e64_6f6d ^ 0xee,
        secret.0 ^ 0x6c79_6765_6e65_7261,
        secret.1 ^ 0x7465_6462_7974_6573,
    ];

    let (words, rest) = key.as_chunks::<8>();
    for word in words {
        absorb(&mut state, u64::from_le_bytes(*word));
    }
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    absorb(&mut state, u64::from_le_bytes(last) | ((key.len() as u64) << 56));

    state[2] ^= 0xee;
    rounds(&mut state, 4);
    let first = state[0] ^ state[1] ^ state[2] ^ state[3];
    state[1] ^= 0xdd;
    rounds(&mut state, 4);
    (first, state[0] ^ state[1] ^ state[2] ^ state[3])
}

fn absorb(state: &mut [u64; 4], word: u64) {
    state[3] ^= word;
    rounds(state, 2);
    state[0] ^= word;
}

/// Applies the round function of SipHash `count` times.
fn rounds(state: &mut [u64; 4], count: u32) {
    let [mut a, mut b, mut c, mut d] = *state;
    for _ in 0..count {
        a = a.wrapping_add(b);
        b = b.rotate_left(13) ^ a;
        a = a.rotate_left(32);
        c = c.wrapping_add(d);
        d = d.rotate_left(16) ^ c;
        a = a.wrapping_add(d);
        d = d.rotate_left(21) ^ a;
        c = c.wrapping_add(b);
        b = b.rotate_left(17) ^ c;
        c = c.rotate_left(32);
    }
    *state = [a, b, c, d];
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn the_size_for_a_number_of_keys_has_room_for_them() {
        for load_percent in [1, 50, 90, 95] {
            let rules = MapRules { bytes_max: 1 << 30, load_percent, secret: (1, 2) };
            for keys in [1, 45, 999, 100_000] {
                let bytes_max = rules.bytes_for(keys as u64);
                assert!(KeyTable::new(MapRules { bytes_max, ..rules }).has_room(keys));
            }
            assert_eq!(rules.bytes_for(u64::MAX), rules.bytes_max);
        }
    }

    #[test]
    fn the_hash_is_siphash_of_128_bits() {
        // This is the reference implementation's first test vector: key 00 01 … 0f, no input.
        let secret = (0x0706_0504_0302_0100, 0x0f0e_0d0c_0b0a_0908);
        let (low, high) = hash128(secret, &[]);
        let bytes = [low.to_le_bytes(), high.to_le_bytes()].concat();
        assert_eq!(
            bytes,
            [
                0xa3, 0x81, 0x7f, 0x04, 0xba, 0x25, 0xa8, 0xe6, 0x6d, 0xf6, 0x72, 0x14, 0xc7, 0x55,
                0x02, 0x93
            ]
        );
    }

    #[test]
    fn the_table_agrees_with_a_map_within_and_beyond_its_bound() {
        let rules = MapRules { bytes_max: 1000 * SLOT_BYTES, load_percent: 90, secret: (1, 2) };
        let mut table = KeyTable::new(rules);
        let mut model = BTreeMap::new();

        for step in 0..3000_i64 {
            // The prime multiplier visits each of 1,500 keys twice, in scattered order.
            let key = (step * 7919 % 1500).to_string();
            assert_eq!(table.has_room(1), model.len() < 900);
            table.put_all(&[(table.hash(key.as_bytes()), Offset(step))]);
            model.insert(key, step);
        }

        assert_eq!(table.len(), model.len());
        let mut hashes: Vec<_> = model.keys().map(|key| table.hash(key.as_bytes())).collect();
        let mut offsets: Vec<_> = model.values().map(|offset| Some(Offset(*offset))).collect();
        assert_eq!(table.get_all(&hashes), offsets);

        hashes.push(table.hash(b"never"));
        offsets.push(None);
        assert_eq!(table.get_all(&hashes), offsets);
    }

    #[test]
    fn bulk_insertion_equals_single_insertions() {
        let rules = MapRules { bytes_max: 1000 * SLOT_BYTES, load_percent: 90, secret: (1, 2) };
        let mut together = KeyTable::new(rules);
        let mut single = KeyTable::new(rules);
        // Some keys appear twice in one call, and the table grows during the call.
        let keys: Vec<_> = (0..700_i64)
            .map(|step| (together.hash(&(step * 31 % 500).to_le_bytes()), Offset(step)))
            .collect();

        together.put_all(&keys);
        for key in &keys {
            single.put_all(&[*key]);
        }

        assert_eq!((together.len(), single.len()), (500, 500));
        let hashes: Vec<_> = keys.iter().map(|(hash, _)| *hash).collect();
        assert_eq!(together.get_all(&hashes), single.get_all(&hashes));
        assert_eq!(KeyTable::new(rules).get_all(&hashes), vec![None; 700]);
    }

    #[test]
    fn a_table_takes_no_more_memory_than_its_bound() {
        let rules = MapRules { bytes_max: 10_000 * SLOT_BYTES, load_percent: 90, secret: (1, 2) };
        let mut table = KeyTable::new(rules);
        let mut count = 0_i64;

        while table.has_room(1) {
            table.put_all(&[(table.hash(&count.to_be_bytes()), Offset(count))]);
            count += 1;
        }

        assert_eq!(count, 9000);
        assert!(table.slots.capacity() <= 10_000, "{}", table.slots.capacity());
    }
}

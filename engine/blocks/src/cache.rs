//! The decoded blocks of a node. All shards share them, because a partition's owner finds a batch
//! and the connection's shard sends it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

/// The id of an open file, and the original position of one of its blocks.
pub(crate) type BlockKey = (u64, u64);

/// Whether a reader has yet to reach the end of a block, and when the block was last used.
type Rank = (bool, u64);

/// A bounded cache of decoded blocks.
#[derive(Debug)]
pub struct BlockCache {
    cached_bytes_max: usize,
    lent_bytes_max: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    blocks: BTreeMap<BlockKey, (Bytes, Rank)>,
    by_rank: BTreeMap<Rank, BlockKey>,
    uses: u64,
    cached_bytes: usize,
    /// The part of `cached_bytes` that has been read to its end.
    finished_bytes: usize,
    /// The number of [`CacheShare`]s.
    shares: usize,
    lent_bytes: usize,
}

impl State {
    /// Takes a block out, and returns it with whether it has a reader.
    fn remove(&mut self, key: BlockKey) -> Option<(Bytes, bool)> {
        let (block, rank @ (has_reader, _)) = self.blocks.remove(&key)?;
        self.by_rank.remove(&rank);
        self.cached_bytes -= block.len();
        if !has_reader {
            self.finished_bytes -= block.len();
        }
        Some((block, has_reader))
    }

    fn add(&mut self, key: BlockKey, block: Bytes, has_reader: bool) {
        self.uses += 1;
        self.cached_bytes += block.len();
        if !has_reader {
            self.finished_bytes += block.len();
        }
        self.by_rank.insert((has_reader, self.uses), key);
        self.blocks.insert(key, (block, (has_reader, self.uses)));
    }

    /// Returns the block to evict. Finished blocks go first, but the latest keep a quarter of the
    /// cache: a fetch finds its batch by starting from an index entry before it.
    fn victim(&self) -> Option<BlockKey> {
        let oldest =
            |has_reader| self.by_rank.range((has_reader, 0)..=(has_reader, u64::MAX)).next();
        let takes_unfinished = self.finished_bytes <= self.cached_bytes / 4;
        oldest(takes_unfinished).or_else(|| oldest(!takes_unfinished)).map(|(_, key)| *key)
    }
}

/// One connection's equal part of the cache, until it is dropped.
#[derive(Debug)]
pub struct CacheShare(Arc<BlockCache>);

impl CacheShare {
    /// Returns how many decoded bytes the connection can rely on between its fetches.
    pub fn bytes(&self) -> usize {
        self.0.cached_bytes_max / 4 * 3 / self.0.lock().shares
    }
}

impl Drop for CacheShare {
    fn drop(&mut self) {
        self.0.lock().shares -= 1;
    }
}

impl BlockCache {
    /// Creates a cache. A quarter of `bytes_max` is for blocks that sends keep after their eviction.
    pub fn new(bytes_max: usize) -> Self {
        let lent_bytes_max = bytes_max / 4;
        Self {
            cached_bytes_max: bytes_max - lent_bytes_max,
            lent_bytes_max,
            state: Mutex::default(),
        }
    }

    /// Registers a connection that replays compressed segments.
    pub fn share(self: &Arc<Self>) -> CacheShare {
        self.lock().shares += 1;
        CacheShare(Arc::clone(self))
    }

    /// Returns a cached block. `has_reader` means that the caller stops within it, and will return.
    pub(crate) fn get(&self, key: BlockKey, has_reader: bool) -> Option<Bytes> {
        let mut state = self.lock();
        let (block, had_reader) = state.remove(key)?;
        state.add(key, block.clone(), has_reader && had_reader);
        Some(block)
    }

    pub(crate) fn insert(&self, key: BlockKey, block: Bytes) {
        let mut state = self.lock();
        state.remove(key);
        while state.cached_bytes + block.len() > self.cached_bytes_max
            && let Some(evicted) = state.victim()
        {
            state.remove(evicted);
        }
        state.add(key, block, true);
    }

    /// Frees the blocks of a file that has been closed.
    pub(crate) fn remove_file(&self, file_id: u64) {
        let mut state = self.lock();
        while let Some((&key, _)) = state.blocks.range((file_id, 0)..=(file_id, u64::MAX)).next() {
            state.remove(key);
        }
    }

    /// Shares a range of a block with a client, unless slow clients already hold too many blocks.
    pub(crate) fn lend(self: &Arc<Self>, block: &Bytes, range: Range<usize>) -> Option<Bytes> {
        let mut state = self.lock();
        if state.lent_bytes + block.len() > self.lent_bytes_max {
            return None;
        }
        state.lent_bytes += block.len();
        drop(state);

        let loan = Loan { block: block.clone(), cache: Arc::clone(self) };
        Some(Bytes::from_owner(loan).slice(range))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Loan {
    block: Bytes,
    cache: Arc<BlockCache>,
}

impl AsRef<[u8]> for Loan {
    fn as_ref(&self) -> &[u8] {
        &self.block
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.cache.lock().lent_bytes -= self.block.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: Bytes = Bytes::from_static(&[0; 100]);

    #[test]
    fn a_block_that_was_read_to_its_end_is_evicted_first() {
        let cache = BlockCache::new(400);
        for position in 0..3 {
            cache.insert((1, position), BLOCK);
        }
        cache.get((1, 2), false);
        cache.insert((2, 0), BLOCK);
        assert!(cache.lock().blocks.keys().eq(&[(1, 0), (1, 1), (2, 0)]));

        cache.remove_file(1);
        assert_eq!(cache.lock().cached_bytes, 100);
    }

    #[test]
    fn a_loan_counts_its_whole_block_until_it_is_dropped() {
        let cache = Arc::new(BlockCache::new(400));
        let loan = cache.lend(&BLOCK, 0..1).unwrap();
        assert_eq!(cache.lend(&BLOCK, 0..1), None);

        drop(loan);
        assert!(cache.lend(&BLOCK, 0..1).is_some());
    }
}

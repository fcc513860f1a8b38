//! What the shards share for compressed segments.

use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use millrace_blocks::BlockCache;

use crate::shared::memory::Memory;

#[derive(Debug, Default)]
pub(crate) struct SharedCompression {
    cache: OnceLock<Arc<BlockCache>>,
    marking: Mutex<Weak<()>>,
}

impl SharedCompression {
    pub(crate) fn cache(&self, memory: &Memory) -> Arc<BlockCache> {
        let create = || Arc::new(BlockCache::new(memory.decoded_block_bytes()));
        Arc::clone(self.cache.get_or_init(create))
    }

    /// Lets one shard at a time rewrite a `meta.properties`, until it drops the result.
    pub(crate) fn try_begin_marking(&self) -> Option<Arc<()>> {
        let mut holder = self.marking.lock().unwrap_or_else(PoisonError::into_inner);
        if holder.strong_count() > 0 {
            return None;
        }

        let permit = Arc::new(());
        *holder = Arc::downgrade(&permit);
        Some(permit)
    }
}

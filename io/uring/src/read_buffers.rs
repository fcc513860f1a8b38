//! The buffers into which a driver reads files.

use millrace_io::{BufferPool, PooledBuffer};

/// A driver's own pool for small reads, and the node's pool for large ones. Only those take a lock
/// of the node, and the memory that they keep is not divided among the shards.
#[derive(Clone, Debug)]
pub(crate) struct ReadBuffers {
    own: BufferPool,
    /// The largest read that uses `own`.
    own_bytes_max: usize,
    node: BufferPool,
}

impl ReadBuffers {
    /// Creates the buffers of one of `shards` drivers. `node` retains `class_bytes` in each class.
    pub(crate) fn new(node: &BufferPool, class_bytes: usize, shards: u16) -> Self {
        let own_class_bytes = class_bytes / usize::from(shards);
        let own = if shards == 1 { node.clone() } else { BufferPool::new(own_class_bytes) };
        // A buffer is up to twice as large as its read, and must fit in its class.
        Self { own, own_bytes_max: own_class_bytes / 2, node: node.clone() }
    }

    #[inline]
    pub(crate) fn take(&self, bytes: usize) -> PooledBuffer {
        let pool = if bytes <= self.own_bytes_max { &self.own } else { &self.node };
        pool.take(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::{BufferPool, ReadBuffers};

    #[test]
    fn only_large_reads_use_the_pool_of_the_node() {
        let node = BufferPool::new(16 << 20);
        let buffers = ReadBuffers::new(&node, 16 << 20, 64);

        let _small = buffers.take(128 << 10);
        assert_eq!(node.bytes_in_use(), 0);

        let _large = buffers.take(1 << 20);
        assert_eq!(node.bytes_in_use(), 1 << 20);
    }
}

//! Chooses who compresses a merged batch: this shard, an idle shard, or the worker thread.

use std::sync::Arc;

use millrace_engine::compression::Level;
use millrace_engine::merge::MergedBatch;
use millrace_engine::{CompressionError, ValidatedBatch};
use millrace_io::slab::Key;
use millrace_io::{Op, ShardId, Work};

use super::MergeMessage;
use crate::context::{Context, TokenOwner};
use crate::network::TURN_NS;
use crate::replicas::ReplicaMessage;
use crate::replicas::shard_balancer::Balancer;

/// The longest compression on a shard's thread. It covers a full batch at the default levels.
const SHARD_NS_MAX: usize = TURN_NS * 3 / 2;
/// The most batches of one shard that wait for the worker thread.
const OFFLOADED_MAX: u32 = 16;

pub(super) type Compressed = Result<ValidatedBatch, CompressionError>;

#[derive(Debug)]
pub(super) struct Compressor {
    balancer: Balancer,
    offloaded: u32,
    next_seq: u32,
}

impl Compressor {
    pub(super) fn new(cx: &Context) -> Self {
        let balancer =
            Balancer::new(cx.id, cx.setup.shards, Arc::clone(&cx.setup.shared.shard_loads));
        Self { balancer, offloaded: 0, next_seq: 0 }
    }

    /// Passes the batch to another thread, if that is worthwhile. Returns whether it did.
    pub(super) fn try_offload(
        &mut self,
        cx: &mut Context,
        key: Key,
        batch: &Arc<MergedBatch>,
    ) -> bool {
        let cost_ns = batch.build_ns(batch.level());
        if cost_ns > SHARD_NS_MAX {
            return self.try_worker(cx, key, batch);
        }

        let cost_ns = cost_ns as u64;
        let Some(shard) = self.balancer.choose_if_busy(cx.now.mono, cost_ns) else { return false };
        if cx.health.is_shard_stalled(shard) {
            return false;
        }

        self.balancer.on_sent(shard, cost_ns);
        let request = MergeMessage::Compress { origin: cx.id, key, batch: Arc::clone(batch) };
        cx.send(shard, ReplicaMessage::Merge(request));
        true
    }

    fn try_worker(&mut self, cx: &mut Context, key: Key, batch: &Arc<MergedBatch>) -> bool {
        if self.offloaded == OFFLOADED_MAX {
            return false;
        }

        self.offloaded += 1;
        self.next_seq = self.next_seq.wrapping_add(1);
        let work = Work::new((key, Arc::clone(batch)), |(key, batch)| {
            let result = batch.build(batch.level());
            Finished { key, batch, result }
        });
        cx.ops.push(Op::ComputeOffloaded { token: TokenOwner::Merging.token(self.next_seq), work });
        true
    }

    pub(super) const fn on_worker_returned(&mut self) {
        self.offloaded -= 1;
    }

    pub(super) fn on_shard_returned(&mut self, shard: ShardId, batch: &MergedBatch) {
        self.balancer.on_returned(shard, batch.build_ns(batch.level()) as u64);
    }
}

/// The result of another thread.
#[derive(Debug)]
pub(crate) struct Finished {
    pub(super) key: Key,
    pub(super) batch: Arc<MergedBatch>,
    pub(super) result: Compressed,
}

/// Compresses on this shard. A level that would take too long is replaced by the default.
pub(super) fn compress_here(cx: &mut Context, batch: &MergedBatch) -> Compressed {
    let level: Level =
        if batch.build_ns(batch.level()) > SHARD_NS_MAX { None } else { batch.level() };
    cx.work_ns += batch.build_ns(level);
    batch.build(level)
}

//! A leader that must not write to the store. It still serves the records that are there.

use millrace_engine::{DeletionCause, Log};
use millrace_io::Op;

use super::{Partition, RELOAD_MS};
use crate::Result;
use crate::access::Access;
use crate::control::Control;
use crate::service::Env;

impl Partition {
    /// Starts the leader's next task, which is a refill or a read of the manifest.
    pub(super) fn lead_without_writing<M>(
        &mut self,
        env: &mut Env,
        control: &Control,
        log: &mut Log,
        ops: &mut Vec<Op<M>>,
    ) -> Result<()> {
        let prefix = self.assignment.prefix;
        env.end_upload(prefix.partition);

        // The cluster that owns the store applies its retention meanwhile.
        if let Some(manifest) = &self.manifest
            && control.access() == Access::Rehearsal
        {
            let start = manifest.start.min(log.local_start_offset());
            if start > log.log_start_offset() {
                let _ = log.delete_records(env.now, start, DeletionCause::Store, ops);
            }
        }

        // New records would otherwise take the uploaded offsets, and replace them in the store once
        // the cluster may write. A refill only reads.
        if let Some(manifest) = self.manifest.clone()
            && manifest.leader_epoch < self.assignment.epoch
            && self.is_skipping(env.now.mono)
            && self.needs_refill(log)
        {
            return self.advance_refill(env, log, manifest);
        }

        let due = self.loaded_at.map_or(env.now.mono, |at| at.plus_ms(RELOAD_MS));
        let is_needed = prefix.tier.is_some() || self.is_skipping(env.now.mono);
        let is_loaded = self.manifest.is_some() && !self.is_outdated;
        if !is_needed || is_loaded {
            self.failures = 0;
        } else if due <= env.now.mono {
            self.load(env, control);
        } else {
            env.visit_at(due, prefix.partition);
        }
        Ok(())
    }
}

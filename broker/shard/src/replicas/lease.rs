//! Lets `acks=1` wait for the ISR while this node has no lease (`metadata/lease.rs`).

use millrace_io::{Mono, ShardId};
use millrace_replication::BrokerId;

use crate::context::{Acks, Context, PartitionId};
use crate::replicas::leading::Role;
use crate::replicas::{ReplicaNotice, Replicas, Timer};

/// How often shard 0 learns that the lease is still used, in ms.
const NOTICE_MS: u64 = 60_000;
/// The interval at which a shard checks whether it can release the lease, in ms.
const RELEASE_CHECK_MS: u64 = 5;

/// One shard's part of the lease.
#[derive(Debug, Default)]
pub(super) struct LeaseUse {
    /// When the next use is reported. It is 0 before the first one.
    notice_at: Mono,
    /// Whether some appends may wait for the lease.
    has_waiting: bool,
    /// The number of the current revocation.
    revocation: Option<u64>,
    /// The log end offsets at that time, as far as a member of the ISR has not reached them.
    unreplicated: Vec<(PartitionId, i64)>,
    /// Those members, as shard 0 last learned them.
    reported: Option<Vec<BrokerId>>,
    check_at: Option<Mono>,
}

impl LeaseUse {
    /// Returns what an `acks=1` append to a replicated partition waits for.
    #[inline]
    pub(super) fn admit(&mut self, cx: &mut Context) -> Acks {
        if self.notice_at <= cx.now.mono {
            self.notice_at = cx.now.mono.plus_ms(NOTICE_MS);
            cx.send(ShardId(0), ReplicaNotice::LeaseUsed);
        }

        if cx.health.holds_lease(cx.now.mono) {
            return Acks::Leader;
        }
        self.has_waiting = true;
        Acks::Unleased
    }
}

impl Replicas {
    /// Takes a new lease, and responds to the appends that have waited only because there was none.
    pub(crate) fn on_lease_granted(&mut self, cx: &mut Context, until: Option<Mono>) {
        cx.health.lease_until = until;
        self.lease.revocation = None;
        if !cx.health.holds_lease(cx.now.mono) || !std::mem::take(&mut self.lease.has_waiting) {
            return;
        }

        let ids: Vec<PartitionId> = self.partitions.iter().map(|partition| partition.id).collect();
        for id in ids {
            let partition = self.partitions.get_mut(id);
            let replica = partition.and_then(|partition| partition.replica.as_mut());
            if let Some(replica) = replica.filter(|replica| replica.is_leading()) {
                replica.release_unleased(cx);
            }
        }
    }

    /// Stops acknowledging early, and waits until the ISRs have all that was appended before.
    pub(crate) fn on_lease_revoked(&mut self, cx: &mut Context, revocation: u64) {
        cx.health.lease_until = Some(Mono(0));
        self.lease.revocation = Some(revocation);
        self.lease.reported = None;

        if self.lease.notice_at > Mono(0) {
            let ends = self
                .partitions
                .iter()
                .map(|partition| (partition.id, partition.log.log_end_offset().0));
            self.lease.unreplicated = ends.collect();
        }
        for (id, end) in &self.lease.unreplicated {
            let partition = self.partitions.get_mut(*id);
            let replica = partition.and_then(|partition| partition.replica.as_mut());
            if let Some(Role::Leading(leading)) = replica.map(|replica| &mut replica.role) {
                leading.on_lease_revoked(*end);
            }
        }
        self.check_release(cx);
    }

    /// Reports to shard 0 which followers would lose acknowledged records if they were elected.
    fn check_release(&mut self, cx: &mut Context) {
        let lease = &mut self.lease;
        let Some(revocation) = lease.revocation else { return };

        let mut lagging = Vec::new();
        lease.unreplicated.retain(|(id, end)| {
            let Some(partition) = self.partitions.get(*id) else { return false };
            // A failed write takes the end back.
            let end = partition.log.log_end_offset().0.min(*end);
            let role = partition.replica.as_ref().map(|replica| &replica.role);
            let Some(Role::Leading(leading)) = role else { return false };

            let count = lagging.len();
            lagging.extend(leading.members_behind(end));
            lagging.len() > count
        });
        lagging.sort_unstable();
        lagging.dedup();

        let check_at = (!lagging.is_empty()).then(|| cx.now.mono.plus_ms(RELEASE_CHECK_MS));
        if lease.reported.as_ref() != Some(&lagging) {
            lease.reported = Some(lagging.clone());
            cx.send(ShardId(0), ReplicaNotice::LeaseReleased(revocation, lagging));
        }
        self.deadlines.reset(&mut lease.check_at, check_at, Timer::Lease);
    }

    pub(super) fn on_lease_due(&mut self, cx: &mut Context) {
        self.lease.check_at = None;
        self.check_release(cx);
    }
}

//! Keeps the lease under which this node acknowledges `acks=1` before its followers have the records.
//!
//! Each heartbeat response grants or revokes it (`millrace_replication::controller::Leases`). It expires before
//! the controller could fence the node, so a node that was paused or is cut off has none. A node that uses it sends
//! a heartbeat after each metadata change, which is how the controller reaches it.

use std::collections::BTreeMap;

use millrace_io::{Mono, ShardId};
use millrace_logging::target;
use millrace_replication::BrokerId;
use millrace_replication::controller::LeaseState;
use tracing::{info, warn};

use crate::metadata::registration::heartbeat_ms;
use crate::metadata::{MetadataMut, MetadataNotice};

/// A heartbeat is overdue this long after its interval, in ms. The lease ends then.
pub(super) const OVERDUE_MS: u64 = 1_000;
/// The longest heartbeat interval while the lease is used. It limits what a node that is cut off can lose.
const HEARTBEAT_MS_MAX: u64 = 500;
/// The lease counts as used for this long after a shard has reported a use.
const USED_MS: u64 = 300_000;

/// The lease as shard 0 knows it.
#[derive(Debug, Default)]
pub(super) struct Lease {
    used_until: Mono,
    /// This is set from a revocation until the next grant. It has the followers that lack acknowledged
    /// records, for each shard that has confirmed the revocation.
    revocation: Option<BTreeMap<ShardId, Vec<BrokerId>>>,
    revocations: u64,
    /// The state and the metadata offset in the last heartbeat, and the end of the lease that it can get.
    sent: (LeaseState, i64),
    requested_until: Mono,
    /// When the log reports that the lease has expired, unless the controller responds before.
    expires_at: Option<Mono>,
    has_expired: bool,
}

impl MetadataMut<'_> {
    fn lease_state(&self) -> LeaseState {
        match &self.state.lease.revocation {
            _ if !self.is_lease_used() => LeaseState::Unused,
            Some(lagging) if lagging.len() == usize::from(self.cx.setup.shards) => {
                LeaseState::Released(lagging.values().flatten().copied().collect())
            }
            Some(_) | None => LeaseState::Held,
        }
    }

    fn is_lease_used(&self) -> bool {
        self.cx.now.mono < self.state.lease.used_until
    }

    /// Returns the interval between two regular heartbeats, in ms.
    pub(super) fn heartbeat_interval_ms(&self) -> u64 {
        let regular_ms = heartbeat_ms(self.cx);
        if self.is_lease_used() { regular_ms.min(HEARTBEAT_MS_MAX) } else { regular_ms }
    }

    /// Returns the state to report in a heartbeat that is sent now, after the metadata up to `applied`.
    pub(super) fn request_lease(&mut self, applied: i64) -> LeaseState {
        let now = self.cx.now.mono;
        let state = self.lease_state();
        self.state.lease.sent = (state.clone(), applied);
        self.state.lease.requested_until = now.plus_ms(self.heartbeat_interval_ms() + OVERDUE_MS);
        state
    }

    /// Handles the controller's decision on the last request.
    pub(super) fn on_lease_decided(&mut self, is_granted: bool) {
        let lease = &mut self.state.lease;
        lease.expires_at = Some(lease.requested_until);
        if !is_granted {
            return self.revoke_lease();
        }

        if std::mem::take(&mut lease.has_expired) {
            info!(target: target::REPLICATION, event = "lease_renewed", "acks=1 no longer waits for the ISR");
        }
        let until = self.state.member.is_some().then_some(lease.requested_until);
        if lease.revocation.take().is_some() || until.is_some() {
            self.cx.send_all(|| MetadataNotice::LeaseGranted(until));
        }
    }

    /// Makes `acks=1` wait for the ISR, because another broker may soon lead.
    pub(super) fn revoke_lease(&mut self) {
        let lease = &mut self.state.lease;
        if lease.revocation.is_none() {
            lease.revocation = Some(BTreeMap::new());
            lease.revocations += 1;
            self.cx.send_all(|| MetadataNotice::LeaseRevoked(lease.revocations));
        }
    }

    /// Logs once that a used lease has ended without the controller's request.
    pub(super) fn log_lease_expiry(&mut self) {
        let now = self.cx.now.mono;
        let lease = &mut self.state.lease;
        let is_due = lease.expires_at.is_some_and(|time| time <= now) && now < lease.used_until;
        if is_due && !std::mem::replace(&mut lease.has_expired, true) {
            warn!(
                target: target::REPLICATION,
                event = "lease_expired",
                "this node has had no contact with the controller and may have been replaced as a \
                 leader, so acks=1 waits for the ISR"
            );
        }
    }

    pub(crate) fn on_lease_used(&mut self) {
        self.state.lease.used_until = self.cx.now.mono.plus_ms(USED_MS);
        self.report_lease();
    }

    /// Records which members of a shard's ISRs still lack acknowledged records.
    pub(crate) fn on_lease_released(
        &mut self,
        shard: ShardId,
        number: u64,
        lagging: Vec<BrokerId>,
    ) {
        let lease = &mut self.state.lease;
        if number == lease.revocations
            && let Some(revocation) = &mut lease.revocation
        {
            revocation.insert(shard, lagging);
            self.report_lease();
        }
    }

    /// Reports a used lease at once if its state or the metadata has changed since the last heartbeat.
    pub(super) fn report_lease(&mut self) {
        let state = self.lease_state();
        let applied = self.state.member.as_ref().map(|member| member.applied);
        match applied {
            _ if state == LeaseState::Unused => {}
            Some(applied)
                if state == self.state.lease.sent.0 && applied == self.state.lease.sent.1 => {}
            Some(_) => self.schedule_heartbeat(0),
            None => self.watch_sessions(),
        }
    }
}

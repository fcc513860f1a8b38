//! The security lines of the log: rejected connections, failed logins, denied operations and changes
//! of access. The audit log of all administrative changes, which has no limit, is in `api/audit.rs`.
//!
//! Each shard logs a limited number of lines per second and then reports how many it suppressed, so
//! that password guessing or a retrying client cannot fill the disk. Denials and changes have
//! separate limits; otherwise a flood of denials could hide a change.

use millrace_io::Mono;
use millrace_io::slab::Key;
use millrace_logging::target;
use tracing::info;

use crate::network::Network;

/// The most lines of each kind that a shard logs per second.
const LINES_MAX: u32 = 10;

/// The kind of an audit line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AuditKind {
    /// A connection, login or operation was denied.
    Refusal,
    /// ACLs or credentials were changed.
    Change,
}

/// The rate limiter for audit lines.
#[derive(Debug, Default)]
pub(super) struct Audit {
    refusals: Lines,
    changes: Lines,
}

#[derive(Debug, Default)]
struct Lines {
    second: u64,
    reported: u32,
    omitted: u64,
}

impl Audit {
    /// Returns `None` if a line must be omitted. Otherwise returns the line's `omitted` field: the
    /// number of lines of its kind that were omitted before it, if there were any.
    #[expect(clippy::option_option, reason = "the inner value is an optional field of the event")]
    pub(super) fn admit(&mut self, now: Mono, kind: AuditKind) -> Option<Option<u64>> {
        let lines = match kind {
            AuditKind::Refusal => &mut self.refusals,
            AuditKind::Change => &mut self.changes,
        };

        let second = now.0 / 1_000_000_000;
        if second != lines.second {
            lines.second = second;
            lines.reported = 0;
        }

        if lines.reported == LINES_MAX {
            lines.omitted += 1;
            return None;
        }

        lines.reported += 1;
        let omitted = std::mem::take(&mut lines.omitted);
        Some((omitted > 0).then_some(omitted))
    }
}

impl Network {
    /// Logs a change of ACLs or credentials with the principal that made it.
    pub(crate) fn audit_change(&mut self, now: Mono, client: Key, action: &str) {
        let Some(client) = self.clients.get(client) else { return };
        if let Some(omitted) = self.audit.admit(now, AuditKind::Change) {
            info!(
                target: target::AUTHORIZER,
                omitted,
                "{} from {} {action}",
                client.principal,
                client.peer.ip()
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_limits_lines_per_second_and_reports_the_omitted_count() {
        let mut audit = Audit::default();
        let mut admit = |now, kind| audit.admit(Mono(now), kind);

        let reported = (0..50).filter(|_| admit(1, AuditKind::Refusal).is_some()).count();
        assert_eq!(reported, LINES_MAX as usize);
        assert_eq!(admit(1, AuditKind::Change), Some(None), "refusals hide no change");
        assert_eq!(admit(2_000_000_000, AuditKind::Refusal), Some(Some(40)));
        assert_eq!(admit(2_000_000_000, AuditKind::Refusal), Some(None));
    }
}

//! The audit log: rejected connections, failed logins, denied operations and security changes.
//!
//! Each shard logs a limited number of lines per second and then reports how many it suppressed, so
//! that password guessing or a retrying client cannot fill the disk. Denials and changes have
//! separate limits; otherwise a flood of denials could hide a change.

use millrace_io::Mono;
use millrace_io::slab::Key;

use crate::shard::context::Context;
use crate::shard::network::Network;

/// The most lines of each kind that a shard logs per second.
const LINES_MAX: u32 = 10;

/// The kind of an audit line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audited {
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
    left_out: u64,
}

impl Audit {
    /// Returns `None` if the line must be suppressed. Otherwise returns the number of lines of its
    /// kind that were suppressed before it.
    fn admit(&mut self, now: Mono, what: Audited) -> Option<u64> {
        let lines = match what {
            Audited::Refusal => &mut self.refusals,
            Audited::Change => &mut self.changes,
        };
        let second = now.0 / 1_000_000_000;
        if second != lines.second {
            (lines.second, lines.reported) = (second, 0);
        }
        if lines.reported == LINES_MAX {
            lines.left_out += 1;
            return None;
        }
        lines.reported += 1;
        Some(std::mem::take(&mut lines.left_out))
    }
}

impl Network {
    /// Logs a change of ACLs or credentials with the principal that made it.
    pub(crate) fn audit_change(&mut self, cx: &mut Context, now: Mono, client: Key, did: &str) {
        let Some(client) = self.clients.get(client) else { return };
        let line = format!("{} from {} {did}", client.principal, client.peer.ip());
        self.audit(cx, now, Audited::Change, line);
    }

    /// Logs an audit line, subject to the rate limit.
    pub(super) fn audit(&mut self, cx: &mut Context, now: Mono, what: Audited, line: String) {
        match self.audit.admit(now, what) {
            None => {}
            Some(0) => cx.note(line),
            Some(left_out) => cx.note(format!("{line} ({left_out} lines like it were left out)")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_has_so_many_lines_and_the_next_tells_how_many_it_had_not() {
        let mut audit = Audit::default();
        let mut admit = |now, what| audit.admit(Mono(now), what);
        let reported = (0..50).filter(|_| admit(1, Audited::Refusal).is_some()).count();
        assert_eq!(reported, LINES_MAX as usize);
        assert_eq!(admit(1, Audited::Change), Some(0), "refusals hide no change");
        assert_eq!(admit(2_000_000_000, Audited::Refusal), Some(40));
        assert_eq!(admit(2_000_000_000, Audited::Refusal), Some(0));
    }
}

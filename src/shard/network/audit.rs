//! What the log tells of connections, logins and rights: who was refused, and who changed what.
//!
//! Somebody who tries passwords, or a client that is refused and tries again, must not fill the disk:
//! a shard tells so many lines a second, and then how many it left out. Refusals and changes have their own
//! lines, or whoever is refused often enough could hide what was changed.

use millrace_io::Mono;
use millrace_io::slab::Key;

use crate::shard::context::Context;
use crate::shard::network::Network;

/// Lines of either kind that a shard tells in a second.
const LINES_MAX: u32 = 10;

/// What a line tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audited {
    /// Somebody was not let in, or may not do what was asked for.
    Refusal,
    /// Somebody has other rights or credentials now.
    Change,
}

/// How much was told of late.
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
    /// Whether a line may be told now; and how many of its kind were left out before it, if any.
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
    /// Tells who has changed what somebody may do, or how somebody logs in.
    pub(crate) fn audit_change(&mut self, cx: &mut Context, now: Mono, client: Key, did: &str) {
        let Some(client) = self.clients.get(client) else { return };
        let line = format!("{} from {} {did}", client.principal, client.peer.ip());
        self.audit(cx, now, Audited::Change, line);
    }

    /// Tells something about connections, logins and rights, unless there is too much of it.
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

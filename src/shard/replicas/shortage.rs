//! Handles a shortage of file descriptors or memory by logging it and closing idle files.
//!
//! Logs and listeners retry on their own. Closing the files that logs keep open only as a cache
//! makes the retry more likely to succeed.

use millrace_engine::Shedding;
use millrace_io::{IoError, Mono};
use tracing::warn;

use crate::logging::target;
use crate::shard::context::Context;
use crate::shard::replicas::Replicas;

/// The minimum interval between log lines.
const REPORT_MS: u64 = 60_000;
/// The minimum interval between rounds of closing idle files.
const SHED_MS: u64 = 1_000;
/// The errno values for the per-process and the system-wide limit on open files.
pub(super) const EMFILE: i32 = 24;
const ENFILE: i32 = 23;

#[derive(Debug, Default)]
pub(super) struct Shortage {
    /// The latest unhandled shortage: the operation that failed, and its errno.
    seen: Option<(String, i32)>,
    reported_at: Option<Mono>,
    shed_at: Option<Mono>,
}

/// Whether `every_ms` has passed since `last`.
fn is_due(last: Option<Mono>, now: Mono, every_ms: u64) -> bool {
    last.is_none_or(|last| now >= last.plus_ms(every_ms))
}

impl Replicas {
    /// Records that a log had to defer an operation.
    pub(super) fn on_log_exhausted(
        &mut self,
        cx: &Context,
        slot: u32,
        what: &'static str,
        error: IoError,
    ) {
        self.note_shortage(cx, format!("{}: {what}", self.partitions.name(slot)), error.errno);
    }

    /// Records that the driver has paused accepting connections. The event loop calls this.
    pub(crate) fn on_accept_paused(&mut self, cx: &Context) {
        self.note_shortage(cx, "a connection".to_owned(), EMFILE);
    }

    pub(crate) fn note_shortage(&mut self, cx: &Context, who: String, errno: i32) {
        cx.counters.exhausted.add(1);
        self.shortage.seen = Some((who, errno));
    }

    /// Logs a recorded shortage and closes idle files, each at a limited rate.
    pub(super) fn relieve_shortage(&mut self, cx: &mut Context) {
        let Some((who, errno)) = self.shortage.seen.take() else { return };
        let now = cx.now.mono;
        if is_due(self.shortage.reported_at, now, REPORT_MS) {
            self.shortage.reported_at = Some(now);
            let why = if matches!(errno, EMFILE | ENFILE) {
                "the limit on open files is reached; raise LimitNOFILE (ulimit -n)"
            } else {
                "the system is out of memory"
            };
            warn!(
                target: target::SERVER,
                errno,
                "{who} is delayed and retried every second: {why}"
            );
        }
        if is_due(self.shortage.shed_at, now, SHED_MS) {
            self.shortage.shed_at = Some(now);
            let slots: Vec<u32> = self.partitions.iter_slots().map(|(slot, _)| slot).collect();
            self.partitions.shed_files(cx.now, slots, Shedding::Idle);
        }
    }
}

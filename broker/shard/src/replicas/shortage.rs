//! Handles a shortage of file descriptors or memory by logging it and closing idle files.
//!
//! Logs and listeners retry on their own. Closing the files that logs keep open only as a cache
//! makes the retry more likely to succeed.

use millrace_engine::Shedding;
use millrace_io::Mono;
use millrace_logging::target;
use tracing::warn;

use crate::context::Context;
use crate::replicas::partitions::Partitions;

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

impl Shortage {
    /// Records that `operation` had to be deferred.
    pub(super) fn record(&mut self, cx: &Context, operation: String, errno: i32) {
        cx.counters.exhausted.add(1);
        self.seen = Some((operation, errno));
    }

    /// Logs a recorded shortage and closes idle files, each at a limited rate.
    pub(super) fn relieve(&mut self, cx: &Context, partitions: &mut Partitions) {
        let Some((operation, errno)) = self.seen.take() else { return };
        let now = cx.now.mono;

        if is_due(self.reported_at, now, REPORT_MS) {
            self.reported_at = Some(now);
            let cause = if matches!(errno, EMFILE | ENFILE) {
                "the limit on open files is reached; raise LimitNOFILE (ulimit -n)"
            } else {
                "the system is out of memory"
            };
            warn!(
                target: target::SERVER,
                errno,
                "{operation} is delayed and retried every second: {cause}"
            );
        }

        if is_due(self.shed_at, now, SHED_MS) {
            self.shed_at = Some(now);
            let slots: Vec<u32> = partitions.iter_slots().map(|(slot, _)| slot).collect();
            partitions.shed_files(cx.now, slots, Shedding::Idle);
        }
    }
}

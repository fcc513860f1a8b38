//! Completes the result of a run with its origin, its integrity check and its verdicts.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::found::{Found, Integrity};
use super::host::Host;
use super::ledger::{Readings, Writings};
use super::protocol::without_login;
use super::setup::Plan;
use super::target::Target;
use super::verdict;

/// Where and when a run began.
pub(super) struct Begun {
    host: Host,
    since_1970: Duration,
}

impl Begun {
    pub(super) fn now() -> Self {
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self { host: Host::read(), since_1970 }
    }

    /// The run's mark in its records.
    pub(super) fn run(&self) -> u32 {
        self.since_1970.subsec_nanos() ^ u32::try_from(self.since_1970.as_secs()).unwrap_or(0)
    }

    /// Says whose the figures are, and what to think of them.
    pub(super) fn judge(
        self,
        mut found: Found,
        target: &Target,
        integrity: Integrity,
        stop: &AtomicBool,
    ) -> Found {
        found.bootstrap = without_login(&target.bootstrap);
        found.target.clone_from(if target.name.is_empty() {
            &found.bootstrap
        } else {
            &target.name
        });
        (found.host, found.started_s) = (self.host, self.since_1970.as_secs());
        (found.integrity, found.is_interrupted) = (integrity, stop.load(Ordering::Relaxed));
        found.verdicts.extend(verdict::judge(&found));
        if found.plan.cpu_quota.is_some() {
            // Under a quota, latency mostly measures the scheduler's period.
            (found.publish, found.end_to_end) = Default::default();
        }
        found
    }
}

/// Holds what each group has read against what was written; see [`Writings::missing`].
pub(super) fn integrity_of(
    plan: &Plan,
    writings: &Writings,
    groups: Vec<Readings>,
    is_whole: bool,
) -> Integrity {
    let mut integrity = Integrity::default();
    if plan.consumers == 0 || plan.producers == 0 {
        return integrity;
    }
    integrity.checked = writings.acknowledged();
    for readings in groups {
        let (lost, unread, examples) = writings.missing(&readings, is_whole);
        // A changed record cannot say which it was, so its number is missing, too.
        integrity.lost += lost.saturating_sub(readings.changed);
        integrity.unread += unread;
        integrity.doubled += readings.doubled;
        integrity.reordered += readings.reordered;
        integrity.changed += readings.changed;
        integrity.foreign += readings.foreign;
        integrity.examples.extend(readings.examples.into_iter().chain(examples));
    }
    integrity
}

//! The latest step of the system clock, which is stored so that a restart does not make it evidence.

use std::ops::Range;

/// The file is in one of the log directories. A missing or invalid one is ignored.
pub(crate) const STEP_FILE: &str = "millrace-clock.checkpoint";
const VERSION: &str = "0";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Step {
    /// The times of the system clock during which it is unsteady, in Unix milliseconds.
    pub(super) unsteady: Range<i64>,
    /// How far it is ahead of the time that the node has last trusted.
    pub(super) ahead_ms: i64,
}

impl Step {
    pub(super) fn encode(&self) -> String {
        let Self { unsteady, ahead_ms } = self;
        format!("{VERSION}\n{}\n{}\n{ahead_ms}\n", unsteady.start, unsteady.end)
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut lines = str::from_utf8(bytes).ok()?.lines();
        if lines.next()? != VERSION {
            return None;
        }

        let mut number = || lines.next()?.parse().ok();
        Some(Self { unsteady: number()?..number()?, ahead_ms: number()? })
    }
}

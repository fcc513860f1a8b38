//! Tracks when a log was last used, so that an idle log can close its files.

use millrace_io::Mono;

/// How a log has been used since it was opened.
#[derive(Debug)]
pub(crate) struct Activity {
    last_used: Mono,
    /// When the timer last released unused sealed segments.
    last_release: Mono,
    has_appended: bool,
}

impl Activity {
    pub(crate) const fn new(now: Mono) -> Self {
        Self { last_used: now, last_release: now, has_appended: false }
    }

    pub(crate) const fn last_used(&self) -> Mono {
        self.last_used
    }

    pub(crate) const fn last_release(&self) -> Mono {
        self.last_release
    }

    pub(crate) const fn record_release(&mut self, now: Mono) {
        self.last_release = now;
    }

    pub(crate) const fn has_appended(&self) -> bool {
        self.has_appended
    }

    pub(crate) const fn record_use(&mut self, now: Mono) {
        self.last_used = now;
    }

    pub(crate) const fn record_append(&mut self, now: Mono) {
        self.last_used = now;
        self.has_appended = true;
    }
}

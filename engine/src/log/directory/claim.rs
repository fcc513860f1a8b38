//! Tracks whether a log's directory exists and belongs to it.

use millrace_io::Mono;

/// A directory that has not named its topic for this many milliseconds is considered unowned.
const DIRECTORY_TIMEOUT_MS: u64 = 30_000;

/// A log's claim to its directory.
#[derive(Debug, Default)]
pub(crate) struct DirectoryClaim {
    /// Whether the directory is missing or does not belong to this log yet.
    is_missing: bool,
    /// When the directory was first seen without a `partition.metadata` file naming its topic.
    unowned_since: Option<Mono>,
    /// Whether `partition.metadata` waits for `Log::store_topic_id`.
    is_topic_id_deferred: bool,
}

impl DirectoryClaim {
    pub(crate) const fn is_missing(&self) -> bool {
        self.is_missing
    }

    pub(crate) const fn mark_missing(&mut self) {
        self.is_missing = true;
    }

    pub(crate) const fn adopt(&mut self) {
        self.is_missing = false;
    }

    /// Records that an existing directory names its topic.
    pub(crate) const fn on_owner_found(&mut self) {
        self.unowned_since = None;
    }

    /// Records that an existing directory names no topic. Returns whether it may be adopted.
    pub(crate) fn on_owner_absent(&mut self, now: Mono) -> bool {
        now >= self.unowned_since.get_or_insert(now).plus_ms(DIRECTORY_TIMEOUT_MS)
    }

    pub(crate) const fn is_topic_id_deferred(&self) -> bool {
        self.is_topic_id_deferred
    }

    pub(crate) const fn defer_topic_id(&mut self) {
        self.is_topic_id_deferred = true;
    }

    /// Stops deferring `partition.metadata`. Returns whether the caller must write it now. A
    /// missing directory gets the file when it is adopted.
    pub(crate) fn end_deferral(&mut self) -> bool {
        std::mem::take(&mut self.is_topic_id_deferred) && !self.is_missing
    }
}

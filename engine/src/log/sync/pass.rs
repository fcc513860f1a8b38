//! The state of a log's sync pass.

use millrace_io::Mono;

use crate::Offset;
use crate::log::offsets::Offsets;

/// A sync pass, which syncs every file with unsynced data, and the directory if it changed.
#[derive(Debug, Default)]
pub(crate) struct SyncPass {
    /// The written end when the pass began, which is durable once the pass ends.
    target: Offset,
    /// The number of syncs in flight. It is 0 if no pass is running.
    outstanding: u32,
    /// When the oldest unsynced byte was written.
    dirty_since: Option<Mono>,
    /// Whether the directory's entries changed since it was last synced.
    is_directory_dirty: bool,
    /// When to retry after a file could not be opened for lack of file descriptors.
    retry_at: Option<Mono>,
    /// When the current pass began.
    began: Mono,
    /// The duration of the last pass in nanoseconds, until the caller takes it.
    duration_ns: Option<u64>,
    /// Whether a pass was requested regardless of the contract, for a roll or a shutdown.
    is_wanted: bool,
    /// Whether the current pass was requested in that way, or syncs the directory.
    syncs_metadata: bool,
}

impl SyncPass {
    pub(crate) const fn is_running(&self) -> bool {
        self.outstanding > 0
    }

    /// Returns whether only appended data remains to be synced, and no directory entry, truncation
    /// or other segment.
    pub(crate) const fn needs_only_data_sync(&self) -> bool {
        let is_syncing_metadata = self.is_running() && self.syncs_metadata;
        !(self.is_directory_dirty || self.is_wanted || is_syncing_metadata)
    }

    pub(crate) const fn take_duration_ns(&mut self) -> Option<u64> {
        self.duration_ns.take()
    }

    /// Records a pass's duration if a completion ended it. `was_running` is the state before that.
    pub(crate) const fn record_end(&mut self, was_running: bool, now: Mono) {
        if was_running && !self.is_running() {
            self.duration_ns = Some(now.since(self.began));
        }
    }

    /// Requests a pass regardless of the durability contract.
    pub(crate) const fn request(&mut self) {
        self.is_wanted = true;
    }

    pub(crate) const fn cancel_request(&mut self) {
        self.is_wanted = false;
    }

    pub(crate) const fn is_requested(&self) -> bool {
        self.is_wanted
    }

    /// Makes the next pass sync the directory.
    pub(crate) const fn mark_directory_dirty(&mut self) {
        self.is_directory_dirty = true;
    }

    /// Returns whether the directory needs a sync, for which the caller is then responsible.
    pub(crate) fn take_directory_dirty(&mut self) -> bool {
        std::mem::take(&mut self.is_directory_dirty)
    }

    /// Records a write that only a pass makes durable.
    #[inline]
    pub(crate) fn mark_data_dirty(&mut self, now: Mono) {
        self.dirty_since.get_or_insert(now);
    }

    /// Records that only the writes during the last pass are not durable. If they kept the age of
    /// older data, a busy log on a slow disk would sync without a pause.
    pub(crate) const fn mark_data_dirty_since_pass(&mut self) {
        self.dirty_since = Some(self.began);
    }

    /// Records that all such writes are durable.
    pub(crate) const fn mark_data_clean(&mut self) {
        self.dirty_since = None;
    }

    /// Counts the unsynced data of a recovered log as written at `now`.
    pub(crate) fn end_recovery(&mut self, now: Mono, offsets: &Offsets) {
        self.dirty_since = offsets.has_unsynced().then_some(now);
    }

    /// Returns when a pass is due, which `due_at` derives from the time of the oldest unsynced
    /// write. It is never before the retry time.
    #[inline]
    pub(crate) fn deadline(&self, due_at: impl FnOnce(Mono) -> Mono) -> Option<Mono> {
        self.dirty_since.map(due_at).max(self.retry_at)
    }

    pub(crate) const fn retry_at(&self) -> Option<Mono> {
        self.retry_at
    }

    /// Keeps the next pass from starting before `retry_at`.
    pub(crate) const fn delay_until(&mut self, retry_at: Mono) {
        self.retry_at = Some(retry_at);
    }

    pub(crate) const fn cancel_delay(&mut self) {
        self.retry_at = None;
    }

    /// Starts a pass that makes the data below `written` durable.
    pub(crate) fn begin(&mut self, now: Mono, written: Offset) {
        debug_assert!(!self.is_running(), "sync passes must not overlap");
        self.syncs_metadata = std::mem::take(&mut self.is_wanted) || self.is_directory_dirty;
        self.target = written;
        self.began = now;
    }

    pub(crate) const fn on_sync_submitted(&mut self) {
        self.outstanding += 1;
    }

    pub(crate) fn on_sync_completed(&mut self) {
        debug_assert!(self.is_running(), "a sync completed outside a pass");
        self.outstanding -= 1;
    }

    /// Leaves the directory to a later pass. This pass then adds nothing to `durable`.
    pub(crate) fn postpone_directory(&mut self, durable: Offset, retry_at: Mono) {
        self.target = durable;
        self.mark_directory_dirty();
        self.request();
        self.delay_until(retry_at);
        self.on_sync_completed();
    }

    /// Returns the end of the data that the pass has made durable, or `None` while it runs.
    pub(crate) const fn synced_end(&self) -> Option<Offset> {
        if self.is_running() { None } else { Some(self.target) }
    }
}

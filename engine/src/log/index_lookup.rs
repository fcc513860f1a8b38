//! Looks up index entries that are not in memory.
//!
//! Small indexes are loaded whole (`index_loading.rs`), which needs no lasting file descriptor.
//! Larger ones are left to the page cache, and each lookup reads a few kilobytes of the file.
//! Lookups share only the open file, so the cost of one does not depend on the others.

use millrace_io::{IoError, Op, OpenMode};

use crate::Offset;
use crate::in_flight::{IndexKind, Outcome, Pending, is_transient};
use crate::index::lookup::{Lookup, Requester};
use crate::index::search::{Entry, FileSearch, InvalidIndex, Query};
use crate::log::Log;
use crate::log::read::jobs::Job;

/// Why a lookup has no result.
enum Failure {
    /// File descriptors or memory ran out.
    Exhausted,
    /// The index must be rebuilt.
    Invalid,
}

impl From<IoError> for Failure {
    fn from(error: IoError) -> Self {
        if is_transient(error) { Self::Exhausted } else { Self::Invalid }
    }
}

impl Job {
    /// Returns an index entry of segment `index`, or starts the I/O after which the job resumes.
    pub(super) fn find_entry<M>(
        &mut self,
        log: &mut Log,
        index: usize,
        query: Query,
        ops: &mut Vec<Op<M>>,
    ) -> Option<Entry> {
        let entry = log.segments[index].known_entry(query, Some(&self.found));
        if entry.is_none() {
            self.is_waiting = log.begin_lookup(index, query, Requester::Job(self.id), ops);
        }
        entry
    }
}

impl Log {
    /// Returns the position of a batch at or before `offset` in segment `index`, or starts the I/O
    /// after which another call will.
    pub(super) fn upload_position<M>(
        &mut self,
        index: usize,
        offset: Offset,
        ops: &mut Vec<Op<M>>,
    ) -> Option<u64> {
        let segment = &self.segments[index];
        if offset <= segment.base_offset {
            return Some(0);
        }

        let relative = segment.relative(offset);
        let query = Query::Offset(relative);
        let in_memory = segment.known_entry(query, None).map(Entry::position);
        let position = in_memory.or_else(|| segment.offset_index.upload_start(relative));

        let requester = Requester::Upload(relative);
        let is_same = |pending: &Pending| {
            let Pending::IndexLookup(lookup) = pending else { return false };
            lookup.requester == requester
        };
        if position.is_none() && !self.in_flight_ops.any(is_same) {
            self.begin_lookup(index, query, requester, ops);
        }
        position
    }

    /// Starts a lookup in an index file of segment `index`. Returns false if the requester must
    /// instead wait until the indexes are loaded or rebuilt.
    pub(super) fn begin_lookup<M>(
        &mut self,
        index: usize,
        query: Query,
        requester: Requester,
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let end = self.segment_end(index);
        let segment = &mut self.segments[index];
        let is_small = segment.offset_index.is_small() && segment.time_index.is_small();
        let lacks_file = query.is_by_time() && segment.time_index.stored_bytes() == 0;
        if is_small || lacks_file || segment.is_loading {
            self.load_indexes(index, ops);
            return false;
        }

        segment.is_loading = requester == Requester::MaxTimestamp;
        let offsets = &segment.offset_index;
        let times = &segment.time_index;
        let lookup = Lookup {
            base: segment.base_offset,
            requester,
            search: FileSearch::new(query, offsets, times, segment.relative(end), segment.bytes),
            file: if query.is_by_time() { None } else { offsets.file().cloned() },
            is_stale: false,
        };
        self.submit_lookup(index, Box::new(lookup), ops);
        true
    }

    /// Opens the lookup's file, or reads its next window.
    fn submit_lookup<M>(&mut self, index: usize, lookup: Box<Lookup>, ops: &mut Vec<Op<M>>) {
        let is_by_time = lookup.search.query().is_by_time();
        let range = lookup.search.next_read();
        let file = lookup.file.clone();
        let token = self.in_flight_ops.register(Pending::IndexLookup(lookup));

        if let Some(file) = file {
            let length = range.end - range.start;
            ops.push(Op::Read { token, file, position: range.start.into(), length });
        } else {
            let kind = if is_by_time { IndexKind::Time } else { IndexKind::Offset };
            let path = self.segments[index].path(&self.spec.dir, kind.suffix());
            ops.push(Op::Open { token, path, mode: OpenMode::Read });
        }
    }

    /// Continues a lookup after its open or read. If the index is gone, its job starts again.
    pub(super) fn on_lookup_step<M>(
        &mut self,
        mut lookup: Box<Lookup>,
        outcome: Outcome,
        ops: &mut Vec<Op<M>>,
    ) {
        let is_current = self.is_running() && !lookup.is_stale;
        let index = if is_current { self.segments.position(lookup.base) } else { None };
        let Some(index) = index else {
            self.release_requester(&lookup);
            return self.drive_jobs(ops);
        };

        match self.advance_lookup(index, &mut lookup, outcome) {
            Ok(None) => self.submit_lookup(index, lookup, ops),
            Ok(Some(entry)) => self.end_lookup(index, &lookup, entry, ops),
            Err(Failure::Exhausted) => {
                self.release_requester(&lookup);
                self.fail_jobs_as_exhausted(lookup.base);
                self.drive_jobs(ops);
            }
            Err(Failure::Invalid) => {
                self.release_requester(&lookup);
                // A flush resumes the jobs when it ends, and they find the damage again.
                if !self.segments[index].is_flushing {
                    self.rebuild_indexes(lookup.base, ops);
                }
            }
        }
    }

    fn advance_lookup(
        &mut self,
        index: usize,
        lookup: &mut Lookup,
        outcome: Outcome,
    ) -> Result<Option<Entry>, Failure> {
        if lookup.file.is_some() {
            return lookup.search.feed(&outcome.read()?).map_err(|InvalidIndex| Failure::Invalid);
        }

        let (file, _) = outcome.opened()?;
        // A reader needs the offset index for every fetch, and the time index only once.
        if !lookup.search.query().is_by_time() {
            self.segments[index].offset_index.keep_open(file.clone());
        }
        lookup.file = Some(file);
        Ok(None)
    }

    fn end_lookup<M>(&mut self, index: usize, lookup: &Lookup, entry: Entry, ops: &mut Vec<Op<M>>) {
        let base = lookup.base;
        let query = lookup.search.query();
        match lookup.requester {
            Requester::Job(id) => self.on_job_found(id, base, query, entry, ops),
            Requester::Upload(relative) => {
                self.segments[index].offset_index.set_upload_start(relative, entry.position());
            }
            Requester::MaxTimestamp => {
                let last = if let Entry::Time(last) = entry { Some(last) } else { None };
                self.end_loading(base, last, ops);
            }
        }
    }

    /// Ends the wait for a lookup that has no result.
    fn release_requester(&mut self, lookup: &Lookup) {
        match lookup.requester {
            Requester::Job(id) => {
                if let Some(job) = self.reader.resume_job(id) {
                    self.reader.park(job);
                }
            }
            Requester::Upload(_) => {}
            Requester::MaxTimestamp => {
                if let Some(segment) = self.segments.find_mut(lookup.base) {
                    segment.is_loading = false;
                }
            }
        }
    }

    /// Discards the lookups in a segment whose indexes are replaced, and their results.
    pub(super) fn forget_lookups(&mut self, base: Offset) {
        self.reader.forget_entries(base);
        for pending in self.in_flight_ops.iter_mut() {
            if let Pending::IndexLookup(lookup) = pending {
                lookup.is_stale |= lookup.base == base;
            }
        }
    }
}

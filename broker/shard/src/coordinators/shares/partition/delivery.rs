//! Serves the fetches of one share partition, in order, and keeps those that find no records.
//!
//! However many fetches wait, the share partition has one waiter at the log. When there are records,
//! it wakes the fetch that has waited longest, and the next one only if that leaves some.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use millrace_engine::Log;
use millrace_io::Mono;
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_share::{Member, ShareError, Window};

use super::{Env, Task};
use crate::context::shares::{AcquireLimits, ShareResponse};
use crate::context::{OwnerRequest, PartitionRead, ReadDone, Recipient, WaiterRef};
use crate::coordinators::shares::extent::{Extent, HeaderRead};

/// The size of a log read is that of the fetch, within these bounds.
const READ_BYTES_MIN: u32 = 256 << 10;
const READ_BYTES_MAX: u32 = 8 << 20;
/// How long an extent is kept, ms. It holds its file open, and its pages may leave the cache.
const EXTENT_MS: u64 = 1_000;
/// A fetch starts no further log read after this many that found only aborted or removed records.
const READS_MAX: u32 = 16;

#[derive(Debug)]
struct Fetch {
    ticket: Ticket,
    member: Arc<Member>,
    limits: AcquireLimits,
    arrived: Mono,
    /// The number of log reads for this fetch.
    reads: u32,
}

/// The outcome of an attempt to serve the first fetch.
enum Step {
    Respond(ShareResponse),
    /// There are not enough records.
    Wait,
    /// The attempt has made progress or started a read.
    Continue,
}

#[derive(Debug, Default)]
pub(super) struct Deliveries {
    read_committed: bool,
    is_loaded: bool,
    queue: VecDeque<Fetch>,
    /// The first fetch waits for the log or for a file.
    is_reading: bool,
    extent: Option<Extent>,
    pub extent_expiry: Option<Mono>,
    /// The waiting fetches and their minimum sizes, by number and therefore by age.
    waiters: BTreeMap<u64, (Ticket, u64)>,
    /// The waiter that was woken and has not reacted.
    woken: Option<u64>,
    /// The deliverable offsets and their size in bytes, when that was too little for a fetch.
    shortfall: Option<(Range<i64>, u64)>,
    log_waiter: Option<WaiterRef>,
}

impl Deliveries {
    pub(super) fn new(read_committed: bool) -> Self {
        Self { read_committed, ..Self::default() }
    }

    pub(super) fn set_isolation(&mut self, read_committed: bool) {
        if std::mem::replace(&mut self.read_committed, read_committed) != read_committed {
            self.extent = None;
        }
    }

    /// Drops the cached extent when it expires. A read in flight still needs it, and extends it.
    pub(super) fn expire_extent(&mut self, now: Mono) {
        if self.extent_expiry.is_none_or(|expiry| expiry > now) {
            return;
        }

        if self.is_reading {
            self.extent_expiry = Some(now.plus_ms(EXTENT_MS));
        } else {
            self.extent_expiry = None;
            self.extent = None;
        }
        self.shortfall = None;
    }

    pub(super) fn on_log_changed(&mut self) {
        self.log_waiter = None;
        self.shortfall = None;
    }

    /// The offset below which the group may read.
    fn limit(&self, log: &Log) -> i64 {
        if self.read_committed { log.last_stable_offset().0 } else { log.high_watermark().0 }
    }

    /// The offsets from the next one to deliver to the end of what the group may read, if any.
    fn deliverable(&self, env: &Env<'_>, window: Option<&Window>) -> Option<Range<i64>> {
        let offsets =
            window?.next_offset()?..self.limit(&env.replicas.partitions().get(env.id)?.log);
        (!offsets.is_empty()).then_some(offsets)
    }

    /// An upper bound on the size of `offsets`.
    fn bytes_of(&self, offsets: &Range<i64>) -> u64 {
        self.shortfall
            .as_ref()
            .filter(|(measured, _)| measured == offsets)
            .map_or(u64::MAX, |(_, bytes)| *bytes)
    }

    pub(super) fn enqueue(
        &mut self,
        now: Mono,
        ticket: Ticket,
        member: Arc<Member>,
        limits: AcquireLimits,
    ) {
        if let Some(waiter) = limits.waiter {
            self.unwatch(waiter);
        }
        self.queue.push_back(Fetch { ticket, member, limits, arrived: now, reads: 0 });
    }

    /// Responds whether there are records, and returns the same. Without any, the fetch waits.
    pub(super) fn watch(
        &mut self,
        env: &mut Env<'_>,
        window: Option<&Window>,
        ticket: Ticket,
        min_bytes: u64,
    ) -> bool {
        let is_ready = self.deliverable(env, window).is_some();
        let response = if is_ready {
            ShareResponse::Ready
        } else {
            self.add_waiter(env, window, ticket, min_bytes)
        };
        env.respond(ticket, response);
        is_ready
    }

    /// Registers a waiting fetch under a new id, and returns the response that carries the id.
    fn add_waiter(
        &mut self,
        env: &mut Env<'_>,
        window: Option<&Window>,
        ticket: Ticket,
        min_bytes: u64,
    ) -> ShareResponse {
        *env.waiters += 1;
        self.waiters.insert(*env.waiters, (ticket, min_bytes));
        ShareResponse::Waiting {
            waiter: *env.waiters,
            // A window has no next offset while it is full and has no available record.
            is_at_end: window.and_then(Window::next_offset).is_some(),
        }
    }

    pub(super) fn unwatch(&mut self, waiter: u64) {
        self.waiters.remove(&waiter);
        self.woken.take_if(|woken| *woken == waiter);
    }

    /// Serves the queued fetches, and then wakes a waiter if records are left. Returns true if a
    /// fetch needs a write first, because it arrived after `lease_end` or there is no lease.
    pub(super) fn serve(
        &mut self,
        env: &mut Env<'_>,
        mut window: Option<&mut Window>,
        lease_end: Option<Mono>,
    ) -> bool {
        while !self.is_reading
            && let Some(mut fetch) = self.queue.pop_front()
        {
            let step = match (self.deliverable(env, window.as_deref()), &mut window) {
                _ if fetch.member.is_closed() => Step::Respond(ShareResponse::Ended(None)),
                (Some(_), _) if lease_end.is_none_or(|end| end < fetch.arrived) => {
                    self.queue.push_front(fetch);
                    return true;
                }
                (Some(offsets), Some(window)) => self.step(env, window, &mut fetch, offsets),
                _ => Step::Wait,
            };

            match step {
                Step::Respond(response) => env.respond(fetch.ticket, response),
                Step::Wait => {
                    let response = self.add_waiter(
                        env,
                        window.as_deref(),
                        fetch.ticket,
                        fetch.limits.min_bytes,
                    );
                    env.respond(fetch.ticket, response);
                }
                Step::Continue => self.queue.push_front(fetch),
            }
        }

        // Fetches that do not wait at the end of the log must learn that the load has ended.
        if window.is_some() && !self.is_loaded {
            self.is_loaded = true;
            for (ticket, _) in self.waiters.values() {
                env.respond(*ticket, ShareResponse::Woken);
            }
        }

        if window.is_some()
            && self.queue.is_empty()
            && self.woken.is_none()
            && !self.waiters.is_empty()
        {
            self.wake_or_watch(env, window.as_deref());
        }
        false
    }

    /// Wakes the oldest fetch for which there are enough records, or else waits for the log.
    fn wake_or_watch(&mut self, env: &mut Env<'_>, window: Option<&Window>) {
        if let Some(bytes) = self.deliverable(env, window).map(|offsets| self.bytes_of(&offsets))
            && let Some((waiter, (ticket, _))) =
                self.waiters.iter().find(|(_, (_, min_bytes))| *min_bytes <= bytes)
        {
            self.woken = Some(*waiter);
            env.cx.counters.share_fetches_woken.add(1);
            env.respond(*ticket, ShareResponse::Woken);
        } else if self.log_waiter.is_none() {
            // A wake-up is routed by the share partition's key, and needs no task.
            let ticket = env.cx.ticket(env.key, Recipient::Shares.item());
            self.log_waiter = env.replicas.watch(env.cx, env.id, ticket);
        }
    }

    /// Takes a fetch one step further: it locates `offsets`, scans their headers, or acquires them.
    fn step(
        &mut self,
        env: &mut Env<'_>,
        window: &mut Window,
        fetch: &mut Fetch,
        offsets: Range<i64>,
    ) -> Step {
        let AcquireLimits { demand, min_bytes, max_bytes, is_first, .. } = fetch.limits;
        if self.bytes_of(&offsets) < min_bytes {
            return Step::Wait;
        }

        let wanted = offsets.start..window.wanted_end(demand).min(offsets.end);
        // An extent from an earlier fetch is used only if a new read would not return more.
        let is_usable = |extent: &&mut Extent| {
            extent.reaches(wanted.start)
                && (fetch.reads > 0
                    || extent.readable(wanted.start) >= min_bytes
                        && (!extent.is_scanned() || extent.satisfies(&wanted, max_bytes)))
        };
        let Some(extent) = self.extent.as_mut().filter(is_usable) else {
            return self.locate(env, fetch, offsets);
        };

        if extent.readable(wanted.start) < min_bytes {
            self.shortfall = Some((offsets, extent.readable(wanted.start)));
            return Step::Wait;
        }

        if !extent.is_scanned() && !extent.satisfies(&wanted, max_bytes) {
            let Some(partition) = env.replicas.partitions().get(env.id) else { return Step::Wait };
            if let Some(HeaderRead { file, position, length }) =
                extent.extend(&partition.log, &wanted)
            {
                self.is_reading = true;
                env.read_file(Task::Scan, file, position, length);
            }
            return Step::Continue;
        }

        let batches = extent.batches_from(wanted.start);
        let fitting_count = batches
            .partition_point(|batch| batch.bytes.end - batches[0].bytes.start <= max_bytes.into());
        // The first batch of a response is delivered even if it exceeds the limit.
        let batches = &batches[..fitting_count.max(is_first.into())];
        match batches.last() {
            None => return Step::Respond(ShareResponse::Ended(None)),
            // No checksum covers a base offset, and a corrupt one must not move the start offset.
            Some(last) if last.offsets.end > offsets.end => {
                return Step::Respond(ShareResponse::Ended(Some(
                    ErrorCode::KafkaStorageError.into(),
                )));
            }
            Some(_) => {}
        }

        let acquired = window.acquire(env.cx.now.mono, &fetch.member.id, demand, batches);
        let Some((first, last)) = acquired.first().zip(acquired.last()) else {
            // Nothing in these batches was deliverable, so the fetch tries the next offsets.
            return Step::Continue;
        };
        let records = extent.chunk(first.first_offset, last.last_offset);
        Step::Respond(ShareResponse::Acquired(acquired, records))
    }

    /// Asks the log for the file range of `offsets`, which replaces the cached extent.
    fn locate(&mut self, env: &mut Env<'_>, fetch: &mut Fetch, offsets: Range<i64>) -> Step {
        if fetch.reads == READS_MAX {
            return Step::Respond(ShareResponse::Ended(None));
        }

        fetch.reads += 1;
        self.extent = None;
        self.is_reading = true;

        let read_committed = self.read_committed;
        let bytes_max = fetch.limits.max_bytes.clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        let read = PartitionRead::at(offsets.start, bytes_max, read_committed);
        env.request(Task::Locate { offsets, read_committed }, OwnerRequest::Read(read));
        Step::Continue
    }

    /// Takes the result of a log read for the first fetch, and caches it as the extent.
    pub(super) fn on_located(
        &mut self,
        env: &mut Env<'_>,
        offsets: Range<i64>,
        read_committed: bool,
        result: Result<ReadDone, ErrorCode>,
    ) {
        self.is_reading = false;
        match result.map(|done| done.plan) {
            // The isolation level changed during the read, so the read is repeated.
            _ if read_committed != self.read_committed => {}
            Ok(Some(plan)) => {
                self.extent = Some(Extent::new(plan, offsets.start));
                self.extent_expiry.get_or_insert(env.cx.now.mono.plus_ms(EXTENT_MS));
            }
            // The records are being downloaded from the remote tier, or compaction has removed them.
            // Only a later batch proves a gap, so fetches wait until the log changes.
            Ok(None) => {
                self.shortfall = Some((offsets, 0));
                self.extent_expiry.get_or_insert(env.cx.now.mono.plus_ms(EXTENT_MS));
            }
            // The window follows the log start offset before the next attempt.
            Err(ErrorCode::OffsetOutOfRange) => {}
            Err(error) => self.fail_first(env, error),
        }
    }

    /// Takes the result of a header read. Empty `bytes` mean that the read has failed.
    pub(super) fn on_scanned(&mut self, env: &mut Env<'_>, bytes: &[u8]) {
        self.is_reading = false;
        if bytes.is_empty() {
            self.extent = None;
            self.fail_first(env, ErrorCode::KafkaStorageError);
        } else if let Some(extent) = &mut self.extent {
            extent.scan(bytes);
        }
    }

    fn fail_first(&mut self, env: &mut Env<'_>, error: ErrorCode) {
        if let Some(fetch) = self.queue.pop_front() {
            env.respond(fetch.ticket, ShareResponse::Ended(Some(error.into())));
        }
    }

    /// Ends all fetches, because the share partition is unloaded.
    pub(super) fn fail(&mut self, env: &mut Env<'_>, error: &ShareError) {
        env.replicas.unwatch(env.cx, self.log_waiter.take());
        for fetch in self.queue.drain(..) {
            env.respond(fetch.ticket, ShareResponse::Ended(Some(error.clone())));
        }
        for (ticket, _) in std::mem::take(&mut self.waiters).into_values() {
            env.respond(ticket, ShareResponse::Unloaded(error.clone()));
        }
    }
}

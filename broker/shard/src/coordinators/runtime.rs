//! The coordinator runtime: it runs one state machine for each partition of an internal topic that
//! this shard leads.
//!
//! The runtime loads a state machine from its partition's log, retries failed reads, appends its
//! records, reports when they are committed, and runs its timer. A partition that is hosted again
//! gets a new incarnation, so that nothing meant for the previous state machine reaches it.

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_engine::{ReadPlan, ValidatedBatch};
use millrace_io::deadlines::Deadlines;
use millrace_io::slab::{Key, Slab};
use millrace_io::ticket::{REQUESTS_MAX, Ticket};
use millrace_io::{Completion, Mono, Now, Op};
use millrace_logging::target;
use millrace_net::ErrorCode;
use millrace_wire::WireError;
use tracing::{debug, info, warn};

use crate::context::{
    Acks, Context, MessageBatch, OwnerRequest, OwnerResponse, PartitionId, PartitionRead, ReadDone,
    Recipient, TokenOwner,
};
use crate::coordinators::offsets_topic::{self, Entry};
use crate::metrics::counters::Counters;
use crate::replicas::Replicas;

/// The size of one read while loading. A larger batch is read whole. Replaying this much blocks
/// the shard for about a millisecond. A background thread would be too slow on a busy machine,
/// and clients wait for the load.
pub(super) const LOAD_BYTES: u32 = 256 << 10;
/// The backoff after a failed read doubles from the minimum to the maximum.
const BACKOFF_MS_MIN: u64 = 100;
const BACKOFF_MS_MAX: u64 = 1_000;
/// The interval between progress lines of a long load, ms.
const REPORT_MS: u64 = 5_000;
/// A load that took at least this long is logged when it ends, ms.
const SLOW_LOAD_MS: u64 = 1_000;

/// A coordinator, as the runtime sees it.
pub(super) trait StateMachine {
    const TOPIC: &'static str;
    /// What the topic stores, for log lines.
    const CONTENT: &'static str;
    /// The shard routes responses with this recipient to [`Runtime::on_response`].
    const RECIPIENT: Recipient;
    /// The shard routes completions with this token owner to [`Runtime::on_completion`].
    const OWNER: TokenOwner;
    /// How the state machine identifies an append.
    type Append;
    /// What is kept about the state machine's snapshots, if it has any.
    type Snapshots: Default;

    /// Applies one entry of the log while loading.
    fn replay_entry(&mut self, now: Now, entry: Entry<'_>) -> Result<(), WireError>;

    fn deadline(&self) -> Option<Mono>;

    fn count_load_failure(_counters: &Counters) {}
}

/// A state machine and what the runtime keeps for it.
pub(super) struct Hosted<M: StateMachine> {
    pub coordinator: M,
    pub snapshots: M::Snapshots,
    /// The first offset that the state machine has not applied.
    pub next_offset: i64,
    pub incarnation: u64,
    pub load: Load,
    deadline: Option<Mono>,
}

impl<M: StateMachine> Hosted<M> {
    /// Identifies this state machine, which belongs to `partition`.
    pub(super) const fn instance(&self, partition: PartitionId) -> Instance {
        Instance { partition, incarnation: self.incarnation }
    }
}

pub(super) enum Load {
    NotBegun,
    Running(Progress),
    Done,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    pub bytes: u64,
    pub records: u64,
    since: Mono,
    reported_at: Mono,
    /// The number of consecutive failed reads.
    failures: u32,
}

/// What the user of the runtime passes on to the state machine of a partition.
pub(super) enum Event<A> {
    /// The log was replayed up to the high watermark.
    Loaded(Progress),
    /// An append was committed at this offset, or failed.
    Appended(A, Result<i64, ErrorCode>),
}

/// A partition and the incarnation of its state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Instance {
    pub partition: PartitionId,
    incarnation: u64,
}

/// A read of the log has made no progress.
#[derive(Debug, thiserror::Error)]
#[error("there is no complete batch at offset {0}")]
struct NoCompleteBatch(i64);

enum Pending<A> {
    Read,
    /// The number gives the order of appends.
    Append(u64, A),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Machine(PartitionId),
    Retry(Instance),
}

pub(super) struct Runtime<M: StateMachine> {
    pub hosted: BTreeMap<PartitionId, Hosted<M>>,
    pending: Slab<(Instance, Pending<M::Append>)>,
    deadlines: Deadlines<Timer>,
    /// The source of incarnations and of the numbers of appends.
    sequence: u64,
}

impl<M: StateMachine> Runtime<M> {
    pub(super) fn new() -> Self {
        let pending = Slab::new(REQUESTS_MAX);
        Self { hosted: BTreeMap::new(), pending, deadlines: Deadlines::default(), sequence: 0 }
    }

    /// Adds a state machine that is not loaded. The partition must not have one.
    pub(super) fn host(&mut self, id: PartitionId, coordinator: M) {
        debug_assert!(!self.hosted.contains_key(&id), "{id:?} already has a state machine");
        debug!(target: target::COORDINATOR, partition = %format_args!("{}-{}", M::TOPIC, id.index), "starting a coordinator");

        self.sequence += 1;
        let snapshots = M::Snapshots::default();
        let incarnation = self.sequence;
        let load = Load::NotBegun;
        let hosted =
            Hosted { coordinator, snapshots, next_offset: 0, incarnation, load, deadline: None };
        self.hosted.insert(id, hosted);
    }

    /// Removes a partition's state machine. Returns it with its uncommitted appends, in order.
    pub(super) fn remove(&mut self, id: PartitionId) -> Option<(M, Vec<M::Append>)> {
        let mut hosted = self.hosted.remove(&id)?;
        self.deadlines.reset(&mut hosted.deadline, None, Timer::Machine(id));

        // A read stays pending, because its token must not be reused before it completes.
        let appends = self.pending.iter().filter(|(_, (instance, pending))| {
            instance.partition == id && matches!(pending, Pending::Append(..))
        });
        let mut ordered = BTreeMap::new();
        for key in appends.map(|(key, _)| key).collect::<Vec<_>>() {
            if let Some((_, Pending::Append(number, append))) = self.pending.remove(key) {
                ordered.insert(number, append);
            }
        }
        Some((hosted.coordinator, ordered.into_values().collect()))
    }

    /// Returns the number of reads and appends in flight.
    pub(super) fn pending_count(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn ids(&self) -> Vec<PartitionId> {
        self.hosted.keys().copied().collect()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &M> + Clone {
        self.hosted.values().map(|hosted| &hosted.coordinator)
    }

    /// Returns `None` if the state machine has been removed or replaced.
    pub(super) fn instance_mut(&mut self, instance: Instance) -> Option<&mut Hosted<M>> {
        self.hosted
            .get_mut(&instance.partition)
            .filter(|hosted| hosted.incarnation == instance.incarnation)
    }

    /// Begins to replay a partition's log from `next_offset`, unless that has begun already.
    pub(super) fn load(&mut self, cx: &mut Context, replicas: &mut Replicas, id: PartitionId) {
        let Some(hosted) =
            self.hosted.get_mut(&id).filter(|hosted| matches!(hosted.load, Load::NotBegun))
        else {
            return;
        };

        let now = cx.now.mono;
        hosted.load =
            Load::Running(Progress { since: now, reported_at: now, ..Progress::default() });
        let instance = hosted.instance(id);
        self.read(cx, replicas, instance);
    }

    /// Requests the file range of the next records to replay.
    fn read(&mut self, cx: &mut Context, replicas: &mut Replicas, instance: Instance) {
        // The partition may have been closed or resigned since the previous read.
        let Some(partition) = replicas.partitions().get(instance.partition) else { return };
        let Some(hosted) = self.instance_mut(instance) else { return };

        hosted.next_offset = hosted.next_offset.max(partition.log.log_start_offset().0);
        let read_committed = false;
        let read = PartitionRead::at(hosted.next_offset, LOAD_BYTES, read_committed);
        let request = OwnerRequest::Read(read);
        let ticket = cx.ticket(self.pending.insert((instance, Pending::Read)), M::RECIPIENT.item());
        replicas.request_locally(cx, instance.partition, ticket, request);
    }

    /// Appends a batch to a partition's log. [`Event::Appended`] reports the result.
    pub(super) fn append(
        &mut self,
        cx: &mut Context,
        replicas: &mut Replicas,
        id: PartitionId,
        append: M::Append,
        batch: ValidatedBatch,
    ) {
        if let Some(ticket) = self.begin_append(cx, id, append) {
            let request = OwnerRequest::Append { batch, acks: Acks::All, client: None };
            replicas.request_locally(cx, id, ticket, request);
        }
    }

    /// Fails an append whose records cannot be encoded, as if the log had found them too large.
    pub(super) fn refuse_append(&mut self, cx: &mut Context, id: PartitionId, append: M::Append) {
        if let Some(ticket) = self.begin_append(cx, id, append) {
            cx.respond(ticket, OwnerResponse::Appended(Err(ErrorCode::MessageTooLarge.into())));
        }
    }

    /// Returns the ticket for the result, or `None` if the partition has no state machine any more.
    fn begin_append(&mut self, cx: &Context, id: PartitionId, append: M::Append) -> Option<Ticket> {
        let instance = self.hosted.get(&id)?.instance(id);
        self.sequence += 1;
        let key = self.pending.insert((instance, Pending::Append(self.sequence, append)));
        Some(cx.ticket(key, M::RECIPIENT.item()))
    }

    /// Handles the response to a read or an append. A read without records ends the load.
    pub(super) fn on_response(
        &mut self,
        cx: &mut Context,
        key: Key,
        response: OwnerResponse,
    ) -> Option<(PartitionId, Event<M::Append>)> {
        #[expect(clippy::wildcard_enum_match_arm, reason = "the runtime only reads and appends")]
        let result = match response {
            OwnerResponse::Read(Ok(ReadDone { plan: Some(plan), .. })) => {
                // The entry stays pending, and the file read uses its slot as the token.
                let ReadPlan { file, position, length, .. } = plan;
                let token = M::OWNER.token(key.slot);
                cx.ops.push(Op::Read { token, file, position, length });
                return None;
            }
            OwnerResponse::Read(read) => read.map(|done| done.high_watermark),
            response => append_result(response)?,
        };

        let (instance, pending) = self.pending.remove(key)?;
        let hosted = self.instance_mut(instance)?;

        match (pending, result) {
            (Pending::Append(_, append), result) => {
                Some((instance.partition, Event::Appended(append, result)))
            }
            (Pending::Read, Err(error)) => {
                self.retry(cx, instance, error.name());
                None
            }
            (Pending::Read, Ok(_)) => {
                let Load::Running(progress) = std::mem::replace(&mut hosted.load, Load::Done)
                else {
                    return None;
                };
                let Progress { records, bytes, since, .. } = progress;
                let ms = cx.now.mono.since(since) / 1_000_000;
                if ms >= SLOW_LOAD_MS {
                    let name = Self::name(instance.partition);
                    info!(
                        target: target::COORDINATOR,
                        partition = name,
                        records,
                        bytes,
                        duration_ms = ms,
                        "loaded {}",
                        M::CONTENT
                    );
                }
                Some((instance.partition, Event::Loaded(progress)))
            }
        }
    }

    /// Replays the batches of a completed read, and begins the next read.
    pub(super) fn on_completion(
        &mut self,
        cx: &mut Context,
        replicas: &mut Replicas,
        completion: Completion<MessageBatch>,
    ) {
        let Completion::Read { token, result } = completion else { return };
        let key = self.pending.key_at(token.seq);
        let Some((instance, _)) = key.and_then(|key| self.pending.remove(key)) else { return };

        let bytes = match result {
            Ok(bytes) => bytes,
            Err(error) => return self.retry(cx, instance, &error.to_string()),
        };
        match self.replay(cx, replicas, instance, &bytes) {
            Ok(()) => self.read(cx, replicas, instance),
            Err(error) => self.retry(cx, instance, &error.to_string()),
        }
    }

    /// Applies the batches in `bytes` to a loading state machine, unless it has been replaced.
    fn replay(
        &mut self,
        cx: &mut Context,
        replicas: &Replicas,
        instance: Instance,
        bytes: &Bytes,
    ) -> Result<(), NoCompleteBatch> {
        let Some(Hosted { coordinator, next_offset, load: Load::Running(progress), .. }) =
            self.instance_mut(instance)
        else {
            return Ok(());
        };

        let from = *next_offset;
        let offsets_topic::Decoded { next_offset: next, unreadable } =
            offsets_topic::decode(bytes, from, |entry| {
                progress.records += 1;
                coordinator.replay_entry(cx.now, entry)
            });
        if next <= from {
            return Err(NoCompleteBatch(from));
        }

        *next_offset = next;
        progress.failures = 0;
        progress.bytes += bytes.len() as u64;

        let name = Self::name(instance.partition);
        if cx.now.mono >= progress.reported_at.plus_ms(REPORT_MS) {
            progress.reported_at = cx.now.mono;
            let end = replicas
                .partitions()
                .get(instance.partition)
                .map_or(next, |partition| partition.log.high_watermark().0);
            info!(
                target: target::COORDINATOR,
                partition = name,
                offset = next,
                end_offset = end,
                "still loading {}",
                M::CONTENT
            );
        }

        if unreadable > 0 {
            warn!(
                target: target::COORDINATOR,
                partition = name,
                "skipped {unreadable} unreadable records between offsets {from} and {next}"
            );
        }
        Ok(())
    }

    /// Repeats a failed read after a backoff, so that a coordinator never stays unloaded.
    fn retry(&mut self, cx: &mut Context, instance: Instance, reason: &str) {
        let Some(Hosted { next_offset, load: Load::Running(progress), .. }) =
            self.instance_mut(instance)
        else {
            return;
        };

        // The exponent is capped so that the shift cannot overflow.
        let backoff_ms = (BACKOFF_MS_MIN << progress.failures.min(20)).min(BACKOFF_MS_MAX);
        progress.failures = progress.failures.saturating_add(1);

        let name = Self::name(instance.partition);
        let content = M::CONTENT;
        // A lasting fault is logged less and less often.
        if progress.failures.is_power_of_two() {
            warn!(
                target: target::COORDINATOR,
                partition = name,
                offset = %next_offset,
                backoff_ms,
                "cannot load {content} and will retry: {reason}"
            );
        }
        M::count_load_failure(&cx.counters);
        self.deadlines.add(cx.now.mono.plus_ms(backoff_ms), Timer::Retry(instance));
    }

    fn name(id: PartitionId) -> String {
        format!("{}-{}", M::TOPIC, id.index)
    }

    /// Sets a partition's timer to its state machine's deadline. Call it after every input.
    pub(super) fn schedule(&mut self, id: PartitionId) {
        if let Some(hosted) = self.hosted.get_mut(&id) {
            self.deadlines.reset(
                &mut hosted.deadline,
                hosted.coordinator.deadline(),
                Timer::Machine(id),
            );
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Mono> {
        self.deadlines.next()
    }

    /// Runs the earliest timer if it is due. Returns the partition whose state machine is due.
    pub(super) fn on_timer(
        &mut self,
        cx: &mut Context,
        replicas: &mut Replicas,
    ) -> Option<PartitionId> {
        match self.deadlines.pop_due(cx.now.mono)? {
            Timer::Machine(id) => {
                self.hosted.get_mut(&id)?.deadline = None;
                return Some(id);
            }
            Timer::Retry(instance) if !cx.is_stopping() => self.read(cx, replicas, instance),
            Timer::Retry(_) => {}
        }
        None
    }
}

/// The base offset or the error of an append's response.
pub(super) fn append_result(response: OwnerResponse) -> Option<Result<i64, ErrorCode>> {
    let OwnerResponse::Appended(result) = response else { return None };
    Some(result.map(|appended| appended.base_offset).map_err(|failure| failure.error))
}

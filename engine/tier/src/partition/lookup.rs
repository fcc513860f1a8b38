//! The queries of ListOffsets that depend on the tier. A partition runs one at a time.

use std::collections::VecDeque;

use millrace_engine::{Log, Offset};
use millrace_io::{Mono, Op};

use super::Partition;
use super::leader::LOG_WAIT_MS;
use crate::control::Control;
use crate::service::{Env, Output};
use crate::task::{Io, TaskId};
use crate::{Event, Found, PartitionKey, Result, read};

/// The most lookups that wait in one partition. Further ones fail at once.
const QUEUED_MAX: usize = 1024;

/// A query for an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The first record with at least this timestamp.
    Timestamp(i64),
    /// The first record with the largest timestamp.
    MaxTimestamp,
    /// The last offset in the tier.
    LastTiered,
    /// The first offset that is not in the tier.
    FirstPending,
}

#[derive(Default)]
pub(crate) struct Lookups {
    /// Each lookup with its ticket and its deadline.
    queue: VecDeque<(Lookup, u64, Mono)>,
    /// The search for the first of them.
    task: Option<TaskId>,
}

impl Lookups {
    pub(crate) fn push(&mut self, env: &mut Env, key: PartitionKey, lookup: Lookup, ticket: u64) {
        if self.queue.len() >= QUEUED_MAX {
            return env.events.push_back(Event::Found(key, ticket, Found::Unavailable));
        }
        self.queue.push_back((
            lookup,
            ticket,
            env.now.mono.plus_ms(env.settings.lookup_timeout_ms),
        ));
    }

    pub(crate) fn on_searched(&mut self, env: &mut Env, key: PartitionKey, result: Result<Found>) {
        let found = result.unwrap_or_else(|error| {
            env.on_failure(Some(key), &mut 0, error);
            Found::Unavailable
        });
        self.finish_first(env, key, found);
    }

    pub(super) fn fail_all(&mut self, env: &mut Env, key: PartitionKey) {
        while !self.queue.is_empty() {
            self.finish_first(env, key, Found::Unavailable);
        }
    }

    fn finish_first(&mut self, env: &mut Env, key: PartitionKey, found: Found) {
        self.task.take().inspect(|task| env.tasks.cancel(*task));
        env.events
            .extend(self.queue.pop_front().map(|(_, ticket, _)| Event::Found(key, ticket, found)));
    }
}

impl Partition {
    /// Advances the lookups. Returns true if the local start must not move now, because a search of
    /// the local log is about to continue where that of the tier has ended.
    pub(super) fn advance_lookups<M>(
        &mut self,
        env: &mut Env,
        control: &Control,
        log: &mut Log,
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let has_lookups = !self.lookups.queue.is_empty();
        while let Some(&(lookup, _, deadline)) = self.lookups.queue.front() {
            let found = if deadline <= env.now.mono {
                Some(Found::Unavailable)
            } else if self.lookups.task.is_some() {
                None
            } else if let Some(end) = self
                .common_end(log)
                .filter(|end| log.local_start_offset() <= log.log_start_offset().max(*end))
            {
                self.look_up(env, log, lookup, end, ops)
            } else {
                self.is_unavailable(control).then_some(Found::Unavailable)
            };
            let Some(found) = found else { break };
            self.lookups.finish_first(env, self.assignment.prefix.partition, found);
        }
        has_lookups
    }

    /// Returns the result, or `None` if it needs I/O. The tier ends at `end`.
    fn look_up<M>(
        &mut self,
        env: &mut Env,
        log: &mut Log,
        lookup: Lookup,
        end: Offset,
        ops: &mut Vec<Op<M>>,
    ) -> Option<Found> {
        let manifest = self.manifest.clone()?;
        let key = manifest.prefix.partition;
        let remote = log.log_start_offset()..log.local_start_offset();
        let target = match lookup {
            Lookup::LastTiered if end <= remote.start => return Some(Found::Nothing),
            Lookup::LastTiered => return Some(Found::Boundary(end.plus(-1))),
            Lookup::FirstPending => return Some(Found::Boundary(end.max(remote.start))),
            Lookup::Timestamp(target) => target,
            Lookup::MaxTimestamp => {
                let Some(local) = log.largest_timestamp(ops) else {
                    env.visit_at(env.now.mono.plus_ms(LOG_WAIT_MS), key);
                    return None;
                };
                let entries =
                    manifest.entries_from(remote.start).take_while(|it| it.id.base < remote.end);
                entries.map(|it| it.max_timestamp).fold(local, i64::max)
            }
        };
        let task = |io: Io| async move {
            let found = read::search(&io, &manifest, remote, target).await?;
            Ok(found.map_or(Found::Local(lookup), Found::Record))
        };
        self.lookups.task = Some(env.spawn(task, move |result| Output::Searched(key, result)));
        None
    }
}

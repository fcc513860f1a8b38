//! Loads and unloads the share partitions of a shard, and routes requests and results to them.
//!
//! A share partition is loaded by its first fetch. It is unloaded when the leadership ends, when its
//! state cannot be stored, and when its group has no session left on this broker. The last rule lets
//! an offset reset take effect, which requires an empty group.

use std::sync::Arc;

use millrace_io::Completion;
use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_share::{Session, ShareError, ShareKey};
use millrace_wire::Uuid;

use super::ShareTimer;
use super::partition::{Env, SharePartition};
use crate::context::shares::{ShareAction, ShareRequest, ShareResponse, share_sessions};
use crate::context::{MessageBatch, OwnerResponse, PartitionId};
use crate::coordinators::{CoordinatorsMut, Timer};

impl CoordinatorsMut<'_> {
    /// Serves a member's request for a partition that this shard leads.
    pub(in crate::coordinators) fn run_share_request(
        &mut self,
        id: PartitionId,
        ticket: Ticket,
        request: ShareRequest,
    ) {
        let shares = &mut self.state.shares;
        let share_key = ShareKey {
            group: Arc::clone(&request.member.group),
            topic: id.topic,
            partition: id.index,
        };

        let key = match (shares.by_key.get(&share_key), &request.action) {
            (Some(key), _) => *key,
            (None, ShareAction::Unwatch(_)) => return,
            (None, action @ ShareAction::Acknowledge(_)) => {
                let message = "The share partition is not loaded, so the member holds no records.";
                let error = ShareError::new(ErrorCode::UnknownTopicOrPartition, message);
                return self.cx.respond(ticket, action.refuse(error).into());
            }
            (None, _) if request.member.is_closed() => {
                return self.cx.respond(ticket, ShareResponse::Ended(None).into());
            }
            (None, action) if shares.partitions.is_full() => {
                let error = ShareError::new(
                    ErrorCode::UnknownServerError,
                    "The broker has too many share partitions.",
                );
                return self.cx.respond(ticket, action.refuse(error).into());
            }
            (None, _) => {
                let settings = Arc::clone(shares.settings.get(self.cx, &share_key.group));
                let key = shares
                    .partitions
                    .insert(Box::new(SharePartition::new(share_key.clone(), settings)));
                shares.by_key.insert(share_key, key);
                shares.by_partition.entry(id).or_default().push(key);
                self.cx.counters.share_partitions.set(shares.partitions.len() as u64);
                key
            }
        };

        self.with_share_partition(key, |partition, env| partition.on_request(env, ticket, request));
    }

    /// Passes an input to a share partition, and starts the work that follows from it.
    pub(super) fn with_share_partition(
        &mut self,
        key: Key,
        step: impl FnOnce(&mut SharePartition, &mut Env<'_>),
    ) {
        let shares = &mut self.state.shares;
        // The result of a task may arrive after its share partition was unloaded.
        let Some(partition) = shares.partitions.get_mut(key) else { return };
        let id = PartitionId { topic: partition.key.topic, index: partition.key.partition };

        let mut env = Env {
            cx: self.cx,
            replicas: self.replicas,
            id,
            key,
            tasks: &mut shares.tasks,
            waiters: &mut shares.waiters,
            calls: Vec::new(),
        };

        step(partition, &mut env);
        let is_loaded = partition.advance(&mut env);
        let calls = env.calls;

        let deadline = if is_loaded { partition.deadline() } else { None };
        self.state.deadlines.reset(
            &mut partition.timer,
            deadline,
            Timer::Share(ShareTimer::Partition(key)),
        );

        if !is_loaded {
            shares.by_key.remove(&partition.key);
            shares.partitions.remove(key);
            let others = shares.by_partition.entry(id).or_default();
            others.retain(|other| *other != key);
            if others.is_empty() {
                shares.by_partition.remove(&id);
            }
            self.cx.counters.share_partitions.set(shares.partitions.len() as u64);
        }

        for (ticket, payload) in calls {
            self.begin_call(ticket, payload);
        }
    }

    /// Continues the share partitions of a partition that has become readable.
    pub(in crate::coordinators) fn resume_share_partitions(&mut self, id: PartitionId) {
        for key in self.state.shares.by_partition.get(&id).cloned().unwrap_or_default() {
            // The input is empty, because only the work that follows every input is needed.
            self.with_share_partition(key, |_, _| {});
        }
    }

    /// Unloads the share partitions of a partition whose leader epoch has ended.
    pub(in crate::coordinators) fn drop_share_partitions(&mut self, id: PartitionId) {
        let exists = self.cx.image.topic_by_id(id.topic).is_some();
        let error = if exists {
            ErrorCode::NotLeaderOrFollower
        } else {
            ErrorCode::UnknownTopicOrPartition
        };

        for key in self.state.shares.by_partition.remove(&id).unwrap_or_default() {
            self.with_share_partition(key, |partition, _| partition.fail(error.into()));
        }
    }

    pub(super) fn reconfigure_share_partitions(&mut self) {
        for (share_key, key) in self.state.shares.by_key.clone() {
            let settings = Arc::clone(self.state.shares.settings.get(self.cx, &share_key.group));
            self.with_share_partition(key, |partition, _| partition.reconfigure(settings));
        }
    }

    /// Updates the gauge of sessions, which shard 0 reports for the whole broker.
    pub(in crate::coordinators) fn count_share_sessions(&self) {
        if self.cx.id.0 == 0 {
            self.cx.counters.share_sessions.set(share_sessions(&self.cx.setup).count() as u64);
        }
    }

    /// Releases the records of a session that has ended.
    pub(in crate::coordinators) fn on_share_session_closed(&mut self, session: &Session) {
        self.count_share_sessions();

        let group = &session.member.group;
        let is_last =
            !share_sessions(&self.cx.setup).each().any(|sessions| sessions.has_group(group));
        // Keys sort by group first, so the group's share partitions start at this key.
        let first = ShareKey { group: Arc::clone(group), topic: Uuid::ZERO, partition: 0 };
        let loaded = self
            .state
            .shares
            .by_key
            .range(first..)
            .take_while(|(share_key, _)| share_key.group == *group);
        // The group's last session affects all its share partitions, which are then unloaded.
        let affected = loaded.filter(|(share_key, _)| {
            is_last
                || session
                    .partitions
                    .contains_key(&PartitionId::new(share_key.topic, share_key.partition))
        });

        for key in affected.map(|(_, key)| *key).collect::<Vec<_>>() {
            self.with_share_partition(key, |partition, _| {
                partition.on_session_closed(&session.member.id, is_last);
            });
        }
    }

    /// Handles a change of the log that a share partition watches.
    pub(crate) fn on_share_wake(&mut self, key: Key) {
        self.with_share_partition(key, |partition, _| partition.on_log_changed());
    }

    /// Handles the response to a ticket of `Recipient::Shares`.
    pub(crate) fn on_share_task_response(&mut self, task: Key, response: OwnerResponse) {
        if let Some((key, task)) = self.state.shares.tasks.remove(task) {
            self.with_share_partition(key, |partition, env| {
                partition.on_response(env, task, response);
            });
        }
    }

    pub(crate) fn on_share_completion(&mut self, completion: Completion<MessageBatch>) {
        let tasks = &mut self.state.shares.tasks;
        if let Completion::Read { token, result } = completion
            && let Some((key, task)) = tasks.key_at(token.seq).and_then(|task| tasks.remove(task))
        {
            self.with_share_partition(key, |partition, env| {
                partition.on_bytes(env, task, &result.unwrap_or_default());
            });
        }
    }
}

//! Mirroring: this broker as an ordinary client of other clusters.
//!
//! | Who | Does what | In |
//! | --- | --- | --- |
//! | Each shard | Fetches the mirrored partitions that it leads | `fetcher.rs`, `partition.rs` |
//! | Each shard | Prepares them for producers at a promotion | `seal.rs` |
//! | Shard 0 of each broker | Copies the offsets of the groups that the broker coordinates | `groups.rs`, `source_ends.rs` |
//! | Shard 0 of the first live broker | Compares the topics with the source's | `discovery.rs` |
//!
//! All of them report to the active controller (`task.rs`), which makes every decision
//! (`millrace-mirror`). A shard stores nothing besides its logs.

mod discovery;
mod env;
mod fetcher;
mod groups;
mod partition;
mod seal;
mod source;
mod source_ends;
mod task;

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_io::slab::{Key, Slab};
use millrace_io::ticket::REQUESTS_MAX;
use millrace_io::{Completion, Mono};
use millrace_mirror::{Mirror, State};

use crate::context::{AdminResponse, Context, MessageBatch, OwnerResponse};
use crate::coordinators::Coordinators;
use crate::mirrors::env::{Env, Pending};
use crate::mirrors::task::{Gauges, Task};
use crate::network::{Network, PeerEvent, SourceChannel};
use crate::replicas::Replicas;

pub(crate) struct Mirrors {
    /// The work for each mirror. Each version of a mirror gets a new number, so that late responses
    /// find nothing.
    tasks: BTreeMap<u32, Task>,
    last_number: u32,
    requests: Slab<(u32, Pending)>,
    deadline: Option<Mono>,
}

impl Mirrors {
    pub(crate) const fn new() -> Self {
        let requests = Slab::new(REQUESTS_MAX);
        Self { tasks: BTreeMap::new(), last_number: 0, requests, deadline: None }
    }

    pub(crate) const fn next_deadline(&self) -> Option<Mono> {
        self.deadline
    }
}

/// [`Mirrors`] with the components below it, borrowed for one call.
pub(crate) struct MirrorsMut<'a> {
    pub state: &'a mut Mirrors,
    pub cx: &'a mut Context,
    pub network: &'a mut Network,
    pub replicas: &'a mut Replicas,
    pub coordinators: &'a mut Coordinators,
}

impl MirrorsMut<'_> {
    /// Runs `act` on a task, unless the task has ended, and updates the deadline.
    fn with_task(&mut self, number: u32, act: impl FnOnce(&mut Task, &mut Env<'_>)) {
        let Self { state, cx, network, replicas, coordinators } = self;
        // Shutdown ends all tasks.
        if !cx.is_serving() {
            state.tasks.clear();
        }

        if let Some(task) = state.tasks.get_mut(&number) {
            let requests = &mut state.requests;
            act(task, &mut Env { number, cx, network, replicas, coordinators, requests });
        }
        state.deadline = state.tasks.values().map(Task::deadline).min();
    }

    /// Starts, replaces and ends tasks as the current image says.
    pub(crate) fn apply_image(&mut self) {
        if !self.cx.is_serving() || !self.cx.setup.has_broker() {
            return;
        }

        let mirrors: Vec<_> =
            Mirror::all(&self.cx.image).filter(|mirror| mirror.state != State::Promoted).collect();
        let is_outdated =
            |_: &u32, task: &mut Task| !mirrors.iter().any(|mirror| task.runs(mirror));
        let mut ended = Vec::new();
        for (number, task) in self.state.tasks.extract_if(.., is_outdated) {
            self.network.close_source_channels(self.cx, number);
            ended.push(task);
        }

        for mirror in mirrors {
            let running = self.state.tasks.iter().find(|(_, task)| task.runs(&mirror));
            let is_new = running.is_none();
            let number = running.map_or(self.state.last_number + 1, |(number, _)| *number);
            if is_new {
                self.state.last_number = number;
                self.state.tasks.insert(number, Task::new(self.cx, mirror.clone(), &mut ended));
            }
            self.with_task(number, |task, env| task.apply_image(env, mirror));
        }

        self.publish();
    }

    pub(crate) fn on_timer(&mut self) {
        self.state.deadline = None;
        for number in self.state.tasks.keys().copied().collect::<Vec<_>>() {
            self.with_task(number, Task::on_timer);
        }
        self.publish();
    }

    fn publish(&self) {
        Gauges::publish(&self.cx.counters, self.state.tasks.values().map(Task::gauges));
        let progress = self.state.tasks.values().map(Task::progress).collect();
        // If a reader holds the lock right now, the next tick publishes the progress.
        self.cx.counters.mirrors.publish(Arc::new(progress));
    }

    pub(crate) fn on_peer_event(&mut self, number: u32, channel: SourceChannel, event: PeerEvent) {
        self.with_task(number, |task, env| task.on_peer_event(env, channel, event));
    }

    /// Handles the response of a partition or of a group coordinator.
    pub(crate) fn on_response(&mut self, key: Key, response: OwnerResponse) {
        if let Some((number, pending)) = self.state.requests.remove(key) {
            self.with_task(number, |task, env| task.on_response(env, key, pending, response));
        }
    }

    pub(crate) fn on_admin_response(&mut self, key: Key, response: AdminResponse) {
        if let Some((number, pending)) = self.state.requests.remove(key) {
            self.with_task(number, |task, env| task.on_admin_response(env, &pending, response));
        }
    }

    /// Handles the read of the header of a log's last batch.
    pub(crate) fn on_completion(&mut self, completion: Completion<MessageBatch>) {
        if let Completion::Read { token, result } = completion
            && let Some(key) = self.state.requests.key_at(token.seq)
            && let Some((number, Pending::Tail(id))) = self.state.requests.remove(key)
        {
            self.with_task(number, |task, env| task.on_tail(env, id, key, result.ok()));
        }
    }
}

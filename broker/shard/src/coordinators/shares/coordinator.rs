//! Runs share coordinators on the runtime, one for each partition of `__share_group_state`.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_config::{View, setting};
use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;
use millrace_io::{Mono, Now};
use millrace_net::ErrorCode;
use millrace_replication::controller::NewTopic;
use millrace_replication::loss::{self, Losses};
use millrace_replication::{Image, ImageDelta};
use millrace_share::{
    CoordinatorConfig, Effect, SHARE_STATE_TOPIC, ShareCoordinator, ShareKey, StateRequest,
};
use millrace_wire::WireError;

use crate::context::{Context, OwnerRequest, OwnerResponse, PartitionId, Recipient, TokenOwner};
use crate::coordinators::offsets_topic::{
    Entry, SizeSettings, coordinator_partition_of, internal_topic, min_isr_of,
};
use crate::coordinators::runtime::{Event, StateMachine};
use crate::coordinators::{CoordinatorsMut, Pending, transactions_topic};

impl StateMachine for ShareCoordinator {
    const TOPIC: &'static str = SHARE_STATE_TOPIC;
    const CONTENT: &'static str = "share group state";
    const RECIPIENT: Recipient = Recipient::ShareLog;
    const OWNER: TokenOwner = TokenOwner::ShareLog;
    /// A share partition has at most one append in flight.
    type Append = ShareKey;
    type Snapshots = ();

    fn replay_entry(&mut self, _: Now, entry: Entry<'_>) -> Result<(), WireError> {
        let Entry::Record { key, value, .. } = entry else { return Ok(()) };
        self.replay(key, value)
    }

    fn deadline(&self) -> Option<Mono> {
        self.next_deadline()
    }
}

/// Returns the specification with which the topic is created. Only pruning deletes its records.
pub(crate) fn new_topic(view: &View<'_>, image: &Image) -> NewTopic {
    let size = SizeSettings {
        partitions: setting!("share.coordinator.state.topic.num.partitions"),
        replication_factor: setting!("share.coordinator.state.topic.replication.factor"),
        segment_bytes: setting!("share.coordinator.state.topic.segment.bytes"),
    };
    let mut topic = internal_topic(view, image, SHARE_STATE_TOPIC, size);

    let min_isr = min_isr_of(view, &topic, setting!("share.coordinator.state.topic.min.isr"));
    let configs = [
        ("cleanup.policy", "delete"),
        ("compression.type", "producer"),
        ("min.insync.replicas", &min_isr),
        ("retention.bytes", "-1"),
        ("retention.ms", "-1"),
    ];
    topic.configs.retain(|(name, _)| name != "cleanup.policy");
    topic.configs.extend(configs.map(|(name, value)| (name.to_owned(), Some(value.to_owned()))));
    topic
}

/// Returns the partition that stores a share partition's state, or `None` before the topic exists.
pub(crate) fn share_coordinator_of(cx: &Context, key: &ShareKey) -> Option<PartitionId> {
    coordinator_partition_of(&cx.image, SHARE_STATE_TOPIC, &key.to_string())
}

pub(super) fn partition_exists(cx: &Context, key: &ShareKey) -> bool {
    cx.image.topic_by_id(key.topic).is_some_and(|topic| topic.partition(key.partition).is_some())
}

impl CoordinatorsMut<'_> {
    pub(in crate::coordinators) fn host_share_coordinator(&mut self, id: PartitionId) {
        let view = self.cx.view();
        let config = CoordinatorConfig {
            updates_per_snapshot: view
                .unsigned(setting!("share.coordinator.snapshot.update.records.per.snapshot")),
            write_timeout_ms: view.unsigned(setting!("share.coordinator.write.timeout.ms")),
            prune_interval_ms: view
                .unsigned(setting!("share.coordinator.state.topic.prune.interval.ms")),
            history_ms: self
                .cx
                .setup
                .tier
                .as_ref()
                .map_or(0, millrace_tier::Settings::group_history_ms),
        };
        self.state.shares.coordinators.host(id, ShareCoordinator::new(config));
    }

    pub(in crate::coordinators) fn drop_share_coordinator(&mut self, id: PartitionId) {
        self.with_share_coordinator(id, |coordinator, _| coordinator.resign());
        self.state.shares.coordinators.remove(id);
    }

    /// Passes a request to a share coordinator of this shard.
    pub(in crate::coordinators) fn run_state_request(
        &mut self,
        id: PartitionId,
        ticket: Ticket,
        request: StateRequest,
    ) {
        if !self.state.shares.coordinators.hosted.contains_key(&id) {
            let result = Err(ErrorCode::NotCoordinator.into());
            return self.cx.respond(ticket, OwnerResponse::ShareState(Box::new(result)));
        }

        let key = &request.key;
        // `losses` becomes `None` if the partition does not exist.
        let topic = self
            .cx
            .image
            .topic_by_id(key.topic)
            .filter(|topic| topic.partition(key.partition).is_some());
        let losses = topic.map(|topic| Losses::of(&self.cx.image, &topic.name, key.partition));
        let is_after_loss = loss::is_share_state_suspected(&self.cx.image, id.index);

        self.with_share_coordinator(id, |coordinator, now| {
            if is_after_loss {
                coordinator.suspect_loss();
            }
            coordinator.on_request(now, ticket, request, losses);
        });
    }

    /// Handles the response to a read or an append of a share coordinator.
    pub(crate) fn on_share_log_response(&mut self, key: Key, response: OwnerResponse) {
        let runtime = &mut self.state.shares.coordinators;
        let Some((id, event)) = runtime.on_response(self.cx, key, response) else { return };

        let end_offset = runtime.hosted.get(&id).map_or(0, |hosted| hosted.next_offset);
        self.with_share_coordinator(id, |coordinator, now| match event {
            Event::Loaded(_) => coordinator.on_loaded(now, end_offset),
            Event::Appended(share_key, result) => coordinator.on_appended(now, &share_key, result),
        });
    }

    pub(in crate::coordinators) fn on_share_coordinator_due(&mut self, id: PartitionId) {
        // The image of a starting broker may lack topics that exist.
        let image = Arc::clone(&self.cx.image);
        let is_current = self.cx.is_serving();
        self.with_share_coordinator(id, |coordinator, now| {
            coordinator.on_timer(now, |topic| is_current && image.topic_by_id(topic).is_none());
        });
    }

    pub(super) fn delete_share_topics(&mut self, delta: &ImageDelta) {
        let deleted: BTreeSet<_> = delta.deleted_topics.iter().map(|topic| topic.id).collect_tree();
        if deleted.is_empty() {
            return;
        }

        for id in self.state.shares.coordinators.ids() {
            self.with_share_coordinator(id, |coordinator, now| {
                coordinator.delete_topics(now, |topic| deleted.contains(&topic));
            });
        }
    }

    /// Passes an input to a partition's share coordinator, if it has one, and executes its effects.
    fn with_share_coordinator(
        &mut self,
        id: PartitionId,
        step: impl FnOnce(&mut ShareCoordinator, Now),
    ) {
        let Self { state, cx, replicas, .. } = self;
        let runtime = &mut state.shares.coordinators;
        let Some(hosted) = runtime.hosted.get_mut(&id) else { return };
        step(&mut hosted.coordinator, cx.now);
        runtime.schedule(id);

        while let Some(effect) =
            runtime.hosted.get_mut(&id).and_then(|hosted| hosted.coordinator.next_effect())
        {
            match effect {
                Effect::Append { share: share_key, key, value, needs_sync } => {
                    // An acknowledgement is as durable as the record that it acknowledges.
                    let topic = cx.topics.by_id(&cx.setup, &cx.image, share_key.topic);
                    let is_synced = topic.is_some_and(|topic| replicas.is_weaker_than(id, &topic));
                    if needs_sync || is_synced {
                        replicas.demand_sync(id);
                    }

                    cx.counters.share_state_writes.add(1);
                    let batch = transactions_topic::encode(cx.now, &key, value.as_deref());
                    runtime.append(cx, replicas, id, share_key, batch);
                }
                Effect::Reply(ticket, result) => {
                    cx.respond(ticket, OwnerResponse::ShareState(Box::new(result)));
                }
                Effect::Prune(offset) => {
                    let pending = state.requests.insert(Pending::Prune);
                    let ticket = cx.ticket(pending, Recipient::Coordinators.item());
                    let request = OwnerRequest::DeleteRecords { offset, wait_ms: 0 };
                    replicas.request_locally(cx, id, ticket, request);
                }
            }
        }
    }
}

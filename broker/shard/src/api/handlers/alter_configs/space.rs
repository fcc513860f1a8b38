//! Refuses a change that ends the compression of topics whose original bytes would not fit their disks.
//!
//! Compaction would write those bytes, and so would the copy onto a replaced disk. The broker that
//! receives the request knows its own disks, and the active controller those of all brokers.

use millrace_config::View;
use millrace_config::topic::compresses;
use millrace_net::ErrorCode;
use millrace_replication::{BrokerId, ResourceType};
use millrace_wire::Uuid;

use super::{Resource, altered};
use crate::api::Handler;
use crate::api::handlers::admin::{Outcome, failure};
use crate::network::ReplyTo;

const REFUSAL: ErrorCode = ErrorCode::PolicyViolation;

pub(super) fn is_refusal(outcome: &Outcome) -> bool {
    outcome.0 == REFUSAL.code()
}

impl Handler<'_> {
    pub(super) fn check_space(
        &self,
        to: &ReplyTo,
        kind: ResourceType,
        resource: &Resource,
    ) -> Result<(), Outcome> {
        let image = &self.cx.image;
        let is_own_broker = resource.name == self.cx.setup.node_id.to_string();

        if kind == ResourceType::Topic {
            let view = self.cx.view();
            let after = altered(to, image.topic_config(&resource.name), resource);
            self.check_disks(None, |topic| {
                let is_changed = topic == resource.name;
                compresses(&view, if is_changed { Some(&after) } else { image.topic_config(topic) })
            })
        } else if kind == ResourceType::Broker && (resource.name.is_empty() || is_own_broker) {
            let only = is_own_broker.then_some(BrokerId(self.cx.setup.node_id));
            self.with_altered_view(to, resource, |view: &View<'_>| {
                self.check_disks(only, |topic| compresses(view, image.topic_config(topic)))
            })
        } else {
            Ok(())
        }
    }

    /// Checks the disks of all brokers or of `only` one, given which topics compress after the change.
    fn check_disks(
        &self,
        only: Option<BrokerId>,
        will_compress: impl Fn(&str) -> bool,
    ) -> Result<(), Outcome> {
        let image = &self.cx.image;
        let view = self.cx.view();
        let will_be_plain =
            |id: Uuid| image.topic_by_id(id).is_some_and(|topic| !will_compress(&topic.name));
        let compresses_now = |id: Uuid| {
            image
                .topic_by_id(id)
                .is_some_and(|topic| compresses(&view, image.topic_config(&topic.name)))
        };

        let savings = &self.cx.setup.shared.limits.savings;
        let own_id = BrokerId(self.cx.setup.node_id);
        let own = savings.own().into_iter().map(|disk| (own_id, disk));
        let reported = savings.reported(self.cx.now.mono).into_iter();
        let others = reported.filter(|(broker, _)| only.is_none() && *broker != own_id);

        for (broker, disk) in own.chain(others) {
            let affected =
                disk.topics.iter().filter(|(id, _)| will_be_plain(**id) && compresses_now(**id));
            let largest = affected.max_by_key(|(_, bytes)| **bytes);
            if let Some(topic) = largest.and_then(|(id, _)| image.topic_by_id(*id))
                && let Some(bytes) = disk.excess(will_be_plain)
            {
                let reason = format!(
                    "this change ends segment compression. The original records take {} MB more, \
                     and {} on node {broker} has room for {} MB. Make room first, for example with \
                     retention.bytes on topic {}",
                    bytes.div_ceil(1_000_000),
                    disk.dir,
                    disk.room_bytes / 1_000_000,
                    topic.name
                );
                return Err(failure(REFUSAL, &reason));
            }
        }
        Ok(())
    }
}

//! Creates topics, changes settings and finds coordinators.

use millrace_replication::ResourceType;
use millrace_requests as requests;
use millrace_world::Rng;

use super::ledger::Policy;
use super::site::{Side, Site};
use super::{COMPACTED, Checked, Run, TIERED, Topic};
use crate::cluster::script::Script as _;

pub(super) const OFFSETS: Topic = "__consumer_offsets";
pub(super) const TRANSACTIONS: Topic = "__transaction_state";

/// The name and the value of a setting.
pub(super) type Setting = (&'static str, &'static str);

/// Returns the settings of every topic. A segment holds two or three batches.
pub(super) fn common_settings(replicas: usize) -> [Setting; 3] {
    [
        ("internal.segment.bytes", "350"),
        ("file.delete.delay.ms", "0"),
        ("min.insync.replicas", if replicas > 1 { "2" } else { "1" }),
    ]
}

pub(super) fn policy_settings(policy: Policy, rng: &mut Rng) -> Vec<Setting> {
    match policy {
        Policy::Local => Vec::new(),
        Policy::Tiered => vec![
            ("remote.storage.enable", "true"),
            // With -2, the local limit is that of `retention.bytes`.
            ("local.retention.bytes", if rng.chance_per_mille(500) { "300" } else { "-2" }),
        ],
        Policy::Compacted => {
            vec![("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0.1")]
        }
    }
}

impl Run {
    pub(super) fn create_topics(&mut self) -> Checked {
        for (topic, policy) in [(TIERED, Policy::Tiered), (COMPACTED, Policy::Compacted)] {
            self.site.create_topic(Side::Main, topic, policy)?;
            self.ledger.add_topic(topic, policy);
        }
        Ok(())
    }
}

impl Site {
    pub(super) fn create_topic(&mut self, side: Side, topic: Topic, policy: Policy) -> Checked {
        let replicas = if side == Side::Main { self.node_count() } else { 1 };
        let mut settings = policy_settings(policy, self.rng());
        settings.extend(common_settings(replicas));
        // The mirrored topic keeps its tombstones, because a mirror that lags for longer than
        // their retention stops and needs a new copy.
        if topic == COMPACTED && self.rng().chance_per_mille(500) {
            settings.push(("delete.retention.ms", "500"));
        }

        let replicas = i16::try_from(replicas).expect("there are few nodes");
        self.ensure_topic(side.leader(topic), requests::topic(topic, 1, replicas, &settings))
    }

    /// Changes settings in the main cluster.
    pub(super) fn configure(
        &mut self,
        resource_type: ResourceType,
        name: &str,
        settings: &[(&str, &str)],
    ) -> Checked {
        let request = requests::alter_configs(resource_type, name, settings);
        // The topic only selects the node that gets the request.
        self.execute(Side::Main.leader(TIERED), &request, 1).map(drop)
    }

    /// Makes the cluster create [`OFFSETS`] or [`TRANSACTIONS`] if it lacks that topic.
    pub(super) fn find_coordinator(&mut self, side: Side, topic: Topic) -> Checked {
        if side == Side::Main && self.cluster.image().topic(topic).is_some() {
            return Ok(());
        }

        let request = requests::find_coordinator((topic == TRANSACTIONS).into(), "any");
        self.execute(side.leader(topic), &request, 3).map(drop)
    }
}

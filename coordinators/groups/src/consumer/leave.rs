//! Removal of members that leave or time out, and temporary leaves of static members.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_net::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};

use super::heartbeat::{Planner, leave_records};
use super::record::ConsumerRecord;
use super::{ConsumerGroup, ConsumerMember, EPOCH_AWAY, HeldPartitions};
use crate::membership::Refusal;

impl Planner<'_> {
    /// Plans the change for a heartbeat with epoch -1 (leave) or -2 (temporary leave of a static
    /// member).
    pub(crate) fn leave(
        &self,
        request: &ConsumerGroupHeartbeatRequest,
    ) -> Result<(Leaving, ConsumerGroupHeartbeatResponse), Refusal> {
        let member = self.find(request, &request.member_id)?.member;
        let response = ConsumerGroupHeartbeatResponse {
            member_id: Some(request.member_id.clone()),
            member_epoch: request.member_epoch,
            ..ConsumerGroupHeartbeatResponse::default()
        };

        if request.member_epoch == EPOCH_AWAY {
            // The static member keeps its membership and partitions until its session expires.
            let mut away = member;
            away.epoch = EPOCH_AWAY;
            away.pending = HeldPartitions::new();
            return Ok((Leaving::Away(Box::new(away.current_record())), response));
        }

        Ok((Leaving::Gone(BTreeSet::from([Arc::clone(&member.id)])), response))
    }

    /// Returns the records that remove members and bump the group epoch, so that their partitions
    /// are reassigned.
    pub(crate) fn fence(&self, removed: &BTreeSet<Arc<str>>) -> Vec<ConsumerRecord> {
        let mut records: Vec<ConsumerRecord> = removed.iter().flat_map(leave_records).collect();

        let stays = |member: &&ConsumerMember| !removed.contains(&member.id);
        let members = || self.group.members.values();
        let departed_regexes: BTreeSet<&String> = members()
            .filter(|member| removed.contains(&member.id) && !member.regex.is_empty())
            .map(|member| &member.regex)
            .collect_tree();
        for regex in departed_regexes {
            if !members().filter(stays).any(|member| member.regex == *regex) {
                records.push(ConsumerRecord::Regex(regex.clone(), None));
            }
        }

        let hash = self.group.subscription_hash(members().filter(stays), self.image);
        records.push(ConsumerGroup::epoch_record(self.group.epoch.saturating_add(1), hash));

        // The retention period of the offsets starts now.
        if members().all(|member| removed.contains(&member.id)) {
            let target_epoch = self.group.target_epoch;
            records.push(ConsumerGroup::target_epoch_record(target_epoch, self.now.wall.0));
        }
        records
    }
}

/// The result of a leave request.
#[derive(Clone, Debug)]
pub(crate) enum Leaving {
    /// A static member leaves temporarily.
    Away(Box<ConsumerRecord>),
    /// These members leave permanently.
    Gone(BTreeSet<Arc<str>>),
}

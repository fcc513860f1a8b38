//! DescribeGroups of classic groups.

use millrace_net::ErrorCode;
use millrace_net::messages::describe_groups::{DescribedGroup, DescribedGroupMember};

use super::group::{Group, GroupState};

/// The first DescribeGroups version in which an unknown group is an error.
const NOT_FOUND_FROM: i16 = 6;

impl Group {
    pub(super) fn describe(&self) -> DescribedGroup {
        // During a rebalance, no protocol is selected for which all members have metadata.
        let protocol = match self.state() {
            GroupState::Stable => self.protocol_name.as_deref(),
            GroupState::Empty
            | GroupState::PreparingRebalance
            | GroupState::CompletingRebalance => None,
        };

        let members = self.members.values().map(|member| DescribedGroupMember {
            member_id: member.id.to_string(),
            group_instance_id: member.instance.as_deref().map(str::to_owned),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            member_metadata: protocol.map_or_default(|protocol| member.metadata(protocol)),
            member_assignment: member.assignment.clone(),
        });

        DescribedGroup {
            group_id: self.name.to_string(),
            group_state: self.state().name().to_owned(),
            protocol_type: self.protocol_type.clone().unwrap_or_default(),
            protocol_data: protocol.unwrap_or_default().to_owned(),
            members: members.collect(),
            ..DescribedGroup::default()
        }
    }
}

/// Returns the DescribeGroups result for a group that is missing or not a classic group.
pub(super) fn describe_unknown(group_id: &str, version: i16, message: String) -> DescribedGroup {
    let mut described = DescribedGroup {
        group_id: group_id.to_owned(),
        group_state: "Dead".to_owned(),
        ..DescribedGroup::default()
    };

    if version >= NOT_FOUND_FROM {
        described.error_code = ErrorCode::GroupIdNotFound.code();
        described.error_message = Some(message);
    }
    described
}

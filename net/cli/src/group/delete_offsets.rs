//! `millrace group delete-offsets` removes topics or partitions from a group, which then reports no lag for them.

use clap::Args;
use millrace_net::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsRequestTopic,
};
use millrace_net::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use serde_json::json;

use super::{coordinator, listed, share};
use crate::Common;
use crate::error::{CliError, check};
use crate::selector::{SELECTOR, Selector, indexes};

#[derive(Debug, Args)]
#[command(after_help = examples!["group delete-offsets billing --topic old-orders"])]
pub struct DeleteOffsets {
    /// The group id.
    name: String,
    /// The topic, or some of its partitions. A share group takes only whole topics.
    #[arg(long, value_name = SELECTOR)]
    topic: Selector,
    #[command(flatten)]
    common: Common,
}

impl DeleteOffsets {
    pub(super) fn run(self) -> Result<(), CliError> {
        let mut cluster = self.common.connect()?;
        let indexes = indexes(&self.topic.resolve(&mut cluster)?);
        crate::irreversible::list_offsets(&cluster, &self.name, Some(self.topic.clone()));

        let (group_id, name) = (self.name, self.topic.topic);
        let place = format!("offsets of topic {name} in group {group_id}");
        let value = json!({ "group": group_id, "topic": name, "partitions": indexes });
        let node = coordinator(&mut cluster, &group_id)?;
        if listed(&mut cluster, node, &group_id)?
            .is_some_and(|it| it.group_type.eq_ignore_ascii_case(share::TYPE))
        {
            if !self.topic.partitions.is_empty() {
                return Err(CliError::refused(
                    "a share group's offsets can be deleted only for a whole topic",
                ));
            }
            let topics = vec![DeleteShareGroupOffsetsRequestTopic { topic_name: name }];
            let response =
                cluster.node(node)?.call(&DeleteShareGroupOffsetsRequest { group_id, topics })?;
            check(&place, response.error_code, response.error_message.as_deref())?;
            response
                .responses
                .iter()
                .try_for_each(|it| check(&place, it.error_code, it.error_message.as_deref()))?;
        } else {
            let partitions = indexes
                .into_iter()
                .map(|partition_index| OffsetDeleteRequestPartition { partition_index });
            let topics = vec![OffsetDeleteRequestTopic { name, partitions: partitions.collect() }];
            let response = cluster.node(node)?.call(&OffsetDeleteRequest { group_id, topics })?;
            check(&place, response.error_code, None)?;
            response
                .topics
                .iter()
                .flat_map(|it| &it.partitions)
                .try_for_each(|it| check(&place, it.error_code, None))?;
        }
        self.common.output().either(&value, &format!("deleted the {place}"))
    }
}

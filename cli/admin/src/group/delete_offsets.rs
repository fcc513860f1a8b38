//! `millrace group delete-offsets` removes topics or partitions from a group, which then reports no lag for them.

use clap::Args;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::examples;
use millrace_cli_base::selector::{SELECTOR, Selector, indexes};
use millrace_net::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsRequestTopic,
};
use millrace_net::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use serde_json::json;

use super::{coordinator, is_share_group, stored_offsets};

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
        // This warns of the offsets that the deletion loses.
        crate::irreversible::list_offsets(&cluster, &self.name, Some(self.topic.clone()));

        let group_id = self.name;
        let name = self.topic.topic;
        let subject = format!("offsets of topic {name} in group {group_id}");
        let value = json!({ "group": group_id, "topic": name, "partitions": indexes });

        // The broker reports success for offsets that do not exist, but its other errors come first.
        let stored = stored_offsets(&mut cluster, &group_id)?.remove(&name).unwrap_or_default();
        let deletes_nothing = !indexes.iter().any(|index| stored.contains_key(index));

        let node = coordinator(&mut cluster, &group_id)?;
        let is_share = is_share_group(&mut cluster, node, &group_id)?;
        if is_share {
            if !self.topic.partitions.is_empty() {
                return Err(CliError::refused(
                    "a share group's offsets can be deleted only for a whole topic",
                ));
            }
            let topics = vec![DeleteShareGroupOffsetsRequestTopic { topic_name: name }];
            let response =
                cluster.node(node)?.call(&DeleteShareGroupOffsetsRequest { group_id, topics })?;
            check(&subject, response.error_code, response.error_message.as_deref())?;
            for topic in &response.responses {
                check(&subject, topic.error_code, topic.error_message.as_deref())?;
            }
        } else {
            let partitions = indexes
                .into_iter()
                .map(|partition_index| OffsetDeleteRequestPartition { partition_index });
            let topics = vec![OffsetDeleteRequestTopic { name, partitions: partitions.collect() }];
            let response = cluster.node(node)?.call(&OffsetDeleteRequest { group_id, topics })?;
            check(&subject, response.error_code, None)?;
            for partition in response.topics.iter().flat_map(|topic| &topic.partitions) {
                check(&subject, partition.error_code, None)?;
            }
        }

        // A share group has state for partitions that have no start offset yet.
        if deletes_nothing && !is_share {
            return Err(CliError::refused(format!("there are no {subject}"))
                .hint("see `millrace group describe`"));
        }
        self.common.output().json_or_text(&value, &format!("deleted the {subject}"))
    }
}

//! The requests that the active controller serves for mirrors, and their responses.
//!
//! They travel as JSON in a private tagged field of an AlterConfigs request without resources.
//! Apache Kafka and older versions ignore the field, and change nothing.

use std::collections::{BTreeMap, BTreeSet};

use millrace_net::ErrorCode;
use millrace_net::messages::alter_configs::{AlterConfigsRequest, AlterConfigsResponse};
use millrace_replication::loss::LossReport;
use serde::{Deserialize, Serialize};

use crate::definition::to_json;
use crate::{Mirror, Settings, SourceSecurity, SourceTopic};

/// A request about one mirror.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Request {
    /// The mirror's name. For [`Action::Describe`], an empty name selects all mirrors.
    pub name: String,
    /// What is to be done.
    pub action: Action,
}

/// The operation of a [`Request`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Action {
    /// Creates the mirror.
    Create(Settings, SourceSecurity),
    /// Replaces the settings, and the credentials if they are given.
    Alter(Settings, Option<SourceSecurity>),
    /// Disconnects from the source.
    Pause,
    /// Ends a pause or a drain, and retries the failed partitions.
    Resume,
    /// Makes the topics writable once they have everything from the source.
    Promote,
    /// Makes the topics writable with what they have.
    ForcePromote,
    /// Removes a mirror that has no topics.
    Delete,
    /// Removes a mirror and the topics that it still writes.
    DeleteWithTopics,
    /// Returns the status.
    Describe,
    /// Reports the progress of one shard.
    Report(Report),
    /// Records the ends of logs that may have lost records. It names no mirror.
    RecordLosses(Vec<LossReport>),
}

impl Action {
    /// Whether brokers send this action, and not operators.
    pub const fn is_from_broker(&self) -> bool {
        matches!(self, Self::Report(_) | Self::RecordLosses(_))
    }
}

/// What one shard of a broker has observed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    /// The broker's id and the shard's number.
    pub sender: (i32, u16),
    /// The [`Mirror::version`] under which everything was observed.
    pub version: i64,
    /// The partitions that the shard leads, with the topic id and the index of each.
    pub partitions: Vec<(u128, i32, Progress)>,
    /// The result of a comparison of the topics, if one has just ended.
    pub discovery: Option<Discovery>,
    /// The result of a round of copying group offsets, if one has just ended.
    pub groups: Option<GroupSync>,
    /// Whether the response must have [`Guidance::ends`].
    pub wants_ends: bool,
}

/// What the leader of a mirrored partition is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// The partition is not connected to the source.
    #[default]
    Waiting,
    /// The partition follows the source.
    Copying,
    /// The ISR has all records of the source, which has stopped growing.
    Idle,
    /// The source's log does not continue this one.
    Failed,
    /// The log is ready for this cluster's producers.
    Sealed,
}

/// The state of a mirrored partition at its leader.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Progress {
    /// The leader's epoch in this cluster.
    pub leader_epoch: i32,
    /// What the leader is doing.
    pub stage: Stage,
    /// The high watermark in this cluster.
    pub end: i64,
    /// The number of offsets up to the last known high watermark of the source. It is `None` if
    /// that is unknown, and is zero only if the source has just confirmed its end.
    pub lag: Option<u64>,
    /// The number of offsets after `end` that the source's compaction appears to have removed.
    #[serde(default)]
    pub gap: u64,
    /// The bytes copied per second.
    pub rate: u64,
    /// Whether the log has a transaction without a marker.
    pub in_transaction: bool,
    /// The epoch of a batch that waits until the partition's leader epoch exceeds it.
    pub awaited_epoch: Option<i32>,
    /// Why the partition is waiting or has failed.
    pub error: Option<String>,
}

/// How the source's topics differ from the mirror's.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Discovery {
    /// The source's cluster id.
    pub cluster_id: Option<String>,
    /// The topics that are new or have changed.
    pub topics: Vec<SourceTopic>,
    /// The reasons why topics are not copied.
    pub errors: Vec<String>,
    /// The named topics that the source does not list.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// The result of copying the offsets of the groups that one broker coordinates.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct GroupSync {
    /// The partitions of `__consumer_offsets` that the round covered.
    pub partitions: Vec<i32>,
    /// The [`Ends::drained_since`] with which the round began, unless its offsets are held back.
    pub drained_since: Option<u64>,
    /// The number of groups whose offsets are the source's.
    pub copied: u64,
    /// Some of the groups that were left alone, because they are in use in this cluster.
    pub skipped: Vec<String>,
    /// What the round has not copied or could not see.
    pub warnings: BTreeSet<String>,
    /// Why the round is incomplete.
    pub error: Option<String>,
}

/// The controller's response to a [`Report`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Guidance {
    /// The shard's part of the throttle, in bytes per second.
    pub throttle: u64,
    /// The limits for group offsets, if they were requested.
    pub ends: Option<Ends>,
    /// The number of reasons why topics are not copied.
    pub topic_errors: u64,
}

/// The offsets up to which group offsets may be copied.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Ends {
    /// The high watermark of each partition that follows the source, by topic name and index.
    pub offsets: BTreeMap<String, BTreeMap<i32, i64>>,
    /// Identifies the period in which a draining mirror has had all records.
    pub drained_since: Option<u64>,
    /// Each partition whose leader has reported.
    pub copied: BTreeMap<String, BTreeMap<i32, Copied>>,
}

/// How much of a partition the mirror has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copied {
    /// The ISR has the source's records below this offset.
    pub end: i64,
    /// Whether the other records can be expected.
    pub health: Health,
}

/// Whether a partition can copy records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Health {
    /// It has no error, though it may be slow.
    Working,
    /// It retries after an error, has no report, or does not exist here.
    Stalled,
    /// It needs the operator.
    Failed,
}

impl Ends {
    /// Returns the high watermark of a partition, if it follows the source.
    pub fn offset(&self, topic: &str, index: i32) -> Option<i64> {
        self.offsets.get(topic)?.get(&index).copied()
    }

    /// Returns how much of a partition the mirror is known to have.
    pub fn copied(&self, topic: &str, index: i32) -> Copied {
        let reported = self.copied.get(topic).and_then(|partitions| partitions.get(&index));
        reported.copied().unwrap_or(Copied { end: 0, health: Health::Stalled })
    }
}

/// A mirror and its progress.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Status {
    /// The mirror's definition.
    pub mirror: Mirror,
    /// The topic name, index and progress of each partition.
    pub partitions: Vec<(String, i32, Progress)>,
    /// The number of groups whose offsets are the source's.
    pub groups_copied: u64,
    /// Some of the groups that are left alone, because they are in use in this cluster.
    pub groups_skipped: Vec<String>,
    /// The reasons why topics or group offsets are not copied.
    pub errors: Vec<String>,
    /// What is not copied or cannot be seen, but does not hold up a promotion.
    #[serde(default)]
    pub warnings: BTreeSet<String>,
    /// Whether the topics and all groups have been compared with the source's since the last change.
    #[serde(default)]
    pub is_compared: bool,
    /// What a promotion is waiting for.
    pub waiting_for: Option<String>,
}

/// The response to a [`Request`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Response {
    /// The change was made.
    Done,
    /// The result of [`Action::Describe`].
    Described(Vec<Status>),
    /// The result of [`Action::Report`].
    Guidance(Guidance),
    /// The request failed with this Kafka error code and message.
    Failed(i16, String),
}

impl Request {
    /// Wraps the request for the wire.
    pub fn encode(&self) -> AlterConfigsRequest {
        AlterConfigsRequest { mirror: to_json(self).into(), ..Default::default() }
    }

    /// Unwraps a request. Returns `None` if it is malformed.
    pub fn decode(request: &AlterConfigsRequest) -> Option<Self> {
        serde_json::from_slice(&request.mirror).ok()
    }
}

impl Response {
    /// Creates an error response.
    pub fn failed(error: ErrorCode, message: impl Into<String>) -> Self {
        Self::Failed(error.code(), message.into())
    }

    /// Wraps the response for the wire.
    pub fn encode(&self) -> AlterConfigsResponse {
        AlterConfigsResponse { mirror: to_json(self).into(), ..Default::default() }
    }

    /// Unwraps a response.
    pub fn decode(response: &AlterConfigsResponse) -> Self {
        serde_json::from_slice(&response.mirror).unwrap_or_else(|_| {
            let message = "the broker or the active controller does not support mirrors";
            Self::failed(ErrorCode::UnsupportedVersion, message)
        })
    }
}

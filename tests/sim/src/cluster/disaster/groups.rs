//! The groups that commit offsets, each with one member.
//!
//! A group has processed every record below its offset, and is never beyond the end of a log. Its
//! offset moves back only in a step that reports a loss.

use std::collections::BTreeMap;

use millrace_engine::BatchIter;
use millrace_net::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use millrace_net::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use millrace_net::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use millrace_net::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use millrace_net::messages::streams_group_heartbeat::{
    StreamsGroupHeartbeatRequest, Subtopology, Topology,
};
use millrace_net::messages::sync_group::SyncGroupRequest;

use super::admin::OFFSETS;
use super::ledger::Ledger;
use super::reader::Offsets;
use super::site::{Side, Site};
use super::{COMPACTED, Checked, TIERED, Topic};
use crate::cluster::Plant;
use crate::cluster::script::Script as _;
use crate::groups::wire::subscription;

const MEMBER: &str = "member";
const REBALANCE_TIMEOUT_MS: i32 = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Classic,
    Consumer,
    Streams,
    /// The consumer assigns the partitions itself, and commits without joining.
    Manual,
}

/// The offset after a batch that was fetched, and the batch's leader epoch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    offset: i64,
    leader_epoch: i32,
}

type Positions = BTreeMap<Topic, Position>;

/// Fetches near the end of each topic, and returns the positions that a consumer reaches.
pub(super) fn poll(
    site: &mut Site,
    side: Side,
    ledger: &Ledger,
    topics: &[Topic],
) -> Checked<Positions> {
    let mut positions = Positions::new();
    for &topic in topics {
        let offset = (ledger.end(topic) - site.rng().between(1, 4).cast_signed()).max(0);
        let records = site.fetch(side, topic, offset)?.and_then(|data| data.records);
        if let Some(batch) = BatchIter::new(&records.unwrap_or_default()).last() {
            let offset = batch.header.next_offset().0;
            positions.insert(topic, Position { offset, leader_epoch: batch.header.leader_epoch.0 });
        }
    }
    Ok(positions)
}

#[derive(Clone, Debug)]
struct Member {
    id: String,
    epoch: i32,
}

#[derive(Clone, Debug)]
pub(super) struct Group {
    protocol: Protocol,
    member: Option<Member>,
    /// The ids of the records that the group has processed, each with the last id that was written
    /// before its commit. The records up to that id count as its output.
    processed: BTreeMap<u32, u32>,
    /// The offsets that the coordinator must return.
    committed: Offsets,
    commit_count: u64,
}

impl Group {
    pub(super) const fn new(protocol: Protocol) -> Self {
        Self {
            protocol,
            member: None,
            processed: BTreeMap::new(),
            committed: Offsets::new(),
            commit_count: 0,
        }
    }

    fn id(&self) -> String {
        format!("{:?}", self.protocol)
    }

    pub(super) const fn commit_count(&self) -> u64 {
        self.commit_count
    }

    /// Requires the group to process its input again if a restore loses the output from `first_id` on.
    pub(super) fn lose_output(&mut self, first_id: u32) {
        // This group has committed in the mirror's source, where it had no output.
        if self.protocol != Protocol::Manual {
            self.processed.retain(|_, output_id| *output_id < first_id);
        }
    }

    /// Restarts the member after a reported loss, which may have moved the offsets back.
    pub(super) fn restart(&mut self, site: &mut Site) -> Checked {
        self.member = None;
        let before = std::mem::take(&mut self.committed);

        // The planted bug keeps the offsets from before the loss.
        if site.has_plant(Plant::GroupAhead) {
            let stale = before
                .into_iter()
                .map(|(topic, offset)| (topic, Position { offset, leader_epoch: -1 }));
            self.commit(site, Side::Main, &stale.collect())?;
        }
        Ok(())
    }

    /// Checks the group's offsets in the main cluster, whose topics have these `ends`.
    pub(super) fn check(&mut self, site: &mut Site, ledger: &Ledger, ends: &Offsets) -> Checked {
        let group = self.id();
        for (topic, offset) in self.fetch_offsets(site, &ledger.topics())? {
            let mut passed = ledger.required(topic).filter(|record| record.offset < offset);
            if let Some(record) = passed.find(|record| !self.processed.contains_key(&record.id)) {
                return Err(format!("group {group} at {offset} skips {record:?} of {topic}"));
            }
            if offset > ends[topic] {
                return Err(format!("group {group} at {offset} is beyond the end of {topic}"));
            }

            let expected = *self.committed.entry(topic).or_insert(offset);
            if offset != expected {
                return Err(format!(
                    "group {group} has moved from {expected} to {offset} in {topic}"
                ));
            }
        }
        Ok(())
    }

    /// Processes the records up to `positions`, and commits.
    pub(super) fn consume(
        &mut self,
        site: &mut Site,
        side: Side,
        ledger: &Ledger,
        positions: &Positions,
    ) -> Checked {
        for (&topic, position) in positions {
            let offsets = self.committed.get(topic).copied().unwrap_or(0)..position.offset;
            let records = ledger.required(topic).filter(|record| offsets.contains(&record.offset));
            for record in records {
                // All records written so far count as the group's output for this input.
                self.processed.entry(record.id).or_insert(ledger.last_id());
            }
        }
        self.commit(site, side, positions)
    }

    /// Commits `positions`, and rejoins the group after each failed attempt.
    fn commit(&mut self, site: &mut Site, side: Side, positions: &Positions) -> Checked {
        // Some client libraries commit without a leader epoch.
        let has_epochs = site.rng().chance_per_mille(500);
        let topics = positions.iter().map(|(&topic, position)| OffsetCommitRequestTopic {
            name: topic.to_owned(),
            partitions: vec![OffsetCommitRequestPartition {
                committed_offset: position.offset,
                committed_leader_epoch: if has_epochs { position.leader_epoch } else { -1 },
                ..Default::default()
            }],
            ..Default::default()
        });
        let mut request = OffsetCommitRequest {
            group_id: self.id(),
            topics: topics.collect(),
            ..Default::default()
        };

        site.until(&format!("group {} commits", self.id()), |site| {
            let member = match self.member.take() {
                Some(member) => member,
                None => self.join(site, side)?,
            };
            request.member_id.clone_from(&member.id);
            request.generation_id_or_member_epoch = member.epoch;

            let response = site.call(side.leader(OFFSETS), &request, 9)?;
            let is_stored = response.is_some_and(|response| {
                response.topics.iter().all(|topic| topic.partitions[0].error_code == 0)
            });
            self.member = is_stored.then_some(member);
            Ok(is_stored.then_some(()))
        })?;

        site.trace(format_args!("group {} commits {positions:?}, epochs: {has_epochs}", self.id()));
        self.committed.extend(positions.iter().map(|(&topic, position)| (topic, position.offset)));
        self.commit_count += 1;
        Ok(())
    }

    fn fetch_offsets(&self, site: &mut Site, topics: &[Topic]) -> Checked<Offsets> {
        let requested = topics.iter().map(|&topic| OffsetFetchRequestTopic {
            name: topic.to_owned(),
            partition_indexes: vec![0],
        });
        let request = OffsetFetchRequest {
            group_id: self.id(),
            topics: Some(requested.collect()),
            ..Default::default()
        };

        site.find_coordinator(Side::Main, OFFSETS)?;
        let response = site.retry(Side::Main.leader(OFFSETS), &request, 7, |response| {
            let mut codes = response.topics.iter().map(|topic| topic.partitions[0].error_code);
            codes.find(|code| *code != 0).unwrap_or(response.error_code)
        })?;

        let offsets = response.topics.iter().map(|topic| topic.partitions[0].committed_offset);
        Ok(topics.iter().copied().zip(offsets).collect())
    }

    fn join(&self, site: &mut Site, side: Side) -> Checked<Member> {
        site.find_coordinator(side, OFFSETS)?;
        let topics = vec![TIERED.to_owned(), COMPACTED.to_owned()];
        match self.protocol {
            Protocol::Classic => self.join_classic(site, &topics),
            Protocol::Consumer => self.join_consumer(site, topics),
            Protocol::Streams => self.join_streams(site, topics),
            Protocol::Manual => Ok(Member { id: String::new(), epoch: -1 }),
        }
    }

    fn join_classic(&self, site: &mut Site, topics: &[String]) -> Checked<Member> {
        let metadata = subscription(topics, &BTreeMap::new());
        let request = JoinGroupRequest {
            group_id: self.id(),
            session_timeout_ms: 45_000,
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            group_instance_id: Some(MEMBER.to_owned()),
            protocol_type: "consumer".to_owned(),
            protocols: vec![JoinGroupRequestProtocol { name: "range".to_owned(), metadata }],
            ..Default::default()
        };
        let joined =
            site.retry(Side::Main.leader(OFFSETS), &request, 5, |response| response.error_code)?;

        // If this request fails, so does the commit, and the member joins again.
        let request = SyncGroupRequest {
            group_id: self.id(),
            generation_id: joined.generation_id,
            member_id: joined.member_id.clone(),
            ..Default::default()
        };
        site.call(Side::Main.leader(OFFSETS), &request, 3)?;
        Ok(Member { id: joined.member_id, epoch: joined.generation_id })
    }

    fn join_consumer(&self, site: &mut Site, topics: Vec<String>) -> Checked<Member> {
        let request = ConsumerGroupHeartbeatRequest {
            group_id: self.id(),
            member_id: MEMBER.to_owned(),
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            subscribed_topic_names: Some(topics),
            topic_partitions: Some(Vec::new()),
            ..Default::default()
        };
        let joined =
            site.retry(Side::Main.leader(OFFSETS), &request, 1, |response| response.error_code)?;
        Ok(Member { id: request.member_id, epoch: joined.member_epoch })
    }

    fn join_streams(&self, site: &mut Site, source_topics: Vec<String>) -> Checked<Member> {
        let subtopology =
            Subtopology { subtopology_id: "0".to_owned(), source_topics, ..Default::default() };
        let request = StreamsGroupHeartbeatRequest {
            group_id: self.id(),
            member_id: MEMBER.to_owned(),
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            topology: Some(Topology { epoch: 0, subtopologies: vec![subtopology] }),
            active_tasks: Some(Vec::new()),
            standby_tasks: Some(Vec::new()),
            warmup_tasks: Some(Vec::new()),
            process_id: Some(MEMBER.to_owned()),
            ..Default::default()
        };
        let joined =
            site.retry(Side::Main.leader(OFFSETS), &request, 0, |response| response.error_code)?;
        Ok(Member { id: request.member_id, epoch: joined.member_epoch })
    }
}

//! The follower side of incremental fetch sessions, in which a fetch lists only what has changed.
//!
//! The first request has session id 0 and epoch 0 and lists all partitions. If the leader has room
//! for a session, it returns an id, and requests with epochs 1, 2, … list only changed and removed
//! partitions. The follower starts over if the leader returns id 0, does not know the session, or
//! disconnects. Source: KIP-227.

use std::collections::BTreeMap;

use millrace_wire::{PartitionId, Uuid};

use super::next_epoch;
use crate::ErrorCode;
use crate::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, ForgottenTopic};

/// A fetch session with one leader.
#[derive(Debug, Default)]
pub struct ClientSession {
    id: i32,
    epoch: i32,
    /// The state of each partition as it was last sent to the leader.
    reported: BTreeMap<PartitionId, FetchPartition>,
    request: FetchRequest,
    /// The topic entries of earlier requests, kept for their memory.
    spare: Vec<FetchTopic>,
}

impl ClientSession {
    /// Whether the next request must list all partitions.
    pub const fn needs_full_fetch(&self) -> bool {
        self.id == 0
    }

    /// Builds the session fields and the partitions of the next request. `changes` has the topic
    /// id, index and state of each partition that may have changed. `None` removes the partition.
    pub fn request<'a>(
        &mut self,
        changes: impl Iterator<Item = (Uuid, i32, Option<&'a FetchPartition>)>,
    ) -> &mut FetchRequest {
        self.request.session_id = self.id;
        self.request.session_epoch = self.epoch;
        if self.needs_full_fetch() {
            self.reported.clear();
        } else {
            self.epoch = next_epoch(self.epoch);
        }

        let FetchRequest { topics, forgotten_topics_data: forgotten, .. } = &mut self.request;
        // The previous request's topic entries are kept, so that their memory is reused.
        self.spare.extend(topics.drain(..).rev());
        forgotten.clear();

        for (topic_id, index, state) in changes {
            if let Some(state) = state {
                let previous =
                    self.reported.insert(PartitionId { topic: topic_id, index }, state.clone());
                if previous.as_ref() == Some(state) {
                    continue;
                }

                if topics.last().is_none_or(|last| last.topic_id != topic_id) {
                    let mut topic = FetchTopic { topic_id, ..self.spare.pop().unwrap_or_default() };
                    topic.partitions.clear();
                    topics.push(topic);
                }
                if let Some(topic) = topics.last_mut() {
                    topic.partitions.push(state.clone());
                }
            } else if self.reported.remove(&PartitionId { topic: topic_id, index }).is_some() {
                match forgotten.last_mut().filter(|last| last.topic_id == topic_id) {
                    Some(topic) => topic.partitions.push(index),
                    None => forgotten.push(ForgottenTopic {
                        topic_id,
                        partitions: vec![index],
                        ..ForgottenTopic::default()
                    }),
                }
            }
        }

        &mut self.request
    }

    /// Handles a response. Returns false if the session is invalid and a full fetch must be sent.
    pub fn on_response(&mut self, error: i16, id: i32) -> bool {
        let session_errors = [
            ErrorCode::FetchSessionIdNotFound.code(),
            ErrorCode::InvalidFetchSessionEpoch.code(),
            ErrorCode::FetchSessionTopicIdError.code(),
        ];
        if session_errors.contains(&error) {
            *self = Self::default();
            return false;
        }

        // Id 0 means that the leader keeps no session. Any other new id starts one.
        if id == 0 {
            *self = Self::default();
        } else if self.id != id {
            self.id = id;
            self.epoch = 1;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a request for `offsets`, and removes the others of the partitions 0 to 2. Returns its
    /// session id, epoch, partitions with offsets, and removed partitions.
    fn requested(
        session: &mut ClientSession,
        offsets: &[(i32, i64)],
    ) -> (i32, i32, Vec<(i32, i64)>, Vec<i32>) {
        let entry = |&(partition, fetch_offset): &(i32, i64)| {
            (partition, FetchPartition { partition, fetch_offset, ..Default::default() })
        };
        let states: BTreeMap<_, _> = offsets.iter().map(entry).collect();
        let request = session.request((0..3).map(|index| (Uuid(7), index, states.get(&index))));

        let partitions = request.topics.iter().flat_map(|topic| &topic.partitions);
        let forgotten =
            request.forgotten_topics_data.iter().flat_map(|topic| topic.partitions.clone());
        (
            request.session_id,
            request.session_epoch,
            partitions.map(|state| (state.partition, state.fetch_offset)).collect(),
            forgotten.collect(),
        )
    }

    #[test]
    fn incremental_fetch_lists_only_changes() {
        let mut session = ClientSession::default();
        let all = [(0, 5), (1, 6), (2, 7)];
        assert_eq!(requested(&mut session, &all), (0, 0, all.to_vec(), vec![]));
        assert!(session.on_response(0, 44));

        let next = requested(&mut session, &[(0, 5), (1, 9)]);
        assert_eq!(next, (44, 1, vec![(1, 9)], vec![2]));
        assert!(session.on_response(0, 44));
        assert_eq!(requested(&mut session, &[(0, 5), (1, 9)]), (44, 2, vec![], vec![]));

        // The leader has evicted the session.
        assert!(!session.on_response(ErrorCode::FetchSessionIdNotFound.code(), 0));
        assert_eq!(requested(&mut session, &[(0, 5)]), (0, 0, vec![(0, 5)], vec![]));
    }

    #[test]
    fn every_fetch_is_full_if_the_leader_keeps_no_session() {
        let mut session = ClientSession::default();
        for _ in 0..3 {
            assert_eq!(requested(&mut session, &[(0, 5)]), (0, 0, vec![(0, 5)], vec![]));
            assert!(session.on_response(0, 0));
        }
    }
}

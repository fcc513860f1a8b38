//! The follower side of incremental fetch sessions, in which a fetch lists only what has changed.
//!
//! The first request has session id 0 and epoch 0 and lists all partitions. If the leader has room
//! for a session, it returns an id, and requests with epochs 1, 2, … list only changed and removed
//! partitions. The follower starts over if the leader returns id 0, does not know the session, or
//! disconnects. Source: KIP-227.

use std::collections::BTreeMap;

use millrace_net::ErrorCode;
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, ForgottenTopic};

use crate::shard::context::PartitionId;

/// A fetch session with one leader.
#[derive(Debug, Default)]
pub(super) struct Session {
    id: i32,
    epoch: i32,
    /// The state of each partition as it was last sent to the leader.
    reported: BTreeMap<PartitionId, FetchPartition>,
}

impl Session {
    /// Fills `request` with the changes that make the session cover exactly `wanted`.
    pub(super) fn request(
        &mut self,
        wanted: BTreeMap<PartitionId, FetchPartition>,
        request: &mut FetchRequest,
    ) {
        (request.session_id, request.session_epoch) = (self.id, self.epoch);
        let before = std::mem::take(&mut self.reported);
        for (id, partition) in wanted.iter().filter(|(id, it)| before.get(id) != Some(it)) {
            let topics = &mut request.topics;
            match topics.last_mut().filter(|topic| topic.topic_id == id.topic) {
                Some(topic) => topic.partitions.push(partition.clone()),
                None => topics.push(FetchTopic {
                    topic_id: id.topic,
                    partitions: vec![partition.clone()],
                    ..FetchTopic::default()
                }),
            }
        }
        for id in before.keys().filter(|id| !wanted.contains_key(id)) {
            let topics = &mut request.forgotten_topics_data;
            match topics.last_mut().filter(|topic| topic.topic_id == id.topic) {
                Some(topic) => topic.partitions.push(id.index),
                None => topics.push(ForgottenTopic {
                    topic_id: id.topic,
                    partitions: vec![id.index],
                    ..ForgottenTopic::default()
                }),
            }
        }
        // The response to a full fetch shows whether the leader has cached these partitions.
        self.reported = wanted;
        if self.id != 0 {
            self.epoch = if self.epoch == i32::MAX { 1 } else { self.epoch + 1 };
        }
    }

    /// Handles a response. Returns false if the session is invalid and a full fetch must be sent.
    pub(super) fn on_response(&mut self, error: i16, id: i32) -> bool {
        let unknown = [
            ErrorCode::FetchSessionIdNotFound.code(),
            ErrorCode::InvalidFetchSessionEpoch.code(),
            ErrorCode::FetchSessionTopicIdError.code(),
        ];
        if unknown.contains(&error) {
            *self = Self::default();
            return false;
        }
        if id == 0 {
            *self = Self::default();
        } else if self.id != id {
            (self.id, self.epoch) = (id, 1);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use millrace_wire::Uuid;

    use super::*;

    fn at(offsets: &[(i32, i64)]) -> BTreeMap<PartitionId, FetchPartition> {
        let one = |(index, fetch_offset): &(i32, i64)| {
            let id = PartitionId { topic: Uuid(7), index: *index };
            let partition = *index;
            (id, FetchPartition { partition, fetch_offset: *fetch_offset, ..Default::default() })
        };
        offsets.iter().map(one).collect()
    }

    /// Returns the request's session id, epoch, partitions with offsets, and removed partitions.
    fn requested(
        session: &mut Session,
        offsets: &[(i32, i64)],
    ) -> (i32, i32, Vec<(i32, i64)>, Vec<i32>) {
        let mut request = FetchRequest::default();
        session.request(at(offsets), &mut request);
        let partitions = request.topics.iter().flat_map(|topic| &topic.partitions);
        let forgotten = request.forgotten_topics_data.iter().flat_map(|it| it.partitions.clone());
        (
            request.session_id,
            request.session_epoch,
            partitions.map(|it| (it.partition, it.fetch_offset)).collect(),
            forgotten.collect(),
        )
    }

    #[test]
    fn a_leader_is_told_what_is_new() {
        let mut session = Session::default();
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
    fn a_leader_without_room_is_told_everything_each_time() {
        let mut session = Session::default();
        for _ in 0..3 {
            assert_eq!(requested(&mut session, &[(0, 5)]), (0, 0, vec![(0, 5)], vec![]));
            assert!(session.on_response(0, 0));
        }
    }
}

//! What a leader remembers of a follower's fetches, so that each one says only what is new.
//!
//! ```text
//!  id 0, epoch 0   all partitions ──▶ the leader has room: its id ──▶ epoch 1, 2, …   what changed, what goes
//!                       ▲                  └─ none: 0 again                   │
//!                       └──────── it does not know the session, or its connection is lost
//! ```
//!
//! Source: KIP-227.

use std::collections::BTreeMap;

use millrace_net::ErrorCode;
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, ForgottenTopic};

use crate::shard::context::partition::PartitionId;

/// See the file's head.
#[derive(Debug, Default)]
pub(super) struct Session {
    id: i32,
    epoch: i32,
    /// What the leader was told last of each partition in the session.
    reported: BTreeMap<PartitionId, FetchPartition>,
}

impl Session {
    /// Writes into a request what the leader has to be told, so that it reads for all of `wanted`.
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
        // Whether it remembers any of this, the answer to a first one says.
        self.reported = wanted;
        if self.id != 0 {
            self.epoch = if self.epoch == i32::MAX { 1 } else { self.epoch + 1 };
        }
    }

    /// The leader has answered. False if that is no answer: everything is to be asked again.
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

    /// Session, epoch, partitions with offsets, and those that go.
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
        // It has forgotten the session.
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

//! Validates and authorizes a share request, and applies it to its session.

use std::sync::Arc;

use millrace_authorizer::{Operation, ResourceKind};
use millrace_io::ShardId;
use millrace_io::slab::Key;
use millrace_net::messages::share_fetch::{PartitionData, ShareFetchRequest};
use millrace_net::share_fetch::{CLOSING_EPOCH, OPENING_EPOCH};
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::controller::SHARE_VERSION;
use millrace_share::{ClosedSession, Member, Session, ShareError, check_acknowledgements};

use super::{Part, ShareFetch, Stage};
use crate::api::Handler;
use crate::context::PartitionId;
use crate::context::shares::share_sessions;
use crate::coordinators::CoordinatorMessage;
use crate::network::ReplyTo;

/// The length of a UUID in its longest text form.
const MEMBER_ID_CHARS_MAX: usize = 36;
/// The most partitions in a request, and in a session.
const PARTITIONS_MAX: usize = 1 << 16;

const fn invalid(message: &'static str) -> ShareError {
    ShareError::new(ErrorCode::InvalidRequest, message)
}

fn has_acknowledgements(body: &ShareFetchRequest) -> bool {
    body.topics
        .iter()
        .flat_map(|topic| &topic.partitions)
        .any(|partition| !partition.acknowledgement_batches.is_empty())
}

impl Part {
    /// `must_list` is whether the response lists the partition even without records. It is `None`
    /// for a partition that is only acknowledged and not fetched.
    fn new(id: PartitionId, must_list: Option<bool>) -> Self {
        Self {
            id,
            stage: if must_list.is_some() { Stage::Ready } else { Stage::Done },
            waiter: None,
            acknowledgements: None,
            must_list,
            data: PartitionData { partition_index: id.index, ..PartitionData::default() },
            records: None,
            is_blocked: false,
        }
    }
}

/// Adds the partitions that a fetch lists to its session, and removes the forgotten ones.
fn update(session: &mut Session, body: &ShareFetchRequest) -> Result<(), ShareError> {
    for topic in &body.topics {
        for key in topic
            .partitions
            .iter()
            .map(|partition| PartitionId::new(topic.topic_id, partition.partition_index))
        {
            if session.partitions.len() >= PARTITIONS_MAX && !session.partitions.contains_key(&key)
            {
                return Err(invalid("The share session has too many partitions."));
            }
            // The value means that the next response must list the partition, even without records.
            session.partitions.entry(key).or_insert(true);
        }
    }

    if body.share_session_epoch != OPENING_EPOCH {
        for topic in &body.forgotten_topics_data {
            for index in &topic.partitions {
                session.partitions.remove(&PartitionId::new(topic.topic_id, *index));
            }
        }
    }
    Ok(())
}

/// Moves a request's acknowledgements into `parts`, which stay sorted.
/// A partition that is not fetched gets a part only for its acknowledgements.
fn add_acknowledgements(parts: &mut Vec<Part>, body: &mut ShareFetchRequest) {
    let fetched = parts.len();
    for topic in body.topics.drain(..) {
        for partition in topic
            .partitions
            .into_iter()
            .filter(|partition| !partition.acknowledgement_batches.is_empty())
        {
            let id = PartitionId { topic: topic.topic_id, index: partition.partition_index };
            let index =
                parts[..fetched].binary_search_by_key(&id, |part| part.id).unwrap_or_else(|_| {
                    parts.push(Part::new(id, None));
                    parts.len() - 1
                });
            parts[index]
                .acknowledgements
                .get_or_insert_default()
                .extend(partition.acknowledgement_batches);
        }
    }

    parts.sort_by_key(|part| part.id);
}

impl Handler<'_> {
    /// Checks a request as a whole, and returns its group id and its member id.
    fn check_share_request<'a>(
        &self,
        to: &ReplyTo,
        body: &'a ShareFetchRequest,
    ) -> Result<(&'a str, &'a str), ShareError> {
        if self.cx.image.feature_level(SHARE_VERSION) < 1 {
            return Err(ShareError::new(
                ErrorCode::UnsupportedVersion,
                "Share groups need share.version 1 or higher.",
            ));
        }

        let group = body
            .group_id
            .as_deref()
            .filter(|id| !id.is_empty())
            .ok_or(invalid("The group id is missing."))?;
        if !self.network.may(to.client, Operation::Read, ResourceKind::Group.named(group)) {
            return Err(ErrorCode::GroupAuthorizationFailed.into());
        }

        let member = body.member_id.as_deref().unwrap_or_default();
        let is_opening = body.share_session_epoch == OPENING_EPOCH;
        if !(1..=MEMBER_ID_CHARS_MAX).contains(&member.chars().count()) {
            Err(invalid("The member id must have 1 to 36 characters."))
        } else if body.is_renew_ack
            && [body.max_wait_ms, body.min_bytes, body.max_bytes, body.max_records] != [0; 4]
        {
            Err(invalid("With IsRenewAck, the wait time and all limits must be 0."))
        } else if is_opening && to.api == ApiKey::ShareAcknowledge {
            Err(ErrorCode::InvalidShareSessionEpoch.into())
        } else if is_opening && has_acknowledgements(body) {
            Err(invalid("The request that opens a share session cannot acknowledge records."))
        } else if !(super::BATCH_OPTIMIZED..=super::RECORD_LIMIT).contains(&body.share_acquire_mode)
        {
            Err(invalid("The acquire mode is unknown."))
        } else if body.topics.iter().map(|topic| topic.partitions.len()).sum::<usize>()
            > PARTITIONS_MAX
        {
            Err(invalid("The request has too many partitions."))
        } else {
            Ok((group, member))
        }
    }

    /// Opens or resumes a request's session. Returns the partitions to fetch and to acknowledge.
    pub(super) fn enter_share_session(
        &mut self,
        to: &ReplyTo,
        body: &mut ShareFetchRequest,
    ) -> Result<(Arc<Member>, Vec<Part>), ShareError> {
        let (group, id) = self.check_share_request(to, body)?;
        // Clients treat each per-shard listener as a broker, so each has its own sessions.
        let address = self
            .network
            .listener_of(self.cx, to.client)
            .and_then(|listener| listener.shard)
            .unwrap_or(ShardId(0));
        let epoch = body.share_session_epoch;
        let is_fetch = to.api == ApiKey::ShareFetch;

        let all_sessions = share_sessions(&self.cx.setup);
        let mut sessions;
        let session = if epoch == OPENING_EPOCH {
            if !self.network.attach_share_session(to.client) {
                return Err(ErrorCode::ShareSessionNotFound.into());
            }
            let count_max;
            (sessions, count_max) =
                all_sessions.for_opening(id, self.cx.settings.share_sessions_max);
            sessions.open(group, id, address, (self.cx.id, to.client), count_max)?
        } else {
            sessions = all_sessions.of_member(id);
            sessions.resume(group, id, address, epoch)?
        };

        let member = Arc::clone(&session.member);
        let mut parts = Vec::new();
        if is_fetch && epoch != CLOSING_EPOCH {
            update(session, body)?;
            if !body.is_renew_ack {
                parts = session
                    .partitions
                    .iter()
                    .map(|(&id, must_list)| Part::new(id, Some(*must_list)))
                    .collect();
            }
        }
        drop(sessions);

        if epoch == OPENING_EPOCH {
            self.cx.send(ShardId(0), CoordinatorMessage::ShareSessionOpened);
        }
        add_acknowledgements(&mut parts, body);
        self.check_share_parts(to, &mut parts, body.is_renew_ack);
        Ok((member, parts))
    }

    /// Fails the partitions that are unknown or denied, and acknowledgements that are malformed.
    fn check_share_parts(&self, to: &ReplyTo, parts: &mut [Part], is_renewal: bool) {
        for parts in parts.chunk_by_mut(|a, b| a.id.topic == b.id.topic) {
            let topic = match self.cx.image.topic_by_id(parts[0].id.topic) {
                None => Err(ErrorCode::UnknownTopicId),
                Some(topic) if self.network.may_topic(to.client, Operation::Read, &topic.name) => {
                    Ok(topic)
                }
                Some(_) => Err(ErrorCode::TopicAuthorizationFailed),
            };

            for part in parts {
                let partition = topic.and_then(|topic| {
                    topic.partition(part.id.index).ok_or(ErrorCode::UnknownTopicOrPartition)
                });
                let error = partition.err().map(ShareError::from);
                if let Some(batches) = &mut part.acknowledgements
                    && let Some(error) =
                        error.clone().or_else(|| check_acknowledgements(batches, is_renewal).err())
                {
                    batches.clear();
                    part.fail_acknowledgements(error);
                }
                if error.is_some() && part.stage == Stage::Ready {
                    part.end(error);
                }
            }
        }
    }

    /// Applies a finished request to its session. A session closes only after its last
    /// acknowledgements, because closing may unload their share partitions.
    pub(super) fn leave_share_session(&mut self, fetch: &ShareFetch) {
        if fetch.closes_session {
            let closed =
                share_sessions(&self.cx.setup).of_member(&fetch.member.id).close(&fetch.member);
            return self.announce_closed(closed);
        }

        // A partition is listed once more after an error, so that the client sees the error end.
        let mut changed = fetch
            .parts
            .iter()
            .filter(|part| {
                let has_error = part.data.error_code != 0;
                !part.is_blocked && part.must_list.is_some_and(|must_list| must_list != has_error)
            })
            .peekable();

        if changed.peek().is_some()
            && let Some(session) = share_sessions(&self.cx.setup)
                .of_member(&fetch.member.id)
                .session_mut(&fetch.member)
        {
            for Part { id, data, .. } in changed {
                session
                    .partitions
                    .entry(*id)
                    .and_modify(|must_list| *must_list = data.error_code != 0);
            }
        }
    }

    /// Closes the sessions that a closed connection had opened.
    pub(crate) fn close_share_sessions(&mut self, client: Key) {
        let stripes = share_sessions(&self.cx.setup).each();
        let closed: Vec<_> = stripes
            .flat_map(|mut sessions| sessions.close_connection((self.cx.id, client)))
            .collect();
        self.announce_closed(closed);
    }

    fn announce_closed(&mut self, sessions: impl IntoIterator<Item = ClosedSession>) {
        for session in sessions {
            self.cx.send_all(|| CoordinatorMessage::ShareSessionClosed(Arc::clone(&session)));
        }
    }
}

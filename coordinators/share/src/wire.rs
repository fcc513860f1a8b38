//! Translates between [`StateRequest`]s and the five inter-broker APIs of the share coordinator.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_net::Request;
use millrace_net::messages::{
    delete_share_group_state as delete, initialize_share_group_state as initialize,
    read_share_group_state as read, read_share_group_state_summary as summary,
    write_share_group_state as write,
};
use millrace_wire::{PartitionId, Uuid};

use crate::records::{share_snapshot_value, share_update_value};
use crate::{
    ShareError, ShareKey, ShareState, StateBatch, StateOperation, StateRequest, StateResult,
};

/// A request message that carries one kind of operation for partitions of one group.
pub trait StateApi: Request {
    /// Builds the message. It omits requests with another kind of operation.
    fn from_requests(requests: &[&StateRequest]) -> Self;
    /// Splits the message. As in Kafka, an empty group id or an empty topic voids all of it.
    fn into_requests(self) -> Vec<StateRequest>;
    /// Builds the response.
    fn response(results: impl Iterator<Item = (PartitionId, StateResult)>) -> Self::Response;
    /// Splits the response.
    fn results(response: Self::Response) -> BTreeMap<PartitionId, StateResult>;
}

/// Each schema has its own copy of the state batch.
macro_rules! convert_batches {
    ($($module:ident),*) => {$(
        impl From<$module::StateBatch> for StateBatch {
            fn from(batch: $module::StateBatch) -> Self {
                let $module::StateBatch { first_offset, last_offset, delivery_state, delivery_count } =
                    batch;
                Self { first_offset, last_offset, delivery_state, delivery_count }
            }
        }

        impl From<StateBatch> for $module::StateBatch {
            fn from(batch: StateBatch) -> Self {
                let StateBatch { first_offset, last_offset, delivery_state, delivery_count } =
                    batch;
                Self { first_offset, last_offset, delivery_state, delivery_count }
            }
        }
    )*};
}
convert_batches!(read, write, share_snapshot_value, share_update_value);

pub(crate) fn convert<A: Clone, B: From<A>>(batches: &[A]) -> Vec<B> {
    batches.iter().cloned().map(B::from).collect()
}

fn by_topic<T>(items: impl Iterator<Item = (Uuid, T)>) -> impl Iterator<Item = (Uuid, Vec<T>)> {
    let mut topics: BTreeMap<Uuid, Vec<T>> = BTreeMap::new();
    for (topic, item) in items {
        topics.entry(topic).or_default().push(item);
    }
    topics.into_iter()
}

/// Implements [`StateApi`]. `send` and `receive` convert one partition of the request, and
/// `returns` lists the fields of [`ShareState`] that the response has.
macro_rules! state_api {
    (
        $api:ident::{$request:ident, $response:ident},
        send: $operation:pat => { $($field:ident: $value:expr),* },
        receive: $data:pat => $received:expr,
        returns: [$($returned:ident),*] $(and $batches:ident)?
    ) => {
        impl StateApi for $api::$request {
            fn from_requests(requests: &[&StateRequest]) -> Self {
                let partitions = requests.iter().filter_map(|StateRequest { key, operation }| {
                    let $operation = operation else { return None };
                    Some((key.topic, $api::PartitionData { partition: key.partition, $($field: $value),* }))
                });

                let topic = |(topic_id, partitions)| $api::TopicData { topic_id, partitions };
                let group = requests.first().map(|request| &request.key.group);
                let group_id = group.map(ToString::to_string).unwrap_or_default();
                Self { group_id, topics: by_topic(partitions).map(topic).collect() }
            }

            fn into_requests(self) -> Vec<StateRequest> {
                let mut requests = Vec::new();
                let has_empty_topic = self.topics.iter().any(|topic| topic.partitions.is_empty());
                // As in Kafka, an empty group id or an empty topic voids the whole message.
                if self.group_id.is_empty() || has_empty_topic {
                    return requests;
                }

                let group: Arc<str> = self.group_id.into();
                for $api::TopicData { topic_id: topic, partitions } in self.topics {
                    for data in partitions {
                        let key = ShareKey { group: Arc::clone(&group), topic, partition: data.partition };
                        let $data = data;
                        requests.push(StateRequest { key, operation: $received });
                    }
                }
                requests
            }

            #[allow(unused_variables, reason = "only the reads return a state")]
            fn response(results: impl Iterator<Item = (PartitionId, StateResult)>) -> Self::Response {
                let partitions = results.map(|(PartitionId { topic, index: partition }, result)| {
                    let mut data = $api::PartitionResult { partition, ..Default::default() };
                    match result {
                        Ok(state) => {
                            $(data.$returned = state.$returned;)*
                            $(data.$batches = convert(&state.batches);)?
                        }
                        Err(error) => (data.error_code, data.error_message) = error.into_fields(),
                    }
                    (topic, data)
                });

                let topic = |(topic_id, partitions)| $api::TopicResult { topic_id, partitions };
                $api::$response { results: by_topic(partitions).map(topic).collect() }
            }

            fn results(response: Self::Response) -> BTreeMap<PartitionId, StateResult> {
                let mut results = BTreeMap::new();
                for topic in response.results {
                    for data in topic.partitions {
                        let state = ShareState {
                            $($returned: data.$returned,)*
                            $(batches: convert(&data.$batches),)?
                            ..ShareState::default()
                        };
                        let result = ShareError::check(data.error_code, data.error_message);
                        results.insert(PartitionId::new(topic.topic_id, data.partition), result.map(|()| state));
                    }
                }
                results
            }
        }
    };
}

state_api! {
    initialize::{InitializeShareGroupStateRequest, InitializeShareGroupStateResponse},
    send: StateOperation::Initialize { state_epoch, start_offset } => {
        state_epoch: *state_epoch, start_offset: *start_offset
    },
    receive: data => StateOperation::Initialize {
        state_epoch: data.state_epoch, start_offset: data.start_offset
    },
    returns: []
}

state_api! {
    read::{ReadShareGroupStateRequest, ReadShareGroupStateResponse},
    send: StateOperation::Read { leader_epoch } => { leader_epoch: *leader_epoch },
    receive: data => StateOperation::Read { leader_epoch: data.leader_epoch },
    returns: [state_epoch, start_offset] and state_batches
}

state_api! {
    write::{WriteShareGroupStateRequest, WriteShareGroupStateResponse},
    send: StateOperation::Write(change) => {
        state_epoch: change.state_epoch,
        leader_epoch: change.leader_epoch,
        start_offset: change.start_offset,
        delivery_complete_count: change.delivery_complete_count,
        state_batches: convert(&change.batches)
    },
    receive: data => StateOperation::Write(ShareState {
        state_epoch: data.state_epoch,
        leader_epoch: data.leader_epoch,
        start_offset: data.start_offset,
        delivery_complete_count: data.delivery_complete_count,
        batches: convert(&data.state_batches),
    }),
    returns: []
}

state_api! {
    delete::{DeleteShareGroupStateRequest, DeleteShareGroupStateResponse},
    send: StateOperation::Delete => {},
    receive: _ => StateOperation::Delete,
    returns: []
}

state_api! {
    summary::{ReadShareGroupStateSummaryRequest, ReadShareGroupStateSummaryResponse},
    send: StateOperation::ReadSummary => { leader_epoch: 0 },
    receive: _ => StateOperation::ReadSummary,
    returns: [state_epoch, leader_epoch, start_offset, delivery_complete_count]
}

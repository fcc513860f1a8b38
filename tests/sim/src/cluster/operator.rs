//! A model operator that creates topics, reassigns replicas, elects leaders and upgrades features
//! while faults are injected.

use bytes::Bytes;
use millrace_net::Request;
use millrace_net::header::{read_response, request_frame};
use millrace_net::messages::create_topics::CreateTopicsRequest;
use millrace_net::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest};
use millrace_replication::Image;
use millrace_replication::controller::{ELR_VERSION, KRAFT_VERSION};
use millrace_requests as requests;
use millrace_wire::Uuid;
use millrace_world::Rng;

use super::Parameters;
use super::controller::{PARTITIONS, TOPIC};
use super::node::id_of;
use crate::{compression, moves};

/// The kind of a request in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    CreateTopic,
    /// The response is ignored, because the metadata shows the effect.
    Other,
}

#[derive(Debug)]
struct CreatedTopic {
    name: String,
    id: Uuid,
    partitions: i32,
}

#[derive(Debug, Default)]
pub(super) struct Operator {
    /// The topics whose creation was acknowledged.
    created: Vec<CreatedTopic>,
}

impl Operator {
    /// Returns the next request. The topic that the clients write to is created first.
    pub(super) fn request(image: &Image, terms: Parameters, rng: &mut Rng) -> (Operation, Vec<u8>) {
        let brokers = terms.brokers();
        if image.topic(TOPIC).is_none() {
            // A legacy run imitates an older cluster, which has no eligible leader replicas.
            if terms.is_legacy && image.feature_level(ELR_VERSION) > 0 {
                return (Operation::Other, set_feature(ELR_VERSION, 0));
            }
            return create(terms, TOPIC, PARTITIONS);
        }

        if terms.has_compression() && rng.chance_per_mille(200) {
            let codec = if rng.chance_per_mille(700) { "zstd" } else { "none" };
            let request = requests::alter_topic(TOPIC, &[(compression::CODEC, codec)]);
            return (Operation::Other, frame(&request));
        }
        if terms.has_moves && rng.chance_per_mille(950) {
            let partitions = (0..PARTITIONS).map(|index| (TOPIC, index));
            return (
                Operation::Other,
                frame(&moves::request(moves::LOG_DIRS[rng.index(2)], partitions)),
            );
        }

        let frame = match rng.below(5) {
            0 => return create(terms, &format!("more-{}", rng.below(2)), 1),
            1 => frame(&requests::elect_preferred()),
            2 => set_feature([ELR_VERSION, KRAFT_VERSION][rng.index(2)], 1),
            _ => {
                let first = rng.index(brokers);
                let replicas =
                    (first..first + terms.replicas()).map(|node| id_of(node % brokers).0);
                // A request without replicas cancels the reassignment.
                let replicas =
                    if rng.chance_per_mille(850) { Some(replicas.collect()) } else { None };
                frame(&requests::reassign(TOPIC, replicas))
            }
        };
        (Operation::Other, frame)
    }

    /// Records the topics whose creation was acknowledged. Other responses are ignored.
    pub(super) fn on_response(
        &mut self,
        operation: Operation,
        frame: &Bytes,
    ) -> Result<(), String> {
        if operation == Operation::CreateTopic {
            let version = <CreateTopicsRequest as millrace_net::Message>::VERSION_MAX;
            let (_, response) = read_response::<CreateTopicsRequest>(frame, version)
                .map_err(|error| format!("create: {error}"))?;

            let created = response.topics.into_iter().filter(|topic| topic.error_code == 0);
            self.created.extend(created.map(|topic| CreatedTopic {
                name: topic.name,
                id: topic.topic_id,
                partitions: topic.num_partitions,
            }));
        }
        Ok(())
    }

    /// Checks that each created topic exists, with its id and all its partitions.
    pub(super) fn check_created_topics(&self, image: &Image) -> Result<(), String> {
        for CreatedTopic { name, id, partitions } in &self.created {
            let exists = image
                .topic(name)
                .is_some_and(|topic| topic.id == *id && topic.partition(partitions - 1).is_some());
            if !exists {
                return Err(format!("topic {name} was made, and is not there"));
            }
        }
        Ok(())
    }
}

/// Level 0 is a safe downgrade, any other an upgrade.
fn set_feature(name: &str, max_version_level: i16) -> Vec<u8> {
    let update = FeatureUpdateKey {
        feature: name.to_owned(),
        max_version_level,
        upgrade_type: if max_version_level == 0 { 2 } else { 1 },
        ..Default::default()
    };
    frame(&UpdateFeaturesRequest { feature_updates: vec![update], ..Default::default() })
}

fn create(terms: Parameters, name: &str, num_partitions: i32) -> (Operation, Vec<u8>) {
    let replicas = i16::try_from(terms.replicas()).expect("few");
    let settings: Vec<_> = terms.topic_configs().collect();
    let topic = requests::topic(name, num_partitions, replicas, &settings);
    (Operation::CreateTopic, frame(&requests::create_topic(topic)))
}

fn frame<R: Request>(request: &R) -> Vec<u8> {
    let correlation_id = 7;
    request_frame(request, R::VERSION_MAX, correlation_id, Some("operator"))
}

//! CreatePartitions, and the records for new partitions.

use millrace_wire::Uuid;

use super::directories::choose_directories;
use super::placement::{Placement, place};
use super::{
    Context, Decision, Meter, Mode, RECORDS_PER_REQUEST_MAX, Refusal, RefusalKind,
    check_mutation_quota, count_occurrences,
};
use crate::image::{BrokerRegistration, Image, Partition};
use crate::placement::Placer;
use crate::record::{PartitionRecord, Record};
use crate::types::{BrokerId, directory};

/// A request to add partitions to one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewPartitions {
    /// The topic's name.
    pub topic: String,
    /// The requested total number of partitions.
    pub total: i32,
    /// The replicas of each new partition, if the client assigns them manually.
    pub assignments: Option<Vec<Vec<BrokerId>>>,
}

/// Handles CreatePartitions. Each result is the topic's new partition count.
pub fn create_partitions(
    context: &Context<'_>,
    requests: &[NewPartitions],
    mode: Mode,
    meter: Meter<'_>,
) -> Decision<i32> {
    let counts = count_occurrences(requests.iter().map(|request| request.topic.as_str()));
    let mut decision = Decision::with_capacity(requests.len());
    let mut placer = context.placer();

    for request in requests {
        let response = if counts[request.topic.as_str()] > 1 {
            Err(Refusal::new(RefusalKind::InvalidRequest, "Duplicate topic name."))
        } else if let Some(mirror) = super::mirror::mirror_of(context.image, &request.topic) {
            let message =
                format!("the partitions follow the source of mirror {mirror}; add them there");
            Err(Refusal::new(RefusalKind::PolicyViolation, message))
        } else {
            grow(context.image, &mut placer, request, decision.records.len(), &mut *meter)
        };
        decision.responses.push(response.map(|records| {
            decision.records.extend(records);
            request.total
        }));
    }

    choose_directories(context.image, context.full_dirs, &mut decision.records);
    decision.in_mode(mode)
}

/// Returns the records that add one topic's partitions. `records_before` is the number of records
/// that the request has produced so far.
pub(super) fn grow(
    image: &Image,
    placer: &mut Placer,
    request: &NewPartitions,
    records_before: usize,
    meter: Meter<'_>,
) -> Result<Vec<Record>, Refusal> {
    let topic = image.topic(&request.topic).ok_or_else(|| {
        Refusal::new(
            RefusalKind::UnknownTopicOrPartition,
            format!("topic '{}' does not exist", request.topic),
        )
    })?;

    let count = topic.partition_count();
    let added = match usize::try_from(request.total) {
        Ok(total) if total > count => total - count,
        Ok(total) if total == count => {
            let message = format!("Topic already has {count} partition(s).");
            return Err(Refusal::new(RefusalKind::InvalidPartitions, message));
        }
        Ok(_) | Err(_) => {
            let message = format!(
                "The topic {} currently has {count} partition(s); {} would not be an increase.",
                request.topic, request.total
            );
            return Err(Refusal::new(RefusalKind::InvalidPartitions, message));
        }
    };
    if records_before + added > RECORDS_PER_REQUEST_MAX {
        return Err(Refusal::new(
            RefusalKind::PolicyViolation,
            "Excessively large number of additional partitions per request.",
        ));
    }

    let factor = topic.partition(0).map_or(1, Partition::replication_factor);
    let placement = match &request.assignments {
        None => {
            // No cluster has enough brokers to overflow the factor.
            let factor = i16::try_from(factor).unwrap_or(i16::MAX);
            place(image, placer, topic.id, added, factor)?
        }
        Some(given) if given.len() == added => {
            check_manual(image, given, factor)?;
            given.clone()
        }
        Some(given) => {
            return Err(Refusal::new(
                RefusalKind::InvalidReplicaAssignment,
                format!(
                    "Attempted to add {added} additional partition(s), but only {} assignment(s) \
                     were specified.",
                    given.len()
                ),
            ));
        }
    };

    check_mutation_quota(meter, added)?;
    // `added` is at most `request.total`, so it fits.
    let first = request.total - i32::try_from(added).unwrap_or(0);
    Ok(partition_records(image, topic.id, first, placement))
}

/// Validates a manual assignment. Each partition needs `replication_factor` distinct registered
/// replicas, of which at least one is live.
pub(super) fn check_manual(
    image: &Image,
    placement: &[Vec<BrokerId>],
    replication_factor: usize,
) -> Result<(), Refusal> {
    let refuse =
        |message: String| Err(Refusal::new(RefusalKind::InvalidReplicaAssignment, message));
    for replicas in placement {
        let current_replicas = [];
        check_replicas(image, replicas, &current_replicas)?;
        if replicas.len() != replication_factor {
            return refuse(format!(
                "The manual partition assignment includes a partition with {} replica(s), but this \
                 is not consistent with previous partitions, which have {replication_factor} \
                 replica(s).",
                replicas.len()
            ));
        }
        if live_replicas(image, replicas).is_empty() {
            let message = "All brokers specified in the manual partition assignment are fenced or in \
                       controlled shutdown.";
            return refuse(message.to_owned());
        }
    }
    Ok(())
}

/// Checks that a replica list is not empty, has no duplicates and names only registered brokers.
/// A cordoned broker may keep a replica that it has in `current`.
pub(super) fn check_replicas(
    image: &Image,
    replicas: &[BrokerId],
    current: &[BrokerId],
) -> Result<(), Refusal> {
    let refuse =
        |message: String| Err(Refusal::new(RefusalKind::InvalidReplicaAssignment, message));
    if replicas.is_empty() {
        return refuse(
            "The manual partition assignment includes an empty replica list.".to_owned(),
        );
    }

    for (position, replica) in replicas.iter().enumerate() {
        if replicas[..position].contains(replica) {
            return refuse(format!(
                "The manual partition assignment includes the broker {replica} more than once."
            ));
        }
        if !current.contains(replica)
            && image.broker(*replica).is_some_and(BrokerRegistration::is_cordoned)
        {
            return refuse(format!(
                "The manual partition assignment includes broker {replica}, but all its log \
                 directories are cordoned."
            ));
        }
        if image.broker(*replica).is_none() {
            return refuse(format!(
                "The manual partition assignment includes broker {replica}, but no such broker is \
                 registered."
            ));
        }
    }
    Ok(())
}

fn live_replicas(image: &Image, replicas: &[BrokerId]) -> Vec<BrokerId> {
    replicas
        .iter()
        .copied()
        .filter(|id| image.broker(*id).is_some_and(BrokerRegistration::is_live))
        .collect()
}

/// Returns the records for new partitions numbered from `first`. The first live replica leads.
pub(super) fn partition_records(
    image: &Image,
    topic_id: Uuid,
    first: i32,
    placement: Placement,
) -> Vec<Record> {
    let record = |(index, replicas): (i32, Vec<BrokerId>)| {
        let isr = live_replicas(image, &replicas);
        Record::Partition(PartitionRecord {
            partition_id: index,
            topic_id,
            // Directories are chosen later, once all partitions of the request are known.
            directories: vec![directory::UNASSIGNED; replicas.len()],
            leader: isr.first().copied().unwrap_or(BrokerId::NONE),
            replicas,
            isr,
            removing_replicas: Vec::new(),
            adding_replicas: Vec::new(),
            leader_epoch: 0,
            partition_epoch: 0,
            leader_recovery_state: 0,
            eligible_leader_replicas: None,
            last_known_elr: None,
        })
    };
    (first..).zip(placement).map(record).collect()
}

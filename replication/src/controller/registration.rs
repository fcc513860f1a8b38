//! BrokerRegistration and UnregisterBroker. Source: KIP-631, KIP-858, KIP-966.
//!
//! A registration binds a broker id to one process. A new process with a known id starts fenced and
//! does not inherit the leaderships of the previous process.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_collections::CollectTree as _;

use super::cluster_state::ClusterState;
use super::directories::{CORDONED_SINCE, DIRECTORIES_SINCE};
use super::features::{
    ELR_VERSION, KRAFT_VERSION, METADATA_VERSION, disabled_by_first_broker, feature_level,
    level_record, supported_levels,
};
use super::heartbeats::Heartbeats;
use super::leaderships::{plan_leave, plan_loss};
use super::{BrokerRegistrationRequest, Refusal, RefusalKind};
use crate::image::{BrokerRegistration, FeatureRange, Image};
use crate::record::{Record, RegisterBrokerRecord, UnregisterBrokerRecord};
use crate::types::{BrokerId, directory};

/// The contents of a BrokerRegistration request.
#[derive(Clone, Debug, PartialEq)]
pub struct RegistrationRequest {
    /// The broker's identity and endpoints.
    pub broker: BrokerRegistrationRequest,
    /// The features that the broker supports.
    pub features: Vec<FeatureRange>,
    /// The log directories that must not get new replicas, or `None` if the broker does not report
    /// them.
    pub cordoned_log_dirs: Option<Vec<millrace_wire::Uuid>>,
    /// The broker epoch at which the previous process shut down cleanly, or -1.
    pub previous_epoch: i64,
}

/// Handles BrokerRegistration and returns the broker epoch with the records.
///
/// A broker without listeners and log directories only reserves its id, and registers again when it
/// knows them. A process that registers again keeps its epoch. `next_offset` is the offset that the
/// first record will have in the metadata log. The caller must check the cluster id.
pub fn register(
    state: &mut ClusterState,
    heartbeats: &Heartbeats,
    request: &RegistrationRequest,
    next_offset: i64,
    now_ms: u64,
) -> Result<(i64, Vec<Record>), Refusal> {
    let image = &Arc::clone(state.image());
    let RegistrationRequest { broker, features, cordoned_log_dirs, previous_epoch } = request;
    let existing = image.broker(broker.id);
    let is_same =
        |registration: &&BrokerRegistration| registration.incarnation_id == broker.incarnation_id;
    let same_process = existing.filter(is_same);
    // The id is taken while the previous process has a session, unless that process is shutting
    // down or has stopped cleanly.
    if same_process.is_none()
        && let Some(existing) = existing
        && heartbeats.has_session(existing, now_ms)
        && !existing.in_controlled_shutdown
        && *previous_epoch != existing.epoch
    {
        let message = "Another broker is registered with that broker id. If the broker was recently \
                   restarted this should self-resolve once the heartbeat manager expires the broker's \
                   session.";
        return Err(Refusal::new(RefusalKind::DuplicateBrokerRegistration, message));
    }

    check_directories(image, broker)?;
    // A broker that only reserves its id serves no topics, and is checked when it registers again.
    if !broker.endpoints.is_empty() {
        super::tier::check_broker(image, features)?;
        super::mirror::check_broker(image, features)?;
    }
    let disabled = disabled_by_first_broker(image, features);
    check_features(image, features, &disabled)?;

    // The previous process loses its leaderships, and after a crash it may also have lost records.
    let mut records = match existing {
        Some(existing) if same_process.is_none() => {
            let is_clean = existing.epoch == *previous_epoch;
            if is_clean {
                plan_leave(state, broker.id)
            } else if image.feature_level(ELR_VERSION) == 0 {
                state.suspect_logs_of(broker.id);
                plan_leave(state, broker.id)
            } else {
                plan_loss(state, broker.id)
            }
        }
        Some(_) | None => Vec::new(),
    };
    records.extend(disabled.iter().map(|name| level_record(name, 0)));

    // The epoch of a new process is the offset of its registration record.
    let broker_epoch =
        same_process.map_or(next_offset + records.len() as i64, |registration| registration.epoch);
    let level = image.feature_level(METADATA_VERSION);
    records.push(Record::RegisterBroker(RegisterBrokerRecord {
        broker_id: broker.id,
        is_migrating_zk_broker: false,
        incarnation_id: broker.incarnation_id,
        broker_epoch,
        end_points: broker.endpoints.clone(),
        features: features.clone(),
        rack: broker.rack.clone(),
        fenced: same_process.is_none_or(|registration| registration.fenced),
        in_controlled_shutdown: same_process
            .is_some_and(|registration| registration.in_controlled_shutdown),
        log_dirs: if level < DIRECTORIES_SINCE { Vec::new() } else { broker.log_dirs.clone() },
        cordoned_log_dirs: if level < CORDONED_SINCE { None } else { cordoned_log_dirs.clone() },
    }));
    Ok((broker_epoch, records))
}

fn check_directories(image: &Image, broker: &BrokerRegistrationRequest) -> Result<(), Refusal> {
    if image.feature_level(METADATA_VERSION) < DIRECTORIES_SINCE {
        return Ok(());
    }

    let refuse = |message: String| Err(Refusal::new(RefusalKind::InvalidRegistration, message));
    let ids: BTreeSet<_> = broker.log_dirs.iter().copied().collect_tree();
    // This broker only reserves its id.
    if ids.is_empty() && broker.endpoints.is_empty() {
        return Ok(());
    }
    if ids.is_empty() {
        return refuse("No directories specified in request".to_owned());
    }
    let reserved = [directory::MIGRATING, directory::UNASSIGNED, directory::LOST];
    if reserved.iter().any(|id| ids.contains(id)) {
        return refuse("Reserved directory ID in request".to_owned());
    }
    if ids.len() < broker.log_dirs.len() {
        return refuse("Duplicate directory ID in request".to_owned());
    }

    for other in image.brokers().filter(|other| other.id != broker.id) {
        if let Some(id) = other.log_dirs.iter().find(|id| ids.contains(id)) {
            let other = other.id;
            return refuse(format!("Broker {other} is already registered with directory {id}"));
        }
    }
    Ok(())
}

/// Checks that the broker supports every feature level that is enabled in the cluster. The features
/// in `disabled` are exempt, because this registration disables them.
fn check_features(
    image: &Image,
    features: &[FeatureRange],
    disabled: &[&str],
) -> Result<(), Refusal> {
    if !features.iter().any(|feature| feature.name == METADATA_VERSION) {
        let message = "Request features do not contain 'metadata.version'";
        return Err(Refusal::new(RefusalKind::InvalidRegistration, message));
    }

    let kraft = (KRAFT_VERSION, feature_level(image, KRAFT_VERSION));
    let is_enabled = |(name, level): &(&str, i16)| *level > 0 && !disabled.contains(name);
    for (name, level) in image.features().chain([kraft]).filter(is_enabled) {
        let (min, max) = supported_levels(features, name);
        if !(min..=max).contains(&level) {
            let message = format!(
                "Unable to register because the broker does not support finalized version {level} of \
                 {name}. The broker wants a version between {min} and {max}, inclusive."
            );
            return Err(Refusal::new(RefusalKind::UnsupportedVersion, message));
        }
    }
    Ok(())
}

/// Handles UnregisterBroker. The broker's replicas stay assigned but leave the ISR and the ELR.
pub fn unregister_broker(state: &ClusterState, broker: BrokerId) -> Result<Vec<Record>, Refusal> {
    let registration = state.image().broker(broker).ok_or_else(|| {
        let message = format!("Broker ID {broker} is not currently registered");
        Refusal::new(RefusalKind::BrokerIdNotRegistered, message)
    })?;

    let mut records = plan_loss(state, broker);
    let record = UnregisterBrokerRecord { broker_id: broker, broker_epoch: registration.epoch };
    records.push(Record::UnregisterBroker(record));
    Ok(records)
}

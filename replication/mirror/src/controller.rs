//! The active controller's decisions about mirrors.
//!
//! ```text
//! Paused ◀──▶ Mirroring ◀──▶ Draining ── everything is copied ──▶ Promoting ──▶ Promoted
//!    └────────────┴─────────────┴──────── --force ───────────────────┘
//! ```

mod progress;
mod reserved;
mod topics;

use std::collections::BTreeMap;

use millrace_net::ErrorCode;
use millrace_replication::controller::Context;
use millrace_replication::controller::mirror::{MANAGED, feature};
use millrace_replication::random::Random;
use millrace_replication::record::{ProducerIdsRecord, RemoveTopicRecord};
use millrace_replication::{BrokerId, Image, Record, loss};

use self::progress::Reports;
pub use self::reserved::ReservedNames;
use crate::definition::cluster_setting;
use crate::protocol::{Action, Guidance, Report, Request, Response};
use crate::topic::FAILED;
use crate::{Mirror, MirrorError, MirroredTopic, Settings, SourceSecurity, State};

/// Each mirror makes the cluster skip this many producer ids. In a new cluster, they include all
/// ids of a source that counts from zero.
const RESERVED_PRODUCER_IDS: i64 = 1 << 36;
/// A random number of ids below this is skipped too. The source may have had mirrors itself, and
/// must not have continued at the same id.
const SCATTERED_PRODUCER_IDS: u64 = 1 << 46;
pub(crate) const MIRRORS_MAX: usize = 100;
pub(crate) const NAME_BYTES_MAX: usize = 64;
/// A longer cluster id of a source is not stored.
const CLUSTER_ID_BYTES_MAX: usize = 255;

/// The brokers' latest reports. A new controller starts without any, and waits for the next ones.
#[derive(Debug, Default)]
pub struct Controller {
    reports: BTreeMap<String, Reports>,
}

impl Controller {
    /// Returns the records of a request, and the response to send once they are applied.
    pub fn decide(
        &mut self,
        context: &Context<'_>,
        Request { name, action }: Request,
        now_ms: u64,
        random: &mut Random,
    ) -> (Vec<Record>, Response) {
        let image = context.image;
        let changed = match (action, Mirror::all(image).find(|mirror| mirror.name == name)) {
            (Action::Describe, mirror) if mirror.is_some() || name.is_empty() => {
                let all =
                    Mirror::all(image).filter(|mirror| name.is_empty() || mirror.name == name);
                let all = all.map(|mirror| self.reports_of(&mirror, now_ms).status(image, mirror));
                return (Vec::new(), Response::Described(all.collect()));
            }
            (Action::RecordLosses(reports), _) => {
                Ok(reports.iter().filter_map(|report| loss::record(image, report)).collect())
            }
            (Action::Create(settings, security), None) => {
                create(image, name, settings, &security, random)
            }
            (Action::Report(report), Some(mirror)) if report.version == mirror.version => {
                let reports = self.reports_of(&mirror, now_ms);
                return on_report(context, reports, mirror, report, random);
            }
            (action, Some(mirror)) => {
                let changed = change(image, mirror, action);
                // The collected reports describe the mirror as it was before this change.
                if changed.as_ref().is_ok_and(|records| !records.is_empty()) {
                    self.reports.remove(&name);
                }
                changed
            }
            (_, None) => {
                let message = format!("there is no mirror named '{name}'");
                return (Vec::new(), Response::failed(ErrorCode::ResourceNotFound, message));
            }
        };

        match changed {
            Ok(records) => (records, Response::Done),
            Err(error) => {
                (Vec::new(), Response::failed(ErrorCode::InvalidRequest, error.to_string()))
            }
        }
    }

    /// Returns the reports on a mirror, after discarding the outdated ones.
    fn reports_of(&mut self, mirror: &Mirror, now_ms: u64) -> &mut Reports {
        let reports = self.reports.entry(mirror.name.clone()).or_default();
        reports.advance(mirror, now_ms);
        reports
    }
}

/// Validates a new mirror, and returns the records that store it and reserve its producer ids.
fn create(
    image: &Image,
    name: String,
    settings: Settings,
    security: &SourceSecurity,
    random: &mut Random,
) -> Result<Vec<Record>, MirrorError> {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_legal) {
        return Err(MirrorError::InvalidName);
    }
    if Mirror::all(image).count() >= MIRRORS_MAX {
        return Err(MirrorError::TooManyMirrors);
    }
    check_settings(image, &settings)?;
    check_brokers(image)?;

    // This cluster skips a range of producer ids so that its own differ from the source's. The size
    // is random because the source may have skipped ids for mirrors of its own.
    let first = image.next_producer_id();
    let skipped = RESERVED_PRODUCER_IDS + (random.u64() % SCATTERED_PRODUCER_IDS).cast_signed();
    let next_producer_id = first.checked_add(skipped).ok_or(MirrorError::ProducerIdsExhausted)?;

    let mut records = security.records(image, &name)?;
    let mirror = Mirror {
        name,
        // No earlier mirror of this name has had this version.
        version: image.offset(),
        state: State::Mirroring,
        settings,
        has_security: !security.properties.is_empty(),
        source_cluster_id: None,
        reserved_producer_ids: first..next_producer_id,
        is_forced: false,
    };
    let ids = ProducerIdsRecord { broker_id: BrokerId::NONE, broker_epoch: -1, next_producer_id };
    records.extend([mirror.record(), Record::ProducerIds(ids)]);
    Ok(records)
}

fn check_settings(image: &Image, settings: &Settings) -> Result<(), MirrorError> {
    settings.validate()?;

    let brokers = image.brokers().count();
    match settings.replication_factor {
        Some(factor) if factor as usize > brokers => {
            Err(MirrorError::TooFewBrokers { factor, brokers })
        }
        _ => Ok(()),
    }
}

/// Checks that every broker with a listener supports mirrors.
fn check_brokers(image: &Image) -> Result<(), MirrorError> {
    let mut brokers = image.brokers().filter(|broker| !broker.endpoints.is_empty());
    match brokers.find(|broker| !broker.features.contains(&feature())) {
        Some(broker) => Err(MirrorError::UnsupportedByBroker(broker.id)),
        None => Ok(()),
    }
}

/// Decides an operator's request for an existing mirror.
fn change(image: &Image, mut mirror: Mirror, action: Action) -> Result<Vec<Record>, MirrorError> {
    let name = mirror.name.clone();
    let state = mirror.state;
    let topics = || MirroredTopic::all(image, &name);

    match action {
        Action::Create(..) => Err(MirrorError::AlreadyExists(name)),
        // Of these, only a report on an outdated version of the mirror gets here.
        Action::Describe | Action::Report(_) | Action::RecordLosses(_) => Err(MirrorError::Changed),
        Action::Delete if topics().next().is_some() => {
            Err(MirrorError::HasTopics { name: name.clone(), count: topics().count() })
        }
        Action::Delete | Action::DeleteWithTopics => {
            let mut records = SourceSecurity::removal(image, &name);
            records.push(cluster_setting(format!("{MANAGED}{name}"), None));
            let removals =
                topics().map(|mirrored| RemoveTopicRecord { topic_id: mirrored.topic.id });
            records.extend(removals.map(Record::RemoveTopic));
            Ok(records)
        }
        Action::Promote | Action::ForcePromote if state.is_detached() => Ok(Vec::new()),
        Action::Promote => Ok(vec![mirror.next_version(State::Draining)]),
        Action::ForcePromote => {
            Ok(vec![Mirror { is_forced: true, ..mirror }.next_version(State::Promoting)])
        }
        _ if state.is_detached() => Err(MirrorError::Promoted(name)),
        Action::Pause => Ok(vec![mirror.next_version(State::Paused)]),
        Action::Resume => {
            let retries = topics().flat_map(|mirrored| mirrored.removal(FAILED));
            Ok(retries.chain([mirror.next_version(State::Mirroring)]).collect())
        }
        Action::Alter(settings, security) => {
            check_settings(image, &settings)?;

            let mut records = Vec::new();
            if let Some(security) = security {
                records = security.records(image, &name)?;
                mirror.has_security = !security.properties.is_empty();
            } else if mirror.has_security && settings.from != mirror.settings.from {
                // Otherwise the caller could have the stored password sent to a host of its own.
                return Err(MirrorError::SecurityRequired);
            }
            records.push(Mirror { settings, ..mirror }.next_version(state));
            Ok(records)
        }
    }
}

/// Applies a shard's report: follows the source's topics, and advances a promotion.
fn on_report(
    context: &Context<'_>,
    reports: &mut Reports,
    mut mirror: Mirror,
    mut report: Report,
    random: &mut Random,
) -> (Vec<Record>, Response) {
    let image = context.image;
    let mut records = topics::partition_changes(image, &mirror, &report.partitions);
    if mirror.state.is_following()
        && let Some(discovery) = &mut report.discovery
    {
        if mirror.source_cluster_id.is_none() {
            mirror.source_cluster_id =
                discovery.cluster_id.take().filter(|id| id.len() <= CLUSTER_ID_BYTES_MAX);
            if mirror.source_cluster_id.is_some() {
                records.push(mirror.record());
            }
        }
        match check_brokers(image) {
            Ok(()) => records.extend(topics::follow(context, &mirror, discovery, random)),
            Err(error) => discovery.errors.push(error.to_string()),
        }
    }

    let sender = report.sender;
    let wants_ends = report.wants_ends;
    reports.add(image, &mirror, report);
    let guidance = Guidance {
        throttle: reports.throttle_of(image, &mirror, sender),
        ends: wants_ends.then(|| reports.ends(image, &mirror)),
        topic_errors: reports.topic_errors().len() as u64,
    };

    if mirror.state == State::Draining && reports.drain_obstacle(image, &mirror).is_none() {
        records.push(mirror.next_version(State::Promoting));
    } else if mirror.state == State::Promoting {
        release_sealed_topics(image, reports, mirror, &mut records);
    }
    (records, Response::Guidance(guidance))
}

/// Makes the topics writable whose logs are ready for producers (sealed), and completes the
/// promotion once no others remain.
fn release_sealed_topics(
    image: &Image,
    reports: &Reports,
    mirror: Mirror,
    records: &mut Vec<Record>,
) {
    // A topic without a leader must not keep the others read-only.
    let (sealed, open): (Vec<_>, Vec<_>) = MirroredTopic::all(image, &mirror.name)
        .partition(|mirrored| reports.is_sealed(mirrored.topic));
    records.extend(sealed.iter().flat_map(|mirrored| mirrored.removal(MANAGED)));

    if mirror.is_forced {
        // Consumers may have committed offsets here that they reached at the source.
        for MirroredTopic { topic, .. } in &sealed {
            let indexes = topic.partitions().map(|partition| partition.index);
            records.extend(indexes.map(|index| loss::suspect(image, &topic.name, index)));
        }
    }

    if open.is_empty() {
        records.extend(SourceSecurity::removal(image, &mirror.name));
        records.push(mirror.next_version(State::Promoted));
    }
}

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
use crate::{Mirror, MirroredTopic, Settings, SourceSecurity, State};

/// Each mirror makes the cluster skip this many producer ids. In a new cluster, they include all
/// ids of a source that counts from zero.
const RESERVED_PRODUCER_IDS: i64 = 1 << 36;
/// A random number of ids below this is skipped too. The source may have had mirrors itself, and
/// must not have continued at the same id.
const SCATTERED_PRODUCER_IDS: u64 = 1 << 46;
const MIRRORS_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 64;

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
        let changed = match (action, Mirror::all(image).find(|it| it.name == name)) {
            (Action::Describe, found) if found.is_some() || name.is_empty() => {
                let all = Mirror::all(image).filter(|it| name.is_empty() || it.name == name);
                let all = all.map(|it| self.reports_of(&it, now_ms).status(image, it));
                return (Vec::new(), Response::Described(all.collect()));
            }
            (Action::RecordLosses(reports), _) => {
                Ok(reports.iter().filter_map(|report| loss::record(image, report)).collect())
            }
            (Action::Create(settings, security), None) => {
                create(image, name, settings, &security, random)
            }
            (Action::Report(report), Some(mirror)) if report.version == mirror.version => {
                return on_report(
                    context,
                    self.reports_of(&mirror, now_ms),
                    mirror,
                    report,
                    random,
                );
            }
            (action, Some(mirror)) => change(image, mirror, action).inspect(|records| {
                self.reports.retain(|it, _| records.is_empty() || *it != name);
            }),
            (_, None) => {
                let why = format!("there is no mirror named '{name}'");
                return (Vec::new(), Response::failed(ErrorCode::ResourceNotFound, why));
            }
        };
        match changed {
            Ok(records) => (records, Response::Done),
            Err(why) => (Vec::new(), Response::failed(ErrorCode::InvalidRequest, why)),
        }
    }

    fn reports_of(&mut self, mirror: &Mirror, now_ms: u64) -> &mut Reports {
        let reports = self.reports.entry(mirror.name.clone()).or_default();
        reports.advance(mirror, now_ms);
        reports
    }
}

fn create(
    image: &Image,
    name: String,
    settings: Settings,
    security: &SourceSecurity,
    random: &mut Random,
) -> Result<Vec<Record>, String> {
    let is_legal = |it: u8| it.is_ascii_alphanumeric() || matches!(it, b'-' | b'_');
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_legal) {
        return Err(format!("a mirror's name has 1 to {NAME_BYTES_MAX} letters, digits, - and _"));
    }
    if Mirror::all(image).count() >= MIRRORS_MAX {
        return Err(format!("a cluster has at most {MIRRORS_MAX} mirrors"));
    }
    check_settings(image, &settings)?;
    check_brokers(image)?;
    let first = image.next_producer_id();
    let skipped = RESERVED_PRODUCER_IDS + (random.u64() % SCATTERED_PRODUCER_IDS).cast_signed();
    let next_producer_id =
        first.checked_add(skipped).ok_or("all producer ids have been allocated")?;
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

fn check_settings(image: &Image, settings: &Settings) -> Result<(), String> {
    settings.check()?;
    let brokers = image.brokers().count();
    match settings.replication_factor.filter(|it| *it as usize > brokers) {
        Some(factor) => Err(format!("replication factor {factor} exceeds the {brokers} broker(s)")),
        None => Ok(()),
    }
}

fn check_brokers(image: &Image) -> Result<(), String> {
    let mut brokers = image.brokers().filter(|it| !it.endpoints.is_empty());
    brokers.find(|it| !it.features.contains(&feature())).map_or(Ok(()), |broker| {
        Err(format!("broker {} does not support mirrors; upgrade or remove it", broker.id))
    })
}

/// Decides an operator's request for an existing mirror.
fn change(image: &Image, mut mirror: Mirror, action: Action) -> Result<Vec<Record>, String> {
    let (name, state) = (mirror.name.clone(), mirror.state);
    let topics = || MirroredTopic::all(image, &name);
    match action {
        Action::Create(..) => Err(format!("a mirror named '{name}' already exists")),
        Action::Describe | Action::Report(_) | Action::RecordLosses(_) => {
            Err("the mirror has changed".to_owned())
        }
        Action::Delete if topics().next().is_some() => Err(format!(
            "mirror {name} still has {} topic(s); promote it to keep them, or add --delete-topics",
            topics().count()
        )),
        Action::Delete | Action::DeleteWithTopics => {
            let mut records = SourceSecurity::removal(image, &name);
            records.push(cluster_setting(format!("{MANAGED}{name}"), None));
            let removals = topics().map(|it| RemoveTopicRecord { topic_id: it.topic.id });
            records.extend(removals.map(Record::RemoveTopic));
            Ok(records)
        }
        Action::Promote | Action::ForcePromote if state.is_detached() => Ok(Vec::new()),
        Action::Promote => Ok(vec![mirror.next_version(State::Draining)]),
        Action::ForcePromote => {
            Ok(vec![Mirror { is_forced: true, ..mirror }.next_version(State::Promoting)])
        }
        _ if state.is_detached() => {
            Err(format!("mirror {name} was promoted, and cannot follow its source again"))
        }
        Action::Pause => Ok(vec![mirror.next_version(State::Paused)]),
        Action::Resume => {
            let retries = topics().flat_map(|it| it.removal(FAILED));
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
                return Err("a new source address needs --source-config again".to_owned());
            }
            records.push(Mirror { settings, ..mirror }.next_version(state));
            Ok(records)
        }
    }
}

fn on_report(
    context: &Context<'_>,
    reports: &mut Reports,
    mut mirror: Mirror,
    mut report: Report,
    random: &mut Random,
) -> (Vec<Record>, Response) {
    let image = context.image;
    let mut records = topics::partition_changes(image, &mirror, &report.partitions);
    if let Some(discovery) = report.discovery.as_mut().filter(|_| mirror.state.is_following()) {
        if mirror.source_cluster_id.is_none() {
            mirror.source_cluster_id = discovery.cluster_id.take().filter(|it| it.len() < 256);
            records.extend(mirror.source_cluster_id.is_some().then(|| mirror.record()));
        }
        match check_brokers(image) {
            Ok(()) => records.extend(topics::follow(context, &mirror, discovery, random)),
            Err(why) => discovery.errors.push(why),
        }
    }
    let (sender, wants_ends) = (report.sender, report.wants_ends);
    reports.add(image, &mirror, report);
    let guidance = Guidance {
        throttle: reports.throttle_of(image, &mirror, sender),
        ends: wants_ends.then(|| reports.ends(image, &mirror)),
        topic_errors: reports.topic_errors().len() as u64,
    };
    if mirror.state == State::Draining && reports.drain_obstacle(image, &mirror).is_none() {
        records.push(mirror.next_version(State::Promoting));
    } else if mirror.state == State::Promoting {
        // A topic without a leader must not keep the others read-only.
        let (sealed, open): (Vec<_>, Vec<_>) =
            MirroredTopic::all(image, &mirror.name).partition(|it| reports.is_sealed(it.topic));
        records.extend(sealed.iter().flat_map(|it| it.removal(MANAGED)));
        for own in sealed.iter().filter(|_| mirror.is_forced) {
            // Consumers may have committed offsets here that they reached at the source.
            let indexes = own.topic.partitions().map(|partition| partition.index);
            records.extend(indexes.map(|index| loss::suspect(image, &own.topic.name, index)));
        }
        if open.is_empty() {
            records.extend(SourceSecurity::removal(image, &mirror.name));
            records.push(mirror.next_version(State::Promoted));
        }
    }
    (records, Response::Guidance(guidance))
}

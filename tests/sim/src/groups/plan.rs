//! Derives the group workload from a seed: topics, groups, members and their faults.

use std::collections::{BTreeSet, VecDeque};

use millrace_world::Rng;

use super::classic::{Classic, Versions};
use super::ledger::GroupSpec;
use super::member::{self, Fault, OffsetVersions, Protocol, Subscription};
use super::modern::Modern;
use super::writer::Task;
use crate::plan::{DURABILITY, MS, has_default_durability};

/// The largest number of topics.
const TOPICS: usize = 3;
/// Members have faults up to this time. In most runs, the broker's faults end earlier.
const FAULTS_END_NS: u64 = 6_000 * MS;

/// The plan of the group workload, which is fixed before the run starts.
#[derive(Debug)]
pub struct Profile {
    pub(super) topics: Vec<String>,
    pub(super) tasks: Vec<(u64, Task)>,
    pub(super) specs: Vec<GroupSpec>,
    pub(super) members: Vec<MemberPlan>,
    /// The partition count of the offsets topic.
    pub(super) partitions: u64,
    /// Whether a client deletes offsets and groups.
    pub(super) erases: bool,
    /// The durability setting of the topics, unless they have the default.
    pub(super) durability: Option<&'static str>,
    pub(super) pause_max: u64,
    /// The number of bytes by which a coordinator's log grows between snapshots.
    pub snapshot_bytes: u64,
    /// The broker settings that the workload needs.
    pub settings: Vec<(&'static str, String)>,
}

#[derive(Debug)]
pub(super) struct MemberPlan {
    /// The index of the member's group.
    pub(super) group: usize,
    pub(super) profile: member::Profile,
    pub(super) protocol: Protocol,
    /// The protocol that a member of a mixed group may convert to.
    pub(super) other: Option<Protocol>,
}

/// What protocols the members of a group speak.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Classic,
    Modern,
    /// Members use either protocol, and convert between them.
    Mixed,
}

/// What the whole group has in common.
struct GroupTemplate {
    name: String,
    kind: Kind,
    session_ms: u64,
    rebalance_ms: u64,
    /// The number of topics that members may subscribe to.
    topics: usize,
    /// Whether one topic is deleted and created again.
    recreates: bool,
}

impl Profile {
    /// Returns the seed's group workload, or `None` for a seed without groups.
    pub fn of_seed(seed: u64) -> Option<Self> {
        let rng = &mut Rng::new(seed ^ 0x6772_6F75_7073);
        if rng.chance_per_mille(400) {
            return None;
        }

        let count = 1 + rng.index(TOPICS);
        let mut topics: Vec<String> =
            (0..count).map(|index| format!("group-topic-{index}")).collect();
        // The classic protocol has no topic ids, so a run that recreates a topic does not use it.
        let recreates = rng.chance_per_mille(250);
        let is_durable = rng.chance_per_mille(500) || has_default_durability(seed);
        let session_ms = rng.between(100, 1_000);
        let heartbeat_ms = rng.between(10, session_ms / 3);
        // The clock jumps by up to an hour, and otherwise a run takes some seconds.
        let retention_minutes = [1, 1, 20, 10_080][rng.index(4)];

        let mut specs = Vec::new();
        let mut members = Vec::new();
        for group in 0..=rng.index(2) {
            let kind = [Kind::Classic, Kind::Modern, Kind::Mixed][rng.index(3)];
            let kind = if recreates { Kind::Modern } else { kind };
            let own_session_ms = rng.between(100, 1_000);
            let template = GroupTemplate {
                name: format!("group-{group}"),
                kind,
                session_ms: if kind == Kind::Classic { own_session_ms } else { session_ms },
                rebalance_ms: rng.between(100, 1_000),
                topics: count,
                recreates,
            };

            let own_heartbeat_ms = rng.between(10, template.session_ms / 3);
            let heartbeat_ms = if kind == Kind::Classic { own_heartbeat_ms } else { heartbeat_ms };
            members.extend(group_members(rng, group, &template, heartbeat_ms));
            specs.push(GroupSpec {
                name: template.name,
                is_durable,
                session_ms: template.session_ms,
                rebalance_ms: template.rebalance_ms,
                is_mixed: kind == Kind::Mixed,
                retention_ms: retention_minutes * 60_000,
            });
        }

        let erases = rng.chance_per_mille(500);
        if erases {
            // The deleting client gets a group without members.
            specs.push(GroupSpec {
                name: format!("group-{}", specs.len()),
                is_durable,
                session_ms,
                rebalance_ms: session_ms,
                is_mixed: false,
                retention_ms: retention_minutes * 60_000,
            });
        }

        let partitions = rng.between(1, 4);
        let mut settings = settings(rng, session_ms, heartbeat_ms);
        if !has_default_durability(seed) {
            let contract = if is_durable { "group-commit" } else { "page-cache" };
            settings.push((DURABILITY, contract.to_owned()));
        }
        settings.push(("offsets.topic.num.partitions", partitions.to_string()));
        settings.push(("offsets.retention.minutes", retention_minutes.to_string()));
        let check_ms = rng.between(20, 1_000).to_string();
        settings.push(("offsets.retention.check.interval.ms", check_ms));

        let mut tasks = tasks(rng, count);
        // A separate generator keeps the other draws of existing seeds unchanged.
        let mut deletion_rng = Rng::new(seed ^ 0x6772_6F75_7033);
        if recreates {
            recreate(rng, &mut tasks, &mut topics);
        } else if count > 1 && deletion_rng.chance_per_mille(300) {
            delete(&mut deletion_rng, &mut tasks, count);
        }

        Some(Self {
            tasks,
            topics,
            specs,
            members,
            pause_max: rng.between(1, 40) * MS,
            partitions,
            erases,
            durability: (!has_default_durability(seed)).then_some("group-commit"),
            snapshot_bytes: [1, 500, 5_000, 50_000][rng.index(4)],
            settings,
        })
    }

    /// Whether committed offsets can neither be lost nor expire in this run.
    pub fn keeps_offsets(&self) -> bool {
        self.specs.iter().all(|spec| spec.is_durable && spec.retention_ms > 100 * 3_600_000)
    }

    /// Returns the partition count of the offsets topic.
    pub fn offsets_partitions(&self) -> i32 {
        i32::try_from(self.partitions).unwrap_or(1)
    }
}

fn settings(rng: &mut Rng, session_ms: u64, heartbeat_ms: u64) -> Vec<(&'static str, String)> {
    let mut settings = vec![
        ("group.min.session.timeout.ms", "10".to_owned()),
        ("group.initial.rebalance.delay.ms", [0, 50, 300][rng.index(3)].to_string()),
        ("group.consumer.min.session.timeout.ms", "10".to_owned()),
        ("group.consumer.session.timeout.ms", session_ms.to_string()),
        ("group.consumer.min.heartbeat.interval.ms", "1".to_owned()),
        ("group.consumer.heartbeat.interval.ms", heartbeat_ms.to_string()),
        ("group.consumer.assignment.interval.ms", [0, 0, 100, 1000][rng.index(4)].to_string()),
    ];

    if rng.chance_per_mille(700) {
        // The offsets topic rolls often and is compacted again and again while groups run.
        settings.push(("log.roll.ms", rng.between(100, 2_000).to_string()));
        settings.push(("log.cleaner.min.cleanable.ratio", ["0", "0.3"][rng.index(2)].to_owned()));
        if rng.chance_per_mille(300) {
            settings.push(("log.cleaner.delete.retention.ms", "0".to_owned()));
        }
    }
    settings
}

/// Schedules the deletion of a topic, and the creation of another with the same name.
fn recreate(rng: &mut Rng, tasks: &mut Vec<(u64, Task)>, topics: &mut Vec<String>) {
    let (old, at) = delete(rng, tasks, topics.len());
    let new = topics.len();
    topics.push(topics[old].clone());
    tasks.push((at + rng.below(500) * MS, Task::Create(new, 1 + rng.index(4))));
    tasks.sort_by_key(|&(at, _)| at);
}

/// Schedules the deletion of a random topic after its other tasks. Returns the topic and the time.
fn delete(rng: &mut Rng, tasks: &mut Vec<(u64, Task)>, count: usize) -> (usize, u64) {
    let old = rng.index(count);
    let concerns_topic = |task: &Task| matches!(task, Task::Create(topic, _) | Task::Grow(topic, _) if *topic == old);
    let times = tasks.iter().filter(|(_, task)| concerns_topic(task)).map(|(at, _)| *at);
    let at = times.max().unwrap_or(0) + rng.between(200, 4_000) * MS;

    tasks.push((at, Task::Delete(old)));
    tasks.sort_by_key(|&(at, _)| at);
    (old, at)
}

/// Schedules the creation and the growth of the topics. The first is created at once.
fn tasks(rng: &mut Rng, count: usize) -> Vec<(u64, Task)> {
    let mut tasks = Vec::new();
    for topic in 0..count {
        let at = if topic == 0 || rng.chance_per_mille(500) { 0 } else { rng.below(FAULTS_END_NS) };
        let partitions = 1 + rng.index(4);
        tasks.push((at, Task::Create(topic, partitions)));
        if rng.chance_per_mille(400) {
            let later = at + rng.between(100, 3_000) * MS;
            tasks.push((later, Task::Grow(topic, partitions + 1 + rng.index(2))));
        }
    }

    // A topic is created before it grows: its times are in that order.
    tasks.sort_by_key(|&(at, _)| at);
    tasks
}

fn group_members(
    rng: &mut Rng,
    group: usize,
    template: &GroupTemplate,
    heartbeat_ms: u64,
) -> Vec<MemberPlan> {
    let count = [1, 2, 2, 3, 3, 4][rng.index(6)];
    let is_static = rng.chance_per_mille(350);
    let has_twins = is_static && template.kind != Kind::Mixed && rng.chance_per_mille(400);

    let mut members = Vec::new();
    for number in 0..count {
        // Twins share an instance id, so one replaces the other.
        let instance_number = if has_twins && number == 1 { 0 } else { number };
        let instance = if is_static && rng.chance_per_mille(900) {
            Some(format!("instance-{instance_number}"))
        } else {
            None
        };
        // This is the version of ConsumerGroupHeartbeat, 0 or 1.
        let version = i16::from(rng.chance_per_mille(700));
        let profile = member::Profile {
            group_id: template.name.clone(),
            subscription: subscription(rng, template, version),
            starts: rng.below(if number == 0 { 200 } else { 1_000 }) * MS,
            faults: faults(rng, template, version),
            session_ms: template.session_ms,
            rebalance_ms: template.rebalance_ms,
            heartbeat_ms,
            commit_ms: [5, 50, 400][rng.index(3)],
            fetch_bytes: [200, 2_000, 100_000][rng.index(3)],
            is_cooperative: rng.chance_per_mille(500),
            offset_versions: offset_versions(rng, template, instance.is_some()),
            instance,
        };

        let versions = Versions::random(rng, profile.instance.is_some());
        let classic = Protocol::Classic(Classic::new(versions));
        // Some revocations exceed the rebalance timeout.
        let revoke_ms = [0, 20, template.rebalance_ms * 5 / 4][rng.index(3)];
        let assignor = [None, Some("uniform"), Some("range")][rng.index(3)];
        let assignor = assignor.map(str::to_owned);
        let modern = Protocol::Modern(Modern::new(version, revoke_ms, assignor));

        let (protocol, other) = match template.kind {
            Kind::Classic => (classic, None),
            Kind::Modern => (modern, None),
            Kind::Mixed if rng.chance_per_mille(500) => (classic, Some(modern)),
            Kind::Mixed => (modern, Some(classic)),
        };
        members.push(MemberPlan { group, profile, protocol, other });
    }
    members
}

fn offset_versions(rng: &mut Rng, template: &GroupTemplate, is_static: bool) -> OffsetVersions {
    if template.recreates {
        // These versions have topic ids.
        return OffsetVersions { commit: 10, fetch: 10 };
    }

    // Instance ids need version 7 of OffsetCommit, and member epochs version 9 of both requests.
    let (commit_min, fetch_min) = match (template.kind, is_static) {
        (Kind::Classic | Kind::Mixed, false) => (2, 1),
        (Kind::Classic | Kind::Mixed, true) => (7, 1),
        (Kind::Modern, _) => (9, 9),
    };
    let mut pick = |min| i16::try_from(rng.between(min, 10)).expect("small");
    OffsetVersions { commit: pick(commit_min), fetch: pick(fetch_min) }
}

/// Draws a subscription for a member with this `version` of ConsumerGroupHeartbeat.
fn subscription(rng: &mut Rng, template: &GroupTemplate, version: i16) -> Subscription {
    // Version 0 has no expressions.
    if template.kind != Kind::Classic && version >= 1 && rng.chance_per_mille(250) {
        return Subscription::Everything;
    }

    let mut topics: BTreeSet<usize> =
        (0..template.topics).filter(|_| rng.chance_per_mille(700)).collect();
    if topics.is_empty() {
        topics.insert(rng.index(template.topics));
    }
    Subscription::Topics(topics)
}

/// Draws the faults of a member with this `version` of ConsumerGroupHeartbeat, in time order.
fn faults(rng: &mut Rng, template: &GroupTemplate, version: i16) -> VecDeque<(u64, Fault)> {
    let mut faults = Vec::new();
    let is_mixed = template.kind == Kind::Mixed;
    for _ in 0..rng.index(if is_mixed { 8 } else { 6 }) {
        let at = rng.below(FAULTS_END_NS);
        // The fault may be shorter or longer than a session.
        let ms = rng.between(1, 3 * template.session_ms);
        let fault = match rng.below(12) {
            0 | 1 => Fault::Crash(ms),
            2 | 3 => Fault::Vanish(ms),
            4..=6 => Fault::Stall(ms),
            7..=10 if is_mixed => Fault::Convert(ms),
            7 | 8 => Fault::Leave(ms),
            9 => Fault::Resubscribe(subscription(rng, template, version)),
            _ => Fault::Reset,
        };
        faults.push((at, fault));
    }

    faults.sort_by_key(|&(at, _)| at);
    faults.into()
}

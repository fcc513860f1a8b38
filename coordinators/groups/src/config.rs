//! The group coordinator's configuration as plain values.

use millrace_io::Now;
use millrace_replication::image::Overrides;
use millrace_replication::{ConfigResource, Image, ResourceType};

use super::consumer::assignor::Assignor;

/// Kafka's settings for classic groups and committed offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupConfig {
    /// The maximum number of members in a classic group (`group.max.size`).
    pub size_max: usize,
    /// The shortest session timeout that a member may request (`group.min.session.timeout.ms`).
    pub session_timeout_ms_min: i32,
    /// The longest session timeout that a member may request (`group.max.session.timeout.ms`).
    pub session_timeout_ms_max: i32,
    /// How long an empty group's first rebalance waits for more members
    /// (`group.initial.rebalance.delay.ms`).
    pub initial_rebalance_delay_ms: u64,
    /// The maximum length of a commit's metadata (`offset.metadata.max.bytes`). Despite the name,
    /// Kafka counts UTF-16 code units.
    pub offset_metadata_max: usize,
    /// How long committed offsets are retained, in ms (`offsets.retention.minutes`).
    pub offsets_retention_ms: i64,
    /// How often expired offsets are removed (`offsets.retention.check.interval.ms`).
    pub offsets_retention_check_ms: u64,
    /// The settings for consumer groups (KIP-848).
    pub consumer: ConsumerConfig,
    /// The settings for share groups (KIP-932).
    pub share: ShareConfig,
    /// The settings for streams groups (KIP-1071).
    pub streams: StreamsConfig,
}

/// A broker setting that a group may override within bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounded {
    /// The value for groups without an override.
    pub default: u64,
    /// The smallest override.
    pub min: u64,
    /// The largest override.
    pub max: u64,
}

impl Bounded {
    /// Returns a setting that a group may override with any value.
    pub const fn any(default: u64) -> Self {
        Self { default, min: 0, max: u64::MAX }
    }

    /// Returns a group's value. The bounds may have changed since its override was accepted.
    fn resolve(self, overrides: Option<&Overrides>, name: &str) -> u64 {
        let value = overrides.and_then(|overrides| overrides.get(name)?.trim().parse::<u64>().ok());
        value.map_or(self.default, |value| value.min(self.max).max(self.min))
    }
}

/// The times that consumer, share and streams groups each have, in ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// How long a member may be silent.
    pub session_timeout: Bounded,
    /// How often members send heartbeats.
    pub heartbeat_interval: Bounded,
    /// The minimum time between assignments.
    pub assignment_interval: Bounded,
}

impl Default for Timing {
    /// Kafka's defaults.
    fn default() -> Self {
        Self {
            session_timeout: Bounded { default: 45_000, min: 45_000, max: 60_000 },
            heartbeat_interval: Bounded { default: 5_000, min: 5_000, max: 15_000 },
            assignment_interval: Bounded { default: 1_000, min: 0, max: 15_000 },
        }
    }
}

/// Kafka's settings under `group.share.` that concern membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShareConfig {
    /// The maximum number of members.
    pub size_max: usize,
    /// The session timeout and the intervals.
    pub timing: Timing,
}

/// Kafka's settings under `group.streams.`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamsConfig {
    /// The maximum number of members.
    pub size_max: usize,
    /// The session timeout and the intervals.
    pub timing: Timing,
    /// The number of standbys of each stateful task.
    pub standby_replicas: Bounded,
    /// How long an empty group's first assignment waits for more members.
    pub initial_rebalance_delay_ms: Bounded,
    /// How often members report the positions of their state.
    pub task_offset_interval_ms: Bounded,
    /// The lag in records up to which a member considers its state caught up.
    pub acceptable_recovery_lag: Bounded,
    /// The comma-separated client tags over whose values the copies of a task are spread.
    pub rack_aware_tags: String,
}

/// Kafka's configurations of consumer groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerConfig {
    /// Whether `group.coordinator.rebalance.protocols` includes `consumer`.
    pub is_enabled: bool,
    /// The maximum number of members in a consumer group (`group.consumer.max.size`).
    pub size_max: usize,
    /// The times under `group.consumer.`.
    pub timing: Timing,
    /// The available assignors (`group.consumer.assignors`). The first is the default.
    pub assignors: Vec<Assignor>,
    /// The allowed online protocol changes (`group.consumer.migration.policy`).
    pub migration: Migration,
}

/// The protocol changes that a group may make while it has members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Migration {
    /// A group with members cannot change its protocol.
    Disabled,
    /// A classic group may become a consumer group.
    Upgrade,
    /// A consumer group may become a classic group.
    Downgrade,
    /// Both upgrades and downgrades are allowed.
    Bidirectional,
}

impl Migration {
    /// Parses a policy name, ignoring case. An unknown name gives Kafka's default, `Bidirectional`.
    pub fn from_name(name: &str) -> Self {
        match name.to_ascii_lowercase().as_str() {
            "disabled" => Self::Disabled,
            "upgrade" => Self::Upgrade,
            "downgrade" => Self::Downgrade,
            _ => Self::Bidirectional,
        }
    }

    pub(super) const fn upgrades(self) -> bool {
        matches!(self, Self::Upgrade | Self::Bidirectional)
    }

    pub(super) const fn downgrades(self) -> bool {
        matches!(self, Self::Downgrade | Self::Bidirectional)
    }
}

impl Default for ConsumerConfig {
    /// Kafka's defaults.
    fn default() -> Self {
        Self {
            is_enabled: true,
            size_max: i32::MAX as usize,
            timing: Timing::default(),
            assignors: vec![Assignor::Uniform, Assignor::Range],
            migration: Migration::Bidirectional,
        }
    }
}

/// How long a member is kept while its first JoinGroup is pending, in ms. It has no member id yet
/// and cannot heartbeat, so this limit stops a client that gave up from blocking the group forever.
/// Kafka uses the same value.
pub(super) const NEW_MEMBER_JOIN_TIMEOUT_MS: u64 = 5 * 60 * 1000;

impl Default for GroupConfig {
    /// Kafka's defaults.
    fn default() -> Self {
        Self {
            size_max: i32::MAX as usize,
            session_timeout_ms_min: 6_000,
            session_timeout_ms_max: 1_800_000,
            initial_rebalance_delay_ms: 3_000,
            offset_metadata_max: 4_096,
            offsets_retention_ms: 10_080 * 60_000,
            offsets_retention_check_ms: 600_000,
            consumer: ConsumerConfig::default(),
            share: ShareConfig { size_max: 200, timing: Timing::default() },
            streams: StreamsConfig {
                size_max: i32::MAX as usize,
                timing: Timing::default(),
                standby_replicas: Bounded { max: 2, ..Bounded::any(0) },
                initial_rebalance_delay_ms: Bounded::any(3_000),
                task_offset_interval_ms: Bounded { min: 15_000, ..Bounded::any(60_000) },
                acceptable_recovery_lag: Bounded::any(10_000),
                rack_aware_tags: String::new(),
            },
        }
    }
}

/// The names of the group settings that override a [`Timing`].
struct TimingNames {
    session_timeout: &'static str,
    heartbeat_interval: &'static str,
    assignment_interval: &'static str,
}

/// The effective [`Timing`] of one group.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_field_names, reason = "each field name ends with its unit")]
pub(crate) struct Settings {
    pub session_timeout_ms: u64,
    pub heartbeat_interval_ms: i32,
    assignment_interval_ms: u64,
}

impl Settings {
    fn resolve(timing: &Timing, overrides: Option<&Overrides>, names: TimingNames) -> Self {
        let Timing { session_timeout, heartbeat_interval, assignment_interval } = timing;
        Self {
            session_timeout_ms: session_timeout.resolve(overrides, names.session_timeout),
            heartbeat_interval_ms: saturated(
                heartbeat_interval.resolve(overrides, names.heartbeat_interval),
            ),
            assignment_interval_ms: assignment_interval
                .resolve(overrides, names.assignment_interval),
        }
    }

    /// Whether the interval has passed since the assignment at `last`, which is 0 if there was
    /// none.
    pub(crate) fn may_assign(&self, now: Now, last: i64) -> bool {
        // A wall clock that moved backwards must not delay the assignment.
        let elapsed_ms = u64::try_from(now.wall.0.saturating_sub(last)).unwrap_or(u64::MAX);
        last == 0 || elapsed_ms >= self.assignment_interval_ms
    }
}

/// The effective [`StreamsConfig`] of one group.
#[derive(Debug)]
pub(crate) struct StreamsSettings {
    pub timing: Settings,
    pub standby_replicas: usize,
    pub initial_rebalance_delay_ms: u64,
    pub task_offset_interval_ms: i32,
    pub acceptable_recovery_lag: i64,
    pub rack_aware_tags: Vec<String>,
}

impl GroupConfig {
    pub(crate) fn consumer_settings(&self, image: &Image, group: &str) -> Settings {
        let names = TimingNames {
            session_timeout: "consumer.session.timeout.ms",
            heartbeat_interval: "consumer.heartbeat.interval.ms",
            assignment_interval: "consumer.assignment.interval.ms",
        };
        Settings::resolve(&self.consumer.timing, overrides(image, group), names)
    }

    pub(crate) fn share_settings(&self, image: &Image, group: &str) -> Settings {
        let names = TimingNames {
            session_timeout: "share.session.timeout.ms",
            heartbeat_interval: "share.heartbeat.interval.ms",
            assignment_interval: "share.assignment.interval.ms",
        };
        Settings::resolve(&self.share.timing, overrides(image, group), names)
    }

    pub(crate) fn streams_settings(&self, image: &Image, group: &str) -> StreamsSettings {
        let config = &self.streams;
        let overrides = overrides(image, group);
        let names = TimingNames {
            session_timeout: "streams.session.timeout.ms",
            heartbeat_interval: "streams.heartbeat.interval.ms",
            assignment_interval: "streams.assignment.interval.ms",
        };

        let resolve = |setting: Bounded, name| setting.resolve(overrides, name);
        let standbys = resolve(config.standby_replicas, "streams.num.standby.replicas");
        let delay =
            resolve(config.initial_rebalance_delay_ms, "streams.initial.rebalance.delay.ms");
        let interval = resolve(config.task_offset_interval_ms, "streams.task.offset.interval.ms");
        let lag = resolve(config.acceptable_recovery_lag, "streams.acceptable.recovery.lag");
        let tags =
            overrides.and_then(|overrides| overrides.get("streams.rack.aware.assignment.tags"));
        let tags = tags.unwrap_or(&config.rack_aware_tags).split(',').map(str::trim);

        // A setting that exceeds the type of its field saturates.
        StreamsSettings {
            timing: Settings::resolve(&config.timing, overrides, names),
            standby_replicas: usize::try_from(standbys).unwrap_or(usize::MAX),
            initial_rebalance_delay_ms: delay,
            task_offset_interval_ms: saturated(interval),
            acceptable_recovery_lag: i64::try_from(lag).unwrap_or(i64::MAX),
            rack_aware_tags: tags.filter(|tag| !tag.is_empty()).map(str::to_owned).collect(),
        }
    }
}

fn overrides<'a>(image: &'a Image, group: &str) -> Option<&'a Overrides> {
    image.config(&ConfigResource { kind: ResourceType::Group, name: group.to_owned() })
}

fn saturated(value: u64) -> i32 {
    i32::try_from(value).unwrap_or(i32::MAX)
}

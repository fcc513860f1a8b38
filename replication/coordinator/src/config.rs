//! The group coordinator's configuration as plain values.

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
}

/// Kafka's configurations of consumer groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerConfig {
    /// Whether `group.coordinator.rebalance.protocols` includes `consumer`.
    pub is_enabled: bool,
    /// The maximum number of members in a consumer group (`group.consumer.max.size`).
    pub size_max: usize,
    /// The default session timeout (`group.consumer.session.timeout.ms`). A group may override it.
    pub session_timeout_ms: u64,
    /// The minimum and maximum of a group's session timeout override, in ms.
    pub session_timeout_ms_bounds: (u64, u64),
    /// The default heartbeat interval (`group.consumer.heartbeat.interval.ms`). A group may
    /// override it.
    pub heartbeat_interval_ms: u64,
    /// The minimum and maximum of a group's heartbeat interval override, in ms.
    pub heartbeat_interval_ms_bounds: (u64, u64),
    /// The default minimum time between assignments (`group.consumer.assignment.interval.ms`). A
    /// group may override it.
    pub assignment_interval_ms: u64,
    /// The minimum and maximum of a group's assignment interval override, in ms.
    pub assignment_interval_ms_bounds: (u64, u64),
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
        let all = [Self::Disabled, Self::Upgrade, Self::Downgrade];
        let names = ["disabled", "upgrade", "downgrade"];
        let found = all.into_iter().zip(names).find(|(_, it)| it.eq_ignore_ascii_case(name));
        found.map_or(Self::Bidirectional, |(policy, _)| policy)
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
            session_timeout_ms: 45_000,
            session_timeout_ms_bounds: (45_000, 60_000),
            heartbeat_interval_ms: 5_000,
            heartbeat_interval_ms_bounds: (5_000, 15_000),
            assignment_interval_ms: 1_000,
            assignment_interval_ms_bounds: (0, 15_000),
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
        }
    }
}

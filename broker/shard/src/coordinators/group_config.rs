//! Reads the group coordinator's settings from the broker's configuration.

use millrace_config::key::NumberKey;
use millrace_config::{View, setting};
use millrace_groups::{
    Assignor, Bounded, ConsumerConfig, GroupConfig, Migration, ShareConfig, StreamsConfig, Timing,
};

/// The names of the settings of a [`Bounded`] value.
struct BoundedKeys {
    default: NumberKey,
    min: NumberKey,
    max: NumberKey,
}

/// The names of the settings of a [`Timing`].
struct TimingKeys {
    session_timeout: BoundedKeys,
    heartbeat_interval: BoundedKeys,
    assignment_interval: BoundedKeys,
}

const CONSUMER: TimingKeys = TimingKeys {
    session_timeout: BoundedKeys {
        default: setting!("group.consumer.session.timeout.ms"),
        min: setting!("group.consumer.min.session.timeout.ms"),
        max: setting!("group.consumer.max.session.timeout.ms"),
    },
    heartbeat_interval: BoundedKeys {
        default: setting!("group.consumer.heartbeat.interval.ms"),
        min: setting!("group.consumer.min.heartbeat.interval.ms"),
        max: setting!("group.consumer.max.heartbeat.interval.ms"),
    },
    assignment_interval: BoundedKeys {
        default: setting!("group.consumer.assignment.interval.ms"),
        min: setting!("group.consumer.min.assignment.interval.ms"),
        max: setting!("group.consumer.max.assignment.interval.ms"),
    },
};
const SHARE: TimingKeys = TimingKeys {
    session_timeout: BoundedKeys {
        default: setting!("group.share.session.timeout.ms"),
        min: setting!("group.share.min.session.timeout.ms"),
        max: setting!("group.share.max.session.timeout.ms"),
    },
    heartbeat_interval: BoundedKeys {
        default: setting!("group.share.heartbeat.interval.ms"),
        min: setting!("group.share.min.heartbeat.interval.ms"),
        max: setting!("group.share.max.heartbeat.interval.ms"),
    },
    assignment_interval: BoundedKeys {
        default: setting!("group.share.assignment.interval.ms"),
        min: setting!("group.share.min.assignment.interval.ms"),
        max: setting!("group.share.max.assignment.interval.ms"),
    },
};
const STREAMS: TimingKeys = TimingKeys {
    session_timeout: BoundedKeys {
        default: setting!("group.streams.session.timeout.ms"),
        min: setting!("group.streams.min.session.timeout.ms"),
        max: setting!("group.streams.max.session.timeout.ms"),
    },
    heartbeat_interval: BoundedKeys {
        default: setting!("group.streams.heartbeat.interval.ms"),
        min: setting!("group.streams.min.heartbeat.interval.ms"),
        max: setting!("group.streams.max.heartbeat.interval.ms"),
    },
    assignment_interval: BoundedKeys {
        default: setting!("group.streams.assignment.interval.ms"),
        min: setting!("group.streams.min.assignment.interval.ms"),
        max: setting!("group.streams.max.assignment.interval.ms"),
    },
};

/// Returns the group coordinator's settings.
pub(super) fn group_config(view: &View<'_>) -> GroupConfig {
    let count = |name| usize::try_from(view.number(name)).unwrap_or(0);
    let time = |name| view.unsigned(name);
    GroupConfig {
        size_max: count(setting!("group.max.size")),
        session_timeout_ms_min: view.int(setting!("group.min.session.timeout.ms")),
        session_timeout_ms_max: view.int(setting!("group.max.session.timeout.ms")),
        initial_rebalance_delay_ms: time(setting!("group.initial.rebalance.delay.ms")),
        offset_metadata_max: count(setting!("offset.metadata.max.bytes")),
        offsets_retention_ms: view
            .number(setting!("offsets.retention.minutes"))
            .saturating_mul(60_000),
        offsets_retention_check_ms: time(setting!("offsets.retention.check.interval.ms")),
        consumer: consumer_config(view),
        share: ShareConfig {
            size_max: count(setting!("group.share.max.size")),
            timing: timing(view, SHARE),
        },
        streams: streams_config(view),
    }
}

fn consumer_config(view: &View<'_>) -> ConsumerConfig {
    let names = view.list(setting!("group.consumer.assignors"));
    ConsumerConfig {
        is_enabled: view
            .list(setting!("group.coordinator.rebalance.protocols"))
            .iter()
            .any(|protocol| protocol.eq_ignore_ascii_case("consumer")),
        size_max: usize::try_from(view.number(setting!("group.consumer.max.size"))).unwrap_or(0),
        timing: timing(view, CONSUMER),
        assignors: names.iter().filter_map(|name| Assignor::from_name(name)).collect(),
        migration: Migration::from_name(
            &view.text(setting!("group.consumer.migration.policy")).unwrap_or_default(),
        ),
    }
}

fn streams_config(view: &View<'_>) -> StreamsConfig {
    let any = |name| Bounded::any(view.unsigned(name));
    StreamsConfig {
        size_max: usize::try_from(view.number(setting!("group.streams.max.size"))).unwrap_or(0),
        timing: timing(view, STREAMS),
        standby_replicas: Bounded {
            max: view.unsigned(setting!("group.streams.max.standby.replicas")),
            ..any(setting!("group.streams.num.standby.replicas"))
        },
        initial_rebalance_delay_ms: any(setting!("group.streams.initial.rebalance.delay.ms")),
        task_offset_interval_ms: Bounded {
            min: view.unsigned(setting!("group.streams.min.task.offset.interval.ms")),
            ..any(setting!("group.streams.task.offset.interval.ms"))
        },
        acceptable_recovery_lag: any(setting!("group.streams.acceptable.recovery.lag")),
        rack_aware_tags: view
            .text(setting!("group.streams.rack.aware.assignment.tags"))
            .unwrap_or_default(),
    }
}

fn timing(view: &View<'_>, names: TimingKeys) -> Timing {
    let bounded = |names: BoundedKeys| Bounded {
        default: view.unsigned(names.default),
        min: view.unsigned(names.min),
        max: view.unsigned(names.max),
    };
    Timing {
        session_timeout: bounded(names.session_timeout),
        heartbeat_interval: bounded(names.heartbeat_interval),
        assignment_interval: bounded(names.assignment_interval),
    }
}

//! Reads the group coordinator's settings from the broker's configuration.

use millrace_coordinator::{
    Assignor, Bounded, ConsumerConfig, GroupConfig, Migration, ShareConfig, StreamsConfig, Timing,
};

use crate::config::View;

/// The names of the settings of a [`Bounded`] value.
struct BoundedNames {
    default: &'static str,
    min: &'static str,
    max: &'static str,
}

/// The names of the settings of a [`Timing`].
struct TimingNames {
    session_timeout: BoundedNames,
    heartbeat_interval: BoundedNames,
    assignment_interval: BoundedNames,
}

const CONSUMER: TimingNames = TimingNames {
    session_timeout: BoundedNames {
        default: "group.consumer.session.timeout.ms",
        min: "group.consumer.min.session.timeout.ms",
        max: "group.consumer.max.session.timeout.ms",
    },
    heartbeat_interval: BoundedNames {
        default: "group.consumer.heartbeat.interval.ms",
        min: "group.consumer.min.heartbeat.interval.ms",
        max: "group.consumer.max.heartbeat.interval.ms",
    },
    assignment_interval: BoundedNames {
        default: "group.consumer.assignment.interval.ms",
        min: "group.consumer.min.assignment.interval.ms",
        max: "group.consumer.max.assignment.interval.ms",
    },
};
const SHARE: TimingNames = TimingNames {
    session_timeout: BoundedNames {
        default: "group.share.session.timeout.ms",
        min: "group.share.min.session.timeout.ms",
        max: "group.share.max.session.timeout.ms",
    },
    heartbeat_interval: BoundedNames {
        default: "group.share.heartbeat.interval.ms",
        min: "group.share.min.heartbeat.interval.ms",
        max: "group.share.max.heartbeat.interval.ms",
    },
    assignment_interval: BoundedNames {
        default: "group.share.assignment.interval.ms",
        min: "group.share.min.assignment.interval.ms",
        max: "group.share.max.assignment.interval.ms",
    },
};
const STREAMS: TimingNames = TimingNames {
    session_timeout: BoundedNames {
        default: "group.streams.session.timeout.ms",
        min: "group.streams.min.session.timeout.ms",
        max: "group.streams.max.session.timeout.ms",
    },
    heartbeat_interval: BoundedNames {
        default: "group.streams.heartbeat.interval.ms",
        min: "group.streams.min.heartbeat.interval.ms",
        max: "group.streams.max.heartbeat.interval.ms",
    },
    assignment_interval: BoundedNames {
        default: "group.streams.assignment.interval.ms",
        min: "group.streams.min.assignment.interval.ms",
        max: "group.streams.max.assignment.interval.ms",
    },
};

/// Returns the group coordinator's settings.
pub(super) fn group_config(view: &View<'_>) -> GroupConfig {
    let count = |name| usize::try_from(view.number(name)).unwrap_or(0);
    let time = |name| view.unsigned(name);
    GroupConfig {
        size_max: count("group.max.size"),
        session_timeout_ms_min: view.int("group.min.session.timeout.ms"),
        session_timeout_ms_max: view.int("group.max.session.timeout.ms"),
        initial_rebalance_delay_ms: time("group.initial.rebalance.delay.ms"),
        offset_metadata_max: count("offset.metadata.max.bytes"),
        offsets_retention_ms: view.number("offsets.retention.minutes").saturating_mul(60_000),
        offsets_retention_check_ms: time("offsets.retention.check.interval.ms"),
        consumer: consumer_config(view),
        share: ShareConfig { size_max: count("group.share.max.size"), timing: timing(view, SHARE) },
        streams: streams_config(view),
    }
}

fn consumer_config(view: &View<'_>) -> ConsumerConfig {
    let names = view.list("group.consumer.assignors");
    ConsumerConfig {
        is_enabled: view
            .list("group.coordinator.rebalance.protocols")
            .iter()
            .any(|protocol| protocol.eq_ignore_ascii_case("consumer")),
        size_max: usize::try_from(view.number("group.consumer.max.size")).unwrap_or(0),
        timing: timing(view, CONSUMER),
        assignors: names.iter().filter_map(|name| Assignor::from_name(name)).collect(),
        migration: Migration::from_name(
            &view.text("group.consumer.migration.policy").unwrap_or_default(),
        ),
    }
}

fn streams_config(view: &View<'_>) -> StreamsConfig {
    let any = |name| Bounded::any(view.unsigned(name));
    StreamsConfig {
        size_max: usize::try_from(view.number("group.streams.max.size")).unwrap_or(0),
        timing: timing(view, STREAMS),
        standby_replicas: Bounded {
            max: view.unsigned("group.streams.max.standby.replicas"),
            ..any("group.streams.num.standby.replicas")
        },
        initial_rebalance_delay_ms: any("group.streams.initial.rebalance.delay.ms"),
        task_offset_interval_ms: Bounded {
            min: view.unsigned("group.streams.min.task.offset.interval.ms"),
            ..any("group.streams.task.offset.interval.ms")
        },
        acceptable_recovery_lag: any("group.streams.acceptable.recovery.lag"),
        rack_aware_tags: view.text("group.streams.rack.aware.assignment.tags").unwrap_or_default(),
    }
}

fn timing(view: &View<'_>, names: TimingNames) -> Timing {
    let bounded = |names: BoundedNames| Bounded {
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

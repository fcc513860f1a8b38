//! Builds the report of this node's settings, group members, mirrors and recent events.

use millrace_config::Source;
use millrace_config::describe::{SettingDescription, describe_broker};
use millrace_groups::{AssignedPart, ListedMember};
use millrace_logging::{RecentEvent, recent_events};
use millrace_status::report::{
    AssignmentReport, BalancerFigure, MemberReport, MirrorReport, MirroredPartitionReport,
    NodeReport, SettingReport,
};
use millrace_text::redact;
use millrace_wire::Uuid;
use serde_json::{Value, json};

use crate::metrics::counters::Counters;
use crate::metrics::mirrors::MirrorProgress;
use crate::settings::topic_config;
use crate::setup::Setup;

/// The source of a setting that has not been set.
pub const DEFAULT_SOURCE: &str = "default";
/// A longer value or error is shortened.
const TEXT_BYTES_MAX: usize = 2_000;

pub(super) fn add(report: &mut NodeReport, setup: &Setup, shards: &[&Counters]) {
    let cluster = shards.first().map_or_default(|shard| shard.cluster.read());
    let settings = describe_broker(&topic_config::view(setup, &cluster.image), None);
    let mirrors = shards.iter().flat_map(|shard| shard.mirrors.read().to_vec());
    let events: Value = recent_events().iter().map(RecentEvent::to_json).collect();
    let members = shards.iter().flat_map(|shard| shard.group_members.read().to_vec());

    report.settings = settings.iter().map(setting).collect();
    report.members = members.map(member).collect();
    report.mirrors = mirrors.map(|progress| mirror(&progress)).collect();
    report.balancer = shards.first().copied().map_or_default(balancer);
    report.events = events.to_string().into();
}

fn member(member: ListedMember) -> MemberReport {
    let ListedMember { group, member_id, instance_id, client_id, client_host, has_tasks, .. } =
        member;
    let parts = member.assignment.into_iter();
    let assignment =
        parts.map(|AssignedPart { name, indexes }| AssignmentReport { name, indexes }).collect();
    MemberReport { group, member_id, instance_id, client_id, client_host, has_tasks, assignment }
}

/// Describes a setting without secrets. Unlike DescribeConfigs, this also hides those in URLs.
pub fn setting(description: &SettingDescription) -> SettingReport {
    let SettingDescription { name, value, source, sensitive, .. } = description;
    let value = if *source == Source::Default {
        value.clone()
    } else if *sensitive {
        Some(redact::HIDDEN.to_owned())
    } else {
        value.as_ref().map(|value| shortened(&redact::setting(name, value)))
    };

    let source = match source {
        Source::Default => DEFAULT_SOURCE,
        Source::StaticBroker => "startup",
        Source::DynamicDefaultBroker => "cluster",
        Source::DynamicBroker | Source::BrokerLogger => "node",
        Source::Topic => "topic",
        Source::Group => "group",
        Source::ClientMetrics => "subscription",
    };
    SettingReport { name: shortened(name), value, source: source.to_owned() }
}

/// Returns the balancer's metrics, which shard 0 has.
fn balancer(shard: &Counters) -> Vec<BalancerFigure> {
    let figures = Counters::DESCRIBED.iter().zip(shard.values()).filter_map(|(metric, value)| {
        let name = metric.name.strip_prefix("balancer_")?.to_owned();
        Some(BalancerFigure { name, value: signed(value) })
    });
    figures.collect()
}

fn mirror(mirror: &MirrorProgress) -> MirrorReport {
    let partitions =
        mirror.partitions.iter().map(|(topic, index, progress)| MirroredPartitionReport {
            topic_id: Uuid(*topic),
            index: *index,
            state: json!(progress.stage).as_str().unwrap_or_default().to_owned(),
            lag: progress.lag.map_or(-1, signed),
            rate: signed(progress.rate),
            error: progress.error.as_deref().map(shortened),
        });

    MirrorReport {
        name: mirror.name.clone(),
        error: mirror.error.as_deref().map(shortened),
        partitions: partitions.collect(),
    }
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn shortened(text: &str) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text.to_owned();
    }
    format!("{}…", &text[..text.floor_char_boundary(TEXT_BYTES_MAX)])
}

//! Describes the requests that change settings, quotas and mirrors, without their secrets.

use std::collections::BTreeMap;

use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_config::{TABLES, base_name};
use millrace_mirror::protocol::{self, Action};
use millrace_net::messages::alter_client_quotas::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, EntityData,
};
use millrace_net::messages::alter_configs::{AlterConfigsRequest, AlterConfigsResponse};
use millrace_net::messages::incremental_alter_configs::{
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};
use millrace_replication::config_key::{ConfigKey, find_key};
use millrace_replication::controller::{AlterOp, replaceable_settings};
use millrace_replication::{ConfigResource, ResourceType};

use super::changes::{Changes, Outcome, Outcomes, Subject, shortened};

/// Returns a value as the log may show it. An unknown setting may be a misspelled secret, and a URL
/// may contain credentials.
pub(super) fn shown_value(kind: ResourceType, name: &str, value: Option<&str>) -> String {
    let value = value.unwrap_or("null");
    let key = match kind {
        ResourceType::Topic => find_key(TABLES.topic, name),
        ResourceType::Broker => find_key(TABLES.broker, base_name(name)),
        ResourceType::Group => find_key(TABLES.group, name),
        ResourceType::ClientMetrics => find_key(TABLES.client_metrics, name),
        ResourceType::BrokerLogger => return shortened(value),
    };

    let has_credentials = value.contains("://") && value.contains(['@', '?']);
    if has_credentials || key.is_none_or(ConfigKey::is_sensitive) {
        "(hidden)".to_owned()
    } else {
        shortened(value)
    }
}

/// Adds the change of one setting, with its previous value.
fn add_setting(
    changes: &mut Changes,
    outcome: Outcome,
    resource: &ConfigResource,
    op: AlterOp,
    name: &str,
    value: Option<&str>,
) {
    let owner = shortened(&resource.name);
    let (subject, owner) = match resource.kind {
        ResourceType::Topic => (Subject::Topic(&resource.name), format!("topic {owner}")),
        ResourceType::Group => (Subject::Group(&resource.name), format!("group {owner:?}")),
        ResourceType::Broker if owner.is_empty() => (Subject::Other, "the cluster".to_owned()),
        ResourceType::Broker => (Subject::Other, format!("broker {owner}")),
        ResourceType::BrokerLogger => (Subject::Other, format!("the loggers of broker {owner}")),
        ResourceType::ClientMetrics => (Subject::Other, format!("subscription {owner:?}")),
    };

    let shown = |value| shown_value(resource.kind, name, value);
    let previous = changes.image.config(resource).and_then(|settings| settings.get(name));
    let previous = previous.map_or_default(|value| format!(" (was {})", shown(Some(value))));
    let value = shown(value);

    let name = shortened(name);
    let action = match op {
        AlterOp::Set => format!("set {name}={value}"),
        AlterOp::Delete => format!("unset {name}"),
        AlterOp::Append => format!("added {value} to {name}"),
        AlterOp::Subtract => format!("removed {value} from {name}"),
    };
    changes.add(outcome, subject, format_args!("{action} on {owner}{previous}"));
}

pub(super) fn alter(
    changes: &mut Changes,
    request: IncrementalAlterConfigsRequest,
    response: Option<IncrementalAlterConfigsResponse>,
) {
    if request.validate_only {
        return;
    }

    let response = response.unwrap_or_default();
    let outcomes = Outcomes::new(
        response
            .responses
            .iter()
            .map(|result| ((result.resource_type, &result.resource_name), result.error_code)),
    );

    for resource in &request.resources {
        let outcome = outcomes.of(&(resource.resource_type, &resource.resource_name));
        let Some(kind) = ResourceType::from_id(resource.resource_type) else { continue };
        let target = ConfigResource { kind, name: resource.resource_name.clone() };
        for config in &resource.configs {
            if let Some(op) = AlterOp::from_id(config.config_operation) {
                add_setting(changes, outcome, &target, op, &config.name, config.value.as_deref());
            }
        }
    }
}

/// AlterConfigs also unsets every setting that it does not name.
pub(super) fn replace(
    changes: &mut Changes,
    request: AlterConfigsRequest,
    response: Option<AlterConfigsResponse>,
) {
    if request.validate_only {
        return;
    }
    if !request.mirror.is_empty() {
        return alter_mirror(changes, &request, response.as_ref());
    }

    let response = response.unwrap_or_default();
    let outcomes = Outcomes::new(
        response
            .responses
            .iter()
            .map(|result| ((result.resource_type, &result.resource_name), result.error_code)),
    );

    for resource in &request.resources {
        let outcome = outcomes.of(&(resource.resource_type, &resource.resource_name));
        let Some(kind) = ResourceType::from_id(resource.resource_type) else { continue };
        let target = ConfigResource { kind, name: resource.resource_name.clone() };

        let current = changes.image.config(&target);
        let previous = current.into_iter().flat_map(|current| replaceable_settings(kind, current));
        let mut settings: BTreeMap<_, _> = previous.map(|name| (name.clone(), None)).collect_tree();
        settings.extend(
            resource.configs.iter().map(|config| (config.name.clone(), config.value.as_deref())),
        );
        for (name, value) in settings {
            let op = if value.is_some() { AlterOp::Set } else { AlterOp::Delete };
            add_setting(changes, outcome, &target, op, &name, value);
        }
    }
}

fn alter_mirror(
    changes: &mut Changes,
    request: &AlterConfigsRequest,
    response: Option<&AlterConfigsResponse>,
) {
    let Some(protocol::Request { name, action }) = protocol::Request::decode(request) else {
        return;
    };
    let source = |settings: &millrace_mirror::Settings| {
        format!(" of the topics {:?} from {}", settings.topics, settings.from.join(","))
    };
    let (verb, details) = match &action {
        Action::Create(settings, _) => ("created", source(settings)),
        Action::Alter(settings, None) => ("changed", source(settings)),
        Action::Alter(settings, Some(_)) => ("changed", source(settings) + ", and its credentials"),
        Action::Pause => ("paused", String::new()),
        Action::Resume => ("resumed", String::new()),
        Action::Promote => ("requested the promotion of", String::new()),
        Action::ForcePromote => ("forced the promotion of", String::new()),
        Action::Delete => ("deleted", String::new()),
        Action::DeleteWithTopics => ("deleted", " and its topics".to_owned()),
        Action::Describe | Action::Report(_) | Action::RecordLosses(_) => return,
    };

    let code = response
        .map(protocol::Response::decode)
        .map(|response| if let protocol::Response::Failed(code, _) = response { code } else { 0 });
    changes.add(Outcome::of(code), Subject::Other, format_args!("{verb} mirror {name}{details}"));
}

pub(super) fn alter_quotas(
    changes: &mut Changes,
    request: AlterClientQuotasRequest,
    response: Option<AlterClientQuotasResponse>,
) {
    if request.validate_only {
        return;
    }

    let response = response.unwrap_or_default();
    let outcomes = Outcomes::new(
        response.entries.iter().map(|result| (entity_name(&result.entity), result.error_code)),
    );

    for entry in &request.entries {
        let entity = entity_name(&entry.entity);
        let outcome = outcomes.of(&entity);
        for op in &entry.ops {
            let action = if op.remove {
                format!("unset the quota {}", op.key)
            } else {
                format!("set the quota {}={}", op.key, op.value)
            };
            changes.add(outcome, Subject::Other, format_args!("{action} of {entity}"));
        }
    }
}

/// Names the entity of a quota, whatever the order of its parts.
fn entity_name(entity: &[EntityData]) -> String {
    let parts = entity.iter().map(|part| match &part.entity_name {
        Some(name) => format!("{} {name:?}", part.entity_type),
        None => format!("the default {}", part.entity_type),
    });
    let mut parts: Vec<_> = parts.collect();
    parts.sort_shared();
    shortened(&parts.join(" and "))
}

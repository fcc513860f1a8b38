//! AlterConfigs and IncrementalAlterConfigs.
//!
//! The broker validates a change before it goes to the controller: it checks the broker id, and
//! that each name appears once and has a value. Source: KIP-226, KIP-339.

mod space;

use std::collections::BTreeSet;
use std::net::IpAddr;

use millrace_authorizer::{CLUSTER_NAME, Operation, ResourceKind};
use millrace_config::cordon::{self, CORDONED};
use millrace_config::resources::{
    check_broker_value, check_client_match, check_cluster_value, check_group_times,
    check_group_value,
};
use millrace_config::tables::{broker_key, topic_key};
use millrace_config::{ListenerSecurity, PeerLogin, View, base_name, connections};
use millrace_io::slab::Key;
use millrace_logging::{LogLevel, LogLevels, target};
use millrace_net::messages::alter_configs::{
    AlterConfigsRequest, AlterConfigsResourceResponse, AlterConfigsResponse,
};
use millrace_net::messages::incremental_alter_configs::{
    self as incremental, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};
use millrace_net::{ApiKey, ErrorCode};
use millrace_properties::split_list;
use millrace_replication::config_key::ConfigKind;
use millrace_replication::controller::{
    AlterConfig, AlterOp, AlterResource, Mode, can_cordon, edit_list, replaceable_settings,
};
use millrace_replication::image::Overrides;
use millrace_replication::{BrokerId, ConfigResource, ResourceType};
use millrace_sasl::Mechanism;
use tracing::info;

use crate::api::Handler;
use crate::api::handlers::admin::{Outcome, failure, mode};
use crate::api::handlers::counts;
use crate::api::requests::Pending;
use crate::api::table::Handled;
use crate::context::AdminRequest;
use crate::network::{ReloadRequest, ReplyTo, Request, desired_tls};

/// Settings that are dynamic in Kafka but require a restart here.
const FIXED: [&str; 2] = ["listener.security.protocol.map", "listeners"];

/// The prefix of the per-IP connection limits, which must be validated together.
const PER_IP: &str = "max.connections.per.ip";

/// One resource of an AlterConfigs or IncrementalAlterConfigs request.
#[derive(Debug)]
struct Resource {
    /// The resource type in its wire form.
    kind: i8,
    name: String,
    changes: Vec<Change>,
}

/// A change of one setting.
#[derive(Debug)]
struct Change {
    name: String,
    /// The operation in its wire form.
    op: i8,
    value: Option<String>,
}

impl Change {
    fn is_tls(&self) -> bool {
        base_name(&self.name).starts_with("ssl.")
    }
}

impl Resource {
    /// Returns true if the change affects a listener's TLS settings.
    fn changes_security(&self) -> bool {
        self.kind == ResourceType::Broker.id() && self.changes.iter().any(Change::is_tls)
    }
}

/// A change for the controller, or the outcome that this broker has decided.
type Plan = Result<AlterResource, Outcome>;

/// A validated request. It waits for its certificates, if any, before it goes to the controller.
pub(crate) struct Altering {
    request: Request,
    plans: Vec<(Resource, Plan)>,
    mode: Mode,
}

impl Handler<'_> {
    pub(crate) fn handle_alter_configs(&mut self, request: &Request) -> Handled {
        let body: AlterConfigsRequest = request.decode()?;
        // A private tagged field turns the request into one about mirrors.
        if !body.mirror.is_empty() {
            self.handle_mirror(request, &body);
            return Ok(());
        }

        let resources = body.resources.into_iter().map(|resource| {
            let changes = resource.configs.into_iter().map(|config| Change {
                name: config.name,
                op: AlterOp::SET_ID,
                value: config.value,
            });
            Resource {
                kind: resource.resource_type,
                name: resource.resource_name,
                changes: changes.collect(),
            }
        });
        self.begin_alter(request, resources.collect(), mode(body.validate_only));
        Ok(())
    }

    pub(crate) fn handle_incremental_alter_configs(&mut self, request: &Request) -> Handled {
        let body: IncrementalAlterConfigsRequest = request.decode()?;
        let resources = body.resources.into_iter().map(|resource| {
            let changes = resource.configs.into_iter().map(|config| Change {
                name: config.name,
                op: config.config_operation,
                value: config.value,
            });
            Resource {
                kind: resource.resource_type,
                name: resource.resource_name,
                changes: changes.collect(),
            }
        });
        self.begin_alter(request, resources.collect(), mode(body.validate_only));
        Ok(())
    }

    /// Validates the request, loads any new TLS certificates, and then sends it to the controller.
    fn begin_alter(&mut self, request: &Request, resources: Vec<Resource>, mode: Mode) {
        let to = &request.to;
        let client = request.to.client;
        let counts =
            counts(resources.iter().map(|resource| (resource.kind, resource.name.as_str())));
        let plans = resources.iter().map(|resource| {
            // Authorize first, so that no error message echoes a rejected value (CVE-2026-112375).
            self.authorize_config(client, Operation::AlterConfigs, resource.kind, &resource.name)?;
            if counts[&(resource.kind, resource.name.as_str())] > 1 {
                return Err(invalid_request("Each resource must appear at most once."));
            }
            self.plan_resource(to, resource, mode)
        });
        let plans: Vec<_> = plans.collect();
        let plans: Vec<_> = resources.into_iter().zip(plans).collect();

        // Certificates are loaded only by the broker that they belong to, before it forwards.
        let is_direct = !self.network.is_forwarded(client);
        let tls_change = plans.iter().find(|(resource, plan)| {
            is_direct
                && plan.is_ok()
                && resource.changes_security()
                && self.check_broker_id(&resource.name).is_ok()
        });
        let desired = tls_change.map(|(resource, _)| {
            self.with_altered_view(to, resource, |view| desired_tls(&self.cx.setup, view))
        });

        let altering = Altering { request: request.clone(), plans, mode };
        match desired {
            None => self.alter(altering, None),
            Some(Ok(desired)) => {
                let request = self.api.requests.insert(Pending::Certificates(Box::new(altering)));
                let is_dry_run = mode != Mode::Apply;
                self.network.reload_certificates(
                    self.cx,
                    Some(ReloadRequest { request, is_dry_run }),
                    desired,
                );
            }
            Some(Err(error)) => self.alter(altering, Some(&error.to_string())),
        }
    }

    /// Sends the changes to the controller. If the new certificates failed to load, `refused` holds
    /// the reason and the TLS changes are rejected.
    pub(crate) fn alter(&mut self, altering: Altering, refused: Option<&str>) {
        let Altering { request, mut plans, mode } = altering;
        if let Some(reason) = refused {
            for (resource, plan) in &mut plans {
                if plan.is_ok() && resource.changes_security() {
                    *plan = Err(invalid_request(reason));
                }
            }
        }

        if self.must_forward(&request) {
            // The request is forwarded unchanged, so the controller would also apply a broker
            // resource whose outcome this broker has already decided, or a change that it has no room for.
            let broker_kinds = [ResourceType::Broker.id(), ResourceType::BrokerLogger.id()];
            let has_decided_resource = plans.iter().any(|(resource, plan)| {
                plan.as_ref().is_err_and(|outcome| {
                    broker_kinds.contains(&resource.kind) || space::is_refusal(outcome)
                })
            });
            if !has_decided_resource {
                return self.forward(&request);
            }
            let lacks_room =
                plans.iter().any(|(_, plan)| plan.as_ref().is_err_and(space::is_refusal));
            let reason = if lacks_room {
                "not changed because another change in the request was refused; send it separately"
            } else {
                "not changed because the request also has a broker resource; send it separately"
            };
            return self.reply_altered(&request.to, plans, || invalid_request(reason));
        }

        let requested = plans.iter().filter_map(|(_, plan)| plan.clone().ok()).collect();
        let query = if is_incremental(&request.to) {
            AdminRequest::IncrementalAlterConfigs(requested, mode)
        } else {
            AdminRequest::AlterConfigs(requested, mode)
        };
        self.change_metadata(&request.to, query, |handler, to, result| {
            handler.reply_altered(to, plans, result.outcomes());
        });
    }

    /// Validates and applies a `BROKER_LOGGER` resource. Log levels belong to this process, so they
    /// are neither stored nor sent to the controller.
    fn set_log_levels(&self, to: &ReplyTo, resource: &Resource, mode: Mode) -> Result<(), Outcome> {
        self.check_broker_id(&resource.name)?;
        let levels = &self.cx.setup.shared.log_levels;
        let changes = level_changes(levels, resource)?;

        if mode != Mode::Apply {
            return Ok(());
        }

        for (logger, level) in changes {
            let new_level = level.map_or("unset", LogLevel::name);
            info!(target: target::CONFIG, logger, new_level, "changing a log level");
            // The usual line follows the response, when the audit log may already be off.
            if [target::AUDIT, LogLevels::ROOT].contains(&logger) {
                self.actor(to).log_level_change(logger, new_level);
            }
            levels.set(logger, level);
        }
        Ok(())
    }

    /// Responds. `outcome` is called for each resource that this broker has not decided.
    fn reply_altered(
        &mut self,
        to: &ReplyTo,
        plans: Vec<(Resource, Plan)>,
        mut outcome: impl FnMut() -> Outcome,
    ) {
        let results = plans.into_iter().map(|(resource, plan)| {
            let (error_code, error_message) = plan.err().unwrap_or_else(&mut outcome);
            let resource_type = resource.kind;
            let resource_name = resource.name;
            AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name }
        });

        if !is_incremental(to) {
            let responses = results.collect();
            return self.reply(to, &AlterConfigsResponse { responses, ..Default::default() });
        }

        let results = results.map(|result| incremental::AlterConfigsResourceResponse {
            error_code: result.error_code,
            error_message: result.error_message,
            resource_type: result.resource_type,
            resource_name: result.resource_name,
        });
        let responses = results.collect();
        self.reply(to, &IncrementalAlterConfigsResponse { responses, ..Default::default() });
    }

    /// Validates one resource, and returns the change for the controller or the final outcome.
    /// A change of log levels is applied here.
    fn plan_resource(&self, to: &ReplyTo, resource: &Resource, mode: Mode) -> Plan {
        let client = to.client;
        let mut names = BTreeSet::new();
        if !resource.changes.iter().all(|change| names.insert(&change.name)) {
            return Err(invalid_request("Error due to duplicate config keys"));
        }
        let lacks_value =
            |change: &&Change| change.op != AlterOp::DELETE_ID && change.value.is_none();
        if let Some(Change { name, .. }) = resource.changes.iter().find(lacks_value) {
            return Err(invalid_request(&format!("Null value not supported for : {name}")));
        }

        let kind = match ResourceType::from_id(resource.kind) {
            Some(ResourceType::BrokerLogger) if is_incremental(to) => {
                // Nothing goes to the controller, so success is also a final outcome.
                return Err(self.set_log_levels(to, resource, mode).err().unwrap_or((0, None)));
            }
            None | Some(ResourceType::BrokerLogger) => {
                let reason = format!("Unknown resource type {}", resource.kind);
                return Err(invalid_request(&reason));
            }
            Some(kind) => kind,
        };

        if kind != ResourceType::Broker {
            self.check_values(to, kind, resource)?;
        } else if !self.network.is_forwarded(client) {
            // A forwarding broker has already validated the change against its listeners and files.
            // With --bootstrap-controller, clients send every node's changes to the active
            // controller.
            if !resource.name.is_empty()
                && !self.network.is_on_controller_listener(self.cx, client)
                && !self.is_cordon_of_stopped_broker(to, resource)
            {
                self.check_broker_id(&resource.name)?;
            }
            check_security(resource)?;
            self.check_values(to, kind, resource)?;
        }

        let changes = resource.changes.iter().map(|Change { name, op, value }| {
            // In Kafka an unknown operation makes forwarding fail with UNKNOWN_SERVER_ERROR. Broker
            // resources get a different error because they are validated before forwarding.
            let op = AlterOp::from_id(*op).ok_or_else(|| {
                if kind == ResourceType::Broker {
                    return invalid_request(&format!("Unknown operations type {op}"));
                }
                (ErrorCode::UnknownServerError.code(), None)
            })?;
            Ok(AlterConfig { name: name.clone(), op, value: value.clone() })
        });
        let changes = changes.collect::<Result<_, Outcome>>()?;
        self.check_space(to, kind, resource)?;

        Ok(AlterResource {
            resource: ConfigResource { kind, name: resource.name.clone() },
            changes,
        })
    }

    /// Validates the constraints that go beyond the type of each setting.
    fn check_values(
        &self,
        to: &ReplyTo,
        kind: ResourceType,
        resource: &Resource,
    ) -> Result<(), Outcome> {
        let view = self.cx.view();
        let broker_changes = if kind == ResourceType::Broker { &resource.changes[..] } else { &[] };
        let names = || broker_changes.iter().map(|change| change.name.as_str());
        let is_fixed = |name: &&str| FIXED.contains(name) || name.starts_with("config.providers");
        if let Some(name) = names().find(is_fixed) {
            let reason = format!("'{name}' is read at startup and cannot be changed dynamically");
            return Err(invalid_request(&reason));
        }

        for Change { name, op, value } in broker_changes {
            if let (Some(AlterOp::Set | AlterOp::Append), Some(value)) =
                (AlterOp::from_id(*op), value)
            {
                check_cluster_value(&resource.name, name, value)
                    .map_err(|error| invalid_request(&error.to_string()))?;
            }
        }

        for change in resource.changes.iter().filter(|change| change.op == AlterOp::SET_ID) {
            let Change { name, value: Some(value), .. } = change else { continue };
            if kind == ResourceType::Broker {
                check_broker_value(&view, name, value)
                    .map_err(|error| invalid_request(&error.to_string()))?;
            } else if kind == ResourceType::Group {
                check_group_value(&view, name, value)
                    .map_err(|error| invalid_config(error.to_string()))?;
            } else if kind == ResourceType::ClientMetrics && name == "match" {
                check_client_match(value).map_err(|error| invalid_config(error.to_string()))?;
            }
        }

        if kind == ResourceType::Group {
            let before =
                self.cx.image.config(&ConfigResource { kind, name: resource.name.clone() });
            check_group_times(&view, &altered(to, before, resource))
                .map_err(|error| invalid_config(error.to_string()))?;
        }

        if let Some(change) = broker_changes.iter().find(|change| change.name == CORDONED.name()) {
            self.check_cordoned(to, &resource.name, change)?;
        }

        // Limits inherited from Kafka may already be invalid. That must not block other changes.
        if names().any(|name| name.starts_with(PER_IP)) {
            self.with_altered_view(to, resource, |view| self.check_connections(view))?;
        }
        if names().any(|name| base_name(name).starts_with("sasl.")) {
            self.with_altered_view(to, resource, |view| self.check_logins(view))?;
        }

        Ok(())
    }

    /// Whether a request changes only `cordoned.log.dirs` of a fenced broker. Any broker accepts
    /// that, because a cluster that was formed with `--join` has no controller listener.
    fn is_cordon_of_stopped_broker(&self, to: &ReplyTo, resource: &Resource) -> bool {
        let broker = resource.name.parse().ok().and_then(|id| self.cx.image.broker(BrokerId(id)));
        is_incremental(to)
            && broker.is_some_and(|broker| broker.fenced)
            && matches!(&resource.changes[..], [change] if change.name == CORDONED.name())
    }

    /// Validates a change of `cordoned.log.dirs`. Only the broker itself knows its log directories,
    /// so other nodes let entries be kept or removed, but not added.
    fn check_cordoned(&self, to: &ReplyTo, broker: &str, change: &Change) -> Result<(), Outcome> {
        if !can_cordon(&self.cx.image) {
            return Err(invalid_config(format!(
                "{CORDONED} needs metadata.version 4.3-IV0 or later"
            )));
        }

        let op = AlterOp::from_id(change.op);
        if !matches!(op, Some(AlterOp::Set | AlterOp::Append)) {
            return Ok(());
        }
        let entries = split_list(change.value.as_deref().unwrap_or_default());

        let is_for_other = !broker.is_empty() && self.check_broker_id(broker).is_err();
        if is_for_other || self.network.is_on_controller_listener(self.cx, to.client) {
            let resource = ConfigResource { kind: ResourceType::Broker, name: broker.to_owned() };
            let stored = self.cx.image.config(&resource).and_then(|own| own.get(CORDONED.name()));
            let stored = BTreeSet::from_iter(split_list(stored.map_or("", String::as_str)));
            if entries.iter().all(|entry| stored.contains(entry)) {
                return Ok(());
            }
            return Err(invalid_config(format!(
                "only the broker itself can add entries to {CORDONED}"
            )));
        }

        let view = self.cx.view();
        let mut entries: Vec<String> = entries.into_iter().map(str::to_owned).collect();
        if op == Some(AlterOp::Append) {
            entries.extend(view.list(CORDONED));
        }
        entries.dedup();
        cordon::check(&view, &self.cx.setup.log_dirs, &entries)
            .map_err(|expected| invalid_request(&format!("{CORDONED} must be {expected}")))
    }

    /// Runs `check` on the configuration that would result from the change.
    fn with_altered_view<T>(
        &self,
        to: &ReplyTo,
        resource: &Resource,
        check: impl FnOnce(&View<'_>) -> T,
    ) -> T {
        let view = self.cx.view();
        let is_for_all = resource.name.is_empty();
        let before = if is_for_all { view.cluster } else { view.broker };
        let after = altered(to, before, resource);

        if is_for_all {
            check(&View { cluster: Some(&after), ..view })
        } else {
            check(&View { broker: Some(&after), ..view })
        }
    }

    /// Rejects an invalid SASL change, which would otherwise silently leave the old settings
    /// active, and one that would lock the nodes out of each other.
    fn check_logins(&self, view: &View<'_>) -> Result<(), Outcome> {
        let setup = &self.cx.setup;
        for listener in &setup.listeners {
            let name = &listener.name;
            let after = ListenerSecurity::resolve(view, name, listener.security.protocol)
                .map_err(|reason| invalid_request(&reason.to_string()))?;

            let is_used = self.cx.has_peers
                && (*name == setup.inter_broker || name == setup.quorum_listener());
            if !is_used {
                continue;
            }
            let login = setup.peer_config(name).and_then(|config| config.login.as_ref());
            let Some(login) = login else { continue };

            let current = self.cx.view();
            let before = ListenerSecurity::resolve(&current, name, listener.security.protocol);
            if before.is_ok_and(|before| accepts(&before, login)) && !accepts(&after, login) {
                return Err(invalid_request(&format!(
                    "listener {name} would refuse the nodes, which log in as {} with {} and the \
                     password that they read at startup; move them to a new user instead",
                    login.user,
                    login.mechanism.name()
                )));
            }
        }
        Ok(())
    }

    /// Rejects connection limits that would lock out every client, so that none could revert them.
    fn check_connections(&self, view: &View<'_>) -> Result<(), Outcome> {
        let limits = connections(view).map_err(|reason| invalid_request(&reason.to_string()))?;
        let is_unknown = |host: &&String| {
            host.parse::<IpAddr>().is_err()
                && !self.cx.setup.limits.hosts.contains_key(host.as_str())
        };
        match limits.per_ip_overrides.keys().find(is_unknown) {
            Some(host) => Err(invalid_request(&format!(
                "max.connections.per.ip.overrides: '{host}' is resolved only at startup; use its \
                 IP address"
            ))),
            None => Ok(()),
        }
    }

    /// Authorizes reading or changing a resource's configuration. Topics and groups need an ACL on
    /// the resource itself; all other resource types need one on the cluster.
    pub(super) fn authorize_config(
        &self,
        client: Key,
        operation: Operation,
        kind: i8,
        name: &str,
    ) -> Result<(), Outcome> {
        let (resource, error) = match ResourceType::from_id(kind) {
            Some(ResourceType::Topic) => {
                (ResourceKind::Topic.named(name), ErrorCode::TopicAuthorizationFailed)
            }
            Some(ResourceType::Group) => {
                (ResourceKind::Group.named(name), ErrorCode::GroupAuthorizationFailed)
            }
            _ => (ResourceKind::Cluster.named(CLUSTER_NAME), ErrorCode::ClusterAuthorizationFailed),
        };

        if self.network.may(client, operation, resource) {
            Ok(())
        } else {
            Err((error.code(), None))
        }
    }

    /// Rejects a broker resource name that is not this broker's id.
    pub(super) fn check_broker_id(&self, name: &str) -> Result<(), Outcome> {
        let own = self.cx.setup.node_id;
        let reason = match name.parse::<i32>() {
            Ok(id) if self.cx.setup.node_id_of(id) == own => return Ok(()),
            Ok(id) => format!("Unexpected broker id, expected {own}, but received {id}"),
            Err(_) => format!("Node id must be an integer, but it is: {name}"),
        };
        Err(invalid_request(&reason))
    }
}

/// Whether a listener's settings accept a login. They do not decide about a SCRAM password.
fn accepts(security: &ListenerSecurity, login: &PeerLogin) -> bool {
    security.sasl.as_ref().is_some_and(|sasl| {
        let has_password = sasl.users.get(&login.user) == Some(&login.password);
        sasl.mechanisms.contains(&login.mechanism)
            && (login.mechanism != Mechanism::Plain || has_password)
    })
}

/// Requires a TLS change to target one listener of one broker, as each has its own certificate.
fn check_security(resource: &Resource) -> Result<(), Outcome> {
    for Change { name, op, .. } in resource.changes.iter().filter(|change| change.is_tls()) {
        if base_name(name) == name {
            let reason = "These security configs can be dynamically updated only per-listener using the \
                       listener prefix";
            return Err(invalid_request(&format!("{reason}: [{name}]")));
        }
        if resource.name.is_empty() {
            let reason = "Cannot update these configs at default cluster level";
            return Err(invalid_request(&format!("{reason}: [{name}]")));
        }
        if ![AlterOp::SET_ID, AlterOp::DELETE_ID].contains(op) {
            return Err(invalid_request(&format!(
                "'{name}' supports only the SET and DELETE operations"
            )));
        }
    }
    Ok(())
}

/// Validates the changes of a `BROKER_LOGGER` resource, and returns each logger with its new level.
/// `None` makes a logger follow the root logger. Source: KIP-412.
fn level_changes<'a>(
    levels: &LogLevels,
    resource: &'a Resource,
) -> Result<Vec<(&'a str, Option<LogLevel>)>, Outcome> {
    let changes = resource.changes.iter().map(|Change { name: logger, op, value }| {
        if ![AlterOp::SET_ID, AlterOp::DELETE_ID].contains(op) {
            return Err(invalid_request("a log level supports only the SET and DELETE operations"));
        }
        if !levels.contains(logger) {
            return Err(invalid_config(format!("Logger {logger} does not exist!")));
        }

        if *op == AlterOp::DELETE_ID {
            let is_root = logger == LogLevels::ROOT;
            let reason = "the level of the root logger cannot be deleted";
            return if is_root {
                Err(invalid_request(reason))
            } else {
                Ok((logger.as_str(), None))
            };
        }

        let name = value.as_deref().unwrap_or_default();
        let level = LogLevel::from_name(name).ok_or_else(|| {
            invalid_config(format!(
                "'{name}' is not a log level; use TRACE, DEBUG, INFO, WARN, ERROR, FATAL or OFF"
            ))
        })?;
        Ok((logger.as_str(), Some(level)))
    });
    changes.collect()
}

/// Returns a resource's settings as they are after the request.
fn altered(to: &ReplyTo, before: Option<&Overrides>, resource: &Resource) -> Overrides {
    let mut after = before.cloned().unwrap_or_default();
    if !is_incremental(to)
        && let Some((kind, before)) = ResourceType::from_id(resource.kind).zip(before)
    {
        for name in replaceable_settings(kind, before) {
            after.remove(name);
        }
    }

    for Change { name, op, value } in &resource.changes {
        match (AlterOp::from_id(*op), value) {
            (Some(AlterOp::Set), Some(value)) => after.insert(name.clone(), value.clone()),
            (Some(op @ (AlterOp::Append | AlterOp::Subtract)), Some(value)) => {
                // The controller refuses these operations for other types.
                let is_topic = resource.kind == ResourceType::Topic.id();
                let key = if is_topic { topic_key(name) } else { broker_key(name) };
                let Some(key) = key.filter(|key| key.kind == ConfigKind::List) else { continue };
                let list = after.get(name).map_or(key.default.unwrap_or(""), String::as_str);
                after.insert(name.clone(), edit_list(op, list, value))
            }
            (Some(AlterOp::Delete) | None, _) | (_, None) => after.remove(name),
        };
    }
    after
}

/// AlterConfigs replaces the whole configuration of a resource, and does not support loggers.
fn is_incremental(to: &ReplyTo) -> bool {
    to.api == ApiKey::IncrementalAlterConfigs
}

fn invalid_request(message: &str) -> Outcome {
    failure(ErrorCode::InvalidRequest, message)
}

fn invalid_config(message: String) -> Outcome {
    failure(ErrorCode::InvalidConfig, message)
}

//! AlterConfigs, versions 0 to 2, and the code it shares with IncrementalAlterConfigs.
//!
//! The broker validates a change before it goes to the controller: it checks the broker id, and
//! that each name appears once and has a value. Source: KIP-226, KIP-339.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use millrace_authorizer::{CLUSTER_NAME, Operation, ResourceKind};
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::alter_configs::{
    AlterConfigsRequest, AlterConfigsResourceResponse, AlterConfigsResponse,
};
use millrace_replication::controller::{AlterConfig, AlterOp, AlterResource, Mode};
use millrace_replication::{ConfigResource, ResourceType};
use millrace_wire::WireError;
use tracing::info;

use crate::config::resources::{check_broker_value, check_client_match, check_group_value};
use crate::config::{ListenerSecurity, View, base_name, connections, topic_config};
use crate::logging::{LogLevel, LogLevels, target};
use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::Then;
use crate::shard::api::requests::Pending;
use crate::shard::context::{AdminRequest, AdminResponse};
use crate::shard::network::{ReplyTo, Request, Requested, Wanted, wanted};

/// Settings that are dynamic in Kafka but require a restart here.
const FIXED: [&str; 2] = ["listener.security.protocol.map", "listeners"];

/// The prefix of the per-IP connection limits, which must be validated together.
const PER_IP: &str = "max.connections.per.ip";

/// The error code and error message for one resource.
pub(crate) type Outcome = (ErrorCodeNumber, Option<String>);
/// A Kafka error code in its wire form.
pub(crate) type ErrorCodeNumber = i16;

/// One resource of an AlterConfigs or IncrementalAlterConfigs request.
#[derive(Debug)]
pub(crate) struct Resource {
    /// The resource type in its wire form.
    pub kind: i8,
    pub name: String,
    /// The name, operation (in its wire form) and value of each change.
    pub changes: Vec<(String, i8, Option<String>)>,
}

/// The request state that is kept until the controller responds.
#[derive(Debug)]
pub(crate) struct Waiting {
    /// The type and name of each resource in the request.
    pub resources: Vec<(i8, String)>,
    /// The outcomes decided locally. The controller's results fill the `None` entries in order.
    pub outcomes: Vec<Option<Outcome>>,
}

impl Waiting {
    /// Returns each resource with its outcome, in request order.
    pub(crate) fn finish(
        self,
        response: AdminResponse,
    ) -> impl Iterator<Item = (i8, String, ErrorCodeNumber, Option<String>)> {
        let mut responses = match response {
            AdminResponse::AlteredConfigs(responses) => responses,
            AdminResponse::LogFailed
            | AdminResponse::Brokers(_)
            | AdminResponse::AlteredScramCredentials(_)
            | AdminResponse::ChangedToken(_)
            | AdminResponse::CreatedAcls(_)
            | AdminResponse::DeletedAcls(_)
            | AdminResponse::CreatedTopics(_)
            | AdminResponse::DeletedTopics(_)
            | AdminResponse::CreatedPartitions(_)
            | AdminResponse::AlteredQuotas(_)
            | AdminResponse::UpdatedFeatures(_)
            | AdminResponse::ProducerIds(_) => Vec::new(),
        }
        .into_iter();
        let mut next = move || match responses.next() {
            Some(Ok(())) => (0, None),
            Some(Err(refusal)) => (refusal.code(), Some(refusal.message)),
            None => (ErrorCode::KafkaStorageError.code(), None),
        };
        let each = self.resources.into_iter().zip(self.outcomes);
        each.map(move |((kind, name), outcome)| {
            let (code, message) = outcome.unwrap_or_else(&mut next);
            (kind, name, code, message)
        })
    }
}

impl Handler<'_> {
    pub(crate) fn handle_alter_configs(&mut self, request: &Request) -> Result<(), WireError> {
        let body: AlterConfigsRequest = request.decode()?;
        let mode = if body.validate_only { Mode::Validate } else { Mode::Apply };
        let set = AlterOp::SET_ID;
        let resources = body.resources.into_iter().map(|resource| Resource {
            kind: resource.resource_type,
            name: resource.resource_name,
            changes: resource
                .configs
                .into_iter()
                .map(|config| (config.name, set, config.value))
                .collect(),
        });
        self.begin_alter(request, resources.collect(), (mode, LoggersAre::Unknown));
        Ok(())
    }

    /// Validates the request, loads any new TLS certificates, and then sends it to the controller.
    pub(super) fn begin_alter(
        &mut self,
        request: &Request,
        resources: Vec<Resource>,
        (mode, loggers): (Mode, LoggersAre),
    ) {
        let (requested, waiting) = self.plan_alter(request.to.client, &resources, loggers);
        if mode == Mode::Apply {
            self.set_log_levels(&resources, &waiting);
        }
        let is_own = !self.network.is_in_envelope(request.to.client);
        let secures = requested.iter().find(|it| {
            is_own && changes_security(it) && self.check_broker_id(&it.resource.name).is_ok()
        });
        let wanted = secures.map(|resource| self.wanted_after(resource, loggers));
        let altering = Altering { request: request.clone(), requested, waiting, mode, loggers };
        match wanted {
            None => self.alter(altering, None),
            Some(Ok(wanted)) => {
                let key = self.api.requests.insert(Pending::Certificates(Box::new(altering)));
                self.network.renew(
                    self.cx,
                    Some(Requested { request: key, is_dry_run: mode != Mode::Apply }),
                    wanted,
                );
            }
            Some(Err(why)) => self.alter(altering, Some(&why)),
        }
    }

    /// Sends the changes to the controller. If the new certificates failed to load, `refused` holds
    /// the reason and the TLS changes are rejected.
    pub(crate) fn alter(&mut self, altering: Altering, refused: Option<&str>) {
        let Altering { request, mut requested, mut waiting, mode, loggers } = altering;
        if let Some(why) = refused {
            // `requested` lists the resources that have no outcome yet, in the same order.
            let open = waiting.outcomes.iter_mut().filter(|outcome| outcome.is_none());
            for (resource, outcome) in requested.iter().zip(open) {
                if changes_security(resource) {
                    *outcome = Some(invalid_request(why));
                }
            }
            requested.retain(|resource| !changes_security(resource));
        }
        if self.is_to_forward(&request) {
            return self.forward_or_refuse(&request, waiting, loggers);
        }
        let (query, then) = match loggers {
            LoggersAre::Known => (
                AdminRequest::IncrementalAlterConfigs(requested, mode),
                Then::IncrementalAlterConfigs(waiting),
            ),
            LoggersAre::Unknown => {
                (AdminRequest::AlterConfigs(requested, mode), Then::AlterConfigs(waiting))
            }
        };
        self.request_and_wait(&request.to, query, then);
    }

    /// Forwards the request unchanged, unless this broker has already decided the outcome of a
    /// broker resource in it. The controller would apply that resource too, so the rest is
    /// rejected.
    fn forward_or_refuse(&mut self, request: &Request, mut waiting: Waiting, loggers: LoggersAre) {
        let own = [ResourceType::Broker.id(), ResourceType::BrokerLogger.id()];
        let mut parts = waiting.resources.iter().zip(&waiting.outcomes);
        if !parts.any(|((kind, _), outcome)| own.contains(kind) && outcome.is_some()) {
            return self.forward(request);
        }
        let why = "not changed because the request also has a broker resource; send it separately";
        for outcome in &mut waiting.outcomes {
            outcome.get_or_insert_with(|| invalid_request(why));
        }
        let (to, response) = (&request.to, AdminResponse::AlteredConfigs(Vec::new()));
        match loggers {
            LoggersAre::Known => self.finish_incremental_alter_configs(to, waiting, response),
            LoggersAre::Unknown => self.finish_alter_configs(to, waiting, response),
        }
    }

    /// Applies the `BROKER_LOGGER` resources that passed authorization and validation. Log levels
    /// belong to this process, so they are neither stored nor sent to the controller.
    fn set_log_levels(&self, resources: &[Resource], waiting: &Waiting) {
        let levels = &self.cx.setup.log_levels;
        for (resource, outcome) in resources.iter().zip(&waiting.outcomes) {
            if resource.kind == ResourceType::BrokerLogger.id() && *outcome == Some((0, None)) {
                for (logger, level) in level_changes(levels, resource).unwrap_or_default() {
                    let new_level = level.map_or("unset", LogLevel::name);
                    info!(target: target::CONFIG, logger, new_level, "changing a log level");
                    levels.set(logger, level);
                }
            }
        }
    }

    /// Returns the TLS configuration that the listeners would have after the change.
    fn wanted_after(
        &self,
        resource: &AlterResource,
        loggers: LoggersAre,
    ) -> Result<Vec<Wanted>, String> {
        let view = topic_config::view(&self.cx.setup, &self.cx.image);
        // AlterConfigs replaces the whole configuration.
        let before = view.broker.filter(|_| loggers == LoggersAre::Known);
        let mut after = before.cloned().unwrap_or_default();
        for AlterConfig { name, op, value } in &resource.changes {
            match value {
                Some(value) if *op == AlterOp::Set => after.insert(name.clone(), value.clone()),
                Some(_) | None => after.remove(name),
            };
        }
        wanted(&self.cx.setup, &View { broker: Some(&after), ..view })
    }

    pub(super) fn finish_alter_configs(
        &mut self,
        to: &ReplyTo,
        waiting: Waiting,
        reply: AdminResponse,
    ) {
        let responses = waiting.finish(reply).map(|(kind, name, error_code, error_message)| {
            AlterConfigsResourceResponse {
                error_code,
                error_message,
                resource_type: kind,
                resource_name: name,
            }
        });
        let response =
            AlterConfigsResponse { responses: responses.collect(), ..Default::default() };
        self.network.reply(self.cx, to, &response);
    }

    /// Splits the resources into those for the controller and those decided locally.
    fn plan_alter(
        &self,
        client: Key,
        resources: &[Resource],
        loggers: LoggersAre,
    ) -> (Vec<AlterResource>, Waiting) {
        let mut counts: BTreeMap<(i8, &str), u32> = BTreeMap::new();
        for resource in resources {
            *counts.entry((resource.kind, &resource.name)).or_default() += 1;
        }
        let plans: Vec<Result<Option<AlterResource>, Outcome>> = resources
            .iter()
            .map(|resource| {
                // Authorize first, so that no error message echoes a rejected value
                // (CVE-2026-112375).
                let named = (resource.kind, resource.name.as_str());
                self.check_config_right(client, Operation::AlterConfigs, named)?;
                if counts[&(resource.kind, resource.name.as_str())] > 1 {
                    return Err(invalid_request("Each resource must appear at most once."));
                }
                self.plan_resource(client, resource, loggers)
            })
            .collect();
        let mut requested = Vec::new();
        let mut outcomes = Vec::with_capacity(plans.len());
        for plan in plans {
            outcomes.push(match plan {
                Ok(Some(resource)) => {
                    requested.push(resource);
                    None
                }
                Ok(None) => Some((0, None)),
                Err(outcome) => Some(outcome),
            });
        }
        let names = resources.iter().map(|resource| (resource.kind, resource.name.clone()));
        (requested, Waiting { resources: names.collect(), outcomes })
    }

    /// Validates one resource. Returns `None` if there is nothing to send to the controller.
    fn plan_resource(
        &self,
        client: Key,
        resource: &Resource,
        loggers: LoggersAre,
    ) -> Result<Option<AlterResource>, Outcome> {
        let mut names = BTreeSet::new();
        if !resource.changes.iter().all(|(name, ..)| names.insert(name)) {
            return Err(invalid_request("Error due to duplicate config keys"));
        }
        let delete = AlterOp::DELETE_ID;
        if let Some((name, ..)) =
            resource.changes.iter().find(|(_, op, value)| *op != delete && value.is_none())
        {
            return Err(invalid_request(&format!("Null value not supported for : {name}")));
        }
        let kind = match ResourceType::from_id(resource.kind) {
            Some(ResourceType::BrokerLogger) if loggers == LoggersAre::Known => {
                self.check_broker_id(&resource.name)?;
                return level_changes(&self.cx.setup.log_levels, resource).map(|_| None);
            }
            None | Some(ResourceType::BrokerLogger) => {
                let why = format!("Unknown resource type {}", resource.kind);
                return Err(invalid_request(&why));
            }
            Some(kind) => kind,
        };
        if kind != ResourceType::Broker {
            self.check_values(kind, resource, loggers)?;
        } else if !self.network.is_in_envelope(client) {
            // A forwarding broker has already validated the change against its listeners and files.
            // With --bootstrap-controller, clients send every node's changes to the active
            // controller.
            if !resource.name.is_empty() && !self.network.is_at_controller(self.cx, client) {
                self.check_broker_id(&resource.name)?;
            }
            check_security(resource)?;
            self.check_values(kind, resource, loggers)?;
        }
        let changes = resource.changes.iter().map(|(name, op, value)| {
            // In Kafka an unknown operation makes forwarding fail with UNKNOWN_SERVER_ERROR. Broker
            // resources get a different error because they are validated before forwarding.
            let op = AlterOp::from_id(*op).ok_or_else(|| match kind {
                ResourceType::Broker => invalid_request(&format!("Unknown operations type {op}")),
                ResourceType::Topic
                | ResourceType::BrokerLogger
                | ResourceType::ClientMetrics
                | ResourceType::Group => (ErrorCode::UnknownServerError.code(), None::<String>),
            })?;
            Ok(AlterConfig { name: name.clone(), op, value: value.clone() })
        });
        Ok(Some(AlterResource {
            resource: ConfigResource { kind, name: resource.name.clone() },
            changes: changes.collect::<Result<_, Outcome>>()?,
        }))
    }

    /// Validates the constraints that go beyond the type of each setting.
    fn check_values(
        &self,
        kind: ResourceType,
        resource: &Resource,
        loggers: LoggersAre,
    ) -> Result<(), Outcome> {
        let view = topic_config::view(&self.cx.setup, &self.cx.image);
        let is_fixed = |(name, ..): &&(String, i8, Option<String>)| {
            FIXED.contains(&name.as_str()) || name.starts_with("config.providers")
        };
        if kind == ResourceType::Broker
            && let Some((name, ..)) = resource.changes.iter().find(is_fixed)
        {
            let why = format!("'{name}' is read at startup and cannot be changed dynamically");
            return Err(invalid_request(&why));
        }
        for (name, op, value) in &resource.changes {
            let Some(value) = value.as_deref().filter(|_| *op == AlterOp::SET_ID) else { continue };
            let checked = match kind {
                ResourceType::Group => check_group_value(&view, name, value),
                ResourceType::ClientMetrics if name == "match" => check_client_match(value),
                ResourceType::Broker => {
                    check_broker_value(&view, name, value).map_err(|why| invalid_request(&why))?;
                    Ok(())
                }
                ResourceType::Topic | ResourceType::BrokerLogger | ResourceType::ClientMetrics => {
                    Ok(())
                }
            };
            checked.map_err(|why| (ErrorCode::InvalidConfig.code(), Some(why)))?;
        }
        // Limits inherited from Kafka may already be invalid. That must not block other changes.
        let is_limit = |(name, ..): &(String, i8, Option<String>)| name.starts_with(PER_IP);
        if kind == ResourceType::Broker && resource.changes.iter().any(is_limit) {
            self.after(resource, loggers, |view| self.check_connections(view))?;
        }
        let is_of_logins =
            |(name, ..): &(String, i8, Option<String>)| base_name(name).starts_with("sasl.");
        if kind == ResourceType::Broker && resource.changes.iter().any(is_of_logins) {
            self.after(resource, loggers, |view| self.check_logins(view))?;
        }
        Ok(())
    }

    /// Runs `check` on the configuration that would result from the change.
    fn after(
        &self,
        resource: &Resource,
        loggers: LoggersAre,
        check: impl FnOnce(&View<'_>) -> Result<(), Outcome>,
    ) -> Result<(), Outcome> {
        let view = topic_config::view(&self.cx.setup, &self.cx.image);
        let is_for_all = resource.name.is_empty();
        let before = match loggers {
            LoggersAre::Known if is_for_all => view.cluster,
            LoggersAre::Known => view.broker,
            // AlterConfigs replaces the whole configuration.
            LoggersAre::Unknown => None,
        };
        let mut after = before.cloned().unwrap_or_default();
        for (name, op, value) in &resource.changes {
            match value {
                Some(value) if *op == AlterOp::SET_ID => after.insert(name.clone(), value.clone()),
                Some(_) | None => after.remove(name),
            };
        }
        if is_for_all {
            check(&View { cluster: Some(&after), ..view })
        } else {
            check(&View { broker: Some(&after), ..view })
        }
    }

    /// Rejects an invalid SASL change, which would otherwise silently leave the old settings
    /// active.
    fn check_logins(&self, view: &View<'_>) -> Result<(), Outcome> {
        for listener in &self.cx.setup.listeners {
            ListenerSecurity::resolve(view, &listener.name, listener.security.protocol)
                .map_err(|why| invalid_request(&why.to_string()))?;
        }
        Ok(())
    }

    /// Rejects connection limits that would lock out every client, so that none could revert them.
    fn check_connections(&self, view: &View<'_>) -> Result<(), Outcome> {
        let limits = connections(view).map_err(|why| invalid_request(&why.to_string()))?;
        let is_unknown = |host: &&String| {
            host.parse::<IpAddr>().is_err() && !self.cx.setup.hosts.contains_key(host.as_str())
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
    pub(super) fn check_config_right(
        &self,
        client: Key,
        operation: Operation,
        (kind, name): (i8, &str),
    ) -> Result<(), Outcome> {
        let (resource, error) = match ResourceType::from_id(kind) {
            Some(ResourceType::Topic) => {
                ((ResourceKind::Topic, name), ErrorCode::TopicAuthorizationFailed)
            }
            Some(ResourceType::Group) => {
                ((ResourceKind::Group, name), ErrorCode::GroupAuthorizationFailed)
            }
            Some(
                ResourceType::Broker | ResourceType::BrokerLogger | ResourceType::ClientMetrics,
            )
            | None => {
                let cluster = (ResourceKind::Cluster, CLUSTER_NAME);
                (cluster, ErrorCode::ClusterAuthorizationFailed)
            }
        };
        if self.network.may(client, operation, resource) {
            Ok(())
        } else {
            Err((error.code(), None))
        }
    }

    /// Rejects a broker resource name that is not this broker's id.
    pub(super) fn check_broker_id(&self, name: &str) -> Result<(), Outcome> {
        match name.parse::<i32>() {
            Ok(id) if self.cx.setup.meant_id(id) == self.cx.setup.node_id => Ok(()),
            Ok(id) => {
                let own = self.cx.setup.node_id;
                Err(invalid_request(&format!(
                    "Unexpected broker id, expected {own}, but received {id}"
                )))
            }
            Err(_) => {
                Err(invalid_request(&format!("Node id must be an integer, but it is: {name}")))
            }
        }
    }
}

/// Returns true if the change affects a listener's TLS settings.
fn changes_security(resource: &AlterResource) -> bool {
    let is_one = |change: &AlterConfig| base_name(&change.name).starts_with("ssl.");
    resource.resource.kind == ResourceType::Broker && resource.changes.iter().any(is_one)
}

/// Requires a TLS change to target one listener of one broker, as each has its own certificate.
fn check_security(resource: &Resource) -> Result<(), Outcome> {
    let is_one = |(name, ..): &&(String, i8, Option<String>)| base_name(name).starts_with("ssl.");
    for (name, op, _) in resource.changes.iter().filter(is_one) {
        if base_name(name) == name {
            let why = "These security configs can be dynamically updated only per-listener using the \
                       listener prefix";
            return Err(invalid_request(&format!("{why}: [{name}]")));
        }
        if resource.name.is_empty() {
            let why = "Cannot update these configs at default cluster level";
            return Err(invalid_request(&format!("{why}: [{name}]")));
        }
        if ![AlterOp::SET_ID, AlterOp::DELETE_ID].contains(op) {
            return Err(invalid_request(&format!(
                "'{name}' supports only the SET and DELETE operations"
            )));
        }
    }
    Ok(())
}

/// Whether the API supports broker logger resources. Only IncrementalAlterConfigs does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoggersAre {
    Known,
    Unknown,
}

/// Validates the changes of a `BROKER_LOGGER` resource, and returns each logger with its new level.
/// `None` makes a logger follow the root logger. Source: KIP-412.
fn level_changes<'a>(
    levels: &LogLevels,
    resource: &'a Resource,
) -> Result<Vec<(&'a str, Option<LogLevel>)>, Outcome> {
    let invalid_config = |why| (ErrorCode::InvalidConfig.code(), Some(why));
    let changes = resource.changes.iter().map(|(logger, op, value)| {
        if ![AlterOp::SET_ID, AlterOp::DELETE_ID].contains(op) {
            return Err(invalid_request("a log level supports only the SET and DELETE operations"));
        }
        if !levels.contains(logger) {
            return Err(invalid_config(format!("Logger {logger} does not exist!")));
        }
        if *op == AlterOp::DELETE_ID {
            let is_root = logger == LogLevels::ROOT;
            let why = "the level of the root logger cannot be deleted";
            return if is_root { Err(invalid_request(why)) } else { Ok((logger.as_str(), None)) };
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

fn invalid_request(message: &str) -> Outcome {
    (ErrorCode::InvalidRequest.code(), Some(message.to_owned()))
}

/// A change that waits for its certificates to be loaded before it goes to the controller.
#[derive(Debug)]
pub(crate) struct Altering {
    request: Request,
    requested: Vec<AlterResource>,
    waiting: Waiting,
    mode: Mode,
    loggers: LoggersAre,
}

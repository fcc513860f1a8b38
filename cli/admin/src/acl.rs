//! `millrace acl` creates, removes and lists access control list (ACL) entries.

use clap::{Args, Subcommand};
use millrace_authorizer::{
    CLUSTER_NAME, Operation, PatternType, Permission, ResourceKind, WILDCARD,
};
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::examples;
use millrace_net::messages::create_acls::{AclCreation, CreateAclsRequest};
use millrace_net::messages::delete_acls::{DeleteAclsFilter, DeleteAclsRequest};
use millrace_net::messages::describe_acls::DescribeAclsRequest;
use serde_json::{Value, json};

/// In an ACL filter, this value matches any resource type, pattern type, operation or permission.
const ANY: i8 = 1;

#[derive(Debug, Subcommand)]
pub enum Acl {
    /// Grant a user access to topics, groups or transactional ids.
    #[command(after_help = examples![
        "acl allow alice --produce logs",
        "acl allow bob --consume 'logs*' --group readers",
        "acl allow carol --admin",
        "acl allow monitor --operation Describe --cluster --topic '*' --group '*'",
    ])]
    Allow(Change),
    /// Deny a user access, whatever other entries allow.
    #[command(after_help = examples![
        "acl deny bob --consume logs-payroll",
        "acl deny '*' --operation Delete --topic 'prod-*'",
    ])]
    Deny(Change),
    /// Remove entries, with the same options that created them, or with --all.
    #[command(after_help = examples![
        "acl remove alice --produce logs",
        "acl remove bob --deny --consume logs-payroll",
        "acl remove carol --all",
    ])]
    Remove(Remove),
    /// List ACL entries.
    #[command(after_help = examples!["acl list alice"])]
    List(List),
}

#[derive(Debug, Default, Args)]
pub(super) struct Authorization {
    /// Writing to and creating this topic; may be repeated. In all options, a name that ends with * is a prefix,
    /// and * alone matches all names.
    #[arg(long, value_name = "TOPIC")]
    produce: Vec<String>,
    /// Reading this topic; may be repeated.
    #[arg(long, value_name = "TOPIC")]
    consume: Vec<String>,
    /// Joining this consumer group; may be repeated [default when --consume is allowed: any group].
    #[arg(long, value_name = "GROUP")]
    group: Vec<String>,
    /// Using this transactional id; may be repeated.
    #[arg(long, value_name = "ID")]
    transactional_id: Vec<String>,
    /// All operations on all resources.
    #[arg(long)]
    admin: bool,
    /// Exactly these comma-separated operations, such as Describe or AlterConfigs, on --topic, --group,
    /// --transactional-id and --cluster.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = operation, conflicts_with_all = ["produce", "consume", "admin"])]
    operation: Vec<Operation>,
    /// A topic for --operation; may be repeated.
    #[arg(long, value_name = "TOPIC", requires = "operation", conflicts_with_all = ["produce", "consume", "admin"])]
    topic: Vec<String>,
    /// Apply --operation to the cluster.
    #[arg(long, requires = "operation", conflicts_with_all = ["produce", "consume", "admin"])]
    cluster: bool,
    /// Apply only to connections from this IP address.
    #[arg(long, value_name = "ADDRESS", default_value = WILDCARD, hide_default_value = true)]
    host: String,
}

#[derive(Debug, Args)]
pub struct Change {
    /// The user name.
    user: String,
    #[command(flatten)]
    authorization: Authorization,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub struct Remove {
    /// The user name.
    user: String,
    /// Remove all of the user's ACL entries.
    #[arg(long, conflicts_with_all = [
        "produce", "consume", "group", "transactional_id", "admin", "operation", "topic", "cluster", "host",
    ])]
    all: bool,
    /// Remove deny entries instead of allow entries. With --all, remove only the deny entries.
    #[arg(long)]
    deny: bool,
    #[command(flatten)]
    authorization: Authorization,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub struct List {
    /// List only the entries of this user.
    user: Option<String>,
    #[command(flatten)]
    common: Common,
}

impl Acl {
    pub(super) fn run(self) -> Result<(), CliError> {
        match self {
            Self::Allow(change) => change.run(Permission::Allow),
            Self::Deny(change) => change.run(Permission::Deny),
            Self::Remove(remove) => remove.run(),
            Self::List(list) => list.run(),
        }
    }
}

fn check_acl_result(user: &str, error_code: i16, message: Option<&str>) -> Result<(), CliError> {
    check(format_args!("ACLs of {user}"), error_code, message)
}

/// Returns the principal that ACL entries use for a user name.
fn principal(user: &str) -> String {
    if user.starts_with("User:") { user.to_owned() } else { format!("User:{user}") }
}

/// Splits a name into its pattern type and resource name. A trailing `*` makes it a prefix.
fn pattern(text: &str) -> (PatternType, &str) {
    match text.strip_suffix('*') {
        Some(prefix) if !prefix.is_empty() => (PatternType::Prefixed, prefix),
        Some(_) | None => (PatternType::Literal, text),
    }
}

fn operation(text: &str) -> Result<Operation, String> {
    let name = text.trim().replace(['-', '_'], "");
    let mut operations = Operation::ALL.iter().copied();
    operations.find(|operation| operation.name().eq_ignore_ascii_case(&name)).ok_or_else(|| {
        let names: Vec<_> = Operation::ALL.iter().map(|operation| operation.name()).collect();
        format!("the operations are {}", names.join(", "))
    })
}

/// Whether any request needs this operation on this kind of resource.
fn applies(operation: Operation, kind: ResourceKind) -> bool {
    use Operation as O;
    use ResourceKind::{Cluster, Group, Topic, TransactionalId};
    matches!(
        (operation, kind),
        (O::All | O::Describe, _)
            | (O::Read | O::Delete, Topic | Group)
            | (O::Write, Topic | TransactionalId)
            | (O::Create | O::Alter, Topic | Cluster)
            | (O::DescribeConfigs | O::AlterConfigs, Topic | Group | Cluster)
            | (O::ClusterAction | O::IdempotentWrite | O::Delete, Cluster)
            | (O::TwoPhaseCommit, TransactionalId)
    )
}

impl Authorization {
    /// Returns the ACL entries for a user. Producers and consumers are allowed the same as by
    /// `kafka-acls.sh --producer` and `--consumer`. They are not denied Describe, which the other role needs too.
    fn entries(&self, user: &str, permission: Permission) -> Result<Vec<AclCreation>, CliError> {
        use Operation::{All, Create, Describe, Read, Write};
        use ResourceKind::{Cluster, Group, Topic, TransactionalId};

        let any = [WILDCARD.to_owned()];
        let cluster = [CLUSTER_NAME.to_owned()];
        let is_allow = permission == Permission::Allow;
        let ids = &self.transactional_id;
        let mut rules: Vec<(ResourceKind, &[String], &[Operation])> = if self.operation.is_empty() {
            let needs_groups = is_allow && !self.consume.is_empty() && self.group.is_empty();
            vec![
                (Topic, &self.produce, &[Write, Describe, Create]),
                (Topic, &self.consume, &[Read, Describe]),
                (Group, if needs_groups { &any } else { &self.group }, &[Read]),
                (TransactionalId, ids, &[Write, Describe]),
            ]
        } else {
            let cluster: &[String] = if self.cluster { &cluster } else { &[] };
            let resources = [
                (Cluster, cluster),
                (Topic, &self.topic),
                (Group, &self.group),
                (TransactionalId, ids),
            ];
            resources.map(|(kind, names)| (kind, names, &self.operation[..])).to_vec()
        };
        if self.admin {
            rules.push((Cluster, &cluster, &[All]));
            rules.extend([Topic, Group, TransactionalId].map(|kind| (kind, &any[..], &[All][..])));
        }

        let includes_describe = is_allow || !self.operation.is_empty();
        let mut entries = Vec::new();
        for (kind, names, operations) in rules {
            let operations =
                operations.iter().filter(|operation| includes_describe || **operation != Describe);
            for (pattern, name) in names.iter().map(|name| pattern(name)) {
                entries.extend(operations.clone().map(|operation| AclCreation {
                    resource_type: kind.id(),
                    resource_name: name.to_owned(),
                    resource_pattern_type: pattern.id(),
                    principal: principal(user),
                    host: self.host.clone(),
                    operation: operation.id(),
                    permission_type: permission.id(),
                }));
            }
        }

        if entries.is_empty() {
            return Err(CliError::usage(
                "no permission was given; use --produce TOPIC, --consume TOPIC, --group GROUP, \
                 --transactional-id ID, --admin, or --operation with a resource",
            ));
        }
        Ok(entries)
    }
}

/// Fails if an entry could never match a request. The broker would create the other entries, or even this one.
fn validate(entry: &AclCreation) -> Result<(), CliError> {
    if entry.resource_name.is_empty() || entry.principal == principal("") {
        return Err(CliError::usage("a user or resource name is empty"));
    }

    // A prefix length, as in 10.0.0.0/8, is not checked.
    let host = entry.host.split('/').next().unwrap_or_default();
    if entry.permission_type == Permission::Deny.id()
        && host != WILDCARD
        && host.parse::<std::net::IpAddr>().is_err()
    {
        return Err(CliError::usage(format!(
            "--host must be an IP address; '{host}' would deny nothing"
        )));
    }

    match Operation::from_id(entry.operation).zip(ResourceKind::from_id(entry.resource_type)) {
        Some((operation, kind)) if !applies(operation, kind) => Err(CliError::usage(format!(
            "the operation {} does not apply to a {}",
            operation.name(),
            kind.name()
        ))),
        Some(_) | None => Ok(()),
    }
}

impl Change {
    fn run(self, permission: Permission) -> Result<(), CliError> {
        let creations = self.authorization.entries(&self.user, permission)?;
        creations.iter().try_for_each(validate)?;

        let mut cluster = self.common.connect()?;
        let count = creations.len();
        let response = cluster.bootstrap.call(&CreateAclsRequest { creations })?;
        for result in response.results {
            check_acl_result(&self.user, result.error_code, result.error_message.as_deref())?;
        }

        let text =
            format!("created {count} ACL entries for {}; see `millrace acl list`", self.user);
        let value = json!({ "principal": principal(&self.user), "entries": count });
        self.common.output().json_or_text(&value, &text)
    }
}

impl Remove {
    fn run(self) -> Result<(), CliError> {
        let filter = |entry: AclCreation| DeleteAclsFilter {
            resource_type_filter: entry.resource_type,
            resource_name_filter: Some(entry.resource_name),
            pattern_type_filter: entry.resource_pattern_type,
            principal_filter: Some(entry.principal),
            host_filter: Some(entry.host),
            operation: entry.operation,
            permission_type: entry.permission_type,
        };
        let permission = if self.deny { Permission::Deny } else { Permission::Allow };
        let filters = if self.all {
            vec![DeleteAclsFilter {
                resource_type_filter: ANY,
                resource_name_filter: None,
                pattern_type_filter: ANY,
                principal_filter: Some(principal(&self.user)),
                host_filter: None,
                operation: ANY,
                permission_type: if self.deny { permission.id() } else { ANY },
            }]
        } else {
            self.authorization.entries(&self.user, permission)?.into_iter().map(filter).collect()
        };

        let mut cluster = self.common.connect()?;
        if self.all {
            // This warns of each entry that is about to be removed.
            crate::irreversible::list_acls(&cluster, &self.user, self.deny);
        }

        let response = cluster.bootstrap.call(&DeleteAclsRequest { filters })?;
        let mut count = 0;
        for result in response.filter_results {
            check_acl_result(&self.user, result.error_code, result.error_message.as_deref())?;
            count += result.matching_acls.len();
        }
        if count == 0 {
            return Err(CliError::refused(format!("no ACL entry of {} matches", self.user))
                .hint("see `millrace acl list`; entries that deny need --deny"));
        }

        let text = format!("removed {count} ACL entries of {}", self.user);
        let value = json!({ "principal": principal(&self.user), "removed": count });
        self.common.output().json_or_text(&value, &text)
    }
}

impl List {
    fn run(self) -> Result<(), CliError> {
        let rows = list(&mut self.common.connect()?, self.user.as_deref())?;
        self.common.output().list(rows, "no ACL entries")
    }
}

/// Returns the entries of one user or of all.
pub(crate) fn list(
    cluster: &mut millrace_cli_base::cluster::Cluster,
    user: Option<&str>,
) -> Result<Vec<Value>, CliError> {
    let request = DescribeAclsRequest {
        resource_type_filter: ANY,
        resource_name_filter: None,
        pattern_type_filter: ANY,
        principal_filter: user.map(principal),
        host_filter: None,
        operation: ANY,
        permission_type: ANY,
    };
    let response = cluster.bootstrap.call(&request)?;
    check("ACLs", response.error_code, response.error_message.as_deref())?;

    let mut rows = Vec::new();
    for resource in response.resources {
        let is_prefix = resource.pattern_type == PatternType::Prefixed.id();
        let name = resource.resource_name + if is_prefix { "*" } else { "" };
        let kind = ResourceKind::from_id(resource.resource_type);
        for acl in resource.acls {
            let is_denied = acl.permission_type == Permission::Deny.id();
            let operation = Operation::from_id(acl.operation);
            rows.push(json!({
                "principal": acl.principal,
                "permission": if is_denied { "deny" } else { "allow" },
                "operation": operation.map_or("?", Operation::name),
                "resource": kind.map_or("?", ResourceKind::name),
                "name": name,
                "host": acl.host,
            }));
        }
    }

    rows.sort_by_cached_key(Value::to_string);
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn authorization(produce: &str, consume: &str) -> Authorization {
        let list = |text: &str| text.split_whitespace().map(str::to_owned).collect();
        Authorization { produce: list(produce), consume: list(consume), ..Authorization::default() }
    }

    /// Returns the resource type, name, pattern type and operation of each entry.
    fn allowed(authorization: &Authorization) -> Vec<(i8, String, i8, i8)> {
        let entries = authorization.entries("a", Permission::Allow).unwrap().into_iter();
        entries
            .map(|entry| {
                (
                    entry.resource_type,
                    entry.resource_name,
                    entry.resource_pattern_type,
                    entry.operation,
                )
            })
            .collect()
    }

    #[test]
    fn producer_and_consumer_entries_match_kafka_acls() {
        // The numbers are Kafka's ids. Resources: 2 topic, 3 group. Patterns: 3 literal, 4
        // prefixed. Operations: 3 Read, 4 Write, 5 Create, 8 Describe.
        let entry =
            |kind, name: &str, pattern, operation| (kind, name.to_owned(), pattern, operation);
        assert_eq!(
            allowed(&authorization("logs", "")),
            [entry(2, "logs", 3, 4), entry(2, "logs", 3, 8), entry(2, "logs", 3, 5)]
        );
        assert_eq!(
            allowed(&authorization("", "logs*")),
            [entry(2, "logs", 4, 3), entry(2, "logs", 4, 8), entry(3, "*", 3, 3)]
        );
        assert!(authorization("", "").entries("a", Permission::Allow).is_err());
        assert_eq!(principal("User:CN=a"), principal("CN=a"));
    }
}

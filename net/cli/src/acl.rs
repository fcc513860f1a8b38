//! `millrace acl` creates, removes and lists access control list (ACL) entries.

use clap::{Args, Subcommand};
use millrace_authorizer::{
    CLUSTER_NAME, Operation, PatternType, Permission, ResourceKind, WILDCARD,
};
use millrace_net::messages::create_acls::{AclCreation, CreateAclsRequest};
use millrace_net::messages::delete_acls::{DeleteAclsFilter, DeleteAclsRequest};
use millrace_net::messages::describe_acls::DescribeAclsRequest;
use serde_json::{Value, json};

use super::Common;
use super::error::{CliError, check};

/// In an ACL filter, this value matches any resource type, pattern type, operation or permission.
const ANY: i8 = 1;

const EXAMPLES: &str = "\
A name that ends with * is a prefix, and * alone matches all names.

Examples:
  millrace acl allow alice --produce logs
  millrace acl allow bob --consume 'logs*' --group readers
  millrace acl allow carol --admin";

#[derive(Debug, Subcommand)]
pub enum Acl {
    /// Grant a user access to topics, groups or transactional ids.
    #[command(after_help = EXAMPLES)]
    Allow(Change),
    /// Revoke access, with the same options that granted it, or with --all.
    #[command(after_help = EXAMPLES)]
    Remove(Remove),
    /// List ACL entries.
    List(List),
}

#[derive(Debug, Args)]
pub(super) struct Authorization {
    /// Allow writing to and creating this topic; may be repeated.
    #[arg(long, value_name = "TOPIC")]
    produce: Vec<String>,
    /// Allow reading this topic; may be repeated.
    #[arg(long, value_name = "TOPIC")]
    consume: Vec<String>,
    /// Allow joining this consumer group; may be repeated [default with --consume: any group].
    #[arg(long, value_name = "GROUP")]
    group: Vec<String>,
    /// Allow using this transactional id; may be repeated.
    #[arg(long, value_name = "ID")]
    transactional_id: Vec<String>,
    /// Allow all operations on all resources.
    #[arg(long)]
    admin: bool,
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
    #[arg(long)]
    all: bool,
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
            Self::Allow(change) => change.run(),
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

impl Authorization {
    /// Returns the ACL entries for a user. Producers and consumers get the same entries as from
    /// `kafka-acls.sh --producer` and `--consumer`.
    fn entries(&self, user: &str) -> Result<Vec<AclCreation>, CliError> {
        use Operation::{All, Create, Describe, Read, Write};
        let any = [WILDCARD.to_owned()];
        let needs_groups = !self.consume.is_empty() && self.group.is_empty();
        let groups = if needs_groups { &any[..] } else { &self.group[..] };
        let ids = &self.transactional_id;
        let mut entries =
            self.each(user, (ResourceKind::Topic, &self.produce), &[Write, Describe, Create]);
        entries.extend(self.each(user, (ResourceKind::Topic, &self.consume), &[Read, Describe]));
        entries.extend(self.each(user, (ResourceKind::Group, groups), &[Read]));
        entries.extend(self.each(user, (ResourceKind::TransactionalId, ids), &[Write, Describe]));
        if self.admin {
            let cluster = [CLUSTER_NAME.to_owned()];
            entries.extend(self.each(user, (ResourceKind::Cluster, &cluster), &[All]));
            for kind in [ResourceKind::Topic, ResourceKind::Group, ResourceKind::TransactionalId] {
                entries.extend(self.each(user, (kind, &any), &[All]));
            }
        }
        if entries.is_empty() {
            return Err(CliError::usage(
                "no permission was given; use --produce TOPIC, --consume TOPIC, --group GROUP, \
                 --transactional-id ID or --admin",
            ));
        }
        Ok(entries)
    }

    fn each(
        &self,
        user: &str,
        (kind, names): (ResourceKind, &[String]),
        operations: &[Operation],
    ) -> Vec<AclCreation> {
        let mut entries = Vec::with_capacity(names.len() * operations.len());
        for name in names {
            let (pattern, name) = pattern(name);
            entries.extend(operations.iter().map(|operation| AclCreation {
                resource_type: kind.id(),
                resource_name: name.to_owned(),
                resource_pattern_type: pattern.id(),
                principal: principal(user),
                host: self.host.clone(),
                operation: operation.id(),
                permission_type: Permission::Allow.id(),
            }));
        }
        entries
    }
}

impl Change {
    fn run(self) -> Result<(), CliError> {
        let creations = self.authorization.entries(&self.user)?;
        let mut cluster = self.common.connect()?;
        let count = creations.len();
        let response = cluster.bootstrap.call(&CreateAclsRequest { creations })?;
        for result in response.results {
            check_acl_result(&self.user, result.error_code, result.error_message.as_deref())?;
        }
        let text =
            format!("created {count} ACL entries for {}; see `millrace acl list`", self.user);
        let value = json!({ "principal": principal(&self.user), "entries": count });
        self.common.output().either(&value, &text)
    }
}

impl Remove {
    fn run(self) -> Result<(), CliError> {
        let filter = |it: AclCreation| DeleteAclsFilter {
            resource_type_filter: it.resource_type,
            resource_name_filter: Some(it.resource_name),
            pattern_type_filter: it.resource_pattern_type,
            principal_filter: Some(it.principal),
            host_filter: Some(it.host),
            operation: it.operation,
            permission_type: it.permission_type,
        };
        let filters = if self.all {
            vec![DeleteAclsFilter {
                resource_type_filter: ANY,
                resource_name_filter: None,
                pattern_type_filter: ANY,
                principal_filter: Some(principal(&self.user)),
                host_filter: None,
                operation: ANY,
                permission_type: ANY,
            }]
        } else {
            self.authorization.entries(&self.user)?.into_iter().map(filter).collect()
        };
        let mut cluster = self.common.connect()?;
        let response = cluster.bootstrap.call(&DeleteAclsRequest { filters })?;
        let mut count = 0;
        for result in response.filter_results {
            check_acl_result(&self.user, result.error_code, result.error_message.as_deref())?;
            count += result.matching_acls.len();
        }
        let text = format!("removed {count} ACL entries of {}", self.user);
        let value = json!({ "principal": principal(&self.user), "removed": count });
        self.common.output().either(&value, &text)
    }
}

impl List {
    fn run(self) -> Result<(), CliError> {
        let mut cluster = self.common.connect()?;
        let request = DescribeAclsRequest {
            resource_type_filter: ANY,
            resource_name_filter: None,
            pattern_type_filter: ANY,
            principal_filter: self.user.as_deref().map(principal),
            host_filter: None,
            operation: ANY,
            permission_type: ANY,
        };
        let response = cluster.bootstrap.call(&request)?;
        check("ACLs", response.error_code, response.error_message.as_deref())?;
        let mut rows: Vec<Vec<Value>> = Vec::new();
        for resource in response.resources {
            let is_prefix = resource.pattern_type == PatternType::Prefixed.id();
            let name = resource.resource_name + if is_prefix { "*" } else { "" };
            let kind = ResourceKind::from_id(resource.resource_type);
            for acl in resource.acls {
                let is_denied = acl.permission_type == Permission::Deny.id();
                let operation = Operation::from_id(acl.operation);
                rows.push(vec![
                    json!(acl.principal),
                    json!(if is_denied { "deny" } else { "allow" }),
                    json!(operation.map_or("?", Operation::name)),
                    json!(kind.map_or("?", ResourceKind::name)),
                    json!(name),
                    json!(acl.host),
                ]);
            }
        }
        rows.sort_by_key(|row| row.iter().map(ToString::to_string).collect::<Vec<_>>());
        let names = ["principal", "permission", "operation", "resource", "name", "host"];
        self.common.output().rows(&names, rows, "no ACL entries")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn authorization(produce: &str, consume: &str) -> Authorization {
        let list = |text: &str| text.split_whitespace().map(str::to_owned).collect();
        Authorization {
            produce: list(produce),
            consume: list(consume),
            group: Vec::new(),
            transactional_id: Vec::new(),
            admin: false,
            host: WILDCARD.to_owned(),
        }
    }

    fn reported(authorization: &Authorization) -> Vec<(i8, String, i8, i8)> {
        let entries = authorization.entries("a").unwrap().into_iter();
        entries
            .map(|it| (it.resource_type, it.resource_name, it.resource_pattern_type, it.operation))
            .collect()
    }

    #[test]
    fn producers_and_consumers_get_what_kafkas_own_tool_gives_them() {
        let named =
            |kind, name: &str, pattern, operation| (kind, name.to_owned(), pattern, operation);
        assert_eq!(
            reported(&authorization("logs", "")),
            [named(2, "logs", 3, 4), named(2, "logs", 3, 8), named(2, "logs", 3, 5)]
        );
        assert_eq!(
            reported(&authorization("", "logs*")),
            [named(2, "logs", 4, 3), named(2, "logs", 4, 8), named(3, "*", 3, 3)]
        );
        assert!(authorization("", "").entries("a").is_err());
        assert_eq!(principal("User:CN=a"), principal("CN=a"));
    }
}

//! Authorization by access control entries (ACLs), with the rules of Apache Kafka's
//! `StandardAuthorizer`.
//!
//! An [`Authorizer`] is built from the entries in the metadata, and then follows their changes.
//! A decision examines only the requester's entries for the resource's name, its
//! prefixes and `*`:
//!
//! 1. A principal in `super.users` may do everything.
//! 2. An entry applies if it names the principal or `User:*`, and the client's address or `*`.
//! 3. An entry that denies the operation or `All` wins, even if it is less specific.
//! 4. Otherwise, an entry that allows the operation or `All` grants access. Read, Write, Delete and
//!    Alter imply Describe, and AlterConfigs implies DescribeConfigs.
//! 5. If the resource has no entries, `allow.everyone.if.no.acl.found` decides.
//!
//! This crate neither stores the entries nor knows which permission a request needs. Source:
//! KIP-290, KIP-801.

#![forbid(unsafe_code)]

mod kinds;
mod rules;

use std::collections::BTreeSet;
use std::net::IpAddr;

use millrace_replication::image::AccessControlEntry;
use millrace_replication::{ImageDelta, Principal};

pub use kinds::{
    CLUSTER_NAME, Operation, PatternType, Permission, Resource, ResourceKind, WILDCARD,
};
use rules::{Rules, Verdict};

/// The client whose request is being authorized.
#[derive(Clone, Copy, Debug)]
pub struct Requester<'a> {
    /// The client's authenticated principal.
    pub principal: &'a Principal,
    /// The client's IP address.
    pub host: IpAddr,
}

/// Settings of an authorizer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthorizerConfig {
    /// The principals in `super.users`, each as `Type:Name`.
    pub super_users: BTreeSet<String>,
    /// Whether resources without entries are open to everyone (`allow.everyone.if.no.acl.found`).
    pub allows_if_no_entry: bool,
}

/// A set of ACLs that authorizes requests. The crate documentation lists the rules.
#[derive(Debug)]
pub struct Authorizer {
    config: AuthorizerConfig,
    rules: Rules,
}

impl Authorizer {
    /// Builds an authorizer from the given entries.
    pub fn new<'a>(
        config: AuthorizerConfig,
        entries: impl Iterator<Item = &'a AccessControlEntry>,
    ) -> Self {
        Self { config, rules: Rules::new(entries) }
    }

    /// Applies the changes since the image whose entries the authorizer has.
    pub fn apply(&mut self, delta: &ImageDelta) {
        delta.deleted_acls.iter().for_each(|entry| self.rules.remove(entry));
        delta.created_acls.iter().for_each(|entry| self.rules.insert(entry));
    }

    /// Whether the requester may perform an operation on a resource.
    pub fn allows(
        &self,
        requester: Requester<'_>,
        operation: Operation,
        resource: Resource<'_>,
    ) -> bool {
        if self.is_super_user(requester.principal) {
            return true;
        }

        match self.rules.evaluate(requester, operation, resource.kind, resource.name) {
            Verdict::Allowed => true,
            Verdict::Denied => false,
            Verdict::NoEntry => self.config.allows_if_no_entry,
        }
    }

    /// Like [`Self::allows`], but ignores `allow.everyone.if.no.acl.found`.
    pub fn allows_explicitly(
        &self,
        requester: Requester<'_>,
        operation: Operation,
        resource: Resource<'_>,
    ) -> bool {
        self.is_super_user(requester.principal)
            || matches!(
                self.rules.evaluate(requester, operation, resource.kind, resource.name),
                Verdict::Allowed
            )
    }

    /// Whether the requester may perform an operation on at least one resource of a type. For
    /// example, a client that may write to any one topic may get a producer id.
    pub fn allows_some(
        &self,
        requester: Requester<'_>,
        operation: Operation,
        kind: ResourceKind,
    ) -> bool {
        // As in Kafka, checking a placeholder name detects super users and wildcard permissions.
        self.allows(requester, operation, kind.named("hardcode"))
            || self.rules.allows_some(requester, operation, kind)
    }

    /// Returns the requester's authorized operations on a resource as the protocol's bit field,
    /// with one bit per operation id.
    pub fn operations(&self, requester: Requester<'_>, resource: Resource<'_>) -> i32 {
        resource
            .kind
            .operations()
            .iter()
            .filter(|operation| self.allows(requester, **operation, resource))
            .fold(0, |bits, operation| bits | 1 << operation.id())
    }

    /// Formats an entry for users and log messages, such as `User:a is allowed Read on Topic t*
    /// from *`.
    pub fn describe(entry: &AccessControlEntry) -> String {
        let operation = Operation::from_id(entry.operation).map_or("?", Operation::name);
        let kind = ResourceKind::from_id(entry.resource_type).map_or("?", ResourceKind::name);
        let is_denied = entry.permission_type == Permission::Deny.id();
        let permission = if is_denied { "denied" } else { "allowed" };
        let suffix = if entry.pattern_type == PatternType::Prefixed.id() { "*" } else { "" };

        let AccessControlEntry { principal, host, resource_name: name, .. } = entry;
        format!("{principal} is {permission} {operation} on {kind} {name}{suffix} from {host}")
    }

    fn is_super_user(&self, principal: &Principal) -> bool {
        self.config.super_users.contains(principal.as_str())
    }
}

#[cfg(test)]
mod tests;

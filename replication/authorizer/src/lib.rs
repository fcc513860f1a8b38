//! Who may do what: access control entries, as Apache Kafka's `StandardAuthorizer` reads them.
//!
//! An [`Authorizer`] is made of the entries in the metadata and never changes; after a change of them
//! there is a new one. One decision looks at the entries of one resource name, of its prefixes and of
//! `*`, whatever others there are:
//!
//! 1. Who is in `super.users` may do everything.
//! 2. An entry counts if it is for the principal or for `User:*`, and for its address or for `*`.
//! 3. One that denies the operation, or all, decides, however general it is.
//! 4. One that allows it, or all, decides next. Who may read, write, delete or alter may describe,
//!    and who may alter configurations may describe them.
//! 5. Where no entry is about the resource, `allow.everyone.if.no.acl.found` decides.
//!
//! Not here: which right a request needs, where entries are kept. Source: KIP-290, KIP-801.

#![forbid(unsafe_code)]

mod kinds;
mod rules;

use std::collections::BTreeSet;
use std::net::IpAddr;

use millrace_replication::Principal;
use millrace_replication::image::AccessControlEntry;

pub use kinds::{CLUSTER_NAME, Operation, PatternType, Permission, ResourceKind, WILDCARD};
use rules::{Rules, Verdict};

/// Who asks, and from where.
#[derive(Clone, Copy, Debug)]
pub struct Requester<'a> {
    /// Who.
    pub principal: &'a Principal,
    /// From where.
    pub host: IpAddr,
}

/// Settings of an authorizer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthorizerConfig {
    /// `super.users`, each as `Type:Name`.
    pub super_users: BTreeSet<String>,
    /// `allow.everyone.if.no.acl.found`.
    pub allows_if_no_entry: bool,
}

/// See the file's head.
#[derive(Debug)]
pub struct Authorizer {
    config: AuthorizerConfig,
    rules: Rules,
}

impl Authorizer {
    /// An authorizer of these entries.
    pub fn new<'a>(
        config: AuthorizerConfig,
        entries: impl Iterator<Item = &'a AccessControlEntry>,
    ) -> Self {
        Self { config, rules: Rules::new(entries) }
    }

    /// Whether somebody may do something with one resource.
    pub fn allows(
        &self,
        requester: Requester<'_>,
        operation: Operation,
        (kind, name): (ResourceKind, &str),
    ) -> bool {
        if self.is_super(requester.principal) {
            return true;
        }
        match self.rules.judge(requester, operation, kind, name) {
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
        (kind, name): (ResourceKind, &str),
    ) -> bool {
        self.is_super(requester.principal)
            || matches!(self.rules.judge(requester, operation, kind, name), Verdict::Allowed)
    }

    /// Whether somebody may do something with some resource of a kind, whatever it is called: who may
    /// write to some topic may have a producer id.
    pub fn allows_some(
        &self,
        requester: Requester<'_>,
        operation: Operation,
        kind: ResourceKind,
    ) -> bool {
        // As in Kafka: a name that nobody has shows super users and rights to everything.
        self.allows(requester, operation, (kind, "hardcode"))
            || self.rules.allows_some(requester, operation, kind)
    }

    /// The operations that somebody may do with a resource, as clients are told them: one bit for each,
    /// by its number.
    pub fn operations(&self, requester: Requester<'_>, (kind, name): (ResourceKind, &str)) -> i32 {
        let allowed = kind.operations().iter();
        let allowed = allowed.filter(|operation| self.allows(requester, **operation, (kind, name)));
        allowed.fold(0, |bits, operation| bits | 1 << operation.id())
    }

    /// An entry for people and for the log: `User:a is allowed Read on Topic t* from *`.
    pub fn describe(entry: &AccessControlEntry) -> String {
        let operation = Operation::from_id(entry.operation).map_or("?", Operation::name);
        let kind = ResourceKind::from_id(entry.resource_type).map_or("?", ResourceKind::name);
        let is_denied = entry.permission_type == Permission::Deny.id();
        let said = if is_denied { "denied" } else { "allowed" };
        let more = if entry.pattern_type == PatternType::Prefixed.id() { "*" } else { "" };
        let AccessControlEntry { principal, host, resource_name: name, .. } = entry;
        format!("{principal} is {said} {operation} on {kind} {name}{more} from {host}")
    }

    fn is_super(&self, principal: &Principal) -> bool {
        self.config.super_users.contains(principal.as_str())
    }
}

#[cfg(test)]
mod tests;

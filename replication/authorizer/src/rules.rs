//! Access control entries, indexed so that a decision visits only those of its requester.

use std::collections::BTreeMap;
use std::net::IpAddr;

use millrace_replication::image::AccessControlEntry;
use millrace_replication::visits;

use crate::{Operation, PatternType, Permission, Requester, ResourceKind, WILDCARD};

/// The wildcard principal.
const ANY_PRINCIPAL: &str = "User:*";

/// The result of evaluating the entries for a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Allowed,
    Denied,
    /// The resource has no entries.
    NoEntry,
}

/// What an access control entry allows or denies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Rule {
    operation: Operation,
    permission: Permission,
}

impl Rule {
    /// Whether the rule has this permission for the operation itself, or for all operations.
    fn states(self, permission: Permission, operation: Operation) -> bool {
        self.permission == permission && [Operation::All, operation].contains(&self.operation)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Host {
    Any,
    One(IpAddr),
    /// The entry's host is not a valid IP address, so it matches no client.
    Invalid,
}

impl Host {
    fn of(entry: &AccessControlEntry) -> Self {
        match entry.host.parse::<IpAddr>() {
            Ok(address) => Self::One(address.to_canonical()),
            Err(_) if entry.host == WILDCARD => Self::Any,
            Err(_) => Self::Invalid,
        }
    }
}

type ByName<T> = BTreeMap<Box<str>, T>;

/// A value for each resource pattern.
#[derive(Debug, Default)]
struct Patterns<T> {
    literal: ByName<T>,
    prefixed: ByName<T>,
}

impl<T> Patterns<T> {
    const fn of_type(&mut self, pattern: PatternType) -> &mut ByName<T> {
        match pattern {
            PatternType::Literal => &mut self.literal,
            PatternType::Prefixed => &mut self.prefixed,
        }
    }

    /// Returns the values of the patterns that match a resource's name.
    fn matching<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a T> {
        let literal = [name, WILDCARD].into_iter().filter_map(|name| self.literal.get(name));
        literal.chain(Prefixes::new(&self.prefixed, name))
    }
}

/// The entries for one resource type.
#[derive(Debug, Default)]
struct ResourceRules {
    /// The rules by host, principal and pattern.
    by_host: BTreeMap<Host, ByName<Patterns<Vec<Rule>>>>,
    /// The number of entries of each pattern that has any.
    counts: Patterns<usize>,
}

impl ResourceRules {
    /// Returns the rules that name the requester's principal and host, or their wildcards.
    fn of(&self, requester: Requester<'_>) -> impl Iterator<Item = &Patterns<Vec<Rule>>> {
        let hosts = [Host::Any, Host::One(requester.host.to_canonical())];
        let principals = [requester.principal.as_str(), ANY_PRINCIPAL];
        let of_hosts = hosts.into_iter().filter_map(|host| self.by_host.get(&host));
        of_hosts.flat_map(move |by_principal| {
            principals.into_iter().filter_map(|principal| by_principal.get(principal))
        })
    }
}

/// All entries, by resource type.
#[derive(Debug, Default)]
pub(crate) struct Rules(BTreeMap<ResourceKind, ResourceRules>);

impl Rules {
    pub(crate) fn new<'a>(entries: impl Iterator<Item = &'a AccessControlEntry>) -> Self {
        let mut rules = Self::default();
        entries.for_each(|entry| rules.insert(entry));
        rules
    }

    pub(crate) fn insert(&mut self, entry: &AccessControlEntry) {
        let Some((resource_rules, pattern, rule)) = self.locate(entry) else { return };
        let name = entry.resource_name.as_str();
        *resource_rules.counts.of_type(pattern).entry(name.into()).or_default() += 1;

        let by_principal = resource_rules.by_host.entry(Host::of(entry)).or_default();
        let patterns = by_principal.entry((*entry.principal).into()).or_default();
        patterns.of_type(pattern).entry(name.into()).or_default().push(rule);
    }

    /// Removes an entry that was inserted, and the maps that it leaves empty.
    pub(crate) fn remove(&mut self, entry: &AccessControlEntry) {
        const INSERTED: &str = "the entry was inserted";
        let Some((resource_rules, pattern, rule)) = self.locate(entry) else { return };
        let name = entry.resource_name.as_str();

        let counts = resource_rules.counts.of_type(pattern);
        let count = counts.get_mut(name).expect(INSERTED);
        *count -= 1;
        if *count == 0 {
            counts.remove(name);
        }

        let host = Host::of(entry);
        let by_principal = resource_rules.by_host.get_mut(&host).expect(INSERTED);
        let patterns = by_principal.get_mut(&*entry.principal).expect(INSERTED);
        let rules = patterns.of_type(pattern).get_mut(name).expect(INSERTED);
        rules.swap_remove(rules.iter().position(|stored| *stored == rule).expect(INSERTED));

        if rules.is_empty() {
            patterns.of_type(pattern).remove(name);
        }
        if patterns.literal.is_empty() && patterns.prefixed.is_empty() {
            by_principal.remove(&*entry.principal);
        }
        if by_principal.is_empty() {
            resource_rules.by_host.remove(&host);
        }
    }

    /// Returns an entry's rule and where it belongs. An entry with ids from a newer Kafka has
    /// neither, because it cannot apply to any request that is served here.
    fn locate(
        &mut self,
        entry: &AccessControlEntry,
    ) -> Option<(&mut ResourceRules, PatternType, Rule)> {
        let rule = Rule {
            operation: Operation::from_id(entry.operation)?,
            permission: Permission::from_id(entry.permission_type)?,
        };

        let resource_rules = self.0.entry(ResourceKind::from_id(entry.resource_type)?).or_default();
        Some((resource_rules, PatternType::from_id(entry.pattern_type)?, rule))
    }

    /// Evaluates the entries for the requester's operation on a resource.
    pub(crate) fn evaluate(
        &self,
        requester: Requester<'_>,
        operation: Operation,
        kind: ResourceKind,
        name: &str,
    ) -> Verdict {
        let Some(resource_rules) = self.0.get(&kind) else { return Verdict::NoEntry };

        let mut is_allowed = false;
        for patterns in resource_rules.of(requester) {
            for rule in patterns.matching(name).flatten().inspect(visits::record) {
                if rule.states(Permission::Deny, operation) {
                    return Verdict::Denied;
                }
                is_allowed |=
                    rule.permission == Permission::Allow && rule.operation.includes(operation);
            }
        }

        if is_allowed {
            Verdict::Allowed
        } else if resource_rules.counts.matching(name).next().is_some() {
            Verdict::Denied
        } else {
            Verdict::NoEntry
        }
    }

    /// Whether an entry allows the operation on a name or prefix that no other entry denies
    /// entirely.
    pub(crate) fn allows_some(
        &self,
        requester: Requester<'_>,
        operation: Operation,
        kind: ResourceKind,
    ) -> bool {
        let Some(resource_rules) = self.0.get(&kind) else { return false };
        let own = || resource_rules.of(requester);
        let has_rule = |rules: &[Rule], permission: Permission| {
            rules.iter().inspect(visits::record).any(|rule| rule.states(permission, operation))
        };
        let is_denied = |name: &str| {
            let mut named = own().filter_map(|patterns| patterns.literal.get(name));
            named.any(|rules| has_rule(rules, Permission::Deny))
        };
        let is_prefix_denied = |name: &str| {
            let mut prefixes = own().flat_map(|patterns| Prefixes::new(&patterns.prefixed, name));
            prefixes.any(|rules| has_rule(rules, Permission::Deny))
        };

        if is_denied(WILDCARD) {
            return false;
        }

        let allows_literal = own().flat_map(|patterns| &patterns.literal).any(|(name, rules)| {
            has_rule(rules, Permission::Allow)
                && (**name == *WILDCARD || !is_denied(name) && !is_prefix_denied(name))
        });
        allows_literal
            || own()
                .flat_map(|patterns| &patterns.prefixed)
                .any(|(name, rules)| has_rule(rules, Permission::Allow) && !is_prefix_denied(name))
    }
}

/// Iterates over the entries whose names are prefixes of a given name, longest first.
///
/// Each step seeks directly to the next possible match, so unrelated names are skipped without
/// being visited.
struct Prefixes<'a, T> {
    by_name: &'a ByName<T>,
    /// The string that the next match must be a prefix of.
    remaining: Option<&'a str>,
}

impl<'a, T> Prefixes<'a, T> {
    const fn new(by_name: &'a ByName<T>, name: &'a str) -> Self {
        Self { by_name, remaining: Some(name) }
    }
}

impl<'a, T> Iterator for Prefixes<'a, T> {
    type Item = &'a T;

    /// Returns the value of the next shorter stored name that is a prefix of the resource's name.
    fn next(&mut self) -> Option<Self::Item> {
        use std::ops::Bound::{Included, Unbounded};

        while let Some(remaining) = self.remaining {
            let mut below = self.by_name.range::<str, _>((Unbounded, Included(remaining)));
            let (name, value) = below.next_back()?;
            let common = common_prefix_len(remaining, name);
            if common < name.len() {
                // The names differ here, so any remaining match is a prefix of their common part.
                self.remaining = Some(&remaining[..common]);
                continue;
            }

            // This name matched, so the next match must be shorter.
            self.remaining = name.char_indices().next_back().map(|(last, _)| &remaining[..last]);
            return Some(value);
        }
        None
    }
}

/// Returns the length in bytes of the characters with which both strings begin.
fn common_prefix_len(a: &str, b: &str) -> usize {
    match a.char_indices().zip(b.chars()).find(|((_, a), b)| a != b) {
        Some(((position, _), _)) => position,
        None => a.len().min(b.len()),
    }
}

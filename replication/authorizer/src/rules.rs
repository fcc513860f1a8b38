//! Access control entries, indexed by resource type and name for fast lookup.

use std::collections::BTreeMap;
use std::net::IpAddr;

use millrace_replication::image::AccessControlEntry;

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

/// An access control entry without its resource.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    principal: Box<str>,
    host: Host,
    operation: Operation,
    permission: Permission,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Host {
    Any,
    One(IpAddr),
    /// The entry's host is not a valid IP address, so it matches no client.
    Invalid,
}

impl Rule {
    fn applies_to(&self, Requester { principal, host }: Requester<'_>) -> bool {
        let matches_host = match self.host {
            Host::Any => true,
            Host::One(address) => address == host.to_canonical(),
            Host::Invalid => false,
        };
        matches_host
            && (*self.principal == *ANY_PRINCIPAL || *self.principal == *principal.as_str())
    }
}

type ByName = BTreeMap<Box<str>, Vec<Rule>>;

/// The entries for one resource type.
#[derive(Debug, Default)]
struct ResourceRules {
    literal: ByName,
    prefixed: ByName,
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
        if let Some((by_name, rule)) = self.locate(entry) {
            by_name.entry((*entry.resource_name).into()).or_default().push(rule);
        }
    }

    /// Removes an entry that was inserted.
    pub(crate) fn remove(&mut self, entry: &AccessControlEntry) {
        let Some((by_name, rule)) = self.locate(entry) else { return };
        let name = entry.resource_name.as_str();
        let rules = by_name.get_mut(name).expect("the entry was inserted");
        let position =
            rules.iter().position(|stored| *stored == rule).expect("the entry was inserted");

        rules.swap_remove(position);
        if rules.is_empty() {
            by_name.remove(name);
        }
    }

    /// Returns an entry's rule and the map that it belongs in. An entry with ids from a newer Kafka
    /// has neither, because it cannot apply to any request that is served here.
    fn locate(&mut self, entry: &AccessControlEntry) -> Option<(&mut ByName, Rule)> {
        let host = match entry.host.parse::<IpAddr>() {
            Ok(address) => Host::One(address.to_canonical()),
            Err(_) if entry.host == WILDCARD => Host::Any,
            Err(_) => Host::Invalid,
        };
        let rule = Rule {
            principal: (*entry.principal).into(),
            host,
            operation: Operation::from_id(entry.operation)?,
            permission: Permission::from_id(entry.permission_type)?,
        };

        let resource_rules = self.0.entry(ResourceKind::from_id(entry.resource_type)?).or_default();
        let by_name = match PatternType::from_id(entry.pattern_type)? {
            PatternType::Literal => &mut resource_rules.literal,
            PatternType::Prefixed => &mut resource_rules.prefixed,
        };
        Some((by_name, rule))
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
        let literal =
            [name, WILDCARD].into_iter().filter_map(|name| resource_rules.literal.get(name));

        let mut has_entries = false;
        let mut is_allowed = false;
        for rule in literal.chain(Prefixes::new(&resource_rules.prefixed, name)).flatten() {
            has_entries = true;
            if !rule.applies_to(requester) {
                continue;
            }
            match rule.permission {
                Permission::Deny if [Operation::All, operation].contains(&rule.operation) => {
                    return Verdict::Denied;
                }
                Permission::Deny => {}
                Permission::Allow => is_allowed |= rule.operation.includes(operation),
            }
        }

        if is_allowed {
            Verdict::Allowed
        } else if has_entries {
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
        let Some(ResourceRules { literal, prefixed }) = self.0.get(&kind) else { return false };
        let has_rule = |rules: &[Rule], permission: Permission| {
            rules.iter().any(|rule| {
                rule.permission == permission
                    && rule.applies_to(requester)
                    && [Operation::All, operation].contains(&rule.operation)
            })
        };
        let is_denied =
            |name: &str| literal.get(name).is_some_and(|rules| has_rule(rules, Permission::Deny));
        let is_prefix_denied = |name: &str| {
            Prefixes::new(prefixed, name).any(|rules| has_rule(rules, Permission::Deny))
        };

        if is_denied(WILDCARD) {
            return false;
        }

        let allows_literal = literal.iter().any(|(name, rules)| {
            has_rule(rules, Permission::Allow)
                && (**name == *WILDCARD || !is_denied(name) && !is_prefix_denied(name))
        });
        allows_literal
            || prefixed
                .iter()
                .any(|(name, rules)| has_rule(rules, Permission::Allow) && !is_prefix_denied(name))
    }
}

/// Iterates over the entries whose names are prefixes of a given name, longest first.
///
/// Each step seeks directly to the next possible match, so unrelated names are skipped without
/// being visited.
struct Prefixes<'a> {
    by_name: &'a ByName,
    /// The string that the next match must be a prefix of.
    remaining: Option<&'a str>,
}

impl<'a> Prefixes<'a> {
    const fn new(by_name: &'a ByName, name: &'a str) -> Self {
        Self { by_name, remaining: Some(name) }
    }
}

impl<'a> Iterator for Prefixes<'a> {
    type Item = &'a Vec<Rule>;

    /// Returns the rules of the next shorter stored name that is a prefix of the resource's name.
    fn next(&mut self) -> Option<Self::Item> {
        use std::ops::Bound::{Included, Unbounded};

        while let Some(remaining) = self.remaining {
            let mut below = self.by_name.range::<str, _>((Unbounded, Included(remaining)));
            let (name, rules) = below.next_back()?;
            let common = common_prefix_len(remaining, name);
            if common < name.len() {
                // The names differ here, so any remaining match is a prefix of their common part.
                self.remaining = Some(&remaining[..common]);
                continue;
            }

            // This name matched, so the next match must be shorter.
            self.remaining = name.char_indices().next_back().map(|(last, _)| &remaining[..last]);
            return Some(rules);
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

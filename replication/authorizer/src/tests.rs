//! Tests each authorization rule, and compares random sets of entries with a model that scans all
//! of them.

use std::net::{IpAddr, Ipv4Addr};

use millrace_replication::visits;
use millrace_wire::Uuid;
use proptest::prelude::*;

use super::*;

const HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));

/// Parses `allow|deny PRINCIPAL OPERATION KIND NAME[*] HOST`. A name that ends with `*` is a prefix,
/// and `*` alone is the wildcard.
fn entry(id: u128, text: &str) -> AccessControlEntry {
    let words: Vec<&str> = text.split(' ').collect();
    let [permission, principal, operation, kind, name, host] = words[..] else { panic!("{text}") };
    let is_prefix = name.len() > 1 && name.ends_with('*');
    let pattern = if is_prefix { PatternType::Prefixed } else { PatternType::Literal };
    let find =
        |name: &str| Operation::ALL.iter().find(|operation| operation.name() == name).unwrap().id();

    AccessControlEntry {
        id: Uuid(id),
        resource_type: ResourceKind::ALL
            .iter()
            .find(|candidate| candidate.name() == kind)
            .unwrap()
            .id(),
        resource_name: if is_prefix { name[..name.len() - 1].to_owned() } else { name.to_owned() },
        pattern_type: pattern.id(),
        principal: principal.to_owned(),
        host: host.to_owned(),
        operation: find(operation),
        // These are Kafka's ids of Deny and Allow.
        permission_type: if permission == "deny" { 2 } else { 3 },
    }
}

fn entries(texts: &[&str]) -> Vec<AccessControlEntry> {
    texts.iter().zip(1..).map(|(text, id)| entry(id, text)).collect()
}

fn authorizer(texts: &[&str]) -> Authorizer {
    Authorizer::new(AuthorizerConfig::default(), entries(texts).iter())
}

fn is_authorized(authorizer: &Authorizer, user: &str, operation: Operation, topic: &str) -> bool {
    let principal = Principal::user(user);
    let requester = Requester { principal: &principal, host: HOST };
    authorizer.allows(requester, operation, ResourceKind::Topic.named(topic))
}

#[test]
fn general_deny_overrides_specific_allow() {
    let rules = authorizer(&["allow User:a Read Topic t *", "deny User:* Read Topic * *"]);
    assert!(!is_authorized(&rules, "a", Operation::Read, "t"));

    let rules = authorizer(&["allow User:a Read Topic t *", "deny User:b All Topic * *"]);
    assert!(is_authorized(&rules, "a", Operation::Read, "t"));
}

#[test]
fn allow_implies_describe_and_deny_implies_nothing() {
    let rules = authorizer(&["allow User:a Write Topic t *", "deny User:a Read Topic t *"]);
    assert!(is_authorized(&rules, "a", Operation::Describe, "t"));
    assert!(!is_authorized(&rules, "a", Operation::DescribeConfigs, "t"));

    let rules = authorizer(&["allow User:a AlterConfigs Topic t *"]);
    assert!(is_authorized(&rules, "a", Operation::DescribeConfigs, "t"));
    assert!(!is_authorized(&rules, "a", Operation::Describe, "t"));
}

#[test]
fn host_matches_any_notation_of_the_address_but_no_host_name() {
    let rules = |host: &str| authorizer(&[&format!("allow User:a Read Topic t {host}")]);
    for (host, is_allowed) in
        [("10.0.0.1", true), ("::ffff:10.0.0.1", true), ("10.0.0.2", false), ("localhost", false)]
    {
        assert_eq!(is_authorized(&rules(host), "a", Operation::Read, "t"), is_allowed, "{host}");
    }
}

/// CVE-2026-118952: the permissions of `Group:ops` also applied to `User:ops`.
#[test]
fn principal_type_must_match() {
    let rules = authorizer(&["allow Group:ops Read Topic t *"]);
    assert!(!is_authorized(&rules, "ops", Operation::Read, "t"));
}

/// CVE-2024-27309: with one of several entries removed, the others of the resource were forgotten.
#[test]
fn removing_an_entry_keeps_the_others() {
    let all = entries(&[
        "allow User:a Read Topic t *",
        "deny User:b Read Topic t *",
        "allow User:* Read Topic * *",
    ]);

    for removed in 0..all.len() {
        let remaining = all.iter().enumerate().filter(|(index, _)| *index != removed);
        let rules = Authorizer::new(AuthorizerConfig::default(), remaining.map(|(_, entry)| entry));
        assert_eq!(
            is_authorized(&rules, "b", Operation::Read, "t"),
            removed == 1,
            "without {removed}"
        );
    }
}

#[test]
fn super_users_bypass_entries_and_resources_without_entries_follow_the_setting() {
    let config = AuthorizerConfig {
        super_users: BTreeSet::from(["User:root".to_owned()]),
        allows_if_no_entry: true,
    };
    let rules = Authorizer::new(config, entries(&["deny User:* All Topic t *"]).iter());

    assert!(is_authorized(&rules, "root", Operation::Delete, "t"));
    assert!(
        !is_authorized(&rules, "a", Operation::Read, "t")
            && is_authorized(&rules, "a", Operation::Read, "u")
    );

    let rules = authorizer(&[]);
    assert!(!is_authorized(&rules, "a", Operation::Read, "u"));
}

#[test]
fn allows_some_needs_one_resource_that_is_not_denied() {
    let may_write_any = |texts: &[&str]| {
        let principal = Principal::user("a");
        let requester = Requester { principal: &principal, host: HOST };
        authorizer(texts).allows_some(requester, Operation::Write, ResourceKind::Topic)
    };

    assert!(may_write_any(&["allow User:a Write Topic t *"]));
    assert!(may_write_any(&["allow User:* All Topic ab* *", "deny User:a Write Topic abc* *"]));
    assert!(!may_write_any(&["allow User:a Read Topic t *"]));
    assert!(!may_write_any(&["allow User:a Write Topic abc* *", "deny User:a Write Topic ab* *"]));
    assert!(!may_write_any(&["allow User:a Write Topic t *", "deny User:a Write Topic t *"]));
    assert!(!may_write_any(&["allow User:a Write Topic t *", "deny User:* All Topic * *"]));
}

#[test]
fn authorized_operations_have_one_bit_each() {
    let rules = authorizer(&["allow User:a Read Topic t *"]);
    let principal = Principal::user("a");
    let requester = Requester { principal: &principal, host: HOST };

    // Read has id 3, and implies Describe, which has id 8.
    assert_eq!(rules.operations(requester, ResourceKind::Topic.named("t")), 1 << 3 | 1 << 8);
    assert_eq!(rules.operations(requester, ResourceKind::Topic.named("u")), 0);
}

#[test]
fn a_decision_visits_no_entries_of_other_users_or_hosts() {
    let visited = |others: u32| {
        let mut all = entries(&["allow User:a Write Topic logs* *"]);
        for number in 0..others {
            let host = Ipv4Addr::from(number);
            for name in ["logs*", "logs-web", "*", &format!("app-{number}")] {
                all.push(entry(0, &format!("allow User:u{number} Write Topic {name} *")));
                all.push(entry(0, &format!("allow User:a Write Topic {name} {host}")));
            }
        }
        let rules = Authorizer::new(AuthorizerConfig::default(), all.iter());
        let principal = Principal::user("a");
        let requester = Requester { principal: &principal, host: HOST };

        let before = visits::total();
        assert!(is_authorized(&rules, "a", Operation::Write, "logs-web"));
        assert!(!is_authorized(&rules, "b", Operation::Write, "logs-web"));
        assert!(rules.allows_some(requester, Operation::Write, ResourceKind::Topic));
        visits::total() - before
    };
    assert_eq!(visited(1_000), visited(0));
}

#[test]
fn a_resource_is_open_again_after_its_last_entry_is_removed() {
    let all = entries(&["allow User:a Read Topic t* *", "allow User:b Read Topic t* 10.0.0.2"]);
    let config = AuthorizerConfig { allows_if_no_entry: true, ..AuthorizerConfig::default() };
    let mut rules = Authorizer::new(config, all.iter());

    for (entry, is_open) in all.iter().zip([false, true]) {
        rules.rules.remove(entry);
        assert_eq!(is_authorized(&rules, "a", Operation::Read, "t"), is_open);
    }
}

/// Applies the rules in the crate documentation by scanning all entries.
fn model(entries: &[AccessControlEntry], user: &str, operation: Operation, topic: &str) -> bool {
    // The numbers are Kafka's ids: pattern 3 is Literal, and permission 2 is Deny. Operation 2 is
    // All, 3 Read, 4 Write, 6 Delete, 7 Alter and 11 AlterConfigs.
    let matches_topic = |entry: &&AccessControlEntry| {
        let name = entry.resource_name.as_str();
        match entry.pattern_type {
            3 => name == topic || name == "*",
            _ => topic.starts_with(name),
        }
    };
    let user = format!("User:{user}");
    let for_user = entries
        .iter()
        .filter(matches_topic)
        .filter(|entry| entry.principal == user || entry.principal == "User:*")
        .filter(|entry| entry.host == "*" || entry.host == HOST.to_string());

    let (denies, allows): (Vec<_>, Vec<_>) = for_user.partition(|entry| entry.permission_type == 2);
    let names_operation =
        |entry: &&AccessControlEntry| [2, operation.id()].contains(&entry.operation);
    if denies.iter().any(names_operation) {
        return false;
    }

    let includes = |entry: &&AccessControlEntry| {
        names_operation(entry)
            || operation == Operation::Describe && [3, 4, 6, 7].contains(&entry.operation)
            || operation == Operation::DescribeConfigs && entry.operation == 11
    };
    allows.iter().any(includes)
}

fn any_entry() -> impl Strategy<Value = String> {
    let words = |all: &'static [&'static str]| prop::sample::select(all);
    (
        words(&["allow", "allow", "deny"]),
        words(&["User:a", "User:b", "User:*", "Group:a"]),
        words(&["All", "Read", "Write", "Alter", "Describe", "AlterConfigs", "DescribeConfigs"]),
        words(&["a", "b", "ab", "abc", "a*", "ab*", "abc*", "b*", "*", "ä*", "äb"]),
        words(&["*", "10.0.0.1", "10.0.0.2"]),
    )
        .prop_map(|(permission, principal, operation, name, host)| {
            format!("{permission} {principal} {operation} Topic {name} {host}")
        })
}

proptest! {
    #[test]
    fn any_set_of_entries_decides_as_the_model_does(texts in prop::collection::vec(any_entry(), 0..12)) {
        let all: Vec<_> = texts.iter().zip(1..).map(|(text, id)| entry(id, text)).collect();
        let rules = Authorizer::new(AuthorizerConfig::default(), all.iter());

        for user in ["a", "b", "c"] {
            for topic in ["a", "b", "ab", "abc", "abcd", "ac", "ba", "äb", "c"] {
                for operation in Operation::ALL {
                    let expected = model(&all, user, *operation, topic);
                    let reported = is_authorized(&rules, user, *operation, topic);
                    prop_assert_eq!(reported, expected, "{} {:?} {}", user, operation, topic);
                }
            }
        }
    }
}

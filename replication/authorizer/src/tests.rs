//! Tests each authorization rule, and compares random sets of entries with a model that scans all
//! of them.

use std::net::{IpAddr, Ipv4Addr};

use millrace_wire::Uuid;
use proptest::prelude::*;

use super::*;

const HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));

/// `allow|deny PRINCIPAL OPERATION KIND NAME[*] HOST`, as tests write it; a name that ends with `*` is a
/// prefix, `*` itself is all.
fn entry(id: u128, text: &str) -> AccessControlEntry {
    let words: Vec<&str> = text.split(' ').collect();
    let [permission, principal, operation, kind, name, host] = words[..] else { panic!("{text}") };
    let is_prefix = name.len() > 1 && name.ends_with('*');
    let pattern = if is_prefix { PatternType::Prefixed } else { PatternType::Literal };
    let find = |name: &str| Operation::ALL.iter().find(|it| it.name() == name).unwrap().id();
    AccessControlEntry {
        id: Uuid(id),
        resource_type: ResourceKind::ALL.iter().find(|it| it.name() == kind).unwrap().id(),
        resource_name: if is_prefix { name[..name.len() - 1].to_owned() } else { name.to_owned() },
        pattern_type: pattern.id(),
        principal: principal.to_owned(),
        host: host.to_owned(),
        operation: find(operation),
        permission_type: if permission == "deny" { 2 } else { 3 },
    }
}

fn entries(texts: &[&str]) -> Vec<AccessControlEntry> {
    texts.iter().zip(1..).map(|(text, id)| entry(id, text)).collect()
}

fn authorizer(texts: &[&str]) -> Authorizer {
    Authorizer::new(AuthorizerConfig::default(), entries(texts).iter())
}

fn may(authorizer: &Authorizer, user: &str, operation: Operation, topic: &str) -> bool {
    let principal = Principal::user(user);
    let requester = Requester { principal: &principal, host: HOST };
    authorizer.allows(requester, operation, (ResourceKind::Topic, topic))
}

#[test]
fn a_deny_decides_however_general_it_is() {
    let rules = authorizer(&["allow User:a Read Topic t *", "deny User:* Read Topic * *"]);
    assert!(!may(&rules, "a", Operation::Read, "t"));
    let rules = authorizer(&["allow User:a Read Topic t *", "deny User:b All Topic * *"]);
    assert!(may(&rules, "a", Operation::Read, "t"));
}

#[test]
fn rights_to_use_a_thing_include_seeing_it_and_denials_include_nothing() {
    let rules = authorizer(&["allow User:a Write Topic t *", "deny User:a Read Topic t *"]);
    assert!(may(&rules, "a", Operation::Describe, "t"));
    assert!(!may(&rules, "a", Operation::DescribeConfigs, "t"));
    let rules = authorizer(&["allow User:a AlterConfigs Topic t *"]);
    assert!(may(&rules, "a", Operation::DescribeConfigs, "t"));
    assert!(!may(&rules, "a", Operation::Describe, "t"));
}

#[test]
fn an_address_is_one_however_it_is_written_and_a_name_is_none() {
    let rules = |host: &str| authorizer(&[&format!("allow User:a Read Topic t {host}")]);
    for (host, is_right) in
        [("10.0.0.1", true), ("::ffff:10.0.0.1", true), ("10.0.0.2", false), ("localhost", false)]
    {
        assert_eq!(may(&rules(host), "a", Operation::Read, "t"), is_right, "{host}");
    }
}

/// CVE-2026-118952: the rights of `Group:ops` were those of `User:ops`, too.
#[test]
fn the_type_of_a_principal_counts() {
    let rules = authorizer(&["allow Group:ops Read Topic t *"]);
    assert!(!may(&rules, "ops", Operation::Read, "t"));
}

/// CVE-2024-27309: with one of several entries removed, the others of the resource were forgotten.
#[test]
fn of_several_entries_the_others_stay_when_one_is_removed() {
    let all = entries(&[
        "allow User:a Read Topic t *",
        "deny User:b Read Topic t *",
        "allow User:* Read Topic * *",
    ]);
    for removed in 0..all.len() {
        let left = all.iter().enumerate().filter(|(index, _)| *index != removed);
        let rules = Authorizer::new(AuthorizerConfig::default(), left.map(|(_, entry)| entry));
        assert_eq!(may(&rules, "b", Operation::Read, "t"), removed == 1, "without {removed}");
    }
}

#[test]
fn super_users_may_do_everything_and_others_what_no_entry_is_about_if_that_is_set() {
    let config = AuthorizerConfig {
        super_users: BTreeSet::from(["User:root".to_owned()]),
        allows_if_no_entry: true,
    };
    let rules = Authorizer::new(config, entries(&["deny User:* All Topic t *"]).iter());
    assert!(may(&rules, "root", Operation::Delete, "t"));
    assert!(!may(&rules, "a", Operation::Read, "t") && may(&rules, "a", Operation::Read, "u"));
    let rules = authorizer(&[]);
    assert!(!may(&rules, "a", Operation::Read, "u"));
}

#[test]
fn who_may_write_somewhere_may_have_a_producer_id() {
    let some = |texts: &[&str]| {
        let principal = Principal::user("a");
        let requester = Requester { principal: &principal, host: HOST };
        authorizer(texts).allows_some(requester, Operation::Write, ResourceKind::Topic)
    };
    assert!(some(&["allow User:a Write Topic t *"]));
    assert!(some(&["allow User:* All Topic ab* *", "deny User:a Write Topic abc* *"]));
    assert!(!some(&["allow User:a Read Topic t *"]));
    assert!(!some(&["allow User:a Write Topic abc* *", "deny User:a Write Topic ab* *"]));
    assert!(!some(&["allow User:a Write Topic t *", "deny User:a Write Topic t *"]));
    assert!(!some(&["allow User:a Write Topic t *", "deny User:* All Topic * *"]));
}

#[test]
fn the_operations_told_are_one_bit_each() {
    let rules = authorizer(&["allow User:a Read Topic t *"]);
    let principal = Principal::user("a");
    let requester = Requester { principal: &principal, host: HOST };
    assert_eq!(rules.operations(requester, (ResourceKind::Topic, "t")), 1 << 3 | 1 << 8);
    assert_eq!(rules.operations(requester, (ResourceKind::Topic, "u")), 0);
}

/// The rules as the head of the crate tells them, over all entries.
fn model(entries: &[AccessControlEntry], user: &str, operation: Operation, topic: &str) -> bool {
    let about = |entry: &&AccessControlEntry| {
        let name = entry.resource_name.as_str();
        match entry.pattern_type {
            3 => name == topic || name == "*",
            _ => topic.starts_with(name),
        }
    };
    let user = format!("User:{user}");
    let for_user = entries
        .iter()
        .filter(about)
        .filter(|entry| entry.principal == user || entry.principal == "User:*")
        .filter(|entry| entry.host == "*" || entry.host == HOST.to_string());
    let (denies, allows): (Vec<_>, Vec<_>) = for_user.partition(|entry| entry.permission_type == 2);
    let is = |entry: &&AccessControlEntry| [2, operation.id()].contains(&entry.operation);
    if denies.iter().any(is) {
        return false;
    }
    let includes = |entry: &&AccessControlEntry| {
        is(entry)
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
        .prop_map(|(says, who, operation, name, host)| {
            format!("{says} {who} {operation} Topic {name} {host}")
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
                    let reported = may(&rules, user, *operation, topic);
                    prop_assert_eq!(reported, expected, "{} {:?} {}", user, operation, topic);
                }
            }
        }
    }
}

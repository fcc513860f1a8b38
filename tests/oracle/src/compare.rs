//! Compares two JSON trees field by field, and applies the list of allowed differences.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use serde_json::Value;

/// One field that differs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The path of the field, for example `Topics.0.ErrorCode`.
    pub path: String,
    /// Kafka's value, or `absent` if the field is missing.
    pub kafka: String,
    /// The value from the broker under test.
    pub other: String,
}

impl Difference {
    /// A difference at `path`.
    pub fn new(path: &str, kafka: &str, other: &str) -> Self {
        Self { path: path.to_owned(), kafka: kafka.to_owned(), other: other.to_owned() }
    }
}

/// Returns all fields in which `other` differs from `kafka`.
pub fn differences(kafka: &Value, other: &Value) -> Vec<Difference> {
    let mut differences = Vec::new();
    walk("", Some(kafka), Some(other), &mut differences);
    differences
}

/// Collects the differences at and below `path`. `None` is a missing value.
fn walk(
    path: &str,
    kafka: Option<&Value>,
    other: Option<&Value>,
    differences: &mut Vec<Difference>,
) {
    let child_path = |name: &str| {
        if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
    };

    match (kafka, other) {
        (Some(Value::Object(left)), Some(Value::Object(right))) => {
            for name in left.keys() {
                walk(&child_path(name), left.get(name), right.get(name), differences);
            }
            for name in right.keys().filter(|name| !left.contains_key(*name)) {
                walk(&child_path(name), None, right.get(name), differences);
            }
        }
        // Entries that have names are matched by them, so that one missing entry is one difference.
        (Some(Value::Array(left)), Some(Value::Array(right))) => match key_of(left, right) {
            Some(key) => {
                for item in left {
                    let name = item[key].to_string();
                    let peer = right.iter().find(|peer| peer[key] == item[key]);
                    walk(&child_path(name.trim_matches('"')), Some(item), peer, differences);
                }
                for item in right {
                    if !left.iter().any(|peer| peer[key] == item[key]) {
                        let name = item[key].to_string();
                        walk(&child_path(name.trim_matches('"')), None, Some(item), differences);
                    }
                }
            }
            None => {
                for index in 0..left.len().max(right.len()) {
                    let name = index.to_string();
                    walk(&child_path(&name), left.get(index), right.get(index), differences);
                }
            }
        },
        (left, right) if left == right => {}
        (left, right) => differences.push(Difference {
            path: path.to_owned(),
            kafka: abbreviated(left),
            other: abbreviated(right),
        }),
    }
}

/// Returns a field that uniquely identifies the entries of both lists, if there is one.
fn key_of(left: &[Value], right: &[Value]) -> Option<&'static str> {
    ["ApiKey", "Name", "ResourceName", "PartitionIndex", "Index"]
        .into_iter()
        .find(|key| is_unique_key(left, key) && is_unique_key(right, key))
}

fn is_unique_key(list: &[Value], key: &str) -> bool {
    if list.is_empty() || list.iter().any(|item| item[key].is_null()) {
        return false;
    }

    let values: BTreeSet<String> = list.iter().map(|item| item[key].to_string()).collect();
    values.len() == list.len()
}

fn abbreviated(value: Option<&Value>) -> String {
    let text = value.map_or_else(|| "absent".to_owned(), Value::to_string);
    if text.chars().count() > 160 {
        text.chars().take(160).chain("…".chars()).collect()
    } else {
        text
    }
}

/// An intentional difference: its location, both values and the reason.
#[derive(Clone, Debug)]
pub struct Allowed {
    case: String,
    path: String,
    kafka: String,
    other: String,
    /// The reason, which `docs/PROTOCOL.md` also states.
    pub reason: String,
}

impl Allowed {
    /// Returns whether the entry applies to this case.
    pub fn names_case(&self, case: &str) -> bool {
        matches(&self.case, case)
    }

    /// Returns whether the entry applies to every case of a group.
    pub fn covers_whole_group(&self) -> bool {
        self.case.strip_suffix("/*").is_some_and(|group| !group.contains(['*', '#']))
    }

    fn covers(&self, case: &str, difference: &Difference) -> bool {
        self.names_case(case)
            && matches(&self.path, &difference.path)
            && matches(&self.kafka, &difference.kafka)
            && matches(&self.other, &difference.other)
    }
}

impl std::fmt::Display for Allowed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { case, path, kafka, other, reason } = self;
        write!(f, "{case} | {path} | {kafka} > {other} | {reason}")
    }
}

/// Reads `allow.txt`: `case | path | Kafka's value > ours | reason`, all but the reason as patterns
/// with `*` for any text and `#` for digits.
pub fn allow_list(text: &str) -> Result<Vec<Allowed>> {
    let mut list = Vec::new();
    for line in text.lines() {
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }

        let parts: Vec<&str> = line.splitn(4, '|').map(str::trim).collect();
        let values = parts.get(2).and_then(|values| values.split_once(" > "));
        let (Some((kafka, other)), [case, path, _, reason]) = (values, parts.as_slice()) else {
            bail!("not `case | path | kafka > here | reason`: {line}");
        };
        let entry = Allowed {
            case: (*case).to_owned(),
            path: (*path).to_owned(),
            kafka: kafka.trim().to_owned(),
            other: other.trim().to_owned(),
            reason: (*reason).to_owned(),
        };

        let texts = [&entry.case, &entry.path, &entry.kafka, &entry.other, &entry.reason];
        ensure!(texts.iter().all(|text| !text.is_empty()), "something is empty: {line}");
        ensure!(entry.path != "*", "a path of anything: {line}");
        list.push(entry);
    }
    Ok(list)
}

/// Returns the index of the entry that covers this difference, if any.
pub fn allowed(list: &[Allowed], case: &str, difference: &Difference) -> Option<usize> {
    list.iter().position(|entry| entry.covers(case, difference))
}

/// Matches all of `text` against a pattern in which `*` is any text and `#` is one or more digits.
fn matches(pattern: &str, text: &str) -> bool {
    let Some(wildcard) = pattern.find(['*', '#']) else {
        return pattern == text;
    };
    let head = &pattern[..wildcard];
    let tail = &pattern[wildcard + 1..];
    let Some(rest) = text.strip_prefix(head) else {
        return false;
    };

    let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
    let lengths = if pattern[wildcard..].starts_with('#') { 1..=digits } else { 0..=rest.len() };
    lengths
        .filter(|length| rest.is_char_boundary(*length))
        .any(|length| matches(tail, &rest[length..]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn changed_field_and_a_missing_entry_are_each_one_difference() {
        let kafka = json!({ "Topics": [{ "Name": "a", "ErrorCode": 0 }, { "Name": "b" }] });
        let other = json!({ "Topics": [{ "Name": "a", "ErrorCode": 3 }] });
        let paths: Vec<String> =
            differences(&kafka, &other).into_iter().map(|difference| difference.path).collect();
        assert_eq!(paths, ["Topics.a.ErrorCode", "Topics.b"]);
    }

    #[test]
    fn patterns_match_as_a_whole() {
        assert!(matches("metadata/*", "metadata/all"));
        assert!(!matches("metadata", "metadata/all"));
        assert!(matches("Topics.*.Configs.*", "Topics.3.Configs.x.y"));
        assert!(matches("ApiKeys.#", "ApiKeys.36"));
        assert!(!matches("ApiKeys.#", "ApiKeys.36.MaxVersion"));
    }

    #[test]
    fn entry_covers_only_its_case_field_and_values() {
        let list = allow_list("a/v# | Topics.#.ErrorCode | -1 > 3 | why").expect("it is one");
        let is_allowed = |case: &str, path: &str, kafka: &str, other: &str| {
            allowed(&list, case, &Difference::new(path, kafka, other)).is_some()
        };

        assert!(is_allowed("a/v3", "Topics.0.ErrorCode", "-1", "3"));
        assert!(!is_allowed("a/v3", "Topics.0.ErrorCode", "-1", "4"));
        assert!(!is_allowed("a/v3", "Topics.0.ErrorCode", "0", "3"));
        assert!(!is_allowed("a/v3", "Topics.0.Partition", "-1", "3"));
        assert!(!is_allowed("a/x", "Topics.0.ErrorCode", "-1", "3"));

        for malformed in ["a | b", "a | b | c | d", "a | b | > 1 | d", "a | * | 0 > 1 | d"] {
            assert!(allow_list(malformed).is_err(), "{malformed}");
        }
    }
}

//! Cases for `controller_mutation_rate`, the quota on partition creation and deletion (KIP-599).
//!
//! Only the case's own client (`%T-c`) has the quota, and another client sends all other requests.
//! One large request puts the limited client into a debt that outlasts any run, so no result
//! depends on timing. A throttled connection is muted, so each of its requests uses a new
//! connection.
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use std::time::Duration;

use serde_json::{Value, json};

use super::quotas::{Entity, MATCH_NAME, STRICT, alter, component, describe, remove, set};
use crate::script::{Script, Step};

/// The values of a request's `validate_only`.
const VALIDATE: bool = true;
const APPLY: bool = false;

/// The partition count of the request that overdraws a bucket of 11 tokens.
const OVERDRAFT_PARTITIONS: i32 = 400;
const CLIENT: &str = "%T-c";
const ENTITY: Entity<'_> = &[("client-id", Some(CLIENT))];
const KEY: &str = "controller_mutation_rate";
/// A delay for Kafka's controller to apply a new quota, and for its broker to learn of a topic.
const PROPAGATION_DELAY: Duration = Duration::from_millis(250);

pub(super) fn cases(scripts: &mut Vec<Script>) {
    scripts.push(stored_values());
    for version in 2..=7 {
        scripts.push(creations(version));
    }
    for version in 1..=6 {
        scripts.push(deletions(version));
    }
    for version in 0..=3 {
        scripts.push(more_partitions(version));
    }
    scripts.push(invalid_and_throttled());
    scripts.push(within_rate());
    scripts.push(auto_creation());
    scripts.push(unaffected_requests());
    scripts.push(raised_rate());
}

/// Creates a script whose client is limited to `rate`.
fn with_quota(name: String, rate: f64) -> Script {
    let script = Script::new(name).records_throttling();
    alter(script, 1, ENTITY, &json!([set(KEY, rate)])).pause(PROPAGATION_DELAY)
}

/// Removes the quota, so that the case's topics can be deleted.
fn remove_quota(script: Script) -> Script {
    alter(script.step(Step::Reconnect), 1, ENTITY, &json!([remove(KEY)]))
}

/// Sends a request from the limited client on a fresh, unthrottled connection.
fn call_limited(script: Script, api: &str, version: i16, body: Value) -> Script {
    script
        .step(Step::Reconnect)
        .call(api, version, body)
        .with_client_id(CLIENT)
        .step(Step::Reconnect)
}

fn new_topics(topics: &[(&str, i32)], validate_only: bool) -> Value {
    let topic = |(name, partitions): &(&str, i32)| {
        json!({ "Name": name, "NumPartitions": partitions,
            "ReplicationFactor": 1 })
    };
    json!({ "Topics": topics.iter().map(topic).collect::<Vec<_>>(), "timeoutMs": 30_000,
        "validateOnly": validate_only })
}

/// Records which of these topics exist.
fn list_topics(script: Script, names: &[&str]) -> Script {
    let script = script.pause(PROPAGATION_DELAY);
    let topics: Vec<Value> = names.iter().map(|name| json!({ "Name": name })).collect();
    script.call("Metadata", 12, json!({ "Topics": topics, "AllowAutoTopicCreation": false }))
}

/// Puts the client into debt.
fn overdraw(script: Script) -> Script {
    call_limited(
        script,
        "CreateTopics",
        7,
        new_topics(&[("%T-many", OVERDRAFT_PARTITIONS)], VALIDATE),
    )
}

/// Covers which values and entities the mutation quota accepts.
fn stored_values() -> Script {
    let mut script = Script::new("mutations/stored");
    for value in [0.0, -1.0, 0.001, 1.5, 1e30] {
        script = alter(script, 1, ENTITY, &json!([set(KEY, value)]));
    }
    let client = component("client-id", MATCH_NAME, Some(CLIENT));
    script = describe(script, 1, std::slice::from_ref(&client), STRICT);

    for entity in [&[("user", None)][..], &[("user", Some("%T-u")), ("client-id", None)][..]] {
        script = alter(script, 1, entity, &json!([set(KEY, 2.0)]));
        script = alter(script, 1, entity, &json!([remove(KEY)]));
    }
    script = alter(script, 1, &[("ip", Some("203.0.113.7"))], &json!([set(KEY, 2.0)]));

    script = alter(script, 1, ENTITY, &json!([remove(KEY)]));
    describe(script, 1, &[client], STRICT)
}

fn creations(version: i16) -> Script {
    let api = "CreateTopics";
    let script = with_quota(format!("mutations/create-v{version}"), 1.0)
        .owns_topic("first")
        .owns_topic("second")
        .owns_topic("third")
        .owns_topic("fourth");

    // Validate-only requests count against the quota too.
    let script = call_limited(
        script,
        api,
        version,
        new_topics(&[("%T-none", OVERDRAFT_PARTITIONS)], VALIDATE),
    );
    let script =
        call_limited(script, api, version, new_topics(&[("%T-first", 1), ("%T-second", 2)], APPLY));
    let script = call_limited(script, api, version, new_topics(&[("%T-third", 1)], VALIDATE));

    let script = remove_quota(script).pause(PROPAGATION_DELAY);
    let script = call_limited(script, api, version, new_topics(&[("%T-fourth", 1)], APPLY));
    list_topics(script, &["%T-first", "%T-second", "%T-third", "%T-fourth"])
}

fn deletions(version: i16) -> Script {
    let api = "DeleteTopics";
    let body = |name: &str| match version {
        6 => json!({ "Topics": [{ "Name": name, "TopicId": "00000000000000000000000000000000" }],
            "TimeoutMs": 30_000 }),
        _ => json!({ "TopicNames": [name], "TimeoutMs": 30_000 }),
    };

    let script = Script::new(format!("mutations/delete-v{version}"))
        .records_throttling()
        .topic("large", 40, &[])
        .topic("small", 1, &[]);
    let script = alter(script, 1, ENTITY, &json!([set(KEY, 0.2)])).pause(PROPAGATION_DELAY);

    // Deleting 40 partitions puts the client into debt.
    let script = call_limited(script, api, version, body("%T-large"));
    let script = if version == 6 {
        let by_id =
            json!({ "Topics": [{ "Name": null, "TopicId": "$small" }], "TimeoutMs": 30_000 });
        call_limited(script, api, version, by_id)
    } else {
        script
    };
    let script = call_limited(script, api, version, body("%T-small"));
    let script = call_limited(script, api, version, body("%T-none"));

    let script = remove_quota(script);
    list_topics(script, &["%T-large", "%T-small"])
}

fn more_partitions(version: i16) -> Script {
    let api = "CreatePartitions";
    let body = |topics: &[(&str, i32)], validate_only: bool| {
        let topic = |(name, count): &(&str, i32)| {
            json!({ "Name": name, "Count": count,
                "Assignments": null })
        };
        json!({ "Topics": topics.iter().map(topic).collect::<Vec<_>>(), "TimeoutMs": 30_000,
            "ValidateOnly": validate_only })
    };

    let script = Script::new(format!("mutations/partitions-v{version}"))
        .records_throttling()
        .topic("a", 1, &[])
        .topic("b", 1, &[]);
    let script = alter(script, 1, ENTITY, &json!([set(KEY, 0.2)])).pause(PROPAGATION_DELAY);

    // Validating 40 new partitions puts the client into debt.
    let script = call_limited(script, api, version, body(&[("%T-a", 41)], VALIDATE));
    let script = call_limited(script, api, version, body(&[("%T-a", 2), ("%T-b", 3)], APPLY));
    let script = call_limited(script, api, version, body(&[("%T-a", 0)], APPLY));
    let script = call_limited(script, api, version, body(&[("%T-none", 2)], APPLY));

    let script = remove_quota(script);
    // Growing to three partitions succeeds from two, but not from three.
    script.call("CreatePartitions", 3, body(&[("%T-a", 3)], VALIDATE)).call(
        "CreatePartitions",
        3,
        body(&[("%T-b", 3)], VALIDATE),
    )
}

/// Covers requests from a client in debt that are also invalid for another reason.
fn invalid_and_throttled() -> Script {
    let api = "CreateTopics";
    let mut script =
        overdraw(with_quota("mutations/refused-besides".to_owned(), 1.0).topic("a", 1, &[]));

    let invalid_requests = [
        new_topics(&[("%T-a", 1)], APPLY),
        new_topics(&[("bad name", 1)], APPLY),
        new_topics(&[("%T-x", 0)], APPLY),
        new_topics(&[("%T-x", 1), ("%T-x", 1)], APPLY),
        json!({ "Topics": [{ "Name": "%T-x", "NumPartitions": 1, "ReplicationFactor": 3 }],
            "timeoutMs": 30_000, "validateOnly": false }),
        json!({ "Topics": [{ "Name": "%T-x", "NumPartitions": 1, "ReplicationFactor": 1,
            "Configs": [{ "Name": "no.such", "Value": "1" }] }],
            "timeoutMs": 30_000, "validateOnly": false }),
        json!({ "Topics": [], "timeoutMs": 30_000, "validateOnly": false }),
    ];
    for body in invalid_requests {
        script = call_limited(script, api, 7, body);
    }

    remove_quota(script)
}

/// Requests within the rate are not throttled, but those after the overdrawing one are.
fn within_rate() -> Script {
    let api = "CreateTopics";
    let script = with_quota("mutations/within".to_owned(), 1.0).owns_topic("a").owns_topic("b");
    let script = call_limited(script, api, 7, new_topics(&[("%T-a", 3)], APPLY));

    let topics = [("%T-b", 100), ("%T-x", 1), ("%T-y", 1)];
    let script = remove_quota(call_limited(script, api, 7, new_topics(&topics, APPLY)));
    list_topics(script, &["%T-a", "%T-x", "%T-y"])
}

/// Covers topics that a Metadata request creates automatically.
fn auto_creation() -> Script {
    let body = json!({ "Topics": [{ "Name": "%T-auto" }], "AllowAutoTopicCreation": true });
    let script = overdraw(with_quota("mutations/by-asking".to_owned(), 1.0)).owns_topic("auto");
    let script = call_limited(script, "Metadata", 12, body);
    remove_quota(list_topics(script, &["%T-auto"]))
}

/// Other clients, and requests that change no topics, are not affected.
fn unaffected_requests() -> Script {
    let api = "CreateTopics";
    let script =
        overdraw(with_quota("mutations/others".to_owned(), 1.0)).owns_topic("a").owns_topic("b");

    let script = script.call(api, 7, new_topics(&[("%T-a", 1)], APPLY));
    let script = call_limited(
        script,
        "IncrementalAlterConfigs",
        1,
        json!({ "Resources": [{ "ResourceType": 2, "ResourceName": "%T-none", "Configs": [] }],
            "ValidateOnly": true }),
    );
    let filter =
        json!({ "Components": [component("client-id", MATCH_NAME, Some(CLIENT))], "Strict": true });
    let script = call_limited(script, "DescribeClientQuotas", 1, filter);
    let script = script.call(api, 7, new_topics(&[("%T-b", 1)], APPLY)).with_client_id("%T-d");

    remove_quota(script)
}

/// A higher rate pays the debt off sooner.
fn raised_rate() -> Script {
    let api = "CreateTopics";
    let script =
        overdraw(with_quota("mutations/lifted".to_owned(), 1.0)).owns_topic("a").owns_topic("b");
    let script = call_limited(script, api, 7, new_topics(&[("%T-a", 1)], APPLY));

    let script = alter(script, 1, ENTITY, &json!([set(KEY, 100_000.0)])).pause(PROPAGATION_DELAY);
    remove_quota(call_limited(script, api, 7, new_topics(&[("%T-b", 1)], APPLY)))
}

//! Cases for AlterClientQuotas and DescribeClientQuotas. Each removes the quotas that it set.
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use serde_json::{Value, json};

use crate::script::Script;

/// A strict filter matches only the entities that have no other components than its own.
pub(super) const STRICT: bool = true;
const NOT_STRICT: bool = false;

/// The match types of a filter component.
pub(super) const MATCH_NAME: i8 = 0;
pub(super) const MATCH_DEFAULT: i8 = 1;
pub(super) const MATCH_ANY: i8 = 2;

pub(super) fn cases(scripts: &mut Vec<Script>) {
    for version in 0..=1 {
        scripts.push(lifecycle(version));
        scripts.push(refusals(version));
        scripts.push(filters(version));
    }
    scripts.push(values());
    scripts.push(addresses());
    scripts.push(validate_only());
    scripts.push(repeats());
}

/// The components of a quota entity as type and name. `None` is the default entity.
pub(super) type Entity<'a> = &'a [(&'a str, Option<&'a str>)];

fn entity(parts: Entity<'_>) -> Value {
    parts.iter().map(|(kind, name)| json!({ "EntityType": kind, "EntityName": name })).collect()
}

fn entry(parts: Entity<'_>, ops: &Value) -> Value {
    json!({ "Entity": entity(parts), "Ops": ops })
}

pub(super) fn set(key: &str, value: f64) -> Value {
    json!({ "Key": key, "Value": value, "Remove": false })
}

pub(super) fn remove(key: &str) -> Value {
    json!({ "Key": key, "Value": 0.0, "Remove": true })
}

pub(super) fn alter(script: Script, version: i16, parts: Entity<'_>, ops: &Value) -> Script {
    let body = json!({ "Entries": [entry(parts, ops)], "ValidateOnly": false });
    script.call("AlterClientQuotas", version, body)
}

/// Builds one component of a filter.
pub(super) fn component(kind: &str, match_type: i8, name: Option<&str>) -> Value {
    json!({ "EntityType": kind, "MatchType": match_type, "Match": name })
}

pub(super) fn describe(script: Script, version: i16, components: &[Value], strict: bool) -> Script {
    let body = json!({ "Components": components, "Strict": strict });
    script.call("DescribeClientQuotas", version, body)
}

const USER: (&str, Option<&str>) = ("user", Some("%T-u"));
const CLIENT: (&str, Option<&str>) = ("client-id", Some("%T-c"));

fn lifecycle(version: i16) -> Script {
    let user = component("user", MATCH_NAME, Some("%T-u"));
    let client = component("client-id", MATCH_NAME, Some("%T-c"));
    let both = [user.clone(), client.clone()];

    let script = Script::new(format!("quotas/life-v{version}"));
    let script = describe(script, version, std::slice::from_ref(&user), NOT_STRICT);

    let ops = json!([set("producer_byte_rate", 1024.0), set("request_percentage", 12.5)]);
    let script = alter(script, version, &[USER], &ops);
    let script = alter(script, version, &[USER, CLIENT], &json!([set("consumer_byte_rate", 5.0)]));
    let script = alter(script, version, &[CLIENT, USER], &json!([set("producer_byte_rate", 7.0)]));
    let script = alter(
        script,
        version,
        &[("client-id", Some("%T-c"))],
        &json!([set("controller_mutation_rate", 0.5)]),
    );

    let script = describe(script, version, std::slice::from_ref(&user), NOT_STRICT);
    let script = describe(script, version, std::slice::from_ref(&user), STRICT);
    let script = describe(script, version, &both, STRICT);
    let script = describe(script, version, &[client], STRICT);

    // This changes one value, removes another, and removes one that is not set.
    let ops = json!([
        set("producer_byte_rate", 2048.0),
        remove("request_percentage"),
        remove("consumer_byte_rate")
    ]);
    let script = alter(script, version, &[USER], &ops);
    let script = describe(script, version, std::slice::from_ref(&user), STRICT);

    let script = alter(script, version, &[USER], &json!([remove("producer_byte_rate")]));
    let script = alter(
        script,
        version,
        &[USER, CLIENT],
        &json!([remove("producer_byte_rate"), remove("consumer_byte_rate")]),
    );
    let script = alter(script, version, &[CLIENT], &json!([remove("controller_mutation_rate")]));
    describe(script, version, &[user], NOT_STRICT)
}

fn refusals(version: i16) -> Script {
    let rate = json!([set("producer_byte_rate", 1024.0)]);
    let mut script = Script::new(format!("quotas/refusals-v{version}"));
    let invalid: [Entity<'_>; 7] = [
        &[],
        &[("user", Some(""))],
        &[("group", Some("%T-g"))],
        &[("", Some("%T-g"))],
        &[USER, ("ip", Some("127.0.0.1"))],
        &[("ip", Some("not an address"))],
        &[("ip", Some(""))],
    ];
    for parts in invalid {
        script = alter(script, version, parts, &rate);
    }

    let script = alter(script, version, &[USER], &json!([set("no_such_rate", 1.0)]));
    let script = alter(script, version, &[USER], &json!([remove("no_such_rate")]));
    let script = alter(script, version, &[USER], &json!([set("connection_creation_rate", 1.0)]));
    let script = alter(script, version, &[USER], &json!([]));

    let body = json!({ "Entries": [], "ValidateOnly": false });
    script.call("AlterClientQuotas", version, body)
}

/// Covers quota values that are zero, negative, fractional or huge.
fn values() -> Script {
    let mut script = Script::new("quotas/values");
    for (key, value) in [
        ("producer_byte_rate", 0.0),
        ("producer_byte_rate", -1.0),
        ("producer_byte_rate", 1.5),
        ("producer_byte_rate", 1.000_000_1),
        ("producer_byte_rate", 1e30),
        ("producer_byte_rate", 9e18),
        ("request_percentage", 0.0),
        ("request_percentage", 0.001),
        ("request_percentage", 1e9),
        ("controller_mutation_rate", -0.1),
    ] {
        script = alter(script, 1, &[USER], &json!([set(key, value)]));
    }

    // One invalid value prevents the valid ones from being stored.
    let mixed = json!([set("consumer_byte_rate", 5.0), set("producer_byte_rate", -5.0)]);
    script = alter(script, 1, &[USER, CLIENT], &mixed);
    script = describe(script, 1, &[component("user", MATCH_NAME, Some("%T-u"))], NOT_STRICT);

    let ops: Value = ["producer_byte_rate", "request_percentage", "consumer_byte_rate"]
        .iter()
        .map(|key| remove(key))
        .collect();
    alter(script, 1, &[USER], &ops).setup(
        "AlterClientQuotas",
        1,
        json!({ "Entries": [entry(&[USER, CLIENT], &ops)], "ValidateOnly": false }),
    )
}

fn addresses() -> Script {
    let ip = ("ip", Some("203.0.113.9"));
    let mut script = Script::new("quotas/addresses");
    for (key, value) in [
        ("connection_creation_rate", 10.0),
        ("connection_creation_rate", 1.5),
        ("connection_creation_rate", 3e9),
        ("connection_creation_rate", 0.0),
        ("producer_byte_rate", 10.0),
    ] {
        script = alter(script, 1, &[ip], &json!([set(key, value)]));
    }

    let rate = json!([set("connection_creation_rate", 100_000.0)]);
    script = alter(script, 1, &[("ip", None)], &rate);
    script = describe(script, 1, &[component("ip", MATCH_NAME, ip.1)], STRICT);
    script = describe(script, 1, &[component("ip", MATCH_DEFAULT, None)], STRICT);
    script = describe(script, 1, &[component("ip", MATCH_ANY, None)], NOT_STRICT);

    let removal = json!([remove("connection_creation_rate")]);
    script = alter(script, 1, &[ip], &removal);
    script = alter(script, 1, &[("ip", None)], &removal);
    describe(script, 1, &[component("ip", MATCH_ANY, None)], NOT_STRICT)
}

fn filters(version: i16) -> Script {
    let rate = json!([set("producer_byte_rate", 1e9)]);
    let removal = json!([remove("producer_byte_rate")]);
    let entities: [Entity<'_>; 4] =
        [&[USER], &[USER, ("client-id", None)], &[("user", None), CLIENT], &[CLIENT]];
    let mut script = Script::new(format!("quotas/filters-v{version}"));
    for parts in entities {
        script = alter(script, version, parts, &rate);
    }

    let user = |match_type, name| component("user", match_type, name);
    let client = |match_type, name| component("client-id", match_type, name);
    let user_name = Some("%T-u");
    for components in [
        vec![user(MATCH_NAME, user_name), client(MATCH_DEFAULT, None)],
        vec![user(MATCH_DEFAULT, None), client(MATCH_NAME, Some("%T-c"))],
        vec![user(MATCH_NAME, user_name), client(MATCH_ANY, None)],
        vec![user(MATCH_DEFAULT, None), client(MATCH_ANY, None)],
        vec![user(MATCH_NAME, Some("%T-none"))],
    ] {
        script = describe(script, version, &components, NOT_STRICT);
        script = describe(script, version, &components, STRICT);
    }

    // These filters are invalid.
    for components in [
        vec![user(MATCH_NAME, None)],
        vec![user(MATCH_DEFAULT, user_name)],
        vec![user(MATCH_ANY, user_name)],
        vec![user(3, None)],
        vec![user(-1, None)],
        vec![user(MATCH_NAME, user_name), user(MATCH_NAME, user_name)],
        vec![component("", MATCH_NAME, user_name)],
        vec![component("group", MATCH_NAME, user_name)],
        vec![user(MATCH_NAME, user_name), component("ip", MATCH_ANY, None)],
    ] {
        script = describe(script, version, &components, NOT_STRICT);
    }

    for parts in entities {
        script = alter(script, version, parts, &removal);
    }
    script
}

fn validate_only() -> Script {
    let rate = json!([set("producer_byte_rate", 1024.0)]);
    let invalid = json!([set("producer_byte_rate", -1.0)]);
    let script = Script::new("quotas/validated");
    let body = json!({
        "Entries": [entry(&[USER], &rate), entry(&[CLIENT], &invalid)],
        "ValidateOnly": true,
    });

    let script = script.call("AlterClientQuotas", 1, body);
    describe(script, 1, &[component("user", MATCH_NAME, Some("%T-u"))], NOT_STRICT)
}

/// Covers requests that repeat a key, an entity or an entity type.
fn repeats() -> Script {
    let rate = json!([set("producer_byte_rate", 1024.0)]);
    let other = json!([set("consumer_byte_rate", 1024.0)]);
    let twice = json!([set("producer_byte_rate", 1.0), set("producer_byte_rate", 2.0)]);

    let script = Script::new("quotas/repeats");
    let script = alter(script, 1, &[USER], &twice);
    let script = describe(script, 1, &[component("user", MATCH_NAME, Some("%T-u"))], NOT_STRICT);

    let body = json!({
        "Entries": [entry(&[CLIENT], &rate), entry(&[CLIENT], &other)],
        "ValidateOnly": false,
    });
    let script = script.call("AlterClientQuotas", 1, body);
    let script =
        describe(script, 1, &[component("client-id", MATCH_NAME, Some("%T-c"))], NOT_STRICT);

    let removal = json!([remove("producer_byte_rate"), remove("consumer_byte_rate")]);
    let script = script.setup(
        "AlterClientQuotas",
        1,
        json!({ "Entries": [entry(&[USER], &removal), entry(&[CLIENT], &removal)],
            "ValidateOnly": false }),
    );

    let script = alter(script, 1, &[USER, ("user", Some("%T-v"))], &rate);
    // If an entity type is repeated, the last name applies.
    let script = describe(script, 1, &[component("user", MATCH_NAME, Some("%T-v"))], NOT_STRICT);
    alter(script, 1, &[("user", Some("%T-v"))], &removal)
}

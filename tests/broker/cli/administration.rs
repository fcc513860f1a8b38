//! Quotas, deny ACLs, feature levels, settings and the deletion of records, on one node.

use serde_json::json;

use super::broker::{CliBroker, column};

#[test]
fn quotas_features_and_settings_are_changed_and_listed() {
    let broker = CliBroker::start();
    broker.query("quota set --user User:alice --default-client-id producer_byte_rate=2MiB request_percentage=1.5");
    broker.query("quota set --default-ip connection_creation_rate=1000");
    assert_eq!(column(&broker.query("quota list --user alice"), "value"), json!([2_097_152, 1.5]));
    broker.fails("quota delete --user alice", 1, "no such quota");
    broker.query("quota delete --user alice --default-client-id");
    assert_eq!(column(&broker.query("quota list"), "ip"), json!(["<default>"]));

    broker.query("feature set share.version=0 --downgrade --execute");
    // The reported level is the one before the change.
    assert_eq!(broker.query("feature set share.version=1 --execute")[0]["level"], 0);
    assert_eq!(broker.query("feature set share.version=1")[0]["level"], 1);

    for (target, key, value) in [
        ("--group g", "share.auto.offset.reset", "earliest"),
        ("--loggers 1", "millrace.requests", "ERROR"),
        ("--client-metrics m", "interval.ms", "1000"),
    ] {
        broker.query(&format!("config set {target} {key}={value}"));
        assert_eq!(broker.query(&format!("config describe {target} {key}"))[0]["value"], value);
    }
}

#[test]
fn denying_one_role_leaves_the_other() {
    let broker = CliBroker::with_authorizer();
    broker.query("acl allow ANONYMOUS --admin");
    broker.ok(&["produce", "logs"], b"1\n");

    assert_eq!(broker.query("acl deny ANONYMOUS --consume log*")["entries"], 1);
    broker.query("acl deny * --operation delete --topic logs");
    broker.fails("consume logs", 1, "TOPIC_AUTHORIZATION_FAILED");
    broker.fails("topic trim logs --before end --execute", 1, "TOPIC_AUTHORIZATION_FAILED");
    broker.ok(&["produce", "logs"], b"2\n");

    broker.fails("acl remove ANONYMOUS --consume log*", 1, "no ACL entry of ANONYMOUS matches");
    assert_eq!(broker.query("acl remove ANONYMOUS --deny --all")["removed"], 1);
    assert_eq!(broker.ok(&["consume", "logs"], b""), "1\n2\n");

    broker.query("acl deny ANONYMOUS --group g");
    broker.fails("consume logs -g g", 1, "GROUP_AUTHORIZATION_FAILED");
}

#[test]
fn trim_deletes_exactly_the_records_before_a_position() {
    let broker = CliBroker::start();
    broker.ok(&["produce", "t"], b"0\n1\n2\n3\n");

    // The trims accumulate. A negative position counts back from the end.
    for (before, remaining) in
        [("2000-01-01", "0123"), ("1", "123"), ("0", "123"), ("-2", "23"), ("end", "")]
    {
        broker.query(&format!("topic trim t --before {before} --execute"));
        assert_eq!(broker.ok(&["consume", "t", "--format", "{value}"], b""), remaining, "{before}");
    }
    assert_eq!(broker.query("partition offsets t --at beginning")[0]["offset"], 4);

    broker.query("topic create c -c cleanup.policy=compact");
    broker.fails("topic trim c --before end --execute", 1, "cleanup.policy");
}

#[test]
fn a_partition_moves_to_another_log_directory() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [first, second] = dirs.each_ref().map(|dir| dir.path().display());
    let broker =
        CliBroker::start_with(&["--shards=1", &format!("--set=log.dirs={first},{second}")]);
    broker.ok(&["produce", "t"], b"kept\n");

    for dir in [first, second] {
        broker.query(&format!("partition move t --broker 1 --log-dir {dir} --execute"));
        let rows = broker.query("cluster log-dirs");
        let holder = rows.as_array().unwrap().iter().find(|row| row["replicas"] == 1).unwrap();
        assert_eq!(holder["log_dir"], dir.to_string());
    }

    assert_eq!(broker.ok(&["consume", "t"], b""), "kept\n");
}

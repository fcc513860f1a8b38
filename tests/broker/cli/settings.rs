//! The names, units and secrets of settings, and `--check-config`.

use std::net::TcpListener;

use serde_json::json;

use super::broker::{CliBroker, column, run, text};
use crate::support::{ANY_PORT, file_names};

#[test]
fn units_are_stored_as_plain_numbers() {
    let broker = CliBroker::start_with(&["--shards=1", "--set=log.retention.hours=2w"]);
    let values = |words: &str| column(&broker.query(&format!("config describe {words}")), "value");

    broker.query("topic create t -c retention.ms=7d");
    broker.query("topic alter t --set retention.bytes=10GB");
    broker.query("config set --topic t segment.bytes=1.5MiB");
    broker.query("config set --group g share.auto.offset.reset=by_duration:1h");
    broker.fails("config set --topic t retention.ms=1GB", 1, "a duration such as");

    assert_eq!(
        values("--topic t retention.bytes retention.ms segment.bytes"),
        json!(["10000000000", "604800000", "1572864"])
    );
    assert_eq!(values("--group g share.auto.offset.reset"), json!(["by_duration:PT3600S"]));
    assert_eq!(values("--broker 1 log.retention.hours"), json!(["336"]));
}

#[test]
fn mistakes_cause_warnings() {
    let broker = CliBroker::start();
    broker.ok(&["produce", "t"], b"1\n");
    broker.query("group reset g --topic t --by-duration 1h --execute");

    for (line, status, warning) in [
        ("config set --broker all millrace.durabilty=group-commit", 0, "mean millrace.durability?"),
        ("config set --broker all retention.ms=-1", 0, "mean log.retention.ms?"),
        ("config set --broker 1 listener.name.a.max.conections=9", 0, "a.max.connections?"),
        ("config set --broker 1 num.io.threads=9", 0, "has no effect"),
        ("config delete --topic t retension.ms", 0, "mean retention.ms?"),
        ("config describe --topic t retension.ms", 1, "mean retention.ms?"),
        ("topic alter t --unset log.retention.ms", 0, "mean retention.ms?"),
        ("topic alter t --config retention.ms=1d", 0, "deletes any records"),
        ("config delete --topic t retention.ms", 0, "the default retention.ms deletes"),
        ("config set --broker 1 millrace.balancer.mode=on", 1, "for all brokers"),
        ("topic delete nope", 1, "--if-exists"),
        ("topic create u -c cleanup.polcy=compact", 1, "mean cleanup.policy?"),
        ("topic alter __consumer_offsets -p 51", 0, "loses the committed offsets"),
        ("topic delete __consumer_offsets", 0, "loses the committed offsets"),
    ] {
        broker.fails(line, status, warning);
    }

    let valid =
        broker.run(&["config", "set", "--broker=1", "listener.name.a.max.connections=9"], b"");
    assert_eq!(text(&valid.stderr), "");
    assert_eq!(text(&valid.stdout), "broker 1: listener.name.a.max.connections=9\n");
}

#[test]
fn secrets_are_not_echoed() {
    let broker = CliBroker::start();
    let login = "listener.name.a.plain.sasl.jaas.config=\
                 org.apache.kafka.common.security.plain.PlainLoginModule required user_a=\"hunter2\";";

    for (action, argument) in [
        ("set", login),
        ("set", "listener.name.a.ssl.key.password=hunter2"),
        ("set", "listener.name.a.ssl.key.pasword=hunter2"),
        ("set", "ssl.key.password:hunter2"),
        ("delete", "plugin.password=hunter2"),
    ] {
        for format in [&[][..], &["--json"]] {
            let output =
                broker.run(&[&["config", action, "--broker=1", argument], format].concat(), b"");
            let printed = [text(&output.stdout), text(&output.stderr)].concat();
            assert!(printed.contains("(hidden)") && !printed.contains("hunter2"), "{printed}");
        }
    }
}

#[test]
fn checking_a_configuration_needs_no_port_and_creates_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind(ANY_PORT).unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let root = directory.path().display();
    let file = format!("{root}/server.properties");
    let tls = format!(
        "listeners=SSL://{address}\ninter.broker.listener.name=SSL\nssl.keystore.password=x"
    );

    let taken_admin = TcpListener::bind(ANY_PORT).unwrap();
    let admin = taken_admin.local_addr().unwrap().to_string();

    for (lines, status, part) in [
        (format!("millrace.join={address}\nmillrace.tier.url=file://{root}/tier"), 0, "is valid"),
        ("num.partitons=3".to_owned(), 78, "did you mean num.partitions?"),
        ("confluent.balancer.enable=true".to_owned(), 0, "line 3 of the file: unknown"),
        ("replica.lag.time.max.ms=10000".to_owned(), 0, "turns off the early removal"),
        ("num.partitions=many".to_owned(), 78, "line 3"),
        (format!("listeners=PLAINTEXT://{admin}"), 78, "address of listener PLAINTEXT"),
        ("millrace.tier.url=bucket".to_owned(), 78, "millrace.tier.url"),
        (format!("log.dirs={root}/a,{root}/a/"), 78, "the same directory"),
        (format!("{tls}\nssl.keystore.location={root}/missing.p12"), 78, "missing.p12"),
    ] {
        let content = format!("listeners=PLAINTEXT://{address}\nlog.dirs={root}/data\n{lines}");
        std::fs::write(&file, content).unwrap();

        let output = run(&["--check-config", "--config", &file, "--admin", &admin], b"");

        let printed = [text(&output.stdout), text(&output.stderr)].concat();
        assert!(
            output.status.code() == Some(status) && printed.contains(part),
            "{lines}: {printed}"
        );
    }

    assert_eq!(file_names(directory.path()), ["server.properties"]);
    taken.set_nonblocking(true).unwrap();
    assert!(taken.accept().is_err(), "the check has called the cluster");
}

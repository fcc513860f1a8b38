//! `millrace doctor` and `millrace bundle` on healthy and broken clusters.

use std::net::TcpListener;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use millrace_engine::{ProducerId, ProducerStamp};
use millrace_net::messages::produce::PartitionProduceData;

use super::broker::{CliBroker, run, spawn, text};
use crate::support::{
    ANY_PORT, PRODUCE_VERSION, batch, produce_request, wait_until, with_settings,
};

/// Waits until `millrace doctor` reports all of these checks as failed.
fn await_findings(broker: &CliBroker, checks: &[&str]) {
    wait_until(&format!("{checks:?}"), || {
        let findings = broker.findings("--timeout 1");
        checks.iter().all(|check| findings.iter().any(|finding| finding == check))
    });
}

#[test]
fn doctor_follows_a_cluster_that_loses_its_nodes() {
    let [mut first, mut second, mut third] = CliBroker::cluster(&[]);
    first.query("topic create t -p 3");
    first.query("doctor --wait 60");
    assert_eq!(first.findings(""), [""; 0]);
    assert_eq!(first.query("doctor --wait 60")["survives_node_loss"], true);

    third.end("KILL");
    await_findings(&first, &["broker-down", "under-replicated"]);
    // Status 5 means that a problem was found, and 3 that no broker is reachable.
    first.fails("doctor", 5, "broker-down");
    assert!(text(&first.run(&["doctor"], b"").stdout).contains("NOT CHECKED node 3"));
    wait_until("the page has the same problems", || {
        ["broker-down", "under-replicated"]
            .iter()
            .all(|check| first.rows(&format!("partitions?problem={check}"))[2]["topic"] == "t")
    });
    wait_until("only the dead node is missing", || {
        first.admin_get("/cluster/settings").1.contains(r#""missing_nodes":[3]"#)
    });

    second.end("KILL");
    await_findings(&first, &["no-controller"]);

    first.end("KILL");
    first.fails("doctor", 3, "could not be checked");

    // The wait outlasts refused connections (<https://github.com/redpanda-data/helm-charts/pull/1262>).
    let waiting = spawn(&["doctor", "--wait=60", "--timeout=2", "-b", &first.listen]);
    first.start_again();
    await_findings(&first, &["not-serving"]);
    second.start_again();
    third.start_again();
    let output = waiting.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stdout));
}

#[test]
fn doctor_warns_of_settings_that_give_new_topics_one_copy() {
    let settings = ["--set=default.replication.factor=1", "--set=min.insync.replicas=1"];
    let [first, _second, _third] = CliBroker::cluster(&settings);
    first.query("topic create t --replication-factor 3");

    first.query("doctor --wait 60");
    assert_eq!(first.findings(""), ["default-single-replica", "default-min-isr"]);

    first.query("config set --broker all min.insync.replicas=2");
    wait_until("the advice has helped", || {
        !first.findings("").contains(&"default-min-isr".to_owned())
    });
}

#[test]
fn commands_that_cannot_reach_the_replication_factor_change_nothing() {
    let [first, _second, mut third] = CliBroker::cluster(&[]);
    first.query("topic create t --replication-factor 3");
    first.fails("cluster balance --replicas 4 --execute", 1, "cannot get 4 replicas");

    third.end("KILL");
    await_findings(&first, &["broker-down"]);
    first.fails("cluster drain 3 --execute", 1, "start a new node first");
    assert_eq!(first.query("topic describe t")[0]["replication_factor"], 3);

    let plan = first.query("cluster drain 3 --allow-fewer-replicas");
    assert_eq!(plan[0]["new replicas"].as_array().unwrap().len(), 2);
}

#[test]
fn doctor_says_what_each_rack_would_stop_and_names_a_node_without_one() {
    let first = CliBroker::start_with(&["--shards=1", "--set=broker.rack=a"]);
    let join = ["--shards=1", "--join", &first.listen];
    let second = CliBroker::start_with(&with_settings(&join, &["broker.rack=b"]));
    second.wait_ready();
    await_findings(&first, &["rack-loss"]);

    let printed = first.ok(&["doctor"], b"");
    assert!(printed.contains("rack a with brokers [1] would stop the controller"), "{printed}");
    assert!(printed.contains("rack b with brokers [2] would stop nothing"), "{printed}");

    first.query("topic create t -p 2 --replication-factor 1");
    assert_eq!(first.query("doctor --wait 60")["racks"][1]["partitions_offline"], 1);
    wait_until("the page has the same problem", || {
        first.rows("partitions?problem=rack-loss")[1]["topic"] == "t"
    });

    let _third = CliBroker::start_with(&join);
    await_findings(&first, &["missing-rack"]);
}

#[test]
fn doctor_finds_a_wrong_advertised_address() {
    let other = CliBroker::start_with(&[
        "--shards=2",
        "--set=millrace.shard.listeners=PLAINTEXT://127.0.0.1:0",
    ]);
    other.query("topic create t -p 2");
    assert_eq!(other.findings(&format!("--admin {}", other.admin)), [""; 0]);

    // One broker advertises another cluster's address, and one an address that never responds.
    let silent = TcpListener::bind(ANY_PORT).unwrap();
    for address in [&other.listen, &silent.local_addr().unwrap().to_string()] {
        await_findings(
            &CliBroker::start_with(&["--shards=1", "--advertise", address]),
            &["advertised-address"],
        );
    }
}

/// Every secret contains the word PLANTED, so one search of the bundle finds any leak.
#[test]
fn a_bundle_has_no_planted_secret() {
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path().to_str().unwrap();
    assert!(
        run(&["certs", "make", dir, "--days=7", "--password=PLANTED-store"], b"").status.success()
    );

    let settings = [
        "listener.security.protocol.map=PLAINTEXT:SASL_SSL",
        "sasl.enabled.mechanisms=PLAIN",
        "listener.name.plaintext.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule \
         required user_a=\"PLANTED-login\" user_b=\"PLANTED-other\";",
        &format!("ssl.keystore.location={dir}/broker.p12"),
        "ssl.keystore.type=PKCS12",
        "ssl.keystore.password=PLANTED-store",
        "millrace.admin.password=PLANTED-admin",
        "delegation.token.secret.key=PLANTED-token",
        "millrace.tier.s3.access.key.id=PLANTED-id",
        "millrace.tier.s3.secret.access.key=PLANTED-s3",
        "sasl.oauthbearer.token.endpoint.url=https://a:PLANTED/@url@idp.invalid/t?k=PLANTED-query",
    ];
    let broker = CliBroker::start_with(&with_settings(&[], &settings));

    let client = format!(
        "security.protocol=SASL_SSL\nsasl.mechanism=PLAIN\nsasl.username=a\nsasl.password=PLANTED-login\n\
         ssl.truststore.location={dir}/ca.pem"
    );
    let key = std::fs::read_to_string(format!("{dir}/broker.pem")).unwrap();
    let log = format!(
        "{}\n{}\n{}{key}\nrejected PLANTED-login and PLANTED-admin\nKAFKA_SSL_KEY_PASSWORD=two words PLANTED\n\
         {{\"secret\": \"PLANTED\"}}\nAuthorization: Basic PLANTED\nsasl.jaas.config=x \\\r\n PLANTED\nthe last line\n",
        broker.log(),
        settings.join("\n"),
        text(&run(&["--data-dir", dir, "--set=ssl.key.pw=PLANTED"], b"").stderr),
    );
    for (name, content) in
        [("client", &*client), ("log", &log), ("admin", "PLANTED-admin\r\n"), ("wide", "p\0w\0")]
    {
        std::fs::write(directory.path().join(name), content).unwrap();
    }

    let login = format!("--command-config={dir}/client");
    broker.ok(&["produce", "orders", &login], b"PLANTED-record\n");
    broker.query(&format!("group reset billing --topic orders --to-earliest --execute {login}"));
    broker.fails(&format!("doctor --strict {login}"), 5, "certificate-expiring");
    broker.query(&format!("config set --broker 1 plugin.unknown=PLANTED {login}"));

    let shown = |list: &str| {
        let request = format!(
            "GET /cluster/{list}?limit=1000 HTTP/1.1\r\nAuthorization: Bearer PLANTED-admin\r\n\r\n"
        );
        broker.admin_exchange(request.as_bytes())
    };
    wait_until("the page has the setting", || shown("settings").contains("plugin.unknown"));
    let page = shown("settings") + &shown("events");
    assert!(page.contains("idp.invalid") && !page.contains("PLANTED"), "{page}");

    let archive = format!("{dir}/bundle.tar.gz");
    let line = format!(
        "bundle {login} -o {archive} --log {dir}/log --admin {} --admin-password-file {dir}/admin --timeout 60",
        broker.admin
    );
    broker.fails(&format!("{line} --log {dir}/wide"), 2, "UTF-16");
    assert_eq!(broker.query(&line)["missing"], serde_json::json!({}));
    broker.fails(&line, 2, "already exists");
    assert_eq!(std::fs::metadata(&archive).unwrap().mode() & 0o777, 0o600);

    let unpacked = Command::new("tar").args(["-xzOf", &archive]).output().unwrap().stdout;
    let private_key = key.split("PRIVATE KEY-----").nth(1).unwrap();
    let leaks: Vec<_> = text(&unpacked)
        .lines()
        .filter(|line| line.contains("PLANTED") || line.len() > 8 && private_key.contains(line))
        .collect();
    assert!(leaks.is_empty(), "{leaks:#?}");

    for kept in [
        "certificate-expiring",
        "\"lag\": 1",
        "idp.invalid",
        "millrace_serving",
        "listening on",
        "the last line",
    ] {
        assert!(text(&unpacked).contains(kept), "{kept}");
    }
}

#[test]
fn doctor_names_a_node_above_its_memory_limit() {
    let broker = CliBroker::start_with(&["--set=millrace.memory.bytes=33554432"]);
    let mut connection = broker.connect();
    connection.create_topic("t", 100, &[]);

    // The state of producers is outside the budgets.
    for id in (0..1_500).map(ProducerId) {
        let records = batch(ProducerStamp { id, epoch: 0, base_sequence: 0 }, ["line"]);
        let mut request = produce_request("t", 0, records.clone());
        let data = |index| PartitionProduceData { index, records: Some(records.clone()) };
        request.topic_data[0].partition_data = (0..100).map(data).collect();
        connection.request(&request, PRODUCE_VERSION).unwrap();
    }
    await_findings(&broker, &["memory-high"]);
}

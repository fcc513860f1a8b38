//! Certificates and passwords that change while nodes run, and what `doctor` reports about them.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::Stdio;

use millrace_tls::Certificate;
use millrace_tls::keystore::{Passwords, read_key};
use tempfile::TempDir;

use super::{config, output, prepare, run};
use crate::support::{
    Broker, Cluster, Node, Process, millrace, reserve_address, wait_until, wait_with_backoff,
};

const SURVIVES: &str = "survives the loss of any one node: yes";
const NOT_LOADED: &str = "[certificate-not-loaded]";
const RESTART_FAILS: &str = "[restart-would-fail]";
const CONNECTION_FAILS: &str = "[new-connection-fails]";
const OTHER_CA: &str = "from another CA with the same name";
const NOT_A_NODE: &str = "does not count as a node";

/// Writes the usual files, and the certificates of another CA to `next`.
fn directory() -> TempDir {
    let root = tempfile::tempdir().unwrap();
    prepare(root.path());
    run(root.path(), "certs make next").unwrap();
    root
}

fn three_nodes(dir: &Path) -> Vec<Node> {
    let cluster = Cluster::of([(); 3].map(|()| config(dir, "node", &["--shards=1"])));
    await_survival(dir, cluster.node(1));
    cluster.nodes
}

/// Waits until the report of `doctor` has all texts of `present` and none of `absent`.
#[track_caller]
fn await_report(dir: &Path, node: &Broker, present: &[&str], absent: &[&str]) {
    let mut last = String::new();
    wait_with_backoff(&format!("doctor reports {present:?} and not {absent:?}"), || {
        let stdout = output(dir, &format!("doctor -b {}", node.address)).stdout;
        let report = String::from_utf8(stdout).unwrap();
        if report != last {
            println!("{report}");
            last = report;
        }

        present.iter().all(|text| last.contains(text))
            && !absent.iter().any(|text| last.contains(text))
    });
}

#[track_caller]
fn await_survival(dir: &Path, node: &Broker) {
    await_report(dir, node, &[SURVIVES, "brokers 3"], &[NOT_LOADED, RESTART_FAILS]);
}

/// Replaces a file by the concatenation of others.
fn install(dir: &Path, name: &str, sources: &[&str]) {
    let content: Vec<_> =
        sources.iter().flat_map(|name| fs::read(dir.join(name)).unwrap()).collect();
    fs::write(dir.join("temporary"), content).unwrap();
    fs::rename(dir.join("temporary"), dir.join(name)).unwrap();
}

#[test]
fn a_certificate_from_another_ca_is_refused_until_that_ca_is_trusted() {
    let root = directory();
    let dir = root.path();
    let mut nodes = three_nodes(dir);
    let last = nodes[2].address;
    let create = "topic create t -p 3 --replication-factor 3 --config min.insync.replicas=2";
    run(dir, &format!("{create} -b {last}")).unwrap();

    install(dir, "certs/broker.pem", &["next/broker.pem"]);
    for node in &nodes {
        node.wait_for_log("would not accept each other");
    }
    await_report(dir, &nodes[0], &[SURVIVES, NOT_LOADED, RESTART_FAILS, OTHER_CA], &[]);

    for trusted in [&["certs/ca.pem", "next/ca.pem"][..], &["next/ca.pem"]] {
        install(dir, "certs/ca.pem", trusted);
        await_survival(dir, &nodes[0]);
    }

    nodes[0].kill();
    fs::write(dir.join("lines"), "line\n").unwrap();
    for partition in 0..3 {
        run(dir, &format!("produce t -f lines --acks all -p {partition} -b {last}")).unwrap();
    }
}

#[test]
fn a_setting_is_refused_if_the_nodes_would_reject_its_store_and_doctor_finds_a_partial_change() {
    let root = directory();
    let dir = root.path();
    let nodes = three_nodes(dir);
    install(dir, "both.pem", &["certs/ca.pem", "next/ca.pem"]);
    let client = fs::read_to_string(dir.join("client.properties")).unwrap();
    fs::write(dir.join("client.properties"), client.replace("certs/ca.pem", "both.pem")).unwrap();
    let set = |store: &str, file: &str| {
        let setting =
            format!("listener.name.sasl_ssl.ssl.{store}.location={}/{file}", dir.display());
        run(dir, &format!("config set --broker 1 {setting} -b {}", nodes[0].address))
    };

    for (store, file) in [("keystore", "next/broker.pem"), ("truststore", "next/ca.pem")] {
        let error = set(store, file).unwrap_err();
        assert!(error.contains("would not accept each other"), "{error}");
    }

    run(dir, "certs renew").unwrap();
    await_survival(dir, &nodes[0]);

    // Only the first node trusts the new CA, and the open connections keep working.
    set("truststore", "both.pem").unwrap();
    wait_until("the new CA is trusted", || set("keystore", "next/broker.pem").is_ok());
    let expected = ["node 2: no connection to node 1", "any one node: no (new-connection-fails)"];
    await_report(dir, &nodes[0], &expected, &[]);
}

#[test]
fn doctor_names_a_host_whose_handshakes_keep_failing() {
    let root = directory();
    let dir = root.path();
    let cluster = Cluster::of([config(dir, "node", &["--shards=1"])]);
    let node = cluster.node(1);

    for _ in 0..5 {
        let line = format!(
            "topic list -b {} --property ssl.truststore.location=next/ca.pem",
            node.address
        );
        assert!(run(dir, &line).unwrap_err().contains("TLS handshake"));
    }

    let expected =
        ["[logins-failing]", "failed TLS handshakes (5) from 127.0.0.1 at listener SASL_SSL"];
    await_report(dir, node, &expected, &[]);
}

#[test]
fn doctor_names_the_files_with_which_a_restart_would_fail() {
    let root = directory();
    let dir = root.path();
    let nodes = three_nodes(dir);
    let expect = |text| await_report(dir, &nodes[0], &[RESTART_FAILS, text], &[CONNECTION_FAILS]);

    install(dir, "node.properties", &["guest.properties"]);
    expect(NOT_A_NODE);

    install(dir, "node.properties", &["wrong.properties"]);
    expect("SASL_AUTHENTICATION_FAILED");

    fs::remove_file(dir.join("certs/broker.pem")).unwrap();
    expect("certs/broker.pem");

    fs::write(dir.join("node.properties"), "num.partitions=many").unwrap();
    expect("--check-config");
}

#[test]
fn doctor_names_a_listed_node_user_that_the_authorizer_denies() {
    let root = directory();
    let dir = root.path();
    fs::write(dir.join("listed"), "millrace.node.principals=User:guest\n").unwrap();
    install(dir, "node.properties", &["node.properties", "listed"]);
    let nodes = three_nodes(dir);

    install(dir, "node.properties", &["guest.properties", "listed"]);
    await_report(dir, &nodes[0], &[RESTART_FAILS, NOT_A_NODE], &[CONNECTION_FAILS]);
}

#[test]
fn a_starting_node_loads_repaired_stores() {
    let root = directory();
    let dir = root.path();
    install(dir, "foreign.properties", &["node.properties"]);
    let mut cluster =
        Cluster::of(["node", "node", "foreign"].map(|login| config(dir, login, &["--shards=1"])));
    await_survival(dir, cluster.node(1));
    cluster.node_mut(3).stop();

    write_foreign_properties(dir);
    cluster.node_mut(3).restart();
    cluster.node(3).wait_for_log(OTHER_CA);

    repair_foreign_stores(dir);
    await_survival(dir, cluster.node(1));
}

#[test]
fn a_node_that_waits_for_a_new_cluster_loads_repaired_stores() {
    let root = directory();
    let dir = root.path();
    let mut addresses = [reserve_address(), reserve_address()];
    addresses.sort();
    let join = format!("--join={},{}", addresses[0], addresses[1]);
    let [first, second] = addresses.map(|address| format!("SASL_SSL://{address}"));
    let mut cluster = Cluster::default();
    cluster.launch(config(dir, "node", &["--shards=1", &join]).listening_on(&first));

    write_foreign_properties(dir);
    let mut command = millrace();
    command.current_dir(dir).args(["--config=foreign.properties", "--data-dir=1", "--shards=1"]);
    command.args(["--admin=127.0.0.1:0", "--listen", &second, &join]).stdout(Stdio::null());
    let _second = Process::spawn(command.stderr(fs::File::create(dir.join("log")).unwrap()));
    wait_until("the handshake fails", || {
        fs::read_to_string(dir.join("log")).unwrap().contains(OTHER_CA)
    });

    repair_foreign_stores(dir);
    await_report(dir, cluster.node(1), &["brokers 2"], &[]);
}

/// Writes the properties of a node whose stores are from the other CA.
fn write_foreign_properties(dir: &Path) {
    let text = fs::read_to_string(dir.join("node.properties")).unwrap();
    fs::write(dir.join("foreign.properties"), text.replace("/certs/", "/next/")).unwrap();
}

fn repair_foreign_stores(dir: &Path) {
    install(dir, "next/broker.pem", &["certs/broker.pem"]);
    install(dir, "next/ca.pem", &["certs/ca.pem"]);
}

#[test]
fn renewal_keeps_the_ca_and_the_names_and_bad_input_changes_nothing() {
    let root = directory();
    let dir = root.path();
    let certificates = || {
        ["broker.pem", "broker.p12", "client.pem"].map(|name| {
            let bytes = fs::read(dir.join("certs").join(name)).unwrap();
            let passwords = Passwords { store: Some("changeit"), key: None };
            let chain = read_key(&bytes, passwords).unwrap().chain;
            (Certificate::read(&chain[0]).unwrap(), chain[1].clone())
        })
    };
    let before = certificates();

    for (arguments, reason) in
        [("next", "--keep-ca"), ("--password other", "--password"), ("--days 9000", "CA expires")]
    {
        let error = run(dir, &format!("certs renew {arguments}")).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
    install(dir, "next/ca.key", &["next/broker.pem"]);
    assert!(run(dir, "certs renew next").unwrap_err().contains("was not written"));
    assert_eq!(certificates(), before);

    let keystore = dir.join("certs/broker.pem");
    fs::set_permissions(&keystore, fs::Permissions::from_mode(0o640)).unwrap();
    run(dir, "certs renew --days 700").unwrap();
    assert_eq!(fs::metadata(keystore).unwrap().mode() & 0o777, 0o640);
    for ((old, old_ca), (new, new_ca)) in before.into_iter().zip(certificates()) {
        assert!(new.not_after > old.not_after && new_ca == old_ca);
        assert_eq!((new.subject, new.alternative_names), (old.subject, old.alternative_names));
    }
}

#[test]
fn renew_adds_a_host_only_to_the_brokers_certificate() {
    let root = directory();
    let dir = root.path();
    let names = |file: &str| {
        let store = read_key(&fs::read(dir.join(file)).unwrap(), Passwords::default()).unwrap();
        Certificate::read(&store.chain[0]).unwrap().alternative_names
    };
    let before = names("certs/broker.pem");

    run(dir, "certs renew --host a.example --host localhost").unwrap();

    assert_eq!(names("certs/broker.pem"), [vec!["DNS:a.example".to_owned()], before].concat());
    assert!(names("certs/client.pem").is_empty());

    fs::remove_file(dir.join("certs/broker.pem")).unwrap();
    assert!(run(dir, "certs renew --host b.example").unwrap_err().contains("has no broker.pem"));
}

#[test]
fn renew_skips_a_store_whose_key_the_ca_has_not_signed() {
    let root = directory();
    let dir = root.path();
    let blocks = |file: &str| -> Vec<String> {
        let text = fs::read_to_string(dir.join(file)).unwrap();
        text.split("-----BEGIN").skip(1).map(|block| format!("-----BEGIN{block}")).collect()
    };
    let [_, own_certificate, own_ca] = &blocks("certs/client.pem")[..] else { panic!() };
    let [foreign_key, foreign_certificate, _] = &blocks("next/client.pem")[..] else { panic!() };
    let forgeries = [
        ("certs/foreign.pem", format!("{foreign_key}{foreign_certificate}{own_ca}")),
        ("certs/copied.pem", format!("{foreign_key}{own_certificate}{own_ca}")),
    ];
    for (file, content) in &forgeries {
        fs::write(dir.join(file), content).unwrap();
    }

    assert!(run(dir, "certs renew").unwrap().contains("client.pem"));

    for (file, content) in forgeries {
        assert!(fs::read_to_string(dir.join(file)).unwrap() == content, "{file} was renewed");
    }
}

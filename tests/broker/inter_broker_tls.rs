//! Nodes whose only listener requires TLS, a login and ACLs.

mod renewal;

use std::path::Path;
use std::process::Output;

use crate::support::{Broker, Cluster, NodeConfig, millrace, wait_until, wait_until_eq};

const MODULE: &str = "org.apache.kafka.common.security.plain.PlainLoginModule required";
const ANY_PORT: &str = "SASL_SSL://127.0.0.1:0";

/// Runs the program in `dir`.
fn output(dir: &Path, line: &str) -> Output {
    let mut command = millrace();
    command.current_dir(dir).env("MILLRACE_COMMAND_CONFIG", "client.properties");
    command.args(line.split(' ')).output().unwrap()
}

/// Returns the program's standard output, or its standard error if it fails.
fn run(dir: &Path, line: &str) -> Result<String, String> {
    let output = output(dir, line);
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// Writes certificates, a client's properties, and those of nodes that log in in four ways.
fn prepare(dir: &Path) {
    let write = |name: &str, text: String| {
        std::fs::write(dir.join(format!("{name}.properties")), text).unwrap();
    };
    let path = dir.display();
    let trust = format!("ssl.truststore.type=PEM\nssl.truststore.location={path}/certs/ca.pem");
    let user = "sasl.mechanism=PLAIN\nsasl.username=node\nsasl.password=secret";
    write("client", format!("{trust}\nsecurity.protocol=SASL_SSL\n{user}\n"));
    run(dir, "certs make --keep-ca").unwrap();

    for (name, login) in [
        ("node", "username=node password=secret"),
        ("wrong", "username=node password=guessed"),
        ("guest", "username=guest password=guest"),
        ("nameless", ""),
    ] {
        let text = format!(
            "{trust}\nssl.keystore.type=PEM\nssl.keystore.location={path}/certs/broker.pem\n\
             sasl.enabled.mechanisms=PLAIN\nsasl.mechanism.inter.broker.protocol=PLAIN\n\
             listener.name.sasl_ssl.plain.sasl.jaas.config={MODULE} {login} user_node=secret user_guest=guest;\n\
             authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
             super.users=User:node\n"
        );
        write(name, text);
    }
}

/// Describes a node with the properties that [`prepare`] wrote for `login`.
fn config(dir: &Path, login: &str, arguments: &[&str]) -> NodeConfig {
    let properties = dir.join(format!("{login}.properties")).display().to_string();
    NodeConfig::new(&[&["--config", &properties], arguments].concat()).listening_on(ANY_PORT)
}

/// Returns the error of a node that tries to join `first` with these credentials.
fn refusal(dir: &Path, login: &str, first: &Broker) -> String {
    let arguments = format!("--data-dir refused --listen {ANY_PORT} --join {}", first.address);
    run(dir, &format!("--config {login}.properties {arguments}")).expect_err("the join is refused")
}

#[test]
fn tls_nodes_replicate_and_reconnect_after_all_were_killed() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    prepare(dir);
    let mut cluster = Cluster::of([config(dir, "node", &[])]);
    for login in ["wrong", "guest"] {
        assert!(refusal(dir, login, cluster.node(1)).contains("cannot join"), "{login}");
    }

    cluster.add(config(dir, "node", &[]));
    cluster.add(config(dir, "node", &[]));
    let [first, last] = [1, 3].map(|id| cluster.node(id).address);
    let create =
        "topic create t --partitions 3 --replication-factor 3 --config min.insync.replicas=3";
    run(dir, &format!("{create} -b {first}")).unwrap();

    std::fs::write(dir.join("lines"), "line\n").unwrap();
    for round in 1..=2 {
        for partition in 0..3 {
            run(dir, &format!("produce t -f lines --partition {partition} -b {first}")).unwrap();
        }
        wait_until_eq("the output", Ok("line\n".repeat(3 * round)), || {
            run(dir, &format!("consume t -b {last}"))
        });

        cluster.crash_and_restart();
    }
}

#[test]
fn a_node_without_inter_broker_credentials_rejects_joins_with_the_reason() {
    let root = tempfile::tempdir().unwrap();
    prepare(root.path());
    let cluster = Cluster::of([config(root.path(), "nameless", &[])]);
    let first = cluster.node(1);

    assert!(refusal(root.path(), "node", first).contains("cannot join"));
    first.wait_for_log("set its credentials");
}

#[test]
fn a_tls_node_rejoins_while_its_address_may_have_no_clients() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    prepare(dir);
    let mut cluster = Cluster::of([(); 2].map(|()| config(dir, "node", &[])));
    cluster.node_mut(2).stop();
    let first = cluster.node(1);

    let limit = "config set --broker all max.connections.per.ip.overrides=127.0.0.1:0";
    // The command may fail after the change, when it needs another connection.
    let _ = run(dir, &format!("{limit} -b {}", first.address));
    wait_until("the limit applies", || {
        let _client = std::net::TcpStream::connect(first.address);
        first.has_logged("reached a connection limit")
    });

    cluster.node_mut(2).restart();
    cluster.node(2).await_metric("millrace_caught_up", 1);
}

//! Nodes whose only listener requires TLS, a login and ACLs.

mod renewal;

use std::path::Path;
use std::process::{Command, Output};

use crate::support::{Broker, MILLRACE, wait_until};

const MODULE: &str = "org.apache.kafka.common.security.plain.PlainLoginModule required";
const ANY_PORT: &str = "SASL_SSL://127.0.0.1:0";

/// Runs the program in `dir`.
fn output(dir: &Path, line: &str) -> Output {
    let mut command = Command::new(MILLRACE);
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

/// Starts a node with the properties that [`prepare`] wrote for `login`.
fn start(dir: &Path, index: usize, login: &str, listen: &str, arguments: &[&str]) -> Broker {
    let config = dir.join(format!("{login}.properties")).display().to_string();
    Broker::start_on(
        listen,
        &dir.join(index.to_string()),
        &[&["--config", &config], arguments].concat(),
    )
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
    let mut nodes = vec![start(dir, 0, "node", ANY_PORT, &[])];
    for login in ["wrong", "guest"] {
        assert!(refusal(dir, login, &nodes[0]).contains("cannot join"), "{login}");
    }

    let first = nodes[0].address.to_string();
    nodes.extend([1, 2].map(|index| start(dir, index, "node", ANY_PORT, &["--join", &first])));
    let create =
        "topic create t --partitions 3 --replication-factor 3 --config min.insync.replicas=3";
    wait_until("three take replicas", || {
        let created = run(dir, &format!("{create} -b {first}"));
        created.err().is_none_or(|stderr| stderr.contains("already exists"))
    });

    let addresses: Vec<_> = nodes.iter().map(|node| node.address).collect();
    std::fs::write(dir.join("lines"), "line\n").unwrap();
    for round in 1..=2 {
        for partition in 0..3 {
            run(dir, &format!("produce t -f lines --partition {partition} -b {first}")).unwrap();
        }
        wait_until("all is read", || {
            run(dir, &format!("consume t -b {}", addresses[2])) == Ok("line\n".repeat(3 * round))
        });

        // Dropping the nodes kills them.
        nodes.clear();
        for (index, address) in addresses.iter().enumerate() {
            nodes.push(start(dir, index, "node", &format!("SASL_SSL://{address}"), &[]));
        }
    }
}

#[test]
fn a_node_without_inter_broker_credentials_rejects_joins_with_the_reason() {
    let root = tempfile::tempdir().unwrap();
    prepare(root.path());
    let first = start(root.path(), 0, "nameless", ANY_PORT, &[]);

    assert!(refusal(root.path(), "node", &first).contains("cannot join"));
    first.wait_for_log("set its credentials");
}

#[test]
fn a_tls_node_rejoins_while_its_address_may_have_no_clients() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    prepare(dir);
    let first = start(dir, 0, "node", ANY_PORT, &[]);
    let first_address = first.address.to_string();
    let second = start(dir, 1, "node", ANY_PORT, &["--join", &first_address]);
    let listen = format!("SASL_SSL://{}", second.address);
    wait_until("it has joined", || second.metric("millrace_caught_up") == 1);
    assert!(second.stop());

    let limit = "config set --broker all max.connections.per.ip.overrides=127.0.0.1:0";
    // The command may fail after the change, when it needs another connection.
    let _ = run(dir, &format!("{limit} -b {first_address}"));
    wait_until("the limit applies", || {
        let _client = std::net::TcpStream::connect(first.address);
        first.has_logged("reached a connection limit")
    });

    let second = start(dir, 1, "node", &listen, &[]);
    wait_until("it has rejoined", || second.metric("millrace_caught_up") == 1);
}

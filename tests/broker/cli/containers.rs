//! What a container without a shell needs: health checks, and secrets in files of their own.

use std::net::TcpListener;

use super::broker::{CliBroker, run, spawn, text};
use crate::support::{ANY_PORT, Process, reserve_address};

#[test]
fn every_health_check_passes_on_a_single_node() {
    let mut broker =
        CliBroker::start_with(&["--shards", "2", "--set", "millrace.admin.password=a"]);
    for check in ["healthz", "readyz", "caughtup", "insync"] {
        let output = run(&["health", check, "--admin", &broker.admin, "--wait=60", "--json"], b"");
        let value: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert!(output.status.success() && value["ok"] == true, "{value}");
    }

    broker.end("TERM");
    // Status 3 means unreachable, and 2 an invalid argument: the address lacks a host.
    for (admin, status) in [(broker.admin.as_str(), 3), ("9095", 2)] {
        assert_eq!(run(&["health", "--admin", admin], b"").status.code(), Some(status));
    }
}

#[test]
fn a_node_that_waits_for_its_cluster_is_alive_but_not_ready() {
    let silent = TcpListener::bind(ANY_PORT).unwrap();
    let data = tempfile::tempdir().unwrap();
    let admin = format!("--admin={}", reserve_address());
    let join = format!("--join={}", silent.local_addr().unwrap());
    let directory = format!("--data-dir={}", data.path().display());
    let _node = Process { child: spawn(&["--listen=127.0.0.1:0", &admin, &join, &directory]) };

    let alive = run(&["health", "healthz", &admin, "--wait=50"], b"");
    let ready = run(&["health", &admin], b"");

    assert_eq!((text(&alive.stdout), ready.status.code()), ("alive\n", Some(1)));
    assert!(text(&ready.stderr).contains("waiting for its cluster"));
}

#[test]
fn the_key_and_a_password_may_be_in_files_of_their_own() {
    const PASSWORD: &str = "a\"b\\n'c; ${d:e} ü";
    let secrets = tempfile::tempdir().unwrap();
    let dir = secrets.path().join("made").display().to_string();
    assert!(run(&["certs", "make", &dir, "--host", "127.0.0.1"], b"").status.success());

    let pem = std::fs::read_to_string(format!("{dir}/broker.pem")).unwrap();
    let blocks = pem.split("-----BEGIN").skip(1).map(|block| format!("-----BEGIN{block}"));
    let (key, chain): (String, String) = blocks.partition(|block| block.contains("PRIVATE KEY"));
    let client = format!(
        "security.protocol=SASL_SSL\nssl.truststore.location={dir}/ca.pem\n\
         sasl.mechanism=PLAIN\nsasl.username=app"
    );
    // The byte order mark and the line ending must not become part of the password.
    let password = format!("\u{feff}{PASSWORD}\r\n");
    for (name, content) in
        [("tls.key", &*key), ("tls.crt", chain.trim()), ("app", &password), ("client", &client)]
    {
        std::fs::write(format!("{dir}/{name}"), content).unwrap();
    }

    let broker = CliBroker::start_with(&[
        "--set=listeners=SASL_SSL://127.0.0.1:0",
        &format!("--set=ssl.keystore.location={dir}/tls.crt"),
        &format!("--set=millrace.tls.key.location={dir}/tls.key"),
        "--set=config.providers=d",
        "--set=config.providers.d.class=org.apache.kafka.common.config.provider.DirectoryConfigProvider",
        "--set=config.providers.d.param.millrace.quote=true",
        "--set=sasl.enabled.mechanisms=PLAIN",
        &format!(
            "--set=sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule \
             required user_app=${{d:{dir}:app}};"
        ),
    ]);

    let config = format!("--command-config={dir}/client");
    // Status 1 means that the login was refused, and 2 that the input is invalid.
    for (property, status) in [
        (format!("sasl.password={PASSWORD}"), 0),
        (format!("sasl.password.file={dir}/app"), 0),
        ("sasl.password=a".to_owned(), 1),
        (format!("sasl.password.file={dir}/missing"), 2),
    ] {
        let output = broker.run(&["topic", "list", &config, "--property", &property], b"");
        assert_eq!(output.status.code(), Some(status), "{property}: {}", text(&output.stderr));
    }
}

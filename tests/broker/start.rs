//! Startup: invalid starts exit with the reason, and many partitions fit within the file descriptor limit.

use std::path::Path;
use std::process::Output;

use millrace_engine::ProducerStamp;

use crate::support::{
    Broker, Connection, PRODUCE_VERSION, backends, batch, millrace, produce_request,
};

/// The number of non-empty partitions in the test with few descriptors.
const PARTITIONS: i32 = 1_000;
/// The number of kills in the test that reuses a port.
const ROUNDS: usize = 10;
/// The descriptor limit: one per partition and a few more.
const FILES_MAX: u32 = 1_500;

/// Runs a broker that is expected to end by itself.
fn failed_start(dir: &Path, backend: &str) -> Output {
    millrace()
        .args(["serve", "--listen", "127.0.0.1:0", "--shards", "2", "--io-backend", backend])
        .args(["--set", "millrace.admin.listener=", "--data-dir"])
        .arg(dir)
        .output()
        .unwrap()
}

#[test]
fn a_locked_log_dir_is_rejected_and_its_broker_keeps_running() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::start(dir.path(), &["--shards", "1"]);

    let second = failed_start(dir.path(), "auto");
    let stderr = String::from_utf8_lossy(&second.stderr);
    assert_eq!(second.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("another broker has it locked"), "{stderr}");

    let mut connection = broker.connect();
    connection.create_topic("still-here", 1, &[]);
    drop(connection);
    assert!(broker.stop(), "the first stops cleanly");

    // The lock file that a broker leaves behind does not block the next one.
    let third = Broker::start(dir.path(), &["--shards", "1"]);
    assert!(third.stop());
}

/// The kernel tears down a killed process's ring asynchronously, and the ring's accept holds the listening socket
/// until then. A restart must not fail with "Address already in use".
#[test]
fn a_killed_broker_restarts_immediately_on_its_port_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().unwrap();
        let mut broker = Broker::start(dir.path(), &["--io-backend", backend]);
        for _ in 0..ROUNDS {
            let address = broker.address;
            let mut connection = Connection::open(address).unwrap();
            connection.metadata().unwrap();
            broker.kill();
            broker = Broker::start_on(&address.to_string(), dir.path(), &["--io-backend", backend]);
        }
    }
}

#[test]
fn an_unreadable_log_dir_ends_the_process_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("meta.properties"), "garbage\n").unwrap();

        let output = failed_start(dir.path(), backend);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains("meta.properties"), "{stderr}");
    }
}

#[test]
fn a_wildcard_listener_serves_both_families_and_advertises_ipv4_to_ipv4_on_each_driver() {
    let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
    for backend in backends() {
        let listeners = "listeners=PLAINTEXT://:0";
        let broker = Broker::temporary(&["--io-backend", backend, "--set", listeners]);

        let port = broker.address.port();
        for host in ["127.0.0.1", "::1"] {
            let address = std::net::SocketAddr::new(host.parse().unwrap(), port);
            if address.is_ipv6() && !has_ipv6 {
                continue;
            }
            let mut connection = Connection::open(address).unwrap();
            let response = connection.metadata().unwrap();
            assert_eq!(
                response.brokers[0].host, host,
                "derived from where the client connected to"
            );
        }
        assert!(broker.stop());
    }
}

#[test]
fn many_partitions_recover_and_close_with_few_descriptors() {
    let dir = tempfile::tempdir().unwrap();
    let start = || Broker::start_with_files(FILES_MAX, dir.path(), &["--shards", "1"]);
    let broker = start();
    let mut connection = broker.connect();
    connection.create_topic("many", PARTITIONS, &[]);

    for partition in 0..PARTITIONS {
        let records = batch(ProducerStamp::default(), ["x"]);
        let request = produce_request("many", partition, records);
        connection.send(&request, PRODUCE_VERSION).unwrap();
    }
    for _ in 0..PARTITIONS {
        connection.acknowledgement().unwrap();
    }
    broker.kill();

    // All recover, then all close, then all open again.
    for _ in 0..2 {
        let broker = start();
        let mut connection = broker.connect();
        for partition in [0, PARTITIONS / 2, PARTITIONS - 1] {
            let fetched = connection.fetch("many", partition, 0).unwrap();
            assert_eq!(fetched.error_code, 0);
            assert!(fetched.records.is_some_and(|records| !records.is_empty()));
        }
        drop(connection);

        let failed: Vec<_> =
            broker.log_lines().into_iter().filter(|line| line.contains("the log failed")).collect();
        assert!(failed.is_empty(), "{failed:#?}");
        assert!(broker.stop(), "it stops cleanly");
    }
    assert!(dir.path().join(".kafka_cleanshutdown").exists(), "no log failed while it closed");
}

#[test]
fn the_flag_the_log_and_the_metric_report_the_same_version_and_commit() {
    let output = millrace().arg("--version").output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    let number = env!("CARGO_PKG_VERSION");
    let rest = printed.strip_prefix(&format!("millrace {number} (")).expect(&printed);
    let commit = rest.strip_suffix(")\n").expect(&printed);

    let broker = Broker::temporary(&["--io-backend", "epoll"]);
    broker.wait_for_log(&format!("starting Millrace {number} ({commit})"));

    let labels = format!(r#"version="{number}",io_backend="epoll",commit="{commit}""#);
    assert_eq!(broker.sample(&format!("millrace_build_info{{{labels}}}")), 1);
}

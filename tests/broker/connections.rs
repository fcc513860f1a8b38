//! Connection limits.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::support::{BROKER, Broker, Connection, backends};

fn broker(dir: &std::path::Path, backend: &str, settings: &[&str]) -> Broker {
    let mut arguments = vec!["--io-backend", backend, "--shards", "2"];
    for setting in settings {
        arguments.extend(["--set", setting]);
    }
    Broker::start(dir, &arguments)
}

/// Long enough for a response to arrive, and short enough to wait for its absence.
const TIMEOUT: Duration = Duration::from_millis(500);

fn connect(address: SocketAddr, timeout: Duration) -> Connection {
    let connection = Connection::open(address).expect("the kernel takes it");
    connection.socket().set_read_timeout(Some(timeout)).expect("a socket");
    connection
}

#[test]
fn a_connection_above_the_limit_waits_until_another_closes_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().expect("a directory");
        let broker = broker(dir.path(), backend, &["max.connections=3"]);
        let long = Duration::from_mins(1);
        let mut served: Vec<_> = (0..3).map(|_| connect(broker.address, long)).collect();
        for connection in &mut served {
            connection.metadata().expect("served");
        }
        let mut fourth = connect(broker.address, TIMEOUT);
        let waits = fourth.metadata().expect_err("it waits");
        assert!(matches!(waits.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "{waits}");
        fourth.socket().set_read_timeout(Some(long)).expect("a socket");
        served.pop();
        fourth.receive::<millrace_net::messages::metadata::MetadataRequest>(8).expect("its turn");
        for connection in &mut served {
            connection.metadata().expect("the others are still served");
        }
    }
}

#[test]
fn connections_per_address_are_limited_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().expect("a directory");
        let settings = ["max.connections.per.ip=1", "max.connections.per.ip.overrides=localhost:2"];
        let broker = broker(dir.path(), backend, &settings);
        let long = Duration::from_mins(1);
        let mut first = connect(broker.address, long);
        let mut second = connect(broker.address, long);
        first.metadata().expect("served");
        second.metadata().expect("served");
        let refused = connect(broker.address, long).metadata().expect_err("one too many");
        assert_ne!(refused.kind(), ErrorKind::WouldBlock, "closed, not ignored: {refused}");
        drop(first);
        crate::support::wait_until("there is room again", || {
            connect(broker.address, long).metadata().is_ok()
        });
    }
}

#[test]
fn the_connection_rate_is_limited_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().expect("a directory");
        let settings = ["max.connection.creation.rate=2", "quota.window.num=2"];
        let broker = broker(dir.path(), backend, &settings);
        let begun = Instant::now();
        for _ in 0..6 {
            connect(broker.address, Duration::from_mins(1)).metadata().expect("served in the end");
        }
        let took = begun.elapsed();
        // The rate is two per second, with a burst of one or two seconds.
        assert!(took >= Duration::from_millis(900), "{backend}: six connections in {took:?}");
    }
}

#[test]
fn a_listener_can_have_its_own_limit() {
    let dir = tempfile::tempdir().expect("a directory");
    let setting = "listener.name.plaintext.max.connections=1";
    let broker = broker(dir.path(), backends()[0], &[setting]);
    let long = Duration::from_mins(1);
    let mut first = connect(broker.address, long);
    first.metadata().expect("served");
    let waits = connect(broker.address, TIMEOUT).metadata().expect_err("it waits");
    assert!(matches!(waits.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "{waits}");
    let name = "listener.name.plaintext.max.connections";
    first.set_configs((BROKER, "1"), &[(name, Some("5"))]);
    connect(broker.address, long).metadata().expect("there is room at once");
}

/// Apache Kafka 4.3.1 accepts each of these values and then admits no client.
#[test]
fn limits_that_would_lock_out_all_clients_are_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let broker = broker(dir.path(), backends()[0], &[]);
    let mut connection = connect(broker.address, Duration::from_mins(1));
    for changes in [
        &[("max.connections", Some("0"))][..],
        &[("max.connection.creation.rate", Some("0"))],
        &[("listener.name.plaintext.max.connections", Some("0"))],
        &[("max.connections.per.ip", Some("0"))],
        &[
            ("max.connections.per.ip", Some("0")),
            ("max.connections.per.ip.overrides", Some("127.0.0.1:0")),
        ],
        &[("max.connections.per.ip.overrides", Some("no.such.host.invalid:5"))],
    ] {
        for resource in ["", "1"] {
            let response = connection.alter_configs((BROKER, resource), changes);
            assert_ne!(response.error_code, 0, "{changes:?}");
            assert!(response.error_message.is_some(), "{changes:?}");
        }
    }
    let lets_in = [
        ("max.connections.per.ip", Some("0")),
        ("max.connections.per.ip.overrides", Some("127.0.0.1:5")),
    ];
    connection.set_configs((BROKER, "1"), &lets_in);
    connect(broker.address, Duration::from_mins(1)).metadata().expect("served");
    let takes_away = [("max.connections.per.ip.overrides", None)];
    assert_ne!(connection.alter_configs((BROKER, "1"), &takes_away).error_code, 0);
}

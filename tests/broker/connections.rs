//! Connection limits.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use crate::support::{Broker, Connection, Resource, TIMEOUT, backends, wait_until, with_settings};

fn start(backend: &str, settings: &[&str]) -> Broker {
    Broker::temporary(&with_settings(&["--io-backend", backend, "--shards", "2"], settings))
}

/// How long a test waits for a response that must not arrive.
const SILENCE: Duration = Duration::from_millis(500);

/// Sends Metadata on a new connection, asserts that no response arrives, and returns the connection.
fn connect_and_assert_waiting(broker: &Broker) -> Connection {
    let mut connection = broker.connect();
    connection.socket().set_read_timeout(Some(SILENCE)).unwrap();
    let error = connection.metadata().expect_err("the connection waits");
    assert!(matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "{error}");

    connection.socket().set_read_timeout(Some(TIMEOUT)).unwrap();
    connection
}

#[test]
fn a_connection_above_the_limit_waits_until_another_closes_on_each_driver() {
    for backend in backends() {
        let broker = start(backend, &["max.connections=3"]);
        let mut served: Vec<_> = (0..3).map(|_| broker.connect()).collect();
        for connection in &mut served {
            connection.metadata().unwrap();
        }

        let mut fourth = connect_and_assert_waiting(&broker);

        served.pop();
        fourth
            .receive::<millrace_net::messages::metadata::MetadataRequest>(8)
            .expect("the waiting request is served");
        for connection in &mut served {
            connection.metadata().expect("the others are still served");
        }
    }
}

#[test]
fn connections_per_address_are_limited_on_each_driver() {
    for backend in backends() {
        let settings = ["max.connections.per.ip=1", "max.connections.per.ip.overrides=localhost:2"];
        let broker = start(backend, &settings);
        let mut first = broker.connect();
        let mut second = broker.connect();
        first.metadata().unwrap();
        second.metadata().unwrap();

        let refused = broker.connect().metadata().expect_err("one too many");
        assert_ne!(refused.kind(), ErrorKind::WouldBlock, "closed, not ignored: {refused}");

        drop(first);
        wait_until("there is room again", || broker.connect().metadata().is_ok());
    }
}

#[test]
fn the_connection_rate_is_limited_on_each_driver() {
    for backend in backends() {
        let settings = ["max.connection.creation.rate=2", "quota.window.num=2"];
        let broker = start(backend, &settings);

        let started = Instant::now();
        for _ in 0..6 {
            broker.connect().metadata().expect("served in the end");
        }
        let elapsed = started.elapsed();

        // The rate is two per second, with a burst of one or two seconds.
        assert!(elapsed >= Duration::from_millis(900), "{backend}: six connections in {elapsed:?}");
    }
}

#[test]
fn a_listener_can_have_its_own_limit() {
    let setting = "listener.name.plaintext.max.connections=1";
    let broker = start(backends()[0], &[setting]);
    let mut first = broker.connect();
    first.metadata().unwrap();
    connect_and_assert_waiting(&broker);

    let name = "listener.name.plaintext.max.connections";
    first.set_configs(Resource::Broker("1"), &[(name, Some("5"))]);
    broker.connect().metadata().expect("there is room at once");
}

/// Apache Kafka 4.3.1 accepts each of these values and then admits no client.
#[test]
fn limits_that_would_lock_out_all_clients_are_rejected() {
    let broker = start(backends()[0], &[]);
    let mut connection = broker.connect();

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
        for resource in [Resource::AllBrokers, Resource::Broker("1")] {
            let response = connection.alter_configs(resource, changes);
            assert_ne!(response.error_code, 0, "{changes:?}");
            assert!(response.error_message.is_some(), "{changes:?}");
        }
    }

    let admit_loopback = [
        ("max.connections.per.ip", Some("0")),
        ("max.connections.per.ip.overrides", Some("127.0.0.1:5")),
    ];
    connection.set_configs(Resource::Broker("1"), &admit_loopback);
    broker.connect().metadata().unwrap();

    let remove_override = [("max.connections.per.ip.overrides", None)];
    assert_ne!(connection.alter_configs(Resource::Broker("1"), &remove_override).error_code, 0);
}

//! What the admin port shows to a client on another host.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use tempfile::TempDir;

use super::access::{AUTHORIZER, LOGIN};
use crate::support::{Broker, Link, Network, wait_until, with_settings};

const SASL: &str = "SASL_PLAINTEXT://127.0.0.1:0";
const PLAINTEXT: &str = "PLAINTEXT://127.0.0.1:0";
const ADMIN_PORT: u16 = 9095;
const HEALTH_CHECKS: [&str; 5] = ["/healthz", "/readyz", "/caughtup", "/insync", "/failover"];

/// A node on the test's host whose admin port has all addresses, and one other host.
struct Site {
    broker: Broker,
    network: Network,
    _dir: TempDir,
}

impl Site {
    /// Returns `None` if the test must be skipped.
    fn start(listeners: &str, settings: &[&str]) -> Option<Self> {
        let network = Network::create(1, Link::with_delay(Duration::ZERO))?;
        let dir = tempfile::tempdir().unwrap();
        let admin = format!("0.0.0.0:{ADMIN_PORT}");
        let arguments = with_settings(&["--shards", "1", "--admin", &admin], settings);

        let site = Self {
            broker: Broker::start_on(listeners, dir.path(), &arguments),
            network,
            _dir: dir,
        };
        wait_until("the node is ready", || status(&get_locally("/readyz")) == 200);
        Some(site)
    }

    /// Requests a path from the other host. Each of the header's `fields` ends with a line break.
    fn get(&self, path: &str, fields: &str) -> String {
        let node = self.network.client.ip;
        self.network.hosts[0].within(|| exchange(node, path, fields))
    }
}

fn get_locally(path: &str) -> String {
    exchange(Ipv4Addr::LOCALHOST, path, "")
}

fn exchange(node: Ipv4Addr, path: &str, fields: &str) -> String {
    let mut stream = TcpStream::connect((node, ADMIN_PORT)).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\n{fields}\r\n").unwrap();

    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

fn status(response: &str) -> u16 {
    response.split(' ').nth(1).unwrap().parse().unwrap()
}

#[test]
fn a_node_with_authentication_or_acls_serves_other_hosts_only_health_checks_and_metrics() {
    for (listeners, settings) in [(SASL, &LOGIN[..]), (PLAINTEXT, &[AUTHORIZER])] {
        let Some(site) = Site::start(listeners, settings) else { return };
        site.broker.wait_for_log("other hosts get only the health checks and /metrics");

        let index = get_locally("/");
        let listed = index.lines().filter(|line| line.starts_with('/'));
        for path in listed.chain(["/", "/cluster/events", "/cluster/settings"]) {
            let response = site.get(path, "");
            let is_open = path == "/metrics" || HEALTH_CHECKS.contains(&path);

            assert_eq!(status(&response) != 403, is_open, "{path}: {response}");
            assert!(is_open || response.contains("set millrace.admin.password"), "{response}");
            assert_ne!(status(&get_locally(path)), 403, "{path}");
        }
    }
}

#[test]
fn metrics_name_no_user_to_another_host() {
    let Some(site) = Site::start(SASL, &LOGIN) else { return };
    let mut app = site.broker.connect();
    app.log_in("PLAIN", "app", "app").unwrap();
    app.set_quota("user", Some("app"), "request_percentage", 1000.0);
    wait_until("the user has a series", || {
        app.metadata().unwrap();
        get_locally("/metrics").contains("user=\"app\"")
    });

    let metrics = site.get("/metrics", "");
    assert!(metrics.contains("millrace_quota_request_seconds_total{user=\"\""), "{metrics}");
    assert!(!metrics.contains("\"app\""), "{metrics}");
}

#[test]
fn the_password_opens_every_path_to_another_host() {
    let settings = [&LOGIN[..], &["millrace.admin.password=secret"]].concat();
    let Some(site) = Site::start(SASL, &settings) else { return };

    assert_eq!(status(&site.get("/cluster", "")), 401);
    assert_eq!(status(&site.get("/cluster", "Authorization: Bearer secret\r\n")), 200);
}

#[test]
fn a_port_on_all_addresses_refuses_unknown_host_names_except_to_probes_and_scrapers() {
    let advertised = "advertised.listeners=PLAINTEXT://node.example:9092";
    let Some(site) = Site::start(PLAINTEXT, &[advertised]) else { return };

    for (path, host, further_fields, expected) in [
        ("/cluster", "other.example:9095", "", 403),
        ("/metrics", "other.example:9095", "Accept-Language: en\r\n", 403),
        ("/metrics", "other.example:9095", "", 200),
        ("/readyz", "other.example:9095", "", 200),
        ("/cluster", "node.example:9095", "", 200),
        ("/cluster", "192.0.2.100:9095", "", 200),
        ("/cluster", "millrace.logs.svc.cluster.local:9095", "", 200),
    ] {
        let response = site.get(path, &format!("Host: {host}\r\n{further_fields}"));
        assert_eq!(status(&response), expected, "{path} at {host}");
    }
}

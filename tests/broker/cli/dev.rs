//! `millrace dev`, and the addresses of a broker without settings.

use std::io::{BufRead as _, BufReader};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use super::broker::{run, spawn, text};
use crate::support::{Link, MILLRACE, Network, Process, isolated, millrace, wait_until};

#[test]
fn a_development_broker_says_how_to_connect_and_leaves_no_data() {
    let mut broker =
        Process { child: spawn(&["dev", "--listen=127.0.0.1:0", "--admin=127.0.0.1:0"]) };
    let mut lines = BufReader::new(broker.child.stdout.take().unwrap()).lines().map(Result::unwrap);
    let address = lines.next().unwrap().rsplit('=').next().unwrap().to_owned();
    let directory = lines.nth(1).unwrap().rsplit(' ').next().unwrap().to_owned();

    assert!(run(&["produce", "t", "-b", &address], b"line\n").status.success());
    assert_eq!(text(&run(&["consume", "t", "--group=g", "-b", &address], b"").stdout), "line\n");
    let delay = "group.initial.rebalance.delay.ms";
    let described =
        run(&["config", "describe", "--broker=1", delay, "--json", "-b", &address], b"");
    assert_eq!(
        serde_json::from_slice::<serde_json::Value>(&described.stdout).unwrap()[0]["value"],
        "0"
    );
    assert!(Path::new(&directory).join("meta.properties").exists());

    broker.signal("INT");
    assert!(broker.wait().success());
    assert!(!Path::new(&directory).exists());
}

#[test]
fn a_development_broker_uses_the_page_cache_unless_the_user_chooses_a_contract() {
    let contract = |arguments: &[&str], variable: Option<&str>| {
        let mut command = millrace();
        command.args(["dev", "--listen=127.0.0.1:0", "--admin=127.0.0.1:0"]).args(arguments);
        command.envs(variable.map(|value| ("KAFKA_MILLRACE_DURABILITY", value)));
        let mut broker = Process { child: command.stdout(Stdio::piped()).spawn().unwrap() };
        let mut lines = BufReader::new(broker.child.stdout.take().unwrap()).lines();
        let address = lines.next().unwrap().unwrap().rsplit('=').next().unwrap().to_owned();

        let name = "millrace.durability";
        let described =
            run(&["config", "describe", "--broker=1", name, "--json", "-b", &address], b"");
        broker.signal("INT");
        broker.wait();
        serde_json::from_slice::<serde_json::Value>(&described.stdout).unwrap()[0]["value"].clone()
    };

    assert_eq!(contract(&[], None), "page-cache");
    assert_eq!(contract(&["--set=millrace.durability=auto"], None), "auto");
    assert_eq!(contract(&[], Some("group-commit")), "group-commit");
}

#[test]
fn a_development_broker_leaves_no_data_after_a_hangup() {
    // The tests themselves may run under `nohup`.
    let mut command = isolated("env");
    command.args(["--default-signal=HUP", MILLRACE, "dev"]);
    command.args(["--listen=127.0.0.1:0", "--admin=127.0.0.1:0"]).stdout(Stdio::piped());
    let mut broker = Process { child: command.spawn().unwrap() };
    let mut lines = BufReader::new(broker.child.stdout.take().unwrap()).lines().map(Result::unwrap);
    let directory = lines.nth(2).unwrap().rsplit(' ').next().unwrap().to_owned();
    assert!(Path::new(&directory).exists());

    broker.signal("HUP");
    broker.wait();
    assert!(!Path::new(&directory).exists());
}

#[test]
fn a_development_broker_stays_alone_on_loopback_with_the_variables_of_a_real_node() {
    // The test has its own loopback interface, so the default ports are free.
    let Some(_network) = Network::create(0, Link::with_delay(Duration::ZERO)) else { return };
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().display();

    let mut command = millrace();
    command.arg("dev").stdout(Stdio::piped()).envs([
        ("KAFKA_NODE_ID", "7"),
        ("KAFKA_PROCESS_ROLES", "broker"),
        ("KAFKA_LISTENERS", "PLAINTEXT://:9092"),
        ("KAFKA_ADVERTISED_LISTENERS", "PLAINTEXT://127.0.0.1:1"),
        ("KAFKA_CONTROLLER_QUORUM_VOTERS", "1@127.0.0.1:1"),
        ("KAFKA_METADATA_LOG_DIR", &format!("{root}/metadata")),
        ("MILLRACE_ADMIN_LISTENER", "0.0.0.0:9095"),
        ("MILLRACE_JOIN", "127.0.0.1:1"),
        ("MILLRACE_TIER_URL", &format!("file://{root}/tier")),
    ]);
    let mut broker = Process { child: command.spawn().unwrap() };
    let mut lines = BufReader::new(broker.child.stdout.take().unwrap()).lines().map(Result::unwrap);

    assert!(lines.next().unwrap().ends_with("=127.0.0.1:9092"));
    assert!(lines.next().unwrap().ends_with("//127.0.0.1:9095"));
    assert!(run(&["produce", "t"], b"line\n").status.success());
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);

    broker.signal("INT");
    assert!(broker.wait().success());
}

#[test]
fn only_the_built_in_listener_also_has_the_ipv6_loopback_address() {
    // The test has its own loopback interface, so the default port is free.
    let Some(_network) = Network::create(0, Link::with_delay(Duration::ZERO)) else { return };
    let has_ipv6 = TcpListener::bind("[::1]:0").is_ok();

    for (arguments, expected) in [(&[][..], has_ipv6), (&["--listen=127.0.0.1:9092"], false)] {
        let dir = tempfile::tempdir().unwrap();
        let mut command = millrace();
        command.env_clear().current_dir(dir.path()).args(arguments).stderr(Stdio::null());
        let _broker = Process::spawn(&mut command);
        wait_until("the broker serves", || run(&["topic", "list"], b"").status.success());

        assert_eq!(TcpStream::connect("[::1]:9092").is_ok(), expected);
        if expected {
            let listed = run(&["cluster", "--json", "-b", "[::1]:9092"], b"");
            assert_eq!(text(&listed.stdout).matches("127.0.0.1:9092").count(), 1, "{listed:?}");
        }
    }
}

//! The admin port over a real socket.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use super::broker::{CliBroker, run, text};
use crate::support::{ANY_PORT, TIMEOUT, wait_for};

#[test]
fn a_broker_becomes_ready_and_counts_requests() {
    let broker = CliBroker::start_with(&["--shards", "2"]);
    assert_eq!(broker.admin_get("/healthz"), ("HTTP/1.1 200 OK".into(), "alive\n".into()));
    broker.wait_ready();
    assert_eq!(broker.metric("millrace_shards"), Some(2.0));
    assert_eq!(broker.metric("millrace_serving"), Some(2.0));
    assert!(broker.metric("process_resident_memory_bytes") > Some(1_000_000.0));

    let count = "millrace_request_seconds_count{api=\"ApiVersions\"}";
    assert_eq!(broker.metric(count), Some(0.0));
    let mut stream = TcpStream::connect(&broker.listen).unwrap();
    // ApiVersions 0, correlation id 7, no client id.
    stream.write_all(&[0, 0, 0, 10, 0, 18, 0, 0, 0, 0, 0, 7, 0xff, 0xff]).unwrap();
    let mut reply = [0; 10];
    stream.read_exact(&mut reply).unwrap();
    assert_eq!(reply[4..], [0, 0, 0, 7, 0, 0]);

    broker.await_metric(count, Some(1.0));
    assert_eq!(broker.metric("millrace_connections"), Some(1.0));
}

#[test]
fn the_admin_page_loads_no_external_resources() {
    let broker = CliBroker::start_with(&["--shards", "2"]);
    broker.wait_ready();

    let browser = b"GET / HTTP/1.1\r\nAccept: text/html,*/*;q=0.8\r\n\r\n";
    let page = broker.admin_exchange(browser);
    assert!(page.contains("Content-Type: text/html") && page.ends_with("</html>\n"), "{page}");
    let is_foreign = |link: &&str| {
        ["src=", "href=", "://", "@import"].iter().any(|marker| link.contains(marker))
    };
    assert_eq!(page.split_whitespace().find(is_foreign), None);

    // The routes that the page requests exist, and programs still get the list of routes at the root.
    assert!(broker.admin_get("/").1.starts_with("/metrics\n/slowest\n/healthz\n/readyz\n"));
    let requested = page.split("get('").skip(1).filter_map(|rest| rest.split('\'').next());
    let requested: Vec<&str> = requested.filter(|route| !route.contains(['_', '/'])).collect();
    assert_eq!(requested, ["metrics", "shards", "storage", "slowest", "host", "cluster"]);

    let json = |path| -> Vec<serde_json::Value> {
        serde_json::from_str(&broker.admin_get(path).1).unwrap()
    };
    let shards = json("/shards");
    assert_eq!(
        shards.iter().map(|shard| shard["shard"].as_u64()).collect::<Vec<_>>(),
        [Some(0), Some(1)]
    );
    let is_complete =
        |check: &serde_json::Value| check["name"].is_string() && check["why"].is_string();
    assert!(json("/host").iter().all(is_complete));
}

#[test]
fn shards_show_their_cpu_time_and_their_busiest_partitions() {
    let broker = CliBroker::start_with(&["--shards", "2"]);
    broker.wait_ready();
    broker.ok(&["topic", "create", "idle"], b"");
    broker.ok(&["topic", "create", "busy"], b"");

    let shards = wait_for("the traffic and the CPU time are measured", || {
        broker.ok(&["produce", "busy"], b"value");
        let shards: serde_json::Value =
            serde_json::from_str(&broker.admin_get("/shards").1).unwrap();
        let fields = ["cpu_seconds", "cpu_ratio", "log_bytes", "bytes_in_per_second"];
        fields.iter().all(|field| shards[0][field].as_f64() > Some(0.0)).then_some(shards)
    });
    assert_eq!(shards[0]["busiest_partitions"][0]["topic"], "busy");
    assert!(shards[1]["partitions"] == 1 && shards[1]["log_bytes"] == 0, "{shards}");
    assert!(
        broker.admin_get("/metrics").1.contains("millrace_shard_cpu_seconds_total{shard=\"1\"} ")
    );
}

#[test]
fn the_page_data_covers_the_topics_of_all_shards_and_the_disk() {
    let broker = CliBroker::start_with(&["--shards", "2"]);
    broker.wait_ready();
    broker.ok(&["topic", "create", "empty"], b"");
    broker.ok(&["topic", "create", "orders", "--partitions", "3"], b"");
    broker.ok(&["produce", "orders"], &[b'x'; 5000]);

    let json =
        |path| -> serde_json::Value { serde_json::from_str(&broker.admin_get(path).1).unwrap() };
    let topics = wait_for("both topics are tallied", || {
        let topics = json("/topics");
        let is_tallied = topics[0]["partitions"] == 3
            && topics[0]["bytes"].as_u64() > Some(0)
            && topics[1]["bytes"] == 0;
        is_tallied.then_some(topics)
    });
    assert!(topics[0]["topic"] == "orders" && topics[1]["topic"] == "empty", "{topics}");

    let storage = json("/storage");
    let dir = &storage["log_dirs"][0];
    assert!(dir["bytes_free"].as_u64() > Some(0), "{storage}");
    assert!(dir["bytes_free"].as_u64() <= dir["bytes"].as_u64(), "{storage}");
    assert!(storage["cached_bytes"].as_u64() > Some(1 << 20), "{storage}");
}

#[test]
fn malformed_requests_are_rejected_and_the_port_keeps_serving() {
    let broker = CliBroker::start();
    let status = |request: &[u8]| {
        broker.admin_exchange(request).lines().next().map_or_default(str::to_owned)
    };

    assert_eq!(status(b"POST /metrics HTTP/1.1\r\n\r\n"), "HTTP/1.1 405 Method Not Allowed");
    assert_eq!(status(b"GET /secret HTTP/1.1\r\n\r\n"), "HTTP/1.1 404 Not Found");
    assert_eq!(status(b"\0\0\0\x0a\0\x12\0\0"), "HTTP/1.1 400 Bad Request");
    let endless = format!("GET /{} HTTP/1.1\r\n\r\n", "a".repeat(100_000));
    assert_eq!(status(endless.as_bytes()), "HTTP/1.1 431 Request Header Fields Too Large");
    broker.wait_ready();
}

#[test]
fn health_checks_pass_while_connections_beyond_the_limits_are_refused() {
    let broker = CliBroker::start();
    broker.wait_ready();
    let connect = |request: &str| {
        let mut stream = TcpStream::connect(&broker.admin).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        stream
    };

    // A complete request occupies a worker until the client closes the connection.
    for request in ["", "GET /metr", "GET / HTTP/1.1\r\n\r\n"] {
        let streams: Vec<TcpStream> = (0..100).map(|_| connect(request)).collect();
        for path in ["/healthz", "/readyz", "/caughtup", "/insync"] {
            assert_eq!(broker.admin_get(path).0, "HTTP/1.1 200 OK", "{path} during {request:?}");
        }

        let is_refused = |mut stream: &TcpStream| {
            let mut status = [0; 12];
            stream.read_exact(&mut status).is_ok() && status.ends_with(b"503")
        };
        assert!(streams.iter().any(is_refused), "no limit applies to {request:?}");
    }
}

#[test]
fn startup_fails_if_an_explicit_admin_address_is_in_use() {
    let taken = TcpListener::bind(ANY_PORT).unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let data = tempfile::tempdir().unwrap();
    let data_dir = data.path().to_str().unwrap();

    let output = run(
        &["serve", "--listen", "127.0.0.1:0", "--admin", &address, "--data-dir", data_dir],
        b"",
    );

    assert_eq!(output.status.code(), Some(1));
    let stderr = text(&output.stderr);
    assert!(stderr.contains("cannot bind") && stderr.contains(&address), "{stderr}");
}

#[test]
fn with_a_password_only_health_checks_are_open() {
    let broker = CliBroker::start_with(&["--set", "millrace.admin.password=a:b"]);
    broker.wait_ready();
    let get = |path: &str, credentials: &str| {
        let request = format!("GET {path} HTTP/1.1\r\nauthorization: {credentials}\r\n\r\n");
        broker.admin_exchange(request.as_bytes())
    };

    for path in [
        "/",
        "/metrics",
        "/slowest",
        "/page",
        "/shards",
        "/host",
        "/topics",
        "/storage",
        "/cluster",
        "/cluster/groups?limit=1",
    ] {
        assert_eq!(broker.admin_get(path), ("HTTP/1.1 401 Unauthorized".into(), String::new()));
        // "a:b" is the user a with the password b.
        for wrong in
            ["", "Bearer ", "Bearer a:", "Bearer a:bc", "Basic YTpi", "Basic !", "Other a:b"]
        {
            assert!(get(path, wrong).contains("WWW-Authenticate: Basic"), "{path}, {wrong}");
        }
        // The Basic credentials are "me:a:b". The user name is ignored.
        for right in ["Bearer a:b", "basic bWU6YTpi"] {
            let reply = get(path, right);
            assert!(reply.starts_with("HTTP/1.1 200") && !reply.contains("a:b"), "{path}, {right}");
        }
    }

    assert_eq!(broker.admin_get("/insync").0, "HTTP/1.1 200 OK");
}

#[test]
fn a_port_on_loopback_refuses_unknown_host_names() {
    let broker =
        CliBroker::start_with(&["--shards=1", "--set=millrace.admin.allowed.hosts=proxy.example"]);
    broker.wait_ready();

    for (path, host, status) in [
        ("/cluster", "other.example:9095", 403),
        ("/metrics", "other.example", 403),
        ("/readyz", "other.example", 200),
        ("/cluster", "proxy.example", 200),
        ("/cluster", "localhost:1234", 200),
        ("/cluster", broker.admin.as_str(), 200),
    ] {
        let request = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n\r\n");
        let reply = broker.admin_exchange(request.as_bytes());
        assert!(reply.starts_with(&format!("HTTP/1.1 {status}")), "{path} at {host}: {reply}");
    }
}

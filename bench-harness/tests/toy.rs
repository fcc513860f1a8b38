//! Runs the comparisons at a tiny size against the baselines, to check that they still work. No
//! assertion depends on timing.

use std::io::{self, Read as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use millrace_bench::baseline::{Files, Kind, Loop};
use millrace_bench::compare::{ArmResult, Workload, compare};
use millrace_bench::plot;
use millrace_bench::report::{Report, read_json, write_json};
use millrace_bench::rounds::Rounds;
use millrace_bench::server::{Placement, Server, Spec};
use millrace_bench::suites::{
    LatencyOptions, RoundTripsOptions, latency, latency_figures, round_trips,
};
use millrace_load::generator::{
    self, BatchShape, Consume, Pace, ProducePlan, ProduceShape, RunOptions,
};
use millrace_uring::Backend;

const SMALL: BatchShape = BatchShape { batch_bytes: 0, record_bytes: 200, records_max: 1 };
const LARGE: BatchShape =
    BatchShape { batch_bytes: 65_536, record_bytes: 1000, records_max: usize::MAX };

fn spec(kind: Kind, serve: Loop, files: Files) -> Spec {
    Spec::Baseline { kind, serve, files, fetch_bytes: 65_536 }
}

fn run(connections: usize, depth: usize, requests: u64) -> RunOptions {
    RunOptions { connections, depth, requests, pace: Pace::Closed }
}

#[allow(clippy::unwrap_used, reason = "a test")]
fn compare_toy(specs: &[Spec], workload: &Workload) -> Vec<ArmResult> {
    let dir = tempfile::tempdir().unwrap();
    let placement = Placement { dir: dir.path().to_owned(), server_cpu: None };
    let arms =
        compare(specs, workload, Rounds { warmup: 1, measured: 2 }, &placement, "toy").unwrap();

    assert_eq!(arms.len(), specs.len());
    for arm in &arms {
        assert_eq!(arm.samples.len(), 2, "{}", arm.name);
        assert_eq!(arm.ratios.len(), specs.len() - 1);
        assert!(arm.samples.iter().all(|sample| sample.cpu_us_per_request > 0.0), "{}", arm.name);
    }
    arms
}

#[test]
fn every_sink_serves_small_requests_of_many_connections() {
    let specs = [
        spec(Kind::Sink, Loop::Epoll, Files::Recycled),
        spec(Kind::Sink, Loop::Threads, Files::Nowhere),
        spec(Kind::Crcsink, Loop::Epoll, Files::Fresh),
        spec(Kind::SinkCo, Loop::Epoll, Files::Recycled),
    ];
    let run = run(8, 5, 500);
    compare_toy(&specs, &Workload::Produce { batch: SMALL, partitions: 16, acks: 1, run });
}

#[test]
fn large_batches_pass_the_checksum() {
    let specs = [
        spec(Kind::Crcsink, Loop::Epoll, Files::Recycled),
        spec(Kind::Crcsink, Loop::Threads, Files::Fresh),
    ];
    let run = run(1, 5, 40);
    let arms =
        compare_toy(&specs, &Workload::Produce { batch: LARGE, partitions: 1, acks: 1, run });
    assert!(arms[0].samples[0].mb_per_s > 0.0);
}

#[test]
fn a_source_feeds_discarding_and_copying_consumers() {
    for consume in [Consume::Discard, Consume::Copy] {
        let workload = Workload::Fetch {
            batch: LARGE,
            partitions: 2,
            batches: 4,
            fetch_bytes: 65_536,
            consume,
            run: run(2, 1, 40),
        };
        let specs = [
            spec(Kind::Source, Loop::Epoll, Files::Nowhere),
            spec(Kind::Source, Loop::Threads, Files::Nowhere),
        ];
        compare_toy(&specs, &workload);
    }
}

#[test]
fn a_damaged_batch_is_refused_by_crcsink() {
    let dir = tempfile::tempdir().unwrap();
    let placement = Placement { dir: dir.path().to_owned(), server_cpu: None };
    let kind = spec(Kind::Crcsink, Loop::Epoll, Files::Nowhere);
    let server = Server::start(&kind, &placement).unwrap();
    let shape = ProduceShape { topic: "toy".into(), partitions: 1, batch: SMALL, acks: 1 };
    let mut plan = ProducePlan::new(&shape).unwrap();

    generator::run(server.addr(), &mut plan, run(1, 1, 3)).unwrap();
    plan.damage();
    assert!(generator::run(server.addr(), &mut plan, run(1, 1, 3)).is_err());
}

/// Forwards one connection to `server`, and pauses for 100 ms after the first 10 kB of requests.
fn forward_with_pause(listener: &TcpListener, server: SocketAddr) -> io::Result<u64> {
    let (mut client, _) = listener.accept()?;
    let mut server = TcpStream::connect(server)?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;

    let mut from_server = server.try_clone()?;
    let mut to_client = client.try_clone()?;
    thread::spawn(move || io::copy(&mut from_server, &mut to_client));

    io::copy(&mut (&client).take(10_000), &mut server)?;
    thread::sleep(Duration::from_millis(100));
    io::copy(&mut client, &mut server)
}

#[test]
fn an_open_loop_counts_latency_from_when_a_request_was_due() {
    let dir = tempfile::tempdir().unwrap();
    let placement = Placement { dir: dir.path().to_owned(), server_cpu: None };
    let server = Server::start(&spec(Kind::Sink, Loop::Epoll, Files::Nowhere), &placement).unwrap();
    let shape = ProduceShape { topic: "toy".into(), partitions: 1, batch: SMALL, acks: 1 };
    let mut plan = ProducePlan::new(&shape).unwrap();
    let pace = Pace::Open(2_000.0);
    let options = RunOptions { connections: 1, depth: 1, requests: 400, pace };

    // The pause delays all requests that are due meanwhile.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy_addr = listener.local_addr().unwrap();
    let server_addr = server.addr();
    thread::spawn(move || forward_with_pause(&listener, server_addr));
    let outcome = generator::run(proxy_addr, &mut plan, options).unwrap();

    let waited = outcome.latency.count_between(40_000_000, outcome.latency.max());
    // 100 ms at 2,000 a second are 200 requests; those due in the first 60 ms waited 40 ms or more.
    assert!(waited >= 60, "{waited} requests of about 120 show the stall");
}

#[test]
fn latency_is_reported_for_every_server_and_rate_and_survives_json() {
    let dir = tempfile::tempdir().unwrap();
    let placement = Placement { dir: dir.path().to_owned(), server_cpu: None };
    let specs = [
        spec(Kind::Sink, Loop::Epoll, Files::Recycled),
        spec(Kind::Sink, Loop::Threads, Files::Nowhere),
    ];
    let options = LatencyOptions {
        rates: vec![200.0, 400.0],
        seconds: 0.2,
        repeats: 2,
        warmup_seconds: 0.05,
        batch: SMALL,
        partitions: 2,
        connections: 2,
    };

    let latencies = latency(&specs, &options, &placement).unwrap();
    let reported: Vec<f64> = latencies.iter().map(|result| result.rate).collect();
    assert_eq!(reported, [200.0, 200.0, 400.0, 400.0]);
    for result in &latencies {
        assert!(
            result.p50_us > 0.0 && result.p50_us <= result.p99_us && result.p99_us <= result.max_us
        );
        assert!(result.curve.is_sorted_by(|a, b| a.0 < b.0 && a.1 <= b.1), "{:?}", result.curve);
    }

    let figures = latency_figures("toy".to_owned(), &latencies);
    assert_eq!(figures.rows.len(), 4);

    let report = Report { latencies, tables: vec![figures], ..Report::default() };
    let path = dir.path().join("report.json");
    write_json(&report, &path).unwrap();
    let restored: Report = read_json(&path).unwrap();
    assert_eq!(restored.tables[0].rows, report.tables[0].rows);
    // Each rate has one plot.
    assert_eq!(plot::draw(&restored, dir.path()).unwrap().len(), 2);
}

#[test]
fn every_loop_of_this_build_echoes() {
    let dir = tempfile::tempdir().unwrap();
    let placement = Placement { dir: dir.path().to_owned(), server_cpu: None };
    let has_ring = millrace_uring::probe(Backend::Auto).backend == Backend::Uring;
    if !has_ring {
        millrace_skip::skip("the test needs io_uring");
    }

    let loops = [
        (Loop::Epoll, true),
        (Loop::Ring, has_ring),
        (Loop::Glommio, has_ring && cfg!(feature = "glommio")),
    ];
    let loops: Vec<Loop> = loops
        .into_iter()
        .filter_map(|(event_loop, is_available)| is_available.then_some(event_loop))
        .collect();

    let options = RoundTripsOptions { connections: 5, messages: 20, rounds: 1 };
    assert_eq!(round_trips(&loops, options, &placement).unwrap().rows.len(), loops.len());
}

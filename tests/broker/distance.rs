//! Compares a producer, a reassignment and a mirror of one partition with plain TCP on a long link.
//!
//! `.ci/soak distance` runs this test, and `docs/TESTING.md` lists its variables.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use millrace_engine::ProducerStamp;
use millrace_net::messages::produce::ProduceRequest;

use crate::support::{
    Broker, Cluster, Link, MILLRACE, Network, Node, NodeConfig, PLACED as TOPIC, PRODUCE_VERSION,
    TIMEOUT, batch, env_or, isolated, produce_request, run,
};

const MB: usize = 1_000_000;
const PERCENT_MIN: u64 = 80;

fn megabytes() -> u64 {
    env_or("DISTANCE_MB", 400)
}

/// Follows a transfer to its end, and returns its rate in kB/s after the first quarter.
fn rate_of(transferred: impl Fn() -> u64) -> u64 {
    let total = megabytes() * MB as u64;
    let began = Instant::now();
    // A response is stored all at once, so each sample waits for the end of such a step.
    let step_after = |bytes_min: u64| {
        let mut previous = transferred();
        let mut changed_at = Instant::now();
        let mut reached = None;
        loop {
            assert!(began.elapsed() < 5 * TIMEOUT, "the transfer stops at {previous} bytes");
            std::thread::sleep(Duration::from_millis(5));
            let bytes = transferred();
            if bytes != previous {
                changed_at = Instant::now();
                previous = bytes;
            }
            if bytes >= bytes_min
                && reached.get_or_insert(changed_at).elapsed() > Duration::from_millis(200)
            {
                return (bytes, changed_at);
            }
        }
    };

    let (first_bytes, first_at) = step_after(total / 4);
    let (last_bytes, last_at) = step_after(total);
    (last_bytes - first_bytes) / u64::try_from((last_at - first_at).as_millis()).unwrap()
}

fn stored_bytes(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory.join(format!("{TOPIC}-0"))).into_iter().flatten();
    let segments =
        entries.flatten().filter(|entry| entry.path().extension() == Some("log".as_ref()));
    segments.filter_map(|entry| Some(entry.metadata().ok()?.len())).sum()
}

fn tcp_rate(network: &Network) -> u64 {
    let host = &network.hosts[0];
    let listener = host.within(|| TcpListener::bind((host.ip, 0)).unwrap());
    let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (mut receiver, _) = listener.accept().unwrap();
    let total = AtomicU64::new(0);

    std::thread::scope(|scope| {
        scope.spawn(move || {
            let data = vec![7; MB];
            (0..megabytes()).for_each(|_| sender.write_all(&data).unwrap());
        });
        scope.spawn(|| {
            let mut buffer = vec![0; MB];
            while let count @ 1.. = receiver.read(&mut buffer).unwrap() {
                total.fetch_add(count as u64, Ordering::Relaxed);
            }
        });
        rate_of(|| total.load(Ordering::Relaxed))
    })
}

/// Pipelines batches of 1 MB, as librdkafka does.
fn producer_rate(leader: &Broker, directory: &Path) -> u64 {
    let request = produce_request(TOPIC, 0, batch(ProducerStamp::default(), [vec![7; MB]]));
    let mut connection = leader.connect();

    std::thread::scope(|scope| {
        scope.spawn(|| {
            (0..megabytes()).for_each(|_| connection.send(&request, PRODUCE_VERSION).unwrap());
            for _ in 0..megabytes() {
                connection.receive::<ProduceRequest>(PRODUCE_VERSION).unwrap();
            }
        });
        rate_of(|| stored_bytes(directory))
    })
}

fn compare_with_tcp(round_trip_ms: u64) {
    let link = Link {
        delay: Duration::from_millis(round_trip_ms) / 2,
        bytes_per_second: u32::try_from(env_or("DISTANCE_MBIT", 400) * 125_000).unwrap(),
    };
    let Some(network) = Network::create(3, link) else { return };
    let tcp = tcp_rate(&network);

    let program = std::env::var("MILLRACE").unwrap_or_else(|_| MILLRACE.to_owned());
    let config =
        |index: usize| NodeConfig::new(&[]).with_program(&program).on_host(&network.hosts[index]);
    let source = Cluster::of([0, 1].map(config));
    let target = Cluster::of([config(2)]);
    let leader = source.node(1);

    source.client().create_topic_on(TOPIC, &[1], &[]);
    let producer = producer_rate(leader, leader.dir());

    let copy_rate = |node: &Node, line: String| {
        let mut command = isolated(&program);
        command.args(line.split(' ')).args(["-b", &node.address.to_string()]);
        std::thread::scope(|scope| {
            scope.spawn(|| run(&mut command));
            rate_of(|| stored_bytes(node.dir()))
        })
    };
    let reassignment =
        copy_rate(source.node(2), format!("partition move {TOPIC} --to 1,2 --execute"));
    let mirror = copy_rate(
        target.node(1),
        format!("mirror create --from {} --topics {TOPIC}", leader.address),
    );

    let percents = [producer, reassignment, mirror].map(|rate| 100 * rate / tcp);
    println!("{round_trip_ms} ms: TCP {tcp} kB/s; producer, reassignment, mirror: {percents:?} %");
    assert!(percents.iter().all(|percent| *percent >= PERCENT_MIN));
}

#[test]
#[ignore = "it measures an optimized build"]
fn transfers_keep_up_with_tcp_at_30_ms() {
    compare_with_tcp(30);
}

#[test]
#[ignore = "it measures an optimized build"]
fn transfers_keep_up_with_tcp_at_150_ms() {
    compare_with_tcp(150);
}

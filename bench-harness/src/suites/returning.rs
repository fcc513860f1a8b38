//! Measures the latency of a connected client while many others reconnect with TLS and SASL, as
//! after a restart or a network partition.
//!
//! Each round uses a new broker. The measured client produces in an open loop, first during the
//! reconnects and then alone for the same time. Real clients would run on separate machines, so the
//! measured client gets CPU priority over the others. Otherwise the result would include its waits
//! for this program's CPU. The broker has no priority.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::thread::ScopedJoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use hdrhistogram::Histogram;
use indicatif::ProgressBar;
use millrace_client::Security;
use millrace_load::generator::{BatchShape, build_batch};
use millrace_load::meter;
use millrace_load::process::free_port;
use millrace_load::retry::retry;
use millrace_load::stats::{estimate, median_by};
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use millrace_uring::sys::{self, Poller};

use super::latency::micros;
use crate::figures::Figures;
use crate::run::broker::Broker;
use crate::run::recorder::histogram;
use crate::security::security_of;
use crate::server::{Placement, Server, Spec};

/// The parameters of the reconnect benchmark.
#[derive(Clone, Copy, Debug)]
pub struct ReturningOptions {
    /// The number of clients that reconnect.
    pub clients: usize,
    /// The number of measured rounds.
    pub rounds: usize,
}

/// One round.
struct Sample {
    during: Histogram<u64>,
    alone: Histogram<u64>,
    /// The time until the last client was connected.
    connect_ms: f64,
    /// The broker's CPU time per client.
    cpu_ms: f64,
}

const TOPIC: &str = "returning";
/// The time between two records of the measured client.
const GAP_NS: u64 = 1_000_000;
const RECORDS_MIN: u64 = 100;
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Measures each Millrace broker in `specs`, using SASL_SSL with generated test certificates.
pub fn returning(
    specs: &[Spec],
    options: ReturningOptions,
    placement: &Placement,
) -> Result<Figures> {
    ensure!(
        options.clients > 0 && options.rounds > 0,
        "nothing to measure: check the servers and the number of rounds"
    );

    sys::raise_open_files()?;
    let progress = ProgressBar::new((specs.len() * options.rounds) as u64);
    let mut rows = Vec::new();
    let mut is_fair = true;
    for spec in specs {
        let certificates = tempfile::tempdir_in(&placement.dir)?;
        let (tls_spec, security) = with_tls(spec, certificates.path(), "SASL_SSL")?;
        let mut samples = Vec::new();
        for _ in 0..options.rounds {
            let server = Server::launch_at(&tls_spec, placement, free_port()?, &[])?;
            // This runs on its own thread, so that the priority ends with the round.
            let prioritized = || {
                let has_priority = sys::become_realtime().is_ok();
                Ok((measure(&server, &security, options.clients)?, has_priority))
            };
            let measured: Result<_> = std::thread::scope(|scope| scope.spawn(prioritized).join())
                .map_err(|_| anyhow!("the measurement thread panicked"))?;
            let (sample, has_priority) = measured?;
            samples.push(sample);
            is_fair &= has_priority;
            progress.inc(1);
        }
        rows.push(row(spec.name(), &samples));
    }

    progress.finish_and_clear();
    let caveat = if is_fair {
        ""
    } else {
        "; without CAP_SYS_NICE, the measured client competes with them for this program's CPU"
    };
    let title = format!(
        "{} clients reconnect at once; medians of {} rounds{caveat}",
        options.clients, options.rounds
    );
    let columns = [
        "server",
        "all connected, ms",
        "CPU-ms each",
        "p50 alone, during us",
        "p99 alone, during us",
        "p99 ratio",
    ];
    Ok(Figures { title, columns: columns.map(str::to_owned).to_vec(), rows })
}

/// Returns the broker with a TLS listener of `protocol`, and its clients' settings. The
/// certificates are written to `directory`. With SASL_SSL, clients log in with PLAIN.
pub(super) fn with_tls(spec: &Spec, directory: &Path, protocol: &str) -> Result<(Spec, Security)> {
    let mut spec = spec.clone();
    let Spec::Millrace { program, set, .. } = &mut spec else {
        bail!("this benchmark supports only Millrace")
    };

    let output = Command::new(program).args(["certs", "make"]).arg(directory).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let file = |name: &str| directory.join(name).display().to_string();
    let module = "org.apache.kafka.common.security.plain.PlainLoginModule required";
    set.extend([
        format!("listener.security.protocol.map=PLAINTEXT:{protocol}"),
        "sasl.enabled.mechanisms=PLAIN".to_owned(),
        format!("listener.name.plaintext.plain.sasl.jaas.config={module} user_bench=bench;"),
        "ssl.keystore.type=PKCS12".to_owned(),
        format!("ssl.keystore.location={}", file("broker.p12")),
        "ssl.keystore.password=changeit".to_owned(),
    ]);

    let properties = [
        ("security.protocol", protocol),
        ("sasl.username", "bench"),
        ("sasl.password", "bench"),
        ("ssl.truststore.location", &file("ca.pem")),
    ];
    let security =
        security_of(&properties.map(|(key, value)| (key.to_owned(), value.to_owned())).into())?;
    Ok((spec, security))
}

/// Connects the measured client once the broker has started, creates its topic and warms it up.
fn first_client(addr: SocketAddr, security: &Security) -> Result<Broker> {
    let connect = || Broker::connect(&addr.to_string(), security);
    let mut broker = retry(Duration::from_millis(20), START_TIMEOUT, connect)?;

    let partitions = 1;
    let replicas = 1;
    broker.create_topic(TOPIC, partitions, replicas, &[])?;
    // The warm-up ends after the minimum number of records.
    write_until(&mut broker, |_| true)?;
    Ok(broker)
}

/// Measures one client's latency while `clients` others connect, and then for as long without that.
fn measure(server: &Server, security: &Security, clients: usize) -> Result<Sample> {
    let mut measured_client = first_client(server.addr(), security)?;
    let address = &server.addr().to_string();
    let reconnect = |count: usize| -> Result<Vec<Broker>> {
        // Idle priority keeps this thread from delaying the measured client. It is optional.
        let _idle = sys::become_idle();
        // All clients start their handshakes before the first one continues.
        let greeted = (0..count)
            .map(|_| Broker::begin_handshake(address, security))
            .collect::<Result<Vec<_>>>()?;
        greeted.into_iter().map(|stream| Broker::open(stream, security)).collect()
    };

    let before = meter::read(server.pid())?;
    let (during, joined) = std::thread::scope(|scope| {
        let threads =
            [clients / 2, clients.div_ceil(2)].map(|count| scope.spawn(move || reconnect(count)));
        let during = write_until(&mut measured_client, |_| {
            threads.iter().all(ScopedJoinHandle::is_finished)
        });
        (during, threads.map(ScopedJoinHandle::join))
    });

    // The clients stay connected until the end of the round.
    let connected = joined
        .into_iter()
        .map(|outcome| outcome.map_err(|_| anyhow!("a client thread panicked"))?);
    let _connected =
        connected.collect::<Result<Vec<_>>>().context("a client could not reconnect")?;
    let during = during?;

    let cpu_ms = meter::read(server.pid())?.since(before).cpu_ns as f64 / 1e6 / clients as f64;
    let alone = write_until(&mut measured_client, |count| count >= during.len())?;
    // The measured client wrote on its schedule until all had connected, so its count gives the
    // time.
    Ok(Sample { connect_ms: (during.len() * GAP_NS) as f64 / 1e6, during, alone, cpu_ms })
}

/// Writes at least `RECORDS_MIN` small records, until `is_over` accepts their count. Returns their
/// latencies from the scheduled time, in ns.
fn write_until(broker: &mut Broker, is_over: impl Fn(u64) -> bool) -> Result<Histogram<u64>> {
    let (batch, _) =
        build_batch(BatchShape { batch_bytes: 0, record_bytes: 100, records_max: 1 }, 1);
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(batch.into()) }];
    let topic =
        TopicProduceData { name: TOPIC.to_owned(), partition_data, ..TopicProduceData::default() };
    let request = ProduceRequest {
        acks: 1,
        timeout_ms: 30_000,
        topic_data: vec![topic],
        ..ProduceRequest::default()
    };

    // The empty poller serves only as a precise timer.
    let mut clock = Poller::new(1)?;
    let mut latencies = histogram();
    let began = sys::mono().0;
    while latencies.len() < RECORDS_MIN || !is_over(latencies.len()) {
        let due = began + latencies.len() * GAP_NS;
        while let Some(wait) = due.checked_sub(sys::mono().0) {
            clock.wait_exact(wait)?.for_each(drop);
        }

        let response = broker.call(&request, 12)?;
        let mut parts = response.responses.iter().flat_map(|topic| &topic.partition_responses);
        ensure!(
            parts.next().is_some_and(|part| part.error_code == 0),
            "the broker rejected a record"
        );
        latencies.record(sys::mono().0 - due)?;
    }
    Ok(latencies)
}

fn row(server: String, samples: &[Sample]) -> Vec<String> {
    let latencies = |quantile| {
        let alone = median_by(samples, |sample| micros(&sample.alone, quantile));
        let during = median_by(samples, |sample| micros(&sample.during, quantile));
        format!("{alone:.0}, {during:.0}")
    };
    let p99_ratio = |sample: &Sample| micros(&sample.during, 0.99) / micros(&sample.alone, 0.99);
    let ratios: Vec<f64> = samples.iter().map(p99_ratio).collect();

    vec![
        server,
        format!("{:.0}", median_by(samples, |sample| sample.connect_ms)),
        format!("{:.2}", median_by(samples, |sample| sample.cpu_ms)),
        latencies(0.5),
        latencies(0.99),
        estimate(&ratios).to_string(),
    ]
}

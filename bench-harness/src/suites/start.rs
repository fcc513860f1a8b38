//! Measures a broker's time to its first response: when empty, with partitions, and after a kill.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use indicatif::ProgressBar;
use millrace_load::client::Client;
use millrace_load::generator::{
    self, BatchShape, Pace, Plan as _, ProducePlan, ProduceShape, RunOptions,
};
use millrace_load::meter;
use millrace_load::retry::retry;
use millrace_load::stats::median;

use crate::figures::Figures;
use crate::rounds::Rounds;
use crate::server::{Placement, Server, Spec};

/// The parameters of the startup benchmark.
#[derive(Clone, Copy, Debug)]
pub struct StartOptions {
    /// The number of partitions of the topic.
    pub partitions: i32,
    /// The number of starts of each kind. The median is reported.
    pub repeats: usize,
    /// The MB that are written before each kill under load. With 0, those kills are skipped.
    pub load_mb: u32,
}

/// One start, or the creation of the partitions.
#[derive(Clone, Copy, Debug)]
struct Sample {
    /// The time to the first response, or `None` if this was not a start.
    response_ms: Option<f64>,
    /// The time until every partition's leader responds.
    all_ms: f64,
    /// The CPU time of the process until then.
    cpu_ms: f64,
    resident_mb: f64,
}

/// One broker's samples.
#[derive(Debug, Default)]
struct Arm {
    server: Option<Server>,
    empty: Vec<Sample>,
    created: Vec<Sample>,
    clean: Vec<Sample>,
    killed: Vec<Sample>,
    stops_ms: Vec<f64>,
}

const TOPIC: &str = "start";
/// The request that loads the broker before a kill.
const LOAD: BatchShape = BatchShape { batch_bytes: 0, record_bytes: 1000, records_max: 16 };
const CONNECTIONS: usize = 16;

/// Measures brokers in rounds of alternating order, and returns a table for each. A second table
/// for each has its starts after a kill under load.
pub fn start(specs: &[Spec], options: StartOptions, placement: &Placement) -> Result<Vec<Figures>> {
    let StartOptions { partitions, repeats, load_mb } = options;
    ensure!(repeats > 0, "--repeats must be above 0");

    let mut arms: Vec<Arm> = specs.iter().map(|_| Arm::default()).collect();
    let turns = || Rounds { warmup: 0, measured: repeats }.slots(specs.len()).map(|slot| slot.arm);
    for index in turns() {
        // Only the last server of each arm is kept, for the later measurements.
        drop(arms[index].server.take());
        let server = Server::start(&specs[index], placement)?;
        let response_ms = ms(server.startup_time());
        arms[index].empty.push(sample(&server, Some(response_ms), response_ms)?);
        arms[index].server = Some(server);
    }

    for Arm { server, created, .. } in &mut arms {
        let server = server.as_ref().context("it was started")?;
        let started = Instant::now();
        Client::connect(server.addr())?.create_topic(TOPIC, partitions, &[])?;
        created.push(sample(server, None, ms(started.elapsed()))?);
        write_to_all(server, partitions)?;
    }

    for index in turns() {
        let Arm { server, clean, stops_ms, .. } = &mut arms[index];
        let server = server.as_mut().context("it was started")?;
        stops_ms.push(ms(server.terminate()?));
        clean.push(restart(server, partitions)?);
    }

    for index in turns() {
        let Arm { server, killed, .. } = &mut arms[index];
        let server = server.as_mut().context("it was started")?;
        write_to_all(server, partitions)?;
        server.kill()?;
        killed.push(restart(server, partitions)?);
    }

    let mut tables: Vec<_> =
        specs.iter().zip(arms).map(|(spec, arm)| figures(spec, &arm, partitions)).collect();
    if load_mb > 0 {
        for spec in specs {
            tables.push(under_load(spec, options, placement)?);
        }
    }
    Ok(tables)
}

/// Kills a broker repeatedly under each durability contract, while its logs grow.
fn under_load(spec: &Spec, options: StartOptions, placement: &Placement) -> Result<Figures> {
    let StartOptions { partitions, repeats, load_mb } = options;
    let shape = ProduceShape { topic: TOPIC.to_owned(), partitions, batch: LOAD, acks: -1 };
    let synced = [("flush.messages".to_owned(), "1".to_owned())];

    let mut rows = Vec::new();
    let progress = ProgressBar::new(2 * repeats as u64);
    for (contract, configs) in [("page-cache", &[][..]), ("group-commit", &synced)] {
        let mut server = Server::start(spec, placement)?;
        Client::connect(server.addr())?.create_topic(TOPIC, partitions, configs)?;
        let mut bytes = 0;
        for _ in 0..repeats {
            bytes += load_and_kill(&mut server, &shape, load_mb)?;

            // The first record after the restart goes to the partition in the middle.
            let mut plan = ProducePlan::over(&shape, &[&[partitions / 2]])?;
            let single_request =
                RunOptions { connections: 1, depth: 1, requests: 1, pace: Pace::Closed };
            let started = Instant::now();
            server.restart()?;
            // Kafka responds before it leads its partitions.
            let produce = || generator::run(server.addr(), &mut plan, single_request);
            retry(Duration::from_millis(10), Duration::from_mins(1), produce)?;
            let first_ms = ms(started.elapsed());

            Client::connect(server.addr())?.await_leaders(TOPIC, partitions)?;
            let ready = sample(&server, None, ms(started.elapsed()))?;
            let cells =
                [bytes as f64 / 1e6, first_ms, ready.all_ms, ready.cpu_ms, ready.resident_mb];
            let cells = cells.map(|cell| format!("{cell:.0}"));
            rows.push([contract.to_owned()].into_iter().chain(cells).collect());
            progress.inc(1);
        }
    }

    progress.finish_and_clear();
    let title = format!(
        "{}: start after kill -9 under 16 kB requests to {partitions} partitions",
        spec.name()
    );
    let columns = [
        "contract",
        "MB in the logs",
        "first record acknowledged ms",
        "all partitions ms",
        "CPU ms since start",
        "RSS MB",
    ];
    Ok(Figures { title, columns: columns.map(str::to_owned).to_vec(), rows })
}

/// Writes `load_mb`, and then kills the broker with requests in flight. Returns the bytes that were
/// acknowledged.
fn load_and_kill(server: &mut Server, shape: &ProduceShape, load_mb: u32) -> Result<u64> {
    let addr = server.addr();
    let mut plan = ProducePlan::new(shape)?;
    plan.spread(usize::try_from(shape.partitions)?.div_ceil(CONNECTIONS));
    let requests = (u64::from(load_mb) * 1_000_000).div_ceil(plan.batch_bytes() as u64);
    let run = RunOptions { connections: CONNECTIONS, depth: 5, requests, pace: Pace::Closed };
    generator::run(addr, &mut plan, run)?;

    std::thread::scope(|scope| {
        // This run ends with an error when its connections break.
        scope.spawn(|| {
            generator::run(addr, &mut plan, RunOptions { requests: u32::MAX.into(), ..run })
        });
        std::thread::sleep(Duration::from_millis(100));
        server.kill()
    })?;
    Ok(plan.record_bytes())
}

/// Writes to every partition, so that each has data to recover.
fn write_to_all(server: &Server, partitions: i32) -> Result<()> {
    let batch = BatchShape { batch_bytes: 0, record_bytes: 1000, records_max: 10 };
    let mut plan =
        ProducePlan::new(&ProduceShape { topic: TOPIC.to_owned(), partitions, batch, acks: 1 })?;
    let requests = u64::try_from(partitions)? * 4;
    let run = RunOptions { connections: 1, depth: 5, requests, pace: Pace::Closed };
    generator::run(server.addr(), &mut plan, run).map(drop)
}

fn restart(server: &mut Server, partitions: i32) -> Result<Sample> {
    let started = Instant::now();
    let response_ms = ms(server.restart()?);
    Client::connect(server.addr())?.await_leaders(TOPIC, partitions)?;
    sample(server, Some(response_ms), ms(started.elapsed()))
}

fn sample(server: &Server, response_ms: Option<f64>, all_ms: f64) -> Result<Sample> {
    let cpu_ms = meter::read(server.pid())?.cpu_ns as f64 / 1e6;
    let resident_mb = meter::memory(server.pid())?.resident as f64 / 1e6;
    Ok(Sample { response_ms, all_ms, cpu_ms, resident_mb })
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

fn figures(spec: &Spec, arm: &Arm, partitions: i32) -> Figures {
    let row = |label: String, samples: &[Sample]| {
        let cell = |figure: fn(&Sample) -> Option<f64>| {
            let values: Vec<f64> = samples.iter().filter_map(figure).collect();
            if values.is_empty() { "-".to_owned() } else { format!("{:.1}", median(&values)) }
        };
        vec![
            label,
            cell(|sample| sample.response_ms),
            cell(|sample| Some(sample.all_ms)),
            cell(|sample| Some(sample.cpu_ms)),
            cell(|sample| Some(sample.resident_mb)),
        ]
    };

    let rows = vec![
        row("first start, empty directory".to_owned(), &arm.empty),
        row(format!("create {partitions} partitions"), &arm.created),
        row(format!("start after a clean stop, {partitions} partitions"), &arm.clean),
        row(format!("start after kill -9, {partitions} partitions"), &arm.killed),
    ];
    let title = format!("{}: a clean stop took {:.1} ms", spec.name(), median(&arm.stops_ms));
    let columns =
        ["state", "first response ms", "all partitions ms", "CPU ms since start", "RSS MB"];
    Figures { title, columns: columns.map(str::to_owned).to_vec(), rows }
}

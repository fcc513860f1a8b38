//! Measures the CPU time per GB of a mirror and of MirrorMaker 2, which copy the same records from
//! one Apache Kafka broker at the same time. MirrorMaker writes to a second Kafka broker.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, value_parser};
use indicatif::ProgressBar;
use millrace_load::client::Client;
use millrace_load::generator::{BatchShape, build_batch};
use millrace_load::meter;
use millrace_load::process::{ServerDir, ServerProcess};
use millrace_load::stats::{median, paired_ratio};
use millrace_net::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic,
};
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use millrace_text::units::Unit;

use super::trio::wait_for;
use crate::chart::{Axis, Chart, Frame, Scale, Series};
use crate::figures::Figures;
use crate::leash::Leash;
use crate::server::{Placement, Server, Spec};

const TOPIC: &str = "mirrored";
const PARTITIONS: i32 = 4;
const ARMS: [&str; 3] = [
    "Millrace broker with the mirror",
    "MirrorMaker 2 alone",
    "MirrorMaker 2 and its Kafka broker",
];

/// The parameters of the mirroring benchmark.
#[derive(Args, Clone, Debug)]
pub struct MirrorOptions {
    /// The directory whose libs/ has the jars of Kafka with MirrorMaker 2.
    #[arg(long, default_value = "target/interop-cache/kafka")]
    mirror_maker_home: PathBuf,
    /// Further lines for MirrorMaker's properties, such as to.producer.batch.size=262144.
    #[arg(long, value_name = "KEY=VALUE")]
    mirror_maker_set: Vec<String>,
    /// The megabytes that are copied in each round.
    #[arg(long, default_value_t = 200, value_parser = Unit::MEGABYTES.within::<u32>(1..=65_535))]
    round_mb: u32,
    /// The number of measured rounds.
    #[arg(long, default_value_t = 7, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    /// The number of rounds before those, in which the JVMs compile.
    #[arg(long, default_value_t = 12)]
    warmup: u16,
    /// The size of a record. Batches have about 64 kB and are not compressed.
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u16).range(1..))]
    record_bytes: u16,
    /// The file for the plot of all rounds.
    #[arg(long, default_value = "target/mirror.svg")]
    plot: PathBuf,
}

/// A MirrorMaker process, which is killed when this is dropped.
struct MirrorMaker {
    process: ServerProcess,
    dir: ServerDir,
    _leash: Leash,
}

impl MirrorMaker {
    /// Starts MirrorMaker with its default settings, and the garbage collector of Kafka's scripts.
    fn start(
        options: &MirrorOptions,
        from: &Server,
        to: &Server,
        placement: &Placement,
    ) -> Result<Self> {
        let dir = ServerDir::create(&placement.dir)?;
        let mut lines = vec![format!(
            "clusters=from,to\nfrom.bootstrap.servers={}\nto.bootstrap.servers={}\n\
             from->to.enabled=true\nfrom->to.topics={TOPIC}\nreplication.factor=1\n\
             replication.policy.class=org.apache.kafka.connect.mirror.IdentityReplicationPolicy",
            from.addr(),
            to.addr()
        )];
        let topics = "checkpoints.topic heartbeats.topic offset-syncs.topic offset.storage \
                      status.storage config.storage";
        lines.extend(topics.split(' ').map(|topic| format!("{topic}.replication.factor=1")));
        lines.extend_from_slice(&options.mirror_maker_set);

        let properties = dir.path().join("mirror.properties");
        std::fs::write(&properties, lines.join("\n"))?;

        let mut command = Command::new("java");
        command.args(["-Xms1g", "-Xmx1g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-cp"]);
        command.arg(options.mirror_maker_home.join("libs/*"));
        command.arg("org.apache.kafka.connect.mirror.MirrorMaker").arg(properties);
        let process = dir.spawn(&mut command, placement.server_cpu.as_slice())?;
        Ok(Self { _leash: Leash::on(&process.child)?, process, dir })
    }
}

/// Runs the benchmark with the first Millrace broker and the Kafka broker of `specs`.
pub fn mirror(specs: &[Spec], options: &MirrorOptions, placement: &Placement) -> Result<Figures> {
    let [own @ Spec::Millrace { program, .. }, .., kafka @ Spec::Kafka { .. }] = specs else {
        bail!("this benchmark needs Millrace and --kafka bench-harness/kafka.sh");
    };
    let libs = options.mirror_maker_home.join("libs");
    ensure!(libs.is_dir(), "{} is missing; run tests/interop/install.sh java", libs.display());

    let source = start(kafka, placement)?;
    let target = start(kafka, placement)?;
    let millrace = start(own, placement)?;
    let mut source_client = Client::connect(source.addr())?;
    let mut target_client = Client::connect(target.addr())?;
    let mut millrace_client = Client::connect(millrace.addr())?;

    let settings = [("segment.bytes", "33554432"), ("retention.ms", "-1")];
    let settings = settings.map(|(key, value)| (key.to_owned(), value.to_owned()));
    source_client.create_topic(TOPIC, PARTITIONS, &settings)?;

    let mut maker = MirrorMaker::start(options, &source, &target, placement)?;
    let create =
        format!("mirror create --from {} --topics {TOPIC} -b {}", source.addr(), millrace.addr());
    let created = Command::new(program).args(create.split(' ')).output()?;
    ensure!(created.status.success(), "{}", String::from_utf8_lossy(&created.stderr));

    let count = u64::from(options.warmup) + u64::from(options.rounds);
    let progress = ProgressBar::new(count);
    let mut costs = ARMS.map(|_| Vec::new());
    for _ in 0..count {
        let millrace_before = meter::read(millrace.pid())?;
        let maker_before = meter::read(maker.process.pid())?;
        let target_before = meter::read(target.pid())?;

        let bytes = produce(&mut source_client, options)?;
        let ends = source_client.end_offsets(TOPIC, PARTITIONS)?;
        for client in [&mut target_client, &mut millrace_client] {
            wait_for("the copy", || {
                Ok(client.end_offsets(TOPIC, PARTITIONS)? == ends || maker.process.has_exited()?)
            })?;
        }

        ensure!(!maker.process.has_exited()?, "MirrorMaker has exited:\n{}", maker.dir.log_tail());

        // Nanoseconds per byte are seconds per GB.
        let cost = |pid, before| {
            meter::read(pid).map(|now| now.since(before).cpu_ns as f64 / bytes as f64)
        };
        let millrace_cost = cost(millrace.pid(), millrace_before)?;
        let maker_cost = cost(maker.process.pid(), maker_before)?;
        let target_cost = cost(target.pid(), target_before)?;
        for (samples, cost) in
            costs.iter_mut().zip([millrace_cost, maker_cost, maker_cost + target_cost])
        {
            samples.push(cost);
        }

        // Deleting the copied records bounds the disk use of the two Kafka brokers.
        delete_records(&mut source_client)?;
        delete_records(&mut target_client)?;
        progress.inc(1);
    }

    progress.finish_and_clear();
    summarize(options, &costs)
}

/// Starts a broker that soon frees the space of deleted records.
fn start(spec: &Spec, placement: &Placement) -> Result<Server> {
    let mut spec = spec.clone();
    if let Spec::Millrace { set, .. } | Spec::Kafka { set, .. } = &mut spec {
        set.extend(
            ["log.segment.delete.delay.ms=0", "log.retention.check.interval.ms=2000"]
                .map(str::to_owned),
        );
    }
    Server::start(&spec, placement)
}

/// Writes one round's records, and returns their size.
fn produce(client: &mut Client, options: &MirrorOptions) -> Result<usize> {
    let record_bytes = usize::from(options.record_bytes);
    let shape = BatchShape { batch_bytes: 0, record_bytes, records_max: 65_536 / record_bytes };
    let batch = bytes::Bytes::from(build_batch(shape, 1).0);
    let partitions =
        (0..PARTITIONS).map(|index| PartitionProduceData { index, records: Some(batch.clone()) });
    let topic = TopicProduceData {
        name: TOPIC.to_owned(),
        partition_data: partitions.collect(),
        ..Default::default()
    };
    let request = ProduceRequest {
        acks: 1,
        timeout_ms: 30_000,
        topic_data: vec![topic],
        ..Default::default()
    };

    let mut bytes = 0;
    while bytes < options.round_mb as usize * 1_000_000 {
        for result in
            client.call(&request, 9)?.responses.iter().flat_map(|topic| &topic.partition_responses)
        {
            ensure!(result.error_code == 0, "the source rejects records: {result:?}");
            bytes += batch.len();
        }
    }
    Ok(bytes)
}

/// Deletes all records, to bound the disk space. The mirror follows the source's log start offset.
fn delete_records(client: &mut Client) -> Result<()> {
    // Offset -1 stands for the high watermark.
    let partitions = (0..PARTITIONS)
        .map(|partition_index| DeleteRecordsPartition { partition_index, offset: -1 });
    let topics =
        vec![DeleteRecordsTopic { name: TOPIC.to_owned(), partitions: partitions.collect() }];
    client.call(&DeleteRecordsRequest { topics, timeout_ms: 30_000 }, 1).map(drop)
}

/// Writes the plot and returns the table. `costs` has the CPU-seconds per GB of each of [`ARMS`] in
/// every round, including the warm-up.
fn summarize(options: &MirrorOptions, costs: &[Vec<f64>; 3]) -> Result<Figures> {
    let title = format!("Copying records of {} bytes: CPU-seconds per GB", options.record_bytes);
    let series = ARMS.iter().zip(costs).map(|(name, costs)| Series {
        name: (*name).to_owned(),
        points: (1_u32..).map(f64::from).zip(costs.iter().copied()).collect(),
    });
    let chart = Chart {
        title: title.clone(),
        note: format!("Each round copies {} MB. The warm-up is shaded.", options.round_mb),
        x: Axis { scale: Scale::Linear, label: |round| format!("round {round}") },
        y: Axis { scale: Scale::Log, label: |seconds| format!("{seconds:.1} s") },
        series: series.collect(),
        shaded_to: Some(options.warmup.into()),
        marks: Vec::new(),
    };
    let svg = chart.svg((960, 540), Frame::Standalone);
    std::fs::write(&options.plot, svg).with_context(|| options.plot.display().to_string())?;

    let measured = costs.each_ref().map(|costs| &costs[options.warmup.into()..]);
    let rows = ARMS.iter().zip(measured).map(|(name, costs)| {
        let ratio = paired_ratio(costs, measured[0], |cost| *cost);
        vec![(*name).to_owned(), format!("{:.2}", median(costs)), format!("{ratio:.1}")]
    });
    let columns = ["process", "CPU-s per GB", "times Millrace"].map(str::to_owned).to_vec();
    Ok(Figures { title, columns, rows: rows.collect() })
}

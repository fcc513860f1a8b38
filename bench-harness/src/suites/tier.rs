//! Measures tiered storage: its effect on produce latency, its throughput and its fixed costs.
//!
//! The store is the one in the broker's settings, or else a directory. Each broker gets a new
//! prefix in it, which is emptied afterwards.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::AsFd as _;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use indicatif::ProgressBar;
use millrace_io::{StoreAction, StoreRequest, StoreResponse};
use millrace_load::client::{Client, ConfigOf};
use millrace_load::meter;
use millrace_load::process::{DIRECTORY_PREFIX, free_port};
use millrace_load::stats::estimate;
use millrace_net::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic,
};
use millrace_uring::sys;
use tempfile::TempDir;

use super::backfill::{
    CACHED_FETCHES, COLUMNS, Sample, append, consume, fill, measure, measure_alone, summarize,
};
use super::latency::LatencyResult;
use super::trio::wait_for;
use crate::figures::Figures;
use crate::membership::cluster_metadata;
use crate::server::{Placement, Server, Spec};

/// The parameters of the tiered storage benchmark.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct TierOptions {
    /// The data that each round uploads and reads, in MB.
    #[arg(long, default_value_t = 400)]
    pub backlog_mb: u32,
    /// The rate of uploads and reads while latency is measured, in MB/s.
    #[arg(long, default_value_t = 100)]
    pub transfer_mb: u32,
    /// The produce requests per second.
    #[arg(long, default_value_t = 5000)]
    pub rate: u32,
    /// The size of the partition that gets a new replica, in MB. The store needs this much space.
    #[arg(long, default_value_t = 10_000)]
    pub partition_mb: u32,
    /// The number of measured rounds.
    #[arg(long = "pairs", default_value_t = 5)]
    pub rounds: usize,
}

const PHASES: [&str; 4] =
    ["no transfer", "upload", "consumer from the store", "consumer from cache"];
const TOPIC: &str = "backlog";
/// The threads of the plain download, and the bytes that each requests at once.
const DOWNLOADERS: u64 = 8;
const RANGE_BYTES: u64 = 8 << 20;
/// The most data that waits for an upload with the default settings, in MB.
const TAIL_MB: u32 = 128;
const IDLE: Duration = Duration::from_secs(5);
/// The special timestamps of ListOffsets.
const LATEST: i64 = -1;
const EARLIEST_LOCAL: i64 = -4;

/// The name of a figure, and its samples.
type Figure = (&'static str, Vec<f64>);

/// Measures each broker in turn. Returns two tables and the latency curves.
pub fn tier(
    specs: &[Spec],
    options: TierOptions,
    placement: &Placement,
) -> Result<(Vec<Figures>, Vec<LatencyResult>)> {
    let TierOptions { backlog_mb, transfer_mb, rate, partition_mb, rounds } = options;
    ensure!((1..=4000).contains(&backlog_mb), "--backlog-mb must be between 1 and 4000");
    ensure!(partition_mb > backlog_mb, "--partition-mb must exceed --backlog-mb");
    ensure!(
        transfer_mb > 0 && rate > 0 && rounds > 0,
        "--transfer-mb, --rate and --pairs must be above 0"
    );

    let progress = ProgressBar::new((specs.len() * (2 * rounds + 1)) as u64);
    let mut latency = Figures {
        title: format!(
            "{rate} produce requests/s of 1,000 B during transfers of {backlog_mb} MB, medians of {rounds} rounds"
        ),
        columns: COLUMNS.map(str::to_owned).to_vec(),
        rows: Vec::new(),
    };
    let mut costs = Figures {
        title: format!("Transfers without a rate limit, and a partition of {partition_mb} MB"),
        columns: ["figure", "median", "low", "high"].map(str::to_owned).to_vec(),
        rows: Vec::new(),
    };

    let mut curves = Vec::new();
    for spec in specs {
        let bench = Bench::start(spec, options, placement)?;
        summarize(spec, rate, &PHASES, &bench.latency(&progress)?, &mut latency.rows, &mut curves)?;
        for (name, samples) in [bench.throughput(&progress)?, bench.large_partition()?].concat() {
            let interval = estimate(&samples);
            let cells =
                [interval.median, interval.low, interval.high].map(|value| format!("{value:.2}"));
            costs
                .rows
                .push([format!("{}, {name}", spec.name())].into_iter().chain(cells).collect());
        }
        progress.inc(1);
    }

    progress.finish_and_clear();
    Ok((vec![latency, costs], curves))
}

/// A broker and its store, in the order in which they must be dropped.
struct Bench {
    server: Server,
    store: Store,
    options: TierOptions,
}

impl Bench {
    fn start(spec: &Spec, options: TierOptions, placement: &Placement) -> Result<Self> {
        let mut spec = spec.clone();
        let Spec::Millrace { set, .. } = &mut spec else { bail!("this benchmark needs Millrace") };
        // This comes first, so that the user's settings override it.
        set.insert(0, "remote.log.manager.task.interval.ms=100".to_owned());
        let store = Store::open(set, placement)?;
        Ok(Self { server: Server::start(&spec, placement)?, store, options })
    }

    /// Returns the samples of each of [`PHASES`].
    fn latency(&self, progress: &ProgressBar) -> Result<[Vec<Sample>; 4]> {
        let server = &self.server;
        let TierOptions { backlog_mb, transfer_mb, rate, rounds, .. } = self.options;

        self.client()?.create_topic("tail", 1, &[])?;
        self.limit_uploads(i64::from(transfer_mb) * 1_000_000)?;
        let cached = fill(server, "cached", CACHED_FETCHES)?;
        // At 1 MB/s, each byte takes one µs. A fetch has about 1 MB, so `backlog_mb` also counts
        // fetches.
        let pause = Duration::from_micros(cached.fetch_bytes.into()) / transfer_mb;
        let bytes = u64::from(backlog_mb) * u64::from(cached.fetch_bytes);

        let mut alone = Vec::new();
        let mut uploading = Vec::new();
        let mut from_store = Vec::new();
        let mut from_cache = Vec::new();
        for _ in 0..rounds {
            let backlog = fill(server, TOPIC, backlog_mb)?;
            self.sync()?;
            alone.push(measure_alone(server, rate, pause * backlog_mb)?);
            uploading.push(measure(server, rate, || self.offload().map(|()| bytes))?);

            self.sync()?;
            from_store
                .push(measure(server, rate, || consume(server, &backlog, backlog_mb, pause))?);
            from_cache.push(measure(server, rate, || consume(server, &cached, backlog_mb, pause))?);
            self.delete_topic()?;
            progress.inc(1);
        }
        self.limit_uploads(i64::MAX)?;
        Ok([alone, uploading, from_store, from_cache])
    }

    /// Measures uploads and remote reads without a rate limit, and a download that bypasses the
    /// broker.
    fn throughput(&self, progress: &ProgressBar) -> Result<Vec<Figure>> {
        let TierOptions { backlog_mb, rounds, .. } = self.options;
        let mut figures = [
            "upload MB/s",
            "broker CPU s per uploaded GB",
            "remote read MB/s",
            "broker CPU s per read GB",
            "plain download MB/s",
            "remote read / plain download",
        ]
        .map(|name| (name, Vec::new()));

        for _ in 0..rounds {
            let backlog = fill(&self.server, TOPIC, backlog_mb)?;
            let bytes = u64::from(backlog_mb) * u64::from(backlog.fetch_bytes);
            self.sync()?;
            let (upload, upload_cpu) = self.transfer(|| self.offload().map(|()| bytes))?;
            self.sync()?;

            // Both readers find the store's own caches warm.
            self.store.download()?;
            let (read, read_cpu) =
                self.transfer(|| consume(&self.server, &backlog, backlog_mb, Duration::ZERO))?;
            let (plain, _) = self.transfer(|| self.store.download())?;

            for ((_, samples), value) in
                figures.iter_mut().zip([upload, upload_cpu, read, read_cpu, plain, read / plain])
            {
                samples.push(value);
            }
            self.delete_topic()?;
            progress.inc(1);
        }
        Ok(figures.to_vec())
    }

    /// Returns the MB/s and the broker's CPU seconds per GB of a transfer, which returns its bytes.
    fn transfer(&self, run: impl FnOnce() -> Result<u64>) -> Result<(f64, f64)> {
        let before = meter::read(self.server.pid())?.cpu_ns;
        let started = Instant::now();
        let bytes = run()? as f64;
        let rate = bytes / 1e6 / started.elapsed().as_secs_f64();
        Ok((rate, meter::read(self.server.pid())?.cpu_ns.saturating_sub(before) as f64 / bytes))
    }

    /// Grows a partition in the store, and measures memory, idle requests and a new replica.
    fn large_partition(&self) -> Result<Vec<Figure>> {
        let TierOptions { backlog_mb, partition_mb, .. } = self.options;
        let metrics_after = |pause| {
            thread::sleep(pause);
            self.server.metrics()
        };
        let growth = |from: &BTreeMap<String, f64>, to: &BTreeMap<String, f64>, name: &str| {
            let values = to.get(name).zip(from.get(name));
            values.map(|(to, from)| to - from).with_context(|| format!("there is no metric {name}"))
        };

        fill(&self.server, TOPIC, backlog_mb)?;
        self.offload()?;
        let small = metrics_after(Duration::from_secs(1));
        for _ in 1..partition_mb.div_ceil(backlog_mb) {
            append(&self.server, TOPIC, backlog_mb)?;
            self.offload()?;
        }

        let large = metrics_after(Duration::from_secs(1));
        let idle = metrics_after(IDLE);
        let memory = growth(&small, &large, "millrace_tier_manifest_bytes")?
            / growth(&small, &large, "millrace_tier_segments")?;

        // Uploads are effectively paused, so that the new replica has a local tail to copy.
        self.limit_uploads(1)?;
        append(&self.server, TOPIC, TAIL_MB.min(backlog_mb))?;
        Ok(vec![
            ("bytes of memory per remote segment", vec![memory]),
            ("requests while idle", vec![growth(&large, &idle, "millrace_tier_requests_total")?]),
            ("seconds until a new replica is in sync", vec![self.add_replica()?.as_secs_f64()]),
        ])
    }

    /// Starts a second node. Returns the time from the reassignment until it is in the ISR.
    fn add_replica(&self) -> Result<Duration> {
        let join = ["--set=node.id=2".to_owned(), format!("--join={}", self.server.addr())];
        let mut second =
            Server::launch_at(self.server.spec(), self.server.placement(), free_port()?, &join)?;
        second.await_response()?;

        let metadata = || cluster_metadata(self.server.addr());
        wait_for("the second node", || Ok(metadata()?.brokers.len() == 2))?;

        let partitions =
            vec![ReassignablePartition { partition_index: 0, replicas: Some(vec![1, 2]) }];
        let topics = vec![ReassignableTopic { name: TOPIC.to_owned(), partitions }];
        let started = Instant::now();
        self.client()?
            .call(&AlterPartitionReassignmentsRequest { topics, ..Default::default() }, 0)?;
        wait_for("the new replica", || {
            let topic =
                metadata()?.topics.into_iter().find(|topic| topic.name.as_deref() == Some(TOPIC));
            let partitions = topic.map_or_default(|topic| topic.partitions);
            Ok(partitions.iter().any(|partition| partition.isr_nodes.len() == 2))
        })?;
        Ok(started.elapsed())
    }

    /// Enables tiering, and waits until the topic's records are only in the store.
    fn offload(&self) -> Result<()> {
        let mut client = self.client()?;
        let settings = [
            ("remote.storage.enable", "true"),
            ("local.retention.bytes", "0"),
            ("file.delete.delay.ms", "0"),
        ];
        client.set_configs(ConfigOf::Topic(TOPIC), &settings)?;
        let end = offset(&mut client, LATEST)?;
        wait_for("the upload", || Ok(offset(&mut client, EARLIEST_LOCAL)? == end))
    }

    fn delete_topic(&self) -> Result<()> {
        self.client()?.delete_topic(TOPIC)?;
        wait_for("the deletion", || Ok(self.store.keys("topics/")?.is_empty()))
    }

    fn limit_uploads(&self, bytes_per_second: i64) -> Result<()> {
        let setting =
            ("remote.log.manager.copy.max.bytes.per.second", &*bytes_per_second.to_string());
        self.client()?.set_configs(ConfigOf::Broker(""), &[setting])
    }

    /// Writes back the dirty pages of the broker's filesystem, so that they do not disturb the next
    /// step.
    fn sync(&self) -> Result<()> {
        Ok(sys::sync_filesystem(File::open(&self.server.placement().dir)?.as_fd())?)
    }

    fn client(&self) -> Result<Client> {
        Client::connect(self.server.addr())
    }
}

fn offset(client: &mut Client, timestamp: i64) -> Result<i64> {
    let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: TOPIC.to_owned(), partitions }];
    let response =
        client.call(&ListOffsetsRequest { replica_id: -1, topics, ..Default::default() }, 8)?;

    let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
    let listed = partitions.find(|partition| partition.error_code == 0);
    Ok(listed.context("ListOffsets has failed")?.offset)
}

/// A prefix that only this run uses.
struct Store {
    client: millrace_store::Client,
    _directory: TempDir,
}

impl Store {
    /// Opens a unique prefix of the store that the broker settings `set` name, or a temporary
    /// directory if they name none. The resulting URL is appended to `set`.
    fn open(set: &mut Vec<String>, placement: &Placement) -> Result<Self> {
        let directory =
            tempfile::Builder::new().prefix(DIRECTORY_PREFIX).tempdir_in(&placement.dir)?;
        let last_value = |set: &[String], name: &str| {
            set.iter()
                .rev()
                .find_map(|pair| Some(pair.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
        };

        let path = directory.path().canonicalize()?;
        let url = last_value(set, millrace_store::URL).map_or_else(
            || format!("file://{}", path.display()),
            |url| {
                format!(
                    "{}/{}",
                    url.trim_end_matches('/'),
                    path.file_name().unwrap_or_default().display()
                )
            },
        );
        set.push(format!("{}={url}", millrace_store::URL));

        let client =
            millrace_store::open(&|name| last_value(set, name), &millrace_store::process_variable);
        let store = Self { client: client.map_err(anyhow::Error::msg)?, _directory: directory };

        // A store that is unusable fails here, before the broker starts.
        store.keys("topics/")?;
        Ok(store)
    }

    fn call(&self, key: &str, action: StoreAction) -> Result<StoreResponse> {
        (self.client)(StoreRequest { key: key.to_owned(), action })
            .map_err(|error| anyhow!(error.message))
    }

    fn keys(&self, prefix: &str) -> Result<Vec<String>> {
        let mut all_keys = Vec::new();
        let mut request = Some(StoreAction::List(None));
        while let Some(action) = request
            && let StoreResponse::Keys(keys, next) = self.call(prefix, action)?
        {
            all_keys.extend(keys);
            request = next.map(|token| StoreAction::List(Some(token)));
        }
        Ok(all_keys)
    }

    /// Downloads all segments in parallel ranges, and discards them. Returns their size.
    fn download(&self) -> Result<u64> {
        let mut keys = self.keys("topics/")?;
        keys.retain(|key| key.rsplit('.').next() == Some("log"));

        // Each thread downloads one in `DOWNLOADERS` ranges of each object, starting with range
        // `first`.
        let stripe = &|first: u64| -> Result<u64> {
            let mut total = 0;
            for key in &keys {
                let mut start = first * RANGE_BYTES;
                while let StoreResponse::Object(body, _) =
                    self.call(key, StoreAction::Get(Some(start..start + RANGE_BYTES)))?
                    && !body.is_empty()
                {
                    total += body.len() as u64;
                    start += DOWNLOADERS * RANGE_BYTES;
                }
            }
            Ok(total)
        };

        thread::scope(|scope| {
            let threads: Vec<_> =
                (0..DOWNLOADERS).map(|first| scope.spawn(move || stripe(first))).collect();
            threads
                .into_iter()
                .map(|thread| thread.join().map_err(|_| anyhow!("a download has panicked"))?)
                .sum()
        })
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        for key in self.keys("").unwrap_or_default() {
            // A failing store has already ended the benchmark with its error.
            drop(self.call(&key, StoreAction::Delete));
        }
    }
}

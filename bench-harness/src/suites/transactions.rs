//! Measures sequential transactions over several partitions, compared with the same records without
//! transactions.
//!
//! Each producer has one connection and waits for every response. Latency runs from a transaction's
//! first byte to the commit response, or to the produce response without a transaction.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use hdrhistogram::Histogram;
use millrace_engine::{ProducerId, ProducerStamp};
use millrace_load::client::Client;
use millrace_load::generator::{BatchShape, build_batch, stamp_batch};
use millrace_load::meter;
use millrace_load::stats::median_by;
use millrace_net::messages::end_txn::EndTxnRequest;
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

use crate::figures::Figures;
use crate::rounds::Rounds;
use crate::server::{Placement, Server, Spec};

/// The parameters of the transactions benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionsOptions {
    /// The number of concurrent producers.
    pub producers: usize,
    /// The number of transactions per producer and run.
    pub transactions: usize,
    /// The number of records per transaction, spread over the partitions.
    pub records: usize,
    /// The size of a record's value in bytes.
    pub record_bytes: usize,
    /// The number of partitions. Every transaction writes to all of them.
    pub partitions: usize,
    /// The number of measured runs per server, with and without transactions, after one warm-up
    /// run.
    pub rounds: usize,
}

const TOPIC: &str = "bench-transactions";
/// The versions of KIP-890, in which Produce adds the partitions and EndTxn returns the next epoch.
const PRODUCE_VERSION: i16 = 12;
const END_VERSION: i16 = 5;
const CONCURRENT_TRANSACTIONS: i16 = 51;
/// How long a coordinator may take to become available.
const TIMEOUT: Duration = Duration::from_mins(1);
/// The FindCoordinator key type of a transactional ID.
const TRANSACTION_KEY_TYPE: i8 = 1;

/// The cost and latency of one run.
#[derive(Clone, Copy, Debug)]
struct Cost {
    cpu_us: f64,
    per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
}

/// A broker, its producers and the costs of their runs.
struct Arm {
    server: Server,
    producers: Vec<Producer>,
    transactional: Vec<Cost>,
    plain: Vec<Cost>,
}

/// Measures the brokers in alternating order.
pub fn transactions(
    specs: &[Spec],
    options: TransactionsOptions,
    placement: &Placement,
) -> Result<Figures> {
    let mut arms = Vec::new();
    for spec in specs {
        let server = Server::start(spec, placement)?;
        let partitions = i32::try_from(options.partitions)?;
        Client::connect(server.addr())?.create_topic(TOPIC, partitions, &[])?;
        let producers =
            (0..options.producers).map(|index| Producer::connect(&server, index, options));
        let producers = producers.collect::<Result<Vec<_>>>()?;
        arms.push(Arm { server, producers, transactional: Vec::new(), plain: Vec::new() });
    }

    for slot in Rounds::after_warmup(options.rounds).slots(arms.len()) {
        let arm = &mut arms[slot.arm];
        for (has_transactions, costs) in [(true, &mut arm.transactional), (false, &mut arm.plain)] {
            let cost = run(&arm.server, &mut arm.producers, has_transactions, options)?;
            if slot.is_measured {
                costs.push(cost);
            }
        }
    }

    let mut rows = Vec::new();
    for Arm { server, transactional, plain, .. } in &arms {
        for (label, costs) in [("committed", transactional), ("without a transaction", plain)] {
            let median_cell = |figure: fn(&Cost) -> f64, digits: usize| {
                format!("{:.digits$}", median_by(costs, figure))
            };
            rows.push(vec![
                server.spec().name(),
                label.to_owned(),
                median_cell(|cost| cost.cpu_us, 0),
                median_cell(|cost| cost.per_second, 0),
                median_cell(|cost| cost.p50_ms, 2),
                median_cell(|cost| cost.p99_ms, 2),
            ]);
        }
    }

    let title = format!(
        "{} records of {} B to {} partitions, {} producers, {} runs of {} each",
        options.records,
        options.record_bytes,
        options.partitions,
        options.producers,
        options.rounds,
        options.transactions
    );
    let columns = ["server", "records", "CPU-us each", "per second", "p50 ms", "p99 ms"];
    Ok(Figures { title, columns: columns.map(str::to_owned).to_vec(), rows })
}

/// Runs all producers concurrently, and returns the cost of one write with its commit, if any.
fn run(
    server: &Server,
    producers: &mut [Producer],
    has_transactions: bool,
    options: TransactionsOptions,
) -> Result<Cost> {
    let before = meter::read(server.pid())?;
    let started = Instant::now();

    let latencies = thread::scope(|scope| {
        let threads: Vec<_> = producers
            .iter_mut()
            .map(|producer| {
                scope.spawn(|| producer.measure(has_transactions, options.transactions))
            })
            .collect();
        let mut merged = Histogram::<u64>::new(3)?;
        for thread in threads {
            let Ok(latencies) = thread.join() else { bail!("a producer panicked") };
            merged.add(latencies?)?;
        }
        Ok(merged)
    })?;

    let wall = started.elapsed();
    let used = meter::read(server.pid())?.since(before);
    let count = latencies.len() as f64;
    Ok(Cost {
        cpu_us: used.cpu_ns as f64 / 1e3 / count,
        per_second: count / wall.as_secs_f64(),
        p50_ms: latencies.value_at_quantile(0.5) as f64 / 1e3,
        p99_ms: latencies.value_at_quantile(0.99) as f64 / 1e3,
    })
}

struct Producer {
    client: Client,
    transactional_id: String,
    id: i64,
    epoch: i16,
    /// The batch for each partition.
    batches: Vec<Vec<u8>>,
    /// The next sequence, the same in all partitions.
    sequence: i32,
    /// The number of records in a batch.
    records: i32,
}

impl Producer {
    /// Gets a producer ID for producer number `index`, and builds its batch for each partition.
    fn connect(server: &Server, index: usize, options: TransactionsOptions) -> Result<Self> {
        let mut client = Client::connect(server.addr())?;
        let transactional_id = format!("bench-{index}");
        let find = FindCoordinatorRequest {
            key_type: TRANSACTION_KEY_TYPE,
            coordinator_keys: vec![transactional_id.clone()],
            ..FindCoordinatorRequest::default()
        };
        let init = InitProducerIdRequest {
            transactional_id: Some(transactional_id.clone()),
            transaction_timeout_ms: 60_000,
            producer_id: -1,
            producer_epoch: -1,
        };

        let started = Instant::now();
        let producer = loop {
            // The first FindCoordinator request creates the coordinator's topic.
            client.call(&find, 4)?;
            let response = client.call(&init, 4)?;
            if response.error_code == 0 {
                break response;
            }
            ensure!(
                started.elapsed() < TIMEOUT,
                "cannot get a producer ID: error {}",
                response.error_code
            );
            thread::sleep(Duration::from_millis(20));
        };

        let shape = BatchShape {
            batch_bytes: 0,
            record_bytes: options.record_bytes,
            records_max: (options.records / options.partitions).max(1),
        };
        let batches = (1..=options.partitions as u64).map(|seed| build_batch(shape, seed).0);
        Ok(Self {
            client,
            transactional_id,
            id: producer.producer_id,
            epoch: producer.producer_epoch,
            batches: batches.collect(),
            sequence: 0,
            records: i32::try_from(shape.records_max)?,
        })
    }

    /// Writes `count` times, and returns the latencies in µs.
    fn measure(&mut self, has_transactions: bool, count: usize) -> Result<Histogram<u64>> {
        let mut latencies = Histogram::new(3)?;
        for _ in 0..count {
            let started = Instant::now();
            self.write(has_transactions)?;
            if has_transactions {
                self.commit()?;
            }
            latencies.record(u64::try_from(started.elapsed().as_micros())?)?;
        }
        Ok(latencies)
    }

    /// Sends one batch to every partition in one request, and waits until all are acknowledged.
    fn write(&mut self, has_transactions: bool) -> Result<()> {
        let stamp = ProducerStamp {
            id: ProducerId(self.id),
            epoch: self.epoch,
            base_sequence: self.sequence,
        };
        let stamp = has_transactions.then_some(stamp);
        let data = (0..).zip(&mut self.batches).map(|(index, batch)| {
            stamp_batch(batch, stamp);
            PartitionProduceData { index, records: Some(Bytes::copy_from_slice(batch)) }
        });
        let topic = TopicProduceData {
            name: TOPIC.to_owned(),
            partition_data: data.collect(),
            ..TopicProduceData::default()
        };
        let request = ProduceRequest {
            transactional_id: has_transactions.then(|| self.transactional_id.clone()),
            acks: -1,
            timeout_ms: 30_000,
            topic_data: vec![topic],
        };

        loop {
            let response = self.client.call(&request, PRODUCE_VERSION)?;
            let partitions = response.responses.iter().flat_map(|topic| &topic.partition_responses);
            let mut errors = partitions.map(|part| part.error_code).filter(|code| *code != 0);
            match errors.next() {
                None => break,
                // The previous transaction is still completing. The broker deduplicates the retry.
                Some(CONCURRENT_TRANSACTIONS) => {}
                Some(code) => bail!("produce failed: error {code}"),
            }
        }

        if has_transactions {
            self.sequence += self.records;
        }
        Ok(())
    }

    fn commit(&mut self) -> Result<()> {
        let request = EndTxnRequest {
            transactional_id: self.transactional_id.clone(),
            producer_id: self.id,
            producer_epoch: self.epoch,
            committed: true,
        };
        let response = self.client.call(&request, END_VERSION)?;
        ensure!(response.error_code == 0, "commit failed: error {}", response.error_code);

        // With KIP-890, ending a transaction bumps the epoch, which restarts the sequences.
        if (self.id, self.epoch) != (response.producer_id, response.producer_epoch) {
            self.id = response.producer_id;
            self.epoch = response.producer_epoch;
            self.sequence = 0;
        }
        Ok(())
    }
}

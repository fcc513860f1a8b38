//! The transactions of one producer, which run one after another:
//!
//! - `Open` accepts records until the record limit or the time limit is reached.
//! - `Flushing` waits until all batches are acknowledged.
//! - `Ending` waits for the coordinator's response to the commit.
//!
//! The protocol is that of KIP-890: a batch adds its partition to the transaction, and the commit
//! response carries the next epoch. Until the previous transaction has completed everywhere, the
//! first batches of the next one are rejected and retried, as in any client.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use millrace_client::error_name;
use millrace_engine::{ProducerId, ProducerStamp};
use millrace_net::ErrorCode;
use millrace_net::header::{read_response, request_frame};
use millrace_net::messages::end_txn::{EndTxnRequest, EndTxnResponse};
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::produce::ProduceRequest;
use millrace_uring::sys::Poller;

use super::lane::SentBatch;
use crate::run::broker::{Broker, CLIENT_ID};
use crate::run::link::Link;
use crate::run::shared::Shared;

/// The versions of KIP-890.
pub(super) const PRODUCE_VERSION: i16 = 12;
const END_VERSION: i16 = 5;
/// How long a coordinator may take to become available.
const TIMEOUT: Duration = Duration::from_mins(1);
/// Kafka's default `transaction.timeout.ms`.
const TIMEOUT_MS: i32 = 60_000;
/// The FindCoordinator key type of a transactional ID.
const TRANSACTION_KEY_TYPE: i8 = 1;

/// The phase of the current transaction, as described in the module's documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    Flushing,
    Ending,
}

/// A transactional producer's identity and its current transaction.
pub(super) struct Transaction {
    /// The transactional ID.
    pub(super) id: String,
    producer_id: i64,
    epoch: i16,
    /// The first sequence of the next batch, by partition.
    sequences: Vec<i32>,
    /// The connection to the coordinator.
    link: Link,
    state: State,
    records: u64,
    records_max: u64,
    /// The scheduled time of the first record.
    started_ns: u64,
    /// The number of batches that were opened and have no response yet.
    pending: usize,
    /// Batches that are in the log, and count once they are committed.
    written: Vec<SentBatch>,
    /// Whether a batch was rejected.
    must_abort: bool,
}

/// How a transaction ended.
pub(super) struct Ended {
    pub(super) batches: Vec<SentBatch>,
    pub(super) is_committed: bool,
}

impl Transaction {
    /// Finds the coordinator of producer number `producer`, and gets a producer ID from it.
    pub(super) fn begin(shared: &Shared, producer: usize) -> Result<Self> {
        let id = format!("millrace-bench-{:08x}-{producer}", shared.run);
        let bootstrap = shared.leaders.map().brokers.join(",");
        let find = FindCoordinatorRequest {
            key: id.clone(),
            key_type: TRANSACTION_KEY_TYPE,
            coordinator_keys: vec![id.clone()],
        };
        let init = InitProducerIdRequest {
            transactional_id: Some(id.clone()),
            transaction_timeout_ms: TIMEOUT_MS,
            producer_id: -1,
            producer_epoch: -1,
        };

        let started = Instant::now();
        let mut broker = Broker::connect(&bootstrap, &shared.security)?;
        loop {
            // The first request creates the coordinator's topic, which can take a while.
            let coordinators = broker.call(&find, 4)?.coordinators;
            if let Some(coordinator) = coordinators.first()
                && coordinator.error_code == 0
            {
                let address = millrace_text::host_and_port(&coordinator.host, coordinator.port);
                let response = Broker::connect(&address, &shared.security)?.call(&init, 4)?;
                if response.error_code == 0 {
                    let link = Link::open(&address, &shared.security)?;
                    let supports_kip_890 = link.versions.of::<ProduceRequest>(PRODUCE_VERSION)?
                        == PRODUCE_VERSION
                        && link.versions.of::<EndTxnRequest>(END_VERSION)? == END_VERSION;
                    ensure!(
                        supports_kip_890,
                        "transactions require a broker that supports KIP-890 (Kafka 4.0 or later)"
                    );

                    return Ok(Self {
                        id,
                        producer_id: response.producer_id,
                        epoch: response.producer_epoch,
                        sequences: vec![0; shared.topics.partitions],
                        link,
                        state: State::Open,
                        records: 0,
                        records_max: shared.plan.transaction_records_max(),
                        started_ns: 0,
                        pending: 0,
                        written: Vec::new(),
                        must_abort: false,
                    });
                }
                ensure!(
                    started.elapsed() < TIMEOUT,
                    "cannot get a producer ID: {}",
                    error_name(response.error_code)
                );
            }

            ensure!(started.elapsed() < TIMEOUT, "cannot find the transaction coordinator");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Registers the coordinator's connection with the poller.
    pub(super) fn watch(&self, poller: &Poller, token: u64) -> Result<()> {
        Ok(self.link.watch(poller, token)?)
    }

    /// Returns whether records may be added.
    pub(super) fn accepts_records(&self) -> bool {
        self.state == State::Open && self.records < self.records_max
    }

    /// Returns whether the transaction has records, and has reached its record limit or `age_max` ns.
    pub(super) fn is_full(&self, now: u64, age_max: u64) -> bool {
        let is_old = now.saturating_sub(self.started_ns) >= age_max;
        self.state == State::Open
            && self.records > 0
            && (self.records >= self.records_max || is_old)
    }

    /// Returns whether no transaction is in progress.
    pub(super) fn is_idle(&self) -> bool {
        self.state == State::Open && self.records == 0
    }

    /// Removes and returns the batches that were written but not committed.
    pub(super) fn abandon(&mut self) -> Vec<SentBatch> {
        std::mem::take(&mut self.written)
    }

    /// Stops accepting records until the next transaction.
    pub(super) fn flush(&mut self) {
        assert!(self.state == State::Open, "{:?} is flushed", self.state);
        self.state = State::Flushing;
    }

    /// Counts a record, and the number of batches that were opened for it.
    pub(super) fn add(&mut self, now: u64, batches: usize) {
        if self.records == 0 {
            self.started_ns = now;
        }
        self.records += 1;
        self.pending += batches;
    }

    /// Assigns sequences to the next batch of a partition.
    pub(super) fn stamp(&mut self, partition: usize, records: usize) -> ProducerStamp {
        let base_sequence = self.sequences[partition];
        let next = i64::from(base_sequence) + records as i64;
        // Sequences wrap around to 0 after `i32::MAX`.
        self.sequences[partition] = i32::try_from(next & i64::from(i32::MAX)).unwrap_or(0);
        ProducerStamp { id: ProducerId(self.producer_id), epoch: self.epoch, base_sequence }
    }

    /// Records that a batch was appended.
    pub(super) fn on_written(&mut self, batch: SentBatch) {
        self.pending -= 1;
        self.written.push(batch);
    }

    /// Records that a batch was rejected, so that the transaction will abort.
    pub(super) fn on_rejected(&mut self) {
        self.pending -= 1;
        self.must_abort = true;
    }

    /// Sends EndTxn if the transaction is flushing and all its batches have a response.
    pub(super) fn maybe_end(&mut self, poller: &Poller, token: u64) -> Result<()> {
        if self.state == State::Flushing && self.pending == 0 {
            self.state = State::Ending;
            self.send_end_txn(poller, token)?;
        }
        Ok(())
    }

    fn send_end_txn(&mut self, poller: &Poller, token: u64) -> Result<()> {
        let request = EndTxnRequest {
            transactional_id: self.id.clone(),
            producer_id: self.producer_id,
            producer_epoch: self.epoch,
            committed: !self.must_abort,
        };
        self.link.queue(request_frame(&request, END_VERSION, 0, Some(CLIENT_ID)));
        Ok(self.link.flush(poller, token)?)
    }

    /// Handles an event on the coordinator's connection, and returns the transaction if it has ended.
    pub(super) fn serve(&mut self, poller: &Poller, token: u64) -> Result<Option<Ended>> {
        self.link.flush(poller, token)?;
        loop {
            if let Some(frame) = self.link.frame()? {
                let (_, response) = read_response::<EndTxnRequest>(frame, END_VERSION)
                    .map_err(|error| anyhow::anyhow!("cannot decode a response: {error}"))?;
                return self.on_response(&response, poller, token);
            } else if !self.link.receive()? {
                return Ok(None);
            }
        }
    }

    /// Opens the next transaction and returns the ended one, or `None` if EndTxn was sent again.
    fn on_response(
        &mut self,
        response: &EndTxnResponse,
        poller: &Poller,
        token: u64,
    ) -> Result<Option<Ended>> {
        match ErrorCode::from_code(response.error_code) {
            Some(ErrorCode::None) => {}
            Some(ErrorCode::ConcurrentTransactions | ErrorCode::CoordinatorLoadInProgress) => {
                self.send_end_txn(poller, token)?;
                return Ok(None);
            }
            Some(_) | None => {
                bail!("cannot end a transaction: {}", error_name(response.error_code))
            }
        }

        // With KIP-890, ending a transaction bumps the epoch, which restarts the sequences.
        if (self.producer_id, self.epoch) != (response.producer_id, response.producer_epoch) {
            self.producer_id = response.producer_id;
            self.epoch = response.producer_epoch;
            self.sequences.fill(0);
        }

        let is_committed = !std::mem::take(&mut self.must_abort);
        self.state = State::Open;
        self.records = 0;
        Ok(Some(Ended { batches: std::mem::take(&mut self.written), is_committed }))
    }
}
